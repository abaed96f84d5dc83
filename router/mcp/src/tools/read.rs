//! Tools that return records.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::arguments::{FilterText, Limit, RecordKey, SearchMode, check_count};
use super::collections::search_modes;
use super::tool::Tool;
use crate::api::{Api, items};
use crate::output::{Output, for_each_scalar};

/// Maximum number of characters of a text in a list of hits, and in a record that is requested by key.
const HIT_CHARS_MAX: usize = 2_000;
const RECORD_CHARS_MAX: usize = 16_000;
/// Passages replace the long texts of a hit.
const PREVIEW_CHARS_MAX: usize = 300;

/// Returns the records that best match a question or some words, best first: by meaning (embeddings), by
/// words (BM25), or both (hybrid). A search by meaning also returns hits if none is relevant. Use
/// find_records for exact conditions, and aggregate to count. `passages` contains the relevant parts of a
/// long text: cite them with the `file` or key, and with their `heading`, `page` or `line`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Search {
    /// A name from list_collections.
    collection: String,
    /// A question or words, in natural language.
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
        let mut request = json!({
            "collection": self.collection, "filter": self.filter.expression(), "limit": self.limit.checked()?,
            "with_payload": true, "fields": self.fields,
        });
        let mode = self.resolve_mode(api).await?;
        if mode != SearchMode::Words {
            request["near_text"] = json!(self.query);
            request["vector_name"] = json!(self.vector_name);
        }
        if mode != SearchMode::Meaning {
            request["text"] = json!({"query": self.query});
            request["highlight"] = json!({"before": "", "after": "", "length": 300});
        }
        if !self.rerank_model.is_empty() {
            request["rerank"] = json!({"model": self.rerank_model});
        }
        let response = api.call("search/search", &request).await?;
        let mut output = Output::with_warnings_of(&response);
        let hits = items(&response["hits"]).map(|hit| fit_hit(&mut output, hit, mode)).collect();
        output.set("mode", json!(mode));
        output.set_list("hits", hits);
        Ok(output)
    }
}

fn fit_hit(output: &mut Output, hit: &Value, mode: SearchMode) -> Value {
    let passages: Vec<Value> = items(&hit["passages"]).map(citation).collect();
    let chars_max = if passages.is_empty() { HIT_CHARS_MAX } else { PREVIEW_CHARS_MAX };
    let mut record = fit_record(output, &hit["record"], chars_max);
    record["score"] = hit["score"].clone();
    if record["payload"] == hit["record"]["payload"] {
        return record;
    }
    // The match can be in the omitted part of a text.
    if !passages.is_empty() {
        record["passages"] = output.fit(&passages.into(), RECORD_CHARS_MAX);
    } else if mode != SearchMode::Meaning {
        record["passages"] = hit["highlights"].clone();
    }
    record
}

/// Returns the text of a passage with its position. Omits a missing heading or page.
fn citation(passage: &Value) -> Value {
    let fields = ["text", "heading", "page", "line"].into_iter().map(|name| (name, passage[name].clone()));
    fields.filter(|(_, value)| *value != "" && *value != 0).collect()
}

impl Search {
    async fn resolve_mode(&self, api: &Api) -> Result<SearchMode, Status> {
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
/// exact conditions, and for the largest or newest records.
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
        let request = json!({
            "collection": self.collection, "stage": stage, "offset": self.offset,
            "with_payload": true, "fields": self.fields, "with_total": true,
        });
        let response = api.call("search/query", &request).await?;
        let mut output = Output::with_warnings_of(&response);
        let records = items(&response["hits"])
            .map(|hit| fit_record(&mut output, &hit["record"], HIT_CHARS_MAX))
            .collect();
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
            for_each_scalar(&mut stored["payload"], &mut |value| {
                if let Value::String(text) = value {
                    *text = text.chars().skip(self.text_offset).collect();
                }
            });
            let mut record = fit_record(&mut output, stored, RECORD_CHARS_MAX);
            if self.with_vectors {
                record["vectors"] = output.fit(&stored["vectors"], RECORD_CHARS_MAX);
            }
            records.push(record);
        }
        output.set_list("records", records);
        Ok(output)
    }
}

fn fit_record(output: &mut Output, record: &Value, chars_max: usize) -> Value {
    json!({"key": record["key"], "payload": output.fit(&record["payload"], chars_max)})
}
