//! Tasks and long loops that end when their caller drops them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::cancellation;
use flotilla_port::schedule;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

/// Time for which a loop computes before its task yields.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// Interrupts a long loop of a request. A deadline or a closed connection can only end a request while its
/// task yields.
#[derive(Debug)]
pub(crate) struct TimeSlice {
    started: Instant,
}

impl TimeSlice {
    /// Starts the first slice.
    pub(crate) fn start() -> TimeSlice {
        TimeSlice { started: Instant::now() }
    }

    /// Yields to the runtime and starts the next slice, if this one is over.
    pub(crate) async fn yield_if_over(&mut self) {
        if self.started.elapsed() >= TIME_SLICE {
            tokio::task::yield_now().await;
            self.started = Instant::now();
        }
    }
}

/// Runs a long computation on a thread for blocking work. Dropping the returned future requests its
/// [`cancellation`].
///
/// # Errors
/// `INTERNAL` if the computation panics.
pub(crate) async fn run_cancellable<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let caller = Arc::new(());
    let callers = Arc::downgrade(&caller);
    let result = tokio::task::spawn_blocking(move || cancellation::while_awaited(callers, work)).await;
    result.map_err(|error| Status::internal(format!("the work did not finish: {error}")))
}

/// A task that is aborted when its caller drops the call.
#[derive(Debug)]
pub(crate) struct AbortOnDrop<T>(pub(crate) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs `work` on its own task, so that another thread can run it. Dropping the returned future cancels the
/// work.
pub(crate) async fn run_on_task<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    let mut task = AbortOnDrop(tokio::spawn(schedule::inherit(work)));
    match (&mut task.0).await {
        Ok(result) => result?,
        Err(error) => Err(Status::internal(format!("the work did not finish: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tonic::Code;

    use super::*;

    async fn fail() -> Result<u32, Status> {
        panic!("on purpose")
    }

    #[tokio::test]
    async fn result_or_panic_reaches_caller() {
        assert_eq!(run_on_task(async { Ok(7_u32) }).await.unwrap(), 7);
        assert_eq!(run_on_task(fail()).await.unwrap_err().code(), Code::Internal);
    }

    #[tokio::test]
    async fn deadline_ends_a_loop_with_time_slices() {
        let endless = async {
            let mut slice = TimeSlice::start();
            loop {
                slice.yield_if_over().await;
            }
        };
        assert!(tokio::time::timeout(TIME_SLICE, endless).await.is_err());
    }

    #[tokio::test]
    async fn dropped_call_cancels_work() {
        let (started_tx, started_rx) = oneshot::channel::<()>();
        let (ended_tx, ended_rx) = oneshot::channel::<()>();
        let work = async move {
            let _ended_tx = ended_tx;
            let _ = started_tx.send(());
            std::future::pending::<Result<(), Status>>().await
        };
        tokio::select! {
            _ = run_on_task(work) => panic!("the work never ends"),
            started = started_rx => started.unwrap(),
        }
        assert!(ended_rx.await.is_err(), "the work was dropped");
    }
}
