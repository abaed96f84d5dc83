//! Changes parts of a record: payload fields by dotted path, and whole vectors.
//!
//! A path steps through maps only. Setting a path creates missing maps on the way; an explicit null on the
//! way counts as missing, as in filters. If a list or a scalar lies on the way, the record stays unchanged
//! ([`BlockedPath`]). No path of an edit lies within another one, so the order of the paths does not matter,
//! and applying an edit twice has the same result as applying it once. As in filters, the name of a field can
//! consist of several steps: if a record has the field `http.status_code`, setting this path changes the
//! field and creates no map.
//!
//! The router and the node check the edit itself ([`PayloadEdit::check`]). The state machine checks the
//! resulting record when it applies the edit ([`crate::schema::CollectionSpec::check_payload`]).

mod updates;

use std::collections::BTreeMap;

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};

pub use self::updates::ValueUpdates;
use crate::Violation;
use crate::checks::check_value;
use crate::limits::{PATCH_PATHS_MAX, PAYLOAD_BYTES_MAX, VECTORS_MAX};
use crate::payload_change::PatchOptions;
use crate::record::{Key, Payload, Value, Vector};
use crate::schema::{CollectionSpec, check_key, check_max, check_path, check_values};

/// Changes of a payload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PayloadEdit {
    /// Values to set, by dotted path.
    pub set: BTreeMap<String, Value>,
    /// Dotted paths to remove, with everything below them.
    pub unset: Vec<String>,
}

/// A path that steps through a value other than a map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("path `{path}` steps through a value of type {found}, which is not a map")]
pub struct BlockedPath {
    /// Dotted path, as given in the patch.
    pub path: String,
    /// The type of that value.
    pub found: &'static str,
}

impl PayloadEdit {
    /// Returns whether the edit changes nothing.
    pub fn is_empty(&self) -> bool {
        self.set.is_empty() && self.unset.is_empty()
    }

    /// Iterates over the dotted paths that the edit sets or removes.
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.set.keys().chain(&self.unset)
    }

    /// Rejects an edit that cannot apply to any record. `location` is its path in the request, for example
    /// `patches[3]`.
    pub fn check(&self, location: &str) -> Result<(), Violation> {
        self.check_with(location, &ValueUpdates::default())
    }

    /// Like [`PayloadEdit::check`], for the edit of a patch with these updates.
    fn check_with(&self, location: &str, updates: &ValueUpdates) -> Result<(), Violation> {
        let count = self.set.len() + self.unset.len() + updates.paths().count();
        check_max(location, "paths", PATCH_PATHS_MAX, count)?;
        self.set.keys().try_for_each(|path| check_path(&format!("{location}.set"), path))?;
        self.unset.iter().try_for_each(|path| check_path(&format!("{location}.unset"), path))?;
        updates.check(location)?;
        meter::charge(500 * count);
        let paths = self.paths().chain(updates.paths());
        let mut paths: Vec<Vec<&str>> = paths.map(|path| path.split('.').collect()).collect();
        paths.sort_unstable();
        // In this order, a path that lies within another one directly follows it.
        if let Some(pair) = paths.windows(2).find(|pair| pair[1].starts_with(&pair[0])) {
            let [outer, inner] = [&pair[0], &pair[1]].map(|path| path.join("."));
            let description = if outer == inner {
                format!("`{outer}` has two changes: keep one of them")
            } else {
                format!("`{inner}` lies within `{outer}`: name one of them")
            };
            return Err(Violation::new(location, description));
        }
        let bytes = check_values(&format!("{location}.set"), &self.set)?;
        check_max(&format!("{location}.set"), "bytes", PAYLOAD_BYTES_MAX, bytes)
    }

    /// Applies the edit. If it fails, the payload may be partly changed. So may a payload that exceeds
    /// [`PAYLOAD_BYTES_MAX`] afterwards.
    pub fn apply(&self, payload: &mut Payload) -> Result<(), BlockedPath> {
        let mut copied_bytes = 0;
        self.set.iter().try_for_each(|(path, value)| set(payload, path, value, &mut copied_bytes))?;
        self.unset.iter().try_for_each(|path| unset(payload, path))
    }
}

/// Returns the ways to split a dotted path into the name of a field and the path within it. A name can
/// consist of several steps.
fn splits(path: &str) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    meter::charge(30 + 10 * path.len());
    path.match_indices('.').filter_map(|(dot, _)| Some((path.get(..dot)?, path.get(dot + 1..)?)))
}

fn set(
    payload: &mut Payload,
    path: &str,
    value: &Value,
    copied_bytes: &mut usize,
) -> Result<(), BlockedPath> {
    if replace(payload, path, value, copied_bytes) {
        return Ok(());
    }
    create(payload, path, value).map_err(|found| BlockedPath { path: path.to_owned(), found })
}

/// Replaces the value at the path, in each form in which the payload contains it. Returns whether there is
/// one.
fn replace(fields: &mut Payload, path: &str, value: &Value, copied_bytes: &mut usize) -> bool {
    let mut is_found = false;
    if let Some(old) = fields.get_mut(path) {
        // A payload can contain a path in thousands of forms. Beyond the limit, it is rejected anyway.
        if *copied_bytes <= PAYLOAD_BYTES_MAX {
            *copied_bytes += check_value(value, 0).unwrap_or(0);
            *old = value.clone();
        }
        is_found = true;
    }
    for (name, rest) in splits(path) {
        if let Some(Value::Map(inner)) = fields.get_mut(name) {
            is_found |= replace(inner, rest, value, copied_bytes);
        }
    }
    is_found
}

/// Adds a value that the payload does not contain yet. Creates missing maps on the way. Returns the type of
/// the value that blocks the path, if any.
fn create(fields: &mut Payload, path: &str, value: &Value) -> Result<(), &'static str> {
    let existing = splits(path).rev().find(|(name, _)| matches!(fields.get(*name), Some(Value::Map(_))));
    if let Some((name, rest)) = existing
        && let Some(Value::Map(inner)) = fields.get_mut(name)
    {
        return create(inner, rest, value);
    }
    let Some((name, rest)) = path.split_once('.') else {
        fields.insert(path.to_owned(), value.clone());
        return Ok(());
    };
    match fields.entry(name.to_owned()).or_insert(Value::Null) {
        missing @ Value::Null => {
            let mut inner = Payload::new();
            create(&mut inner, rest, value)?;
            *missing = Value::Map(inner);
            Ok(())
        }
        other => Err(other.type_name()),
    }
}

fn unset(payload: &mut Payload, path: &str) -> Result<(), BlockedPath> {
    let mut blocking = None;
    match (remove(payload, path, &mut blocking), blocking) {
        (false, Some(found)) => Err(BlockedPath { path: path.to_owned(), found }),
        _ => Ok(()),
    }
}

/// Removes the value at the path, in each form in which the payload contains it. Returns whether there is
/// one. Sets `blocking` to the type of a value on the way that is not a map.
fn remove(fields: &mut Payload, path: &str, blocking: &mut Option<&'static str>) -> bool {
    let mut is_found = fields.remove(path).is_some();
    for (name, rest) in splits(path) {
        match fields.get_mut(name) {
            None | Some(Value::Null) => {}
            Some(Value::Map(inner)) => is_found |= remove(inner, rest, blocking),
            Some(other) => *blocking = Some(other.type_name()),
        }
    }
    is_found
}

/// Changes of one record.
#[derive(Clone, Debug, PartialEq)]
pub struct Patch {
    /// Key of the record.
    pub key: Key,
    /// Changes of its payload.
    pub edit: PayloadEdit,
    /// Changes of its counters and lists.
    pub updates: ValueUpdates,
    /// New vectors, by name.
    pub vectors: BTreeMap<String, Vector>,
    /// Vectors to remove, by name.
    pub unset_vectors: Vec<String>,
    /// The version that the record must have.
    pub if_version: Option<u64>,
}

impl Patch {
    /// Creates an empty patch for `key`.
    pub fn new(key: impl Into<Key>) -> Patch {
        Patch {
            key: key.into(),
            edit: PayloadEdit::default(),
            updates: ValueUpdates::default(),
            vectors: BTreeMap::new(),
            unset_vectors: Vec::new(),
            if_version: None,
        }
    }

    /// Sets the value at a dotted path.
    pub fn set(mut self, path: &str, value: impl Into<Value>) -> Patch {
        self.edit.set.insert(path.to_owned(), value.into());
        self
    }

    /// Removes the value at a dotted path.
    pub fn unset(mut self, path: &str) -> Patch {
        self.edit.unset.push(path.to_owned());
        self
    }

    /// Adds `amount` to the number at a dotted path. A missing value counts as 0.
    pub fn increment(mut self, path: &str, amount: impl Into<Value>) -> Patch {
        self.updates.increment.insert(path.to_owned(), amount.into());
        self
    }

    /// Appends the elements that the list at a dotted path lacks. Creates a missing list.
    pub fn add(mut self, path: &str, elements: impl IntoIterator<Item: Into<Value>>) -> Patch {
        self.updates.add.insert(path.to_owned(), Value::List(elements.into_iter().map(Into::into).collect()));
        self
    }

    /// Removes all equal elements from the list at a dotted path.
    pub fn remove(mut self, path: &str, elements: impl IntoIterator<Item: Into<Value>>) -> Patch {
        let elements = elements.into_iter().map(Into::into).collect();
        self.updates.remove.insert(path.to_owned(), Value::List(elements));
        self
    }

    /// Iterates over the dotted paths that the patch can change.
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.edit.paths().chain(self.updates.paths())
    }

    /// Replaces the vector `name`.
    pub fn vector(mut self, name: &str, vector: impl Into<Vector>) -> Patch {
        self.vectors.insert(name.to_owned(), vector.into());
        self
    }

    /// Removes the vector `name`, if the record has it.
    pub fn unset_vector(mut self, name: &str) -> Patch {
        self.unset_vectors.push(name.to_owned());
        self
    }

    /// Applies the patch only if the record has this version.
    pub fn if_version(mut self, version: u64) -> Patch {
        self.if_version = Some(version);
        self
    }

    /// Rejects a patch that cannot apply to any record of the collection.
    pub fn check(&self, location: &str, spec: &CollectionSpec) -> Result<(), Violation> {
        self.check_parts(location, spec)?;
        if self.paths().next().is_none() && self.vectors.is_empty() && self.unset_vectors.is_empty() {
            let reason = "changes nothing: set, unset, increment, add, remove or vectors is required";
            return Err(Violation::new(location, reason));
        }
        Ok(())
    }

    /// Like [`Patch::check`], for a request with these options. With a change in the options, the patch may
    /// be empty.
    pub fn check_with(
        &self,
        location: &str,
        spec: &CollectionSpec,
        options: &PatchOptions,
    ) -> Result<(), Violation> {
        if options.change.is_some() { self.check_parts(location, spec) } else { self.check(location, spec) }
    }

    fn check_parts(&self, location: &str, spec: &CollectionSpec) -> Result<(), Violation> {
        check_key(&format!("{location}.key"), &self.key)?;
        self.edit.check_with(location, &self.updates)?;
        check_max(&format!("{location}.unset_vectors"), "names", VECTORS_MAX, self.unset_vectors.len())?;
        for name in &self.unset_vectors {
            let reason = match (spec.vectors.contains_key(name), self.vectors.contains_key(name)) {
                (true, false) => continue,
                (true, true) => "the patch also sets this vector".to_owned(),
                (false, _) => format!("collection `{}` has no vector of this name", spec.name),
            };
            return Err(Violation::new(format!("{location}.unset_vectors[{name}]"), reason));
        }
        spec.check_vectors(location, &self.vectors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(fields: &[(&str, Value)]) -> Value {
        Value::Map(payload(fields))
    }

    fn payload(fields: &[(&str, Value)]) -> Payload {
        fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect()
    }

    fn apply(before: &Payload, patch: Patch) -> Result<Payload, BlockedPath> {
        let mut after = before.clone();
        patch.edit.apply(&mut after).map(|()| after)
    }

    #[test]
    fn set_creates_missing_maps() {
        let before = payload(&[("a", map(&[("x", 1.into()), ("y", 2.into())])), ("n", Value::Null)]);
        let patch =
            Patch::new(1).set("a.x", 5).set("a.z.deep", "new").set("n.m", true).unset("a.y").unset("b.c");
        let after = apply(&before, patch.clone()).unwrap();
        let a = map(&[("x", 5.into()), ("z", map(&[("deep", "new".into())]))]);
        assert_eq!(after, payload(&[("a", a), ("n", map(&[("m", true.into())]))]));
        assert_eq!(apply(&after, patch).unwrap(), after, "applying the edit twice has no further effect");
    }

    #[test]
    fn non_maps_block_a_path() {
        let list = Value::List(vec![map(&[("x", 1.into())])]);
        let before = payload(&[("s", "text".into()), ("l", list)]);
        for patch in [Patch::new(1).set("s.x", 1), Patch::new(1).set("l.x", 1), Patch::new(1).unset("l.x.y")]
        {
            assert!(apply(&before, patch).unwrap_err().to_string().contains("which is not a map"));
        }
        let replaced = apply(&before, Patch::new(1).set("s", 1).unset("l")).unwrap();
        assert_eq!(replaced, payload(&[("s", 1.into())]), "the last step replaces any value");
    }

    #[test]
    fn fields_with_a_dot_in_their_name_are_changed() {
        let request = |fields: &[(&str, Value)]| ("http.request", map(fields));
        let before = payload(&[
            ("http", "text".into()),
            ("http.status_code", 200.into()),
            request(&[("id", 1.into())]),
            ("span", map(&[("db.system", "pg".into()), ("db", map(&[("system", "old".into())]))])),
        ]);
        let patch = Patch::new(1)
            .set("http.status_code", 404)
            .set("http.request.size", 7)
            .set("span.db.system", "my");
        let after = apply(&before, patch.clone()).unwrap();
        let expected = payload(&[
            ("http", "text".into()),
            ("http.status_code", 404.into()),
            request(&[("id", 1.into()), ("size", 7.into())]),
            ("span", map(&[("db.system", "my".into()), ("db", map(&[("system", "my".into())]))])),
        ]);
        assert_eq!(after, expected);
        assert_eq!(apply(&after, patch).unwrap(), expected);
        let removal = Patch::new(1).unset("http.status_code").unset("http.request").unset("span.db.system");
        let rest = payload(&[("http", "text".into()), ("span", map(&[("db", map(&[]))]))]);
        assert_eq!(apply(&after, removal).unwrap(), rest);
        assert_eq!(apply(&before, Patch::new(1).set("http.x", 1)).unwrap_err().found, "text");
    }

    #[test]
    fn invalid_edits_are_rejected() {
        let deep = (0..40).fold(Value::Int(1), |value, _| Value::List(vec![value]));
        let many = (0..=PATCH_PATHS_MAX).fold(Patch::new(1), |patch, n| patch.unset(&format!("f{n}")));
        let spec = CollectionSpec::default();
        for (patch, expected) in [
            (Patch::new(1), "changes nothing"),
            (Patch::new(""), "at least 1 byte"),
            (Patch::new(1).set("a..b", 1), "a step is empty"),
            (Patch::new(1).unset(""), "a step is empty"),
            (Patch::new(1).set("a", 1).set("a.b", 1), "`a.b` lies within `a`"),
            (Patch::new(1).set("a.b", 1).set("a-b", 1).unset("a"), "`a.b` lies within `a`"),
            (Patch::new(1).unset("a").unset("a"), "`a` has two changes"),
            (Patch::new(1).set("a", f64::NAN), "not a finite number"),
            (Patch::new(1).set("a", deep), "levels"),
            (Patch::new(1).set("a", "x".repeat(PAYLOAD_BYTES_MAX)), "bytes"),
            (Patch::new(1).vector("v", vec![1.0]), "no vector of this name"),
            (many, "257 paths, the limit is 256"),
        ] {
            let error = patch.check("patches[0]", &spec).unwrap_err().to_string();
            assert!(error.starts_with("patches[0]") && error.contains(expected), "{error}");
        }
        assert!(Patch::new(1).set("a.b", 1).set("a.c", 1).unset("ab").check("patches[0]", &spec).is_ok());
    }
}
