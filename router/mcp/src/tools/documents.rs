//! Tools that create a collection of documents and fill it. They never read the files of the server.

use std::collections::BTreeMap;

use flotilla_parts::{
    Document, DocumentPart, FIELDS, LANGUAGES_ANNOTATION, LANGUAGES_BY_RECORD, PART_ANNOTATION,
    PART_DELIMITER, PREVIEW_FIELD, check_name, update_uploaded,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::arguments::check_count;
use super::tool::Tool;
use crate::api::{Api, items};
use crate::output::Output;

/// Creates an empty collection for add_documents, with the fields `file`, `title` and `text`. It requires the
/// right to administer this collection, and never changes an existing one.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateCollection {
    /// The new name: letters, digits, `_` and `-`.
    collection: String,
    /// The embedding model for searches by meaning. Default: the only model of the server. If it has several,
    /// the error lists them. If it has none, the collection supports only searches by words.
    #[serde(default)]
    model: String,
}

impl Tool for CreateCollection {
    const WRITES: bool = true;

    async fn run(self, api: &Api) -> Result<Output, Status> {
        let model = if self.model.is_empty() { only_model(api).await? } else { json!(self.model) };
        let annotations = json!({PART_ANNOTATION: PART_DELIMITER, LANGUAGES_ANNOTATION: LANGUAGES_BY_RECORD});
        let mut spec =
            json!({"name": self.collection, "fields": BTreeMap::from(FIELDS), "annotations": annotations});
        if !model.is_null() {
            spec["vectors"]["default"]["embedding"] =
                json!({"model": model, "fields": ["text", PREVIEW_FIELD]});
        }
        api.call("collections/create", &json!({"spec": spec})).await?;
        let mut output = Output::default();
        output.set("created", self.collection);
        output.set("model", model);
        Ok(output)
    }
}

/// Returns null if the server has no model.
async fn only_model(api: &Api) -> Result<Value, Status> {
    let response = api.call("collections/list_models", &json!({})).await?;
    let names = Value::from_iter(items(&response["models"]).map(|model| model["name"].clone()));
    if names.get(1).is_some() {
        return Err(Status::invalid_argument(format!("model: select an embedding model among {names}")));
    }
    Ok(names[0].clone())
}

/// Stores texts in a collection from create_collection. Do not split them: search returns their best
/// passages. Send at most about 200 kB per call, because the server embeds them before it answers. Without
/// `overwrite`, existing documents stay unchanged, and the result lists them in `not_written`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddDocuments {
    /// A name from list_collections.
    collection: String,
    /// 1 to 100 documents.
    documents: Vec<NewDocument>,
    /// Replace existing documents with the same `file`.
    #[serde(default)]
    overwrite: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewDocument {
    /// A unique name for citations, such as a path or a URL. It becomes the key. The server does not open it.
    file: String,
    /// The whole content, as plain text or Markdown.
    text: String,
    /// Default: the first heading.
    #[serde(default)]
    title: String,
}

impl Tool for AddDocuments {
    const WRITES: bool = true;

    async fn run(self, api: &Api) -> Result<Output, Status> {
        let mut documents = documents_by_file(self.documents)?;
        // An empty upsert creates a missing collection from its template.
        api.call("records/upsert", &json!({"collection": self.collection})).await?;
        if annotations_of(api, &self.collection).await?[PART_ANNOTATION] != PART_DELIMITER {
            return Err(Status::invalid_argument(
                "collection: is not a collection of documents; use create_collection, or upsert_records",
            ));
        }
        let mut output = Output::default();
        let keys = Vec::from_iter(documents.keys());
        let request = json!({"collection": self.collection, "keys": keys, "with_payload": self.overwrite});
        let response = api.call("records/get", &request).await?;
        if !self.overwrite {
            let keys = items(&response["records"]).map(|record| &record["key"]);
            let existing = keys.map(|key| key.as_str().map_or_else(|| key.to_string(), str::to_owned));
            let existing = existing.filter(|file| documents.remove(file).is_some());
            output.set_list("not_written", existing.map(Value::from).collect());
        }
        if !documents.is_empty() {
            // A replacement also removes the further parts of a longer former version.
            let filter = json!({"in": {"field": "file", "values": Vec::from_iter(documents.keys())}});
            let mut records = Vec::new();
            for (file, document) in &documents {
                let mut parts = document.parts(file);
                let stored = items(&response["records"]).filter(|record| record["key"] == **file);
                let stored = stored.filter_map(|record| DocumentPart::deserialize(record).ok());
                update_uploaded(&mut parts, stored.collect())
                    .map_err(|error| Status::invalid_argument(format!("documents: `{file}`: {error}")))?;
                records.extend(parts);
            }
            let request = json!({"collection": self.collection, "filter": filter, "records": records});
            api.call("records/replace", &request).await?;
        }
        output.set("written", documents.len());
        Ok(output)
    }
}

async fn annotations_of(api: &Api, collection: &str) -> Result<Value, Status> {
    let mut response = api.call("collections/get", &json!({"name": collection})).await?;
    Ok(response["collection"]["spec"]["annotations"].take())
}

/// Returns a filter for these keys and for all other parts of their documents; `None` in other collections.
pub(super) async fn with_all_parts(
    api: &Api,
    collection: &str,
    keys: &Value,
) -> Result<Option<Value>, Status> {
    let files = Vec::from_iter(items(keys).filter_map(|key| key.as_str()?.split(PART_DELIMITER).next()));
    let parts = json!({"all": [{"in": {"field": "file", "values": files}}, {"exists": {"field": "origin"}}]});
    // In other collections, the field `file` can have another meaning.
    let may_have_parts =
        !files.is_empty() && annotations_of(api, collection).await?[PART_ANNOTATION] == PART_DELIMITER;
    Ok(may_have_parts.then(|| json!({"any": [{"keys": {"keys": keys}}, parts]})))
}

fn documents_by_file(documents: Vec<NewDocument>) -> Result<BTreeMap<String, Document>, Status> {
    check_count("number of documents", documents.len())?;
    let mut by_file = BTreeMap::new();
    for (index, NewDocument { file, text, title }) in documents.into_iter().enumerate() {
        check_name(&file)
            .map_err(|error| Status::invalid_argument(format!("documents[{index}].file: {error}")))?;
        if text.trim().is_empty() {
            return Err(Status::invalid_argument(format!("documents[{index}].text: is empty")));
        }
        flotilla_meter::charge(10 * text.len());
        if by_file.insert(file, Document::from_markdown(&title, text)).is_some() {
            return Err(Status::invalid_argument(format!("documents[{index}].file: occurs twice")));
        }
    }
    Ok(by_file)
}
