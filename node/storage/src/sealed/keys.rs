//! The keys of a sealed segment, by row and in key order.
//!
//! The file `keys` contains the end of each row's key (u64 each), the rows in key order (u32 each), and the
//! keys' bytes. For the file `bloom`, see [`bloom`](super::bloom). Each key occurs only once in a present
//! segment.

use std::cmp::Ordering;
use std::path::{Path, PathBuf};

use flotilla_env::SegmentFile;
use flotilla_index::distance::prefetch::prefetch;
use flotilla_model::limits::KEY_BYTES_MAX;

use super::bloom;
use super::file::{FileEntry, FileWriter, cast};
use crate::Fault;

pub(super) const KEYS: &str = "keys";
pub(super) const BLOOM: &str = "bloom";

/// The mapped key files.
#[derive(Debug)]
pub(super) struct Keys {
    path: PathBuf,
    keys: SegmentFile,
    /// A copy, because damage would let a write store a key twice, also on a replica that no request checks.
    bloom: Vec<u64>,
    rows: usize,
    /// Length of each key, if all have the same length; the key ends then need not be read.
    key_len: Option<usize>,
    /// The greatest key. Imports often write ascending keys, which then need no lookup in the Bloom filter of
    /// each segment.
    last: Vec<u8>,
}

/// The first 16 bytes after the start that all keys share, in an order-preserving form. Sorting by them
/// rarely has to compare whole keys.
type KeyPrefix = [u64; 2];

fn key_prefix(key: &[u8]) -> KeyPrefix {
    let mut bytes = [0; 16];
    let len = key.len().min(bytes.len());
    bytes[..len].copy_from_slice(&key[..len]);
    let (words, _) = bytes.as_chunks::<8>();
    [u64::from_be_bytes(words[0]), u64::from_be_bytes(words[1])]
}

/// Writes both files. `key(row)` returns each row's key.
pub(super) fn write<'a>(
    dir: &Path,
    rows: u32,
    key: &dyn Fn(u32) -> Result<&'a [u8], Fault>,
) -> Result<[FileEntry; 2], Fault> {
    let mut file = FileWriter::create(dir, KEYS)?;
    let mut end = 0_u64;
    let mut common = if rows == 0 { &[] } else { key(0)? };
    for row in 0..rows {
        let key = key(row)?;
        if !key.starts_with(common) {
            common = &common[..common.iter().zip(key).take_while(|(a, b)| a == b).count()];
        }
        end += key.len() as u64;
        file.write(&end.to_le_bytes())?;
    }
    // The loop above has read every key, so this does not fail.
    let read_key = |row: u32| key(row).unwrap_or_default();
    let mut sorted: Vec<(KeyPrefix, u32)> =
        (0..rows).map(|row| (key_prefix(&read_key(row)[common.len()..]), row)).collect();
    sorted.sort_unstable_by(|(a, row_a), (b, row_b)| {
        a.cmp(b).then_with(|| read_key(*row_a).cmp(read_key(*row_b)))
    });
    for (_, row) in &sorted {
        file.write(&row.to_le_bytes())?;
    }
    drop(sorted);
    assert_eq!(file.bytes(), u64::from(rows) * 12, "readers expect the keys after 12 bytes per row");
    for row in 0..rows {
        file.write(key(row)?)?;
    }
    let keys = file.finish()?;
    let mut file = FileWriter::create(dir, BLOOM)?;
    file.write(bytemuck::cast_slice(&bloom::build(rows as usize, (0..rows).map(read_key))))?;
    Ok([keys, file.finish()?])
}

/// Returns the common length of all keys, computed from their ends; `None` if the lengths differ.
fn common_key_len(ends: &[u8]) -> Option<usize> {
    let (ends, _) = ends.as_chunks::<8>();
    // A key contains a tag byte and at most `KEY_BYTES_MAX` bytes. Larger values are damage and could
    // overflow below.
    let first =
        Some(u64::from_le_bytes(*ends.first()?)).filter(|first| *first <= KEY_BYTES_MAX as u64 + 1)?;
    let is_uniform = ends.iter().zip(1..).all(|(end, count)| u64::from_le_bytes(*end) == first * count);
    is_uniform.then_some(first as usize)
}

impl Keys {
    /// Opens both files and verifies every byte. Builds a damaged Bloom filter again, but only in memory.
    pub fn open(dir: &Path, rows: u32, keys: &FileEntry, bloom: &FileEntry) -> Result<Keys, Fault> {
        let path = keys.path(dir);
        let keys = keys.open_checked(dir)?;
        if keys.len() < rows as usize * 12 {
            return Err(Fault::damaged(
                path,
                0,
                format!("{} bytes of keys do not fit {rows} rows", keys.len()),
            ));
        }
        keys.disable_read_ahead();
        let rows = rows as usize;
        let key_len = common_key_len(&keys[..rows * 8]);
        let mut keys = Keys { path, keys, bloom: Vec::new(), rows, key_len, last: Vec::new() };
        let stored = bloom.open_checked(dir).ok().and_then(|file| Some(cast(&file)?.to_vec()));
        keys.bloom = stored.unwrap_or_else(|| {
            bloom::build(rows, (0..rows as u32).map(|row| keys.get(row).unwrap_or_default()))
        });
        if let Some(row) = keys.by_key(rows.saturating_sub(1)) {
            keys.last = keys.get(row)?.to_vec();
        }
        Ok(keys)
    }

    fn damaged(&self, offset: usize) -> Fault {
        Fault::damaged(&self.path, offset as u64, "an offset points beyond the end of the file")
    }

    fn end(&self, row: usize) -> Option<usize> {
        let word = self.keys[..self.rows * 8].as_chunks::<8>().0.get(row)?;
        usize::try_from(u64::from_le_bytes(*word)).ok()
    }

    fn start(&self, row: usize) -> Option<usize> {
        row.checked_sub(1).map_or(Some(0), |before| self.end(before))
    }

    /// Returns the row's key.
    pub fn get(&self, row: u32) -> Result<&[u8], Fault> {
        let row = row as usize;
        let range = match self.key_len {
            Some(key_len) => Some(row * key_len..(row + 1) * key_len),
            None => self.start(row).zip(self.end(row)).map(|(start, end)| start..end),
        };
        range.and_then(|range| self.keys[self.rows * 12..].get(range)).ok_or_else(|| self.damaged(row * 8))
    }

    /// Prefetches the offset of the row's key, or the key itself if `is_offset_cached`.
    pub fn prefetch(&self, row: u32, is_offset_cached: bool) {
        let row = row as usize;
        let offset = match (is_offset_cached, self.key_len) {
            (false, Some(_)) => return,
            (false, None) => row * 8,
            (true, Some(key_len)) => self.rows * 12 + row * key_len,
            (true, None) => self.rows * 12 + self.start(row).unwrap_or(0),
        };
        prefetch(self.keys.get(offset..).unwrap_or_default(), 1);
    }

    /// Returns the row at this position in key order; `None` after the last row.
    pub fn by_key(&self, position: usize) -> Option<u32> {
        let sorted: &[u32] = cast(&self.keys[self.rows * 8..self.rows * 12])?;
        sorted.get(position).copied()
    }

    /// Returns the row of a key.
    pub fn find(&self, key: &[u8]) -> Result<Option<u32>, Fault> {
        self.find_where(key, |_| true)
    }

    /// Returns the first wanted row of a key. Only a packed past segment has several.
    pub fn find_where(&self, key: &[u8], is_wanted: impl Fn(u32) -> bool) -> Result<Option<u32>, Fault> {
        if *key > *self.last || !bloom::may_contain(&self.bloom, key) {
            return Ok(None);
        }
        let position = self.first_position(|found| found < key)?;
        for row in (position..).map_while(|position| self.by_key(position)) {
            if self.get(row)? != key {
                break;
            }
            if is_wanted(row) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    /// Returns the first position in key order with a key greater than `after`.
    pub fn after(&self, after: Option<&[u8]>) -> Result<usize, Fault> {
        after.map_or(Ok(0), |after| self.first_position(|found| found.cmp(after) != Ordering::Greater))
    }

    fn first_position(&self, is_before: impl Fn(&[u8]) -> bool) -> Result<usize, Fault> {
        let mut low = 0;
        let mut high = self.rows;
        while low < high {
            let middle = low + (high - low) / 2;
            let row = self.by_key(middle).ok_or_else(|| self.damaged(self.rows * 8 + middle * 4))?;
            if is_before(self.get(row)?) { low = middle + 1 } else { high = middle }
        }
        Ok(low)
    }

    /// Size of both files, in bytes.
    pub fn bytes(&self) -> u64 {
        (self.keys.len() + size_of_val(&self.bloom[..])) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_key_len_is_detected() {
        let key_len = |ends: &[u64]| {
            common_key_len(&ends.iter().flat_map(|end| end.to_le_bytes()).collect::<Vec<u8>>())
        };
        assert_eq!(key_len(&[9, 18, 27]), Some(9));
        assert_eq!(key_len(&[9, 18, 28]), None);
        assert_eq!(key_len(&[1_025]), Some(1_025));
        assert_eq!(key_len(&[u64::MAX / 2, u64::MAX]), None);
        assert_eq!(key_len(&[]), None);
    }

    #[test]
    fn keys_with_common_prefix_are_sorted_and_found() {
        let long = "the same for more than sixteen bytes";
        let mut keys: Vec<Vec<u8>> = ["b", "a\0", "a", "", "a\0\0", "a\0b"].map(|key| key.into()).into();
        keys.extend((0..40).map(|n| format!("{long}{}", n * 7 % 40).into_bytes()));
        let dir = tempfile::tempdir().unwrap();
        let rows = keys.len() as u32;
        let [file, bloom] = write(dir.path(), rows, &|row| Ok(&keys[row as usize])).unwrap();
        let opened = Keys::open(dir.path(), rows, &file, &bloom).unwrap();
        let ordered = (0..keys.len()).map(|position| opened.by_key(position).unwrap());
        let ordered: Vec<&[u8]> = ordered.map(|row| opened.get(row).unwrap()).collect();
        assert!(ordered.is_sorted_by(|a, b| a < b), "{ordered:?}");
        for (key, row) in keys.iter().zip(0..) {
            assert_eq!(opened.find(key).unwrap(), Some(row));
        }
        assert_eq!(opened.find(b"z").unwrap(), None);
    }
}
