//! Exact count, sum, minimum and maximum of values, independent of the order.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::Metric;
use super::datum::{Datum, time_value};
use super::sum::Sum;
use crate::record::Value;
use crate::scalar::Scalar;
use crate::schema::{FieldType, datetime_text_micros};

/// Count, sum, minimum and maximum. Integers (also datetimes, in microseconds) and floats are separate until
/// the result is computed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, SmartDefault)]
pub struct Moments {
    other_count: u64,
    int_count: u64,
    int_sum: i128,
    #[default(i128::from(u64::MAX))]
    int_min: i128,
    #[default(i128::from(i64::MIN))]
    int_max: i128,
    float_count: u64,
    float_sum: Sum,
    #[default(f64::INFINITY)]
    float_min: f64,
    #[default(f64::NEG_INFINITY)]
    float_max: f64,
    /// Boxed, because most moments have none.
    text_times: Option<Box<TextTimes>>,
}

/// The texts that are datetimes. Without numbers, they give the minimum and the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct TextTimes {
    count: u64,
    micros_min: i64,
    micros_max: i64,
}

impl Moments {
    /// Adds a value. Booleans, UUIDs, maps and texts that are no datetimes only increase the count.
    pub fn add(&mut self, datum: Datum<'_>) {
        match datum {
            Datum::Whole(int) => self.add_integer(int),
            Datum::Time(micros) => self.add_integer(i128::from(micros)),
            Datum::Float(float) => {
                self.float_count += 1;
                self.float_sum.add(float);
                self.float_min = self.float_min.min(float);
                self.float_max = self.float_max.max(float);
            }
            Datum::Text(text)
                if !text.is_empty()
                    && let Some(micros) = datetime_text_micros(text) =>
            {
                self.other_count += 1;
                self.add_text_times(TextTimes { count: 1, micros_min: micros, micros_max: micros });
            }
            Datum::Truth(_) | Datum::Text(_) | Datum::Uuid(_) | Datum::Map => self.other_count += 1,
        }
    }

    fn add_text_times(&mut self, other: TextTimes) {
        let times = self.text_times.get_or_insert_with(|| Box::new(TextTimes { count: 0, ..other }));
        times.count = times.count.saturating_add(other.count);
        times.micros_min = times.micros_min.min(other.micros_min);
        times.micros_max = times.micros_max.max(other.micros_max);
    }

    fn extreme_times(&self) -> Option<&TextTimes> {
        self.text_times.as_deref().filter(|_| self.number_count() == 0)
    }

    fn add_integer(&mut self, int: i128) {
        self.int_count += 1;
        self.int_sum += int;
        self.int_min = self.int_min.min(int);
        self.int_max = self.int_max.max(int);
    }

    /// Adds the values of other moments.
    pub fn merge(&mut self, other: &Moments) {
        self.other_count = self.other_count.saturating_add(other.other_count);
        self.int_count = self.int_count.saturating_add(other.int_count);
        self.int_sum = self.int_sum.saturating_add(other.int_sum);
        self.int_min = self.int_min.min(other.int_min);
        self.int_max = self.int_max.max(other.int_max);
        self.float_count = self.float_count.saturating_add(other.float_count);
        self.float_sum.merge(&other.float_sum);
        self.float_min = self.float_min.min(other.float_min);
        self.float_max = self.float_max.max(other.float_max);
        other.text_times.iter().for_each(|times| self.add_text_times(**times));
    }

    /// Returns the number of values that are not part of this metric.
    pub fn ignored_count(&self, metric: Metric) -> u64 {
        match (metric, self.extreme_times()) {
            (Metric::Count, _) => 0,
            (Metric::Min | Metric::Max, Some(times)) => self.other_count.saturating_sub(times.count),
            _ => self.other_count,
        }
    }

    /// Returns the number of values of any type.
    pub fn value_count(&self) -> u64 {
        self.other_count.saturating_add(self.number_count())
    }

    /// Returns the result of a single metric. `None` without a result, and for [`Metric::Stats`].
    pub fn metric(&self, metric: Metric, kind: Option<&FieldType>) -> Option<Value> {
        match metric {
            Metric::Count => Some(Value::Int(i64::try_from(self.value_count()).unwrap_or(i64::MAX))),
            Metric::Sum => self.sum(kind),
            Metric::Avg => self.avg(kind),
            Metric::Min => self.min(kind),
            Metric::Max => self.max(kind),
            Metric::Stats => None,
        }
    }

    fn number_count(&self) -> u64 {
        self.int_count.saturating_add(self.float_count)
    }

    /// Returns the sum of the numbers. `None` for datetimes.
    pub fn sum(&self, kind: Option<&FieldType>) -> Option<Value> {
        if kind == Some(&FieldType::Datetime) {
            return None;
        }
        match Value::from_integer(self.int_sum) {
            Some(sum) if self.float_count == 0 && kind != Some(&FieldType::Float) => Some(sum),
            _ => finite_value(self.total().value()),
        }
    }

    fn total(&self) -> Sum {
        let mut total = self.float_sum.clone();
        total.add_int(self.int_sum);
        total
    }

    /// Returns the mean of the numbers or datetimes. `None` without values.
    pub fn avg(&self, kind: Option<&FieldType>) -> Option<Value> {
        let numbers = self.number_count();
        if numbers == 0 {
            return None;
        }
        if kind == Some(&FieldType::Datetime) {
            let mean = self.int_sum.checked_div_euclid(i128::from(self.int_count.max(1)))?;
            return Some(time_value(i64::try_from(mean).ok()?));
        }
        finite_value(self.total().divided_by(numbers))
    }

    /// Returns the minimum number or datetime. `None` without values.
    pub fn min(&self, kind: Option<&FieldType>) -> Option<Value> {
        let time = self.extreme_times().map(|times| time_value(times.micros_min));
        time.or_else(|| self.extreme(kind, self.int_min, self.float_min, Ordering::Less))
    }

    /// Returns the maximum number or datetime. `None` without values.
    pub fn max(&self, kind: Option<&FieldType>) -> Option<Value> {
        let time = self.extreme_times().map(|times| time_value(times.micros_max));
        time.or_else(|| self.extreme(kind, self.int_max, self.float_max, Ordering::Greater))
    }

    fn extreme(&self, kind: Option<&FieldType>, int: i128, float: f64, ordering: Ordering) -> Option<Value> {
        let is_float = match (self.int_count, self.float_count) {
            (0, 0) => return None,
            (_, 0) => false,
            (0, _) => true,
            _ => Scalar::Float(float).compare(&Scalar::Int(int)) == Some(ordering),
        };
        match kind {
            _ if is_float => Some(Value::Float(float)),
            Some(FieldType::Datetime) => i64::try_from(int).ok().map(time_value),
            Some(FieldType::Float) => Some(Value::Float(int as f64)),
            _ => Value::from_integer(int),
        }
    }

    /// Returns the approximate memory size in bytes, without the struct itself.
    pub fn bytes(&self) -> usize {
        self.float_sum.bytes()
    }

    /// Returns whether the sizes are possible. Checks data received from other processes.
    pub(super) fn is_valid(&self) -> bool {
        self.float_sum.is_valid()
    }
}

/// Replaces an infinite result by the largest finite float, because API values are finite.
fn finite_value(value: f64) -> Option<Value> {
    (!value.is_nan()).then(|| Value::Float(value.clamp(f64::MIN, f64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(values: &[Datum<'_>]) -> Moments {
        let mut moments = Moments::default();
        values.iter().for_each(|value| moments.add(*value));
        moments
    }

    #[test]
    fn integer_sums_stay_integers_if_they_fit() {
        const MAX: i128 = i64::MAX as i128;
        let moments = of(&[Datum::Whole(MAX), Datum::Whole(MAX), Datum::Whole(-MAX)]);
        assert_eq!(moments.sum(None), Some(Value::Int(i64::MAX)));
        let unsigned = of(&[Datum::Whole(MAX + 1), Datum::Whole(MAX), Datum::Whole(0)]);
        assert_eq!(unsigned.sum(None), Some(Value::Unsigned(u64::MAX)));
        assert_eq!(
            (unsigned.min(None), unsigned.max(None)),
            (Some(0.into()), Some(Value::Unsigned(1 << 63)))
        );
        let too_large = of(&[Datum::Whole(2 * MAX), Datum::Whole(2 * MAX)]);
        assert_eq!(too_large.sum(None), Some(Value::Float(i64::MAX as f64 * 4.0)));
        assert_eq!(too_large.avg(None), Some(Value::Float(i64::MAX as f64 * 2.0)));
        let mixed = of(&[Datum::Whole(1), Datum::Float(0.5), Datum::Text("x"), Datum::Truth(true)]);
        assert_eq!((mixed.value_count(), mixed.sum(None)), (4, Some(Value::Float(1.5))));
        assert_eq!((mixed.min(None), mixed.max(None)), (Some(Value::Float(0.5)), Some(Value::Int(1))));
        assert_eq!(mixed.avg(None), Some(Value::Float(0.75)));
    }

    #[test]
    fn decimals_have_exact_sums_and_means() {
        let moments = of(&[Datum::Float(0.1), Datum::Float(0.2), Datum::Float(-0.3)]);
        assert_eq!(moments.sum(None), Some(Value::Float(0.0)));
        let moments = of(&[Datum::Float(0.1), Datum::Whole(1), Datum::Float(0.1), Datum::Float(-0.9)]);
        assert_eq!(moments.sum(None), Some(Value::Float(0.3)));
        assert_eq!(moments.avg(None), Some(Value::Float(0.075)));
    }

    #[test]
    fn empty_moments_have_no_min_or_max() {
        let nothing = of(&[Datum::Text("x")]);
        assert_eq!((nothing.value_count(), nothing.min(None), nothing.avg(None)), (1, None, None));
        assert_eq!(nothing.sum(None), Some(Value::Int(0)));
    }

    #[test]
    fn datetimes_have_an_average_but_no_sum() {
        let kind = Some(&FieldType::Datetime);
        let moments = of(&[Datum::Time(0), Datum::Time(2_000_000)]);
        assert_eq!(moments.avg(kind), Some("1970-01-01T00:00:01Z".into()));
        assert_eq!((moments.sum(kind), moments.max(kind)), (None, Some("1970-01-01T00:00:02Z".into())));
    }

    #[test]
    fn infinite_sums_become_the_largest_float() {
        let moments = of(&[Datum::Float(f64::MAX), Datum::Float(f64::MAX)]);
        assert_eq!(moments.sum(None), Some(Value::Float(f64::MAX)));
    }
}
