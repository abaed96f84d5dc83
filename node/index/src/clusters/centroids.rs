//! Finds the nearest centroids of many points by integer matrix products.
//!
//! An accelerator returns only a few finalists for each point. The processor computes their scores again, so
//! an index is the same with and without it.

use super::points::{BytePoints, Means};
use crate::byte_vectors::{BoundTerms, ByteVectors, Finalists};
use crate::distance::matrix::PackedMatrix;
use crate::distance::vectorized::vectorized;
use crate::quantizer::{LENGTH_MIN, SQUARE_MAX, rounding_error};
use crate::{BuildInput, Cancelled, Device, ScanWork};

/// Number of points in one matrix product on the processor.
const BATCH: usize = 64;
/// Number of points in one task of a thread.
const TASK_POINTS: usize = 1_024;
/// Number of scores that are compared with a bound at a time.
const GROUP: usize = 16;
/// An accelerator returns this many centroids beyond the requested ones, so that their rounding rarely
/// matters.
const SPARE_FINALISTS: usize = 4;
/// With fewer centroids, the processor multiplies a point as quickly as it would upload it.
const ACCELERATED_CENTROIDS_MIN: usize = 128;

/// Centroids that are prepared for comparisons with many points.
pub(super) struct Centroids {
    matrix: PackedMatrix,
    /// The score of a centroid for a point is `add + factor * unit of the point * product of their bytes`.
    adds: Vec<f32>,
    factors: Vec<f32>,
    /// The same for an accelerator. `None` if the bounds do not hold, or if there are too few centroids.
    bounded: Option<ByteVectors>,
}

impl Centroids {
    /// Prepares these of the `means`, each multiplied with its [`stretch`](super::points::stretch).
    pub fn new(means: &Means, clusters: impl ExactSizeIterator<Item = usize>) -> Centroids {
        let points = means.stretched(clusters);
        let width = points.width();
        let BytePoints { bytes, units, squared_lengths, .. } = points;
        // The scores are defined by the bytes, so only rounding separates them from their lower bounds. The
        // bytes of a vector are at most twice as long as the vector.
        let terms = units.iter().zip(&squared_lengths).map(|(unit, squared)| BoundTerms {
            unit: 2.0 * unit,
            length: 4.0 * squared.sqrt() + LENGTH_MIN,
            error: 0.0,
            base: squared * (1.0 - rounding_error(width)),
        });
        let is_bounded = units.len() >= ACCELERATED_CENTROIDS_MIN
            && width <= ByteVectors::WIDTH_MAX
            && squared_lengths.iter().all(|squared| *squared <= SQUARE_MAX);
        Centroids {
            matrix: PackedMatrix::new(&bytes, width),
            factors: units.iter().map(|unit| -2.0 * unit).collect(),
            bounded: is_bounded.then(|| ByteVectors { width, bytes, terms: terms.collect() }),
            adds: squared_lengths,
        }
    }

    pub fn len(&self) -> usize {
        self.adds.len()
    }

    /// Calls `each` for each of the `members` of `points`, in order, with a score for each centroid: the
    /// squared distance minus the squared length of the point. Scores above the `count` lowest ones may be
    /// infinite instead.
    pub fn score(
        &self,
        device: &dyn Device,
        points: &BytePoints,
        members: &[u32],
        count: usize,
        mut each: impl FnMut(u32, &[f32]),
    ) {
        let mut scores = vec![0.0; self.len()];
        let Some((centroids, finalists)) = self.finalists(device, points, members, count) else {
            return self.score_all(points, members, &mut scores, &mut each);
        };
        for (point, Finalists { rows, threshold }) in members.iter().zip(finalists) {
            scores.fill(f32::INFINITY);
            let mut proven = 0;
            for row in rows.iter().map(|finalist| finalist.row as usize) {
                let product = byte_product(points.bytes(*point), centroids.vector(row));
                scores[row] = score(self.adds[row], self.factors[row], points.unit(*point), product);
                proven += usize::from(threshold.is_none_or(|threshold| scores[row] < threshold));
            }
            if proven >= count {
                each(*point, &scores);
            } else {
                self.score_all(points, &[*point], &mut scores, &mut each);
            }
        }
    }

    /// Lets an accelerator select the nearest centroids, if that is faster.
    fn finalists(
        &self,
        device: &dyn Device,
        points: &BytePoints,
        members: &[u32],
        count: usize,
    ) -> Option<(&ByteVectors, Vec<Finalists>)> {
        let width = points.width();
        let queries = members.len();
        let work =
            ScanWork { rows: self.len(), width, queries, k: count, scans: queries, ..ScanWork::default() };
        let centroids = self.bounded.as_ref().filter(|_| device.is_faster(&[work]) == [true])?;
        let mut queries = ByteVectors::with_capacity(members.len(), width);
        for point in members {
            let squared = Some(points.squared_lengths[*point as usize]).filter(|sum| *sum <= SQUARE_MAX)?;
            let error = rounding_error(width) * 2.0 * squared.sqrt() + LENGTH_MIN;
            let terms = BoundTerms { unit: points.unit(*point), error, ..BoundTerms::default() };
            queries.push(points.bytes(*point), terms);
        }
        Some((centroids, device.finalists(centroids, queries, count + SPARE_FINALISTS)?))
    }

    fn score_all(
        &self,
        points: &BytePoints,
        members: &[u32],
        scores: &mut [f32],
        each: &mut impl FnMut(u32, &[f32]),
    ) {
        let mut products = Vec::new();
        for batch in members.chunks(BATCH) {
            let left: Vec<&[i8]> = batch.iter().map(|point| points.bytes(*point)).collect();
            self.matrix.multiply(&left, &mut products);
            for (point, products) in batch.iter().zip(products.chunks_exact(self.matrix.stride())) {
                let unit = points.unit(*point);
                vectorized(
                    #[inline(always)]
                    || {
                        let terms = self.adds.iter().zip(&self.factors).zip(products);
                        for (to, ((add, factor), product)) in scores.iter_mut().zip(terms) {
                            *to = score(*add, *factor, unit, *product);
                        }
                    },
                );
                each(*point, scores);
            }
        }
    }

    /// Returns the nearest centroid of each member.
    pub fn nearest(
        &self,
        points: &BytePoints,
        members: &[u32],
        input: BuildInput<'_>,
    ) -> Result<Vec<u32>, Cancelled> {
        let tasks: Vec<&[u32]> = members.chunks(TASK_POINTS).collect();
        let nearest = input.map(&tasks, |members| {
            let mut nearest = Vec::with_capacity(members.len());
            self.score(input.progress.device(), points, members, 1, |_, scores| {
                nearest.push(lowest(scores).0)
            });
            Ok(nearest)
        })?;
        Ok(nearest.concat())
    }
}

#[inline(always)]
fn score(add: f32, factor: f32, unit: f32, product: i32) -> f32 {
    add + factor * unit * product as f32
}

fn byte_product(a: &[i8], b: &[i8]) -> i32 {
    vectorized(
        #[inline(always)]
        || a.iter().zip(b).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum(),
    )
}

/// Returns the position and the value of the lowest score; position 0 if all scores are NaN.
fn lowest(scores: &[f32]) -> (u32, f32) {
    let mut best = (0, f32::INFINITY);
    for (start, group) in (0..).step_by(GROUP).zip(scores.chunks(GROUP)) {
        if has_lower(group, best.1) {
            for (position, score) in (start..).zip(group) {
                if *score < best.1 {
                    best = (position, *score);
                }
            }
        }
    }
    best
}

/// Whether one of the scores is below the bound. It has no branches, so that the compiler vectorizes it.
#[inline]
fn has_lower(scores: &[f32], bound: f32) -> bool {
    scores.iter().fold(false, |has_lower, score| has_lower | (*score < bound))
}

/// The few lowest scores with their positions, ascending.
#[derive(Clone, Debug)]
pub(super) struct Lowest {
    entries: Vec<(f32, u32)>,
    count: usize,
}

impl Lowest {
    pub fn new(count: usize) -> Lowest {
        Lowest { entries: Vec::with_capacity(count), count }
    }

    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// Adds the scores of the positions from `first` on.
    pub fn add(&mut self, first: u32, scores: &[f32]) {
        let mut bound = self.bound();
        // The minima of columns exclude almost all scores in one fast pass.
        if self.entries.is_empty() && scores.len() >= GROUP * GROUP / 2 {
            let mut minima = [f32::INFINITY; GROUP];
            for group in scores.as_chunks::<GROUP>().0 {
                minima = std::array::from_fn(|i| if group[i] < minima[i] { group[i] } else { minima[i] });
            }
            minima.sort_unstable_by(f32::total_cmp);
            bound = minima.get(self.count - 1).map_or(bound, |minimum| minimum.next_up());
        }
        for (start, group) in (first..).step_by(GROUP).zip(scores.chunks(GROUP)) {
            if !has_lower(group, bound) {
                continue;
            }
            for (position, score) in (start..).zip(group) {
                if *score < bound {
                    self.entries.truncate(self.count - 1);
                    self.entries.insert(
                        self.entries.partition_point(|(other, _)| other <= score),
                        (*score, position),
                    );
                    bound = bound.min(self.bound());
                }
            }
        }
    }

    fn bound(&self) -> f32 {
        self.entries.get(self.count - 1).map_or(f32::INFINITY, |(score, _)| *score)
    }

    pub fn positions(&self) -> impl Iterator<Item = u32> + '_ {
        self.entries.iter().map(|(_, position)| *position)
    }
}
