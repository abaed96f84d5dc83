//! Reads and moves on three nodes in one process, connected over TCP.

mod hibernation;
mod objects;

use std::time::Duration;

use flotilla_meta::catalogue::Change;
use flotilla_meta::catalogue::moves::{MoveKind, PlannedMove};
use flotilla_model::placement::PlacementMap;
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::CollectionSpec;
use flotilla_port::{PortKind, PortLimits, Ports};
use flotilla_proto::api_error::{RetryAction, retry_action};
use flotilla_proto::convert::{key_to_wire, record_to_wire, spec_to_wire};
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_proto::shard::shard_client::ShardClient;
use flotilla_proto::shard::shard_server::Shard as _;
use flotilla_proto::{shard, v1};
use prost::Message as _;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::*;
use crate::service::former_process::check_former_process;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A running node with its ports and a client.
struct TestNode {
    node: Arc<Node>,
    stop: watch::Sender<bool>,
    serving: Vec<task::JoinHandle<()>>,
    shard: ShardClient<Channel>,
    address: String,
    _folder: tempfile::TempDir,
}

impl TestNode {
    async fn start(seeds: Vec<String>) -> (TestNode, String) {
        let folder = tempfile::tempdir().unwrap();
        let data = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peers = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = data.local_addr().unwrap().to_string();
        let peer_address = peers.local_addr().unwrap().to_string();
        let mut options = Options::new(folder.path().to_owned());
        options.address = address.clone();
        options.raft.entries_kept = 1_000;
        options.raft.hibernate_after_ms = 500;
        options.log.segment_bytes = 1 << 20;
        let join_timeout = TIMEOUT;
        let peer_address_given = peer_address.clone();
        options.cluster = Some(ClusterOptions {
            peer_address: peer_address_given,
            seeds,
            join_timeout,
            ..Default::default()
        });
        let node = Arc::new(Node::open(options).await.unwrap());
        let (stop, stopped) = watch::channel(false);
        let wait_for_stop = |mut stopped: watch::Receiver<bool>| async move {
            let _ = stopped.wait_for(|stopped| *stopped).await;
        };
        let peer_routes = node.guarded_peer_routes();
        let routes = node.guarded_routes();
        let ports = Ports::new(PortLimits::default()).unwrap();
        let peer_port = ports.port(PortKind::PEERS);
        let router_port = ports.port(PortKind::ROUTERS);
        let one = wait_for_stop(stopped.clone());
        let other = wait_for_stop(stopped);
        let serving = vec![
            task::spawn(async move { peer_port.listen(peers, peer_routes.into_axum_router(), one).await }),
            task::spawn(async move { router_port.listen(data, routes.into_axum_router(), other).await }),
        ];
        node.wait_ready(TIMEOUT).await.unwrap();
        let shard = ShardClient::connect(format!("http://{address}")).await.unwrap();
        (TestNode { node, stop, serving, shard, address, _folder: folder }, peer_address)
    }

    async fn end(&self) {
        self.stop.send_replace(true);
        self.serving.iter().for_each(task::JoinHandle::abort);
        self.node.stop().await;
    }

    async fn count(&self, target: shard::Target, timeout: Duration) -> Result<shard::CountResponse, Status> {
        let mut request = Request::new(shard::CountRequest { target: Some(target), ..Default::default() });
        request.set_timeout(timeout);
        Ok(self.shard.clone().count(request).await?.into_inner())
    }
}

/// Calls the members in turn until the leader of the meta group makes the change.
async fn change_on_leader(
    members: &[TestNode],
    change: impl AsyncFn(MetaClient<Channel>) -> Result<(), Status>,
) {
    let attempts = async {
        loop {
            for member in members {
                let meta = MetaClient::connect(format!("http://{}", member.address)).await.unwrap();
                match change(meta).await {
                    Ok(()) => return,
                    Err(status) => {
                        assert!(matches!(retry_action(&status), RetryAction::TryNode(_)), "{status:?}")
                    }
                }
            }
            clock::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.expect("the meta group has a leader");
}

/// Three nodes, and a collection of one partition with a replica on each.
struct TestCluster {
    members: Vec<TestNode>,
    target: shard::Target,
}

impl TestCluster {
    async fn new() -> TestCluster {
        let (first, seed) = TestNode::start(Vec::new()).await;
        let (second, _) = TestNode::start(vec![seed.clone()]).await;
        let (third, _) = TestNode::start(vec![seed]).await;
        let members = vec![first, second, third];
        let spec =
            CollectionSpec { name: "vms".into(), partitions: 1, replication_factor: 3, ..Default::default() };
        let request = shard::CreateRequest { spec: Some(spec_to_wire(&spec)), ..Default::default() };
        change_on_leader(&members, async |mut meta| meta.create(request.clone()).await.map(drop)).await;
        let mut maps = members[0].node.meta.watch();
        let has_one = |map: &Arc<PlacementMap>| map.collections.len() == 1;
        let map = maps.wait_for(has_one).await.unwrap().clone();
        let collection = map.collections.first().unwrap();
        let target = shard::Target {
            past: None,
            collection_id: collection.id.to_string(),
            partition: collection.partitions[0].id.0,
            epoch: collection.epoch.0,
            fresh: None,
        };
        for member in &members {
            member.node.registry.wait_for_epoch(collection.epoch, TIMEOUT).await.unwrap();
        }
        TestCluster { members, target }
    }

    fn target_with(&self, consistency: v1::Consistency, max_lag_ms: u64, at_least: u64) -> shard::Target {
        let fresh = shard::Freshness {
            consistency: consistency.into(),
            max_lag_ms,
            at_least,
            allows_follower: false,
        };
        shard::Target { fresh: Some(fresh), ..self.target.clone() }
    }

    /// Returns the leader of the partition, once it can serve reads, and its followers.
    async fn roles(&self, indexes: &[usize]) -> (usize, Vec<usize>) {
        let find_leader = async {
            loop {
                for index in indexes {
                    let serving = self.members[*index].node.registry.serving();
                    // A new leader accepts writes once a quorum has answered it.
                    for replica in serving.iter().filter(|replica| replica.group().is_leader()) {
                        if replica.group().read_index().await.is_ok() {
                            return *index;
                        }
                    }
                }
                clock::sleep(Duration::from_millis(10)).await;
            }
        };
        let leader = tokio::time::timeout(TIMEOUT, find_leader).await.expect("the partition has a leader");
        (leader, indexes.iter().copied().filter(|index| *index != leader).collect())
    }

    async fn write(&self, leader: usize, key: u64) -> u64 {
        let records = vec![record_to_wire(Record::new(Key::Number(key))).encode_to_vec().into()];
        let command =
            Some(shard::write_request::Command::Upsert(shard::Records { records, ..Default::default() }));
        let target = Some(self.target.clone());
        let request = shard::WriteRequest { target, command, ..Default::default() };
        let response = self.members[leader].shard.clone().write(request).await.unwrap();
        response.into_inner().log_index
    }

    async fn end(self) {
        for member in &self.members {
            member.end().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_honor_the_requested_consistency() {
    use v1::Consistency::{Any, Bounded, Linearizable};
    let cluster = TestCluster::new().await;
    let (leader, followers) = cluster.roles(&[0, 1, 2]).await;
    let mut token = 0;
    for key in 0..20 {
        token = cluster.write(leader, key).await;
        // Each follower returns the write that was just acknowledged.
        let follower = &cluster.members[followers[key as usize % 2]];
        let response = follower.count(cluster.target_with(Any, 0, token), TIMEOUT).await.unwrap();
        assert_eq!(response.count, key + 1);
        assert!(response.log_index >= token);
    }
    for follower in &followers {
        let follower = &cluster.members[*follower];
        let response = follower.count(cluster.target_with(Bounded, 5_000, token), TIMEOUT).await.unwrap();
        assert_eq!(response.count, 20, "the token waits for the last write");
        let status = follower.count(cluster.target_with(Linearizable, 0, 0), TIMEOUT).await.unwrap_err();
        let leader_id = cluster.members[leader].node.id().0;
        assert_eq!(retry_action(&status), RetryAction::TryNode(Some(leader_id)), "{status:?}");
        // The node answers after 95 % of the timeout. The rest must be enough on a busy machine.
        let timeout = Duration::from_secs(4);
        let status = follower.count(cluster.target_with(Any, 0, token + 1_000), timeout).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        let (lag, entries) = follower.node.registry.serving()[0].lag_stats();
        assert!(lag.is_some() && entries == 0, "{lag:?}, {entries} entries");
    }
    for consistency in [Linearizable, Bounded, Any] {
        let response =
            cluster.members[leader].count(cluster.target_with(consistency, 0, 0), TIMEOUT).await.unwrap();
        assert_eq!(response.count, 20);
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnected_replica_rejects_bounded_reads() {
    use v1::Consistency::{Any, Bounded};
    let cluster = TestCluster::new().await;
    let (leader, followers) = cluster.roles(&[0, 1, 2]).await;
    let token = cluster.write(leader, 1).await;
    let isolated = &cluster.members[followers[0]];
    assert_eq!(isolated.count(cluster.target_with(Bounded, 60_000, token), TIMEOUT).await.unwrap().count, 1);
    cluster.members[leader].end().await;
    cluster.members[followers[1]].end().await;
    let rejection = async {
        loop {
            match isolated.count(cluster.target_with(Bounded, 200, 0), Duration::from_secs(8)).await {
                Err(status) => return status,
                Ok(_) => clock::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let status = tokio::time::timeout(TIMEOUT, rejection).await.expect("the replica becomes too old");
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    assert!(status.message().contains("the read allows at most 200 ms"), "{}", status.message());
    assert_eq!(isolated.count(cluster.target_with(Bounded, 600_000, 0), TIMEOUT).await.unwrap().count, 1);
    assert_eq!(isolated.count(cluster.target_with(Any, 0, 0), TIMEOUT).await.unwrap().count, 1);
    isolated.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_running_node_stops_without_successors() {
    let cluster = TestCluster::new().await;
    let (leader, followers) = cluster.roles(&[0, 1, 2]).await;
    for follower in &followers {
        cluster.members[*follower].end().await;
    }
    let last = &cluster.members[leader].node;
    let replicas = last.registry.serving();
    let meta = last.meta.group();
    let has_successor = || {
        let mut ids = followers.iter().map(|follower| cluster.members[*follower].node.id());
        ids.any(|id| meta.is_responsive(id) || replicas[0].group().is_responsive(id))
    };
    let silence = async {
        while has_successor() {
            clock::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, silence).await.expect("the stopped nodes do not respond");
    let started = clock::now();
    last.transfer_leaderships(TIMEOUT).await;
    assert!(started.elapsed() < TIMEOUT / 2, "{:?}", started.elapsed());
    cluster.members[leader].end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_policy_updates_are_counted() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open(Options::new(folder.path().to_owned())).await.unwrap();
    node.record_policy_failure();
    let families = prometheus::core::Collector::collect(&node.metrics());
    let family = families.iter().find(|family| family.name() == "flotilla_scale_in_policy_failures_total");
    assert_eq!(family.unwrap().get_metric()[0].get_counter().get_value(), 1.0);
    node.stop().await;
}

/// After an aborted move, the map assigns the replica to other nodes while it is still a voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_is_deleted_only_after_its_group_removed_it() {
    let cluster = TestCluster::new().await;
    let (leader, followers) = cluster.roles(&[0, 1, 2]).await;
    let token = cluster.write(leader, 1).await;
    let member = &cluster.members[followers[0]];
    let registry = &member.node.registry;
    let node_id = member.node.id();
    let mut map = (*member.node.meta.map()).clone();
    map.collections.first_mut().unwrap().partitions[0].replicas.retain(|node| *node != node_id);
    registry.reconcile(&map, true).await;
    assert!(!registry.remove_departed(&map).await, "it is still a voter");
    let target = cluster.target_with(v1::Consistency::Any, 0, token);
    assert_eq!(member.count(target, TIMEOUT).await.unwrap().count, 1);

    let collection = map.collections.first().unwrap().id;
    let partition = map.collections.first().unwrap().partitions[0].id;
    let kind = MoveKind::Replica { partition, add: None, remove: Some(node_id) };
    let removal = PlannedMove { collection, kind, bytes: 0, reason: String::new() };
    let queued = async {
        loop {
            for meta in cluster.members.iter().map(|member| &member.node.meta) {
                // The cluster would add the replica again to a node that is not draining.
                let epoch = meta.map().epoch;
                let drain = Change::Drain { node: node_id, epoch, moves: vec![removal.clone()] };
                if meta.group().is_leader() && meta.change(drain).await.is_ok() {
                    return;
                }
            }
            clock::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, queued).await.expect("the meta group has a leader");
    let folder = registry.folder_of(partition);
    let deleted = async {
        while folder.exists() {
            clock::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, deleted).await.expect("the group removes the replica");
    assert!(registry.serving().is_empty());
    cluster.end().await;
}

/// The map can contain the address of this node for another one, for example after the loss of a data folder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_replica_refers_to_the_others() {
    let cluster = TestCluster::new().await;
    let seed = cluster.members[0].node.map().nodes[0].peer_address.clone();
    let (other, _) = TestNode::start(vec![seed]).await;
    for consistency in [v1::Consistency::Linearizable, v1::Consistency::Any] {
        let status = other.count(cluster.target_with(consistency, 0, 0), TIMEOUT).await.unwrap_err();
        assert_eq!(retry_action(&status), RetryAction::TryNode(None), "{status:?}");
    }
    other.end().await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_with_newer_epoch_waits_for_the_map() {
    let cluster = TestCluster::new().await;
    let (leader, _) = cluster.roles(&[0, 1, 2]).await;
    let token = cluster.write(leader, 1).await;
    let member = &cluster.members[leader];
    // The third voter of the meta group is the last automatic change of the map.
    let is_settled = |map: &Arc<PlacementMap>| map.meta.len() == 3;
    let settled_epoch = member.node.meta.watch().wait_for(is_settled).await.unwrap().epoch;
    // Any replica may answer, as the leader may have changed.
    let target = cluster.target_with(v1::Consistency::Any, 0, token);
    let newer_target = shard::Target { epoch: settled_epoch.0 + 1, ..target.clone() };
    let timeout = Duration::from_millis(200);
    let status = member.count(newer_target.clone(), timeout).await.unwrap_err();
    assert!(
        matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled),
        "{status:?}"
    );

    let counting = member.count(newer_target.clone(), TIMEOUT);
    let fields = [("cpu".to_owned(), v1::FieldType::Integer.into())].into();
    let update = v1::UpdateCollectionRequest { name: "vms".into(), add_fields: fields, ..Default::default() };
    let updating =
        change_on_leader(&cluster.members, async |mut meta| meta.update(update.clone()).await.map(drop));
    let (response, ()) = tokio::join!(counting, updating);
    assert_eq!(response.unwrap().count, 1, "the node receives the new map while the call waits");
    let status = member.count(target, TIMEOUT).await.unwrap_err();
    assert!(matches!(retry_action(&status), RetryAction::RefreshPlacement(Some(_))), "{status:?}");
    let missing = shard::GetRequest {
        target: Some(newer_target),
        keys: vec![key_to_wire(&Key::Number(7))],
        ..Default::default()
    };
    assert!(member.shard.clone().get(missing).await.unwrap().into_inner().records.is_empty());
    cluster.end().await;
}

/// Otherwise the other partitions could answer the same request with the older placement, and records could
/// be missing or appear twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_newer_placement_rejects_the_call() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open(Options::new(folder.path().to_owned())).await.unwrap();
    let spec =
        CollectionSpec { name: "vms".into(), partitions: 1, replication_factor: 1, ..Default::default() };
    let mut placement = node.meta.create(spec, None).await.unwrap();
    let partition = placement.partitions[0].id;
    let target = shard::Target {
        past: None,
        collection_id: placement.id.to_string(),
        partition: partition.0,
        epoch: placement.epoch.0,
        fresh: None,
    };
    let count = || Request::new(shard::CountRequest { target: Some(target.clone()), ..Default::default() });
    assert_eq!(node.shard().count(count()).await.unwrap().into_inner().count, 0);
    let replica = node.registry.replica(partition, placement.epoch, TIMEOUT).await.unwrap().unwrap();
    placement.epoch.0 += 1;
    replica.apply_placement(&placement);
    let status = node.shard().count(count()).await.unwrap_err();
    assert!(matches!(retry_action(&status), RetryAction::RefreshPlacement(_)), "{status:?}");
    drop(replica);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_finds_its_cluster_behind_an_address_of_another_one() {
    let (own, own_address) = TestNode::start(Vec::new()).await;
    let (other, other_address) = TestNode::start(Vec::new()).await;
    let membership = Membership { cluster: own.node.peers.cluster(), id: own.node.id() };
    let member = own.node.map().node(own.node.id()).unwrap().clone();
    let call = async |addresses: &[String]| {
        let trust = ClusterTrust::default();
        let joined = join::call_members(addresses, &member, Some(membership), 0, &trust).await;
        joined.map(|joined| joined.membership)
    };
    let others = [other_address];
    assert_eq!(call(&[&others[..], &[own_address]].concat()).await.unwrap(), membership);
    let error = format!("{:?}", call(&others).await.unwrap_err());
    assert!(error.starts_with("Rejected") && error.contains("belongs to cluster"), "{error}");
    own.end().await;
    other.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_process_of_a_member_is_rejected() {
    let (first, seed) = TestNode::start(Vec::new()).await;
    let (second, _) = TestNode::start(vec![seed.clone()]).await;
    let id = second.node.id();
    let boot = second.node.registry.quotas().boot();
    let member = second.node.map().node(id).unwrap().clone();
    let mut moved = member.clone();
    moved.peer_address = "127.0.0.1:1".to_owned();
    let membership = Membership { cluster: first.node.peers.cluster(), id };
    let other_boot = boot.wrapping_add(1);
    let joined =
        join::call_members(&[seed], &moved, Some(membership), other_boot, &ClusterTrust::default()).await;
    let error = format!("{:?}", joined.map(|joined| joined.membership).unwrap_err());
    assert!(error.starts_with("Removed") && error.contains("another process runs as node 2 at"), "{error}");
    assert_ne!(first.node.map().node(id).unwrap().peer_address, moved.peer_address);
    let check = async |boot| check_former_process(&first.node.map(), &first.node.peers, &moved, boot).await;
    check(boot).await.expect("a process can have two addresses");
    // A process that was paused during the check stops once it receives the map.
    first.node.meta.submit(Change::AddNode(moved.clone()), TIMEOUT).await.unwrap();
    // Otherwise the leader may send the map only to the new address.
    first.node.peers.use_announced_address(&first.node.map(), &member);
    let replaced = tokio::time::timeout(TIMEOUT, second.node.wait_replaced()).await.unwrap().to_string();
    assert!(replaced.contains("another process runs as node 2 at 127.0.0.1:1"), "{replaced}");
    second.end().await;
    check(other_boot).await.expect("the former process has ended");
    first.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_id_of_a_running_node_is_rejected() {
    let (first, seed) = TestNode::start(Vec::new()).await;
    let mut member = first.node.map().node(first.node.id()).unwrap().clone();
    member.ordinal = Some(4);
    first.node.meta.submit(Change::AddNode(member.clone()), TIMEOUT).await.unwrap();
    let new = flotilla_model::placement::Node { id: NodeId(0), uuid: uuid::Uuid::from_u128(9), ..member };
    let joined = join::call_members(&[seed], &new, None, 0, &ClusterTrust::default()).await;
    let error = format!("{:?}", joined.map(|joined| joined.membership).unwrap_err());
    assert!(error.starts_with("Rejected"), "{error}");
    assert!(
        error.contains("node 1 has the shard id 4 and is running: start this node with another"),
        "{error}"
    );
    first.end().await;
}
