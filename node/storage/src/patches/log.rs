//! The patches of a segment that are not folded yet, in memory.
//!
//! The collections are persistent: a copy is cheap, and does not see later patches. So each view has its own
//! copy, and reads it without a lock.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Value;
use imbl::{OrdMap, OrdSet, Vector};
use parking_lot::Mutex;

use super::runs::RunCache;
use super::{Patch, RowState, encode};
use crate::field_changes::{FieldChanges, vector_name, vector_ordinal};
use crate::payload_reader::{ValueHead, read_head};
use crate::{FilterMatches, SegmentView, TextField, WordLayer};

/// The memory of a patch besides its encoded forms, and that of each of its fields, in bytes.
const PATCH_BYTES: usize = 160;
const FIELD_BYTES: usize = 48;

/// The patched value of a top-level field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cell {
    Bool(bool),
    Int(i64),
    Float(f64),
    /// Any other value, or none. The state of the row has it.
    Other,
}

impl Cell {
    fn of(mut stored: &[u8]) -> Cell {
        match read_head(&mut stored) {
            Ok(ValueHead::Bool(flag)) => Cell::Bool(flag),
            Ok(ValueHead::Int(integer)) => Cell::Int(integer),
            Ok(ValueHead::Float(float)) => Cell::Float(float),
            _ => Cell::Other,
        }
    }

    pub fn value(self) -> Option<Value> {
        match self {
            Cell::Bool(flag) => Some(Value::Bool(flag)),
            Cell::Int(integer) => Some(Value::Int(integer)),
            Cell::Float(float) => Some(Value::Float(float)),
            Cell::Other => None,
        }
    }
}

/// The rows in which patches have changed one top-level field, or one vector.
#[derive(Clone, Debug, Default)]
pub(super) struct PatchedField {
    pub cells: OrdMap<u32, Cell>,
    /// The number of changes. It identifies the values among the copies of a log.
    pub changes: u64,
    list: Arc<OnceLock<Vec<(u32, Cell)>>>,
}

impl PatchedField {
    /// Returns the cells as an array, which is faster to scan. The first call after a change creates it.
    pub fn list(&self) -> &[(u32, Cell)] {
        meter::charge(10 * self.cells.len());
        self.list.get_or_init(|| self.cells.iter().map(|(row, cell)| (*row, *cell)).collect())
    }

    /// Sets the cell of a row to a stored value, or removes it.
    fn set(&mut self, row: u32, value: Option<&[u8]>) {
        match value {
            Some(value) => self.cells.insert(row, Cell::of(value)),
            None => self.cells.remove(&row),
        };
        // Earlier copies of the log keep their array.
        if Arc::strong_count(&self.list) > 1 || self.list.get().is_some() {
            self.list = Arc::default();
        }
    }
}

#[derive(Clone, Debug)]
struct Entry {
    write_index: LogIndex,
    patch: Arc<[u8]>,
    /// The state of the row in the log before the patch, but only with the fields that the patch changes.
    previous: Option<Arc<[u8]>>,
}

/// The result of a filter for the patched rows.
#[derive(Debug)]
pub(super) struct PatchedMatches {
    /// The log index of the view.
    pub at: LogIndex,
    /// The rows in which a field of the filter is patched.
    pub patched: Bitset,
    /// Those of them that pass, and perhaps some deleted ones.
    pub passing: Bitset,
    /// The result for all live rows.
    pub combined: OnceLock<FilterMatches>,
}

/// The results of reads, which all copies of a log share.
#[derive(Default)]
pub(super) struct ReadCache {
    /// The most recently used is last.
    pub filters: Mutex<Vec<(Arc<CompiledFilter>, Arc<PatchedMatches>)>>,
    /// By the field, and the first row and the length of a part of its index.
    pub words: RunCache<(TextField, u32, u32), WordLayer>,
    /// By ordinal.
    pub vectors: RunCache<u16, Arc<dyn SegmentView>>,
    /// Whether a search, a filter or an aggregation has read patched values.
    pub is_queried: AtomicBool,
}

impl std::fmt::Debug for ReadCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadCache").finish_non_exhaustive()
    }
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct PatchLog {
    /// By ascending write index.
    entries: Vector<Entry>,
    /// The encoded state of each patched row, relative to the files of the segment.
    states: OrdMap<u32, Arc<[u8]>>,
    pub(super) fields: OrdMap<Arc<[u8]>, PatchedField>,
    /// The expiry time and the row of each of those states that has one.
    expiring: OrdSet<(u64, u32)>,
    bytes: usize,
    overwritten_bytes: usize,
    /// The size of the new values of all patches minus that of the former ones, in bytes.
    growth: i64,
    pub(super) cache: Arc<ReadCache>,
}

fn decode_state(bytes: &[u8]) -> Option<RowState<'_>> {
    postcard::from_bytes(bytes).ok()
}

impl PatchLog {
    /// Number of patches.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether no row differs from the files of the segment.
    pub fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// Approximate memory size, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The part of [`PatchLog::bytes`] with values that later patches have replaced.
    pub fn overwritten_bytes(&self) -> usize {
        self.overwritten_bytes
    }

    /// Returns the size of some records after the patches, given their size before them, in bytes.
    pub fn grown(&self, bytes: u64) -> u64 {
        bytes.saturating_add_signed(self.growth)
    }

    /// Whether the patches slow queries down.
    pub fn is_queried(&self) -> bool {
        self.cache.is_queried.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Iterates over the names of the changed top-level fields.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.keys().map_while(|name| std::str::from_utf8(name).ok())
    }

    /// Iterates over the ordinals of the changed vectors.
    pub fn vectors(&self) -> impl Iterator<Item = u16> {
        self.fields.keys().filter_map(|name| vector_ordinal(name))
    }

    /// Iterates over the rows in which a top-level field has changed, ascending.
    pub fn rows_of_field(&self, name: &[u8]) -> impl Iterator<Item = u32> + use<'_> {
        self.fields.get(name).into_iter().flat_map(|field| field.cells.keys().copied())
    }

    /// The same for a vector.
    pub fn rows_of_vector(&self, ordinal: u16) -> impl Iterator<Item = u32> {
        self.rows_of_field(&vector_name(ordinal))
    }

    /// Returns the state of a patched row.
    pub fn state(&self, row: u32) -> Option<RowState<'_>> {
        decode_state(self.states.get(&row)?)
    }

    /// Iterates over the patched rows, ascending.
    pub fn states(&self) -> impl Iterator<Item = (u32, RowState<'_>)> {
        self.states.iter().filter_map(|(row, state)| Some((*row, decode_state(state)?)))
    }

    /// Iterates over the expiry times of the patched rows, each with its row, the earliest first.
    pub fn expiring(&self) -> impl Iterator<Item = (u64, u32)> {
        self.expiring.iter().copied()
    }

    /// Returns the number of patches up to a write index.
    pub fn count_until(&self, at: LogIndex) -> usize {
        if self.entries.back().is_none_or(|last| last.write_index <= at) {
            return self.len();
        }
        let order = |entry: &Entry| entry.write_index.cmp(&at).then(std::cmp::Ordering::Less);
        self.entries.binary_search_by(order).unwrap_or_else(|position| position)
    }

    /// Iterates over the patches at these positions.
    pub fn patches(&self, positions: std::ops::Range<usize>) -> impl DoubleEndedIterator<Item = Patch<'_>> {
        positions.filter_map(|position| postcard::from_bytes(&self.entries.get(position)?.patch).ok())
    }

    /// Iterates over the patches after a write index.
    pub fn patches_after(&self, at: LogIndex) -> impl DoubleEndedIterator<Item = Patch<'_>> {
        self.patches(self.count_until(at)..self.len())
    }

    /// Appends a patch, and returns its memory size in bytes.
    pub fn push(&mut self, patch: &Patch<'_>) -> usize {
        let write_index = patch.after.write_index;
        debug_assert!(self.count_until(write_index) == self.len(), "a log has the order of the writes");
        let previous: Option<Arc<[u8]>> = self.state(patch.row).map(|state| {
            let replaced = state.fields.select(patch.after.fields, true);
            encode(&RowState { fields: FieldChanges(&replaced), ..state }).into()
        });
        let previous_bytes = previous.as_ref().map_or(0, |previous| previous.len());
        // The patch that has set these values and the present one contain them too.
        self.overwritten_bytes += 3 * previous_bytes;
        let encoded: Arc<[u8]> = encode(patch).into();
        let bytes = PATCH_BYTES + encoded.len() + previous_bytes + self.change(patch.row, patch.after);
        self.entries.push_back(Entry { write_index, patch: encoded, previous });
        self.bytes += bytes;
        self.growth +=
            patch.before.map_or(0, |before| patch.after.fields.0.len() as i64 - before.fields.0.len() as i64);
        bytes
    }

    /// Changes the state of a row. Returns the additional memory.
    fn change(&mut self, row: u32, change: RowState<'_>) -> usize {
        let fields = self.state(row).unwrap_or_default().fields.followed_by(change.fields);
        let state = encode(&RowState { fields: FieldChanges(&fields), ..change });
        let mut bytes = state.len().saturating_sub(self.states.get(&row).map_or(0, |old| old.len()));
        self.replace_state(row, Some(state.into()));
        for (name, value) in change.fields.entries() {
            if !self.fields.contains_key(name) {
                self.fields.insert(name.into(), PatchedField::default());
            }
            if let Some(field) = self.fields.get_mut(name) {
                field.set(row, Some(value));
                field.changes += 1;
            }
            bytes += FIELD_BYTES;
        }
        bytes
    }

    fn replace_state(&mut self, row: u32, state: Option<Arc<[u8]>>) {
        let expiry = |state: Option<&Arc<[u8]>>| decode_state(state?)?.expires_at_ms;
        let new_time = expiry(state.as_ref());
        let replaced = match state {
            Some(state) => self.states.insert(row, state),
            None => self.states.remove(&row),
        };
        if let Some(time) = expiry(replaced.as_ref()) {
            self.expiring.remove(&(time, row));
        }
        self.expiring.extend(new_time.map(|time| (time, row)));
    }

    /// Returns the log as it was after the command at `at`.
    pub fn until(&self, at: LogIndex) -> PatchLog {
        let mut log = self.clone();
        for _ in self.count_until(at)..self.len() {
            let Some(Entry { patch, previous, .. }) = log.entries.pop_back() else { break };
            let Ok(Patch { row, after, .. }) = postcard::from_bytes(&patch) else { continue };
            let previous = previous.as_deref().and_then(decode_state);
            let fields = previous.unwrap_or_default().fields;
            for (name, _) in after.fields.entries() {
                let Some(field) = log.fields.get_mut(name) else { continue };
                field.set(row, fields.get(name));
                field.changes -= 1;
                if field.changes == 0 {
                    log.fields.remove(name);
                }
            }
            let restored = previous.zip(log.state(row)).map(|(previous, present)| {
                let fields = FieldChanges(&present.fields.select(after.fields, false)).followed_by(fields);
                encode(&RowState { fields: FieldChanges(&fields), ..previous }).into()
            });
            log.replace_state(row, restored);
        }
        log
    }

    /// Undoes patches, the newest first. The log then only serves reads of its states.
    pub fn revert<'a>(&mut self, patches: impl Iterator<Item = Patch<'a>>) {
        self.cache = Arc::default();
        for (row, before) in patches.filter_map(|patch| Some((patch.row, patch.before?))) {
            meter::charge(500 + before.fields.0.len());
            self.change(row, before);
        }
    }
}
