//! Reads the replica of the meta group on a stopped node, for an upgrade or a recovery from a lost quorum.

use std::path::Path;

use flotilla_env::{Fault, fs};
use flotilla_log::Lanes;
use flotilla_model::ids::META_GROUP;
use flotilla_raft::forced_membership::StoppedLog;
use flotilla_raft::machine::Machine as _;
use flotilla_raft::snapshot_receiver;

use super::catalogue::Catalogue;
use super::machine::{MetaMachine, PublishedCatalogue};
use crate::command_sets::{COMMAND_SET_MIN, format_of};
use crate::machine::{open_fault, stored_format};

/// Returns the log of the group in `folder`, and the catalogue after all its entries. This includes entries
/// that are not committed yet, because a recovery commits them.
pub async fn read(folder: &Path, lanes: &Lanes) -> Result<(StoppedLog, Catalogue), Fault> {
    snapshot_receiver::recover(folder).map_err(|error| Fault::io(folder, &error))?;
    let log = lanes.group(META_GROUP.0).map_err(|error| open_fault(folder, error))?;
    let log_last = log.state().map_err(|error| open_fault(folder, error))?.last_index;
    let published = PublishedCatalogue::default();
    let mark = MetaMachine::open(folder, log_last, published.clone())?.boot_mark();
    let mut catalogue = published.catalogue.read().clone();
    // No caller waits for the outcomes.
    let log = StoppedLog::read(log, &mark, |command| drop(catalogue.apply(command))).await;
    Ok((log.map_err(|error| Fault::io(folder, &error))?, catalogue))
}

/// Whether only programs with the present internal protocols open the catalogue in `folder`.
pub fn is_upgraded(folder: &Path) -> Result<bool, Fault> {
    snapshot_receiver::recover(folder).map_err(|error| Fault::io(folder, &error))?;
    Ok(stored_format(folder)? >= format_of(COMMAND_SET_MIN))
}

/// Deletes the derived store in `folder`. Call it before a forced entry is appended: the store can be ahead
/// of the log, and would then seem to contain that entry.
pub fn delete_derived_store(folder: &Path) -> Result<(), Fault> {
    let deleted = fs::remove_dir_all(&folder.join("derived")).and_then(|()| fs::sync_dir(folder));
    deleted.map_err(|error| Fault::io(folder, &error))
}
