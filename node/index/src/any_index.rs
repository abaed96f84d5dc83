//! A vector index of any kind. The first bytes of a file determine its kind.

use super::quantized_graph::{self, QuantizedGraph};
use super::{
    Backing, Bitset, Calibration, Cancelled, Distance, Duplicates, Effort, IndexError, IndexSearch, Lsh,
    Neighbor, PackedCodes, Progress, Rows, Stats, VectorIndex, VectorQuery, lsh,
};

/// Build parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexBuildParams {
    /// Parameters of a graph, the default index.
    Graph(quantized_graph::GraphBuildParams),
    /// Parameters of an index with locality-sensitive hashing.
    Lsh(lsh::LshBuildParams),
}

impl Default for IndexBuildParams {
    fn default() -> IndexBuildParams {
        IndexBuildParams::Graph(quantized_graph::GraphBuildParams::default())
    }
}

/// A vector index of any kind.
#[derive(Debug)]
pub enum AnyIndex {
    /// A graph, with or without quantized codes.
    Graph(QuantizedGraph),
    /// An index with locality-sensitive hashing.
    Lsh(Lsh),
}

impl AnyIndex {
    fn graph(&self) -> Option<&QuantizedGraph> {
        match self {
            AnyIndex::Graph(graph) => Some(graph),
            AnyIndex::Lsh(_) => None,
        }
    }

    /// Measures the recall for several values of effort and stores the result; see [`Calibration`].
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn calibrate(
        &mut self,
        rows: Rows<'_>,
        distance: Distance,
        progress: &Progress,
    ) -> Result<(), Cancelled> {
        let calibration = Calibration::measure(self, rows, distance, progress)?;
        match self {
            AnyIndex::Graph(graph) => graph.calibration = calibration,
            AnyIndex::Lsh(lsh) => lsh.calibration = calibration,
        }
        Ok(())
    }

    /// Returns the measured recall; see [`Calibration`].
    pub fn calibration(&self) -> Calibration {
        match self {
            AnyIndex::Graph(graph) => graph.calibration,
            AnyIndex::Lsh(lsh) => lsh.calibration,
        }
    }

    /// Whether the index contains quantized codes.
    pub fn has_codes(&self) -> bool {
        self.graph().is_some_and(QuantizedGraph::has_codes)
    }

    /// See [`QuantizedGraph::pack`].
    pub fn pack(&self, rows: &Bitset) -> Option<PackedCodes> {
        self.graph()?.pack(rows)
    }

    /// See [`QuantizedGraph::scan_codes`].
    pub fn scan_codes(
        &self,
        query: &VectorQuery<'_>,
        k: usize,
        rerank_count: Option<usize>,
        stats: &mut Stats,
    ) -> Option<Vec<Neighbor>> {
        self.graph()?.scan_codes(query, k, rerank_count, stats)
    }

    /// See [`QuantizedGraph::scan_packed`].
    pub fn scan_packed(
        &self,
        query: &VectorQuery<'_>,
        packed: &PackedCodes,
        k: usize,
        rerank_count: Option<usize>,
        stats: &mut Stats,
    ) -> Option<Vec<Neighbor>> {
        self.graph()?.scan_packed(query, packed, k, rerank_count, stats)
    }

    /// Returns the result and the statistics of [`VectorIndex::search`] for each search. Overlaps the memory accesses of
    /// consecutive searches where the index supports it.
    pub fn search_batch(&self, searches: &[IndexSearch<'_>]) -> Vec<(Vec<Neighbor>, Stats)> {
        let search_alone = |IndexSearch { query, k, effort }: &IndexSearch<'_>| {
            let mut stats = Stats::default();
            (self.search(query, *k, *effort, &mut stats), stats)
        };
        let AnyIndex::Graph(graph) = self else { return searches.iter().map(search_alone).collect() };
        let (pairs, rest) = searches.as_chunks::<2>();
        let mut results = Vec::with_capacity(searches.len());
        for pair in pairs {
            match graph.search_pair(pair) {
                Some(found) => results.extend(found.into_iter().zip(pair).map(|((found, stats), search)| {
                    let accepts = |row| (row as usize) < search.query.rows.len();
                    (self.duplicates().expand(found, search.k, accepts), stats)
                })),
                None => results.extend(pair.iter().map(search_alone)),
            }
        }
        results.extend(rest.iter().map(search_alone));
        results
    }
}

impl VectorIndex for AnyIndex {
    type Params = IndexBuildParams;

    fn build(
        rows: Rows<'_>,
        distance: Distance,
        params: &IndexBuildParams,
        threads: usize,
        progress: &Progress,
    ) -> Result<AnyIndex, Cancelled> {
        match params {
            IndexBuildParams::Graph(params) => {
                QuantizedGraph::build(rows, distance, params, threads, progress).map(AnyIndex::Graph)
            }
            IndexBuildParams::Lsh(params) => {
                Lsh::build(rows, distance, params, threads, progress).map(AnyIndex::Lsh)
            }
        }
    }

    fn search_distinct(
        &self,
        query: &VectorQuery<'_>,
        k: usize,
        effort: impl Into<Effort>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        match self {
            AnyIndex::Graph(graph) => graph.search_distinct(query, k, effort, stats),
            AnyIndex::Lsh(lsh) => lsh.search_distinct(query, k, effort, stats),
        }
    }

    fn duplicates(&self) -> Duplicates<'_> {
        match self {
            AnyIndex::Graph(graph) => graph.duplicates(),
            AnyIndex::Lsh(lsh) => lsh.duplicates(),
        }
    }

    fn len(&self) -> usize {
        match self {
            AnyIndex::Graph(graph) => graph.len(),
            AnyIndex::Lsh(lsh) => lsh.len(),
        }
    }

    fn to_bytes(&self) -> Vec<u8> {
        match self {
            AnyIndex::Graph(graph) => graph.to_bytes(),
            AnyIndex::Lsh(lsh) => lsh.to_bytes(),
        }
    }

    fn open(backing: Backing) -> Result<AnyIndex, IndexError> {
        if Lsh::has_magic((*backing).as_ref()) {
            Lsh::open(backing).map(AnyIndex::Lsh)
        } else {
            QuantizedGraph::open(backing).map(AnyIndex::Graph)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::quantized_graph::Quantization;
    use super::super::{hnsw, test_vectors};
    use super::*;

    #[test]
    fn batch_returns_the_results_of_single_searches() {
        let mut random = test_vectors::SeededRandom::new(2);
        let mut data: Vec<f32> = (0..1_500 * 16).map(|_| random.signed()).collect();
        data.extend_from_within(..200 * 16);
        let (rows, distance) = (Rows::new(&data, 16).unwrap(), Distance::Euclidean);
        let some_rows = Bitset::with_rows(rows.len(), (0..rows.len() as u32).step_by(3));
        let search = |n: usize| {
            let filter = if n == 5 { crate::RowFilter::Bits(&some_rows) } else { crate::RowFilter::All };
            let query = VectorQuery::new(rows, distance, rows.row(n as u32 * 19)).with_filter(filter);
            IndexSearch { query, k: n % 13, effort: (5 + n * n).into() }
        };
        let searches: Vec<IndexSearch<'_>> = (0..21).map(search).collect();
        for quantization in [Quantization::None, Quantization::Scalar, Quantization::Binary] {
            let params = quantized_graph::GraphBuildParams { quantization, ..Default::default() };
            let graph = QuantizedGraph::build(rows, distance, &params, 1, &Progress::new()).unwrap();
            let is_interleaved = graph.search_pair(&[searches[2], searches[3]]).is_some();
            assert_eq!(is_interleaved, quantization == Quantization::Scalar);
            let index = AnyIndex::Graph(graph);
            let alone = searches.iter().map(|search| {
                let mut stats = Stats::default();
                (index.search(&search.query, search.k, search.effort, &mut stats), stats)
            });
            assert_eq!(index.search_batch(&searches), alone.collect::<Vec<_>>(), "{quantization:?}");
        }
    }

    /// 2,000 vectors with 8 values, 300 of them `[0.5; 8]`, the others normally distributed.
    #[test]
    fn every_row_finds_itself_among_copies() {
        let (mut random, graph) = (test_vectors::SeededRandom::new(1), hnsw::HnswBuildParams::default());
        let is_copy = |row: u32| row % 20 < 3;
        let mut normal = || (0..12).map(|_| random.signed()).sum::<f32>() / 2.0;
        let data: Vec<f32> = (0..2_000 * 8).map(|i| if is_copy(i / 8) { 0.5 } else { normal() }).collect();
        let (rows, distance) = (Rows::new(&data, 8).unwrap(), Distance::Euclidean);
        for quantization in [Quantization::None, Quantization::Scalar, Quantization::Product] {
            let params = IndexBuildParams::Graph(quantized_graph::GraphBuildParams { graph, quantization });
            let index = AnyIndex::build(rows, distance, &params, 1, &Progress::new()).unwrap();
            for row in 0..2_000 {
                let limit = if is_copy(row) { 300 } else { 1 };
                let query = VectorQuery::new(rows, distance, rows.row(row));
                let found = index.search(&query, limit, 64, &mut Stats::default());
                assert!(found.iter().any(|neighbor| neighbor.row == row), "{row} with {quantization:?}");
            }
        }
    }

    #[test]
    fn open_detects_index_kind() {
        let sample = test_vectors::clustered(3, 300, 8, 5);
        for params in [IndexBuildParams::default(), IndexBuildParams::Lsh(lsh::LshBuildParams::default())] {
            let (rows, distance) = (sample.rows(), Distance::Euclidean);
            let mut built = AnyIndex::build(rows, distance, &params, 1, &Progress::new()).unwrap();
            built.calibrate(rows, distance, &Progress::new()).unwrap();
            let opened = AnyIndex::open(Arc::new(built.to_bytes())).unwrap();
            let is_lsh = matches!(params, IndexBuildParams::Lsh(_));
            assert_eq!(matches!(opened, AnyIndex::Lsh(_)), is_lsh);
            assert_eq!((opened.len(), opened.has_codes()), (300, !is_lsh));
            assert_eq!(opened.calibration(), built.calibration());
            assert_ne!(opened.calibration(), Calibration::default());
            let search = |index: &AnyIndex| {
                index.search(&VectorQuery::new(rows, distance, rows.row(7)), 5, 300, &mut Stats::default())
            };
            assert_eq!(search(&built), search(&opened));
            assert_eq!(built.pack(&Bitset::full(300)).is_none(), is_lsh);
        }
    }
}
