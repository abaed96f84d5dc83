//! The openraft type configuration of all groups, and the encoding of log entries.

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_model::EncodeError;
use openraft::alias::{LogIdOf, StoredMembershipOf, VoteOf};
use openraft::{BasicNode, EntryPayload, Membership};
use serde::{Deserialize, Serialize};

use crate::machine::Reply;

/// A proposed command as opaque bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal(pub Bytes);

impl std::fmt::Debug for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl std::fmt::Display for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// Types of all Raft groups.
    pub Types:
        D = Proposal,
        R = Reply,
        NodeId = u64,
        Node = BasicNode,
);

/// Position of an entry: term, leader and index.
pub type LogId = LogIdOf<Types>;
/// The vote of a replica.
pub type Vote = VoteOf<Types>;
/// A membership and the log id of its entry.
pub type StoredMembership = StoredMembershipOf<Types>;
/// A log entry.
pub type Entry = openraft::alias::EntryOf<Types>;

/// The position of a state machine's state: the last applied entry and the membership at that point. The
/// state machine stores it as opaque bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Mark {
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The membership at that entry.
    pub membership: StoredMembership,
}

/// Returns the encoded mark of a restored state at `index`, with these voters. The state looks
/// like the result of a log that the first one wrote in term 0, and that all have purged since.
pub fn restored_mark(voters: &[flotilla_model::ids::NodeId], index: u64) -> Result<Vec<u8>, EncodeError> {
    use openraft::vote::RaftLeaderId as _;
    let leader =
        openraft::alias::LeaderIdOf::<Types>::new(0, voters.first().map_or(0, |node| node.0)).to_committed();
    let members = Membership::new_with_defaults(vec![voters.iter().map(|node| node.0).collect()], []);
    let membership = StoredMembership::new(Some(LogId::new(leader, 0)), members);
    postcard::to_vec(&Mark { applied: Some(LogId::new(leader, index)), membership })
}

#[derive(Serialize, Deserialize)]
enum EntryHeader {
    Blank,
    Normal,
    Membership(Membership<u64, BasicNode>),
}

/// Encodes an entry for the log: length of the header (u32, little endian), header (log id and type, as
/// postcard), command. Decoding does not copy the command.
pub fn encode_entry(entry: &Entry) -> Result<Bytes, EncodeError> {
    let (head, command) = match &entry.payload {
        EntryPayload::Blank => (EntryHeader::Blank, &[][..]),
        EntryPayload::Normal(proposal) => (EntryHeader::Normal, &proposal.0[..]),
        EntryPayload::Membership(membership) => (EntryHeader::Membership(membership.clone()), &[][..]),
    };
    let head = postcard::to_vec(&(&entry.log_id, head))?;
    let mut body = BytesMut::with_capacity(4 + head.len() + command.len());
    body.put_u32_le(u32::try_from(head.len()).unwrap_or(u32::MAX));
    body.put_slice(&head);
    body.put_slice(command);
    Ok(body.freeze())
}

/// Decodes an entry. Returns `None` if the bytes are invalid.
pub fn decode_entry(body: &Bytes) -> Option<Entry> {
    let head_len = u32::from_le_bytes(body.get(..4)?.try_into().ok()?) as usize;
    let head = body.get(4..4usize.checked_add(head_len)?)?;
    let (log_id, head): (LogId, EntryHeader) = postcard::from_bytes(head).ok()?;
    let payload = match head {
        EntryHeader::Blank => EntryPayload::Blank,
        EntryHeader::Normal => EntryPayload::Normal(Proposal(body.slice(4 + head_len..))),
        EntryHeader::Membership(membership) => EntryPayload::Membership(membership),
    };
    Some(Entry { log_id, payload })
}

/// Encodes a message between replicas.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, EncodeError> {
    postcard::to_vec(value).map(Bytes::from)
}
