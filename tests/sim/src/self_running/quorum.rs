//! The oracle for the decisions of the cluster and of the operator. It reads the true state of all processes
//! and links.
//!
//! - `quorum-stays`: no change of the voters, no removal of a member and no deletion of a pod costs a group a
//!   quorum that it had.
//! - `healing-brake`: the cluster does not begin to heal a node while many nodes are down.
//!
//! A decision relies on observations that are some heartbeats old. So a group *had* a quorum if the quorum
//! worked during that whole time, and it *keeps* one if each of the required links worked at any moment of
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::META_GROUP;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::PlacementMap;
use flotilla_node::meta::catalogue::moves::Move;
use flotilla_node::meta::catalogue::scaling;
use flotilla_node::meta::replication::{BALANCE_REASON, HEAL_REASON};
use flotilla_node::server::Node;
use flotilla_node::server::inspection::LedGroup;

use super::DecisionKind;
use super::plan::HEAL_AFTER;
use crate::fault_injector::FaultInjector;

/// A node notices a broken link after two heartbeat intervals of pause and three of timeout.
const DETECTION_HEARTBEATS: u32 = 5;
/// Time for messages and syncs between an observation and the decision.
const DECISION_TIME: Duration = Duration::from_millis(500);

/// The last period in which two nodes could exchange messages. A node has a link to itself while it can vote.
#[derive(Clone, Copy, Debug)]
struct WorkingPeriod {
    from: Duration,
    until: Duration,
}

/// See the module.
#[derive(Debug)]
pub(super) struct QuorumOracle {
    observation_age_max: Duration,
    now: Duration,
    links: BTreeMap<(NodeId, NodeId), WorkingPeriod>,
    /// The last time at which each node had a process.
    running_at: BTreeMap<NodeId, Duration>,
    /// Nodes that a decision stops, with the end of their process.
    stopping: BTreeMap<NodeId, Duration>,
    /// Each group, as its latest leader sees it.
    groups: BTreeMap<PartitionId, LedGroup>,
    map: Arc<PlacementMap>,
    last_move: u64,
    decisions: BTreeMap<String, u64>,
}

/// Whether one node has links to a majority of each configuration.
fn has_quorum(configurations: &[BTreeSet<NodeId>], has_link: impl Fn(NodeId, NodeId) -> bool) -> bool {
    configurations.iter().flatten().any(|leader| {
        let reached =
            |voters: &BTreeSet<NodeId>| voters.iter().filter(|node| has_link(*leader, **node)).count();
        configurations.iter().all(|voters| reached(voters) * 2 > voters.len())
    })
}

impl QuorumOracle {
    pub fn new(heartbeat: Duration) -> QuorumOracle {
        QuorumOracle {
            observation_age_max: heartbeat * DETECTION_HEARTBEATS + DECISION_TIME,
            now: Duration::ZERO,
            links: BTreeMap::new(),
            running_at: BTreeMap::new(),
            stopping: BTreeMap::new(),
            groups: BTreeMap::new(),
            map: Arc::default(),
            last_move: 0,
            decisions: BTreeMap::new(),
        }
    }

    /// Returns the number of checked decisions, by kind.
    pub fn decisions(&self) -> &BTreeMap<String, u64> {
        &self.decisions
    }

    /// Returns the voters of all groups. A group in a joint membership has two sets.
    pub fn configurations(&self) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        self.groups.values().flat_map(|group| &group.members.configurations)
    }

    /// Whether all groups have committed their voters. Before that, a follower can still need the former
    /// ones.
    pub fn are_voters_committed(&self) -> bool {
        self.groups.values().all(|group| group.members.is_committed)
    }

    /// Records the state after a tick, and checks the decisions of the cluster in it. `running` contains the
    /// nodes by host.
    ///
    /// # Errors
    /// Returns the violated invariant.
    pub fn observe(
        &mut self,
        running: &BTreeMap<usize, Arc<Node>>,
        injector: &FaultInjector<'_>,
        now: Duration,
    ) -> Result<(), String> {
        self.record_links(running, injector, now);
        for node in running.values() {
            for group in node.led_groups() {
                self.check_voters(group)?;
            }
            if node.map().epoch > self.map.epoch {
                self.check_removals(node.map())?;
            }
            if node.leads_cluster() {
                node.moves().iter().try_for_each(|queued| self.check_move(queued))?;
            }
        }
        self.groups.retain(|id, _| *id == META_GROUP || self.map.partition(*id).is_some());
        Ok(())
    }

    fn record_links(
        &mut self,
        running: &BTreeMap<usize, Arc<Node>>,
        injector: &FaultInjector<'_>,
        now: Duration,
    ) {
        let previous = std::mem::replace(&mut self.now, now);
        self.stopping.retain(|_, until| *until >= now);
        self.running_at.extend(running.values().map(|node| (node.id(), now)));
        // Later decisions must not rely on the time before a stop, because they can know of it.
        self.links.retain(|(a, b), _| !self.stopping.contains_key(a) && !self.stopping.contains_key(b));
        let voting = running
            .iter()
            .filter(|(_, node)| !node.waits_as_old_copy() && !self.stopping.contains_key(&node.id()));
        let voting: Vec<(usize, NodeId)> = voting.map(|(host, node)| (*host, node.id())).collect();
        for (host, node) in &voting {
            for (_, other) in voting.iter().filter(|(other, _)| !injector.is_link_broken(*host, *other)) {
                let period =
                    self.links.entry((*node, *other)).or_insert(WorkingPeriod { from: now, until: now });
                if period.until < previous {
                    period.from = now;
                }
                period.until = now;
            }
        }
    }

    fn count(&mut self, kind: DecisionKind) {
        *self.decisions.entry(format!("{kind:?}")).or_default() += 1;
    }

    /// Returns the last working period of a link, unless a decision stops one of its ends.
    fn link(&self, a: NodeId, b: NodeId) -> Option<&WorkingPeriod> {
        self.links.get(&(a, b)).filter(|_| !self.stopping.contains_key(&a) && !self.stopping.contains_key(&b))
    }

    fn had_quorum(&self, configurations: &[BTreeSet<NodeId>], observed_at: Duration) -> bool {
        let since = observed_at.saturating_sub(self.observation_age_max);
        has_quorum(configurations, |a, b| {
            self.link(a, b).is_some_and(|period| period.from <= since && period.until == self.now)
        })
    }

    fn keeps_quorum(&self, configurations: &[BTreeSet<NodeId>], observed_at: Duration) -> bool {
        let since = observed_at.saturating_sub(self.observation_age_max);
        has_quorum(configurations, |a, b| self.link(a, b).is_some_and(|period| period.until >= since))
    }

    fn check_voters(&mut self, group: LedGroup) -> Result<(), String> {
        let former = self.groups.get(&group.id);
        if former.is_some_and(|former| former.term > group.term) {
            return Ok(());
        }
        let after = &group.members.configurations;
        // A new leader decides nothing: it inherits the voters in its log.
        let before =
            former.filter(|former| former.term == group.term).map(|former| &former.members.configurations);
        if let Some(before) = before.filter(|before| *before != after) {
            if self.had_quorum(before, self.now) && !self.keeps_quorum(after, self.now) {
                return Err(format!(
                    "invariant quorum-stays: group {} loses its quorum by the change of its voters from {before:?} to {after:?}",
                    group.id
                ));
            }
            tracing::info!(group = group.id.0, ?after, "the voters change");
            self.count(DecisionKind::VoterChange);
        }
        self.groups.insert(group.id, group);
        Ok(())
    }

    fn check_removals(&mut self, map: Arc<PlacementMap>) -> Result<(), String> {
        let former = std::mem::replace(&mut self.map, map.clone());
        for node in former.nodes.iter().filter(|node| map.node(node.id).is_none()) {
            self.check_stop(DecisionKind::MemberRemoval, node.id, self.now, Duration::MAX)?;
        }
        Ok(())
    }

    /// Checks a decision that stops a node. It relies on observations from `observed_at` on. The process runs
    /// until `stops_at`.
    ///
    /// # Errors
    /// Returns the violated invariant.
    pub fn check_stop(
        &mut self,
        kind: DecisionKind,
        node: NodeId,
        observed_at: Duration,
        stops_at: Duration,
    ) -> Result<(), String> {
        self.count(kind);
        // With one or two voters, each restart interrupts the group.
        let is_protected = |group: &&LedGroup| {
            kind != DecisionKind::PodRestart
                || group.members.configurations.iter().all(|voters| voters.len() >= 3)
        };
        let groups = self.groups.values().filter(is_protected);
        let working: Vec<&LedGroup> =
            groups.filter(|group| self.had_quorum(&group.members.configurations, observed_at)).collect();
        let until = self.stopping.entry(node).or_default();
        *until = stops_at.max(*until);
        if let Some(group) =
            working.iter().find(|group| !self.keeps_quorum(&group.members.configurations, observed_at))
        {
            return Err(format!(
                "invariant quorum-stays: group {} loses its quorum by the {kind:?} of node {node}; its voters are {:?}",
                group.id, group.members.configurations
            ));
        }

        Ok(())
    }

    fn check_move(&mut self, queued: &Move) -> Result<(), String> {
        if queued.id <= self.last_move {
            return Ok(());
        }
        self.last_move = queued.id;
        tracing::info!(id = queued.id, kind = ?queued.planned.kind, reason = queued.planned.reason, "a move is queued");
        match (queued.planned.reason.as_str(), queued.planned.kind.relocation()) {
            (BALANCE_REASON, _) => self.count(DecisionKind::BalancingMove),
            (HEAL_REASON, Some((_, source, _))) => {
                self.count(DecisionKind::HealingMove);
                self.check_brake(source)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that at most one node with replicas, or a third of the nodes, has been down for as long as the
    /// `healed` one.
    fn check_brake(&self, healed: NodeId) -> Result<(), String> {
        let Some(healed_at) = self.running_at.get(&healed).filter(|at| self.now - **at >= HEAL_AFTER) else {
            return Ok(());
        };
        let active = self.map.nodes.iter().filter(|node| node.accepts_replicas()).map(|node| node.id);
        let is_down = |node: &NodeId| self.running_at.get(node).is_some_and(|at| at <= healed_at);
        let down: Vec<NodeId> =
            active.filter(|node| is_down(node) && scaling::voting_replicas(&self.map, *node) > 0).collect();
        if down.contains(&healed)
            && down.len() > 1
            && down.len() * 3 > scaling::active_shard_nodes(&self.map) as usize
        {
            return Err(format!(
                "invariant healing-brake: node {healed} is healed while the nodes {down:?} are down"
            ));
        }
        Ok(())
    }
}
