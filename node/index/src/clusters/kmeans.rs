//! k-means (Lloyd, 1982) over points with one byte per value, so that all distances come from integer matrix
//! products.

use std::ops::Range;

use super::space::squared_length;
use crate::device::rows_per_product;
use crate::distance::matrix::PackedMatrix;
use crate::distance::vectorized::vectorized;
use crate::rotation::next;
use crate::{BuildInput, Cancelled, Device};

/// Number of points in one matrix product on the processor.
pub(super) const BATCH: usize = 64;
/// Number of points in one task of a thread.
const TASK_POINTS: usize = 1_024;
/// Number of scores that are compared with a bound at a time.
const GROUP: usize = 16;
/// Adding this to a small number leaves the nearest integer in the lowest bits.
const ROUNDING: f32 = (3 << 22) as f32;

/// Points with one byte per value. A value is its byte times the unit of its point.
#[derive(Debug)]
pub(super) struct BytePoints {
    bytes: Vec<i8>,
    units: Vec<f32>,
    squared_lengths: Vec<f32>,
    width: usize,
}

impl BytePoints {
    pub fn with_capacity(count: usize, width: usize) -> BytePoints {
        BytePoints {
            bytes: Vec::with_capacity(count * width),
            units: Vec::with_capacity(count),
            squared_lengths: Vec::with_capacity(count),
            width,
        }
    }

    pub fn push(&mut self, values: &[f32]) {
        let unit = vectorized(
            #[inline(always)]
            || {
                // The magnitudes of floats have the order of their bits, and the compiler vectorizes the
                // maximum of integers.
                let largest =
                    values.iter().fold(0, |largest, value| largest.max(value.to_bits() & !(1 << 31)));
                let unit = Some(f32::from_bits(largest) / 127.0).filter(|unit| unit.is_normal());
                let scale = unit.map_or(0.0, f32::recip);
                let start = self.bytes.len();
                self.bytes.resize(start + values.len(), 0);
                for (byte, value) in self.bytes[start..].iter_mut().zip(values) {
                    *byte = (value * scale + ROUNDING).to_bits() as i8;
                }
                unit.unwrap_or(0.0)
            },
        );
        self.units.push(unit);
        self.squared_lengths.push(squared_length(values));
    }

    /// Appends a point of another set.
    pub fn push_from(&mut self, other: &BytePoints, point: u32) {
        self.bytes.extend_from_slice(other.bytes(point));
        self.units.push(other.unit(point));
        self.squared_lengths.push(other.squared_lengths[point as usize]);
    }

    pub fn len(&self) -> usize {
        self.units.len()
    }

    pub fn width(&self) -> usize {
        self.width
    }

    pub fn bytes(&self, point: u32) -> &[i8] {
        &self.bytes[point as usize * self.width..][..self.width]
    }

    pub fn unit(&self, point: u32) -> f32 {
        self.units[point as usize]
    }
}

/// Centroids that are prepared for comparisons with many points.
pub(super) struct Centroids {
    matrix: PackedMatrix,
    /// The score of a centroid for a point is `add + factor * unit of the point * product of their bytes`.
    adds: Vec<f32>,
    factors: Vec<f32>,
}

impl Centroids {
    /// Prepares these of the `means`, each multiplied with its [`stretch`].
    pub fn new(means: &Means, clusters: impl ExactSizeIterator<Item = usize>) -> Centroids {
        let points = means.stretched(clusters);
        let factors = points.units.iter().map(|unit| -2.0 * unit).collect();
        Centroids {
            matrix: PackedMatrix::new(&points.bytes, means.width),
            adds: points.squared_lengths,
            factors,
        }
    }

    pub fn len(&self) -> usize {
        self.adds.len()
    }

    /// Calls `each` for each of the `members` of `points`, in order, with a score for each centroid: the
    /// squared distance minus the squared length of the point.
    pub fn score(
        &self,
        device: &dyn Device,
        points: &BytePoints,
        members: &[u32],
        mut each: impl FnMut(u32, &[f32]),
    ) {
        let mut products = Vec::new();
        let mut scores = vec![0.0; self.len()];
        let batch_len = rows_per_product(device, &self.matrix, members.len()).unwrap_or(BATCH);
        for batch in members.chunks(batch_len) {
            let left: Vec<&[i8]> = batch.iter().map(|point| points.bytes(*point)).collect();
            device.multiply(&self.matrix, &left, &mut products);
            for (point, products) in batch.iter().zip(products.chunks_exact(self.matrix.stride())) {
                let unit = points.unit(*point);
                vectorized(
                    #[inline(always)]
                    || {
                        let terms = self.adds.iter().zip(&self.factors).zip(products);
                        for (score, ((add, factor), product)) in scores.iter_mut().zip(terms) {
                            *score = add + factor * unit * *product as f32;
                        }
                    },
                );
                each(*point, &scores);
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
            self.score(input.progress.device(), points, members, |_, scores| nearest.push(lowest(scores).0));
            Ok(nearest)
        })?;
        Ok(nearest.concat())
    }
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

/// Returns the factor that gives a mean with this squared length the mean squared length of its members.
///
/// In many dimensions, the mean of a diffuse cluster is short, and so it is near to all points. It would
/// attract the points that fit no other cluster well, although they have no neighbours there. Stretched means
/// compete by direction instead, as in spherical k-means (Dhillon & Modha, 2001). The factor of a compact
/// cluster is almost 1.
pub(super) fn stretch(squared_length: f32, members_squared_length: f32) -> f32 {
    Some((members_squared_length / squared_length).sqrt()).filter(|factor| factor.is_normal()).unwrap_or(1.0)
}

/// The means of clusters.
#[derive(Debug)]
pub(super) struct Means {
    /// The means, one after the other. That of an empty cluster is zero.
    pub values: Vec<f32>,
    /// The mean squared length of the members of each cluster.
    squared_lengths: Vec<f32>,
    width: usize,
}

impl Means {
    /// Returns `count` means at the centre.
    pub fn zeros(count: usize, width: usize) -> Means {
        Means { values: vec![0.0; count * width], squared_lengths: vec![0.0; count], width }
    }

    /// Sets each mean to that of its members. `clusters` contains the cluster of each member. Keeps the means
    /// of empty clusters.
    pub fn update(&mut self, points: &BytePoints, members: &[u32], clusters: &[u32]) {
        let mut by_cluster = vec![Vec::new(); self.len()];
        members.iter().zip(clusters).for_each(|(point, cluster)| by_cluster[*cluster as usize].push(*point));
        let means = self.values.chunks_exact_mut(self.width).zip(&mut self.squared_lengths);
        for ((mean, squared_length), members) in
            means.zip(by_cluster).filter(|(_, members)| !members.is_empty())
        {
            let share = (members.len() as f32).recip();
            mean.fill(0.0);
            *squared_length = 0.0;
            for point in members {
                let unit = share * points.unit(point);
                vectorized(
                    #[inline(always)]
                    || {
                        for (sum, byte) in mean.iter_mut().zip(points.bytes(point)) {
                            *sum += unit * f32::from(*byte);
                        }
                    },
                );
                *squared_length += share * points.squared_lengths[point as usize];
            }
        }
    }

    /// Returns these means, each multiplied with its [`stretch`].
    pub fn stretched(&self, clusters: impl ExactSizeIterator<Item = usize>) -> BytePoints {
        let mut points = BytePoints::with_capacity(clusters.len(), self.width);
        for (point, cluster) in clusters.enumerate() {
            points.push(self.mean(cluster));
            let stretch = stretch(points.squared_lengths[point], self.squared_lengths[cluster]);
            points.units[point] *= stretch;
            points.squared_lengths[point] *= stretch * stretch;
        }
        points
    }

    /// Appends a mean, with the mean squared length of its members.
    pub fn push(&mut self, mean: &[f32], squared_length: f32) {
        self.values.extend_from_slice(mean);
        self.squared_lengths.push(squared_length);
    }

    /// Appends these of the means of `other`.
    pub fn extend(&mut self, other: &Means, range: Range<usize>) {
        self.values.extend_from_slice(&other.values[range.start * self.width..range.end * self.width]);
        self.squared_lengths.extend_from_slice(&other.squared_lengths[range]);
    }

    pub fn len(&self) -> usize {
        self.squared_lengths.len()
    }

    pub fn mean(&self, cluster: usize) -> &[f32] {
        &self.values[cluster * self.width..][..self.width]
    }
}

/// Parameters of one run of k-means.
#[derive(Clone, Copy, Debug)]
pub(super) struct KMeans {
    /// Number of centroids.
    pub count: usize,
    pub iterations: usize,
    pub seed: u64,
}

impl KMeans {
    /// Returns the means of clusters of the `members` of `points`: at least one, and at most one per member.
    pub fn run(
        mut self,
        points: &BytePoints,
        members: &[u32],
        input: BuildInput<'_>,
    ) -> Result<Means, Cancelled> {
        let count = self.count.min(members.len()).max(1);
        let mut means = Means::zeros(count, points.width);
        if count == 1 {
            means.update(points, members, &vec![0; members.len()]);
            return Ok(means);
        }
        // One random member from each of `count` equal ranges.
        let range_len = members.len() / count;
        let seeds: Vec<u32> = (0..count)
            .map(|i| members[i * members.len() / count + next(&mut self.seed) as usize % range_len])
            .collect();
        let own_clusters: Vec<u32> = (0..count as u32).collect();
        means.update(points, &seeds, &own_clusters);
        for iteration in 1..=self.iterations {
            let prepared = Centroids::new(&means, 0..count);
            let mut clusters = prepared.nearest(points, members, input)?;
            if iteration < self.iterations {
                self.split_largest(&mut clusters, count);
            }
            means.update(points, members, &clusters);
        }
        Ok(means)
    }

    /// Gives each almost empty cluster a random half of the members of the largest one. Otherwise centroids
    /// that start at outliers keep a single member, while dense regions get too few centroids.
    fn split_largest(&mut self, clusters: &mut [u32], count: usize) {
        let mut members: Vec<Vec<u32>> = vec![Vec::new(); count];
        (0..).zip(&*clusters).for_each(|(member, cluster)| members[*cluster as usize].push(member));
        let mean_size = clusters.len() / count;
        for small in 0..count {
            if members[small].len() * 8 > mean_size {
                continue;
            }
            let largest = (0..count).max_by_key(|cluster| members[*cluster].len()).unwrap_or(small);
            if members[largest].len() < 2 * mean_size {
                return;
            }
            let (moved, kept): (Vec<u32>, _) =
                members[largest].iter().partition(|_| next(&mut self.seed) & 1 == 0);
            moved.iter().for_each(|member| clusters[*member as usize] = small as u32);
            members[small] = moved;
            members[largest] = kept;
        }
    }
}
