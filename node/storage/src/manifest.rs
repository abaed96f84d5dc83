//! `MANIFEST`: the sealed segments of a partition, and the log index of the state that they contain.
//!
//! The file is replaced atomically (written under another name, synced, renamed, folder synced), so after a
//! crash either the old or the new one exists. It describes exactly the state after the command at `applied`:
//! replay starts after it. So it contains only deletions at or before `applied`; the replay repeats the later
//! ones.
//!
//! **Inline rows.** A replica that closes stores a few growing rows in this file, and they stay in the
//! growing segment. A sealed segment would need 17 files, however small it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flotilla_model::ids::LogIndex;
use flotilla_model::stored::{self, closed, message};
use roaring::RoaringBitmap;
use serde::{Deserialize, Serialize};

use super::Fault;
use super::sealed::{GraphEntry, PatchEntry, SealedSegment};
use super::stamped_file::FileFormat;
use crate::growing::InlineRows;
use crate::io_context::IoContext;
use crate::past::HistoryEntry;

pub(super) const MANIFEST: &str = "MANIFEST";

pub(super) const FORMAT: FileFormat = FileFormat { magic: *b"FLOTMANI", version: 8 };
/// The oldest readable version, and the oldest one that is not in postcard.
const VERSION_MIN: u32 = 3;
const MESSAGE_VERSION_MIN: u32 = 8;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Manifest {
    /// Log index of the state; 0 if no command was applied.
    pub applied: LogIndex,
    /// The state machine's state at that index, as opaque bytes.
    pub machine: Vec<u8>,
    /// Segment numbers from this one on are unused.
    pub next_number: u64,
    /// The sealed segments, including the staged ones.
    pub segments: Vec<SegmentEntry>,
    /// The vectors at `applied`; empty in the first manifest.
    pub shapes: Vec<crate::shape::VectorShape>,
    pub rows: InlineRows,
    pub history: Option<HistoryEntry>,
    /// By the number of a present or a past segment.
    pub patches: BTreeMap<u64, PatchEntry>,
}
message!(Manifest {
    applied = 1, machine = 2, next_number = 3, segments = 4, shapes = 5, rows = 6, history = 7, patches = 8,
});

/// A sealed segment in the manifest.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SegmentEntry {
    /// Number of the segment and its folder.
    pub number: u64,
    pub rows: u32,
    pub graphs: Vec<GraphEntry>,
    /// The deleted rows, as a serialized roaring bitmap.
    pub tombstones: Vec<u8>,
    pub origin: SegmentOrigin,
}
message!(SegmentEntry { number = 1, rows = 2, graphs = 3, tombstones = 4, origin = 5 });

/// The work that has created a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum SegmentOrigin {
    /// A seal or a merge.
    #[default]
    Background,
    /// It belongs to this staged set, and its rows are not visible.
    Staged(u64),
    /// It was staged, and its rows are visible since this log index.
    Committed(LogIndex),
}
closed!(SegmentOrigin);

impl Manifest {
    /// Returns the manifest of an empty store.
    pub fn first() -> Manifest {
        Manifest { next_number: 1, ..Manifest::default() }
    }

    /// Replaces the file in `dir`.
    pub fn write(&self, dir: &Path) -> Result<(), Fault> {
        let path = dir.join(MANIFEST);
        flotilla_env::fs::write_atomic(&path, &self.encode()?).at_path(&path)
    }

    /// Returns the content of the file.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        FORMAT.encode(Path::new(MANIFEST), &stored::encode(self, Vec::new()))
    }

    /// Reads the file in `dir` and checks its consistency.
    pub fn read(dir: &Path) -> Result<Manifest, Fault> {
        let (version, body) = FORMAT.read_with_version(&dir.join(MANIFEST), VERSION_MIN)?;
        let manifest = if version >= MESSAGE_VERSION_MIN {
            stored::decode(&body)
        } else {
            Manifest::decode_legacy(version, &body)
        };
        let manifest = manifest.map_err(|error| damaged(dir, error.to_string()))?;
        manifest.check().map_err(|reason| damaged(dir, reason))?;
        Ok(manifest)
    }

    /// Iterates over the numbers of the present and the past segments.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        let past = self.history.iter().flat_map(|history| &history.segments).map(|past| past.number);
        self.segments.iter().map(|segment| segment.number).chain(past)
    }

    /// Returns the deletion mark of each inline row.
    pub fn inline_marks(&self) -> Vec<LogIndex> {
        let marks = self.history.iter().flat_map(|history| history.inline_marks.iter().copied());
        marks.chain(std::iter::repeat(0)).take(self.rows.len()).collect()
    }

    /// Checks that the segment numbers are unique and less than `next_number`, and that the inline rows
    /// belong to the state.
    fn check(&self) -> Result<(), String> {
        if self.next_number == u64::MAX {
            return Err(format!("`next_number` is {}, so no number is left for a new segment", u64::MAX));
        }
        let mut numbers = BTreeSet::new();
        for number in self.numbers() {
            if number >= self.next_number {
                return Err(format!("segment {number} is not below `next_number` ({})", self.next_number));
            }
            if !numbers.insert(number) {
                return Err(format!("segment {number} occurs twice"));
            }
        }
        let marks = self.inline_marks();
        let mut live = self.rows.iter().zip(&marks).filter(|(_, mark)| **mark == 0);
        let mut keys = BTreeSet::new();
        if !live.all(|((_, row), _)| keys.insert(&row.key))
            || self.rows.iter().any(|(index, _)| *index > self.applied)
        {
            return Err("an inline row occurs twice, or is newer than the state".to_owned());
        }
        Ok(())
    }
}

impl SegmentEntry {
    /// Returns the entry of a segment in the state at `applied`.
    pub fn of(
        segment: &SealedSegment,
        origin: SegmentOrigin,
        applied: LogIndex,
    ) -> Result<SegmentEntry, Fault> {
        Ok(SegmentEntry {
            origin,
            ..SegmentEntry::with_deleted(segment, &segment.deleted_rows_at(applied).collect())?
        })
    }

    /// Returns the entry of a segment without these rows.
    pub fn with_deleted(segment: &SealedSegment, deleted: &RoaringBitmap) -> Result<SegmentEntry, Fault> {
        let mut tombstones = Vec::with_capacity(deleted.serialized_size());
        deleted.serialize_into(&mut tombstones).at_path(segment.dir())?;
        Ok(SegmentEntry {
            number: segment.number(),
            rows: segment.rows(),
            graphs: segment.graphs(),
            tombstones,
            origin: match segment.versions().committed_at() {
                0 => SegmentOrigin::Background,
                index => SegmentOrigin::Committed(index),
            },
        })
    }

    /// Returns the deleted rows.
    pub fn tombstones(&self, dir: &Path) -> Result<RoaringBitmap, Fault> {
        let deleted = RoaringBitmap::deserialize_from(self.tombstones.as_slice())
            .map_err(|error| damaged(dir, error.to_string()))?;
        if deleted.max().is_some_and(|row| row >= self.rows) {
            return Err(damaged(dir, format!("segment {} has deleted rows after its last row", self.number)));
        }
        Ok(deleted)
    }
}

fn damaged(dir: &Path, reason: String) -> Fault {
    Fault::damaged(dir.join(MANIFEST), 0, reason)
}

/// Returns the state of the state machine in the manifest of a store that is not open. Empty if `dir` has no
/// manifest.
pub fn read_machine_state(dir: &Path) -> Result<Vec<u8>, Fault> {
    if !flotilla_env::fs::exists(&dir.join(MANIFEST)).at_path(dir)? {
        return Ok(Vec::new());
    }
    Ok(Manifest::read(dir)?.machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(number: u64) -> SegmentEntry {
        let mut tombstones = Vec::new();
        RoaringBitmap::new().serialize_into(&mut tombstones).unwrap();
        SegmentEntry { number, rows: 1, graphs: Vec::new(), tombstones, origin: SegmentOrigin::Background }
    }

    #[test]
    fn invalid_segment_numbers_are_damage() {
        let dir = tempfile::tempdir().unwrap();
        let read = |next_number, numbers: &[u64]| {
            let segments = numbers.iter().copied().map(entry).collect();
            Manifest { next_number, segments, ..Manifest::default() }.write(dir.path()).unwrap();
            Manifest::read(dir.path())
                .map(|manifest| manifest.segments.len())
                .map_err(|fault| fault.to_string())
        };
        assert_eq!(read(4, &[3, 1]), Ok(2));
        for (next_number, numbers, reason) in
            [(u64::MAX, &[1][..], "no number"), (3, &[3], "segment 3"), (4, &[2, 2], "segment 2")]
        {
            let fault = read(next_number, numbers).unwrap_err();
            assert!(fault.contains("MANIFEST: damaged") && fault.contains(reason), "{fault}");
        }
    }
}
