//! Collects the status of all nodes, for plans, for the start of moves, and for the recommended number of
//! nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::{clock, fs, memory};
use flotilla_meta::demand::ReplicaReports;
use flotilla_meta::plan::PlanInput;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::placement::NodeKind;
use flotilla_proto::{peer, shard, v1};
use flotilla_raft::Group;
use flotilla_raft::peers::Peers;
use futures::StreamExt as _;

use super::node_handles::NodeHandles;
use crate::partition::Replica;
use crate::partition::registry::Registry;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of closed replicas in one status. They need about 1 MB.
pub const CLOSED_PAGE: usize = 50_000;
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// Number of log entries that a responding follower may lack before it counts as behind.
const ENTRIES_BEHIND_MAX: u64 = 1_000;

/// The combined status of all reachable nodes.
#[derive(Clone, Debug, Default)]
pub struct CollectedStatus {
    /// The part of the status that plans for moves use.
    pub plan_input: PlanInput,
    /// Replicas that do not serve: (partition, node, reason).
    pub failed_replicas: Vec<(PartitionId, NodeId, String)>,
    /// Load of each node.
    pub loads: BTreeMap<NodeId, v1::ShardLoad>,
    /// The replicas that serve.
    pub replicas: ReplicaReports,
    /// Number of records in each partition.
    pub records: BTreeMap<PartitionId, u64>,
    /// Accepted writes of tenants on each node.
    pub accepted_writes: BTreeMap<NodeId, AcceptedWrites>,
    /// Size of the live records of each partition, in files and in memory.
    pub stored_bytes: BTreeMap<PartitionId, u64>,
    /// Number of vectors that wait for their index: the maximum over the replicas of each partition.
    pub waiting_vectors: BTreeMap<PartitionId, u64>,
    /// For the next request to each node, if the caller keeps the sizes of closed replicas.
    pub closed_cursors: BTreeMap<NodeId, u64>,
}

/// Writes of tenants that a node has accepted.
#[derive(Clone, Debug, Default)]
pub struct AcceptedWrites {
    /// Identifies the process; changes with each restart.
    pub boot: u64,
    /// Bytes accepted for each tenant since the process started.
    pub writes: Vec<peer::TenantWrites>,
}

/// Requests the status of all reachable nodes. `requests` contains tenant quotas to send to them.
pub async fn collect(
    handles: &NodeHandles,
    requests: &BTreeMap<NodeId, peer::StatusRequest>,
) -> CollectedStatus {
    let NodeHandles { meta, peers, .. } = handles;
    let plan_input =
        PlanInput { alive: meta.reachable_nodes().into_iter().collect(), ..PlanInput::default() };
    let mut status = CollectedStatus { plan_input, ..CollectedStatus::default() };
    let others: Vec<NodeId> =
        status.plan_input.alive.iter().copied().filter(|node| *node != peers.node()).collect();
    let mut responses: Vec<peer::StatusResponse> = futures::stream::iter(others)
        .map(|node| request_status(peers, node, requests.get(&node).cloned().unwrap_or_default()))
        .buffer_unordered(CONCURRENT_REQUESTS_MAX)
        .filter_map(|response| async { response })
        .collect()
        .await;
    let own_request = requests.get(&peers.node()).cloned().unwrap_or_default();
    responses.push(own_status(handles, &own_request));
    for response in responses {
        status.add(response);
    }
    status
}

impl CollectedStatus {
    fn add(&mut self, response: peer::StatusResponse) {
        let node = NodeId(response.node);
        self.closed_cursors.insert(node, response.closed_cursor);
        self.plan_input.free.insert(node, response.disk_free_bytes);
        if let Some(load) = &response.load {
            self.loads.insert(node, shard_load(load, response.disk_free_bytes));
        }
        if response.boot != 0 {
            self.accepted_writes
                .insert(node, AcceptedWrites { boot: response.boot, writes: response.tenants });
        }
        for replica in response.replicas {
            let id = PartitionId(replica.partition);
            if !replica.quarantined.is_empty() {
                self.failed_replicas.push((id, node, replica.quarantined));
                continue;
            }
            keep_max(&mut self.plan_input.bytes, id, replica.disk_bytes.max(replica.memory_bytes));
            keep_max(&mut self.stored_bytes, id, replica.stored_bytes);
            keep_max(&mut self.records, id, replica.records);
            keep_max(&mut self.waiting_vectors, id, replica.waiting_vectors);
            self.replicas.insert((id, node), replica);
        }
    }
}

fn keep_max(values: &mut BTreeMap<PartitionId, u64>, id: PartitionId, value: u64) {
    let current = values.entry(id).or_default();
    *current = (*current).max(value);
}

/// The caller sets the ordinal.
fn shard_load(load: &peer::NodeLoad, disk_free: u64) -> v1::ShardLoad {
    v1::ShardLoad {
        ordinal: 0,
        cpu_used: load.cpu_used,
        cpus: load.cpus,
        memory_used_bytes: load.memory_used_bytes,
        memory_limit_bytes: load.memory_limit_bytes,
        disk_used_bytes: load.disk_bytes.saturating_sub(disk_free),
        disk_bytes: load.disk_bytes,
        search_p99_seconds: Duration::from_micros(load.search_p99_micros).as_secs_f64(),
        reads_waiting: load.reads_waiting,
    }
}

async fn request_status(
    peers: &Peers,
    node: NodeId,
    body: peer::StatusRequest,
) -> Option<peer::StatusResponse> {
    let mut client = peers.peer(node).ok()?;
    let mut request = tonic::Request::new(body);
    request.set_timeout(RESPONSE_TIMEOUT);
    client.status(request).await.ok().map(tonic::Response::into_inner)
}

/// Applies the quotas in `request` and returns the status of this node.
pub fn own_status(handles: &NodeHandles, request: &peer::StatusRequest) -> peer::StatusResponse {
    let NodeHandles { registry, meta, peers } = handles;
    registry.quotas().apply_limits(request);
    let (boot, tenants) = registry.quotas().accepted_writes(request.is_partial);
    let mut replicas: Vec<peer::ReplicaStatus> = registry.serving().iter().map(replica_status).collect();
    replicas.extend(registry.quarantined().into_iter().map(|(partition, quarantined)| peer::ReplicaStatus {
        partition: partition.0,
        quarantined,
        ..Default::default()
    }));
    let disk_free_bytes = fs::free_bytes(meta.folder()).unwrap_or(0);
    // The files of other programs on the same disk do not move to further nodes.
    let open_bytes: u64 = replicas.iter().map(|replica| replica.disk_bytes).sum();
    let disk_bytes = disk_free_bytes.saturating_add(open_bytes + registry.closed_totals().disk_bytes);
    let (closed, closed_cursor) = registry.closed_since(request.closed_cursor, CLOSED_PAGE);
    replicas.extend(closed);
    peer::StatusResponse {
        node: peers.node().0,
        disk_free_bytes,
        memory_bytes: replicas.iter().map(|replica| replica.memory_bytes).sum(),
        replicas,
        load: Some(load(registry, disk_bytes)),
        boot,
        tenants,
        closed_cursor,
        cluster: peers.cluster().to_string(),
    }
}

fn replica_status(replica: &Arc<Replica>) -> peer::ReplicaStatus {
    let status = replica.status();
    peer::ReplicaStatus {
        partition: replica.id().0,
        is_leader: replica.group().is_leader(),
        applied: replica.group().applied(),
        disk_bytes: status.disk_bytes,
        memory_bytes: status.memory_bytes,
        records: status.records,
        quarantined: String::new(),
        waiting_vectors: status.waiting_vectors,
        stored_bytes: status.stored_bytes,
        requests: replica.requests(),
        read_micros: replica.read_micros.load(Ordering::Relaxed),
        written_records: replica.written_records.load(Ordering::Relaxed),
    }
}

/// Returns the identity of this node, the groups that it leads, and the number of replicas on each other node
/// that lack entries of these groups.
pub fn leaderships(handles: &NodeHandles) -> shard::NodeResponse {
    let NodeHandles { registry, meta, peers } = handles;
    let mut leads: Vec<u64> =
        meta.group().is_confirmed_leader().then_some(META_GROUP.0).into_iter().collect();
    if !registry.has_many() {
        // This node has the only replicas of these partitions.
        leads.extend(registry.closed_ids().into_iter().filter(|id| registry.is_unused(*id)).map(|id| id.0));
    }
    let mut leaderless: Vec<u64> = registry.quarantined().into_iter().map(|(id, _)| id.0).collect();
    let mut replicas_behind = registry.closed_behind();
    let map = meta.map();
    for replica in registry.serving() {
        let group = replica.group();
        leaderless.extend(group.lacks_leader().then_some(replica.id().0));
        if group.is_active_leader() {
            leads.push(replica.id().0);
        }
        // Also after the loss of the quorum, the leader still has the progress of its followers.
        if group.is_leader() {
            // The learners of a shard node are optional, so they delay no restart.
            let is_optional = |node: &NodeId| {
                map.node(*node).is_some_and(|node| node.role == NodeKind::Shard)
                    && map.partition(replica.id()).is_some_and(|(_, own)| own.learners.contains(node))
            };
            for node in
                group.replica_nodes().into_iter().filter(|node| *node != group.node() && !is_optional(node))
            {
                *replicas_behind.entry(node).or_default() += u64::from(is_behind(group, node));
            }
        }
    }
    if peers.guard().is_recovering() {
        // The leaders still count the entries that this node has acknowledged before.
        replicas_behind.insert(peers.node(), registry.serving().len().max(1) as u64);
    }
    let closed = registry.closed_totals();
    let conditions = peers.contacts().conditions().into_iter();
    shard::NodeResponse {
        leads,
        leaderless,
        cut_partitions_max: registry.cut_partitions_max().unwrap_or(0) as u32,
        closed_replicas: closed.replicas,
        closed: registry.has_many().then(|| closed.by_leader.get(&peers.node()).copied().unwrap_or_default()),
        followers: replicas_behind
            .into_iter()
            .map(|(node, replicas_behind)| shard::Follower { node: node.0, replicas_behind })
            .collect(),
        cluster: peers.cluster().to_string(),
        node: peers.node().0,
        unreachable: peers.contacts().unanswered().into_iter().map(|node| node.0).collect(),
        mark: Some(registry.folder_mark()),
        time_ms: clock::unix_millis(),
        slow: conditions
            .map(|(node, condition)| (node.0, condition.speed.slow_reason))
            .filter(|(_, reason)| !reason.is_empty())
            .collect(),
    }
}

/// Whether a follower lacks entries. One that responds always lacks the newest entries for a moment.
fn is_behind(group: &Group, node: NodeId) -> bool {
    match (group.is_responsive(node), group.lag_of(node)) {
        (true, lag) => lag.is_none_or(|lag| lag > ENTRIES_BEHIND_MAX),
        // In a group that is awake, the node has stopped, or its replica is not open or quarantined.
        (false, lag) => lag != Some(0) || !group.is_hibernating() && group.is_confirmed_leader(),
    }
}

fn load(registry: &Registry, disk_bytes: u64) -> peer::NodeLoad {
    let resources = registry.resources();
    let (used, limit) = resources.memory();
    let p99 = resources.load().p99().unwrap_or_default();
    peer::NodeLoad {
        memory_used_bytes: used,
        memory_limit_bytes: limit,
        disk_bytes,
        cpu_used: resources.mean_cpu_usage(),
        cpus: memory::cpu_limit(),
        search_p99_micros: u64::try_from(p99.as_micros()).unwrap_or(u64::MAX),
        reads_waiting: resources.load().waiting(),
    }
}
