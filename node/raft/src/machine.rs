//! The interface between a Raft group and its state machine: commands as bytes in, replies out.

use std::path::Path;

use bytes::Bytes;
use flotilla_env::Fault;
use flotilla_model::ids::LogIndex;
use serde::{Deserialize, Serialize};

/// The work of one command on a thread of the runtime, in the units of the meter: about 1 ms.
pub const INLINE_WORK_MAX: usize = 1_000_000;

/// The reply to a command. It is the same on every replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The entry contained no command.
    #[default]
    Empty,
    /// The command was applied.
    Written {
        /// Number of written or deleted records.
        affected: u64,
        /// Number of written records with a new key.
        inserted: u64,
        /// Log index of the command that made the change; for a repeated request, of its first attempt.
        log_index: LogIndex,
    },
    /// The command was rejected and changed nothing.
    Rejected(Rejection),
    /// Reply of the catalogue, encoded by the meta layer.
    Catalogue(Vec<u8>),
    /// Each record of the command was accepted or rejected separately.
    PerRecord {
        /// Number of written records.
        affected: u64,
        /// Number of written records with a new key.
        inserted: u64,
        /// Log index of the command that made the change; for a repeated request, of its first attempt.
        log_index: LogIndex,
        /// The rejected records, each with its position in the command, in ascending order.
        rejected: Vec<(u32, RejectedRecord)>,
        /// Number of further rejected records that are not listed. Always 0 for a command that names its
        /// records.
        unlisted: u64,
    },
}

/// Reason why every replica rejects a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// The command refers to another incarnation of the collection.
    OtherIncarnation,
    /// The request is older than all remembered requests of its client, so it is unknown whether it was
    /// applied.
    TooOld {
        /// Serial number of the request.
        serial: u64,
        /// Highest serial number that is no longer remembered.
        forgotten: u64,
    },
    /// The encoding of the command is unknown, because a newer version wrote it.
    Unreadable(String),
    /// Some keys of the command are being moved or now belong to another partition.
    Moved,
    /// The step of a slot move was rejected.
    Step(StepRejection),
    /// The request was applied, but the list of its rejected records is no longer remembered.
    ResultForgotten {
        /// Serial number of the request.
        serial: u64,
    },
    /// The command would change more records or bytes than the limit allows.
    LimitExceeded {
        /// The field of the request.
        field: String,
        /// The value and the limit.
        reason: String,
    },
    /// The step of a replacement was rejected.
    Replace(ReplaceRejection),
    /// The partition would exceed its maximum number of records.
    PartitionFull,
    /// The client has already used the id of the request for another write.
    ReusedId {
        /// The random number that the client chose.
        client: u64,
        /// Serial number of the request.
        serial: u64,
    },
    /// The command is too expensive, unless the leader evaluates it on the present records.
    NeedsEvaluation,
}

/// The state machine that a Raft group replicates.
pub trait Machine: Send + Sync + 'static {
    /// Returns the mark of the current state, as last passed to [`Machine::publish`]; empty for a new
    /// machine. Called once at boot. Raft then applies the entries after this mark.
    fn boot_mark(&self) -> Vec<u8>;

    /// Returns the mark of the durable state. The log may be purged up to this mark. Never ahead of the
    /// current state.
    fn durable_mark(&self) -> Vec<u8>;

    /// Applies the command at `index`. Readers see its effect only after [`Machine::publish`].
    fn apply(&mut self, index: LogIndex, command: &Bytes) -> Result<Reply, Fault>;

    /// Like [`Machine::apply`], on a thread of the runtime. Adds an estimate to `work`. Returns `None`
    /// without a change if the command may exceed [`INLINE_WORK_MAX`].
    fn try_apply(
        &mut self,
        index: LogIndex,
        command: &Bytes,
        work: &mut usize,
    ) -> Option<Result<Reply, Fault>> {
        *work = work.saturating_add(command.len());
        Some(self.apply(index, command))
    }

    /// Whether the command can take any time. The other groups of its owner do not wait for it.
    fn is_unbounded(&self, _command: &[u8]) -> bool {
        false
    }

    /// Whether the command takes so long that neither the start nor the stop of its group waits for it.
    fn is_deferrable(&self, command: &[u8]) -> bool {
        self.is_unbounded(command)
    }

    /// Returns a number for the party whose share the long commands use.
    fn owner(&self) -> Option<u64> {
        None
    }

    /// Whether [`Machine::publish`] must precede the next command.
    fn must_publish(&self) -> bool {
        false
    }

    /// Ends a batch and makes all applied commands up to `index` visible. `mark` describes this position.
    fn publish(&mut self, index: LogIndex, mark: Vec<u8>) -> Result<(), Fault>;

    /// Creates hard links to the durable state in the folder `into`, and returns the mark of that state.
    /// Another replica that lags too far replaces its folder with these files. `into` is on the same file
    /// system and may not exist yet. Returns an empty mark if no durable state exists.
    fn link(&mut self, into: &Path) -> Result<Vec<u8>, Fault>;

    /// Makes as much state durable as possible without waiting for further commands. Called before the log is
    /// purged. Afterwards [`Machine::durable_mark`] returns the new position.
    fn checkpoint(&mut self) -> Result<(), Fault>;

    /// Whether long commands should wait, because the machine must free memory first.
    fn is_short_of_memory(&self) -> bool {
        false
    }
}

/// Reason why a step of a slot move was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepRejection {
    /// Another move is running or must be cleaned up first.
    Busy,
    /// A newer driver has taken over the move.
    Superseded,
    /// The move does not exist on this partition, or it has ended.
    Ended,
    /// The step does not follow the previous one.
    OutOfOrder,
    /// Too many keys changed during the move. Start it again.
    Overflowed,
}

/// Reason why a step of a replacement was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplaceRejection {
    /// Slots are being moved. A replacement cannot run at the same time.
    Moving,
    /// The replacement does not exist on this partition, or it has ended.
    Unknown,
    /// The part does not follow the previous one.
    OutOfOrder,
    /// The partition has the maximum number of open replacements.
    Full,
    /// A record has changed since the leader found it unchanged.
    Changed,
}

/// A record that a request did not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedRecord {
    /// Encoded key of the record.
    pub key: Vec<u8>,
    /// Position among the records with this key in the request, starting at 0.
    pub occurrence: u32,
    /// Version of the existing record; 0 if the record does not exist.
    pub version: LogIndex,
    /// Reason for the rejection.
    pub reason: String,
}
