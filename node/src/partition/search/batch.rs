//! Several searches in one view. The short ones run in one pass, on the calling thread if it is short too;
//! the others run in parallel on CPU threads. Exact scans join that pass as one matrix product, and so do all
//! searches by vector if the GPU is faster. The pass then runs on a CPU thread.
//!
//! The searches can also read the views of several partitions like one. The first replica then runs them,
//! caches their results and measures their recall.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_query::{PartitionSearch, SearchResult, scanned_rows};
use futures::future::try_join_all;

use super::super::query_cache::{CacheKey, CacheLookup, InFlight, PendingResult};
use super::super::read_view::SearchedViews;
use super::super::{ReadTerms, Replica};
use super::{PartitionSearchResult, PassKind, ViewSearch};

/// If a search reads more rows in full, one thread for each partition is better than a common bound.
const JOINT_SCAN_ROWS_MAX: u64 = 100_000;

/// The source of the result of one search.
enum ResultSource {
    /// The common pass, at this position.
    Pass(usize),
    Cache(Arc<SearchResult>),
    /// An equal search that is running, possibly in this batch.
    EqualSearch(PendingResult),
    /// Its own computation.
    Alone(CacheKey),
}

impl Replica {
    /// Returns the result of [`Replica::search`] for each of the `partitions`, and within that for each
    /// search. Returns no results if the caller should search each partition alone, for example because one
    /// of several has no view within `wait_max`.
    pub async fn search_batch(
        partitions: &[(&Replica, ReadTerms<'_>)],
        searches: Vec<(Arc<PartitionSearch>, CacheKey)>,
        wait_max: Duration,
    ) -> Result<Vec<PartitionSearchResult>, ApiError> {
        let started = clock::now();
        let views =
            try_join_all(partitions.iter().map(|(replica, read_terms)| replica.read_view(*read_terms)));
        let first = partitions[0].0;
        if partitions.len() == 1 {
            return first.search_views(SearchedViews(views.await?.into()), searches, started).await;
        }
        let Ok(views) = tokio::time::timeout(wait_max, views).await else { return Ok(Vec::new()) };
        let views = SearchedViews(views?.into());
        schedule::prepare(
            partitions.len() * searches.iter().map(|(_, key)| key.bytes as usize).sum::<usize>(),
        )
        .await;
        let segments: Vec<_> = views.segments().collect();
        let is_small = views.0.iter().map(|read| read.view.live()).sum::<u64>() <= JOINT_SCAN_ROWS_MAX;
        let is_indexed = || {
            searches
                .iter()
                .all(|(search, _)| scanned_rows(&segments, &first.spec(), search) <= JOINT_SCAN_ROWS_MAX)
        };
        if !is_small && !is_indexed() || views.0.iter().any(|read| read.ownership_filter.is_some()) {
            return Ok(Vec::new());
        }
        let joint = first.search_views(views.clone(), searches, started).await?;
        schedule::prepare(
            joint.iter().map(|result| result.answer.hits.len() * (50 + partitions.len())).sum(),
        )
        .await;
        let mut results = Vec::with_capacity(partitions.len() * joint.len());
        let mut segments = 0..0;
        for ((replica, _), read) in partitions.iter().zip(&*views.0) {
            segments = segments.end..segments.end + read.view.segments().count();
            for result in &joint {
                let answer = Arc::new(result.answer.of_partition(segments.clone()));
                replica.inform_worker(&answer, started);
                results.push(PartitionSearchResult { answer, view: read.view.clone(), ..*result });
            }
        }
        Ok(results)
    }

    async fn search_views(
        &self,
        read: SearchedViews,
        searches: Vec<(Arc<PartitionSearch>, CacheKey)>,
        started: Instant,
    ) -> Result<Vec<PartitionSearchResult>, ApiError> {
        let spec = self.store.spec();
        let device = self.device_for(&read, &spec, searches.iter().map(|(search, _)| &**search));
        let mut pass = Vec::new();
        let mut sources = Vec::with_capacity(searches.len());
        let mut estimate = Duration::ZERO;
        let mut has_scans = false;
        let is_batch = searches.len() > 1;
        for (search, cache_key) in searches {
            let view_search = Arc::new(ViewSearch { read: read.clone(), spec: spec.clone(), search });
            let mut add_to_pass = |in_flight: Option<InFlight>| {
                pass.push((view_search.clone(), in_flight));
                ResultSource::Pass(pass.len() - 1)
            };
            let joins_pass = if device.is_some() {
                view_search.search.is_by_vector()
            } else {
                let time = view_search.short_time();
                estimate += time.unwrap_or_default();
                let is_scan = time.is_none() && is_batch && view_search.can_share_scan();
                has_scans |= is_scan;
                is_scan || time.is_some() && !self.search_queue.is_cold()
            };
            let source = if !joins_pass {
                ResultSource::Alone(cache_key)
            } else if !self.uses_cache(&cache_key, &view_search) {
                add_to_pass(None)
            } else {
                match self.shared.query_cache.find(&cache_key, &view_search.cached_state()) {
                    CacheLookup::Hit(result) => ResultSource::Cache(result),
                    CacheLookup::Pending(pending) => ResultSource::EqualSearch(pending),
                    CacheLookup::Miss(in_flight) => add_to_pass(in_flight),
                }
            };
            sources.push((view_search, source));
        }
        // The pass must end before the batch waits for other searches, because they may wait for it.
        let kind = if has_scans { PassKind::Scan } else { PassKind::Short(estimate) };
        let kind = device.map_or(kind, PassKind::Device);
        let passed = &if pass.is_empty() { Vec::new() } else { self.run_pass(pass, kind, started).await? };
        let results = sources.into_iter().map(|(view_search, source)| async move {
            let (answer, is_cached) = match source {
                ResultSource::Pass(position) => (passed[position].clone(), false),
                ResultSource::Cache(result) => (result, true),
                ResultSource::EqualSearch(pending) => match pending.answer().await {
                    Some(result) => (result, true),
                    None => return Box::pin(self.search_view(view_search, None, started)).await,
                },
                ResultSource::Alone(cache_key) => {
                    return Box::pin(self.search_view(view_search, Some(cache_key), started)).await;
                }
            };
            self.finish_search(view_search, answer, started, is_cached)
        });
        try_join_all(results).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::test_node::*;
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn batch_with_equal_and_long_searches_returns_their_single_results() {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = node.replica(1).await.unwrap();
        upsert(&replica, 0..20).await.unwrap();
        let searches =
            [("default", 3), ("default", 5), ("default", 3), ("other", 4)].map(|(vector, limit)| {
                let vector = vector.to_owned();
                let query = vec![1.0, 0.0];
                let search = Arc::new(PartitionSearch { vector, query, limit, ef: 10, ..Default::default() });
                (search.clone(), CacheKey::new(replica.id(), search, 100, replica.spec()))
            });
        let results =
            Replica::search_batch(&[(&replica, linearizable_terms())], searches.to_vec(), TEST_TIMEOUT)
                .await
                .unwrap();
        let cached: Vec<bool> = results.iter().map(|result| result.cache_duration.is_some()).collect();
        assert_eq!(cached, [false, false, true, false]);
        for ((search, _), result) in searches.into_iter().zip(results) {
            let alone = replica.search(search, None, linearizable_terms()).await.unwrap();
            assert_eq!((&result.answer.hits, result.view.at), (&alone.answer.hits, alone.view.at));
        }
        drop(replica);
        node.close().await;
    }
}
