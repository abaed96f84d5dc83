//! Artificial bugs for the simulator to detect: see `flotilla_env::planted`. Each function replaces its namesake.

use flotilla_env::planted::{self, Bug};
use flotilla_model::ids::LogIndex;
use flotilla_model::key_set::KeySet;
use flotilla_model::record::Key;
use flotilla_storage::Fault;

use super::PartitionMachine;
use crate::machine::dedup::Dedup;

impl PartitionMachine {
    pub(super) fn closed(&self) -> &KeySet {
        if planted::has(Bug::EpochUnchecked) { &KeySet::Empty } else { &self.presence.write_closed }
    }

    pub(super) fn delete_keys(&mut self, index: LogIndex, keys: &[Key]) -> Result<u64, Fault> {
        if planted::has(Bug::DeleteSkipped) && index.is_multiple_of(4) {
            return Ok(keys.len() as u64);
        }
        self.delete_stored(index, keys)
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, postcard::Error> {
        if planted::has(Bug::WindowDropped) {
            return self.encode_with(&Dedup::default());
        }
        self.encode_with(&self.published_state.dedup.lock())
    }
}
