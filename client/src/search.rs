//! Vector search, full-text search and hybrid search.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::filter::Filter;
use flotilla_model::record::{Key, Record, Value, Vector};
use flotilla_proto::convert::{filter_to_wire, key_to_wire, value_from_wire, vector_to_wire};
use flotilla_proto::v1;

use crate::aggregate::{AggregationResult, results_from_response};
use crate::records::record_from_response;
use crate::{Client, Error, ReadOptions, ReadPreference, Result};

/// Search by example: finds records similar to positive and dissimilar to negative examples. Requires at
/// least one positive and allows at most 100 examples in total. Results exclude records given as examples by
/// key.
#[derive(Clone, Debug, Default)]
pub struct RecommendQuery {
    pub(crate) wire: v1::Recommend,
}

impl RecommendQuery {
    /// No examples.
    pub fn new() -> RecommendQuery {
        RecommendQuery::default()
    }

    /// Adds a record as positive example.
    pub fn positive(mut self, key: impl Into<Key>) -> RecommendQuery {
        self.wire.positive.push(example(v1::example::Kind::Key(key_to_wire(&key.into()))));
        self
    }

    /// Adds a vector as positive example.
    pub fn positive_vector(mut self, vector: impl Into<Vector>) -> RecommendQuery {
        self.wire.positive.push(example(v1::example::Kind::Vector(vector_to_wire(vector.into()))));
        self
    }

    /// Adds a record as negative example.
    pub fn negative(mut self, key: impl Into<Key>) -> RecommendQuery {
        self.wire.negative.push(example(v1::example::Kind::Key(key_to_wire(&key.into()))));
        self
    }

    /// Adds a vector as negative example.
    pub fn negative_vector(mut self, vector: impl Into<Vector>) -> RecommendQuery {
        self.wire.negative.push(example(v1::example::Kind::Vector(vector_to_wire(vector.into()))));
        self
    }

    /// Sets how the examples determine the scores. Default: by their average vector.
    pub fn strategy(mut self, strategy: v1::RecommendStrategy) -> RecommendQuery {
        self.wire.strategy = strategy.into();
        self
    }
}

/// A field of a [`TextQuery`].
#[derive(Clone, Debug, PartialEq)]
pub struct SearchedField {
    wire: v1::SearchedField,
}

impl SearchedField {
    /// The text field with this dotted path, with the weight 1.
    pub fn new(name: &str) -> SearchedField {
        SearchedField { wire: v1::SearchedField { name: name.to_owned(), ..Default::default() } }
    }

    /// Importance relative to the other fields: 0.001 to 1,000.
    pub fn weight(mut self, weight: f32) -> SearchedField {
        self.wire.weight = Some(weight);
        self
    }

    /// Overrides the BM25 parameters of the field for this query: `k1` is 0 to 100, and `b` is 0 to 1.
    pub fn bm25(mut self, k1: f32, b: f32) -> SearchedField {
        self.wire.k1 = Some(k1);
        self.wire.b = Some(b);
        self
    }
}

/// Full-text query on fields declared as text. By default, records match if they contain at least one of the
/// words.
#[derive(Clone, Debug, Default)]
pub struct TextQuery {
    pub(crate) wire: v1::TextQuery,
}

impl TextQuery {
    /// Searches `field` for the words of `query`.
    pub fn new(field: &str, query: &str) -> TextQuery {
        TextQuery {
            wire: v1::TextQuery { field: field.to_owned(), query: query.to_owned(), ..Default::default() },
        }
    }

    /// Searches up to 32 fields as one text (BM25F). An empty list selects all text fields.
    pub fn in_fields(fields: impl IntoIterator<Item = SearchedField>, query: &str) -> TextQuery {
        let fields = fields.into_iter().map(|field| field.wire).collect();
        TextQuery { wire: v1::TextQuery { fields, query: query.to_owned(), ..Default::default() } }
    }

    /// Runs the query in each field alone. A record gets the best of these scores, times the weight of the
    /// field.
    pub fn best_field(mut self) -> TextQuery {
        self.wire.combination = v1::FieldCombination::BestField.into();
        self
    }

    /// Reads the query as the input of a search box: `"a phrase"`, `+required`, `-excluded`, `field:word` and
    /// `prefix*`. The server then accepts any input. Cannot be combined with [`TextQuery::phrase`].
    pub fn syntax(mut self) -> TextQuery {
        self.wire.syntax = true;
        self
    }

    /// Requires this share of the words: 0 to 1. The number of words is rounded down, but not to 0.
    pub fn min_match(mut self, share: f32) -> TextQuery {
        self.wire.min_match = Some(share);
        self
    }

    /// Searches for stop words like for other words.
    pub fn keep_stop_words(mut self) -> TextQuery {
        self.wire.keep_stop_words = true;
        self
    }

    /// Requires all words.
    pub fn all(mut self) -> TextQuery {
        self.wire.operator = v1::TextOperator::All.into();
        self
    }

    /// Requires the words as a phrase.
    pub fn phrase(mut self) -> TextQuery {
        self.wire.phrase = true;
        self
    }

    /// Treats the last word as a prefix.
    pub fn prefix_last(mut self) -> TextQuery {
        self.wire.prefix_last = true;
        self
    }

    /// Also matches words within this edit distance: 0 to 2. Cannot be combined with a phrase.
    pub fn fuzzy_edits(mut self, edits: u32) -> TextQuery {
        self.wire.fuzzy_edits = edits;
        self
    }

    /// Instead of [`TextQuery::fuzzy_edits`]: chooses the edit distance by the length of each word. Words
    /// with digits must match exactly.
    pub fn fuzzy_auto(mut self) -> TextQuery {
        self.wire.fuzzy_auto = true;
        self
    }
}

/// How hybrid search combines the hits of the vector search and the text search. The default is that of the
/// server: [`Fusion::weighted`] with equal weights.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fusion {
    wire: v1::Fusion,
}

impl Fusion {
    /// Reciprocal rank fusion.
    pub fn rrf() -> Fusion {
        Fusion { wire: v1::Fusion { kind: v1::FusionKind::Rrf.into(), ..Default::default() } }
    }

    /// Weighted sum of both scores, each normalized to 0 to 1. Weights: 0 to 1,000,000, at least one above 0.
    pub fn weighted(vector_weight: f32, text_weight: f32) -> Fusion {
        let vector_weight = Some(vector_weight);
        let text_weight = Some(text_weight);
        let kind = v1::FusionKind::Weighted.into();
        Fusion { wire: v1::Fusion { kind, vector_weight, text_weight, candidates: 0 } }
    }

    /// Number of hits to combine from each search: offset + limit up to 10,000. All pages of a query need the
    /// same number. Default: 100, and more for pages behind the 100th hit.
    pub fn candidates(mut self, candidates: u32) -> Fusion {
        self.wire.candidates = candidates;
        self
    }
}

/// How to highlight the words found.
#[derive(Clone, Debug, Default)]
pub struct Highlight {
    pub(crate) wire: v1::Highlight,
}

impl Highlight {
    /// One fragment of at most 150 characters, with `<em>` and `</em>` around each word found.
    pub fn new() -> Highlight {
        Highlight::default()
    }

    /// Marks these words instead of those of the full-text queries. A search by vector needs them.
    pub fn text(mut self, text: TextQuery) -> Highlight {
        self.wire.text = Some(text.wire);
        self
    }

    /// Maximum number of fragments in each field: 1 to 100.
    pub fn fragments(mut self, fragments: u32) -> Highlight {
        self.wire.fragments = fragments;
        self
    }

    /// Maximum length of a fragment in characters: 1 to 10,000.
    pub fn length(mut self, chars: u32) -> Highlight {
        self.wire.length = chars;
        self
    }

    /// Text to insert before and after each word found: at most 64 bytes each.
    pub fn marks(mut self, before: &str, after: &str) -> Highlight {
        self.wire.before = Some(before.to_owned());
        self.wire.after = Some(after.to_owned());
        self
    }
}

/// A model that reads the query together with the text of each hit (a cross-encoder).
#[derive(Clone, Debug)]
pub struct Reranker {
    pub(crate) wire: v1::Reranker,
}

impl Reranker {
    /// `model` is a name from [`Client::list_models`]. By default, it reads the text and the fields of the
    /// search.
    pub fn new(model: &str) -> Reranker {
        Reranker { wire: v1::Reranker { model: model.to_owned(), ..Default::default() } }
    }

    /// Compares the hits with this text. A search by vector needs it.
    pub fn query(mut self, query: &str) -> Reranker {
        self.wire.query = query.to_owned();
        self
    }

    /// Reads the texts of these fields: at most 16 dotted paths.
    pub fn fields<S: Into<String>>(mut self, fields: impl IntoIterator<Item = S>) -> Reranker {
        self.wire.fields = fields.into_iter().map(Into::into).collect();
        self
    }
}

fn example(kind: v1::example::Kind) -> v1::Example {
    v1::Example { kind: Some(kind) }
}

/// A search by vector, by examples, by words, or by a combination of both. The default one matches all
/// records, and needs [`Search::order_by`] or [`Search::lines`].
#[derive(Clone, Debug, Default)]
pub struct Search {
    pub(crate) wire: v1::SearchRequest,
    pub(crate) read: ReadOptions,
}

impl Search {
    fn of(wire: v1::SearchRequest) -> Search {
        Search { wire, read: ReadOptions::default() }
    }

    /// Finds the ten records nearest to `vector`. Hits contain only keys and scores by default.
    pub fn new(vector: impl Into<Vector>) -> Search {
        let vector = Some(vector_to_wire(vector.into()));
        Search::of(v1::SearchRequest { vector, ..Default::default() })
    }

    /// Finds the ten records nearest in meaning to `text`. The collection needs a vector with an
    /// [`Embedding`](crate::Embedding).
    pub fn near_text(text: &str) -> Search {
        Search::of(v1::SearchRequest { near_text: text.to_owned(), ..Default::default() })
    }

    /// Like [`Search::near_text`] for the bytes of a JPEG, PNG or WebP file. The model must read pictures.
    pub fn near_picture(file: &[u8]) -> Search {
        Search::near_text(&format!("data:image/*;base64,{}", BASE64_STANDARD.encode(file)))
    }

    /// Finds the ten records nearest to the mean of the positive examples, shifted away from the mean of the
    /// negative ones.
    pub fn recommend(examples: RecommendQuery) -> Search {
        Search::of(v1::SearchRequest { recommend: Some(examples.wire), ..Default::default() })
    }

    /// Finds the ten records with the best BM25 score for `text`.
    pub fn text(text: TextQuery) -> Search {
        Search::of(v1::SearchRequest { text: Some(text.wire), ..Default::default() })
    }

    /// Returns ten random records. The same seed selects the same records.
    pub fn sample(seed: u64) -> Search {
        Search::of(v1::SearchRequest { sample_seed: Some(seed), ..Default::default() })
    }

    /// Adds a full-text query (hybrid search) and combines the hits of both searches.
    pub fn with_text(mut self, text: TextQuery, fusion: Fusion) -> Search {
        self.wire.text = Some(text.wire);
        self.wire.fusion = Some(fusion.wire);
        self
    }

    /// Scores the best hits again with a model. [`Search::score_threshold`] then refers to its scores.
    pub fn rerank(mut self, reranker: Reranker) -> Search {
        self.wire.rerank = Some(reranker.wire);
        self
    }

    /// Number of hits to rerank: offset + limit up to 1,000. Default: 50, or offset + limit if that is more.
    pub fn rerank_candidates(mut self, candidates: u32) -> Search {
        self.wire.rerank_candidates = candidates;
        self
    }

    /// Groups the hits by the value of `field`, with at most `size` hits each. The response then contains
    /// [`SearchResult::groups`] instead of [`SearchResult::hits`]. The limit and the offset count groups, and
    /// their sum times `size` may be at most 10,000.
    pub fn group_by(mut self, field: &str, size: u32) -> Search {
        self.wire.group_by = field.to_owned();
        self.wire.group_size = size;
        self
    }

    /// Name of the vector to search. Default: the only one, or `default`.
    pub fn vector_name(mut self, name: &str) -> Search {
        self.wire.vector_name = name.to_owned();
        self
    }

    /// Weights the words, or the indices of a sparse vector with IDF, only by the records that match
    /// `filter`. It does not restrict the hits.
    pub fn statistics_filter(mut self, filter: Filter) -> Search {
        self.wire.statistics_filter = Some(filter_to_wire(&filter));
        self
    }

    /// Maximum number of hits: 1 to 10,000. Default: 10.
    pub fn limit(mut self, limit: u32) -> Search {
        self.wire.limit = Some(limit);
        self
    }

    /// Skips this many hits or groups; offset + limit may be at most 10,000. All pages of a query need the
    /// same limit.
    pub fn offset(mut self, offset: u32) -> Search {
        self.wire.offset = offset;
        self
    }

    /// Includes the payload of each hit.
    pub fn with_payload(mut self) -> Search {
        self.wire.with_payload = true;
        self
    }

    /// Includes the vectors of each hit.
    pub fn with_vectors(mut self) -> Search {
        self.wire.with_vectors = true;
        self
    }

    /// Number of candidates kept during graph search, as in HNSW. Higher values are slower and more accurate.
    pub fn ef(mut self, ef: u32) -> Search {
        self.wire.ef = ef;
        self
    }

    /// Searches with the effort needed to find this share of the nearest records: above 0, at most 1.
    /// Replaces [`Search::ef`].
    pub fn target_recall(mut self, share: f32) -> Search {
        self.wire.target_recall = Some(share);
        self
    }

    /// For quantized vectors: re-ranks `times` × limit candidates with the full vectors, 1 to 100. Higher
    /// values find more; lower values read less from disk. Default: chosen by quantization type.
    pub fn oversampling(mut self, times: f32) -> Search {
        self.wire.oversampling = Some(times);
        self
    }

    /// Scans all vectors instead of using the graph index.
    pub fn exact(mut self) -> Search {
        self.wire.exact = true;
        self
    }

    /// Omits hits that score lower. The score is the cosine similarity, the dot product or the negative
    /// distance; BM25 for text search; the fused score for hybrid search.
    pub fn score_threshold(mut self, score: f32) -> Search {
        self.wire.score_threshold = Some(score);
        self
    }
}

/// A search result.
#[derive(Clone, Debug, PartialEq)]
pub struct Hit {
    /// The record, with the requested parts.
    pub record: Record,
    /// Larger is better. The scale depends on the distance metric, or on BM25 and fusion.
    pub score: f32,
    /// Highlighted fragments, if requested, the best first.
    pub highlights: Vec<String>,
    /// The field of each fragment.
    pub highlight_fields: Vec<String>,
    /// The best passages of the searched derived vector, the best first.
    pub passages: Vec<v1::Passage>,
    /// The first lines that match a pattern of the filter, if requested.
    pub lines: Vec<v1::Line>,
    /// The number of further such lines.
    pub more_lines: u32,
}

/// The hits that share a field value.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The shared value.
    pub value: Value,
    /// Ordered by score, then by key.
    pub hits: Vec<Hit>,
}

/// The response of a search.
#[derive(Clone, Debug, PartialEq)]
pub struct SearchResult {
    /// Ordered by score, then by key. Empty if the search is grouped.
    pub hits: Vec<Hit>,
    /// The groups, if requested, ordered by their best hits.
    pub groups: Vec<Group>,
    /// Whether a stage has reached its limit, so that groups may be missing or incomplete.
    pub groups_truncated: bool,
    /// Which partitions responded.
    pub coverage: v1::Coverage,
    /// Execution statistics of each partition, if requested.
    pub plans: Vec<v1::PartitionPlan>,
    /// Word weights of the text query, if requested with [`Search::explain`].
    pub text_plan: Option<v1::TextPlan>,
    /// Results by the name that the request gave to each aggregation. Empty without aggregations.
    pub results: BTreeMap<String, AggregationResult>,
    /// The number of records that would be hits without any limit, if requested.
    pub total: Option<u64>,
    /// Whether the total, the aggregations and an order by fields may lack matches, because a stage has
    /// reached a limit.
    pub matches_truncated: bool,
    /// The corrected text of the query, if requested and if it seems to have typing errors.
    pub suggestion: Option<String>,
    /// The time and the number of hits of each stage, if requested with `explain`. Each stage precedes its
    /// inputs.
    pub stages: Vec<v1::StagePlan>,
    /// The resources that the search has used, if requested with `explain`.
    pub cost: Option<v1::RequestCost>,
}

impl Client {
    /// Searches by vector, by examples, by words, or by a combination of both.
    pub async fn search(&self, collection: &str, search: Search) -> Result<SearchResult> {
        let (message, preference) = self.search_to_wire(collection, search);
        SearchResult::from_response(self.call_read(message, preference).await?)
    }

    /// Runs up to 1,000 searches in one call and returns their results in the same order. It costs less than
    /// one call for each search. The searches can return at most 10,000 hits together. If one of them fails,
    /// the call fails.
    pub async fn search_batch(&self, collection: &str, searches: Vec<Search>) -> Result<Vec<SearchResult>> {
        let (searches, preferences): (Vec<_>, Vec<_>) =
            searches.into_iter().map(|search| self.search_to_wire(collection, search)).unzip();
        let preference = preferences.first().copied().unwrap_or_default();
        let response = self.call_read(v1::SearchBatchRequest { searches }, preference).await?;
        response.responses.into_iter().map(SearchResult::from_response).collect()
    }

    /// Returns the request message of a search, and the hosts to call first.
    fn search_to_wire(&self, collection: &str, search: Search) -> (v1::SearchRequest, ReadPreference) {
        let read = self.resolve_read(collection, search.read);
        let message = v1::SearchRequest {
            collection: collection.to_owned(),
            read: Some(read.to_wire()),
            ..search.wire
        };
        (message, read.preference_or_default())
    }
}

impl SearchResult {
    pub(crate) fn from_response(response: v1::SearchResponse) -> Result<SearchResult> {
        Ok(SearchResult {
            hits: response.hits.into_iter().map(hit_from_response).collect::<Result<_>>()?,
            groups: response.groups.into_iter().map(group_from_response).collect::<Result<_>>()?,
            groups_truncated: response.groups_truncated,
            coverage: response.coverage.unwrap_or_default(),
            plans: response.plans,
            text_plan: response.text_plan,
            results: results_from_response(response.results)?,
            total: response.total,
            matches_truncated: response.matches_truncated,
            suggestion: Some(response.suggestion).filter(|text| !text.is_empty()),
            stages: response.stages,
            cost: response.cost,
        })
    }
}

fn hit_from_response(hit: v1::Hit) -> Result<Hit> {
    let record = hit.record.ok_or_else(|| Error::invalid_response("a hit contains no record"))?;
    let v1::Hit { score, highlights, highlight_fields, passages, lines, more_lines, .. } = hit;
    Ok(Hit {
        record: record_from_response(record)?,
        score,
        highlights,
        highlight_fields,
        passages,
        lines,
        more_lines,
    })
}

fn group_from_response(group: v1::Group) -> Result<Group> {
    let value = value_from_wire("groups.value", group.value.unwrap_or_default());
    Ok(Group {
        value: value.map_err(Error::invalid_response)?,
        hits: group.hits.into_iter().map(hit_from_response).collect::<Result<_>>()?,
    })
}
