//! Limits the concurrent calls of writes to many partitions in this process.
//!
//! Each call wakes several tasks of a Raft group, which belong to no request. With thousands of them in the
//! queue of the runtime, other callers would wait for a second.

use std::sync::LazyLock;

use flotilla_port::schedule::{self, FairQueue};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use crate::nodes::node_channel::INPROC;
use crate::nodes::placement::PinnedPlacement;

/// Writes to at most this number of partitions never wait.
const FEW_PARTITIONS: usize = 16;
/// The limit of each owner while other owners are active.
const CALLS_PER_CORE: usize = 4;

static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
static TURNS: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::with_owner_capacity(usize::MAX, |_| CALLS_PER_CORE * *CORES));

/// Returns the calls of one write, which wait for their turns if necessary.
pub(super) fn limit<'a, R: 'a>(
    calls: Vec<BoxFuture<'a, R>>,
    placement: &PinnedPlacement,
) -> Vec<BoxFuture<'a, R>> {
    if calls.len() > FEW_PARTITIONS && is_local(placement) {
        calls.into_iter().map(|call| in_turn(call, schedule::is_contended).boxed()).collect()
    } else {
        calls
    }
}

fn is_local(placement: &PinnedPlacement) -> bool {
    let node = placement.partitions.first().and_then(|partition| partition.replicas.first());
    node.and_then(|node| placement.address(*node)).is_some_and(|address| address == INPROC)
}

async fn in_turn<R>(call: BoxFuture<'_, R>, is_contended: fn() -> bool) -> R {
    let _turn = if is_contended() { Some(TURNS.acquire().await) } else { None };
    call.await
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn calls_wait_only_beside_other_owners() {
        let mut running: Vec<_> =
            (0..CALLS_PER_CORE * *CORES).map(|_| in_turn(pending::<()>().boxed(), || true).boxed()).collect();
        assert!(running.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(in_turn(ready(()).boxed(), || true).now_or_never().is_none());
        assert!(in_turn(ready(()).boxed(), || false).now_or_never().is_some());
        drop(running);
        in_turn(ready(()).boxed(), || true).await;
    }
}
