//! Cache for full vectors of sealed segments that do not fit in memory.
//!
//! Searches that use quantized codes read only a few scattered vectors, to re-rank their candidates, so the
//! vectors can stay on disk. The kernel caches whole pages, so a single frequently used vector occupies a
//! whole page. If these files together exceed half of the process's memory limit, this cache therefore stores
//! single vectors, up to a configured size. Below that, the kernel caches all of them anyway, and this cache
//! costs one comparison.
//!
//! Some files are read through their maps, which saves a system call per vector: very small ones, and those
//! with many **short scans**, in which these calls take a large part of the time. Scans are short on a GPU,
//! and for a new filter that selects few rows, such as the records of one customer.
//!
//! Like the kernel's page cache that it replaces, one cache serves the whole process. Its keys contain a
//! unique number for each open file, so it needs no invalidation: vectors of closed files are no longer used,
//! and are evicted first.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use smart_default::SmartDefault;

/// Memory per cached vector in addition to its values, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The files may become resident while they stay within this size, and within 1/16 of the memory limit. The
/// largest graph needs about as much.
const RESIDENT_BYTES_MAX: u64 = 512 << 20;
const RESIDENT_LIMIT_DIVISOR: u64 = 16;
/// The fraction (1/n) of the memory limit up to which scans can make files resident. The kernel then has no
/// reason to evict their pages, for which a search would wait one by one.
const SCANNED_LIMIT_DIVISOR: u64 = 4;
/// A file becomes resident after one short scan for this number of its bytes.
const BYTES_PER_SCAN: u64 = 8 << 20;
/// A read from the disk cancels this number of scans, so a file stays on disk until its used part is cached.
const SCANS_PER_MISS: u64 = 8;

static SHARED: OnceLock<VectorCache> = OnceLock::new();

/// Configuration of the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Maximum size in bytes (default: 2 GiB). Zero disables the cache.
    #[default(2 << 30)]
    pub bytes_max: u64,
    /// Eviction policy (default: least recently used).
    pub eviction: Eviction,
}

/// Eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Eviction {
    /// Evicts the least recently used vector.
    #[default]
    Lru,
    /// Evicts the least frequently used of the recent vectors (TinyLFU; Einziger, Friedman and Manes 2017).
    Lfu,
}

/// Statistics of the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VectorCacheStats {
    /// Number of vectors returned from the cache.
    pub hits: u64,
    /// Number of vectors read from files.
    pub misses: u64,
    /// Current size, in bytes.
    pub bytes: u64,
}

/// File number and row.
type VectorKey = (u64, u32);

/// The cache of full vectors; see the module.
#[derive(Debug, Default)]
pub struct VectorCache {
    entries: Option<Cache<VectorKey, Arc<[f32]>>>,
    files: AtomicU64,
    on_disk: AtomicU64,
    memory_limit: AtomicU64,
    is_enabled: AtomicBool,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl VectorCache {
    /// Creates an empty cache.
    pub fn new(options: Options) -> VectorCache {
        let policy = match options.eviction {
            Eviction::Lru => EvictionPolicy::lru(),
            Eviction::Lfu => EvictionPolicy::tiny_lfu(),
        };
        let builder =
            Cache::builder().max_capacity(options.bytes_max).weigher(weight).eviction_policy(policy);
        VectorCache { entries: (options.bytes_max > 0).then(|| builder.build()), ..VectorCache::default() }
    }

    /// Returns the cache of this process. The first call creates it with `options`.
    pub fn shared(options: impl FnOnce() -> Options) -> &'static VectorCache {
        SHARED.get_or_init(|| VectorCache::new(options()))
    }

    /// Returns the cache of this process; `None` if it was not created.
    pub fn existing() -> Option<&'static VectorCache> {
        SHARED.get()
    }

    /// Registers a file of this many bytes, with vectors that stay on disk.
    pub fn register_file(&'static self, bytes: u64) -> VectorFile {
        self.on_disk.fetch_add(bytes, Ordering::Relaxed);
        let number = self.files.fetch_add(1, Ordering::Relaxed);
        VectorFile { cache: self, number, bytes, short_scans: AtomicU64::new(0) }
    }

    /// Enables the cache if the registered files exceed half of `limit`, the process's memory limit in bytes
    /// (zero: unknown). Otherwise clears and disables it.
    pub fn set_memory_limit(&self, limit: u64) {
        self.memory_limit.store(limit, Ordering::Relaxed);
        let is_needed =
            self.entries.is_some() && limit > 0 && self.on_disk.load(Ordering::Relaxed) > limit / 2;
        if self.is_enabled.swap(is_needed, Ordering::Relaxed) && !is_needed {
            self.clear();
        }
    }

    /// Removes all vectors.
    pub fn clear(&self) {
        if let Some(entries) = &self.entries {
            entries.invalidate_all();
        }
    }

    /// Returns the statistics since the start of the process.
    pub fn stats(&self) -> VectorCacheStats {
        let hits = self.hits.load(Ordering::Relaxed);
        let misses = self.misses.load(Ordering::Relaxed);
        VectorCacheStats { hits, misses, bytes: self.entries.as_ref().map_or(0, Cache::weighted_size) }
    }
}

fn weight(_: &VectorKey, vector: &Arc<[f32]>) -> u32 {
    u32::try_from(size_of_val::<[f32]>(vector) + ENTRY_OVERHEAD_BYTES).unwrap_or(u32::MAX)
}

/// The open files of a column with vectors that stay on disk.
#[derive(Debug)]
pub struct VectorFile {
    cache: &'static VectorCache,
    number: u64,
    bytes: u64,
    short_scans: AtomicU64,
}

impl VectorFile {
    /// Whether all registered files together are small enough to read this one through its maps.
    pub fn may_be_resident(&self) -> bool {
        let limit = self.cache.memory_limit.load(Ordering::Relaxed);
        let bytes_max = if self.short_scans.load(Ordering::Relaxed) > self.bytes / BYTES_PER_SCAN {
            limit / SCANNED_LIMIT_DIVISOR
        } else {
            RESIDENT_BYTES_MAX.min(limit / RESIDENT_LIMIT_DIVISOR)
        };
        self.cache.on_disk.load(Ordering::Relaxed) <= bytes_max
    }

    /// Counts a short scan: see the module.
    pub fn record_short_scan(&self) {
        self.short_scans.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a read that has waited for the disk.
    pub fn record_miss(&self) {
        let cancel = |scans: u64| Some(scans.saturating_sub(SCANS_PER_MISS));
        let _ = self.short_scans.try_update(Ordering::Relaxed, Ordering::Relaxed, cancel);
    }

    /// Returns the vectors in the order of `rows`. Calls `read` once with all rows that are not cached, and
    /// caches its result.
    pub fn vectors(&self, rows: &[u32], read: impl FnOnce(&[u32]) -> Vec<Arc<[f32]>>) -> Vec<Arc<[f32]>> {
        let is_enabled = self.cache.is_enabled.load(Ordering::Relaxed);
        let Some(entries) = self.cache.entries.as_ref().filter(|_| is_enabled) else { return read(rows) };
        let cached: Vec<Option<Arc<[f32]>>> =
            rows.iter().map(|row| entries.get(&(self.number, *row))).collect();
        let missing: Vec<u32> =
            rows.iter().zip(&cached).filter(|(_, vector)| vector.is_none()).map(|(row, _)| *row).collect();
        let loaded = read(&missing);
        for (row, vector) in missing.iter().zip(&loaded) {
            entries.insert((self.number, *row), Arc::clone(vector));
        }
        self.cache.misses.fetch_add(missing.len() as u64, Ordering::Relaxed);
        self.cache.hits.fetch_add((rows.len() - missing.len()) as u64, Ordering::Relaxed);
        let mut loaded = loaded.into_iter();
        cached.into_iter().filter_map(|vector| vector.or_else(|| loaded.next())).collect()
    }
}

impl Drop for VectorFile {
    fn drop(&mut self) {
        self.cache.on_disk.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(bytes_max: u64, eviction: Eviction) -> &'static VectorCache {
        Box::leak(Box::new(VectorCache::new(Options { bytes_max, eviction })))
    }

    const DIMS: usize = 16;

    fn data(rows: usize) -> Vec<f32> {
        (0..rows * DIMS).map(|value| value as f32).collect()
    }

    fn read(data: &[f32], rows: &[u32]) -> Vec<Arc<[f32]>> {
        rows.iter().map(|row| data[*row as usize * DIMS..][..DIMS].into()).collect()
    }

    #[test]
    fn cache_returns_read_vectors_within_size_limit() {
        for eviction in [Eviction::Lru, Eviction::Lfu] {
            let cache = cache(100 * (DIMS * 4 + ENTRY_OVERHEAD_BYTES) as u64, eviction);
            let data = data(1_000);
            let other = vec![7.0; 1_000 * DIMS];
            let file = cache.register_file(64_000);
            file.vectors(&[1], |rows| read(&data, rows));
            assert_eq!(cache.stats(), VectorCacheStats::default(), "the memory limit is unknown");
            cache.set_memory_limit(100_000);
            for round in 0..5_u32 {
                let rows: Vec<u32> = (0..1_000).map(|n| (n * 7 + round) % 1_000).collect();
                assert_eq!(file.vectors(&rows, |rows| read(&data, rows)), read(&data, &rows));
            }
            let stats = cache.stats();
            assert_eq!(stats.hits + stats.misses, 5_000);
            assert!(stats.misses >= 4_000, "{stats:?}");
            // Another file has different vectors at the same rows.
            let second = cache.register_file(64_000);
            let vectors = second.vectors(&[3], |rows| read(&other, rows));
            assert_eq!(vectors[0][..], [7.0; DIMS]);
            cache.entries.as_ref().unwrap().run_pending_tasks();
            assert!(cache.stats().bytes <= 100 * (DIMS * 4 + ENTRY_OVERHEAD_BYTES) as u64);
        }
    }

    #[test]
    fn files_may_be_resident_only_while_all_of_them_are_small() {
        let cache = cache(0, Eviction::Lru);
        let file = cache.register_file(1_000);
        assert!(!file.may_be_resident(), "the memory limit is unknown");
        cache.set_memory_limit(16_000);
        assert!(file.may_be_resident());
        assert!(!cache.register_file(1).may_be_resident());
        cache.set_memory_limit(u64::MAX);
        assert!(!cache.register_file(RESIDENT_BYTES_MAX).may_be_resident());
    }

    #[test]
    fn short_scans_make_a_cached_file_resident_if_the_memory_suffices() {
        let cache = cache(0, Eviction::Lru);
        let [file, other] = [100 * BYTES_PER_SCAN; 2].map(|bytes| cache.register_file(bytes));
        cache.set_memory_limit(800 * BYTES_PER_SCAN);
        for _ in 0..1_000 {
            (0..SCANS_PER_MISS).for_each(|_| file.record_short_scan());
            assert!(!file.may_be_resident(), "the file is not cached");
            file.record_miss();
        }
        (0..=100).for_each(|_| file.record_short_scan());
        assert!(file.may_be_resident() && !other.may_be_resident());
        let _further = cache.register_file(1);
        assert!(!file.may_be_resident());
    }

    #[test]
    fn hot_vectors_are_cached_until_cleared() {
        let cache = cache(1 << 20, Eviction::Lru);
        let data = data(10);
        let file = cache.register_file(1_000);
        cache.set_memory_limit(1_000);
        (0..10).for_each(|_| drop(file.vectors(&[1, 2, 3], |rows| read(&data, rows))));
        assert_eq!((cache.stats().hits, cache.stats().misses), (27, 3));
        cache.clear();
        assert_eq!(file.vectors(&[1], |rows| read(&data, rows)), read(&data, &[1]));
        assert_eq!(cache.stats().misses, 4);
        // Closed files do not count.
        drop(file);
        cache.set_memory_limit(1_000);
        cache.register_file(10).vectors(&[1], |rows| read(&data, rows));
        assert_eq!(cache.stats().misses, 4);
        assert!(VectorCache::new(Options { bytes_max: 0, eviction: Eviction::Lru }).entries.is_none());
    }
}
