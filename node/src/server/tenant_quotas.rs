//! Storage quotas of tenants, on the leader's side: how many bytes each node may accept until the next
//! survey. The nodes' side is [`StorageQuotas`](crate::partition::quota::StorageQuotas).
//!
//! A survey adds up the stored bytes and the writes in flight. The rest of each limit is shared among the
//! nodes that answered. Messages may be late or lost: until a node confirms a smaller quota, it may still use
//! the former one. Those bytes stay reserved, and other nodes only get bytes that no node may use. So all
//! nodes together never exceed the limit.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{NodeKind, PlacementMap};
use flotilla_proto::peer;

use crate::service::node_status::AcceptedWrites;

/// Quotas of all nodes: see the module.
#[derive(Debug, Default)]
pub(super) struct TenantQuotas {
    nodes: BTreeMap<NodeId, NodeQuotas>,
}

#[derive(Debug, Default)]
struct NodeQuotas {
    boot: u64,
    /// Quotas by tenant that the node has not confirmed yet.
    unconfirmed: BTreeMap<String, u64>,
    /// Quotas by tenant that the node has confirmed; `None` before its first answer.
    confirmed: Option<BTreeMap<String, u64>>,
    /// Accepted bytes by tenant, from its last answer.
    accepted: BTreeMap<String, u64>,
}

impl NodeQuotas {
    fn accepted(&self, tenant: &str) -> u64 {
        self.accepted.get(tenant).copied().unwrap_or(0)
    }

    /// Maximum number of bytes that the node may still accept for a tenant. `share` applies to tenants
    /// without a quota; `answered` is whether the node answered this survey.
    fn usable_bytes_max(&self, tenant: &str, share: u64, answered: bool) -> u64 {
        // Without a quota, the node may use its equal share of the limit.
        let confirmed = self.confirmed.as_ref().map(|quotas| *quotas.get(tenant).unwrap_or(&share));
        let unconfirmed = (!answered && !self.unconfirmed.is_empty())
            .then(|| *self.unconfirmed.get(tenant).unwrap_or(&share));
        confirmed.max(unconfirmed).unwrap_or(0).saturating_sub(self.accepted(tenant))
    }
}

impl TenantQuotas {
    pub fn next_messages(&self) -> BTreeMap<NodeId, peer::StatusRequest> {
        let nodes = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let messages = self.nodes.iter().map(|(node, quotas)| {
            let unconfirmed = quotas
                .unconfirmed
                .iter()
                .map(|(tenant, max)| peer::TenantQuota { tenant: tenant.clone(), accepted_max: *max });
            (*node, peer::StatusRequest { boot: quotas.boot, quotas: unconfirmed.collect(), nodes })
        });
        messages.collect()
    }

    /// Processes a survey: reachable nodes (`reachable`), answers of nodes (`reports`) and the stored bytes
    /// of each partition. Returns true if a node probably waits for its quotas, such as after its start.
    pub fn apply_survey(
        &mut self,
        map: &PlacementMap,
        reachable: &BTreeSet<NodeId>,
        reports: &BTreeMap<NodeId, AcceptedWrites>,
        bytes: &BTreeMap<PartitionId, u64>,
    ) -> bool {
        let reachable: BTreeSet<NodeId> = reachable
            .iter()
            .copied()
            .filter(|node| map.node(*node).is_some_and(|node| node.role == NodeKind::Shard))
            .collect();
        let reports: BTreeMap<NodeId, &AcceptedWrites> = reports
            .iter()
            .filter(|(node, _)| reachable.contains(node))
            .map(|(node, report)| (*node, report))
            .collect();
        let shares = self.nodes.len().max(1) as u64;
        self.nodes.retain(|node, _| reachable.contains(node));
        let mut is_urgent = false;
        for (node, report) in &reports {
            let quotas = self.nodes.entry(*node).or_default();
            if quotas.boot == report.boot {
                quotas.confirmed = Some(std::mem::take(&mut quotas.unconfirmed));
            } else {
                *quotas = NodeQuotas { boot: report.boot, ..NodeQuotas::default() };
                is_urgent = true;
            }
            quotas.accepted =
                report.writes.iter().map(|writes| (writes.tenant.clone(), writes.accepted)).collect();
        }
        for (tenant, (stored, max)) in storage_by_tenant(map, bytes) {
            let writes =
                reports.values().flat_map(|report| &report.writes).filter(|writes| writes.tenant == tenant);
            let in_flight = writes.fold(0, |sum: u64, writes| sum.saturating_add(writes.in_flight));
            let remaining = max.saturating_sub(stored).saturating_sub(in_flight);
            let fair_share = remaining / reports.len().max(1) as u64;
            let mut usable_sum = 0;
            let mut missing_sum = 0;
            for (node, quotas) in &self.nodes {
                let usable = quotas.usable_bytes_max(tenant, max / shares, reports.contains_key(node));
                usable_sum += usable;
                missing_sum += if reports.contains_key(node) { fair_share.saturating_sub(usable) } else { 0 };
            }
            let free = remaining.saturating_sub(usable_sum);
            for (_, quotas) in self.nodes.iter_mut().filter(|(node, _)| reports.contains_key(node)) {
                let usable = quotas.usable_bytes_max(tenant, max / shares, true);
                let missing = fair_share.saturating_sub(usable);
                // Distribute the free bytes in proportion to what each node lacks.
                let extra = u128::from(free) * u128::from(missing) / u128::from(missing_sum.max(1));
                is_urgent |= extra.min(u128::from(missing)) > u128::from(usable);
                let usable = usable.min(fair_share) + u64::try_from(extra).unwrap_or(missing).min(missing);
                quotas.unconfirmed.insert(tenant.to_owned(), quotas.accepted(tenant).saturating_add(usable));
            }
        }
        is_urgent
    }
}

/// Returns (stored bytes, limit) for each tenant.
pub(super) fn storage_by_tenant<'a>(
    map: &'a PlacementMap,
    bytes: &BTreeMap<PartitionId, u64>,
) -> BTreeMap<&'a str, (u64, u64)> {
    let mut stored: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for collection in &map.collections {
        let Some(tenancy) = &collection.tenancy else { continue };
        let collection_bytes: u64 = collection.partitions.iter().filter_map(|p| bytes.get(&p.id)).sum();
        let (sum, max) = stored.entry(&tenancy.tenant).or_default();
        *sum = sum.saturating_add(collection_bytes);
        *max = tenancy.limits.max_storage_bytes;
    }
    stored
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::Epoch;
    use flotilla_model::placement::{CollectionPlacement, Node, Partition};
    use flotilla_model::tenant::{Isolation, Limits, Tenancy, TenantClass};
    use uuid::Uuid;

    use super::*;

    const LIMIT: u64 = 900;

    /// Three nodes and one collection of a tenant.
    fn map() -> PlacementMap {
        let limits = Limits { max_storage_bytes: LIMIT, ..TenantClass::Default.limits() };
        let tenancy = Tenancy {
            tenant: "acme".into(),
            class: TenantClass::Default,
            isolation: Isolation::Collection,
            limits,
            is_full: false,
        };
        let partitions = vec![Partition { id: PartitionId(1), ..Default::default() }];
        let collection = CollectionPlacement {
            id: Uuid::from_u128(9),
            spec: Default::default(),
            epoch: Epoch(1),
            partitions,
            slots: vec![0],
            slot_move: None,
            replacements: Default::default(),
            tenancy: Some(tenancy),
        };
        let node = |id| Node::new(NodeId(id), Uuid::from_u128(id.into()), "inproc");
        PlacementMap {
            nodes: (1..=3).map(node).collect(),
            collections: vec![collection.into()],
            ..Default::default()
        }
    }

    /// A node that uses a part of its quota, or all of it.
    #[derive(Default)]
    struct QuotaTestNode {
        boot: u64,
        accepted: u64,
        accepted_max: u64,
    }

    impl QuotaTestNode {
        fn report(&self) -> AcceptedWrites {
            let writes = peer::TenantWrites { tenant: "acme".into(), accepted: self.accepted, in_flight: 0 };
            AcceptedWrites { boot: self.boot, writes: vec![writes] }
        }

        fn receive(&mut self, request: &peer::StatusRequest) {
            if request.boot == self.boot {
                self.accepted_max = request.quotas[0].accepted_max;
            }
        }

        /// Accepts `share` percent of the remaining quota, and returns the number of bytes.
        fn write(&mut self, share: u64) -> u64 {
            let bytes = (self.accepted_max.saturating_sub(self.accepted) * share).div_ceil(100);
            self.accepted += bytes;
            bytes
        }
    }

    #[test]
    fn tenant_writes_stay_within_the_storage_limit() {
        for seed in 0..200_u64 {
            let map = map();
            let mut quotas = TenantQuotas::default();
            let mut sum = 0;
            let mut nodes: BTreeMap<NodeId, QuotaTestNode> = (1..=3)
                .map(|id| (NodeId(id), QuotaTestNode { boot: id, ..QuotaTestNode::default() }))
                .collect();
            let reachable: BTreeSet<NodeId> = nodes.keys().copied().collect();
            for round in 0..40_u64 {
                let messages = quotas.next_messages();
                let mut reports = BTreeMap::new();
                for (id, node) in &mut nodes {
                    // Sometimes a node does not answer, and sometimes it restarts.
                    let chance = (seed * 31 + round * 7 + id.0 * 13) % 11;
                    if chance == 0 {
                        continue;
                    }
                    if chance == 1 {
                        *node = QuotaTestNode { boot: node.boot + 10, ..QuotaTestNode::default() };
                    }
                    messages.get(id).into_iter().for_each(|message| node.receive(message));
                    reports.insert(*id, node.report());
                }
                quotas.apply_survey(&map, &reachable, &reports, &[(PartitionId(1), sum)].into());
                for (id, node) in &mut nodes {
                    sum += node.write((seed + round * 17 + id.0 * 29) % 101);
                }
                assert!(sum <= LIMIT, "{sum} in round {round} of seed {seed}");
            }
            assert!(sum > LIMIT * 9 / 10, "{sum} with seed {seed}: the quotas are too small");
        }
    }

    #[test]
    fn surveys_are_urgent_until_a_new_node_has_its_share() {
        let mut quotas = TenantQuotas::default();
        for count in 1..=3 {
            let reachable: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
            let reports =
                reachable.iter().map(|id| (*id, AcceptedWrites { boot: 7, writes: vec![] })).collect();
            assert!((0..3).any(|_| !quotas.apply_survey(&map(), &reachable, &reports, &BTreeMap::new())));
            assert_eq!(quotas.nodes[&NodeId(count)].usable_bytes_max("acme", 0, true), LIMIT / count);
        }
    }

    #[test]
    fn restarted_node_gets_its_quotas_at_once() {
        let map = map();
        let mut quotas = TenantQuotas::default();
        let reachable = [NodeId(1)].into();
        let reports = |boot| [(NodeId(1), AcceptedWrites { boot, writes: vec![] })].into();
        assert!(quotas.apply_survey(&map, &reachable, &reports(7), &BTreeMap::new()));
        assert_eq!(quotas.next_messages()[&NodeId(1)].quotas[0].accepted_max, LIMIT);
        assert!(!quotas.apply_survey(&map, &reachable, &reports(7), &BTreeMap::new()));
        assert_eq!(quotas.next_messages()[&NodeId(1)].quotas[0].accepted_max, LIMIT);
        assert!(quotas.apply_survey(&map, &reachable, &reports(8), &BTreeMap::new()), "another process");
        assert_eq!(quotas.next_messages()[&NodeId(1)].boot, 8);
    }
}
