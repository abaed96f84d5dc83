//! Tools that return records.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::filter::text;
use flotilla_model::limits::FILTER_REGEXES_MAX;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::arguments::{FilterText, Limit, RecordKey, SearchMode, check_count};
use super::collections::search_modes;
use super::tool::Tool;
use crate::api::{Api, items};
use crate::output::{Output, for_each_scalar, shorten};

/// Maximum number of characters of a text in a list of hits, and in a record that is requested by key.
const HIT_CHARS_MAX: usize = 2_000;
const RECORD_CHARS_MAX: usize = 16_000;
/// Passages replace the long texts of a hit.
const PREVIEW_CHARS_MAX: usize = 300;
const HIT_LINES_MAX: usize = 20;
const PICTURE_START: &str = "data:image/";

/// Returns the records that best match a question or some words, best first: by meaning (embeddings), by
/// words (BM25), or both (hybrid). A search by meaning also returns hits if none is relevant. Use
/// find_records for exact conditions, and aggregate to count. `passages` contains the relevant parts of a
/// long text: cite them with the `file` or key, and with their `heading`, `page` or `line`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Search {
    /// A name from list_collections.
    collection: String,
    /// A question or words in natural language, or the data URL of a picture.
    query: String,
    #[serde(default)]
    mode: SearchMode,
    #[serde(default)]
    filter: FilterText,
    /// Return only these fields, as dotted paths. Default: all.
    #[serde(default)]
    fields: Vec<String>,
    #[serde(default)]
    limit: Limit,
    /// Also find words with typing errors.
    #[serde(default)]
    fuzzy: bool,
    /// Sort all matches by this field instead of by relevance, and return their `total` number.
    #[serde(default)]
    order_by: String,
    /// Return the largest values first.
    #[serde(default)]
    descending: bool,
    /// A reranker (cross-encoder) among the `models` of describe_collection. It improves the order, but is
    /// slower.
    #[serde(default)]
    rerank_model: String,
    /// The vector for the search by meaning. Needed only if several vectors have a model.
    #[serde(default)]
    vector_name: String,
}

impl Tool for Search {
    async fn run(self, api: &Api) -> Result<Output, Status> {
        if self.query.trim().is_empty() {
            return Err(Status::invalid_argument("query: is empty; find_records needs no query"));
        }
        let limit = self.limit.checked()?;
        let mut request = json!({
            "collection": self.collection, "filter": self.filter.expression(), "limit": limit,
            "with_payload": true, "fields": self.fields, "order_by": self.order_by, "descending": self.descending,
            "with_total": !self.order_by.is_empty(), "with_suggestion": true,
        });
        let mode = self.resolve_mode(api).await?;
        if mode != SearchMode::Words {
            request["near_text"] = json!(self.query);
            request["vector_name"] = json!(self.vector_name);
        }
        if mode != SearchMode::Meaning {
            request["text"] = json!({"query": self.query, "fuzzy_auto": self.fuzzy});
            request["highlight"] = json!({"before": "", "after": "", "length": 300});
        }
        if !self.rerank_model.is_empty() {
            request["rerank"] = json!({"model": self.rerank_model});
        }
        let response = api.call("search/search", &request).await?;
        let mut output = Output::with_warnings_of(&response);
        // Few hits share the room of the others.
        let passages_max = limit.div_ceil(items(&response["hits"]).count().max(1));
        let hits = items(&response["hits"])
            .map(|hit| fit_hit(&mut output, hit, passages_max, &self.fields))
            .collect();
        for (name, value) in [("total", &response["total"]), ("did_you_mean", &response["suggestion"])] {
            if !value.is_null() && value != "" {
                output.set(name, value.clone());
            }
        }
        output.set("mode", json!(mode));
        output.set_list("hits", hits);
        Ok(output)
    }
}

fn fit_hit(output: &mut Output, hit: &Value, passages_max: usize, fields: &[String]) -> Value {
    let mut payload = lean_payload(hit, fields);
    let passages: Vec<Value> = items(&hit["passages"]).take(passages_max).map(citation).collect();
    let chars_max = if passages.is_empty() { HIT_CHARS_MAX } else { PREVIEW_CHARS_MAX };
    let mut record = json!({"key": hit["record"]["key"], "score": hit["score"]});
    // The match can be in the omitted part of a text.
    let is_cut = shorten(&payload, chars_max) != payload;
    if is_cut && !passages.is_empty() {
        record["passages"] = output.fit(&passages.into(), RECORD_CHARS_MAX);
        if is_document(&payload) && fields.is_empty() {
            remove_field(&mut payload, "text");
        }
    } else if is_cut && items(&hit["highlights"]).next().is_some() {
        record["passages"] = hit["highlights"].clone();
    }
    record["payload"] = output.fit(&payload, chars_max);
    record
}

/// Replaces each text with several lines or many characters by its matching lines.
fn fit_found(output: &mut Output, hit: &Value, fields: &[String]) -> Value {
    let whole = &hit["record"]["payload"];
    let mut payload = lean_payload(hit, fields);
    let mut lines: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for line in items(&hit["lines"]) {
        let (field, text) = line["field"].as_str().zip(line["text"].as_str()).unwrap_or_default();
        if whole[field] != text {
            lines.entry(field).or_default().push(format!("{}: {text}", line["number"]));
        }
    }
    let mut record = json!({"key": hit["record"]["key"]});
    if !lines.is_empty() {
        lines.keys().filter(|_| fields.is_empty()).for_each(|field| remove_field(&mut payload, field));
        record["lines"] = json!(lines);
    }
    if hit["more_lines"].as_u64() > Some(0) {
        record["more_lines"] = hit["more_lines"].clone();
        output
            .cut(format!("`lines` contains only the first {HIT_LINES_MAX} of a record: narrow the pattern"));
    }
    record["payload"] = output.fit(&payload, HIT_CHARS_MAX);
    record
}

/// Returns the payload of a hit without pictures. Unless the caller names fields, it also lacks those that
/// only `flotilla ingest` needs.
fn lean_payload(hit: &Value, fields: &[String]) -> Value {
    let mut payload = hit["record"]["payload"].clone();
    for_each_scalar(&mut payload, &mut hide_picture);
    if is_document(&payload) && fields.is_empty() {
        ["ingest", "origin"].into_iter().for_each(|name| remove_field(&mut payload, name));
    }
    payload
}

fn is_document(payload: &Value) -> bool {
    ["file", "title", "text"].into_iter().all(|name| payload[name].is_string())
}

fn remove_field(payload: &mut Value, name: &str) {
    payload.as_object_mut().map(|fields| fields.remove(name));
}

fn hide_picture(value: &mut Value) {
    if value.as_str().is_some_and(|text| text.starts_with(PICTURE_START)) {
        *value = "(picture)".into();
    }
}

/// Returns the text of a passage with its position. Omits a missing heading or page.
fn citation(passage: &Value) -> Value {
    let fields = ["text", "heading", "page", "line"].into_iter().map(|name| (name, passage[name].clone()));
    fields.filter(|(_, value)| *value != "" && *value != 0).collect()
}

impl Search {
    async fn resolve_mode(&self, api: &Api) -> Result<SearchMode, Status> {
        if self.query.starts_with(PICTURE_START) {
            return Ok(SearchMode::Meaning);
        }
        if self.mode != SearchMode::Auto {
            return Ok(self.mode);
        }
        let response = api.call("collections/get", &json!({"name": self.collection})).await?;
        search_modes(&response["collection"]["spec"]).first().copied().ok_or_else(|| {
            Status::invalid_argument(
                "collection: has neither a text field nor a vector with a model; use find_records with a filter such as \
                 `name ~* \"*word*\"`",
            )
        })
    }
}

/// Returns the records that match a filter, sorted by a field or by key, and their `total` number. Use it for
/// exact conditions, and for the largest or newest records. With `regex` or a pattern `*part*`, it works like
/// grep: `lines` then replaces a long text by its matching lines, each after its number.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FindRecords {
    /// A name from list_collections.
    collection: String,
    #[serde(default)]
    filter: FilterText,
    /// The field to sort by. Default: the key.
    #[serde(default)]
    order_by: String,
    /// Return the largest values first.
    #[serde(default)]
    descending: bool,
    /// Return only these fields, as dotted paths. Default: all.
    #[serde(default)]
    fields: Vec<String>,
    #[serde(default)]
    limit: Limit,
    /// `next_offset` of the previous result. Offset plus limit is at most 10,000.
    #[serde(default)]
    offset: usize,
}

impl Tool for FindRecords {
    async fn run(self, api: &Api) -> Result<Output, Status> {
        let order_by = if self.order_by == "key" { "" } else { &self.order_by };
        let stage = json!({
            "source": {"scan": {"order_by": order_by, "descending": self.descending}},
            "filter": self.filter.expression(), "limit": self.limit.checked()?,
        });
        let mut patterns = BTreeSet::new();
        let filter = self.filter.expression().and_then(|filter| text::parse(filter).ok());
        filter.inspect(|filter| filter.add_patterns(&mut patterns));
        let lines = if (1..=FILTER_REGEXES_MAX).contains(&patterns.len()) { HIT_LINES_MAX } else { 0 };
        let request = json!({
            "collection": self.collection, "stage": stage, "offset": self.offset, "lines": lines,
            "with_payload": true, "fields": self.fields, "with_total": true,
        });
        let response = api.call("search/query", &request).await?;
        let mut output = Output::with_warnings_of(&response);
        let records = items(&response["hits"]).map(|hit| fit_found(&mut output, hit, &self.fields)).collect();
        let end = self.offset + output.set_list("records", records);
        output.set_total(&response["total"], end);
        Ok(output)
    }
}

/// Returns records by their keys, with longer texts than the other tools. Omits keys that do not exist.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GetRecords {
    /// A name from list_collections.
    collection: String,
    /// 1 to 100 keys.
    keys: Vec<RecordKey>,
    /// Return only these fields, as dotted paths. Default: all.
    #[serde(default)]
    fields: Vec<String>,
    /// Skip this number of characters in each text, to continue a text that was cut.
    #[serde(default)]
    text_offset: usize,
    /// Also return the vectors, which are long lists of numbers.
    #[serde(default)]
    with_vectors: bool,
}

impl Tool for GetRecords {
    async fn run(self, api: &Api) -> Result<Output, Status> {
        check_count("number of keys", self.keys.len())?;
        let request = json!({
            "collection": self.collection, "keys": self.keys,
            "with_payload": true, "fields": self.fields, "with_vectors": self.with_vectors,
        });
        let mut response = api.call("records/get", &request).await?;
        let mut output = Output::with_warnings_of(&response);
        let mut records = Vec::new();
        for stored in response["records"].as_array_mut().into_iter().flatten() {
            for_each_scalar(&mut stored["payload"], &mut hide_picture);
            for_each_scalar(&mut stored["payload"], &mut |value| {
                if let Value::String(text) = value {
                    *text = text.chars().skip(self.text_offset).collect();
                }
            });
            let mut record =
                json!({"key": stored["key"], "payload": output.fit(&stored["payload"], RECORD_CHARS_MAX)});
            if self.with_vectors {
                record["vectors"] = output.fit(&stored["vectors"], RECORD_CHARS_MAX);
            }
            records.push(record);
        }
        output.set_list("records", records);
        Ok(output)
    }
}
