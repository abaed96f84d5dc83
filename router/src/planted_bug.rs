//! Deliberate bugs, which verify that the simulator detects bugs. Compiled only with the feature `sim`.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::nodes::coverage::CoverageBuilder;

static HIDES_MISSING: AtomicBool = AtomicBool::new(false);
static UNBINDS_ALIASES: AtomicBool = AtomicBool::new(false);
static SKIPS_STOP_CHECKS: AtomicBool = AtomicBool::new(false);

/// Enables a bug: from now on, responses do not list missing partitions.
pub fn hide_missing() {
    HIDES_MISSING.store(true, Ordering::Relaxed);
}

/// Enables a bug: from now on, each message of a stream resolves its alias again.
pub fn unbind_aliases() {
    UNBINDS_ALIASES.store(true, Ordering::Relaxed);
}

/// Enables a bug: from now on, every node may restart, also if a partition then loses its quorum.
pub fn skip_stop_checks() {
    SKIPS_STOP_CHECKS.store(true, Ordering::Relaxed);
}

pub(crate) fn are_stops_unchecked() -> bool {
    SKIPS_STOP_CHECKS.load(Ordering::Relaxed)
}

pub(crate) fn are_aliases_unbound() -> bool {
    UNBINDS_ALIASES.load(Ordering::Relaxed)
}

/// Returns the coverage unchanged, unless the bug is enabled.
pub(crate) fn reported_coverage(mut coverage: CoverageBuilder) -> CoverageBuilder {
    if HIDES_MISSING.load(Ordering::Relaxed) {
        coverage.missing.clear();
    }
    coverage
}
