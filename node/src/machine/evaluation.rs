//! The results of filters and patches, as the leader has computed them before its proposal.
//!
//! A state machine cannot stop, and repeats its work after each restart. So it evaluates only a few small
//! records itself. For all others, the command contains the results, which the leader has computed under the
//! meter of the request. The key and the write index identify the content of a row, on all replicas. A result
//! therefore holds until the row is written again. If too many rows lack a valid result, all replicas reject
//! the command without a change, and the leader evaluates these rows.
//!
//! These types are a part of the log's layout.

use std::collections::BTreeMap;

use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_storage::StoredRow;
use serde::{Deserialize, Serialize};

/// The work that a leader leaves to the state machines for one command, in the worst case.
pub(super) const MACHINE_WORK_MAX: usize = 16 * flotilla_meter::MILLISECOND;
/// The work to decode, check and encode one byte of a payload.
pub(super) const PAYLOAD_BYTE_WORK: usize = 8;

/// See the module. The default contains no results.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// Whether the state machine rewrites so much that the start and the stop of a replica should not wait.
    pub is_long: bool,
    /// Maximum total weight of the rows that the state machine evaluates itself.
    pub weight_max: usize,
    /// By encoded key: for a write of listed records, and for a patch by filter with an object store.
    pub verdicts: BTreeMap<Vec<u8>, KeyVerdict>,
    /// For a write by filter: `matches` covers the rows up to this write index.
    pub at: LogIndex,
    /// The records that matched the filter at that log index.
    pub matches: MatchSet,
}

/// The result of all items of a command with one key.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct KeyVerdict {
    /// The write index of the evaluated row; `None` if the key had no record.
    pub write_index: Option<LogIndex>,
    /// The reasons for the rejected items, by their position among the items of this key.
    pub rejected: BTreeMap<u32, String>,
    /// The patched row, if the state machine would need many passes over it, or the object store. For a patch
    /// by filter, the row before the patch.
    pub row: Option<StoredRow>,
    /// The size of the row that the state machine writes again, in bytes.
    pub rewritten_bytes: usize,
}

/// A set of records, in a form that does not depend on the segments of a replica.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum MatchSet {
    /// For few records.
    Keys(Vec<Key>),
    /// Valid only while none of the evaluated rows is overwritten or deleted.
    Bitmap {
        /// Number of all evaluated rows.
        rows: u64,
        /// One bit for each of them, in the order of the keys.
        bits: Vec<u8>,
    },
}

impl Default for MatchSet {
    fn default() -> MatchSet {
        MatchSet::Keys(Vec::new())
    }
}

/// The weight of a row that earlier items of its command can have enlarged.
pub(super) const REPEATED_KEY_WEIGHT: usize = 1 << 20;

/// Returns roughly the bytes that an evaluation of the row reads. The result of a command depends on it, so a
/// change of the weights needs a new command set.
pub(super) fn weight(row: &StoredRow) -> usize {
    256 + row.key.len()
        + row.payload.len()
        + row.vectors.iter().map(|vector| vector.values.len()).sum::<usize>()
}
