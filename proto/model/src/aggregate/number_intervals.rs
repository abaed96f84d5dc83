//! Intervals of equal width, for histograms over numbers.
//!
//! Floats only approximate decimals: `0.3 / 0.1` is less than 3, and `3.0 * 0.1` is more than 0.3. So the
//! intervals count in units that make their width and offset integers, such as tenths for a width of 0.1. The
//! start of an interval is then the float nearest to the decimal, and a value belongs to the last interval
//! that does not start above it.

use std::ops::RangeInclusive;

use super::{Datum, GroupName};
use crate::record::Value;
use crate::schema::FieldType;

/// Limit for numbers in units. Decimals of up to 15 digits are distinct floats.
const UNITS_END: f64 = 1e15;
/// The possible numbers of intervals: all payload integers, so that each of them has an interval of width 1.
const INDEXES: RangeInclusive<i128> = i64::MIN as i128..=u64::MAX as i128;

/// The intervals of a histogram.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NumberIntervals {
    /// Number of units in 1.
    scale: f64,
    /// Width of an interval in units.
    width: f64,
    /// Start of interval 0 in units.
    offset: f64,
}

impl NumberIntervals {
    /// Creates intervals of a width above 0. One of them starts at `offset`.
    pub fn new(width: f64, offset: f64) -> NumberIntervals {
        // Floats represent powers of ten exactly up to 10^22. The last scale is for widths such as 1/3.
        let powers_of_ten = std::iter::successors(Some(1.0_f64), |scale| Some(scale * 10.0)).take(23);
        let scaled = |scale: f64| {
            Some(NumberIntervals { scale, width: to_units(width, scale)?, offset: to_units(offset, scale)? })
        };
        let unscaled = NumberIntervals { scale: 1.0, width, offset };
        powers_of_ten.chain([(1.0 / width).round()]).find_map(scaled).unwrap_or(unscaled)
    }

    /// Returns the number of the interval that contains a value. Returns `None` if the number does not fit 64
    /// bits, because many intervals would otherwise have the same number.
    pub fn index(&self, datum: Datum<'_>) -> Option<i128> {
        let integer = match datum {
            Datum::Whole(integer) => Some(integer),
            Datum::Float(float) => to_integer(float),
            _ => None,
        };
        // Floats would round large integers, possibly into the next interval.
        if let (Some(integer), Some((width, offset))) = (integer, self.integers()) {
            return (integer - offset).checked_div_euclid(width).filter(|index| INDEXES.contains(index));
        }
        let number = datum.number()?;
        // The division can round the quotient up or down to the next integer.
        let quotient = ((number * self.scale - self.offset) / self.width).floor();
        let index = if self.float_start(quotient + 1.0) <= number {
            quotient + 1.0
        } else if self.float_start(quotient) > number {
            quotient - 1.0
        } else {
            quotient
        };
        index.is_finite().then_some(index as i128).filter(|index| INDEXES.contains(index))
    }

    /// Returns the start of an interval as an API value, for a field declared as `kind`.
    pub fn start(&self, index: i128, kind: Option<&FieldType>) -> Value {
        match self.integers() {
            Some((width, offset)) => {
                let start = width.saturating_mul(index).saturating_add(offset);
                GroupName::Whole(start).value(kind)
            }
            None => Value::Float(self.float_start(index as f64).clamp(f64::MIN, f64::MAX)),
        }
    }

    fn float_start(&self, index: f64) -> f64 {
        (self.offset + index * self.width) / self.scale
    }

    /// Returns the width and the offset if both are integers.
    fn integers(&self) -> Option<(i128, i128)> {
        if self.scale == 1.0 { to_integer(self.width).zip(to_integer(self.offset)) } else { None }
    }
}

/// Converts a number to units, or returns `None` if it is not a multiple of the unit.
pub(super) fn to_units(number: f64, scale: f64) -> Option<f64> {
    let units = (number * scale).round();
    (units / scale == number && units.abs() < UNITS_END).then_some(units)
}

/// Converts a float with an integral value to an integer, if differences of such integers fit 128 bits.
fn to_integer(float: f64) -> Option<i128> {
    (float.trunc() == float && float.abs() < 1e37).then_some(float as i128)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(datum: Datum<'_>, width: f64, offset: f64) -> Option<i128> {
        NumberIntervals::new(width, offset).index(datum)
    }

    /// Returns the start of the interval that contains a value.
    fn start(datum: Datum<'_>, width: f64, offset: f64) -> Value {
        let intervals = NumberIntervals::new(width, offset);
        intervals.start(intervals.index(datum).unwrap(), None)
    }

    #[test]
    fn intervals_start_at_the_offset() {
        assert_eq!(index(Datum::Whole(-1), 10.0, 0.0), Some(-1));
        assert_eq!(index(Datum::Whole(19), 10.0, 5.0), Some(1));
        assert_eq!(index(Datum::Float(0.25), 0.5, 0.0), Some(0));
        assert_eq!(index(Datum::Float(-0.25), 0.5, 0.0), Some(-1));
        assert_eq!(index(Datum::Whole(i64::MAX.into()), 1.0, 0.0), Some(i64::MAX.into()));
        for integer in [1_i128 << 63, (1 << 63) + 1, u64::MAX.into()] {
            assert_eq!(index(Datum::Whole(integer), 1.0, 0.0), Some(integer));
            assert_eq!(start(Datum::Whole(integer), 1.0, 0.0), Value::from_integer(integer).unwrap());
        }
        for (datum, width) in
            [(Datum::Float(1e300), 1e-300), (Datum::Float(1e20), 1.0), (Datum::Whole(1 << 63), 0.25)]
        {
            assert_eq!(index(datum, width, 0.0), None, "the number of the interval is too large");
        }
        assert_eq!(index(Datum::Whole(u64::MAX.into()), 16.0, 0.0), Some((u64::MAX / 16).into()));
        assert_eq!(index(Datum::Text("1"), 1.0, 0.0), None);
    }

    #[test]
    fn decimals_are_not_rounded_into_another_interval() {
        for (number, width, offset, expected) in [
            (0.3, 0.1, 0.0, 0.3),
            (0.6, 0.1, 0.0, 0.6),
            (0.7, 0.1, 0.0, 0.7),
            (0.79, 0.1, 0.0, 0.7),
            (-0.3, 0.1, 0.0, -0.3),
            (-0.31, 0.1, 0.0, -0.4),
            (4.35, 0.05, 0.0, 4.35),
            (1.15, 0.1, 0.05, 1.15),
            (1.14, 0.1, 0.05, 1.05),
            (1_000_000.7, 0.1, 0.0, 1_000_000.7),
        ] {
            assert_eq!(start(Datum::Float(number), width, offset), Value::Float(expected), "{number}");
        }
        assert_eq!(start(Datum::Whole(3), 0.1, 0.0), Value::Float(3.0));
    }

    #[test]
    fn each_interval_starts_at_the_nearest_float() {
        let decimal = |units: i64, digits: u32| format!("{units}e-{digits}").parse::<f64>().unwrap();
        let third = |index: i64| index as f64 / 3.0;
        let mut starts: Vec<Box<dyn Fn(i64) -> f64>> = vec![Box::new(third)];
        for (units, digits) in [(1, 1), (5, 2), (1, 2), (25, 2), (25, 1), (1, 3), (1, 5)] {
            starts.push(Box::new(move |index: i64| decimal(index * units, digits)));
        }
        for start in starts {
            let intervals = NumberIntervals::new(start(1), 0.0);
            for index in -2_000..2_000 {
                let start = start(index);
                let index = i128::from(index);
                assert_eq!(intervals.start(index, None), Value::Float(start));
                assert_eq!(intervals.index(Datum::Float(start)), Some(index), "{start}");
                assert_eq!(intervals.index(Datum::Float(start.next_down())), Some(index - 1), "{start}");
            }
        }
    }

    #[test]
    fn large_integers_are_not_rounded_into_the_next_interval() {
        for (integer, expected) in [
            (1_799_999_999_999_999_999, 17),
            (1_800_000_000_000_000_000, 18),
            (-1, -1),
            (-1_800_000_000_000_000_001, -19),
        ] {
            assert_eq!(index(Datum::Whole(integer), 1e17, 0.0), Some(expected), "{integer}");
        }
        // Equal integers and floats are in the same group.
        for datum in [Datum::Whole(1_800_000_000_000_000_000), Datum::Float(1.8e18)] {
            assert_eq!(index(datum, 1e17, 1.0), Some(17));
        }
    }

    #[test]
    fn intervals_of_large_integers_start_at_exact_integers() {
        const TWO_53: i64 = 1 << 53;
        for integer in [5, TWO_53, TWO_53 + 1, TWO_53 + 3, i64::MAX, i64::MIN] {
            assert_eq!(start(Datum::Whole(integer.into()), 1.0, 0.0), Value::Int(integer));
        }
        assert_eq!(start(Datum::Whole(u64::MAX.into()), 2.0, 1.0), Value::Unsigned(u64::MAX));
        assert_eq!(start(Datum::Whole(u64::MAX.into()), 10.0, 0.0), Value::Unsigned(u64::MAX - 5));
        // The start of this interval is less than the smallest integer of 64 bits.
        assert_eq!(start(Datum::Whole(i64::MIN.into()), 10.0, 0.0), Value::Float(i64::MIN as f64));
        // A float field can contain integers between two floats.
        let intervals = NumberIntervals::new(1.0, 0.0);
        assert_eq!(intervals.start(5, Some(&FieldType::Float)), Value::Float(5.0));
        assert_eq!(intervals.start((TWO_53 + 1).into(), Some(&FieldType::Float)), Value::Int(TWO_53 + 1));
    }
}
