//! Converts the results of Chroma and Qdrant to whole records:
//! `{"key": .., "payload": {..}, "vectors": {..}}`.

use serde_json::{Value as Json, json};

use super::{Object, has_only, list_at};
use crate::read::read_options::ReadOptions;

/// The lists of Chroma with one value per record, except `ids`.
const CHROMA_LISTS: [&str; 4] = ["embeddings", "metadatas", "documents", "uris"];
const CHROMA_NAMES: [&str; 9] =
    ["ids", "embeddings", "metadatas", "documents", "uris", "data", "distances", "included", "include"];
const POINT_NAMES: [&str; 7] = ["id", "payload", "vector", "shard_key", "order_value", "version", "score"];
const RESPONSE_NAMES: [&str; 6] = ["result", "status", "time", "usage", "points", "next_page_offset"];
/// The paths of the points in the responses of Qdrant, and in its upsert requests.
const POINT_LISTS: [&str; 3] = ["result.points", "points", "result"];

/// Returns whether an object is a result of Chroma.
pub fn is_chroma(object: &Object) -> bool {
    has_chroma_lists(object) && has_only(object, &CHROMA_NAMES)
}

/// Returns whether an object has the lists of Chroma, and possibly other fields.
pub fn has_chroma_lists(object: &Object) -> bool {
    object.get("ids").is_some_and(Json::is_array)
        && CHROMA_LISTS.iter().any(|name| object.contains_key(*name))
}

/// Converts a result of `get()`. The payload contains the metadata, and the fields `document` and `uri`.
pub fn from_chroma(mut result: Object, vector_name: &str) -> Result<Vec<Json>, String> {
    let Some(Json::Array(ids)) = result.remove("ids") else {
        return Err("the document has no list `ids`".to_owned());
    };
    if ids.iter().any(Json::is_array) {
        return Err("`ids` contains lists, as in the result of query(); save the result of get()".to_owned());
    }
    let mut embeddings = take_column(&mut result, "embeddings", ids.len())?;
    let mut metadatas = take_column(&mut result, "metadatas", ids.len())?;
    let mut documents = take_column(&mut result, "documents", ids.len())?;
    let mut uris = take_column(&mut result, "uris", ids.len())?;
    let mut records = Vec::with_capacity(ids.len());
    for id in ids {
        let mut payload =
            metadatas.next().filter(|metadata| !metadata.is_null()).unwrap_or_else(|| json!({}));
        if let Json::Object(fields) = &mut payload {
            add_field(fields, "document", documents.next());
            add_field(fields, "uri", uris.next());
        }
        let vector = embeddings.next().filter(|vector| !vector.is_null());
        let vectors = vector.map(|vector| (vector_name.to_owned(), vector));
        records.push(record(id, payload, vectors.into_iter().collect()));
    }
    Ok(records)
}

fn take_column(result: &mut Object, name: &str, rows: usize) -> Result<std::vec::IntoIter<Json>, String> {
    match result.remove(name) {
        None | Some(Json::Null) => Ok(Vec::new().into_iter()),
        Some(Json::Array(values)) if values.len() == rows => Ok(values.into_iter()),
        Some(_) => Err(format!("`{name}` must be a list with a value for each of the {rows} ids")),
    }
}

/// Adds a value that is not null. If the metadata has the same name, the field gets underscores at its end.
fn add_field(fields: &mut Object, name: &str, value: Option<Json>) {
    let Some(value) = value.filter(|value| !value.is_null()) else { return };
    let mut name = name.to_owned();
    while fields.contains_key(&name) {
        name.push('_');
    }
    fields.insert(name, value);
}

/// Returns whether an object has the form of a point of Qdrant with a payload.
///
/// # Errors
/// Other records also have an id and a payload. Returns an error if the options could select the fields of
/// such a record.
pub fn is_point_with_payload(object: &Object, options: &ReadOptions) -> anyhow::Result<bool> {
    if !is_point(object) || !object.contains_key("payload") {
        return Ok(false);
    }
    anyhow::ensure!(
        (object.contains_key("vector") || options.key.is_none())
            && options.selects_only(&["id"], &["vector"]),
        "the objects look like points of Qdrant: set --layout points to import their keys, payloads and vectors, or --layout records \
         if `payload` is a field"
    );
    Ok(true)
}

/// Returns whether an object is a response of Qdrant with points.
pub fn is_qdrant_response(object: &Object) -> bool {
    has_only(object, &RESPONSE_NAMES)
        && point_list(object)
            .is_some_and(|(_, items)| items.iter().all(|item| item.as_object().is_some_and(is_point)))
}

fn is_point(object: &Object) -> bool {
    object.contains_key("id")
        && has_only(object, &POINT_NAMES)
        && object.get("payload").is_none_or(|payload| payload.is_object() || payload.is_null())
}

/// Returns the path and the content of the list that can contain the points of a response.
fn point_list(response: &Object) -> Option<(&'static str, &[Json])> {
    POINT_LISTS.into_iter().find_map(|path| {
        let list = match path.split_once('.') {
            Some((outer, inner)) => response.get(outer)?.get(inner),
            None => response.get(path),
        };
        Some((path, list?.as_array()?.as_slice()))
    })
}

/// Converts a point, a list of points or a response.
pub fn from_qdrant(document: Json, vector_name: &str) -> Result<Vec<Json>, String> {
    let path = document.as_object().and_then(point_list).map(|(path, _)| path);
    let points = match (document, path) {
        (document, Some(path)) => list_at(document, path)?,
        (Json::Array(points), None) => points,
        // The Python client returns the offset of the next page after the list of points.
        (Json::Null | Json::Number(_) | Json::String(_), None) => Vec::new(),
        (point, None) => vec![point],
    };
    points.into_iter().map(|point| from_point(point, vector_name)).collect()
}

/// Converts a point. A vector without a name gets `vector_name`.
pub fn from_point(point: Json, vector_name: &str) -> Result<Json, String> {
    let mut point = match point {
        Json::Object(point) if is_point(&point) => point,
        _ => {
            return Err("not a point of Qdrant, with `id`, `payload` and `vector`; --layout records reads other objects"
                .to_owned());
        }
    };
    let mut vectors = match point.remove("vector").unwrap_or_default() {
        Json::Null => Object::new(),
        Json::Object(vectors) => vectors,
        unnamed => Object::from_iter([(String::new(), unnamed)]),
    };
    if let Some(unnamed) = vectors.remove("")
        && vectors.insert(vector_name.to_owned(), unnamed).is_some()
    {
        return Err(format!(
            "a point has an unnamed vector and one named `{vector_name}`; set --vector-name"
        ));
    }
    let payload = point.remove("payload").filter(Json::is_object).unwrap_or_else(|| json!({}));
    Ok(record(point.remove("id").unwrap_or_default(), payload, vectors))
}

fn record(key: Json, payload: Json, vectors: Object) -> Json {
    Json::from_iter([("key", key), ("payload", payload), ("vectors", vectors.into())])
}
