//! The summary of the cluster, for the console and for `flotilla status`.
//!
//! Every part is optional: a node or a meta group that does not answer causes a notice, not an error.
//! Collections that the caller may not see are removed before anything is counted.

mod history;
mod notices;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{Partition, PlacementMap, ReplicaLayout};
use flotilla_proto::convert::node_to_wire;
use flotilla_proto::syncs::SYNC_ENTRY_PREFIX;
use flotilla_proto::v1::{self, MoveState};
use tonic::Status;

use self::notices::{Affected, Findings};
use crate::Router;
use crate::nodes::deadline::{Deadline, now_ms};
use crate::nodes::node_channel::INPROC;
use crate::nodes::node_monitor::lost_voters;
use crate::nodes::reports::{Survey, report_deadline, total_size};
use crate::request::scope::Scope;

const MOVES_MAX: usize = 20;

pub(crate) async fn summary(
    router: &Router,
    scope: &Scope,
    deadline: Deadline,
) -> Result<v1::SummaryResponse, Status> {
    let map = router.placement.wait_for_map(deadline).await?;
    // Read before the calls, so that the reports contain all traffic up to this time.
    let time_ms = now_ms();
    let (mut summary, reports, syncs) = tokio::join!(
        summarize_collections(router, scope, &map, deadline),
        router.reports.nodes(&map, deadline),
        request_syncs(router, &map, deadline)
    );
    summary.time_ms = time_ms;
    summary.slow_queries = history::slow_queries(&reports, scope);
    summary.slow_query_ms = router.slow_queries.threshold_ms();
    if !summary.is_limited {
        for node in &mut summary.nodes {
            node.resources =
                node.node.as_ref().and_then(|node| reports.of(NodeId(node.id)).ok()?.resources.clone());
        }
        let backups = reports.all().filter_map(|report| report.backup);
        summary.backup = backups.max_by_key(|backup| backup.last_success_ms);
        summary.traffic = history::traffic(&reports, time_ms);
        summary.notices.extend(syncs.iter().flat_map(|list| &list.syncs).filter_map(notices::sync_notice));
    }
    summary.notices = notices::decide(&summary);
    summary.moves.truncate(MOVES_MAX);
    Ok(summary)
}

/// Returns the parts of the summary that depend on the visible collections.
async fn summarize_collections(
    router: &Router,
    scope: &Scope,
    map: &PlacementMap,
    deadline: Deadline,
) -> v1::SummaryResponse {
    let is_limited = !scope.can_see_all();
    let map = &scope.visible_map(map);
    let survey = async {
        if is_limited { router.reports.survey_visible(map).await } else { router.reports.survey(map).await }
    };
    let (survey, moves) = tokio::join!(survey, request_moves(router, deadline));
    let visible = VisibleCollections { map, scope, survey: &survey };
    let contacts = router.monitor.report();
    let mut findings = visible.findings(&contacts);
    let missing = map.collections.models().filter(|(model, _)| router.models.check_name(model).is_err());
    let names: BTreeSet<&str> = missing.flat_map(|(_, users)| users).map(|c| c.spec.name.as_str()).collect();
    names.into_iter().for_each(|name| findings.without_model.add(scope.local_name(name), 0));
    findings.is_meta_silent = moves.is_none();
    let v1::MovesResponse { moves, paused, .. } = moves.unwrap_or_default();
    let moves = visible.moves(moves);
    let totals = visible.totals(&findings, &moves);
    v1::SummaryResponse {
        notices: findings.notices(),
        totals: Some(totals),
        nodes: visible.nodes(contacts.nodes),
        moves,
        moves_paused: paused,
        is_limited,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        epoch: map.epoch.0,
        ..Default::default()
    }
}

async fn request_syncs(
    router: &Router,
    map: &PlacementMap,
    deadline: Deadline,
) -> Option<v1::ListSyncsResponse> {
    map.entries_with_prefix(SYNC_ENTRY_PREFIX).next()?;
    let deadline = report_deadline(deadline);
    deadline.enforce(super::syncs::list(router, Default::default(), deadline)).await.ok()
}

async fn request_moves(router: &Router, deadline: Deadline) -> Option<v1::MovesResponse> {
    if router.monitor.meta_error().is_some() {
        return None;
    }
    let deadline = report_deadline(deadline);
    deadline.enforce(super::cluster::moves(router, v1::MovesRequest {}, deadline)).await.ok()
}

/// The collections that the caller may see.
struct VisibleCollections<'a> {
    map: &'a PlacementMap,
    scope: &'a Scope,
    /// Can be older than `map`.
    survey: &'a Survey,
}

impl VisibleCollections<'_> {
    fn findings(&self, contacts: &v1::NodesResponse) -> Findings {
        let silent =
            contacts.nodes.iter().filter(|node| !node.responds).map(|node| NodeId(node.node)).collect();
        let has_quorum = |partition: &Partition| lost_voters(&partition.replicas, &silent).is_none();
        let mut findings = Findings {
            is_meta_quorum_lost: lost_voters(&self.map.meta, &silent).is_some(),
            without_quorum: self.affected(|partition, _| !has_quorum(partition)),
            under_replicated: self.affected(|partition, factor| {
                let answering = partition.replicas.iter().filter(|node| !silent.contains(node)).count();
                has_quorum(partition) && answering < self.map.replicas_for_factor(factor) as usize
            }),
            ..Default::default()
        };
        // The node of this process opens its replicas on first use. They need no election.
        if self.map.nodes.iter().any(|node| node.address != INPROC) {
            let ids = contacts.partitions_without_leader.iter();
            for (collection, partition) in ids.filter_map(|id| self.map.partition(PartitionId(*id))) {
                if has_quorum(partition) {
                    findings.without_leader.add(self.scope.local_name(&collection.spec.name), partition.id.0);
                }
            }
        }
        for health in &self.survey.collections {
            let name = self.scope.local_name(&health.name);
            for partition in &health.quarantined {
                findings.quarantined.add(name, *partition);
            }
            if health.is_fill_stuck {
                findings.stuck_fills.add(name, 0);
            }
            if health.is_recall_low {
                findings.low_recall.add(name, 0);
            }
            if health.size.index_progress < 1.0 {
                findings.indexing.add(name, 0);
            }
        }
        findings
    }

    /// Returns the partitions that satisfy a condition on their replicas and their replication factor.
    fn affected(&self, condition: impl Fn(&Partition, u32) -> bool) -> Affected {
        let mut affected = Affected::default();
        if let Some((collection, partition)) = self.map.partitions_where(&condition).next() {
            affected.add(self.scope.local_name(&collection.spec.name), partition.id.0);
        }
        affected.count = self.map.count_partitions(condition) as u64;
        affected
    }

    fn totals(&self, findings: &Findings, moves: &[v1::Move]) -> v1::ClusterTotals {
        v1::ClusterTotals {
            collections: (self.map.collections.len() - self.map.collections.hidden().len()) as u64,
            partitions: self.map.collections.partition_count() as u64,
            partitions_without_leader: findings.without_quorum.count + findings.without_leader.count,
            size: Some(total_size(
                self.survey.collections.iter().map(|health| health.size).chain([self.survey.closed]),
            )),
            moves_running: moves.iter().filter(|m| m.state() == MoveState::Running).count() as u64,
            moves_queued: moves.iter().filter(|m| m.state() == MoveState::Queued).count() as u64,
        }
    }

    fn nodes(&self, statuses: Vec<v1::NodeStatus>) -> Vec<v1::NodeSummary> {
        let mut nodes = BTreeMap::new();
        for mut status in statuses {
            let Some(node) = self.map.node(NodeId(status.node)).map(node_to_wire) else { continue };
            if !self.scope.can_see_all() {
                let leaders = self.survey.collections.iter().flat_map(|health| &health.leaders);
                status.leaders = leaders.filter(|leader| **leader == node.id).count() as u64;
                let lags = self.survey.collections.iter().flat_map(|health| &health.lags);
                let lagging = lags.filter(|(id, _)| *id == node.id).count() as u64;
                status.replicas_behind = status.replicas_behind.min(lagging);
                status.stop_blocked_by.clear();
            }
            nodes.insert(
                node.id,
                v1::NodeSummary { node: Some(node), status: Some(status), ..Default::default() },
            );
        }
        for (ReplicaLayout { partition, .. }, count) in self.map.collections.layouts() {
            for id in partition.replicas.iter().chain(&partition.learners) {
                nodes.entry(id.0).and_modify(|node| node.replicas += count as u64);
            }
        }
        for (id, entries) in self.survey.collections.iter().flat_map(|health| &health.lags) {
            nodes.entry(*id).and_modify(|node| node.lag_entries = node.lag_entries.max(*entries));
        }
        nodes.into_values().collect()
    }

    /// Returns running and queued moves in the order of their start, then finished moves, newest first.
    fn moves(&self, mut moves: Vec<v1::Move>) -> Vec<v1::Move> {
        moves.retain(|m| self.scope.can_see(&m.collection));
        for m in &mut moves {
            m.collection = self.scope.local_name(&m.collection).to_owned();
        }
        moves.sort_by_key(|m| match m.state() {
            MoveState::Running => (0, None),
            MoveState::Queued => (1, None),
            _ => (2, Some(Reverse(m.id))),
        });
        moves
    }
}
