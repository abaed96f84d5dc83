//! Storage quotas of tenants, on the leader's side: how many bytes each node may accept until the next
//! survey. The nodes' side is [`StorageQuotas`](crate::partition::quota::StorageQuotas).
//!
//! A survey adds up the stored bytes and the writes in flight. The rest of each limit is shared among the
//! nodes that answered. Messages may be late or lost: until a node confirms a smaller quota, it may still use
//! the former one. Those bytes stay reserved, and other nodes only get bytes that no node may use. So all
//! nodes together never exceed the limit.
//!
//! While the same nodes answer each survey, the messages contain only the tenants with a recent change.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::NodeId;
use flotilla_model::placement::{NodeKind, PlacementMap};
use flotilla_proto::peer;

use crate::service::node_status::AcceptedWrites;

/// Quotas of all nodes: see the module.
#[derive(Debug, Default)]
pub(super) struct TenantQuotas {
    nodes: BTreeMap<NodeId, NodeQuotas>,
    /// Whether the last survey had an answer of each node, and no new or lost node.
    was_steady: bool,
}

#[derive(Debug, Default)]
struct NodeQuotas {
    boot: u64,
    /// Quotas by tenant that the node has not confirmed yet.
    unconfirmed: BTreeMap<String, u64>,
    /// Whether the tenants that are not in `unconfirmed` keep their quotas.
    is_partial: bool,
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
        let unconfirmed = (!answered && !self.unconfirmed.is_empty()).then(|| {
            self.unconfirmed.get(tenant).copied().unwrap_or(if self.is_partial { 0 } else { share })
        });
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
            (
                *node,
                peer::StatusRequest {
                    boot: quotas.boot,
                    quotas: unconfirmed.collect(),
                    nodes,
                    is_partial: quotas.is_partial,
                    ..Default::default()
                },
            )
        });
        messages.collect()
    }

    /// Processes a survey: reachable nodes (`reachable`), answers of nodes (`reports`) and the stored bytes
    /// of each tenant. `changed` contains the tenants with another size or limit than before; `None`: all.
    /// Returns true if a node probably waits for its quotas, such as after its start.
    pub fn apply_survey(
        &mut self,
        map: &PlacementMap,
        reachable: &BTreeSet<NodeId>,
        reports: &BTreeMap<NodeId, AcceptedWrites>,
        bytes: &BTreeMap<String, u64>,
        changed: Option<&BTreeSet<String>>,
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
        let boots = reports.iter().map(|(node, report)| (node, report.boot));
        let is_steady = self.nodes.iter().map(|(node, quotas)| (node, quotas.boot)).eq(boots);
        // A node that has missed a survey needs a complete message after its next answer.
        let was_steady = std::mem::replace(&mut self.was_steady, is_steady);
        let changed = changed.filter(|_| is_steady && was_steady);
        self.nodes.retain(|node, _| reachable.contains(node));
        let mut is_urgent = false;
        let mut in_flight: BTreeMap<&str, u64> = BTreeMap::new();
        for (node, report) in &reports {
            let quotas = self.nodes.entry(*node).or_default();
            if quotas.boot == report.boot {
                if !quotas.is_partial {
                    quotas.confirmed = None;
                    quotas.accepted.clear();
                }
                quotas.confirmed.get_or_insert_default().extend(std::mem::take(&mut quotas.unconfirmed));
            } else {
                *quotas = NodeQuotas { boot: report.boot, ..NodeQuotas::default() };
                is_urgent = true;
            }
            for writes in &report.writes {
                quotas.accepted.insert(writes.tenant.clone(), writes.accepted);
                let sum = in_flight.entry(&writes.tenant).or_default();
                *sum = sum.saturating_add(writes.in_flight);
            }
        }
        // Only a complete message removes a tenant without collections from the nodes.
        let changed =
            changed.filter(|changed| changed.iter().all(|tenant| storage_limit(map, tenant).is_some()));
        for (_, quotas) in self.nodes.iter_mut().filter(|(node, _)| reports.contains_key(node)) {
            quotas.is_partial = changed.is_some();
        }
        let tenants: BTreeSet<&str> = match changed {
            Some(changed) => changed.iter().map(String::as_str).chain(in_flight.keys().copied()).collect(),
            None => map.collections.tenants().collect(),
        };
        for tenant in tenants {
            let Some(max) = storage_limit(map, tenant) else { continue };
            let stored = bytes.get(tenant).copied().unwrap_or(0);
            let in_flight = in_flight.get(tenant).copied().unwrap_or(0);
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

/// Returns `None` for a tenant without collections.
fn storage_limit(map: &PlacementMap, tenant: &str) -> Option<u64> {
    map.collections.tenancies(tenant).map(|(tenancy, _)| tenancy.limits.max_storage_bytes).max()
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::{Epoch, PartitionId};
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
            slots: vec![0].into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: Some(tenancy),
        };
        let node = |id| Node::new(NodeId(id), Uuid::from_u128(id.into()), "inproc");
        PlacementMap {
            nodes: (1..=3).map(node).collect(),
            collections: [collection].into(),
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
                let changed = (seed % 2 == 0).then(BTreeSet::new);
                quotas.apply_survey(
                    &map,
                    &reachable,
                    &reports,
                    &[("acme".into(), sum)].into(),
                    changed.as_ref(),
                );
                for (id, node) in &mut nodes {
                    sum += node.write((seed + round * 17 + id.0 * 29) % 101);
                }
                assert!(sum <= LIMIT, "{sum} in round {round} of seed {seed}");
            }
            assert!(sum > LIMIT * 9 / 10, "{sum} with seed {seed}: the quotas are too small");
        }
    }

    #[tokio::test]
    async fn messages_omit_a_tenant_until_it_writes() {
        let map = map();
        let tenancy = map.collections.tenancies("acme").next().unwrap().0;
        let node = std::sync::Arc::new(crate::partition::quota::StorageQuotas::default());
        let mut quotas = TenantQuotas::default();
        for stored in [0, 400, 800] {
            let mut listed = Vec::new();
            for _ in 0..6 {
                let request = quotas.next_messages().remove(&NodeId(1)).unwrap_or_default();
                node.apply_limits(&request);
                let (boot, writes) = node.accepted_writes(request.is_partial);
                listed.push(request.quotas.len() + writes.len());
                let reports = [(NodeId(1), AcceptedWrites { boot, writes })].into();
                let bytes = [("acme".into(), stored)].into();
                quotas.apply_survey(&map, &[NodeId(1)].into(), &reports, &bytes, Some(&BTreeSet::new()));
            }
            assert_eq!((listed[1], listed[5]), (2, 0));
            assert_eq!(node.reserve(tenancy, 400).await.is_ok(), stored + 400 <= LIMIT);
        }
    }

    #[test]
    fn surveys_are_urgent_until_a_new_node_has_its_share() {
        let mut quotas = TenantQuotas::default();
        for count in 1..=3 {
            let reachable: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
            let reports =
                reachable.iter().map(|id| (*id, AcceptedWrites { boot: 7, writes: vec![] })).collect();
            assert!((0..3).any(|_| !quotas.apply_survey(
                &map(),
                &reachable,
                &reports,
                &BTreeMap::new(),
                None
            )));
            assert_eq!(quotas.nodes[&NodeId(count)].usable_bytes_max("acme", 0, true), LIMIT / count);
        }
    }

    #[test]
    fn restarted_node_gets_its_quotas_at_once() {
        let map = map();
        let mut quotas = TenantQuotas::default();
        let reachable = [NodeId(1)].into();
        let reports = |boot| [(NodeId(1), AcceptedWrites { boot, writes: vec![] })].into();
        assert!(quotas.apply_survey(&map, &reachable, &reports(7), &BTreeMap::new(), None));
        assert_eq!(quotas.next_messages()[&NodeId(1)].quotas[0].accepted_max, LIMIT);
        assert!(!quotas.apply_survey(&map, &reachable, &reports(7), &BTreeMap::new(), None));
        assert_eq!(quotas.next_messages()[&NodeId(1)].quotas[0].accepted_max, LIMIT);
        assert!(
            quotas.apply_survey(&map, &reachable, &reports(8), &BTreeMap::new(), None),
            "another process"
        );
        assert_eq!(quotas.next_messages()[&NodeId(1)].boot, 8);
    }
}
