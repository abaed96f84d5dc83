//! Deliberate bugs, to prove that the tests detect them. Each bug breaks one guarantee.
//!
//! The product does not contain them: each bug is one statement that requires the feature `planted`. A bug
//! never replaces a function, because `.ci/run` enables this feature for all tests, and these must run the
//! code of the product. Such builds read the bug's name from `FLOTILLA_TEST_BUG`; the simulator calls
//! [`plant`].

use std::sync::OnceLock;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A leader acknowledges a write after proposing it, without waiting for the commit.
    AckBeforeCommit,
    /// A node does not persist its vote.
    VoteForgotten,
    /// A replica skips some deletes.
    DeleteSkipped,
    /// A node that believes to be the leader serves linearizable reads without a lease.
    LocalRead,
    /// A node votes and serves reads immediately after it starts.
    BootGateOff,
    /// Recovery truncates the log at the first bad checksum, even if valid records follow.
    TruncateAtBadChecksum,
    /// The durable state does not contain the window of answered requests.
    WindowDropped,
    /// A partition accepts writes for slots that it has handed over.
    EpochUnchecked,
    /// A merge of segments loses concurrent deletes.
    TombstonesDropped,
    /// A partition confirms a cut for a backup although it has changed since the first phase.
    CutUnconfirmed,
    /// A node that has started from an old copy of its data folder votes like any other.
    OldCopyVotes,
    /// A leader deletes an object without asking whether other replicas still use it.
    EarlyDeletion,
    /// A leader sends entries again although their follower still receives them.
    RetryStorm,
    /// A lease continues after a suspension of the machine.
    LeaseSurvivesSuspension,
    /// A node uses its wall clock without comparing it.
    WallClockTrusted,
    /// A follower uses a read index that it has requested before the read arrived.
    EarlyReadIndex,
}

/// All bugs with their names.
const BUGS: [(Bug, &str); 16] = [
    (Bug::AckBeforeCommit, "ack-before-commit"),
    (Bug::VoteForgotten, "vote-forgotten"),
    (Bug::DeleteSkipped, "delete-skipped"),
    (Bug::LocalRead, "local-read"),
    (Bug::BootGateOff, "boot-gate-off"),
    (Bug::TruncateAtBadChecksum, "truncate-at-bad-checksum"),
    (Bug::WindowDropped, "window-dropped"),
    (Bug::EpochUnchecked, "epoch-unchecked"),
    (Bug::TombstonesDropped, "tombstones-dropped"),
    (Bug::CutUnconfirmed, "cut-unconfirmed"),
    (Bug::OldCopyVotes, "old-copy-votes"),
    (Bug::EarlyDeletion, "early-deletion"),
    (Bug::RetryStorm, "retry-storm"),
    (Bug::LeaseSurvivesSuspension, "lease-survives-suspension"),
    (Bug::WallClockTrusted, "wall-clock-trusted"),
    (Bug::EarlyReadIndex, "early-read-index"),
];

static PLANTED: OnceLock<Option<Bug>> = OnceLock::new();

fn find(name: &str) -> Option<Bug> {
    BUGS.iter().find(|(_, bug_name)| *bug_name == name).map(|(bug, _)| *bug)
}

/// Activates a bug in this process. Call it before anything else.
pub fn plant(name: &str) {
    let _ = PLANTED.set(find(name));
}

/// Whether this bug is active.
pub fn has(bug: Bug) -> bool {
    *PLANTED.get_or_init(|| find(&std::env::var("FLOTILLA_TEST_BUG").ok()?)) == Some(bug)
}
