//! The reads and writes of records, independent of the API that requests them. [`crate::query`] contains the
//! searches.
//!
//! An action contains no collection and no filter, because the router stores these in the same way for all
//! requests.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::patch::{Patch, PayloadEdit};
use crate::payload_change::PayloadChange;
use crate::query::ScanOrder;
use crate::record::Key;

/// The parts of each record that a read returns, besides its key and its version.
#[derive(Clone, Debug, Default)]
pub struct RecordContent {
    /// The whole payload.
    pub with_payload: bool,
    /// All vectors.
    pub with_vectors: bool,
    /// Only these dotted paths of the payload. Overrides `with_payload`.
    pub fields: Vec<String>,
}

/// Reads records by key.
#[derive(Debug)]
pub struct Get {
    /// Valid keys, in the order of the result.
    pub keys: Vec<Key>,
    /// The parts to return.
    pub content: RecordContent,
}

/// Counts the records that match the filter.
#[derive(Debug)]
pub struct Count;

/// Reads the records that match the filter, page by page.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    /// Number of records in the page or in the whole stream; 0: the default.
    pub limit: u32,
    /// The token of the previous page; empty for the first one.
    pub next: String,
    /// The parts to return.
    pub content: RecordContent,
    /// The default is the ascending order of keys.
    pub order: ScanOrder,
    /// Only the text keys with this prefix.
    pub key_prefix: Option<String>,
    /// The first key. Its record need not exist.
    pub from_key: Option<Key>,
    /// Only smaller keys.
    pub before_key: Option<Key>,
    /// Present if the result is an Arrow table.
    pub table: Option<TableOptions>,
}

/// The options of a scan that returns an Arrow table.
#[derive(Clone, Debug, Default)]
pub struct TableOptions {
    /// An IPC stream with the columns to return; empty: all that the records need.
    pub schema: Bytes,
    /// Whether the rows of all partitions are sorted together, also in a scan by key without a limit.
    pub is_sorted: bool,
    /// Whether a plan stores the present state as a moment.
    pub is_pinned: bool,
    /// The number of rows of a split in a plan; 0: the default.
    pub split_rows: u32,
}

/// The effect of a write. For upserts and listed patches, the filter is a condition on the stored record.
#[derive(Clone, Debug)]
pub enum Change {
    /// Inserts or replaces records.
    Upsert {
        /// Encoded, because the router forwards them unchanged.
        records: Vec<Bytes>,
        /// The condition for each record.
        mode: WriteMode,
        /// Applies to the records without an expiry time; 0: they do not expire.
        ttl_ms: u64,
    },
    /// Deletes the records with these valid keys.
    Delete(Vec<Key>),
    /// Deletes the records that match the filter.
    DeleteMatching,
    /// Patches the listed records.
    Patch(PatchBatch),
    /// Patches the records that match the filter.
    PatchMatching(PayloadEdit),
}

/// The records that an upsert writes. The numbers are those of the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// All records.
    Upsert = 0,
    /// Those with a new key.
    InsertOnly = 1,
    /// Those with an existing key.
    UpdateOnly = 2,
    /// Those with the version of the stored record. The version 0 requires a new key.
    IfVersion = 3,
    /// All records. Existing ones keep the parts that the new ones lack. Nodes receive patches and inserts.
    Merge = 4,
}

/// Patches that apply in their order.
#[derive(Clone, Debug, Default)]
pub struct PatchBatch {
    /// A key can occur several times.
    pub patches: Vec<Patch>,
    /// Applies to the record of each patch, before the patch.
    pub change: Option<PayloadChange>,
    /// The hashes of the texts that derived vectors were computed from: by the position of the patch in the
    /// request, and by the name of the vector.
    pub text_hashes: BTreeMap<u32, BTreeMap<String, u64>>,
    /// Whether the background fill sends the patches, so that the records keep their versions.
    pub is_fill: bool,
}

impl Change {
    /// Returns the number of listed records, or `None` if the filter selects them.
    pub fn item_count(&self) -> Option<usize> {
        match self {
            Change::Upsert { records, .. } => Some(records.len()),
            Change::Delete(keys) => Some(keys.len()),
            Change::Patch(batch) => Some(batch.patches.len()),
            Change::DeleteMatching | Change::PatchMatching(_) => None,
        }
    }
}
