//! Detects almost equal vectors in searches.
//!
//! An embedding model returns slightly different vectors for the same text, for example in batches of different sizes. Unlike
//! [equal rows](crate::duplicates), each of them is a vertex. All have almost the same distance to the query, so they fill the beam and
//! displace the candidates that lead to nearer rows. A search then scans the rows instead.

use super::super::neighbor::from_ordered;
use super::super::{Distance, VectorQuery};

/// Minimum number of candidates for the check.
pub(super) const CANDIDATES_MIN: usize = 8;
/// With fewer dimensions, ordinary neighbours are also very close to each other.
const DIMS_MIN: usize = 8;
/// Maximum relative difference between the distances of near copies to the query. It includes the error of quantized codes.
const DISTANCE_TOLERANCE: f32 = 0.02;
/// Maximum ratio of the squared distance between near copies to their squared distance to the query.
const SQUARED_RATIO_MAX: f32 = 0.01;

/// Whether near copies fill the second half of the candidates. `found` contains rows and their distances, nearest first.
pub(super) fn fill_beam(query: &VectorQuery<'_>, found: &[(u32, u32)]) -> bool {
    if found.len() < CANDIDATES_MIN || query.rows.dims() < DIMS_MIN {
        return false;
    }
    let [(middle, near), (last, far)] = [found[found.len() / 2], found[found.len() - 1]];
    let (near, far) = (from_ordered(near), from_ordered(far));
    // Most searches end here, without reading a row.
    if far - near > DISTANCE_TOLERANCE * far.abs() {
        return false;
    }
    let (middle, last) = (query.rows.row(middle), query.rows.row(last));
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
    use crate::{Distance, Progress, Quantization, QuantizedGraph, Stats, VectorIndex as _, VectorQuery};

    #[test]
    fn near_copies_do_not_hide_other_rows() {
        let (mut sample, is_copy) = with_copies(&clustered(17, 600, 64, 200), 1_400, 1, 5);
        let mut random = SeededRandom::new(4);
        sample.data.iter_mut().for_each(|value| *value += 1e-4 * random.signed());
        let (rows, distance) = (sample.rows(), Distance::Euclidean);
        for quantization in [Quantization::None, Quantization::Scalar, Quantization::Product] {
            let params = GraphBuildParams { quantization, ..GraphBuildParams::default() };
            let index = QuantizedGraph::build(rows, distance, &params, 1, &Progress::new()).unwrap();
            let finds_copy = |row: &u32| {
                let query = VectorQuery::new(rows, distance, rows.row(*row));
                is_copy[index.search(&query, 1, 12, &mut Stats::default())[0].row as usize]
            };
            let hidden = (0..rows.len() as u32).filter(|row| !is_copy[*row as usize]).filter(finds_copy);
            assert_eq!(hidden.count(), 0, "{quantization:?}");
        }
    }
}
