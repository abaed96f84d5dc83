//! Conditions of the simulated hosts, which code on a host can query.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use flotilla_node::env::clock::SteadyClock;
use futures::FutureExt as _;
use tokio::runtime::{Handle, Id};
use turmoil::Sim;

use crate::system_calls;

/// A process adopts a jump of its wall clock after this time.
pub const CLOCK_DOUBT: Duration = Duration::from_secs(3);

/// Deviations from the normal conditions, by host name.
#[derive(Clone, Debug, Default)]
pub struct HostConditions {
    /// Duration of a sync.
    pub sync: BTreeMap<String, Duration>,
    /// Error of the wall clock, in milliseconds.
    pub skew: BTreeMap<String, i64>,
    /// The factor by which computations take longer.
    pub cpu: BTreeMap<String, u32>,
    /// Bytes per second in each direction, over all connections to routers and nodes.
    pub link: BTreeMap<String, u64>,
}

thread_local! {
    static CONDITIONS: RefCell<HostConditions> = RefCell::default();
    static HOSTS: RefCell<HashMap<Id, (String, &'static SteadyClock)>> = RefCell::default();
    /// The runtime of the latest process of each host.
    static RUNTIMES: RefCell<BTreeMap<String, Handle>> = RefCell::default();
    /// The total time of all suspensions.
    static SUSPENDED_TIME: Cell<Duration> = Cell::default();
}

pub fn change(change: impl FnOnce(&mut HostConditions)) {
    CONDITIONS.with_borrow_mut(change);
}

/// Assigns the calling runtime to a host. Each process start creates a new runtime.
pub fn enter(name: &str) {
    let clock = Box::leak(Box::new(SteadyClock::new(CLOCK_DOUBT)));
    HOSTS.with_borrow_mut(|hosts| hosts.insert(Handle::current().id(), (name.to_owned(), clock)));
    RUNTIMES.with_borrow_mut(|runtimes| runtimes.insert(name.to_owned(), Handle::current()));
}

/// Runs `work` with the clocks of a host.
pub fn on_host<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let runtime = RUNTIMES.with_borrow(|runtimes| runtimes.get(name).cloned());
    let _entered = runtime.as_ref().map(Handle::enter);
    work()
}

/// Lets `time` pass at once, except on the monotonic clock of the `suspended` host.
pub fn suspend(suspended: &str, time: Duration) {
    SUSPENDED_TIME.set(SUSPENDED_TIME.get() + time);
    let names: Vec<String> = RUNTIMES.with_borrow(|runtimes| runtimes.keys().cloned().collect());
    for name in names.iter().filter(|name| *name != suspended) {
        // The clock advances in the first poll.
        on_host(name, || tokio::time::advance(time).now_or_never());
    }
}

/// Returns the time of day of the calling process.
pub fn steady_clock() -> &'static SteadyClock {
    static OUTSIDE: SteadyClock = SteadyClock::new(CLOCK_DOUBT);
    let id = Handle::try_current().ok().map(|runtime| runtime.id());
    HOSTS.with_borrow(|hosts| Some(hosts.get(&id?)?.1)).unwrap_or(&OUTSIDE)
}

/// Returns the limit of a host's link, in bytes per second.
pub fn link_rate(name: &str) -> Option<u64> {
    CONDITIONS.with_borrow(|conditions| conditions.link.get(name).copied())
}

/// Returns the name of the host that runs the calling code.
fn current_host() -> Option<String> {
    let id = Handle::try_current().ok()?.id();
    HOSTS.with_borrow(|hosts| hosts.get(&id).map(|(name, _)| name.clone()))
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
    let factor = CONDITIONS.with_borrow(|conditions| conditions.cpu.get(&current_host()?).copied());
    Duration::from_millis(1 + system_calls::next_below(4)) * factor.unwrap_or(1)
}

/// Simulates one tick.
pub fn step(sim: &mut Sim<'_>) {
    system_calls::set_time(sim.elapsed() + SUSPENDED_TIME.get());
    if let Err(error) = sim.step() {
        tracing::error!(%error, "a host failed");
    }
}
