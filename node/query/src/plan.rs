//! Decides how a segment is searched. It contains only pure functions.
//!
//! **Cost model.** The unit is 1/100 of the cost of one vector in a scan. A segment has `rows` rows, of which
//! the filter accepts `accepted`.
//!
//! * *Exact* reads the vector of each accepted row.
//! * *Codes* reads the sketch of each accepted row, one cache line, and re-ranks a few rows with their
//!   vectors. For a repeated filter, the sketches are stored contiguously, and so are those of all rows of a
//!   graph. The recall is almost that of *exact*.
//! * *Graph* collects `ef` accepted rows. It visits about `ef * rows / accepted` vertices, at most `rows`.
//!   With codes, a vertex is one contiguous read. Without codes, it takes about [`DISTANCES_PER_CANDIDATE`]
//!   vectors, each at twice the cost of a scanned one because of memory latency.
//! * *Clusters* reads the sketches of whole lists until further ones rarely contain a hit. Their number grows
//!   with about the root of `rows / accepted`. If they cost more than a scan, the search changes to that
//!   scan.
//!
//! **Correlation.** Rows that pass the filter may be more or less frequent near the query than in the whole
//! segment. If both methods are expensive, the search first looks up the nearest rows without the filter
//! ([`is_worth_a_probe`]). A weighted mean of their acceptance rate and the overall rate
//! ([`PlanInput::acceptance_rate`]) then replaces `accepted / rows`.
//!
//! Deleted rows have the same effect on a search without a filter, and are counted in the same way.
//!
//! Measured (2026-11, 100,000 x 384, `m` 16, one core): 140 ns for a scattered vector, 22 ns for a scattered
//! sketch, 5 to 7 ns for a contiguous one, and 1.1 us for a vertex with codes. The number of visited vertices
//! was within 10 % of `ef * rows / accepted`, for acceptance rates from 1 to 1/50.

use std::time::Duration;

/// Cost of a scattered sketch.
const SCATTERED_SKETCH: u64 = 16;
/// Cost of a sketch in contiguous memory.
const PACKED_SKETCH: u64 = 5;
/// Cost of a sketch in a list of clusters, with the test of the filter and its share of the centroids.
const LISTED_SKETCH: u64 = 10;
/// Fixed cost of a scan of codes: preparing the query and re-ranking the candidates.
const CODES_BASE: u64 = 6_000;
/// Fixed cost of a graph search with codes: the same, and the steps from its starts to the query.
const CODED_GRAPH_BASE: u64 = 19_000;
/// Cost of a graph vertex with codes.
const CODED_VERTEX: u64 = 800;
/// Vectors that a graph search without codes reads per candidate.
const DISTANCES_PER_CANDIDATE: u64 = 8;
/// Cost of each of these vectors.
const GRAPH_VECTOR: u64 = 200;
/// The cost of a vertex includes the insertions into a sorted list of up to this many candidates.
const SHORT_BEAM: u64 = 1_024;
/// Cost of a vector in a scan.
const SCANNED_VECTOR: u64 = 100;
/// Cost of a vector that a system call copies from the page cache.
const COPIED_VECTOR: u64 = 1_500;
/// The set of the accepted rows costs one unit for this number of rows of its segment.
const SET_ROWS_PER_UNIT: u64 = 32;

/// Number of nearest rows that a probe looks up.
pub(super) const PROBE_ROWS: usize = 32;
/// A probe is used if the cheapest method costs at least this many times as much.
const PROBE_WORTH: u64 = 6;
/// Weight of the overall acceptance rate against the rate of a probe, in rows.
const PROBE_PRIOR_ROWS: u64 = 8;

/// Size of the measured vectors in words, and the duration of 10 units of cost with them in nanoseconds.
const MEASURED_WORDS: u64 = 384;
const MEASURED_NANOS: u64 = 14;

/// The method used to search a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentPlan {
    /// A scan of the vectors of all accepted rows.
    Exact,
    /// The same scan on a GPU.
    Gpu,
    /// A scan of the quantized codes of all accepted rows.
    Codes,
    /// A graph search.
    Graph {
        /// Number of candidates to keep.
        ef: usize,
    },
    /// A graph search that collects only rows that pass the filter.
    FilteredGraph {
        /// Number of candidates to keep.
        ef: usize,
    },
    /// A search of the nearest clusters, with or without a filter.
    Clusters {
        /// The effort, which determines the number of rows to scan.
        ef: usize,
    },
    /// A text search with an inverted index.
    Postings,
    /// A text search in a segment without a stored index. The first one indexes its texts.
    Texts,
}

impl SegmentPlan {
    /// Returns the effort of a search in a vector index.
    pub(super) fn ef(self) -> Option<usize> {
        match self {
            Self::Graph { ef } | Self::FilteredGraph { ef } | Self::Clusters { ef } => Some(ef),
            Self::Exact | Self::Gpu | Self::Codes | Self::Postings | Self::Texts => None,
        }
    }

    /// Returns the same method with another effort.
    pub(super) fn with_ef(self, ef: usize) -> SegmentPlan {
        match self {
            SegmentPlan::Graph { .. } => SegmentPlan::Graph { ef },
            SegmentPlan::FilteredGraph { .. } => SegmentPlan::FilteredGraph { ef },
            SegmentPlan::Clusters { .. } => SegmentPlan::Clusters { ef },
            scan => scan,
        }
    }

    /// Returns the name used in plan reports.
    pub fn name(self) -> &'static str {
        match self {
            SegmentPlan::Exact => "exact",
            SegmentPlan::Gpu => "gpu",
            SegmentPlan::Codes => "codes",
            SegmentPlan::Graph { .. } => "graph",
            SegmentPlan::FilteredGraph { .. } => "filtered_graph",
            SegmentPlan::Clusters { .. } => "clusters",
            SegmentPlan::Postings => "postings",
            SegmentPlan::Texts => "texts",
        }
    }
}

/// The input of the decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlanInput {
    /// Rows of the segment, including deleted ones, which a graph search visits too.
    pub(super) rows: u64,
    /// Live rows that pass the filter.
    pub(super) accepted: u64,
    /// Mean number of passages of a row, at least 1.
    pub(super) passages: u64,
    pub(super) is_filtered: bool,
    /// Whether the segment has a graph.
    pub(super) is_indexed: bool,
    /// Whether the segment has quantized codes, with or without a graph.
    pub(super) has_codes: bool,
    /// Number of rows with sketches in contiguous memory, if the accepted rows are among them.
    pub(super) packed_rows: Option<u64>,
    pub(super) limit: usize,
    /// Requested number of candidates.
    pub(super) ef: usize,
    /// Set if the index consists of clusters: the number of rows that a search without a filter usually
    /// scans.
    pub(super) cluster_rows: Option<u64>,
    /// Whether the request demands an exact scan.
    pub(super) exact: bool,
    /// Number of accepted rows among the [`PROBE_ROWS`] nearest ones, if a probe was made.
    pub(super) probe_accepted: Option<usize>,
}

impl PlanInput {
    fn width(&self) -> usize {
        self.ef.max(self.limit)
    }

    /// Returns the acceptance rate that a graph search encounters, as (rows, accepted rows).
    fn acceptance_rate(&self) -> (u64, u64) {
        let rows = self.rows.max(1);
        match self.probe_accepted {
            None => (rows, self.accepted.max(1)),
            // In hundredths of rows: the rows of the probe, plus [`PROBE_PRIOR_ROWS`] rows with the overall
            // rate.
            Some(probed) => {
                let accepted = probed as u64 * 100 + PROBE_PRIOR_ROWS * 100 * self.accepted / rows;
                ((PROBE_ROWS as u64 + PROBE_PRIOR_ROWS) * 100, accepted.max(1))
            }
        }
    }

    fn index_cost(&self) -> u64 {
        let (rows, accepted) = self.acceptance_rate();
        if let Some(cluster_rows) = self.cluster_rows {
            let scanned = ((cluster_rows as f64 * (rows as f64 / accepted as f64).sqrt()) as u64)
                .min(self.rows * self.passages);
            return scanned * LISTED_SKETCH + CODES_BASE;
        }
        let vertices = (self.width() as u64).saturating_mul(rows) / accepted;
        let reads = if self.has_codes {
            // The fixed cost was fitted only against packed scans.
            let base = if self.packed_rows.is_some() { CODED_GRAPH_BASE } else { 0 };
            vertices.min(self.rows * self.passages).saturating_mul(CODED_VERTEX) + base
        } else {
            vertices
                .saturating_mul(DISTANCES_PER_CANDIDATE)
                .min(self.rows * self.passages)
                .saturating_mul(GRAPH_VECTOR)
        };
        // Each insertion moves a part of the list.
        let moved = (self.width() as u64).saturating_sub(SHORT_BEAM);
        reads.saturating_add(moved.saturating_mul(moved) / 8)
    }

    /// Returns the cheapest method without a graph, and its cost.
    fn scan_cost(&self) -> (u64, SegmentPlan) {
        let exact = (self.accepted * self.passages).saturating_mul(SCANNED_VECTOR);
        let packed = self.packed_rows.map_or(u64::MAX, |rows| rows * PACKED_SKETCH);
        let codes = packed.min(self.accepted * SCATTERED_SKETCH) * self.passages + CODES_BASE;
        // If most accepted rows are hits anyway, reading their codes first only adds work.
        let is_limit_small = (self.limit as u64).saturating_mul(2) < self.accepted;
        if self.has_codes && is_limit_small && codes < exact {
            (codes, SegmentPlan::Codes)
        } else {
            (exact, SegmentPlan::Exact)
        }
    }

    /// Returns the cost of the method that [`choose`] returns.
    pub(super) fn cost(&self) -> u64 {
        match self.scan_cost().0 {
            _ if self.exact => (self.accepted * self.passages).saturating_mul(SCANNED_VECTOR),
            scan if self.is_indexed => scan.min(self.index_cost()),
            scan => scan,
        }
    }

    /// Returns the cost of reading the vectors of this number of rows from the page cache.
    pub(super) fn cost_with_read_calls(&self, rows: u64) -> u64 {
        let vectors = rows.saturating_mul(self.passages).saturating_mul(COPIED_VECTOR);
        vectors.saturating_add(self.rows / SET_ROWS_PER_UNIT)
    }

    /// Returns the number of rows of an exact scan with the same [cost](PlanInput::cost).
    pub(super) fn cost_in_rows(&self) -> u64 {
        self.cost() / SCANNED_VECTOR
    }

    /// Returns the number of sketches in lists that cost as much as a scan.
    pub(super) fn listed_sketches_max(&self) -> usize {
        (self.scan_cost().0 / LISTED_SKETCH) as usize
    }

    fn can_use_graph(&self) -> bool {
        self.is_indexed && self.cluster_rows.is_none() && !self.exact
    }
}

/// Converts a cost to a duration, for vectors with this number of words.
pub(super) fn duration(cost: u64, words: usize) -> Duration {
    let nanos_per_unit = (words as u64).max(MEASURED_WORDS).saturating_mul(MEASURED_NANOS);
    Duration::from_nanos(cost.saturating_mul(nanos_per_unit) / (10 * MEASURED_WORDS))
}

/// Returns the cheapest method.
pub(super) fn choose(input: &PlanInput) -> SegmentPlan {
    let (cost, step) = input.scan_cost();
    if input.exact {
        SegmentPlan::Exact
    } else if !input.is_indexed || cost <= input.index_cost() {
        step
    } else if input.cluster_rows.is_some() {
        SegmentPlan::Clusters { ef: input.ef }
    } else if input.is_filtered {
        SegmentPlan::FilteredGraph { ef: input.width() }
    } else {
        SegmentPlan::Graph { ef: input.width() }
    }
}

/// Whether both a graph search and a scan are so expensive that a probe is worthwhile.
pub(super) fn is_worth_a_probe(input: &PlanInput) -> bool {
    let probe =
        PlanInput { accepted: input.rows, limit: PROBE_ROWS, ef: PROBE_ROWS, probe_accepted: None, ..*input }
            .index_cost();
    let cheapest = input.index_cost().min(input.scan_cost().0);
    input.is_filtered
        && input.probe_accepted.is_none()
        && input.can_use_graph()
        && cheapest > probe.saturating_mul(PROBE_WORTH)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(rows: u64, accepted: u64, is_filtered: bool) -> PlanInput {
        let has_codes = false;
        let probe_accepted = None;
        PlanInput {
            rows,
            accepted,
            passages: 1,
            is_filtered,
            is_indexed: true,
            has_codes,
            packed_rows: None,
            limit: 10,
            ef: 100,
            cluster_rows: None,
            exact: false,
            probe_accepted,
        }
    }

    fn coded(rows: u64, accepted: u64, is_packed: bool) -> PlanInput {
        PlanInput {
            has_codes: true,
            packed_rows: is_packed.then_some(accepted),
            ..plain(rows, accepted, true)
        }
    }

    #[test]
    fn few_accepted_rows_are_scanned_without_codes() {
        assert_eq!(choose(&plain(100_000, 12_600, true)), SegmentPlan::Exact);
        assert_eq!(choose(&plain(100_000, 12_700, true)), SegmentPlan::FilteredGraph { ef: 100 });
        assert_eq!(choose(&plain(1_000_000, 40_000, true)), SegmentPlan::Exact);
        assert_eq!(choose(&plain(1_000_000, 40_100, true)), SegmentPlan::FilteredGraph { ef: 100 });
        assert_eq!(choose(&plain(1_600, 1_600, false)), SegmentPlan::Exact);
        assert_eq!(choose(&plain(1_601, 1_601, false)), SegmentPlan::Graph { ef: 100 });
    }

    #[test]
    fn method_with_codes_depends_on_accepted_rows() {
        assert_eq!(choose(&coded(100_000, 52_000, true)), SegmentPlan::FilteredGraph { ef: 100 });
        assert_eq!(choose(&coded(100_000, 8_900, false)), SegmentPlan::Codes);
        assert_eq!(choose(&coded(100_000, 1_800, true)), SegmentPlan::Codes);
        assert_eq!(choose(&coded(100_000, 60, true)), SegmentPlan::Exact);
        assert_eq!(
            choose(&PlanInput { ef: 10, ..coded(100_000, 8_900, false) }),
            SegmentPlan::FilteredGraph { ef: 10 }
        );
        assert_eq!(choose(&PlanInput { ef: 10, ..coded(100_000, 8_900, true) }), SegmentPlan::Codes);
        let many = PlanInput { limit: 1_000, ef: 1_000, ..coded(100_000, 2_000, true) };
        assert_eq!(choose(&many), SegmentPlan::Exact, "half of the accepted rows are hits");
        let all = PlanInput { is_filtered: false, ..coded(100_000, 100_000, false) };
        assert_eq!(choose(&all), SegmentPlan::Graph { ef: 100 });
        assert_eq!(choose(&PlanInput { rows: 3_000, accepted: 3_000, ..all }), SegmentPlan::Codes);
        let small = PlanInput { rows: 6_000, accepted: 6_000, ef: 33, ..all };
        assert_eq!(choose(&small), SegmentPlan::Graph { ef: 33 });
        assert_eq!(choose(&PlanInput { packed_rows: Some(6_000), ..small }), SegmentPlan::Codes);
    }

    #[test]
    fn exact_scan_if_requested_unindexed_or_few_rows() {
        assert_eq!(
            choose(&PlanInput { exact: true, ..plain(1_000_000, 1_000_000, false) }),
            SegmentPlan::Exact
        );
        assert_eq!(
            choose(&PlanInput { exact: true, ..coded(1_000_000, 1_000_000, true) }),
            SegmentPlan::Exact
        );
        assert_eq!(
            choose(&PlanInput { is_indexed: false, ..plain(1_000_000, 1_000_000, false) }),
            SegmentPlan::Exact
        );
        let unindexed = PlanInput { is_indexed: false, ..coded(10_000, 10_000, false) };
        assert_eq!(choose(&unindexed), SegmentPlan::Codes);
        assert_eq!(choose(&PlanInput { exact: true, ..unindexed }), SegmentPlan::Exact);
        assert_eq!(choose(&plain(1_000_000, 9, true)), SegmentPlan::Exact);
        assert_eq!(choose(&plain(1_000_000, 0, true)), SegmentPlan::Exact);
        assert_eq!(choose(&plain(0, 0, false)), SegmentPlan::Exact);
        assert_eq!(choose(&coded(0, 0, false)), SegmentPlan::Exact);
        assert_eq!(choose(&plain(1_000_000, 20_000, false)), SegmentPlan::Exact, "most rows are deleted");
    }

    #[test]
    fn selective_filter_reads_only_its_rows_instead_of_clusters() {
        let clusters =
            |accepted| PlanInput { cluster_rows: Some(12_800), ..coded(1_000_000, accepted, false) };
        assert_eq!(choose(&clusters(1_000_000)), SegmentPlan::Clusters { ef: 100 });
        assert_eq!(choose(&clusters(100_000)), SegmentPlan::Clusters { ef: 100 });
        assert_eq!(choose(&clusters(30_000)), SegmentPlan::Codes);
        assert_eq!(choose(&clusters(50)), SegmentPlan::Exact);
        assert!(!is_worth_a_probe(&clusters(100_000)));
        let is_short =
            |accepted| duration(clusters(accepted).cost_with_read_calls(accepted), 384).as_millis() == 0;
        assert!(is_short(100) && !is_short(1_000) && !is_short(u64::MAX));
    }

    #[test]
    fn graph_search_keeps_at_least_limit() {
        let many = PlanInput { limit: 3_000, ..plain(1_000_000, 1_000_000, false) };
        assert_eq!(choose(&many), SegmentPlan::Graph { ef: 3_000 });
        assert_eq!(choose(&PlanInput { ef: 40_000, ..many }), SegmentPlan::Exact, "insertions are quadratic");
        let all = PlanInput { limit: usize::MAX, ..many };
        assert_eq!(choose(&all), SegmentPlan::Exact);
    }

    #[test]
    fn cost_is_that_of_chosen_method() {
        let all = coded(100_000, 100_000, false);
        assert_eq!(all.cost(), 80_000, "100 vertices");
        assert_eq!(
            PlanInput { accepted: 1_800, packed_rows: Some(1_800), ..all }.cost(),
            15_000,
            "packed codes"
        );
        assert_eq!(PlanInput { exact: true, ..all }.cost(), 10_000_000, "all vectors");
        assert_eq!(PlanInput { is_indexed: false, accepted: 20, ..all }.cost(), 2_000);
    }

    #[test]
    fn probe_decides_if_both_methods_are_expensive() {
        let expensive = coded(1_000_000, 100_000, false);
        assert!(is_worth_a_probe(&expensive));
        assert!(
            !is_worth_a_probe(&PlanInput { exact: true, ..expensive })
                && !is_worth_a_probe(&coded(1_000_000, 2_000, true))
        );
        assert!(!is_worth_a_probe(&PlanInput { is_filtered: false, ..expensive }));
        assert_eq!(choose(&expensive), SegmentPlan::FilteredGraph { ef: 100 });
        let [all_pass, none_pass] =
            [PROBE_ROWS, 0].map(|accepted| PlanInput { probe_accepted: Some(accepted), ..expensive });
        assert_eq!(choose(&all_pass), SegmentPlan::FilteredGraph { ef: 100 });
        assert_eq!(choose(&none_pass), SegmentPlan::Codes, "hardly any row near the query passes");
        let few = coded(1_000_000, 30_000, false);
        assert_eq!(choose(&few), SegmentPlan::Codes);
        assert_eq!(
            choose(&PlanInput { probe_accepted: Some(PROBE_ROWS), ..few }),
            SegmentPlan::FilteredGraph { ef: 100 }
        );
    }
}
