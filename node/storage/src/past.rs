//! The rows that have left the segments of a store, but that its history still needs.
//!
//! A row is visible at the log index `at` if it was written at or before `at`, and not deleted until then. So
//! inserts cost the history nothing. When a seal, a merge or an adoption omits dead rows, they stay in a
//! *past segment*. Each row is in exactly one place: a present segment or a past one.
//!
//! A merged segment becomes a past one as it is, with its indexes. Rows from memory, and those of past
//! segments with few of them, are *packed* into a new one. It has no indexes, and several rows for a key.

use std::path::Path;
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_model::ids::LogIndex;
use flotilla_model::stored::message;
use roaring::RoaringBitmap;

use crate::Fault;
use crate::io_context::{IoContext, remove_folder};
use crate::payload_index::VerifyMode;
use crate::sealed::{GraphEntry, SealedSegment};
use crate::shape::Shapes;
use crate::stamped_file::FileFormat;

/// The file in the folder of a past segment with its rows, and the log index of each deletion.
const DELETIONS: &str = "DELETIONS";
const FORMAT: FileFormat = FileFormat { magic: *b"FLOTPAST", version: 1 };

/// A past segment in the manifest.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PastEntry {
    pub number: u64,
    pub graphs: Vec<GraphEntry>,
    pub committed_at: LogIndex,
    pub is_packed: bool,
    /// The log index of the first deletion or patch in its files, even if the history does not need it.
    pub first_mark: LogIndex,
    /// The log index of the last deletion. Later states do not need the segment.
    pub last_mark: LogIndex,
    /// When its last rows have left the present segments, in milliseconds since 1970.
    pub retired_ms: u64,
}
message!(PastEntry {
    number = 1, graphs = 2, committed_at = 3, is_packed = 4, first_mark = 5, last_mark = 6, retired_ms = 7,
});

/// A vector that a command has dropped. Segments keep its values while the history contains earlier states.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct VectorDrop {
    pub ordinal: usize,
    pub index: LogIndex,
    /// In milliseconds since 1970.
    pub time_ms: u64,
}
message!(VectorDrop { ordinal = 1, index = 2, time_ms = 3 });

/// The history in the manifest.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct HistoryEntry {
    /// The oldest readable log index.
    pub start: LogIndex,
    /// For each present segment and each of its deleted rows, the log entries from `start` to the deletion.
    /// Empty for a segment without a deletion after `start`.
    pub marks: Vec<Vec<u64>>,
    /// The deletion mark of each inline row; 0 for a live one.
    pub inline_marks: Vec<LogIndex>,
    pub segments: Vec<PastEntry>,
    pub drops: Vec<VectorDrop>,
}
message!(HistoryEntry { start = 1, marks = 2, inline_marks = 3, segments = 4, drops = 5 });

/// See the module.
#[derive(Debug)]
pub(super) struct PastSegment {
    pub entry: PastEntry,
    pub segment: Arc<SealedSegment>,
    /// The other rows of the segment are in present segments, or older than the history.
    pub rows: RoaringBitmap,
}

impl PastSegment {
    /// Stores the deletion marks of `rows` durably in the folder of the segment.
    pub fn create(
        segment: Arc<SealedSegment>,
        rows: RoaringBitmap,
        retired_ms: u64,
    ) -> Result<PastSegment, Fault> {
        let deletions: Vec<(u32, LogIndex)> = rows.iter().map(|row| (row, segment.mark_of(row))).collect();
        assert!(deletions.iter().all(|(_, mark)| *mark != 0), "a live row stays in a present segment");
        let path = segment.dir().join(DELETIONS);
        let body =
            postcard::to_vec(&deletions).map_err(|error| Fault::damaged(&path, 0, error.to_string()))?;
        fs::write_atomic(&path, &FORMAT.encode(&path, &body)?).at_path(&path)?;
        let first_overwrite = segment.patches().first_overwrite();
        let entry = PastEntry {
            number: segment.number(),
            graphs: segment.graphs(),
            committed_at: segment.versions().committed_at(),
            is_packed: segment.has_repeated_keys(),
            first_mark: segment
                .deleted_rows_at(LogIndex::MAX)
                .map(|row| segment.mark_of(row))
                .min()
                .unwrap_or(0)
                .min(first_overwrite),
            last_mark: deletions.iter().map(|(_, mark)| *mark).max().unwrap_or(0),
            retired_ms,
        };
        Ok(PastSegment { entry, segment, rows })
    }

    pub fn open(dir: &Path, entry: PastEntry, shapes: &Shapes) -> Result<PastSegment, Fault> {
        let path = dir.join(DELETIONS);
        let deletions: Vec<(u32, LogIndex)> =
            postcard::from_bytes(&FORMAT.read_since(&path, FORMAT.version)?)
                .map_err(|error| Fault::damaged(&path, 0, error.to_string()))?;
        let mut segment = SealedSegment::open(dir, shapes, &entry.graphs, VerifyMode::OnFirstRead)?;
        if entry.committed_at != 0 {
            segment.versions().commit(entry.committed_at);
        }
        if entry.is_packed {
            segment.allow_repeated_keys();
        }
        let marked = deletions.into_iter().filter(|(row, mark)| *mark != 0 && segment.mark(*row, *mark));
        let rows = marked.map(|(row, _)| row).collect();
        Ok(PastSegment { entry, segment: Arc::new(segment), rows })
    }

    /// Creates hard links to all files in the folder `target`.
    pub fn link_into(&self, target: &Path) -> Result<(), Fault> {
        fs::create_dir_all(target).at_path(target)?;
        fs::hard_link(&self.segment.dir().join(DELETIONS), &target.join(DELETIONS)).at_path(target)?;
        self.segment.link_into(target)?;
        let saved = self.segment.patches().saved.clone();
        saved.link_into(target)
    }

    /// Size of its files on the disk, in bytes. Present segments can link some of them.
    pub fn disk_bytes(&self) -> u64 {
        self.segment.disk_bytes() - self.segment.remote_bytes()
    }

    /// Whether most of its rows are not needed.
    pub fn is_sparse(&self) -> bool {
        self.rows.len() * 2 < u64::from(self.segment.rows())
    }
}

/// The effect of a change of segments on the history.
#[derive(Default)]
pub(super) struct PastChange {
    pub added: Vec<Arc<PastSegment>>,
    /// The numbers of the past segments that an added one replaces.
    pub removed: Vec<u64>,
    /// A lower bound for the start of the history.
    pub start: LogIndex,
}

/// The history after a change.
pub(super) struct NextHistory {
    pub start: LogIndex,
    pub segments: Vec<Arc<PastSegment>>,
}

impl PastChange {
    /// Adds a past segment, or ends the history at `last_mark` if it could not be written.
    pub fn add(&mut self, created: Result<PastSegment, Fault>, last_mark: LogIndex) {
        match created {
            Ok(past) => self.added.push(Arc::new(past)),
            Err(fault) => {
                tracing::warn!(%fault, "cannot keep deleted records: the history now starts after their deletion");
                self.start = self.start.max(last_mark);
            }
        }
    }

    /// Removes the folders that no manifest will contain.
    pub fn discard(&self) {
        for past in self.added.iter().filter(|past| past.entry.is_packed) {
            if let Err(fault) = remove_folder(past.segment.dir()) {
                tracing::warn!(%fault, "cannot remove a past segment; the next start removes it");
            }
        }
    }
}
