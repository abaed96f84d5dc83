//! Merges the responses of many partitions into one. Pure functions.
//!
//! Hits are sorted by distance, then by key. NaN distances are last, and both zeros are equal. Records of a
//! page are sorted by position. A page ends where the fetched records of a partition end and the partition
//! has more, because the next record may be one of those.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use flotilla_meter as meter;
use flotilla_model::charged_sort;
use flotilla_model::group::GroupKey;
use flotilla_model::record::Key;
use flotilla_proto::v1;

/// A hit of one partition, without its payload.
#[derive(Clone, Debug, PartialEq)]
pub struct CandidateHit {
    /// The record's key.
    pub key: Key,
    /// The distance; smaller is nearer.
    pub distance: f32,
    /// The record's version in the searched view, or 0 if unknown.
    pub version: u64,
    /// Index of the merged list that contained the hit.
    pub source: usize,
}

impl CandidateHit {
    /// The sort order of hits.
    pub fn order(&self, other: &CandidateHit) -> Ordering {
        let by_distance = match (self.distance.is_nan(), other.distance.is_nan()) {
            (false, false) => self.distance.partial_cmp(&other.distance).unwrap_or(Ordering::Equal),
            (is_nan, other_is_nan) => is_nan.cmp(&other_is_nan),
        };
        by_distance.then_with(|| self.key.cmp(&other.key))
    }
}

/// The first hit of a list, as an entry of the heap with the nearest hit on top.
struct HeapEntry {
    hit: CandidateHit,
    list: usize,
}

impl PartialEq for HeapEntry {
    fn eq(&self, other: &HeapEntry) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for HeapEntry {}

impl PartialOrd for HeapEntry {
    fn partial_cmp(&self, other: &HeapEntry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for HeapEntry {
    fn cmp(&self, other: &HeapEntry) -> Ordering {
        other.hit.order(&self.hit).then_with(|| other.list.cmp(&self.list))
    }
}

/// Returns the hits `offset` to `offset + limit` of the merged lists. Sorts lists that are not sorted yet.
pub fn hits(lists: Vec<Vec<CandidateHit>>, offset: usize, limit: usize) -> Vec<CandidateHit> {
    let lists = match <[_; 1]>::try_from(lists) {
        Ok([list]) => return sorted(list).skip(offset).take(limit).collect(),
        Err(lists) => lists,
    };
    let mut rests: Vec<std::vec::IntoIter<CandidateHit>> = lists.into_iter().map(sorted).collect();
    let mut heads: BinaryHeap<HeapEntry> = rests
        .iter_mut()
        .enumerate()
        .filter_map(|(list, rest)| Some(HeapEntry { hit: rest.next()?, list }))
        .collect();
    let found: usize = rests.iter().map(|rest| rest.len() + 1).sum();
    let mut merged = Vec::with_capacity(limit.min(found.saturating_sub(offset)));
    meter::charge(50 * merged.capacity());
    let mut skip = offset;
    while merged.len() < limit {
        let Some(mut head) = heads.peek_mut() else { break };
        let hit = match rests[head.list].next() {
            Some(next) => std::mem::replace(&mut head.hit, next),
            None => std::collections::binary_heap::PeekMut::pop(head).hit,
        };
        if skip > 0 {
            skip -= 1;
        } else {
            merged.push(hit);
        }
    }
    merged
}

/// A group of hits with a common field value.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// Identifies the group.
    pub key: GroupKey,
    /// The common value, as stored in the best hit.
    pub value: v1::Value,
    /// The hits of the group, best first; at least one.
    pub hits: Vec<CandidateHit>,
}

impl Group {
    /// The sort order of groups: by best hit, then by key.
    fn order(&self, other: &Group) -> Ordering {
        let by_best = match (self.hits.first(), other.hits.first()) {
            (Some(best), Some(other)) => best.order(other),
            (best, other) => best.is_none().cmp(&other.is_none()),
        };
        by_best.then_with(|| self.key.cmp(&other.key))
    }
}

/// Returns the first `limit` groups of the merged lists, each with its first `size` hits.
pub fn groups(lists: Vec<Vec<Group>>, limit: usize, size: usize) -> Vec<Group> {
    let mut merged: BTreeMap<GroupKey, Vec<Group>> = BTreeMap::new();
    for group in lists.into_iter().flatten().filter(|group| !group.hits.is_empty()) {
        meter::charge(200);
        merged.entry(group.key.clone()).or_default().push(group);
    }
    let groups = merged.into_iter().filter_map(|(key, mut parts)| {
        parts.sort_by(Group::order);
        let value = parts.first()?.value.clone();
        Some(Group { key, value, hits: hits(parts.into_iter().map(|part| part.hits).collect(), 0, size) })
    });
    let mut groups: Vec<Group> = groups.collect();
    charged_sort::stable(&mut groups, Group::order);
    groups.truncate(limit);
    groups
}

fn sorted(mut list: Vec<CandidateHit>) -> std::vec::IntoIter<CandidateHit> {
    meter::charge(20 * list.len());
    if !list.is_sorted_by(|a, b| a.order(b) != Ordering::Greater) {
        list.sort_by(CandidateHit::order);
    }
    list.into_iter()
}

/// The fetched records of one partition, in order, from some position on.
#[derive(Clone, Debug)]
pub struct FetchedRecords<P, T> {
    /// The fetched records, sorted by position.
    pub records: VecDeque<(P, T)>,
    /// Whether the partition has more records after these.
    pub more: bool,
}

impl<P, T> Default for FetchedRecords<P, T> {
    /// A run without fetched records.
    fn default() -> FetchedRecords<P, T> {
        FetchedRecords { records: VecDeque::new(), more: true }
    }
}

/// The remaining capacity of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageCapacity {
    /// Number of records that still fit.
    pub records: usize,
    /// Number of bytes. A page contains at least one record, of any size.
    pub bytes: usize,
}

impl PageCapacity {
    /// Returns true if no more records or no more bytes fit.
    pub fn is_full(self) -> bool {
        self.records == 0 || self.bytes == 0
    }
}

/// Why [`page`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageStatus {
    /// The page has reached its maximum number of records or bytes.
    Full,
    /// A run is empty, and its partition has more records: fetch them.
    NeedsMore,
    /// All records were returned.
    Complete,
}

/// Moves records in order from the runs to `page`, until one of the reasons in [`PageStatus`] applies.
pub fn page<P: Ord, T>(
    runs: &mut [FetchedRecords<P, T>],
    page: &mut Vec<(P, T)>,
    capacity: &mut PageCapacity,
    bytes_of: impl Fn(&T) -> usize,
) -> PageStatus {
    // A single run is already sorted.
    if let [run] = runs {
        page.reserve(run.records.len().min(capacity.records));
        while !capacity.is_full() && take_first(run, page, capacity, &bytes_of) {}
    }
    loop {
        meter::charge(10 * runs.len());
        if runs.iter().any(|run| run.records.is_empty() && run.more) {
            return if capacity.is_full() { PageStatus::Full } else { PageStatus::NeedsMore };
        }
        let fronts = runs.iter().enumerate().filter_map(|(n, run)| Some((n, &run.records.front()?.0)));
        let Some((nearest, _)) = fronts.min_by(|a, b| a.1.cmp(b.1)) else { return PageStatus::Complete };
        if capacity.is_full() {
            return PageStatus::Full;
        }
        take_first(&mut runs[nearest], page, capacity, &bytes_of);
    }
}

/// Moves the first record of `run` to `page`. Returns false if the run is empty.
fn take_first<P, T>(
    run: &mut FetchedRecords<P, T>,
    page: &mut Vec<(P, T)>,
    capacity: &mut PageCapacity,
    bytes_of: impl Fn(&T) -> usize,
) -> bool {
    let Some((position, record)) = run.records.pop_front() else { return false };
    capacity.records -= 1;
    capacity.bytes = capacity.bytes.saturating_sub(bytes_of(&record));
    page.push((position, record));
    true
}

#[cfg(test)]
mod tests;
