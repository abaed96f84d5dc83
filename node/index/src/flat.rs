//! Exact search: compares every accepted row.
//!
//! It is used if the filter accepts few rows, for rows of the growing segment that have no graph yet, and if
//! a graph search returns too few rows. Distances are computed for four accepted rows at a time.
//!
//! Rows in large files are read in batches. The disk loads the next batch meanwhile, and finished batches
//! leave the resident set.

use std::ops::Range;

use bytes::Bytes;
use flotilla_meter as meter;

use super::distance::prefetch::prefetch;
use super::file_format::{IndexFormat, check_len};
use super::row_filter::is_live;
use super::{
    BuildInput, Cancelled, IndexError, IndexSearch, Neighbor, RowFilter, Stats, TopK, VectorIndex,
    VectorQuery,
};

/// A scan charges once for about this number of bytes, or for 1,024 short rows.
const CHARGED_BYTES: usize = 256 << 10;

/// Maximum size of a batch of rows from files, in bytes and in rows.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_ROWS: usize = 4_096;
/// The unit in which the kernel reads files, in bytes.
const PAGE_BYTES: usize = 4_096;

/// Returns the range around the ascending `batch`, if it is cheaper to read all of it than each row
/// separately.
fn dense_range(batch: &[u32], row_bytes: usize) -> Option<Range<usize>> {
    let range = *batch.first()? as usize..*batch.last()? as usize + 1;
    (range.len() * row_bytes <= batch.len() * (row_bytes + PAGE_BYTES)).then_some(range)
}

impl VectorQuery<'_> {
    /// Adds every accepted row to `top` and returns their number. To scan a large block in parts, pass the
    /// number of the first row of the part as `base_row`: [`VectorQuery::filter`] and the neighbours then use
    /// `base_row + i` for row `i`.
    pub fn scan(&self, base_row: u32, top: &mut TopK) -> u64 {
        let all = 0..self.rows.len() as u32;
        match self.filter {
            RowFilter::All => self.offer(all, base_row, top),
            RowFilter::Bits(bits) if base_row == 0 => {
                let rows = bits.iter().take_while(|row| (*row as usize) < self.rows.len());
                self.offer(rows, base_row, top)
            }
            RowFilter::Bits(bits) => {
                let accepted = all.filter(|row| bits.contains(base_row.saturating_add(*row)));
                self.offer(accepted, base_row, top)
            }
            RowFilter::Live { deleted_at, at } => {
                let live = all.filter(|row| is_live(deleted_at, at, base_row.saturating_add(*row)));
                self.offer(live, base_row, top)
            }
            RowFilter::AllExcept(excluded) => {
                let accepted =
                    all.filter(|row| excluded.binary_search(&base_row.saturating_add(*row)).is_err());
                self.offer(accepted, base_row, top)
            }
        }
    }

    /// Returns the `k` nearest accepted rows, nearest first.
    pub fn exact(&self, k: usize) -> Vec<Neighbor> {
        let mut top = TopK::new(k);
        self.scan(0, &mut top);
        top.into_sorted()
    }

    /// Computes the distances of `row_ids`, which must exist and ascend, and adds them to `top`.
    fn offer(&self, mut row_ids: impl Iterator<Item = u32>, base_row: u32, top: &mut TopK) -> u64 {
        if top.k() == 0 {
            return 0;
        }
        if self.rows.file().is_none() {
            return self.offer_in_place(row_ids, base_row, top);
        }
        let mut count = 0;
        let mut next = self.request_batch(&mut row_ids);
        while !next.is_empty() {
            let batch = std::mem::replace(&mut next, self.request_batch(&mut row_ids));
            count += batch.len() as u64;
            if let Some(range) = dense_range(&batch, self.row_bytes()) {
                self.offer_in_place(batch.into_iter(), base_row, top);
                self.rows.release(range);
            } else {
                for found in self.rescore(top.k(), batch.into_iter(), &mut Stats::default()) {
                    top.push(Neighbor { row: base_row.saturating_add(found.row), ..found });
                }
            }
        }
        count
    }

    fn row_bytes(&self) -> usize {
        self.rows.dims() * size_of::<f32>()
    }

    /// Charges for the distances to this number of rows.
    pub(crate) fn charge_rows(&self, count: usize) {
        meter::read(count * self.row_bytes());
        meter::charge(count * 10);
    }

    /// Returns the next batch of `row_ids`, and starts to load it if its rows are close together.
    fn request_batch(&self, row_ids: &mut dyn Iterator<Item = u32>) -> Vec<u32> {
        let batch: Vec<u32> = row_ids.take((BATCH_BYTES / self.row_bytes()).clamp(1, BATCH_ROWS)).collect();
        if let Some(range) = dense_range(&batch, self.row_bytes()) {
            self.rows.will_read(range);
        }
        batch
    }

    /// Like [`VectorQuery::offer`], for rows in memory.
    fn offer_in_place(&self, row_ids: impl Iterator<Item = u32>, base_row: u32, top: &mut TopK) -> u64 {
        self.measure_in_place(row_ids, |row, distance| {
            top.push(Neighbor { row: base_row.saturating_add(row), distance });
        })
    }

    /// Passes each of these rows with its distance to `found`, and returns their number. Computes four
    /// distances at a time.
    pub(crate) fn measure_in_place(
        &self,
        row_ids: impl Iterator<Item = u32>,
        mut found: impl FnMut(u32, f32),
    ) -> u64 {
        let VectorQuery { rows, distance, vector, .. } = *self;
        let mut count = 0_u64;
        let kernel = distance.kernel();
        let mut batch = [0u32; 4];
        let mut batch_len = 0;
        let charged_rows = (CHARGED_BYTES / self.row_bytes().max(1)).clamp(4, 1_024).next_power_of_two();
        for row in row_ids {
            prefetch(rows.row(row), 2);
            batch[batch_len] = row;
            batch_len += 1;
            count += 1;
            if batch_len == 4 {
                let distances = kernel.four(vector, &rows.four(batch));
                for (row, distance) in batch.into_iter().zip(distances) {
                    found(row, distance);
                }
                batch_len = 0;
                if count as usize & (charged_rows - 1) == 0 {
                    self.charge_rows(charged_rows);
                }
            }
        }
        self.charge_rows(count as usize % charged_rows);
        if let Some(&last) = batch[..batch_len].last() {
            // The kernel for one row rounds differently, so a score would depend on the position of its row.
            batch[batch_len..].fill(last);
            for (row, distance) in batch[..batch_len].iter().zip(kernel.four(vector, &rows.four(batch))) {
                found(*row, distance);
            }
        }
        count
    }
}

/// The exact index. It stores only the number of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlatIndex {
    len: u32,
}

const FORMAT: IndexFormat<5> = IndexFormat { magic: *b"FLFLAT\r\n", version: 1 };

impl VectorIndex for FlatIndex {
    type Params = ();

    fn build(BuildInput { rows, progress, .. }: BuildInput<'_>, _: &()) -> Result<Self, Cancelled> {
        progress.advance(rows.len() as u64)?;
        Ok(Self { len: rows.len() as u32 })
    }

    fn search_distinct(
        &self,
        IndexSearch { query, k, .. }: &IndexSearch<'_>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let mut top = TopK::new(*k);
        stats.distances += query.scan(0, &mut top);
        stats.visited += query.rows.len() as u64;
        top.into_sorted()
    }

    fn len(&self) -> usize {
        self.len as usize
    }

    fn to_bytes(&self) -> Vec<u8> {
        FORMAT.encode(&[self.len], &[], &[])
    }

    fn open(bytes: Bytes) -> Result<Self, IndexError> {
        let header = FORMAT.decode(&bytes)?;
        check_len(&bytes, size_of_val(&header) as u64)?;
        Ok(Self { len: header[3] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_vectors::clustered;
    use crate::{Bitset, Distance, Rows, conformance};

    #[test]
    #[ignore = "slow"]
    fn passes_conformance_suite() {
        conformance::check_all::<FlatIndex>(&(), true);
    }

    #[test]
    fn scan_in_parts_equals_full_scan() {
        let sample = clustered(3, 200, 12, 5);
        let bits = Bitset::with_rows(200, (0..200).filter(|row| row % 3 == 0));
        for filter in [RowFilter::All, RowFilter::Bits(&bits)] {
            let query = VectorQuery::new(sample.rows(), Distance::Euclidean, sample.rows().row(17))
                .with_filter(filter);
            let mut top = TopK::new(9);
            for (base_row, range) in [(0, 0..50), (50, 50..53), (53, 53..200)] {
                let rows = Rows::new(&sample.data[range.start * 12..range.end * 12], 12).unwrap();
                VectorQuery { rows, ..query }.scan(base_row, &mut top);
            }
            assert_eq!(query.exact(9), top.into_sorted());
        }
    }

    #[test]
    fn filter_may_exceed_the_block() {
        let sample = clustered(3, 10, 4, 2);
        let bits = Bitset::full(1000);
        let query = VectorQuery::new(sample.rows(), Distance::Dot, sample.rows().row(0));
        assert_eq!(query.with_filter(RowFilter::Bits(&bits)).exact(100).len(), 10);
    }
}
