//! Deliberate bugs that the simulator must detect, see `flotilla_env::planted`. Each function replaces the one with the same
//! name in the product.

use std::io;
use std::time::Duration;

use flotilla_env::planted::{self, Bug};
use flotilla_model::ids::LogIndex;

use crate::Group;
use crate::boot_gate::BootGate;
use crate::log_store::LogStore;
use crate::types::Vote;

impl BootGate {
    pub fn new(index: LogIndex, quiet: Duration) -> BootGate {
        match planted::has(Bug::BootGateOff) {
            true => BootGate::closed(0, Duration::ZERO),
            false => BootGate::closed(index, quiet),
        }
    }

    pub fn is_passed(&self, term: u64, entry_term: u64, applied: LogIndex) -> bool {
        planted::has(Bug::BootGateOff) || self.is_state_current(term, entry_term, applied)
    }
}

impl Group {
    /// Whether this replica has a valid leader lease and has applied all acknowledged writes.
    pub fn is_confirmed_leader(&self) -> bool {
        planted::has(Bug::LocalRead) && self.is_leader() || self.has_lease()
    }
}

impl LogStore {
    pub(crate) async fn store_vote(&self, vote: &Vote) -> io::Result<()> {
        if planted::has(Bug::VoteForgotten) { Ok(()) } else { self.write_vote(vote).await }
    }
}
