//! The first step of every write: separates new requests from repeated ones, and checks whether the keys can
//! be written here.
//!
//! Repeated requests are answered from the deduplication windows of their keys
//! ([`dedup`](crate::machine::dedup)). Keys that are moving are rejected ([`moves`](crate::machine::moves)).

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::filter::Filter;
use flotilla_model::ids::LogIndex;
use flotilla_model::key_set::KeySet;
use flotilla_model::record::Key;
use flotilla_raft::machine::{RejectedRecord, Rejection, Reply};
use flotilla_storage::WriteCount;

use super::apply_error::ApplyResult;
use super::{LogEntry, PartitionMachine};
use crate::machine::command::FieldTypes;
use crate::machine::dedup::WindowId;
use crate::machine::evaluation::Evaluation;
use crate::machine::request_id::RequestId;

/// The new and the repeated parts of a command, by deduplication window.
pub(super) struct AdmittedItems<T> {
    pub(super) new_items: Vec<(WindowId, Vec<T>)>,
    pub(super) repeated_items: Vec<(WindowId, Vec<T>)>,
    pub(super) repeated_count: WriteCount,
    repeated_at: LogIndex,
}

impl<T> AdmittedItems<T> {
    fn new() -> AdmittedItems<T> {
        let repeated_count = WriteCount::default();
        AdmittedItems { new_items: Vec::new(), repeated_items: Vec::new(), repeated_count, repeated_at: 0 }
    }

    /// Returns the log index of the reply. A retry that changes nothing returns that of its first attempt.
    pub(super) fn reply_index(&self, entry: LogEntry) -> LogIndex {
        if self.new_items.is_empty() { self.repeated_at } else { entry.index }
    }
}

impl PartitionMachine {
    /// Returns the keys that cannot be written here, because the partition gave them away or does not own
    /// them yet.
    fn closed(&self) -> &KeySet {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::EpochUnchecked) {
            return &KeySet::Empty;
        }
        &self.presence.write_closed
    }

    /// Separates the new items of a command from the repeated ones. Rejects the command if a new item cannot
    /// be written here.
    pub(super) fn admit<T>(
        &self,
        request: Option<RequestId>,
        items: Vec<T>,
        key: impl Fn(&T) -> Vec<u8>,
    ) -> Result<AdmittedItems<T>, Rejection> {
        let dedup = self.published_state.dedup.lock();
        let mut groups: BTreeMap<WindowId, Vec<T>> = BTreeMap::new();
        if dedup.pieces.is_empty() || items.is_empty() {
            groups.insert(None, items);
        } else {
            for item in items {
                groups.entry(dedup.window_id(&key(&item))).or_default().push(item);
            }
        }

        // After a slot move, one command can be a retry for some windows and new for the others.
        let mut admitted = AdmittedItems::new();
        for (window, items) in groups {
            match request.and_then(|request| dedup.find_reply(window, request)) {
                Some(Reply::Rejected(rejection)) => return Err(rejection),
                Some(Reply::Written { affected, inserted, log_index }) => {
                    // A reply that came with a slot move also counts keys that stayed in the source.
                    let keys: BTreeSet<Vec<u8>> = items.iter().map(&key).collect();
                    let keys = keys.len() as u64;
                    admitted.repeated_count +=
                        WriteCount { affected: affected.min(keys), inserted: inserted.min(keys) };
                    admitted.repeated_at = admitted.repeated_at.max(log_index);
                    admitted.repeated_items.push((window, items));
                }
                _ => admitted.new_items.push((window, items)),
            }
        }
        // Repeated items change nothing, so they get their reply even while their keys move. One closed new
        // key rejects the whole command, before any window has stored its id.
        let closed = self.closed();
        let mut new_items = admitted.new_items.iter().flat_map(|(_, items)| items);
        if !closed.is_empty() && new_items.any(|item| closed.contains(&key(item))) {
            return Err(Rejection::Moved);
        }
        Ok(admitted)
    }

    /// Like [`PartitionMachine::admit`], for a request by filter, which applies to all keys. The previous
    /// owner of a piece reports the changes that it made itself.
    pub(super) fn admit_all_keys(&self, entry: LogEntry, layout: u64) -> ApplyResult<AdmittedItems<Key>> {
        let mut admitted = AdmittedItems::new();
        let dedup = self.published_state.dedup.lock();
        for window in dedup.window_ids(self.moves.incoming.as_ref().map(|incoming| incoming.id)) {
            match entry.request.and_then(|request| dedup.find_reply(window, request)) {
                Some(Reply::Rejected(rejection)) => return Err(rejection.into()),
                Some(Reply::Written { affected, inserted, log_index }) => {
                    admitted.repeated_at = admitted.repeated_at.max(log_index);
                    if dedup.is_applied_here(window, log_index) {
                        admitted.repeated_count += WriteCount { affected, inserted };
                        admitted.repeated_items.push((window, Vec::new()));
                    }
                }
                _ => admitted.new_items.push((window, Vec::new())),
            }
        }
        // If slots have moved since the leader read `layout`, or are about to, both owners could miss
        // records.
        let has_moved = layout != self.presence.ownership_version || !self.presence.write_paused.is_empty();
        if has_moved && !admitted.new_items.is_empty() {
            return Err(Rejection::Moved.into());
        }
        Ok(admitted)
    }

    /// Returns the writable keys that match the filter. Skips windows that have already seen
    /// the request.
    pub(super) fn admit_matching(
        &mut self,
        entry: LogEntry,
        filter: &Filter,
        fields: &FieldTypes,
        layout: u64,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult<AdmittedItems<Key>> {
        let mut admitted = self.admit_all_keys(entry, layout)?;
        if admitted.new_items.is_empty() {
            return Ok(admitted);
        }
        let matching = self.matching_rows(entry.index, filter, fields, evaluation)?;
        let mut keys: Vec<Key> =
            matching.iter().map(|(segment, row)| segment.key(row)).collect::<Result<_, _>>()?;
        // The order of the matches depends on the segments, which differ between replicas.
        keys.sort_unstable();
        if !self.presence.write_closed.is_empty() {
            keys.retain(|key| !self.presence.write_closed.contains(&key.to_bytes()));
        }
        let dedup = self.published_state.dedup.lock();
        if dedup.pieces.is_empty() {
            return Ok(AdmittedItems { new_items: vec![(None, keys)], ..admitted });
        }
        for key in keys {
            let window = dedup.window_id(&key.to_bytes());
            if let Some((_, keys)) = admitted.new_items.iter_mut().find(|(other, _)| *other == window) {
                keys.push(key);
            }
        }
        Ok(admitted)
    }
}

/// The rejected items of a command, each with its position.
pub(super) type RejectedItems = Vec<(u32, RejectedRecord)>;
