//! A vector index of any kind. The first bytes of a file determine its kind.

use std::borrow::Cow;

use bytes::Bytes;

use super::codes::scan::{CodeScan, ERROR_FACTOR};
use super::quantized_graph::{self, QuantizedGraph};
use super::{
    Bitset, BuildInput, Calibration, Cancelled, Clusters, Codes, Duplicates, IndexError, IndexSearch, Lsh,
    Neighbor, PackedCodes, RowFilter, Stats, VectorIndex, VectorQuery, lsh,
};

/// Build parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum IndexBuildParams {
    /// Parameters of a graph, the default index.
    Graph(quantized_graph::GraphBuildParams),
    /// Lists of one-bit codes around centroids, which have no parameters.
    Clusters,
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
    /// Lists of one-bit codes around centroids.
    Clusters(Clusters),
    /// An index with locality-sensitive hashing.
    Lsh(Lsh),
}

impl AnyIndex {
    fn codes(&self) -> Option<&Codes> {
        match self {
            AnyIndex::Graph(graph) => graph.codes(),
            AnyIndex::Clusters(clusters) => clusters.row_codes(),
            AnyIndex::Lsh(_) => None,
        }
    }

    /// Measures the recall for several values of effort and stores the result; see [`Calibration`].
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn calibrate(&mut self, input: BuildInput<'_>) -> Result<(), Cancelled> {
        let calibration = Calibration::measure(self, input)?;
        match self {
            AnyIndex::Graph(graph) => graph.calibration = calibration,
            AnyIndex::Clusters(clusters) => clusters.set_calibration(calibration),
            AnyIndex::Lsh(lsh) => {
                lsh.calibration = Calibration::from_short_bytes(&calibration.to_short_bytes())
            }
        }
        Ok(())
    }

    /// Returns the measured recall; see [`Calibration`].
    pub fn calibration(&self) -> Calibration {
        match self {
            AnyIndex::Graph(graph) => graph.calibration,
            AnyIndex::Clusters(clusters) => clusters.calibration(),
            AnyIndex::Lsh(lsh) => lsh.calibration,
        }
    }

    /// Returns the parts of [`VectorIndex::to_bytes`]. Those of clusters are not copied.
    pub fn sections(&self) -> Vec<Cow<'_, [u8]>> {
        match self {
            AnyIndex::Clusters(clusters) => clusters.sections(),
            AnyIndex::Graph(_) | AnyIndex::Lsh(_) => vec![Cow::Owned(self.to_bytes())],
        }
    }

    /// Whether the index contains quantized codes in row order.
    pub fn has_codes(&self) -> bool {
        self.codes().is_some()
    }

    /// Returns about the size of [`AnyIndex::pack`] for each row, in bytes; 0 without codes.
    pub fn packed_row_bytes(&self) -> usize {
        self.codes().map_or(0, |codes| codes.dims().div_ceil(8) + 16)
    }

    /// Copies the codes of these rows into one block, for repeated scans of the same rows. Returns `None`
    /// without codes.
    pub fn pack(&self, rows: &Bitset) -> Option<PackedCodes> {
        self.request_codes(Some(rows));
        Some(PackedCodes::new(self.codes()?, rows.iter()))
    }

    /// Returns the `k` nearest accepted rows from a scan of their codes, or `None` without codes.
    /// `rerank_count` is the number of candidates to re-rank with the full vectors; see
    /// [`Effort`](crate::Effort).
    pub fn scan_codes(
        &self,
        query: &VectorQuery<'_>,
        k: usize,
        rerank_count: Option<usize>,
        stats: &mut Stats,
    ) -> Option<Vec<Neighbor>> {
        let scan = self.scan(query, k, rerank_count)?;
        self.request_codes(accepted_rows(query));
        Some(scan.scan_accepted(stats))
    }

    /// Whether [`AnyIndex::scan_codes`] can read the sketches of all rows from contiguous memory.
    pub fn packs_all_codes(&self) -> bool {
        self.codes().is_some_and(|codes| codes.scans_all_packed(codes.len()))
    }

    /// Returns the `k` nearest rows that are both packed and accepted, or `None` without codes.
    pub fn scan_packed(
        &self,
        query: &VectorQuery<'_>,
        packed: &PackedCodes,
        k: usize,
        rerank_count: Option<usize>,
        stats: &mut Stats,
    ) -> Option<Vec<Neighbor>> {
        // The packed codes only select the candidates, and the scan then reads their sketches in the file.
        if matches!(self, AnyIndex::Clusters(clusters) if clusters.is_remote()) {
            self.request_codes(accepted_rows(query));
        }
        Some(self.scan(query, k, rerank_count)?.scan_packed(packed, stats))
    }

    fn scan<'a>(
        &'a self,
        query: &'a VectorQuery<'a>,
        k: usize,
        rerank_count: Option<usize>,
    ) -> Option<CodeScan<'a>> {
        // The codes of clusters may be padded.
        let codes = self.codes().filter(|codes| codes.dims() >= query.rows.dims())?;
        let duplicates = self.duplicates();
        Some(CodeScan { codes, duplicates, query, k, rerank_count, error_factor: ERROR_FACTOR })
    }

    /// Requests the codes of these rows, or of all rows, from the disk if they may not be in memory.
    fn request_codes(&self, rows: Option<&Bitset>) {
        if let AnyIndex::Clusters(clusters) = self {
            clusters.request_row_codes(rows);
        }
    }

    /// Returns the result and the statistics of [`VectorIndex::search`] for each search. Overlaps the memory
    /// accesses of consecutive searches where the index supports it.
    pub fn search_batch(&self, searches: &[IndexSearch<'_>]) -> Vec<(Vec<Neighbor>, Stats)> {
        let AnyIndex::Graph(graph) = self else {
            return searches.iter().map(|search| self.search_alone(search)).collect();
        };
        let (pairs, rest) = searches.as_chunks::<2>();
        let mut results = Vec::with_capacity(searches.len());
        for pair in pairs {
            match graph.search_pair(pair) {
                Some(found) => results.extend(found.into_iter().zip(pair).map(|((found, stats), search)| {
                    let len = search.query.rows.len();
                    (self.duplicates().expand(found, search.k, |row| (row as usize) < len), stats)
                })),
                None => results.extend(pair.iter().map(|search| self.search_alone(search))),
            }
        }
        results.extend(rest.iter().map(|search| self.search_alone(search)));
        results
    }

    fn search_alone(&self, search: &IndexSearch<'_>) -> (Vec<Neighbor>, Stats) {
        let mut stats = Stats::default();
        (self.search(&search.query, search.k, search.effort, &mut stats), stats)
    }
}

fn accepted_rows<'a>(query: &VectorQuery<'a>) -> Option<&'a Bitset> {
    if let RowFilter::Bits(bits) = query.filter { Some(bits) } else { None }
}

impl VectorIndex for AnyIndex {
    type Params = IndexBuildParams;

    fn build(input: BuildInput<'_>, params: &IndexBuildParams) -> Result<AnyIndex, Cancelled> {
        match params {
            IndexBuildParams::Graph(params) => QuantizedGraph::build(input, params).map(AnyIndex::Graph),
            IndexBuildParams::Clusters => Clusters::build(input, &()).map(AnyIndex::Clusters),
            IndexBuildParams::Lsh(params) => Lsh::build(input, params).map(AnyIndex::Lsh),
        }
    }

    fn search_distinct(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        match self {
            AnyIndex::Graph(graph) => graph.search_distinct(search, stats),
            AnyIndex::Clusters(clusters) => clusters.search_distinct(search, stats),
            AnyIndex::Lsh(lsh) => lsh.search_distinct(search, stats),
        }
    }

    fn duplicates(&self) -> Duplicates<'_> {
        match self {
            AnyIndex::Graph(graph) => graph.duplicates(),
            AnyIndex::Clusters(clusters) => clusters.duplicates(),
            AnyIndex::Lsh(lsh) => lsh.duplicates(),
        }
    }

    fn verify_reads(&self) -> bool {
        match self {
            AnyIndex::Clusters(clusters) => clusters.verify_reads(),
            AnyIndex::Graph(_) | AnyIndex::Lsh(_) => true,
        }
    }

    fn len(&self) -> usize {
        match self {
            AnyIndex::Graph(graph) => graph.len(),
            AnyIndex::Clusters(clusters) => clusters.len(),
            AnyIndex::Lsh(lsh) => lsh.len(),
        }
    }

    fn to_bytes(&self) -> Vec<u8> {
        match self {
            AnyIndex::Graph(graph) => graph.to_bytes(),
            AnyIndex::Clusters(clusters) => clusters.to_bytes(),
            AnyIndex::Lsh(lsh) => lsh.to_bytes(),
        }
    }

    fn open(bytes: Bytes) -> Result<AnyIndex, IndexError> {
        if bytes.starts_with(&lsh::FORMAT.magic) {
            Lsh::open(bytes).map(AnyIndex::Lsh)
        } else if Clusters::has_magic(&bytes) {
            Clusters::open(bytes).map(AnyIndex::Clusters)
        } else {
            QuantizedGraph::open(bytes).map(AnyIndex::Graph)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::quantized_graph::Quantization;
    use super::super::{hnsw, test_vectors};
    use super::*;
    use crate::{Distance, Progress, Rows};

    #[test]
    fn batch_returns_the_results_of_single_searches() {
        let mut random = test_vectors::SeededRandom::new(2);
        let mut data: Vec<f32> = (0..1_500 * 16).map(|_| random.signed()).collect();
        data.extend_from_within(..200 * 16);
        let rows = Rows::new(&data, 16).unwrap();
        let distance = Distance::Euclidean;
        let some_rows = Bitset::with_rows(rows.len(), (0..rows.len() as u32).step_by(3));
        let search = |n: usize| {
            let filter = if n == 5 { crate::RowFilter::Bits(&some_rows) } else { crate::RowFilter::All };
            let query = VectorQuery::new(rows, distance, rows.row(n as u32 * 19)).with_filter(filter);
            IndexSearch { query, k: n % 13, effort: (5 + n * n).into() }
        };
        let searches: Vec<IndexSearch<'_>> = (0..21).map(search).collect();
        for quantization in [Quantization::None, Quantization::Scalar, Quantization::Product] {
            let params = quantized_graph::GraphBuildParams { quantization, ..Default::default() };
            let graph =
                QuantizedGraph::build(BuildInput::new(rows, distance, &Progress::new()), &params).unwrap();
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
        let mut random = test_vectors::SeededRandom::new(1);
        let graph = hnsw::HnswBuildParams::default();
        let is_copy = |row: u32| row % 20 < 3;
        let mut normal = || (0..12).map(|_| random.signed()).sum::<f32>() / 2.0;
        let data: Vec<f32> = (0..2_000 * 8).map(|i| if is_copy(i / 8) { 0.5 } else { normal() }).collect();
        let rows = Rows::new(&data, 8).unwrap();
        let distance = Distance::Euclidean;
        for quantization in [Quantization::None, Quantization::Scalar, Quantization::Product] {
            let params = IndexBuildParams::Graph(quantized_graph::GraphBuildParams { graph, quantization });
            let index = AnyIndex::build(BuildInput::new(rows, distance, &Progress::new()), &params).unwrap();
            for row in 0..2_000 {
                let limit = if is_copy(row) { 300 } else { 1 };
                let query = VectorQuery::new(rows, distance, rows.row(row));
                let found = index.search(&query, limit, 64, &mut Stats::default());
                assert!(found.iter().any(|neighbor| neighbor.row == row), "{row} with {quantization:?}");
            }
        }
    }

    #[test]
    fn graph_search_scans_if_the_near_rows_fail_the_filter() {
        let sample = test_vectors::clustered(3, 4_000, 64, 4_000);
        let progress = Progress::new();
        let input = BuildInput::new(sample.rows(), Distance::Euclidean, &progress);
        let index = AnyIndex::build(input, &IndexBuildParams::default()).unwrap();
        let query = VectorQuery::new(input.rows, input.distance, input.rows.row(7));
        let all = query.exact(4_000);
        let far = Bitset::with_rows(4_000, all[3_800..].iter().map(|hit| hit.row));
        let mut stats = Stats::default();
        let found = index.search(&query.with_filter(RowFilter::Bits(&far)), 10, 20, &mut stats);
        assert!(found.len() == 10 && found[0].row == all[3_800].row && stats.visited < 300, "{stats:?}");
    }

    #[test]
    fn open_detects_index_kind() {
        let sample = test_vectors::clustered(3, 300, 8, 5);
        for params in [IndexBuildParams::default(), IndexBuildParams::Lsh(lsh::LshBuildParams::default())] {
            let rows = sample.rows();
            let distance = Distance::Euclidean;
            let mut built =
                AnyIndex::build(BuildInput::new(rows, distance, &Progress::new()), &params).unwrap();
            built.calibrate(BuildInput::new(rows, distance, &Progress::new())).unwrap();
            let opened = AnyIndex::open(built.to_bytes().into()).unwrap();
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
