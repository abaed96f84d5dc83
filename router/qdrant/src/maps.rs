//! Builds small maps and sets. For a `BTreeMap`, each call of `collect` or `from` in the source compiles its
//! own copy of a sorting algorithm, which has about 20 KB of code.

use serde_json::{Map, Value};

/// Like `collect`, but inserts one entry at a time.
pub(crate) fn inserted<T, C: Default + Extend<T>>(entries: impl IntoIterator<Item = T>) -> C {
    let mut collection = C::default();
    collection.extend(entries);
    collection
}

pub(crate) fn json_object(members: impl IntoIterator<Item = (impl Into<String>, Value)>) -> Value {
    let mut object = Map::new();
    for (name, value) in members {
        object.insert(name.into(), value);
    }
    Value::Object(object)
}
