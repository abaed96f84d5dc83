//! Long computations of a request, and tasks that end when their caller drops them.

use flotilla_meter as meter;
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use tokio::task::JoinHandle;
use tonic::Status;

/// Smaller values need no reservation of their own.
const RESERVED_BYTES_MIN: usize = 64 << 10;
/// Approximate memory of a call to a partition, without its messages.
const CALL_BYTES: usize = 7 << 10;

/// Runs a pure function that is usually short. If it is not, repeats it on a thread for long work.
pub(crate) async fn run_repeatable<T>(mut work: impl FnMut() -> T) -> T {
    // A large result would be copied in each layer that returns it.
    let mut result = None;
    schedule::try_inline(|| result = Some(work()));
    if let Some(result) = result {
        return result;
    }
    schedule::prepare(usize::MAX).await;
    work()
}

/// Measures the memory of the values that a poll builds. The meter only covers them until the poll ends.
pub(crate) struct MemoryGrowth {
    start_bytes: usize,
}

impl MemoryGrowth {
    pub(crate) fn start() -> MemoryGrowth {
        MemoryGrowth { start_bytes: meter::usage().memory_bytes }
    }

    /// Returns the growth since the start, which must be in the same poll.
    pub(crate) fn bytes(self) -> usize {
        meter::usage().memory_bytes.saturating_sub(self.start_bytes)
    }

    /// Reserves the growth beyond this poll, if it is large.
    pub(crate) fn reserve(self) -> Result<Reservation, Status> {
        reserve_if_large(self.bytes())
    }
}

/// Reserves the memory of a value that is usually small.
pub(crate) fn reserve_if_large(bytes: usize) -> Result<Reservation, Status> {
    if bytes < RESERVED_BYTES_MIN {
        return Ok(Reservation::default());
    }
    let mut memory = Reservation::empty();
    memory.grow(bytes)?;
    // Copies of messages and lists do not charge by themselves.
    meter::charge(bytes / 4);
    Ok(memory)
}

/// Reserves the memory of calls to partitions. A batch of searches has thousands of them at once.
pub(crate) fn reserve_calls(count: usize) -> Result<Reservation, Status> {
    reserve_if_large(count * CALL_BYTES)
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
    use std::time::Duration;

    use flotilla_port::budget::{MemoryBudget, RequestAccount};
    use futures::FutureExt as _;
    use tokio::sync::oneshot;
    use tonic::Code;

    use super::*;
    use crate::nodes::deadline::Deadline;
    use crate::nodes::fanout::run_all_or_fail;

    async fn fail() -> Result<u32, Status> {
        panic!("on purpose")
    }

    #[tokio::test]
    async fn result_or_panic_reaches_caller() {
        assert_eq!(run_on_task(async { Ok(7_u32) }).await.unwrap(), 7);
        assert_eq!(run_on_task(fail()).await.unwrap_err().code(), Code::Internal);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deadline_ends_a_long_function_outside_of_the_runtime() {
        let endless = run_repeatable(|| -> Result<(), Status> {
            loop {
                meter::charge(10 * meter::MILLISECOND);
            }
        });
        let status =
            run_on_task(Deadline::after(Duration::from_millis(20)).enforce(endless)).await.unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded);
    }

    #[tokio::test]
    async fn many_calls_need_memory() {
        let budget = std::sync::Arc::new(MemoryBudget::default());
        budget.set_process_limit(2 << 20);
        for (count, fits) in [(16, true), (256, false)] {
            let calls = (0..count).map(|_| std::future::ready(Ok(())).boxed()).collect();
            let account = RequestAccount::new(budget.clone(), Duration::MAX);
            assert_eq!(account.scope(run_all_or_fail(calls, false)).await.is_ok(), fits);
        }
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
