//! Tasks that end when their caller drops them.

use tokio::task::JoinHandle;
use tonic::Status;

/// A task that is aborted when its caller drops the call.
pub(crate) struct AbortOnDrop<T>(pub(crate) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs `work` on its own task, so that another thread can run it. Dropping the returned future cancels the work.
pub(crate) async fn run_on_task<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    let mut task = AbortOnDrop(tokio::spawn(work));
    match (&mut task.0).await {
        Ok(result) => result,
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
