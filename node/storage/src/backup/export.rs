//! Describes a view as blobs, and reads them.
//!
//! A complete export contains the files of the sealed segments, a manifest with their deleted rows, and pages
//! with the rows in memory. If most rows of a segment are deleted, pages contain its other rows instead of
//! its files. An export of changes compares two views, and contains only pages. So its size depends on the
//! writes between the views, and not on the merges. [`lost_base`] describes the changes if the earlier view
//! is not available.
//!
//! A row that was patched since its file or the earlier view becomes a [`RecordPatch`](super::RecordPatch)
//! with its changed fields.
//!
//! Large vector files are blobs of their own, with the same fingerprint in each segment that links them. So a
//! complete export after a merge shares them with the previous one.
//!
//! An export stores only the positions of rows. Its views keep the files and the rows alive.

mod lost_base;
mod patched;

use std::path::Path;
use std::sync::{Arc, OnceLock};

use flotilla_env::objects::ObjectId;
use flotilla_env::transfer::{self, Piece, RunningChecksum};
use flotilla_model::backup::{Blob, BlobFile, BlobKind, BlobObject, PartitionContent};
use flotilla_model::key_set::KeySet;
use roaring::{RoaringBitmap, RoaringTreemap};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_128;

pub use self::lost_base::PendingDigest;
use super::{ChangePage, ContentDigest, KeptKeys, PAGE_BYTES};
use crate::manifest::{MANIFEST, Manifest, SegmentEntry};
use crate::sealed::{FileEntry, HEADER, SealedFiles, SealedSegment, SegmentHeader};
use crate::{Fault, SegmentView, View, with_requests};

/// Size of the parts of files that each read checks, in bytes.
const BLOCK_BYTES: u64 = 1 << 20;

/// The records of a partition: a view without the keys that belong to other partitions.
#[derive(Clone, Debug)]
pub struct OwnedRows {
    /// The state of the partition.
    pub view: View,
    /// The keys to ignore.
    pub hidden: KeySet,
}

impl OwnedRows {
    fn contains(&self, segment: &dyn SegmentView, row: u32) -> Result<bool, Fault> {
        Ok(segment.is_live(row)
            && (self.hidden.is_empty() || !self.hidden.contains(&segment.key(row)?.to_bytes())))
    }

    /// Returns the rows without the same key and write index in `other`, as (segment ordinal, row).
    fn missing_in(&self, other: Option<&OwnedRows>) -> Result<Vec<RowPosition>, Fault> {
        let mut missing = Vec::new();
        for (ordinal, segment) in (0..).zip(self.view.segments()) {
            let shared = other.and_then(|other| other.view.segments().find(|s| has_same_files(segment, *s)));
            for row in 0..segment.rows() {
                if !self.contains(segment, row)? {
                    continue;
                }
                let is_present = match (other, shared) {
                    (Some(other), Some(shared)) => {
                        other.contains(shared, row)? && shared.write_index(row) == segment.write_index(row)
                    }
                    (Some(other), None) => other.write_index(segment, row)? == Some(segment.write_index(row)),
                    (None, _) => false,
                };
                if !is_present {
                    missing.push((ordinal, row));
                }
            }
        }
        Ok(missing)
    }

    /// Returns the record with the key of a row of another view.
    fn find(&self, foreign: &dyn SegmentView, row: u32) -> Result<Option<RowPosition>, Fault> {
        let Some((ordinal, row)) = self.view.find(&foreign.key(row)?)? else { return Ok(None) };
        Ok(self.contains(self.segment(ordinal as u32)?, row)?.then_some((ordinal as u32, row)))
    }

    /// Returns the write index of that record.
    fn write_index(&self, foreign: &dyn SegmentView, row: u32) -> Result<Option<u64>, Fault> {
        let found = self.find(foreign, row)?;
        found.map(|(ordinal, row)| Ok(self.segment(ordinal)?.write_index(row))).transpose()
    }

    /// Returns the rows at positions of this view, for a pass that reads them.
    fn requested(&self, positions: &[RowPosition]) -> impl Iterator<Item = (&dyn SegmentView, u32)> {
        let segments: Vec<&dyn SegmentView> = self.view.segments().collect();
        with_requests(positions.iter().map(move |(ordinal, row)| (segments[*ordinal as usize], *row)), true)
    }

    fn segment(&self, ordinal: u32) -> Result<&dyn SegmentView, Fault> {
        self.view.segment(ordinal as usize).ok_or(Fault::Cancelled)
    }
}

fn has_same_files(a: &dyn SegmentView, b: &dyn SegmentView) -> bool {
    a.sealed_files().zip(b.sealed_files()).is_some_and(|(a, b)| a.0.has_same_files(&b.0))
}

/// The ordinal of a segment in its view, and a row of that segment.
type RowPosition = (u32, u32);

#[derive(Debug)]
enum BlobSource {
    /// Files of one segment, and their [`block_checksums`].
    Files(Arc<SealedSegment>, Vec<FileEntry>, OnceLock<Result<Vec<u32>, Fault>>),
    Manifest(Vec<u8>),
    /// Rows of the base.
    Deleted(Vec<RowPosition>),
    Written(Vec<RowPosition>),
    /// Each row with its earlier version in the base.
    Patched(Vec<[RowPosition; 2]>),
    /// Rows as segment ordinal and row, in the high and low 32 bits, and [`KeptKeys::covered`].
    Kept(RoaringTreemap, Option<KeySet>),
}

/// The blobs of a partition: see the module.
#[derive(Debug)]
pub struct Export {
    rows: OwnedRows,
    base: Option<OwnedRows>,
    /// The log index of the earlier state, if its view is not available.
    lost_base_index: u64,
    blobs: Vec<(Blob, BlobSource)>,
    records: u64,
    /// The digest of all records. With `pending_digest`, only the difference to that one.
    digest: ContentDigest,
    /// The digest of the last view that was described without its base, when it is known.
    pending_digest: Option<watch::Receiver<Option<ContentDigest>>>,
}

impl Export {
    fn new(rows: OwnedRows) -> Export {
        let digest = ContentDigest::default();
        Export {
            rows,
            base: None,
            lost_base_index: 0,
            blobs: Vec::new(),
            records: 0,
            digest,
            pending_digest: None,
        }
    }

    /// Describes all records. Reads the rows of each sealed segment at most once per process, and all other
    /// rows each time.
    pub fn complete(rows: OwnedRows) -> Result<Export, Fault> {
        let mut export = Export::new(rows.clone());
        let mut segments = Vec::new();
        let mut in_pages = Vec::new();
        let mut patched = Vec::new();
        let files = OwnedRows { view: rows.view.stored_files(), hidden: KeySet::Empty };
        for (ordinal, segment) in (0..).zip(rows.view.segments()) {
            match segment.sealed_files() {
                Some(SealedFiles(sealed)) if segment.live() >= segment.rows().div_ceil(2) => {
                    segments.push(export.add_sealed(segment, &sealed)?);
                    let stored = files.segment(ordinal)?;
                    let mut changed: RoaringBitmap = segment.patched_after(0).into_iter().collect();
                    // The view of an earlier state can also be older than the file.
                    changed.extend(stored.patched_after(0));
                    for row in
                        changed.iter().filter(|row| segment.write_index(*row) != stored.write_index(*row))
                    {
                        patched.extend(rows.contains(segment, row)?.then_some([(ordinal, row); 2]));
                    }
                }
                _ => {
                    for row in 0..segment.rows() {
                        in_pages.extend(rows.contains(segment, row)?.then_some((ordinal, row)));
                    }
                }
            }
        }
        if let Some(last) = segments.iter().map(|entry| entry.number).max() {
            let applied = rows.view.at;
            let shapes = rows.view.shapes().to_vec();
            let manifest =
                Manifest { applied, next_number: last + 1, segments, shapes, ..Manifest::default() };
            let bytes = manifest.encode()?;
            let files = vec![BlobFile { path: MANIFEST.to_owned(), bytes: bytes.len() as u64 }];
            export
                .blobs
                .push((Blob { files, ..blob_of(BlobKind::Files, &bytes) }, BlobSource::Manifest(bytes)));
        }
        export.add_written(&in_pages)?;
        export.base = (!patched.is_empty()).then_some(files);
        export.add_patched(&patched)?;
        Ok(export)
    }

    /// Describes the changes since `base`, an export of an earlier state of the same partition. Without a
    /// base, all records are changes.
    pub fn changes(rows: OwnedRows, base: Option<&Export>) -> Result<Export, Fault> {
        let mut export = Export::new(rows.clone());
        if let Some(base) = base {
            export.records = base.records;
            export.digest = base.digest.clone();
            export.pending_digest.clone_from(&base.pending_digest);
            if (base.rows.view.at, &base.rows.hidden) == (rows.view.at, &rows.hidden) {
                return Ok(export);
            }
            export.base = Some(base.rows.clone());
            export.add_deleted(&base.rows)?;
        }
        let mut written = rows.missing_in(base.map(|base| &base.rows))?;
        let patched = base.map(|base| rows.take_patched(&mut written, &base.rows)).transpose()?;
        export.add_written(&written)?;
        export.add_patched(&patched.unwrap_or_default())?;
        Ok(export)
    }

    fn add_sealed(
        &mut self,
        segment: &dyn SegmentView,
        sealed: &Arc<SealedSegment>,
    ) -> Result<SegmentEntry, Fault> {
        self.digest.merge(sealed.content_digest()?);
        let mut deleted = RoaringBitmap::new();
        for row in 0..segment.rows() {
            if !self.rows.contains(segment, row)? {
                deleted.insert(row);
            }
        }
        let stored = sealed.clone().bind_stored(0, 0);
        for (segment, row) in
            with_requests(deleted.iter().map(|row| (&stored as &dyn SegmentView, row)), true)
        {
            self.digest.remove(&segment.stored(row)?);
        }
        self.records += u64::from(segment.rows()) - deleted.len();
        // The header contains the checksums of all files, also those of the keys and versions, which identify
        // the rows.
        let header = FileEntry::of(sealed.dir(), HEADER)?;
        // No other file contains the checksum of the header, so its entry would also match damaged bytes.
        SegmentHeader::read(sealed.dir())?;
        let mut row_files: Vec<FileEntry> = sealed.files().iter().cloned().chain([header]).collect();
        let identity = describe(&row_files);
        let parts = sealed.shared_parts()?;
        row_files.retain(|file| parts.iter().all(|(part, _)| part.name != file.name));
        // A graph is built later than its segment, so it is a separate blob.
        for files in [row_files].into_iter().chain(sealed.graphs().into_iter().map(|graph| vec![graph.file]))
        {
            let description = identity.clone() + &describe(&files);
            self.add_files(sealed, files, description.as_bytes());
        }
        for (part, fingerprint) in parts {
            self.add_files(sealed, vec![part], &fingerprint.to_le_bytes());
        }
        SegmentEntry::with_deleted(sealed, &deleted)
    }

    /// Adds a blob of files. Equal values of `identity` must imply equal content.
    fn add_files(&mut self, sealed: &Arc<SealedSegment>, files: Vec<FileEntry>, identity: &[u8]) {
        let listed = files
            .iter()
            .map(|file| BlobFile { path: format!("seg-{}/{}", sealed.number(), file.name), bytes: file.len });
        let blob = Blob {
            bytes: files.iter().map(|file| file.len).sum(),
            files: listed.collect(),
            object: if let [file] = files.as_slice() { plain_object_of(sealed, file) } else { None },
            ..blob_of(BlobKind::Files, identity)
        };
        self.blobs.push((blob, BlobSource::Files(sealed.clone(), files, OnceLock::new())));
    }

    /// Subtracts the records of `base` that were deleted or replaced, and adds pages for the former.
    fn add_deleted(&mut self, base: &OwnedRows) -> Result<(), Fault> {
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut missing = base.missing_in(Some(&self.rows))?;
        base.take_patched(&mut missing, &self.rows)?;
        for (&(ordinal, _), (segment, row)) in missing.iter().zip(base.requested(&missing)) {
            let stored = segment.stored(row)?;
            self.digest.remove(&stored);
            self.records = self.records.saturating_sub(1);
            if self.rows.write_index(segment, row)?.is_none() {
                page.push((ordinal, row));
                bytes += stored.key.len() + size_of::<Vec<u8>>();
            }
            if bytes >= PAGE_BYTES {
                self.add_page(BlobKind::DeletedKeys, BlobSource::Deleted(std::mem::take(&mut page)))?;
                bytes = 0;
            }
        }
        if page.is_empty() { Ok(()) } else { self.add_page(BlobKind::DeletedKeys, BlobSource::Deleted(page)) }
    }

    fn add_written(&mut self, positions: &[RowPosition]) -> Result<(), Fault> {
        let mut start = 0;
        let mut bytes = 0;
        for (n, (ordinal, row)) in positions.iter().enumerate() {
            let stored = self.rows.segment(*ordinal)?.stored(*row)?;
            self.digest.add(&stored);
            self.records += 1;
            bytes += stored.size();
            if bytes >= PAGE_BYTES || n + 1 == positions.len() {
                self.add_page(BlobKind::WrittenRows, BlobSource::Written(positions[start..=n].to_vec()))?;
                start = n + 1;
                bytes = 0;
            }
        }
        assert_eq!(start, positions.len(), "each counted row is in a page");
        Ok(())
    }

    fn add_page(&mut self, kind: BlobKind, source: BlobSource) -> Result<(), Fault> {
        let mut blob = blob_of(kind, &self.encode_page(&source)?);
        let positions = match &source {
            BlobSource::Written(positions) => positions.clone(),
            BlobSource::Patched(pairs) => pairs.iter().map(|[position, _]| *position).collect(),
            _ => Vec::new(),
        };
        if !positions.is_empty() {
            // XXH3 does not resist chosen collisions. Writers cannot choose the write indexes, which identify
            // the rows too.
            let indexes =
                positions.iter().map(|(ordinal, row)| Ok(self.rows.segment(*ordinal)?.write_index(*row)));
            let indexes: Vec<u64> = indexes.collect::<Result<_, Fault>>()?;
            blob.fingerprint.extend(xxh3_128(bytemuck::cast_slice(&indexes)).to_le_bytes());
        }
        self.blobs.push((blob, source));
        Ok(())
    }

    fn encode_page(&self, source: &BlobSource) -> Result<Vec<u8>, Fault> {
        let mut page = ChangePage::default();
        match (source, &self.base) {
            (BlobSource::Kept(positions, covered), _) => {
                let keys =
                    positions.iter().map(|position| self.rows.key_at(position)).collect::<Result<_, _>>()?;
                return KeptKeys { keys, covered: covered.clone() }.encode();
            }
            (BlobSource::Deleted(positions), Some(base)) => {
                for (ordinal, row) in positions {
                    page.deleted.push(base.segment(*ordinal)?.key(*row)?.to_bytes());
                }
            }
            (BlobSource::Written(positions), _) => {
                for (ordinal, row) in positions {
                    page.written.push(self.rows.view.copy(self.rows.segment(*ordinal)?, *row)?);
                }
            }
            (BlobSource::Patched(pairs), _) => {
                page.patched =
                    self.read_patched(pairs).map(|read| Ok(read?.patch)).collect::<Result<_, Fault>>()?;
            }
            _ => {}
        }
        page.encode()
    }

    /// Returns the blobs, and the number and the digest of all records of the view.
    pub fn content(&self) -> PartitionContent {
        let blobs = self.blobs.iter().map(|(blob, _)| blob.clone()).collect();
        let known = self
            .pending_digest
            .as_ref()
            .map_or(Some(ContentDigest::default()), |pending| pending.borrow().clone());
        let digests = known.map(|mut digest| {
            digest.merge(&self.digest);
            digest.to_wire()
        });
        PartitionContent { blobs, records: self.records, digests }
    }

    /// Returns `len` bytes of a blob from `offset` on; `None` if the blob or the range does not exist. The
    /// first read of a segment verifies all its files, and each read compares its bytes with those, so that
    /// damage never reaches a backup.
    pub fn read(&self, blob: usize, offset: u64, len: usize) -> Result<Option<Vec<u8>>, Fault> {
        let end = offset.saturating_add(len as u64);
        let Some((_, source)) = self.blobs.get(blob).filter(|(blob, _)| end <= blob.bytes) else {
            return Ok(None);
        };
        let range = offset as usize..end as usize;
        let (sealed, files, verified) = match source {
            BlobSource::Files(sealed, files, verified) => (sealed, files, verified),
            BlobSource::Manifest(bytes) => return Ok(bytes.get(range).map(<[u8]>::to_vec)),
            BlobSource::Deleted(_)
            | BlobSource::Written(_)
            | BlobSource::Patched(_)
            | BlobSource::Kept(..) => {
                return Ok(self.encode_page(source)?.get(range).map(<[u8]>::to_vec));
            }
        };
        let checksums =
            verified.get_or_init(|| block_checksums(sealed.dir(), files)).as_ref().map_err(Fault::clone)?;
        // Only whole blocks have checksums, so the read includes the rest of the first and the last one.
        let first = offset / BLOCK_BYTES;
        let total = files.iter().map(|file| file.len).sum::<u64>();
        let start = first * BLOCK_BYTES;
        let end = (offset + len as u64).next_multiple_of(BLOCK_BYTES).min(total);
        let mut data = vec![0; (end - start) as usize];
        read_files(sealed.dir(), files, start, &mut data)?;
        let mut blocks = data.chunks(BLOCK_BYTES as usize).zip(checksums.iter().skip(first as usize));
        if !blocks.all(|(block, checksum)| crc32fast::hash(block) == *checksum) {
            return Err(Fault::damaged(
                sealed.dir(),
                start,
                "two reads of the files returned different bytes",
            ));
        }
        data.drain(..(offset - start) as usize);
        data.truncate(len);
        assert_eq!(data.len(), len, "the verified blocks contain the requested range");
        Ok(Some(data))
    }
}

/// Fills `data` from the concatenation of `files`, from `start` on. Returns the pieces that it has read.
fn read_files(dir: &Path, files: &[FileEntry], start: u64, data: &mut [u8]) -> Result<Vec<Piece>, Fault> {
    let mut pieces = transfer::pieces(files.iter().map(|file| file.len), start..start + data.len() as u64);
    pieces.retain(|piece| !piece.bytes.is_empty());
    assert_eq!(
        pieces.last().map_or(0, |last| last.bytes.end),
        data.len(),
        "the caller reads within the listed lengths of the files"
    );
    for piece in &pieces {
        files[piece.file].read_piece(dir, piece.offset, &mut data[piece.bytes.clone()])?;
    }
    Ok(pieces)
}

/// Verifies the files, and returns the checksum of each block of the verified bytes.
fn block_checksums(dir: &Path, files: &[FileEntry]) -> Result<Vec<u32>, Fault> {
    let total: u64 = files.iter().map(|file| file.len).sum();
    let mut verified = RunningChecksum::default();
    let mut checksums = Vec::new();
    let mut block = Vec::new();
    for start in (0..total).step_by(BLOCK_BYTES as usize) {
        block.resize(BLOCK_BYTES.min(total - start) as usize, 0);
        for piece in read_files(dir, files, start, &mut block)? {
            files[piece.file].verify_piece(dir, &mut verified, &block[piece.bytes])?;
        }
        checksums.push(crc32fast::hash(&block));
    }
    Ok(checksums)
}

/// Returns the object that contains only this file, unless it is encrypted.
fn plain_object_of(sealed: &SealedSegment, file: &FileEntry) -> Option<BlobObject> {
    let stub = sealed.stub(file).filter(|stub| stub.location().is_whole_object())?;
    let layout = &stub.location().object;
    let ObjectId { partition, log_index, random } = layout.id;
    layout.key.is_none().then_some(BlobObject {
        partition,
        log_index,
        random,
        block_bytes: layout.block_bytes,
    })
}

fn blob_of(kind: BlobKind, content: &[u8]) -> Blob {
    let fingerprint = xxh3_128(content).to_le_bytes().to_vec();
    Blob { kind, fingerprint, bytes: content.len() as u64, files: Vec::new(), object: None }
}

fn describe(files: &[FileEntry]) -> String {
    files.iter().map(|FileEntry { name, len, crc }| format!("{name} {len} {crc}\n")).collect()
}
