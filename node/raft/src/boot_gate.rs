//! Restrictions on a group right after its node has started, see "Boot gate" and "Quiet after boot" in the crate's module
//! docs.

use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::LogIndex;

/// Delays reads and votes after a start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BootGate {
    /// The last log index at boot. The replica serves no linearizable read before it has applied this index.
    pub index: LogIndex,
    /// The replica grants no vote before this time.
    pub votes_from: clock::Instant,
}

impl BootGate {
    /// Delays reads until `index` is applied, and votes for the duration `quiet`.
    #[cfg(not(feature = "sim"))]
    pub fn new(index: LogIndex, quiet: Duration) -> BootGate {
        BootGate::closed(index, quiet)
    }

    /// See [`BootGate::new`].
    pub fn closed(index: LogIndex, quiet: Duration) -> BootGate {
        BootGate { index, votes_from: clock::now() + quiet }
    }

    /// Whether this leader has applied all acknowledged writes: it has applied an entry of its own `term`, and the boot
    /// index.
    #[cfg(not(feature = "sim"))]
    pub fn is_passed(&self, term: u64, entry_term: u64, applied: LogIndex) -> bool {
        self.is_state_current(term, entry_term, applied)
    }

    /// See [`BootGate::is_passed`].
    pub fn is_state_current(&self, term: u64, entry_term: u64, applied: LogIndex) -> bool {
        entry_term == term && applied >= self.index
    }
}
