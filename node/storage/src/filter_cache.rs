//! The rows of a segment that pass a filter, and a cache of these sets for sealed segments.
//!
//! The rows of a sealed segment never change, so neither does the set that passes a filter. Each sealed
//! segment caches this set for the [`FILTERS_MAX`] most recently used filters; each view removes its deleted
//! rows from the set. If an evaluation finds damage, its result is not cached, so a cached set always equals
//! a newly evaluated one. When a filter is repeated, the quantized codes of its rows are also copied to
//! contiguous memory ([`PackedCodes`]), up to [`CODE_BYTES_PER_ROW`] bytes per row of the segment. If it
//! has few rows whose vectors stay on disk, such as those of one customer, the copy contains these vectors.

use std::fmt::Write as _;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use flotilla_index::{Bitset, PackedCodes, Rows};
use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, FieldCondition, Predicate, Scalar};
use parking_lot::Mutex;

use super::Fault;

/// Maximum number of cached filters per segment.
const FILTERS_MAX: usize = 32;
/// Memory for the filters themselves, in bytes per row of the segment, and its minimum and maximum.
const FILTER_BYTES_PER_ROW: usize = 64;
const FILTER_BYTES: (usize, usize) = (64 << 10, 4 << 20);
/// Memory for the packed codes of all filters, in bytes per row of the segment.
const CODE_BYTES_PER_ROW: usize = 64;
/// Packed codes consist of whole, aligned blocks.
const PADDING_ROWS: usize = 40;
/// Number of uses from which a filter's codes are packed.
const USES_TO_PACK: u64 = 2;
/// Maximum size of the copied vectors of one filter. A scan of more costs as much as the read calls of a
/// re-ranking.
const COPIED_BYTES_MAX: usize = 1 << 20;
/// The memory of a copied vector besides its values.
const COPY_OVERHEAD_BYTES: usize = 40;

/// Rows with their vectors.
pub(super) type CopiedVectors = Vec<(u32, Arc<[f32]>)>;

/// The live rows of a segment that pass a filter.
#[derive(Clone, Debug)]
pub struct FilterMatches {
    rows: Arc<Bitset>,
    cached: Option<Arc<CachedFilter>>,
    /// The rows that patches have added to the cached ones, if any.
    added: Option<Arc<CachedFilter>>,
}

impl From<Bitset> for FilterMatches {
    fn from(rows: Bitset) -> FilterMatches {
        FilterMatches { rows: Arc::new(rows), cached: None, added: None }
    }
}

impl Deref for FilterMatches {
    type Target = Bitset;

    fn deref(&self) -> &Bitset {
        &self.rows
    }
}

impl FilterMatches {
    /// Returns the rows of a cached set that are not in `deleted`.
    pub(super) fn live(cached: Arc<CachedFilter>, deleted: Option<&Bitset>) -> FilterMatches {
        let rows = match deleted {
            None => Arc::clone(&cached.rows),
            Some(deleted) => {
                let mut rows = (*cached.rows).clone();
                rows.and_not(deleted);
                Arc::new(rows)
            }
        };
        FilterMatches { rows, cached: Some(cached), added: None }
    }

    /// Returns only the rows that are also in `visible`.
    pub fn within(self, visible: &Bitset) -> FilterMatches {
        let mut rows = (*self.rows).clone();
        rows.and(visible);
        FilterMatches { rows: Arc::new(rows), ..self }
    }

    /// Returns the result of the same filter after patches.
    pub(super) fn with_rows(self, rows: Bitset) -> FilterMatches {
        let added = self.cached.as_ref().and_then(|cached| {
            let mut added = rows.clone();
            added.and_not(&cached.rows);
            (added.count() > 0).then(|| CachedFilter::new(added, 0, cached.packed.len(), &cached.budget))
        });
        FilterMatches { rows: Arc::new(rows), cached: self.cached, added }
    }

    /// Returns the rows that patches have added, if any. They have their own packed codes.
    pub(super) fn added_rows(&self) -> Option<FilterMatches> {
        let added = self.added.clone()?;
        added.uses.fetch_add(1, Ordering::Relaxed);
        Some(FilterMatches::live(added, None).within(self))
    }

    /// Whether the filter was used before. Its codes are then packed, if there is enough memory.
    pub fn is_repeated(&self) -> bool {
        self.cached.as_ref().is_some_and(|cached| cached.uses.load(Ordering::Relaxed) >= USES_TO_PACK)
    }

    /// Whether the codes of a vector are packed, or will be. Without this test, each search would pack codes
    /// that then do not fit.
    pub(super) fn can_pack(&self, ordinal: usize, row_bytes: usize) -> bool {
        self.cached.as_ref().filter(|_| self.is_repeated()).is_some_and(|cached| {
            cached.packed.get(ordinal).is_some_and(|slot| slot.get().is_some())
                || (cached.rows.count() + PADDING_ROWS) * row_bytes <= cached.budget.0.load(Ordering::Relaxed)
        })
    }

    /// Returns the packed codes of one vector, for at least these rows without the added ones. Returns `None`
    /// if the filter is not repeated or the codes do not fit. `pack` packs the codes of a set of rows.
    pub(super) fn packed(
        &self,
        ordinal: usize,
        pack: impl FnOnce(&Bitset) -> Option<PackedCodes>,
    ) -> Option<&PackedCodes> {
        let cached = self.cached.as_ref().filter(|_| self.is_repeated())?;
        let slot = cached.packed.get(ordinal)?;
        if let Some(packed) = slot.get() {
            return Some(&packed.value);
        }
        let packed = pack(&cached.rows)?;
        let packed = Budgeted::of(packed.bytes(), packed, &cached.budget)?;
        Some(&slot.get_or_init(|| packed).value)
    }

    /// Returns the vectors of at least these rows. Returns `None` unless the filter is repeated and has few
    /// rows, and each of `values` would need a read call.
    pub(super) fn copied_vectors(&self, ordinal: usize, values: Rows<'_>) -> Option<&CopiedVectors> {
        let file = values.file()?;
        let cached = self.cached.as_ref().filter(|_| self.is_repeated() && self.added.is_none())?;
        let slot = cached.copied.get(ordinal)?;
        if let Some(copied) = slot.get() {
            return Some(&copied.value);
        }
        let bytes = cached.rows.count() * (values.dims() * size_of::<f32>() + COPY_OVERHEAD_BYTES);
        // The codes of other filters need the budget too.
        if bytes > COPIED_BYTES_MAX.min(cached.budget.0.load(Ordering::Relaxed) / 2) {
            return None;
        }
        let rows: Vec<u32> = cached.rows.iter().collect();
        let vectors = file.vectors(&rows, &|row| values.row(row))?;
        meter::read(bytes);
        let copied = Budgeted::of(bytes, rows.into_iter().zip(vectors).collect(), &cached.budget)?;
        Some(&slot.get_or_init(|| copied).value)
    }
}

#[derive(Debug)]
pub(super) struct CachedFilter {
    /// All rows that pass, including deleted ones.
    rows: Arc<Bitset>,
    uses: AtomicU64,
    /// The memory of the filter.
    filter_bytes: usize,
    /// Packed codes, by ordinal of the vector.
    packed: Box<[OnceLock<Budgeted<PackedCodes>>]>,
    /// By ordinal too.
    copied: Box<[OnceLock<Budgeted<CopiedVectors>>]>,
    budget: Arc<CodeBudget>,
}

impl CachedFilter {
    fn new(rows: Bitset, filter_bytes: usize, vectors: usize, budget: &Arc<CodeBudget>) -> Arc<CachedFilter> {
        Arc::new(CachedFilter {
            rows: Arc::new(rows),
            uses: AtomicU64::new(1),
            filter_bytes,
            packed: (0..vectors).map(|_| OnceLock::new()).collect(),
            copied: (0..vectors).map(|_| OnceLock::new()).collect(),
            budget: Arc::clone(budget),
        })
    }
}

/// Remaining memory for packed codes, in bytes.
#[derive(Debug)]
struct CodeBudget(AtomicUsize);

/// Packed codes or copied vectors. Dropping them releases their memory to the budget.
#[derive(Debug)]
struct Budgeted<T> {
    value: T,
    bytes: usize,
    budget: Arc<CodeBudget>,
}

impl<T> Budgeted<T> {
    fn of(bytes: usize, value: T, budget: &Arc<CodeBudget>) -> Option<Budgeted<T>> {
        budget.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes)).ok()?;
        Some(Budgeted { value, bytes, budget: Arc::clone(budget) })
    }
}

impl<T> Drop for Budgeted<T> {
    fn drop(&mut self) {
        self.budget.0.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

/// The cached filter results of a sealed segment.
#[derive(Debug)]
pub(super) struct FilterCache {
    rows: usize,
    /// Fingerprint, filter and result; the most recently used is last.
    entries: Mutex<Vec<(u64, CompiledFilter, Arc<CachedFilter>)>>,
    vectors: usize,
    budget: Arc<CodeBudget>,
}

impl FilterCache {
    /// Creates an empty cache for a segment with this number of rows and vectors.
    pub fn new(rows: u32, vectors: usize) -> FilterCache {
        let budget = Arc::new(CodeBudget(AtomicUsize::new(rows as usize * CODE_BYTES_PER_ROW)));
        FilterCache { rows: rows as usize, entries: Mutex::default(), vectors, budget }
    }

    /// Returns the cached result of a filter, or calls `evaluate` and caches its result.
    pub fn get(
        &self,
        filter: &CompiledFilter,
        evaluate: impl FnOnce() -> Result<Bitset, Fault>,
    ) -> Result<Arc<CachedFilter>, Fault> {
        let fingerprint = filter.fingerprint();
        if let Some(cached) = self.find(fingerprint, filter) {
            return Ok(cached);
        }
        // The evaluation runs without the lock, so another reader may cache the same filter meanwhile.
        let cached = CachedFilter::new(evaluate()?, cached_bytes(filter), self.vectors, &self.budget);
        // Each segment stores its own copy of the filter.
        let bytes_max = (self.rows * FILTER_BYTES_PER_ROW).clamp(FILTER_BYTES.0, FILTER_BYTES.1);
        if cached.filter_bytes <= bytes_max {
            let mut entries = self.entries.lock();
            entries
                .retain(|(other_fingerprint, other, _)| *other_fingerprint != fingerprint || other != filter);
            let mut bytes: usize = entries.iter().map(|(.., other)| other.filter_bytes).sum();
            while entries.len() >= FILTERS_MAX || bytes + cached.filter_bytes > bytes_max {
                bytes -= entries.remove(0).2.filter_bytes;
            }
            assert!(entries.len() < FILTERS_MAX, "the cache of a segment is bounded");
            entries.push((fingerprint, filter.clone(), Arc::clone(&cached)));
        }
        Ok(cached)
    }

    /// Whether the result of the filter is cached and the filter was repeated, so that its codes are already
    /// packed.
    pub fn contains(&self, filter: &CompiledFilter) -> bool {
        let fingerprint = filter.fingerprint();
        self.entries.lock().iter().any(|(other_fingerprint, other, cached)| {
            *other_fingerprint == fingerprint
                && cached.uses.load(Ordering::Relaxed) >= USES_TO_PACK
                && other == filter
        })
    }

    /// Memory used, in bytes: one bit per row and filter, and the packed codes.
    pub fn bytes(&self) -> usize {
        let packed = (self.rows * CODE_BYTES_PER_ROW).saturating_sub(self.budget.0.load(Ordering::Relaxed));
        self.entries.lock().len() * self.rows / 8 + packed
    }

    /// Removes all cached filters.
    pub fn clear(&self) {
        self.entries.lock().clear();
    }

    fn find(&self, fingerprint: u64, filter: &CompiledFilter) -> Option<Arc<CachedFilter>> {
        let mut entries = self.entries.lock();
        let index = entries
            .iter()
            .position(|(other_fingerprint, other, _)| *other_fingerprint == fingerprint && other == filter)?;
        let entry = entries.remove(index);
        let cached = Arc::clone(&entry.2);
        entries.push(entry);
        cached.uses.fetch_add(1, Ordering::Relaxed);
        Some(cached)
    }
}

/// Estimates the memory of a copy of the filter. Returns the maximum for filters with lists of keys, which
/// are long, rarely repeated, and quickly evaluated.
pub(super) fn cached_bytes(filter: &CompiledFilter) -> usize {
    let content = match filter {
        CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
            parts.iter().map(cached_bytes).fold(0, usize::saturating_add)
        }
        CompiledFilter::Not(part) => cached_bytes(part),
        CompiledFilter::Keys(_) => usize::MAX,
        CompiledFilter::Leaf(FieldCondition { field, test: Predicate::In(values), .. }) => {
            meter::charge(values.len());
            let texts =
                values.iter().map(|value| if let Scalar::Text(text) = value { text.len() } else { 0 });
            2 * field.len() + size_of_val(&values[..]) + texts.sum::<usize>()
        }
        CompiledFilter::Leaf(FieldCondition { test: Predicate::Regex(regex), .. }) => regex.memory_bytes(),
        CompiledFilter::Leaf(FieldCondition { test: Predicate::Words(set), .. }) => {
            2_000 * (1 + set.expansions.len()) + 100 * (set.start.len() + set.words.len())
        }
        // The printed form covers all kinds of conditions, which take far longer to evaluate.
        other => {
            let mut length = PrintedLength(0);
            write!(length, "{other:?}").map_or(usize::MAX, |()| 2 * length.0)
        }
    };
    content.saturating_add(size_of::<CompiledFilter>())
}

/// Counts bytes, and fails beyond the size of the largest cached filter.
struct PrintedLength(usize);

impl std::fmt::Write for PrintedLength {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        meter::charge(20 + text.len());
        self.0 += text.len();
        if self.0 > FILTER_BYTES.1 { Err(std::fmt::Error) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::Filter;
    use flotilla_model::record::Value;
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    fn filter(value: i64) -> CompiledFilter {
        CompiledFilter::new(&Filter::Equal("a".into(), Value::from(value)), &CollectionSpec::default())
            .unwrap()
    }

    fn find(cache: &FilterCache, filter: &CompiledFilter) -> Option<Arc<CachedFilter>> {
        cache.find(filter.fingerprint(), filter)
    }

    fn rows() -> Result<Bitset, Fault> {
        Ok(Bitset::with_rows(100, [3, 5, 8]))
    }

    #[test]
    fn codes_are_packed_only_if_they_will_fit() {
        let cache = FilterCache::new(1_000, 1);
        let all = || cache.get(&CompiledFilter::All(Vec::new()), || Ok(Bitset::full(1_000))).unwrap();
        assert!(!FilterMatches::live(all(), None).can_pack(0, 32), "the filter is new");
        let repeated = FilterMatches::live(all(), None);
        assert!(repeated.can_pack(0, 32) && !repeated.can_pack(0, 112));
    }

    #[test]
    fn filter_is_evaluated_once_and_deleted_rows_removed() {
        let cache = FilterCache::new(100, 1);
        let first = cache.get(&filter(1), rows).unwrap();
        assert!(!FilterMatches::live(first, None).is_repeated());
        assert!(!cache.contains(&filter(1)), "its codes are not packed yet");
        let again = cache.get(&filter(1), || panic!("the filter is cached")).unwrap();
        assert!(cache.contains(&filter(1)) && !cache.contains(&filter(2)));
        let deleted = Bitset::with_rows(100, [5, 9]);
        let live = FilterMatches::live(again, Some(&deleted));
        assert!(live.is_repeated());
        assert_eq!(live.iter().collect::<Vec<_>>(), [3, 8]);
        let visible = live.within(&Bitset::with_rows(100, [8, 9]));
        assert_eq!(visible.iter().collect::<Vec<_>>(), [8]);
    }

    #[test]
    fn large_filters_are_limited_by_their_size() {
        let cache = FilterCache::new(100, 1);
        for length in [30_000, 30_001, 30_002, 100_000] {
            let equal = Filter::Equal("a".into(), Value::Text("x".repeat(length)));
            cache.get(&CompiledFilter::new(&equal, &CollectionSpec::default()).unwrap(), rows).unwrap();
        }
        assert_eq!(cache.entries.lock().len(), 2);
    }

    #[test]
    fn cache_skips_faults_and_key_lists_and_evicts_lru() {
        let cache = FilterCache::new(100, 1);
        assert!(cache.get(&filter(1), || Err(Fault::Cancelled)).is_err());
        cache.get(&filter(1), rows).unwrap();
        cache.get(&CompiledFilter::Keys(vec![]), rows).unwrap();
        assert!(find(&cache, &CompiledFilter::Keys(vec![])).is_none());
        for value in 2..=FILTERS_MAX as i64 {
            cache.get(&filter(value), rows).unwrap();
        }
        assert!(find(&cache, &filter(1)).is_some(), "it is still cached, and now the most recently used");
        cache.get(&filter(99), rows).unwrap();
        assert!(find(&cache, &filter(1)).is_some() && find(&cache, &filter(2)).is_none());
        assert_eq!(cache.entries.lock().len(), FILTERS_MAX);
    }
}
