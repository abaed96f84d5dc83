//! Moves the large files of a segment between the disk and the object store.
//!
//! | file | in the store only | on the disk too |
//! |---|---|---|
//! | vectors, unless a graph reads them one by one | all values | |
//! | cluster index | the sketches of the rows | centroids, and the tables of the lists |
//! | payloads | the payloads | their offsets |
//! | word index | the posting lists | dictionaries, and the lengths of the rows |
//!
//! All other files stay on the disk: keys, versions, indexes of fields and of sparse vectors, and graphs.
//!
//! ```text
//! file ──write the stub──> file and stub ──remove the file──> stub
//!      <──remove the stub──              <──download─────────
//! ```
//!
//! Each step is durable before the next one, so a crash leaves one of these states. The manifest records none
//! of them. After a change, the store [reopens](SealedSegment::reopened) the segment.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_env::objects::{FileLocation, ObjectCache, ObjectFile, stub_path};
use flotilla_index::AnyIndex;
use parking_lot::Mutex;

use super::file::FileEntry;
use super::{PAYLOAD_DIR, SealedSegment};
use crate::Fault;
use crate::io_context::IoContext;
use crate::payload_index::VerifyMode;

/// A file stays on the disk unless the store would take at least this many blocks of it.
const REMOTE_BLOCKS_MIN: u64 = 2;
/// A search requests a whole segment with up to this many bytes in the store.
const SMALL_SEGMENT_BYTES_MAX: u64 = 16 << 20;

/// The open stubs of a folder by the name of their file. They hold their objects while the folder exists.
pub(super) type Stubs = Mutex<BTreeMap<String, Arc<ObjectFile>>>;

/// A file that can leave the disk.
#[derive(Clone, Debug)]
pub(crate) struct MovableFile {
    pub entry: FileEntry,
    /// The ascending ranges of bytes that are not needed on the disk.
    remote: Vec<Range<u64>>,
    /// Whether the segment reads it from the store.
    pub is_remote: bool,
}

impl FileEntry {
    /// Whether an object has this length and checksum.
    pub fn is_at(&self, location: &FileLocation) -> bool {
        (self.len, self.crc) == (location.len, location.crc)
    }
}

/// Links a file, its stub, or both. Without `has_stub`, the file must exist.
pub(super) fn link_file(from: &Path, to: &Path, has_stub: bool) -> Result<(), Fault> {
    match fs::hard_link(from, to) {
        Err(error) if has_stub && error.kind() == std::io::ErrorKind::NotFound => {}
        linked => linked.at_path(from)?,
    }
    if has_stub { fs::hard_link(&stub_path(from), &stub_path(to)).at_path(from) } else { Ok(()) }
}

/// Removes a file durably, if it exists.
fn remove_file(path: &Path) -> Result<(), Fault> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        removed => removed.at_path(path)?,
    }
    path.parent().into_iter().try_for_each(fs::sync_dir).at_path(path)
}

impl SealedSegment {
    /// Opens the stubs in the folder. Small segments have none, and need no call for it.
    pub(super) fn open_stubs(&self) -> Result<(), Fault> {
        let Some(cache) = ObjectCache::of(self.dir()) else { return Ok(()) };
        let bytes_min = REMOTE_BLOCKS_MIN * u64::from(cache.block_bytes());
        for entry in self.entries().filter(|entry| entry.len >= bytes_min) {
            // A stub can remain from a damaged index that was built again.
            let stub = ObjectFile::open(&entry.path(self.dir()))?.filter(|stub| entry.is_at(stub.location()));
            self.stubs.lock().extend(stub.map(|stub| (entry.name.clone(), Arc::new(stub))));
        }
        Ok(())
    }

    /// Returns the same segment with the present state of its files. It shares the deletion marks and the
    /// patches.
    pub fn reopened(&self) -> Result<SealedSegment, Fault> {
        let shapes = self.files.header.shapes.as_slice().into();
        let opened = SealedSegment::open(self.dir(), &shapes, &self.graphs(), VerifyMode::OnFirstRead)?;
        if self.versions().committed_at() != 0 {
            opened.versions().commit(self.versions().committed_at());
        }
        if let Some(digest) = self.files.content_digest.get() {
            opened.files.content_digest.get_or_init(|| digest.clone());
        }
        if self.needs_rewrite() {
            opened.request_rewrite();
        }
        let SealedSegment { deleted_at, dead, patches, stubs, .. } = self;
        Ok(SealedSegment {
            deleted_at: deleted_at.clone(),
            dead: dead.clone(),
            patches: patches.clone(),
            stubs: stubs.clone(),
            ..opened
        })
    }

    /// Returns the stub of a file.
    pub fn stub(&self, entry: &FileEntry) -> Option<Arc<ObjectFile>> {
        self.stubs.lock().get(&entry.name).filter(|stub| entry.is_at(stub.location())).cloned()
    }

    /// Returns the locations of all stubs.
    pub fn stub_locations(&self) -> Vec<FileLocation> {
        self.stubs.lock().values().map(|stub| stub.location().clone()).collect()
    }

    pub fn has_stubs(&self) -> bool {
        !self.stubs.lock().is_empty()
    }

    /// Returns the files that can leave the disk, and those that have left it.
    pub fn movable_files(&self, block_bytes: u32) -> Vec<MovableFile> {
        let mut files = Vec::new();
        let mut add = |entry: &FileEntry, remote: Vec<Range<usize>>, is_remote: bool| {
            let remote: Vec<_> = remote.iter().map(|range| range.start as u64..range.end as u64).collect();
            let bytes: u64 = remote.iter().map(|range| range.end - range.start).sum();
            if is_remote || bytes >= REMOTE_BLOCKS_MIN * u64::from(block_bytes) {
                files.push(MovableFile { entry: entry.clone(), remote, is_remote });
            }
        };
        for (column, graph) in self.files.columns.iter().zip(&self.graphs) {
            let mut is_read_in_batches = true;
            match graph {
                Some((graph, AnyIndex::Clusters(clusters))) => {
                    add(&graph.file, clusters.scanned_ranges(), clusters.is_remote());
                }
                Some(_) => is_read_in_batches = false,
                None => {}
            }
            for (part, _) in column.values.iter().filter(|(part, _)| is_read_in_batches || part.is_remote()) {
                add(&part.entry, std::iter::once(0..part.entry.len as usize).collect(), part.is_remote());
            }
        }
        for (name, remote, is_remote) in self.files.payloads.large_ranges() {
            if let Ok(entry) = self.files.header.file(self.dir(), &format!("{PAYLOAD_DIR}/{name}")) {
                add(entry, remote, is_remote);
            }
        }
        files
    }

    /// Size of the data that is only in the store, in bytes.
    pub fn remote_bytes(&self) -> u64 {
        *self.remote_bytes.get_or_init(|| {
            let remote = self
                .movable_files(u32::MAX)
                .into_iter()
                .filter(|file| file.is_remote)
                .flat_map(|file| file.remote);
            remote.map(|range| range.end - range.start).sum()
        })
    }

    /// Replaces a file by a stub for `object`, which has the same content. With `is_searched`, its blocks
    /// replace others in a full cache.
    pub fn offload(
        &self,
        file: &MovableFile,
        object: Arc<ObjectFile>,
        is_searched: bool,
    ) -> Result<(), Fault> {
        let path = file.entry.path(self.dir());
        if self.stub(&file.entry).is_none_or(|stub| stub.location() != object.location()) {
            self.download(&file.entry, &|| Ok(()))?;
            object.write_stub(&path, &file.remote)?;
            self.stubs.lock().insert(file.entry.name.clone(), object.clone());
        }
        if let Err(error) = object.fill_cache(&path, is_searched) {
            tracing::debug!(file = %path.display(), %error, "cannot copy a file to the cache");
        }
        remove_file(&path)
    }

    fn download(&self, entry: &FileEntry, check: &dyn Fn() -> Result<(), Fault>) -> Result<(), Fault> {
        let path = entry.path(self.dir());
        match self.stub(entry) {
            Some(stub) if !fs::exists(&path).at_path(&path)? => stub.download(&path, check),
            _ => Ok(()),
        }
    }

    /// Downloads all files that only the store has. Their stubs stay. `check` can cancel it.
    pub fn download_all(&self, check: &dyn Fn() -> Result<(), Fault>) -> Result<(), Fault> {
        self.entries().try_for_each(|entry| self.download(entry, check))
    }

    /// Removes the selected stubs, unless the disk lacks their file. Returns whether one of them remains.
    pub fn remove_stubs(&self, is_selected: impl Fn(&FileLocation) -> bool) -> Result<bool, Fault> {
        let stubs = self.stubs.lock().clone();
        let mut has_remaining = false;
        for (name, _) in stubs.iter().filter(|(_, stub)| is_selected(stub.location())) {
            let path = self.dir().join(name);
            // The stub of a dropped index has no file that anything reads.
            if fs::exists(&path).at_path(&path)? || self.entries().all(|entry| entry.name != *name) {
                remove_file(&stub_path(&path))?;
                self.stubs.lock().remove(name);
            } else {
                has_remaining = true;
            }
        }
        Ok(has_remaining)
    }

    /// See [`SegmentView::request_if_small`](crate::SegmentView::request_if_small).
    pub fn request_if_small(&self) {
        if (1..=SMALL_SEGMENT_BYTES_MAX).contains(&self.remote_bytes()) {
            let stubs: Vec<_> = self.stubs.lock().values().cloned().collect();
            stubs.iter().for_each(|stub| stub.request_if_small());
        }
    }

    /// Starts to fetch the payload and the vectors of a row, if they are remote.
    pub fn request_row(&self, row: u32, has_payload: bool, has_vectors: bool) {
        if has_payload {
            self.files.payloads.file.request(row);
        }
        (0..self.files.columns.len())
            .filter(|_| has_vectors)
            .for_each(|ordinal| self.request_vector(ordinal, row));
    }

    /// The same for one vector.
    pub fn request_vector(&self, ordinal: usize, row: u32) {
        if let Some(column) = self.column(ordinal).filter(|_| self.files.columns[ordinal].values.is_remote())
        {
            column.rows.will_read(column.value_rows(row..row + 1));
        }
    }
}
