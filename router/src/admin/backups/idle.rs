//! Both phases of a cut for partitions without recent writes, with one call for each node. They can hibernate
//! meanwhile.
//!
//! Their leaders pin them without a lease, so a pinned state may be outdated. It is the present one if the
//! logs of most voters still end with its entry in the second phase, because every later write would be in
//! one of these logs. The same test finds the closed collections that an earlier backup already contains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{CollectionId, Epoch, LogIndex, NodeId, PartitionId};
use flotilla_model::placement::PlacementMap;
use flotilla_proto::shard;
use futures::future::BoxFuture;

use super::{CutMember, forward, members_of};
use crate::Router;
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::run_all;
use crate::nodes::node_client::rpc;
use crate::nodes::placement::PinnedPlacement;

/// A node answers from its memory. The cut continues without one that takes longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Pins = BTreeMap<PartitionId, PartitionResponse<shard::PinResponse>>;

fn voters<'a>((placement, partition): &CutMember<'a>) -> &'a [NodeId] {
    placement.partition(*partition).map_or(&[], |partition| &partition.replicas)
}

/// Returns the partitions in which each node votes. Omits nodes that are down.
fn by_voter<'a>(
    router: &Router,
    members: impl Iterator<Item = CutMember<'a>>,
) -> BTreeMap<NodeId, Vec<CutMember<'a>>> {
    let down = router.monitor.down_nodes();
    let mut nodes: BTreeMap<NodeId, Vec<CutMember<'a>>> = BTreeMap::new();
    for member in members {
        for node in voters(&member).iter().filter(|node| !down.contains(node)) {
            nodes.entry(*node).or_default().push(member);
        }
    }
    nodes
}

/// Pins those of the `members` that are idle.
pub(super) async fn pin(router: &Router, cut: u64, members: &[CutMember<'_>], deadline: Deadline) -> Pins {
    let deadline = deadline.capped(CALL_TIMEOUT);
    // A partition with one replica needs no call to confirm its leader.
    let nodes = by_voter(router, members.iter().copied().filter(|member| voters(member).len() > 1));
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
    let mut pinned = members.iter().copied().filter(|(_, partition)| pins.contains_key(partition));
    let ends = LogEnds::request(router, pinned.clone(), Epoch(0), deadline).await;
    pinned.all(|member| ends.has_majority_at(member, pins[&member.1].value.log_index))
}

/// Returns the ids of the closed collections in which each partition still has its fingerprint.
pub(super) async fn find_unchanged(
    router: &Router,
    map: &Arc<PlacementMap>,
    fingerprints: &BTreeMap<u64, u64>,
    deadline: Deadline,
) -> BTreeSet<CollectionId> {
    let known = fingerprints.keys().filter_map(|id| map.collections.by_partition(PartitionId(*id)));
    let names: BTreeSet<&str> = known.map(|collection| collection.spec.name.as_str()).collect();
    let placements: Vec<_> =
        names.into_iter().filter_map(|name| PinnedPlacement::new(map.clone(), name)).collect();
    let ends = LogEnds::request(router, placements.iter().flat_map(members_of), map.epoch, deadline).await;
    let is_unchanged = |member: CutMember<'_>| {
        let id = member.1.0;
        let Some(known) = fingerprints.get(&id) else { return false };
        // A fingerprint covers the node and its numbers for the segments, so only one replica has it.
        let equal = ends.0.values().find(|node| node.fingerprints.get(&id) == Some(known));
        equal.and_then(|node| node.log_indexes.get(&id)).is_some_and(|end| ends.has_majority_at(member, *end))
    };
    placements.iter().filter(|placement| members_of(placement).all(is_unchanged)).map(|c| c.id).collect()
}

/// The answer of each node.
struct LogEnds(BTreeMap<NodeId, shard::LogEndsResponse>);

impl LogEnds {
    async fn request<'a>(
        router: &Router,
        members: impl Iterator<Item = CutMember<'a>>,
        epoch: Epoch,
        deadline: Deadline,
    ) -> LogEnds {
        let deadline = deadline.capped(CALL_TIMEOUT);
        let nodes = by_voter(router, members);
        let calls = nodes.iter().map(|(node, members)| -> BoxFuture<'_, _> {
            let partitions = members.iter().map(|(_, partition)| partition.0).collect();
            let message = shard::LogEndsRequest { partitions, epoch: epoch.0 };
            Box::pin(deadline.enforce(forward(router, node.0, message, deadline, rpc!(log_ends))))
        });
        let responses = run_all(calls.collect()).await.into_iter().flatten();
        // Two addresses can lead to the same node, which must count once.
        LogEnds(responses.map(|response| (NodeId(response.node), response)).collect())
    }

    fn has_majority_at(&self, member: CutMember<'_>, log_index: LogIndex) -> bool {
        let voters = voters(&member);
        let logs = voters.iter().filter_map(|node| self.0.get(node)?.log_indexes.get(&member.1.0));
        logs.filter(|end| **end == log_index).count() * 2 > voters.len()
    }
}
