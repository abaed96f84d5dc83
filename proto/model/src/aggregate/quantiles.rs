//! Percentiles of numbers: exact up to a limit, then estimated with exponential buckets.
//!
//! The buckets are those of DDSketch (Masson, Rim, Lee, "DDSketch: a fast and fully-mergeable quantile sketch
//! with relative-error guarantees", VLDB 2019). A value `x > 0` is in bucket `ceil(log_g x)`, which limits
//! the relative error. If there are too many buckets, adjacent pairs are merged (Epicoco et al., "UDDSketch",
//! 2020), which squares the factor. Merging depends only on the values, so the result depends neither on
//! their order nor on their distribution over partitions.

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

/// Maximum number of values that are stored exactly.
pub const EXACT_MAX: usize = 1_024;
/// Relative error before buckets are merged.
pub const RELATIVE_ERROR: f64 = 0.005;
/// Maximum number of buckets between the first and the last one, per sign.
const SPAN_MAX: i64 = 4_096;
/// Maximum number of merges. After that, the buckets of all floats fit [`SPAN_MAX`].
const LEVEL_MAX: u32 = 8;

/// The distribution of a set of numbers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Quantiles {
    /// All values, up to [`EXACT_MAX`].
    exact: Vec<f64>,
    buckets: Option<Box<Buckets>>,
}

/// The number of values per bucket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, SmartDefault)]
struct Buckets {
    /// Number of merges so far.
    level: u32,
    zeros: u64,
    positive: BucketCounts,
    negative: BucketCounts,
    #[default(f64::INFINITY)]
    least: f64,
    #[default(f64::NEG_INFINITY)]
    greatest: f64,
}

/// Counts of consecutive buckets.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct BucketCounts {
    first: i64,
    counts: Vec<u64>,
}

/// Returns `ln g` for a level. At level 0, `g = (1 + e) / (1 - e)`, so the middle of a bucket is within a
/// relative error `e` of its values.
fn log_factor(level: u32) -> f64 {
    ((1.0 + RELATIVE_ERROR) / (1.0 - RELATIVE_ERROR)).ln() * f64::from(1u32 << level.min(LEVEL_MAX))
}

impl BucketCounts {
    fn span(&self) -> i64 {
        i64::try_from(self.counts.len()).unwrap_or(i64::MAX)
    }

    /// Returns the span if `bucket` is added.
    fn span_with(&self, bucket: i64) -> i64 {
        if self.counts.is_empty() {
            return 1;
        }
        let last = self.first + self.span() - 1;
        last.max(bucket) - self.first.min(bucket) + 1
    }

    /// Adds values to a bucket. The resulting span must not exceed [`SPAN_MAX`].
    fn add(&mut self, bucket: i64, count: u64) {
        if self.counts.is_empty() {
            self.first = bucket;
        }
        if bucket < self.first {
            meter::charge(self.counts.len());
            let missing = usize::try_from(self.first - bucket).unwrap_or(0);
            self.counts.splice(0..0, std::iter::repeat_n(0, missing));
            self.first = bucket;
        }
        let index = usize::try_from(bucket - self.first).unwrap_or(0);
        if index >= self.counts.len() {
            self.counts.resize(index + 1, 0);
        }
        self.counts[index] += count;
    }

    /// Merges adjacent buckets: `2i - 1` and `2i` become bucket `i` of the squared factor.
    fn merge_adjacent(&mut self) {
        meter::charge(5 * self.counts.len());
        let previous = std::mem::take(self);
        for (bucket, count) in previous.iter() {
            self.add((bucket + 1).div_euclid(2), count);
        }
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = (i64, u64)> {
        let counts = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        counts.map(|(index, count)| (self.first + index as i64, *count))
    }
}

/// Returns the number at a fraction of the distance from `low` to `high`. The result has 15 digits, counted
/// from the first digit of the larger number. So the middle of 0.1 and 0.2 is 0.15, although their floats
/// only approximate these decimals.
fn interpolate(low: f64, high: f64, fraction: f64) -> f64 {
    if fraction == 0.0 || low == high {
        return low;
    }
    // This form avoids an overflow for large numbers of different signs.
    let value = low * (1.0 - fraction) + high * fraction;
    let places = (14.0 - low.abs().max(high.abs()).log10().floor()).max(0.0) as usize;
    let rounded = format!("{value:.places$}").parse().unwrap_or(value);
    // The addition removes the sign of -0.
    rounded.max(low).min(high) + 0.0
}

impl Buckets {
    fn bucket_of(&self, size: f64) -> i64 {
        // Compute the bucket of level 0 and merge it, so that the result does not depend on when the value
        // was added.
        let bucket = (size.ln() / log_factor(0)).ceil() as i64;
        (0..self.level).fold(bucket, |bucket, _| (bucket + 1).div_euclid(2))
    }

    fn add(&mut self, value: f64) {
        self.least = self.least.min(value);
        self.greatest = self.greatest.max(value);
        if value == 0.0 {
            self.zeros += 1;
            return;
        }
        let bucket = self.bucket_of(value.abs());
        self.count(value > 0.0, bucket, 1);
    }

    /// Adds values to a bucket of the current level.
    fn count(&mut self, is_positive: bool, mut bucket: i64, count: u64) {
        loop {
            let buckets = if is_positive { &mut self.positive } else { &mut self.negative };
            if buckets.span_with(bucket) <= SPAN_MAX || self.level >= LEVEL_MAX {
                return buckets.add(bucket, count);
            }
            self.coarsen();
            bucket = (bucket + 1).div_euclid(2);
        }
    }

    fn coarsen(&mut self) {
        self.level += 1;
        self.positive.merge_adjacent();
        self.negative.merge_adjacent();
    }

    fn merge(&mut self, other: &Buckets) {
        let mut other = other.clone();
        while self.level < other.level {
            self.coarsen();
        }
        while other.level < self.level {
            other.coarsen();
        }
        self.zeros += other.zeros;
        self.least = self.least.min(other.least);
        self.greatest = self.greatest.max(other.greatest);
        for (is_positive, buckets) in [(true, &other.positive), (false, &other.negative)] {
            let level = other.level;
            for (bucket, count) in buckets.iter() {
                // Adding values can have merged buckets since.
                let merged = (level..self.level).fold(bucket, |bucket, _| (bucket + 1).div_euclid(2));
                self.count(is_positive, merged, count);
            }
        }
    }

    fn len(&self) -> u64 {
        self.zeros + [&self.positive, &self.negative].iter().flat_map(|buckets| &buckets.counts).sum::<u64>()
    }

    /// Returns the value at this rank, from 0.
    fn value_at(&self, rank: u64) -> f64 {
        meter::charge(2 * (self.positive.counts.len() + self.negative.counts.len()));
        // The smallest and the largest value are known exactly.
        if rank == 0 {
            return self.least;
        }
        if rank + 1 >= self.len() {
            return self.greatest;
        }
        let factor = log_factor(self.level);
        let mut remaining = rank;
        let negative = self.negative.iter().rev().map(|(bucket, count)| (-1.0, bucket, count));
        let positive = self.positive.iter().map(|(bucket, count)| (1.0, bucket, count));
        for (sign, bucket, count) in negative.chain([(0.0_f64, 0, self.zeros)]).chain(positive) {
            if remaining < count {
                return (sign * bucket_middle(factor, bucket)).clamp(self.least, self.greatest);
            }
            remaining -= count;
        }
        self.greatest
    }
}

/// Returns the point with the same relative error to both ends of the bucket: 2 g^i / (g + 1), where `factor`
/// is ln g.
fn bucket_middle(factor: f64, bucket: i64) -> f64 {
    (factor * bucket as f64).exp() * 2.0 / (factor.exp() + 1.0)
}

impl Quantiles {
    /// Adds a value. Ignores values that are not finite.
    pub fn add(&mut self, value: f64) {
        if !value.is_finite() {
            return;
        }
        match &mut self.buckets {
            Some(buckets) => buckets.add(value),
            None if self.exact.len() < EXACT_MAX => self.exact.push(value + 0.0),
            None => self.switch_to_buckets().add(value),
        }
    }

    /// Switches from exact values to buckets.
    fn switch_to_buckets(&mut self) -> &mut Buckets {
        let exact = std::mem::take(&mut self.exact);
        meter::charge(20 * exact.len());
        let buckets = self.buckets.get_or_insert_default();
        exact.into_iter().for_each(|value| buckets.add(value));
        buckets
    }

    /// Adds all values of another distribution.
    pub fn merge(&mut self, other: &Quantiles) {
        meter::charge(2 * other.bytes());
        other.exact.iter().for_each(|value| self.add(*value));
        if let Some(buckets) = &other.buckets {
            self.switch_to_buckets().merge(buckets);
        }
    }

    /// Returns the number of added values, including repeated ones.
    pub fn len(&self) -> u64 {
        self.buckets.as_ref().map_or(self.exact.len() as u64, |buckets| buckets.len())
    }

    /// Returns whether the distribution is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the percentiles for `percents` (0 to 100), interpolated between the two nearest ranks. Empty
    /// without values.
    pub fn values(&self, percents: &[f64]) -> Vec<f64> {
        let len = self.len();
        if len == 0 {
            return vec![];
        }
        meter::charge(30 * self.exact.len() + 300 * percents.len());
        let mut sorted = self.exact.clone();
        sorted.sort_unstable_by(f64::total_cmp);
        let values = percents.iter().map(|percent| {
            let position = percent * (len - 1) as f64 / 100.0;
            // Only rounding puts a position this close to a rank.
            let nearest = position.round();
            let position = if (position - nearest).abs() < 1e-9 { nearest } else { position };
            let lower = (position as u64).min(len - 1);
            let [low, high] = [lower, (lower + 1).min(len - 1)].map(|rank| match &self.buckets {
                Some(buckets) => buckets.value_at(rank),
                None => usize::try_from(rank).ok().and_then(|rank| sorted.get(rank)).copied().unwrap_or(0.0),
            });
            interpolate(low, high, position - lower as f64)
        });
        values.collect()
    }

    /// Returns the relative error of [`Quantiles::values`]; 0: exact.
    pub fn relative_error(&self) -> f64 {
        self.buckets.as_ref().map_or(0.0, |buckets| (log_factor(buckets.level) / 2.0).tanh())
    }

    /// Returns the approximate memory size in bytes.
    pub fn bytes(&self) -> usize {
        let bucket_count = self
            .buckets
            .as_ref()
            .map_or(0, |buckets| buckets.positive.counts.len() + buckets.negative.counts.len());
        8 * (self.exact.len() + bucket_count)
    }

    /// Returns whether the sizes are possible. Checks data received from other processes.
    pub(super) fn is_valid(&self) -> bool {
        self.exact.len() <= EXACT_MAX
            && self.exact.iter().all(|value| value.is_finite())
            && self.buckets.as_ref().is_none_or(|buckets| {
                buckets.level <= LEVEL_MAX
                    && [&buckets.positive, &buckets.negative]
                        .iter()
                        .all(|counts| counts.span() <= SPAN_MAX && counts.first.abs() < 1 << 20)
                    && buckets.zeros < 1 << 62
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(values: &[f64]) -> Quantiles {
        let mut quantiles = Quantiles::default();
        values.iter().for_each(|value| quantiles.add(*value));
        quantiles
    }

    fn exact_percentile(values: &[f64], percent: f64) -> f64 {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let position = percent / 100.0 * (sorted.len() - 1) as f64;
        let low = position.floor() as usize;
        let high = position.ceil() as usize;
        sorted[low] * (1.0 - (position - low as f64)) + sorted[high] * (position - low as f64)
    }

    #[test]
    fn small_sets_are_exact() {
        let quantiles = of(&[4.0, 1.0, 3.0, 2.0]);
        assert_eq!(quantiles.values(&[0.0, 50.0, 100.0, 25.0]), [1.0, 2.5, 4.0, 1.75]);
        assert_eq!(quantiles.relative_error(), 0.0);
        assert!(of(&[]).values(&[50.0]).is_empty());
        assert_eq!(of(&[7.0]).values(&[0.0, 99.0]), [7.0, 7.0]);
    }

    #[test]
    fn percentiles_of_decimals_are_decimals() {
        assert_eq!(of(&[0.1, 0.2]).values(&[50.0]), [0.15]);
        assert_eq!(of(&[0.3, -0.1]).values(&[25.0]), [0.0]);
        assert_eq!(of(&[2e-300, 1e-300]).values(&[50.0]), [1.5e-300]);
        let thirds: Vec<f64> = (0..=100).map(|n| f64::from(n) / 3.0).collect();
        assert_eq!(of(&thirds).values(&[7.0, 57.0]), [thirds[7], thirds[57]]);
    }

    #[test]
    fn bucket_count_is_bounded() {
        let mut quantiles = Quantiles::default();
        for exponent in -1070..1024 {
            let value = 2f64.powi(exponent.max(-1022)) * if exponent < -1022 { 0.5 } else { 1.0 };
            quantiles.add(value);
            quantiles.add(-value);
        }
        assert!(quantiles.is_valid() && quantiles.bytes() <= 16 * SPAN_MAX as usize);
        assert!(quantiles.relative_error() > RELATIVE_ERROR && quantiles.relative_error() < 0.4);
        assert_eq!(quantiles.values(&[0.0, 100.0]), [-(2f64.powi(1023)), 2f64.powi(1023)]);
    }

    proptest! {
        #[test]
        fn large_sets_are_within_the_error(
            seeds in prop::collection::vec((1.0..10.0f64, -8..8i32, any::<bool>()), 1_500..3_000),
            split in 0..3_000usize,
            percent in 0.0..100.0f64,
        ) {
            let values: Vec<f64> =
                seeds.iter().map(|(m, e, sign)| m * 10f64.powi(*e) * if *sign { 1.0 } else { -1.0 }).collect();
            let combined = of(&values);
            let (left, right) = values.split_at(split.min(values.len()));
            for (a, b) in [(left, right), (right, left)] {
                let mut merged = of(a);
                merged.merge(&of(b));
                prop_assert_eq!(&merged, &combined);
            }
            prop_assert!(combined.is_valid());
            // Each of the two nearest ranks is within the error.
            let rank = (percent / 100.0 * (values.len() - 1) as f64).floor();
            let found = combined.values(&[rank * 100.0 / (values.len() - 1) as f64])[0];
            let nearby: Vec<f64> =
                [rank, (rank + 1.0).min((values.len() - 1) as f64)]
                    .iter().map(|rank| exact_percentile(&values, rank * 100.0 / (values.len() - 1) as f64)).collect();
            let error = combined.relative_error() * 1.01;
            let is_near = |exact: f64| (found - exact).abs() <= exact.abs() * error;
            prop_assert!(
                nearby.iter().any(|exact| is_near(*exact))
                    || (found > nearby[0].min(nearby[1]) && found < nearby[0].max(nearby[1])),
                "{} is not near {:?}", found, nearby
            );
        }
    }
}
