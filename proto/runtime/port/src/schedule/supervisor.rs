//! Supervises one poll or one computation: records its cost, and pauses or stops it at its checkpoints.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Weak, mpsc};
use std::time::Duration;

use flotilla_meter::{self as meter, MILLISECOND, Usage};
use flotilla_proto::api_error::ApiError;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

use super::fair_queue::{FairQueue, Turn};
use super::stopwatch::Stopwatch;
use crate::budget::{CONTENTION, Cost, RequestAccount, cores, cores_of_owner, is_shared};
use crate::poll_clock::PollClock;

/// The length of a turn on a core.
const TURN: Duration = Duration::from_millis(2);
/// Interval at which a paused thread checks whether it must stop.
const PAUSE_CHECK: Duration = Duration::from_millis(5);
/// The interval grows with the number of paused threads of the owner, up to this factor.
const PAUSE_FACTOR_MAX: usize = 20;
/// The work that one poll may do on a thread of the runtime. A move to another thread and back takes 50 us.
const INLINE_WORK: usize = 2 * MILLISECOND;
/// A poll with more CPU time blocks the runtime.
const BLOCKING_POLL: Duration = Duration::from_millis(5);
/// The same while the server has only one caller, so that only probes and heartbeats can wait.
const BLOCKING_POLL_ALONE: Duration = Duration::from_millis(20);
/// Tests fail if one poll does more work on a thread of the runtime.
const POLL_WORK_MAX: u64 = 100 * MILLISECOND as u64;
/// The server has several callers if the owner of the running work has changed within this time.
const CONTENTION_TIME: Duration = Duration::from_millis(200);

static LAST_OWNER: AtomicU64 = AtomicU64::new(0);

/// The turns of long work on the cores of this process.
pub static CORES: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::with_owner_capacity(cores(), cores_of_owner));

thread_local! {
    static CURRENT: RefCell<Option<Supervisor>> = const { RefCell::new(None) };
    pub(super) static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The kind of thread that runs supervised work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Runtime,
    OwnThread,
    /// Any thread of a runtime with a single worker. Its clock can be simulated.
    Unscheduled,
}

impl Place {
    pub(super) fn if_scheduled(self) -> Place {
        let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
        if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) { self } else { Place::Unscheduled }
    }
}

pub(super) struct Supervisor {
    account: RequestAccount,
    place: Place,
    /// Only for work on another thread than that of its caller.
    caller: Option<Weak<()>>,
    /// Whether the owner was known before the poll, which has then waited for the runtime if necessary.
    is_paced: bool,
    /// The sum of the announcements in this poll.
    announced_work: usize,
    stopwatch: Stopwatch,
    turn: Option<Turn>,
    /// The part of the usage that the account contains.
    recorded: Usage,
}

impl Supervisor {
    pub(super) fn new(account: RequestAccount, place: Place, caller: Option<Weak<()>>) -> Supervisor {
        Supervisor {
            is_paced: account.runtime_share().is_some(),
            account,
            place,
            caller,
            announced_work: 0,
            stopwatch: Stopwatch::start(),
            turn: None,
            recorded: Usage::default(),
        }
    }

    /// Runs `work` with the account as the current one. Returns whether it has announced long work.
    pub(super) fn run(mut self, work: &mut dyn FnMut()) -> Result<bool, ApiError> {
        self.check_caller()?;
        if self.place == Place::OwnThread {
            self.wait_for_turn()?;
        }
        let _clock =
            (self.place == Place::Runtime).then(|| PollClock::start(Some(self.stopwatch.started.into())));
        self.account.clone().enter(|| {
            meter::supervise(checkpoint, || {
                let _outer = OuterSupervisor(CURRENT.replace(Some(self)));
                meter::catch::<ApiError, ()>(work)?;
                Ok(CURRENT
                    .with_borrow(|current| current.as_ref().is_some_and(|s| s.announced_work == usize::MAX)))
            })
        })
    }

    fn check_caller(&self) -> Result<(), ApiError> {
        if self.caller.as_ref().is_some_and(|caller| caller.strong_count() == 0) {
            return Err(ApiError::Cancelled("the caller has left".to_owned()));
        }
        if self.place != Place::Unscheduled
            && DEADLINE.get().is_some_and(|deadline| deadline <= Instant::now())
        {
            return Err(ApiError::DeadlineExceeded("deadline exceeded".to_owned()));
        }
        self.account.check_cancelled()
    }

    fn check(&mut self, usage: Usage) -> Result<(), ApiError> {
        self.check_caller()?;
        self.account.resize_working_memory(self.recorded.memory_bytes, usage.memory_bytes)?;
        self.recorded.memory_bytes = usage.memory_bytes;
        match self.place {
            Place::OwnThread if usage.is_waiting => {
                self.record(usage);
                self.stopwatch = Stopwatch::start();
                self.turn = None;
                Ok(())
            }
            Place::OwnThread if self.turn.is_none() || self.stopwatch.started.elapsed() >= TURN => {
                self.record(usage);
                self.wait_for_turn()
            }
            Place::Runtime => {
                debug_assert!(
                    usage.work <= POLL_WORK_MAX,
                    "a task did {} units of work without yielding",
                    usage.work
                );
                // A Raft message must not wait for a turn behind background work.
                if self.stopwatch.cpu_time() < blocking_poll() || self.account.runtime_share().is_none() {
                    return Ok(());
                }
                self.record(usage);
                self.release_runtime()
            }
            _ => Ok(()),
        }
    }

    /// Passes the other tasks of this thread to another one, for long work that was not announced.
    fn release_runtime(&mut self) -> Result<(), ApiError> {
        let (sender, receiver) = mpsc::sync_channel::<()>(0);
        tokio::spawn(async move { drop(sender) });
        tokio::task::block_in_place(|| {
            // Without this wait, this thread would take its tasks back before the other one has started.
            let _ = receiver.recv_timeout(PAUSE_CHECK);
            self.wait_for_turn()
        })
    }

    fn wait_for_turn(&mut self) -> Result<(), ApiError> {
        let ticket = self.account.ticket();
        if self.turn.as_mut().is_some_and(Turn::renew_if_alone) {
            self.stopwatch = Stopwatch::start();
            return Ok(());
        }
        let (sender, receiver) = mpsc::sync_channel(1);
        let entry = CORES.enqueue(ticket, Box::new(move |turn| drop(sender.send(turn))));
        self.turn = None;
        let mut pause = PAUSE_CHECK;
        loop {
            self.turn = receiver.recv_timeout(pause).ok();
            self.stopwatch = Stopwatch::start();
            if self.turn.is_some() {
                return Ok(());
            }
            self.check_caller()?;
            entry.start_if_stalled();
            // Together, the waiting threads wake about as often as one would.
            pause = PAUSE_CHECK * entry.waiting_of_owner().clamp(1, PAUSE_FACTOR_MAX) as u32;
        }
    }

    /// Adds the time on the stopwatch and the new reads to the account.
    fn record(&mut self, usage: Usage) {
        let bytes_read =
            usage.bytes_read - std::mem::replace(&mut self.recorded.bytes_read, usage.bytes_read);
        let recorded = std::mem::replace(&mut self.recorded.objects, usage.objects);
        let objects = usage.objects.combine(recorded, u64::wrapping_sub);
        if self.place == Place::Unscheduled {
            return self.account.add_cost(Cost { bytes_read, objects, ..Cost::default() });
        }
        let time = self.stopwatch.cpu_time();
        self.account.add_cost(Cost { cpu_time: time, bytes_read, objects, ..Cost::default() });
        let Some(share) = self.account.runtime_share() else { return };
        if LAST_OWNER.load(Ordering::Relaxed) != share.owner {
            LAST_OWNER.store(share.owner, Ordering::Relaxed);
            CONTENTION.extend(CONTENTION_TIME);
        }
        if self.place == Place::Runtime {
            let is_frequent = share.exceeds_medium_polls(self.stopwatch.started, time) && is_contended();
            share.record_poll(time, is_frequent || (time >= BLOCKING_POLL && time >= blocking_poll()));
        } else {
            share.record_computation(time);
        }
    }
}

/// Whether requests of several owners have run recently.
pub fn is_contended() -> bool {
    CONTENTION.is_pending()
}

fn blocking_poll() -> Duration {
    if is_shared() { BLOCKING_POLL } else { BLOCKING_POLL_ALONE }
}

/// Ends the current supervision and restores the enclosing one, also after a panic.
struct OuterSupervisor(Option<Supervisor>);

impl Drop for OuterSupervisor {
    fn drop(&mut self) {
        if let Some(mut ended) = CURRENT.replace(self.0.take()) {
            ended.record(meter::usage());
            // Only growth can fail.
            let _ = ended.account.resize_working_memory(ended.recorded.memory_bytes, 0);
        }
    }
}

/// Returns the cost of the current request so far, including the running poll.
pub fn current_cost() -> Cost {
    let mut cost = Cost::default();
    CURRENT.with_borrow(|current| {
        let Some(poll) = current else { return };
        cost.bytes_read += meter::usage().bytes_read.saturating_sub(poll.recorded.bytes_read);
        if poll.place != Place::Unscheduled {
            cost.cpu_time += poll.stopwatch.cpu_time();
        }
    });
    RequestAccount::current().map_or(cost, |account| account.cost_with(cost))
}

fn checkpoint(usage: Usage) {
    if let Some(Err(reason)) = CURRENT.with_borrow_mut(|current| Some(current.as_mut()?.check(usage))) {
        meter::stop(reason);
    }
}

/// Whether the current poll may do further `work` on its thread. Otherwise it must return.
pub(super) fn may_continue(work: usize) -> bool {
    CURRENT.with_borrow_mut(|current| {
        let Some(poll) = current.as_mut().filter(|poll| poll.place == Place::Runtime) else { return true };
        poll.announced_work = poll.announced_work.max(meter::usage().work as usize).saturating_add(work);
        if poll.announced_work > INLINE_WORK || poll.account.needs_own_thread() {
            poll.announced_work = usize::MAX;
            return false;
        }
        poll.is_paced
            || poll.account.is_alone()
            || !poll.account.runtime_share().is_some_and(|share| share.must_wait())
    })
}

/// Runs a function on this thread, or stops it and returns `None` when the poll has used up its work. The
/// caller then repeats it with [`compute`](super::compute).
pub fn try_inline<T>(work: impl FnOnce() -> T) -> Option<T> {
    let used = if CURRENT.with_borrow(Option::is_some) { meter::usage().work as usize } else { 0 };
    meter::within(INLINE_WORK.checked_sub(used).filter(|rest| *rest > 0)?, work)
}

struct OuterDeadline(Option<Instant>);

impl Drop for OuterDeadline {
    fn drop(&mut self) {
        DEADLINE.set(self.0);
    }
}

/// Runs one poll of a part of a request. Its checkpoints, and those of the computations that it starts, stop
/// it after the deadline.
///
/// # Errors
/// The reason of any stop. The stopped future must not be polled again.
pub fn with_deadline<T>(deadline: Option<Instant>, poll: impl FnOnce() -> T) -> Result<T, ApiError> {
    let outer = OuterDeadline(DEADLINE.get());
    DEADLINE.set(outer.0.into_iter().chain(deadline).min());
    meter::catch(poll)
}
