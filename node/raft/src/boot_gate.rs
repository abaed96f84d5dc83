//! Restrictions on a group right after its node has started, see "Boot gate" and "Quiet after boot" in the
//! crate's module docs.

use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::LogIndex;

/// Delays reads and votes after a start.
#[derive(Debug)]
pub(crate) struct BootGate {
    /// The last log index at boot. The replica serves no linearizable read before it has applied this index.
    pub index: LogIndex,
    /// The replica grants no vote before this time.
    pub votes_from: clock::Instant,
}

impl BootGate {
    /// Delays reads until `index` is applied, and votes for the duration `quiet`.
    pub fn new(index: LogIndex, quiet: Duration) -> BootGate {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::BootGateOff) {
            return BootGate { index: 0, votes_from: clock::now() };
        }
        BootGate { index, votes_from: clock::now() + quiet }
    }

    /// Whether this leader has applied all acknowledged writes: it has applied an entry of its own `term`,
    /// and the boot index.
    pub fn is_passed(&self, term: u64, entry_term: u64, applied: LogIndex) -> bool {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::BootGateOff) {
            return true;
        }
        entry_term == term && applied >= self.index
    }
}
