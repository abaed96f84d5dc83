//! Deletes expired records.
//!
//! The leader reads its clock and proposes the keys. The state machine then decides from the log alone which
//! records to delete: those that still exist at the command's position, and expire at or before the time in
//! the command. If a record was rewritten in the meantime, its new expiry time counts. The target of a slot
//! move deletes the records that are moving.

use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_raft::machine::Reply;

use super::PartitionMachine;
use super::apply_error::ApplyResult;

impl PartitionMachine {
    /// Deletes those of the records that expire at or before `until_ms`.
    pub(super) fn expire(&mut self, index: LogIndex, until_ms: u64, keys: Vec<Vec<u8>>) -> ApplyResult {
        let mut due = Vec::with_capacity(keys.len());
        for key in keys.iter().filter(|key| !self.presence.write_closed.contains(key)) {
            if self.store.expiry_of(key)?.is_some_and(|expires_at| expires_at <= until_ms) {
                due.extend(Key::from_bytes(key));
            }
        }
        let affected = self.delete_keys(index, &due)?;
        Ok(Reply::Written { affected, inserted: 0, log_index: index })
    }
}
