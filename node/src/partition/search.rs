//! Searches one partition.
//!
//! Short searches run on the thread that received the call, because passing them to another thread and back
//! takes a considerable part of their time. The planner's cost model estimates the duration
//! ([`ViewSearch::short_time`]). It assumes that the data is in memory. If a short search takes long
//! nevertheless, the next ones run on CPU threads until they are fast again. Searches that wait at the same
//! time share a [pass].
//!
//! If the caller needs the records of the hits, [`Replica::hit_records`] reads them from the searched view.
//! The hits contain the positions of their rows, so that no lookup by key is necessary.

mod batch;
mod pass;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::clock::{self, Instant};
use flotilla_env::task;
use flotilla_index::Device;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::schema::CollectionSpec;
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_proto::api_error::ApiError;
use flotilla_query::{PartitionSearch, RecallGoal, SearchResult};
use flotilla_storage::{Fault, SegmentView, View};

use self::pass::PassKind;
pub(super) use self::pass::SearchQueue;
use super::compute::{on_own_thread, try_read_inline};
use super::query_cache::{CacheKey, CacheLookup, CachedState, hit_bytes};
use super::read_view::{ReadView, SearchedViews};
use super::record_encoder::encode_rows;
use super::scan::INLINE_ROWS_MAX;
use super::{ReadTerms, RecordParts, Replica};

/// Maximum estimated duration of a short search.
const SHORT_SEARCH_MAX: Duration = Duration::from_millis(1);
/// Once the records have this size in bytes, [`Replica::hit_records`] omits the others. The rest of the
/// message is reserved for the last record, which can exceed this size, and for the hits.
const HIT_RECORDS_BYTES: usize = MESSAGE_BYTES_MAX / 4;
/// Hits up to this size need no reservation, so that the steps of a long batch do not add up.
const UNRESERVED_HIT_BYTES_MAX: u64 = 8 << 10;

/// Interval at which a measurement of the recall checks whether its replica was closed.
const RECALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Replica {
    /// Returns the nearest records of this partition. With a `cache_key`, the result may come from the query
    /// cache.
    pub async fn search(
        &self,
        search: Arc<PartitionSearch>,
        cache_key: Option<CacheKey>,
        read_terms: ReadTerms<'_>,
    ) -> Result<PartitionSearchResult, ApiError> {
        let started = clock::now();
        let read = SearchedViews([self.read_view(read_terms).await?].into());
        let view_search = Arc::new(ViewSearch { read, spec: self.store.spec(), search });
        self.search_view(view_search, cache_key, started).await
    }

    /// Runs a search that arrived at the time `started`.
    async fn search_view(
        &self,
        view_search: Arc<ViewSearch>,
        cache_key: Option<CacheKey>,
        started: Instant,
    ) -> Result<PartitionSearchResult, ApiError> {
        let cache_key = cache_key.filter(|cache_key| self.uses_cache(cache_key, &view_search));
        let in_flight = loop {
            let Some(cache_key) = &cache_key else { break None };
            let result = match self.shared.query_cache.find(cache_key, &view_search.cached_state()) {
                CacheLookup::Hit(result) => Some(result),
                // If the equal search fails, the next lookup lets one of its waiting callers compute.
                CacheLookup::Pending(pending) => pending.answer().await,
                CacheLookup::Miss(in_flight) => break in_flight,
            };
            if let Some(result) = result {
                return self.finish_search(view_search, result, started, true);
            }
        };
        let device = self.device_for(&view_search.read, &view_search.spec, [&*view_search.search]);
        let kind = device.map_or_else(|| view_search.kind(), PassKind::Device);
        let result = self.run_pass(vec![(view_search.clone(), in_flight)], kind, started).await?.remove(0);
        self.finish_search(view_search, result, started, false)
    }

    /// Returns the GPU if it is faster for these searches. They then wait for it, so they need a CPU thread.
    fn device_for<'a>(
        &self,
        read: &SearchedViews,
        spec: &CollectionSpec,
        searches: impl IntoIterator<Item = &'a PartitionSearch>,
    ) -> Option<Arc<dyn Device>> {
        self.shared.device.accelerator()?;
        let segments: Vec<&dyn SegmentView> = read.segments().collect();
        flotilla_query::prefers_device(&segments, spec, searches.into_iter(), &*self.shared.device)
            .then(|| self.shared.device.clone())
    }

    fn uses_cache(&self, cache_key: &CacheKey, view_search: &ViewSearch) -> bool {
        self.shared.query_cache.is_active() && cache_key.is_small() && cache_key.uses_spec(&view_search.spec)
    }

    /// Records the duration and the recall of a search. Reserves its hits, because the router keeps those of
    /// all partitions.
    fn finish_search(
        &self,
        view_search: Arc<ViewSearch>,
        answer: Arc<SearchResult>,
        started: Instant,
        is_cached: bool,
    ) -> Result<PartitionSearchResult, ApiError> {
        let hits = answer.hits.iter().chain(answer.groups.iter().flat_map(|group| &group.hits));
        let bytes: u64 = hits.map(hit_bytes).sum();
        if bytes > UNRESERVED_HIT_BYTES_MAX {
            RequestAccount::reserve_for_response(bytes as usize)?;
        }
        let view = view_search.read.0[0].view.clone();
        let duration = started.elapsed();
        self.shared.resources.load().record_search(duration);
        self.inform_worker(&answer, started);
        self.sample_recall(view_search, &answer);
        Ok(PartitionSearchResult { answer, view, cache_duration: is_cached.then_some(duration) })
    }

    fn inform_worker(&self, answer: &SearchResult, started: Instant) {
        self.worker.record_search(started);
        if answer.plan.has_damaged_index {
            self.worker.report_damaged_index();
        }
    }

    /// Returns the value for [`PartitionSearch::extra_effort`].
    pub fn extra_effort(&self, search: &PartitionSearch) -> u8 {
        self.recall.extra_effort(search)
    }

    /// Returns the encoded records of the hits from `offset` on, in the searched state and in the order of
    /// the hits. Omits the last ones if all together are too large for one message. Returns no records if
    /// `parts` selects nothing.
    pub async fn hit_records(
        &self,
        found: &PartitionSearchResult,
        offset: usize,
        parts: RecordParts,
    ) -> Result<Vec<Bytes>, ApiError> {
        if !parts.payload && !parts.vectors {
            return Ok(Vec::new());
        }
        let PartitionSearchResult { answer, view, .. } = found.clone();
        let count = answer.hits.len().saturating_sub(offset);
        let runs_here = count <= INLINE_ROWS_MAX && !self.search_queue.is_cold();
        let spec = self.store.spec();
        let read = move || {
            let hits = answer.hits.get(offset..).unwrap_or_default();
            let rows = hits.iter().map(|hit| (&hit.key, hit.segment, hit.row));
            encode_rows(&view, &spec, &parts, rows, HIT_RECORDS_BYTES, Reservation::empty())
        };
        let started = clock::now();
        let records = self.compute_unless_cheap(runs_here, read).await?;
        // The records can be on the disk while the index is in memory.
        if runs_here {
            self.search_queue.record_attempt(Some(started.elapsed()));
        }
        records
    }

    /// Compares the result with an exact scan if a recall sample is due. The caller does not wait for the
    /// comparison.
    fn sample_recall(&self, view_search: Arc<ViewSearch>, result: &Arc<SearchResult>) {
        let PartitionSearch { exact, grouping, .. } = &*view_search.search;
        if *exact || grouping.is_some() || !view_search.search.is_by_vector() {
            return;
        }
        // The exact scan would fetch all vectors from the object store.
        if view_search.read.0.iter().any(|read| read.view.is_remote()) {
            return;
        }
        let records = view_search.read.0[0].view.live();
        let Some(sample) = self.recall.sample(&view_search.search, &view_search.spec, records) else {
            return;
        };
        let result = result.clone();
        let partition = self.id;
        let device = self.shared.device.clone();
        let quarantine = self.quarantine.clone();
        drop(task::spawn(async move {
            let ViewSearch { search, spec, .. } = &*view_search;
            let hits = (search.limit as f64 * search.collection_share(spec)).ceil() as usize;
            // This task belongs to no request, so the scan takes its turns as background work.
            let mut scan = Box::pin(on_own_thread(move || {
                let exact =
                    PartitionSearch { recall_goal: RecallGoal::Reference, ..(*view_search.search).clone() };
                let ViewSearch { read, spec, .. } = &*view_search;
                flotilla_env::objects::reading(|| {
                    read.with_segments(|segments| {
                        let mut results = flotilla_query::search_batch(segments, spec, &[&exact], &*device)?;
                        Ok(results.pop().unwrap_or_default())
                    })
                })
            }));
            let exact = loop {
                match tokio::time::timeout(RECALL_CHECK_INTERVAL, &mut scan).await {
                    Ok(exact) => break exact,
                    Err(_) if sample.is_canceled() => return,
                    Err(_) => {}
                }
            };
            match exact {
                Ok(Ok(exact)) => sample.compare(&result, &exact, hits),
                Ok(Err(fault)) => {
                    tracing::error!(%partition, %fault, "could not measure the recall of a search");
                    if matches!(fault, Fault::Damaged { .. }) {
                        quarantine.enter_for_fault(&fault);
                    }
                }
                Err(error) => tracing::warn!(%partition, %error, "could not measure the recall of a search"),
            }
        }));
    }
}

/// Result of a search, with the searched state.
#[derive(Clone, Debug)]
pub struct PartitionSearchResult {
    /// The hits.
    pub answer: Arc<SearchResult>,
    /// The searched view.
    pub view: View,
    /// Time to get the result, if it came from the query cache or another caller's computation.
    pub cache_duration: Option<Duration>,
}

/// A search of a frozen view.
struct ViewSearch {
    read: SearchedViews,
    spec: Arc<CollectionSpec>,
    search: Arc<PartitionSearch>,
}

impl ViewSearch {
    fn cached_state(&self) -> CachedState {
        let state = |read: &ReadView| CachedState {
            serial: read.view.serial(),
            ownership_filter: read.ownership_filter.clone(),
            others: Vec::new(),
        };
        CachedState { others: self.read.0[1..].iter().map(state).collect(), ..state(&self.read.0[0]) }
    }

    fn has_same_state(&self, other: &ViewSearch) -> bool {
        Arc::ptr_eq(&self.spec, &other.spec) && self.cached_state().is(&other.cached_state())
    }

    fn kind(&self) -> PassKind {
        if let Some(time) = self.short_time() {
            return PassKind::Short(time);
        }
        // A filter can accept few rows. Such a search must not wait for the scans of other calls.
        if self.search.filter.is_none() && self.can_share_scan() { PassKind::Scan } else { PassKind::Long }
    }

    fn can_share_scan(&self) -> bool {
        let segments: Vec<&dyn SegmentView> = self.read.segments().collect();
        flotilla_query::can_share_scan(&segments, &self.spec, &self.search)
    }

    /// Returns the estimated duration in these partitions if the search is short. A request may search all
    /// partitions of the collection one after the other on the same thread, so the limit applies to all of
    /// them together.
    fn short_time(&self) -> Option<Duration> {
        let views = &self.read.0;
        let segments: Vec<&dyn SegmentView> = self.read.segments().collect();
        // The estimate itself is long for a large filter.
        let time =
            try_read_inline(|| Ok(flotilla_query::estimated_time(&segments, &self.spec, &self.search)))?
                .ok()??;
        let total = time.saturating_mul(self.spec.partitions) / views.len() as u32;
        (views[0].ownership_filter.is_none() && total <= SHORT_SEARCH_MAX).then_some(time)
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_node::*;
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_searches_with_little_work_are_short() {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = node.replica(1).await.unwrap();
        upsert(&replica, 0..20).await.unwrap();
        let read = SearchedViews([replica.read_view(linearizable_terms()).await.unwrap()].into());
        let is_short = |partitions, vector: &str| {
            let spec = Arc::new(CollectionSpec { partitions, ..(*replica.spec()).clone() });
            let vector = vector.to_owned();
            let query = vec![1.0, 0.0];
            let search = PartitionSearch { vector, query, limit: 5, ef: 10, ..PartitionSearch::default() };
            ViewSearch { read: read.clone(), spec, search: Arc::new(search) }.short_time().is_some()
        };
        assert!(is_short(1, "default"), "20 vectors");
        assert!(!is_short(1_000, "default"), "20,000 vectors in all partitions");
        assert!(!is_short(1, "other"));
        drop(replica);
        node.close().await;
    }

    /// Maximum number of allocations of a search in a partition with one segment.
    const ALLOCATIONS_MAX: u64 = 60;
    /// Maximum number of further allocations for the records of the hits.
    const RECORD_ALLOCATIONS_MAX: u64 = 8;

    #[test]
    fn short_search_stays_within_allocation_budget() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (node, replica) = runtime.block_on(async {
            let node = ReplicaTestNode::open(dir.path(), 1).await;
            let replica = node.replica(1).await.unwrap();
            upsert(&replica, 0..20).await.unwrap();
            (node, replica)
        });
        let vector = "default".to_owned();
        let query = vec![1.0, 0.0];
        let search =
            Arc::new(PartitionSearch { vector, query, limit: 5, ef: 10, ..PartitionSearch::default() });
        let run_search = |payload| {
            runtime.block_on(async {
                let found = replica.search(search.clone(), None, linearizable_terms()).await.unwrap();
                let parts = RecordParts { payload, ..RecordParts::default() };
                let records = replica.hit_records(&found, 0, parts).await.unwrap();
                assert_eq!((found.answer.hits.len(), records.len()), (5, if payload { 5 } else { 0 }));
            });
        };
        // Background tasks of the partition can run during a search, so the lowest number counts.
        let count_allocations = |payload| {
            let counts = (0..20).map(|_| allocation_counter::measure(|| run_search(payload)).count_total);
            counts.min().unwrap()
        };
        let keys = count_allocations(false);
        let records = count_allocations(true);
        assert!(keys <= ALLOCATIONS_MAX, "{keys} allocations");
        assert!(
            records <= keys + RECORD_ALLOCATIONS_MAX,
            "{records} allocations with records, {keys} without"
        );
        drop(replica);
        runtime.block_on(node.close());
    }
}
