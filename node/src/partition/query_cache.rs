//! The query cache: stores search results, and reuses them for identical searches of the same state.
//!
//! **Never stale.** A search first selects its view (by read fence, lag bound or commit token) without the
//! cache. The cache then compares the complete request, not only its hash, and the exact state: the serial
//! number of the published state, which is unique in this process, the collection's specification, and the
//! keys that are hidden from the reader. It returns a result only if all of them match. A write that the
//! reader must see creates a new state, which has no entry yet. Entries therefore need no invalidation.
//!
//! **One entry per search.** The result for a newer state replaces the result for an older one. The cache
//! stores a result only from the second identical search on, so that one-off searches do not evict frequent
//! ones. It evicts the least recently used entry first.
//!
//! **Single flight.** Identical concurrent searches share one computation; each caller keeps its own timeout.
//! The computation belongs to its first caller. If it fails or is stopped, a waiting caller restarts it.

mod stripe;
#[cfg(test)]
mod tests;

use std::collections::hash_map::Entry;
use std::mem::size_of;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_model::ids::PartitionId;
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_query::{KeyMask, PartialHit, PartitionSearch, SearchResult};
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::stripe::{CacheEntry, CacheStripe};
use crate::resources::{PressureStep, ResourceLimits};

/// Number of stripes, each with its own lock.
const STRIPES: usize = 16;
/// Memory of a decoded filter or text query, in bytes per encoded byte; an upper bound.
const DECODED_BYTES_PER_BYTE: usize = 8;
/// The cache uses at most 1/8 of the process's memory limit.
const MEMORY_LIMIT_DIVISOR: u64 = 8;
/// Larger searches do not use the cache.
const KEY_BYTES_MAX: u64 = 2 << 20;

/// Options of the query cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Whether the cache is enabled (default true).
    #[default(true)]
    pub is_enabled: bool,
    /// Maximum size in bytes (default 512 MiB), and never more than 1/8 of the process's memory limit. 0
    /// disables the cache.
    #[default(512 << 20)]
    pub bytes_max: u64,
    /// Lifetime of an entry (default 300 s).
    #[default(Duration::from_secs(300))]
    pub ttl: Duration,
}

/// A search request: everything that determines its result, except for the state.
#[derive(Clone, Debug)]
pub struct CacheKey {
    partition: PartitionId,
    search: Arc<PartitionSearch>,
    hash: u64,
    /// Approximate size of the search in bytes.
    pub(super) bytes: u64,
    spec: Arc<CollectionSpec>,
}

impl CacheKey {
    /// Creates the cache key of a search in a partition. The search was converted with the specification
    /// `spec` from a request with `encoded_bytes` bytes.
    pub fn new(
        partition: PartitionId,
        search: Arc<PartitionSearch>,
        encoded_bytes: usize,
        spec: Arc<CollectionSpec>,
    ) -> CacheKey {
        let hash = xxh3_64_with_seed(&search.fingerprint().to_le_bytes(), partition.0);
        let vector_bytes = size_of_val(&*search.query);
        let other_bytes = encoded_bytes.saturating_sub(vector_bytes).saturating_mul(DECODED_BYTES_PER_BYTE);
        CacheKey { partition, search, hash, bytes: (vector_bytes + other_bytes) as u64, spec }
    }

    /// Whether a comparison with other keys is short enough for the lock of a stripe.
    pub(super) fn is_small(&self) -> bool {
        self.bytes <= KEY_BYTES_MAX
    }

    /// Whether `spec` is still the specification that the request was interpreted with.
    pub(super) fn uses_spec(&self, spec: &Arc<CollectionSpec>) -> bool {
        Arc::ptr_eq(&self.spec, spec)
    }

    fn matches(&self, other: &CacheKey) -> bool {
        self.hash == other.hash
            && self.partition == other.partition
            && Arc::ptr_eq(&self.spec, &other.spec)
            && self.search == other.search
    }
}

/// The state that a search reads.
#[derive(Clone, Debug)]
pub(super) struct CachedState {
    /// [`View::serial`](flotilla_storage::View::serial).
    pub serial: u64,
    /// Filter for the keys hidden from the reader. Holding it keeps its address unique, which the comparison
    /// relies on.
    pub ownership_filter: Option<Arc<KeyMask>>,
    /// The states of the other partitions of the same search.
    pub others: Vec<CachedState>,
}

impl CachedState {
    pub fn is(&self, other: &CachedState) -> bool {
        self.serial == other.serial
            && self.others.len() == other.others.len()
            && self.others.iter().zip(&other.others).all(|(one, other)| one.is(other))
            && self.ownership_filter.as_ref().map(Arc::as_ptr)
                == other.ownership_filter.as_ref().map(Arc::as_ptr)
    }
}

pub(super) enum CacheLookup {
    Hit(Arc<SearchResult>),
    /// Another caller is computing the result.
    Pending(PendingResult),
    /// The caller must compute the result. With an [`InFlight`], others can wait for it.
    Miss(Option<InFlight>),
}

/// Waits for a result that another caller computes.
pub(super) struct PendingResult {
    result_receiver: oneshot::Receiver<Arc<SearchResult>>,
}

impl PendingResult {
    /// Returns the result; `None` if the computation failed and the caller must look it up again.
    pub async fn answer(self) -> Option<Arc<SearchResult>> {
        self.result_receiver.await.ok()
    }
}

/// A computation that other callers can wait for. If it is dropped without a result, the waiting callers look
/// the result up again.
pub(super) struct InFlight {
    cache: Arc<QueryCache>,
    /// Identifies the entry in its stripe. Only this value removes that entry, and only once.
    hash: u64,
    is_complete: bool,
}

impl InFlight {
    /// Sends the result to the waiting callers and adds it to the cache, if the search was seen before.
    pub fn complete(mut self, result: &Arc<SearchResult>) {
        self.is_complete = true;
        let mut stripe = self.cache.stripe(self.hash).lock();
        let Some(InFlightEntry { key, state, waiting }) = stripe.in_flight.remove(&self.hash) else { return };
        if stripe.is_repeated(self.hash) {
            stripe.insert(CacheEntry::new(key, state, result.clone()), self.cache.stripe_bytes_max());
        }
        drop(stripe);
        for result_sender in waiting {
            // Fails if the caller does not wait any more.
            let _ = result_sender.send(result.clone());
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if !self.is_complete {
            // Dropping the senders wakes the waiting callers, after the lock is released.
            let _waiting = self.cache.stripe(self.hash).lock().in_flight.remove(&self.hash);
        }
    }
}

/// Counters and size of the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueryCacheStats {
    /// Searches answered from the cache.
    pub hits: u64,
    /// Searches answered by another caller's computation.
    pub shared: u64,
    /// Searches that had to be computed.
    pub misses: u64,
    /// Size of the stored results in bytes.
    pub bytes: u64,
    /// Number of stored results.
    pub entries: u64,
}

/// Stores search results, and reuses them for identical searches of the same state.
#[derive(Debug, Default)]
pub struct QueryCache {
    options: Options,
    resources: Arc<ResourceLimits>,
    stripes: [Mutex<CacheStripe>; STRIPES],
    hits: AtomicU64,
    shared: AtomicU64,
    misses: AtomicU64,
}

impl QueryCache {
    /// Creates an empty cache.
    pub fn new(options: Options, resources: Arc<ResourceLimits>) -> QueryCache {
        QueryCache { options, resources, ..QueryCache::default() }
    }

    /// Whether the cache is enabled and memory pressure permits it.
    pub fn is_active(&self) -> bool {
        self.options.is_enabled
            && self.options.bytes_max > 0
            && self.resources.pressure_step() < PressureStep::DropCaches
    }

    fn stripe(&self, hash: u64) -> &Mutex<CacheStripe> {
        // The stripe uses the low bits itself.
        &self.stripes[(hash >> 32) as usize % STRIPES]
    }

    fn stripe_bytes_max(&self) -> u64 {
        let bytes_max = if self.is_active() {
            self.options.bytes_max.min(self.resources.memory_fraction(MEMORY_LIMIT_DIVISOR))
        } else {
            0
        };
        bytes_max / STRIPES as u64
    }

    /// Looks up the result of `key` in this state.
    pub(super) fn find(self: &Arc<QueryCache>, key: &CacheKey, state: &CachedState) -> CacheLookup {
        let mut stripe = self.stripe(key.hash).lock();
        if let Some(result) = stripe.find(key, state, self.options.ttl) {
            self.hits.fetch_add(1, Ordering::Relaxed);
            return CacheLookup::Hit(result);
        }
        let in_flight = match stripe.in_flight.entry(key.hash) {
            Entry::Occupied(entry) if entry.get().key.matches(key) && entry.get().state.is(state) => {
                let (result_sender, result_receiver) = oneshot::channel();
                entry.into_mut().waiting.push(result_sender);
                self.shared.fetch_add(1, Ordering::Relaxed);
                return CacheLookup::Pending(PendingResult { result_receiver });
            }
            // The running computation has the same hash, but another request or state.
            Entry::Occupied(_) => None,
            Entry::Vacant(entry) => {
                entry.insert(InFlightEntry { key: key.clone(), state: state.clone(), waiting: Vec::new() });
                Some(InFlight { cache: self.clone(), hash: key.hash, is_complete: false })
            }
        };
        self.misses.fetch_add(1, Ordering::Relaxed);
        CacheLookup::Miss(in_flight)
    }

    /// Removes all results.
    pub fn clear(&self) {
        self.stripes.iter().for_each(|stripe| stripe.lock().clear());
    }

    /// Returns the size of a partition's results in bytes.
    pub fn bytes_of(&self, partition: PartitionId) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().bytes_of(partition)).sum()
    }

    /// Returns the counters and the size of the cache.
    pub fn stats(&self) -> QueryCacheStats {
        QueryCacheStats {
            hits: self.hits.load(Ordering::Relaxed),
            shared: self.shared.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            bytes: self.stripes.iter().map(|stripe| stripe.lock().bytes()).sum(),
            entries: self.stripes.iter().map(|stripe| stripe.lock().len()).sum(),
        }
    }
}

/// The entry of a running computation, which callers use to wait for it.
#[derive(Debug)]
pub(super) struct InFlightEntry {
    key: CacheKey,
    state: CachedState,
    /// The callers that wait for the result.
    waiting: Vec<oneshot::Sender<Arc<SearchResult>>>,
}

/// Returns the approximate size of a result in bytes.
fn bytes_of(result: &SearchResult) -> u64 {
    let hits: u64 = result.hits.iter().map(hit_bytes).sum();
    let groups = result.groups.iter();
    let groups: u64 =
        groups.map(|group| GROUP_OVERHEAD_BYTES + group.hits.iter().map(hit_bytes).sum::<u64>()).sum();
    hits + groups
        + size_of_val(&result.segment_plans[..]) as u64
        + result.plan.steps.len() as u64 * 16
        + RESULT_OVERHEAD_BYTES
}

pub(super) fn hit_bytes(hit: &PartialHit) -> u64 {
    let key = match &hit.key {
        Key::Number(_) => 0,
        Key::Text(text) => text.len(),
    };
    (size_of::<PartialHit>() + key) as u64
}

/// Bytes per result in addition to its hits: the plan and the cache entry.
const RESULT_OVERHEAD_BYTES: u64 = 512;
/// Bytes per group in addition to its hits: the value, which is stored twice.
const GROUP_OVERHEAD_BYTES: u64 = 2 * 1_024;
