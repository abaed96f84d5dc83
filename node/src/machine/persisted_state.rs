//! The part of a partition's manifest that contains the state machine's own state. It depends only on the log
//! up to its mark. The format version of the manifest covers it.

use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_model::{DecodeError, EncodeError};
use flotilla_storage::{Digest, Fault};
use serde::{Deserialize, Serialize};

use super::timeline::Timeline;
use crate::machine::command::LeaderSegments;
use crate::machine::dedup::Dedup;
use crate::machine::moves::{SlotMoves, TouchedKeys};
use crate::machine::replacements::PartitionReplacements;
use crate::machine::stored_objects::StoredObjects;

#[derive(Debug, Default, Deserialize)]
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
    /// It follows the additions.
    #[serde(skip)]
    pub shared: SharedFiles,
}

/// The state of the files that the replicas share, and of the history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedFiles {
    /// The last list of segments in the log.
    pub segments: Option<LeaderSegments>,
    /// It follows the list, which then has no leader if it is missing.
    pub objects: StoredObjects,
    /// It follows the objects.
    pub timeline: Timeline,
}

/// The values that version 0.1.0 lacks. They follow the state, so that its layout stays the same.
#[derive(Serialize, Deserialize)]
struct Additions {
    version_offset: u64,
    /// The numbers of unchanged and of kept records of each applied replacement.
    counts: Vec<(u64, u64)>,
}

/// Encodes the fields of [`PersistedState`] in their order.
pub fn encode(
    mark: &[u8],
    dedup: &Dedup,
    digest: Digest,
    moves: &SlotMoves,
    touched: &TouchedKeys,
    replaces: &PartitionReplacements,
    SharedFiles { segments, objects, timeline }: &SharedFiles,
) -> Result<Vec<u8>, EncodeError> {
    let counts = replaces.applied.iter().map(|applied| (applied.unchanged, applied.kept)).collect();
    let additions = Additions { version_offset: moves.version_offset, counts };
    let bytes = postcard::to_vec(&(mark, dedup, digest, moves, touched, replaces))?;
    timeline.encode(postcard::serialize_with_flavor(
        &(additions, segments.clone().unwrap_or_default(), objects),
        bytes,
    )?)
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
    let state = mark.and_then(|mark| encode(&mark, &dedup, digest, &moves, &touched, &replaces, shared));
    state.map_err(|error| Fault::damaged("the restored state", 0, error.to_string()))
}

impl PersistedState {
    /// The state of an older version can end before each part that follows its own fields.
    pub fn decode(bytes: &[u8]) -> Result<PersistedState, DecodeError> {
        let (mut state, rest) = postcard::take_from_bytes::<PersistedState>(bytes)?;
        if !rest.is_empty() {
            let (Additions { version_offset, counts }, rest) = postcard::take_from_bytes(rest)?;
            if !rest.is_empty() {
                let (segments, rest) = postcard::take_from_bytes::<LeaderSegments>(rest)?;
                state.shared.segments = Some(segments).filter(|segments| segments.leader != NodeId(0));
                if !rest.is_empty() {
                    let timeline;
                    (state.shared.objects, timeline) = postcard::take_from_bytes(rest)?;
                    state.shared.timeline =
                        if timeline.is_empty() { Timeline::default() } else { Timeline::decode(timeline)? };
                }
            }
            state.moves.version_offset = version_offset;
            for (applied, (unchanged, kept)) in state.replaces.applied.iter_mut().zip(counts) {
                applied.unchanged = unchanged;
                applied.kept = kept;
            }
        }
        Ok(state)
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
        let moves = SlotMoves { layout: 7, ..SlotMoves::default() };
        let touched = TouchedKeys::from([(vec![1, 2], 5)]);
        let replaces = PartitionReplacements { generation: 5, ..PartitionReplacements::default() };
        let digest = Digest::default();
        let bytes =
            encode(b"mark", &dedup, digest, &moves, &touched, &replaces, &Default::default()).unwrap();
        let first_layout =
            postcard::to_vec(&(&b"mark"[..], &dedup, digest, &moves, &touched, &replaces)).unwrap();
        assert!(bytes.starts_with(&first_layout));
        assert_eq!(PersistedState::decode(&first_layout).unwrap().dedup, dedup);
        let decoded = PersistedState::decode(&bytes).unwrap();
        assert_eq!(decoded.dedup.find_rejected_records(None, id), Some(&rejected));
        assert_eq!((decoded.mark, decoded.dedup, decoded.digest), (b"mark".to_vec(), dedup, digest));
        assert_eq!((decoded.moves, decoded.touched, decoded.replaces), (moves, touched, replaces));
        let raised = SlotMoves { version_offset: 3, ..SlotMoves::default() };
        let segments = Some(LeaderSegments { leader: NodeId(2), ..LeaderSegments::default() });
        let objects = StoredObjects { placed_at: 8, ..StoredObjects::default() };
        for shared in [
            SharedFiles { segments: segments.clone(), ..SharedFiles::default() },
            SharedFiles { segments, objects: objects.clone(), ..SharedFiles::default() },
            SharedFiles { segments: None, objects, ..SharedFiles::default() },
        ] {
            let PersistedState { dedup, touched, replaces, .. } = PersistedState::default();
            let longer = encode(b"mark", &dedup, digest, &raised, &touched, &replaces, &shared).unwrap();
            let decoded = PersistedState::decode(&longer).unwrap();
            assert_eq!((&decoded.moves, decoded.shared), (&raised, shared));
        }
        assert!((0..first_layout.len()).all(|len| PersistedState::decode(&bytes[..len]).is_err()));
    }
}
