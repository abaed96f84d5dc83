//! Decides which writes become [patches](crate::patches).
//!
//! The decision depends only on the command and on the records, never on the segments or the schema of this
//! replica. So all replicas keep the same rows, and can copy each other's segments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_env::objects;
use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::CollectionSpec;
use serde::{Deserialize, Serialize};

use super::{RowLocation, State, Store};
use crate::field_changes::{FieldChanges, field_differences, root_of};
use crate::patches::{Patch, RowState};
use crate::row::StoredVector;
use crate::sealed::Source;
use crate::shape::Shapes;
use crate::{Fault, SegmentView, StoredRow, View};

/// A record without vectors is patched if at least this many bytes of it stay. A smaller one is cheap to
/// write again.
const KEPT_BYTES_MIN: usize = 1 << 10;
/// The former and the new values of an upsert may have this multiple of its size, because both stay in
/// memory.
const CHANGED_BYTES_FACTOR: usize = 4;

/// Lets a command patch rows in place. Log entries contain it, and its rules must not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct InPlace {
    /// The first steps of the paths of the text fields. A change of one of them writes a whole row.
    pub text_roots: BTreeSet<String>,
    /// Whether the store may read a record to compare it with a new one. False with an object store.
    pub reads_rows: bool,
    /// Whether the command sees records with [kept](StoredVector::kept) vectors. The leader sets it if no
    /// record can need a whole row afterwards.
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
    view: Arc<dyn SegmentView>,
}

/// The stored rows that some new ones may patch.
pub(super) struct Comparison<'a> {
    in_place: &'a InPlace,
    shapes: Shapes,
    /// By the position of the new row.
    stored: Vec<Option<(Arc<StoredSegment>, u32)>>,
}

fn has_kept_vectors(row: &StoredRow) -> bool {
    row.vectors.iter().any(StoredVector::is_kept)
}

impl InPlace {
    /// Returns the rules for a collection.
    pub fn new(spec: &CollectionSpec, reads_rows: bool) -> InPlace {
        let texts = spec.fields.iter().filter(|(_, kind)| kind.is_text());
        let mut in_place = InPlace { reads_rows, ..InPlace::default() };
        in_place.add_texts(texts.map(|(path, _)| path));
        in_place
    }

    /// Treats the fields at these dotted paths as texts.
    pub fn add_texts<'a>(&mut self, paths: impl Iterator<Item = &'a String>) {
        self.text_roots.extend(paths.map(|path| root_of(path).to_owned()));
    }

    /// Whether a change at this dotted path can change a text field.
    pub fn affects_text(&self, path: &str) -> bool {
        self.text_roots.contains(root_of(path))
    }

    /// Returns a [copy](View::copy) of a row as the command sees it.
    pub fn copy(&self, view: &View, segment: &dyn SegmentView, row: u32) -> Result<StoredRow, Fault> {
        let carried = if self.rows.is_empty() { None } else { self.rows.get(&segment.key(row)?.to_bytes()) };
        match carried {
            Some((write_index, copy)) if *write_index == segment.write_index(row) => Ok(copy.clone()),
            _ if self.omits_values => view.copy_without_values(segment, row),
            _ => view.copy(segment, row),
        }
    }

    /// Returns the changed fields before and after a write with the stored vectors; `None` if it needs a row.
    fn differences(&self, old: &[u8], new: &StoredRow) -> Option<[Vec<u8>; 2]> {
        meter::charge(old.len() + new.payload.len());
        let [before, after] = field_differences(old, &new.payload).ok()?;
        let changed_bytes = before.len() + after.len();
        let is_cheaper = if new.vectors.is_empty() {
            new.payload.len().saturating_sub(after.len()) >= changed_bytes.max(KEPT_BYTES_MIN)
        } else {
            has_kept_vectors(new) || changed_bytes <= CHANGED_BYTES_FACTOR * new.size()
        };
        let keeps_texts = FieldChanges(&after).iter().all(|(name, _)| !self.affects_text(name));
        (is_cheaper && keeps_texts).then_some([before, after])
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
            if !is_large || !(self.reads_rows || has_kept_vectors(row) || self.rows.contains_key(&row.key)) {
                return None;
            }
            let (segment, number) = match location {
                RowLocation::Growing(number) => (None, number),
                RowLocation::Frozen(position, number) => (Some((false, position)), number),
                RowLocation::Sealed(position, number) => (Some((true, position)), number),
            };
            let segment = segments.entry(segment).or_insert_with(|| {
                let (source, _) = state.source_of(location);
                Arc::new(StoredSegment { view: source.latest(&state.shapes), source })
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
        let StoredSegment { source, view } = segment;
        let may_read = self.in_place.reads_rows || has_kept_vectors(new);
        // Each version of a row needs its own write index.
        if view.write_index(row) == index || !may_read && carried.is_none() {
            return Ok(None);
        }
        for (ordinal, shape) in self.shapes.iter().enumerate().filter(|(_, shape)| !shape.is_dropped) {
            let vector = new.vectors.iter().find(|vector| usize::from(vector.ordinal) == ordinal);
            let is_equal = match (vector, source.column_of(row, ordinal, shape)) {
                (Some(vector), Some((column, row))) => {
                    vector.is_kept()
                        || carried.is_some_and(|old| old.vectors.contains(vector))
                        || self.in_place.reads_rows && column.has_vector(row, vector)
                }
                (vector, column) => vector.is_none() && column.is_none(),
            };
            if !is_equal {
                return Ok(None);
            }
        }
        let old = match carried {
            Some(old) => old.payload.clone(),
            None => view.stored_without_values(row)?.payload,
        };
        Ok(self.in_place.differences(&old, new).map(|fields| {
            let version = if new.version == 0 { index } else { new.version };
            let after = RowState {
                write_index: index,
                version,
                expires_at_ms: new.expires_at_ms(),
                ..Default::default()
            };
            RowChange { key: new.key.clone(), states: [RowState::of(&**view, row, &old, &[]), after], fields }
        }))
    }
}

/// Replaces the kept vectors of a row by those of the stored record, which the command can contain.
fn fill_kept_vectors(
    row: &mut StoredRow,
    carried: Option<&StoredRow>,
    read: impl FnOnce() -> Result<StoredRow, Fault>,
) -> Result<(), Fault> {
    if !has_kept_vectors(row) {
        return Ok(());
    }
    let stored = carried.filter(|old| !has_kept_vectors(old)).cloned().map_or_else(read, Ok)?;
    for vector in stored.vectors {
        let kept = row.vectors.iter_mut().find(|new| new.ordinal == vector.ordinal && new.is_kept());
        if let Some(kept) = kept {
            *kept = vector;
        }
    }
    Ok(())
}

impl Store {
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
