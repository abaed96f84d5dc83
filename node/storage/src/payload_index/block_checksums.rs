//! Block checksums for the files of a folder. They detect damage before it is used, and opening a folder
//! reads little.
//!
//! tantivy trusts its files: a flipped bit can cause a panic or a huge allocation. So the file `checks`,
//! which is written last, contains the length of every file and the CRC-32 of each of its 64 KiB blocks. Each
//! block is verified when it is first read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::objects::stub_path;
use flotilla_env::{SegmentFile, fs};
use serde::{Deserialize, Serialize};

use super::super::Fault;
use super::{damaged, io_fault};
use crate::stamped_file::u32_at;

pub(super) const CHECKSUMS_FILE: &str = "checks";
const MAGIC: [u8; 8] = *b"FLPAYIDX";
const VERSION: u32 = 7;
/// The oldest readable version. It has no word index and no symbol tables.
const VERSION_MIN: u32 = 6;
const HEADER: usize = MAGIC.len() + 4 + 4;
const BLOCK: usize = 64 << 10;

/// The checksums of all files in a folder.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BlockChecksums {
    files: BTreeMap<String, FileChecksums>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct FileChecksums {
    len: u64,
    blocks: Vec<u32>,
}

impl BlockChecksums {
    /// Computes and writes the checksums of the files in `dir`, and makes the files and the folder durable.
    pub(super) fn seal(dir: &Path) -> Result<(), Fault> {
        let mut checksums = BlockChecksums::default();
        for name in fs::read_dir(dir).map_err(|error| io_fault(dir, &error))? {
            let path = dir.join(&name);
            let file = fs::open_write(&path).map_err(|error| io_fault(&path, &error))?;
            file.sync_all().map_err(|error| io_fault(&path, &error))?;
            let bytes = SegmentFile::open(&path).map_err(|error| io_fault(&path, &error))?;
            let blocks = bytes.chunks(BLOCK).map(crc32fast::hash).collect();
            checksums.files.insert(name, FileChecksums { len: bytes.len() as u64, blocks });
        }
        let body = postcard::to_vec(&checksums)
            .map_err(|error| damaged(dir, format!("its checksums do not encode: {error}")))?;
        let mut bytes = MAGIC.to_vec();
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend(crc32fast::hash(&body).to_le_bytes());
        bytes.extend(body);
        fs::write_atomic(&dir.join(CHECKSUMS_FILE), &bytes).map_err(|error| io_fault(dir, &error))
    }

    pub(super) fn open(dir: &Path) -> Result<BlockChecksums, Fault> {
        let path = dir.join(CHECKSUMS_FILE);
        let bytes = fs::read(&path).map_err(|error| io_fault(&path, &error))?;
        let Some((header, body)) = bytes.split_at_checked(HEADER) else {
            return Err(damaged(
                &path,
                format!("it has {} bytes, but its header needs {HEADER}", bytes.len()),
            ));
        };
        if header[..MAGIC.len()] != MAGIC {
            return Err(damaged(&path, "the magic number is wrong".into()));
        }
        let version = u32_at(header, MAGIC.len()).unwrap_or(0);
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return Err(Fault::other_format(path, version, VERSION));
        }
        if u32_at(header, MAGIC.len() + 4) != Some(crc32fast::hash(body)) {
            return Err(damaged(&path, "its own checksum is wrong".into()));
        }
        let checksums: BlockChecksums = postcard::from_bytes(body)
            .map_err(|error| damaged(&path, format!("it does not decode: {error}")))?;
        for name in checksums.files.keys().map(|name| dir.join(name)) {
            let exists = |path: &Path| fs::exists(path).map_err(|error| io_fault(path, &error));
            if !exists(&name)? && !exists(&stub_path(&name))? {
                return Err(damaged(&name, "the file is missing".into()));
            }
        }
        Ok(checksums)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    /// Returns the guard for reads of the file at `path` with `len` bytes.
    pub(super) fn guard(&self, path: &Path, len: usize) -> std::io::Result<BlockVerifier> {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(checksums) = self.files.get(name) else { return Err(block_damage(path, 0)) };
        if checksums.len != len as u64 || checksums.blocks.len() != len.div_ceil(BLOCK) {
            return Err(block_damage(path, checksums.len.min(len as u64)));
        }
        let verified = (0..checksums.blocks.len().div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        Ok(BlockVerifier { path: path.to_owned(), checksums: checksums.blocks.clone(), verified })
    }
}

fn block_damage(path: &Path, offset: u64) -> std::io::Error {
    std::io::Error::other(Fault::damaged(path, offset, "the checksum of its block is wrong"))
}

/// Verifies each block of a file when it is first read.
#[derive(Debug)]
pub(super) struct BlockVerifier {
    path: PathBuf,
    checksums: Vec<u32>,
    verified: Box<[AtomicU64]>,
}

impl BlockVerifier {
    /// Verifies the blocks of `file` (the bytes of the whole file) that overlap `range`.
    #[inline]
    pub(super) fn verify(&self, file: &[u8], range: &std::ops::Range<usize>) -> std::io::Result<()> {
        // Fast path: usually one block that is verified already.
        let first = range.start / BLOCK;
        if range.end <= (first + 1) * BLOCK && self.is_verified(first) {
            return Ok(());
        }
        self.verify_each(file, range)
    }

    fn is_verified(&self, block: usize) -> bool {
        let word = self.verified.get(block / 64);
        word.is_some_and(|word| word.load(Ordering::Relaxed) & 1 << (block % 64) != 0)
    }

    fn verify_each(&self, file: &[u8], range: &std::ops::Range<usize>) -> std::io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        for block in range.start / BLOCK..range.end.div_ceil(BLOCK) {
            if self.is_verified(block) {
                continue;
            }
            let bytes = file.get(block * BLOCK..file.len().min((block + 1) * BLOCK)).unwrap_or_default();
            match self.verified.get(block / 64) {
                Some(word) if self.checksums.get(block) == Some(&crc32fast::hash(bytes)) => {
                    word.fetch_or(1 << (block % 64), Ordering::Relaxed);
                }
                _ => return Err(block_damage(&self.path, (block * BLOCK) as u64)),
            }
        }
        Ok(())
    }
}
