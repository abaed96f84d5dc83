//! The programs on the simulated hosts: the product's own node and router, on simulated disks and
//! connections.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_node::meta::catalogue::Change;
use flotilla_node::server::{ClusterOptions, Node, Options};
use flotilla_port::{PortKind, PortLimits, Ports};
use flotilla_router::{Router, server};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::object_store::SimulatedStore;
use crate::plan::NodeSettings;
use crate::{conditions, net};

/// Ports of a node for routers and for other nodes. A router listens on the first one.
pub const DATA: u16 = 15_002;
pub const PEERS: u16 = 15_003;
/// Time that a node waits for a cluster to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The configuration of a member, used for each of its starts.
#[derive(Clone, Debug)]
pub struct Member {
    /// The host name.
    pub name: String,
    /// Members to join through. Empty for the node that bootstraps the cluster.
    pub seeds: Vec<String>,
    /// Whether the node runs without a cluster.
    pub is_alone: bool,
    /// Whether the node is learner-only.
    pub is_replica: bool,
    /// The ordinal among the shard nodes. Nodes with the highest ordinals leave first.
    pub ordinal: Option<u32>,
    /// Whether the readiness of the node is probed regularly.
    pub has_probe: bool,
    pub tuning: NodeSettings,
    /// The object store of the cluster, if the settings have one.
    pub store: SimulatedStore,
}

/// One process of a member, counted from 1.
#[derive(Debug)]
struct ProcessHandle {
    number: u64,
    node: Weak<Node>,
    /// The result of the last readiness probe; `None` until the node has joined and opened its replicas.
    probe: Option<bool>,
}

/// Connects the fault injector with the running nodes.
#[derive(Debug, Default)]
pub struct NodeRegistry {
    requests: Mutex<BTreeMap<String, Arc<NodeRequests>>>,
    ready: Mutex<BTreeMap<String, u64>>,
    exits: Mutex<Vec<(String, String)>>,
    nodes: Mutex<BTreeMap<Arc<str>, ProcessHandle>>,
}

#[derive(Debug, Default)]
struct NodeRequests {
    transfer: Notify,
    learners: Notify,
}

impl NodeRegistry {
    /// Requests that a node transfers its leaderships.
    pub fn transfer_leaderships(&self, name: &str) {
        if let Some(requests) = self.requests.lock().get(name) {
            requests.transfer.notify_one();
        }
    }

    /// Requests that a node gets learners of all partitions, or loses them, as if the reads had changed.
    pub fn toggle_learners(&self, name: &str) {
        if let Some(requests) = self.requests.lock().get(name) {
            requests.learners.notify_one();
        }
    }

    /// Returns the node ids of all nodes that are ready, by name.
    pub fn ready(&self) -> BTreeMap<String, u64> {
        self.ready.lock().clone()
    }

    fn register(&self, name: &str, node: &Arc<Node>) {
        let mut nodes = self.nodes.lock();
        let number = nodes.get(name).map_or(1, |process| process.number + 1);
        nodes.insert(name.into(), ProcessHandle { number, node: Arc::downgrade(node), probe: None });
    }

    fn record_probe(&self, name: &str, is_ready: bool) {
        if let Some(process) = self.nodes.lock().get_mut(name) {
            process.probe = Some(is_ready);
        }
    }

    fn probe(&self, name: &str) -> Option<bool> {
        self.nodes.lock().get(name).filter(|process| process.node.strong_count() > 0)?.probe
    }

    /// Whether a node runs, has joined and has opened its replicas. Requires [`Member::has_probe`].
    pub fn has_started(&self, name: &str) -> bool {
        self.probe(name).is_some()
    }

    /// Whether a node runs and has passed its last readiness probe. Requires [`Member::has_probe`].
    pub fn passes_probe(&self, name: &str) -> bool {
        self.probe(name) == Some(true)
    }

    /// Returns the running nodes: name, process number and node.
    pub fn running(&self) -> Vec<(Arc<str>, u64, Arc<Node>)> {
        let nodes = self.nodes.lock();
        let running = nodes
            .iter()
            .filter_map(|(name, process)| Some((name.clone(), process.number, process.node.upgrade()?)));
        running.collect()
    }

    /// Returns the nodes that exited by themselves since the last call, with the reason.
    pub fn take_exits(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.exits.lock())
    }
}

impl Member {
    /// Returns the data folder, which is the root of the disk.
    pub fn folder(&self) -> PathBuf {
        PathBuf::from(format!("/simulated/{}", self.name))
    }

    fn options(&self) -> Options {
        let mut options = Options::new(self.folder().join("data"));
        self.tuning.apply(&mut options);
        if let Some(is_encrypted) = self.tuning.objects {
            options.objects = self.store.options(&self.name, is_encrypted);
        }
        options.address = format!("{}:{DATA}", self.name);
        options.cluster = (!self.is_alone).then(|| ClusterOptions {
            peer_address: format!("{}:{PEERS}", self.name),
            seeds: self.seeds.iter().map(|name| format!("{name}:{PEERS}")).collect(),
            is_replica: self.is_replica,
            ordinal: self.ordinal,
            join_timeout: JOIN_TIMEOUT,
            ..Default::default()
        });
        options
    }

    /// Runs the process until it ends. It ends if the node cannot start.
    pub async fn run(self, registry: Arc<NodeRegistry>) -> turmoil::Result {
        let name = self.name.clone();
        conditions::enter(&name);
        let requests = Arc::<NodeRequests>::default();
        registry.requests.lock().insert(name.clone(), requests.clone());
        registry.ready.lock().remove(&name);
        if let Err(error) = self.serve(&registry, &requests).await {
            tracing::info!(name, %error, "the process exits");
            registry.exits.lock().push((name, error));
        }
        Ok(())
    }

    async fn serve(self, registry: &NodeRegistry, requests: &NodeRequests) -> Result<(), String> {
        let to_text = |error: &dyn std::fmt::Display| error.to_string();
        let node = Node::open(self.options()).await.map_err(|error| to_text(&error))?;
        let data = net::listen(DATA).await.map_err(|error| to_text(&error))?;
        let peers = net::listen(PEERS).await.map_err(|error| to_text(&error))?;
        let node = Arc::new(node);
        registry.register(&self.name, &node);
        let ports = Ports::new(PortLimits::default()).map_err(|error| to_text(&error))?;
        let peer_port = ports.port(PortKind::PEERS);
        let peer_server = node.guarded_peer_routes().into_axum_router();
        let peer_server =
            tokio::spawn(async move { peer_port.serve(peers, peer_server, std::future::pending()).await });
        let data_port = ports.port(PortKind::ROUTERS);
        let data_server = node.guarded_routes().into_axum_router();
        let data_server =
            tokio::spawn(async move { data_port.serve(data, data_server, std::future::pending()).await });
        let membership = async {
            if let Err(rejection) = node.wait_ready(JOIN_TIMEOUT).await {
                return rejection;
            }
            registry.ready.lock().insert(self.name.clone(), node.id().0);
            loop {
                tokio::select! {
                    rejection = node.wait_replaced() => return rejection,
                    () = tokio::time::sleep(PROBE_INTERVAL), if self.has_probe => {
                        registry.record_probe(&self.name, node.unready_reason().is_none());
                    }
                }
            }
        };
        let transfers = async {
            loop {
                requests.transfer.notified().await;
                node.transfer_leaderships(TRANSFER_TIMEOUT).await;
            }
        };
        tokio::select! {
            result = peer_server => Err(format!("the peer port ended: {result:?}")),
            result = data_server => Err(format!("the data port ended: {result:?}")),
            () = transfers => Ok(()),
            () = toggle_learners(&node, &requests.learners) => Ok(()),
            rejection = membership => {
                node.stop().await;
                Err(format!("{rejection}; the folder is reset: {:?}", node.reset_if_removed()))
            }
        }
    }
}

async fn toggle_learners(node: &Node, request: &Notify) {
    loop {
        request.notified().await;
        for collection in node.map().collections.iter() {
            let learners = collection.partitions.iter().map(|partition| {
                let mut learners = partition.learners.clone();
                learners.retain(|other| *other != node.id());
                learners.extend((learners == partition.learners).then_some(node.id()));
                learners
            });
            let change = Change::SetLearners(collection.id, collection.epoch, learners.collect());
            let result = node.submit(change, TRANSFER_TIMEOUT).await;
            tracing::info!(?result, "toggled the learners");
        }
    }
}

pub async fn run_router(nodes: Vec<String>) -> turmoil::Result {
    let nodes = nodes.into_iter().map(|name| format!("{name}:{DATA}")).collect();
    let options = flotilla_router::Options { nodes, ..Default::default() };
    let router = Router::start(options, None, prometheus::Registry::new())?;
    let incoming = net::listen(DATA).await?;
    server::serve(incoming, router, server::Options::default(), std::future::pending())
        .await
        .map_err(|error| error.to_string())?;
    Ok(())
}
