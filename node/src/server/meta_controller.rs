//! Tasks of the leader of the meta group: the membership of that group, moves, rebuilds, healing, balancing,
//! quotas and scaling.

mod sizes;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::autoscale::{Autoscaler, ClusterObservation, LoadReport};
use flotilla_meta::catalogue::moves::{ABSENT_VOTER_REASON, Move, MoveControl, MoveKind};
use flotilla_meta::catalogue::{Change, scaling};
use flotilla_meta::demand::Demand;
use flotilla_meta::plan::PlanInput;
use flotilla_meta::{LeaderReport, growth, learners, replication};
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::NodeKind;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use flotilla_proto::v1::operate_request::Metrics;

use self::sizes::ClusterSizes;
use self::upkeep::RequestRates;
use super::membership_step::MembershipStep;
use super::options::Options;
use super::tenant_quotas::TenantQuotas;
use crate::service::node_status::{self, CLOSED_PAGE, CollectedStatus};
use crate::service::{MovePlanner, NodeHandles};

const TICK: Duration = Duration::from_millis(250);
/// The pace of a bulk change whose request has ended.
const BULK_STEPS_PER_TICK: usize = 8;
/// Interval between two status requests to all nodes.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// An unreachable voter of the meta group is replaced after this time, if another node is available.
const UNREACHABLE_VOTER_TIMEOUT: Duration = Duration::from_secs(30);
/// After this time without a response, a node no longer counts for the quorum that a move needs.
const SILENT_SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of replicas that are copied to one node at the same time.
const INCOMING_REPLICAS_MAX: usize = 2;
/// On nodes with many replicas, this number of small ones counts as one: their moves mostly wait for timers.
const SMALL_COPIES_PER_REPLICA: usize = 32;
const SMALL_COPY_BYTES_MAX: u64 = 4 << 20;

/// Runs the tasks of the meta leader: see the module.
pub(super) struct MetaController {
    pub node: NodeHandles,
    pub mover: MovePlanner,
    pub options: Options,
}

/// State that is kept while this node leads the meta group.
struct LeaderState {
    last_heard: HashMap<NodeId, clock::Instant>,
    last_survey: Option<clock::Instant>,
    /// Number of shard nodes at the last survey, without draining ones.
    members: u32,
    /// Whether the log already contains the recommendation of a cluster.
    is_cluster_recommended: bool,
    disk_free_bytes: BTreeMap<NodeId, u64>,
    sizes: ClusterSizes,
    tenant_quotas: TenantQuotas,
    leader_since: clock::Instant,
    autoscaler: Autoscaler,
    request_rates: RequestRates,
    demand: Demand,
    /// The nodes that can receive replicas. Balancing waits until they have been the same for a while.
    available: BTreeSet<NodeId>,
    available_since: clock::Instant,
    /// The silent nodes that are losing their replicas.
    evacuated: BTreeSet<NodeId>,
    /// The failed replicas of the last survey. The log already contains them.
    failed_replicas: BTreeSet<(PartitionId, NodeId)>,
}

fn log_failure(result: Result<(), ApiError>) {
    match result {
        Ok(()) => {}
        Err(error @ (ApiError::NotLeader { .. } | ApiError::Unavailable(_) | ApiError::Aborted(_))) => {
            tracing::debug!(%error, "a task of the meta leader must wait: retrying");
        }
        Err(error) => tracing::warn!(%error, "a task of the meta leader failed"),
    }
}

impl MetaController {
    /// Runs until the task is aborted.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut state = None;
        loop {
            ticks.tick().await;
            if !self.node.meta.group().is_leader() {
                if state.take().is_some() {
                    *self.node.meta.report() = LeaderReport::default();
                }
                self.node.meta.maybe_checkpoint().await;
                continue;
            }
            let state = state.get_or_insert_with(|| LeaderState {
                last_heard: self.node.meta.map().nodes.iter().map(|node| (node.id, clock::now())).collect(),
                last_survey: None,
                members: 0,
                is_cluster_recommended: false,
                disk_free_bytes: Default::default(),
                sizes: ClusterSizes::default(),
                tenant_quotas: TenantQuotas::default(),
                leader_since: clock::now(),
                autoscaler: Autoscaler::new(self.options.autoscale),
                request_rates: RequestRates::default(),
                demand: Demand::default(),
                available: BTreeSet::new(),
                available_since: clock::now(),
                evacuated: BTreeSet::new(),
                failed_replicas: BTreeSet::new(),
            });
            for result in [
                self.reconcile_meta_group(state).await,
                self.node.meta.raise_command_set().await,
                self.update_tenant_classes().await,
                self.node.meta.continue_bulk_change(BULK_STEPS_PER_TICK).await,
                self.abort_impossible_moves(state).await,
                self.start_moves(state).await,
                self.survey(state).await,
                // Only due if the first one has found a node that waits for the quotas of tenants.
                self.survey(state).await,
            ] {
                log_failure(result);
            }
        }
    }

    /// Adds every node to the meta group and adjusts its voters, one step at a time. Records the voters in
    /// the map.
    async fn reconcile_meta_group(&self, state: &mut LeaderState) -> Result<(), ApiError> {
        let group = self.node.meta.group();
        let map = self.node.meta.map();
        let members = group.members();
        state.last_heard.retain(|node, _| map.node(*node).is_some());
        for node in &map.nodes {
            if group.is_responsive(node.id) || !state.last_heard.contains_key(&node.id) {
                state.last_heard.insert(node.id, clock::now());
            }
        }
        if !members.is_committed || map.nodes.is_empty() {
            return Ok(());
        }
        let target = self.node.meta.read_catalogue(|catalogue| {
            catalogue.desired_meta_group(&members.voters(), group.node(), |node| {
                state.last_heard.get(&node).is_some_and(|at| at.elapsed() < self.lost_after())
            })
        });
        match MembershipStep::decide(&target, &group, &members) {
            MembershipStep::UpToDate if target.replicas != map.meta => {
                self.node.meta.change(Change::SetVoters(target.replicas)).await.map(drop)
            }
            MembershipStep::Wait(reason) => Err(ApiError::Unavailable(reason)),
            step => step.perform(&group, true).await,
        }
    }

    /// Returns the silence after which a node loses its vote in the meta group, and moves to it end.
    fn lost_after(&self) -> Duration {
        let heal_after = self.options.healing.heal_after;
        if heal_after.is_zero() {
            UNREACHABLE_VOTER_TIMEOUT
        } else {
            heal_after.min(UNREACHABLE_VOTER_TIMEOUT)
        }
    }

    /// Aborts moves to nodes that cannot accept the replica any more, if a later plan selects another node.
    async fn abort_impossible_moves(&self, state: &LeaderState) -> Result<(), ApiError> {
        let map = self.node.meta.map();
        let impossible = self.node.meta.read_catalogue(|catalogue| {
            let leaving = &catalogue.scaling.leaving | &state.evacuated;
            replication::impossible_moves(&map, &leaving, catalogue.moves.open(), |node| {
                let last_heard = state.last_heard.get(&node);
                state.evacuated.contains(&node)
                    || last_heard.is_some_and(|at| at.elapsed() >= self.lost_after())
            })
        });
        for id in impossible {
            self.node.meta.change(Change::ControlMoves(MoveControl::Abort(Some(id)))).await?;
        }
        Ok(())
    }

    /// Starts the moves that are due, if their partitions have a quorum and their target nodes have capacity.
    async fn start_moves(&self, state: &LeaderState) -> Result<(), ApiError> {
        let due: Vec<Move> = self
            .node
            .meta
            .read_catalogue(|catalogue| catalogue.moves.startable().into_iter().cloned().collect());
        if due.is_empty() {
            return Ok(());
        }
        let without_quorum = self.partitions_without_quorum(state);
        let has_many = self.node.registry.has_many();
        let weight =
            |bytes| if has_many && bytes <= SMALL_COPY_BYTES_MAX { 1 } else { SMALL_COPIES_PER_REPLICA };
        let copies = self
            .node
            .meta
            .read_catalogue(|catalogue| replication::copy_targets(catalogue.moves.open(), &without_quorum));
        let mut incoming = BTreeMap::<NodeId, usize>::new();
        for (node, bytes) in copies {
            *incoming.entry(node).or_default() += weight(bytes);
        }
        for m in due {
            if let MoveKind::Replica { partition, add: Some(node), .. } = m.planned.kind {
                let has_space = state
                    .disk_free_bytes
                    .get(&node)
                    .is_none_or(|free| *free > m.planned.bytes.saturating_mul(6) / 5);
                let note = if without_quorum.contains(&partition) {
                    Some(format!("waits for a quorum of partition {partition}"))
                } else if incoming.get(&node) >= Some(&(INCOMING_REPLICAS_MAX * SMALL_COPIES_PER_REPLICA)) {
                    Some(format!("waits for other replicas that are copied to node {node}"))
                } else if !has_space {
                    Some(format!("waits for {} bytes of free disk space on node {node}", m.planned.bytes))
                } else if self.node.meta.map().node(node).is_some()
                    && m.planned.reason != ABSENT_VOTER_REASON
                    && node != self.node.peers.node()
                    && !self.node.meta.group().is_responsive(node)
                {
                    // The move to a removed node fails at its start.
                    Some(format!("waits for node {node}, which does not answer"))
                } else {
                    None
                };
                if let Some(note) = note {
                    if note != m.note {
                        self.node.meta.change(Change::ReportMove { id: m.id, permille: 0, note }).await?;
                    }
                    continue;
                }
                *incoming.entry(node).or_default() += weight(m.planned.bytes);
            }
            self.node.meta.change(Change::StartMove { id: m.id }).await?;
        }
        Ok(())
    }

    fn partitions_without_quorum(&self, state: &LeaderState) -> BTreeSet<PartitionId> {
        let map = self.node.meta.map();
        let alive =
            map.nodes.iter().map(|node| node.id).filter(|node| {
                state.last_heard.get(node).is_none_or(|at| at.elapsed() < SILENT_SOURCE_TIMEOUT)
            });
        PlanInput { alive: alive.collect(), ..PlanInput::default() }.partitions_without_quorum(&map)
    }

    /// Writes the configured tenant limits to the catalogue, if there are any.
    async fn update_tenant_classes(&self) -> Result<(), ApiError> {
        match &self.options.tenant_classes {
            Some(classes) if self.node.meta.read_catalogue(|catalogue| catalogue.classes != *classes) => {
                self.node.meta.change(Change::SetTenantClasses(classes.clone())).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Sends the quotas to the nodes, and updates the sizes from their answers.
    async fn collect_status(&self, state: &mut LeaderState) -> CollectedStatus {
        let mut messages = state.tenant_quotas.next_messages();
        let mut first = None;
        let mut pages = self.node.meta.map().collections.partition_count() / CLOSED_PAGE;
        loop {
            for (node, cursor) in &state.sizes.cursors {
                messages.entry(*node).or_default().closed_cursor = *cursor;
            }
            let status = node_status::collect(&self.node, &std::mem::take(&mut messages)).await;
            state.sizes.update(&self.node.meta.map().collections, &status);
            // Quotas need the sizes of all closed replicas, which a new leader receives in pages.
            if status.stored_bytes.len() < CLOSED_PAGE || pages == 0 {
                return first.unwrap_or(status);
            }
            pages -= 1;
            first.get_or_insert(status);
        }
    }

    /// Adds partitions to large collections. Logs a warning when the data is too large for a single node.
    async fn grow(
        &self,
        state: &mut LeaderState,
        bytes: &BTreeMap<PartitionId, u64>,
    ) -> Result<(), ApiError> {
        let replicas = self.node.registry.serving().into_iter();
        let clustered_bytes =
            replicas.map(|replica| (replica.id(), replica.status().clustered_bytes)).collect();
        let advice = growth::recommend(&self.node.meta.map(), bytes, &clustered_bytes, &self.options.growth);
        if let Some(stored) = advice.cluster.filter(|_| !state.is_cluster_recommended) {
            state.is_cluster_recommended = true;
            tracing::warn!(stored, "consider a cluster for this much data: see `flotilla node --help`");
        }
        // The sizes are not final while slots move. And new partitions need all nodes for their replicas.
        let is_busy = self.node.meta.read_catalogue(|catalogue| catalogue.moves.has_open());
        let has_silent_node = !self.node.meta.report().healing_note.is_empty();
        if is_busy || has_silent_node || self.options.growth.grow_bytes == 0 {
            return Ok(());
        }
        let mut splits = state.demand.take_splits(&self.node.meta.map());
        splits.extend(advice.grow);
        for (name, partitions) in splits {
            tracing::info!(
                collection = name,
                partitions,
                "the collection is large or busy: adding partitions"
            );
            self.mover.grow(name, partitions).await?;
        }
        Ok(())
    }

    /// Updates the recommended number of shard nodes.
    fn update_recommendation(&self, state: &mut LeaderState, status: &CollectedStatus) {
        let map = self.node.meta.map();
        let members = scaling::active_shard_nodes(&map);
        if members == 0 || !self.node.meta.group().is_confirmed_leader() {
            // No node has joined yet, or this leader has not applied its log yet. It would recommend 0 nodes.
            return;
        }
        let mut report = self.node.meta.report();
        let active = map.nodes.iter().filter(|node| node.accepts_replicas());
        report.loads = active
            .clone()
            .filter_map(|node| Some(v1::ShardLoad { ordinal: node.ordinal?, ..*status.loads.get(&node.id)? }))
            .collect();
        let operator = report.operator_request();
        let metrics = operator.and_then(|request| request.metrics.as_ref());
        // The monitoring system can still have values of a node that has failed.
        let loads = active.filter(|node| status.loads.contains_key(&node.id)).filter_map(|node| {
            let load = match metrics {
                Some(Metrics::Loads(all)) => all.loads.iter().find(|load| Some(load.ordinal) == node.ordinal),
                _ => status.loads.get(&node.id),
            };
            Some((node.id, LoadReport::from(load?)))
        });
        let mut loads = loads.collect();
        learners::discount(&map, &status.replicas, &mut loads);
        let replicas =
            map.collections.layouts().map(|(layout, count)| (layout.partition.replicas.len() * count) as u64);
        let observation = ClusterObservation {
            at: state.leader_since.elapsed(),
            members,
            figures: loads.into_values().collect(),
            records: state.sizes.records,
            waiting_vectors: status.waiting_vectors.values().copied().fold(0, u64::saturating_add),
            // Closed replicas cost almost nothing, and each node limits its open ones.
            replicas: if self.node.registry.has_many() { 0 } else { replicas.sum() },
            replicas_per_partition_max: scaling::replicas_per_partition_max(&map),
            is_moving: self.node.meta.read_catalogue(|catalogue| catalogue.moves.has_open()),
            limits: operator.map(|request| (request.nodes_min, request.nodes_max)),
            metrics_error: match metrics {
                Some(Metrics::MetricsError(error)) => Some(error.clone()),
                _ => None,
            },
        };
        let decision = state.autoscaler.observe(&observation);
        if report.recommendation.as_ref().is_some_and(|previous| previous.nodes != decision.nodes) {
            tracing::info!(
                nodes = decision.nodes,
                reason = decision.reason.word(),
                note = decision.note,
                "the recommended number of shard nodes changed"
            );
        }
        report.recommendation = Some(decision);
    }

    /// Collects the status of all nodes, periodically and when their number changes. Rebuilds failed
    /// replicas.
    async fn survey(&self, state: &mut LeaderState) -> Result<(), ApiError> {
        let members = scaling::active_shard_nodes(&self.node.meta.map());
        if members == state.members && state.last_survey.is_some_and(|at| at.elapsed() < SURVEY_INTERVAL) {
            return Ok(());
        }
        state.members = members;
        state.last_survey = Some(clock::now());
        let status = self.collect_status(state).await;
        self.update_recommendation(state, &status);
        let CollectedStatus { mut plan_input, accepted_writes, replicas, loads, .. } = status;
        let requests = replicas.iter().map(|(replica, report)| (*replica, report.requests)).collect();
        plan_input.requests_per_second = state.request_rates.update(requests, clock::now());
        let map = self.node.meta.map();
        if map.nodes.len() > 1 {
            state.demand.observe(&map, replicas, loads, state.leader_since.elapsed());
        }
        let changed = Some(&state.sizes.changed_tenants);
        let stored = &state.sizes.tenant_bytes;
        if state.tenant_quotas.apply_survey(&map, &plan_input.alive, &accepted_writes, stored, changed) {
            // A restarted node accepts no writes of tenants before its first quotas: send them at once.
            state.last_survey = None;
        }
        if let Some(full) = state.sizes.full_tenants() {
            self.node.meta.change(Change::SetFullTenants(full)).await?;
        }
        state.sizes.changed_tenants.clear();
        plan_input.bytes = std::mem::take(&mut state.sizes.bytes);
        // A task that must wait does not block the others.
        for result in [
            self.heal(state, &plan_input).await,
            self.mover.queue_replication(&plan_input).await,
            self.grow(state, &plan_input.bytes).await,
            self.balance(state, &plan_input).await,
            self.adjust_learners(state, &mut plan_input, &status.failed_replicas).await,
        ] {
            log_failure(result);
        }
        state.sizes.bytes = plan_input.bytes;
        state.disk_free_bytes = plan_input.free;
        let map = self.node.meta.map();
        let mut failed = status.failed_replicas;
        failed.retain(|(id, node, _)| {
            // The learners of shard nodes are dropped instead.
            let is_shard_node = map.node(*node).is_some_and(|node| node.role == NodeKind::Shard);
            map.partition(*id).is_some_and(|(_, p)| {
                p.replica_nodes().any(|other| other == *node) && !(is_shard_node && p.learners.contains(node))
            })
        });
        let logged = std::mem::take(&mut state.failed_replicas);
        for (partition, node, reason) in failed {
            state.failed_replicas.insert((partition, node));
            // A rebuild that must wait does not block the others.
            let result = self.mover.rebuild(partition, node).await;
            if logged.contains(&(partition, node)) {
                continue;
            }
            let (partition, node) = (partition.0, node.0);
            match result {
                Ok(()) => tracing::warn!(partition, node, reason, "rebuilding a failed replica"),
                Err(error) => tracing::warn!(partition, node, reason, %error, "a failed replica must wait"),
            }
        }
        Ok(())
    }
}
