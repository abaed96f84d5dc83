//! Files of sealed segments in an object store, with a bounded cache on the local disk.
//!
//! ```text
//! seg-7/vectors.0.f32.object     stub: the location of the file, and the blocks that stay on this disk
//! cache/<number>                 sparse file with the cached blocks of one object
//! <store>/partitions/<id>/<object>.<chunk>    up to 256 blocks, each with a checksum or an AES-GCM tag
//! ```
//!
//! A [`SegmentFile`](crate::SegmentFile) with a stub maps its range of the cache file, so readers keep their
//! slices. They [load](ObjectFile::load) each range before they read it. That fetches the missing blocks,
//! and pins all of them until the end of the enclosing call of [`pinned`]. Eviction skips pinned blocks.
//!
//! **Invariant (loaded):** a block that is not pinned can read as zeros at any time.

mod block_cipher;
mod cache;
mod cached_object;
mod client;
mod file;
mod location;
mod memory_store;
mod pins;
mod store;
#[cfg(test)]
mod tests;

pub use self::block_cipher::ObjectKey;
pub use self::cache::{BLOCK_BYTES, CacheOptions, ChunkCheck, ObjectCache};
pub use self::client::{KeyLookup, ObjectClient, ObjectCounters};
pub use self::file::{FileSource, ObjectFile, stub_path};
pub use self::location::{FileLocation, ObjectId, ObjectLayout, PARTITIONS_FOLDER};
pub use self::memory_store::MemoryStore;
pub use self::pins::{pinned, reading, reading_patiently};
pub use self::store::{ObjectError, ObjectResult, ObjectStore};
