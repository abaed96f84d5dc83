//! The points of k-means, with one byte per value, and the means of their clusters.

use std::ops::Range;

use crate::byte_vectors::quantize;
use crate::distance::vectorized::vectorized;
use crate::widened::squared_length;

/// Points with one byte per value. A value is its byte times the unit of its point.
#[derive(Debug)]
pub(super) struct BytePoints {
    pub bytes: Vec<i8>,
    pub units: Vec<f32>,
    pub squared_lengths: Vec<f32>,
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
        self.units.push(quantize(values, &mut self.bytes));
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
