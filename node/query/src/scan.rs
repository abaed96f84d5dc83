//! Pages of records in the order of keys, over all segments.
//!
//! A page for a prefix starts at the first key with this prefix and ends after the last one, so its cost
//! depends only on its size. Without a filter, or if most records pass it, the records are read in the order
//! of keys. If indexes return a short list of matching rows, these rows are looked up and sorted instead.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::record::Key;
use flotilla_storage::{Fault, FilterMatches, PrefetchPart, SegmentView};

/// Number of rows whose payload is decoded to check the filter, before the filter is evaluated for the whole
/// segment. The evaluation is too expensive if most records pass, and cheaper if few do.
const DECODED_MAX: usize = 512;

/// How many rows ahead of the current one the data is prefetched.
pub const ROWS_AHEAD: usize = 8;

/// Matching rows are looked up and sorted if they are at most 1/`MATCHING_RATIO_MIN` of all rows.
const MATCHING_RATIO_MIN: usize = 8;
/// Number of collected rows from which those beyond the page are dropped.
const SELECTED_ROWS_MIN: usize = 16_384;

/// The range of keys for a page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Only greater keys; `None` starts at the smallest.
    pub after: Option<Key>,
    /// Only keys that are written with this prefix; `None` for all keys.
    pub prefix: Option<String>,
    /// Only smaller keys; `None` ends at the greatest.
    pub before: Option<Key>,
}

impl KeyRange {
    /// Creates the range of all keys greater than `key`.
    pub fn after(key: Option<Key>) -> KeyRange {
        KeyRange { after: key, ..KeyRange::default() }
    }

    fn ends_before(&self, key: &Key) -> bool {
        self.before.as_ref().is_some_and(|before| before <= key)
    }

    fn has_prefix(&self, key: Option<&Key>) -> bool {
        self.prefix.as_ref().is_none_or(|prefix| key.is_some_and(|key| key.has_prefix(prefix)))
    }

    /// Returns where keys with the prefix can continue after `key`, which lacks it. They are adjacent only
    /// among texts and among numbers of the same length: 42, then 420 to 429, then 4,200 to 4,299.
    fn next_start(&self, key: Option<&Key>) -> Option<Key> {
        let prefix = self.prefix.as_deref()?;
        let number = Some(Key::from(prefix)).filter(|key| matches!(key, Key::Number(_)));
        let numbers = std::iter::successors(number, |key| match key {
            Key::Number(number) => number.checked_mul(10).filter(|longer| longer > number).map(Key::Number),
            Key::Text(_) => None,
        });
        numbers.chain([Key::Text(prefix.to_owned())]).find(|start| Some(start) > key)
    }
}

/// A row of a page: its key, the index of its segment in the view, and its row number.
pub type PageRow = (Key, usize, u32);

/// Returns the first `limit` live rows of the range that pass the filter, in the order of keys, and whether
/// there are more.
pub fn scan(
    segments: &[&dyn SegmentView],
    filter: Option<&CompiledFilter>,
    range: &KeyRange,
    limit: usize,
) -> Result<(Vec<PageRow>, bool), Fault> {
    let mut page_filter =
        PageFilter { segments, filter, decoded: 0, passing: segments.iter().map(|_| None).collect() };
    // A page for a prefix reads few rows, so it is not worth evaluating the filter for whole segments.
    if let Some(filter) = filter
        && range.prefix.is_none()
        && segments.iter().all(|segment| segment.evaluates_cheaply(filter))
    {
        let matching_max =
            segments.iter().map(|segment| segment.rows() as usize).sum::<usize>() / MATCHING_RATIO_MIN;
        let passing = segments.iter().map(|segment| MatchingRows::of(*segment, filter, matching_max));
        let passing = passing.collect::<Result<Vec<MatchingRows>, Fault>>()?;
        if passing.iter().map(MatchingRows::count).sum::<usize>() <= matching_max {
            return scan_matching(segments, passing, range, limit);
        }
        page_filter.passing = passing.into_iter().map(Some).collect();
    }
    let mut page = Vec::new();
    let mut key = range.after.clone();
    while page.len() <= limit {
        if !range.has_prefix(key.as_ref()) {
            key = range.next_start(key.as_ref());
            let Some(start) = key.as_ref().filter(|start| !range.ends_before(start)) else { break };
            for (number, segment) in segments.iter().enumerate() {
                if let Some(row) = segment.find(start)?
                    && page_filter.passes(number, start, row)?
                {
                    page.push((start.clone(), number, row));
                }
            }
        }
        key = add_adjacent(segments, &mut page_filter, range, key.as_ref(), limit, &mut page)?;
        if key.is_none() {
            break;
        }
    }
    let more = page.len() > limit;
    page.truncate(limit);
    Ok((page, more))
}

/// Adds the rows after `after` until a key lacks the prefix of the range, and returns this key. Returns
/// `None` after the last key, and if the page has more than `limit` rows.
fn add_adjacent(
    segments: &[&dyn SegmentView],
    page_filter: &mut PageFilter<'_>,
    range: &KeyRange,
    after: Option<&Key>,
    limit: usize,
    page: &mut Vec<PageRow>,
) -> Result<Option<Key>, Fault> {
    let mut cursors: Vec<_> = segments.iter().map(|segment| segment.by_key(after)).collect();
    let mut heads = BinaryHeap::with_capacity(cursors.len());
    for (number, cursor) in cursors.iter_mut().enumerate() {
        if let Some(head) = cursor.next() {
            let (key, row) = head?;
            heads.push(Reverse((key, number, row)));
        }
    }
    while let Some(mut first) = heads.peek_mut() {
        meter::charge(50);
        // The next key of the same segment often stays first, and then the heap needs no change.
        let number = first.0.1;
        let Reverse((key, _, row)) = match cursors[number].next().transpose()? {
            Some((key, row)) => std::mem::replace(&mut *first, Reverse((key, number, row))),
            None => PeekMut::pop(first),
        };
        if range.ends_before(&key) {
            break;
        }
        if !range.has_prefix(Some(&key)) {
            return Ok(Some(key));
        }
        if page_filter.passes(number, &key, row)? {
            page.push((key, number, row));
            if page.len() > limit {
                return Ok(None);
            }
        }
    }
    Ok(None)
}

/// The matching rows of a segment.
enum MatchingRows {
    /// A short list in ascending order.
    Listed(Vec<u32>),
    Set(FilterMatches),
}

impl MatchingRows {
    /// Returns the matching rows of `segment`: as a list, if an index contains one with at most `rows_max`
    /// rows.
    fn of(
        segment: &dyn SegmentView,
        filter: &CompiledFilter,
        rows_max: usize,
    ) -> Result<MatchingRows, Fault> {
        match segment.few_matching(filter, rows_max)? {
            Some(rows) => Ok(MatchingRows::Listed(rows)),
            None => segment.matching(filter).map(MatchingRows::Set),
        }
    }

    fn count(&self) -> usize {
        match self {
            MatchingRows::Listed(rows) => rows.len(),
            MatchingRows::Set(rows) => rows.count(),
        }
    }

    fn contains(&self, row: u32) -> bool {
        match self {
            MatchingRows::Listed(rows) => rows.binary_search(&row).is_ok(),
            MatchingRows::Set(rows) => rows.contains(row),
        }
    }

    fn into_rows(self) -> Vec<u32> {
        match self {
            MatchingRows::Listed(rows) => rows,
            MatchingRows::Set(rows) => rows.iter().collect(),
        }
    }
}

/// Like [`scan`], for a known set of matching rows: looks up their keys and sorts them.
fn scan_matching(
    segments: &[&dyn SegmentView],
    passing: Vec<MatchingRows>,
    range: &KeyRange,
    limit: usize,
) -> Result<(Vec<PageRow>, bool), Fault> {
    let found_max = limit.saturating_mul(2).max(SELECTED_ROWS_MIN);
    let mut found = Vec::with_capacity(passing.iter().map(MatchingRows::count).sum::<usize>().min(found_max));
    for (number, (segment, rows)) in segments.iter().zip(passing).enumerate() {
        let rows = rows.into_rows();
        for (index, row) in rows.iter().copied().enumerate() {
            if let Some(ahead) = rows.get(index + 2 * ROWS_AHEAD) {
                segment.prefetch(*ahead, PrefetchPart::KeyOffset);
            }
            if let Some(ahead) = rows.get(index + ROWS_AHEAD) {
                segment.prefetch(*ahead, PrefetchPart::Key);
            }
            let key = segment.key(row)?;
            if range.after.as_ref().is_none_or(|after| key > *after) && !range.ends_before(&key) {
                found.push((key, number, row));
            }
            if found.len() >= found_max {
                found.select_nth_unstable_by(limit, |(a, ..), (b, ..)| a.cmp(b));
                found.truncate(limit + 1);
            }
        }
    }
    let more = found.len() > limit;
    if more {
        found.select_nth_unstable_by(limit, |(a, ..), (b, ..)| a.cmp(b));
        found.truncate(limit);
    }
    Ok((sorted_by_key(found), more))
}

/// Sorts the rows by key. The keys must be unique.
fn sorted_by_key(mut rows: Vec<PageRow>) -> Vec<PageRow> {
    // Sort numeric keys as plain integers: they are compared without branches, and fewer bytes are moved.
    let numbers = rows.iter().zip(0..).map(|(row, index)| match row.0 {
        Key::Number(number) => Some((number, index)),
        Key::Text(_) => None,
    });
    match numbers.collect::<Option<Vec<(u64, u32)>>>() {
        Some(mut numbers) => {
            numbers.sort_unstable();
            let sorted = numbers.into_iter().map(|(number, index)| {
                let (_, segment, row) = rows[index as usize];
                (Key::Number(number), segment, row)
            });
            sorted.collect()
        }
        None => {
            rows.sort_unstable_by(|(a, ..), (b, ..)| a.cmp(b));
            rows
        }
    }
}

/// Checks which rows pass the filter.
struct PageFilter<'a> {
    segments: &'a [&'a dyn SegmentView],
    filter: Option<&'a CompiledFilter>,
    decoded: usize,
    passing: Vec<Option<MatchingRows>>,
}

impl PageFilter<'_> {
    fn passes(&mut self, segment: usize, key: &Key, row: u32) -> Result<bool, Fault> {
        let Some(filter) = self.filter else { return Ok(true) };
        if let Some(passing) = &self.passing[segment] {
            return Ok(passing.contains(row));
        }
        if self.decoded < DECODED_MAX && !filter.uses_vectors() {
            self.decoded += 1;
            return Ok(filter.matches(key, &self.segments[segment].payload(row)?));
        }
        let passing = self.segments[segment].matching(filter).map(MatchingRows::Set)?;
        Ok(self.passing[segment].insert(passing).contains(row))
    }
}
