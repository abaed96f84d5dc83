//! Paths into payloads, such as `metadata.author`, `offers[].price` or `"a.b"[0]`. `[]` selects all elements
//! of a list.
//!
//! Changes of payloads and the Qdrant API use them. Unlike a dotted path, a JSON path enters a list only with
//! brackets, and each step is exactly one name.

use flotilla_meter as meter;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::parse_memory::take_memory;
use crate::record::{Payload, Value};

/// Maximum number of names and brackets in a path. Payloads have fewer levels.
const STEPS_MAX: usize = 128;

/// A step of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathStep {
    /// The field with this name.
    Field(String),
    /// The element of a list with this index.
    Index(usize),
    /// All elements of a list.
    Elements,
}

impl PathStep {
    /// Returns `None` for brackets.
    pub fn name(&self) -> Option<&str> {
        if let PathStep::Field(name) = self { Some(name) } else { None }
    }
}

/// A path into a payload. Starts with the name of a field.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{text}")]
pub struct JsonPath {
    text: String,
    steps: Vec<PathStep>,
}

impl JsonPath {
    /// Parses a path.
    ///
    /// # Errors
    /// A description for the client.
    pub fn parse(text: &str) -> Result<JsonPath, String> {
        meter::charge(100 + 5 * text.len());
        let invalid = || format!("invalid JSON path {text:?}");
        let mut steps = Vec::new();
        let mut rest = text;
        loop {
            let (name, after_name) = match rest.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"').ok_or_else(invalid)?,
                None => rest.split_at(rest.find(['.', '[', '"']).unwrap_or(rest.len())),
            };
            if name.is_empty() {
                return Err(invalid());
            }
            steps.push(PathStep::Field(name.to_owned()));
            rest = after_name;
            while let Some(bracket) = rest.strip_prefix('[') {
                if steps.len() >= STEPS_MAX {
                    return Err(too_long());
                }
                let (index, after_index) = bracket.split_once(']').ok_or_else(invalid)?;
                steps.push(match index {
                    "" => PathStep::Elements,
                    index => PathStep::Index(index.parse().map_err(|_| invalid())?),
                });
                rest = after_index;
            }
            match rest.strip_prefix('.') {
                Some(_) if steps.len() >= STEPS_MAX => return Err(too_long()),
                Some(next) => rest = next,
                None if steps.len() > STEPS_MAX => return Err(too_long()),
                None if rest.is_empty() => return Ok(JsonPath { text: text.to_owned(), steps }),
                None => return Err(invalid()),
            }
        }
    }

    /// Returns the dotted path of Flotilla. Returns `None` if the path contains the index of an element.
    pub fn dotted(&self) -> Option<String> {
        let has_index = self.steps.iter().any(|step| matches!(step, PathStep::Index(_)));
        (!has_index).then(|| self.without_brackets())
    }

    /// Returns the dotted path of the names.
    pub fn without_brackets(&self) -> String {
        self.steps.iter().filter_map(PathStep::name).collect::<Vec<_>>().join(".")
    }

    /// Returns the name of the field at which the path starts.
    pub fn first_field(&self) -> &str {
        if let Some(PathStep::Field(name)) = self.steps.first() { name } else { "" }
    }

    /// Returns the value at this path. Returns `None` if there is none, or if the path contains `[]`.
    pub fn value_in<'a>(&self, payload: &'a Payload) -> Option<&'a Value> {
        self.steps.iter().skip(1).try_fold(payload.get(self.first_field())?, |value, step| {
            match (value, step) {
                (Value::Map(fields), PathStep::Field(name)) => fields.get(name),
                (Value::List(items), PathStep::Index(index)) => items.get(*index),
                _ => None,
            }
        })
    }

    /// Returns the names and brackets in their order.
    pub fn steps(&self) -> &[PathStep] {
        &self.steps
    }

    /// Returns a payload that only contains these entries, in the map at this path. Each list on the path has
    /// one element.
    pub fn payload_with(&self, entries: Payload) -> Payload {
        let value = self.steps.iter().rfold(Value::Map(entries), |value, step| match step {
            PathStep::Field(name) => Value::Map(Payload::from([(name.clone(), value)])),
            PathStep::Index(_) | PathStep::Elements => Value::List(vec![value]),
        });
        // A path starts with a name.
        if let Value::Map(payload) = value { payload } else { Payload::new() }
    }

    /// Returns the number of places in the payload that the path leads to, or at which it ends early. At
    /// least 1.
    pub fn branch_count(&self, payload: &Payload) -> usize {
        let value = payload.get(self.first_field());
        value.map_or(1, |value| count_branches(value, self.steps.get(1..).unwrap_or_default()))
    }

    /// Returns the size of the names that a merge can add to each element of a list, in bytes.
    pub fn bytes_per_element(&self) -> usize {
        let steps = self.steps.iter().skip_while(|step| **step != PathStep::Elements);
        steps.map(|step| if let PathStep::Field(name) = step { name.len() + 2 } else { 0 }).sum()
    }

    /// Merges `entries` into the map at this path. Creates missing maps, and replaces other values by maps
    /// and lists.
    pub fn merge_into(&self, payload: &mut Payload, entries: &Payload) {
        merge_below(payload, &self.steps, entries);
    }

    /// Removes the value at this path, if there is one.
    pub fn remove_from(&self, payload: &mut Payload) {
        remove_below(payload, &self.steps);
    }
}

fn too_long() -> String {
    format!("a JSON path has more than {STEPS_MAX} steps")
}

fn count_branches(value: &Value, steps: &[PathStep]) -> usize {
    meter::charge(10);
    let Some((step, rest)) = steps.split_first() else { return 1 };
    let count = match (value, step) {
        (Value::Map(fields), PathStep::Field(name)) => {
            fields.get(name).map(|value| count_branches(value, rest))
        }
        (Value::List(items), PathStep::Index(index)) => {
            items.get(*index).map(|item| count_branches(item, rest))
        }
        (Value::List(items), PathStep::Elements) => {
            Some(items.iter().map(|item| count_branches(item, rest)).sum())
        }
        _ => None,
    };
    count.unwrap_or(0).max(1)
}

/// Removes all values that are neither at one of these paths nor on the way to it. The paths contain no
/// indexes of elements.
pub fn keep_only(payload: &mut Payload, paths: &[JsonPath]) {
    keep_below(payload, &paths.iter().map(|path| path.steps.as_slice()).collect::<Vec<_>>());
}

fn keep_below(payload: &mut Payload, paths: &[&[PathStep]]) {
    payload.retain(|name, value| {
        let rests = after_step(paths, |step| matches!(step, PathStep::Field(field) if field == name));
        if !rests.is_empty() {
            keep_at(value, &rests);
        }
        !rests.is_empty()
    });
}

fn keep_at(value: &mut Value, paths: &[&[PathStep]]) {
    meter::charge(10 + paths.len());
    match value {
        _ if paths.iter().any(|steps| steps.is_empty()) => {}
        Value::Map(fields) => keep_below(fields, paths),
        Value::List(items) => match after_step(paths, |step| *step == PathStep::Elements) {
            rests if rests.is_empty() => items.clear(),
            rests => items.iter_mut().for_each(|item| keep_at(item, &rests)),
        },
        _ => {}
    }
}

/// Returns the remaining steps of the paths that start with a certain step.
fn after_step<'a>(paths: &[&'a [PathStep]], is_wanted: impl Fn(&PathStep) -> bool) -> Vec<&'a [PathStep]> {
    meter::charge(20 + 5 * paths.len());
    paths
        .iter()
        .filter_map(|steps| steps.split_first())
        .filter(|(first, _)| is_wanted(first))
        .map(|(_, rest)| rest)
        .collect()
}

/// Sets the entries of a payload, and removes those that are null.
pub fn merge(payload: &mut Payload, entries: &Payload) {
    for (name, value) in entries {
        meter::charge(100);
        match value {
            Value::Null => drop(payload.remove(name)),
            value => drop(payload.insert(name.clone(), value.clone())),
        }
    }
}

fn merge_below(payload: &mut Payload, steps: &[PathStep], entries: &Payload) {
    match steps.split_first() {
        None => merge(payload, entries),
        Some((PathStep::Field(name), rest)) => {
            merge_at(payload.entry(name.clone()).or_insert(Value::Null), rest, entries);
        }
        // A path starts with a name, and `merge_at` handles all elements.
        Some((PathStep::Index(_) | PathStep::Elements, _)) => {}
    }
}

fn merge_at(value: &mut Value, steps: &[PathStep], entries: &Payload) {
    meter::charge(50);
    match steps.split_first() {
        None | Some((PathStep::Field(_), _)) => {
            if !matches!(value, Value::Map(_)) {
                *value = Value::Map(Payload::new());
            }
            if let Value::Map(fields) = value {
                merge_below(fields, steps, entries);
            }
        }
        Some((element, rest)) => {
            if !matches!(value, Value::List(_)) {
                *value = Value::List(Vec::new());
            }
            selected_elements(value, element).for_each(|item| merge_at(item, rest, entries));
        }
    }
}

/// Returns the elements of a list that the step selects.
fn selected_elements<'a>(
    value: &'a mut Value,
    step: &PathStep,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let items = match value {
        Value::List(items) => items.as_mut_slice(),
        _ => &mut [],
    };
    let range = match step {
        PathStep::Index(index) if *index < items.len() => *index..index + 1,
        PathStep::Elements => 0..items.len(),
        _ => 0..0,
    };
    items[range].iter_mut()
}

fn remove_below(payload: &mut Payload, steps: &[PathStep]) {
    meter::charge(20);
    match steps {
        [PathStep::Field(name)] => drop(payload.remove(name)),
        [PathStep::Field(name), rest @ ..] => {
            if let Some(value) = payload.get_mut(name) {
                remove_at(value, rest);
            }
        }
        _ => {}
    }
}

fn remove_at(value: &mut Value, steps: &[PathStep]) {
    meter::charge(20);
    match (value, steps) {
        (Value::Map(fields), steps) => remove_below(fields, steps),
        (Value::List(items), [PathStep::Elements]) => items.clear(),
        // A single element is not removed, as in Qdrant: the others would change their indexes.
        (Value::List(_), [_]) => {}
        (list, [element, rest @ ..]) => {
            selected_elements(list, element).for_each(|item| remove_at(item, rest));
        }
        (_, []) => {}
    }
}

impl Serialize for JsonPath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> Deserialize<'de> for JsonPath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<JsonPath, D::Error> {
        let path = JsonPath::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)?;
        // Each step also contains a copy of its name.
        take_memory(path.steps.capacity() * (size_of::<PathStep>() + 8) + path.text.len());
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn path(text: &str) -> JsonPath {
        JsonPath::parse(text).unwrap()
    }

    fn value(json: serde_json::Value) -> Value {
        match json {
            serde_json::Value::Object(_) => Value::Map(payload(json)),
            serde_json::Value::Array(items) => Value::List(items.into_iter().map(value).collect()),
            scalar => scalar.as_i64().map_or(Value::Null, Value::Int),
        }
    }

    fn payload(json: serde_json::Value) -> Payload {
        json.as_object().unwrap().iter().map(|(name, field)| (name.clone(), value(field.clone()))).collect()
    }

    #[test]
    fn branches_are_counted() {
        let payload = payload(json!({"l": [{"m": [1, 2, 3]}, {"m": []}, 7], "n": 1}));
        for (at, expected) in
            [("none", 1), ("n[]", 1), ("l", 1), ("l[]", 3), ("l[].m[].x", 5), ("l[0].m[]", 3)]
        {
            assert_eq!(path(at).branch_count(&payload), expected, "{at}");
        }
    }

    #[test]
    fn paths_are_parsed() {
        for (text, dotted) in [
            ("a", Some("a")),
            ("a.b-c.ö", Some("a.b-c.ö")),
            ("a[]", Some("a")),
            ("\"a.b\"", Some("a.b")),
            ("\"a.b\".c", Some("a.b.c")),
            ("\"a\"", Some("a")),
            ("a[0].b[][]", None),
        ] {
            assert_eq!(path(text).dotted().as_deref(), dotted, "{text}");
        }
        for text in
            ["", ".", "a.", "a..b", "[]", "a[", "a[x]", "a[-1]", "a]b[", "\"a", "a\"b\"", "a[]b", "\"\""]
        {
            assert!(JsonPath::parse(text).is_err(), "{text}");
        }
        for step in [".a", "[0]"] {
            assert!(JsonPath::parse(&format!("a{}", step.repeat(STEPS_MAX - 1))).is_ok());
            assert!(JsonPath::parse(&format!("a{}", step.repeat(STEPS_MAX))).is_err());
        }
    }

    /// The expected results are those of Qdrant's engine.
    #[test]
    fn entries_are_merged_at_a_path() {
        let before = json!({"o": {"x": 1}, "l": [{"x": 1, "y": 2}, {"x": 3}], "d": 1});
        for (at, entries, changed, expected) in [
            ("o", json!({"z": 3}), "o", json!({"x": 1, "z": 3})),
            ("o", json!({"x": null}), "o", json!({})),
            ("new.deep", json!({"z": 3}), "new", json!({"deep": {"z": 3}})),
            ("d.e", json!({"z": 1}), "d", json!({"e": {"z": 1}})),
            ("l[]", json!({"k": 1}), "l", json!([{"x": 1, "y": 2, "k": 1}, {"x": 3, "k": 1}])),
            ("l[0]", json!({"k": 1}), "l", json!([{"x": 1, "y": 2, "k": 1}, {"x": 3}])),
            ("l[5]", json!({"k": 1}), "l", json!([{"x": 1, "y": 2}, {"x": 3}])),
            ("m[]", json!({"k": 1}), "m", json!([])),
            ("o[]", json!({"k": 1}), "o", json!([])),
        ] {
            let mut after = payload(before.clone());
            path(at).merge_into(&mut after, &payload(entries));
            let mut expected_payload = before.clone();
            expected_payload[changed] = expected;
            assert_eq!(after, payload(expected_payload), "{at}");
        }
    }

    #[test]
    fn payload_contains_entries_at_a_path() {
        for (at, expected) in [
            ("a", json!({"a": {"x": 1}})),
            ("a.b", json!({"a": {"b": {"x": 1}}})),
            ("a[].\"b.c\"[0][]", json!({"a": [{"b.c": [[{"x": 1}]]}]})),
        ] {
            let created = path(at).payload_with(payload(json!({"x": 1})));
            assert_eq!(created, payload(expected), "{at}");
        }
    }

    #[test]
    fn values_are_removed_at_a_path() {
        let before = json!({"o": {"x": 1}, "l": [{"x": 1, "y": 2}, {"x": 3}], "a.b": 1, "n": 9});
        for (at, expected) in [
            ("o.x", json!({"o": {}, "l": [{"x": 1, "y": 2}, {"x": 3}], "a.b": 1, "n": 9})),
            ("l[].x", json!({"o": {"x": 1}, "l": [{"y": 2}, {}], "a.b": 1, "n": 9})),
            ("l[]", json!({"o": {"x": 1}, "l": [], "a.b": 1, "n": 9})),
            ("\"a.b\"", json!({"o": {"x": 1}, "l": [{"x": 1, "y": 2}, {"x": 3}], "n": 9})),
            ("l[0]", before.clone()),
            ("l.x", before.clone()),
            ("n.x", before.clone()),
            ("a.b", before.clone()),
            ("none", before.clone()),
        ] {
            let mut after = payload(before.clone());
            path(at).remove_from(&mut after);
            assert_eq!(after, payload(expected), "{at}");
        }
    }
}
