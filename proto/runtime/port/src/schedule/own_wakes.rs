//! Keeps a task on its thread if it wakes itself.
//!
//! The HTTP/1 library passes the body of a request through a channel within one task. The runtime takes such
//! a wake for a yield, and wakes another thread for it. That would cost a small request two system calls, and
//! the contents of the processor's cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

use super::supervisor::Place;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// Polls a future with its own waker.
pub(crate) struct OwnWakes {
    recorder: Arc<Recorder>,
    waker: Waker,
}

#[derive(Default)]
struct Recorder {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Recorder {
    fn wake(self: Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::SeqCst) == IDLE {
            self.task.wake();
        }
    }
}

impl OwnWakes {
    pub(crate) fn new() -> OwnWakes {
        let recorder = Arc::new(Recorder::default());
        OwnWakes { waker: Waker::from(recorder.clone()), recorder }
    }

    /// Repeats a poll once if a wake has arrived during it. Only a further wake reaches the runtime, so a
    /// future that yields still lets other tasks run.
    pub(crate) fn poll<T>(
        &self,
        context: &mut Context<'_>,
        poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if Place::Runtime.if_scheduled() != Place::Runtime {
            return poll(context);
        }
        let Recorder { state, task } = &*self.recorder;
        task.register(context.waker());
        for _ in 0..2 {
            state.swap(POLLING, Ordering::SeqCst);
            let result = poll(&mut Context::from_waker(&self.waker));
            if result.is_ready() || state.swap(IDLE, Ordering::SeqCst) == POLLING {
                return result;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicU8);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_the_first_wake_of_a_poll_is_absorbed() {
        // The wakes within polls, the resulting polls, and the wakes of the task.
        for (mut own_wakes, expected) in [(0, (1, 0)), (1, (2, 0)), (9, (2, 1))] {
            let wakes = OwnWakes::new();
            let task = Arc::new(WakeCount::default());
            let mut wakers = Vec::new();
            let _ = wakes.poll::<()>(&mut Context::from_waker(&task.clone().into()), &mut |context| {
                wakers.push(context.waker().clone());
                if own_wakes > 0 {
                    own_wakes -= 1;
                    context.waker().wake_by_ref();
                }
                Poll::Pending
            });
            assert_eq!((wakers.len(), task.0.swap(0, Ordering::Relaxed)), expected);
            wakers[0].wake_by_ref();
            assert_eq!(task.0.load(Ordering::Relaxed), 1, "a later wake arrives");
        }
    }
}
