//! Statistics of a sparse vector, for inverse document frequencies.

/// Numbers of live records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SparseStats {
    /// The counted indices, ascending.
    indices: Vec<u32>,
    /// Records with the vector.
    pub records: u64,
    /// For each counted index: records with a value for it.
    pub containing: Vec<u64>,
}

impl SparseStats {
    /// Creates empty statistics for these indices, which must ascend.
    pub fn new(indices: Vec<u32>) -> SparseStats {
        SparseStats { records: 0, containing: vec![0; indices.len()], indices }
    }

    /// Adds a record with a vector that has these indices.
    pub(super) fn add_record(&mut self, indices: impl Iterator<Item = u32>) {
        self.records += 1;
        for position in indices.filter_map(|index| self.indices.binary_search(&index).ok()) {
            self.containing[position] += 1;
        }
    }

    /// Adds this number of records. `containing` returns how many of them have an index.
    pub(super) fn add_counts(&mut self, records: usize, containing: impl Fn(u32) -> usize) {
        self.records += records as u64;
        for (sum, index) in self.containing.iter_mut().zip(&self.indices) {
            *sum += containing(*index) as u64;
        }
    }
}
