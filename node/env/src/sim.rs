//! The simulated environment: replaces disks, tasks and clocks when a whole cluster runs in one process with
//! a fixed seed. Requires the feature `sim`, never part of the product. The simulator is in `tests/sim`.
//!
//! All calls for paths below the root of a [`Disk`] go to that disk; unit tests use only this. The rest of
//! the simulation starts with [`install_hooks`], once per process. Computations and blocking loops then run
//! as tasks of the calling runtime and use its time.

pub mod disk;

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

pub use self::disk::{Disk, DiskImage, FaultRates, PowerCut};

/// Functions that the simulator provides. They apply to the simulated host that calls them.
#[derive(Clone, Copy, Debug)]
pub struct SimulatorHooks {
    /// Offset of the host's wall clock, in milliseconds.
    pub clock_skew_ms: fn() -> i64,
    /// Duration of the host's next computation.
    pub computation_time: fn() -> Duration,
    /// Duration of the next sync of the host's log.
    pub sync_time: fn() -> Duration,
}

static HOOKS: OnceLock<SimulatorHooks> = OnceLock::new();

/// Starts the simulation for the rest of the process. Further calls have no effect.
pub fn install_hooks(hooks: SimulatorHooks) {
    let _ = HOOKS.set(hooks);
}

/// Returns the simulator's functions if this process is a simulation.
pub(super) fn hooks() -> Option<&'static SimulatorHooks> {
    HOOKS.get()
}

/// Whether this path is on a simulated disk.
pub fn is_simulated(path: &Path) -> bool {
    disk::of(path).is_some()
}
