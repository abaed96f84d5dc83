//! Adapts an import to vectors that the server derives with a model. A local model embeds only about 20 long
//! texts per second.

use std::time::Duration;

use flotilla_client::{CollectionSpec, Embedding, Options};
use flotilla_formats::read::records::Records;

/// Default number of records per request.
pub const BATCH_RECORDS: u32 = 32;
/// The time that a request waits for each text before it in the queue of a model.
const TEXT_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the timeout of a request, if all concurrent requests contain this number of texts.
pub fn timeout(texts: usize) -> Duration {
    Options::default().timeout + TEXT_TIMEOUT * texts as u32
}

/// Returns the names of the vectors that the input must provide.
pub fn supplied(spec: &CollectionSpec) -> impl Iterator<Item = &String> {
    spec.vectors.keys().filter(|name| !spec.embeddings.contains_key(*name))
}

/// Returns the schema in an exported file.
pub fn exported_schema(records: &Records) -> Option<CollectionSpec> {
    serde_json::from_value(records.collection()?.clone()).ok()
}

/// Returns the vectors of an exported file that the collection must not receive: those that it derives in
/// another way, and derived ones that a new model has replaced.
pub fn outdated(records: &Records, spec: &CollectionSpec) -> Vec<String> {
    let Some(exported) = exported_schema(records) else { return Vec::new() };
    let names = exported.vectors.into_keys().filter(|name| {
        match (exported.embeddings.get(name), spec.embeddings.get(name)) {
            (old, Some(new)) => !old.is_some_and(|old| have_equal_results(old, new)),
            (Some(_), None) => !spec.embeddings.is_empty() && !spec.vectors.contains_key(name),
            (None, None) => false,
        }
    });
    names.collect()
}

fn have_equal_results(old: &Embedding, new: &Embedding) -> bool {
    old.identity == new.identity
        && old.pooling == new.pooling
        && old.max_tokens == new.max_tokens
        && old.fields == new.fields
        && old.passage_prefix == new.passage_prefix
}
