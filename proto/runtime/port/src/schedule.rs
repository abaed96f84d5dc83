//! Decides when and on which thread a request computes.
//!
//! **Short polls** run on the threads of the runtime. After the polls of one owner have taken 0.5 to 2 ms,
//! its further ones wait until the runtime has served its other tasks and the network.
//!
//! **Long work** runs on other threads, which take turns on the cores in a [`FairQueue`]. A turn ends at a
//! checkpoint of the [meter](flotilla_meter). A whole poll moves to such a thread if the request
//! [announces](prepare) long work, if it holds much memory, or if a poll of its owner has recently blocked
//! the runtime. [`compute`] starts a function there, beside its request.
//!
//! A checkpoint also **stops** a request: after its deadline, when its caller has left, when an operator has
//! cancelled it, or when its memory exceeds the budget.
//!
//! A runtime with a single thread, such as the simulator's, runs all polls at once and measures no time.

mod computation;
mod fair_queue;
mod own_wakes;
mod pacer;
mod scheduled;
mod stopwatch;
mod supervisor;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::task::Poll;

use flotilla_proto::api_error::ApiError;
use futures::FutureExt as _;

pub use self::computation::{Computation, compute, compute_for};
pub use self::fair_queue::{FairQueue, Turn};
pub(crate) use self::own_wakes::OwnWakes;
pub use self::pacer::PacedExecutor;
pub(crate) use self::pacer::Pacer;
pub(crate) use self::scheduled::Scheduled;
pub use self::supervisor::{CORES, current_cost, is_contended, try_inline, with_deadline};
use crate::budget::RequestAccount;
pub use crate::budget::cores_of_owner;

/// The work to parse, convert or encode one byte.
const BYTE_WORK: usize = 5;

/// Continues on a thread that is suitable for this much work, until the request next waits. `usize::MAX`
/// stands for work of unknown length. With 0, only the past work and the memory of the request count.
pub fn prepare(work: usize) -> impl Future<Output = ()> {
    poll_fn(move |context| {
        if supervisor::may_continue(work) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Runs a function that parses, converts or encodes `bytes` bytes, on a suitable thread.
pub async fn process<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    prepare(bytes.saturating_mul(BYTE_WORK)).await;
    work()
}

/// Returns a future that runs `work` as a part of the current request, for another task. It fails if the
/// request is stopped.
pub fn inherit<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = Result<T, ApiError>> + Send + 'static {
    Scheduled::new(RequestAccount::current_or_background(), work.boxed(), |work, cx| work.poll_unpin(cx))
}

/// Runs `work` as the request of `account`. It fails if the request is stopped.
pub fn run<T: Send + 'static>(
    account: RequestAccount,
    work: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = Result<T, ApiError>> + Send + 'static {
    Scheduled::new(account, work.boxed(), |work, cx| work.poll_unpin(cx)).into_root()
}
