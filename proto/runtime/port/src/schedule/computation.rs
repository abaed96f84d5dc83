//! Long work on a thread of its own.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use flotilla_proto::api_error::ApiError;
use futures::FutureExt as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::fair_queue::{FairQueue, QueueEntry};
use super::supervisor::{DEADLINE, Place, Supervisor, with_deadline};
use crate::budget::{RequestAccount, cores};

/// Maximum number of running and paused computations. The runtime has 512 threads for blocking work, and
/// needs the others for files.
const THREADS_MAX: usize = 384;
/// Maximum number of paused computations of one owner. Each of them keeps its memory.
const OWNER_PAUSED_MAX: usize = 30;

static THREADS: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::with_owner_capacity(THREADS_MAX, |_| cores() + OWNER_PAUSED_MAX));

/// The result of [`compute`]: the value, the reason of a stop, or `INTERNAL` after a panic. Dropping it stops
/// the work.
pub struct Computation<T> {
    result: oneshot::Receiver<Result<T, ApiError>>,
    _caller: Arc<()>,
    _entry: Option<QueueEntry>,
}

/// Starts a function of the current request outside of the runtime. Several of them can run in parallel.
pub fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Computation<T> {
    Computation::start(RequestAccount::current_or_background(), None, work)
}

/// Like [`compute`], for work outside of requests. Each `owner` has its own limit on threads, so its work
/// starts while that of another one never ends. On the cores, all of them still count as one owner.
pub fn compute_for<T: Send + 'static>(
    owner: Option<u64>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Computation<T> {
    Computation::start(RequestAccount::current_or_background(), owner, work)
}

/// Runs a function under supervision.
type Supervision<'a> = &'a dyn Fn(&mut dyn FnMut()) -> Result<bool, ApiError>;
type Job = Box<dyn FnOnce(Supervision<'_>) + Send>;

impl<T: Send + 'static> Computation<T> {
    pub(super) fn start(
        account: RequestAccount,
        owner: Option<u64>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Computation<T> {
        let (sender, result) = oneshot::channel();
        let caller = Arc::new(());
        let job: Job = Box::new(move |supervise| {
            let mut work = Some(work);
            let mut value = None;
            let outcome = supervise(&mut || value = work.take().map(|work| work()));
            let _ = sender.send(outcome.and_then(|_| value.ok_or_else(unfinished)));
        });
        Computation { result, _entry: enqueue(account, owner, &caller, job), _caller: caller }
    }
}

/// The queue starts the thread itself. If it woke the caller instead, that poll could wait for the same turn.
fn enqueue(account: RequestAccount, owner: Option<u64>, caller: &Arc<()>, job: Job) -> Option<QueueEntry> {
    let runtime = Handle::current();
    let place = Place::OwnThread.if_scheduled();
    let caller = Arc::downgrade(caller);
    let deadline = DEADLINE.get();
    let span = tracing::Span::current();
    let mut ticket = account.ticket();
    ticket.owner = owner.unwrap_or(ticket.owner);
    let start = move |turn| {
        runtime.spawn_blocking(move || {
            let _guards = (turn, span.enter());
            job(&|work| {
                with_deadline(deadline, || {
                    Supervisor::new(account.clone(), place, Some(caller.clone())).run(work)
                })?
            });
        });
    };
    if place == Place::Unscheduled {
        start(None);
        return None;
    }
    Some(THREADS.enqueue(ticket, Box::new(|turn| start(Some(turn)))))
}

impl<T> Future for Computation<T> {
    type Output = Result<T, ApiError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.result.poll_unpin(context).map(|result| result.unwrap_or_else(|_| Err(unfinished())))
    }
}

pub(super) fn unfinished() -> ApiError {
    ApiError::Internal("the work did not finish: it panicked, or the server shut down".to_owned())
}
