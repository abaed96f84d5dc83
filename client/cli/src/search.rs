//! `flotilla search`: vector search, full-text search and hybrid search.

mod text_query_args;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use flotilla_client::{Client, Get, Hit, RecommendQuery, RecordParts, Reranker, Search, SearchResult};
use flotilla_formats::vector_file;
use flotilla_model::filter::Filter;
use flotilla_model::record::{Key, Vector};
use flotilla_proto::v1;
use serde_json::json;

use self::text_query_args::TextQueryArgs;
use crate::aggregate::facets::FacetArgs;
use crate::aggregate::json_output::results_json;
use crate::collection_name::SourceCollection;
use crate::order_args::OrderArgs;
use crate::output::{self, OutputFormat};
use crate::read_args::{self, ReadArgs};
use crate::target;
use crate::{field_arg, filter_arg, json};

/// Arguments of `flotilla search`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla search vms --key vm-000042 --with-payload
  flotilla search vms --key vm-000042 --filter 'power_state = \"on\" and cpu >= 8 and name ~ \"web*\"'
  flotilla search docs --vector '[0.1, 0.2, 0.3]' --limit 5 --output json
  flotilla search docs --vector-name words --vector '{\"indices\": [7, 40], \"values\": [0.5, 1.5]}'
  flotilla search docs --vector-file queries.npy --row 7 --ef 200 --explain
  flotilla search docs --key 42 --score-threshold 0.8
  flotilla search docs --positive 42 --positive 57 --negative 99
  flotilla search docs --key 42 --group-by author --group-size 2 --limit 5
  flotilla search docs --near-text 'why do uploads fail?' --fields subject
  flotilla search docs --near-text 'disk full' --text 'disk full' --rerank ranker
  flotilla search docs --text 'disk full'
  flotilla search docs --text 'disk full' --text-field 'subject^2' --text-field body --fuzzy auto
  flotilla search docs --text '\"disk full\" -backup subject:upl*' --syntax
  flotilla search docs --text 'disk full' --text-field subject --facet author --facet created:month
  flotilla search shop --text 'red shoe' --fuzzy auto --suggest --order-by price --total
  flotilla search docs --filter 'text regex \"def \\w+_class\"' --lines 20
  flotilla search docs --key 42 --highlight 'disk full' --text-field subject
  flotilla search docs --text 'upload fail' --text-field subject --prefix --fuzzy 1 --text-operator all
  flotilla search docs --key 42 --text 'disk full' --text-field subject --text-weight 0.5

Filters support and, or, not, parentheses, = != < <= > >=, ~ (a pattern with * and ?), in (..),
between .. and .., is null, exists FIELD, match \"words\", match any \"words\", phrase \"words\", regex \"expression\", and key = ..
for the record key. Fields with one of these names need backquotes:
  owner is null or 8 <= cpu < 64 and tags in (\"prod\", \"dmz\") and key != 7
Datetimes are text such as \"2025-01-31 08:00\". A day, month or year, as in created = 2025, covers the whole period.

Larger scores are better. The score is the cosine similarity, the dot product, or the negative Euclidean, Manhattan or
Hamming distance. For --text it is BM25; for a hybrid search, --fusion combines both scores. For example,
--score-threshold 0.8 requires a similarity of at least 0.8, and --score-threshold=-2 a distance of at most 2. For
multi-vectors, the score is the sum over all query vectors of the best match in the record.")]
pub struct SearchArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    #[command(flatten)]
    query: SearchQueryArgs,
    #[command(flatten)]
    words: TextQueryArgs,
    #[command(flatten)]
    reranking: RerankArgs,
    #[command(flatten)]
    order: OrderArgs,
    /// Name of the vector to search, if the collection has several
    #[arg(long, value_name = "NAME", default_value = "")]
    vector_name: String,
    /// Maximum number of hits, or of groups with --group-by
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: u32,
    /// Number of hits or groups to skip. All pages of a search need the same --limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    offset: u32,
    /// Filter for the hits, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Compute the weights of words only from the records that match, such as those of one customer [default:
    /// all records]
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    statistics_filter: Option<Filter>,
    /// Number of candidates in the graph search: more is slower and more accurate [default: the collection's]
    #[arg(long, value_name = "N")]
    ef: Option<u32>,
    /// Target recall: the share of the nearest records to find, above 0 and at most 1. Replaces --ef
    #[arg(long, value_name = "SHARE", conflicts_with_all = ["ef", "exact"])]
    target_recall: Option<f32>,
    /// Re-rank TIMES × --limit candidates with the full vectors; 1 to 100 [default: depends on the
    /// quantization]
    #[arg(long, value_name = "TIMES", conflicts_with_all = ["target_recall", "exact"])]
    oversampling: Option<f32>,
    /// Scan all vectors instead of using the graph index
    #[arg(long)]
    exact: bool,
    /// Omit hits with a lower score
    #[arg(long, value_name = "SCORE", allow_negative_numbers = true)]
    score_threshold: Option<f32>,
    /// Group the hits by the value of this field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    group_by: Option<String>,
    /// Maximum number of hits per group: 1 to 100
    #[arg(long, value_name = "N", default_value_t = 3, requires = "group_by", value_parser = clap::value_parser!(u32).range(1..=100))]
    group_size: u32,
    /// Show the payload of the hits
    #[arg(long)]
    with_payload: bool,
    /// Show only these payload fields, separated by commas
    #[arg(long, value_name = "FIELD", value_delimiter = ',', value_parser = field_arg::parse, conflicts_with = "with_payload")]
    fields: Vec<String>,
    /// Number of passages to show for each hit, 0 to 100 [default: 1 in a table without fields, 3 in JSON]
    #[arg(long, value_name = "N")]
    passages: Option<u32>,
    /// Each hit is one passage, so a record can occur several times
    #[arg(long, conflicts_with_all = ["group_by", "group_size"])]
    passages_as_hits: bool,
    /// Also count all records that would be hits without the limit
    #[arg(long)]
    total: bool,
    /// Also show --text with corrected typing errors, if it seems to have any
    #[arg(long, requires = "text")]
    suggest: bool,
    /// Show up to N lines of each hit that match a regular expression or a pattern *...* of --filter
    #[arg(long, value_name = "N", requires = "filter", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    lines: Option<u32>,
    /// Show the time of each stage, and how each partition executed the search
    #[arg(long)]
    explain: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    facets: FacetArgs,
}

/// Options of the reranking.
#[derive(Args, Debug)]
struct RerankArgs {
    /// Score the best hits again with this cross-encoder: a name from `flotilla models`
    #[arg(long, value_name = "MODEL")]
    rerank: Option<String>,
    /// Text that the reranker compares the hits with [default: that of the search]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, requires = "rerank")]
    rerank_query: Option<String>,
    /// Field that the reranker reads; repeatable [default: the searched fields]
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse, requires = "rerank")]
    rerank_field: Vec<String>,
    /// Number of hits to rerank, at most 1,000 [default: 50, or --limit if that is more]
    #[arg(long, value_name = "N", requires = "rerank")]
    rerank_candidates: Option<u32>,
}

impl RerankArgs {
    fn add_to(&self, search: Search) -> Search {
        let Some(model) = &self.rerank else { return search };
        let query = self.rerank_query.as_deref().unwrap_or_default();
        let reranker = Reranker::new(model).query(query).fields(&self.rerank_field);
        search.rerank(reranker).rerank_candidates(self.rerank_candidates.unwrap_or(0))
    }
}

/// The query: a vector, examples, words, or a vector and words.
#[derive(Args, Debug)]
// The default group of the struct would also contain the options that only refine a query.
#[group(skip)]
#[command(group(
    ArgGroup::new("query")
        .required(true)
        .multiple(true)
        .args(["vector", "vector_file", "key", "positive", "text", "near_text", "picture", "order_by", "lines"])
))]
struct SearchQueryArgs {
    /// Query vector: a JSON list of numbers, a list of such lists (multi-vector), or {"indices": [...],
    /// "values": [...]} (sparse). With --positive, it is one more positive example
    #[arg(long, value_name = "JSON", allow_hyphen_values = true, conflicts_with_all = ["vector_file", "key"])]
    vector: Option<String>,
    /// File that contains the query vector as a row: .npy, .fvecs, .fbin or .hdf5 (FILE.hdf5:test selects the
    /// dataset `test`)
    #[arg(long, value_name = "FILE", requires = "row", conflicts_with_all = ["key", "positive"])]
    vector_file: Option<PathBuf>,
    /// Row of --vector-file, starting at 0
    #[arg(long, value_name = "N", requires = "vector_file", conflicts_with_all = ["vector", "key", "positive", "near_text"])]
    row: Option<u64>,
    /// Use the vector of the record with this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, conflicts_with = "positive")]
    key: Option<String>,
    /// Find records similar to this one; repeatable. The query is the mean of all positive examples, shifted
    /// away from the mean of the negative ones
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    positive: Vec<String>,
    /// Find records dissimilar to this one; repeatable
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, requires = "positive", conflicts_with_all = ["vector_file", "key", "near_text"])]
    negative: Vec<String>,
    /// Full-text query. Combined with a vector, this is a hybrid search
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true)]
    text: Option<String>,
    /// Search by meaning: the model of the collection derives the query vector from this text
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["vector", "vector_file", "key", "positive"])]
    near_text: Option<String>,
    /// Search by a JPEG, PNG or WebP file, if the model of the collection reads pictures
    #[arg(long, value_name = "FILE", conflicts_with_all = ["vector", "vector_file", "key", "positive", "near_text"])]
    picture: Option<PathBuf>,
}

impl SearchArgs {
    /// Runs the search and prints the result.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut client = self.read.connect(&mut self.collection).await?;
        if self.reranking.rerank.is_some() {
            client = client.with_long_timeout(target::MODEL_TIMEOUT);
        }
        if self.query.key.is_some() {
            self.collection.bind_alias(&client).await;
            // After a change of the model, the server accepts a vector only with its name.
            if self.vector_name.is_empty()
                && let Ok((collection, _)) = client.get_collection(self.collection.get()).await
                && collection.spec.vectors.len() == collection.spec.embeddings.len()
            {
                self.vector_name = collection.spec.default_derived_vector().unwrap_or_default().to_owned();
            }
        }
        let query = self.build_query(&client).await?;
        let request = self.request(query)?;
        let started = Instant::now();
        let hits = client.search(self.collection.get(), request).await?;
        let millis = started.elapsed().as_secs_f64() * 1e3;
        read_args::print_warnings(&hits.coverage);
        output::print_lines(self.output, &self.table(&hits, millis), &self.document(&hits, millis))
    }

    /// Returns keys and scores of the hits, for golden scripts.
    #[cfg(test)]
    pub(crate) async fn lines(client: &Client, arguments: &[String]) -> anyhow::Result<Vec<String>> {
        let args: SearchArgs = crate::tests::parsed(arguments)?;
        let query = args.build_query(client).await?;
        let result = client.search(args.collection.get(), args.request(query)?).await?;
        let lines = result.hits.iter().map(|hit| {
            let highlights = args.words.fragments(hit).into_iter().map(|fragment| format!(" | {fragment}"));
            format!("{} | {:.4}{}", json::key_to(&hit.record.key), hit.score, highlights.collect::<String>())
        });
        let total = result.total.map(|total| format!("total: {total}"));
        let warnings = result.coverage.warnings.iter().map(|warning| format!("warning: {warning}"));
        Ok(lines.chain(total).chain(warnings).collect())
    }

    /// Builds the vector, text or hybrid query.
    async fn build_query(&self, client: &Client) -> anyhow::Result<Search> {
        let vector_search = self.query.search(client, self.collection.get(), &self.vector_name);
        let Some(text) = &self.query.text else {
            return if self.query.has_vector() { vector_search.await } else { Ok(Search::default()) };
        };
        let text = self.words.query(text);
        let fusion = self.words.fusion()?;
        if self.query.has_vector() {
            return Ok(vector_search.await?.with_text(text, fusion.unwrap_or_default()));
        }
        ensure!(
            fusion.is_none(),
            "--fusion and its weights combine --text with a vector: also set --vector, --vector-file, --key, --positive or --near-text"
        );
        Ok(Search::text(text))
    }

    fn request(&self, query: Search) -> anyhow::Result<Search> {
        let request = query.vector_name(&self.vector_name).limit(self.limit).offset(self.offset);
        let mut request = request.ef(self.ef.unwrap_or(0)).lines(self.lines.unwrap_or(0));
        if let Some(filter) = &self.filter {
            request = request.filter(filter.clone());
        }
        if let Some(filter) = &self.statistics_filter {
            request = request.statistics_filter(filter.clone());
        }
        if let Some(score) = self.score_threshold {
            request = request.score_threshold(score);
        }
        if let Some(field) = &self.group_by {
            request = request.group_by(field, self.group_size);
        }
        if let Some(share) = self.target_recall {
            request = request.target_recall(share);
        }
        if let Some(times) = self.oversampling {
            request = request.oversampling(times);
        }
        if self.passages.is_some() || self.passages_as_hits {
            request =
                request.passages(v1::PassageOptions { limit: self.passages, as_hits: self.passages_as_hits });
        }
        let request = if self.exact { request.exact() } else { request };
        let request = if self.with_payload { request.with_payload() } else { request };
        let request = if self.total { request.with_total() } else { request };
        let request = if self.suggest { request.with_suggestion() } else { request };
        let request = self.reranking.add_to(request);
        let request = self.facets.add_to(request.fields(&self.fields));
        let request = self.words.with_highlight(request, self.query.text.is_some());
        self.order.apply_to_search(if self.explain { request.explain() } else { request })
    }

    fn table(&self, result: &SearchResult, millis: f64) -> String {
        let coverage = output::format_coverage(&result.coverage);
        let (tables, found) = match &self.group_by {
            None => (self.hits_table(&result.hits) + "\n", output::counted(result.hits.len() as u64, "hit")),
            Some(field) => {
                let tables = result.groups.iter().map(|group| {
                    format!("{field} = {}\n{}\n", json::value_to(&group.value), self.hits_table(&group.hits))
                });
                (tables.collect(), output::counted(result.groups.len() as u64, "group"))
            }
        };
        let mut text = format!("{tables}{found} in {millis:.1} ms, {coverage}\n");
        let hits = result.hits.iter().chain(result.groups.iter().flat_map(|group| &group.hits));
        if let Some(omitted) = output::omitted_fields(hits.map(|hit| &hit.record)) {
            text.push_str(&format!("{omitted}; --output json shows all\n"));
        }
        if result.groups_truncated {
            text.push_str("the search stopped early: groups may be missing or incomplete\n");
        }
        if let Some(total) = result.total {
            let bound = if result.matches_truncated { "at least " } else { "" };
            text.push_str(&format!("{bound}{} in total\n", output::counted(total, "matching record")));
        }
        text.extend(
            result.suggestion.as_ref().map(|query| format!("did you mean: {}\n", output::one_line(query))),
        );
        text.push_str(&self.facets.format(result));
        if self.explain {
            if result.stages.len() > 1 {
                text.push_str(&format!("\n{}", format_stages(&result.stages)));
            }
            text.push_str(&format!("\n{}", output::plans_table(&result.plans)));
            if let Some(plan) = &result.text_plan {
                text.push_str(&format!("\n{}", output::words_table(plan)));
            }
            text.extend(result.cost.map(format_cost));
        }
        text
    }

    fn hits_table(&self, hits: &[Hit]) -> String {
        let fields: Vec<&str> = self.fields.iter().map(String::as_str).collect();
        let rows = hits.iter().map(|hit| (&hit.record, Some(hit.score)));
        let mut text = output::records_table(rows, &fields) + &format_highlights(hits, &self.words);
        // Requested fields may contain the same text.
        let count = self
            .passages
            .unwrap_or(u32::from(self.passages_as_hits || fields.is_empty() && !self.with_payload));
        for hit in hits {
            text.push_str(&format_lines(hit));
            text.extend(
                hit.passages
                    .iter()
                    .take(count as usize)
                    .map(|passage| format_passage(&hit.record.key, passage)),
            );
        }
        text
    }

    fn document(&self, result: &SearchResult, millis: f64) -> serde_json::Value {
        let mut document = json!({
            "coverage": output::coverage_json(&result.coverage),
            "ms": (millis * 1e3).round() / 1e3,
        });
        if self.group_by.is_some() {
            let groups = result.groups.iter().map(|group| {
                let hits: Vec<_> = group.hits.iter().map(|hit| self.hit_json(hit)).collect();
                json!({"value": json::value_to(&group.value), "hits": hits})
            });
            document["groups"] = groups.collect();
            document["groups_truncated"] = result.groups_truncated.into();
        } else {
            document["hits"] = result.hits.iter().map(|hit| self.hit_json(hit)).collect();
        }
        if let Some(total) = result.total {
            document["total"] = total.into();
            document["matches_truncated"] = result.matches_truncated.into();
        }
        if self.suggest {
            document["suggestion"] = result.suggestion.clone().into();
        }
        if !result.results.is_empty() {
            document["results"] = results_json(&result.results);
        }
        if self.explain {
            let stages = result.stages.iter();
            document["stages"] = stages
                .map(|stage| json!({"kind": stage.kind, "depth": stage.depth, "hits": stage.hits, "micros": stage.micros}))
                .collect();
            if let Some(cost) = result.cost {
                document["cost"] = json!({
                    "cpu_micros": cost.cpu_micros, "memory_bytes": cost.memory_bytes,
                    "bytes_read": cost.bytes_read, "model_tokens": cost.model_tokens,
                });
                if let Some(v1::ObjectReads { requests, bytes, round_trips, cache_hits }) = cost.objects {
                    document["cost"]["objects"] = json!({
                        "requests": requests, "bytes": bytes, "round_trips": round_trips, "cache_hits": cache_hits,
                    });
                }
            }
            document["plans"] = result.plans.iter().map(output::plan_json).collect();
            if let Some(plan) = &result.text_plan {
                document["words"] = output::words_json(plan);
            }
        }
        document
    }

    fn hit_json(&self, hit: &Hit) -> serde_json::Value {
        let mut json = json!({"key": json::key_to(&hit.record.key), "score": hit.score});
        if self.with_payload || !self.fields.is_empty() {
            json["payload"] = json::payload_to(&hit.record.payload);
        }
        if !hit.highlights.is_empty() {
            json["highlights"] = hit.highlights.clone().into();
            json["highlight_fields"] = hit.highlight_fields.clone().into();
        }
        if self.lines.is_some() {
            let lines = hit.lines.iter();
            json["lines"] = lines
                .map(|line| json!({"field": line.field, "number": line.number, "text": line.text}))
                .collect();
            json["more_lines"] = hit.more_lines.into();
        }
        if !hit.passages.is_empty() {
            json["passages"] = hit.passages.iter().map(passage_json).collect();
        }
        json
    }
}

fn passage_json(
    v1::Passage { text, score, start, end, line, page, heading }: &v1::Passage,
) -> serde_json::Value {
    json!({"text": text, "score": score, "start": start, "end": end, "line": line, "page": page, "heading": heading})
}

/// Shows a passage below its source.
fn format_passage(key: &Key, passage: &v1::Passage) -> String {
    let place =
        if passage.page > 0 { format!("page {}", passage.page) } else { format!("line {}", passage.line) };
    let separator = if passage.heading.is_empty() { "" } else { ", " };
    let source = output::one_line(&format!("{key}, {place}{separator}{}", passage.heading));
    let lines = passage.text.lines().filter(|line| !line.trim().is_empty());
    lines.fold(format!("\n  {source}\n"), |text, line| text + "    " + &output::one_line(line) + "\n")
}

fn format_lines(hit: &Hit) -> String {
    let key = output::one_line(&hit.record.key.to_string());
    let lines =
        hit.lines.iter().map(|line| format!("\n  {key}:{}: {}", line.number, output::one_line(&line.text)));
    let more = (hit.more_lines > 0).then(|| format!("\n  {key}: {} more; increase --lines", hit.more_lines));
    lines.chain(more).chain(hit.lines.first().map(|_| "\n".to_owned())).collect()
}

fn format_cost(cost: v1::RequestCost) -> String {
    let objects = cost.objects.map(|objects| {
        format!(
            "object storage: {} in {}, {}, {}\n",
            output::counted(objects.requests, "request"),
            output::counted(objects.round_trips, "round trip"),
            output::size_text(objects.bytes),
            output::counted(objects.cache_hits, "cache hit")
        )
    });
    format!(
        "\ncost: {:.2} ms of CPU, {} of memory, {} read, {}\n{}",
        cost.cpu_micros as f64 / 1e3,
        output::size_text(cost.memory_bytes),
        output::size_text(cost.bytes_read),
        output::counted(cost.model_tokens, "model token"),
        objects.unwrap_or_default()
    )
}

/// Shows the stages as a tree, each above its inputs.
fn format_stages(stages: &[v1::StagePlan]) -> String {
    let lines = stages.iter().map(|stage| {
        let found = match stage.kind.as_str() {
            "group" => output::counted(stage.hits, "group"),
            "embed" => output::counted(stage.hits, "text"),
            _ => output::counted(stage.hits, "hit"),
        };
        let indent = "  ".repeat(stage.depth as usize);
        format!("{indent}{}: {found} in {:.1} ms\n", stage.kind, stage.micros as f64 / 1e3)
    });
    lines.collect()
}

/// Lists the highlighted fragments by record key.
fn format_highlights(hits: &[Hit], words: &TextQueryArgs) -> String {
    let highlighted = hits.iter().filter(|hit| !hit.highlights.is_empty());
    let lines = highlighted.map(|hit| {
        let fragments: Vec<String> = words.fragments(hit).iter().map(|text| output::one_line(text)).collect();
        format!("  {}: {}\n", hit.record.key, fragments.join(" … "))
    });
    let lines: String = lines.collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

impl SearchQueryArgs {
    fn has_vector(&self) -> bool {
        self.vector.is_some()
            || self.vector_file.is_some()
            || self.key.is_some()
            || !self.positive.is_empty()
            || self.near_text.is_some()
            || self.picture.is_some()
    }

    async fn search(&self, client: &Client, collection: &str, name: &str) -> anyhow::Result<Search> {
        if let Some(text) = &self.near_text {
            return Ok(Search::near_text(text));
        }
        if let Some(path) = &self.picture {
            let file =
                std::fs::read(path).with_context(|| format!("--picture: cannot read {}", path.display()))?;
            return Ok(Search::near_picture(&file));
        }
        if self.positive.is_empty() {
            return Ok(Search::new(self.vector(client, collection, name).await?));
        }
        let positive = self.positive.iter().map(|word| Key::from(word.as_str()));
        let negative = self.negative.iter().map(|word| Key::from(word.as_str()));
        let mut query = positive.fold(RecommendQuery::new(), RecommendQuery::positive);
        if self.vector.is_some() {
            query = query.positive_vector(self.vector(client, collection, name).await?);
        }
        Ok(Search::recommend(negative.fold(query, RecommendQuery::negative)))
    }

    async fn vector(&self, client: &Client, collection: &str, name: &str) -> anyhow::Result<Vector> {
        match (&self.vector, &self.vector_file, &self.key) {
            (Some(text), _, _) => {
                let json = serde_json::from_str(text)
                    .context("--vector: expected JSON such as '[0.1, 0.2, 0.3]'")?;
                json::vector_from(&json).map_err(|error| anyhow::anyhow!("--vector: {error}"))
            }
            (_, Some(path), _) => read_row(path, self.row.unwrap_or(0)).map(Vector::Dense),
            (_, _, Some(key)) => record_vector(client, collection, name, key.as_str().into()).await,
            _ => bail!("set --vector, --vector-file, --key, --positive or --text"),
        }
    }
}

fn read_row(path: &std::path::Path, row: u64) -> anyhow::Result<Vec<f32>> {
    let mut file = vector_file::open(path)?;
    ensure!(row < file.rows(), "--row {row}: {} has {} rows", path.display(), file.rows());
    let mut vector = Vec::new();
    for _ in 0..=row {
        file.next_f32(&mut vector)?;
    }
    Ok(vector)
}

async fn record_vector(client: &Client, collection: &str, name: &str, key: Key) -> anyhow::Result<Vector> {
    let request = Get::new([key.clone()]).with(RecordParts { payload: false, vectors: true });
    let result = client.get(collection, request).await?;
    let mut record =
        result.records.into_iter().next().with_context(|| format!("record `{key}` does not exist"))?;
    let vector_names: Vec<String> = record.vectors.keys().cloned().collect();
    let vector_name = match (name, vector_names.as_slice()) {
        ("", [only]) => only,
        ("", _) => "default",
        (name, _) => name,
    };
    record.vectors.remove(vector_name).with_context(|| {
        format!("record `{key}` has no vector `{vector_name}`; it has [{}]", vector_names.join(", "))
    })
}

#[cfg(test)]
mod tests;
