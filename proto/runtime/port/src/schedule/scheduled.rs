//! Polls the future or the response body of a request: at once, after a pause, or on another thread.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use flotilla_proto::api_error::ApiError;
use futures::FutureExt as _;
use futures::task::AtomicWaker;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::computation::{Computation, unfinished};
use super::supervisor::{Place, Supervisor};
use crate::budget::{PollKind, RequestAccount};

/// Polls a source `S` for its next `T`. It can be polled again after a value, but not after an error.
pub(crate) struct Scheduled<S: Send + 'static, T: Send + 'static> {
    account: RequestAccount,
    /// `None` while another thread polls it, and after an error.
    source: Option<S>,
    poll_source: fn(&mut S, &mut Context<'_>) -> Poll<T>,
    state: PollState<S, T>,
    place: Place,
    is_root: bool,
    is_pending: bool,
}

enum PollState<S, T> {
    Idle,
    Paused(JoinHandle<()>),
    OnThread(Computation<(S, Poll<T>)>, Arc<WakeRecorder>),
}

/// Remembers a wake-up that arrives before the source has returned from the other thread.
#[derive(Default)]
struct WakeRecorder {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for WakeRecorder {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

impl<S: Send + 'static, T: Send + 'static> Scheduled<S, T> {
    pub(crate) fn new(
        account: RequestAccount,
        source: S,
        poll_source: fn(&mut S, &mut Context<'_>) -> Poll<T>,
    ) -> Scheduled<S, T> {
        Scheduled {
            account,
            source: Some(source),
            poll_source,
            state: PollState::Idle,
            place: Place::Runtime.if_scheduled(),
            is_root: false,
            is_pending: false,
        }
    }

    /// Marks the task that a cancellation wakes. Its end drops the other parts of the request.
    pub(crate) fn into_root(mut self) -> Scheduled<S, T> {
        self.is_root = true;
        self
    }

    pub(crate) fn source(&self) -> Option<&S> {
        self.source.as_ref()
    }

    pub(crate) fn source_mut(&mut self) -> Option<&mut S> {
        self.source.as_mut()
    }

    fn poll_here(&mut self, context: &mut Context<'_>) -> Result<Poll<T>, ApiError> {
        let mut source = self.source.take().ok_or_else(unfinished)?;
        let mut poll = Poll::Pending;
        let supervisor = Supervisor::new(self.account.clone(), self.place, None);
        let run = || supervisor.run(&mut || poll = (self.poll_source)(&mut source, context));
        // After a panic, the caller receives the same error as from another thread.
        let has_long_work = catch_unwind(AssertUnwindSafe(run)).map_err(|_| unfinished())??;
        self.source = Some(source);
        self.is_pending = poll.is_pending();
        // The announcement has woken this task, so its next poll waits for the thread.
        if has_long_work && poll.is_pending() {
            self.move_to_thread()?;
        }
        Ok(poll)
    }

    fn move_to_thread(&mut self) -> Result<(), ApiError> {
        let mut source = self.source.take().ok_or_else(unfinished)?;
        let recorder = Arc::new(WakeRecorder::default());
        let waker = Waker::from(recorder.clone());
        let poll_source = self.poll_source;
        let computation = Computation::start(self.account.clone(), None, move || {
            let poll = poll_source(&mut source, &mut Context::from_waker(&waker));
            (source, poll)
        });
        self.state = PollState::OnThread(computation, recorder);
        self.is_pending = true;
        Ok(())
    }
}

impl<S: Send + Unpin + 'static, T: Send + 'static> Future for Scheduled<S, T> {
    type Output = Result<T, ApiError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if this.is_root {
            this.account.wake_on_cancel(context.waker());
        }
        this.account.check_cancelled()?;
        // A single task cannot fill the queue of the runtime.
        let mut may_run = this.is_root && this.account.is_alone();
        loop {
            match &mut this.state {
                PollState::Idle => {
                    match this.account.runtime_share().filter(|_| this.place == Place::Runtime) {
                        Some(_) if this.account.needs_own_thread() => this.move_to_thread()?,
                        Some(share) if !may_run && share.must_wait() => {
                            this.state = PollState::Paused(share.wait(PollKind::Request))
                        }
                        _ => return this.poll_here(context)?.map(Ok),
                    }
                }
                PollState::Paused(pause) => {
                    let _ = ready!(pause.poll_unpin(context));
                    may_run = true;
                    this.state = PollState::Idle;
                }
                PollState::OnThread(computation, recorder) => {
                    recorder.task.register(context.waker());
                    let result = ready!(computation.poll_unpin(context));
                    let is_woken = recorder.is_woken.load(Ordering::SeqCst);
                    this.state = PollState::Idle;
                    let (source, poll) = result?;
                    this.source = Some(source);
                    this.is_pending = poll.is_pending();
                    if poll.is_ready() || !is_woken {
                        return poll.map(Ok);
                    }
                }
            }
        }
    }
}

impl<S: Send + 'static, T: Send + 'static> Drop for Scheduled<S, T> {
    /// Freeing millions of small values takes about as long as parsing them.
    fn drop(&mut self) {
        if self.is_pending
            && self.place == Place::Runtime
            && self.account.is_large()
            && let Ok(runtime) = Handle::try_current()
        {
            let state = std::mem::replace(&mut self.state, PollState::Idle);
            let remains = (state, self.source.take(), self.account.clone());
            runtime.spawn_blocking(move || drop(remains));
        }
    }
}
