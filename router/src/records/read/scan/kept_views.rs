//! Keeps the views that a stream of pages shows.
//!
//! Nodes drop a view that is not used for some time. So the stream also calls the partitions from which it
//! needs no records yet, at an interval. Each of these calls reads one record and has a short timeout of its
//! own. A failed call changes nothing, because the buffered records remain valid. If a node has dropped the
//! view, the next call for records detects it.

use std::time::Duration;

use flotilla_model::ids::PartitionId;
use flotilla_proto::shard;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{Cursors, ScanState, ShownView};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{PartitionCall, ReplicaSelector, run_all};
use crate::nodes::node_client::{CallContext, NodeClient};

/// Interval at which a stream uses each view. Nodes keep an unused view for 60 s.
const VIEW_USE_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum time that a page waits for these calls.
const VIEW_USE_TIMEOUT: Duration = Duration::from_secs(1);
/// The calls use at most this fraction (1/n) of the remaining time of the page.
const VIEW_USE_DIVISOR: u32 = 4;

impl ScanState {
    /// Uses the views of the partitions with further records for this scan that were not called for
    /// [`VIEW_USE_INTERVAL`].
    pub(super) async fn keep_views(&mut self, router: &Router, deadline: Deadline) {
        let Some(Cursors { placement, runs, used_at, .. }) = &mut self.cursors else { return };
        let mut idle: Vec<(PartitionId, ShownView)> = Vec::new();
        for ((partition, run), used_at) in
            placement.partitions.iter().zip(runs.iter()).zip(used_at.iter_mut())
        {
            let is_read_again =
                self.read_partitions.as_ref().is_some_and(|read| read.contains(&partition.id));
            if (is_read_again || !run.records.is_empty())
                && used_at.elapsed() >= VIEW_USE_INTERVAL
                && let Some(shown) = self.shown.get(&partition.id)
            {
                // Also if the call fails: otherwise each page would wait for an unavailable node.
                *used_at = Instant::now();
                idle.push((partition.id, *shown));
            }
        }
        if idle.is_empty() {
            return;
        }
        let placement = &*placement;
        let deadline = Deadline::after(VIEW_USE_TIMEOUT.min(deadline.remaining() / VIEW_USE_DIVISOR));
        let calls = idle.iter().map(|&(partition, ShownView { node, log_index, .. })| -> BoxFuture<'_, _> {
            let replicas = ReplicaSelector::OnlyView(node, log_index);
            let partition_call =
                PartitionCall { operation: "scan", placement, partition, replicas, deadline };
            let send = move |shard: NodeClient, call: CallContext| -> BoxFuture<'_, _> {
                let message =
                    shard::ScanRequest { limit: 1, view: log_index, keep: true, ..Default::default() };
                Box::pin(async move { shard.scan(call, message).await.map(drop) })
            };
            Box::pin(async move { router.fanout.send(&partition_call, node, &send).await })
        });
        let calls = run_all(calls.collect());
        let _ = tokio::time::timeout_at(deadline.at(), calls).await;
    }
}
