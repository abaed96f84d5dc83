//! Counts distinct values: exactly up to a limit, then estimated with HyperLogLog.
//!
//! Values are identified by 64-bit hashes. Up to [`EXACT_MAX`] hashes are stored, or up to
//! [`DISTINCT_VALUES_MAX`] on request. Beyond that, 2^14 registers store the longest run of zeros (Flajolet
//! et al., "HyperLogLog", 2007), with the improved estimator of Ertl ("New cardinality estimation algorithms
//! for HyperLogLog sketches", 2017). The switch depends only on the values, so the result depends neither on
//! their order nor on their distribution over partitions.

use std::collections::BTreeSet;

use flotilla_meter as meter;
use serde::{Deserialize, Deserializer, Serialize};

use crate::limits::DISTINCT_VALUES_MAX;

/// Maximum number of distinct values that are counted exactly by default.
pub const EXACT_MAX: usize = 4_096;
const PRECISION: u32 = 14;
const REGISTERS: usize = 1 << PRECISION;
/// Largest register value: the longest run of zeros plus 1.
const RANK_MAX: usize = 64 - PRECISION as usize + 1;

/// The number of values from which a counter estimates. All calls for one counter use the same mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DistinctMode {
    /// Estimates above [`EXACT_MAX`].
    Estimated,
    /// Estimates above [`DISTINCT_VALUES_MAX`], which bounds the memory. The router rejects such a result.
    Exact,
}

impl DistinctMode {
    fn exact_max(self) -> usize {
        match self {
            DistinctMode::Estimated => EXACT_MAX,
            DistinctMode::Exact => DISTINCT_VALUES_MAX,
        }
    }
}

/// Counts distinct values: exactly up to the limit of a [`DistinctMode`], then as an estimate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DistinctCounter {
    #[serde(deserialize_with = "deserialize_hashes")]
    exact: BTreeSet<u64>,
    /// Empty, or [`REGISTERS`] registers.
    registers: Vec<u8>,
}

fn deserialize_hashes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeSet<u64>, D::Error> {
    let hashes = Vec::<u64>::deserialize(deserializer)?;
    Ok(hashes.into_iter().inspect(|_| meter::charge(30)).collect())
}

/// Hashes the canonical bytes of a value. All nodes and compatible versions must use the same hash.
pub fn hash(class: u8, bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(bytes, 0x5eed_0000 + u64::from(class))
}

impl DistinctCounter {
    /// Adds a value by its [`hash`]. Repeated values have no effect.
    pub fn add(&mut self, hash: u64, mode: DistinctMode) {
        if !self.registers.is_empty() {
            return self.update_register(hash);
        }
        self.exact.insert(hash);
        if self.exact.len() > mode.exact_max() {
            self.switch_to_registers();
        }
    }

    fn switch_to_registers(&mut self) {
        if self.registers.is_empty() {
            self.registers = vec![0; REGISTERS];
        }
        for hash in std::mem::take(&mut self.exact) {
            meter::charge(10);
            self.update_register(hash);
        }
    }

    fn update_register(&mut self, hash: u64) {
        let index = (hash >> (64 - PRECISION)) as usize;
        let zeros = (hash << PRECISION | 1 << (PRECISION - 1)).leading_zeros();
        if let Some(register) = self.registers.get_mut(index) {
            *register = (*register).max(zeros as u8 + 1);
        }
    }

    /// Adds all values of another set.
    pub fn merge(&mut self, other: &DistinctCounter, mode: DistinctMode) {
        if !other.registers.is_empty() {
            meter::charge(REGISTERS);
            self.switch_to_registers();
            for (mine, theirs) in self.registers.iter_mut().zip(&other.registers) {
                *mine = (*mine).max(*theirs);
            }
        }
        for hash in &other.exact {
            meter::charge(50);
            self.add(*hash, mode);
        }
    }

    /// Returns the number of values, which is an estimate if [`DistinctCounter::relative_error`] is above 0.
    pub fn count(&self) -> u64 {
        if self.registers.is_empty() {
            return self.exact.len() as u64;
        }
        meter::charge(2 * REGISTERS);
        let mut histogram = [0u32; RANK_MAX + 1];
        for register in &self.registers {
            histogram[usize::from(*register).min(RANK_MAX)] += 1;
        }
        let m = REGISTERS as f64;
        let mut z = m * tau(1.0 - f64::from(histogram[RANK_MAX]) / m);
        for rank in (1..RANK_MAX).rev() {
            z = 0.5 * (z + f64::from(histogram[rank]));
        }
        z += m * sigma(f64::from(histogram[0]) / m);
        (m * m / (2.0 * std::f64::consts::LN_2 * z)).round() as u64
    }

    /// Returns the relative standard error of the count; 0: exact.
    pub fn relative_error(&self) -> f64 {
        if self.registers.is_empty() { 0.0 } else { 1.04 / (REGISTERS as f64).sqrt() }
    }

    /// Returns the approximate memory size in bytes.
    pub fn bytes(&self) -> usize {
        self.exact.len() * 12 + self.registers.len()
    }

    /// Returns whether the sizes are possible. Checks sets received from other processes.
    pub(super) fn is_valid(&self, mode: DistinctMode) -> bool {
        self.exact.len() <= mode.exact_max()
            && (self.registers.is_empty() || self.registers.len() == REGISTERS && self.exact.is_empty())
    }
}

/// Ertl's correction for registers with the value 0.
fn sigma(mut x: f64) -> f64 {
    if x >= 1.0 {
        return f64::INFINITY;
    }
    let mut y = 1.0;
    let mut z = x;
    loop {
        x *= x;
        let previous = z;
        z += x * y;
        y += y;
        if z == previous {
            return z;
        }
    }
}

/// Ertl's correction for registers with the largest value.
fn tau(mut x: f64) -> f64 {
    if x <= 0.0 || x >= 1.0 {
        return 0.0;
    }
    let mut y = 1.0;
    let mut z = 1.0 - x;
    loop {
        x = x.sqrt();
        let previous = z;
        y *= 0.5;
        z -= (1.0 - x).powi(2) * y;
        if z == previous {
            return z / 3.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(values: impl Iterator<Item = u64>) -> DistinctCounter {
        let mut distinct = DistinctCounter::default();
        values.for_each(|value| distinct.add(hash(0, &value.to_le_bytes()), DistinctMode::Estimated));
        distinct
    }

    #[test]
    fn count_is_exact_or_within_the_error() {
        assert_eq!(of(std::iter::empty()).count(), 0);
        let exact = of((0..EXACT_MAX as u64).chain(0..100));
        assert_eq!((exact.count(), exact.relative_error()), (EXACT_MAX as u64, 0.0));
        for n in [EXACT_MAX as u64 + 1, 20_000, 300_000] {
            let distinct = of(0..n);
            let error = (distinct.count() as f64 - n as f64).abs() / n as f64;
            assert!(error < 4.0 * distinct.relative_error(), "{n}: {error}");
        }
    }

    #[test]
    fn merge_order_does_not_matter() {
        for n in [100, EXACT_MAX as u64, EXACT_MAX as u64 + 1, 50_000] {
            let expected = of(0..n);
            for split in [0, 1, n / 3, n] {
                for (a, b) in [(0..split, 0..n), (split..n, 0..split), (0..split, split..n)] {
                    let mut merged = of(a);
                    merged.merge(&of(b), DistinctMode::Estimated);
                    assert!(merged.is_valid(DistinctMode::Estimated));
                    assert_eq!(merged, expected, "{n} cut at {split}");
                }
            }
        }
    }
}
