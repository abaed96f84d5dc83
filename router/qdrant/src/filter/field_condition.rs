//! Tests of the values of a field.

use std::fmt;

use flotilla_proto::convert::value_to_wire;
use flotilla_proto::filter::Scalar;
use flotilla_proto::fulltext;
use flotilla_proto::limits::FILTER_VALUES_MAX;
use flotilla_proto::record::Value;
use flotilla_proto::schema::{CollectionSpec, FieldType, datetime_text_micros, uuid_of, uuid_text};
use flotilla_proto::v1;
use flotilla_proto::v1::filter::Kind;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use super::{OneOrMany, any, filter, has_several, lacking, not};
use crate::failure::Failure;
use crate::json_path::JsonPath;

/// Maximum number of values in `except`. Each becomes a condition.
const EXCEPT_VALUES_MAX: usize = 512;

/// The tests of a field. One of them holds.
#[derive(Debug, Default)]
pub(super) struct FieldTests {
    pub(super) r#match: Option<Match>,
    pub(super) range: Option<Range>,
    pub(super) geo_bounding_box: Option<GeoBox>,
    pub(super) geo_radius: Option<GeoRadius>,
    pub(super) values_count: Option<ValuesCount>,
    pub(super) is_empty: Option<Flag>,
    pub(super) is_null: Option<Flag>,
}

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

/// Bounds for the number of values.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ValuesCount {
    gt: Option<usize>,
    gte: Option<usize>,
    lt: Option<usize>,
    lte: Option<usize>,
}

/// `{"key": "a", "is_empty": true}` or `{"is_empty": {"key": "a"}}`.
#[derive(Debug)]
pub(super) enum Flag {
    Is(bool),
    Of(JsonPath),
}

/// A field with its declared type.
struct TestedField {
    path: String,
    kind: Option<FieldType>,
}

impl FieldTests {
    pub(super) fn is_empty(&self) -> bool {
        let FieldTests { r#match, range, geo_bounding_box, geo_radius, values_count, is_empty, is_null } =
            self;
        r#match.is_none()
            && range.is_none()
            && geo_bounding_box.is_none()
            && geo_radius.is_none()
            && values_count.is_none()
            && is_empty.is_none()
            && is_null.is_none()
    }

    /// Converts the tests of the field `key`.
    pub(super) fn convert(self, key: Option<JsonPath>, spec: &CollectionSpec) -> Result<v1::Filter, Failure> {
        if self.is_null.is_some() {
            return Err(Failure::bad_input(
                "Flotilla does not support the condition `is_null` yet; use `is_empty`, which also matches missing values".to_owned(),
            ));
        }
        if self.is_empty() {
            return Err(Failure::invalid("filter", "At least one field condition must be specified"));
        }
        let (key, is_empty) = match self.is_empty {
            Some(Flag::Of(key)) => (Some(key), Some(true)),
            Some(Flag::Is(is_empty)) => (key, Some(is_empty)),
            None => (key, None),
        };
        let key = key.ok_or_else(|| Failure::invalid("filter", "a condition lacks the member `key`"))?;
        let path = key.dotted().ok_or_else(|| lacking(&format!("on one element of a list (`{key}`)")))?;
        let field = TestedField { kind: spec.fields.get(&path).copied(), path };
        let mut tests = Vec::new();
        if let Some(test) = self.r#match {
            tests.push(test.convert(&field)?);
        }
        if let Some(range) = self.range {
            tests.push(range.convert(&field)?);
        }
        if let Some(GeoRadius { center: GeoPoint { lat, lon }, radius: radius_m }) = self.geo_radius {
            let within = v1::filter::Within { field: field.path.clone(), lat, lon, radius_m };
            tests.push(field.test_points(Kind::Within(within)));
        }
        if let Some(GeoBox { top_left, bottom_right }) = self.geo_bounding_box {
            let within = v1::filter::WithinBox {
                field: field.path.clone(),
                top: top_left.lat,
                left: top_left.lon,
                bottom: bottom_right.lat,
                right: bottom_right.lon,
            };
            tests.push(field.test_points(Kind::WithinBox(within)));
        }
        if let Some(count) = self.values_count {
            tests.push(count.convert(&field)?);
        }
        if let Some(is_empty) = is_empty {
            tests.push(if is_empty { not(field.exists()) } else { field.exists() });
        }
        Ok(any(tests))
    }
}

impl TestedField {
    fn exists(&self) -> v1::Filter {
        filter(Kind::Exists(v1::filter::Exists { field: self.path.clone() }))
    }

    fn test_points(&self, test: Kind) -> v1::Filter {
        if matches!(self.kind, None | Some(FieldType::Geo)) { filter(test) } else { never() }
    }

    fn test_texts(&self, test: Kind) -> v1::Filter {
        let has_texts = self.kind.is_none_or(|kind| kind == FieldType::Keyword || kind.is_text());
        if has_texts { filter(test) } else { never() }
    }

    fn has_numbers(&self) -> bool {
        matches!(self.kind, None | Some(FieldType::Integer | FieldType::Float))
    }

    /// Whether the field can contain this value.
    fn fits(&self, Literal(value): &Literal) -> bool {
        match (self.kind, value) {
            (None, _) => true,
            (Some(FieldType::Integer | FieldType::Float), value) => value.integer().is_some(),
            (Some(FieldType::Bool), value) => matches!(value, Value::Bool(_)),
            (Some(FieldType::Geo), _) => false,
            (kind, Value::Text(_)) => Scalar::covered_by(value, kind).is_some(),
            _ => false,
        }
    }

    fn range(&self, from: Option<Bounded>, to: Option<Bounded>) -> v1::Filter {
        let wire = |value: &Value| Some(value_to_wire(value));
        let mut range = v1::filter::Range { field: self.path.clone(), ..Default::default() };
        match from {
            Some((value, true)) => range.gte = wire(&value),
            Some((value, false)) => range.gt = wire(&value),
            None => {}
        }
        match to {
            Some((value, true)) => range.lte = wire(&value),
            Some((value, false)) => range.lt = wire(&value),
            None => {}
        }
        filter(Kind::Range(range))
    }

    /// Any number.
    fn number(&self) -> v1::Filter {
        self.range(None, Some((Value::Float(f64::MAX), true)))
    }

    fn one_of(&self, values: &[Literal]) -> v1::Filter {
        let fitting: Vec<v1::Value> = values
            .iter()
            .filter(|value| self.fits(value))
            .map(|Literal(value)| value_to_wire(value))
            .collect();
        let test = |values: &[v1::Value]| {
            filter(Kind::In(v1::filter::In { field: self.path.clone(), values: values.to_vec() }))
        };
        any(fitting.chunks(FILTER_VALUES_MAX).map(test).collect())
    }

    /// The field has a value other than these. The ranges between them contain the others.
    fn except(&self, values: &[Literal]) -> Result<v1::Filter, Failure> {
        let mut excluded: Vec<Value> =
            values.iter().filter(|value| self.fits(value)).map(|Literal(value)| value.clone()).collect();
        if excluded.is_empty() {
            return Ok(self.exists());
        }
        if excluded.len() > EXCEPT_VALUES_MAX {
            return Err(lacking(&format!("`except` with more than {EXCEPT_VALUES_MAX} values")));
        }
        if self.kind == Some(FieldType::Datetime) {
            return Ok(super::all(vec![self.exists(), not(self.one_of(values))]));
        }
        if self.kind == Some(FieldType::Uuid) {
            excluded = excluded.iter().filter_map(uuid_of).map(|id| Value::Text(uuid_text(id))).collect();
        }
        let has_texts = excluded.iter().any(|value| matches!(value, Value::Text(_)));
        excluded.sort_by(|a, b| match (a, b) {
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (a, b) => a.integer().cmp(&b.integer()),
        });
        excluded.dedup();
        let bound = |value: &Value| Some((value.clone(), false));
        let mut others = vec![self.range(None, excluded.first().and_then(bound))];
        others.extend(excluded.windows(2).map(|pair| self.range(bound(&pair[0]), bound(&pair[1]))));
        others.push(self.range(excluded.last().and_then(bound), None));
        if self.kind.is_none() {
            let any_text = || self.range(Some((Value::Text(String::new()), true)), None);
            others.push(if has_texts { self.number() } else { any_text() });
            others.push(self.one_of(&[Literal(true.into()), Literal(false.into())]));
        }
        Ok(any(others))
    }
}

/// A bound of a range, and whether the range includes it.
type Bounded = (Value, bool);

fn never() -> v1::Filter {
    any(Vec::new())
}

impl Match {
    fn convert(self, field: &TestedField) -> Result<v1::Filter, Failure> {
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
        let path = || field.path.clone();
        let words = |query: String, any: bool| {
            if fulltext::words(&query).next().is_none() {
                return never();
            }
            field.test_texts(Kind::Match(v1::filter::Match { field: path(), query, any }))
        };
        Ok(match self {
            Match { value: Some(value), .. } => field.one_of(&[value]),
            Match { any: Some(values), .. } => field.one_of(&values.0),
            Match { except: Some(values), .. } => field.except(&values.0)?,
            Match { text: Some(query), .. } => words(query, false),
            Match { text_any: Some(query), .. } => words(query, true),
            Match { phrase: Some(query), .. } if fulltext::words(&query).next().is_none() => never(),
            Match { phrase: Some(query), .. } => {
                field.test_texts(Kind::Phrase(v1::filter::Phrase { field: path(), query }))
            }
            Match { prefix: Some(prefix), .. } => {
                field.test_texts(Kind::Prefix(v1::filter::Prefix { field: path(), prefix }))
            }
            Match { substring: Some(part), .. } => {
                let mut pattern = "*".to_owned();
                for c in part.chars() {
                    if matches!(c, '*' | '?' | '\\') {
                        pattern.push('\\');
                    }
                    pattern.push(c);
                }
                field.test_texts(Kind::Glob(v1::filter::Glob { field: path(), pattern: pattern + "*" }))
            }
            Match { .. } => return Err(Failure::invalid("filter", "`match` has no value")),
        })
    }
}

impl Range {
    fn convert(self, field: &TestedField) -> Result<v1::Filter, Failure> {
        let Range { gt, gte, lt, lte } = self;
        if gt.is_some() && gte.is_some() || lt.is_some() && lte.is_some() {
            return Err(lacking("`range` with two lower or two upper bounds"));
        }
        let bounded = |open: Option<Bound>, closed: Option<Bound>| {
            open.map(|bound| (bound.0, false)).or(closed.map(|bound| (bound.0, true)))
        };
        let (from, to) = (bounded(gt, gte), bounded(lt, lte));
        let is_text = |bound: &Option<Bounded>| matches!(bound, Some((Value::Text(_), _)));
        match (is_text(&from) || is_text(&to), field.kind) {
            (false, _) if !field.has_numbers() => Ok(never()),
            (false, _) if from.is_none() && to.is_none() => Ok(field.number()),
            (false, _) | (true, Some(FieldType::Datetime)) => Ok(field.range(from, to)),
            (true, None) => Err(Failure::bad_input(format!(
                "a range of datetimes needs a payload index with the type `datetime` for `{}`",
                field.path
            ))),
            (true, Some(_)) => Ok(never()),
        }
    }
}

impl ValuesCount {
    /// Flotilla only distinguishes fields with and without values.
    fn convert(self, field: &TestedField) -> Result<v1::Filter, Failure> {
        let min = self.gte.unwrap_or(0).max(self.gt.map_or(0, |gt| gt.saturating_add(1)));
        let max = self.lte.unwrap_or(usize::MAX).min(self.lt.map_or(usize::MAX, |lt| lt.saturating_sub(1)));
        match (min, max) {
            _ if min > max || self.lt == Some(0) => Ok(never()),
            (0, usize::MAX) => Ok(super::all(Vec::new())),
            (1, usize::MAX) => Ok(field.exists()),
            (0, 0) => Ok(not(field.exists())),
            _ => Err(lacking("`values_count`, except to find fields with or without values")),
        }
    }
}

impl<'de> Deserialize<'de> for Literal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Literal, D::Error> {
        match read_scalar(deserializer, true)? {
            Value::Float(_) => {
                Err(D::Error::custom("`match` needs a text, an integer or a boolean, not a float"))
            }
            value => Ok(Literal(value)),
        }
    }
}

impl<'de> Deserialize<'de> for Bound {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Bound, D::Error> {
        match read_scalar(deserializer, false)? {
            Value::Text(text) if datetime_text_micros(&text).is_none() => {
                Err(D::Error::custom(format!("{text:?} is not a datetime")))
            }
            // In Qdrant, a date means its first moment. In Flotilla, it means the whole day.
            Value::Text(date) if date.len() == "2026-01-31".len() && date.as_bytes()[4] == b'-' => {
                Ok(Bound(Value::Text(date + "T00:00:00Z")))
            }
            value => Ok(Bound(value)),
        }
    }
}

/// Reads a single value.
fn read_scalar<'de, D: Deserializer<'de>>(deserializer: D, has_booleans: bool) -> Result<Value, D::Error> {
    struct ScalarVisitor(bool);
    impl Visitor<'_> for ScalarVisitor {
        type Value = Value;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(if self.0 { "a text, an integer or a boolean" } else { "a number or a datetime" })
        }

        fn visit_bool<E: Error>(self, boolean: bool) -> Result<Value, E> {
            match self.0 {
                true => Ok(Value::Bool(boolean)),
                false => Err(E::invalid_type(Unexpected::Bool(boolean), &self)),
            }
        }

        fn visit_i64<E: Error>(self, integer: i64) -> Result<Value, E> {
            Ok(Value::Int(integer))
        }

        fn visit_u64<E: Error>(self, integer: u64) -> Result<Value, E> {
            Ok(Value::unsigned(integer))
        }

        fn visit_f64<E: Error>(self, float: f64) -> Result<Value, E> {
            Ok(Value::Float(float))
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
            Ok(Value::Text(text.to_owned()))
        }
    }
    deserializer.deserialize_any(ScalarVisitor(has_booleans))
}

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Flag, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct KeyOnly {
            key: JsonPath,
        }
        struct FlagVisitor;
        impl<'de> Visitor<'de> for FlagVisitor {
            type Value = Flag;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a boolean or an object with the member `key`")
            }

            fn visit_bool<E: Error>(self, is: bool) -> Result<Flag, E> {
                Ok(Flag::Is(is))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Flag, A::Error> {
                let KeyOnly { key } = KeyOnly::deserialize(MapAccessDeserializer::new(map))?;
                Ok(Flag::Of(key))
            }
        }
        deserializer.deserialize_any(FlagVisitor)
    }
}
