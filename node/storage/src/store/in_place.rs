//! Decides which writes become [patches](crate::patches).
//!
//! The decision depends only on the command and on the records, never on the segments or the schema of this
//! replica. So all replicas keep the same rows, and can copy each other's segments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_env::objects;
use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use serde::{Deserialize, Serialize};

use super::{RowLocation, State, Store};
use crate::field_changes::{FieldChanges, field_differences};
use crate::growing::fits_with_kept;
use crate::patches::{Patch, RowState};
use crate::row::StoredVector;
use crate::sealed::{SegmentPatches, Source};
use crate::shape::Shapes;
use crate::{Fault, SegmentView, StoredRow, View, with_requests};

/// A record that keeps no vector is patched if at least this many bytes of it stay. A smaller one is cheap to
/// write again.
const KEPT_BYTES_MIN: usize = 1 << 10;
/// The former and the new values of an upsert may have this multiple of its size, because both stay in
/// memory.
const CHANGED_BYTES_FACTOR: usize = 4;

/// Lets a command patch rows in place. Log entries contain it, and its rules must not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct InPlace {
    /// The column names of the vectors that the command may replace or remove. A patch contains their former
    /// values, so the command sees these in any case.
    pub replaced_vectors: BTreeSet<String>,
    /// Whether the store may read a record to compare it with a new one. False with an object store.
    pub reads_rows: bool,
    /// Whether the command sees the other vectors as [placeholders](StoredVector::kept).
    pub omits_values: bool,
    /// Records that the command changes, each with its write index, by key. The store need not read them.
    pub rows: BTreeMap<Vec<u8>, (LogIndex, StoredRow)>,
}

/// A patch, before its row is known.
pub(super) struct RowChange {
    pub key: Vec<u8>,
    /// The state before and after it. Their fields are separate.
    states: [RowState<'static>; 2],
    fields: [Vec<u8>; 2],
}

impl RowChange {
    pub fn to_patch(&self) -> Patch<'_> {
        let [before, after] =
            [0, 1].map(|n| RowState { fields: FieldChanges(&self.fields[n]), ..self.states[n] });
        Patch { row: 0, after, before: Some(before) }
    }
}

/// A segment with a stored row.
struct StoredSegment {
    source: Source,
    patches: SegmentPatches,
    view: Arc<dyn SegmentView>,
}

/// The stored rows that some new ones may patch.
pub(super) struct Comparison<'a> {
    in_place: &'a InPlace,
    shapes: Shapes,
    /// By the position of the new row.
    stored: Vec<Option<(Arc<StoredSegment>, u32)>>,
}

impl InPlace {
    /// Returns the rules for a command that replaces no vector.
    pub fn new(reads_rows: bool) -> InPlace {
        InPlace { reads_rows, omits_values: true, ..InPlace::default() }
    }

    /// Returns the ordinals of [`InPlace::replaced_vectors`].
    fn replaced_ordinals(&self, view: &View) -> impl Iterator<Item = u16> {
        let shapes = (0..).zip(&**view.shapes());
        shapes.filter(|(_, shape)| self.replaced_vectors.contains(&shape.name)).map(|(ordinal, _)| ordinal)
    }

    /// Starts to fetch the parts of these records that [`InPlace::copy`] reads, if the view is remote.
    pub fn request(&self, view: &View, keys: impl Iterator<Item = Key>) {
        if !view.is_remote() {
            return;
        }
        for (segment, row) in keys.filter_map(|key| view.locate(&key.to_bytes()).ok()?) {
            segment.request(row, true, !self.omits_values);
            if let Some(files) = segment.sealed_files() {
                self.replaced_ordinals(view).for_each(|ordinal| files.0.request_vector(ordinal.into(), row));
            }
        }
    }

    /// Returns the keys of those rows that may keep a vector or a long payload of their stored record. Reads
    /// only checksums from sealed segments, so nothing is downloaded.
    pub fn similar_keys(view: &View, rows: &[StoredRow]) -> Vec<Key> {
        let similar = rows.iter().filter(|new| {
            let is_large = !new.vectors.is_empty() || new.payload.len() >= KEPT_BYTES_MIN;
            let found = is_large.then(|| view.locate(&new.key).ok()?).flatten();
            let Some((segment, row)) = found else { return false };
            meter::charge(new.size());
            let patched = segment.patched_vectors(row, LogIndex::MAX);
            let files = segment.sealed_files();
            // Tests whether the row may have this value, or any one.
            let may_have = |ordinal: u16, value: Option<&StoredVector>| match &files {
                Some(files) if !patched.contains(&ordinal) => files.0.column(ordinal.into()).is_some_and(|column| {
                    value.map_or(column.slot(row).is_some(), |value| column.may_have_vector(row, value))
                }),
                _ => matches!(segment.stored_vector(ordinal, row), Ok(Some(old)) if value.is_none_or(|value| *value == old)),
            };
            if new.vectors.is_empty() {
                (0..).zip(&**view.shapes()).all(|(ordinal, shape)| shape.is_dropped || !may_have(ordinal, None))
            } else {
                new.vectors.iter().any(|vector| may_have(vector.ordinal, Some(vector)))
            }
        });
        similar.filter_map(|row| Key::from_bytes(&row.key)).collect()
    }

    /// Returns [`InPlace::rows`] for the first of these records, up to `bytes_max` or the first failed read.
    pub fn copy_rows(
        view: &View,
        keys: &[Key],
        bytes_max: usize,
    ) -> BTreeMap<Vec<u8>, (LogIndex, StoredRow)> {
        let found = keys.iter().filter_map(|key| view.locate(&key.to_bytes()).ok()?);
        let mut bytes = 0;
        let rows = with_requests(found, true).map_while(|(segment, row)| {
            let copy = view.copy(segment, row).ok()?;
            meter::charge(copy.size());
            bytes += copy.size() + copy.key.len();
            (bytes <= bytes_max).then(|| (copy.key.clone(), (segment.write_index(row), copy)))
        });
        rows.collect()
    }

    /// Returns a [copy](View::copy) of a row as the command sees it.
    pub fn copy(&self, view: &View, segment: &dyn SegmentView, row: u32) -> Result<StoredRow, Fault> {
        let carried = if self.rows.is_empty() { None } else { self.rows.get(&segment.key(row)?.to_bytes()) };
        match carried {
            Some((write_index, copy)) if *write_index == segment.write_index(row) => Ok(copy.clone()),
            _ if self.omits_values => {
                let mut copy = view.copy_without_values(segment, row)?;
                // A record that keeps no vector gets a whole row, which needs no former value.
                let has_several = copy.vectors.len() > 1;
                for ordinal in self.replaced_ordinals(view) {
                    if has_several && copy.vector(ordinal).is_some() {
                        copy.set_vector(ordinal, segment.stored_vector(ordinal, row)?);
                    }
                }
                Ok(copy)
            }
            _ => view.copy(segment, row),
        }
    }

    /// Returns `None` if none of the rows can patch the one that it replaces.
    pub(super) fn prepare(
        &self,
        state: &State,
        rows: &[StoredRow],
        replaced: impl Iterator<Item = Option<RowLocation>>,
    ) -> Option<Comparison<'_>> {
        let mut segments = BTreeMap::new();
        let stored = rows.iter().zip(replaced).map(|(row, location)| {
            let location = location?;
            let is_large = !row.vectors.is_empty() || row.payload.len() >= KEPT_BYTES_MIN;
            if !is_large || !(self.reads_rows || row.has_kept_vectors() || self.rows.contains_key(&row.key)) {
                return None;
            }
            let (segment, number) = match location {
                RowLocation::Growing(number) => (None, number),
                RowLocation::Frozen(position, number) => (Some((false, position)), number),
                RowLocation::Sealed(position, number) => (Some((true, position)), number),
            };
            let segment = segments.entry(segment).or_insert_with(|| {
                let (source, _) = state.source_of(location);
                Arc::new(StoredSegment {
                    view: source.latest(&state.shapes),
                    patches: source.patches(),
                    source,
                })
            });
            Some((segment.clone(), number))
        });
        let stored = stored.collect();
        (!segments.is_empty()).then(|| Comparison { in_place: self, shapes: state.shapes.clone(), stored })
    }
}

impl Comparison<'_> {
    /// Removes the rows that become patches, and returns those. Gives the others their kept vectors.
    pub fn take_changes(self, index: LogIndex, rows: &mut Vec<StoredRow>) -> Result<Vec<RowChange>, Fault> {
        let mut changes = Vec::new();
        for (mut row, stored) in std::mem::take(rows).into_iter().zip(&self.stored) {
            let Some((segment, number)) = stored else {
                rows.push(row);
                continue;
            };
            let carried = self.in_place.rows.get(&row.key);
            let carried =
                carried.filter(|(at, _)| *at == segment.view.write_index(*number)).map(|(_, row)| row);
            match objects::pinned(|| self.change(index, &row, (segment, *number), carried)) {
                Ok(Some(change)) => changes.push(change),
                // An upsert must still be able to replace a damaged record.
                Ok(None) | Err(Fault::Damaged { .. }) => {
                    fill_kept_vectors(&mut row, carried, || segment.view.stored(*number))?;
                    rows.push(row);
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(changes)
    }

    fn change(
        &self,
        index: LogIndex,
        new: &StoredRow,
        (segment, row): (&StoredSegment, u32),
        carried: Option<&StoredRow>,
    ) -> Result<Option<RowChange>, Fault> {
        let view = &*segment.view;
        let may_read = self.in_place.reads_rows || new.has_kept_vectors();
        // Each version of a row needs its own write index.
        if view.write_index(row) == index || !may_read && carried.is_none() {
            return Ok(None);
        }
        let mut changed = Vec::new();
        let mut keeps_vector = false;
        let mut replaces_vector = false;
        for (ordinal, _) in (0..).zip(&*self.shapes).filter(|(_, shape)| !shape.is_dropped) {
            let vector = new.vector(ordinal);
            match self.is_stored((segment, row), ordinal, vector, carried) {
                Some(true) => keeps_vector = true,
                None if vector.is_none() => {}
                None if vector.is_some_and(StoredVector::is_kept) => return Ok(None),
                is_equal => {
                    replaces_vector |= is_equal.is_some();
                    changed.push(ordinal);
                }
            }
        }
        if replaces_vector && !keeps_vector || !fits_with_kept(new, &self.shapes) {
            return Ok(None);
        }
        let old = match carried {
            Some(old) => old.payload.clone(),
            None => view.stored_without_values(row)?.payload,
        };
        let Some([mut before, mut after]) = payload_differences(&old, new, keeps_vector) else {
            return Ok(None);
        };
        for ordinal in changed {
            let former = match carried.map(|old| old.vector(ordinal)) {
                Some(vector) if vector.is_none_or(|vector| !vector.is_kept()) => vector.cloned(),
                _ => view.stored_vector(ordinal, row)?,
            };
            FieldChanges::push_vector(&mut before, ordinal, former.as_ref());
            FieldChanges::push_vector(&mut after, ordinal, new.vector(ordinal));
        }
        let version = if new.version == 0 { index } else { new.version };
        let state = RowState {
            write_index: index,
            version,
            expires_at_ms: new.expires_at_ms(),
            ..Default::default()
        };
        let states = [RowState::of(view, row, &old, &[]), state];
        Ok(Some(RowChange { key: new.key.clone(), states, fields: [before, after] }))
    }

    /// Returns whether a row is known to have this value of a vector; `None` if it lacks the vector.
    fn is_stored(
        &self,
        (segment, row): (&StoredSegment, u32),
        ordinal: u16,
        new: Option<&StoredVector>,
        carried: Option<&StoredRow>,
    ) -> Option<bool> {
        let is_known =
            new.is_some_and(|new| new.is_kept() || carried.is_some_and(|old| old.vectors.contains(new)));
        // Without `reads_rows`, the result must not depend on whether this replica has the value in memory.
        let compared = new.filter(|_| !is_known && self.in_place.reads_rows);
        let SegmentPatches { log, saved } = &segment.patches;
        if let Some(patched) = log.state(row).and_then(|state| state.fields.vector(ordinal)) {
            return patched.map(|old| is_known || compared == Some(&old));
        }
        let shape = &self.shapes[usize::from(ordinal)];
        let (column, row) = segment.source.column_of(saved.folded.as_deref(), row, ordinal.into(), shape)?;
        Some(is_known || compared.is_some_and(|new| column.has_vector(row, new)))
    }
}

/// Returns the changed fields before and after a write; `None` if a whole row is cheaper.
pub(crate) fn payload_differences(old: &[u8], new: &StoredRow, keeps_vector: bool) -> Option<[Vec<u8>; 2]> {
    meter::charge(old.len() + new.payload.len());
    let [before, after] = field_differences(old, &new.payload).ok()?;
    let changed_bytes = before.len() + after.len();
    let is_cheaper = if keeps_vector {
        new.has_kept_vectors() || changed_bytes <= CHANGED_BYTES_FACTOR * new.size()
    } else {
        new.payload.len().saturating_sub(after.len()) >= changed_bytes.max(KEPT_BYTES_MIN)
    };
    is_cheaper.then_some([before, after])
}

/// Replaces the kept vectors of a row by those of the stored record, which the command can contain.
fn fill_kept_vectors(
    row: &mut StoredRow,
    carried: Option<&StoredRow>,
    read: impl FnOnce() -> Result<StoredRow, Fault>,
) -> Result<(), Fault> {
    if row.has_kept_vectors() {
        row.fill_kept_vectors(carried.filter(|old| !old.has_kept_vectors()).cloned().map_or_else(read, Ok)?);
    }
    Ok(())
}

impl Store {
    /// Whether a read of a remote segment would probably fail.
    pub fn is_object_store_down(&self) -> bool {
        self.state.lock().conditions.remote.is_some_and(|remote| remote.is_store_down)
    }

    /// Whether patches would save work. The few rows of a small partition stay whole, so that its manifest
    /// can contain them.
    pub fn is_worth_patching(&self) -> bool {
        let state = self.state.lock();
        !state.sealed.is_empty() || !state.frozen.is_empty() || state.is_worth_sealing(&self.options)
    }

    /// Returns the mean size of a payload in the segment with the largest ones, in bytes.
    pub fn typical_payload_bytes(&self) -> usize {
        let state = self.state.lock();
        let in_memory = state
            .in_memory()
            .map(|rows| (rows.live_bytes().saturating_sub(rows.vector_bytes()), rows.live()));
        let sealed = state.sealed.iter().map(|segment| (segment.payload_bytes(), segment.rows()));
        in_memory.chain(sealed).map(|(bytes, rows)| bytes / rows.max(1) as usize).max().unwrap_or(0)
    }
}
