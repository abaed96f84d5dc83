//! The content digest of records: covers key, payload, expiry time and vectors, but not the version.
//!
//! It is a wrapping sum of 128-bit hashes (XXH3), so it does not depend on order, segments or partitions.
//! Each vector column has its own sum, because a dropped vector leaves the rows only with a later merge. The
//! definition never changes: backups store it. It detects faults, not manipulation.

use flotilla_model::schema::CollectionSpec;
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

use crate::{Fault, StoredRow, View};

/// The sum for keys and payloads, then one for each vector column. Missing sums are zero.
#[derive(Clone, Debug, Default)]
pub struct ContentDigest(Vec<u128>);

impl ContentDigest {
    /// Reads all records of a view.
    pub fn of(view: &View) -> Result<ContentDigest, Fault> {
        let mut digest = ContentDigest::default();
        for segment in view.segments() {
            for row in segment.live_rows() {
                digest.add(&segment.stored(row)?);
            }
        }
        Ok(digest)
    }

    /// Adds a record.
    pub fn add(&mut self, row: &StoredRow) {
        self.combine(hashes(row), u128::wrapping_add);
    }

    /// Removes a record that was added.
    pub fn remove(&mut self, row: &StoredRow) {
        self.combine(hashes(row), u128::wrapping_sub);
    }

    /// Replaces a record that was added. Ignores the vectors that both versions have as placeholders.
    pub fn replace(&mut self, old: &StoredRow, new: &StoredRow) {
        self.remove(old);
        self.add(new);
    }

    /// Adds all records of `other`.
    pub fn merge(&mut self, other: &ContentDigest) {
        self.combine(other.0.iter().copied().enumerate(), u128::wrapping_add);
    }

    fn combine(&mut self, terms: impl Iterator<Item = (usize, u128)>, operation: fn(u128, u128) -> u128) {
        for (part, term) in terms {
            if self.0.len() <= part {
                self.0.resize(part + 1, 0);
            }
            self.0[part] = operation(self.0[part], term);
        }
    }

    /// Returns the digest without the dropped vectors of `spec`, as 32 hexadecimal digits.
    pub fn total(&self, spec: &CollectionSpec) -> String {
        let is_kept =
            [true].into_iter().chain(spec.stored_vectors().into_iter().map(|slot| !slot.is_dropped));
        let kept = self.0.iter().zip(is_kept).filter(|(_, is_kept)| *is_kept);
        format!("{:032x}", kept.fold(0, |total: u128, (sum, _)| total.wrapping_add(*sum)))
    }

    /// Returns the sums for `PartitionContent.digests`.
    pub fn to_wire(&self) -> Vec<Vec<u8>> {
        self.0.iter().map(|sum| sum.to_le_bytes().to_vec()).collect()
    }

    /// Reads `PartitionContent.digests`. A sum of another length than 16 bytes counts as zero.
    pub fn from_wire(sums: &[Vec<u8>]) -> ContentDigest {
        ContentDigest(sums.iter().map(|sum| sum[..].try_into().map_or(0, u128::from_le_bytes)).collect())
    }
}

/// Returns the hash of each part of the row, with the position of its sum. Each hash also covers the key.
fn hashes(row: &StoredRow) -> impl Iterator<Item = (usize, u128)> {
    let key = xxh3_128(&row.key);
    let vectors = row.vectors.iter().filter(|vector| !vector.is_kept()).map(move |vector| {
        let part = usize::from(vector.ordinal) + 1;
        part_hash(key, part, bytemuck::cast_slice(&vector.values), vector.norm.to_bits())
    });
    [part_hash(key, 0, &row.payload, 0)].into_iter().chain(vectors)
}

/// Hashes one part of a row together with the hash of its key.
fn part_hash(key: u128, part: usize, bytes: &[u8], seed: u32) -> (usize, u128) {
    let input = [key, xxh3_128_with_seed(bytes, seed.into())];
    (part, xxh3_128_with_seed(bytemuck::cast_slice(&input), part as u64))
}
