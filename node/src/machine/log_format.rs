//! Converts commands to and from log entries: a version byte, followed by a [`Command`] in postcard.
//!
//! A replica skips an entry that it cannot decode, and then differs from the others. So another layout needs
//! a new [command set](flotilla_meta::COMMAND_SET).

use bytes::Bytes;
use flotilla_model::EncodeError;
use flotilla_raft::machine::Rejection;
use serde::Serialize;

use super::command::Command;
pub(super) use super::legacy::entries::is_unbounded;
use super::legacy::entries::{COMMAND_VERSION, FIRST_VERSION, decode_entry};
use super::legacy::times;

const VERSION: u8 = 9;

impl Command {
    /// Encodes the command in the newest layout.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let entry = (VERSION, self);
        // A buffer that grows would copy the records of a large command again.
        postcard::serialize_with_flavor(&entry, Vec::with_capacity(encoded_size(&entry))).map(Bytes::from)
    }

    /// Decodes an entry of this or any older version. All replicas reject an entry that they cannot decode.
    pub fn decode(bytes: &[u8]) -> Result<Command, Rejection> {
        match bytes.split_first() {
            Some((&VERSION, entry)) => postcard::from_bytes(entry),
            Some((&version @ FIRST_VERSION..VERSION, entry)) => {
                decode_entry(version, entry).map(times::compare_by_bytes)
            }
            Some((version, _)) => {
                return Err(Rejection::Unreadable(format!("unknown command version {version}")));
            }
            None => return Err(Rejection::Unreadable("empty command".to_owned())),
        }
        .map_err(|error| Rejection::Unreadable(error.to_string()))
    }
}

/// Returns the size of a value in a log entry, in bytes.
pub(crate) fn encoded_size(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).unwrap_or(0)
}

/// Whether an entry has an evaluation, so that it may read stored records. Reads only its first bytes.
pub(super) fn is_evaluated(entry: &[u8]) -> bool {
    matches!(entry, [COMMAND_VERSION..=VERSION, 1, ..])
}

/// Whether an entry [is unbounded](is_unbounded), or its evaluation marks it as long.
pub(super) fn is_deferrable(entry: &[u8]) -> bool {
    matches!(entry, [COMMAND_VERSION..=VERSION, 1, 1, ..]) || is_unbounded(entry)
}

/// Estimates the work to decode an entry and to store its rows. Reads only its first bytes.
pub(super) fn linear_work(entry: &[u8]) -> usize {
    // Rows are only copied, but the filters and edits of evaluated commands consist of many small values.
    entry.len() * if matches!(entry, [COMMAND_VERSION..=VERSION, 0, ..]) { 1 } else { 16 }
}

#[cfg(test)]
mod tests;
