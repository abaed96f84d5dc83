//! Offloading: the large files of sealed segments move to the object store, and back.
//!
//! ```text
//! leader:        uploads -> (read_blocks -> put)* -> stored_files ──log──┐
//! each replica:  offload <── files_to_offload <──────────────────────────┘
//! ```
//!
//! Segments are always built on the disk. So a merge first downloads its sources, and keeps the stubs of the
//! vector files that it links: those are uploaded only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_env::objects::{FileLocation, ObjectFile, ObjectId, ObjectLayout};
use flotilla_env::transfer::RunningChecksum;
use flotilla_index::Progress;
use serde::{Deserialize, Serialize};

use super::background::{SegmentChange, SegmentClaim};
use super::{State, Store};
use crate::Fault;
use crate::sealed::{FileEntry, SealedSegment, SegmentName};

/// A merge at rest includes a segment with stubs only if it grows by this fraction (1/n).
const REST_GROWTH_DIVISOR: u64 = 4;

/// A file of a segment in the object store. Log entries contain it, so its layout must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    /// The segment that contains the file.
    pub segment: SegmentName,
    /// Path inside the segment's folder.
    pub file: String,
    /// Its object, and its position in it.
    pub location: FileLocation,
}

/// The files of one new object, in their order. Keeps their segment on the disk.
#[derive(Debug)]
pub struct Upload {
    segment: Arc<SealedSegment>,
    files: Vec<FileEntry>,
    block_bytes: u32,
    /// The file of the next read, and its part that was read before.
    file: usize,
    read: RunningChecksum,
}

impl Upload {
    fn new(segment: &Arc<SealedSegment>, files: Vec<FileEntry>, block_bytes: u32) -> Upload {
        Upload { segment: segment.clone(), files, block_bytes, file: 0, read: RunningChecksum::default() }
    }

    /// The segment that contains the files.
    pub fn segment(&self) -> SegmentName {
        self.segment.name()
    }

    /// Size of the files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.len).sum()
    }

    fn blocks_of(&self, file: &FileEntry) -> u32 {
        file.len.div_ceil(self.block_bytes.into()) as u32
    }

    /// Returns the layout of the object, and the locations of its files.
    pub fn locate(&self, id: ObjectId, key: Option<String>) -> (ObjectLayout, Vec<StoredFile>) {
        let blocks = self.files.iter().map(|file| self.blocks_of(file)).sum();
        let object = ObjectLayout { id, blocks, block_bytes: self.block_bytes, key };
        let mut first_block = 0;
        let mut files = Vec::new();
        for file in &self.files {
            let location = FileLocation { object: object.clone(), first_block, len: file.len, crc: file.crc };
            files.push(StoredFile { segment: self.segment(), file: file.name.clone(), location });
            first_block += self.blocks_of(file);
        }
        (object, files)
    }

    /// Returns the next blocks of the object.
    ///
    /// # Errors
    /// If a file cannot be read, or ends with a wrong checksum.
    pub fn read_blocks(&mut self, count: u32) -> Result<Vec<u8>, Fault> {
        let block_bytes = self.block_bytes as usize;
        let mut blocks = vec![0; count as usize * block_bytes];
        let mut start = 0;
        while let Some(file) = self.files.get(self.file).filter(|_| start < blocks.len()) {
            let len = (blocks.len() - start).min((file.len - self.read.len) as usize);
            let piece = &mut blocks[start..start + len];
            file.read_piece(self.segment.dir(), self.read.len, piece)?;
            if file.verify_piece(self.segment.dir(), &mut self.read, piece)? {
                self.file += 1;
            }
            // Each file starts with a new block.
            start += len.next_multiple_of(block_bytes);
        }
        Ok(blocks)
    }
}

/// The locations of files by their segment and name.
struct Locations<'a>(BTreeMap<(SegmentName, &'a str), &'a FileLocation>);

impl<'a> Locations<'a> {
    fn new(files: &'a [StoredFile]) -> Locations<'a> {
        Locations(
            files.iter().map(|stored| ((stored.segment, stored.file.as_str()), &stored.location)).collect(),
        )
    }

    fn get(&self, segment: &SealedSegment, entry: &FileEntry) -> Option<FileLocation> {
        let location = self.0.get(&(segment.name(), entry.name.as_str()));
        location.filter(|location| entry.is_at(location)).map(|location| (*location).clone())
    }

    /// Like [`Locations::get`], or else the location in the stub of the file.
    fn get_or_stub(&self, segment: &SealedSegment, entry: &FileEntry) -> Option<FileLocation> {
        self.get(segment, entry).or_else(|| Some(segment.stub(entry)?.location().clone()))
    }
}

impl Store {
    fn sealed_segments(&self) -> Vec<Arc<SealedSegment>> {
        self.state.lock().sealed.clone()
    }

    /// Whether a file of a segment is in the object store, so that reads of rows can wait for it.
    pub fn has_stubs(&self) -> bool {
        self.state.lock().sealed.iter().any(|segment| segment.has_stubs())
    }

    /// Whether rows are in the object store, or can move there.
    pub fn uses_objects(&self) -> bool {
        let is_remote = self.state.lock().conditions.remote.is_some();
        is_remote || self.has_stubs()
    }

    /// Whether a file of a segment is large enough for the object store.
    pub fn has_movable_files(&self, block_bytes: u32) -> bool {
        self.sealed_segments().iter().any(|segment| !segment.movable_files(block_bytes).is_empty())
    }

    /// Returns the locations of all stubs of the present segments.
    pub fn stub_locations(&self) -> Vec<FileLocation> {
        self.sealed_segments().iter().flat_map(|segment| segment.stub_locations()).collect()
    }

    /// Like [`Store::stub_locations`], for the past segments.
    pub fn past_stub_locations(&self) -> Vec<FileLocation> {
        self.state.lock().past.iter().flat_map(|past| past.segment.stub_locations()).collect()
    }

    /// Returns the objects for the files that neither `stored` nor a stub locates. Omits segments that lack
    /// an index, or that the background works on.
    pub fn uploads(&self, stored: &[StoredFile], block_bytes: u32) -> Vec<Upload> {
        let locations = Locations::new(stored);
        let state = self.state.lock();
        let is_settled = |segment: &&Arc<SealedSegment>| {
            !state.busy.contains(&segment.number())
                && !segment.needs_rewrite()
                && segment.unindexed(self.options.graph_rows_min()).0 == 0
        };
        let segments: Vec<_> = state.sealed.iter().filter(is_settled).cloned().collect();
        drop(state);
        let mut uploads = Vec::new();
        for segment in &segments {
            let files = segment.movable_files(block_bytes).into_iter().map(|file| file.entry);
            let files = files.filter(|entry| locations.get_or_stub(segment, entry).is_none());
            // A merge can link such a file. Its object must not keep the deleted rows of other files.
            let (linkable, others): (Vec<_>, Vec<_>) =
                files.partition(|entry| entry.is_part() && entry.len >= self.options.part_bytes_min);
            uploads.extend(linkable.into_iter().map(|entry| Upload::new(segment, vec![entry], block_bytes)));
            uploads.extend((!others.is_empty()).then(|| Upload::new(segment, others, block_bytes)));
        }
        uploads
    }

    /// Returns the files of the present segments that `stored` or a stub locates.
    pub fn stored_files(&self, stored: &[StoredFile], block_bytes: u32) -> Vec<StoredFile> {
        let locations = Locations::new(stored);
        let mut files = Vec::new();
        for segment in self.sealed_segments() {
            for entry in segment.movable_files(block_bytes).into_iter().map(|file| file.entry) {
                let Some(location) = locations.get_or_stub(&segment, &entry) else { continue };
                files.push(StoredFile { segment: segment.name(), file: entry.name, location });
            }
        }
        // Each replica has its own order of segments.
        files.sort_by(|a, b| (a.segment, &a.file).cmp(&(b.segment, &b.file)));
        files
    }

    /// Returns those of the `stored` files that this store has on its disk, or reads from another object.
    pub fn files_to_offload(&self, stored: &[StoredFile], block_bytes: u32) -> Vec<StoredFile> {
        let locations = Locations::new(stored);
        let mut files = Vec::new();
        for segment in self.sealed_segments() {
            for file in segment.movable_files(block_bytes) {
                let Some(location) = locations.get(&segment, &file.entry) else { continue };
                if !file.is_remote
                    || segment.stub(&file.entry).is_none_or(|stub| *stub.location() != location)
                {
                    files.push(StoredFile { segment: segment.name(), file: file.entry.name, location });
                }
            }
        }
        files
    }

    /// Replaces files of one segment by stubs for their objects. Does nothing while the background works on
    /// the segment.
    ///
    /// # Errors
    /// If a file is damaged, or cannot be written. The segment stays usable.
    pub fn offload(&self, name: SegmentName, objects: &[(String, Arc<ObjectFile>)]) -> Result<(), Fault> {
        let found = self.sealed_segments().into_iter().find(|segment| segment.name() == name);
        let Some(mut claim) = found.and_then(|segment| self.claim_one(segment.number())) else {
            return Ok(());
        };
        let is_searched = self.state.lock().is_searched();
        let segment = &claim.segments[0];
        if segment.remote_bytes() == 0 {
            segment.save_content_digest()?;
        }
        let files = segment.movable_files(0);
        let result = objects.iter().try_for_each(|(name, object)| {
            let file =
                files.iter().find(|file| file.entry.name == *name && file.entry.is_at(object.location()));
            file.map_or(Ok(()), |file| segment.offload(file, object.clone(), is_searched))
        });
        // The disk space of the removed files is free when no view maps them any more.
        self.reopen(&mut claim, 0).and(result)
    }

    /// Replaces a claimed segment by one with the present state of its files.
    fn reopen(&self, claim: &mut SegmentClaim<'_>, position: usize) -> Result<(), Fault> {
        let reopened = Arc::new(claim.segments[position].reopened()?);
        let added = vec![(reopened.clone(), None)];
        self.commit_change(SegmentChange { removed: vec![reopened.number()], added, ..Default::default() })?;
        claim.segments[position] = reopened;
        Ok(())
    }

    /// Puts all files of the claimed segments on the disk, for work that reads them in any order.
    pub(super) fn download(&self, claim: &mut SegmentClaim<'_>, progress: &Progress) -> Result<(), Fault> {
        let check = || if progress.is_cancelled() { Err(Fault::Cancelled) } else { Ok(()) };
        for position in 0..claim.segments.len() {
            let segment = &claim.segments[position];
            if segment.has_stubs() {
                segment.download_all(&check)?;
                if segment.remote_bytes() > 0 {
                    self.reopen(claim, position)?;
                }
            }
        }
        Ok(())
    }

    /// Puts the files of one segment on the disk, and removes its stubs. Returns false if no segment has
    /// stubs, or the background works on all of those.
    ///
    /// # Errors
    /// If the store fails, or if less than `disk_free_min` bytes would stay free.
    pub fn restore_files(&self, disk_free_min: u64, progress: &Progress) -> Result<bool, Fault> {
        let mut segments = self.sealed_segments().into_iter().filter(|segment| segment.has_stubs());
        let Some(mut claim) = segments.find_map(|segment| self.claim_one(segment.number())) else {
            return Ok(false);
        };
        let needed = claim.segments[0].remote_bytes();
        if needed > self.free_bytes()?.saturating_sub(disk_free_min) {
            let reason = format!("the files from the object store need {needed} bytes; enlarge the disk");
            return Err(Fault::Io { file: self.dir.clone(), reason, is_full: true });
        }
        self.download(&mut claim, progress)?;
        claim.segments[0].remove_stubs(|_| true).map(|has_remaining| !has_remaining)
    }

    /// Removes the stubs of objects that may no longer exist.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if the disk lacks one of their files.
    pub fn remove_stubs(&self, is_released: impl Fn(ObjectId) -> bool) -> Result<(), Fault> {
        let is_selected = |location: &FileLocation| is_released(location.object.id);
        for segment in self.sealed_segments() {
            if segment.stub_locations().iter().any(is_selected)
                && let Some(_claim) = self.claim_one(segment.number())
                && segment.remove_stubs(is_selected)?
            {
                let reason =
                    "the other replicas have deleted its objects, because this replica is an old copy";
                return Err(Fault::damaged(segment.dir(), 0, reason));
            }
        }
        Ok(())
    }
}

impl State {
    /// Returns the segments with stubs that a merge at rest must omit. It would transfer all of their bytes
    /// for few new rows.
    pub(super) fn settled_remote_segments(&self) -> Vec<u64> {
        let is_settled = |segment: &&Arc<SealedSegment>| {
            let others = self.sealed.iter().filter(|other| other.number() != segment.number());
            let smaller =
                others.map(|other| u64::from(other.live())).filter(|rows| *rows <= segment.live().into());
            let new_rows = smaller.sum::<u64>() + u64::from(segment.layered_rows());
            segment.has_stubs() && u64::from(segment.live()) > REST_GROWTH_DIVISOR * new_rows
        };
        self.sealed.iter().filter(is_settled).map(|segment| segment.number()).collect()
    }
}
