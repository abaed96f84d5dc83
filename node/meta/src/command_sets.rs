//! The command sets: the versions of the log entries of the catalogue and of the partitions.
//!
//! A replica skips an entry that it cannot decode, and then differs from the others. Each node has
//! [`COMMAND_SET_MIN`]. For later sets, the cluster has a durable version, which
//! [`Change::RaiseCommandSet`](crate::catalogue::Change::RaiseCommandSet) raises in two phases:
//!
//! 1. When all nodes run a program with the set, each of them **locks** it: the file `CATALOGUE` gets a
//!    format that older programs do not open, and such programs cannot join. Until then, a node can be
//!    downgraded.
//! 2. When all nodes have reported their lock, the set becomes **active**, and leaders write it.
//!
//! A further set needs a higher [`COMMAND_SET`]. Its commands must wait until it is active.

/// The newest set of commands that this version can apply. Replicas report it to their leaders.
pub const COMMAND_SET: u32 = 17;
/// The first set of the programs that have the present internal protocols. No earlier one reaches this node,
/// so the node locks this set when it opens a folder.
pub(crate) const COMMAND_SET_MIN: u32 = 17;

/// The oldest and the newest format of the file `CATALOGUE`.
pub(crate) const COMPATIBLE_FORMAT: u32 = 8;
pub(crate) const FORMAT: u32 = format_of(COMMAND_SET);
/// The difference between a format and the command set that it locks.
const FORMAT_OFFSET: u32 = 3;

/// Returns the format of the file `CATALOGUE` that only programs with this command set open.
pub(crate) const fn format_of(command_set: u32) -> u32 {
    command_set + FORMAT_OFFSET
}

/// Returns the command set that a file of this format locks.
pub(crate) fn locked_by(format: u32) -> u32 {
    format.saturating_sub(FORMAT_OFFSET)
}
