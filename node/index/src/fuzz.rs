//! Entry point for fuzzing the file format of graphs.

// The sample graph is needed for any test, so a failed build may panic.
#![allow(clippy::expect_used)]

use super::{BuildInput, Distance, Graph, RowFilter, Rows, Stats, VectorIndex as _, VectorQuery};

/// Maximum size in bytes of a graph with repaired length and checksums.
const BYTES_MAX: usize = 64 << 10;
/// Dims of the rows that are searched.
const DIMS: usize = 2;

/// Opens arbitrary bytes as a graph and searches it. Then it corrects the length and the checksums to match
/// the header, and repeats the test.
///
/// **Guarantees.** Opening either succeeds or returns an error: it does not panic, and allocates no more than
/// the size of the input. An opened graph serialises to the same bytes. A search terminates and returns at
/// most `k` existing rows, in order and without duplicates.
pub fn graph(bytes: &[u8]) {
    open_and_search(bytes.to_vec());
    let mut bytes = bytes.to_vec();
    super::hnsw::correct_checksums(&mut bytes, BYTES_MAX);
    open_and_search(bytes);
}

fn open_and_search(bytes: Vec<u8>) {
    let Ok(graph) = Graph::open(bytes.clone().into()) else { return };
    assert_eq!(graph.to_bytes(), bytes);
    let data: Vec<f32> = (0..graph.len() * DIMS).map(|n| (n * 37 % 101) as f32 / 101.0).collect();
    let Ok(rows) = Rows::new(&data, DIMS) else { return };
    let all = super::Bitset::full(graph.len());
    for (k, ef, query) in [(3, 8, [0.1, 0.9]), (100, 100, [0.5, 0.5]), (1, 0, [f32::NAN, 1.0])] {
        let filter = if k == 3 { RowFilter::All } else { RowFilter::Bits(&all) };
        let query = VectorQuery::new(rows, Distance::Euclidean, &query).with_filter(filter);
        let found = graph.search(&query, k, ef, &mut Stats::default());
        assert!(found.len() <= k && found.is_sorted());
        assert!(found.iter().all(|neighbor| (neighbor.row as usize) < graph.len()));
        let mut row_ids: Vec<u32> = found.iter().map(|neighbor| neighbor.row).collect();
        row_ids.sort_unstable();
        row_ids.dedup();
        assert_eq!(row_ids.len(), found.len(), "duplicate row");
    }
}

/// Returns the bytes of a small graph with several layers, for the corpus.
pub fn sample(rows: usize) -> Vec<u8> {
    let sample = super::test_vectors::clustered(3, rows, DIMS, 3);
    let params = super::hnsw::HnswBuildParams { m: 2, ef_construction: 8, seed: 1 };
    let graph =
        Graph::build(BuildInput::new(sample.rows(), Distance::Euclidean, &super::Progress::new()), &params);
    graph.expect("failed to build the sample graph").to_bytes()
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_graph_corpus() {
        replay("graph", 2_000, graph);
    }

    #[test]
    #[ignore = "rewrites the seed files of the corpora"]
    fn manual_seeds() {
        store_input("graph", "seed-small", &sample(3));
        store_input("graph", "seed-layers", &sample(40));
    }
}
