//! The write-ahead log of a node. It stores the entries of all Raft groups and their *marks* (vote, committed
//! log id, last purge) in a few append-only files.
//!
//! **Design.** A node has K *lanes* (default 4); group g writes to lane g mod K. A lane is one sequence of
//! records, cut into preallocated *segments*. One loop per lane takes all queued writes, writes them at once,
//! syncs once, and then calls the callbacks in queue order (group commit). Payloads are opaque bytes; this
//! crate does not depend on Raft.
//!
//! **Guarantees for a group.** [`GroupLog::read`] returns an entry as soon as [`GroupLog::append`] has
//! returned. The entry is durable when its callback runs. Callbacks of a group run in the order of its calls.
//! Votes, truncations, purges and removals are durable when their future completes. The committed mark is
//! only a hint: it reaches the disk with the next sync.
//!
//! **Invariants.**
//! - *sequence*: the records of a lane are numbered without gaps across all its segments.
//! - *run*: each record contains the number of records written before it since the last sync. A valid record
//!   of a later run therefore proves that every earlier record was durable once.
//! - *prefix*: segments are deleted from the oldest on, never in the middle, so a truncation record outlives
//!   the entries that it truncated. Before the lane deletes a segment, it copies the marks in it to the end
//!   of the log (`writer/reclaim`).
//! - *poison*: after a failed write or sync a lane rejects all further writes until the node restarts. It
//!   does not repeat the sync, because the kernel may have dropped the pages that it could not write. A full
//!   disk does not poison: the lane waits for free space and then continues ([`GroupLog::disk_full_reason`]
//!   returns the reason meanwhile). A purge waits too, so the space must be freed elsewhere.
//!
//! **Recovery** replays all records in order (`recovery`).
//! - Bytes after the last valid record are a *torn tail* if no valid record of a later run follows. Recovery
//!   cuts the torn tail off and reports it.
//! - All other unreadable bytes are *damage*. Recovery quarantines the groups that may be affected and
//!   reports file and offset; the other groups remain available. A quarantined group is rebuilt from another
//!   replica after [`Lanes::remove_group`].
//! - Recovery cannot distinguish bit rot in the last run from a torn write. To keep that window small, an
//!   idle lane appends a `Durable` record, without a sync of its own.
//! - A lane that lost its newest segment file looks like a shorter lane. Recovery detects every other missing
//!   file.
//!
//! **Size.** The owner of a group purges its entries. A group that rarely purges keeps old segments alive. If
//! a lane is larger than [`Options::segments_max`] full segments, it copies the live entries of the oldest
//! one to the end, provided that at most a quarter of that segment or of the lane is live. [`Lanes::shrink`]
//! reduces quiet lanes to their live entries. A lane uses 12 bytes of memory per live entry, and caches the
//! newest bodies up to a total limit.

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod group;
mod lane;
mod lanes;
mod live_index;
mod record;
mod recovery;
mod segment;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
pub use lanes::{GroupLog, Lanes};
pub use record::BODY_BYTES_MAX;
use smart_default::SmartDefault;

/// Number of a group. The group writes to lane `id % lanes`.
pub type GroupId = u64;

/// Longest vote, committed mark or purge id, in bytes. Small, because the lane copies them whenever it
/// deletes their segment.
pub const MARK_BYTES_MAX: usize = 64 << 10;

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Index in the group's log.
    pub index: u64,
    /// Opaque content, at most [`BODY_BYTES_MAX`] bytes.
    pub body: Bytes,
}

/// Layout and limits of the lanes.
#[derive(Clone, Debug, SmartDefault)]
pub struct Options {
    /// Lanes of a new folder (default 4, 1 to 256). An existing folder keeps its number.
    #[default(4)]
    pub lanes: usize,
    /// Maximum size of a segment file in bytes (default 64 MiB, 4 KiB to 1 GiB). The first files of a lane
    /// are smaller. A longer record gets its own segment.
    #[default(64 << 20)]
    pub segment_bytes: u64,
    /// Whether to sync (default true). If false, a power failure may lose acknowledged writes; use it for
    /// measurements only.
    #[default(true)]
    pub sync: bool,
    /// Cache for the bodies of recent entries in bytes, over all lanes (default 64 MiB).
    #[default(64 << 20)]
    pub cache_bytes: usize,
    /// Number of queued records per lane above which callers wait (default 8192).
    #[default(8192)]
    pub queue_records: usize,
    /// Number of queued bytes per lane above which callers wait (default 32 MiB). An empty queue accepts a
    /// larger append.
    #[default(32 << 20)]
    pub queue_bytes: usize,
    /// Size of a lane, in full segments, above which the lane copies live entries out of the oldest one
    /// (default 8).
    #[default(8)]
    pub segments_max: usize,
    /// Whether several callers are active (default: never). A lane then syncs a large batch in steps, so
    /// that the syncs of the other lanes do not wait for all of it.
    #[default(_code = "|| false")]
    pub is_contended: fn() -> bool,
}

/// Index range and last purge of a group's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// Index of the first entry. If the log is empty: the index that the next entry must have, or 0 if any
    /// index is valid.
    pub first_index: u64,
    /// Index of the last entry; `None` if the log is empty.
    pub last_index: Option<u64>,
    /// The last purge: the highest purged index and the id that the caller passed with it.
    pub purged: Option<(u64, Bytes)>,
}

/// Errors that log calls return.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// A write or sync of the lane failed. The lane rejects writes until the node restarts.
    #[error("log lane {lane} is poisoned and rejects writes until the node restarts: {reason}")]
    Poisoned {
        /// Number of the lane, from 0.
        lane: usize,
        /// The first failure.
        reason: String,
    },
    /// The log is closed or closing.
    #[error("the log is closed")]
    Closed,
    /// The group of this handle was removed.
    #[error("group {0} was removed from the log")]
    Removed(GroupId),
    /// The group may have lost records. Call [`Lanes::remove_group`], then rebuild it from another replica.
    #[error("group {group} is quarantined and must be rebuilt from another replica: {damage}")]
    Quarantined {
        /// The group to remove and rebuild.
        group: GroupId,
        /// The damage that was found.
        damage: Damage,
    },
    /// The index of an appended entry does not follow the last one.
    #[error("group {group} expects the entry with index {expected}, got index {got}")]
    NotContiguous {
        /// The group that rejected the entry.
        group: GroupId,
        /// The index the next entry must have.
        expected: u64,
        /// The index of the rejected entry.
        got: u64,
    },
    /// A truncation would remove purged entries.
    #[error("group {group} is purged up to index {purged} and cannot be truncated to index {index:?}")]
    BelowPurge {
        /// The group that rejected the truncation.
        group: GroupId,
        /// The highest purged index.
        purged: u64,
        /// The requested last index; `None` if all entries were to be removed.
        index: Option<u64>,
    },
    /// An entry body or a mark exceeds its size limit.
    #[error("the body of a log record has {bytes} bytes, the limit is {max} bytes")]
    TooLarge {
        /// Length of the body in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The disk has no room for a copy of the lane's live entries.
    #[error("the compaction of log lane {lane} needs {missing_bytes} more bytes of free disk space")]
    LacksSpace {
        /// Number of the lane, from 0.
        lane: usize,
        /// The additional space that the compaction needs.
        missing_bytes: u64,
    },
    /// The lane cannot delete its old segments, because they contain damage.
    #[error(
        "log lane {lane} keeps its files, because they are damaged; restart the node after its replicas are rebuilt"
    )]
    KeepsDamage {
        /// Number of the lane, from 0.
        lane: usize,
    },
    /// A record on disk does not match its checksum.
    #[error("damaged log record: {0}")]
    Corrupt(Damage),
    /// The operating system returned an error for a read.
    #[error("cannot read the log: {0}")]
    Io(String),
}

/// Errors that prevent opening the log.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O error; the text names the file. `WouldBlock`: another process has locked the folder.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The `FORMAT` file is unreadable or has an unsupported version, or it is missing although lanes contain
    /// records.
    #[error("{file}: {reason}")]
    Format {
        /// Path of the file with the problem.
        file: PathBuf,
        /// Description of the problem.
        reason: String,
    },
}

/// The groups that a damage may affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageScope {
    /// Only this group; the damaged record contains its number.
    Group(GroupId),
    /// Every group of this lane, because the group of the damaged bytes is unknown.
    Lane(usize),
}

/// A part of the log that does not match its checksum, or is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The segment file, or the lane's folder if files are missing.
    pub file: PathBuf,
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Description of the damage.
    pub reason: String,
    /// The groups that may be affected.
    pub scope: DamageScope,
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at byte {}: {}", self.file.display(), self.offset, self.reason)
    }
}

/// An incomplete write at the end of a lane that recovery cut off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub file: PathBuf,
    /// End of the valid records, in bytes.
    pub offset: u64,
    /// Description of the bytes that follow.
    pub reason: String,
}

/// Report about the recovery of all lanes.
#[derive(Clone, Debug, Default)]
pub struct RecoveryReport {
    /// All healthy groups, sorted by number.
    pub groups: Vec<(GroupId, GroupState)>,
    /// Incomplete writes that were cut off.
    pub torn: Vec<TornTail>,
    /// All damage found, including damage that no longer affects a group.
    pub damage: Vec<Damage>,
    /// Groups that must be rebuilt, each with the first damage that may affect it.
    pub quarantined: Vec<(GroupId, Damage)>,
    /// Number of replayed records.
    pub records: u64,
}

/// Counters since opening, summed over all lanes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Records written, including marks.
    pub records: u64,
    /// Bytes written, including record headers.
    pub bytes: u64,
    /// Number of syncs. Several writes can share one.
    pub syncs: u64,
    /// Total duration of all syncs, in microseconds.
    pub sync_micros: u64,
    /// Longest sync, in microseconds.
    pub sync_micros_max: u64,
    /// Current number of segment files.
    pub segments: u64,
    /// Bytes currently queued.
    pub queued_bytes: u64,
    /// Bytes of entry bodies currently cached.
    pub cached_bytes: u64,
    /// Lanes that currently wait for free disk space.
    pub lanes_full: u64,
    /// Lanes that reject writes after a failure.
    pub lanes_poisoned: u64,
}
