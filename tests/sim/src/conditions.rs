//! Conditions of the simulated hosts, which code on a host can query.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use turmoil::Sim;

use crate::system_calls;

/// Deviations from the normal conditions, by host name.
#[derive(Clone, Debug, Default)]
pub struct HostConditions {
    /// Duration of a sync.
    pub sync: BTreeMap<String, Duration>,
    /// Error of the wall clock, in milliseconds.
    pub skew: BTreeMap<String, i64>,
}

thread_local! {
    static CONDITIONS: RefCell<HostConditions> = RefCell::default();
    static HOSTS: RefCell<HashMap<Id, String>> = RefCell::default();
}

pub fn change(change: impl FnOnce(&mut HostConditions)) {
    CONDITIONS.with_borrow_mut(change);
}

/// Assigns the calling runtime to a host. Each process start creates a new runtime.
pub fn enter(name: &str) {
    HOSTS.with_borrow_mut(|hosts| hosts.insert(Handle::current().id(), name.to_owned()));
}

/// Returns the name of the host that runs the calling code.
fn current_host() -> Option<String> {
    let id = Handle::try_current().ok()?.id();
    HOSTS.with_borrow(|hosts| hosts.get(&id).cloned())
}

/// Returns the duration of a sync on the calling host.
pub fn sync_duration() -> Duration {
    CONDITIONS.with_borrow(|conditions| {
        if conditions.sync.is_empty() {
            return Duration::ZERO;
        }
        current_host().and_then(|name| conditions.sync.get(&name).copied()).unwrap_or_default()
    })
}

/// Returns the wall clock error of the calling host, in milliseconds.
pub fn clock_skew_ms() -> i64 {
    CONDITIONS.with_borrow(|conditions| {
        if conditions.skew.is_empty() {
            return 0;
        }
        current_host().and_then(|name| conditions.skew.get(&name).copied()).unwrap_or_default()
    })
}

/// Returns the duration of a computation. It is never zero, so that other tasks can run in between.
pub fn computation_time() -> Duration {
    Duration::from_millis(1 + system_calls::next_below(4))
}

/// Simulates one tick.
pub fn step(sim: &mut Sim<'_>) {
    system_calls::set_time(sim.elapsed());
    if let Err(error) = sim.step() {
        tracing::error!(%error, "a host failed");
    }
}
