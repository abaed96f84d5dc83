//! One stripe of the query cache: stored results by request hash, recently seen requests, and running
//! computations.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::PartitionId;
use flotilla_query::SearchResult;
use tokio::sync::oneshot;

use super::{CacheKey, CachedState, InFlightEntry, PendingResult, bytes_of};

/// Number of recently seen requests that a stripe remembers.
const RECENT_HASHES: usize = 1 << 12;

#[derive(Debug)]
pub(super) struct CacheEntry {
    key: CacheKey,
    state: CachedState,
    result: Arc<SearchResult>,
    bytes: u64,
    created_at: clock::Instant,
    last_use: u64,
}

impl CacheEntry {
    /// Creates an entry with the current time.
    pub fn new(key: CacheKey, state: CachedState, result: Arc<SearchResult>) -> CacheEntry {
        let bytes = key.bytes + bytes_of(&result);
        CacheEntry { key, state, result, bytes, created_at: clock::now(), last_use: 0 }
    }
}

#[derive(Debug, Default)]
pub(super) struct CacheStripe {
    entries: HashMap<u64, CacheEntry>,
    /// Time of use (a counter) -> request hash. The first entry is the least recently used.
    by_use: BTreeMap<u64, u64>,
    uses: u64,
    bytes: u64,
    by_partition: BTreeMap<PartitionId, u64>,
    /// The last request hash for each value of its low bits.
    recent_hashes: Vec<u64>,
    in_flight: HashMap<u64, InFlightEntry>,
}

impl CacheStripe {
    /// Returns the result for this request and state, if it is stored and younger than `ttl`.
    pub fn find(&mut self, key: &CacheKey, state: &CachedState, ttl: Duration) -> Option<Arc<SearchResult>> {
        let entry = self.entries.get_mut(&key.hash)?;
        if !entry.key.matches(key) || !entry.state.is(state) {
            return None;
        }
        if entry.created_at.elapsed() >= ttl {
            self.remove(key.hash);
            return None;
        }
        self.uses += 1;
        self.by_use.remove(&std::mem::replace(&mut entry.last_use, self.uses));
        self.by_use.insert(self.uses, key.hash);
        Some(entry.result.clone())
    }

    /// Returns a handle to a running computation of this request and state.
    pub fn pending(&mut self, key: &CacheKey, state: &CachedState) -> Option<PendingResult> {
        let entry = self.in_flight.get_mut(&key.hash)?;
        if !entry.key.matches(key) || !entry.state.is(state) {
            return None;
        }
        let (result_sender, result_receiver) = oneshot::channel();
        entry.waiting.push(result_sender);
        Some(PendingResult { result_receiver })
    }

    /// Adds a running computation. Returns false if another one with the same hash is active.
    pub fn start(&mut self, entry: InFlightEntry) -> bool {
        let hash = entry.key.hash;
        if self.in_flight.contains_key(&hash) {
            return false;
        }
        self.in_flight.insert(hash, entry);
        true
    }

    /// Removes the computation with this number, and returns the callers that wait for its result.
    pub fn finish(&mut self, hash: u64, number: u64) -> Vec<oneshot::Sender<Arc<SearchResult>>> {
        match self.in_flight.entry(hash) {
            Entry::Occupied(entry) if entry.get().number == number => entry.remove().waiting,
            _ => Vec::new(),
        }
    }

    /// Records a request. Returns whether it was seen before.
    pub fn is_repeated(&mut self, hash: u64) -> bool {
        // Allocates on first use.
        self.recent_hashes.resize(RECENT_HASHES, 0);
        let recent = &mut self.recent_hashes[hash as usize % RECENT_HASHES];
        std::mem::replace(recent, hash) == hash || self.entries.contains_key(&hash)
    }

    /// Stores a result. Evicts other results to stay within `bytes_max`.
    pub fn insert(&mut self, mut entry: CacheEntry, bytes_max: u64) {
        let hash = entry.key.hash;
        let bytes = entry.bytes;
        let partition = entry.key.partition;
        self.remove(hash);
        if bytes > bytes_max {
            return;
        }
        while self.bytes + bytes > bytes_max {
            let Some((_, oldest)) = self.by_use.pop_first() else { return };
            self.remove(oldest);
        }
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use.insert(self.uses, hash);
        self.bytes += bytes;
        *self.by_partition.entry(partition).or_default() += bytes;
        self.entries.insert(hash, entry);
    }

    fn remove(&mut self, hash: u64) {
        let Some(entry) = self.entries.remove(&hash) else { return };
        self.by_use.remove(&entry.last_use);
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
