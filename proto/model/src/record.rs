//! The domain types of a record: key, named vectors and payload.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::stored::closed;
use derive_more::{Display, From};
use flotilla_meter as meter;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The identity of a record within its collection. Numbers sort before texts, numbers by value and texts by
/// bytes.
///
/// **One rule for the type.** A key that is written as a decimal integer below 2^64 without leading zeros is
/// a number. Every other key is a text. [`Key::from`] applies the rule to any text, so the key `"42"` is the
/// number 42, and `"0042"` is another record. Requests, files, filters and the command line all convert their
/// keys with it.
///
/// **One rule for UUIDs.** All notations of a UUID are one key. A `Key` keeps the notation of the request,
/// and the router converts it to that of the stored record: see [`KeyRule`](crate::ids::KeyRule).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, From)]
pub enum Key {
    /// A 64-bit number.
    #[from]
    Number(u64),
    /// 1 to [`crate::limits::KEY_BYTES_MAX`] bytes of UTF-8 that are not written like a number. Use
    /// [`Key::from`] to create it.
    Text(String),
}
closed!(Key);

/// Floats below this number represent each integer exactly.
pub const FLOAT_INTEGERS_END: u64 = 1 << 53;

const NUMBER: u8 = 1;
const TEXT: u8 = 2;
const URN: &str = "urn:uuid:";

impl Key {
    /// Returns the key of a cell in a file without types, such as CSV. Programs that read integers as floats
    /// write the number 42 as `42.0`, so a fraction of zeros is ignored.
    pub fn from_cell(text: &str) -> Key {
        let whole = text.split_once('.').filter(|(_, fraction)| is_zeros(fraction)).map(|(whole, _)| whole);
        match whole.and_then(number_from) {
            Some(number) => Key::Number(number),
            None => text.into(),
        }
    }

    /// Returns the UUID if the key is a notation of one.
    pub fn uuid(&self) -> Option<Uuid> {
        match self {
            Key::Number(_) => None,
            Key::Text(text) => parse_uuid(text),
        }
    }

    /// Whether [`Key::canonical`] returns the same key.
    pub fn is_canonical(&self) -> bool {
        match self {
            Key::Text(text) if text.len() != 36 || text.bytes().any(|byte| byte.is_ascii_uppercase()) => {
                parse_uuid(text).is_none()
            }
            _ => true,
        }
    }

    /// Returns a UUID with hyphens and in lower case, and any other key unchanged.
    pub fn canonical(&self) -> Key {
        self.uuid().map_or_else(|| self.clone(), |id| Key::Text(id.hyphenated().to_string()))
    }

    /// Returns the keys that the record of this key can have, without repetitions. The first existing one is
    /// the record of the key: this notation, then the canonical one, then the other notations in lower and in
    /// upper case.
    pub fn notations(&self) -> Vec<Key> {
        let mut keys = vec![self.clone()];
        let Some(id) = self.uuid() else { return keys };
        let lower = [
            id.hyphenated().to_string(),
            id.simple().to_string(),
            id.braced().to_string(),
            id.urn().to_string(),
        ];
        let upper = lower.each_ref().map(|text| text.to_ascii_uppercase().replace("URN:UUID:", URN));
        for key in lower.into_iter().chain(upper).map(Key::Text) {
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        keys
    }

    /// Whether the key starts with `prefix`, as it is written.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        match self {
            Key::Number(number) => number.to_string().starts_with(prefix),
            Key::Text(text) => text.starts_with(prefix),
        }
    }

    /// Encodes the key so that the bytes sort like the keys: a tag, then the number in big-endian order or
    /// the text. The encoding is hashed by [`crate::ring::slot`] and written to segments, so it must never
    /// change.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        match self {
            Key::Number(n) => {
                bytes.push(NUMBER);
                bytes.extend_from_slice(&n.to_be_bytes());
            }
            Key::Text(t) => {
                bytes.push(TEXT);
                bytes.extend_from_slice(t.as_bytes());
            }
        }
        bytes
    }

    /// Returns the length of [`Key::to_bytes`].
    pub fn encoded_len(&self) -> usize {
        match self {
            Key::Number(_) => 9,
            Key::Text(t) => 1 + t.len(),
        }
    }

    /// Decodes [`Key::to_bytes`] of a number. Returns `None` for other bytes.
    pub(crate) fn number_from_bytes(bytes: &[u8]) -> Option<u64> {
        let (_, number) = bytes.split_first().filter(|(tag, _)| **tag == NUMBER)?;
        Some(u64::from_be_bytes(number.try_into().ok()?))
    }

    /// Decodes [`Key::to_bytes`]. Returns `None` for invalid bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Key> {
        let (tag, rest) = bytes.split_first()?;
        match *tag {
            NUMBER => Key::number_from_bytes(bytes).map(Key::Number),
            TEXT => Some(Key::Text(std::str::from_utf8(rest).ok()?.to_owned())),
            _ => None,
        }
    }
}

/// Returns the number that `text` is written as: a decimal integer below 2^64 without leading zeros.
fn number_from(text: &str) -> Option<u64> {
    let is_canonical = matches!(text.as_bytes(), [b'1'..=b'9', ..] | [b'0']);
    is_canonical.then(|| text.parse().ok())?
}

/// Parses 32 hexadecimal digits in any case: plain or with hyphens, also in braces or after `urn:uuid:`.
pub fn parse_uuid(text: &str) -> Option<Uuid> {
    if !(32..=URN.len() + 36).contains(&text.len()) {
        return None;
    }
    let digits = if text.get(..URN.len()).is_some_and(|start| start.eq_ignore_ascii_case(URN)) {
        text.get(URN.len()..)?
    } else {
        text.strip_circumfix('{', '}').unwrap_or(text)
    };
    // Reject nested braces, and braces after `urn:uuid:`.
    matches!(digits.len(), 32 | 36).then(|| Uuid::try_parse(digits).ok())?
}

fn is_zeros(digits: &str) -> bool {
    !digits.is_empty() && digits.bytes().all(|digit| digit == b'0')
}

impl From<&str> for Key {
    fn from(t: &str) -> Key {
        number_from(t).map_or_else(|| Key::Text(t.to_owned()), Key::Number)
    }
}

impl From<String> for Key {
    fn from(t: String) -> Key {
        number_from(&t).map_or(Key::Text(t), Key::Number)
    }
}

/// A JSON-like value that distinguishes integers from floats.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, From)]
pub enum Value {
    /// An explicit null. Filters treat it like a missing value.
    Null,
    /// A boolean.
    #[from]
    Bool(bool),
    /// A 64-bit signed integer.
    #[from]
    Int(i64),
    /// A finite 64-bit float.
    #[from]
    Float(f64),
    /// UTF-8 text.
    #[from(String, &str)]
    Text(String),
    /// A list. Filters check each element.
    List(#[serde(deserialize_with = "crate::nesting::deeper")] Vec<Value>),
    /// Nested fields. Filters address them by dotted path.
    Map(#[serde(deserialize_with = "crate::nesting::deeper")] Payload),
    /// An integer above `i64::MAX`. Smaller ones are always [`Value::Int`]: see [`Value::unsigned`].
    Unsigned(u64),
}

impl Value {
    /// Creates a [`Value::Int`], or a [`Value::Unsigned`] above `i64::MAX`.
    pub fn unsigned(integer: u64) -> Value {
        i64::try_from(integer).map_or(Value::Unsigned(integer), Value::Int)
    }

    /// Returns the value of an integer, and `None` for other types.
    pub fn integer(&self) -> Option<i128> {
        match self {
            Value::Int(integer) => Some(i128::from(*integer)),
            Value::Unsigned(integer) => Some(i128::from(*integer)),
            _ => None,
        }
    }

    /// Creates an integer, or `None` if it is out of range: -2^63 to 2^64 - 1.
    pub(crate) fn from_integer(integer: i128) -> Option<Value> {
        i64::try_from(integer).map(Value::Int).or_else(|_| u64::try_from(integer).map(Value::Unsigned)).ok()
    }

    /// Returns the name of the type for messages.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Int(_) | Value::Unsigned(_) => "integer",
            Value::Float(_) => "float",
            Value::Text(_) => "text",
            Value::List(_) => "list",
            Value::Map(_) => "map",
        }
    }
}

/// The structured data of a record.
pub type Payload = BTreeMap<String, Value>;

/// Visits the values at `path`. The path steps through maps by name and fans out over lists. The name of a
/// field can also consist of several steps: the path `http.status_code` finds the field `http.status_code` as
/// well as `status_code` in the map `http`. Calls `visit` with each scalar or map that is not null. Stops and
/// returns true as soon as `visit` returns true.
pub fn visit_values(payload: &Payload, path: &[String], visit: &mut impl FnMut(&Value) -> bool) -> bool {
    visit_fields(payload, path, &mut |value, rest| descend(value, rest, visit))
}

/// Like [`visit_values`], for the remaining steps below a value.
pub(crate) fn descend(value: &Value, path: &[String], visit: &mut impl FnMut(&Value) -> bool) -> bool {
    match value {
        Value::List(items) => any_item(items, |item| descend(item, path, visit)),
        Value::Map(fields) if !path.is_empty() => visit_values(fields, path, visit),
        Value::Null => false,
        value => path.is_empty() && visit(value),
    }
}

/// Returns whether an element of a list passes a test. Charges the work of a simple test for each one.
#[inline]
pub(crate) fn any_item(items: &[Value], mut test: impl FnMut(&Value) -> bool) -> bool {
    items.iter().any(|item| {
        meter::charge(20);
        test(item)
    })
}

/// The fields at which paths start.
#[derive(Clone, Copy)]
pub(crate) enum PathRoot<'a> {
    Payload(&'a Payload),
    /// Like a payload with only this field, but needs no copy of the value.
    Field(&'a str, &'a Value),
}

impl<'a> PathRoot<'a> {
    pub(crate) fn get(self, name: &str) -> Option<&'a Value> {
        match self {
            PathRoot::Payload(payload) => payload.get(name),
            PathRoot::Field(field, value) => (field == name).then_some(value),
        }
    }

    /// See [`visit_fields`].
    #[inline]
    pub(crate) fn visit(self, path: &[String], visit: &mut impl FnMut(&Value, &[String]) -> bool) -> bool {
        match self {
            PathRoot::Payload(payload) => visit_fields(payload, path, visit),
            PathRoot::Field(field, value) => steps_after(field, path).is_some_and(|rest| visit(value, rest)),
        }
    }
}

/// Calls `visit` with each of `fields` that `path` leads to, and with the remaining steps. Stops and returns
/// true as soon as `visit` returns true.
pub(crate) fn visit_fields(
    fields: &Payload,
    path: &[String],
    visit: &mut impl FnMut(&Value, &[String]) -> bool,
) -> bool {
    let Some((first, rest)) = path.split_first() else { return false };
    if fields.get(first).is_some_and(|value| visit(value, rest)) {
        return true;
    }
    if rest.is_empty() {
        return false;
    }
    // Names of several steps start with the first one, so they follow it in the map.
    let following = fields.range::<str, _>((Bound::Excluded(first.as_str()), Bound::Unbounded));
    following
        .take_while(|(name, _)| name.starts_with(first.as_str()))
        .inspect(|(name, _)| meter::charge(20 + name.len()))
        .any(|(name, value)| steps_after(name, path).is_some_and(|rest| visit(value, rest)))
}

/// Returns the steps of `path` after the field `name`, or `None` if the path does not lead to this field.
fn steps_after<'a>(name: &str, path: &'a [String]) -> Option<&'a [String]> {
    name.split('.').try_fold(path, |path, step| {
        path.split_first().filter(|(next, _)| *next == step).map(|(_, rest)| rest)
    })
}

/// Returns whether `path` leads to a field with this name, or into it.
pub fn is_on_path(name: &str, path: &[String]) -> bool {
    // Called for each field of each row. The first comparison excludes most of them.
    path.first().is_some_and(|first| name.starts_with(first.as_str())) && steps_after(name, path).is_some()
}

/// Returns the names that a top-level field can have if a dotted path leads to it: the first step, the first
/// two steps, and so on.
pub fn names_on_path(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('.').filter_map(|(dot, _)| path.get(..dot)).chain([path])
}

/// A vector of a record, as the client sent it.
#[derive(Clone, Debug, PartialEq, From)]
pub enum Vector {
    /// One value per dimension.
    Dense(Vec<f32>),
    /// Pairs of index and value, by ascending index. All other indices have the value 0.
    Sparse(Vec<(u32, f32)>),
    /// Several dense vectors of the same dimensions.
    Multi(Vec<Vec<f32>>),
    /// The vectors of a long text, in its order. A text with one passage has a dense vector instead.
    #[from(skip)]
    Passages(Vec<PassageVector>),
}

/// The vector of a part of a text.
#[derive(Clone, Debug, PartialEq)]
pub struct PassageVector {
    /// Its start and its end in the text, in bytes.
    pub span: [u32; 2],
    /// One value per dimension.
    pub values: Vec<f32>,
}

impl PassageVector {
    /// The span of a dense vector.
    pub const WHOLE_TEXT: [u32; 2] = [0, u32::MAX];

    /// Returns a valid range of the text, even if a caller has supplied the span for another text.
    pub fn bytes_in(&self, text: &str) -> std::ops::Range<usize> {
        let [start, end] = self.span.map(|offset| text.floor_char_boundary(offset as usize));
        start..end.max(start)
    }
}

impl Vector {
    /// Combines the members with their spans. Returns `None` unless each member has two numbers.
    pub fn from_spans(members: Vec<Vec<f32>>, spans: &[u32]) -> Option<Vector> {
        let spans = (spans.len() == 2 * members.len()).then_some(spans.as_chunks().0)?;
        let passages = members.into_iter().zip(spans).map(|(values, &span)| PassageVector { span, values });
        Some(Vector::Passages(passages.collect()))
    }

    /// Returns the passages. A dense vector is a single one.
    pub fn into_passages(self) -> Vec<PassageVector> {
        match self {
            Vector::Dense(values) => vec![PassageVector { span: PassageVector::WHOLE_TEXT, values }],
            Vector::Passages(passages) => passages,
            Vector::Sparse(_) | Vector::Multi(_) => Vec::new(),
        }
    }

    /// Replaces passages by their mean, which represents the whole text as one dense vector.
    #[must_use]
    pub fn pooled(self) -> Vector {
        let Vector::Passages(passages) = self else { return self };
        let mut mean = vec![0.0; passages.first().map_or(0, |passage| passage.values.len())];
        for PassageVector { values, .. } in &passages {
            flotilla_meter::charge(values.len());
            mean.iter_mut().zip(values).for_each(|(mean, value)| *mean += value / passages.len() as f32);
        }
        Vector::Dense(mean)
    }

    /// Returns the components of a dense vector.
    pub fn dense(&self) -> Option<&[f32]> {
        match self {
            Vector::Dense(values) => Some(values),
            Vector::Sparse(_) | Vector::Multi(_) | Vector::Passages(_) => None,
        }
    }

    /// Returns the name of the kind for messages.
    pub fn form_name(&self) -> &'static str {
        match self {
            Vector::Dense(_) => "dense",
            Vector::Sparse(_) => "sparse",
            Vector::Multi(_) => "multi",
            Vector::Passages(_) => "passages",
        }
    }

    /// Returns how many numbers the vector contains. An index counts as a number.
    pub fn value_count(&self) -> usize {
        match self {
            Vector::Dense(values) => values.len(),
            Vector::Sparse(pairs) => 2 * pairs.len(),
            Vector::Multi(vectors) => vectors.iter().map(Vec::len).sum(),
            Vector::Passages(passages) => passages.iter().map(|passage| passage.values.len()).sum(),
        }
    }
}

/// A record in its domain representation.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// Identifies the record in its collection.
    pub key: Key,
    /// Vectors by name. Empty for records without vectors.
    pub vectors: BTreeMap<String, Vector>,
    /// The fields with their values.
    pub payload: Payload,
    /// Log index of the last write. In a request: 0, or the version that the write expects.
    pub version: u64,
    /// Expiry time in milliseconds since 1970; `None`: never.
    pub expires_at_ms: Option<u64>,
}

impl Record {
    /// Creates an empty record.
    pub fn new(key: impl Into<Key>) -> Record {
        let vectors = BTreeMap::new();
        let payload = Payload::new();
        Record { key: key.into(), vectors, payload, version: 0, expires_at_ms: None }
    }

    /// Sets the expiry time, in milliseconds since 1970.
    pub fn expires_at(mut self, unix_ms: u64) -> Record {
        self.expires_at_ms = Some(unix_ms);
        self
    }

    /// Adds the vector `name`.
    pub fn vector(mut self, name: &str, vector: impl Into<Vector>) -> Record {
        self.vectors.insert(name.to_owned(), vector.into());
        self
    }

    /// Adds the payload field `name`.
    pub fn field(mut self, name: &str, value: impl Into<Value>) -> Record {
        self.payload.insert(name.to_owned(), value.into());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_of_a_key_depends_on_how_it_is_written() {
        for (text, number) in [("0", 0), ("42", 42), ("18446744073709551615", u64::MAX)] {
            assert_eq!(
                [Key::from(text), text.to_owned().into(), Key::from_cell(text)],
                [(); 3].map(|()| number.into())
            );
        }
        for text in
            ["", "0042", "00", "+42", "-42", " 42", "42 ", "18446744073709551616", "4_2", "٤٢", "42a", "1e3"]
        {
            assert_eq!([Key::from(text), Key::from_cell(text)], [(); 2].map(|()| Key::Text(text.to_owned())));
        }
        for (cell, key) in
            [("42.0", 42.into()), ("42.00", 42.into()), ("18446744073709551615.0", u64::MAX.into())]
        {
            assert_eq!((Key::from_cell(cell), Key::from(cell)), (key, Key::Text(cell.to_owned())));
        }
        for cell in ["42.", ".0", "042.0", "42.50", "42.0.0", "-42.0", "18446744073709551616.0"] {
            assert_eq!(Key::from_cell(cell), Key::Text(cell.to_owned()));
        }
    }

    #[test]
    fn prefixes_apply_to_the_written_key() {
        assert!(Key::from(4_217).has_prefix("42") && Key::from("42/a").has_prefix("42"));
        assert!(!Key::from(4_217).has_prefix("042") && !Key::from("042").has_prefix("42"));
    }

    #[test]
    fn keys_sort_like_their_bytes() {
        let keys = [
            Key::Number(0),
            Key::Number(255),
            Key::Number(256),
            Key::Number(u64::MAX),
            "".into(),
            "a".into(),
            "aa".into(),
            "b".into(),
            "ä".into(),
        ];
        for pair in keys.windows(2) {
            assert!(pair[0] < pair[1] && pair[0].to_bytes() < pair[1].to_bytes());
        }
        for key in keys {
            assert_eq!(Key::from_bytes(&key.to_bytes()), Some(key));
        }
        assert_eq!(Key::from_bytes(&[]), None);
        assert_eq!(Key::from_bytes(&[1, 2, 3]), None);
        assert_eq!(Key::from_bytes(&[2, 0xff]), None);
    }

    #[test]
    fn paths_fan_out_over_lists() {
        let disk = |gb: i64| Value::Map(Payload::from([("gb".into(), gb.into())]));
        let payload = Payload::from([("disks".into(), Value::List(vec![disk(10), Value::Null, disk(20)]))]);
        let path = ["disks".to_owned(), "gb".to_owned()];
        let mut found = Vec::new();
        visit_values(&payload, &path, &mut |v| {
            found.push(v.clone());
            false
        });
        assert_eq!(found, [Value::Int(10), Value::Int(20)]);
        assert!(!visit_values(&payload, &["disks".to_owned(), "mb".to_owned()], &mut |_| true));
    }

    fn found(payload: &Payload, path: &str) -> Vec<Value> {
        let steps: Vec<String> = path.split('.').map(str::to_owned).collect();
        let mut found = Vec::new();
        visit_values(payload, &steps, &mut |value| {
            found.push(value.clone());
            false
        });
        found
    }

    #[test]
    fn paths_find_names_with_dots() {
        let map = |fields: &[(&str, Value)]| -> Payload {
            fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect()
        };
        let span =
            Value::Map(map(&[("db.system", "pg".into()), ("db", Value::Map(map(&[("system", 7.into())])))]));
        let payload = map(&[
            ("http", Value::Map(map(&[("status_code", 404.into())]))),
            ("http-status_code", 1.into()),
            ("http.status_code", 200.into()),
            ("http.status_code.text", "OK".into()),
            ("http2.status_code", 2.into()),
            ("http.request", Value::Map(map(&[("id.short", "a".into())]))),
            ("spans", Value::List(vec![span])),
            (".", 3.into()),
            ("a..b", 4.into()),
        ]);
        assert_eq!(found(&payload, "http.status_code"), [404.into(), 200.into()]);
        assert_eq!(found(&payload, "http.status_code.text"), ["OK".into()]);
        assert_eq!(found(&payload, "http.request.id.short"), ["a".into()]);
        assert_eq!(found(&payload, "spans.db.system"), [7.into(), "pg".into()]);
        for missing in ["http.status", "http.request.id", "status_code", "http2", "spans.db.system.x"] {
            assert_eq!(found(&payload, missing), [], "{missing}");
        }
        assert_eq!(names_on_path("a.b.c").collect::<Vec<_>>(), ["a", "a.b", "a.b.c"]);
        let path: Vec<String> = ["a", "b", "c"].map(str::to_owned).into();
        assert!(names_on_path("a.b.c").all(|name| is_on_path(name, &path)));
        assert!(["", "b", "a.c", "a.b.c.d", "a."].iter().all(|name| !is_on_path(name, &path)));
    }
}
