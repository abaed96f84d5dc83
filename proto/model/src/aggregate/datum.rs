//! Payload values in the form that aggregations use, and the names of groups.

use std::cmp::Ordering;

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::distinct::hash;
use crate::limits::GROUP_BYTES_MAX;
use crate::record::Value;
use crate::scalar::{Scalar, to_integer_exact};
use crate::schema::{FieldType, datetime_micros, uuid_of, uuid_text};

/// A value of a field. Equal values give equal data, whether they come from a payload or from a column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Datum<'a> {
    /// A boolean.
    Truth(bool),
    /// An integer.
    Whole(i128),
    /// A finite float, never -0. In a float field, also each integer that a float represents exactly.
    Float(f64),
    /// A datetime in microseconds since 1970. Only in datetime fields.
    Time(i64),
    /// A text in a field without datetime or UUID type.
    Text(&'a str),
    /// A UUID, which counts as its canonical text. Only in UUID fields.
    Uuid(Uuid),
    /// A map. It only counts as existing.
    Map,
}

impl<'a> Datum<'a> {
    /// Converts a value of a field declared as `kind`. Returns `None` for values that are invalid in a
    /// datetime or UUID field, and for all values of a geo field.
    pub fn of(value: &'a Value, kind: Option<&FieldType>) -> Option<Datum<'a>> {
        match kind {
            Some(FieldType::Datetime) => return datetime_micros(value).map(Datum::Time),
            Some(FieldType::Uuid) => return uuid_of(value).map(Datum::Uuid),
            Some(FieldType::Geo) => return None,
            _ => {}
        }
        Some(match value {
            Value::Bool(boolean) => Datum::Truth(*boolean),
            Value::Int(int) => Datum::integer(i128::from(*int), kind),
            Value::Unsigned(int) => Datum::integer(i128::from(*int), kind),
            Value::Float(float) => Datum::Float(*float + 0.0),
            Value::Text(text) => Datum::Text(text),
            Value::Map(_) => Datum::Map,
            Value::Null | Value::List(_) => return None,
        })
    }

    fn integer(int: i128, kind: Option<&FieldType>) -> Datum<'a> {
        let float = int as f64;
        let is_float = kind == Some(&FieldType::Float) && float as i128 == int;
        if is_float { Datum::Float(float) } else { Datum::Whole(int) }
    }

    /// Returns the value of a number, and `None` for other types.
    pub fn number(self) -> Option<f64> {
        match self {
            Datum::Whole(int) => Some(int as f64),
            Datum::Float(float) => Some(float),
            Datum::Truth(_) | Datum::Time(_) | Datum::Text(_) | Datum::Uuid(_) | Datum::Map => None,
        }
    }

    /// Returns a hash for counting distinct values. Equal integers and floats have equal hashes.
    pub fn hash(self) -> Option<u64> {
        match self.canonical() {
            Datum::Truth(boolean) => Some(hash(0, &[u8::from(boolean)])),
            Datum::Whole(int) => Some(hash(1, &int.to_le_bytes())),
            Datum::Float(float) => Some(hash(2, &float.to_le_bytes())),
            Datum::Time(micros) => Some(hash(3, &micros.to_le_bytes())),
            Datum::Text(text) => {
                meter::charge(text.len() / 8);
                Some(hash(4, text.as_bytes()))
            }
            Datum::Uuid(id) => Some(hash(4, uuid_text(id).as_bytes())),
            Datum::Map => None,
        }
    }

    /// Converts a float with an integral value to an integer.
    fn canonical(self) -> Datum<'a> {
        match self {
            Datum::Float(float) => to_integer_exact(float).map_or(self, Datum::Whole),
            other => other,
        }
    }
}

/// The name of a group. Its order is the order of results sorted by value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GroupName {
    /// A boolean.
    Truth(bool),
    /// An integer, or the number of a histogram interval.
    Whole(i128),
    /// A float without an equal 64-bit integer.
    Float(f64),
    /// A text, or its leading characters if the request limits their number.
    Text(String),
    /// A datetime in microseconds since 1970.
    Time(i64),
    /// The index of a range.
    Index(i64),
}

impl GroupName {
    /// Returns the group of a value, or `None` for maps and text that is too long. If `prefix` is not 0, only
    /// this many leading characters of a text count.
    pub fn of(datum: Datum<'_>, prefix: usize) -> Option<GroupName> {
        Some(match datum.canonical() {
            Datum::Truth(boolean) => GroupName::Truth(boolean),
            Datum::Whole(int) => GroupName::Whole(int),
            Datum::Float(float) => GroupName::Float(float),
            Datum::Time(micros) => GroupName::Time(micros),
            Datum::Text(text) => {
                let text = truncate_chars(text, prefix);
                (text.len() <= GROUP_BYTES_MAX).then(|| GroupName::Text(text.to_owned()))?
            }
            Datum::Uuid(id) => return GroupName::of(Datum::Text(&uuid_text(id)), prefix),
            Datum::Map => return None,
        })
    }

    /// Returns the name as an API value, for a field declared as `kind`.
    pub fn value(&self, kind: Option<&FieldType>) -> Value {
        match self {
            GroupName::Truth(boolean) => Value::Bool(*boolean),
            GroupName::Whole(int) => match Datum::integer(*int, kind) {
                Datum::Float(float) => Value::Float(float),
                // Only the start of a histogram interval can be out of the range of payload integers.
                _ => Value::from_integer(*int).unwrap_or(Value::Float(*int as f64)),
            },
            GroupName::Index(int) => Value::Int(*int),
            GroupName::Float(float) => Value::Float(*float),
            GroupName::Text(text) => Value::Text(text.clone()),
            GroupName::Time(micros) => time_value(*micros),
        }
    }

    /// Returns the approximate memory size in bytes.
    pub fn bytes(&self) -> usize {
        let text = if let GroupName::Text(text) = self { text.len() } else { 0 };
        size_of::<GroupName>() + text
    }
}

/// Returns the first `prefix` characters of a text, or the whole text if `prefix` is 0.
pub fn truncate_chars(text: &str, prefix: usize) -> &str {
    match prefix {
        0 => text,
        prefix => text.char_indices().nth(prefix).map_or(text, |(end, _)| &text[..end]),
    }
}

impl Eq for GroupName {}

impl PartialOrd for GroupName {
    fn partial_cmp(&self, other: &GroupName) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for GroupName {
    fn cmp(&self, other: &GroupName) -> Ordering {
        use GroupName::{Float, Index, Text, Time, Truth, Whole};
        match (self, other) {
            (Truth(a), Truth(b)) => a.cmp(b),
            (Whole(a), Whole(b)) => a.cmp(b),
            (Time(a), Time(b)) | (Index(a), Index(b)) => a.cmp(b),
            (Float(a), Float(b)) => a.total_cmp(b),
            (Whole(a), Float(b)) => compare_mixed(*a, *b),
            (Float(a), Whole(b)) => compare_mixed(*b, *a).reverse(),
            (Text(a), Text(b)) => a.as_bytes().cmp(b.as_bytes()),
            _ => self.sort_class().cmp(&other.sort_class()),
        }
    }
}

fn compare_mixed(int: i128, float: f64) -> Ordering {
    Scalar::Int(int).compare(&Scalar::Float(float)).unwrap_or(Ordering::Less)
}

impl GroupName {
    fn sort_class(&self) -> u8 {
        match self {
            GroupName::Truth(_) => 0,
            GroupName::Whole(_) | GroupName::Float(_) => 1,
            GroupName::Text(_) => 2,
            GroupName::Time(_) => 3,
            GroupName::Index(_) => 4,
        }
    }
}

/// Converts a datetime to an API value: RFC 3339 text in UTC. Years outside 0 to 9999 have no such text and
/// become integer milliseconds.
pub fn time_value(micros: i64) -> Value {
    let datetime = time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(micros) * 1_000).ok();
    let text =
        datetime.and_then(|datetime| datetime.format(&time::format_description::well_known::Rfc3339).ok());
    text.map_or(Value::Int(micros.div_euclid(1_000)), Value::Text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_numbers_form_one_group() {
        for (a, b) in [
            (Value::Int(42), Value::Float(42.0)),
            (Value::Int(0), Value::Float(-0.0)),
            (Value::Float(0.0), Value::Float(-0.0)),
            (Value::unsigned(1 << 63), Value::Float(9_223_372_036_854_775_808.0)),
        ] {
            let a = Datum::of(&a, None).unwrap();
            let b = Datum::of(&b, None).unwrap();
            assert_eq!(GroupName::of(a, 0), GroupName::of(b, 0));
            assert_eq!(a.hash(), b.hash());
        }
        let big = Value::Int((1 << 53) + 1);
        assert_eq!(Datum::of(&big, Some(&FieldType::Float)), Some(Datum::Whole((1 << 53) + 1)));
        assert_eq!(Datum::of(&Value::Int(3), Some(&FieldType::Float)), Some(Datum::Float(3.0)));
    }

    #[test]
    fn neighbours_above_2_to_the_63_form_different_groups() {
        let values = [(1 << 63) - 1, 1 << 63, (1 << 63) + 1, u64::MAX - 1, u64::MAX].map(Value::unsigned);
        for kind in [None, Some(&FieldType::Integer)] {
            let data = values.each_ref().map(|value| Datum::of(value, kind).unwrap());
            let names = data.map(|datum| GroupName::of(datum, 0).unwrap());
            assert!(names.is_sorted());
            assert_eq!(names.map(|name| name.value(kind)), values);
            let hashes: std::collections::BTreeSet<u64> =
                data.iter().filter_map(|datum| datum.hash()).collect();
            assert_eq!(hashes.len(), values.len());
        }
    }

    #[test]
    fn integers_between_floats_keep_their_value_in_float_fields() {
        let value = |integer: i64| GroupName::Whole(integer.into()).value(Some(&FieldType::Float));
        assert_eq!(value(1 << 53), Value::Float(9_007_199_254_740_992.0));
        assert_eq!(value((1 << 53) + 1), Value::Int((1 << 53) + 1));
    }

    #[test]
    fn group_names_sort_by_type_then_value() {
        let names = [
            GroupName::Truth(false),
            GroupName::Truth(true),
            GroupName::Float(-1e300),
            GroupName::Whole(-1),
            GroupName::Float(0.5),
            GroupName::Whole(1),
            GroupName::Float(1e300),
            GroupName::Text(String::new()),
            GroupName::Text("a".into()),
            GroupName::Text("ä".into()),
            GroupName::Time(-5),
            GroupName::Index(0),
        ];
        assert!(names.is_sorted() && names.windows(2).all(|pair| pair[0] < pair[1]));
    }

    #[test]
    fn text_prefix_is_cut_at_characters() {
        assert_eq!(
            (
                truncate_chars("äöü", 2),
                truncate_chars("ä", 5),
                truncate_chars("äö", 0),
                truncate_chars("", 1)
            ),
            ("äö", "ä", "äö", "")
        );
        let long = "x".repeat(GROUP_BYTES_MAX + 1);
        assert_eq!(GroupName::of(Datum::Text(&long), 0), None);
        assert_eq!(GroupName::of(Datum::Text(&long), 1), Some(GroupName::Text("x".into())));
    }

    #[test]
    fn uuid_notations_are_equal() {
        let canonical = "0191d2a4-7b3c-7def-8abc-0123456789ab";
        for notation in
            [canonical, "{0191D2A4-7B3C-7DEF-8ABC-0123456789AB}", "0191d2a47b3c7def8abc0123456789ab"]
        {
            let value = Value::from(notation);
            let datum = Datum::of(&value, Some(&FieldType::Uuid)).unwrap();
            assert_eq!(GroupName::of(datum, 0), Some(GroupName::Text(canonical.into())));
            assert_eq!(GroupName::of(datum, 4), Some(GroupName::Text("0191".into())));
            // A column stores the canonical text.
            assert_eq!(datum.hash(), Datum::Text(canonical).hash());
        }
        assert_eq!(Datum::of(&"0191".into(), Some(&FieldType::Uuid)), None);
        assert_eq!(Datum::of(&7.into(), Some(&FieldType::Geo)), None);
    }

    #[test]
    fn datetimes_become_rfc3339_or_milliseconds() {
        assert_eq!(time_value(1_500), "1970-01-01T00:00:00.0015Z".into());
        assert_eq!(time_value(i64::MAX), Value::Int(i64::MAX / 1_000));
    }
}
