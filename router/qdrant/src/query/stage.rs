//! The parts of a query with prefetches. Each part scores the points of a collection, or the points that its prefetches find.
//!
//! Each part reads the newest state. If a point of the result has changed since it was found, the query is repeated, so that payloads and
//! scores belong together.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::limits::{FILTER_VALUES_MAX, LIMIT_MAX};
use flotilla_model::record::Key;
use flotilla_model::schema::VectorForm;
use flotilla_proto::convert::key_to_wire;
use flotilla_proto::{passed, v1};
use futures::future::{BoxFuture, try_join_all};

use super::candidate::{Candidate, RecordReader};
use super::diversity::{self, Diversity};
use super::examples::ExampleQuery;
use super::formula::Formula;
use super::fusion::{Fusion, RankedList};
use super::vector_search::VectorSearch;
use super::with_selected_parts;
use crate::backend::Backend;
use crate::failure::Failure;
use crate::filter::{all, any, has_vector, keys, restricted};
use crate::selection::Selection;
use crate::target::TargetCollection;

/// Maximum number of attempts of a query if its points change while it runs.
const ATTEMPTS_MAX: usize = 3;
/// Number of candidates for each point of the result, if the query can only estimate which points are the best.
const CANDIDATES_PER_POINT: usize = 10;
/// Minimum number of these candidates.
const CANDIDATES_MIN: usize = 1_000;
/// Number of prefetches of a part that run at the same time.
const PREFETCHES_AT_ONCE: usize = 8;

/// A part of a query.
pub(super) struct Stage<'a> {
    pub(super) collection: &'a TargetCollection,
    pub(super) scoring: Scoring<'a>,
    /// The points to score; empty: all points of the collection.
    pub(super) prefetches: Vec<Stage<'a>>,
    pub(super) offset: usize,
    pub(super) limit: usize,
    /// Minimum score. Searches by vector apply it themselves.
    pub(super) threshold: Option<f32>,
}

/// How to score and sort points.
pub(super) enum Scoring<'a> {
    /// In the order of the scan. All points have the same score.
    List(Box<v1::ScanRequest>, f32),
    /// In random order.
    Sample(Box<v1::ScanRequest>),
    Nearest(Box<VectorSearch<'a>>),
    Diverse(Box<VectorSearch<'a>>, Diversity),
    Examples(Box<VectorSearch<'a>>, ExampleQuery),
    Fusion(Fusion),
    Formula(Arc<Formula>),
}

/// The condition that prefetches found a point.
struct PrefetchFilter {
    filter: v1::Filter,
    /// The number of points, if the filter lists them.
    points: Option<usize>,
}

impl Stage<'_> {
    /// Returns the best points with the selected parts.
    pub(super) async fn hits(
        &self,
        backend: &Backend,
        selection: &Selection,
    ) -> Result<Vec<passed::Hit>, Failure> {
        if let Scoring::Nearest(search) = &self.scoring {
            let request = with_selected_parts(self.search_request(backend, search).await?, selection)?;
            let mut hits = backend.search(request).await?.hits;
            hits.iter_mut().for_each(|hit| hit.score = search.field.convert_score(hit.score));
            return Ok(hits);
        }
        let reader = RecordReader { backend, collection: self.collection };
        for _ in 1..ATTEMPTS_MAX {
            if let (hits, true) = reader.hits(self.run(backend).await?, selection).await? {
                return Ok(hits);
            }
        }
        Ok(reader.hits(self.run(backend).await?, selection).await?.0)
    }

    /// Returns the best points, best first.
    pub(super) fn run<'b>(&'b self, backend: &'b Backend) -> BoxFuture<'b, Result<Vec<Candidate>, Failure>> {
        Box::pin(async move {
            if self.limit == 0 {
                return Ok(Vec::new());
            }
            let wanted = self.offset.saturating_add(self.limit);
            let reader = RecordReader { backend, collection: self.collection };
            let mut found = match &self.scoring {
                Scoring::List(scan, score) => {
                    reader.scan(self.scan_request(backend, scan).await?, wanted, *score).await?
                }
                Scoring::Sample(scan) => {
                    reader.sample(self.scan_request(backend, scan).await?.filter, wanted).await?
                }
                Scoring::Nearest(search) => {
                    let request = self.search_request(backend, search).await?;
                    return search.run(backend, request).await;
                }
                Scoring::Diverse(search, diversity) => {
                    self.diverse_points(reader, search, *diversity, wanted).await?
                }
                Scoring::Examples(search, query) => {
                    let mut points = self.compared_points(reader, search, query, wanted).await?;
                    // Only fusions and formulas keep points with exactly this score, as in Qdrant.
                    points.retain(|point| Some(point.score) != self.threshold);
                    self.sorted(points)
                }
                Scoring::Fusion(fusion) => self.sorted(fusion.combine(self.lists(backend).await?)),
                Scoring::Formula(formula) => {
                    self.sorted(formula.score(reader, self.lists(backend).await?).await?)
                }
            };
            found.drain(..self.offset.min(found.len()));
            found.truncate(self.limit);
            Ok(found)
        })
    }

    /// Returns the scan of the points that the prefetches find.
    async fn scan_request(
        &self,
        backend: &Backend,
        scan: &v1::ScanRequest,
    ) -> Result<v1::ScanRequest, Failure> {
        let mut scan = scan.clone();
        if let Some(PrefetchFilter { filter, .. }) = self.prefetch_filter(backend).await? {
            scan.filter = restricted(scan.filter, filter);
        }
        Ok(scan)
    }

    /// Returns the request for the points that are nearest to a vector. The points of the prefetches are compared exactly.
    pub(super) async fn search_request(
        &self,
        backend: &Backend,
        search: &VectorSearch<'_>,
    ) -> Result<v1::SearchRequest, Failure> {
        let mut request = search.complete(backend).await?;
        request.limit = Some(u32::try_from(self.limit).unwrap_or(u32::MAX));
        request.offset = u32::try_from(self.offset).unwrap_or(u32::MAX);
        if let Some(PrefetchFilter { filter, points }) = self.prefetch_filter(backend).await? {
            request.filter = restricted(request.filter, filter);
            request.exact |= points.is_some();
            request.oversampling = request.oversampling.filter(|_| !request.exact);
        }
        Ok(request)
    }

    async fn diverse_points(
        &self,
        reader: RecordReader<'_>,
        search: &VectorSearch<'_>,
        diversity: Diversity,
        wanted: usize,
    ) -> Result<Vec<Candidate>, Failure> {
        let limit = u32::try_from(diversity.candidates(wanted)?).unwrap_or(LIMIT_MAX);
        let request = self.search_request(reader.backend, search).await?;
        let request = v1::SearchRequest { limit: Some(limit), offset: 0, ..request };
        let candidates = search.run(reader.backend, request).await?;
        let keys: Vec<Key> = candidates.iter().map(|candidate| candidate.key.clone()).collect();
        let vectors = reader.vectors(search.field.stored, &keys).await?;
        let distance = search.field.spec.distance;
        reader.backend.compute(move || diversity.select(distance, candidates, vectors, wanted)).await
    }

    /// Returns the points that a query by several examples scores.
    async fn compared_points(
        &self,
        reader: RecordReader<'_>,
        search: &VectorSearch<'_>,
        query: &ExampleQuery,
        wanted: usize,
    ) -> Result<Vec<Candidate>, Failure> {
        let (backend, spec) = (reader.backend, search.field.spec);
        let examples = search.vectors(backend, &query.examples).await?;
        let mut request = search.without_examples(query.examples.iter());
        // The threshold applies to the combined scores.
        request.score_threshold = None;
        let mut is_listed = false;
        if let Some(PrefetchFilter { filter, points }) = self.prefetch_filter(backend).await? {
            if let Some(points) = points.filter(|points| *points > LIMIT_MAX as usize) {
                let reason = format!("{points} points in total, must be at most {LIMIT_MAX} for this query");
                return Err(Failure::invalid("prefetch.limit", reason));
            }
            is_listed = points.is_some();
            request.filter = restricted(request.filter, filter);
        }
        let with_vector = |request: &v1::SearchRequest| {
            let filter = restricted(request.filter.clone(), has_vector(search.field.stored.to_owned()));
            v1::ScanRequest { collection: request.collection.clone(), filter, ..Default::default() }
        };
        // A search in a sparse vector only finds the points that have an index in common with the query.
        let is_sparse = spec.form == VectorForm::Sparse;
        if !is_listed {
            let sources = query.sources(spec, &examples);
            let limit_max = LIMIT_MAX as usize / (sources.len() + usize::from(is_sparse)).max(1);
            let limit = wanted.saturating_mul(CANDIDATES_PER_POINT).max(CANDIDATES_MIN);
            let limit = if request.exact || sources.is_empty() { limit_max } else { limit.min(limit_max) };
            let mut candidates = Vec::new();
            if !sources.is_empty() {
                let limit = Some(u32::try_from(limit).unwrap_or(LIMIT_MAX));
                candidates = search
                    .run_each(backend, &v1::SearchRequest { limit, ..request.clone() }, &sources)
                    .await?;
            }
            // The index does not find distant points. All points are equally probable.
            if sources.is_empty() || is_sparse {
                candidates.push(reader.scan(with_vector(&request), limit, 0.0).await?);
            }
            let candidates: BTreeSet<Key> =
                candidates.into_iter().flatten().map(|candidate| candidate.key).collect();
            request.filter = restricted(request.filter, is_one_of(&candidates));
        }
        let request =
            v1::SearchRequest { limit: Some(LIMIT_MAX), exact: true, oversampling: None, ..request };
        let mut lists = search.run_each(backend, &request, &examples).await?;
        if let Some(first) = lists.first_mut().filter(|_| is_sparse) {
            // The results of the search follow, so they replace these scores.
            first.splice(..0, reader.scan(with_vector(&request), LIMIT_MAX as usize, 0.0).await?);
        }
        Ok(query.score(spec, lists))
    }

    /// Returns the points of each prefetch, except those that only filter.
    async fn lists(&self, backend: &Backend) -> Result<Vec<RankedList>, Failure> {
        let prefetches: Vec<&Stage<'_>> =
            self.prefetches.iter().filter(|prefetch| !prefetch.is_filter()).collect();
        let mut lists = Vec::with_capacity(prefetches.len());
        for prefetches in prefetches.chunks(PREFETCHES_AT_ONCE) {
            let running: Vec<BoxFuture<'_, _>> =
                prefetches.iter().map(|prefetch| prefetch.run(backend)).collect();
            let found = try_join_all(running).await?;
            lists.extend(
                prefetches
                    .iter()
                    .zip(found)
                    .map(|(prefetch, points)| RankedList { points, has_distances: prefetch.has_distances() }),
            );
        }
        Ok(lists)
    }

    /// Returns the condition for the points of the prefetches. Returns `None` without prefetches.
    async fn prefetch_filter(&self, backend: &Backend) -> Result<Option<PrefetchFilter>, Failure> {
        if self.prefetches.is_empty() {
            return Ok(None);
        }
        let found = self.lists(backend).await?.into_iter().flat_map(|list| list.points);
        let found: BTreeSet<Key> = found.map(|point| point.key).collect();
        let is_list = !self.prefetches.iter().any(Stage::is_filter);
        let points = is_list.then_some(found.len());
        let mut filters = vec![is_one_of(&found)];
        for prefetch in self.prefetches.iter().filter(|prefetch| prefetch.is_filter()) {
            if let Scoring::List(scan, _) = &prefetch.scoring {
                filters.push(scan.filter.clone().unwrap_or_else(|| all(Vec::new())));
            }
        }
        Ok(Some(PrefetchFilter { filter: any(filters), points }))
    }

    /// Whether this prefetch only selects points by a filter, and has a limit above that of a search. Clients use it to filter a search.
    pub(super) fn is_filter(&self) -> bool {
        matches!(self.scoring, Scoring::List(..))
            && self.prefetches.is_empty()
            && self.limit > LIMIT_MAX as usize
    }

    /// Rejects prefetches with too many points for this query.
    pub(super) fn check_prefetches(&self) -> Result<(), Failure> {
        let needs_lists = matches!(self.scoring, Scoring::Fusion(_) | Scoring::Formula(_));
        match self.prefetches.iter().find(|prefetch| prefetch.is_filter()) {
            Some(prefetch) if needs_lists => {
                let reason =
                    format!("value {} invalid, must be at most {LIMIT_MAX} for this query", prefetch.limit);
                Err(Failure::invalid("prefetch.limit", reason))
            }
            _ => Ok(()),
        }
    }

    /// Increases the limits of the prefetches, so that the result has enough points for this number of groups.
    pub(super) fn widen_prefetches(&mut self, groups: usize) {
        let limit_max = LIMIT_MAX as usize / self.prefetches.len().max(1);
        for prefetch in self.prefetches.iter_mut().filter(|prefetch| !prefetch.is_filter()) {
            // The number of diverse points has its own limit.
            if !matches!(prefetch.scoring, Scoring::Diverse(..)) {
                prefetch.limit = prefetch.limit.max(prefetch.limit.saturating_mul(groups).min(limit_max));
            }
            prefetch.widen_prefetches(groups);
        }
    }

    /// Increases the limit from a number of groups to a number of points that is usually enough for them.
    pub(super) fn extend_for_groups(&mut self, size: usize) {
        let points = self.limit.saturating_mul(size);
        self.limit = match &self.scoring {
            // The selection of diverse points does not rank the others.
            Scoring::Diverse(..) => points.min(diversity::CANDIDATES_MAX),
            _ => points.saturating_mul(CANDIDATES_PER_POINT).clamp(CANDIDATES_MIN, LIMIT_MAX as usize),
        };
    }

    /// Whether a lower score is better.
    fn has_distances(&self) -> bool {
        match &self.scoring {
            Scoring::Nearest(search) | Scoring::Diverse(search, _) => search.field.has_distances(),
            _ => false,
        }
    }

    /// Sorts points by descending score, then by key. Removes those below the threshold.
    fn sorted(&self, mut points: Vec<Candidate>) -> Vec<Candidate> {
        points.retain(|point| self.threshold.is_none_or(|threshold| point.score >= threshold));
        points.sort_unstable_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.key.cmp(&b.key)));
        points
    }
}

/// Returns the condition that a point is one of these.
pub(super) fn is_one_of<'a>(points: impl IntoIterator<Item = &'a Key>) -> v1::Filter {
    let points: Vec<v1::Key> = points.into_iter().map(key_to_wire).collect();
    any(points.chunks(FILTER_VALUES_MAX).map(|points| keys(points.to_vec())).collect())
}
