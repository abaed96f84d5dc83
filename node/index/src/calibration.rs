//! Measures how much effort a search needs for a given recall, on a sample of rows, after the index was
//! built.
//!
//! Each row of the sample is used as a query while it and all equal rows are excluded from the index
//! ([`RowFilter::AllExcept`]). The rows of the sample are different, so copies do not affect the result. For
//! each value of [`EFFORTS`], the result is compared with the true [`K`] nearest rows. The calibration stores
//! the mean recall minus two standard errors. A second curve for ten times as many rows determines how the
//! effort grows with the limit.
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
//! The estimate is lower than the real recall, because the neighbours of a row are often linked through that
//! row. An earlier method used rows that were moved away from their nearest neighbour as queries. It
//! overestimated the recall of uniform vectors: 0.755, 0.860, 0.936, 0.980.

use std::collections::HashSet;

use super::{
    AnyIndex, BuildInput, Cancelled, Distance, IndexSearch, Neighbor, Progress, RowFilter, Rows, Stats, TopK,
    VectorIndex as _, VectorQuery,
};

/// The values of effort for which the recall of [`K`] rows is measured.
pub const EFFORTS: [usize; 7] = [16, 32, 64, 128, 256, 512, 1024];
/// Length of a serialised calibration in bytes.
pub const BYTES: usize = 4 * EFFORTS.len();
/// Length without the second curve.
pub const SHORT_BYTES: usize = BYTES / 2;
/// Number of nearest rows that are compared.
pub const K: usize = 10;
/// The second curve compares this many rows, with [`MANY_EFFORT_FACTOR`] times the effort.
const K_MANY: usize = 100;
const MANY_EFFORT_FACTOR: usize = 4;
/// The second curve uses every eighth row of the sample, because the recall of many rows varies less.
const MANY_SAMPLE_STEP: usize = 8;
/// The sample has one row per 200, within these limits.
const ROWS_PER_SAMPLE: usize = 200;
const SAMPLE_ROWS_MIN: usize = 128;
const SAMPLE_ROWS_MAX: usize = 512;
/// A larger sample would take as long as the build of coarse clusters.
const COARSE_SAMPLE_ROWS: usize = 32;
/// Without structure in the vectors, each search of clusters reads thousands of them. Above this number in a
/// short search, the sample is a single group, because it would take longer than the build.
const COSTLY_SEARCH_DISTANCES: u64 = 2_000;
const STANDARD_ERRORS: f32 = 2.0;
/// Size of the rows that an exact scan compares with all queries at a time, in words. They stay in the
/// processor's cache.
const SCAN_WORDS: usize = 1 << 15;
/// Number of such blocks that it requests from the disk at a time.
const BLOCKS_AHEAD: usize = 32;
/// Number of queries that scan the lists of clusters together.
const GROUP_QUERIES: usize = 64;
/// A query is not repeated with more effort once it has this recall.
const RECALL_SUFFICIENT: f32 = 0.985;
const RECALL_SCALE: f32 = u16::MAX as f32;

/// The recall for each value of [`EFFORTS`], as a fraction of `u16::MAX`. All values are 0 if it was not
/// measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RecallCurve([u16; EFFORTS.len()]);

/// The measured recall of an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calibration {
    few: RecallCurve,
    /// Not measured for clusters, and in the files of version 0.1.0.
    many: RecallCurve,
}

/// A row that is used as a query.
struct SampleQuery {
    row: u32,
    /// The row and its copies.
    excluded: Vec<u32>,
    k: usize,
}

/// An index with the rows that it was built over.
#[derive(Clone, Copy)]
struct Measurement<'a> {
    index: &'a AnyIndex,
    rows: Rows<'a>,
    distance: Distance,
    /// See [`COSTLY_SEARCH_DISTANCES`].
    is_costly: bool,
}

impl Calibration {
    /// Measures an index that was built from `input`.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn measure(index: &AnyIndex, input: BuildInput<'_>) -> Result<Calibration, Cancelled> {
        let BuildInput { rows, distance, progress, .. } = input;
        let mut measurement = Measurement { index, rows, distance, is_costly: false };
        measurement.is_costly = matches!(index, AnyIndex::Clusters(_)) && measurement.has_costly_searches();
        let queries = measurement.sample();
        let results = input.map_chunks(&queries, |queries| {
            let mut recalls = Vec::with_capacity(queries.len());
            for (query, nearest) in queries.iter().zip(measurement.nearest(queries, progress)?) {
                progress.advance(0)?;
                let few = measurement.recalls(query, &nearest[..nearest.len().min(K)], 1);
                let many =
                    (query.k == K_MANY).then(|| measurement.recalls(query, &nearest, MANY_EFFORT_FACTOR));
                recalls.push((few, many.flatten()));
            }
            Ok(recalls)
        })?;
        rows.release(0..rows.len());
        let (few, many): (Vec<_>, Vec<_>) = results.into_iter().unzip();
        Ok(Calibration { few: RecallCurve::of(&few), many: RecallCurve::of(&many) })
    }

    /// Returns the effort that finds the fraction `target` of the `k` nearest rows, or `None` if no measured
    /// effort is sufficient.
    pub fn effort(&self, target: f32, k: usize) -> Option<usize> {
        let few = self.few.effort(target)?;
        if k <= K {
            return Some(few.ceil() as usize);
        }
        let many = self.many.effort(target).map(|effort| effort * MANY_EFFORT_FACTOR as f32);
        // The effort grows with a power of `k`. Without a second measurement, it grows in proportion.
        let exponent = many.map_or(1.0, |many| (many / few).log10().max(0.0));
        Some((few * (k as f32 / K as f32).powf(exponent)).ceil() as usize)
    }

    /// Serialises the calibration.
    pub fn to_bytes(self) -> [u8; BYTES] {
        bytemuck::cast([self.few, self.many].map(|curve| curve.0.map(u16::to_le)))
    }

    /// Serialises the first curve, for a header that has no room for the second.
    pub fn to_short_bytes(self) -> [u8; SHORT_BYTES] {
        bytemuck::cast(self.few.0.map(u16::to_le))
    }

    /// Reads the result of [`Calibration::to_short_bytes`].
    pub fn from_short_bytes(bytes: &[u8; SHORT_BYTES]) -> Calibration {
        Calibration::from_bytes(&bytemuck::cast([*bytes, [0; SHORT_BYTES]]))
    }

    /// Reads a serialised calibration.
    pub fn from_bytes(bytes: &[u8; BYTES]) -> Calibration {
        let curves: [[u16; EFFORTS.len()]; 2] = bytemuck::cast(*bytes);
        let [few, many] = curves.map(|curve| RecallCurve(curve.map(u16::from_le)));
        Calibration { few, many }
    }
}

impl RecallCurve {
    /// Returns the lower confidence bounds of the mean recalls of these queries.
    fn of(queries: &[Option<[f32; EFFORTS.len()]>]) -> RecallCurve {
        let count = queries.iter().flatten().count().max(1) as f32;
        let mut floor = 0;
        RecallCurve(std::array::from_fn(|i| {
            let recalls = queries.iter().flatten().map(|recalls| recalls[i]);
            let mean = recalls.clone().sum::<f32>() / count;
            let error = recalls.map(|recall| (recall - mean).powi(2)).sum::<f32>().sqrt() / count;
            floor = floor.max(((mean - STANDARD_ERRORS * error).clamp(0.0, 1.0) * RECALL_SCALE) as u16);
            floor
        }))
    }

    fn effort(&self, target: f32) -> Option<f32> {
        let recalls = self.0.map(|recall| f32::from(recall) / RECALL_SCALE);
        let i = recalls.iter().position(|recall| *recall >= target)?;
        let Some(previous) = i.checked_sub(1) else { return Some(EFFORTS[0] as f32) };
        // At high recalls, each doubling of the effort gains less than the one before, so this never
        // overestimates the recall.
        let doublings = (target - recalls[previous]) / (recalls[i] - recalls[previous]);
        Some(EFFORTS[previous] as f32 * doublings.exp2())
    }
}

impl Measurement<'_> {
    /// Returns rows with different vectors, spread over all rows.
    fn sample(&self) -> Vec<SampleQuery> {
        let len = self.rows.len();
        let count = len.min(match self.index {
            AnyIndex::Clusters(clusters) if clusters.is_coarse() => COARSE_SAMPLE_ROWS,
            AnyIndex::Clusters(_) if self.is_costly => GROUP_QUERIES,
            _ => (len / ROWS_PER_SAMPLE).clamp(SAMPLE_ROWS_MIN, SAMPLE_ROWS_MAX),
        });
        let step = len.checked_div(count).unwrap_or(0);
        let spread = (0..step).flat_map(|offset| (0..count).map(move |i| (i * len / count + offset) as u32));
        let duplicates = self.index.duplicates();
        // A search of clusters adapts to its limit by itself.
        let has_many = !matches!(self.index, AnyIndex::Clusters(_));
        let mut seen = HashSet::new();
        let distinct = spread.filter(|row| seen.insert(duplicates.first(*row))).take(count);
        let queries = distinct.enumerate().map(|(number, row)| {
            let k = if has_many && number % MANY_SAMPLE_STEP == 0 { K_MANY } else { K };
            SampleQuery { row, excluded: duplicates.rows(row).collect(), k }
        });
        queries.collect()
    }

    fn has_costly_searches(&self) -> bool {
        const SEARCHES: usize = 8;
        let mut stats = Stats::default();
        for row in (0..self.rows.len()).step_by(self.rows.len() / SEARCHES + 1) {
            let query = VectorQuery::new(self.rows, self.distance, self.rows.row(row as u32));
            self.index.search(&query, K, EFFORTS[1], &mut stats);
        }
        stats.distances / SEARCHES as u64 > COSTLY_SEARCH_DISTANCES
    }

    fn query<'q>(&'q self, query: &'q SampleQuery) -> VectorQuery<'q> {
        VectorQuery::new(self.rows, self.distance, self.rows.row(query.row))
            .with_filter(RowFilter::AllExcept(&query.excluded))
    }

    /// Returns the true nearest rows of each query.
    fn nearest(&self, queries: &[SampleQuery], progress: &Progress) -> Result<Vec<Vec<Neighbor>>, Cancelled> {
        let clusters = match self.index {
            // A scan of all lists misses almost no row, and reads few vectors. Without structure, it reads
            // a large part of them for each query, one by one.
            AnyIndex::Clusters(clusters) if clusters.has_error_bounds() && !self.is_costly => clusters,
            _ => return self.scan(queries, progress),
        };
        let mut nearest = Vec::with_capacity(queries.len());
        for group in queries.chunks(GROUP_QUERIES) {
            progress.advance(0)?;
            let searches: Vec<IndexSearch<'_>> = group
                .iter()
                .map(|query| IndexSearch { query: self.query(query), k: query.k, effort: usize::MAX.into() })
                .collect();
            let found = clusters.scan_all(&searches, &mut Stats::default());
            let expanded = found
                .into_iter()
                .zip(group)
                .map(|(found, query)| clusters.duplicates().expand(found, query.k, |_| true));
            nearest.extend(expanded);
        }
        Ok(nearest)
    }

    /// Compares all rows with all queries, and reads each row once.
    fn scan(&self, queries: &[SampleQuery], progress: &Progress) -> Result<Vec<Vec<Neighbor>>, Cancelled> {
        let kernel = self.distance.kernel();
        let block_rows = (SCAN_WORDS / self.rows.dims()).max(1).next_multiple_of(4);
        let mut tops: Vec<TopK> = queries.iter().map(|query| TopK::new(query.k)).collect();
        for (number, start) in (0..self.rows.len()).step_by(block_rows).enumerate() {
            progress.advance(0)?;
            if number % BLOCKS_AHEAD == 0 {
                self.rows.will_read(start..start + 2 * BLOCKS_AHEAD * block_rows);
            }
            let block: Vec<u32> = (start as u32..self.rows.len().min(start + block_rows) as u32).collect();
            let (fours, rest) = block.as_chunks::<4>();
            let vectors: Vec<[&[f32]; 4]> = fours.iter().map(|four| self.rows.four(*four)).collect();
            for (query, top) in queries.iter().zip(&mut tops) {
                let query = self.query(query);
                let mut offer = |row: u32, distance: f32| {
                    let is_further = distance > top.bound();
                    if !is_further && query.filter.contains(row) {
                        top.push(Neighbor { row, distance });
                    }
                };
                for (four, vectors) in fours.iter().zip(&vectors) {
                    four.iter()
                        .zip(kernel.four(query.vector, vectors))
                        .for_each(|(row, distance)| offer(*row, distance));
                }
                rest.iter().for_each(|row| offer(*row, kernel.one(query.vector, self.rows.row(*row))));
            }
        }
        Ok(tops.into_iter().map(TopK::into_sorted).collect())
    }

    /// Returns the share of `nearest` that a search finds, for `factor` times each value of [`EFFORTS`].
    /// Returns `None` for the entry row of a graph, because every search starts there and finds nothing
    /// without it.
    fn recalls(
        &self,
        query: &SampleQuery,
        nearest: &[Neighbor],
        factor: usize,
    ) -> Option<[f32; EFFORTS.len()]> {
        let mut recalls = [1.0; EFFORTS.len()];
        // Without other rows, the recall is 1.
        let Some(furthest) = nearest.last() else { return Some(recalls) };
        for (i, effort) in EFFORTS.into_iter().enumerate() {
            let found =
                self.index.search(&self.query(query), nearest.len(), effort * factor, &mut Stats::default());
            if found.is_empty() {
                return None;
            }
            let hits = found.iter().filter(|found| {
                found.distance <= furthest.distance
                    || nearest.iter().any(|neighbor| neighbor.row == found.row)
            });
            let recall = hits.count() as f32 / nearest.len() as f32;
            // More effort finds at least as many.
            recalls[i..].fill(recall);
            if recall >= RECALL_SUFFICIENT {
                break;
            }
        }
        Some(recalls)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{AnyIndex, any_index, lsh, test_vectors};
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn effort_reaches_target_recall() {
        // With as many clusters as rows, the vectors are spread uniformly.
        for (clusters, params) in [
            (200, any_index::IndexBuildParams::default()),
            (200, any_index::IndexBuildParams::Lsh(lsh::LshBuildParams::default())),
            (5_000, any_index::IndexBuildParams::default()),
            (5_000, any_index::IndexBuildParams::Clusters),
        ] {
            let sample = test_vectors::clustered(5, 5_000, 64, clusters);
            let queries = test_vectors::clustered(5, 5_200, 64, clusters);
            let rows = sample.rows();
            let distance = Distance::Cosine;
            let index = AnyIndex::build(BuildInput::new(rows, distance, &Progress::new()), &params).unwrap();
            let calibration =
                Calibration::measure(&index, BuildInput::new(rows, distance, &Progress::new())).unwrap();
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
        let half = RecallCurve([0, u16::MAX / 4, u16::MAX / 2, u16::MAX / 2, 40_000, 40_000, 40_000]);
        let half = Calibration { few: half, ..Calibration::default() };
        assert_eq!((half.effort(0.49, K).map(|ef| ef <= 64), half.effort(0.9, K)), (Some(true), None));
        let few = half.effort(0.5, K).unwrap();
        let many = half.effort(0.5, 10 * K).unwrap();
        assert!(many <= 10 * few && many > 10 * (few - 1), "{few} {many}");
        for recalls in [[0; 7], [u16::MAX; 7]] {
            let calibration = Calibration { few: RecallCurve(recalls), ..Calibration::default() };
            assert_eq!(calibration.effort(1.0, 1), (recalls[0] > 0).then_some(EFFORTS[0]));
        }
    }

    #[test]
    fn calibration_works_with_few_rows() {
        for count in [1, 2, 11] {
            let sample = test_vectors::clustered(7, count, 8, 2);
            let rows = sample.rows();
            let distance = Distance::Euclidean;
            let index = AnyIndex::build(
                BuildInput::new(rows, distance, &Progress::new()),
                &any_index::IndexBuildParams::default(),
            )
            .unwrap();
            let calibration =
                Calibration::measure(&index, BuildInput::new(rows, distance, &Progress::new())).unwrap();
            assert_eq!(calibration.effort(0.8, K), Some(EFFORTS[0]), "{count} rows: {calibration:?}");
        }
    }
}
