//! One stripe of the query cache: stored results by request hash, recently seen requests, and running
//! computations.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::PartitionId;
use flotilla_query::SearchResult;
use lru::LruCache;
use smart_default::SmartDefault;

use super::{CacheKey, CachedState, InFlightEntry, bytes_of};

/// Number of recently seen requests that a stripe remembers.
const RECENT_HASHES: usize = 1 << 12;

#[derive(Debug)]
pub(super) struct CacheEntry {
    key: CacheKey,
    state: CachedState,
    result: Arc<SearchResult>,
    bytes: u64,
    created_at: clock::Instant,
}

impl CacheEntry {
    /// Creates an entry with the current time.
    pub fn new(key: CacheKey, state: CachedState, result: Arc<SearchResult>) -> CacheEntry {
        let bytes = key.bytes + bytes_of(&result);
        CacheEntry { key, state, result, bytes, created_at: clock::now() }
    }
}

#[derive(Debug, SmartDefault)]
pub(super) struct CacheStripe {
    /// Limited by `bytes`, and not by their number.
    #[default(LruCache::unbounded())]
    entries: LruCache<u64, CacheEntry>,
    bytes: u64,
    by_partition: BTreeMap<PartitionId, u64>,
    /// The last request hash for each value of its low bits.
    recent_hashes: Vec<u64>,
    /// The running computations, at most one for each request hash.
    pub in_flight: HashMap<u64, InFlightEntry>,
}

impl CacheStripe {
    /// Returns the result for this request and state, if it is stored and younger than `ttl`.
    pub fn find(&mut self, key: &CacheKey, state: &CachedState, ttl: Duration) -> Option<Arc<SearchResult>> {
        let entry = self.entries.get(&key.hash)?;
        if !entry.key.matches(key) || !entry.state.is(state) {
            return None;
        }
        if entry.created_at.elapsed() >= ttl {
            self.remove(key.hash);
            return None;
        }
        Some(entry.result.clone())
    }

    /// Records a request. Returns whether it was seen before.
    pub fn is_repeated(&mut self, hash: u64) -> bool {
        // Allocates on first use.
        self.recent_hashes.resize(RECENT_HASHES, 0);
        let recent = &mut self.recent_hashes[hash as usize % RECENT_HASHES];
        std::mem::replace(recent, hash) == hash || self.entries.contains(&hash)
    }

    /// Stores a result. Evicts other results to stay within `bytes_max`.
    pub fn insert(&mut self, entry: CacheEntry, bytes_max: u64) {
        let hash = entry.key.hash;
        let bytes = entry.bytes;
        let partition = entry.key.partition;
        self.remove(hash);
        if bytes > bytes_max {
            return;
        }
        while self.bytes + bytes > bytes_max {
            let Some((&oldest, _)) = self.entries.peek_lru() else { return };
            self.remove(oldest);
        }
        self.bytes += bytes;
        *self.by_partition.entry(partition).or_default() += bytes;
        self.entries.put(hash, entry);
    }

    fn remove(&mut self, hash: u64) {
        let Some(entry) = self.entries.pop(&hash) else { return };
        self.bytes -= entry.bytes;
        if let Some(bytes) = self.by_partition.get_mut(&entry.key.partition) {
            *bytes -= entry.bytes;
            if *bytes == 0 {
                self.by_partition.remove(&entry.key.partition);
            }
        }
    }

    /// Removes all results. Running computations continue.
    pub fn clear(&mut self) {
        let in_flight = std::mem::take(&mut self.in_flight);
        *self = CacheStripe { in_flight, ..CacheStripe::default() };
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn bytes_of(&self, partition: PartitionId) -> u64 {
        self.by_partition.get(&partition).copied().unwrap_or(0)
    }

    pub fn len(&self) -> u64 {
        self.entries.len() as u64
    }
}
