//! Measures how long a request waits for nodes. The rest of its duration is the time that it spends in the
//! router: in queues, and to split, merge and convert messages. More routers shorten only this part, so the
//! autoscaler uses it.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

tokio::task_local! {
    static NODE_WAIT: NodeWait;
}

/// The calls of one request to nodes.
#[derive(Debug, Default)]
struct NodeWait {
    /// Number of calls in progress, and the start of the first one.
    running: Cell<Option<(u32, Instant)>>,
    /// Time during which at least one call was in progress.
    total: Cell<Duration>,
}

/// A call to a node. It is in progress until this value is dropped. Without effect outside of [`measure`].
pub(crate) struct NodeCall(());

impl NodeCall {
    /// Starts a call of the current request.
    pub(crate) fn start() -> NodeCall {
        let _ = NODE_WAIT.try_with(|wait| {
            let (calls, since) = wait.running.get().unwrap_or_else(|| (0, Instant::now()));
            wait.running.set(Some((calls + 1, since)));
        });
        NodeCall(())
    }
}

impl Drop for NodeCall {
    fn drop(&mut self) {
        let _ = NODE_WAIT.try_with(|wait| match wait.running.take() {
            Some((calls @ 2.., since)) => wait.running.set(Some((calls - 1, since))),
            Some((_, since)) => wait.total.set(wait.total.get() + since.elapsed()),
            None => {}
        });
    }
}

/// Runs a request. During it, [`total`] returns the time that it has waited for nodes.
pub(crate) fn measure<F: Future>(request: F) -> impl Future<Output = F::Output> {
    NODE_WAIT.scope(NodeWait::default(), request)
}

/// Returns the time that the current request has waited for nodes.
pub(crate) fn total() -> Duration {
    NODE_WAIT.try_with(|wait| wait.total.get()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_calls_count_once() {
        let pause = |millis| tokio::time::sleep(Duration::from_millis(millis));
        let call = |millis| async move {
            let _call = NodeCall::start();
            tokio::time::sleep(Duration::from_millis(millis)).await;
        };
        let waited = measure(async {
            pause(10).await;
            tokio::join!(call(20), call(50));
            pause(5).await;
            call(7).await;
            total()
        });
        assert_eq!(waited.await, Duration::from_millis(57));
        call(3).await;
        assert_eq!(total(), Duration::ZERO, "a call outside of a request is not measured");
    }
}
