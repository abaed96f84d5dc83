//! The objects of a replica that closes.

use std::path::Path;

use flotilla_env::objects::{MemoryStore, ObjectId, ObjectStore};
use flotilla_model::ids::CollectionId;
use flotilla_tests::wait::eventually;

use super::*;
use crate::machine::Reply;
use crate::machine::command::{Command, Operation};
use crate::machine::stored_objects::ObjectStep;
use crate::objects::StoreOpener;
use crate::partition::Replica;

impl StoreOpener for Arc<MemoryStore> {
    fn open(&self, _: &str) -> Result<Arc<dyn ObjectStore>, String> {
        Ok(self.clone())
    }
}

/// Starts a single node that closes all idle replicas.
async fn start(folder: &Path, store: &Arc<MemoryStore>, url: Option<&str>) -> Node {
    let mut options = Options::new(folder.to_owned());
    options.raft.heartbeat_ms = 80;
    options.log.segment_bytes = 1 << 20;
    options.open_limits.replicas = 0;
    options.objects.url = url.map(str::to_owned);
    options.objects.opener = Some(Arc::new(store.clone()));
    options.objects.interval = Duration::from_millis(50);
    let node = Node::open(options).await.unwrap();
    node.wait_ready(TIMEOUT).await.unwrap();
    node
}

/// Opens the only replica. It cannot close while the result exists.
async fn open_replica(node: &Node) -> Arc<Replica> {
    let map = node.meta.read_map(TIMEOUT).await.unwrap();
    let collection = map.collections.first().unwrap();
    let replica = node.registry.replica(collection.partitions[0].id, collection.epoch, TIMEOUT).await;
    let replica = replica.unwrap().unwrap();
    replica.group().wait_ready(TIMEOUT).await.unwrap();
    replica
}

/// An erasure waits for the same condition.
async fn wait_for_sweep(replica: &Replica) {
    let is_swept = async || (!replica.worker.has_former_objects()).then_some(());
    eventually("no former object remains", TIMEOUT, is_swept).await.unwrap();
}

/// Creates a collection that announces an object, and releases it without an upload.
async fn abandon_upload(node: &Node) -> (Arc<Replica>, ObjectId) {
    let id = CollectionId::from_u128(1);
    let spec = CollectionSpec { name: "vms".into(), partitions: 1, ..Default::default() };
    let change = Change::Create { id, spec, alive: vec![node.id()], owner: None };
    node.meta.submit(change, TIMEOUT).await.unwrap();
    let replica = open_replica(node).await;
    let object = ObjectId { partition: replica.id().0, log_index: 0, random: 1 };
    let command = Command::new(id, None, Operation::Objects(ObjectStep::Announce(vec![object])));
    let reply = replica.group().propose(command.encode().unwrap()).await.unwrap();
    let Reply::Written { log_index, .. } = reply else { panic!("{reply:?}") };
    wait_for_sweep(&replica).await;
    (replica, ObjectId { log_index, ..object })
}

async fn wait_until_it_stays_closed(node: &Node, replica: Arc<Replica>) {
    let id = replica.id();
    drop(replica);
    let is_idle = async || node.registry.closed(id)?.note()?.due_ms.is_none().then_some(());
    eventually("the replica is closed without further work", TIMEOUT, is_idle).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_replica_deletes_a_late_upload() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::default();
    let node = start(folder.path(), &store, Some("memory")).await;
    let (replica, object) = abandon_upload(&node).await;
    store.put(&object.chunk_name(0), "late".into()).await.unwrap();
    wait_until_it_stays_closed(&node, replica).await;
    assert!(!store.objects.lock().contains_key(&object.chunk_name(0)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_waits_for_no_sweep_after_the_store_is_turned_off() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::default();
    let node = start(folder.path(), &store, Some("memory")).await;
    abandon_upload(&node).await;
    node.stop().await;
    drop(node);

    let node = start(folder.path(), &store, None).await;
    let is_empty = async || store.objects.lock().is_empty().then_some(());
    eventually("the store is empty", TIMEOUT, is_empty).await.unwrap();
    node.stop().await;
    drop(node);

    let node = start(folder.path(), &store, None).await;
    let replica = open_replica(&node).await;
    wait_for_sweep(&replica).await;
    wait_until_it_stays_closed(&node, replica).await;
    node.stop().await;
}
