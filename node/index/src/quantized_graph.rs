//! A graph with optional quantized codes, as stored in a segment.
//!
//! ```text
//! 64 bytes   magic (8), version u32, kind u32, length of the graph u64, length of the codes u64, a
//!            [`Calibration`], zeros, CRC-32 of all before
//! graph      see [`Graph`]; then zeros up to the next multiple of 64
//! codes      see [`Codes`]; none for kind 0
//! ```

use bytes::Bytes;

use super::codes::{CodeBuildParams, CodeKind};
use super::file_format::{IndexFormat, LINE, check_header, check_len, u64_at};
use super::{
    BuildInput, Calibration, Cancelled, Codes, Duplicates, Graph, IndexError, IndexSearch, Neighbor, Stats,
    VectorIndex, duplicates, hnsw,
};

const FORMAT: IndexFormat<{ HEADER / 4 }> = IndexFormat { magic: *b"FLQUANT\n", version: 1 };
const HEADER: usize = 64;
/// Offset of the calibration in the header.
const CALIBRATION: usize = 32;

/// The quantized codes that a search reads before it re-ranks candidates with the full vectors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Quantization {
    /// No codes: all distances are computed from the full vectors.
    None,
    /// One byte per value, plus one-bit sketches of each row and of the links of each vertex; see
    /// [`super::codes`].
    #[default]
    Scalar,
    /// One byte per subvector of eight values (product quantization).
    Product,
}

impl Quantization {
    fn kind(self) -> Option<CodeKind> {
        match self {
            Self::None => None,
            Self::Scalar => Some(CodeKind::Scalar),
            Self::Product => Some(CodeKind::Product),
        }
    }
}

/// Build parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct GraphBuildParams {
    /// Parameters of the graph.
    pub graph: hnsw::HnswBuildParams,
    /// The kind of codes.
    pub quantization: Quantization,
}

/// A graph with optional quantized codes.
#[derive(Debug)]
pub struct QuantizedGraph {
    graph: Graph,
    codes: Option<Codes>,
    pub(super) calibration: Calibration,
}

impl QuantizedGraph {
    /// Returns the results of [`VectorIndex::search_distinct`] for two searches, or `None` if they cannot be
    /// interleaved.
    pub(super) fn search_pair(&self, searches: &[IndexSearch<'_>; 2]) -> Option<[(Vec<Neighbor>, Stats); 2]> {
        self.graph.search_pair(searches, self.codes.as_ref()?)
    }

    pub(super) fn codes(&self) -> Option<&Codes> {
        self.codes.as_ref()
    }
}

impl VectorIndex for QuantizedGraph {
    type Params = GraphBuildParams;

    fn build(input: BuildInput<'_>, params: &GraphBuildParams) -> Result<Self, Cancelled> {
        let duplicate_words = &duplicates::find(input.rows, input.progress)?;
        let codes = params.quantization.kind().filter(|_| input.distance.supports_codes()).map(|kind| {
            let params = CodeBuildParams { kind, links: params.graph.links_max(), seed: params.graph.seed };
            Codes::build(input, Duplicates::new(duplicate_words), params)
        });
        let codes = codes.transpose()?;
        let builder = hnsw::GraphBuilder { input, duplicate_words, params: &params.graph };
        let graph = builder.build(codes.as_ref())?;
        let codes = codes.map(|codes| codes.add_link_sketches(|row| graph.links(row), input)).transpose()?;
        Ok(Self { graph, codes, calibration: Calibration::default() })
    }

    fn search_distinct(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        match self.codes().filter(|codes| codes.dims() == search.query.rows.dims()) {
            Some(codes) => self.graph.search_codes(search, codes, stats),
            None => self.graph.search_distinct(search, stats),
        }
    }

    fn duplicates(&self) -> Duplicates<'_> {
        self.graph.duplicates()
    }

    fn len(&self) -> usize {
        self.graph.len()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let graph = self.graph.to_bytes();
        let codes = self.codes.as_ref().map_or(&[][..], Codes::bytes);
        let mut bytes = Vec::with_capacity(HEADER + graph.len().next_multiple_of(LINE) + codes.len());
        let kind = u32::from(self.codes.is_some());
        let lengths = [graph.len() as u64, codes.len() as u64];
        bytes.extend(FORMAT.encode(&[kind], &lengths, &self.calibration.to_bytes()));
        bytes.extend(&graph);
        bytes.resize(bytes.len().next_multiple_of(LINE), 0);
        bytes.extend(codes);
        bytes
    }

    fn open(bytes: Bytes) -> Result<Self, IndexError> {
        let words = FORMAT.decode(&bytes)?;
        let kind = words[3];
        let graph = u64_at(&words, 4);
        let codes = u64_at(&words, 6);
        check_header(kind == u32::from(codes > 0))?;
        let codes_offset =
            graph.checked_next_multiple_of(LINE as u64).and_then(|len| len.checked_add(HEADER as u64));
        let expected = codes_offset.and_then(|i| i.checked_add(codes)).ok_or(IndexError::InvalidHeader)?;
        check_len(&bytes, expected)?;
        // Both are smaller than the length of the file, so they fit into a `usize`.
        let graph = graph as usize;
        let codes_offset = codes_offset.unwrap_or_default() as usize;
        let graph = Graph::open(bytes.slice(HEADER..HEADER + graph))?;
        let codes = (kind == 1).then(|| Codes::open(bytes.slice(codes_offset..), graph.len())).transpose()?;
        if codes.as_ref().is_some_and(|codes| codes.kind() == CodeKind::Binary) {
            return Err(IndexError::Outdated);
        }
        let calibration = bytes[CALIBRATION..].first_chunk().map(Calibration::from_bytes);
        Ok(Self { graph, codes, calibration: calibration.unwrap_or_default() })
    }
}

#[cfg(test)]
mod distribution_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::any_index::IndexBuildParams;
    use crate::{
        AnyIndex, Bitset, Distance, Effort, Progress, RowFilter, VectorQuery, conformance, test_vectors,
    };

    #[test]
    #[ignore = "slow"]
    fn passes_conformance_suite() {
        conformance::check_all::<QuantizedGraph>(&GraphBuildParams::default(), false);
    }

    #[test]
    #[ignore = "slow"]
    fn product_codes_pass_conformance_suite() {
        conformance::check_all::<QuantizedGraph>(
            &GraphBuildParams { quantization: Quantization::Product, ..GraphBuildParams::default() },
            false,
        );
    }

    /// All kinds of indexes with codes.
    fn coded_params() -> [IndexBuildParams; 3] {
        [graph_params(Quantization::Scalar), graph_params(Quantization::Product), IndexBuildParams::Clusters]
    }

    fn graph_params(quantization: Quantization) -> IndexBuildParams {
        IndexBuildParams::Graph(GraphBuildParams { quantization, ..GraphBuildParams::default() })
    }

    fn build_index(params: IndexBuildParams) -> (test_vectors::Sample, AnyIndex) {
        let sample = test_vectors::clustered(5, 3_000, 96, 30);
        let index =
            AnyIndex::build(BuildInput::new(sample.rows(), Distance::Cosine, &Progress::new()), &params)
                .unwrap();
        (sample, index)
    }

    #[test]
    fn graph_with_binary_codes_is_outdated() {
        let sample = test_vectors::clustered(5, 50, 8, 3);
        let progress = &Progress::new();
        let graph = QuantizedGraph::build(
            BuildInput::new(sample.rows(), Distance::Dot, progress),
            &GraphBuildParams::default(),
        );
        let params = CodeBuildParams { kind: CodeKind::Binary, links: 0, seed: 1 };
        let codes = Codes::build(
            BuildInput::new(sample.rows(), Distance::Dot, progress),
            Duplicates::default(),
            params,
        )
        .ok();
        let bytes = QuantizedGraph { codes, ..graph.unwrap() }.to_bytes();
        assert_eq!(QuantizedGraph::open(bytes.into()).unwrap_err(), IndexError::Outdated);
    }

    #[test]
    fn graph_without_codes_round_trips() {
        let (_, index) = build_index(graph_params(Quantization::None));
        let opened = AnyIndex::open(index.to_bytes().into()).unwrap();
        assert!(!opened.has_codes() && opened.len() == 3_000);
    }

    #[test]
    #[ignore = "slow"]
    fn codes_have_high_recall() {
        for params in coded_params() {
            let (sample, index) = build_index(params);
            let opened = AnyIndex::open(index.to_bytes().into()).unwrap();
            let queries = test_vectors::clustered(5, 50, 96, 30);
            let third = Bitset::with_rows(3_000, (0..3_000).filter(|row| row % 3 == 0));
            let packed = opened.pack(&third).unwrap();
            assert_eq!((packed.len(), packed.is_empty()), (1_000, false));
            assert!(packed.bytes() < 1_000 * 96 * 4 / 2);
            let mut hits = [0; 4];
            let mut stats = Stats::default();
            for query in 0..50 {
                let full_query = VectorQuery::new(sample.rows(), Distance::Cosine, queries.rows().row(query));
                let third_query = full_query.with_filter(RowFilter::Bits(&third));
                let all = full_query.exact(10);
                let some = third_query.exact(10);
                let sixth = Bitset::with_rows(3_000, third.iter().filter(|row| row % 2 == 0));
                let sixth_query = full_query.with_filter(RowFilter::Bits(&sixth));
                let few = sixth_query.exact(10);
                let scanned = [full_query, third_query]
                    .map(|query| opened.scan_codes(&query, 10, None, &mut stats).unwrap());
                let searched = opened.search(&full_query, 10, 100, &mut stats);
                let few_found = opened.scan_packed(&sixth_query, &packed, 10, None, &mut stats);
                let [all_scanned, some_scanned] = scanned;
                let found = [
                    (searched, &all),
                    (all_scanned, &all),
                    (some_scanned, &some),
                    (few_found.unwrap(), &few),
                ];
                for (hits, (found, expected)) in hits.iter_mut().zip(found) {
                    assert!(found.is_sorted() && found.len() == 10);
                    *hits += expected
                        .iter()
                        .filter(|neighbor| found.iter().any(|hit| hit.row == neighbor.row))
                        .count();
                }
            }
            assert!(hits.iter().all(|hits| *hits >= 475), "{params:?}: {hits:?} of 500");
        }
    }

    /// Returns the correct hits (of 500) and the number of computed distances, for a graph search and for a
    /// scan.
    fn rerank_results(params: IndexBuildParams, rerank_count: Option<usize>) -> [(usize, u64); 2] {
        let (sample, index) = build_index(params);
        let rows = sample.rows();
        let queries = test_vectors::clustered(5, 50, 96, 30);
        let mut results = [(0, 0); 2];
        let mut stats = [Stats::default(); 2];
        for query in 0..50 {
            let query = VectorQuery::new(rows, Distance::Cosine, queries.rows().row(query));
            let expected = query.exact(10);
            let [search_stats, scan_stats] = &mut stats;
            let effort = Effort { width: 100, rerank_count };
            let searched = index.search(&query, 10, effort, search_stats);
            let scanned = index.scan_codes(&query, 10, rerank_count, scan_stats).unwrap();
            for ((hits, _), found) in results.iter_mut().zip([searched, scanned]) {
                assert_eq!(found.len(), 10);
                *hits += expected.iter().filter(|neighbor| found.contains(neighbor)).count();
            }
        }
        results.iter_mut().zip(stats).for_each(|(result, stats)| result.1 = stats.distances);
        results
    }

    #[test]
    #[ignore = "slow"]
    fn rerank_count_is_respected() {
        for params in coded_params() {
            let [few, some, many] =
                [1, 20, 80].map(|rerank_count| rerank_results(params, Some(rerank_count)));
            let [search, scan] = [0, 1].map(|method| [few[method], some[method], many[method]]);
            for method in [search, scan] {
                assert!(method.is_sorted(), "{params:?}: {method:?}");
            }
            // At least `k` candidates are re-ranked: 10, 20 and 80 per query.
            let more = |a: (usize, u64), b: (usize, u64)| b.1 - a.1;
            assert_eq!([more(search[0], search[1]), more(search[1], search[2])], [500, 3_000], "{params:?}");
        }
        let codes_alone = rerank_results(IndexBuildParams::Clusters, Some(10))[0].0;
        let ordered = rerank_results(IndexBuildParams::Clusters, Some(80))[0].0;
        assert!(codes_alone + 50 < ordered, "{codes_alone} and {ordered} of 500 hits are correct");
    }

    #[test]
    fn codes_reduce_distances_at_same_recall() {
        let (sample, index) = build_index(graph_params(Quantization::Scalar));
        let opened = AnyIndex::open(index.to_bytes().into()).unwrap();
        assert!(opened.has_codes());
        let AnyIndex::Graph(graph) = index else { unreachable!() };
        let queries = test_vectors::clustered(5, 100, 96, 30);
        let mut by_codes = Stats::default();
        let mut by_rows = Stats::default();
        let mut same = 0;
        let mut all = 0;
        for query in 0..100 {
            let query = VectorQuery::new(sample.rows(), Distance::Cosine, queries.rows().row(query));
            let found = opened.search(&query, 10, 64, &mut by_codes);
            let expected = graph.graph.search(&query, 10, 64, &mut by_rows);
            same += expected
                .iter()
                .filter(|neighbor| found.iter().any(|found| found.row == neighbor.row))
                .count();
            all += expected.len();
        }
        assert!(same * 100 >= all * 98, "{same} of {all}");
        assert!(by_codes.distances * 10 < by_rows.distances * 8, "{by_codes:?} {by_rows:?}");
    }
}
