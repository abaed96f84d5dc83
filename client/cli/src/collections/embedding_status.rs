//! Formats the model and the progress of a derived vector for `flotilla collections describe`.

use flotilla_client::{CollectionSpec, CollectionStatus};
use serde_json::json;

/// Returns the labels and texts of the rows. Other vectors have none.
pub(super) fn rows(
    spec: &CollectionSpec,
    status: &CollectionStatus,
    name: &str,
) -> Vec<(&'static str, String)> {
    let Some(embedding) = spec.embeddings.get(name) else { return Vec::new() };
    let limit = match embedding.max_tokens {
        0 => String::new(),
        tokens => format!(", at most {tokens} tokens"),
    };
    let model = format!("{}{limit}", embedding.model);
    let mut rows = vec![("  model", model), ("  derived from", embedding.fields.join(", "))];
    if spec.embeddings.len() > 1 {
        let is_default = spec.default_derived_vector() == Ok(name);
        rows.push(("  searched", if is_default { "by default" } else { "only by its name" }.to_owned()));
    }
    if let Some(progress) = status.embeddings.get(name) {
        let state = if embedding.is_filling { ", filling in the background" } else { "" };
        let counts = format!("{} records, {} pending{state}", progress.embedded, progress.pending);
        rows.push(("  embedded", counts));
    }
    rows
}

/// Returns a warning for each vector that makes no progress.
pub(super) fn warnings(status: &CollectionStatus) -> impl Iterator<Item = String> {
    let stalled = status.embeddings.iter().filter(|(_, progress)| !progress.error.is_empty());
    stalled.map(|(name, progress)| format!("records still lack the vector `{name}`: {}", progress.error))
}

pub(super) fn to_json(status: &CollectionStatus) -> serde_json::Value {
    let vectors = status.embeddings.iter().map(|(name, progress)| {
        (name, json!({"embedded": progress.embedded, "pending": progress.pending, "error": progress.error}))
    });
    vectors.collect()
}
