//! A file in an object, and the stub that represents it in the folder of its segment.
//!
//! ```text
//! magic (8) | length of the header u32 | XXH3-64 of the header | header | local blocks, each with a checksum
//! ```
//!
//! The **local blocks** contain everything that is read when a segment opens, and the tables that locate
//! other data. So a replica opens without the store, and a search knows its ranges without a request.
//!
//! A stub never changes, and can be linked like the file. While both exist, readers use the file.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_platform::file::FileExt as _;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::block_cipher::{BlockCipher, TAG_BYTES};
use super::cache::ObjectCache;
use super::cached_object::{BlockClaim, BlockPin, CachedObject};
use super::location::FileLocation;
use super::pins;
use crate::{Fault, fs};

const MAGIC: [u8; 8] = *b"FLOTOBJ1";
const PREFIX_BYTES: usize = 20;
const HEADER_BYTES_MAX: usize = 4_096;
/// Number of blocks that copies keep in memory.
const STEP_BLOCKS: u32 = 16;

/// Returns the path of the stub for a file.
pub fn stub_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".object");
    name.into()
}

#[derive(Debug, Serialize, Deserialize)]
struct StubHeader {
    location: FileLocation,
    /// Ascending blocks of the object.
    local: Vec<Range<u32>>,
}

/// An open stub.
struct Stub {
    file: fs::File,
    header: StubHeader,
    blocks_offset: u64,
}

fn steps(blocks: &Range<u32>) -> impl Iterator<Item = Range<u32>> + use<> {
    let end = blocks.end;
    blocks.clone().step_by(STEP_BLOCKS as usize).map(move |start| start..end.min(start + STEP_BLOCKS))
}

/// Like [`fs::write_atomic_with`], but frees the space of an incomplete file.
fn write_or_remove(path: &Path, write: impl FnOnce(&fs::File) -> io::Result<()>) -> Result<(), Fault> {
    let written =
        fs::write_atomic_with(path, |file| write(file).inspect_err(|_| drop(fs::remove_file(file.path()))));
    written.map_err(|error| Fault::io(path, &error))
}

impl Stub {
    fn open(path: &Path) -> Result<Option<Stub>, Fault> {
        let path = stub_path(path);
        let file = match fs::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| Fault::io(&path, &error))?,
        };
        let len = file.len().map_err(|error| Fault::io(&path, &error))?;
        let mut start = vec![0; len.min((PREFIX_BYTES + HEADER_BYTES_MAX) as u64) as usize];
        file.read_exact_at(&mut start, 0).map_err(|error| Fault::io(&path, &error))?;
        let (header, header_bytes) =
            Stub::decode(&start).ok_or_else(|| Fault::damaged(&path, 0, "its header is invalid"))?;
        Ok(Some(Stub { file, header, blocks_offset: (PREFIX_BYTES + header_bytes) as u64 }))
    }

    fn decode(start: &[u8]) -> Option<(StubHeader, usize)> {
        let (len, rest) = start.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let encoded = rest.get(..u32::from_le_bytes(*len) as usize)?;
        let is_intact = xxh3_64(encoded) == u64::from_le_bytes(*checksum);
        Some((postcard::from_bytes(encoded).ok().filter(|_| is_intact)?, encoded.len()))
    }

    /// Passes the verified local blocks to `each`, a few at a time.
    fn read_local(&self, mut each: impl FnMut(Range<u32>, &[u8]) -> io::Result<()>) -> Result<(), Fault> {
        let path = self.file.path();
        let layout = &self.header.location.object;
        let cipher = BlockCipher::plain(layout);
        let mut offset = self.blocks_offset;
        for blocks in self.header.local.iter().flat_map(steps) {
            let mut stored = vec![0; blocks.len() * (layout.block_bytes as usize + TAG_BYTES)];
            self.file.read_exact_at(&mut stored, offset).map_err(|error| Fault::io(path, &error))?;
            let content = cipher.open(blocks.clone(), &stored);
            let content =
                content.ok_or_else(|| Fault::damaged(path, offset, "the checksum of a block is wrong"))?;
            each(blocks, &content).map_err(|error| Fault::io(path, &error))?;
            offset += stored.len() as u64;
        }
        Ok(())
    }
}

/// A file in an object. While it is open, the node reports the object as [held](ObjectCache::is_held).
#[derive(Debug)]
pub struct ObjectFile {
    cache: Arc<ObjectCache>,
    object: Arc<CachedObject>,
    location: FileLocation,
    /// The local blocks, if the file is mapped.
    local: Vec<BlockPin>,
}

impl ObjectFile {
    /// Reads nothing.
    pub fn new(cache: &Arc<ObjectCache>, location: FileLocation) -> ObjectFile {
        let object = cache.object(&location.object);
        object.holders.fetch_add(1, Ordering::SeqCst);
        ObjectFile { cache: cache.clone(), object, location, local: Vec::new() }
    }

    /// Opens the stub for the file at `path`; `None` if it has none. Reads only its header.
    pub fn open(path: &Path) -> Result<Option<ObjectFile>, Fault> {
        let Some(stub) = Stub::open(path)? else { return Ok(None) };
        let cache = ObjectCache::of(path).ok_or_else(|| {
            Fault::Unavailable(format!(
                "{} is in an object store, which only a node can read",
                path.display()
            ))
        })?;
        Ok(Some(ObjectFile::new(&cache, stub.header.location)))
    }

    /// Verifies every byte of the stub for the file at `path`, if it has one.
    pub fn verify_stub(path: &Path) -> Result<(), Fault> {
        Stub::open(path)?.map_or(Ok(()), |stub| stub.read_local(|_, _| Ok(())))
    }

    /// Returns the position of the file in its object.
    pub fn location(&self) -> &FileLocation {
        &self.location
    }

    /// Pins the local blocks of the stub for `path`. Returns the file to map, its path, and the offset in it.
    pub(crate) fn prepare_map(&mut self, path: &Path) -> Result<(std::fs::File, PathBuf, u64), Fault> {
        let stub = Stub::open(path)?.filter(|stub| stub.header.location == self.location);
        let stub = stub.ok_or_else(|| Fault::Unavailable(format!("{} has just moved", path.display())))?;
        self.local =
            stub.header.local.iter().map(|blocks| BlockPin::new(&self.object, blocks.clone())).collect();
        if !stub.header.local.iter().all(|blocks| self.object.contains(blocks)) {
            stub.read_local(|blocks, content| {
                while !self.object.contains(&blocks) {
                    match BlockClaim::of_absent(&self.object, blocks.clone()) {
                        Some(claim) => self.cache.insert(claim, blocks.start, content, false)?,
                        None => _ = self.object.wait_for_claims(&blocks, Duration::from_secs(1)),
                    }
                }
                Ok(())
            })?;
        }
        let file = self.object.open().map_err(|error| Fault::io(path, &error))?;
        Ok((file, self.object.path.clone(), self.offset()))
    }

    fn offset(&self) -> u64 {
        self.location.object.bytes_of(self.location.first_block)
    }

    /// Starts to fetch a range of bytes, which may exceed the file. Returns whether all of it is cached.
    pub fn request(&self, bytes: Range<u64>) -> bool {
        self.cache.request(&self.object, self.location.blocks_of(bytes))
    }

    /// Starts to fetch the file if its object arrives in one request.
    pub fn request_if_small(&self) {
        if self.cache.is_small(&self.object) {
            self.request(0..self.location.len);
        }
    }

    /// Makes a range of bytes readable until the end of the enclosing [scope](super::pinned), or until
    /// [`ObjectFile::release`]. Waits if it is not cached.
    ///
    /// # Errors
    /// [`Fault::Unavailable`] if the store fails. [`Fault::ObjectStore`] if it is down, or the object is
    /// lost.
    #[inline]
    pub fn load(&self, bytes: Range<u64>) -> Result<(), Fault> {
        let blocks = self.location.blocks_of(bytes);
        let is_local =
            self.local.iter().any(|pin| pin.blocks.start <= blocks.start && blocks.end <= pin.blocks.end);
        if !is_local && !blocks.is_empty() && !pins::is_last_pin(&self.object, &blocks) {
            pins::keep(self.cache.load(&self.object, blocks, self.location.blocks().end)?);
        }
        Ok(())
    }

    /// Ends all loads of this file in the innermost scope. The caller must have dropped their slices.
    pub fn release(&self) {
        pins::release(&self.object, &self.location.blocks());
    }

    /// Fills `bytes` from `offset` on, through the cache.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> Result<(), Fault> {
        let range = offset..offset + bytes.len() as u64;
        assert!(range.end <= self.location.len, "the caller reads within the length of the file");
        let _pin =
            self.cache.load(&self.object, self.location.blocks_of(range), self.location.blocks().end)?;
        let read = self.object.open().and_then(|file| file.read_exact_at(bytes, self.offset() + offset));
        read.map_err(|error| Fault::Unavailable(format!("cannot read the cache of objects: {error}")))
    }

    /// Returns the bytes of these blocks in a file with the same content, and zeros after its end.
    fn read_blocks(&self, file: &fs::File, blocks: &Range<u32>) -> io::Result<(Vec<u8>, usize)> {
        let layout = &self.location.object;
        let offset = layout.bytes_of(blocks.start) - self.offset();
        let mut content = vec![0; layout.bytes_of(blocks.len() as u32) as usize];
        let len = content.len().min((self.location.len - offset) as usize);
        file.read_exact_at(&mut content[..len], offset)?;
        Ok((content, len))
    }

    /// Writes the stub durably beside the file at `path`, which must have the content of this one. Only the
    /// blocks within the `remote` ranges of bytes are not local.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if the checksum of the file differs.
    pub fn write_stub(&self, path: &Path, remote: &[Range<u64>]) -> Result<(), Fault> {
        let header = StubHeader { location: self.location.clone(), local: self.local_blocks(remote) };
        let encoded =
            postcard::to_vec(&header).map_err(|error| Fault::damaged(path, 0, error.to_string()))?;
        assert!(encoded.len() <= HEADER_BYTES_MAX, "a file has few remote ranges, and a key a short name");
        let lengths = (encoded.len() as u32).to_le_bytes();
        let start = [&MAGIC[..], &lengths, &xxh3_64(&encoded).to_le_bytes(), &encoded].concat();
        let cipher = BlockCipher::plain(&self.location.object);
        let block_bytes = self.location.object.block_bytes as usize;
        write_or_remove(&stub_path(path), |stub| {
            let file = fs::open(path)?;
            stub.write_at(&start, 0)?;
            let mut offset = start.len() as u64;
            let mut crc = crc32fast::Hasher::new();
            for blocks in steps(&self.location.blocks()) {
                let (content, len) = self.read_blocks(&file, &blocks)?;
                crc.update(&content[..len]);
                for (number, block) in blocks.zip(content.chunks(block_bytes)) {
                    if header.local.iter().any(|local| local.contains(&number)) {
                        let sealed = cipher.seal(number, block).ok_or(io::ErrorKind::InvalidInput)?;
                        stub.write_at(&sealed, offset)?;
                        offset += sealed.len() as u64;
                    }
                }
            }
            self.verify_crc(path, crc.finalize()).map_err(io::Error::other)
        })
    }

    fn verify_crc(&self, path: &Path, crc: u32) -> Result<(), Fault> {
        let is_equal = crc == self.location.crc;
        if is_equal {
            Ok(())
        } else {
            Err(Fault::damaged(path, 0, "its checksum differs from that of its object"))
        }
    }

    /// Returns the blocks with a byte outside of the ascending `remote` ranges.
    fn local_blocks(&self, remote: &[Range<u64>]) -> Vec<Range<u32>> {
        let starts = std::iter::once(0).chain(remote.iter().map(|range| range.end));
        let ends = remote.iter().map(|range| range.start).chain([self.location.len]);
        let mut local: Vec<Range<u32>> = Vec::new();
        for blocks in starts.zip(ends).map(|(start, end)| self.location.blocks_of(start..end)) {
            match local.last_mut() {
                _ if blocks.is_empty() => {}
                Some(last) if last.end >= blocks.start => last.end = last.end.max(blocks.end),
                _ => local.push(blocks),
            }
        }
        local
    }

    /// Copies the file at `path`, which has the content of this one, to the cache. Without `may_evict`, it
    /// stops when the cache is full.
    pub fn fill_cache(&self, path: &Path, may_evict: bool) -> io::Result<()> {
        let file = fs::open(path)?;
        for blocks in steps(&self.location.blocks()) {
            if !may_evict && self.cache.excess_bytes(self.location.object.bytes_of(STEP_BLOCKS)) > 0 {
                break;
            }
            if let Some(claim) = BlockClaim::of_absent(&self.object, blocks.clone()) {
                self.cache.insert(claim, blocks.start, &self.read_blocks(&file, &blocks)?.0, false)?;
            }
        }
        Ok(())
    }

    /// Fetches all blocks of the file into the cache.
    pub fn load_all(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), Fault> {
        let blocks = self.location.blocks();
        for step in steps(&blocks) {
            if is_cancelled() {
                return Err(Fault::Cancelled);
            }
            self.cache.load(&self.object, step, blocks.end)?;
        }
        Ok(())
    }

    /// Writes the whole file durably at `path`. `check` can cancel it.
    pub fn download(&self, path: &Path, check: &dyn Fn() -> Result<(), Fault>) -> Result<(), Fault> {
        let step_bytes = self.location.object.bytes_of(STEP_BLOCKS);
        write_or_remove(path, |file| {
            let mut crc = crc32fast::Hasher::new();
            for offset in (0..self.location.len).step_by(step_bytes as usize) {
                let mut content = vec![0; step_bytes.min(self.location.len - offset) as usize];
                check().and_then(|()| self.read_exact_at(&mut content, offset)).map_err(io::Error::other)?;
                crc.update(&content);
                file.write_at(&content, offset)?;
            }
            self.verify_crc(path, crc.finalize()).map_err(io::Error::other)
        })
    }
}

impl Drop for ObjectFile {
    fn drop(&mut self) {
        self.object.holders.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A sealed file, wherever it is at present.
#[derive(Debug)]
pub enum FileSource {
    /// It is on the disk of the node.
    Local(fs::File),
    /// The disk has only its stub.
    Remote(ObjectFile),
}

impl FileSource {
    /// Opens the file at `path`, or else its stub.
    pub fn open(path: &Path) -> io::Result<FileSource> {
        match fs::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return opened.map(FileSource::Local),
        }
        match ObjectFile::open(path).map_err(io::Error::other)? {
            Some(file) => Ok(FileSource::Remote(file)),
            // A download may have replaced the stub meanwhile.
            None => fs::open(path).map(FileSource::Local),
        }
    }

    /// Returns the length of the file in bytes.
    pub fn bytes(&self) -> io::Result<u64> {
        match self {
            FileSource::Local(file) => file.len(),
            FileSource::Remote(file) => Ok(file.location.len),
        }
    }

    /// Fills `bytes` from `offset` on.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            FileSource::Local(file) => file.read_exact_at(bytes, offset),
            FileSource::Remote(file) if offset.saturating_add(bytes.len() as u64) > file.location.len => {
                Err(io::ErrorKind::UnexpectedEof.into())
            }
            FileSource::Remote(file) => file.read_exact_at(bytes, offset).map_err(io::Error::other),
        }
    }
}
