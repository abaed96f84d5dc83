//! The id by which a state machine recognizes the retry of a write.

use serde::{Deserialize, Serialize};

/// Identifies a request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number that the client chose.
    pub client: u64,
    /// Increases with each write of the client.
    pub serial: u64,
    /// The [`content_hash`](flotilla_proto::content_hash) of the write, which is the same in a retry. 0:
    /// unknown.
    pub content_hash: u64,
}

impl RequestId {
    /// Creates an id without the hash of the write.
    pub fn new(client: u64, serial: u64) -> RequestId {
        RequestId { client, serial, content_hash: 0 }
    }
}
