//! Polls all nodes: to fail calls early that need a lost quorum, for the readiness, and for `Cluster.Nodes`.
//!
//! A node counts as **down** if it has answered no poll for [`DOWN_AFTER`]. An answer of another node at its
//! address, or of a node of another cluster, does not count. Elections take less time. So if a partition
//! still has no leader then, and a majority of its voting replicas is down, it has lost its quorum. Calls
//! first try every replica, and only then fail because of a lost quorum. A partition therefore works again as
//! soon as its nodes do.
//!
//! If a node does not answer the router but another node, that one relays all calls to it. The polls also
//! carry the latest state of each data folder that the router has seen, by which the nodes detect old copies
//! of a folder.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Node, Partition, PlacementMap};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_proto::{peer, shard, v1};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::nodes::cluster_identity::ClusterIdentity;
use crate::nodes::deadline::Deadline;
use crate::nodes::node_channel::INPROC;
use crate::nodes::placement::Placement;
use crate::nodes::pool::{Pool, is_simulated};
use crate::nodes::replication_health::ReplicationHealth;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that answers no poll for this time is down.
pub(crate) const DOWN_AFTER: Duration = Duration::from_secs(5);
const CONCURRENT_CALLS_MAX: usize = 64;
/// Maximum number of partitions with a cached leader.
const LEADERS_MAX: usize = 1 << 16;
/// Reads that work without a quorum. A node that restarts without a quorum does not serve them.
pub(crate) const ANY_READS: &str =
    "reads with the consistency `any` still work on nodes that have not restarted";
/// Ends the errors for a lost quorum.
const RECOVERY_ADVICE: &str = "if these nodes are lost permanently, see `flotilla ctl recover --help`";

/// Polls the nodes; see the module.
#[derive(Debug)]
pub(crate) struct NodeMonitor {
    pool: Arc<Pool>,
    cluster: Arc<ClusterIdentity>,
    placement: Arc<Placement>,
    nodes: Mutex<BTreeMap<NodeId, NodeContact>>,
    leaders: RwLock<HashMap<PartitionId, NodeId>>,
    outage: watch::Sender<Outage>,
}

#[derive(Debug, Default)]
struct NodeContact {
    /// Time of the last answer to a poll or to another call.
    answered_at: Option<Instant>,
    /// The first poll without an answer since then. After a pause of this process, the last answer is old,
    /// but the node may work.
    silent_since: Option<Instant>,
    /// The answer to the latest poll.
    answer: Option<shard::NodeResponse>,
    /// The id of its cluster, and the latest state of its data folder in any answer.
    mark: Option<(String, peer::FolderMark)>,
}

impl NodeContact {
    fn record(&mut self, answer: Option<shard::NodeResponse>, now: Instant) {
        if answer.is_some() {
            self.answered_at = Some(now);
            self.silent_since = None;
        } else {
            self.silent_since = self.silent_since.or(Some(now));
        }
        if let Some(shard::NodeResponse { cluster, mark: Some(mark), .. }) = &answer
            && self.mark.as_ref().is_none_or(|(id, seen)| id != cluster || seen.position() <= mark.position())
        {
            self.mark = Some((cluster.clone(), *mark));
        }
        self.answer = answer;
    }

    fn is_down(&self, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| now.saturating_duration_since(since) >= DOWN_AFTER)
    }
}

/// The parts of the cluster that do not work because of lost quorums.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outage {
    /// Whether no partition accepts writes.
    pub is_total: bool,
    /// Description for operators. Empty: every partition has a quorum.
    pub reason: String,
}

impl NodeMonitor {
    /// Creates a monitor that has not polled any node yet.
    pub(crate) fn new(
        pool: Arc<Pool>,
        cluster: Arc<ClusterIdentity>,
        placement: Arc<Placement>,
    ) -> NodeMonitor {
        NodeMonitor {
            pool,
            cluster,
            placement,
            nodes: Mutex::default(),
            leaders: RwLock::default(),
            outage: watch::Sender::default(),
        }
    }

    /// Polls the nodes forever. The router aborts this task when it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        // The simulator injects faults that end before a quorum counts as lost.
        while !is_simulated() {
            let map = self.placement.map();
            // A node of this process needs no polls: it works as long as the router does.
            if map.is_some_and(|map| map.nodes.iter().any(|node| node.address != INPROC)) {
                self.poll().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls all nodes once.
    pub(crate) async fn poll(&self) {
        let Some(map) = self.placement.map() else { return };
        let request = self.request();
        let started = Instant::now();
        let calls = map
            .nodes
            .iter()
            .map(|node| -> BoxFuture<'_, _> { Box::pin(self.request_state(&map, node, &request)) });
        let direct: Vec<_> = map.nodes.iter().zip(run_all(calls.collect()).await).collect();
        // Followers answer reads without naming their leader.
        for (node, answer) in &direct {
            let led = answer.iter().flat_map(|answer| &answer.leads);
            led.for_each(|partition| self.cache_leader(PartitionId(*partition), node.id));
        }
        let calls = direct.iter().map(|(node, answer)| -> BoxFuture<'_, _> {
            Box::pin(async {
                if answer.is_some() {
                    self.pool.remove_relay(&node.address);
                    return answer.clone();
                }
                // The node is only slow. A relay would receive its running calls once more.
                if self.has_answered_since(node.id, started) && self.pool.relay(&node.address).is_none() {
                    return Some(self.nodes.lock().get(&node.id)?.answer.clone().unwrap_or_default());
                }
                self.find_relay(node, &direct, &request).await
            })
        });
        let answers = map.nodes.iter().map(|node| node.id).zip(run_all(calls.collect()).await);
        let now = Instant::now();
        {
            let mut contacts = self.nodes.lock();
            contacts.retain(|node, _| map.node(*node).is_some());
            for (node, answer) in answers {
                contacts.entry(node).or_default().record(answer, now);
            }
        }
        let outage = find_outage(&map, &self.down_nodes());
        self.outage.send_if_modified(|current| std::mem::replace(current, outage) != *current);
    }

    fn request(&self) -> shard::NodeRequest {
        let contacts = self.nodes.lock();
        let answers = contacts.values().filter_map(|contact| contact.answer.as_ref());
        let marks = contacts.values().filter_map(|contact| contact.mark.as_ref());
        let clusters = answers.map(|answer| &answer.cluster).chain(marks.clone().map(|(cluster, _)| cluster));
        let cluster = clusters.into_iter().find(|cluster| !cluster.is_empty()).cloned().unwrap_or_default();
        shard::NodeRequest {
            marks: marks.filter(|(id, _)| *id == cluster).map(|(_, mark)| *mark).collect(),
            cluster,
            only_time: false,
        }
    }

    /// Polls `node` through one of the nodes with a `direct` answer. If it answers, all calls go that way
    /// until the next poll.
    async fn find_relay(
        &self,
        node: &Node,
        direct: &[(&Node, Option<shard::NodeResponse>)],
        request: &shard::NodeRequest,
    ) -> Option<shard::NodeResponse> {
        let relayed = async {
            let (via, _) = direct.iter().find(|(via, answer)| {
                via.address != INPROC
                    && answer
                        .as_ref()
                        .is_some_and(|answer| answer.node != 0 && !answer.unreachable.contains(&node.id.0))
            })?;
            let mut meta = MetaClient::new(self.pool.connection(&via.address).ok()?.relayed_to(node.id)?);
            let call = meta.node(request.clone());
            let answer = Deadline::after(RESPONSE_TIMEOUT).enforce(call).await.ok()?.into_inner();
            (answer.node == node.id.0).then_some((via, answer))
        };
        let Some((via, answer)) = relayed.await else {
            self.pool.remove_relay(&node.address);
            return None;
        };
        self.pool.set_relay(&node.address, node.id, &via.address);
        Some(answer)
    }

    /// Returns the answer of `node`, or `None` if it does not respond or another node answers at its address.
    async fn request_state(
        &self,
        map: &PlacementMap,
        node: &Node,
        request: &shard::NodeRequest,
    ) -> Option<shard::NodeResponse> {
        let address = node.address.as_str();
        let mut meta = MetaClient::new(self.pool.poll_connection(address).ok()?);
        match Deadline::after(RESPONSE_TIMEOUT).enforce(meta.node(request.clone())).await {
            Ok(response) => {
                let answer = response.into_inner();
                let is_same_node = answer.node == node.id.0;
                // An outdated DNS entry can lead to the node that now has this IP address.
                if !is_same_node
                    && map.node(NodeId(answer.node)).is_some_and(|other| other.address != address)
                {
                    self.pool.reconnect(address);
                }
                (self.cluster.accepts(address, &answer) && is_same_node).then_some(answer)
            }
            // The node of this process may be busy, but works as long as the router does.
            Err(_) if address == INPROC => Some(shard::NodeResponse::default()),
            // An error with a source comes from the connection, not from the node.
            Err(status) if status.source().is_some() || status.code() == Code::DeadlineExceeded => None,
            Err(_) => Some(shard::NodeResponse::default()),
        }
    }

    /// Records that a replica on this node has answered a call. The node is then no longer down, also before
    /// the next poll. Otherwise, an election right after its return would count as a lost quorum.
    pub(crate) fn record_replica_answer(&self, node: NodeId) {
        let mut contacts = self.nodes.lock();
        let contact = contacts.entry(node).or_default();
        contact.answered_at = Some(Instant::now());
        contact.silent_since = None;
    }

    /// Whether the node has answered a poll or another call after this time.
    pub(crate) fn has_answered_since(&self, node: NodeId, time: Instant) -> bool {
        self.nodes.lock().get(&node).is_some_and(|contact| contact.answered_at > Some(time))
    }

    /// Returns the number of voting replicas of `collection` that are missing, or on nodes that are down.
    pub(crate) fn unavailable_replicas(&self, collection: &CollectionPlacement) -> u64 {
        let wanted = self.placement.map().map_or(0, |map| map.replicas_wanted(collection)) as usize;
        let down = self.down_nodes();
        let unavailable = collection.partitions.iter().map(|partition| {
            let missing = wanted.saturating_sub(partition.replicas.len());
            missing + partition.replicas.iter().filter(|node| down.contains(node)).count()
        });
        unavailable.sum::<usize>() as u64
    }

    /// Returns the nodes that have answered no poll for [`DOWN_AFTER`].
    pub(crate) fn down_nodes(&self) -> BTreeSet<NodeId> {
        let now = Instant::now();
        let contacts = self.nodes.lock();
        contacts.iter().filter(|(_, contact)| contact.is_down(now)).map(|(node, _)| *node).collect()
    }

    /// Whether the node has missed its latest poll.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|contact| contact.silent_since.is_some())
    }

    pub(crate) fn cached_leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.leaders.read().get(&partition).copied()
    }

    pub(crate) fn cache_leader(&self, partition: PartitionId, node: NodeId) {
        if self.cached_leader(partition) == Some(node) {
            return;
        }
        let mut leaders = self.leaders.write();
        if leaders.len() >= LEADERS_MAX {
            leaders.clear();
        }
        leaders.insert(partition, node);
    }

    /// Whether the node is silent, or much slower than most others.
    pub(crate) fn is_unfit(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|contact| {
            contact.silent_since.is_some()
                || contact.answer.as_ref().is_some_and(|answer| answer.slow.contains_key(&node.0))
        })
    }

    /// Returns the open partitions at the latest poll, and the sums over the closed ones of each node. `None`
    /// if no node closes its replicas.
    pub(crate) fn open_partitions(&self) -> Option<(BTreeSet<u64>, Vec<shard::ClosedPartitions>)> {
        let contacts = self.nodes.lock();
        let answers = contacts.values().filter_map(|contact| contact.answer.as_ref());
        let closed: Vec<_> = answers.clone().filter_map(|answer| answer.closed).collect();
        let open = answers.flat_map(|answer| answer.leads.iter().chain(&answer.leaderless));
        (!closed.is_empty()).then(|| (open.copied().collect(), closed))
    }

    /// Receives the current outage.
    pub(crate) fn outage(&self) -> watch::Receiver<Outage> {
        self.outage.subscribe()
    }

    /// Returns the error for a call to a partition of `collection` that no replica answers, if the cause is a
    /// lost quorum. `reads_any` is true if one replica is sufficient and can still answer.
    pub(crate) fn partition_error(
        &self,
        collection: &str,
        partition: &Partition,
        reads_any: bool,
    ) -> Option<Status> {
        let down = self.down_nodes();
        let lost = lost_voters(&partition.replicas, &down)?;
        let has_reader = partition.replica_nodes().any(|node| !down.contains(&node));
        if reads_any && has_reader {
            return None;
        }
        let still_works = if has_reader { ANY_READS } else { "no other node has a replica" };
        let reason = format!(
            "partition {} of collection `{collection}` has lost its quorum: {} of its {} replicas do not answer ({}); {still_works}; \
             {RECOVERY_ADVICE}",
            partition.id,
            lost.len(),
            partition.replicas.len(),
            node_list(&lost)
        );
        Some(ApiError::QuorumLost(reason).into())
    }

    /// Returns the error for a call to the meta group that no voter answers, if the cause is a lost quorum.
    pub(crate) fn meta_error(&self) -> Option<Status> {
        let map = self.placement.map()?;
        let lost = lost_voters(&map.meta, &self.down_nodes())?;
        let reason = format!(
            "the cluster cannot change collections, nodes and replicas, because the meta group has lost its quorum: {} of its {} \
             voters do not answer ({}); partitions with a quorum still work; {RECOVERY_ADVICE}",
            lost.len(),
            map.meta.len(),
            node_list(&lost)
        );
        Some(ApiError::QuorumLost(reason).into())
    }

    /// Returns the state of all nodes at the latest poll.
    pub(crate) fn report(&self) -> v1::NodesResponse {
        let Some(map) = self.placement.map() else { return v1::NodesResponse::default() };
        let contacts = self.nodes.lock();
        let now = Instant::now();
        let answers = contacts.iter().filter_map(|(node, contact)| Some((*node, contact.answer.as_ref()?)));
        let slow: BTreeMap<_, _> = answers.clone().flat_map(|(_, answer)| &answer.slow).collect();
        let health = ReplicationHealth::new(&map, &answers.collect());
        let nodes = map.nodes.iter().map(|node| node.id).map(|id| {
            let contact = contacts.get(&id);
            let answer = contact.and_then(|contact| contact.answer.as_ref());
            let answered_at = contact.and_then(|contact| contact.answered_at);
            let led_groups = answer.into_iter().flat_map(|answer| &answer.leads);
            v1::NodeStatus {
                node: id.0,
                responds: answer.is_some(),
                last_contact_ms: answered_at.map(|at| {
                    u64::try_from(now.saturating_duration_since(at).as_millis()).unwrap_or(u64::MAX)
                }),
                slow_reason: slow.get(&id.0).map(ToString::to_string).unwrap_or_default(),
                stop_blocked_by: health.stop_blocked_by(id).unwrap_or_default(),
                replicas_behind: health.replicas_behind.get(&id).copied().unwrap_or(0),
                leaders: led_groups.filter(|group| **group != META_GROUP.0).count() as u64,
            }
        });
        v1::NodesResponse {
            nodes: nodes.collect(),
            problems: health.problems(),
            partitions_without_leader: health.partitions_without_leader,
        }
    }
}

/// Returns the results of the calls in their order.
async fn run_all<T>(calls: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    futures::stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).collect().await
}

/// Returns the voters that are down, if the others are no majority.
pub(crate) fn lost_voters(voters: &[NodeId], down: &BTreeSet<NodeId>) -> Option<Vec<NodeId>> {
    let lost: Vec<NodeId> = voters.iter().filter(|node| down.contains(node)).copied().collect();
    (!lost.is_empty() && (voters.len() - lost.len()) * 2 <= voters.len()).then_some(lost)
}

fn find_outage(map: &PlacementMap, down: &BTreeSet<NodeId>) -> Outage {
    let total = map.collections.partition_count();
    let lost = map.count_partitions(|partition, _| lost_voters(&partition.replicas, down).is_some());
    let is_meta_lost = lost_voters(&map.meta, down).is_some();
    let nodes = node_list(&down.iter().copied().collect::<Vec<_>>());
    let reason = match (lost, is_meta_lost) {
        (0, false) => String::new(),
        (0, true) => format!("the meta group has lost its quorum: no answer from {nodes}"),
        (lost, _) => {
            format!("{lost} of {total} partitions have lost their quorum: no answer from {nodes}")
        }
    };
    Outage { is_total: if total == 0 { is_meta_lost } else { lost == total }, reason }
}

/// Returns for example `node 2` or `nodes 2, 3`.
fn node_list(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().take(8).map(ToString::to_string).collect();
    match nodes.len() {
        0 | 1 => format!("node {}", ids.concat()),
        count if count > ids.len() => format!("{count} nodes, such as {}", ids.join(", ")),
        _ => format!("nodes {}", ids.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::PartitionId;

    use super::*;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn node_is_down_after_several_polls_without_an_answer() {
        let mut contact = NodeContact::default();
        let start = Instant::now();
        contact.record(Some(shard::NodeResponse::default()), start);
        let resumed = start + 100 * DOWN_AFTER;
        contact.record(None, resumed);
        assert!(!contact.is_down(resumed), "only the first poll after a pause failed");
        contact.record(None, resumed + DOWN_AFTER);
        assert!(contact.is_down(resumed + DOWN_AFTER));
        assert_eq!(contact.answered_at, Some(start));
        contact.record(Some(shard::NodeResponse::default()), resumed + DOWN_AFTER);
        assert!(!contact.is_down(resumed + 9 * DOWN_AFTER));
    }

    #[test]
    fn quorum_needs_a_majority_of_the_voters() {
        let lost = |voters: &[u64], down: &[u64]| {
            lost_voters(&ids(voters), &ids(down).into_iter().collect()).is_some()
        };
        assert!(!lost(&[1, 2, 3], &[]) && !lost(&[1, 2, 3], &[2]) && !lost(&[1, 2, 3], &[2, 4, 5]));
        assert!(lost(&[1, 2, 3], &[2, 3]) && lost(&[1], &[1]) && !lost(&[1], &[2]));
        assert!(lost(&[1, 2], &[2]), "one of two voters is no majority");
        assert!(!lost(&[], &[1]));
    }

    #[test]
    fn outage_is_total_without_any_quorum() {
        let collection = |partitions: &[&[u64]]| CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: Default::default(),
            epoch: Default::default(),
            partitions: (1..)
                .zip(partitions)
                .map(|(n, nodes)| Partition::new(PartitionId(n), ids(nodes)))
                .collect(),
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        let map = |partitions: &[&[u64]]| PlacementMap {
            collections: [collection(partitions)].into(),
            meta: ids(&[1, 2, 3]),
            ..Default::default()
        };
        let outage = |map: &PlacementMap, down: &[u64]| find_outage(map, &ids(down).into_iter().collect());
        let two = map(&[&[1, 2, 3], &[3, 4, 5]]);
        assert_eq!(outage(&two, &[1]), Outage::default());
        let partial = outage(&two, &[1, 2]);
        assert_eq!(
            (partial.is_total, partial.reason.as_str()),
            (false, "1 of 2 partitions have lost their quorum: no answer from nodes 1, 2")
        );
        assert!(outage(&two, &[1, 2, 4, 5]).is_total);
        assert!(outage(&map(&[]), &[2, 3]).is_total, "without partitions, the meta group counts");
        assert!(!outage(&map(&[&[4]]), &[2, 3]).is_total);
    }
}
