//! Converts JSON documents that contain many records to one object per record.
//!
//! The first object of an input selects the layout, unless an option sets it. Layouts with fixed names are
//! recognized ([`Layout::recognize`]). If an input consists of one object that could be a record or a table,
//! the import fails and names the options for both ([`Layout::of_only_object`]).

use anyhow::bail;
use clap::ValueEnum as _;
use flotilla_model::record::Vector;
use serde_json::{Map, Value as Json};

use super::format::Layout;
use super::read_options::ReadOptions;
use crate::json;
use crate::shell;

mod pandas;
mod vector_stores;
pub mod wrapped_rows;

/// A JSON object.
pub type Object = Map<String, Json>;

/// Maximum depth at which a document is searched for a list of records.
const LIST_DEPTH_MAX: usize = 3;

impl Layout {
    /// Returns the value of the option `--layout`.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns whether the rows are whole records, with keys and vectors.
    pub fn has_whole_records(self) -> bool {
        matches!(self, Layout::Chroma | Layout::Qdrant | Layout::Points)
    }

    /// Returns whether a value of the input can contain several rows.
    pub fn has_documents(self) -> bool {
        !matches!(self, Layout::Records | Layout::Values | Layout::Points)
    }

    /// Returns the layout that the names in the first object show.
    ///
    /// # Errors
    /// Returns an error with the options if the names fit two layouts.
    pub fn recognize(first: &Object, options: &ReadOptions) -> anyhow::Result<Option<Layout>> {
        Ok(if vector_stores::is_point_with_payload(first, options)? {
            Some(Layout::Points)
        } else if has_selected_values(first, options) {
            Some(Layout::Records)
        } else if vector_stores::is_qdrant_response(first) {
            Some(Layout::Qdrant)
        } else if vector_stores::is_chroma(first) {
            Some(Layout::Chroma)
        } else {
            pandas::recognize(first)
        })
    }

    /// Returns the layout of an input that has only this object.
    ///
    /// # Errors
    /// Returns an error with the options if the object could also contain several records.
    pub fn of_only_object(object: &Object) -> anyhow::Result<Layout> {
        if pandas::is_default(object) {
            return Ok(Layout::Columns);
        }
        let mut options = Vec::new();
        if vector_stores::has_chroma_lists(object) {
            options.push("--layout chroma if it is a result of Chroma".to_owned());
        }
        if pandas::has_numbered_rows(object) {
            options.push("--layout index if each of its values is a record".to_owned());
        } else if let Some((_, path)) = longest_list(object, LIST_DEPTH_MAX) {
            options.push(format!(
                "{} if this list contains the records",
                shell::option("--records-field", &path)
            ));
        }
        if pandas::has_parallel_lists(object) || !object.is_empty() && object.values().all(Json::is_object) {
            options.push("--layout columns if each of its values is a column".to_owned());
            if !pandas::has_numbered_rows(object) {
                options.push("--layout index if each is a record".to_owned());
            }
        }
        if options.is_empty() {
            return Ok(Layout::Records);
        }
        let advice = options.join(", or ");
        bail!("the input is a single JSON object: set {advice}; --layout records imports it as one record")
    }

    /// Rejects options that select other keys or vectors than the layout contains.
    pub fn check(self, options: &ReadOptions) -> anyhow::Result<()> {
        let (is_allowed, alternative) = match self {
            Layout::Chroma => (options.selects_only(&["id", "ids"], &["embedding", "embeddings"]), ""),
            Layout::Qdrant | Layout::Points => (
                options.selects_only(&["id"], &["vector"]),
                ", or read the points as fields with --records-field or --layout records",
            ),
            _ => return Ok(()),
        };
        anyhow::ensure!(
            is_allowed,
            "the layout `{}` contains keys and vectors: remove --key and --vector-field{alternative}",
            self.name()
        );
        Ok(())
    }

    /// Returns the rows of a document. `text` is its source, which also contains the order of the names.
    pub fn rows(self, document: Json, text: &[u8], options: &ReadOptions) -> Result<Vec<Json>, String> {
        let keeps_index = options.key.as_deref() == Some(pandas::INDEX);
        match (self, document) {
            (Layout::Records, document) => Ok(vec![document]),
            (Layout::Values, Json::Array(values)) => Ok(vec![pandas::numbered(values)]),
            (Layout::Values, _) => Err("not a JSON list".to_owned()),
            (Layout::Columns, Json::Object(object)) => pandas::from_columns(object, text, keeps_index),
            (Layout::Index, Json::Object(object)) => pandas::from_index(object, text, keeps_index),
            (Layout::Split, Json::Object(object)) => pandas::from_split(object, keeps_index),
            (Layout::Table, document) => list_at(document, "data"),
            (Layout::Chroma, Json::Object(object)) => {
                vector_stores::from_chroma(object, &options.vector_name)
            }
            (Layout::Qdrant, document) => vector_stores::from_qdrant(document, &options.vector_name),
            (Layout::Points, point) => Ok(vec![vector_stores::from_point(point, &options.vector_name)?]),
            _ => Err("not a JSON object".to_owned()),
        }
    }
}

/// Returns the list at a dotted path of a document.
pub fn list_at(mut document: Json, path: &str) -> Result<Vec<Json>, String> {
    match path.split('.').try_fold(&mut document, |json, name| json.get_mut(name)) {
        Some(Json::Array(items)) => Ok(std::mem::take(items)),
        _ => Err(format!("the document has no list `{path}`")),
    }
}

/// Returns whether an object has a key or a vector in the fields that the options name, so that it is a
/// record.
fn has_selected_values(object: &Object, options: &ReadOptions) -> bool {
    match (&options.key, &options.vector_field) {
        (Some(key), _) => field_at(object, key).and_then(json::key_from).is_some(),
        // A column of vectors looks like a multi-vector.
        (None, Some(vector)) => {
            let vector = field_at(object, vector).map(json::vector_from);
            matches!(vector, Some(Ok(Vector::Dense(_) | Vector::Sparse(_))))
        }
        (None, None) => false,
    }
}

fn field_at<'a>(object: &'a Object, path: &str) -> Option<&'a serde_json::Value> {
    let (first, rest) = path.split_once('.').filter(|_| !object.contains_key(path)).unwrap_or((path, ""));
    rest.split_terminator('.').try_fold(object.get(first)?, |json, name| json.get(name))
}

/// Returns the length and the path of the longest list of objects.
fn longest_list(object: &Object, depth: usize) -> Option<(usize, String)> {
    let lists = object.iter().filter_map(|(name, value)| match value {
        Json::Array(items) if !items.is_empty() && items.iter().all(Json::is_object) => {
            Some((items.len(), name.clone()))
        }
        Json::Object(inner) if depth > 1 => {
            longest_list(inner, depth - 1).map(|(length, path)| (length, format!("{name}.{path}")))
        }
        _ => None,
    });
    lists.max()
}

/// Returns whether an object has no other names than these.
fn has_only(object: &Object, names: &[&str]) -> bool {
    object.keys().all(|name| names.contains(&name.as_str()))
}
