//! Limits the work of connections on the runtime: handshakes, reads, writes, and the heads of requests.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use super::stopwatch::Stopwatch;
use super::supervisor::Place;
use crate::budget::{CONTENTION, PollKind, RuntimeShare};
use crate::poll_clock::PollClock;

/// Pauses one task while its share of the runtime is used up.
#[derive(Default)]
pub(crate) struct Pacer {
    pause: Option<JoinHandle<()>>,
}

impl Pacer {
    /// Runs `poll` within the share. Without one, it runs at once and is not measured.
    pub(crate) fn poll<T>(
        &mut self,
        share: Option<&Arc<RuntimeShare>>,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if Place::Runtime.if_scheduled() != Place::Runtime {
            return poll(context);
        }
        let _clock = PollClock::start(None);
        let Some(share) = share else { return poll(context) };
        if self.pause.is_some() || share.must_wait() {
            let pause = self.pause.get_or_insert_with(|| share.wait(PollKind::Connection));
            let _ = ready!(pause.poll_unpin(context));
            self.pause = None;
        }
        let stopwatch = Stopwatch::start();
        let before = RuntimeShare::recorded_by_thread();
        let result = poll(context);
        // The requests within this poll have recorded their time themselves.
        let nested = RuntimeShare::recorded_by_thread() - before;
        share.record_poll(stopwatch.cpu_time().saturating_sub(nested), false);
        result
    }
}

/// Runs the tasks of one outgoing connection within a share of its own, while the server has several callers.
pub struct PacedExecutor(Arc<RuntimeShare>);

impl Default for PacedExecutor {
    fn default() -> PacedExecutor {
        PacedExecutor(RuntimeShare::new())
    }
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for PacedExecutor {
    fn execute(&self, mut task: BoxFuture<'static, ()>) {
        let share = self.0.clone();
        let mut pacer = Pacer::default();
        tokio::spawn(poll_fn(move |cx| {
            pacer.poll(CONTENTION.is_pending().then_some(&share), cx, |cx| task.poll_unpin(cx))
        }));
    }
}
