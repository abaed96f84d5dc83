//! Concurrent work: tasks of the runtime, long computations, and permanent loops that block on files.
//!
//! In production, computations run on the runtime's blocking threads and each blocking loop has a separate
//! thread. The simulator runs everything as tasks of one thread.

use std::any::Any;
use std::cell::Cell;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_platform::process::lower_thread_priority;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
pub use tokio::task::JoinHandle;

use super::clock;
use super::hooks::VIRTUAL_TIME;

/// The work panicked, or the runtime shut down before it completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the work did not complete: it panicked, or the runtime shut down")]
pub struct WorkLost;

/// Starts a task on the current runtime. The box lets all tasks with the same output share tokio's generic
/// code. In debug builds, the task panics if one poll blocks a thread of the runtime with too much work.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let future: BoxedTask<F::Output> = Box::pin(future);
    tokio::spawn(if cfg!(debug_assertions) && has_several_threads() {
        with_short_polls(future)
    } else {
        future
    })
}

type BoxedTask<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The work that one poll may do in debug builds.
const POLL_WORK_MAX: u64 = 100 * meter::MILLISECOND as u64;

fn with_short_polls<T: 'static>(mut future: BoxedTask<T>) -> BoxedTask<T> {
    Box::pin(std::future::poll_fn(move |context| {
        meter::supervise(check_poll, || future.as_mut().poll(context))
    }))
}

fn check_poll(usage: meter::Usage) {
    assert!(usage.work <= POLL_WORK_MAX, "a task did {} units of work without yielding", usage.work);
}

fn has_several_threads() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Whether this process is a simulation, in which computations must use [`spawn_cpu`] to take time.
pub fn is_simulated() -> bool {
    VIRTUAL_TIME.get().is_some()
}

/// Immediately starts a computation or a series of file calls outside the runtime's worker threads. The
/// returned future completes with the result. Dropping the future does not stop the work.
pub fn spawn_cpu<T, F>(work: F) -> impl Future<Output = Result<T, WorkLost>> + Send
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let handle = spawn_boxed(Box::new(move || Box::new(work())));
    async move { handle.await.map_err(|_| WorkLost)?.downcast::<T>().map(|result| *result).map_err(|_| WorkLost) }
}

type AnyResult = Box<dyn Any + Send>;

/// Not generic, because tokio's code for a task is large and would be compiled for each caller.
fn spawn_boxed(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    if let Some(hooks) = VIRTUAL_TIME.get() {
        let duration = (hooks.computation_time)();
        return spawn(async move {
            tokio::time::sleep(duration).await;
            work()
        });
    }
    tokio::task::spawn_blocking(work)
}

/// Runs long work of a task that cannot await it. Another thread continues with the other tasks meanwhile.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if has_several_threads() { tokio::task::block_in_place(work) } else { work() }
}

const BACKGROUND_THREAD: &str = "background";

/// Nice value of threads started by [`run_with_low_priority`]. Under contention, normal threads receive about
/// ten times as much CPU time.
const BACKGROUND_NICE: i32 = 10;

/// Runs background work on a thread with low CPU priority and waits for it. The work must not hold locks for
/// long, because it would delay other threads.
pub fn run_with_low_priority<T: Send>(work: impl Fn() -> T + Sync) -> T {
    // A nested call must not lower the priority again.
    if is_simulated() || thread::current().name() == Some(BACKGROUND_THREAD) {
        return work();
    }
    let result = thread::scope(|scope| {
        let handle = thread::Builder::new().name(BACKGROUND_THREAD.to_owned()).spawn_scoped(scope, || {
            if let Err(error) = lower_thread_priority(BACKGROUND_NICE) {
                tracing::debug!(%error, "cannot lower the priority of background work");
            }
            work()
        });
        handle.ok().map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    result.unwrap_or_else(work)
}

/// Like [`spawn_cpu`], with [low priority](run_with_low_priority).
pub fn spawn_background<T, F>(work: F) -> impl Future<Output = Result<T, WorkLost>> + Send
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let work = parking_lot::Mutex::new(Some(work));
    let result = spawn_cpu(move || run_with_low_priority(|| work.lock().take().map(|work| work())));
    async move { result.await?.ok_or(WorkLost) }
}

/// Completes when a loop started by [`spawn_loop`] ends.
#[derive(Debug)]
pub struct LoopHandle(oneshot::Receiver<()>);

impl LoopHandle {
    /// Waits until the loop has returned. Returns [`WorkLost`] if it panicked.
    pub async fn wait(self) -> Result<(), WorkLost> {
        self.0.await.map_err(|_| WorkLost)
    }
}

/// Runs a loop that blocks on files between its awaits on a separate, named thread.
///
/// `future` may only await primitives that need no runtime, such as channels and notifications. Returns an
/// error if the system cannot start a thread.
pub fn spawn_loop<F>(name: &str, future: F) -> io::Result<LoopHandle>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (ended, end) = oneshot::channel();
    if is_simulated() {
        spawn(async move {
            future.await;
            let _ = ended.send(());
        });
        return Ok(LoopHandle(end));
    }
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        block_on(future);
        let _ = ended.send(());
    })?;
    Ok(LoopHandle(end))
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

thread_local! {
    /// Time of the next poll of this thread's loop, unless a waker wakes it earlier.
    static WAKE_AT: Cell<Option<clock::Instant>> = const { Cell::new(None) };
}

fn block_on(future: impl Future<Output = ()>) {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    while future.as_mut().poll(&mut context).is_pending() {
        match WAKE_AT.take() {
            Some(deadline) => thread::park_timeout(deadline - clock::now()),
            None => thread::park(),
        }
    }
}

/// Sleeps inside a loop started by [`spawn_loop`]. Does not work anywhere else.
pub async fn sleep_in_loop(span: Duration) {
    if is_simulated() {
        return tokio::time::sleep(span).await;
    }
    let deadline = clock::now() + span;
    std::future::poll_fn(|_| {
        if clock::now() >= deadline {
            return Poll::Ready(());
        }
        WAKE_AT.set(Some(WAKE_AT.get().map_or(deadline, |wake_at| wake_at.min(deadline))));
        Poll::Pending
    })
    .await;
}

/// Simulates the duration of a sync. Does nothing in the product.
pub async fn simulate_sync_time() {
    if let Some(hooks) = VIRTUAL_TIME.get() {
        let span = (hooks.sync_time)();
        if !span.is_zero() {
            tokio::time::sleep(span).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn spawned_work_returns_its_result() {
        assert_eq!(spawn_cpu(|| 7).await, Ok(7));
        assert_eq!(spawn(async { 8 }).await.unwrap(), 8);
        assert_eq!(spawn_cpu(|| panic!("on purpose")).await, Err::<(), _>(WorkLost));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn long_poll_fails_in_debug_builds() {
        let work = 60 * meter::MILLISECOND;
        assert_eq!(spawn(async move { meter::charge(2 * work) }).await.is_err(), cfg!(debug_assertions));
        let polite = spawn(async move {
            meter::charge(work);
            tokio::task::yield_now().await;
            meter::charge(work);
        });
        polite.await.unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn low_priority_applies_only_to_background_work() {
        let priority = || -> i32 {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit(") ").next().unwrap().split(' ').nth(16).unwrap().parse().unwrap()
        };
        let initial = priority();
        assert_eq!(run_with_low_priority(priority), (initial + BACKGROUND_NICE).min(19));
        assert_eq!(priority(), initial);
        let result = std::panic::catch_unwind(|| run_with_low_priority(|| panic!("on purpose")));
        assert_eq!(result.unwrap_err().downcast_ref(), Some(&"on purpose"));
    }

    #[tokio::test]
    async fn loop_receives_from_channel_and_ends() {
        let (send, mut receive) = tokio::sync::mpsc::channel::<u32>(1);
        let (result, sum) = oneshot::channel();
        let end = spawn_loop("sum", async move {
            let mut total = 0;
            while let Some(n) = receive.recv().await {
                total += n;
            }
            let _ = result.send(total);
        })
        .unwrap();
        for n in 0..100 {
            send.send(n).await.unwrap();
        }
        drop(send);
        assert_eq!(sum.await.unwrap(), 4950);
        assert_eq!(end.wait().await, Ok(()));
    }

    #[tokio::test]
    async fn loop_can_sleep_and_receive() {
        let (ended, end) = oneshot::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let handle = spawn_loop("pauses", async move {
            let start = clock::now();
            sleep_in_loop(Duration::from_millis(5)).await;
            let first = start.elapsed();
            let pause = pin!(sleep_in_loop(Duration::from_secs(3_600)));
            futures::future::select(pause, stopped).await;
            let _ = ended.send(first);
        });
        stop.send(()).unwrap();
        assert!(end.await.unwrap() >= Duration::from_millis(5));
        assert_eq!(handle.unwrap().wait().await, Ok(()));
    }
}
