//! The query cache never returns a result that is older than the search permits, and identical searches share
//! one computation.

use flotilla_query::PartitionSearch;
use flotilla_tests::wait::eventually;

use super::super::query_cache::{CacheKey, CacheLookup, CachedState};
use super::super::test_node::*;
use super::super::*;

const WRITES: u64 = 150;
const SEARCHES: u64 = 4;
const SEARCH_TASKS: u64 = 4;

fn search(n: u64) -> Arc<PartitionSearch> {
    let query = vec![n as f32, 1.0];
    Arc::new(PartitionSearch {
        vector: "default".into(),
        query,
        limit: 5,
        ef: 10,
        exact: true,
        ..PartitionSearch::default()
    })
}

fn cache_key(replica: &Replica, n: u64) -> Option<CacheKey> {
    Some(CacheKey::new(replica.id(), search(n), 8, replica.spec()))
}

async fn run_search(replica: &Replica, n: u64) -> PartitionSearchResult {
    replica.search(search(n), cache_key(replica, n), linearizable_terms()).await.unwrap()
}

/// Computes the same search on the same state; returns `None` if the state is not stored any more.
async fn compute_again(replica: &Replica, n: u64, log_index: LogIndex) -> Option<PartitionSearchResult> {
    let found =
        replica.search(search(n), None, ReadTerms { at: log_index, ..linearizable_terms() }).await.unwrap();
    assert_eq!(found.cache_duration, None);
    (found.view.at == log_index).then_some(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn cached_result_contains_acknowledged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    let acked = Arc::new(AtomicU64::new(0));
    let writer = {
        let replica = replica.clone();
        let acked = acked.clone();
        tokio::spawn(async move {
            for n in 0..WRITES {
                // Writes some keys repeatedly, so that hits change and disappear.
                let written = match n % 5 {
                    4 => {
                        replica
                            .write(None, WriteOperation::Delete(vec![Key::Number(n % 13)]), &all_keys())
                            .await
                    }
                    _ => upsert(&replica, n % 13..n % 13 + 2).await,
                };
                acked.fetch_max(written.unwrap().log_index, std::sync::atomic::Ordering::SeqCst);
            }
        })
    };
    let searchers = (0..SEARCH_TASKS).map(|seed| {
        let replica = replica.clone();
        let acked = acked.clone();
        tokio::spawn(async move {
            let mut compared = 0;
            let mut n = seed;
            while acked.load(std::sync::atomic::Ordering::SeqCst) == 0 || compared < 100 {
                n = (n * 7 + 3) % SEARCHES;
                let before = acked.load(std::sync::atomic::Ordering::SeqCst);
                let found = run_search(&replica, n).await;
                assert!(
                    found.view.at >= before,
                    "the result is from log index {}, but {before} was acknowledged",
                    found.view.at
                );
                if let Some(recomputed) = compute_again(&replica, n, found.view.at).await {
                    assert_eq!(found.answer.hits, recomputed.answer.hits, "search {n} at {}", found.view.at);
                    compared += 1;
                }
            }
            compared
        })
    });
    let mut compared = 0;
    for searcher in searchers.collect::<Vec<_>>() {
        compared += searcher.await.unwrap();
    }
    writer.await.unwrap();
    // Without further writes, repeated searches are answered from the cache.
    for n in (0..SEARCHES).cycle().take(3 * SEARCHES as usize) {
        run_search(&replica, n).await;
    }
    let cached = run_search(&replica, 1).await;
    assert!(cached.cache_duration.is_some());
    assert_eq!(cached.answer.hits, compute_again(&replica, 1, cached.view.at).await.unwrap().answer.hits);
    let stats = node.query_cache.stats();
    println!("{compared} results compared, {stats:?}");
    assert!(stats.hits > 0 && stats.misses > 0, "{stats:?}");
    drop(replica);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identical_searches_are_computed_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    upsert(&replica, 0..20).await.unwrap();
    for aborts in [false, true] {
        let before = node.query_cache.stats();
        let expected = replica.search(search(9), None, linearizable_terms()).await.unwrap();
        let state =
            CachedState { serial: expected.view.serial(), ownership_filter: None, others: Vec::new() };
        let CacheLookup::Miss(Some(first)) = node.query_cache.find(&cache_key(&replica, 9).unwrap(), &state)
        else {
            panic!("the state is new")
        };
        let others = [(); 7].map(|()| {
            let replica = replica.clone();
            tokio::spawn(async move { run_search(&replica, 9).await })
        });
        let all_wait = async || (node.query_cache.stats().shared - before.shared == 7).then_some(());
        eventually("searches share one computation", TEST_TIMEOUT, all_wait).await.unwrap();
        // After a stop, one of the other searches computes the result for the rest.
        if aborts {
            drop(first);
        } else {
            first.complete(&expected.answer);
        }
        let mut computed = 0;
        for other in others {
            let found = other.await.unwrap();
            assert_eq!(found.answer.hits, expected.answer.hits);
            computed += u32::from(found.cache_duration.is_none());
        }
        assert_eq!(computed, u32::from(aborts));
        // Creates another state for the second round.
        upsert(&replica, 0..1).await.unwrap();
    }
    drop(replica);
    node.close().await;
}
