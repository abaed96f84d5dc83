//! Tools that show the collections, their fields and the values of these fields.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tonic::{Code, Status};

use super::arguments::SearchMode;
use super::tool::Tool;
use crate::api::{Api, entries, items};
use crate::output::{Output, shorten};

const PAGE_COLLECTIONS: usize = 50;
/// Number of random records that provide the examples and the undeclared fields.
const SAMPLE_RECORDS: usize = 50;
const EXAMPLES: usize = 3;
const EXAMPLE_CHARS: usize = 120;
/// A description lists the values of a field with at most this number of different ones in the sample.
const VALUES_MAX: usize = 25;
/// Maximum number of such lists. Each costs one aggregation.
const VALUE_LISTS_MAX: usize = 32;
const FIELDS_MAX: usize = 500;
const PATH_BYTES_MAX: usize = 1_024;

/// Lists the collections that you may read, with their numbers of records and their aliases. Start here, then
/// call describe_collection.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListCollections {
    /// Only collections with this text in their names.
    #[serde(default)]
    name_contains: String,
    /// Only names that start with this text.
    #[serde(default)]
    prefix: String,
    /// `next_offset` of the previous result.
    #[serde(default)]
    offset: usize,
}

impl Tool for ListCollections {
    async fn run(self, api: &Api) -> Result<Output, Status> {
        let request = match &api.branch {
            // A name precedes all others that start with it.
            Some(branch) => json!({"prefix": branch, "limit": 1, "with_sizes": true}),
            None => json!({
                "name_contains": self.name_contains, "prefix": self.prefix, "offset": self.offset,
                "limit": PAGE_COLLECTIONS, "with_sizes": true,
            }),
        };
        let response = api.call("collections/list", &request).await?;
        let mut output = Output::default();
        let mut collections = Vec::new();
        for collection in items(&response["collections"]) {
            let Some(name) = collection["spec"]["name"].as_str() else { continue };
            if api.branch.as_ref().is_some_and(|branch| branch != name) {
                continue;
            }
            let size = &response["sizes"][name];
            if size["partitions_missing"].as_u64() > Some(0) {
                output
                    .warn(format!("the number of records of `{name}` lacks partitions that did not answer"));
            }
            let aliases = entries(&response["aliases"]).filter(|(_, target)| *target == name);
            let aliases: Vec<&String> = aliases.map(|(alias, _)| alias).collect();
            collections.push(json!({"name": name, "records": size["records"], "aliases": aliases}));
        }
        if response["total"] == 0 {
            output.warn("the list omits collections that you may read only through an alias; ask the user for its name".to_owned());
        }
        let end = self.offset + output.set_list("collections", collections);
        if api.branch.is_none() {
            output.set_total(&response["total"], end);
        }
        Ok(output)
    }
}

/// Returns the fields of a collection with their types and values, and the modes that `search` supports for
/// it. Call it before you write a filter. `values` lists all values of a field, the most frequent first;
/// `examples` lists only some. Undeclared fields are found in a sample, so rare ones can be missing.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DescribeCollection {
    /// A name from list_collections.
    collection: String,
}

impl Tool for DescribeCollection {
    async fn run(self, api: &Api) -> Result<Output, Status> {
        let response = api.call("collections/get", &json!({"name": self.collection})).await?;
        let spec = &response["collection"]["spec"];
        let status = &response["status"];
        let sample = self.sample(api).await?;
        let mut fields = FieldSamples::declared_in(spec);
        for hit in items(&sample["hits"]) {
            fields.add("", &hit["record"]["payload"]);
        }
        let counts = self.count_values(api, &fields).await?;
        let models = api.call("collections/list_models", &json!({})).await?;

        let mut output = Output::with_warnings_of(status);
        output.set("records", status["records"].clone());
        output.set("search_modes", json!(search_modes(spec)));
        let keys = items(&sample["hits"]).take(EXAMPLES).map(|hit| hit["record"]["key"].clone());
        output.set("example_keys", Value::from_iter(keys));
        output.set("models", Value::from_iter(items(&models["models"]).map(|model| model["name"].clone())));
        let vectors = entries(&spec["vectors"]).map(|(name, vector)| describe_vector(name, vector, status));
        output.set("vectors", Value::from_iter(vectors));
        let descriptions = fields.by_path.iter().enumerate().map(|(index, (path, field))| {
            field.describe(path, &counts["results"][index.to_string()]["buckets"])
        });
        output.set_list("fields", descriptions.collect());
        if fields.is_cut {
            output.cut("the records have further undeclared fields");
        }
        Ok(output)
    }
}

impl DescribeCollection {
    async fn sample(&self, api: &Api) -> Result<Value, Status> {
        let mut request = json!({"collection": self.collection, "sample_seed": 0, "limit": SAMPLE_RECORDS, "with_payload": true});
        // The records can exceed the size of a response, or the memory of a request.
        let too_large = [Code::OutOfRange, Code::InvalidArgument, Code::ResourceExhausted];
        match api.call("search/search", &request).await {
            Err(error) if too_large.contains(&error.code()) => {
                request["limit"] = EXAMPLES.into();
                api.call("search/search", &request).await
            }
            response => response,
        }
    }

    /// Counts the values of the indexed fields that have few of them. The name of each result is the position
    /// of its field.
    async fn count_values(&self, api: &Api, fields: &FieldSamples<'_>) -> Result<Value, Status> {
        let mut aggregations = Map::new();
        for (index, (path, field)) in fields.by_path.iter().enumerate() {
            let has_few_values = matches!(field.kind, "keyword" | "bool") && field.values.len() <= VALUES_MAX;
            if has_few_values && aggregations.len() < VALUE_LISTS_MAX {
                aggregations.insert(index.to_string(), json!({"field": path, "terms": {"size": VALUES_MAX}}));
            }
        }
        if aggregations.is_empty() {
            return Ok(Value::Null);
        }
        api.call("records/aggregate", &json!({"collection": self.collection, "aggregations": aggregations}))
            .await
    }
}

/// Returns the modes that a collection supports, the best one first.
pub fn search_modes(spec: &Value) -> &'static [SearchMode] {
    let has_model = entries(&spec["vectors"]).any(|(_, vector)| vector["embedding"].is_object());
    let has_words = entries(&spec["fields"]).any(|(_, kind)| kind == "text" || kind == "text_ignore_accents");
    match (has_model, has_words) {
        (true, true) => &[SearchMode::Hybrid, SearchMode::Meaning, SearchMode::Words],
        (true, false) => &[SearchMode::Meaning],
        (false, true) => &[SearchMode::Words],
        (false, false) => &[],
    }
}

fn describe_vector(name: &str, vector: &Value, status: &Value) -> Value {
    let mut description = json!({"name": name, "dims": vector["dims"]});
    if let Some(embedding) = vector.get("embedding") {
        description["model"] = embedding["model"].clone();
        description["derived_from"] = embedding["fields"].clone();
        description["pending_records"] = status["embeddings"][name]["pending"].clone();
    }
    description
}

/// The declared fields, and the fields of a sample.
struct FieldSamples<'a> {
    by_path: BTreeMap<String, FieldSample<'a>>,
    is_cut: bool,
}

struct FieldSample<'a> {
    kind: &'a str,
    /// Different values, at most one more than [`VALUES_MAX`].
    values: Vec<&'a Value>,
}

impl<'a> FieldSamples<'a> {
    fn declared_in(spec: &'a Value) -> FieldSamples<'a> {
        let fields = entries(&spec["fields"]).map(|(path, kind)| {
            (path.clone(), FieldSample { kind: kind.as_str().unwrap_or_default(), values: Vec::new() })
        });
        FieldSamples { by_path: fields.collect(), is_cut: false }
    }

    fn add(&mut self, path: &str, value: &'a Value) {
        meter::charge(100);
        let known = self.by_path.get(path);
        let is_point = known.is_some_and(|field| field.kind == "geo");
        match value {
            Value::Null => {}
            _ if path.len() > PATH_BYTES_MAX => self.is_cut = true,
            Value::Array(list) if !is_point => list.iter().for_each(|element| self.add(path, element)),
            Value::Object(fields) if !is_point => {
                let separator = if path.is_empty() { "" } else { "." };
                fields.iter().for_each(|(name, field)| self.add(&format!("{path}{separator}{name}"), field));
            }
            _ if known.is_none() && self.by_path.len() >= FIELDS_MAX => self.is_cut = true,
            _ => {
                let undeclared = FieldSample { kind: "undeclared", values: Vec::new() };
                let values = &mut self.by_path.entry(path.to_owned()).or_insert(undeclared).values;
                if values.len() <= VALUES_MAX && !values.contains(&value) {
                    values.push(value);
                }
            }
        }
    }
}

impl FieldSample<'_> {
    /// `counts` contains the buckets of the most frequent values, or is null.
    fn describe(&self, path: &str, counts: &Value) -> Value {
        let values: Vec<&Value> = if counts.is_null() {
            self.values.iter().copied().take(EXAMPLES).collect()
        } else {
            items(&counts["buckets"]).map(|bucket| &bucket["value"]).collect()
        };
        let values: Value = values.into_iter().map(|value| shorten(value, EXAMPLE_CHARS)).collect();
        let label = if counts["other_count"] == 0 { "values" } else { "examples" };
        json!({"field": path, "type": self.kind, label: values})
    }
}
