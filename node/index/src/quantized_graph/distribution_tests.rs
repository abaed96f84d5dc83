//! Recall of graph searches and scans on data that suits quantized codes badly.

use super::*;
use crate::codes::scan::{CodeScan, ERROR_FACTOR};
use crate::test_vectors::SeededRandom;
use crate::{AnyIndex, Bitset, Distance, Progress, Rows, VectorQuery};

const ROWS: usize = 1_500;
const QUERIES: usize = 30;
const DIMS: usize = 64;
/// Number of independent values in a vector before it is changed.
const RANK: usize = 8;

/// Changes the vector with this number. The vectors after the first [`ROWS`] are the queries.
type Change = fn(usize, &mut [f32]);

fn shift(vector: &mut [f32], offset: f32) {
    vector.iter_mut().for_each(|value| *value += offset);
}

fn scale(vector: &mut [f32], factor: f32) {
    vector.iter_mut().for_each(|value| *value *= factor);
}

/// Moves a vector to one of `count` random centres, whose values are up to `spread`.
fn move_to_cluster(number: usize, vector: &mut [f32], count: usize, spread: f32) {
    let mut random = SeededRandom::new((number % count) as u64);
    vector.iter_mut().for_each(|value| *value += spread * random.signed());
}

fn vectors(change: Change, distance: Distance) -> Vec<f32> {
    let mut random = SeededRandom::new(1_000);
    let basis: Vec<f32> = (0..DIMS * RANK).map(|_| random.signed()).collect();
    let mut data = vec![0.0; (ROWS + QUERIES) * DIMS];
    for (number, vector) in data.chunks_mut(DIMS).enumerate() {
        let weights: [f32; RANK] = std::array::from_fn(|_| random.signed());
        for (value, basis) in vector.iter_mut().zip(basis.chunks(RANK)) {
            *value = basis.iter().zip(weights).map(|(a, b)| a * b).sum();
        }
        change(number, vector);
        if distance == Distance::Cosine {
            scale(vector, (-Distance::Dot.between(vector, vector)).sqrt().recip());
        }
    }
    data
}

/// Checks the recall of a graph search, of a scan and of a scan of packed codes.
fn assert_recall(quantization: Quantization, distance: Distance, change: Change) {
    let data = vectors(change, distance);
    let (rows, queries) = data.split_at(ROWS * DIMS);
    let rows = Rows::new(rows, DIMS).unwrap();
    // With this effort, the build divides the rows into cells.
    let graph = hnsw::HnswBuildParams { m: 8, ef_construction: 32, seed: 1 };
    let params = GraphBuildParams { graph, quantization };
    let index = AnyIndex::Graph(
        QuantizedGraph::build(BuildInput::new(rows, distance, &Progress::new()), &params).unwrap(),
    );
    let packed = index.pack(&Bitset::full(ROWS)).unwrap();
    let mut hits = [0; 3];
    let stats = &mut Stats::default();
    for vector in queries.chunks(DIMS) {
        let query = VectorQuery::new(rows, distance, vector);
        let tenth = query.exact(10)[9].distance;
        let results = [
            index.search(&query, 10, 100, stats),
            index.scan_codes(&query, 10, None, stats).unwrap(),
            index.scan_packed(&query, &packed, 10, None, stats).unwrap(),
        ];
        for (hits, found) in hits.iter_mut().zip(results) {
            *hits += found.iter().filter(|neighbor| neighbor.distance <= tenth + 1e-6 * tenth.abs()).count();
        }
    }
    assert!(hits.iter().all(|hits| *hits >= 291), "{quantization:?} {distance:?}: {hits:?} of 300");
}

#[test]
fn outlier_does_not_hide_other_rows() {
    let change: Change = |number, vector| vector[3] += if number == 17 { 1e6 } else { 0.0 };
    assert_recall(Quantization::Scalar, Distance::Euclidean, change);
    assert_recall(Quantization::Scalar, Distance::Dot, change);
}

#[test]
fn rows_at_two_offsets_are_found() {
    for distance in [Distance::Euclidean, Distance::Cosine, Distance::Dot] {
        assert_recall(Quantization::Scalar, distance, |number, vector| {
            shift(vector, 30.0 * (number % 2) as f32)
        });
    }
}

#[test]
fn rows_in_far_clusters_are_found() {
    for quantization in [Quantization::Scalar, Quantization::Product] {
        assert_recall(quantization, Distance::Euclidean, |number, vector| {
            move_to_cluster(number, vector, 3, 1e3)
        });
    }
    assert_recall(Quantization::Scalar, Distance::Cosine, |number, vector| {
        move_to_cluster(number, vector, 40, 30.0)
    });
}

#[test]
fn one_huge_dimension_does_not_hide_the_others() {
    assert_recall(Quantization::Scalar, Distance::Euclidean, |_, vector| vector[5] = 1e4 * vector[5].round());
}

#[test]
fn rows_of_very_different_lengths_are_found() {
    for distance in [Distance::Euclidean, Distance::Dot] {
        assert_recall(Quantization::Scalar, distance, |number, vector| {
            scale(vector, 10f32.powi(number as i32 % 7 - 3))
        });
    }
}

#[test]
fn short_query_for_dot_product_reads_as_few_vectors_as_long_one() {
    let data = vectors(|_, vector| shift(vector, 1.0), Distance::Dot);
    let (rows, queries) = data.split_at(ROWS * DIMS);
    let rows = Rows::new(rows, DIMS).unwrap();
    let params = CodeBuildParams { kind: CodeKind::Scalar, links: 0, seed: 1 };
    let duplicates = Duplicates::default();
    let codes =
        &Codes::build(BuildInput::new(rows, Distance::Dot, &Progress::new()), duplicates, params).unwrap();
    for factor in [1e-6, 1.0, 1e6] {
        let mut vector = queries[..DIMS].to_vec();
        scale(&mut vector, factor);
        let query = &VectorQuery::new(rows, Distance::Dot, &vector);
        let scan =
            CodeScan { codes, duplicates, query, k: 10, rerank_count: None, error_factor: ERROR_FACTOR };
        let mut stats = Stats::default();
        let row_ids = |found: Vec<Neighbor>| found.iter().map(|neighbor| neighbor.row).collect::<Vec<_>>();
        assert_eq!(row_ids(scan.scan_rows(0..ROWS as u32, &mut stats)), row_ids(query.exact(10)));
        assert!(stats.distances < 400, "{factor}: {stats:?}");
    }
}
