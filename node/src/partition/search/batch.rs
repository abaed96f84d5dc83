//! Several searches in one view. The short ones run in one pass, on the calling thread if it is short too;
//! the others run in parallel on CPU threads. If the GPU is faster, all searches by vector run in one pass on
//! a CPU thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_index::{Device, Processor};
use flotilla_proto::api_error::ApiError;
use flotilla_query::{PartitionSearch, SearchResult};
use futures::future::try_join_all;

use super::super::query_cache::{CacheKey, CacheLookup, InFlight, PendingResult};
use super::super::{ReadTerms, Replica};
use super::{COLD_SEARCH_MICROS, PartitionSearchResult, SHORT_SEARCH_MAX, ViewSearch, may_search_inline};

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
    /// Returns the result of [`Replica::search`] for each search, all from the same view.
    pub async fn search_batch(
        &self,
        searches: Vec<(Arc<PartitionSearch>, CacheKey)>,
        read_terms: ReadTerms<'_>,
    ) -> Result<Vec<PartitionSearchResult>, ApiError> {
        let started = clock::now();
        let read = self.read_view(read_terms).await?;
        let spec = self.store.spec();
        let device = self.device_for(&read, &spec, searches.iter().map(|(search, _)| &**search));
        let mut pass = Vec::new();
        let mut sources = Vec::with_capacity(searches.len());
        let mut estimate = Duration::ZERO;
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
                time.is_some() && !self.is_cold.load(Ordering::Relaxed)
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
        let passed = &self.run_pass(pass, estimate, device, started).await?;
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

    /// Runs searches of the same view, and passes their results to the cache. Each result reports an equal
    /// share of the time.
    async fn run_pass(
        &self,
        mut pass: Vec<(Arc<ViewSearch>, Option<InFlight>)>,
        estimate: Duration,
        device: Option<Arc<dyn Device>>,
        started: Instant,
    ) -> Result<Vec<Arc<SearchResult>>, ApiError> {
        let Some(first) = pass.first().map(|(first, _)| first.clone()) else { return Ok(Vec::new()) };
        let is_short = device.is_none();
        let runs_here = is_short && estimate <= 2 * SHORT_SEARCH_MAX && may_search_inline().await;
        let computed = self.compute_unless_cheap(runs_here, move || {
            let device = device.as_deref().unwrap_or(&Processor);
            let compute_start = clock::now();
            let searches: Vec<&PartitionSearch> = pass.iter().map(|(running, _)| &*running.search).collect();
            let results = first.read.with_segments(|segments| {
                flotilla_query::search_batch(segments, &first.spec, &searches, device)
            })?;
            let time = compute_start.elapsed() / pass.len() as u32;
            let results = results.into_iter().zip(pass.drain(..)).map(|(mut result, (_, computation))| {
                result.plan.set_times(compute_start.duration_since(started), time);
                let result = Arc::new(result);
                if let Some(computation) = computation {
                    computation.complete(&result);
                }
                result
            });
            Ok(results.collect::<Vec<_>>())
        });
        let results = computed.await?;
        if is_short {
            let is_cold = results.iter().any(|result| result.plan.micros > COLD_SEARCH_MICROS);
            self.is_cold.store(is_cold, Ordering::Relaxed);
        }
        Ok(results)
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
        let results = replica.search_batch(searches.to_vec(), linearizable_terms()).await.unwrap();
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
