//! A file with patches of one segment: `patches.<number>` in its folder. It contains nothing else, and the
//! patches of each row are in the order of their writes. The manifest has its length and checksum.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::{SegmentFile, clock, fs};
use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::stored::message;

use super::{Patch, encode};
use crate::Fault;
use crate::io_context::IoContext;

/// A file ends with the patch that reaches this size, in bytes. Writers and readers have one in memory.
const FILE_BYTES_MAX: usize = 8 << 20;

/// A file in the manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct PatchFileEntry {
    pub number: u64,
    pub len: u64,
    pub crc: u32,
    /// The lowest [`Patch::overwrite_index`].
    pub first: LogIndex,
    /// The highest write index.
    pub last: LogIndex,
    /// When its last patches were saved, in milliseconds since 1970.
    pub time_ms: u64,
}
message!(PatchFileEntry { number = 1, len = 2, crc = 3, first = 4, last = 5, time_ms = 6 });

impl PatchFileEntry {
    pub fn name(&self) -> String {
        format!("patches.{}", self.number)
    }
}

/// An open file. It stays readable after its removal.
#[derive(Debug)]
pub(crate) struct PatchFile {
    pub entry: PatchFileEntry,
    pub path: PathBuf,
    file: SegmentFile,
}

impl PatchFile {
    pub fn open(dir: &Path, entry: PatchFileEntry) -> Result<Arc<PatchFile>, Fault> {
        let path = dir.join(entry.name());
        let file = SegmentFile::open(&path).at_path(&path)?;
        Ok(Arc::new(PatchFile { entry, path, file }))
    }

    /// Verifies and decodes the file. It belongs to a segment with this number of rows.
    pub fn patches(&self, rows: u32) -> Result<Vec<Patch<'_>>, Fault> {
        meter::read(self.file.len());
        if (self.file.len() as u64, crc32fast::hash(&self.file)) != (self.entry.len, self.entry.crc) {
            return Err(Fault::damaged(&self.path, 0, "its length or its checksum is wrong"));
        }
        let mut patches = Vec::new();
        let mut rest = &self.file[..];
        while !rest.is_empty() {
            meter::charge(50);
            let offset = (self.file.len() - rest.len()) as u64;
            let decoded = postcard::take_from_bytes::<Patch>(rest).ok().filter(|(patch, _)| patch.row < rows);
            let (patch, next) =
                decoded.ok_or_else(|| Fault::damaged(&self.path, offset, "a patch is invalid"))?;
            patches.push(patch);
            rest = next;
        }
        Ok(patches)
    }
}

/// Writes patches to files of limited size.
pub(crate) struct PatchFileWriter<'a> {
    dir: &'a Path,
    take_number: &'a dyn Fn() -> u64,
    buffer: Vec<u8>,
    next: PatchFileEntry,
    files: Vec<Arc<PatchFile>>,
}

impl<'a> PatchFileWriter<'a> {
    /// `take_number` returns a number that no other file of the folder has had.
    pub fn new(dir: &'a Path, take_number: &'a dyn Fn() -> u64) -> PatchFileWriter<'a> {
        let next = PatchFileEntry::default();
        PatchFileWriter { dir, take_number, buffer: Vec::new(), next, files: Vec::new() }
    }

    /// `time_ms` is that of the file that contained the patch before; `None` for a new patch.
    pub fn push(&mut self, patch: &Patch<'_>, time_ms: Option<u64>) -> Result<(), Fault> {
        let first = if self.buffer.is_empty() { LogIndex::MAX } else { self.next.first };
        self.next.first = first.min(patch.overwrite_index());
        self.next.last = self.next.last.max(patch.after.write_index);
        self.next.time_ms = self.next.time_ms.max(time_ms.unwrap_or(u64::MAX));
        self.buffer.extend(encode(patch));
        if self.buffer.len() >= FILE_BYTES_MAX { self.end_file() } else { Ok(()) }
    }

    fn end_file(&mut self) -> Result<(), Fault> {
        let entry = PatchFileEntry {
            number: (self.take_number)(),
            len: self.buffer.len() as u64,
            crc: crc32fast::hash(&self.buffer),
            time_ms: self.next.time_ms.min(clock::unix_millis()),
            ..std::mem::take(&mut self.next)
        };
        let path = self.dir.join(entry.name());
        fs::write_atomic(&path, &std::mem::take(&mut self.buffer)).at_path(&path)?;
        self.files.push(PatchFile::open(self.dir, entry)?);
        Ok(())
    }

    /// Returns the durable files; none without patches.
    pub fn finish(mut self) -> Result<Vec<Arc<PatchFile>>, Fault> {
        if !self.buffer.is_empty() {
            self.end_file()?;
        }
        Ok(self.files)
    }
}
