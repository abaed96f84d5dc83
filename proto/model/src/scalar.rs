//! Payload values in a form that filters, groups and aggregations can compare. [`crate::filter`] re-exports
//! [`Scalar`], [`crate::group`] re-exports [`GroupKey`].

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use flotilla_meter as meter;

use crate::limits::GROUP_BYTES_MAX;
use crate::record::Value;
use crate::schema::{FieldType, datetime_micros, datetime_period, sortable_datetime, uuid_of, uuid_text};

/// A single payload value, converted for comparison according to the type of its field.
#[derive(Clone, Debug, PartialEq)]
pub enum Scalar {
    /// A boolean.
    Bool(bool),
    /// An integer, from -2^63 to 2^64 - 1.
    Int(i128),
    /// A finite float.
    Float(f64),
    /// A text, compared by its bytes.
    Text(String),
    /// A datetime, in microseconds since 1970.
    Time(i64),
}

impl Scalar {
    /// Converts `value` of a field declared as `kind` (`None`: undeclared). Returns `None` for nulls, lists
    /// and maps, and for values that are not valid in a datetime or UUID field.
    pub fn of(value: &Value, kind: Option<&FieldType>) -> Option<Scalar> {
        match kind {
            Some(FieldType::Datetime) => return datetime_micros(value).map(Scalar::Time),
            Some(FieldType::Uuid) => return uuid_of(value).map(|id| Scalar::Text(uuid_text(id))),
            _ => {}
        }
        match value {
            Value::Bool(b) => Some(Scalar::Bool(*b)),
            Value::Int(i) => Some(Scalar::Int(i128::from(*i))),
            Value::Unsigned(i) => Some(Scalar::Int(i128::from(*i))),
            Value::Float(f) => Some(Scalar::Float(*f)),
            Value::Text(t) => {
                meter::charge(t.len() / 4);
                Some(Scalar::Text(t.clone()))
            }
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Returns the first and the last scalar that `value` covers in a condition on a field declared as
    /// `kind`. They differ only for datetimes without a time ([`datetime_period`]). Returns `None` in the
    /// same cases as [`Scalar::of`].
    pub fn covered_by(value: &Value, kind: Option<&FieldType>) -> Option<RangeInclusive<Scalar>> {
        if kind == Some(&FieldType::Datetime) {
            let (first, last) = datetime_period(value)?.into_inner();
            return Some(Scalar::Time(first)..=Scalar::Time(last));
        }
        let scalar = Scalar::of(value, kind)?;
        Some(scalar.clone()..=scalar)
    }

    /// Orders scalars of all classes, except NaN. Values of one class are adjacent.
    #[inline]
    pub fn order(&self, other: &Scalar) -> Ordering {
        self.compare(other).unwrap_or_else(|| self.class().cmp(&other.class()))
    }

    /// Returns the same number for scalars that are comparable.
    #[inline]
    pub fn class(&self) -> u8 {
        match self {
            Scalar::Bool(_) => 0,
            Scalar::Int(_) | Scalar::Float(_) => 1,
            Scalar::Text(_) => 2,
            Scalar::Time(_) => 3,
        }
    }

    /// Compares two scalars. Returns `None` if their types are not comparable. Integers and floats are
    /// comparable.
    pub fn compare(&self, other: &Scalar) -> Option<Ordering> {
        match (self, other) {
            (Scalar::Bool(a), Scalar::Bool(b)) => Some(a.cmp(b)),
            (Scalar::Int(a), Scalar::Int(b)) => Some(a.cmp(b)),
            (Scalar::Time(a), Scalar::Time(b)) => Some(a.cmp(b)),
            (Scalar::Float(a), Scalar::Float(b)) => a.partial_cmp(b),
            (Scalar::Int(a), Scalar::Float(b)) => compare_int_float(*a, *b),
            (Scalar::Float(a), Scalar::Int(b)) => compare_int_float(*b, *a).map(Ordering::reverse),
            (Scalar::Text(a), Scalar::Text(b)) => Some(a.as_bytes().cmp(b.as_bytes())),
            _ => None,
        }
    }
}

/// Returns the bound of a range from the scalars that its value covers: `> 2025` starts after the year, and
/// `<= 2025` includes all of it. `operator` is `gt`, `gte`, `lt` or `lte`.
pub fn range_bound(covered: RangeInclusive<Scalar>, operator: &str) -> Scalar {
    let (first, last) = covered.into_inner();
    if matches!(operator, "gt" | "lte") { last } else { first }
}

/// Compares exactly, without rounding the integer to a float.
fn compare_int_float(int: i128, float: f64) -> Option<Ordering> {
    if float.is_nan() {
        return None;
    }
    // Floats beyond the range of `i128` become its bounds, which are beyond all integers of 64 bits.
    let truncated = float.trunc();
    let fraction = 0.0_f64.partial_cmp(&(float - truncated));
    Some(int.cmp(&(truncated as i128)).then(fraction.unwrap_or(Ordering::Equal)))
}

/// The identity of a group. The order breaks ties between groups with equal best hits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GroupKey {
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i128),
    /// A text, ordered by its bytes.
    Text(String),
    /// A datetime, in microseconds since 1970.
    Time(i64),
}

impl GroupKey {
    /// Returns the group of `value` in a field declared as `kind` (`None`: undeclared), or `None` if the
    /// value forms no group.
    pub fn of(value: &Value, kind: Option<&FieldType>) -> Option<GroupKey> {
        match Scalar::of(value, kind)? {
            Scalar::Bool(boolean) => Some(GroupKey::Bool(boolean)),
            Scalar::Int(int) => Some(GroupKey::Int(int)),
            Scalar::Float(float) => to_integer_exact(float).map(GroupKey::Int),
            Scalar::Text(text) => {
                let time = if kind.is_none() { sortable_datetime(&text) } else { None };
                Some(time.unwrap_or(text)).filter(|text| text.len() <= GROUP_BYTES_MAX).map(GroupKey::Text)
            }
            Scalar::Time(micros) => Some(GroupKey::Time(micros)),
        }
    }

    pub(crate) fn scalar(&self) -> Scalar {
        match self {
            GroupKey::Bool(boolean) => Scalar::Bool(*boolean),
            GroupKey::Int(int) => Scalar::Int(*int),
            GroupKey::Text(text) => Scalar::Text(text.clone()),
            GroupKey::Time(micros) => Scalar::Time(*micros),
        }
    }
}

/// Converts a float with an integral value to an integer, if it is in the range of payload integers.
pub(crate) fn to_integer_exact(float: f64) -> Option<i128> {
    const TWO_63: f64 = 9_223_372_036_854_775_808.0;
    (float.trunc() == float && (-TWO_63..2.0 * TWO_63).contains(&float)).then_some(float as i128)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_and_floats_compare_exactly() {
        const TWO_63: f64 = 9_223_372_036_854_775_808.0;
        // Ascending; values in one list are equal.
        let classes: [&[Value]; 12] = [
            &[(-1e300).into()],
            &[i64::MIN.into(), (-TWO_63).into()],
            &[(-1).into(), (-1.0).into()],
            &[(-0.5).into()],
            &[0.into(), (-0.0).into(), 0.0.into()],
            &[i64::MAX.into(), Value::unsigned(i64::MAX as u64)],
            &[Value::unsigned(1 << 63), TWO_63.into()],
            &[Value::unsigned((1 << 63) + 1)],
            &[Value::unsigned(u64::MAX - 1)],
            &[Value::unsigned(u64::MAX)],
            &[(2.0 * TWO_63).into()],
            &[1e300.into()],
        ];
        for (i, a) in classes.iter().enumerate().flat_map(|(i, class)| class.iter().map(move |a| (i, a))) {
            for (j, b) in classes.iter().enumerate().flat_map(|(j, class)| class.iter().map(move |b| (j, b)))
            {
                let x = Scalar::of(a, None).unwrap();
                let y = Scalar::of(b, None).unwrap();
                assert_eq!(x.compare(&y), Some(i.cmp(&j)), "{a:?} {b:?}");
                let x = GroupKey::of(a, None);
                let y = GroupKey::of(b, None);
                assert!(x.is_none() || y.is_none() || (x == y) == (i == j), "{a:?} {b:?}");
            }
        }
    }
}
