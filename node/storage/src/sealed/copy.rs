//! Copies the folder of a sealed segment from another replica.
//!
//! The header arrives first, and lists the other files. Those that the store already has become hard links,
//! so the copy of a merged segment transfers few vectors. Each received file must match its checksum.

use std::collections::VecDeque;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_env::transfer::{self, IncomingFile, Piece, RunningChecksum};

use super::file::FileEntry;
use super::header::{HEADER, SegmentHeader, SegmentName};
use super::remote::link_file;
use super::{GraphEntry, SealedSegment, payload_dir};
use crate::Fault;
use crate::io_context::{IoContext, remove_folder};

/// Maximum size of the ranges of one [`SegmentRead`], in bytes.
const READ_BYTES_MAX: u64 = 2 << 20;

/// A request for bytes of a sealed segment. The response is the concatenation of its ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentRead {
    /// The segment to read.
    pub segment: SegmentName,
    /// At most 2 MiB in total. Without ranges, the response is the header.
    pub ranges: Vec<FileRange>,
}

/// A range of a file of a sealed segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileRange {
    /// Path inside the segment's folder.
    pub file: String,
    /// Start of the range, in bytes.
    pub offset: u64,
    /// Length of the range, in bytes.
    pub len: u64,
}

/// A folder that receives the files of a segment.
pub(crate) struct SegmentCopy {
    dir: PathBuf,
    header: SegmentHeader,
    missing: VecDeque<FileEntry>,
    /// The received part of the first missing file.
    incoming: Option<IncomingFile>,
    received: RunningChecksum,
}

impl SegmentCopy {
    /// Creates the folder `dir` for the segment `number`, and links the files that the `local` segments have.
    pub fn begin(
        dir: &Path,
        number: u64,
        header: SegmentHeader,
        graphs: &[GraphEntry],
        local: &[Arc<SealedSegment>],
    ) -> Result<SegmentCopy, Fault> {
        remove_folder(dir)?;
        fs::create_dir_all(&payload_dir(dir)).at_path(dir)?;
        let name = header.name();
        let mut missing = VecDeque::new();
        for entry in header.files.iter().chain(graphs.iter().map(|graph| &graph.file)) {
            if !Path::new(&entry.name).components().all(|part| matches!(part, Component::Normal(_))) {
                return Err(Fault::damaged(dir.join(HEADER), 0, "it lists a file outside its folder"));
            }
            match local.iter().find_map(|segment| segment.equal_file(name, entry)) {
                Some((path, has_stub)) => link_file(&path, &entry.path(dir), has_stub)?,
                None => missing.push_back(entry.clone()),
            }
        }
        let header = SegmentHeader { number, ..header };
        Ok(SegmentCopy {
            dir: dir.to_owned(),
            header,
            missing,
            incoming: None,
            received: RunningChecksum::default(),
        })
    }

    /// Returns the size of the files that have not arrived completely.
    pub fn missing_bytes(&self) -> u64 {
        self.missing.iter().map(|entry| entry.len).fold(0, u64::saturating_add)
    }

    /// Returns the ranges for the next call of [`SegmentCopy::write`]; none if all files have arrived.
    pub fn next_ranges(&self) -> Vec<FileRange> {
        let lengths = self.missing.iter().map(|entry| entry.len);
        let pieces = transfer::pieces(lengths, self.received.len..self.received.len + READ_BYTES_MAX);
        let ranges = pieces.into_iter().map(|Piece { file, offset, bytes }| FileRange {
            file: self.missing[file].name.clone(),
            offset,
            len: bytes.len() as u64,
        });
        ranges.collect()
    }

    /// Appends the bytes of [`SegmentCopy::next_ranges`] to their files.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Fault> {
        for FileRange { file, offset, len } in self.next_ranges() {
            let path = self.dir.join(&file);
            let (piece, rest) = bytes
                .split_at_checked(len as usize)
                .ok_or_else(|| Fault::damaged(&path, offset, "the response of the other node ends here"))?;
            bytes = rest;
            let incoming =
                self.incoming.take().map_or_else(|| IncomingFile::open(&path), Ok).at_path(&path)?;
            incoming.write(offset, piece).at_path(&path)?;
            if self.missing[0].verify_piece(&self.dir, &mut self.received, piece)? {
                incoming.finish().at_path(&path)?;
                self.missing.pop_front();
            } else {
                self.incoming = Some(incoming);
            }
        }
        Ok(())
    }

    /// Makes the folder durable, and returns its path.
    pub fn finish(self) -> Result<PathBuf, Fault> {
        assert!(self.missing.is_empty(), "the header is written after all other files");
        let dir = self.dir;
        self.header.write(&dir)?;
        for folder in [Some(payload_dir(&dir).as_path()), Some(&dir), dir.parent()].into_iter().flatten() {
            fs::sync_dir(folder).at_path(folder)?;
        }
        Ok(dir)
    }
}

impl SealedSegment {
    /// Returns the path of a file that can replace `wanted` in the segment `name`, and whether it has a
    /// stub. Equal checksums do not prove equal vectors, but the rows of a copy are compared afterwards.
    fn equal_file(&self, name: SegmentName, wanted: &FileEntry) -> Option<(PathBuf, bool)> {
        let found = if self.name() == name && !self.needs_rewrite() {
            self.entries().find(|entry| *entry == wanted)
        } else {
            let is_equal = |entry: &&FileEntry| (entry.len, entry.crc) == (wanted.len, wanted.crc);
            // The other files of an object can contain deleted rows.
            let is_alone =
                |entry: &&FileEntry| self.stub(entry).is_none_or(|stub| stub.location().is_whole_object());
            self.entries().filter(|entry| entry.is_part()).filter(is_equal).find(is_alone)
        };
        found.map(|entry| (entry.path(self.dir()), self.stub(entry).is_some()))
    }

    /// Answers a [`SegmentRead`]. Returns `None` if a range is in no file of the segment, or if they are too
    /// large.
    pub fn read_ranges(&self, ranges: &[FileRange]) -> Result<Option<Vec<u8>>, Fault> {
        if ranges.is_empty() {
            return self.files.header.encode().map(Some);
        }
        let mut bytes = Vec::new();
        for FileRange { file, offset, len } in ranges {
            let start = bytes.len();
            let entry = self.entries().find(|entry| entry.name == *file);
            let Some(entry) = entry.filter(|entry| offset.saturating_add(*len) <= entry.len) else {
                return Ok(None);
            };
            if start as u64 + len > READ_BYTES_MAX {
                return Ok(None);
            }
            bytes.resize(start + *len as usize, 0);
            entry.read_piece(self.dir(), *offset, &mut bytes[start..])?;
        }
        Ok(Some(bytes))
    }
}
