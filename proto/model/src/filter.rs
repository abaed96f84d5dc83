//! Filters and their semantics. Routers, segments and delete-by-filter share this code, because replicas
//! evaluate a delete by filter independently and must delete the same records.
//!
//! A **leaf** is a condition on one field. It holds if **any** value at the path of the field satisfies it.
//! The path steps through maps by name and fans out over lists ([`crate::record::visit_values`]). Nulls and
//! missing values satisfy no leaf, so `not equal(f, v)` holds for a record without `f`.
//!
//! Values of different types are not equal and have no order. Integers and floats compare exactly, by value.
//! Text compares by bytes, and booleans only for equality. A `datetime` field compares by time and a `uuid`
//! field by its canonical text, independent of the notation. For `uuid` fields, patterns are
//! case-insensitive. A datetime without a time covers its whole day, month or year: `equal(f, 2025)` holds
//! for all of 2025, and `gt` starts after it ([`crate::schema::datetime_period`]). An undeclared field
//! compares by time if an operand has a date and a time (`instants`).
//!
//! `prefix`, `glob`, `regex`, `match` and `phrase` apply to text values, the last two to their words
//! ([`crate::fulltext`]). `exists` holds for any value except null; a map counts, an empty list does not.
//! `within` and `within_box` apply to points ([`crate::geo`]) in `geo` fields and undeclared fields. A `geo`
//! field supports only these two and `exists`.
//!
//! In a lenient field, a condition that does not fit the declared type applies as in an undeclared field.
//! Conditions on nulls, on the number of values and on the elements of lists test the structure of a payload
//! ([`StructureCondition`]).
//!
//! A filter has two notations: the protobuf message and [`text`]. Both are converted to a [`Filter`].

mod condition_count;
mod fingerprint;
#[doc(hidden)]
pub mod generator;
mod glob;
pub(crate) mod instants;
mod key_slice;
mod operand;
mod predicate;
mod regex;
mod selector;
mod structure;
pub mod text;
mod traversal;
mod value_list;
mod word_match;

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};

pub use self::glob::{Glob, LoneBackslash};
pub use self::key_slice::KeySlice;
use self::operand::range;
use self::predicate::analyzer_of;
pub use self::predicate::{FieldCondition, Predicate};
pub use self::regex::Regex;
pub use self::selector::{CompiledSelector, ValueSelector, ValueType};
pub use self::structure::{StructureCondition, StructureTest};
use self::value_list::{any_value, except};
use self::word_match::{match_all, match_any};
use crate::fulltext::{MatchMode, WordSet, query_words};
use crate::geo::{BadArgument, Region, Ring};
use crate::limits::*;
use crate::record::{Key, PathRoot, Payload, Value};
pub use crate::scalar::{Scalar, range_bound};
use crate::schema::{CollectionSpec, FieldType, check_key, check_max, check_path};
use crate::stored::closed;
use crate::{Violation, charged_sort, similar_names};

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
    /// The field has a point inside the first ring, and outside the others: see [`Region::polygon`].
    WithinPolygon(String, Vec<Ring>),
    /// The field has a value that equals none of these.
    Except(String, Vec<Value>),
    /// The field is null, or a list that contains null. A missing field does not count.
    HasNull(String),
    /// The number of values lies within the bounds. A list counts its elements; null and a missing field have
    /// 0, other values 1.
    ValueCount {
        /// Dotted path of the field.
        field: String,
        /// Minimum number of values.
        min: u64,
        /// Maximum number of values, if any.
        max: Option<u64>,
    },
    /// One element of a list satisfies a whole filter.
    Element {
        /// Dotted path of the list.
        field: String,
        /// The position of the element, from 0; `None`: any element.
        index: Option<u32>,
        /// Conditions on `field` and on fields within it, by their whole paths.
        #[serde(deserialize_with = "crate::nesting::deeper")]
        filter: Box<Filter>,
    },
    /// At least this number of the conditions hold.
    AtLeast(u32, #[serde(deserialize_with = "crate::nesting::deeper")] Vec<Filter>),
    /// The record has the vector with this name.
    HasVector(String),
    /// Like [`Filter::Range`], but compares datetimes even if the field is not declared as `datetime`.
    DatetimeRange(String, Bounds),
    /// Like [`Filter::Glob`], but upper and lower case are equal.
    GlobIgnoringCase(String, String),
    /// The key of the record belongs to this slice.
    Slice(KeySlice),
    /// One of the selected values satisfies the filter. The filter uses dotted paths, as in
    /// [`Filter::Element`].
    ValueAt(ValueSelector, #[serde(deserialize_with = "crate::nesting::deeper")] Box<Filter>),
    /// The field has a text with a part that matches the expression: see [`Regex`].
    Regex(String, String),
    /// The field has a text with one of the words. Only routers create this condition, for reads.
    Words(String, Box<WordSet>),
}
closed!(Filter);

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
    /// At least this number of the conditions hold.
    AtLeast(usize, Vec<CompiledFilter>),
    /// A condition that no index evaluates.
    Structure(Box<StructureCondition>),
    /// The record has the vector with this [column name](CollectionSpec::column_name).
    HasVector(String),
    /// The key belongs to this slice.
    Slice(KeySlice),
}

impl CompiledFilter {
    /// Checks `filter` against the collection and compiles it. An error contains the field of the invalid
    /// condition.
    pub fn new(filter: &Filter, spec: &CollectionSpec) -> Result<CompiledFilter, Violation> {
        compile(
            filter,
            spec,
            FilterPosition { depth: 1, list: None, is_exact: false },
            &mut FilterSize::default(),
        )
    }

    /// Returns whether a record without vectors matches.
    pub fn matches(&self, key: &Key, payload: &Payload) -> bool {
        self.matches_record(key, payload, &|_| false)
    }

    /// Returns whether a record matches. `has_vector` returns whether it has the vector with a column name.
    /// This is the reference: faster evaluations must return the same result.
    pub fn matches_record(&self, key: &Key, payload: &Payload, has_vector: &dyn Fn(&str) -> bool) -> bool {
        self.matches_at(key, PathRoot::Payload(payload), has_vector)
    }

    fn matches_at(&self, key: &Key, root: PathRoot<'_>, has_vector: &dyn Fn(&str) -> bool) -> bool {
        meter::charge(30);
        let holds = |part: &CompiledFilter| part.matches_at(key, root, has_vector);
        match self {
            CompiledFilter::All(parts) => parts.iter().all(holds),
            CompiledFilter::Any(parts) => parts.iter().any(holds),
            CompiledFilter::Not(part) => !holds(part),
            CompiledFilter::Leaf(leaf) => leaf.matches_at(root),
            CompiledFilter::Keys(keys) => keys.binary_search(key).is_ok(),
            CompiledFilter::AtLeast(count, parts) => {
                parts.iter().filter(|part| holds(part)).take(*count).count() == *count
            }
            CompiledFilter::Structure(condition) => condition.matches_at(root),
            CompiledFilter::HasVector(column) => has_vector(column),
            CompiledFilter::Slice(slice) => slice.contains(KeySlice::hash_of(key)),
        }
    }

    /// Whether the result depends on the vectors of a record.
    pub fn uses_vectors(&self) -> bool {
        match self {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().any(CompiledFilter::uses_vectors)
            }
            CompiledFilter::Not(part) => part.uses_vectors(),
            CompiledFilter::Leaf(_)
            | CompiledFilter::Keys(_)
            | CompiledFilter::Slice(_)
            | CompiledFilter::Structure(_) => false,
            CompiledFilter::HasVector(_) => true,
        }
    }
}

/// The position of a condition within a filter.
#[derive(Clone, Copy)]
struct FilterPosition<'a> {
    depth: usize,
    /// The dotted path of the innermost [`Filter::Element`] or [`Filter::ValueAt`] around the condition.
    list: Option<&'a str>,
    /// Within [`Filter::ValueAt`], the texts of undeclared fields always compare by bytes.
    is_exact: bool,
}

/// The size of the conditions so far.
#[derive(Default)]
struct FilterSize {
    nodes: usize,
    regexes: usize,
}

fn compile(
    filter: &Filter,
    spec: &CollectionSpec,
    position: FilterPosition<'_>,
    count: &mut FilterSize,
) -> Result<CompiledFilter, Violation> {
    meter::charge(200);
    // A selector counts as a part of its condition.
    count.nodes += usize::from(!matches!(filter, Filter::ValueAt(..)));
    check_max("filter", "levels", FILTER_DEPTH_MAX, position.depth)?;
    check_max("filter", "conditions", FILTER_NODES_MAX, count.nodes)?;
    position.list.map_or(Ok(()), |list| structure::check_within(list, filter))?;
    let is_in_large_filter = count.nodes > SMALL_FILTER_NODES_MAX;
    let mut compiled = compile_condition(filter, spec, position, count)?;
    let is_undeclared = filter.field().is_some_and(|field| !spec.fields.contains_key(field));
    if is_undeclared && !position.is_exact && filter.field_compared_with_time().is_some() {
        instants::compare_by_time(&mut compiled);
    }
    if is_in_large_filter && filter.parts().is_empty() {
        // A condition with many words or a long path takes much more memory than its message.
        count.nodes += compiled.weight().saturating_sub(1);
        check_max("filter", "conditions (large ones count several times)", FILTER_NODES_MAX, count.nodes)?;
    }
    Ok(compiled)
}

fn compile_condition(
    filter: &Filter,
    spec: &CollectionSpec,
    position: FilterPosition<'_>,
    count: &mut FilterSize,
) -> Result<CompiledFilter, Violation> {
    let deeper = FilterPosition { depth: position.depth + filter.level_step(), ..position };
    Ok(match filter {
        Filter::All(parts) => CompiledFilter::All(compile_all(parts, spec, deeper, count)?),
        Filter::Any(parts) => CompiledFilter::Any(compile_all(parts, spec, deeper, count)?),
        Filter::Not(part) => CompiledFilter::Not(Box::new(compile(part, spec, deeper, count)?)),
        Filter::AtLeast(min, parts) => {
            CompiledFilter::AtLeast(*min as usize, compile_all(parts, spec, deeper, count)?)
        }
        Filter::Element { field, index, filter } => {
            check_field(field, spec)?;
            let inner = compile(filter, spec, FilterPosition { list: Some(field), ..deeper }, count)?;
            let condition = StructureCondition::new(field, StructureTest::Element(*index, inner));
            // The outermost condition includes the inner ones.
            if position.list.is_none() { condition.with_indexed_part() } else { condition.into() }
        }
        Filter::ValueAt(selector, filter) => {
            let selector = selector.compile()?;
            position.list.map_or(Ok(()), |list| structure::check_first_name(list, &selector.path))?;
            let field = selector.path.without_brackets();
            check_field(&field, spec)?;
            let within = FilterPosition { list: Some(&field), is_exact: true, ..deeper };
            let inner = compile(filter, spec, within, count)?;
            let condition = StructureCondition::new(&field, StructureTest::ValueAt(selector, inner));
            if position.list.is_none() { condition.with_indexed_part() } else { condition.into() }
        }
        Filter::HasNull(field) => {
            check_field(field, spec)?;
            StructureCondition::new(field, StructureTest::HasNull).into()
        }
        Filter::ValueCount { field, min, max } => {
            check_field(field, spec)?;
            StructureCondition::new(field, StructureTest::Count(*min..=max.unwrap_or(u64::MAX))).into()
        }
        Filter::HasVector(name) => {
            let (name, _) =
                spec.vector(name).map_err(|error| Violation::new("filter.has_vector", error.description))?;
            CompiledFilter::HasVector(spec.column_name(name).to_owned())
        }
        Filter::Slice(slice) => CompiledFilter::Slice(slice.checked()?),
        Filter::Except(field, values) => except(field, values, spec)?,
        Filter::DatetimeRange(field, bounds) => {
            check_field(field, spec)?;
            let kind = Some(&FieldType::Datetime);
            CompiledFilter::Leaf(field_condition(field, kind, range(field, bounds, kind)?))
        }
        Filter::WithinPolygon(field, rings) => {
            leaf(field, spec, |kind| region(field, "within_polygon", kind, Region::polygon(rings)))?
        }
        Filter::Keys(keys) => {
            check_max("filter.keys", "keys", FILTER_VALUES_MAX, keys.len())?;
            keys.iter().try_for_each(|key| check_key("filter.keys", key))?;
            let mut keys = keys.clone();
            charged_sort::stable(&mut keys, Key::cmp);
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
                count.nodes += parts.len();
                let unit = "conditions (one for each date without a time)";
                check_max(&location, unit, FILTER_NODES_MAX, count.nodes)?;
            }
            compiled
        }
        Filter::Range(field, bounds) => leaf(field, spec, |kind| range(field, bounds, kind))?,
        Filter::Prefix(field, prefix) => leaf(field, spec, |kind| {
            needs_pattern(field, "prefix", kind, spec)?;
            Ok(Predicate::Prefix(lower_if_text(kind, prefix)))
        })?,
        Filter::Glob(field, pattern) | Filter::GlobIgnoringCase(field, pattern) => {
            leaf(field, spec, |kind| {
                let ignores_case = matches!(filter, Filter::GlobIgnoringCase(..));
                let test = if ignores_case { "glob_ignoring_case" } else { "glob" };
                needs_pattern(field, test, kind, spec)?;
                let location = format!("filter.{field}.{test}");
                check_max(&location, "bytes", GLOB_BYTES_MAX, pattern.len())?;
                let glob = Glob::new(&lower_if_text(kind, pattern))
                    .map_err(|error| Violation::new(location, error.to_string()))?;
                Ok(Predicate::Glob(if ignores_case { glob.ignoring_case() } else { glob }))
            })?
        }
        Filter::Regex(field, pattern) => {
            let location = format!("filter.{field}.regex");
            check_max(&location, "bytes", REGEX_SIZE_MAX, pattern.len())?;
            count.regexes += 1;
            check_max("filter", "regular expressions", FILTER_REGEXES_MAX, count.regexes)?;
            let regex = Regex::new(pattern).map_err(|reason| Violation::new(location, reason))?;
            leaf(field, spec, |kind| {
                needs_text(field, "regex", kind).map(|()| Predicate::Regex(regex.clone()))
            })?
        }
        Filter::Words(field, set) => leaf(field, spec, |_| Ok(Predicate::Words(set.clone())))?,
        Filter::Match { field, query, any: true } => {
            any_leaf(field, spec, |kind| match_any(field, query, kind))?
        }
        Filter::Match { field, query, any: false } => match_all(field, query, spec)?,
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

fn compile_all(
    parts: &[Filter],
    spec: &CollectionSpec,
    position: FilterPosition<'_>,
    count: &mut FilterSize,
) -> Result<Vec<CompiledFilter>, Violation> {
    parts.iter().map(|part| compile(part, spec, position, count)).collect()
}

fn region(
    field: &str,
    test: &str,
    kind: Option<&FieldType>,
    region: Result<Region, BadArgument>,
) -> Result<Predicate, Violation> {
    if let Some(kind) = kind.filter(|kind| **kind != FieldType::Geo) {
        let description = format!("{test} needs points, the field is declared as {}", kind.name());
        return Err(Violation::new(format!("filter.{field}.{test}"), description));
    }
    region
        .map(Predicate::Within)
        .map_err(|argument| Violation::new(format!("filter.{field}.{test}.{}", argument.name), argument.why))
}

/// Converts a pattern for a field of type `kind`: the canonical text of UUIDs is in lower case.
fn lower_if_text(kind: Option<&FieldType>, pattern: &str) -> String {
    meter::charge(pattern.len() / 4);
    if kind == Some(&FieldType::Uuid) { pattern.to_ascii_lowercase() } else { pattern.to_owned() }
}

/// Rejects a pattern for a field that contains neither text nor only UUIDs.
fn needs_pattern(
    field: &str,
    test: &str,
    kind: Option<&FieldType>,
    spec: &CollectionSpec,
) -> Result<(), Violation> {
    if kind == Some(&FieldType::Uuid) && !spec.lenient_fields.contains(field) {
        Ok(())
    } else {
        needs_text(field, test, kind)
    }
}

fn needs_text(field: &str, test: &str, kind: Option<&FieldType>) -> Result<(), Violation> {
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
    test: impl Fn(Option<&FieldType>) -> Result<Predicate, Violation>,
) -> Result<CompiledFilter, Violation> {
    any_leaf(field, spec, |kind| Ok(vec![test(kind)?]))
}

/// Compiles a condition that holds if a value of the field passes one of the tests.
fn any_leaf(
    field: &str,
    spec: &CollectionSpec,
    tests: impl Fn(Option<&FieldType>) -> Result<Vec<Predicate>, Violation>,
) -> Result<CompiledFilter, Violation> {
    let (kind, tests) = typed_tests(field, spec, tests)?;
    let mut leaves: Vec<CompiledFilter> =
        tests.into_iter().map(|test| CompiledFilter::Leaf(field_condition(field, kind, test))).collect();
    Ok(if leaves.len() == 1 { leaves.remove(0) } else { CompiledFilter::Any(leaves) })
}

/// Returns the tests for a field, and the type that they use. It is the declared one, unless they do not fit
/// a lenient field.
fn typed_tests<'a>(
    field: &str,
    spec: &'a CollectionSpec,
    tests: impl Fn(Option<&FieldType>) -> Result<Vec<Predicate>, Violation>,
) -> Result<(Option<&'a FieldType>, Vec<Predicate>), Violation> {
    let kind = check_field(field, spec)?;
    match tests(kind) {
        Err(violation) if spec.lenient_fields.contains(field) => {
            let untyped = tests(None)?;
            // Other rules could split a word that is too long for the field, and so match more records.
            let has_words = matches!(untyped.first(), Some(Predicate::Match { .. } | Predicate::Phrase(_)));
            if has_words && analyzer_of(kind).qdrant().is_some() {
                Err(violation)
            } else {
                Ok((None, untyped))
            }
        }
        // Qdrant's rules can drop all words. Such a condition would match no record, and so its negation all
        // of them.
        Ok(tests) if tests.iter().any(lacks_words) => Err(Violation::new(
            format!("filter.{field}"),
            "at least one word is needed that the index of the field does not drop",
        )),
        tests => Ok((kind, tests?)),
    }
}

fn lacks_words(test: &Predicate) -> bool {
    matches!(test, Predicate::Match { words, .. } | Predicate::Phrase(words) if words.is_empty())
}

fn field_condition(field: &str, kind: Option<&FieldType>, test: Predicate) -> FieldCondition {
    meter::charge(100 + 10 * field.len());
    FieldCondition {
        field: field.to_owned(),
        path: field.split('.').map(str::to_owned).collect(),
        kind: kind.cloned(),
        test,
    }
}

/// Checks the path of a condition, and returns the declared type of its field.
fn check_field<'a>(field: &str, spec: &'a CollectionSpec) -> Result<Option<&'a FieldType>, Violation> {
    check_path("filter", field)?;
    let kind = spec.fields.get(field);
    if spec.strict
        && kind.is_none()
        && !spec.fields.keys().any(|path| path.strip_prefix(field).is_some_and(|rest| rest.starts_with('.')))
    {
        let declared = similar_names::list(field, spec.fields.keys().map(String::as_str));
        return Err(Violation::new(
            format!("filter.{field}"),
            format!("collection `{}` is strict and declares only {declared}", spec.name),
        ));
    }
    Ok(kind)
}

#[cfg(test)]
mod tests;
