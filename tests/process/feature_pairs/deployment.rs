//! The processes under test: one server, or a cluster. Their address stays the same across kills.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use flotilla_tests::cluster::ports::free_port;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::server::Server;

/// Three nodes hold the replicas of a partition, and the fourth one is the target of moves.
pub const NODES: usize = 4;
/// With these settings, a round causes seals, merges and Raft snapshots.
const SETTINGS: &str = "\
storage: {seal_rows: 32}
log: {lanes: 1, segment_bytes: 262144}
raft: {heartbeat_ms: 100, entries_kept: 20}
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    Server,
    Cluster,
}

pub enum Deployment {
    Server { process: Option<Server>, folder: PathBuf, address: SocketAddr },
    Cluster(Box<Cluster>),
}

impl Deployment {
    /// `endpoints` is the setting `models.endpoints`.
    pub async fn start(topology: Topology, folder: &Path, endpoints: String) -> Deployment {
        if topology == Topology::Cluster {
            let environment = vec![("FLOTILLA_MODELS_ENDPOINTS", endpoints)];
            let options = ClusterOptions::with_members(NODES, 0, 1);
            let options = ClusterOptions { settings: SETTINGS, environment, ..options };
            return Deployment::Cluster(Box::new(Cluster::start(crate::binary(), options).await.unwrap()));
        }
        // The main port changes with each start. The further port has the same APIs.
        let port = free_port(&[Ipv4Addr::LOCALHOST.into()]).unwrap();
        let settings =
            format!("{SETTINGS}qdrant: {{rest_port: {port}}}\nmodels: {{endpoints: {endpoints}}}\n");
        std::fs::write(folder.join("flotilla.yaml"), settings).unwrap();
        let address = (Ipv4Addr::LOCALHOST, port).into();
        Deployment::Server { process: Some(start_server(folder)), folder: folder.to_owned(), address }
    }

    pub fn address(&self) -> SocketAddr {
        match self {
            Deployment::Server { address, .. } => *address,
            Deployment::Cluster(cluster) => cluster.router(0).address(),
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    pub fn cluster(&self) -> Option<&Cluster> {
        match self {
            Deployment::Server { .. } => None,
            Deployment::Cluster(cluster) => Some(cluster),
        }
    }

    /// Kills and restarts the process that clients call: the server, or the router.
    pub async fn crash_front(&mut self) {
        match self {
            Deployment::Server { process, folder, .. } => {
                let server = process.take().unwrap();
                assert!(!server.log().contains("panicked at"), "{}", server.log());
                server.kill9();
                *process = Some(start_server(folder));
            }
            Deployment::Cluster(cluster) => {
                cluster.kill9_router(0);
                cluster.restart_router(0).await.unwrap();
            }
        }
    }

    pub fn has_stopped_node(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.nodes().iter().any(|node| !node.is_running()))
    }

    pub async fn restart_nodes(&mut self) {
        if let Deployment::Cluster(cluster) = self {
            cluster.restart_all().await.unwrap();
        }
    }

    /// Returns the log of a single server. A cluster prints its logs itself.
    pub fn server_log(&self) -> String {
        match self {
            Deployment::Server { process: Some(server), .. } => server.log(),
            _ => String::new(),
        }
    }
}

fn start_server(folder: &Path) -> Server {
    let settings = folder.join("flotilla.yaml");
    Server::start(crate::binary(), &folder.join("data"), &["--config", settings.to_str().unwrap()]).unwrap()
}
