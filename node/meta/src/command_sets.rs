//! The command sets: the versions of the log entries. `node/src/machine/log_format.rs` lists their contents.
//!
//! Each node has the set of version 0.2.0. For later ones, the cluster has a durable version, which
//! [`Change::RaiseCommandSet`](crate::catalogue::Change::RaiseCommandSet) raises in two phases:
//!
//! 1. When all nodes run a program with the set, each of them **locks** it: the file `CATALOGUE` gets a
//!    format that older programs do not open, and such programs cannot join. Until then, a node can be
//!    downgraded.
//! 2. When all nodes have reported their lock, the set becomes **active**, and leaders write it.
//!
//! A further set needs a higher [`COMMAND_SET`]. Its commands must wait until it is active.

use bytes::Bytes;

/// The newest set of commands that this version can apply. Replicas report it to their leaders.
pub const COMMAND_SET: u32 = 16;
/// The first command set that nodes lock.
const LOCKED_COMMAND_SET_MIN: u32 = 9;
/// The first command set in which the history has steps of several writes, the server's work, and aliases.
pub const STEPS_COMMAND_SET: u32 = 14;
/// The first command set with learners that follow the load, and with copy sets.
pub const LEARNERS_COMMAND_SET: u32 = 15;
/// The first command set in which rows are patched in place, and in which patches change counters and lists.
pub const PATCHES_COMMAND_SET: u32 = 16;
/// The first command set in which syncs have schemas, keys and intervals. Earlier leaders would drop them.
pub(crate) const SYNC_SCHEMAS_COMMAND_SET: u32 = 16;

/// The formats of the file `CATALOGUE`. All have the same layout.
pub(crate) const COMPATIBLE_FORMAT: u32 = 8;
pub(crate) const FORMAT: u32 = format_of(COMMAND_SET);
/// The difference between a format and the command set that it locks.
const FORMAT_OFFSET: u32 = 3;

/// Precedes a forwarded change, so that a leader from before 0.2.0 cannot decode it. Such a leader would
/// apply only a part of it. Version 0.2.0 sends this prefix, a higher one or none.
pub(crate) const FORWARDED_PREFIX: u8 = 0xf8;

/// Returns the format of the file `CATALOGUE` that only programs with this command set open.
pub(crate) const fn format_of(command_set: u32) -> u32 {
    command_set + FORMAT_OFFSET
}

/// Returns the command set that a file of this format locks; 0 for none.
pub(crate) fn locked_by(format: u32) -> u32 {
    if format >= format_of(LOCKED_COMMAND_SET_MIN) { format - FORMAT_OFFSET } else { 0 }
}

/// Removes the prefix of a forwarded change.
pub(crate) fn without_prefix(command: &Bytes) -> Bytes {
    command.slice(usize::from(command.first() >= Some(&FORWARDED_PREFIX))..)
}
