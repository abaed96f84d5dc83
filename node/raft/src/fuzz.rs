//! Fuzz targets of this crate: log entries, snapshot offers, and the receiver of a snapshot.

// A decoded value must encode, otherwise the target fails.
#![allow(clippy::expect_used)]

mod snapshot_transfer;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::vote::RaftLeaderId as _;
use openraft::{BasicNode, EntryPayload, Membership};
pub use snapshot_transfer::{samples, snapshot};

use super::handler;
use super::types::{Entry, LogId, Proposal, Types, decode_entry, encode_entry};

/// The first byte selects the format of the others: a log entry, a command, or the header of a snapshot
/// offer. Returns the command, if any. No decoder may panic.
pub fn log_entry(bytes: &[u8]) -> Option<Bytes> {
    let (format, bytes) = bytes.split_first()?;
    let bytes = Bytes::copy_from_slice(bytes);
    match format % 3 {
        0 => entry(&bytes),
        1 => Some(bytes),
        _ => {
            drop((handler::offer_end(&bytes), handler::offer_vote(&bytes)));
            None
        }
    }
}

/// Fuzzes the decoder of log entries. Returns the command of the entry, if any.
///
/// **Property.** Decoding never panics. A decoded entry encodes, and decoding it again returns the same
/// entry.
fn entry(bytes: &Bytes) -> Option<Bytes> {
    let decoded = decode_entry(bytes)?;
    let encode = |entry: &Entry| encode_entry(entry).expect("a decoded entry must encode");
    let encoded = encode(&decoded);
    let decoded_again = decode_entry(&encoded).expect("an encoded entry must decode");
    assert_eq!(decoded_again.log_id, decoded.log_id);
    assert_eq!(encode(&decoded_again), encoded);
    match decoded.payload {
        EntryPayload::Normal(proposal) => Some(proposal.0),
        _ => None,
    }
}

/// Returns an encoded entry of each type, for the corpus. One of them contains `command`.
pub fn entries(command: Bytes) -> Vec<Bytes> {
    let nodes: BTreeMap<u64, BasicNode> =
        (1..4).map(|n| (n, BasicNode::new(format!("http://n{n}")))).collect();
    let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).expect("each voter is a node");
    let payloads =
        [EntryPayload::Blank, EntryPayload::Normal(Proposal(command)), EntryPayload::Membership(members)];
    let leader = openraft::alias::LeaderIdOf::<Types>::new(2, 1).to_committed();
    let entry = |(index, payload)| Entry { log_id: LogId::new(leader, index), payload };
    (5..).zip(payloads).map(entry).map(|entry| encode_entry(&entry).expect("it encodes")).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_log_entry_corpus() {
        replay("log_entry", 4_000, |bytes| drop(log_entry(bytes)));
    }

    #[test]
    fn replay_snapshot_corpus() {
        replay("snapshot", 1_000, snapshot);
    }

    #[test]
    #[ignore = "rewrites the seed files of the corpora"]
    fn manual_seeds() {
        for (n, bytes) in samples().iter().enumerate() {
            store_input("snapshot", &format!("seed-{n}"), bytes);
        }
        for (n, bytes) in entries(Bytes::from_static(b"command")).iter().enumerate() {
            store_input("log_entry", &format!("seed-entry-{n}"), &[&[0], &bytes[..]].concat());
        }
    }
}
