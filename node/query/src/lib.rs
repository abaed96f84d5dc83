//! Reads of one partition: vector and text search, counts, aggregations, and pages of records in order.
//!
//! The input is a frozen view: a list of segments ([`SegmentView`]). This crate does not depend on Raft or on
//! the network protocol. A **search** has three phases, each in its own file:
//!
//! ```text
//! plan (per segment: exact, codes, graph, filtered graph, clusters) -> execute -> merge (distance, then key)
//! ```
//!
//! A search by vector can read the segments of several partitions, which then share one bound and one effort.
//! A **text search** ([`text`]) always uses the same plan; its distance is the negated score. A **grouped
//! search** ([`group`]) runs several searches, each with a filter that depends on the previous results. An
//! **aggregation** ([`aggregate`]) reads the fields of all matching rows, segment by segment.
//!
//! **Invariants.**
//! * A search evaluates its filter once per segment, to the set of live rows that pass it. Every plan uses
//!   this set, so plans differ only in cost and recall, and never return a record that the filter rejects.
//! * A search returns at least `min(limit, matching records that contain the vector)` hits. If a graph search
//!   returns too few, the segment is searched again exactly. A sparse vector without an index of the query is
//!   not a hit.
//! * Hits are sorted by distance, then by key; NaN sorts last. Ties are not broken by row number, because it
//!   differs between replicas.
//!
//! **Not done here:** choosing the view, reading the payloads of hits, and converting distances to scores.

pub mod aggregate;
mod batch;
mod best_rows;
mod clusters;
mod device_scan;
mod effort;
mod execute;
mod fingerprint;
mod group;
mod key_mask;
mod layers;
mod merge;
mod order;
mod plan;
mod result;
mod round_filter;
mod sample;
mod scan;
mod statistics;
mod text;
mod unknown_fields;

#[cfg(test)]
mod naive;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use flotilla_index::{Processor, metered};
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::fulltext::TermQuery;
use flotilla_model::record::Key;
use flotilla_model::schema;
use flotilla_model::schema::{CollectionSpec, VectorForm};
use flotilla_storage::{Fault, SegmentView, vectors};

pub use self::batch::search_batch;
pub use self::device_scan::{can_share_scan, prefers_device, preload};
pub use self::effort::RecallGoal;
pub use self::group::{Group, Grouping};
pub use self::key_mask::KeyMask;
pub use self::merge::PartialHit;
pub use self::order::scan_ordered;
pub use self::plan::SegmentPlan;
pub use self::result::{PlanReport, SearchResult};
use self::round_filter::RoundFilter;
pub use self::scan::{KeyRange, PageRow, ROWS_AHEAD, scan};
pub use self::statistics::{
    FieldStats, FieldStatsRequest, Statistics, TextStatsRequest, sparse_stats, text_stats,
};
pub use self::unknown_fields::{UnknownFields, unknown_fields};

/// A search in one partition. The request was already validated against the collection.
#[derive(Clone, Debug, Default)]
pub struct PartitionSearch {
    /// Name of the vector in the collection.
    pub vector: String,
    /// The [column name](CollectionSpec::column_name) of the vector, if it differs from its name.
    pub column: Option<String>,
    /// The query vector, packed by [`vectors::query`].
    pub query: Vec<f32>,
    /// See [`flotilla_storage::NearestQuery::sums_squares`].
    pub sums_squares: bool,
    /// Return only records that pass this filter.
    pub filter: Option<CompiledFilter>,
    /// Maximum number of hits, or of groups in a grouped search.
    pub limit: usize,
    /// Number of candidates that a graph search keeps; at least `limit`.
    pub ef: usize,
    /// The recall for which an index search keeps more candidates than `ef`. `target_recall` and
    /// `oversampling` override it.
    pub recall_goal: RecallGoal,
    /// The fraction of the nearest records to find, 0 to 1. Overrides `ef`.
    pub target_recall: Option<f32>,
    /// Number of candidates found by quantized codes to re-rank with the full vectors, as a multiple of
    /// `limit`. `None` uses the default of the codes.
    pub oversampling: Option<f32>,
    /// Use an exact scan instead of a graph search.
    pub exact: bool,
    /// Return only hits up to this distance.
    pub max_distance: Option<f32>,
    /// Records to exclude.
    pub excluded: Vec<Key>,
    /// Return hits in groups.
    pub grouping: Option<Grouping>,
    /// Search for text instead of a vector.
    pub text: Option<Arc<TermQuery>>,
    /// The origin of the statistics of a text, or of the inverse document frequencies of a sparse vector.
    pub statistics: Statistics,
    /// Return a random sample with this seed instead of searching.
    pub sample_seed: Option<u64>,
    /// Return only as many hits as these partitions probably have among the `limit` best of the collection.
    /// The caller must check [`SearchResult::last_hit`]. Not for groups.
    pub is_share: bool,
    /// Number of partitions to which the segments belong, minus one.
    pub other_partitions: u32,
    /// Number of steps by which the effort is raised, because earlier searches have missed their target.
    pub extra_effort: u8,
}

impl PartitionSearch {
    /// Returns the name of the vector in segments.
    fn column_name(&self) -> &str {
        self.column.as_deref().unwrap_or(&self.vector)
    }

    /// Whether the search reads each segment once. Groups and local statistics need several passes.
    fn is_one_pass(&self) -> bool {
        self.grouping.is_none() && self.statistics == Statistics::Given
    }

    /// Returns the expected share of the collection's hits in the searched partitions, 0 to 1. It is 1 if
    /// similar records may have similar keys and therefore the same partition.
    pub fn collection_share(&self, spec: &CollectionSpec) -> f64 {
        let partitions = if spec.strategy == schema::Strategy::ConsistentHash { spec.partitions } else { 1 };
        (f64::from(self.other_partitions + 1) / f64::from(partitions)).min(1.0)
    }

    /// Whether the search compares vectors.
    pub fn is_by_vector(&self) -> bool {
        self.text.is_none() && self.sample_seed.is_none()
    }
}

/// One pass of a search over all segments. A grouped search needs several, each with its own filter and
/// limit.
#[derive(Clone, Copy)]
struct SearchRound<'a> {
    search: &'a PartitionSearch,
    /// Return only records that pass this filter.
    filter: Option<&'a RoundFilter<'a>>,
    limit: usize,
    /// Use an exact scan instead of a graph search.
    exact: bool,
    /// Number of live rows in all segments; 0 if only one segment is searched.
    rows: u64,
    /// See [`PartitionSearch::collection_share`].
    collection_share: f64,
    /// The limit before it was lowered to that share.
    collection_limit: usize,
    /// Whether the index has proved to be slower than a scan.
    avoids_index: bool,
    /// The collection's target recall for the vector, if the search must reach it.
    recall_min: Option<f32>,
    /// Whether a record has several vectors.
    is_multi: bool,
    has_passages: bool,
}

impl<'a> SearchRound<'a> {
    fn new(search: &'a PartitionSearch, filter: Option<&'a RoundFilter<'a>>) -> SearchRound<'a> {
        let PartitionSearch { limit, exact, .. } = *search;
        SearchRound {
            search,
            filter,
            limit,
            exact,
            rows: 0,
            collection_share: 1.0,
            collection_limit: limit,
            avoids_index: false,
            recall_min: None,
            is_multi: false,
            has_passages: false,
        }
    }

    /// Returns the share of a segment in the searched rows.
    fn share_of(&self, segment: &dyn SegmentView) -> f64 {
        (f64::from(segment.live().max(1)) / self.rows as f64).min(1.0)
    }

    /// Returns the number of hits to request from a graph or from codes at first.
    fn limit_in(&self, segment: &dyn SegmentView) -> usize {
        if self.is_multi { self.limit } else { effort::likely_hits(self.limit, self.share_of(segment)) }
    }

    /// Returns the recall that a search of multivectors must reach.
    fn multivector_target(&self) -> Option<f32> {
        self.search.target_recall.or(self.recall_min).filter(|_| self.is_multi)
    }

    /// Sets the values that depend on the view and on the collection.
    fn bind(self, segments: &[&dyn SegmentView], spec: &CollectionSpec) -> SearchRound<'a> {
        let search = self.search;
        let form = spec.vectors.get(&search.vector).map(|vector| vector.form);
        let rows = segments.iter().map(|segment| u64::from(segment.live())).sum::<u64>();
        let records =
            rows.saturating_mul(u64::from(spec.partitions)) / u64::from(search.other_partitions + 1);
        let collection_share = search.collection_share(spec);
        let limit =
            if search.is_share { effort::likely_hits(self.limit, collection_share) } else { self.limit };
        let has_target = search.recall_goal == RecallGoal::Collection && search.oversampling.is_none();
        SearchRound {
            // Excluded records must not reduce the number of hits.
            limit: limit.saturating_add(search.excluded.len()),
            collection_limit: self.limit.saturating_add(search.excluded.len()),
            // The index for sparse vectors is always exact.
            exact: self.exact || form == Some(VectorForm::Sparse),
            rows,
            collection_share,
            recall_min: has_target.then(|| spec.target_recall(&search.vector, records)),
            is_multi: matches!(form, Some(VectorForm::Multi(_))),
            has_passages: form.is_some_and(VectorForm::has_passages),
            ..self
        }
    }
}

/// Returns the nearest records of the view, or the best matches of a text search; in groups, if requested.
/// Returns no hits if `spec` does not contain the vector.
///
/// # Errors
/// Those of the segments.
pub fn search(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    search: &PartitionSearch,
) -> Result<SearchResult, Fault> {
    if search.statistics != Statistics::Given {
        let weighted = statistics::with_local_statistics(segments, search.clone())?;
        return self::search(segments, spec, &weighted);
    }
    if let Some(grouping) = &search.grouping {
        return group::search_groups(segments, spec, search, grouping);
    }
    let filter = search.filter.as_ref().map(|filter| RoundFilter::new(filter, segments.len()));
    run_round(segments, spec, SearchRound::new(search, filter.as_ref()))
}

/// Estimates the duration of a search. Returns `None` if the plan has no cost model for it: for groups,
/// layers, records with several vectors, and most long searches of posting lists.
pub fn estimated_time(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    search: &PartitionSearch,
) -> Option<Duration> {
    let vector = spec.vectors.get(&search.vector);
    if search.grouping.is_some() || layers::are_needed(segments, search) {
        return None;
    }
    if search.text.is_some() || vector?.form == VectorForm::Sparse {
        return estimated_postings_time(segments, search);
    }
    let vector = vector.filter(|vector| vectors::has_dense_queries(vector))?;
    let filter = search.filter.as_ref().map(|filter| RoundFilter::new(filter, segments.len()));
    let round = SearchRound::new(search, filter.as_ref()).bind(segments, spec);
    let costs = segments.iter().map(|segment| execute::estimated_cost(*segment, &round));
    Some(plan::duration(costs.fold(0, u64::saturating_add), vectors::words(vector)))
}

/// Returns the number of rows that a search by vector scans because no index serves its filter or its effort.
pub fn scanned_rows(segments: &[&dyn SegmentView], spec: &CollectionSpec, search: &PartitionSearch) -> u64 {
    let round = SearchRound::new(search, None).bind(segments, spec);
    let scanned = segments.iter().filter(|segment| {
        let new_filter = search.filter.as_ref().filter(|filter| !segment.has_cached_matches(filter));
        let input = execute::plan_input(**segment, &round);
        new_filter.is_some_and(|filter| !segment.evaluates_cheaply(filter))
            || plan::choose(&input) == SegmentPlan::Exact
            || segment.clusters(search.column_name()).is_some_and(|index| index.is_exhaustive(input.ef))
    });
    scanned.map(|segment| u64::from(segment.live())).sum()
}

/// Estimates the duration of a search by text or by a sparse vector, if pruning skips nothing.
fn estimated_postings_time(segments: &[&dyn SegmentView], search: &PartitionSearch) -> Option<Duration> {
    const POSTING_NANOS: u64 = 5;
    const POSTINGS_PER_HIT: u64 = 200;
    /// The estimate itself looks up words, so it ends early.
    const POSTINGS_MAX: u64 = 200_000;
    if matches!(search.statistics, Statistics::Local(Some(_))) {
        return None;
    }
    let mut postings = (search.limit as u64).saturating_mul(POSTINGS_PER_HIT);
    for segment in segments {
        let remaining = POSTINGS_MAX.checked_sub(postings)?;
        let lists = match &search.text {
            Some(query) => text::estimated_postings(*segment, query, remaining)?,
            None => segment.sparse_index(search.column_name())?.index.cost(&search.query) as u64,
        };
        let new_filter = search.filter.as_ref().filter(|filter| !segment.has_cached_matches(filter));
        let deleted = u64::from(segment.rows() - segment.live());
        postings =
            (postings + lists + deleted).saturating_add(new_filter.map_or(0, |filter| segment.cost(filter)));
    }
    Some(Duration::from_nanos(postings.saturating_mul(POSTING_NANOS)))
}

/// Runs one pass.
fn run_round(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    round: SearchRound<'_>,
) -> Result<SearchResult, Fault> {
    if layers::are_needed(segments, round.search) {
        layers::run_round(segments, round, |sources, round| search_segments(sources, spec, round))
    } else {
        search_segments(segments, spec, round)
    }
}

fn search_segments(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    round: SearchRound<'_>,
) -> Result<SearchResult, Fault> {
    let Some(mut running) = RunningRound::start(segments, spec, round) else {
        let plan = PlanReport::of_round(&vec![PlanReport::default(); segments.len()]);
        return Ok(SearchResult { plan, ..SearchResult::default() });
    };
    device_scan::scan_together(&mut [&mut running], segments, &Processor)?;
    running.search_clusters(segments)?;
    for (number, segment) in segments.iter().enumerate() {
        if !running.is_searched(number) {
            running.search_segment(number, *segment)?;
        }
    }
    running.finish(segments)
}

/// A pass over the segments in progress.
struct RunningRound<'a> {
    round: SearchRound<'a>,
    /// The query vector, scaled to length 1 if the distance requires it.
    query: Vec<f32>,
    merge: merge::Merge,
    /// By segment.
    reports: Vec<PlanReport>,
}

impl<'a> RunningRound<'a> {
    /// Returns `None` if the pass cannot return any hit.
    fn start(segments: &[&dyn SegmentView], spec: &CollectionSpec, round: SearchRound<'a>) -> Option<Self> {
        let search = round.search;
        let vector = spec.vectors.get(&search.vector);
        if round.limit == 0 || vector.is_none() && search.is_by_vector() {
            return None;
        }
        let query = if vector.is_some_and(vectors::is_normalized) {
            normalized(&search.query)
        } else {
            search.query.clone()
        };
        // Otherwise, the search would wait for the object store once for each small segment.
        segments.iter().for_each(|segment| segment.request_if_small());
        let round = round.bind(segments, spec);
        let merge = merge::Merge::new(round.limit, search.max_distance);
        Some(RunningRound { round, query, merge, reports: vec![PlanReport::default(); segments.len()] })
    }

    fn is_searched(&self, number: usize) -> bool {
        !self.reports[number].steps.is_empty()
    }

    /// Adds the hits of the segment at position `number`.
    fn search_segment(&mut self, number: usize, segment: &dyn SegmentView) -> Result<(), Fault> {
        let RunningRound { round, query, merge, reports } = self;
        let plan = &mut reports[number];
        meter::charge(1_000 + 4 * query.len());
        let neighbors = match (&round.search.text, round.search.sample_seed) {
            (Some(text), _) => text::segment(number, segment, round, text, merge.bound(), plan)?,
            (None, Some(seed)) => sample::segment(number, segment, round, seed, plan)?,
            (None, None) => execute::segment(number, segment, round, query, merge.bound(), plan)?,
        };
        merge.add(number, neighbors);
        Ok(())
    }

    fn finish(mut self, segments: &[&dyn SegmentView]) -> Result<SearchResult, Fault> {
        let search = self.round.search;
        if search.is_by_vector() {
            execute::search_dense_segments(&mut self, segments)?;
        }
        let hits = self.merge.finish(segments, &search.excluded)?;
        let is_cut = (search.is_share || search.other_partitions > 0)
            && hits.len() + search.excluded.len() == self.round.limit;
        Ok(SearchResult {
            last_hit: hits.last().filter(|_| is_cut).cloned(),
            hits,
            plan: PlanReport::of_round(&self.reports),
            segment_plans: if search.other_partitions > 0 { self.reports } else { Vec::new() },
            ..SearchResult::default()
        })
    }
}

/// Returns the number of live records that pass the filter, or of all live records without a filter.
pub fn count(segments: &[&dyn SegmentView], filter: Option<&CompiledFilter>) -> Result<u64, Fault> {
    let counts = segments.iter().map(|segment| match filter {
        None => Ok(u64::from(segment.live())),
        Some(filter) => Ok(segment.matching(filter)?.count() as u64),
    });
    counts.sum()
}

/// Returns the keys of the live records that pass the filter, in ascending order. The result is the same on
/// every replica with the same state.
pub fn matching_keys(segments: &[&dyn SegmentView], filter: &CompiledFilter) -> Result<Vec<Key>, Fault> {
    let mut keys = Vec::new();
    for segment in segments {
        for row in segment.matching(filter)?.iter() {
            keys.push(segment.key(row)?);
        }
    }
    metered::sort(&mut keys);
    keys.dedup();
    Ok(keys)
}

/// Scales the query to length 1. A zero vector or one that is not finite is not changed.
fn normalized(query: &[f32]) -> Vec<f32> {
    let length = schema::squared_length(query).sqrt();
    if length == 0.0 || !length.is_finite() {
        return query.to_vec();
    }
    let scale = length.recip();
    query.iter().map(|v| (f64::from(*v) * scale) as f32).collect()
}
