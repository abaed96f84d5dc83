//! Measures how much effort a search needs for a given recall, on a sample of rows, after the index was built.
//!
//! Each row of the sample is used as a query while it and all equal rows are excluded from the index
//! ([`RowFilter::AllExcept`]). The rows of the sample are different, so copies do not affect the result. For each value of
//! [`EFFORTS`], the result is compared with the [`K`] nearest rows of an exact scan. The calibration stores the mean recall
//! minus its standard error. A search for more than [`K`] rows uses proportionally more effort.
//!
//! Measured on 2026-11-22 with 300 real queries, and estimated from 200 excluded rows:
//!
//! ```text
//! recall at an effort of                   16     32     64    128
//! text vectors, 50,000 x 384   measured  0.856  0.935  0.975  0.993
//!                              estimated 0.830  0.925  0.965  0.990
//! uniform, 12,000 x 64         measured  0.483  0.670  0.852  0.964
//!                              estimated 0.366  0.559  0.775  0.934
//! ```
//!
//! The estimate is lower than the real recall, because the neighbours of a row are often linked through that row. An earlier
//! method used rows that were moved away from their nearest neighbour as queries. It overestimated the recall of uniform
//! vectors: 0.755, 0.860, 0.936, 0.980.

use std::collections::HashSet;

use super::{Cancelled, Distance, Progress, RowFilter, Rows, Stats, VectorIndex, VectorQuery};

/// The values of effort for which recall is measured.
pub const EFFORTS: [usize; 7] = [16, 32, 64, 128, 256, 512, 1024];
/// Length of a serialised calibration in bytes.
pub const BYTES: usize = 2 * EFFORTS.len();
/// Number of nearest rows that are compared.
pub const K: usize = 10;
const SAMPLE_ROWS: usize = 128;
const RECALL_SCALE: f32 = u16::MAX as f32;

/// The recall for each value of [`EFFORTS`], as a fraction of `u16::MAX`. All values are 0 if it was not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calibration {
    recalls: [u16; EFFORTS.len()],
}

impl Calibration {
    /// Measures an index of these rows.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn measure(
        index: &impl VectorIndex,
        rows: Rows<'_>,
        distance: Distance,
        progress: &Progress,
    ) -> Result<Calibration, Cancelled> {
        let mut sums = [(0.0f32, 0.0f32); EFFORTS.len()];
        let mut count = 0.0f32;
        for row in sample(index, rows.len()) {
            progress.advance(0)?;
            let Some(recalls) = leave_one_out_recalls(index, rows, distance, row) else { continue };
            count += 1.0;
            for (recall, (sum, squares)) in recalls.into_iter().zip(&mut sums) {
                (*sum, *squares) = (*sum + recall, *squares + recall * recall);
            }
        }
        let mut floor = 0;
        let recalls = sums.map(|(sum, squares)| {
            let mean = sum / count.max(1.0);
            let error = ((squares / count.max(1.0) - mean * mean).max(0.0) / count.max(1.0)).sqrt();
            floor = (((mean - error).clamp(0.0, 1.0) * RECALL_SCALE) as u16).max(floor);
            floor
        });
        Ok(Calibration { recalls })
    }

    /// Returns the effort that finds the fraction `target` of the `k` nearest rows, or `None` if no measured effort is
    /// sufficient.
    pub fn effort(&self, target: f32, k: usize) -> Option<usize> {
        let recalls = self.recalls.map(|recall| f32::from(recall) / RECALL_SCALE);
        let i = recalls.iter().position(|recall| *recall >= target)?;
        let (high, above) = (EFFORTS[i] as f32, recalls[i]);
        // The recall curve is concave, so linear interpolation never overestimates it.
        let effort = match i.checked_sub(1) {
            Some(previous) if above > recalls[previous] => {
                let (low, recall) = (EFFORTS[previous] as f32, recalls[previous]);
                low + (high - low) * (target - recall) / (above - recall)
            }
            _ => high,
        };
        let scale = k.max(K) as f32 / K as f32;
        Some((effort * scale).ceil() as usize)
    }

    /// Serialises the calibration.
    pub fn to_bytes(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        let chunks = bytes.as_chunks_mut::<2>().0;
        chunks.iter_mut().zip(self.recalls).for_each(|(to, recall)| *to = recall.to_le_bytes());
        bytes
    }

    /// Reads a serialised calibration.
    pub fn from_bytes(bytes: &[u8; BYTES]) -> Calibration {
        let chunks = bytes.as_chunks::<2>().0;
        Calibration {
            recalls: std::array::from_fn(|i| chunks.get(i).map_or(0, |chunk| u16::from_le_bytes(*chunk))),
        }
    }
}

/// Returns up to [`SAMPLE_ROWS`] rows with different vectors, spread over all rows.
fn sample(index: &impl VectorIndex, rows: usize) -> Vec<u32> {
    let (count, mut seen) = (SAMPLE_ROWS.min(rows), HashSet::new());
    let step = rows.checked_div(count).unwrap_or(0);
    let spread = (0..step).flat_map(|offset| (0..count).map(move |i| (i * step + offset) as u32));
    spread.filter(|row| seen.insert(index.duplicates().first(*row))).take(count).collect()
}

/// Returns the recall for each value of [`EFFORTS`], with `row` as the query and excluded from the index. Returns `None` for
/// the entry row of a graph, because every search starts there and finds nothing without it.
fn leave_one_out_recalls(
    index: &impl VectorIndex,
    rows: Rows<'_>,
    distance: Distance,
    row: u32,
) -> Option<[f32; EFFORTS.len()]> {
    let excluded: Vec<u32> = index.duplicates().rows(row).collect();
    let query = VectorQuery::new(rows, distance, rows.row(row)).with_filter(RowFilter::AllExcept(&excluded));
    let exact = query.exact(K);
    // No other rows exist, so the recall is 1.
    let Some(furthest) = exact.last().map(|neighbor| neighbor.distance) else {
        return Some([1.0; EFFORTS.len()]);
    };
    let recalls = EFFORTS.map(|effort| {
        let found = index.search(&query, K, effort, &mut Stats::default());
        let hits = found.iter().filter(|neighbor| neighbor.distance <= furthest).count();
        hits as f32 / exact.len() as f32
    });
    recalls.last().is_some_and(|best| *best > 0.0).then_some(recalls)
}

#[cfg(test)]
mod tests {
    use super::super::{AnyIndex, any_index, lsh, test_vectors};
    use super::*;

    #[test]
    fn effort_reaches_target_recall() {
        // With as many clusters as rows, the vectors are spread uniformly.
        for (clusters, params) in [
            (200, any_index::IndexBuildParams::default()),
            (200, any_index::IndexBuildParams::Lsh(lsh::LshBuildParams::default())),
            (5_000, any_index::IndexBuildParams::default()),
        ] {
            let sample = test_vectors::clustered(5, 5_000, 64, clusters);
            let queries = test_vectors::clustered(5, 5_200, 64, clusters);
            let (rows, distance) = (sample.rows(), Distance::Cosine);
            let index = AnyIndex::build(rows, distance, &params, 1, &Progress::new()).unwrap();
            let calibration = Calibration::measure(&index, rows, distance, &Progress::new()).unwrap();
            assert_eq!(Calibration::from_bytes(&calibration.to_bytes()), calibration);
            let mut last = 0;
            for target in [0.5, 0.8, 0.9, 0.95] {
                let Some(effort) = calibration.effort(target, K) else { continue };
                assert!(effort >= last, "{calibration:?}");
                last = effort;
                let mut hits = 0;
                for query in 5_000..5_200 {
                    let query = VectorQuery::new(rows, distance, queries.rows().row(query));
                    let found = index.search(&query, K, effort, &mut Stats::default());
                    hits += query.exact(K).iter().filter(|neighbor| found.contains(neighbor)).count();
                }
                let recall = hits as f32 / 2_000.0;
                assert!(
                    recall >= target - 0.03,
                    "{clusters} {params:?} effort {effort} for {target}: {recall}"
                );
            }
            assert!(last > 0, "{calibration:?}");
        }
    }

    #[test]
    fn unreachable_recall_has_no_effort() {
        assert_eq!(Calibration::default().effort(0.1, K), None);
        let half =
            Calibration { recalls: [0, u16::MAX / 4, u16::MAX / 2, u16::MAX / 2, 40_000, 40_000, 40_000] };
        assert_eq!((half.effort(0.49, K).map(|ef| ef <= 64), half.effort(0.9, K)), (Some(true), None));
        let (few, many) = (half.effort(0.5, K).unwrap(), half.effort(0.5, 10 * K).unwrap());
        assert!(many <= 10 * few && many > 10 * (few - 1), "{few} {many}");
        for recalls in [[0; 7], [u16::MAX; 7]] {
            let calibration = Calibration { recalls };
            assert_eq!(calibration.effort(1.0, 1), (recalls[0] > 0).then_some(EFFORTS[0]));
        }
    }

    #[test]
    fn calibration_works_with_few_rows() {
        for count in [1, 2, 11] {
            let sample = test_vectors::clustered(7, count, 8, 2);
            let (rows, distance) = (sample.rows(), Distance::Euclidean);
            let index =
                AnyIndex::build(rows, distance, &any_index::IndexBuildParams::default(), 1, &Progress::new())
                    .unwrap();
            let calibration = Calibration::measure(&index, rows, distance, &Progress::new()).unwrap();
            assert_eq!(calibration.effort(0.8, K), Some(EFFORTS[0]), "{count} rows: {calibration:?}");
        }
    }
}
