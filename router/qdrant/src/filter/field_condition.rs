//! Tests of the values of a field.

pub(super) mod index_need;
mod operands;

use std::cmp::Ordering;

use flotilla_meter as meter;
use flotilla_model::aggregate::time_value;
use flotilla_model::filter::{Bounds, Filter, Scalar, ValueType};
use flotilla_model::fulltext::{MatchMode, query_words};
use flotilla_model::geo::{Point, Ring};
use flotilla_model::limits::FILTER_VALUES_MAX;
use flotilla_model::record::Value;
use flotilla_model::schema::{FieldType, datetime_text_micros};
use serde::Deserialize;

use super::exact_path::ExactPath;
use super::{Condition, ConditionScope, OneOrMany, all, any, has_several, not};
use crate::failure::Failure;
use crate::json_path::JsonPath;
use crate::metered::MeteredBox;

/// The types that `match` compares. A float never equals an integer.
const LITERAL_TYPES: &[ValueType] = &[ValueType::Bool, ValueType::Integer, ValueType::Text];

/// A test of text or of equality. One member is present.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Match {
    value: Option<Literal>,
    any: Option<OneOrMany<Literal>>,
    except: Option<OneOrMany<Literal>>,
    text: Option<String>,
    text_any: Option<String>,
    phrase: Option<String>,
    prefix: Option<String>,
    substring: Option<String>,
}

/// A text, an integer or a boolean.
#[derive(Clone, Debug, PartialEq)]
struct Literal(Value);

/// Bounds for numbers or datetimes. Without a bound, each number lies in the range, as in Qdrant.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Range {
    gt: Option<Bound>,
    gte: Option<Bound>,
    lt: Option<Bound>,
    lte: Option<Bound>,
}

/// A number or a datetime.
#[derive(Clone, Debug, PartialEq)]
struct Bound(Value);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct GeoPoint {
    lon: f64,
    lat: f64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GeoBox {
    top_left: GeoPoint,
    bottom_right: GeoPoint,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GeoRadius {
    center: GeoPoint,
    /// In metres.
    radius: f64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GeoPolygon {
    exterior: GeoLine,
    interiors: Option<OneOrMany<GeoLine>>,
}

/// A closed line.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct GeoLine {
    points: OneOrMany<GeoPoint>,
}

/// Bounds for the number of values.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ValuesCount {
    gt: Option<u64>,
    gte: Option<u64>,
    lt: Option<u64>,
    lte: Option<u64>,
}

/// `{"key": "a", "is_empty": true}` or `{"is_empty": {"key": "a"}}`.
#[derive(Debug)]
pub(super) enum Flag {
    Is(bool),
    Of(JsonPath),
}

/// A field in a condition.
struct TestedField<'a> {
    path: String,
    exact_path: ExactPath,
    /// Whether a payload index evaluates the tests of single values.
    is_indexed: bool,
    /// Whether the field has a text index. The words of `text` may then be in different texts of a list, also
    /// within `nested`.
    has_text_index: bool,
    /// The type of all values. `None` for undeclared and lenient fields.
    kind: Option<&'a FieldType>,
}

impl Condition {
    pub(super) fn has_value_tests(&self) -> bool {
        self.r#match.is_some() || self.range.is_some() || self.has_geo_tests() || self.values_count.is_some()
    }

    fn has_geo_tests(&self) -> bool {
        self.geo_bounding_box.is_some() || self.geo_radius.is_some() || self.geo_polygon.is_some()
    }

    pub(super) fn has_tests(&self) -> bool {
        self.has_value_tests() || self.is_empty.is_some() || self.is_null.is_some()
    }

    /// Converts the tests of a field. One of them holds.
    pub(super) fn convert_tests(self, scope: ConditionScope<'_>) -> Result<Filter, Failure> {
        if !self.has_tests() {
            return Err(Failure::invalid("filter", "At least one field condition must be specified"));
        }
        let mut key = self.key;
        for flag in [&self.is_empty, &self.is_null] {
            if let Some(Flag::Of(path)) = flag {
                key = Some(path.clone());
            }
        }
        let key = key.ok_or_else(|| Failure::invalid("filter", "a condition lacks the member `key`"))?;
        let exact_path = ExactPath::new(scope.list, &key)?;
        let path = exact_path.dotted.clone();
        let is_indexed = scope.is_indexed(&key, &path);
        let kind = scope.spec.fields.get(&path).filter(|_| !scope.spec.lenient_fields.contains(&path));
        // A text index with `nested` applies `match` and `is_empty` to each element, unless the filter
        // selects elements.
        let declared = scope.spec.fields.get(&path).filter(|_| is_indexed);
        let nested_list = declared.and_then(|declared| declared.analyzer().qdrant()?.nested.clone());
        let has_text_index = scope.spec.fields.get(&path).is_some_and(FieldType::is_text);
        let field = TestedField { path, exact_path, is_indexed, has_text_index, kind };
        let mut tests = Vec::new();
        if let Some(test) = self.r#match.map(MeteredBox::into_inner) {
            // The router rejects a negated text without terms, because it would select all points.
            let is_void = !scope.is_negated && test.lacks_terms(scope.spec.fields.get(&field.path));
            let test = test.convert(&field)?;
            tests.push(if is_void { never() } else { test });
        }
        tests.extend(self.is_empty.map(|flag| field.test_emptiness(&flag)));
        if let Some(list) = nested_list.filter(|_| !tests.is_empty()) {
            tests = vec![Filter::Element { field: list, index: None, filter: Box::new(any(tests)) }];
        }
        if let Some(range) = self.range.map(MeteredBox::into_inner) {
            tests.push(
                range.convert(&field, scope.spec.fields.get(&field.path) == Some(&FieldType::Datetime)),
            );
        }
        if let Some(GeoRadius { center: GeoPoint { lat, lon }, radius: radius_m }) =
            self.geo_radius.map(MeteredBox::into_inner)
        {
            let within = Filter::Within { field: field.path.clone(), lat, lon, radius_m };
            // The border is outside in Qdrant.
            tests.push(if radius_m == 0.0 { never() } else { field.test_points(within) });
        }
        if let Some(area) = self.geo_bounding_box.map(MeteredBox::into_inner) {
            tests.push(area.convert(&field)?);
        }
        if let Some(GeoPolygon { exterior, interiors }) = self.geo_polygon.map(MeteredBox::into_inner) {
            let lines = [exterior].into_iter().chain(interiors.into_iter().flat_map(|lines| lines.0));
            let rings = lines.map(GeoLine::convert).collect::<Result<_, _>>()?;
            tests.push(field.test_points(Filter::WithinPolygon(field.path.clone(), rings)));
        }
        if let Some((min, max)) = self.values_count.and_then(|count| count.into_inner().range()) {
            tests.push(field.has_count(min, max));
        }
        tests.extend(self.is_null.map(|flag| field.test_null(&flag)));
        Ok(any(tests))
    }
}

impl GeoBox {
    /// Moves each border inwards to the next float, because the borders are outside in Qdrant and inside in
    /// Flotilla.
    fn convert(self, field: &TestedField<'_>) -> Result<Filter, Failure> {
        let GeoBox { top_left, bottom_right } = self;
        for corner in [&top_left, &bottom_right] {
            Point::new(corner.lat, corner.lon)
                .map_err(|reason| Failure::malformed(format!("geo_bounding_box: {reason}")))?;
        }
        let top = top_left.lat.next_down();
        let bottom = bottom_right.lat.next_up();
        let left = top_left.lon.next_up();
        let right = bottom_right.lon.next_down();
        let crosses_antimeridian = top_left.lon > bottom_right.lon;
        let has_width = if crosses_antimeridian { left <= 180.0 || right >= -180.0 } else { left <= right };
        if top < bottom || !has_width {
            return Ok(never());
        }
        let within = Filter::WithinBox {
            field: field.path.clone(),
            top,
            left: left.min(180.0),
            bottom,
            right: right.max(-180.0),
        };
        Ok(field.test_points(within))
    }
}

impl GeoLine {
    fn convert(self) -> Result<Ring, Failure> {
        let corners: Ring = self.points.0.iter().map(|point| [point.lat, point.lon]).collect();
        if corners.len() < 4 || corners.first() != corners.last() {
            return Err(Failure::invalid(
                "geo_polygon",
                "a line needs at least 4 points, and the last one must equal the first one",
            ));
        }
        Ok(corners)
    }
}

impl TestedField<'_> {
    fn exists(&self) -> Filter {
        Filter::Exists(self.path.clone())
    }

    /// Applies a test to the single values with one of the types.
    fn test_items(&self, types: &[ValueType], test: Filter) -> Filter {
        if self.is_indexed { test } else { self.exact_path.any_item(types, test) }
    }

    /// The path leads to no value, not even to null.
    fn is_missing(&self) -> Filter {
        not(self.exact_path.any_value(all(Vec::new())))
    }

    /// One value at the path has this number of elements. A missing field has 0.
    fn has_count(&self, min: u64, max: Option<u64>) -> Filter {
        let count = Filter::ValueCount { field: self.path.clone(), min, max };
        if self.exact_path.is_name {
            return count;
        }
        let has_count = self.exact_path.any_value(count);
        if min == 0 { any(vec![has_count, self.is_missing()]) } else { has_count }
    }

    /// Beside a `key`, one value at the path must be empty. In the other form, all must be.
    fn test_emptiness(&self, flag: &Flag) -> Filter {
        // A list of nulls is not empty, but indexes do not contain it.
        let is_filled = if self.is_indexed { self.exists() } else { self.has_count(1, None) };
        match flag {
            Flag::Is(false) => is_filled,
            Flag::Is(true) if !self.is_indexed => self.has_count(0, Some(0)),
            Flag::Is(true) | Flag::Of(_) => not(is_filled),
        }
    }

    fn test_null(&self, flag: &Flag) -> Filter {
        let has_null = Filter::HasNull(self.path.clone());
        match flag {
            Flag::Is(false) => any(vec![self.exact_path.any_value(not(has_null)), self.is_missing()]),
            Flag::Is(true) | Flag::Of(_) if self.exact_path.is_name => has_null,
            Flag::Is(true) | Flag::Of(_) => self.exact_path.any_value(has_null),
        }
    }

    fn test_points(&self, test: Filter) -> Filter {
        let has_points = matches!(self.kind, None | Some(FieldType::Geo));
        if has_points { self.test_items(&[ValueType::Map], test) } else { never() }
    }

    fn test_texts(&self, test: Filter) -> Filter {
        let has_texts = self.kind.is_none_or(|kind| *kind == FieldType::Keyword || kind.is_text());
        match test {
            _ if !has_texts => never(),
            Filter::Match { .. } if self.has_text_index && !self.is_indexed => {
                self.exact_path.any_value(test)
            }
            _ => self.test_items(&[ValueType::Text], test),
        }
    }

    fn has_numbers(&self) -> bool {
        matches!(self.kind, None | Some(FieldType::Integer | FieldType::Float))
    }

    /// Whether the field can contain this value.
    fn fits(&self, Literal(value): &Literal) -> bool {
        meter::charge(50);
        match (self.kind, value) {
            (None, _) => true,
            (Some(FieldType::Integer | FieldType::Float), value) => value.integer().is_some(),
            (Some(FieldType::Bool), value) => matches!(value, Value::Bool(_)),
            (Some(FieldType::Geo), _) => false,
            (kind, Value::Text(_)) => Scalar::covered_by(value, kind).is_some(),
            _ => false,
        }
    }

    /// Returns the values that the field can contain.
    fn fitting(&self, values: &[Literal]) -> Vec<Value> {
        values.iter().filter(|value| self.fits(value)).map(|Literal(value)| value.clone()).collect()
    }

    fn one_of(&self, values: &[Literal]) -> Filter {
        let values = self.fitting(values);
        let lists = values.chunks(FILTER_VALUES_MAX).map(<[_]>::to_vec);
        any(lists
            .map(|values| Filter::In(self.path.clone(), values))
            .map(|test| self.test_items(LITERAL_TYPES, test))
            .collect())
    }

    /// The field has a value other than these.
    fn except(&self, values: &[Literal]) -> Filter {
        let test = match self.fitting(values) {
            values if values.is_empty() => self.exists(),
            values => Filter::Except(self.path.clone(), values),
        };
        if self.is_indexed {
            return test;
        }
        let other_types = [ValueType::Float, ValueType::List, ValueType::Map];
        any(vec![self.test_items(LITERAL_TYPES, test), self.test_items(&other_types, all(Vec::new()))])
    }
}

fn never() -> Filter {
    any(Vec::new())
}

impl Match {
    /// Whether the text index of the field drops all words of the condition.
    fn lacks_terms(&self, index: Option<&FieldType>) -> bool {
        let Some(FieldType::Text(analyzer)) = index else { return false };
        let mut queries = [&self.text, &self.text_any, &self.phrase].into_iter().flatten();
        let mode = if self.phrase.is_some() { MatchMode::Phrase } else { MatchMode::Any };
        queries.any(|query| query_words("", query, analyzer, mode, true).is_ok_and(|words| words.is_empty()))
    }

    fn convert(self, field: &TestedField<'_>) -> Result<Filter, Failure> {
        let is_present = [
            self.value.is_some(),
            self.any.is_some(),
            self.except.is_some(),
            self.text.is_some(),
            self.text_any.is_some(),
            self.phrase.is_some(),
            self.prefix.is_some(),
            self.substring.is_some(),
        ];
        if has_several(&is_present) {
            return Err(Failure::bad_input("`match` has one member: use one condition for each test"));
        }
        let path = field.path.clone();
        Ok(match self {
            Match { value: Some(value), .. } => field.one_of(&[value]),
            Match { any: Some(values), .. } => field.one_of(&values.0),
            Match { except: Some(values), .. } => field.except(&values.0),
            Match { text: Some(query), .. } => {
                field.test_texts(Filter::Match { field: path, query, any: false })
            }
            Match { text_any: Some(query), .. } => {
                field.test_texts(Filter::Match { field: path, query, any: true })
            }
            Match { phrase: Some(query), .. } => field.test_texts(Filter::Phrase(path, query)),
            Match { prefix: Some(prefix), .. } => field.test_texts(Filter::Prefix(path, prefix)),
            Match { substring: Some(part), .. } => {
                let mut pattern = "*".to_owned();
                for c in part.chars() {
                    if matches!(c, '*' | '?' | '\\') {
                        pattern.push('\\');
                    }
                    pattern.push(c);
                }
                field.test_texts(Filter::Glob(path, pattern + "*"))
            }
            Match { .. } => return Err(Failure::invalid("filter", "`match` has no value")),
        })
    }
}

impl Range {
    /// `has_datetimes`: whether the field has an index of datetimes.
    fn convert(self, field: &TestedField<'_>, has_datetimes: bool) -> Filter {
        let [gt, gte, lt, lte] = [self.gt, self.gte, self.lt, self.lte]
            .map(|bound| if has_datetimes { bound.map(Bound::with_microseconds) } else { bound });
        let [gt, gte] = stricter(gt, gte, Ordering::Greater);
        let [lt, lte] = stricter(lt, lte, Ordering::Less);
        let bounds = Bounds { gt, gte, lt, lte };
        let path = field.path.clone();
        let has_text = bounds.set().any(|(_, bound)| matches!(bound, Value::Text(_)));
        if has_text && !has_datetimes {
            // Flotilla also reads integers as datetimes, and no index evaluates this test.
            return field.exact_path.any_item(&[ValueType::Text], Filter::DatetimeRange(path, bounds));
        }
        let test = if has_text {
            Filter::DatetimeRange(path, bounds)
        } else if !field.has_numbers() {
            return never();
        } else if bounds == Bounds::default() {
            Filter::Range(path, Bounds { lte: Some(Value::Float(f64::MAX)), ..bounds })
        } else {
            Filter::Range(path, bounds)
        };
        field.test_items(&[ValueType::Integer, ValueType::Float, ValueType::Text], test)
    }
}

/// Keeps only the stricter one of an exclusive and an inclusive bound. `inwards` is the order of a stricter
/// bound to the other one.
fn stricter(exclusive: Option<Bound>, inclusive: Option<Bound>, inwards: Ordering) -> [Option<Value>; 2] {
    match (exclusive, inclusive) {
        (Some(exclusive), Some(inclusive))
            if inclusive.position().total_cmp(&exclusive.position()) == inwards =>
        {
            [None, Some(inclusive.0)]
        }
        (Some(exclusive), _) => [Some(exclusive.0), None],
        (None, inclusive) => [None, inclusive.map(|bound| bound.0)],
    }
}

impl Bound {
    /// Reads a number that is too large for milliseconds as microseconds, which is the unit of `order_value`.
    fn with_microseconds(self) -> Bound {
        /// The end of the year 9999.
        const MILLISECONDS_MAX: i64 = 253_402_300_799_999;
        let number = match self.0 {
            Value::Int(number) => number,
            Value::Float(number) => number as i64,
            _ => 0,
        };
        if number > MILLISECONDS_MAX { Bound(time_value(number)) } else { self }
    }

    /// Returns the number, or the microseconds since 1970.
    fn position(&self) -> f64 {
        match &self.0 {
            Value::Float(number) => *number,
            Value::Text(datetime) => datetime_text_micros(datetime).unwrap_or(0) as f64,
            other => other.integer().unwrap_or(0) as f64,
        }
    }
}

impl ValuesCount {
    /// Returns the minimum and the maximum. Returns `None` if no number lies between the bounds.
    fn range(self) -> Option<(u64, Option<u64>)> {
        let min = self.gte.unwrap_or(0).max(self.gt.map_or(0, |gt| gt.saturating_add(1)));
        let max = self.lte.into_iter().chain(self.lt.map(|lt| lt.saturating_sub(1))).min();
        (self.lt != Some(0) && max.is_none_or(|max| min <= max)).then_some((min, max))
    }
}
