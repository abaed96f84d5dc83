//! Names of objects, and the positions of files in them. Log entries and stubs contain these types, so their
//! layout must not change.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The folder of the store with one subfolder for each partition.
pub const PARTITIONS_FOLDER: &str = "partitions";
/// Number of blocks of a chunk. Each chunk is one key of the store, so that no upload needs several parts:
/// an abandoned multipart upload would occupy space, but appear in no listing.
pub(super) const CHUNK_BLOCKS: u32 = 256;

/// Identifies an object. No id is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId {
    /// The partition that owns the object.
    pub partition: u64,
    /// The entry of that partition's log which has announced the upload.
    pub log_index: u64,
    /// Distinguishes the objects of one entry, and those of logs that have diverged.
    pub random: u64,
}

impl ObjectId {
    /// Returns the folder with the objects of a partition.
    pub fn folder(partition: u64) -> String {
        format!("{PARTITIONS_FOLDER}/{partition}")
    }

    /// Returns the name of a chunk in the store.
    pub fn chunk_name(self, chunk: u32) -> String {
        format!("{}/{}-{:016x}.{chunk}", ObjectId::folder(self.partition), self.log_index, self.random)
    }

    /// Returns the object of a chunk in the folder of a partition; `None` for any other name.
    pub fn of_chunk(partition: u64, name: &str) -> Option<ObjectId> {
        let (log_index, rest) = name.split_once('-')?;
        let (random, chunk) = rest.split_once('.')?;
        chunk.parse::<u32>().ok()?;
        let random = u64::from_str_radix(random, 16).ok()?;
        Some(ObjectId { partition, log_index: log_index.parse().ok()?, random })
    }
}

/// An object: a sequence of blocks of equal size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectLayout {
    /// Determines the names of its chunks.
    pub id: ObjectId,
    /// Number of blocks.
    pub blocks: u32,
    /// Size of a block without its tag, in bytes.
    pub block_bytes: u32,
    /// The name of the key, if the blocks are encrypted.
    pub key: Option<String>,
}

impl ObjectLayout {
    /// Returns the size of this number of blocks without their tags, in bytes.
    pub fn bytes_of(&self, blocks: u32) -> u64 {
        u64::from(blocks) * u64::from(self.block_bytes)
    }

    /// Number of chunks.
    pub fn chunks(&self) -> u32 {
        self.blocks.div_ceil(CHUNK_BLOCKS)
    }

    /// Returns the blocks of a chunk.
    pub fn chunk_blocks(&self, chunk: u32) -> Range<u32> {
        chunk * CHUNK_BLOCKS..self.blocks.min((chunk + 1) * CHUNK_BLOCKS)
    }
}

/// The position of a file in an object. Zeros fill the rest of its last block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLocation {
    /// The object, which may also contain other files.
    pub object: ObjectLayout,
    /// The block at which the file starts.
    pub first_block: u32,
    /// Length of the file, in bytes.
    pub len: u64,
    /// CRC-32 of the file.
    pub crc: u32,
}

impl FileLocation {
    /// Returns the blocks of the object that contain these bytes of the file. The range may exceed the file.
    pub fn blocks_of(&self, bytes: Range<u64>) -> Range<u32> {
        let block_bytes = u64::from(self.object.block_bytes);
        let end = bytes.end.min(self.len);
        if bytes.start >= end {
            return 0..0;
        }
        let [start, end] = [bytes.start / block_bytes, end.div_ceil(block_bytes)];
        self.first_block + start as u32..self.first_block + end as u32
    }

    /// Returns all blocks of the file.
    pub fn blocks(&self) -> Range<u32> {
        self.blocks_of(0..self.len)
    }

    /// Whether the object contains no other file.
    pub fn is_whole_object(&self) -> bool {
        self.blocks() == (0..self.object.blocks)
    }
}
