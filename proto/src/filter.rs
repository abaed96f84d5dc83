//! Filters and their semantics. Routers, segments and delete-by-filter share this code, because replicas evaluate a delete by
//! filter independently and must delete the same records.
//!
//! A **leaf** is a condition on one field. It holds if **any** value at the path of the field satisfies it. The path steps
//! through maps by name and fans out over lists ([`crate::record::visit_values`]). Nulls and missing values satisfy no leaf, so `not
//! equal(f, v)` holds for a record without `f`.
//!
//! Values of different types are not equal and have no order. Integers and floats compare exactly, by value. Text compares by
//! bytes, and booleans only for equality. A `datetime` field compares by time and a `uuid` field by its canonical text,
//! independent of the notation. For `uuid` fields, patterns are case-insensitive. A datetime without a time covers its whole day,
//! month or year: `equal(f, 2025)` holds for all of 2025, and `gt` starts after it ([`crate::schema::datetime_period`]).
//!
//! `prefix`, `glob`, `match` and `phrase` apply to text values, the last two to their words ([`crate::fulltext`]). `exists` holds
//! for any value except null; a map counts, an empty list does not. `within` and `within_box` apply to points ([`crate::geo`]) in
//! `geo` fields and undeclared fields. A `geo` field supports only these two and `exists`.
//!
//! A filter has three notations: the protobuf message ([`crate::convert`]), JSON on the command line, and [`text`]. All are
//! converted to a [`Filter`].

mod fingerprint;
mod glob;
pub mod text;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::api_error::Violation;
use crate::fulltext::{self, Analyzer, MatchMode, PhrasePositions, count_phrases, query_runs, query_words};
use crate::geo::{BadArgument, Region, visit_points};
use crate::limits::*;
use crate::record::{Key, Payload, Value, visit_values};
use crate::scalar::{GroupKey, range_bound};
use crate::schema::{CollectionSpec, FieldType, check_key, check_max, check_path, uuid_of, uuid_text};
use crate::similar_names;

pub use self::glob::{Glob, LoneBackslash};
pub use crate::scalar::Scalar;

/// A condition on records.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Filter {
    /// All conditions hold. An empty list is true.
    All(#[serde(deserialize_with = "crate::nesting::deeper")] Vec<Filter>),
    /// At least one condition holds. An empty list is false.
    Any(#[serde(deserialize_with = "crate::nesting::deeper")] Vec<Filter>),
    /// The condition does not hold.
    Not(#[serde(deserialize_with = "crate::nesting::deeper")] Box<Filter>),
    /// The field has this value.
    Equal(String, Value),
    /// The field has one of these values.
    In(String, Vec<Value>),
    /// The field has a value within the bounds.
    Range(String, Bounds),
    /// The field has a text that starts with this prefix.
    Prefix(String, String),
    /// The field has a value other than null.
    Exists(String),
    /// The key of the record is one of these.
    Keys(Vec<Key>),
    /// The field has a text that matches the pattern: see [`Glob`].
    Glob(String, String),
    /// The field has a text that contains the words of a query: see [`crate::fulltext`].
    Match {
        /// Dotted path of the field.
        field: String,
        /// The words, in any order.
        query: String,
        /// One of the words is sufficient.
        any: bool,
    },
    /// The field has a text that contains the words of the query as a phrase.
    Phrase(String, String),
    /// The field has a point within a distance of a center: see [`crate::geo`].
    Within {
        /// Dotted path of the field.
        field: String,
        /// Latitude of the center, in degrees.
        lat: f64,
        /// Longitude of the center, in degrees.
        lon: f64,
        /// Maximum distance, in metres.
        radius_m: f64,
    },
    /// The field has a point in a box of latitudes and longitudes.
    WithinBox {
        /// Dotted path of the field.
        field: String,
        /// Northern latitude, in degrees.
        top: f64,
        /// Western longitude, in degrees.
        left: f64,
        /// Southern latitude, in degrees.
        bottom: f64,
        /// Eastern longitude, in degrees.
        right: f64,
    },
}

/// The bounds of a range.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Bounds {
    /// Greater than.
    pub gt: Option<Value>,
    /// Greater than or equal.
    pub gte: Option<Value>,
    /// Less than.
    pub lt: Option<Value>,
    /// Less than or equal.
    pub lte: Option<Value>,
}

impl Bounds {
    /// Returns the bounds that are present, with their names.
    pub fn set(&self) -> impl Iterator<Item = (&'static str, &Value)> {
        [("gt", &self.gt), ("gte", &self.gte), ("lt", &self.lt), ("lte", &self.lte)]
            .into_iter()
            .filter_map(|(name, value)| value.as_ref().map(|v| (name, v)))
    }
}

/// A filter that was checked against a collection and prepared for evaluation.
#[derive(Clone, Debug, PartialEq)]
pub enum CompiledFilter {
    /// All conditions hold.
    All(Vec<CompiledFilter>),
    /// At least one condition holds.
    Any(Vec<CompiledFilter>),
    /// The condition does not hold.
    Not(Box<CompiledFilter>),
    /// The field has a value that passes the test.
    Leaf(FieldCondition),
    /// The key is one of these. Sorted.
    Keys(Vec<Key>),
}

/// A test for the values of a field, with the declared type of the field.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldCondition {
    /// The path as given in the request.
    pub field: String,
    /// The steps of the path.
    pub path: Vec<String>,
    /// The declared type; `None`: undeclared.
    pub kind: Option<FieldType>,
    /// The test for values at the path.
    pub test: Predicate,
}

/// A test for a single value.
#[derive(Clone, Debug, PartialEq)]
pub enum Predicate {
    /// The value equals one of these.
    In(Vec<Scalar>),
    /// The value lies within the bounds. Each bound has a flag that includes the bound itself.
    Range {
        /// The lower bound.
        from: Option<(Scalar, bool)>,
        /// The upper bound.
        to: Option<(Scalar, bool)>,
    },
    /// The value is a text that starts with this prefix.
    Prefix(String),
    /// The value is a text that matches the pattern.
    Glob(Glob),
    /// The value is a text that contains these words.
    Match {
        /// The words: sorted, distinct, at most 64.
        words: Vec<String>,
        /// One of the words is sufficient.
        any: bool,
    },
    /// The value is a text that contains these words as a phrase. At most 64.
    Phrase(Vec<String>),
    /// Any value passes.
    Exists,
    /// The value forms a group other than these: see [`crate::group`]. Only grouped searches use this test.
    OtherGroup(BTreeSet<GroupKey>),
    /// The value is a point in this region. [`FieldCondition::matches`] evaluates it, because a list can be one point.
    Within(Region),
}

impl Predicate {
    /// Returns whether `value`, of a field declared as `kind`, passes the test.
    pub fn matches(&self, value: &Value, kind: Option<FieldType>) -> bool {
        match self {
            Predicate::Exists => true,
            Predicate::OtherGroup(groups) => {
                GroupKey::of(value, kind).is_some_and(|key| !groups.contains(&key))
            }
            Predicate::Prefix(_) | Predicate::Glob(_) if kind == Some(FieldType::Uuid) => {
                uuid_of(value).is_some_and(|id| self.matches_text(&uuid_text(id), kind))
            }
            Predicate::Prefix(_) | Predicate::Glob(_) | Predicate::Match { .. } | Predicate::Phrase(_) => {
                matches!(value, Value::Text(text) if self.matches_text(text, kind))
            }
            Predicate::Within(_) => false,
            Predicate::In(expected_values) => Scalar::of(value, kind).is_some_and(|actual| {
                expected_values.iter().any(|expected| actual.compare(expected) == Some(Ordering::Equal))
            }),
            Predicate::Range { from, to } => Scalar::of(value, kind).is_some_and(|actual| {
                let above = |(bound, inclusive): &(Scalar, bool)| match actual.compare(bound) {
                    Some(Ordering::Greater) => true,
                    Some(Ordering::Equal) => *inclusive,
                    _ => false,
                };
                let below = |(bound, inclusive): &(Scalar, bool)| match actual.compare(bound) {
                    Some(Ordering::Less) => true,
                    Some(Ordering::Equal) => *inclusive,
                    _ => false,
                };
                from.as_ref().is_none_or(above) && to.as_ref().is_none_or(below)
            }),
        }
    }

    /// Returns whether a text, of a field declared as `kind`, passes the test. Returns false for tests that also apply to other
    /// types.
    pub fn matches_text(&self, text: &str, kind: Option<FieldType>) -> bool {
        let analyzer = analyzer_of(kind);
        match self {
            Predicate::Prefix(prefix) => text.starts_with(prefix.as_str()),
            Predicate::Glob(glob) => glob.matches(text),
            Predicate::Match { words, any } => has_words(text, analyzer, words, *any),
            Predicate::Phrase(phrase) => {
                let mut found = Vec::new();
                PhrasePositions::default().for_each_word(text, analyzer, |position, word| match phrase_bits(
                    phrase, word,
                ) {
                    0 => {}
                    bits => found.push((position, bits)),
                });
                count_phrases(&found, phrase.len()) > 0
            }
            Predicate::In(_)
            | Predicate::Range { .. }
            | Predicate::Exists
            | Predicate::OtherGroup(_)
            | Predicate::Within(_) => false,
        }
    }
}

/// Returns the positions of `word` in the phrase, as a bit set.
fn phrase_bits(phrase: &[String], word: &str) -> u64 {
    let matching = phrase.iter().take(TEXT_WORDS_MAX).enumerate().filter(|(_, other)| *other == word);
    matching.map(|(position, _)| 1 << position).sum()
}

/// Returns whether the text contains all words, or any of them. `words` is sorted.
fn has_words(text: &str, analyzer: Analyzer, words: &[String], any: bool) -> bool {
    let mut missing: BTreeSet<&str> = words.iter().map(String::as_str).collect();
    let mut buffer = String::new();
    for word in fulltext::words(text) {
        analyzer.term_into(word.text, &mut buffer);
        if missing.remove(buffer.as_str()) && (any || missing.is_empty()) {
            return true;
        }
    }
    false
}

impl FieldCondition {
    /// Returns whether any value at the path passes the test.
    pub fn matches(&self, payload: &Payload) -> bool {
        if let Predicate::Within(region) = &self.test {
            return visit_points(payload, &self.path, &mut |point| {
                point.is_ok_and(|point| region.contains(point))
            });
        }
        visit_values(payload, &self.path, &mut |value| self.test.matches(value, self.kind))
    }
}

impl CompiledFilter {
    /// Checks `filter` against the collection and compiles it. An error contains the field of the invalid condition.
    pub fn new(filter: &Filter, spec: &CollectionSpec) -> Result<CompiledFilter, Violation> {
        let mut nodes = 0;
        compile(filter, spec, 1, &mut nodes)
    }

    /// Returns whether a record matches. This is the reference: faster evaluations must return the same result.
    pub fn matches(&self, key: &Key, payload: &Payload) -> bool {
        match self {
            CompiledFilter::All(parts) => parts.iter().all(|part| part.matches(key, payload)),
            CompiledFilter::Any(parts) => parts.iter().any(|part| part.matches(key, payload)),
            CompiledFilter::Not(part) => !part.matches(key, payload),
            CompiledFilter::Leaf(leaf) => leaf.matches(payload),
            CompiledFilter::Keys(keys) => keys.binary_search(key).is_ok(),
        }
    }
}

fn compile(
    filter: &Filter,
    spec: &CollectionSpec,
    depth: usize,
    nodes: &mut usize,
) -> Result<CompiledFilter, Violation> {
    *nodes += 1;
    check_max("filter", "levels", FILTER_DEPTH_MAX, depth)?;
    check_max("filter", "conditions", FILTER_NODES_MAX, *nodes)?;
    let mut compile_all = |parts: &[Filter]| -> Result<Vec<CompiledFilter>, Violation> {
        parts.iter().map(|part| compile(part, spec, depth + 1, nodes)).collect()
    };
    Ok(match filter {
        Filter::All(parts) => CompiledFilter::All(compile_all(parts)?),
        Filter::Any(parts) => CompiledFilter::Any(compile_all(parts)?),
        Filter::Not(part) => CompiledFilter::Not(Box::new(compile(part, spec, depth + 1, nodes)?)),
        Filter::Keys(keys) => {
            check_max("filter.keys", "keys", FILTER_VALUES_MAX, keys.len())?;
            keys.iter().try_for_each(|key| check_key("filter.keys", key))?;
            let mut keys = keys.clone();
            keys.sort();
            keys.dedup();
            CompiledFilter::Keys(keys)
        }
        Filter::Equal(field, value) => {
            any_leaf(field, spec, |kind| any_value(field, "equal", std::slice::from_ref(value), kind))?
        }
        Filter::In(field, values) => {
            let location = format!("filter.{field}.in");
            check_max(&location, "values", FILTER_VALUES_MAX, values.len())?;
            let compiled = any_leaf(field, spec, |kind| any_value(field, "in", values, kind))?;
            if let CompiledFilter::Any(parts) = &compiled {
                *nodes += parts.len();
                let unit = "conditions (one for each date without a time)";
                check_max(&location, unit, FILTER_NODES_MAX, *nodes)?;
            }
            compiled
        }
        Filter::Range(field, bounds) => leaf(field, spec, |kind| range(field, bounds, kind))?,
        Filter::Prefix(field, prefix) => leaf(field, spec, |kind| {
            needs_pattern(field, "prefix", kind)?;
            Ok(Predicate::Prefix(lower_if_text(kind, prefix)))
        })?,
        Filter::Glob(field, pattern) => leaf(field, spec, |kind| {
            needs_pattern(field, "glob", kind)?;
            let location = || format!("filter.{field}.glob");
            check_max(&location(), "bytes", GLOB_BYTES_MAX, pattern.len())?;
            let glob = Glob::new(&lower_if_text(kind, pattern))
                .map_err(|error| Violation::new(location(), error.to_string()))?;
            Ok(Predicate::Glob(glob))
        })?,
        Filter::Match { field, query, any: true } => {
            any_leaf(field, spec, |kind| match_any(field, query, kind))?
        }
        Filter::Match { field, query, any: false } => leaf(field, spec, |kind| {
            needs_text(field, "match", kind)?;
            let location = format!("filter.{field}.match");
            let words = query_words(&location, query, analyzer_of(kind), MatchMode::All, false)?;
            Ok(Predicate::Match { words: distinct(words), any: false })
        })?,
        Filter::Phrase(field, query) => leaf(field, spec, |kind| {
            needs_text(field, "phrase", kind)?;
            let location = format!("filter.{field}.phrase");
            let words = query_words(&location, query, analyzer_of(kind), MatchMode::Phrase, true)?;
            Ok(Predicate::Phrase(words))
        })?,
        Filter::Exists(field) => leaf(field, spec, |_| Ok(Predicate::Exists))?,
        Filter::Within { field, lat, lon, radius_m } => {
            leaf(field, spec, |kind| region(field, "within", kind, Region::circle(*lat, *lon, *radius_m)))?
        }
        Filter::WithinBox { field, top, left, bottom, right } => leaf(field, spec, |kind| {
            region(field, "within_box", kind, Region::rectangle(*top, *left, *bottom, *right))
        })?,
    })
}

fn region(
    field: &str,
    test: &str,
    kind: Option<FieldType>,
    region: Result<Region, BadArgument>,
) -> Result<Predicate, Violation> {
    if let Some(kind) = kind.filter(|kind| *kind != FieldType::Geo) {
        let description = format!("{test} needs points, the field is declared as {}", kind.name());
        return Err(Violation::new(format!("filter.{field}.{test}"), description));
    }
    region
        .map(Predicate::Within)
        .map_err(|argument| Violation::new(format!("filter.{field}.{test}.{}", argument.name), argument.why))
}

/// Returns the tests for any of the words. A word in a script without spaces has several terms, which must be adjacent.
fn match_any(field: &str, query: &str, kind: Option<FieldType>) -> Result<Vec<Predicate>, Violation> {
    needs_text(field, "match", kind)?;
    let (location, mut words, mut tests) = (format!("filter.{field}.match"), Vec::new(), Vec::new());
    for mut run in query_runs(&location, query, analyzer_of(kind), false)? {
        check_max(&location, "characters of a word", TEXT_WORDS_MAX, run.len())?;
        // The pair of two characters is sufficient.
        run.truncate(if run.len() == 2 { 1 } else { run.len() });
        if run.len() == 1 { words.append(&mut run) } else { tests.push(Predicate::Phrase(run)) }
    }
    if !words.is_empty() || tests.is_empty() {
        tests.push(Predicate::Match { words: distinct(words), any: true });
    }
    Ok(tests)
}

/// Returns the tests for any of the values. A datetime without a time is a range.
fn any_value(
    field: &str,
    test: &str,
    values: &[Value],
    kind: Option<FieldType>,
) -> Result<Vec<Predicate>, Violation> {
    let (mut scalars, mut tests) = (Vec::with_capacity(values.len()), Vec::new());
    for value in values {
        let (first, last) = covered_scalars(field, test, value, kind)?.into_inner();
        if first == last {
            scalars.push(first);
        } else {
            tests.push(Predicate::Range { from: Some((first, true)), to: Some((last, true)) });
        }
    }
    if !scalars.is_empty() || tests.is_empty() {
        tests.push(Predicate::In(scalars));
    }
    Ok(tests)
}

fn distinct(mut words: Vec<String>) -> Vec<String> {
    words.sort_unstable();
    words.dedup();
    words
}

fn analyzer_of(kind: Option<FieldType>) -> Analyzer {
    kind.map(FieldType::analyzer).unwrap_or_default()
}

/// Converts a pattern for a field of type `kind`: the canonical text of UUIDs is in lower case.
fn lower_if_text(kind: Option<FieldType>, pattern: &str) -> String {
    if kind == Some(FieldType::Uuid) { pattern.to_ascii_lowercase() } else { pattern.to_owned() }
}

/// Rejects a pattern for a field that contains neither text nor UUIDs.
fn needs_pattern(field: &str, test: &str, kind: Option<FieldType>) -> Result<(), Violation> {
    if kind == Some(FieldType::Uuid) { Ok(()) } else { needs_text(field, test, kind) }
}

fn needs_text(field: &str, test: &str, kind: Option<FieldType>) -> Result<(), Violation> {
    match kind {
        None | Some(FieldType::Keyword) => Ok(()),
        Some(kind) if kind.is_text() => Ok(()),
        Some(kind) => Err(Violation::new(
            format!("filter.{field}.{test}"),
            format!("{test} needs text, the field is declared as {}", kind.name()),
        )),
    }
}

fn leaf(
    field: &str,
    spec: &CollectionSpec,
    test: impl FnOnce(Option<FieldType>) -> Result<Predicate, Violation>,
) -> Result<CompiledFilter, Violation> {
    any_leaf(field, spec, |kind| Ok(vec![test(kind)?]))
}

/// Compiles a condition that holds if a value of the field passes one of the tests.
fn any_leaf(
    field: &str,
    spec: &CollectionSpec,
    tests: impl FnOnce(Option<FieldType>) -> Result<Vec<Predicate>, Violation>,
) -> Result<CompiledFilter, Violation> {
    check_path("filter", field)?;
    let kind = spec.fields.get(field).copied();
    let is_nested = |path: &String| path.starts_with(&format!("{field}."));
    if spec.strict && kind.is_none() && !spec.fields.keys().any(is_nested) {
        let declared = similar_names::list(field, spec.fields.keys().map(String::as_str));
        return Err(Violation::new(
            format!("filter.{field}"),
            format!("collection `{}` is strict and declares only {declared}", spec.name),
        ));
    }
    let path: Vec<String> = field.split('.').map(str::to_owned).collect();
    let condition = |test| {
        CompiledFilter::Leaf(FieldCondition { field: field.to_owned(), path: path.clone(), kind, test })
    };
    let mut leaves: Vec<CompiledFilter> = tests(kind)?.into_iter().map(condition).collect();
    Ok(if leaves.len() == 1 { leaves.remove(0) } else { CompiledFilter::Any(leaves) })
}

/// Checks a value of a condition. Returns the first and the last scalar that it covers.
fn covered_scalars(
    field: &str,
    test: &str,
    value: &Value,
    kind: Option<FieldType>,
) -> Result<RangeInclusive<Scalar>, Violation> {
    let location = || format!("filter.{field}.{test}");
    let type_error = |expected: &str| {
        Violation::new(location(), format!("expected {expected}, got a value of type {}", value.type_name()))
    };
    if kind == Some(FieldType::Geo) {
        let description = "the field is declared as geo, which supports only within, within_box and exists";
        return Err(Violation::new(location(), description));
    }
    match value {
        Value::Null => {
            return Err(Violation::new(
                location(),
                "null equals nothing; use `not exists` for missing values",
            ));
        }
        Value::List(_) | Value::Map(_) => return Err(type_error("a single value")),
        Value::Float(f) if !f.is_finite() => {
            return Err(Violation::new(location(), format!("the value is {f}, not a finite number")));
        }
        _ => {}
    }
    let has_valid_type = match kind {
        None | Some(FieldType::Datetime | FieldType::Uuid) => true,
        Some(
            FieldType::Keyword | FieldType::Text | FieldType::TextIn(_) | FieldType::TextIgnoringAccents(_),
        ) => {
            matches!(value, Value::Text(_))
        }
        Some(FieldType::Integer | FieldType::Float) => {
            matches!(value, Value::Int(_) | Value::Unsigned(_) | Value::Float(_))
        }
        Some(FieldType::Bool) => matches!(value, Value::Bool(_)),
        Some(FieldType::Geo) => false,
    };
    match Scalar::covered_by(value, kind) {
        Some(covered) if has_valid_type => Ok(covered),
        _ => {
            let is_number = matches!(value, Value::Int(_) | Value::Unsigned(_) | Value::Float(_));
            let hint = match kind {
                Some(kind) if is_number && (kind == FieldType::Keyword || kind.is_text()) => {
                    " (text in quotes, also if it contains only digits)"
                }
                _ => kind.map_or("", FieldType::hint),
            };
            Err(type_error(&format!("{}{hint}", kind.map_or("a single value", FieldType::name))))
        }
    }
}

fn range(field: &str, bounds: &Bounds, kind: Option<FieldType>) -> Result<Predicate, Violation> {
    let location = || format!("filter.{field}.range");
    if bounds.set().next().is_none() {
        return Err(Violation::new(location(), "needs at least one of gt, gte, lt, lte"));
    }
    if bounds.gt.is_some() && bounds.gte.is_some() || bounds.lt.is_some() && bounds.lte.is_some() {
        return Err(Violation::new(location(), "takes one of gt and gte, and one of lt and lte"));
    }
    let bound = |open: &Option<Value>, closed: &Option<Value>, open_name: &str, closed_name: &str| {
        let selected = open
            .as_ref()
            .map(|value| (open_name.to_owned(), value, false))
            .or(closed.as_ref().map(|value| (closed_name.to_owned(), value, true)));
        selected
            .map(|(name, value, inclusive)| {
                if matches!(value, Value::Bool(_)) {
                    return Err(Violation::new(format!("filter.{field}.{name}"), "booleans have no order"));
                }
                let covered = covered_scalars(field, &name, value, kind)?;
                Ok((range_bound(covered, &name), inclusive))
            })
            .transpose()
    };
    let from = bound(&bounds.gt, &bounds.gte, "gt", "gte")?;
    let to = bound(&bounds.lt, &bounds.lte, "lt", "lte")?;
    if let (Some((from, _)), Some((to, _))) = (&from, &to)
        && from.compare(to).is_none()
    {
        return Err(Violation::new(location(), "the bounds are of different types"));
    }
    Ok(Predicate::Range { from, to })
}

#[cfg(test)]
mod tests;
