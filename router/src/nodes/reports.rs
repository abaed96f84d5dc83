//! Collects reports from the nodes, with one call to each node for any number of partitions.
//!
//! Reports need no leader, so they also describe a cluster that has lost its quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap};
use flotilla_port::schedule;
use flotilla_proto::shard::{ClosedPartitions, ReportRequest, ReportResponse};
use flotilla_proto::v1::{self, ReplicaDetail, ReplicaRole, ReplicaState};
use futures::FutureExt as _;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::run_all;
use crate::nodes::node_monitor::NodeMonitor;
use crate::nodes::pool::Pool;

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// A survey is cached this long for each replica, so that its CPU share does not grow with their number.
const CACHE_TIME_PER_REPLICA: Duration = Duration::from_millis(3);
const NO_ANSWER: &str = "the node does not answer";

/// Returns the deadline for optional parts of a response. It leaves time to respond without them.
pub(crate) fn report_deadline(request: Deadline) -> Deadline {
    Deadline::after(request.next_hop_timeout().min(REPORT_TIMEOUT))
}

#[derive(Debug)]
pub(crate) struct ReportCollector {
    pool: Arc<Pool>,
    monitor: Arc<NodeMonitor>,
    survey: Mutex<Option<Arc<Survey>>>,
}

/// The report of each called node, or the reason for its absence.
pub(crate) struct NodeReports(BTreeMap<NodeId, Result<ReportResponse, &'static str>>);

/// The state of the collections of a map.
#[derive(Debug)]
pub(crate) struct Survey {
    /// Omits the partitions in `closed`.
    pub collections: Vec<CollectionHealth>,
    /// The closed partitions, and those that no node has reported.
    pub closed: v1::CollectionSize,
    down_nodes: BTreeSet<NodeId>,
    expiry: Instant,
}

/// The parts of the reports on one collection that a summary needs.
#[derive(Debug, Default)]
pub(crate) struct CollectionHealth {
    pub name: String,
    pub size: v1::CollectionSize,
    /// The leader of each partition that has one.
    pub leaders: Vec<u64>,
    /// The node and the number of missing entries of each replica that lags.
    pub lags: Vec<(u64, u64)>,
    /// The partitions with a quarantined replica.
    pub quarantined: Vec<u64>,
    pub is_recall_low: bool,
    pub is_fill_stuck: bool,
}

impl ReportCollector {
    pub(crate) fn new(pool: Arc<Pool>, monitor: Arc<NodeMonitor>) -> ReportCollector {
        ReportCollector { pool, monitor, survey: Mutex::default() }
    }

    /// Returns the resources, the backups and the traffic history of all nodes.
    pub(crate) async fn nodes(&self, map: &PlacementMap, deadline: Deadline) -> NodeReports {
        let request = ReportRequest { with_node: true, ..Default::default() };
        self.collect(map, map.nodes.iter().map(|node| (node.id, request.clone())).collect(), deadline).await
    }

    /// Returns all replicas of these partitions.
    pub(crate) async fn replicas(
        &self,
        map: &PlacementMap,
        partitions: &[&Partition],
        with_segments: bool,
        deadline: Deadline,
    ) -> NodeReports {
        let mut requests: BTreeMap<NodeId, ReportRequest> = BTreeMap::new();
        for partition in partitions {
            for node in partition.replica_nodes() {
                let request = requests.entry(node).or_default();
                request.with_segments = with_segments;
                request.partitions.push(partition.id.0);
            }
        }
        self.collect(map, requests, deadline).await
    }

    /// Returns a recent survey of the cluster. Its cost depends on the open partitions. Concurrent
    /// callers share one.
    pub(crate) async fn survey(&self, map: &PlacementMap) -> Arc<Survey> {
        let requested_at = Instant::now();
        let mut cached = self.survey.lock().await;
        if let Some(survey) = &*cached
            && requested_at < survey.expiry
            && survey.down_nodes == self.monitor.down_nodes()
        {
            return survey.clone();
        }
        self.poll().await;
        let survey = match self.monitor.open_partitions() {
            None => self.survey_of(map, map.partitions().collect()).await,
            Some((open, closed)) => {
                let open: Vec<_> = open.into_iter().filter_map(|id| map.partition(PartitionId(id))).collect();
                let closed = closed_size(&closed, map.collections.partition_count() - open.len());
                Survey { closed, ..self.survey_of(map, open).await }
            }
        };
        cached.insert(Arc::new(survey)).clone()
    }

    /// Returns a new survey of all collections in `map`, which contains only those of one caller.
    pub(crate) async fn survey_visible(&self, map: &PlacementMap) -> Arc<Survey> {
        self.poll().await;
        Arc::new(self.survey_of(map, map.partitions().collect()).await)
    }

    /// The latest poll can be older than a new partition, and no task polls the node of this process.
    async fn poll(&self) {
        // With a node that is down, the caller would wait for the timeout of each poll.
        if self.monitor.down_nodes().is_empty() {
            self.monitor.poll().await;
        }
    }

    async fn survey_of(
        &self,
        map: &PlacementMap,
        members: Vec<(&CollectionPlacement, &Partition)>,
    ) -> Survey {
        let down_nodes = self.monitor.down_nodes();
        let partitions: Vec<&Partition> = members.iter().map(|(_, partition)| *partition).collect();
        // The short deadline of one caller must not cause gaps for the others.
        let reports = self.replicas(map, &partitions, false, Deadline::after(REPORT_TIMEOUT)).await;
        let mut by_name: BTreeMap<&str, Vec<&Partition>> = BTreeMap::new();
        for (collection, partition) in members {
            by_name.entry(&collection.spec.name).or_default().push(partition);
        }
        schedule::prepare(1_000 * partitions.len()).await;
        let count: usize = reports.all().map(|report| report.replicas.len()).sum();
        Survey {
            collections: by_name
                .into_iter()
                .map(|(name, partitions)| reports.health(name, partitions))
                .collect(),
            closed: v1::CollectionSize::default(),
            down_nodes,
            expiry: Instant::now() + CACHE_TIME_PER_REPLICA * count as u32,
        }
    }

    async fn collect(
        &self,
        map: &PlacementMap,
        mut requests: BTreeMap<NodeId, ReportRequest>,
        deadline: Deadline,
    ) -> NodeReports {
        let deadline = report_deadline(deadline);
        for node in self.monitor.down_nodes() {
            requests.remove(&node);
        }
        let calls = requests.into_iter().map(|(node, request)| {
            async move { (node, self.call(map, node, request, deadline).await) }.boxed()
        });
        NodeReports(run_all(calls.collect()).await.into_iter().collect())
    }

    async fn call(
        &self,
        map: &PlacementMap,
        id: NodeId,
        request: ReportRequest,
        deadline: Deadline,
    ) -> Result<ReportResponse, &'static str> {
        let node = map.node(id).filter(|node| !self.pool.is_foreign(&node.address)).ok_or(NO_ANSWER)?;
        let mut client = self.pool.meta(&node.address).map_err(|_| NO_ANSWER)?;
        match deadline.enforce(client.report(request)).await {
            Ok(response) if response.get_ref().node == id.0 => Ok(response.into_inner()),
            _ => Err(NO_ANSWER),
        }
    }
}

impl NodeReports {
    pub(crate) fn all(&self) -> impl Iterator<Item = &ReportResponse> {
        self.0.values().flatten()
    }

    pub(crate) fn of(&self, node: NodeId) -> Result<&ReportResponse, &'static str> {
        self.0.get(&node).ok_or(NO_ANSWER)?.as_ref().map_err(|reason| *reason)
    }

    fn replica(&self, partition: &Partition, node: NodeId) -> ReplicaDetail {
        let reported = self
            .of(node)
            .and_then(|report| report.replicas.get(&partition.id.0).ok_or("the replica is not open yet"));
        let detail = reported.cloned().unwrap_or_else(|reason| ReplicaDetail {
            state: ReplicaState::Unavailable.into(),
            error: reason.to_owned(),
            ..Default::default()
        });
        ReplicaDetail { node: node.0, ..detail }
    }

    /// Compares the replicas of a partition to find their roles and their lag.
    pub(crate) fn partition(&self, partition: &Partition) -> v1::PartitionDetail {
        let mut replicas: Vec<_> =
            partition.replica_nodes().map(|node| self.replica(partition, node)).collect();
        // The nodes answer at different times, so two of them can report the leadership.
        let leaders = replicas.iter().filter(|replica| replica.role() == ReplicaRole::Leader);
        let leader = leaders.max_by_key(|replica| replica.term).map_or(0, |replica| replica.node);
        let applied_max = replicas.iter().map(|replica| replica.applied_index).max().unwrap_or(0);
        for replica in &mut replicas {
            replica.set_role(match replica.node {
                node if node == leader => ReplicaRole::Leader,
                node if partition.replicas.contains(&NodeId(node)) => ReplicaRole::Follower,
                _ => ReplicaRole::Learner,
            });
            if has_figures(replica) {
                replica.lag_entries = applied_max - replica.applied_index;
            }
        }
        v1::PartitionDetail { id: partition.id.0, leader, replicas }
    }

    pub(crate) fn collection(&self, collection: &CollectionPlacement) -> CollectionHealth {
        self.health(&collection.spec.name, collection.partitions.iter().collect())
    }

    fn health(&self, name: &str, partitions: Vec<&Partition>) -> CollectionHealth {
        let mut health = CollectionHealth { name: name.to_owned(), ..Default::default() };
        let mut sizes = Vec::new();
        for partition in partitions {
            flotilla_meter::charge(1_000);
            let v1::PartitionDetail { id, leader, replicas } = self.partition(partition);
            sizes.push(partition_size(&replicas));
            health.leaders.extend((leader != 0).then_some(leader));
            let lagging = replicas.iter().filter(|replica| replica.lag_entries > 0);
            health.lags.extend(lagging.map(|replica| (replica.node, replica.lag_entries)));
            health.is_recall_low |= replicas.iter().any(|replica| replica.is_recall_low);
            health.is_fill_stuck |= replicas.iter().any(|replica| replica.is_fill_stuck);
            if replicas.iter().any(|replica| replica.state() == ReplicaState::Quarantined) {
                health.quarantined.push(id);
            }
        }
        health.size = total_size(sizes);
        health
    }
}

fn has_figures(replica: &ReplicaDetail) -> bool {
    matches!(replica.state(), ReplicaState::Active | ReplicaState::Idle)
}

fn partition_size(replicas: &[ReplicaDetail]) -> v1::CollectionSize {
    let serving = replicas.iter().filter(|replica| has_figures(replica));
    match serving.max_by_key(|replica| (replica.applied_index, replica.role() == ReplicaRole::Leader)) {
        Some(&ReplicaDetail { records, stored_bytes, disk_bytes, index_progress, .. }) => {
            v1::CollectionSize { records, stored_bytes, disk_bytes, index_progress, partitions_missing: 0 }
        }
        None => v1::CollectionSize { partitions_missing: 1, ..Default::default() },
    }
}

/// Adds up the closed partitions of all nodes. Those of a silent node are missing from the `expected` number.
fn closed_size(nodes: &[ClosedPartitions], expected: usize) -> v1::CollectionSize {
    v1::CollectionSize {
        records: nodes.iter().map(|node| node.records).sum(),
        stored_bytes: nodes.iter().map(|node| node.stored_bytes).sum(),
        disk_bytes: nodes.iter().map(|node| node.disk_bytes).sum(),
        index_progress: 1.0,
        partitions_missing: (expected as u64).saturating_sub(nodes.iter().map(|node| node.count).sum()),
    }
}

/// Adds up sizes. The index progress is weighted by the number of records.
pub(crate) fn total_size(parts: impl IntoIterator<Item = v1::CollectionSize>) -> v1::CollectionSize {
    let mut total = v1::CollectionSize::default();
    let mut unindexed = 0.0;
    for part in parts {
        total.records += part.records;
        total.stored_bytes += part.stored_bytes;
        total.disk_bytes += part.disk_bytes;
        total.partitions_missing += part.partitions_missing;
        unindexed += (1.0 - part.index_progress) * part.records as f64;
    }
    total.index_progress = 1.0 - unindexed / total.records.max(1) as f64;
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_term_leads_and_newest_replica_counts() {
        let reports = [(1, 40), (2, 50)].map(|(node, applied_index)| {
            let replica = ReplicaDetail {
                role: ReplicaRole::Leader.into(),
                state: ReplicaState::Active.into(),
                term: node,
                applied_index,
                records: applied_index,
                ..Default::default()
            };
            (NodeId(node), Ok(ReportResponse { replicas: [(7, replica)].into(), ..Default::default() }))
        });
        let partition = Partition::new(PartitionId(7), (1..=3).map(NodeId).collect());
        let v1::PartitionDetail { leader, replicas, .. } = NodeReports(reports.into()).partition(&partition);
        assert_eq!(leader, 2);
        assert_eq!((replicas[0].role(), replicas[0].lag_entries), (ReplicaRole::Follower, 10));
        assert_eq!((replicas[2].error.as_str(), replicas[2].lag_entries), (NO_ANSWER, 0));
        assert_eq!(partition_size(&replicas).records, 50);
        assert_eq!(partition_size(&replicas[2..]).partitions_missing, 1);
    }
}
