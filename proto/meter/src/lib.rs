//! Counts the work and the memory of the computation on this thread.
//!
//! Each loop with a length that depends on data or input calls [`charge`]. One unit of work is about one
//! nanosecond; an estimate within a factor of five is sufficient. About every 100 us, a charge becomes a
//! **checkpoint** and calls the [supervisor](supervise), which can pause the thread or stop the computation.
//! Without a supervisor, as in a state machine or a merge, a charge only counts.
//!
//! A [`stop`] unwinds the stack, like a cancellation in the crate `salsa`. So no function returns an
//! incomplete result, and none needs a parameter or an error for this case. It is no panic, and prints
//! nothing. In return, code that holds a lock or changes shared state must not charge, or must run
//! [`uninterrupted`] or [`detached`].

mod allocator;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

pub use self::allocator::CountingAllocator;

/// The work of about one millisecond.
pub const MILLISECOND: usize = 1_000_000;
const CHECKPOINT_WORK: u64 = 100_000;
/// Interval between the checkpoints of a waiting computation.
const WAIT_STEP: Duration = Duration::from_millis(1);

/// The reads of data that is in an object store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectReads {
    /// Requests to the store.
    pub requests: u64,
    /// Size of the requested ranges.
    pub bytes: u64,
    /// Waits for requests that could not be sent earlier.
    pub round_trips: u64,
    /// Ranges that were in the cache before.
    pub cache_hits: u64,
}

impl ObjectReads {
    /// Applies an operation to each pair of counts.
    #[must_use]
    pub fn combine(self, other: ObjectReads, operation: fn(u64, u64) -> u64) -> ObjectReads {
        ObjectReads {
            requests: operation(self.requests, other.requests),
            bytes: operation(self.bytes, other.bytes),
            round_trips: operation(self.round_trips, other.round_trips),
            cache_hits: operation(self.cache_hits, other.cache_hits),
        }
    }
}

/// The resources that a supervised computation has used so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The sum of all charges.
    pub work: u64,
    /// The size of the stored data that it has read, from memory or from disk.
    pub bytes_read: u64,
    /// The sum of [`reserve`], or the growth that a [`CountingAllocator`] has measured, if that is larger.
    pub memory_bytes: usize,
    /// The sum of [`count_object_reads`].
    pub objects: ObjectReads,
    /// Whether the checkpoint is one of [`wait`].
    pub is_waiting: bool,
}

struct Counters {
    work: Cell<u64>,
    next_checkpoint: Cell<u64>,
    bytes_read: Cell<u64>,
    objects: Cell<ObjectReads>,
    reserved_bytes: Cell<usize>,
    /// Negative if the computation has freed more than it has allocated.
    allocated_bytes: Cell<isize>,
    work_max: Cell<u64>,
    supervisor: Cell<Option<fn(Usage)>>,
}

impl Counters {
    const fn new(supervisor: Option<fn(Usage)>) -> Counters {
        Counters {
            work: Cell::new(0),
            next_checkpoint: Cell::new(CHECKPOINT_WORK),
            bytes_read: Cell::new(0),
            objects: Cell::new(ObjectReads { requests: 0, bytes: 0, round_trips: 0, cache_hits: 0 }),
            reserved_bytes: Cell::new(0),
            allocated_bytes: Cell::new(0),
            work_max: Cell::new(u64::MAX),
            supervisor: Cell::new(supervisor),
        }
    }

    /// Exchanges these counters with those of the thread.
    fn exchange(&mut self) {
        COUNTERS.with(|thread| {
            thread.work.swap(&self.work);
            thread.next_checkpoint.swap(&self.next_checkpoint);
            thread.bytes_read.swap(&self.bytes_read);
            thread.objects.swap(&self.objects);
            thread.reserved_bytes.swap(&self.reserved_bytes);
            thread.allocated_bytes.swap(&self.allocated_bytes);
            thread.work_max.swap(&self.work_max);
            thread.supervisor.swap(&self.supervisor);
        });
    }

    /// Lets the supervisor see new memory soon, however little work the computation charges.
    #[inline]
    fn advance_checkpoint(&self, bytes: usize) {
        self.next_checkpoint.set(self.next_checkpoint.get().saturating_sub(bytes as u64));
    }
}

thread_local! {
    static COUNTERS: Counters = const { Counters::new(None) };
}

/// Counts work, preferably before it is done. Can pause or stop the computation.
#[inline]
pub fn charge(work: usize) {
    let is_due = COUNTERS.with(|counters| {
        let total = counters.work.get().saturating_add(work as u64);
        counters.work.set(total);
        total >= counters.next_checkpoint.get()
    });
    if is_due {
        checkpoint();
    }
}

/// Counts a read of stored data, and [charges](charge) the work of one fast pass over it.
#[inline]
pub fn read(bytes: usize) {
    COUNTERS.with(|counters| counters.bytes_read.set(counters.bytes_read.get().wrapping_add(bytes as u64)));
    charge(bytes / 8);
}

/// Counts reads of data that is in an object store.
pub fn count_object_reads(reads: ObjectReads) {
    COUNTERS.with(|counters| counters.objects.update(|sum| sum.combine(reads, u64::wrapping_add)));
}

/// Reserves memory before it is allocated, until [`release`] or the end of the computation. Stops the
/// computation if the memory is not available.
#[inline]
pub fn reserve(bytes: usize) {
    COUNTERS.with(|counters| {
        counters.reserved_bytes.set(counters.reserved_bytes.get().saturating_add(bytes));
        counters.advance_checkpoint(bytes);
    });
    charge(0);
}

/// Returns memory of [`reserve`] before the computation ends.
pub fn release(bytes: usize) {
    COUNTERS.with(|counters| counters.reserved_bytes.update(|reserved| reserved.saturating_sub(bytes)));
}

/// Returns the usage since the start of [`supervise`], or else since the start of the thread.
pub fn usage() -> Usage {
    COUNTERS.with(|counters| Usage {
        work: counters.work.get(),
        bytes_read: counters.bytes_read.get(),
        memory_bytes: counters.reserved_bytes.get().max(counters.allocated_bytes.get().max(0).unsigned_abs()),
        objects: counters.objects.get(),
        is_waiting: false,
    })
}

/// Calls the supervisor now. For loops that wait instead of computing.
#[cold]
pub fn checkpoint() {
    COUNTERS.with(|counters| {
        let work = counters.work.get();
        counters.next_checkpoint.set(work.saturating_add(CHECKPOINT_WORK));
        if work > counters.work_max.get() {
            stop(WorkExceeded);
        }
        if let Some(supervisor) = counters.supervisor.get() {
            supervisor(usage());
        }
    });
}

/// Stops the computation if it runs [`within`] a limit. Call it before a wait for the disk.
pub fn exceed_limit() {
    if COUNTERS.with(|counters| counters.work_max.get()) != u64::MAX {
        stop(WorkExceeded);
    }
}

/// A checkpoint for a computation that waits for another machine. It needs no core until its next
/// [`checkpoint`]. A wait exceeds each limit of [`within`].
pub fn wait() {
    exceed_limit();
    COUNTERS.with(|counters| {
        if let Some(supervisor) = counters.supervisor.get() {
            supervisor(Usage { is_waiting: true, ..usage() });
        }
    });
}

/// Restores the counters of the enclosing computation, also after a stop.
struct OuterCounters(Counters);

impl OuterCounters {
    fn replace(supervisor: Option<fn(Usage)>) -> OuterCounters {
        let mut counters = Counters::new(supervisor);
        counters.exchange();
        OuterCounters(counters)
    }
}

impl Drop for OuterCounters {
    fn drop(&mut self) {
        self.0.exchange();
    }
}

/// Runs a computation with new counters, and calls `supervisor` at each of its checkpoints.
pub fn supervise<T>(supervisor: fn(Usage), computation: impl FnOnce() -> T) -> T {
    let _outer = OuterCounters::replace(Some(supervisor));
    computation()
}

/// Runs a step that is never paused or stopped, with new counters. Within a request it must be short, and
/// the caller charges for it.
pub fn uninterrupted<T>(step: impl FnOnce() -> T) -> T {
    let _outer = OuterCounters::replace(None);
    step()
}

/// Runs a long step on a thread of its own, and waits for it with checkpoints. After a stop, the step still
/// completes, so it should store a result that later computations share. The caller charges for it.
pub fn detached<T: Send + 'static>(step: impl FnOnce() -> T + Clone + Send + 'static) -> T {
    if COUNTERS.with(|counters| counters.supervisor.get().is_none()) {
        return uninterrupted(step);
    }
    let turn = DetachedTurn::wait();
    let (sender, receiver) = mpsc::channel::<()>();
    let moved_step = step.clone();
    let spawned = thread::Builder::new().name("detached".to_owned()).spawn(move || {
        let _until_the_end = (turn, sender);
        moved_step()
    });
    let Ok(thread) = spawned else { return uninterrupted(step) };
    while receiver.recv_timeout(WAIT_STEP) == Err(RecvTimeoutError::Timeout) {
        checkpoint();
    }
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

static HAS_DETACHED_STEP: AtomicBool = AtomicBool::new(false);

/// One detached step runs at a time, so that those of stopped computations cannot accumulate.
struct DetachedTurn;

impl DetachedTurn {
    fn wait() -> DetachedTurn {
        while HAS_DETACHED_STEP.swap(true, Ordering::Acquire) {
            checkpoint();
            thread::sleep(WAIT_STEP);
        }
        DetachedTurn
    }
}

impl Drop for DetachedTurn {
    fn drop(&mut self) {
        HAS_DETACHED_STEP.store(false, Ordering::Release);
    }
}

struct WorkExceeded;

/// Restores the limit of an enclosing [`within`].
struct OuterLimit(u64);

impl Drop for OuterLimit {
    fn drop(&mut self) {
        COUNTERS.with(|counters| counters.work_max.set(self.0));
    }
}

/// Runs a computation, or returns `None` at its first checkpoint beyond `work_max`. A failed attempt counts
/// as `work_max`.
pub fn within<T>(work_max: usize, computation: impl FnOnce() -> T) -> Option<T> {
    let limit = usage().work.saturating_add(work_max as u64);
    let _outer = OuterLimit(COUNTERS.with(|counters| counters.work_max.replace(limit)));
    let result = catch::<WorkExceeded, T>(computation).ok();
    if result.is_none() {
        // The last charge preceded its work, and can be of any size.
        COUNTERS.with(|counters| {
            counters.work.set(limit);
            counters.next_checkpoint.set(limit);
        });
    }
    result
}

/// Unwinds to the nearest [`catch`] for the type of `reason`. Returns only if the thread is already
/// unwinding, or if the program is built with `panic = "abort"`.
pub fn stop(reason: impl Any + Send) {
    if cfg!(panic = "unwind") && !thread::panicking() {
        resume_unwind(Box::new(reason));
    }
}

/// Runs a computation. Panics, and stops with other types of reasons, pass through.
///
/// # Errors
/// The reason of a [`stop`].
pub fn catch<R: Any, T>(computation: impl FnOnce() -> T) -> Result<T, R> {
    catch_unwind(AssertUnwindSafe(computation))
        .map_err(|reason| *reason.downcast().unwrap_or_else(|other| resume_unwind(other)))
}
