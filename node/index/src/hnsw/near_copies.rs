//! Detects almost equal vectors in searches.
//!
//! An embedding model returns slightly different vectors for the same text, for example in batches of
//! different sizes. Unlike [equal rows](crate::duplicates), each of them is a vertex. All have almost the
//! same distance to the query, so they fill the beam and displace the candidates that lead to nearer rows. A
//! search then scans the rows instead.
//!
//! **Tight clusters** have the same effect on a query outside of them, for example if the rows near the query
//! are deleted or fail the filter. The beam fills with one cluster, and only far links lead to the others.
//! The calibration cannot measure this, because its queries are rows. So a search also scans if its
//! candidates are much nearer to each other than to the query, and the scan is short.

use super::super::neighbor::from_ordered;
use super::super::{Distance, VectorQuery};

/// Minimum number of candidates for the check.
pub(super) const CANDIDATES_MIN: usize = 8;
/// With fewer dimensions, ordinary neighbours are also very close to each other.
const DIMS_MIN: usize = 8;
/// Maximum relative difference between the distances of near copies to the query. It includes the error of
/// quantized codes.
const DISTANCE_TOLERANCE: f32 = 0.02;
/// Maximum ratio of the squared distance between near copies to their squared distance to the query.
const SQUARED_RATIO_MAX: f32 = 0.01;

/// Minimum number of candidates for the check of clusters. A search with fewer prefers speed to recall.
const CLUSTER_CANDIDATES_MIN: usize = 64;
/// Number of candidates that are compared with the next ones, and how many of them may be far from those.
const CLUSTER_PROBES: usize = 6;
const ISOLATED_PROBES_MAX: usize = 2;
/// For each of the next candidates: the maximum ratio of its distance from the probe to that of the query.
/// Ordinary neighbours have a ratio of 1 to 2. The later ones detect a beam with several clusters.
const CLUSTER_RATIOS_MAX: [f32; 6] = [0.65, 0.45, 0.45, 0.45, 0.45, 0.45];
/// Limits of a short scan: rows with codes, and words without codes.
const SCANNED_CODES_MAX: usize = 250_000;
const SCANNED_WORDS_MAX: usize = 8 << 20;

/// Whether near copies or a tight cluster fill the second half of the candidates. `found` contains rows and
/// their distances, nearest first. `has_codes` is true if a scan would read codes instead of vectors.
pub(super) fn fill_beam(query: &VectorQuery<'_>, found: &[(u32, u32)], has_codes: bool) -> bool {
    let rows = query.rows;
    let is_scan_short = if has_codes {
        rows.len() <= SCANNED_CODES_MAX
    } else {
        rows.len() * rows.dims() <= SCANNED_WORDS_MAX
    };
    has_near_copies(query, found) || is_scan_short && has_tight_cluster(query, found)
}

fn has_tight_cluster(query: &VectorQuery<'_>, found: &[(u32, u32)]) -> bool {
    if found.len() < CLUSTER_CANDIDATES_MIN || query.rows.dims() < DIMS_MIN {
        return false;
    }
    // The dot product has no zero point, so angles replace it.
    let distance = query.distance.by_direction();
    let second_half = &found[found.len() / 2..];
    let groups = second_half.windows(1 + CLUSTER_RATIOS_MAX.len());
    let groups =
        groups.step_by((second_half.len() - CLUSTER_RATIOS_MAX.len()) / CLUSTER_PROBES).take(CLUSTER_PROBES);
    let mut isolated = groups.filter(|group| {
        let probe = query.rows.row(group[0].0);
        let from_query = distance.between(query.vector, probe);
        let mut next = group[1..].iter().zip(CLUSTER_RATIOS_MAX);
        !next.any(|((row, _), ratio)| distance.between(probe, query.rows.row(*row)) < ratio * from_query)
    });
    isolated.nth(ISOLATED_PROBES_MAX).is_none()
}

fn has_near_copies(query: &VectorQuery<'_>, found: &[(u32, u32)]) -> bool {
    if found.len() < CANDIDATES_MIN || query.rows.dims() < DIMS_MIN {
        return false;
    }
    let [(middle, near), (last, far)] = [found[found.len() / 2], found[found.len() - 1]];
    let near = from_ordered(near);
    let far = from_ordered(far);
    // Most searches end here, without reading a row.
    if far - near > DISTANCE_TOLERANCE * far.abs() {
        return false;
    }
    let middle = query.rows.row(middle);
    let last = query.rows.row(last);
    let mut scale = Distance::Euclidean.between(query.vector, last);
    if matches!(query.distance, Distance::Dot | Distance::UnnormalizedCosine) {
        // The length of the query has no effect on the order.
        scale = scale.min(-Distance::Dot.between(last, last));
    }
    Distance::Euclidean.between(middle, last) < SQUARED_RATIO_MAX * scale
}

#[cfg(test)]
mod tests {
    use crate::quantized_graph::GraphBuildParams;
    use crate::test_vectors::{SeededRandom, clustered, with_copies};
    use crate::{
        Bitset, BuildInput, Distance, Progress, Quantization, QuantizedGraph, RowFilter, Rows, Stats,
        VectorIndex as _, VectorQuery,
    };

    #[test]
    fn rejected_cluster_does_not_hide_its_neighbours() {
        let mut random = SeededRandom::new(8);
        let centres: Vec<f32> = (0..40 * 64).map(|_| random.signed()).collect();
        let data: Vec<f32> =
            centres.iter().cycle().take(6_000 * 64).map(|value| value + 0.5 * random.signed()).collect();
        let rows = Rows::new(&data, 64).unwrap();
        let accepted = Bitset::with_rows(6_000, (0..6_000).filter(|row| row % 40 >= 4));
        for quantization in [Quantization::None, Quantization::Scalar] {
            let params = GraphBuildParams { quantization, ..GraphBuildParams::default() };
            let index =
                QuantizedGraph::build(BuildInput::new(rows, Distance::Euclidean, &Progress::new()), &params)
                    .unwrap();
            let mut hits = 0;
            for row in (0..400).filter(|row| !accepted.contains(*row)) {
                let query = VectorQuery::new(rows, Distance::Euclidean, rows.row(row))
                    .with_filter(RowFilter::Bits(&accepted));
                let tenth = query.exact(10)[9].distance * 1.000_01;
                hits += index
                    .search(&query, 10, 100, &mut Stats::default())
                    .iter()
                    .filter(|hit| hit.distance <= tenth)
                    .count();
            }
            assert!(hits >= 392, "{quantization:?}: {hits} of 400");
        }
    }

    #[test]
    fn near_copies_do_not_hide_other_rows() {
        let (mut sample, is_copy) = with_copies(&clustered(17, 600, 64, 200), 1_400, 1, 5);
        let mut random = SeededRandom::new(4);
        sample.data.iter_mut().for_each(|value| *value += 1e-4 * random.signed());
        let rows = sample.rows();
        let distance = Distance::Euclidean;
        for quantization in [Quantization::None, Quantization::Scalar, Quantization::Product] {
            let params = GraphBuildParams { quantization, ..GraphBuildParams::default() };
            let index =
                QuantizedGraph::build(BuildInput::new(rows, distance, &Progress::new()), &params).unwrap();
            let finds_copy = |row: &u32| {
                let query = VectorQuery::new(rows, distance, rows.row(*row));
                is_copy[index.search(&query, 1, 12, &mut Stats::default())[0].row as usize]
            };
            let hidden = (0..rows.len() as u32).filter(|row| !is_copy[*row as usize]).filter(finds_copy);
            assert_eq!(hidden.count(), 0, "{quantization:?}");
        }
    }
}
