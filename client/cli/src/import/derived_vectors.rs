//! Adapts an import to vectors that the server derives with a model. A local model embeds only about 20 long
//! texts per second.

use std::time::Duration;

use flotilla_client::{CollectionSpec, Embedding, Options};
use flotilla_formats::read::records::Records;
use flotilla_model::schema::next_name;

/// Default number of records per request.
pub const BATCH_RECORDS: u32 = 32;
/// A request ends with the record that reaches this size of the payloads for each of its records.
pub const TEXT_BYTES: usize = 4 << 10;
/// The time that a request waits for each text before it in the queue of a model.
const TEXT_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for the passages of the longest text.
const LONG_TEXT_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the timeout of a request, if this number of concurrent calls of models has `texts` texts each.
pub fn timeout(calls: usize, texts: usize) -> Duration {
    Options::default().timeout + (LONG_TEXT_TIMEOUT + TEXT_TIMEOUT * texts as u32) * calls as u32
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
    let names = exported.vectors.keys().filter(|&name| {
        match (exported.embeddings.get(name), spec.embeddings.get(name)) {
            (_, Some(_))
                if exported.vectors[name].form.has_passages() != spec.vectors[name].form.has_passages() =>
            {
                true
            }
            (old, Some(new)) => !old.is_some_and(|old| have_equal_results(old, new)),
            (Some(_), None) => !spec.embeddings.is_empty() && !spec.vectors.contains_key(name),
            (None, None) => false,
        }
    });
    names.cloned().collect()
}

/// Removes the vectors of incomplete changes of a model from an exported schema. Returns a note for each.
pub fn omit_model_changes(spec: &mut CollectionSpec) -> Vec<String> {
    let open = spec
        .embeddings
        .extract_if(.., |name, new| new.replaces.as_deref().map(next_name).as_ref() == Some(name));
    let notes = open.map(|(name, new)| {
        spec.vectors.remove(&name);
        spec.target_recalls.remove(&name);
        format!("the change to model `{}` was incomplete: repeat it with --change-model", new.model)
    });
    notes.collect()
}

fn have_equal_results(old: &Embedding, new: &Embedding) -> bool {
    old.identity == new.identity
        && old.pooling == new.pooling
        && old.max_tokens == new.max_tokens
        && old.fields == new.fields
        && old.passage_prefix == new.passage_prefix
}
