//! Immutable files of sealed segments. Storage and indexes read them through [`SegmentFile`], so only this
//! module depends on where the bytes are. It is the only module of this crate with `unsafe` code.
//!
//! | reader | calls |
//! |---|---|
//! | tables that each request uses | the file as a slice, or [`SegmentFile::bytes`] |
//! | lists of clusters, passes over rows | [`SegmentFile::prefetch`], the slice, [`SegmentFile::release`] |
//! | scattered rows of large files | [`read_ranges`] |
//!
//! A local file is a memory map. [`set_mapping_enabled`] makes the process read files into memory instead.
//! Then a disk failure cannot end the process, but the memory must hold all files.
//!
//! A **remote** file is a map of the [cache of objects](crate::objects). Its readers must
//! [load](SegmentFile::load) each range before they read it, except for the local blocks of its stub.
//!
//! **Invariant (sealed):** a file is complete before it is opened here. Afterwards it is never written. It
//! stays readable until its last clone is dropped, also after a [`removal`]. If an operator truncates a
//! mapped file, the next read of it ends the process with SIGBUS. The checksums of the readers detect changed
//! bytes, and [`last_write_in`] shows when to compare them again.

mod unmapped;
mod writes;

use std::ops::{Deref, Range};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use flotilla_platform::map as advice;
use memmap2::{Mmap, MmapOptions, MmapRaw};

use self::unmapped::UnmappedReader;
use self::writes::WriteWatch;
pub use self::writes::last_write_in;
use super::objects::{FileSource, ObjectFile};
use super::{Fault, fs, removal};

/// Linux shortens a request to load a range to the read-ahead size of the device, which is 128 KiB by
/// default.
const PREFETCH_BYTES_MAX: usize = 128 << 10;

static MAPPING_ENABLED: AtomicBool = AtomicBool::new(true);

/// Sets whether files opened from now on are mapped (default) or read into memory.
pub fn set_mapping_enabled(is_enabled: bool) {
    MAPPING_ENABLED.store(is_enabled, Ordering::Relaxed);
}

/// The content of a file that never changes. Clones share it. Access to the slice needs no call and no
/// branch.
#[derive(Clone)]
pub struct SegmentFile {
    bytes: Bytes,
    /// `None` if `bytes` is a copy in memory.
    mapped: Option<MappedFile>,
}

#[derive(Clone)]
struct MappedFile {
    map: Arc<Mmap>,
    reader: Arc<UnmappedReader>,
    /// The start of the map in the file that `reader` reads.
    offset: u64,
    object: Option<Arc<ObjectFile>>,
    _watch: Option<Arc<WriteWatch>>,
}

impl AsRef<[u8]> for MappedFile {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

/// Keeps the file of a simulated disk open, so that its rules for mapped files apply.
struct SimulatedMap {
    bytes: Vec<u8>,
    _file: fs::File,
}

impl AsRef<[u8]> for SimulatedMap {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl SegmentFile {
    /// Opens the sealed file at `path`, or else its stub. Keeps no file descriptor.
    pub fn open(path: &Path) -> io::Result<SegmentFile> {
        let file = match FileSource::open(path)? {
            FileSource::Local(file) => file,
            FileSource::Remote(object) => return SegmentFile::open_remote(path, object),
        };
        let Some(file) = file.real().filter(|_| MAPPING_ENABLED.load(Ordering::Relaxed)) else {
            let bytes = fs::read(path)?;
            if file.real().is_none() && fs::protects_open_files(path) {
                return Ok(SegmentFile {
                    bytes: Bytes::from_owner(SimulatedMap { bytes, _file: file }),
                    mapped: None,
                });
            }
            return Ok(bytes.into());
        };
        removal::protect(file)?;
        if file.metadata()?.len() == 0 {
            return Ok(Vec::new().into());
        }
        // SAFETY: sealed files are never changed (see the module docs), and a removal does not truncate a
        // protected file. The bytes therefore stay the same as long as the map exists.
        let map = Arc::new(unsafe { Mmap::map(file) }?);
        let reader = Arc::new(UnmappedReader::new(path, file)?);
        let _watch = WriteWatch::start(path).map(Arc::new);
        Ok(SegmentFile::of(MappedFile { map, reader, offset: 0, object: None, _watch }))
    }

    fn open_remote(path: &Path, mut object: ObjectFile) -> io::Result<SegmentFile> {
        let (file, cache_path, offset) = object.prepare_map(path).map_err(io::Error::other)?;
        let len = object.location().len as usize;
        // SAFETY: the file of the cache keeps its length. The cache changes only blocks that are not loaded,
        // which no reader may read.
        let map = Arc::new(unsafe { MmapOptions::new().offset(offset).len(len).map(&file) }?);
        let reader = Arc::new(UnmappedReader::new(&cache_path, &file)?);
        let remote =
            SegmentFile::of(MappedFile { map, reader, offset, object: Some(Arc::new(object)), _watch: None });
        // Read-ahead would fill the page cache with the zeros of absent blocks.
        remote.disable_read_ahead();
        Ok(remote)
    }

    fn of(mapped: MappedFile) -> SegmentFile {
        SegmentFile { bytes: Bytes::from_owner(mapped.clone()), mapped: Some(mapped) }
    }

    /// Returns `None` unless the file is remote.
    #[inline]
    pub fn remote(&self) -> Option<&ObjectFile> {
        self.mapped.as_ref()?.object.as_deref()
    }

    /// Starts to fetch a range of a remote file. Returns whether it can be read without the store.
    pub fn request(&self, range: Range<usize>) -> bool {
        self.remote().is_none_or(|file| file.request(range.start as u64..range.end as u64))
    }

    /// See [`ObjectFile::load`]. Does nothing for a local file.
    #[inline]
    pub fn load(&self, range: Range<usize>) -> Result<(), Fault> {
        self.remote().map_or(Ok(()), |file| file.load(range.start as u64..range.end as u64))
    }

    /// Like [`SegmentFile::load`], for code that cannot return a failure: see
    /// [`reading`](crate::objects::reading).
    #[inline]
    pub fn load_or_stop(&self, range: Range<usize>) {
        if let Err(fault) = self.load(range) {
            flotilla_meter::stop(fault);
        }
    }

    /// Returns the content without a copy. It keeps the file readable.
    pub fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// Whether the whole content is a copy in memory, so that no read waits.
    pub fn is_in_memory(&self) -> bool {
        self.mapped.is_none()
    }

    /// Stops loading more than the bytes that are read or prefetched. It only affects the speed.
    pub fn disable_read_ahead(&self) {
        if let Some(Err(error)) = self.mapped.as_ref().map(|mapped| advice::disable_read_ahead(&mapped.map)) {
            tracing::debug!(%error, "cannot turn off read-ahead; reads may load more than needed");
        }
    }

    /// Loads and maps the file in pages of 2 MiB if its file system can, which makes scattered reads faster.
    /// Only for a file that should be in memory as a whole.
    pub fn request_huge_pages(&self) {
        if let Some(Err(error)) = self.mapped.as_ref().map(|mapped| advice::request_huge_pages(&mapped.map)) {
            tracing::debug!(%error, "cannot request huge pages");
        }
    }

    /// Starts to load a range, and returns immediately. The range may exceed the file.
    pub fn prefetch(&self, range: Range<usize>) {
        let Some(MappedFile { map, .. }) = self.mapped.as_ref().filter(|_| self.request(range.clone()))
        else {
            return;
        };
        let end = range.end.min(map.len());
        for start in (range.start..end).step_by(PREFETCH_BYTES_MAX) {
            let len = PREFETCH_BYTES_MAX.min(end - start);
            if let Err(error) = advice::prefetch(map, start..start + len) {
                tracing::debug!(%error, start, len, "cannot prefetch a range of a file");
            }
        }
    }

    /// Removes a range from the resident set, with the pages that reads of it may have mapped too. The pages
    /// stay in the page cache, and remain readable. The range may exceed the file. For a remote file, it
    /// also [ends all loads](ObjectFile::release).
    pub fn release(&self, range: Range<usize>) {
        let Some(MappedFile { map, object, .. }) = &self.mapped else { return };
        object.iter().for_each(|object| object.release());
        let end = range.end.min(map.len());
        if range.start >= end {
            return;
        }
        // SAFETY: the range is inside a read-only, shared map of a sealed file.
        if let Err(error) = unsafe { advice::release(map, range.start..end) } {
            tracing::debug!(%error, ?range, "cannot release a range of a file");
        }
    }

    /// Returns the reader, and the position of this offset in its file.
    fn reader_at(&self, offset: usize) -> Option<(&UnmappedReader, u64)> {
        self.mapped.as_ref().map(|mapped| (&*mapped.reader, mapped.offset + offset as u64))
    }
}

/// One range of a call of [`read_ranges`].
#[derive(Debug)]
pub struct RangeRead<'a> {
    /// The ranges of one call may belong to different files.
    pub file: &'a SegmentFile,
    /// Start of the range, in bytes.
    pub offset: usize,
    /// Has the length of the range, and receives its bytes.
    pub buffer: &'a mut [u8],
}

/// Copies several ranges, and waits about as long as for one. The files do not become resident. Ranges
/// of remote files must be loaded. Returns the number of those that may have needed the disk.
///
/// # Errors
/// `UnexpectedEof` if a range exceeds its file. The content of all buffers is then unspecified.
pub fn read_ranges(mut reads: Vec<RangeRead<'_>>) -> io::Result<usize> {
    reads.retain_mut(|RangeRead { file, offset, buffer }| {
        let is_cached = file.reader_at(*offset).is_some_and(|(reader, at)| reader.read_cached(buffer, at));
        if !is_cached {
            file.prefetch(*offset..offset.saturating_add(buffer.len()));
        }
        !is_cached
    });
    let missing = reads.len();
    // The disk now works on all missing ranges, so one wait serves all of them.
    for RangeRead { file, offset, buffer } in reads {
        // A thread of the runtime must not wait.
        flotilla_meter::exceed_limit();
        if file.reader_at(offset).is_none_or(|(reader, at)| reader.read(buffer, at).is_err()) {
            // A merge may have removed the file, or no descriptor is free. The slice is always readable.
            let range = offset..offset.saturating_add(buffer.len());
            buffer.copy_from_slice(file.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        }
    }
    Ok(missing)
}

impl From<Vec<u8>> for SegmentFile {
    fn from(bytes: Vec<u8>) -> SegmentFile {
        SegmentFile { bytes: bytes.into(), mapped: None }
    }
}

impl Deref for SegmentFile {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

// SAFETY: `Bytes` points to a map or to the heap, so a move keeps the address. No method changes it.
unsafe impl stable_deref_trait::StableDeref for SegmentFile {}

impl fmt::Debug for SegmentFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SegmentFile({} bytes)", self.len())
    }
}

/// One number for each row of a segment, initially 0. Many of them need memory only for the written pages.
#[derive(Debug)]
pub enum SparseNumbers {
    /// Few numbers, which are not worth a map.
    Heap(Box<[AtomicU64]>),
    /// An anonymous map.
    Mapped(MmapRaw),
}

impl SparseNumbers {
    const MAPPED_COUNT_MIN: usize = 8 << 10;

    /// Returns this number of zeros.
    pub fn new(count: usize) -> SparseNumbers {
        let map =
            (count >= Self::MAPPED_COUNT_MIN).then(|| MmapOptions::new().len(8 * count).map_anon().ok());
        map.flatten().map_or_else(
            || SparseNumbers::Heap((0..count).map(|_| AtomicU64::new(0)).collect()),
            |map| SparseNumbers::Mapped(map.into()),
        )
    }
}

impl Deref for SparseNumbers {
    type Target = [AtomicU64];

    #[inline]
    fn deref(&self) -> &[AtomicU64] {
        match self {
            SparseNumbers::Heap(numbers) => numbers,
            // SAFETY: the map is aligned to a page, writable and initialized. All accesses use these atomics.
            SparseNumbers::Mapped(map) => unsafe {
                std::slice::from_raw_parts(map.as_mut_ptr().cast(), map.len() / 8)
            },
        }
    }
}

#[cfg(test)]
mod tests;
