//! k-means for one subvector: initialisation with k-means++ (Arthur & Vassilvitskii, 2007), then Lloyd's
//! algorithm.

use super::super::super::distance::product_kernels::{
    CENTROIDS_MAX, CentroidBlock, LANES, PRODUCT_KERNELS, SUBVECTOR_DIMS,
};
use super::super::super::rotation::next;

/// Size of the sample: 64 rows per centroid.
const SAMPLE_ROWS: usize = 64 * CENTROIDS_MAX;
/// Maximum number of iterations.
const ITERATIONS_MAX: usize = 12;

type Point = [f32; SUBVECTOR_DIMS];

/// Returns a random sample of row numbers in ascending order, one from each interval of equal length.
pub fn sample_rows(rows: usize, seed: u64) -> Vec<u32> {
    let count = rows.min(SAMPLE_ROWS);
    let mut state = seed;
    let starts = (0..=count).map(|i| i * rows / count.max(1)).collect::<Vec<_>>();
    let intervals = starts.windows(2).map(|pair| (pair[0], pair[1] - pair[0]));
    intervals.map(|(start, len)| (start + (next(&mut state) % len.max(1) as u64) as usize) as u32).collect()
}

/// Writes at most `count` centroids of the points, and half of their squared lengths. If there are fewer
/// distinct points, the remaining entries are not changed.
pub fn train_codebook(
    points: &[Point],
    count: usize,
    seed: u64,
    codebook: &mut [CentroidBlock],
    halves: &mut [[f32; LANES]],
) {
    let mut state = seed;
    let mut centroids = initial_centroids(points, count, next(&mut state));
    write_centroids(&centroids, codebook, halves);
    for _ in 0..ITERATIONS_MAX {
        let mut sums = vec![([0.0f32; SUBVECTOR_DIMS], 0u32); CENTROIDS_MAX];
        for point in points {
            let (sum, members) = &mut sums[usize::from((PRODUCT_KERNELS.nearest)(point, codebook, halves).0)];
            sum.iter_mut().zip(point).for_each(|(sum, value)| *sum += value);
            *members += 1;
        }
        let previous = centroids.clone();
        for (centroid, (sum, members)) in centroids.iter_mut().zip(sums) {
            // A centroid without members does not move.
            if members > 0 {
                *centroid = sum.map(|sum| sum / members as f32);
            }
        }
        write_centroids(&centroids, codebook, halves);
        if centroids == previous {
            return;
        }
    }
}

/// Chooses the initial centroids. The probability of a point is proportional to its squared distance from the
/// centroids chosen before. Returns fewer than `count` if there are fewer distinct points.
fn initial_centroids(points: &[Point], count: usize, mut state: u64) -> Vec<Point> {
    let mut chosen: Vec<Point> = Vec::with_capacity(count);
    let mut distances = vec![f32::INFINITY; points.len()];
    let mut next_index = next(&mut state) as usize % points.len().max(1);
    while let Some(point) = points.get(next_index).filter(|_| chosen.len() < count) {
        chosen.push(*point);
        let mut total = 0.0f64;
        for (distance, other) in distances.iter_mut().zip(points) {
            *distance = distance.min(squared_distance(point, other));
            total += f64::from(*distance);
        }
        let mut remaining = (next(&mut state) >> 11) as f64 / (1u64 << 53) as f64 * total;
        let selected = distances.iter().position(|distance| {
            remaining -= f64::from(*distance);
            remaining < 0.0
        });
        next_index = selected.unwrap_or(usize::MAX);
    }
    chosen
}

fn squared_distance(a: &Point, b: &Point) -> f32 {
    a.iter().zip(b).map(|(a, b)| (a - b) * (a - b)).sum()
}

fn write_centroids(centroids: &[Point], codebook: &mut [CentroidBlock], halves: &mut [[f32; LANES]]) {
    for ((centroids, block), halves) in centroids.chunks(LANES).zip(codebook).zip(halves) {
        for (lane, centroid) in centroids.iter().enumerate() {
            block.iter_mut().zip(centroid).for_each(|(to, value)| to[lane] = *value);
            halves[lane] = centroid.iter().map(|value| value * value).sum::<f32>() / 2.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::super::test_vectors::SeededRandom;
    use super::*;

    #[test]
    fn sample_is_unique_and_bounded() {
        for rows in [0, 1, 2, 255, SAMPLE_ROWS, SAMPLE_ROWS + 1, 100_000] {
            let sample = sample_rows(rows, 3);
            assert_eq!(sample.len(), rows.min(SAMPLE_ROWS));
            assert!(sample.is_sorted_by(|a, b| a < b) && sample.iter().all(|row| (*row as usize) < rows));
        }
    }

    /// Returns the mean squared distance of the points from their centroids, and the number of centroids.
    fn mean_error(points: &[Point], count: usize) -> (f32, usize) {
        let mut codebook = vec![[[0.0; LANES]; SUBVECTOR_DIMS]; count.div_ceil(LANES)];
        let mut halves = vec![[f32::INFINITY; LANES]; count.div_ceil(LANES)];
        train_codebook(points, count, 1, &mut codebook, &mut halves);
        let errors = points.iter().map(|point| {
            let i = usize::from((PRODUCT_KERNELS.nearest)(point, &codebook, &halves).0);
            squared_distance(point, &std::array::from_fn(|value| codebook[i / LANES][value][i % LANES]))
        });
        let centroid_count = halves.as_flattened().iter().filter(|half| half.is_finite()).count();
        (errors.sum::<f32>() / points.len().max(1) as f32, centroid_count)
    }

    #[test]
    fn centroids_match_clusters() {
        let mut random = SeededRandom::new(8);
        let centres: Vec<Point> = (0..40).map(|_| std::array::from_fn(|_| random.signed())).collect();
        let points: Vec<Point> =
            (0..2_000).map(|i| centres[i % 40].map(|value| value + 0.01 * random.signed())).collect();
        let (mean, centroid_count) = mean_error(&points, 64);
        assert!(mean < 0.01 && centroid_count == 64, "{mean} {centroid_count}");
    }

    #[test]
    fn equal_points_share_a_centroid() {
        let points: Vec<Point> = (0..100).map(|i| [(i % 5) as f32; SUBVECTOR_DIMS]).collect();
        assert_eq!(mean_error(&points, 100), (0.0, 5));
        assert_eq!(mean_error(&[[0.5; SUBVECTOR_DIMS]], 1), (0.0, 1));
        assert_eq!(mean_error(&[], 0), (0.0, 0));
    }
}
