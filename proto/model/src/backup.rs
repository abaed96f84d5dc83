//! The description of a partition's data in a backup.

use crate::key_set::KeySet;

/// The data of a partition at a cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionContent {
    /// The blobs, in the order in which a restore applies them.
    pub blobs: Vec<Blob>,
    /// Number of records.
    pub records: u64,
    /// Parts of the content digest, 16 bytes each: one for keys, payloads and expiry times, then one for each
    /// vector column. `None` until the node has read all records.
    pub digests: Option<Vec<Vec<u8>>>,
}

/// Data that never changes: files of the partition, or a page of changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob {
    /// The type of the content.
    pub kind: BlobKind,
    /// Blobs with equal fingerprints have equal content.
    pub fingerprint: Vec<u8>,
    /// Length of the content.
    pub bytes: u64,
    /// With [`BlobKind::Files`], the blob is the concatenation of these files.
    pub files: Vec<BlobFile>,
    /// An unencrypted object of `storage.objects` with the same content.
    pub object: Option<BlobObject>,
}

/// The id and the layout of an object that contains one blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobObject {
    /// The partition that owns the object.
    pub partition: u64,
    /// The log entry that has announced it.
    pub log_index: u64,
    /// Distinguishes the objects of one entry.
    pub random: u64,
    /// Size of its blocks, in bytes.
    pub block_bytes: u32,
}

/// The type of a blob's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobKind {
    /// Files of the partition.
    Files,
    /// A page of keys that were deleted since the base.
    DeletedKeys,
    /// A page of rows that were written since the base.
    WrittenRows,
    /// Replaces [`BlobKind::DeletedKeys`] if the node does not have the base.
    KeptKeys,
}

/// A file of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobFile {
    /// Relative to the folder of the partition.
    pub path: String,
    /// Length of the file.
    pub bytes: u64,
}

/// The facts about a partition at an earlier cut.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BaseState {
    /// Identifies the history of the log that led to the cut.
    pub history_id: u64,
    /// Rows with a higher version were written after the cut.
    pub log_index: u64,
    /// Number of records.
    pub records: u64,
    /// The keys that the partition owned.
    pub owned: KeySet,
}
