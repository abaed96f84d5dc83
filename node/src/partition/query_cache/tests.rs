use flotilla_model::schema::CollectionSpec;

use super::*;

const TTL: Duration = Duration::from_secs(300);

fn cache(bytes_max: u64, ttl: Duration) -> Arc<QueryCache> {
    Arc::new(QueryCache::new(Options { bytes_max, ttl, ..Options::default() }, Arc::default()))
}

fn state(serial: u64) -> CachedState {
    CachedState { serial, ownership_filter: None, others: Vec::new() }
}

struct CacheClient {
    cache: Arc<QueryCache>,
    spec: Arc<CollectionSpec>,
}

impl CacheClient {
    fn new(cache: Arc<QueryCache>) -> CacheClient {
        CacheClient { cache, spec: Arc::default() }
    }

    fn key(&self, n: u64) -> CacheKey {
        let search = PartitionSearch { limit: n as usize, ..PartitionSearch::default() };
        CacheKey::new(PartitionId(1), Arc::new(search), 1, self.spec.clone())
    }

    fn flight(&self, n: u64, serial: u64) -> InFlight {
        match self.cache.find(&self.key(n), &state(serial)) {
            CacheLookup::Miss(Some(computation)) => computation,
            _ => panic!("search {n} of state {serial} must be computed"),
        }
    }

    /// Looks up a search and computes it on a cache miss. Returns true on a miss.
    fn is_miss(&self, n: u64, serial: u64) -> bool {
        match self.cache.find(&self.key(n), &state(serial)) {
            CacheLookup::Hit(result) => {
                assert_eq!(*result, *result_of(n, serial), "search {n} of state {serial}");
                false
            }
            CacheLookup::Pending(_) => panic!("no computation is running"),
            CacheLookup::Miss(computation) => {
                computation.unwrap().complete(&result_of(n, serial));
                true
            }
        }
    }
}

/// Returns a result that identifies the search and the state.
fn result_of(n: u64, serial: u64) -> Arc<SearchResult> {
    let hit = PartialHit { key: Key::Number(n), distance: 0.0, version: serial, segment: 0, row: 0 };
    Arc::new(SearchResult { hits: vec![hit], ..SearchResult::default() })
}

#[test]
fn repeated_search_of_same_state_is_cached() {
    let client = CacheClient::new(cache(1 << 20, TTL));
    assert!(client.is_miss(1, 7) && client.is_miss(1, 7), "the first search is not stored");
    assert!(!client.is_miss(1, 7));
    assert!(client.is_miss(1, 8), "another state");
    assert!(!client.is_miss(1, 8));
    assert!(client.is_miss(1, 7), "the newer state replaced the entry");
    assert!(client.is_miss(2, 7), "another question");
    let other = CacheClient { spec: Arc::default(), cache: client.cache.clone() };
    assert!(other.is_miss(1, 7), "another specification");
    let filter = Some(Arc::new(KeyMask::default()));
    let filtered = CachedState { serial: 7, ownership_filter: filter, others: Vec::new() };
    assert!(
        matches!(other.cache.find(&other.key(1), &filtered), CacheLookup::Miss(_)),
        "some keys are hidden"
    );
    let stats = client.cache.stats();
    assert_eq!((stats.hits, stats.shared, stats.misses), (2, 0, 7));
    assert_eq!(stats.entries, 1);
    assert_eq!(client.cache.bytes_of(PartitionId(1)), stats.bytes);
    client.cache.clear();
    assert_eq!(client.cache.stats().bytes, 0);
    assert!(client.is_miss(1, 7));
}

#[test]
fn results_expire() {
    let client = CacheClient::new(cache(1 << 20, Duration::ZERO));
    for _ in 0..4 {
        assert!(client.is_miss(1, 7));
    }
}

#[test]
fn least_recently_used_result_is_evicted() {
    let result_bytes = bytes_of(&result_of(0, 0)) + DECODED_BYTES_PER_BYTE as u64;
    let bytes_max = 8 * result_bytes * STRIPES as u64;
    let client = CacheClient::new(cache(bytes_max, TTL));
    for n in 0..4_000 {
        client.is_miss(n, 1);
        client.is_miss(n, 1);
        assert!(!client.is_miss(n, 1), "search {n} is stored");
        assert!(!client.is_miss(0, 1), "a frequent search stays in the cache");
        assert!(client.cache.stats().bytes <= bytes_max);
    }
    let stats = client.cache.stats();
    assert!(stats.entries > 4 * STRIPES as u64, "{stats:?}");
    assert!(client.is_miss(1, 1), "the least recently used entry is evicted");
    let none = CacheClient::new(cache(0, TTL));
    assert!(!none.cache.is_active());
}

#[test]
fn cache_is_disabled_under_memory_pressure() {
    let resources = Arc::<ResourceLimits>::default();
    let client = CacheClient::new(Arc::new(QueryCache::new(Options::default(), resources.clone())));
    client.is_miss(1, 1);
    client.is_miss(1, 1);
    assert!(!client.is_miss(1, 1));
    resources.apply_memory_sample(91, 100);
    assert!(!client.cache.is_active());
    resources.apply_memory_sample(10, 100);
    assert!(client.cache.is_active());
    client.cache.clear();
    assert!(
        client.is_miss(1, 1) && client.is_miss(1, 1) && client.is_miss(1, 1),
        "the cache may use only 12 bytes, 1/8 of the limit"
    );
}

#[tokio::test]
async fn identical_searches_share_one_computation() {
    let client = CacheClient::new(cache(1 << 20, TTL));
    let computation = client.flight(1, 7);
    let CacheLookup::Pending(pending) = client.cache.find(&client.key(1), &state(7)) else {
        panic!("the computation is not shared")
    };
    assert!(matches!(client.cache.find(&client.key(1), &state(8)), CacheLookup::Miss(None)), "another state");
    computation.complete(&result_of(1, 7));
    assert_eq!(pending.answer().await, Some(result_of(1, 7)));
    assert_eq!(client.cache.stats().shared, 1);
}

#[tokio::test]
async fn waiters_retry_after_failed_computation() {
    let client = CacheClient::new(cache(1 << 20, TTL));
    let computation = client.flight(1, 7);
    let CacheLookup::Pending(pending) = client.cache.find(&client.key(1), &state(7)) else {
        panic!("the computation is not shared")
    };
    drop(computation);
    assert_eq!(pending.answer().await, None, "the computation was stopped");
    drop(client.flight(1, 7));
}
