//! The summary of the cluster, for the console and for `flotilla status`.
//!
//! Every part is optional: a node or a meta group that does not answer causes a notice, not an error.
//! Collections that the caller may not see are removed before anything is counted.

mod history;
mod notices;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;
use flotilla_model::ids::NodeId;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_port::schedule;
use flotilla_proto::convert::node_to_wire;
use flotilla_proto::v1::{self, MoveState};
use tonic::Status;

use self::notices::Findings;
use crate::Router;
use crate::nodes::deadline::{Deadline, now_ms};
use crate::nodes::node_channel::INPROC;
use crate::nodes::node_monitor::lost_voters;
use crate::nodes::reports::{CollectionHealth, report_deadline, total_size};
use crate::nodes::summary_cache::SummaryKey;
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
    let (mut summary, reports) = tokio::join!(
        summarize_collections(router, scope, &map, deadline),
        router.reports.nodes(&map, deadline)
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
    }
    summary.notices = notices::decide(&summary);
    summary.moves.truncate(MOVES_MAX);
    Ok(summary)
}

/// Returns the parts of the summary that need a pass over all collections.
async fn summarize_collections(
    router: &Router,
    scope: &Scope,
    map: &PlacementMap,
    deadline: Deadline,
) -> v1::SummaryResponse {
    let is_limited = !scope.can_see_all();
    let mut key = SummaryKey { epoch: map.epoch, polls: router.monitor.digests() };
    if !is_limited && let Some(summary) = router.summaries.get(&key) {
        return summary;
    }
    let (survey, moves) = tokio::join!(router.reports.survey(map), request_moves(router, deadline));
    schedule::prepare(1_000 * map.collections.len()).await;
    // The survey may have polled the nodes again.
    key.polls = router.monitor.digests();
    let placements = map.collections.iter().map(|collection| &**collection);
    let visible = VisibleCollections {
        map,
        scope,
        placements: placements.filter(|c| !is_limited || scope.can_see(&c.spec.name)).collect(),
        health: survey.collections.iter().filter(|c| !is_limited || scope.can_see(&c.name)).collect(),
    };
    let contacts = router.monitor.report();
    let mut findings = visible.findings(&contacts);
    for CollectionPlacement { spec, .. } in &visible.placements {
        if spec.embeddings.values().any(|embedding| router.models.check_name(&embedding.model).is_err()) {
            findings.without_model.add(scope.local_name(&spec.name), 0);
        }
    }
    findings.is_meta_silent = moves.is_none();
    let v1::MovesResponse { moves, paused, .. } = moves.unwrap_or_default();
    let moves = visible.moves(moves);
    let totals = visible.totals(&findings, &moves);
    let summary = v1::SummaryResponse {
        notices: findings.notices(),
        totals: Some(totals),
        nodes: visible.nodes(contacts.nodes),
        moves,
        moves_paused: paused,
        is_limited,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        epoch: map.epoch.0,
        ..Default::default()
    };
    // The progress of moves and the time since the last contact change without a new key.
    let is_steady = totals.moves_running + totals.moves_queued == 0 && key.polls.len() == map.nodes.len();
    if is_steady && !is_limited && !findings.is_meta_silent {
        router.summaries.insert(key, survey.expiry, summary.clone());
    }
    summary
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
    placements: Vec<&'a CollectionPlacement>,
    /// Can be older than `placements`.
    health: Vec<&'a CollectionHealth>,
}

impl VisibleCollections<'_> {
    fn findings(&self, contacts: &v1::NodesResponse) -> Findings {
        let silent =
            contacts.nodes.iter().filter(|node| !node.responds).map(|node| NodeId(node.node)).collect();
        let mut leaderless = BTreeSet::<u64>::new();
        // The node of this process opens its replicas on first use. They need no election.
        if self.map.nodes.iter().any(|node| node.address != INPROC) {
            leaderless.extend(&contacts.partitions_without_leader);
        }
        let is_meta_quorum_lost = lost_voters(&self.map.meta, &silent).is_some();
        let mut findings = Findings { is_meta_quorum_lost, ..Default::default() };
        for collection in &self.placements {
            meter::charge(100 * collection.partitions.len());
            let name = self.scope.local_name(&collection.spec.name);
            let wanted = self.map.replicas_wanted(collection) as usize;
            for partition in &collection.partitions {
                if lost_voters(&partition.replicas, &silent).is_some() {
                    findings.without_quorum.add(name, partition.id.0);
                } else if leaderless.contains(&partition.id.0) {
                    findings.without_leader.add(name, partition.id.0);
                } else if partition.replicas.iter().filter(|node| !silent.contains(node)).count() < wanted {
                    findings.under_replicated.add(name, partition.id.0);
                }
            }
        }
        for health in &self.health {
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

    fn totals(&self, findings: &Findings, moves: &[v1::Move]) -> v1::ClusterTotals {
        v1::ClusterTotals {
            collections: self.placements.len() as u64,
            partitions: self.placements.iter().map(|collection| collection.partitions.len() as u64).sum(),
            partitions_without_leader: findings.without_quorum.count + findings.without_leader.count,
            size: Some(total_size(self.health.iter().map(|health| health.size))),
            moves_running: moves.iter().filter(|m| m.state() == MoveState::Running).count() as u64,
            moves_queued: moves.iter().filter(|m| m.state() == MoveState::Queued).count() as u64,
        }
    }

    fn nodes(&self, statuses: Vec<v1::NodeStatus>) -> Vec<v1::NodeSummary> {
        let mut nodes = BTreeMap::new();
        for mut status in statuses {
            let Some(node) = self.map.node(NodeId(status.node)).map(node_to_wire) else { continue };
            if !self.scope.can_see_all() {
                let leaders = self.health.iter().flat_map(|health| &health.leaders);
                status.leaders = leaders.filter(|leader| **leader == node.id).count() as u64;
                let lags = self.health.iter().flat_map(|health| &health.lags);
                let lagging = lags.filter(|(id, _)| *id == node.id).count() as u64;
                status.replicas_behind = status.replicas_behind.min(lagging);
                status.stop_blocked_by.clear();
            }
            nodes.insert(
                node.id,
                v1::NodeSummary { node: Some(node), status: Some(status), ..Default::default() },
            );
        }
        for partition in self.placements.iter().flat_map(|collection| &collection.partitions) {
            for id in partition.replicas.iter().chain(&partition.learners) {
                nodes.entry(id.0).and_modify(|node| node.replicas += 1);
            }
        }
        for (id, entries) in self.health.iter().flat_map(|health| &health.lags) {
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
