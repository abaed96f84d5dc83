//! The part of a partition's manifest that contains the state machine's own state. It depends only on the log
//! up to its mark.

use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_model::stored::{self, InvalidMessage, Stored, message};
use flotilla_storage::{Digest, Fault};

use super::timeline::Timeline;
use crate::machine::command::LeaderSegments;
use crate::machine::dedup::Dedup;
use crate::machine::moves::{SlotMoves, TouchedKeys};
use crate::machine::replacements::PartitionReplacements;
use crate::machine::stored_objects::StoredObjects;

/// Starts an encoded state. A new manifest can still contain the state of an older version, which starts with
/// a length, and no length is encoded like this.
const HEADER: [u8; 2] = [0x80, 0x00];

#[derive(Debug, Default, PartialEq)]
pub struct PersistedState {
    /// The log position of the state. Its format belongs to the Raft layer.
    pub mark: Vec<u8>,
    pub dedup: Dedup,
    pub digest: Digest,
    pub moves: SlotMoves,
    /// Keys written since a move began.
    pub touched: TouchedKeys,
    /// Staged records and results of replacements.
    pub replaces: PartitionReplacements,
    pub shared: SharedFiles,
}
message!(PersistedState {
    mark = 1, dedup = 2, digest = 3, moves = 4, touched = 5, replaces = 6, shared = 7,
});

/// The state of the files that the replicas share, and of the history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedFiles {
    /// The last list of segments in the log.
    pub segments: Option<LeaderSegments>,
    pub objects: StoredObjects,
    pub timeline: Timeline,
}
message!(SharedFiles { segments = 1, objects = 2, timeline = 3 });

/// Encodes a [`PersistedState`] without a copy of its parts, which can be large.
pub fn encode(
    mark: &[u8],
    dedup: &Dedup,
    digest: Digest,
    moves: &SlotMoves,
    touched: &TouchedKeys,
    replaces: &PartitionReplacements,
    shared: &SharedFiles,
) -> Vec<u8> {
    let mut bytes = HEADER.to_vec();
    stored::write_nested(1, &mut bytes, &|out| {
        mark.to_vec().write(1, out);
        dedup.write(2, out);
        digest.write(3, out);
        moves.write(4, out);
        touched.write(5, out);
        replaces.write(6, out);
        shared.write(7, out);
    });
    bytes
}

/// Encodes the state of a restored partition at `index`, with these voters.
pub fn restored_state(
    voters: &[NodeId],
    index: LogIndex,
    digest: Digest,
    shared: &SharedFiles,
) -> Result<Vec<u8>, Fault> {
    let PersistedState { dedup, moves, touched, replaces, .. } = PersistedState::default();
    let mark = flotilla_raft::types::restored_mark(voters, index);
    let state = mark.map(|mark| encode(&mark, &dedup, digest, &moves, &touched, &replaces, shared));
    state.map_err(|error| Fault::damaged("the restored state", 0, error.to_string()))
}

impl PersistedState {
    pub fn decode(bytes: &[u8]) -> Result<PersistedState, InvalidMessage> {
        bytes.strip_prefix(&HEADER).map_or_else(|| PersistedState::decode_legacy(bytes), stored::decode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::RejectedRecord;
    use crate::machine::dedup::{ReceivedPiece, RejectedRecords};
    use crate::machine::request_id::RequestId;

    #[test]
    fn persisted_state_round_trips() {
        let id = RequestId::new(3, 4);
        let record = RejectedRecord { key: vec![1], ..RejectedRecord::default() };
        let rejected = RejectedRecords { listed: vec![record], unlisted: 2 };
        let mut dedup = Dedup { pieces: vec![ReceivedPiece::default()], ..Dedup::default() };
        dedup.record(None, id, 9, 2);
        dedup.refuse(None, id, 9, rejected.clone());
        let state = PersistedState {
            mark: b"mark".to_vec(),
            dedup,
            digest: Digest::default(),
            moves: SlotMoves { layout: 7, version_offset: 3, ..SlotMoves::default() },
            touched: TouchedKeys::from([(vec![1, 2], 5)]),
            replaces: PartitionReplacements { generation: 5, ..PartitionReplacements::default() },
            shared: SharedFiles {
                segments: Some(LeaderSegments { leader: NodeId(2), ..LeaderSegments::default() }),
                objects: StoredObjects { placed_at: 8, ..StoredObjects::default() },
                timeline: Timeline { last_write: 6, ..Timeline::default() },
            },
        };
        let PersistedState { mark, dedup, digest, moves, touched, replaces, shared } = &state;
        let bytes = encode(mark, dedup, *digest, moves, touched, replaces, shared);
        assert_eq!(bytes, stored::encode(&state, HEADER.to_vec()));
        let decoded = PersistedState::decode(&bytes).unwrap();
        assert_eq!(decoded.dedup.find_rejected_records(None, id), Some(&rejected));
        assert_eq!(decoded, state);
        assert!((0..bytes.len()).all(|len| PersistedState::decode(&bytes[..len]).is_err()));
    }
}
