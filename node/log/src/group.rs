//! The in-memory state of one group's log: the positions of its entries, its marks, and a cache of the newest
//! bodies.
//!
//! An appended entry is visible immediately. It is *pending* until the writer has made it durable and set its
//! position. A pending entry has a *ticket* that is unique in the lane. If the entry was truncated and
//! replaced in the meantime, the ticket differs, so the new entry does not receive the position of the old
//! one. `cached` contains the bodies of the newest entries without gaps up to the last one, including all
//! pending ones.

use std::collections::VecDeque;

use bytes::Bytes;

use super::record::HEADER_BYTES;
use super::{GroupState, LogEntry};

/// Position of an entry in a segment, or the ticket of a pending entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntrySlot {
    segment: u32,
    a: u32,
    b: u32,
}

const PENDING: u32 = u32::MAX;
const MISSING_ENTRY: u32 = u32::MAX - 1;

/// Largest gap between entry indexes that replay accepts. A segment cannot contain more entries.
const INDEX_GAP_MAX: u64 = 1 << 25;

/// Segment numbers are below this value.
pub const SEGMENT_NUMBER_MAX: u32 = u32::MAX - 2;

/// Position of a record on disk: segment, offset of the record, length of its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPosition {
    pub segment: u32,
    pub offset: u32,
    pub body_len: u32,
}

impl EntrySlot {
    /// An entry that must exist, but that replay has not read (again) yet.
    pub const MISSING: EntrySlot = EntrySlot { segment: MISSING_ENTRY, a: 0, b: 0 };

    fn pending(ticket: u64) -> EntrySlot {
        EntrySlot { segment: PENDING, a: ticket as u32, b: (ticket >> 32) as u32 }
    }

    pub fn at(position: RecordPosition) -> EntrySlot {
        EntrySlot { segment: position.segment, a: position.offset, b: position.body_len }
    }

    fn position(self) -> Option<RecordPosition> {
        let EntrySlot { segment, a: offset, b: body_len } = self;
        (segment < MISSING_ENTRY).then_some(RecordPosition { segment, offset, body_len })
    }
}

#[derive(Clone, Debug)]
struct CachedBody {
    ticket: u64,
    body: Bytes,
}

/// Returns the memory that the cache counts for a body, in bytes.
pub fn cached_bytes(body: &Bytes) -> usize {
    body.len() + size_of::<CachedBody>() + 16
}

/// The location to read an entry from.
pub enum EntrySource {
    Memory(Bytes),
    Disk(RecordPosition),
}

#[derive(Debug, Default)]
pub struct Group {
    /// Generation of the group. The log rejects handles of earlier generations.
    pub generation: u64,
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    base: u64,
    slots: VecDeque<EntrySlot>,
    cached: VecDeque<CachedBody>,
    /// Set if the replayed records of this group are inconsistent.
    pub inconsistency: Option<String>,
}

impl Group {
    /// See [`GroupState`].
    pub fn state(&self) -> GroupState {
        let first_index = if self.slots.is_empty() { self.expected().unwrap_or(0) } else { self.base };
        GroupState { first_index, last_index: self.last(), purged: self.purged.clone() }
    }

    pub fn last(&self) -> Option<u64> {
        (!self.slots.is_empty()).then(|| self.base + self.slots.len() as u64 - 1)
    }

    pub fn purged_index(&self) -> Option<u64> {
        self.purged.as_ref().map(|(index, _)| *index)
    }

    /// Returns the index that the next entry must have; `None` if any index is valid.
    pub fn expected(&self) -> Option<u64> {
        self.last().or(self.purged_index()).map(|index| index.saturating_add(1))
    }

    /// Adds the next entry as pending with `ticket`. The caller has checked the index with
    /// [`Group::expected`].
    pub fn append(&mut self, entry: &LogEntry, ticket: u64) {
        debug_assert!(self.expected().is_none_or(|index| index == entry.index), "the caller rejects gaps");
        if self.slots.is_empty() {
            self.base = entry.index;
        }
        assert!(self.cached.back().is_none_or(|last| last.ticket < ticket), "tickets must increase");
        self.slots.push_back(EntrySlot::pending(ticket));
        self.cached.push_back(CachedBody { ticket, body: entry.body.clone() });
    }

    /// Sets the position of a pending entry, unless it was replaced or removed.
    pub fn set_position(&mut self, index: u64, ticket: u64, position: RecordPosition) {
        if let Some(slot) = self.slot_mut(index).filter(|slot| **slot == EntrySlot::pending(ticket)) {
            *slot = EntrySlot::at(position);
        }
    }

    /// Sets the new position of an entry that was copied to another segment.
    pub fn change_position(&mut self, index: u64, from_segment: u32, to: RecordPosition) {
        // After a crash during an earlier copy, a segment can contain the entry twice. So the offsets may
        // differ.
        if let Some(slot) = self.slot_mut(index).filter(|slot| slot.segment == from_segment) {
            *slot = EntrySlot::at(to);
        }
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut EntrySlot> {
        let i = usize::try_from(index.checked_sub(self.base)?).ok()?;
        self.slots.get_mut(i)
    }

    /// Whether the entry and all entries before it are on disk or purged.
    pub fn is_durable(&self, index: u64) -> bool {
        let is_purged = self.purged_index().is_some_and(|purged| index <= purged);
        let i = index.checked_sub(self.base).and_then(|i| usize::try_from(i).ok());
        is_purged || i.and_then(|i| self.slots.get(i)).is_some_and(|slot| slot.position().is_some())
    }

    /// Returns the location of an entry; `None` if the log does not contain it.
    pub fn source(&self, index: u64) -> Option<EntrySource> {
        let i = usize::try_from(index.checked_sub(self.base)?).ok()?;
        let slot = self.slots.get(i)?;
        let from_end = self.slots.len() - i;
        if from_end <= self.cached.len() {
            return Some(EntrySource::Memory(self.cached[self.cached.len() - from_end].body.clone()));
        }
        slot.position().map(EntrySource::Disk)
    }

    /// Removes the entries after `keep` (all entries if `None`). Returns the freed cache memory in bytes.
    pub fn truncate(&mut self, keep: Option<u64>) -> usize {
        let kept = match keep {
            Some(index) if index >= self.base => (index - self.base).saturating_add(1),
            _ => 0,
        };
        let dropped = self.slots.len().saturating_sub(usize::try_from(kept).unwrap_or(usize::MAX));
        self.slots.truncate(self.slots.len() - dropped);
        let remaining = self.cached.len().saturating_sub(dropped);
        self.cached.drain(remaining..).map(|cached| cached_bytes(&cached.body)).sum()
    }

    /// Removes the entries up to `index` and stores `id` with the purge. Returns the freed cache memory in
    /// bytes.
    pub fn purge(&mut self, index: u64, id: Bytes) -> usize {
        self.purged = Some((index, id));
        if self.slots.is_empty() || index < self.base {
            return 0;
        }
        let dropped = usize::try_from((index - self.base).saturating_add(1)).unwrap_or(usize::MAX);
        let dropped = dropped.min(self.slots.len());
        self.slots.drain(..dropped);
        self.base += dropped as u64;
        let remaining = self.cached.len().min(self.slots.len());
        let evicted = self.cached.len() - remaining;
        self.cached.drain(..evicted).map(|cached| cached_bytes(&cached.body)).sum()
    }

    /// Returns the size of the written entries on disk, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        let positions = self.slots.iter().filter_map(|slot| slot.position());
        positions.map(|position| HEADER_BYTES as u64 + u64::from(position.body_len)).sum()
    }

    /// Returns the size of the newest marks on disk, in bytes.
    pub fn mark_bytes(&self) -> u64 {
        let marks = self.vote.iter().chain(&self.committed).chain(self.purged.iter().map(|(_, id)| id));
        marks.map(|mark| (HEADER_BYTES + mark.len()) as u64).sum()
    }

    /// Frees unused capacity, and the cache unless an entry is pending. Returns the freed cache memory.
    pub fn release_memory(&mut self) -> usize {
        self.slots.shrink_to_fit();
        if self.last().is_some_and(|last| !self.is_durable(last)) {
            return 0;
        }
        std::mem::take(&mut self.cached).iter().map(|cached| cached_bytes(&cached.body)).sum()
    }

    /// Returns the cache memory of all bodies of this group, in bytes.
    pub fn cached_bytes_total(&self) -> usize {
        self.cached.iter().map(|cached| cached_bytes(&cached.body)).sum()
    }

    /// Whether the body with this ticket is cached.
    pub fn has_cached(&self, ticket: u64) -> bool {
        self.cached.front().is_some_and(|first| first.ticket <= ticket)
            && self.cached.back().is_some_and(|last| ticket <= last.ticket)
    }

    /// Removes the oldest cached body if it has this ticket, and returns the freed bytes. Returns `Err` if
    /// its entry is pending, because pending bodies must stay cached.
    pub fn evict(&mut self, ticket: u64) -> Result<usize, ()> {
        let Some(first) = self.cached.front().filter(|first| first.ticket == ticket) else { return Ok(0) };
        assert!(self.cached.len() <= self.slots.len(), "every cached body must belong to an entry");
        let slot = self.slots[self.slots.len() - self.cached.len()];
        if slot.segment == PENDING {
            return Err(());
        }
        let freed = cached_bytes(&first.body);
        self.cached.pop_front();
        Ok(freed)
    }

    /// Replays the next entry. `slot` is [`EntrySlot::MISSING`] if its body is damaged.
    pub fn replay_entry(&mut self, index: u64, slot: EntrySlot) {
        assert!(self.cached.is_empty(), "replay must precede the first append");
        match (self.last(), self.purged_index()) {
            (_, Some(purged)) if index <= purged => {}
            (Some(last), _) if index <= last => self
                .set_inconsistent(format!("entry {index} follows entry {last}, but indexes must increase")),
            // Entries in between may have been copied to a later segment. `check_complete` reports them if
            // they never appear.
            (Some(last), _) => match self.fill_gap(index) {
                true => self.slots.push_back(slot),
                false => self.set_inconsistent(format!(
                    "entry {index} follows entry {last}: the gap exceeds {INDEX_GAP_MAX} entries"
                )),
            },
            // The first entry need not follow the purge: entries in between may have been in segments that
            // were deleted after a later purge, which replay has not read yet.
            (None, _) => {
                self.base = index;
                self.slots.push_back(slot);
            }
        }
    }

    /// Fills the indexes before `index` with missing entries. Returns false if the gap is too large.
    fn fill_gap(&mut self, index: u64) -> bool {
        let end = self.base + self.slots.len() as u64;
        if index < end || index - end > INDEX_GAP_MAX {
            return false;
        }
        self.slots.extend(std::iter::repeat_n(EntrySlot::MISSING, (index - end) as usize));
        true
    }

    /// Replays an entry that was copied from an older segment. Its neighbours may follow later or may be
    /// purged.
    pub fn replay_moved(&mut self, index: u64, slot: EntrySlot) {
        if self.purged_index().is_some_and(|purged| index <= purged) {
            return;
        }
        if self.slots.is_empty() {
            self.base = index;
        }
        if index < self.base {
            if self.base - index > INDEX_GAP_MAX {
                return self.set_inconsistent(format!(
                    "entry {index} was copied to a later segment, but the log begins at {}",
                    self.base
                ));
            }
            while self.base > index {
                self.slots.push_front(EntrySlot::MISSING);
                self.base -= 1;
            }
        }
        match index - self.base {
            i if i < self.slots.len() as u64 => self.slots[i as usize] = slot,
            _ if self.fill_gap(index) => self.slots.push_back(slot),
            _ => self.set_inconsistent(format!(
                "entry {index} was copied to a later segment, but the log ends at {:?}",
                self.last()
            )),
        }
    }

    fn set_inconsistent(&mut self, reason: String) {
        self.inconsistency.get_or_insert(reason);
    }

    /// Checks after the replay that no entry is missing.
    pub fn check_complete(&mut self) {
        if let Some(i) = self.slots.iter().position(|slot| *slot == EntrySlot::MISSING) {
            self.set_inconsistent(format!("entry {} is missing", self.base + i as u64));
        }
        if let (Some(purged), false) = (self.purged_index(), self.slots.is_empty())
            && self.base != purged.saturating_add(1)
        {
            self.set_inconsistent(format!(
                "entries between the purge up to {purged} and {} are missing",
                self.base
            ));
        }
    }
}
