//! Both phases of a cut for partitions without recent writes, with one call for each node. They can hibernate
//! meanwhile.
//!
//! Their leaders pin them without a lease, so a pinned state may be outdated. It is the present one if the
//! logs of most voters still end with its entry in the second phase, because every later write would be in
//! one of these logs.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_proto::shard;
use futures::future::BoxFuture;

use super::{CutMember, forward};
use crate::Router;
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::run_all;
use crate::nodes::node_client::rpc;

/// A node answers from its memory. The cut continues without one that takes longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Pins = BTreeMap<PartitionId, PartitionResponse<shard::PinResponse>>;

fn voters<'a>((placement, partition): &CutMember<'a>) -> &'a [NodeId] {
    placement.partition(*partition).map_or(&[], |partition| &partition.replicas)
}

/// Returns the partitions in which each node votes. Omits nodes that are down, and partitions with one
/// replica, which never hibernate.
fn by_voter<'a>(
    router: &Router,
    members: impl Iterator<Item = CutMember<'a>>,
) -> BTreeMap<NodeId, Vec<CutMember<'a>>> {
    let down = router.monitor.down_nodes();
    let mut nodes: BTreeMap<NodeId, Vec<CutMember<'a>>> = BTreeMap::new();
    for member in members.filter(|member| voters(member).len() > 1) {
        for node in voters(&member).iter().filter(|node| !down.contains(node)) {
            nodes.entry(*node).or_default().push(member);
        }
    }
    nodes
}

/// Pins those of the `members` that are idle.
pub(super) async fn pin(router: &Router, cut: u64, members: &[CutMember<'_>], deadline: Deadline) -> Pins {
    let deadline = deadline.capped(CALL_TIMEOUT);
    let nodes = by_voter(router, members.iter().copied());
    let calls = nodes.iter().map(|(node, members)| -> BoxFuture<'_, _> {
        let targets = members.iter().map(|(placement, partition)| placement.target(*partition)).collect();
        let message = shard::PinIdleRequest { cut, targets };
        Box::pin(deadline.enforce(forward(router, node.0, message, deadline, rpc!(pin_idle))))
    });
    let mut pins = Pins::new();
    for (node, response) in nodes.keys().zip(run_all(calls.collect()).await) {
        for (partition, value) in response.unwrap_or_default().pins {
            pins.insert(PartitionId(partition), PartitionResponse { value, node: *node });
        }
    }
    pins
}

/// Returns whether all partitions in `pins` still have their pinned state.
pub(super) async fn confirm(
    router: &Router,
    members: &[CutMember<'_>],
    pins: &Pins,
    deadline: Deadline,
) -> bool {
    let deadline = deadline.capped(CALL_TIMEOUT);
    let mut pinned = members.iter().copied().filter(|(_, partition)| pins.contains_key(partition));
    let nodes = by_voter(router, pinned.clone());
    let calls = nodes.iter().map(|(node, members)| -> BoxFuture<'_, _> {
        let partitions = members.iter().map(|(_, partition)| partition.0).collect();
        let message = shard::LogEndsRequest { partitions };
        Box::pin(deadline.enforce(forward(router, node.0, message, deadline, rpc!(log_ends))))
    });
    let responses = run_all(calls.collect()).await.into_iter().flatten();
    // Two addresses can lead to the same node, which must count once.
    let ends: BTreeMap<NodeId, _> =
        responses.map(|response| (NodeId(response.node), response.log_indexes)).collect();
    pinned.all(|member| {
        let partition = member.1;
        let logs = voters(&member).iter().filter_map(|node| ends.get(node)?.get(&partition.0));
        logs.filter(|end| **end == pins[&partition].value.log_index).count() * 2 > voters(&member).len()
    })
}
