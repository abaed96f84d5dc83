//! Exact sums of numbers, independent of the order.
//!
//! A float only approximates a decimal, so the floats 0.1, 0.2 and -0.3 do not add up to 0. Therefore each
//! float counts as the shortest decimal that denotes it, which is also its form in files and in JSON. The sum
//! of these decimals is exact. It is rounded once, at the end, so replicas, partitions and segments agree to
//! the last bit.
//!
//! Integral floats in the range of payload integers count with their exact value, like the equal integers.
//! From 2^53 on, the shortest decimal can be another integer.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};

use super::number_intervals::to_units;
use crate::scalar::to_integer_exact;

/// Number of decimal digits of a part.
const PART_DIGITS: i16 = 8;
/// 10 to the power of [`PART_DIGITS`].
const BASE: i128 = 100_000_000;
/// The parts to which floats from 5e-324 to 1.8e308 contribute.
const PARTS: RangeInclusive<i16> = -41..=38;
/// Number of digits of a quotient that determine the nearest float.
const QUOTIENT_DIGITS: usize = 40;

/// A sum as a number in base [`BASE`].
struct Digits {
    /// The part of the first digit.
    first_part: i16,
    /// The digits, the least significant one first.
    digits: Vec<i128>,
    /// The rest above the last digit. Negative if the number is negative.
    carry: i128,
}

/// An exact sum of finite numbers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sum {
    /// Sum of the floats with few digits, in units of 10^-8. For most fields, `parts` stays empty, which
    /// needs no allocation.
    units: i128,
    /// Sums of the other numbers. Part `n` counts in units of 10^(8 n).
    parts: BTreeMap<i16, i128>,
}

impl Sum {
    /// Adds a value. Ignores values that are not finite.
    pub fn add(&mut self, value: f64) {
        if !value.is_finite() {
            return;
        }
        // A decimal with at most 15 digits is always the shortest one that denotes its float.
        if let Some(units) = to_units(value, BASE as f64) {
            self.units = self.units.saturating_add(i128::from(units as i64));
        } else if let Some(integer) = to_integer_exact(value) {
            self.add_int(integer);
        } else {
            let (digits, exponent) = shortest_decimal(value);
            let zeros = u32::from(exponent.rem_euclid(PART_DIGITS).unsigned_abs());
            self.add_to_part(exponent.div_euclid(PART_DIGITS), i128::from(digits) * 10_i128.pow(zeros));
        }
    }

    /// Adds an integer.
    pub fn add_int(&mut self, value: i128) {
        self.add_to_part(0, value);
    }

    /// Adds another sum.
    pub fn merge(&mut self, other: &Sum) {
        meter::charge(20 * other.parts.len());
        self.units = self.units.saturating_add(other.units);
        other.parts.iter().for_each(|(part, amount)| self.add_to_part(*part, *amount));
    }

    fn add_to_part(&mut self, part: i16, amount: i128) {
        let total = self.parts.entry(part).or_default();
        *total = total.saturating_add(amount);
    }

    /// Returns the sum, rounded to the nearest float. Infinite if it is out of range.
    pub fn value(&self) -> f64 {
        self.divided_by(1)
    }

    /// Returns the sum divided by `count`, rounded to the nearest float. Infinite if it is out of range.
    pub fn divided_by(&self, count: u64) -> f64 {
        let Digits { first_part, mut digits, carry } = self.digits();
        if carry < 0 {
            return 0.0 - self.negated().divided_by(count);
        }
        let count = i128::from(count.max(1));
        let mut quotient = (carry / count).to_string();
        let mut remainder = carry % count;
        let mut exponent = PART_DIGITS * first_part;
        loop {
            let digit = match digits.pop() {
                Some(digit) => digit,
                None if remainder == 0 || quotient.trim_start_matches('0').len() >= QUOTIENT_DIGITS => break,
                None => {
                    exponent -= PART_DIGITS;
                    0
                }
            };
            meter::charge(100);
            let dividend = remainder * BASE + digit;
            quotient.push_str(&format!("{:08}", dividend / count));
            remainder = dividend % count;
        }
        if remainder > 0 {
            // The remainder decides if the other digits are exactly between two floats.
            quotient.push('1');
            exponent -= 1;
        }
        format!("{quotient}e{exponent}").parse().unwrap_or(f64::NAN)
    }

    /// Returns the sum as a number in base [`BASE`].
    fn digits(&self) -> Digits {
        let mut parts = self.parts.clone();
        let units = parts.entry(-1).or_default();
        *units = units.saturating_add(self.units);
        let first_part = parts.first_key_value().map_or(0, |(part, _)| *part);
        let last_part = parts.last_key_value().map_or(0, |(part, _)| *part);
        let mut digits = Vec::new();
        let mut carry = 0_i128;
        for part in first_part..=last_part {
            let amount = parts.get(&part).copied().unwrap_or_default().saturating_add(carry);
            digits.push(amount.rem_euclid(BASE));
            carry = amount.div_euclid(BASE);
        }
        Digits { first_part, digits, carry }
    }

    fn negated(&self) -> Sum {
        let parts = self.parts.iter().map(|(part, amount)| (*part, amount.saturating_neg()));
        Sum { units: self.units.saturating_neg(), parts: parts.collect() }
    }

    /// Returns the approximate memory size in bytes, without the struct itself.
    pub(super) fn bytes(&self) -> usize {
        self.parts.len() * size_of::<(i16, i128)>()
    }

    /// Returns whether the parts are possible. Checks sums received from other processes.
    pub(super) fn is_valid(&self) -> bool {
        self.parts.keys().all(|part| PARTS.contains(part))
    }
}

/// Returns the digits and the power of ten of the shortest decimal that denotes a finite float.
fn shortest_decimal(float: f64) -> (i64, i16) {
    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(float.abs());
    let (decimal, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (integer, fraction) = decimal.split_once('.').unwrap_or((decimal, ""));
    // At most 17 digits.
    let digits = integer.bytes().chain(fraction.bytes());
    let digits = digits.fold(0_i64, |number, digit| number * 10 + i64::from(digit - b'0'));
    let exponent = exponent.parse::<i16>().unwrap_or(0) - fraction.len() as i16;
    (if float < 0.0 { -digits } else { digits }, exponent)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(values: impl IntoIterator<Item = f64>) -> Sum {
        let mut sum = Sum::default();
        values.into_iter().for_each(|value| sum.add(value));
        sum
    }

    fn sum(values: impl IntoIterator<Item = f64>) -> f64 {
        of(values).value()
    }

    #[test]
    fn decimals_add_up_exactly() {
        assert_eq!(sum([0.1, 0.2, -0.3]).to_bits(), 0);
        assert_eq!(sum([0.3; 11]), 3.3);
        assert_eq!(sum([1e15, 0.01]), 1e15);
        assert_eq!(sum([1e15, 0.01, -1e15]), 0.01);
        assert_eq!(sum([12_345_678.91, 0.09]), 12_345_679.0);
        assert_eq!(sum([0.123_456_789, 0.2, -0.323_456_789]), 0.0);
        assert_eq!(sum([-0.1, -0.2]), -0.3);
    }

    #[test]
    fn extreme_values_are_exact() {
        assert_eq!(sum([1e16, 1.0, -1e16]), 1.0);
        assert_eq!(sum([1e308, 1e308, -1e308, -1e308, 3.5]), 3.5);
        assert_eq!(sum([f64::MAX, f64::MAX]), f64::INFINITY);
        assert_eq!(sum([f64::MAX, f64::MAX, -f64::MAX]), f64::MAX);
        assert_eq!(sum([1e-300, 1e-300]), 2e-300);
        assert_eq!(sum([5e-324, -5e-324, 5e-324]), 5e-324);
        assert_eq!(sum([f64::NAN, f64::INFINITY]), 0.0);
        assert_eq!(sum([]), 0.0);
        assert!(of([f64::MAX, f64::MIN_POSITIVE, 5e-324]).is_valid());
    }

    #[test]
    fn means_are_rounded_once() {
        // As floats, 0.3 / 3 is less than 0.1.
        assert_eq!(of([0.1; 3]).divided_by(3), 0.1);
        assert_eq!(of([-0.1, -0.2]).divided_by(2), -0.15);
        assert_eq!(of([1.0]).divided_by(3), 1.0 / 3.0);
        assert_eq!(of([2e-300]).divided_by(3), 2e-300 / 3.0);
        assert_eq!(of([7.0]).divided_by(u64::MAX), 7.0 / u64::MAX as f64);
    }

    #[test]
    fn large_integers_are_added_exactly() {
        let mut sum = of([2f64.powi(60), -(2f64.powi(60) - 256.0)]);
        sum.add_int(i128::from(i64::MAX) * 3);
        sum.add_int(-i128::from(i64::MAX) * 3 + 7);
        assert_eq!(sum.value(), 263.0);
    }

    proptest! {
        #[test]
        fn sum_is_independent_of_the_order(
            values in prop::collection::vec((-1.0..1.0f64, -1070..1020i32), 0..60),
            split in 0..60usize,
            seed in any::<u64>(),
        ) {
            let values: Vec<f64> = values.iter().map(|(m, e)| m * 2f64.powi(*e)).collect();
            let mut shuffled = values.clone();
            let len = shuffled.len().max(1);
            (0..shuffled.len()).for_each(|i| shuffled.swap(i, (seed as usize).wrapping_mul(i + 7) % len));
            let (left, right) = shuffled.split_at(split.min(shuffled.len()));
            let mut merged = of(left.iter().copied());
            merged.merge(&of(right.iter().copied()));
            prop_assert!(merged.is_valid());
            prop_assert_eq!(merged, of(values));
        }

        #[test]
        fn amounts_of_all_partitions_add_up(
            cents in prop::collection::vec((-100_000_000..100_000_000i64, 0..4usize), 1_000),
        ) {
            let mut partitions: [Sum; 4] = Default::default();
            for (cents, partition) in &cents {
                partitions[*partition].add(format!("{cents}e-2").parse().unwrap());
            }
            let [mut sum, others @ ..] = partitions;
            others.iter().for_each(|other| sum.merge(other));
            let total: i64 = cents.iter().map(|(cents, _)| cents).sum();
            prop_assert_eq!(sum.value(), format!("{total}e-2").parse::<f64>().unwrap());
            prop_assert_eq!(sum.divided_by(1_000), format!("{total}e-5").parse::<f64>().unwrap());
        }

        #[test]
        fn a_single_value_is_unchanged(bits in any::<u64>()) {
            let value = f64::from_bits(bits);
            prop_assume!(value.is_finite());
            prop_assert_eq!(sum([value]), value);
        }
    }
}
