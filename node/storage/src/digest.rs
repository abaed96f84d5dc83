//! Digests, with which replicas check that they contain the same records at a log index.
//!
//! A digest is the wrapping 128-bit sum of one *mark* per live row. It depends neither on the order of the
//! rows nor on their segments, and a row is added or removed in one step. There are two kinds:
//!
//! * **rolling**: the mark covers key and write index. The store updates this digest with every write,
//!   without reading rows. If it differs between replicas, they did not apply the same commands with the same
//!   effect.
//! * **deep** ([`DeepDigestScan`]): the mark covers all stored data: key, write index, payload, and the bits
//!   of each vector with its original length. Computing this digest reads every live row of a view, in steps.
//!
//! **Invariant.** The rolling digest of a view equals the digest computed from its rows ([`recount`]). The
//! definition of marks never changes, because different program versions compare their digests.
//!
//! A digest is not a signature: an attacker could choose keys that collide. It detects faults, not
//! manipulation.

use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::stored::closed;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_128, xxh3_128_with_seed};

use super::sealed::SealedFiles;
use super::{Fault, StoredRow, View};

/// The sum of the rows' marks; zero without rows. See the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digest(pub(super) u128);
closed!(Digest);

impl Digest {
    pub(super) fn add(&mut self, mark: u128) {
        self.0 = self.0.wrapping_add(mark);
    }

    pub(super) fn remove(&mut self, mark: u128) {
        self.0 = self.0.wrapping_sub(mark);
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Returns the mark of a row for the rolling digest.
pub(super) fn row_mark(key: &[u8], write_index: LogIndex) -> u128 {
    let mut input = [0; 24];
    input[..16].copy_from_slice(&xxh3_128(key).to_le_bytes());
    input[16..].copy_from_slice(&write_index.to_le_bytes());
    xxh3_128_with_seed(&input, 1)
}

/// Returns the mark of a row for the deep digest. Each part is preceded by its length, so that different rows
/// have different input.
pub(super) fn deep_row_mark(row: &StoredRow, write_index: LogIndex) -> u128 {
    let mut hasher = Xxh3::with_seed(2);
    hash_part(&mut hasher, &write_index.to_le_bytes());
    hash_part(&mut hasher, &row.key);
    hash_part(&mut hasher, &row.payload);
    for vector in &row.vectors {
        hash_part(&mut hasher, &vector.ordinal.to_le_bytes());
        hash_part(&mut hasher, &vector.norm.to_bits().to_le_bytes());
        hash_part(&mut hasher, bytemuck::cast_slice(&vector.values));
    }
    hasher.digest128()
}

/// Hashes the length first, so that the boundaries between parts affect the hash.
fn hash_part(hasher: &mut Xxh3, bytes: &[u8]) {
    hasher.update(&(bytes.len() as u64).to_le_bytes());
    hasher.update(bytes);
}

/// Computes the rolling digest of a view from the keys and write indexes of its rows.
pub fn recount(view: &View) -> Result<Digest, Fault> {
    let mut digest = Digest::default();
    for segment in view.segments() {
        for row in 0..segment.rows() {
            if segment.is_live(row) {
                digest.add(row_mark(&segment.key(row)?.to_bytes(), segment.write_index(row)));
            }
        }
    }
    Ok(digest)
}

/// A deep digest in progress. It keeps its view's files and memory until it is dropped.
#[derive(Debug)]
pub struct DeepDigestScan {
    view: View,
    segment: usize,
    row: u32,
    rows_read: u64,
    rolling: Digest,
    digest: Digest,
}

impl DeepDigestScan {
    /// Starts at the first row of the view.
    pub fn new(view: View) -> DeepDigestScan {
        DeepDigestScan { view, segment: 0, row: 0, rows_read: 0, rolling: Digest(0), digest: Digest(0) }
    }

    /// Reads about `bytes` more bytes. Returns the digest after the last row, else `None`.
    ///
    /// # Errors
    /// Damage, if a row cannot be read or the rows do not match the rolling digest.
    pub fn step(&mut self, bytes: usize) -> Result<Option<Digest>, Fault> {
        let mut bytes_read = 0;
        while let Some(segment) = self.view.segment(self.segment) {
            let sealed = segment.sealed_files();
            while self.row < segment.rows() {
                if bytes_read >= bytes {
                    return Ok(None);
                }
                meter::charge(10);
                if let Some(SealedFiles(sealed)) = &sealed {
                    sealed.read_ahead(self.row);
                }
                if segment.is_live(self.row) {
                    let row = self.view.stored(segment, self.row)?;
                    let write_index = segment.write_index(self.row);
                    bytes_read += row.size();
                    meter::charge(row.size());
                    self.rows_read += 1;
                    self.rolling.add(row_mark(&row.key, write_index));
                    self.digest.add(deep_row_mark(&row, write_index));
                }
                self.row += 1;
            }
            self.segment += 1;
            self.row = 0;
        }
        match self.view.digest() {
            expected if expected == self.rolling => Ok(Some(self.digest)),
            expected => {
                let reason = format!("its rows have the digest {}, the store has {expected}", self.rolling);
                Err(Fault::damaged(format!("the view at log index {}", self.view.at), 0, reason))
            }
        }
    }

    /// Returns the share of live rows read so far, 0 to 1.
    pub fn progress(&self) -> f32 {
        match self.view.live() {
            0 => 1.0,
            live => self.rows_read as f32 / live as f32,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::row::StoredVector;

    /// Fixed values, because different program versions compare their digests.
    #[test]
    fn marks_never_change() {
        let mut digest = Digest::default();
        digest.add(row_mark(b"key", 7));
        let rolling = digest.to_string();
        let vector = StoredVector { ordinal: 1, norm: 2.0, values: vec![0.6, 0.8] };
        let row = StoredRow {
            version: 0,
            key: b"key".to_vec(),
            vectors: vec![vector],
            payload: Bytes::from_static(b"payload"),
        };
        let deep = Digest(deep_row_mark(&row, 7)).to_string();
        assert_eq!(
            (rolling.as_str(), deep.as_str()),
            ("552f3913472200ff74072b0642058d9a", "2451c4692a0612215242ec5233a944fa")
        );
    }

    #[test]
    fn deep_mark_covers_every_part() {
        let vector = |ordinal, norm, values: &[f32]| StoredVector { ordinal, norm, values: values.to_vec() };
        let row = |key: &[u8], payload: &'static [u8], vectors| StoredRow {
            version: 0,
            key: key.to_vec(),
            payload: Bytes::from_static(payload),
            vectors,
        };
        let rows = [
            row(b"ab", b"c", vec![]),
            row(b"a", b"bc", vec![]),
            row(b"a", b"b", vec![vector(0, 1.0, &[1.0])]),
            row(b"a", b"b", vec![vector(0, 1.0, &[-1.0])]),
            row(b"a", b"b", vec![vector(1, 1.0, &[1.0])]),
            row(b"a", b"b", vec![vector(0, 2.0, &[1.0])]),
            row(b"a", b"b", vec![vector(0, 1.0, &[1.0]), vector(1, 1.0, &[1.0])]),
        ];
        let mut marks: Vec<u128> = rows.iter().map(|row| deep_row_mark(row, 1)).collect();
        marks.push(deep_row_mark(&rows[0], 2));
        marks.push(row_mark(b"ab", 1));
        marks.push(row_mark(b"ab", 2));
        marks.push(row_mark(b"a", 1));
        let count = marks.len();
        marks.sort_unstable();
        marks.dedup();
        assert_eq!(marks.len(), count);
    }

    #[test]
    fn digest_ignores_order() {
        let marks: Vec<u128> = (0..50_u64).map(|n| row_mark(&n.to_le_bytes(), n)).collect();
        let mut digest = Digest::default();
        marks.iter().for_each(|mark| digest.add(*mark));
        assert_ne!(digest, Digest::default());
        marks.iter().rev().for_each(|mark| digest.remove(*mark));
        assert_eq!(digest, Digest::default());
    }
}
