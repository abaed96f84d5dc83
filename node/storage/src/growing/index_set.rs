//! The indexes of one kind in a chunk, and their builds.
//!
//! A reader can be paused or stopped at any time, so no reader waits for another one. Instead, it indexes one
//! small **part** of the rows at a time, without a lock, and stores it. Concurrent and later readers continue
//! behind the stored parts, and finally merge them. The indexes of two chunks are parts of their merged
//! chunk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Chunk;

/// A new part ends with this number of rows, or with the row that exceeds this size of payloads in bytes.
const PART_ROWS: u32 = 4_096;
const PART_BYTES: usize = 1 << 20;
/// The memory that the indexes can use for each row, independent of its payload, in bytes.
const ROW_BYTES: usize = 1_024;

/// An index of one field over some adjacent rows.
pub(super) trait FieldIndex: Sized {
    /// Maximum number of such indexes in a chunk. Other fields are read each time.
    const FIELDS_MAX: usize;
    /// Maximum memory of these indexes, as a multiple of the payloads.
    const PAYLOAD_FACTOR_MAX: usize;

    /// Approximate memory size, in bytes.
    fn bytes(&self) -> usize;
    fn rows(&self) -> u32;
    /// Merges parts that cover `rows` rows. Can return `None` once another reader has made this obsolete.
    fn merge(parts: &IndexParts<Self>, rows: usize, is_obsolete: &dyn Fn() -> bool) -> Option<Self>;
}

/// Indexes that do not overlap, by their first row.
pub(super) type IndexParts<T> = BTreeMap<u32, Arc<T>>;

/// See the module. Entries keep their positions.
#[derive(Debug)]
pub(super) struct IndexSet<K, T>(Mutex<Vec<(K, IndexState<T>)>>);

#[derive(Debug)]
enum IndexState<T> {
    Building(IndexParts<T>),
    Complete(Arc<T>),
    TooLarge,
}

impl<T: FieldIndex> IndexState<T> {
    fn parts(&self) -> IndexParts<T> {
        match self {
            IndexState::Building(parts) => parts.clone(),
            IndexState::Complete(index) => IndexParts::from([(0, index.clone())]),
            IndexState::TooLarge => IndexParts::new(),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            IndexState::Building(parts) => parts.values().map(|part| part.bytes()).sum(),
            IndexState::Complete(index) => index.bytes(),
            IndexState::TooLarge => 0,
        }
    }
}

impl<K, T> Default for IndexSet<K, T> {
    fn default() -> IndexSet<K, T> {
        IndexSet(Mutex::default())
    }
}

impl<K: Clone + PartialEq, T: FieldIndex> IndexSet<K, T> {
    /// Merges the indexes of two neighbouring chunks; the right one starts at the row `shift`.
    pub fn join(left: &IndexSet<K, T>, right: &IndexSet<K, T>, shift: u32) -> IndexSet<K, T> {
        let joined = IndexSet::default();
        for (set, shift) in [(right, shift), (left, 0)] {
            for (key, state) in set.0.lock().iter() {
                if let Some(position) = joined.position(key)
                    && let IndexState::Building(parts) = &mut joined.0.lock()[position].1
                {
                    parts.extend(state.parts().into_iter().map(|(from, part)| (from + shift, part)));
                }
            }
        }
        joined
    }

    pub fn has(&self, key: &K) -> bool {
        self.0.lock().iter().any(|(other, state)| other == key && matches!(state, IndexState::Complete(_)))
    }

    pub fn bytes(&self) -> usize {
        self.0.lock().iter().map(|(_, state)| state.bytes()).sum()
    }

    /// Returns the index for `key`, after `index_rows` has built its missing parts. Returns `None` if the
    /// indexes are too many or too large, or if a row is invalid.
    pub fn get(
        &self,
        chunk: &Chunk,
        key: &K,
        index_rows: &dyn Fn(Range<u32>) -> Option<T>,
    ) -> Option<Arc<T>> {
        let position = self.position(key)?;
        loop {
            let parts = match &self.0.lock()[position].1 {
                IndexState::Building(parts) => parts.clone(),
                IndexState::Complete(index) => return Some(index.clone()),
                IndexState::TooLarge => return None,
            };
            if let Some(rows) = next_part(chunk, &parts) {
                self.add_part(chunk, position, rows.start, index_rows(rows)?);
                continue;
            }
            let index = if parts.len() == 1 {
                parts.into_values().next()
            } else {
                T::merge(&parts, chunk.rows(), &|| self.has(key)).map(Arc::new)
            };
            if !self.has(key) {
                self.0.lock()[position].1 = IndexState::Complete(index?);
            }
        }
    }

    /// Finds or adds the entry of `key`.
    fn position(&self, key: &K) -> Option<usize> {
        let mut entries = self.0.lock();
        let position = entries.iter().position(|(other, _)| other == key);
        if position.is_some() || entries.len() >= T::FIELDS_MAX {
            return position;
        }
        entries.push((key.clone(), IndexState::Building(IndexParts::new())));
        Some(entries.len() - 1)
    }

    fn add_part(&self, chunk: &Chunk, position: usize, from: u32, part: T) {
        let bytes_max = chunk.payload_bytes() * T::PAYLOAD_FACTOR_MAX + chunk.rows() * ROW_BYTES;
        let fits = self.bytes() + part.bytes() <= bytes_max;
        let state = &mut self.0.lock()[position].1;
        // All readers divide the rows equally, so another one may have added the same part.
        if let IndexState::Building(parts) = state
            && !parts.contains_key(&from)
        {
            if fits {
                parts.insert(from, Arc::new(part));
            } else {
                *state = IndexState::TooLarge;
            }
        }
    }
}

/// Returns the first rows that are not in `parts`.
fn next_part<T: FieldIndex>(chunk: &Chunk, parts: &IndexParts<T>) -> Option<Range<u32>> {
    let mut start = 0;
    while let Some(part) = parts.get(&start) {
        start += part.rows();
    }
    assert!(start <= chunk.len(), "the parts lie within their chunk");
    let gap_end = parts.range(start..).next().map_or(chunk.len(), |(from, _)| *from);
    let mut end = start;
    let mut bytes = 0;
    while end < gap_end && end - start < PART_ROWS && bytes < PART_BYTES {
        bytes += chunk.payload(end).len();
        end += 1;
    }
    (start < end).then_some(start..end)
}
