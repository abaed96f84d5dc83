//! k-means (Lloyd, 1982) over points with one byte per value, so that all distances come from integer matrix
//! products.

use super::centroids::Centroids;
use super::points::{BytePoints, Means};
use crate::rotation::next;
use crate::{BuildInput, Cancelled};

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
        let mut means = Means::zeros(count, points.width());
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
