//! Tools that change records. They accept only keys, so that one wrong filter cannot destroy a collection.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tonic::Status;

use super::arguments::{RecordKey, check_count};
use super::documents::with_all_parts;
use super::tool::Tool;
use crate::api::{Api, items};
use crate::output::Output;

/// Adds records to a collection. The server computes the vectors that have a model. Without `overwrite`,
/// records with an existing key stay unchanged, and the result lists them in `not_written`. To change some
/// fields of a record, use patch_records.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UpsertRecords {
    /// A name from list_collections.
    collection: String,
    /// 1 to 100 records.
    records: Vec<NewRecord>,
    /// Replace existing records. They lose all their other fields, and their vectors without a model.
    #[serde(default)]
    overwrite: bool,
}

#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewRecord {
    key: RecordKey,
    /// The fields of the record.
    payload: Map<String, Value>,
}

impl Tool for UpsertRecords {
    const WRITES: bool = true;

    async fn run(self, api: &Api) -> Result<Output, Status> {
        check_count("number of records", self.records.len())?;
        let mode = if self.overwrite { "upsert" } else { "insert_only" };
        let request = json!({"collection": self.collection, "records": self.records, "mode": mode});
        Ok(summarize(&api.call("records/upsert", &request).await?, "upserted"))
    }
}

/// Changes fields of existing records, and keeps their other fields. All records get the same change. The
/// result lists keys that do not exist in `not_written`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PatchRecords {
    /// A name from list_collections.
    collection: String,
    /// 1 to 100 keys.
    keys: Vec<RecordKey>,
    /// New values by dotted path, such as `{"owner.team": "core"}`.
    #[serde(default)]
    set: Map<String, Value>,
    /// The dotted paths of the fields to remove.
    #[serde(default)]
    unset: Vec<String>,
    /// Numbers to add to counters, by path.
    #[serde(default)]
    increment: Map<String, Value>,
    /// Lists of elements to add to lists that lack them, by path.
    #[serde(default)]
    add: Map<String, Value>,
    /// Lists of elements to remove from lists, by path.
    #[serde(default)]
    remove: Map<String, Value>,
}

impl Tool for PatchRecords {
    const WRITES: bool = true;

    async fn run(self, api: &Api) -> Result<Output, Status> {
        check_count("number of keys", self.keys.len())?;
        // Each patch contains a copy of the change.
        let PatchRecords { set, unset, increment, add, remove, .. } = &self;
        let mut patch =
            json!({"set": set, "unset": unset, "increment": increment, "add": add, "remove": remove});
        api.reserve_copies(patch.to_string().as_bytes(), self.keys.len())?;
        let patches = self.keys.iter().map(|key| {
            patch["key"] = json!(key);
            patch.clone()
        });
        let mut request = json!({"collection": self.collection});
        request["patches"]["patches"] = patches.collect();
        Ok(summarize(&api.call("records/patch", &request).await?, "patched"))
    }
}

/// Deletes records by their keys. Only an administrator can undo this. find_records returns the keys for a
/// filter.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteRecords {
    /// A name from list_collections.
    collection: String,
    /// 1 to 100 keys.
    keys: Vec<RecordKey>,
}

impl Tool for DeleteRecords {
    const WRITES: bool = true;

    async fn run(self, api: &Api) -> Result<Output, Status> {
        check_count("number of keys", self.keys.len())?;
        let request = match with_all_parts(api, &self.collection, &json!(self.keys)).await? {
            Some(filter) => json!({"collection": self.collection, "filter": filter}),
            None => json!({"collection": self.collection, "keys": self.keys}),
        };
        Ok(summarize(&api.call("records/delete", &request).await?, "deleted"))
    }
}

/// Returns the field `counter` of a response, and its conflicts.
fn summarize(response: &Value, counter: &str) -> Output {
    let mut output = Output::with_warnings_of(response);
    output.set(counter, response[counter].clone());
    let conflicts: Vec<Value> = items(&response["conflicts"])
        .map(|conflict| json!({"key": conflict["key"], "reason": conflict["reason"]}))
        .collect();
    if !conflicts.is_empty() {
        output.set_list("not_written", conflicts);
    }
    output
}
