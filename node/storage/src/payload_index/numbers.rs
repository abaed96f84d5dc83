//! Converts conditions on numbers to ranges of a column, with exactly the order of [`Scalar::compare`].
//!
//! A column contains one class of numbers, but a filter may contain the other: a float bound on integers, or
//! an integer beyond 2^53 on floats. Each bound is replaced by the nearest number of the column's class
//! inside the range, so that an inclusive range gives the exact result without rounding.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::ops::RangeInclusive;

use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::filter::{Predicate, Scalar};
use flotilla_model::group::GroupKey;
use flotilla_model::record::Value;
use flotilla_model::schema::FieldType;
use tantivy::fastfield::Column;

use super::fields::exact_float;

/// Number of rows per step of a scan; limits the size of its buffer.
const STEP: u32 = 1 << 16;
/// Maximum number of values between two charges, unless one row has more.
pub(super) const STEP_VALUES_MAX: usize = 1 << 18;
/// Up to this many values, one scan per value is used; for more, one pass over the rows.
const SCANS_MAX: usize = 3;

const TWO_63: f64 = 9_223_372_036_854_775_808.0;

/// The type of the values in a column.
pub(super) trait Primitive: PartialOrd + Copy + Default + Debug + Send + Sync + 'static {}

impl<T: PartialOrd + Copy + Default + Debug + Send + Sync + 'static> Primitive for T {}

/// The numbers that a test accepts.
pub(super) enum AcceptedValues<T> {
    /// These values, ascending.
    Values(Vec<T>),
    Range(RangeInclusive<T>),
    /// All values except these (ascending).
    Except(Vec<T>),
}

impl AcceptedValues<i64> {
    /// Returns the values of an integer column that `test` accepts; `None` if a column cannot evaluate the
    /// test.
    pub(super) fn integers(test: &Predicate, kind: &FieldType) -> Option<AcceptedValues<i64>> {
        let fits = if *kind == FieldType::Datetime { is_time } else { is_number };
        match test {
            Predicate::In(wanted) => {
                meter::charge(20 * wanted.len());
                let mut values: Vec<i64> = wanted.iter().filter(fits).filter_map(integer_equal).collect();
                values.sort_unstable();
                values.dedup();
                Some(AcceptedValues::Values(values))
            }
            Predicate::Range { from, to } => {
                let low = convert_bound(from, fits, i64::MIN, integer_from);
                let high = convert_bound(to, fits, i64::MAX, integer_to);
                Some(AcceptedValues::between(low, high))
            }
            Predicate::OtherGroup(groups) => {
                let values = groups.iter().filter_map(|key| match (key, kind) {
                    (GroupKey::Time(integer), FieldType::Datetime) => Some(*integer),
                    (GroupKey::Int(integer), FieldType::Integer) => i64::try_from(*integer).ok(),
                    _ => None,
                });
                Some(AcceptedValues::Except(values.collect()))
            }
            _ => None,
        }
    }
}

impl AcceptedValues<f64> {
    /// Returns the values of a float column that `test` accepts; `None` if a column cannot evaluate the test.
    pub(super) fn float(test: &Predicate) -> Option<AcceptedValues<f64>> {
        match test {
            Predicate::In(wanted) => {
                meter::charge(20 * wanted.len());
                let mut values: Vec<f64> = wanted.iter().filter(is_number).filter_map(float_equal).collect();
                values.sort_unstable_by(f64::total_cmp);
                values.dedup();
                Some(AcceptedValues::Values(values))
            }
            Predicate::Range { from, to } => {
                let low = convert_bound(from, is_number, f64::NEG_INFINITY, float_from);
                let high = convert_bound(to, is_number, f64::INFINITY, float_to);
                Some(AcceptedValues::between(low, high))
            }
            _ => None,
        }
    }
}

fn is_number(scalar: &&Scalar) -> bool {
    matches!(scalar, Scalar::Int(_) | Scalar::Float(_))
}

fn is_time(scalar: &&Scalar) -> bool {
    matches!(scalar, Scalar::Time(_))
}

impl AcceptedValues<bool> {
    /// Returns the values of a boolean column that `test` accepts; `None` if a column cannot evaluate the
    /// test.
    pub(super) fn booleans(test: &Predicate) -> Option<AcceptedValues<bool>> {
        match test {
            Predicate::In(_) | Predicate::Range { .. } | Predicate::OtherGroup(_) => {
                let accepted = [false, true]
                    .into_iter()
                    .filter(|value| test.matches(&Value::Bool(*value), Some(&FieldType::Bool)));
                Some(AcceptedValues::Values(accepted.collect()))
            }
            _ => None,
        }
    }
}

/// Converts a bound to the column's class. Returns `unbounded` if there is no bound, and `None` if no value
/// can satisfy it.
fn convert_bound<T>(
    bound: &Option<(Scalar, bool)>,
    fits: impl Fn(&&Scalar) -> bool,
    unbounded: T,
    nearest_inside: impl Fn(&Scalar, bool) -> Option<T>,
) -> Option<T> {
    match bound {
        None => Some(unbounded),
        Some((scalar, inclusive)) if fits(&scalar) => nearest_inside(scalar, *inclusive),
        Some(_) => None,
    }
}

fn integer_equal(scalar: &Scalar) -> Option<i64> {
    match scalar {
        Scalar::Int(integer) => i64::try_from(*integer).ok(),
        Scalar::Time(micros) => Some(*micros),
        Scalar::Float(float) => {
            (float.trunc() == *float && (-TWO_63..TWO_63).contains(float)).then_some(*float as i64)
        }
        _ => None,
    }
}

/// Returns the smallest integer inside the lower bound.
fn integer_from(scalar: &Scalar, inclusive: bool) -> Option<i64> {
    match scalar {
        Scalar::Int(integer) => i64::try_from(integer + i128::from(!inclusive)).ok(),
        Scalar::Time(micros) => micros.checked_add(i64::from(!inclusive)),
        Scalar::Float(float) if *float < -TWO_63 => Some(i64::MIN),
        Scalar::Float(float) if *float < TWO_63 => {
            let is_on_bound = !inclusive && float.ceil() == *float;
            (float.ceil() as i64).checked_add(i64::from(is_on_bound))
        }
        _ => None,
    }
}

/// Returns the largest integer inside the upper bound.
fn integer_to(scalar: &Scalar, inclusive: bool) -> Option<i64> {
    match scalar {
        Scalar::Int(integer) if *integer > i128::from(i64::MAX) => Some(i64::MAX),
        Scalar::Int(integer) => i64::try_from(integer - i128::from(!inclusive)).ok(),
        Scalar::Time(micros) => micros.checked_sub(i64::from(!inclusive)),
        Scalar::Float(float) if *float >= TWO_63 => Some(i64::MAX),
        Scalar::Float(float) if *float >= -TWO_63 => {
            let is_on_bound = !inclusive && float.floor() == *float;
            (float.floor() as i64).checked_sub(i64::from(is_on_bound))
        }
        _ => None,
    }
}

fn float_equal(scalar: &Scalar) -> Option<f64> {
    match scalar {
        Scalar::Int(integer) => exact_float(*integer),
        Scalar::Float(float) if !float.is_nan() => Some(float + 0.0),
        _ => None,
    }
}

/// Returns the nearest float to the bound, and how it compares with the bound.
fn nearest_float(scalar: &Scalar) -> Option<(f64, Ordering)> {
    let float = match scalar {
        Scalar::Int(integer) => *integer as f64,
        Scalar::Float(float) => *float + 0.0,
        _ => return None,
    };
    Some((float, Scalar::Float(float).compare(scalar)?))
}

/// Returns the smallest float inside the lower bound.
fn float_from(scalar: &Scalar, inclusive: bool) -> Option<f64> {
    let (float, order) = nearest_float(scalar)?;
    let is_inside = order == Ordering::Greater || inclusive && order == Ordering::Equal;
    Some(if is_inside { float } else { float.next_up() })
}

/// Returns the largest float inside the upper bound.
fn float_to(scalar: &Scalar, inclusive: bool) -> Option<f64> {
    let (float, order) = nearest_float(scalar)?;
    let is_inside = order == Ordering::Less || inclusive && order == Ordering::Equal;
    Some(if is_inside { float } else { float.next_down() })
}

impl<T: PartialOrd + Copy> AcceptedValues<T> {
    /// Accepts nothing if no value satisfies one of the bounds.
    fn between(low: Option<T>, high: Option<T>) -> AcceptedValues<T> {
        low.zip(high).map_or(AcceptedValues::Values(vec![]), |(low, high)| AcceptedValues::Range(low..=high))
    }

    pub(super) fn accepts(&self, value: T) -> bool {
        match self {
            AcceptedValues::Range(range) => range.contains(&value),
            AcceptedValues::Values(values) => contains_sorted(values, value),
            AcceptedValues::Except(values) => !contains_sorted(values, value),
        }
    }
}

/// Adds the rows of `column` that contain an accepted value to `found`.
pub(super) fn scan<T: Primitive>(
    column: &Column<T>,
    wanted: &AcceptedValues<T>,
    rows: u32,
    found: &mut Bitset,
) {
    match wanted {
        AcceptedValues::Range(range) => scan_range(column, range, rows, found),
        AcceptedValues::Values(values) if values.len() <= SCANS_MAX => {
            for value in values {
                scan_range(column, &(*value..=*value), rows, found);
            }
        }
        AcceptedValues::Values(_) | AcceptedValues::Except(_) => {
            for row in (0..rows).filter(|row| has_value(column, *row, |value| wanted.accepts(value))) {
                found.insert(row);
            }
        }
    }
}

/// Whether the ascending list `values` contains `value`.
fn contains_sorted<T: PartialOrd + Copy>(values: &[T], value: T) -> bool {
    let index = values.partition_point(|other| *other < value);
    values.get(index).is_some_and(|other| *other == value)
}

/// Returns the number of values in these rows. A row with a list has several.
pub(super) fn value_count<T: Primitive>(column: &Column<T>, rows: std::ops::Range<u32>) -> usize {
    column.index.docid_range_to_rowids(rows).len()
}

/// Whether a value of the row passes.
pub(super) fn has_value<T: Primitive>(column: &Column<T>, row: u32, passes: impl Fn(T) -> bool) -> bool {
    meter::charge(5);
    metered::each(10, column.values_for_doc(row)).any(passes)
}

fn scan_range<T: Primitive>(column: &Column<T>, range: &RangeInclusive<T>, rows: u32, found: &mut Bitset) {
    let min = column.min_value();
    let max = column.max_value();
    if range.is_empty() || *range.end() < min || *range.start() > max {
        // Required, not only faster: tantivy 0.27 treats a range below the smallest value as the smallest
        // value itself.
        return;
    }
    let mut hits = Vec::new();
    let mut start = 0;
    while start < rows {
        hits.clear();
        let mut step = start..rows.min(start.saturating_add(STEP));
        while step.len() > 1 && value_count(column, step.clone()) > STEP_VALUES_MAX {
            step.end = start.midpoint(step.end);
        }
        start = step.end;
        meter::read(value_count(column, step.clone()) * size_of::<u64>());
        column.get_docids_for_value_range(range.clone(), step, &mut hits);
        for row in &hits {
            found.insert(*row);
        }
    }
}
