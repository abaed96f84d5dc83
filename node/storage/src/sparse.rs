//! The index of a sparse vector, and its statistics for inverse document frequencies.

use flotilla_index::{InvertedIndex, metered};

/// The index of a sparse vector in a sealed segment. It numbers the rows that have the vector by *slots*.
#[derive(Clone, Copy, Debug)]
pub struct SparseIndex<'a> {
    /// Also contains the deleted rows.
    pub index: &'a InvertedIndex,
    /// The row of each slot, ascending; `None` if every row has the vector.
    pub slot_rows: Option<&'a [u32]>,
    /// The slots with an empty vector, ascending.
    pub empty_slots: &'a [u32],
}

impl SparseIndex<'_> {
    /// Returns the slots of those rows that have the vector with at least one index.
    pub fn slots(&self, rows: impl Iterator<Item = u32>) -> Vec<u32> {
        let mut slots: Vec<u32> = match self.slot_rows {
            Some(map) => {
                metered::each(20, rows).filter_map(|row| Some(map.binary_search(&row).ok()? as u32)).collect()
            }
            None => metered::each(2, rows).collect(),
        };
        if !self.empty_slots.is_empty() {
            slots.retain(|slot| self.empty_slots.binary_search(slot).is_err());
        }
        slots
    }
}

/// Numbers of live records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SparseStats {
    /// The counted indices, ascending.
    indices: Vec<u32>,
    /// Records with the vector, unless it is empty.
    pub records: u64,
    /// For each counted index: records with a value for it.
    pub containing: Vec<u64>,
}

impl SparseStats {
    /// Creates empty statistics for these indices, which must ascend.
    pub fn new(indices: Vec<u32>) -> SparseStats {
        SparseStats { records: 0, containing: vec![0; indices.len()], indices }
    }

    /// Returns empty statistics for the same indices.
    pub fn emptied(&self) -> SparseStats {
        SparseStats::new(self.indices.clone())
    }

    /// Removes records that were added. `other` must have the same indices.
    pub fn subtract(&mut self, other: &SparseStats) {
        self.records = self.records.saturating_sub(other.records);
        self.containing
            .iter_mut()
            .zip(&other.containing)
            .for_each(|(sum, count)| *sum = sum.saturating_sub(*count));
    }

    /// Adds a record with a vector that has these indices.
    pub(super) fn add_record(&mut self, indices: impl Iterator<Item = u32>) {
        let mut indices = indices.peekable();
        self.records += u64::from(indices.peek().is_some());
        for position in indices.filter_map(|index| self.indices.binary_search(&index).ok()) {
            self.containing[position] += 1;
        }
    }

    /// Adds this number of records. `containing` returns how many of them have an index.
    pub(super) fn add_counts(&mut self, records: u64, containing: impl Fn(u32) -> u64) {
        self.records += records;
        for (sum, index) in self.containing.iter_mut().zip(&self.indices) {
            *sum += containing(*index);
        }
    }
}
