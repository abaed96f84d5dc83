//! The write path: applies one command at a time, in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::history::is_hidden;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_model::schema::VectorSlot;
use serde::{Deserialize, Serialize};

use super::in_place::InPlace;
use super::{DurableMachine, Fault, FrozenState, Options, RowLocation, State, Store};
use crate::field_changes::FieldChanges;
use crate::growing::{GrowingSegment, fits};
use crate::past::VectorDrop;
use crate::patches::{Patch, RowState};
use crate::row::StoredRow;
use crate::sealed::Source;
use crate::shape::remove_dropped;
use crate::{OwnershipDiff, RowDifference, digest};

/// Maximum number of frozen states that wait for the background. When it is reached, the growing segment
/// keeps growing, and [`Store::needs_seal`] makes the caller slow the writers down.
pub(super) const FROZEN_MAX: usize = 3;
/// Maximum size of the inline rows of a manifest, in bytes. Each later manifest copies them.
pub(super) const INLINE_BYTES_MAX: usize = 256 << 10;

/// Number of records that a write changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCount {
    /// Records written, changed or deleted.
    pub affected: u64,
    /// Records among them whose key did not exist before.
    pub inserted: u64,
}

impl From<u64> for WriteCount {
    /// Creates the count of a write that inserted nothing.
    fn from(affected: u64) -> WriteCount {
        WriteCount { affected, inserted: 0 }
    }
}

impl std::ops::AddAssign for WriteCount {
    fn add_assign(&mut self, more: WriteCount) {
        self.affected = self.affected.saturating_add(more.affected);
        self.inserted = self.inserted.saturating_add(more.inserted);
    }
}

pub(super) struct LiveRow {
    location: RowLocation,
    write_index: LogIndex,
    version: u64,
    /// The row's contribution to the rolling digest.
    mark: u128,
}

impl Store {
    /// Stores the rows of the command at `index`. If a key occurs more than once, the last row wins and
    /// counts. Readers see the rows after [`Store::publish`].
    ///
    /// # Errors
    /// [`Fault::Damaged`] if a row does not fit the collection or a sealed segment cannot be read; then
    /// nothing is stored.
    pub fn upsert(&self, index: LogIndex, rows: Vec<StoredRow>) -> Result<WriteCount, Fault> {
        self.upsert_with(index, rows, None)
    }

    /// Like [`Store::upsert`]. With `in_place`, patches the stored rows where it can, and the new ones may
    /// contain [kept](crate::row::StoredVector::kept) vectors.
    ///
    /// # Errors
    /// Same as [`Store::upsert`].
    pub fn upsert_with(
        &self,
        index: LogIndex,
        rows: Vec<StoredRow>,
        in_place: Option<&InPlace>,
    ) -> Result<WriteCount, Fault> {
        let mut rows = last_per_key(rows);
        let affected = rows.len() as u64;
        let mut state = self.state.lock();
        // All lookups precede the first change, so that a fault leaves the state as it was.
        let mut replaced = state.find_all(&rows)?;
        let mut changes = Vec::new();
        let locations = replaced.iter().map(|live| live.as_ref().map(|live| live.location));
        if let Some(comparison) = in_place.and_then(|in_place| in_place.prepare(&state, &rows, locations)) {
            // The stored rows may be on disk. Meanwhile the background can move them to other segments.
            drop(state);
            changes = comparison.take_changes(index, &mut rows)?;
            state = self.state.lock();
            replaced = state.find_all(&rows)?;
        }
        if let Some(position) = rows.iter().position(|row| !fits(row, &state.shapes)) {
            let reason =
                format!("row {position} of the command at log index {index} does not fit the collection");
            return Err(Fault::damaged(&self.dir, index, reason));
        }
        let patched = changes.iter().filter_map(|change| state.find(&change.key).transpose());
        let patched: Vec<LiveRow> = patched.collect::<Result<_, _>>()?;
        assert_eq!(patched.len(), changes.len(), "only the writer deletes rows");
        for (live, change) in patched.into_iter().zip(&changes) {
            state.patch(live, &change.key, change.to_patch());
        }
        let inserted = replaced.iter().filter(|live| live.is_none()).count() as u64;
        replaced.into_iter().flatten().for_each(|row| state.mark(row, index));
        debug_assert!(
            rows.iter().all(|row| state.growing.live_row(&row.key).is_none()),
            "the command at log index {index} would add a second live row for a key"
        );
        rows.iter().for_each(|row| state.digest.add(digest::row_mark(&row.key, index)));
        let shapes = Arc::clone(&state.shapes);
        state.growing.append(index, &rows, &shapes);
        state.last_change = index;
        state.last_applied = state.last_applied.max(index);
        Ok(WriteCount { affected, inserted })
    }

    /// Patches the record with this key by the command at `index`. Returns false and does nothing unless it
    /// is still the row from which the difference was computed.
    ///
    /// # Errors
    /// If a sealed segment is damaged or cannot be read.
    pub fn apply_difference(
        &self,
        index: LogIndex,
        key: &[u8],
        version: u64,
        difference: &RowDifference,
    ) -> Result<bool, Fault> {
        let mut state = self.state.lock();
        let Some(live) = state.find(key)?.filter(|live| live.write_index == difference.write_index) else {
            return Ok(false);
        };
        let [before, after] = difference.changes.each_ref().map(|changes| FieldChanges(changes));
        let expires_at_ms = state.expires_at_ms(&live.location);
        let before =
            RowState { write_index: live.write_index, version: live.version, expires_at_ms, fields: before };
        let after =
            RowState { write_index: index, version, expires_at_ms: difference.expires_at_ms, fields: after };
        state.patch(live, key, Patch { row: 0, after, before: Some(before) });
        Ok(true)
    }

    /// Adds and drops vectors, as part of the command at `index`. Ignores changes that the store contains.
    pub fn declare_vectors(&self, index: LogIndex, slots: &[VectorSlot]) {
        let mut state = self.state.lock();
        if let Some(shapes) = crate::shape::extended(&state.shapes, slots) {
            assert!(shapes.len() >= state.shapes.len(), "a dropped vector keeps its ordinal");
            for (ordinal, shape) in shapes.iter().enumerate() {
                let was_present = state.shapes.get(ordinal).is_some_and(|former| !former.is_dropped);
                if shape.is_dropped && was_present && state.keeps_history() {
                    state.drops.push(VectorDrop {
                        ordinal,
                        index,
                        time_ms: flotilla_env::clock::unix_millis(),
                    });
                } else if shape.is_dropped && was_present {
                    state.history_start = state.history_start.max(index);
                }
            }
            state.shapes = shapes;
        }
    }

    /// Returns the vectors after all commands so far, by ordinal.
    pub fn vector_slots(&self) -> Vec<VectorSlot> {
        let shapes = Arc::clone(&self.state.lock().shapes);
        let slots = shapes.iter().map(|shape| VectorSlot {
            column: shape.name.clone(),
            spec: shape.spec,
            is_dropped: shape.is_dropped,
        });
        slots.collect()
    }

    /// Returns the number of live records after all commands so far, published or not.
    pub fn live(&self) -> u64 {
        let state = self.state.lock();
        let in_memory: u64 = state.in_memory().map(|rows| u64::from(rows.live())).sum();
        in_memory + state.sealed.iter().map(|sealed| u64::from(sealed.live())).sum::<u64>()
    }

    /// Returns the version of the record with this key after all commands so far, published or not; `None` if
    /// it does not exist.
    ///
    /// # Errors
    /// If a sealed segment is damaged or cannot be read.
    pub fn version_of(&self, key: &[u8]) -> Result<Option<u64>, Fault> {
        Ok(self.state.lock().find(key)?.map(|live| live.version))
    }

    /// Returns the record with this key after all commands so far, without its version; `None` if it does not
    /// exist.
    ///
    /// # Errors
    /// If a sealed segment is damaged or cannot be read.
    pub fn row_of(&self, key: &[u8]) -> Result<Option<StoredRow>, Fault> {
        let state = self.state.lock();
        let Some(live) = state.find(key)? else { return Ok(None) };
        let shapes = Arc::clone(&state.shapes);
        let (source, row) = state.source_of(live.location);
        let segment = source.latest(&shapes);
        drop(state);
        let mut row = segment.stored(row)?;
        remove_dropped(&shapes, &mut row);
        Ok(Some(row))
    }

    /// Returns when the record with this key expires, after all commands so far; `None` if it never expires
    /// or does not exist.
    ///
    /// # Errors
    /// If a sealed segment is damaged or cannot be read.
    pub fn expiry_of(&self, key: &[u8]) -> Result<Option<u64>, Fault> {
        let state = self.state.lock();
        Ok(state.find(key)?.and_then(|live| state.expires_at_ms(&live.location)))
    }

    /// Returns a lower bound for the expiry times of the live rows; `None` if none expires.
    pub fn next_expiry(&self) -> Option<u64> {
        let state = self.state.lock();
        // Named moments and deleted collections are states of the past, which never change.
        if is_hidden(&state.spec.name) {
            return None;
        }
        state.next_expiry()
    }

    /// Returns the sorted keys of records that expire at or before `until` and are writable here: at most
    /// `keys_max` keys and about `bytes_max` bytes, but at least one key if a record is due.
    ///
    /// # Errors
    /// If a sealed segment is damaged or cannot be read.
    pub fn expired_keys(&self, until: u64, keys_max: usize, bytes_max: usize) -> Result<Vec<Vec<u8>>, Fault> {
        let mut due = Vec::new();
        let mut bytes = 0;
        let state = self.state.lock();
        let presence = Arc::clone(&state.presence);
        let in_memory = state.in_memory().flat_map(|rows| rows.expired_keys(until));
        for key in in_memory.filter(|key| !presence.write_closed.contains(key)) {
            if due.len() >= keys_max || bytes >= bytes_max {
                break;
            }
            bytes += key.len();
            due.push(key.to_vec());
        }
        // The keys of sealed segments may be on disk, and the writer must not wait for them.
        let sealed = state.sealed.clone();
        drop(state);
        'sealed: for segment in sealed {
            for row in segment.expired_rows(until) {
                if due.len() >= keys_max || bytes >= bytes_max {
                    break 'sealed;
                }
                let key = segment.key_bytes(row)?;
                if !presence.write_closed.contains(key) {
                    bytes += key.len();
                    due.push(key.to_vec());
                }
            }
        }
        assert!(due.len() <= keys_max, "the expired keys must fit into one command");
        due.sort_unstable();
        Ok(due)
    }

    /// Deletes the records with these keys by the command at `index`. Returns the number of records deleted.
    ///
    /// # Errors
    /// If a sealed segment is damaged or cannot be read; then nothing is deleted.
    pub fn delete(&self, index: LogIndex, keys: &[Key]) -> Result<u64, Fault> {
        let mut state = self.state.lock();
        let mut keys: Vec<Vec<u8>> = keys.iter().map(Key::to_bytes).collect();
        keys.sort_unstable();
        keys.dedup();
        let deleted = keys.iter().filter_map(|key| state.find(key).transpose());
        let deleted: Vec<LiveRow> = deleted.collect::<Result<_, _>>()?;
        let found = deleted.len() as u64;
        #[cfg(test)]
        if self.skips_delete.swap(false, std::sync::atomic::Ordering::SeqCst) {
            return Ok(found);
        }
        deleted.into_iter().for_each(|row| state.mark(row, index));
        state.last_applied = state.last_applied.max(index);
        Ok(found)
    }

    /// Sets the ownership differences that all states published from now on contain.
    pub fn set_presence(&self, presence: OwnershipDiff) {
        self.state.lock().presence = Arc::new(presence);
    }

    /// Publishes the state at `index`, the last command applied: new views contain everything up to it.
    pub fn publish(&self, index: LogIndex) {
        let mut state = self.state.lock();
        state.last_applied = state.last_applied.max(index);
        self.publish_locked(&state);
    }

    pub(super) fn publish_locked(&self, state: &State) {
        debug_assert!(state.last_applied >= self.published.load().at, "the published log index decreases");
        assert!(state.last_applied >= state.durable, "the manifest is never ahead of the last command");
        self.published.store(Arc::new(state.published(state.last_applied)));
    }

    /// Whether the growing segment is large enough to be frozen and sealed. If it stays true after
    /// [`Store::freeze`], the background is behind: slow the writers down.
    pub fn needs_seal(&self) -> bool {
        self.state.lock().needs_seal(&self.options)
    }

    /// Whether the growing segment is 4 times as large as a leader lets it become. Its replica must then not
    /// wait for the leader's command to freeze it.
    pub fn is_seal_overdue(&self) -> bool {
        let Options { seal_rows, seal_bytes, fan_in, .. } = self.options;
        let state = self.state.lock();
        let rows_max = seal_rows.saturating_mul(fan_in).max(state.unqueried_seal_rows(&self.options));
        state.has_reached(
            rows_max.saturating_mul(4),
            &Options { seal_bytes: seal_bytes.saturating_mul(4), ..self.options },
        )
    }

    /// Freezes the state after `applied`, the last command. The background makes it durable, together with
    /// `machine`, the state machine's state at that index. Returns immediately and publishes `applied`. Also
    /// works without new rows, so that deletions and the state machine's state reach the manifest and the log
    /// can be purged.
    ///
    /// Returns false and does nothing if this state is already frozen or durable, if a later command was
    /// applied, or if the queue of frozen states is full. While seals lack disk space, the queue has no
    /// limit: only a later state contains the deletions that free space.
    pub fn freeze(&self, applied: LogIndex, machine: Vec<u8>) -> bool {
        let state = self.state.lock();
        let is_inline = state.conditions.is_closing
            && !state.is_worth_sealing(&self.options)
            && state.drops.is_empty()
            && if state.keeps_history() { state.growing.bytes() } else { state.growing.live_bytes() }
                <= INLINE_BYTES_MAX;
        let has_room = !state.is_full() || state.is_seal_blocked;
        drop(state);
        has_room && self.freeze_state(applied, machine, is_inline)
    }

    /// Like [`Store::freeze`], for a log index at which all replicas end their growing segment. Ignores the
    /// limit of the queue: the rows would need the same memory in the growing segment.
    pub fn freeze_with_others(&self, applied: LogIndex, machine: Vec<u8>) -> bool {
        self.freeze_state(applied, machine, false)
    }

    fn freeze_state(&self, applied: LogIndex, machine: Vec<u8>, is_inline: bool) -> bool {
        let mut state = self.state.lock();
        let last = state.frozen.back().map_or(state.durable, |frozen| frozen.state.applied);
        if applied <= last || applied < state.last_applied {
            return false;
        }
        if state.is_seal_blocked {
            // The new state includes those without rows. Writers stall while the queue is too long, so it
            // stays short.
            state.frozen.retain(|frozen| frozen.rows.rows() > 0);
        }
        state.last_applied = applied;
        state.has_staged_changes = false;
        state.new_patches = 0;
        state.new_patch_bytes = 0;
        // Inline rows have no origins.
        let is_inline = is_inline && state.growing.patches().is_empty();
        let start = if state.keeps_history() { state.history_start } else { LogIndex::MAX };
        let inline_rows = is_inline.then(|| state.growing.inline_rows(start, &state.shapes).ok()).flatten();
        let mut number = state.take_number();
        let mut rows = GrowingSegment::default();
        if inline_rows.is_none() {
            std::mem::swap(&mut rows, &mut state.growing);
            std::mem::swap(&mut number, &mut state.growing_number);
        }
        assert!(!state.has_sealed(number), "a frozen state has an unused number");
        let (inline_rows, inline_marks) = inline_rows.unwrap_or_default();
        let next = DurableMachine {
            applied,
            machine: Arc::new(machine),
            shapes: Arc::clone(&state.shapes),
            inline_rows: Arc::new(inline_rows),
            inline_marks: inline_marks.into(),
        };
        state.frozen.push_back(FrozenState { state: next, number, rows });
        self.publish_locked(&state);
        true
    }
}

/// Keeps the last row of each key, in the original order.
fn last_per_key(rows: Vec<StoredRow>) -> Vec<StoredRow> {
    let mut keys: Vec<&[u8]> = rows.iter().map(|row| row.key.as_slice()).collect();
    keys.sort_unstable();
    keys.dedup();
    if keys.len() == rows.len() {
        return rows;
    }
    let mut last = BTreeMap::new();
    for (position, row) in rows.iter().enumerate() {
        last.insert(row.key.clone(), position);
    }
    let kept = rows.into_iter().enumerate().filter(|(position, row)| last.get(&row.key) == Some(position));
    kept.map(|(_, row)| row).collect()
}

impl State {
    /// Returns the live row of a key. A committed segment can contain it, although a growing one has a
    /// deleted row of that key.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<LiveRow>, Fault> {
        let frozen = self.frozen.iter().enumerate().map(|(position, frozen)| (Some(position), &frozen.rows));
        for (position, rows) in frozen.chain([(None, &self.growing)]).rev() {
            if let Some((chunk, local)) = rows.live_row(key) {
                let row = chunk.base() + local;
                let patched = rows.patches().state(row).map(|state| (state.write_index, state.version));
                let (write_index, version) =
                    patched.unwrap_or((chunk.write_index(local), chunk.version(local)));
                let location = position.map_or(RowLocation::Growing(row), |at| RowLocation::Frozen(at, row));
                return Ok(Some(LiveRow {
                    location,
                    write_index,
                    version,
                    mark: digest::row_mark(key, write_index),
                }));
            }
        }
        for (position, sealed) in self.sealed.iter().enumerate().rev() {
            if let Some(row) = sealed.live_row(key)? {
                let (write_index, version) = sealed.last_write_of(row);
                let location = RowLocation::Sealed(position, row);
                return Ok(Some(LiveRow {
                    location,
                    write_index,
                    version,
                    mark: digest::row_mark(key, write_index),
                }));
            }
        }
        Ok(None)
    }

    fn find_all(&self, rows: &[StoredRow]) -> Result<Vec<Option<LiveRow>>, Fault> {
        rows.iter().map(|row| self.find(&row.key)).collect()
    }

    pub(super) fn source_of(&self, location: RowLocation) -> (Source, u32) {
        match location {
            RowLocation::Growing(row) => (Source::Frozen(self.growing.chunks()), row),
            RowLocation::Frozen(position, row) => (Source::Frozen(self.frozen[position].rows.chunks()), row),
            RowLocation::Sealed(position, row) => (Source::Sealed(self.sealed[position].clone()), row),
        }
    }

    fn patch(&mut self, live: LiveRow, key: &[u8], patch: Patch<'_>) {
        self.digest.remove(live.mark);
        self.digest.add(digest::row_mark(key, patch.after.write_index));
        self.last_change = patch.after.write_index;
        self.new_patches += 1;
        self.new_patch_bytes += match live.location {
            RowLocation::Growing(row) => self.growing.patch(&Patch { row, ..patch }),
            RowLocation::Frozen(position, row) => self.frozen[position].rows.patch(&Patch { row, ..patch }),
            RowLocation::Sealed(position, row) => {
                self.sealed[position].patches().log.push(&Patch { row, ..patch })
            }
        };
    }

    fn expires_at_ms(&self, location: &RowLocation) -> Option<u64> {
        match *location {
            RowLocation::Growing(row) => self.growing.expires_at_ms(row),
            RowLocation::Frozen(position, row) => self.frozen.get(position)?.rows.expires_at_ms(row),
            RowLocation::Sealed(position, row) => self.sealed.get(position)?.expires_at_ms(row),
        }
    }

    pub(super) fn mark(&mut self, row: LiveRow, index: LogIndex) {
        debug_assert_ne!(index, 0, "no command has log index 0, which is the mark of a live row");
        self.digest.remove(row.mark);
        self.last_change = index;
        match row.location {
            RowLocation::Growing(row) => self.growing.mark(row, index),
            RowLocation::Frozen(position, row) => self.frozen[position].rows.mark(row, index),
            RowLocation::Sealed(position, row) => {
                let was_live = self.sealed[position].mark(row, index);
                assert!(was_live, "a row leaves the rolling digest only once");
            }
        }
    }
}
