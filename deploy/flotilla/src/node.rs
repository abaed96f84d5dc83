//! `flotilla node` and `flotilla replica`: run one member of a cluster until it receives a signal.
//!
//! Standard output contains exactly one line, printed when the node is a member and its replicas are open:
//! `flotilla node 3 ready on http://127.0.0.1:15002, peers on 127.0.0.1:15003, data in DIR`.
//!
//! SIGINT or SIGTERM drains the node: health reports `NOT_SERVING`, other nodes take over its leaderships,
//! and running calls finish. The exit code is 0.

mod joining;
mod port;
mod scale_in;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use flotilla_cli::target;
use flotilla_node::server::{Bootstrap, ClusterOptions, Node, Options, belongs_to_cluster};
use flotilla_platform::process::reload_signal;
use flotilla_port::{PortKind, Ports};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::server_files::ROUTERS_FOLDER;
use flotilla_router::ServerFiles;
use flotilla_security::tls::CertificateRole;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;

use self::port::Readiness;
use self::scale_in::ScaleInPolicy;
use crate::config::member::{self, Member, MemberRole};
use crate::config::reload::WatchedConfig;
use crate::lifecycle::wait_for_stop;
use crate::private_router::PrivateRouter;
use crate::security::{self, MemberIdentity, Security};
use crate::server_args::ServerArgs;
use crate::telemetry::Telemetry;
use crate::{backup, embedded, lifecycle};

/// Timeout for joining the cluster and opening the replicas.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the transfer of leaderships at shutdown.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the placement map from a router, and the pause before the next attempt.
const ROUTER_TIMEOUT: Duration = Duration::from_secs(5);
const ROUTER_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a node that may create the cluster asks the router for members. A new cluster's router has none.
const ROUTER_BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `flotilla node` and `flotilla replica`.
#[derive(Args, Debug, Default)]
#[command(after_help = "Examples:
  flotilla node --data ./n1 --bootstrap                                      creates a cluster; a restart needs no --bootstrap
  flotilla node --data ./n2 --port 0 --peer-port 0 --seed 127.0.0.1:15003    joins it
  flotilla node --data ./n3 --seed db-0.db:15003 --seed db-1.db:15003 --zone eu-1a --advertise db-2.db
  flotilla node --data ./n1 --seed db-1.db:15003 --bootstrap                 joins the cluster of db-1, or creates one if
                                                                             db-1 belongs to none

A data folder of `flotilla up` can start a cluster. Stops on Ctrl-C or SIGTERM, after a transfer of its leaderships.")]
pub struct NodeArgs {
    /// Data folder; created if it does not exist
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// YAML configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Port of the data API [default: 15002]; 0 selects a free port
    #[arg(long)]
    port: Option<u16>,
    /// Port for other nodes [default: 15003]; 0 selects a free port
    #[arg(long)]
    peer_port: Option<u16>,
    /// Member through which the node joins, host:port of its peer port; can be repeated
    #[arg(long, value_name = "HOST:PORT")]
    seed: Vec<String>,
    /// Create a cluster if all seeds answer that they belong to none. Set it on one node only; without seeds,
    /// only for its first start
    #[arg(long)]
    bootstrap: bool,
    /// Host name or address under which other members reach this node [default: the address it listens on]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Zone of this node; the replicas of a partition are distributed over zones
    #[arg(long, default_value = "")]
    zone: String,
    /// Relative share of the replicas [default: 1]
    #[arg(long)]
    weight: Option<f64>,
    /// Shard id of this node, or the name of its pod (`db-shard-2`) [default: the environment variable
    /// SHARD_ID]
    #[arg(long, value_name = "NUMBER")]
    shard_id: Option<String>,
    /// Kubernetes ValidatingAdmissionPolicy that rejects the removal of shard nodes with data. The cluster
    /// writes the minimum number of shard nodes into it
    #[arg(long, value_name = "NAME")]
    scale_in_policy: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

impl NodeArgs {
    /// Returns the arguments for [`NodeArgs::run_with`] if the configuration of `flotilla up` describes a
    /// node.
    pub(crate) fn configured(server: ServerArgs) -> NodeArgs {
        NodeArgs { server, ..NodeArgs::default() }
    }

    /// Serves as a shard node, or as a read replica, until the process receives a signal.
    pub fn run(self, is_replica: bool) -> anyhow::Result<()> {
        let mut flags = self.server.flags(self.data.as_deref(), self.port);
        flags.extend(self.shard_id.clone().map(|id| ("cluster.shard_id", "--shard-id", id)));
        let watched = WatchedConfig::load(self.config.clone(), flags)?;
        self.run_with(watched, is_replica)
    }

    /// Like [`NodeArgs::run`], with a configuration that is already loaded.
    pub fn run_with(self, mut watched: WatchedConfig, is_replica: bool) -> anyhow::Result<()> {
        let config = self.server.prepare(&mut watched, MemberRole::Shard)?;
        let folder = config.data_dir()?;
        let mut member = self.member(&watched, is_replica)?;
        config.check_keys(member.kind)?;
        let has_cluster = belongs_to_cluster(&folder);
        let can_join = has_cluster || !member.seeds.is_empty() || member.router.is_some();
        ensure!(
            can_join || member.kind != MemberRole::Replica,
            "a replica needs a cluster member to join: set --seed HOST:PORT, or replication.master_address"
        );
        // An empty folder can be that of a member which has lost its data.
        ensure!(
            can_join || member.bootstrap != Bootstrap::Never,
            "{} belongs to no cluster: set --seed HOST:PORT to join one, or --bootstrap to create a new one",
            folder.display()
        );
        if has_cluster {
            // The data folder contains the addresses of its cluster.
            member.router = None;
        }
        let policy = self.scale_in_policy.map(ScaleInPolicy::in_cluster).transpose()?;
        target::run(config.performance.threads, serve(watched, folder, member, self.zone, policy))
    }

    /// Returns the configured role, with the flags applied.
    fn member(&self, watched: &WatchedConfig, is_replica: bool) -> anyhow::Result<Member> {
        let mut member = watched.member()?;
        if member.kind == MemberRole::Router {
            anyhow::bail!("cluster.mode is router: start it with flotilla router or flotilla up");
        }
        if is_replica {
            member.kind = MemberRole::Replica;
        }
        if let Some(port) = self.peer_port {
            member.peer_address.set_port(port);
        }
        if self.bootstrap {
            ensure!(!is_replica, "--bootstrap: a read replica cannot create a cluster");
            member.bootstrap = Bootstrap::AllSeedsNew;
        } else if is_replica || !self.seed.is_empty() {
            member.bootstrap = Bootstrap::Never;
        }
        member::check_addresses("--seed", &self.seed)?;
        member.seeds.splice(0..0, self.seed.iter().cloned());
        member.host = self.advertise.clone().or(member.host);
        member.weight = self.weight.unwrap_or(member.weight);
        let weight = member.weight;
        ensure!(weight.is_finite() && weight > 0.0, "--weight: must be above 0, got {weight}");
        Ok(member)
    }
}

/// Adds the members that the router returns to the seeds. A node that may create the cluster stops trying
/// after [`ROUTER_BOOTSTRAP_TIMEOUT`].
async fn add_seeds_from_router(member: &mut Member) -> anyhow::Result<()> {
    let Some(url) = member.router.clone() else { return Ok(()) };
    let may_bootstrap = member.bootstrap != Bootstrap::Never;
    let timeout = if may_bootstrap { ROUTER_BOOTSTRAP_TIMEOUT } else { READY_TIMEOUT };
    let deadline = tokio::time::Instant::now() + timeout;
    loop {
        let request = async {
            target::AccessArgs::default()
                .client(&url)
                .await?
                .describe_only(Vec::new())
                .await
                .context("the map")
        };
        let error = match tokio::time::timeout(ROUTER_TIMEOUT, request).await {
            Ok(Ok(map)) => {
                let addresses = map.nodes.iter().map(|node| node.peer_address.clone());
                member.seeds.extend(addresses.filter(|address| !address.is_empty()));
                if !member.seeds.is_empty() {
                    return Ok(());
                }
                // The first node has not registered yet. Without seeds, this node would create a second
                // cluster.
                "the placement map contains no cluster member".to_owned()
            }
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "timeout".to_owned(),
        };
        if tokio::time::Instant::now() >= deadline {
            if may_bootstrap || !member.seeds.is_empty() {
                return Ok(());
            }
            anyhow::bail!("cluster.router_address: {url} did not return a cluster member: {error}");
        }
        tracing::info!(
            url,
            error,
            "requesting cluster members from the router; the first node of a new cluster needs --bootstrap"
        );
        tokio::time::sleep(ROUTER_RETRY_PAUSE).await;
    }
}

/// Binds a port without listening. Until [`listen`], connections are refused at once. Otherwise callers would
/// wait for a response while a member opens its data.
fn bind_port(address: SocketAddr) -> anyhow::Result<TcpSocket> {
    flotilla_port::bind(address).map_err(|error| lifecycle::explain_bind_error(error, address))
}

fn listen(socket: TcpSocket, address: SocketAddr) -> anyhow::Result<TcpListener> {
    socket.listen(flotilla_port::BACKLOG).map_err(|error| lifecycle::explain_bind_error(error, address))
}

/// Stops a node that cannot serve as a member, and returns the error for the exit.
async fn stop_rejected(node: &Node, error: ApiError) -> anyhow::Error {
    node.stop().await;
    match node.reset_if_removed() {
        Ok(true) => {
            anyhow::anyhow!("the cluster has removed node {}; its next start joins as a new node", node.id())
        }
        Ok(false) => error.into(),
        Err(fault) => anyhow::Error::from(fault).context(error),
    }
}

async fn serve(
    watched: WatchedConfig,
    folder: PathBuf,
    mut member: Member,
    zone: String,
    policy: Option<ScaleInPolicy>,
) -> anyhow::Result<()> {
    let stop = lifecycle::stop_signal()?;
    let reloads = reload_signal()?;
    let config = watched.config();
    let is_replica = member.kind == MemberRole::Replica;
    let bind = config.server.bind;
    let host = member.host.clone().unwrap_or_else(|| bind.to_string());
    let identity = MemberIdentity { role: CertificateRole::Node, host: Some(host.clone()) };
    let security = Security::open(&config.security, Some(&identity))?;
    let name = if is_replica { "flotilla-replica" } else { "flotilla-node" };
    let telemetry = Telemetry::open(&config.telemetry, name)?;
    let models = crate::models::open(&config.models)?;
    let data = bind_port(SocketAddr::new(bind, config.server.port))?;
    let peers = bind_port(member.peer_address)?;
    let data_address = data.local_addr()?;
    let peer_address = peers.local_addr()?;
    let mut options = Options::new(folder.clone());
    embedded::configure(&mut options, &config)?;
    options.raft.entries_kept = config.raft.entries_kept;
    options.address = host_and_port(&host, data_address.port());
    tokio::pin!(stop);
    tokio::select! {
        result = add_seeds_from_router(&mut member) => result?,
        () = &mut stop => return Ok(()),
    }
    options.cluster = Some(ClusterOptions {
        peer_address: host_and_port(&host, peer_address.port()),
        seeds: member.seeds,
        zone,
        weight: member.weight,
        is_replica,
        ordinal: member.ordinal,
        join_timeout: READY_TIMEOUT,
        bootstrap: member.bootstrap,
        trust: security.trust.clone(),
    });
    let (data_tls, peer_tls) = security.member_tls.clone().unzip();
    let scheme = security::scheme(data_tls.as_ref());
    crate::memory_monitor::start(&config)?;
    let ports = Ports::new(config.port_limits())?;
    ports.budget().set_process_limit(config.memory_limit());
    let data_port = ports.port(PortKind::ROUTERS).with_tls(data_tls);
    let peer_port = ports.port(PortKind::PEERS).with_tls(peer_tls);
    let device = options.device.clone();
    let (node, peers) = tokio::select! {
        result = joining::open(options, &peer_port, peers, peer_address) => {
            result.map_err(|error| lifecycle::explain_start_error(error, data_address, &folder))?
        }
        () = &mut stop => return Ok(()),
    };
    device.log_selection();
    let node = Arc::new(node);
    let data = listen(data, data_address)?;
    let (closing, closed) = watch::channel(false);
    let routes = node.guarded_peer_routes().into_axum_router();
    let closed_signal = wait_for_stop(closed.clone());
    let peer_server = tokio::spawn(async move { peer_port.listen(peers, routes, closed_signal).await });
    let port = port::DataPort::new(&node, &ports, &security, &telemetry)?;
    models.register(port.page.registry())?;
    let routers_folder = Some(folder.join(ROUTERS_FOLDER));
    let server_files = ServerFiles { routers_folder, ..config.server_files.clone() };
    let router = flotilla_router::Options {
        trust: security.trust.clone(),
        server_files,
        models,
        hub: config.hub.settings(),
        memory_bytes: config.memory_limit(),
        fill_records_per_second: config.models.fill_records_per_second,
        ..Default::default()
    };
    let router = PrivateRouter { node: node.clone(), options: router };
    let fill = crate::fill::start(router.clone());
    let syncs = crate::syncs::start(router.clone(), &port.page)?;
    let backups = backup::schedule::start(config.backup.schedule(), router, &port.page)?;
    let config_watcher = tokio::spawn(
        watched.follow(reloads, security.reload_trigger(), move |config| ports.set(config.port_limits())),
    );
    let data_server = tokio::spawn(port.clone().serve(data_port, data, node.clone(), wait_for_stop(closed)));
    let policy_updater = policy.map(|policy| tokio::spawn(policy.follow(node.clone())));

    let is_ready = tokio::select! {
        ready = node.wait_ready(READY_TIMEOUT) => {
            if let Err(error) = ready {
                return Err(stop_rejected(&node, error).await);
            }
            true
        }
        () = &mut stop => false,
    };
    if is_ready {
        port.set_readiness(Readiness::Ready).await;
        let role = if is_replica { "replica" } else { "node" };
        let id = node.id();
        let path = folder.display();
        lifecycle::announce_ready(&format!(
            "flotilla {role} {id} ready on {scheme}://{data_address}, peers on {peer_address}, data in {path}"
        ))?;
        tokio::select! {
            () = &mut stop => {}
            replaced = node.wait_replaced() => return Err(stop_rejected(&node, replaced).await),
            error = lifecycle::wait_for_lost_folder(&folder) => {
                node.stop().await;
                return Err(error);
            }
        }
    }
    tracing::info!("draining");
    node.announce_stop();
    config_watcher.abort();
    fill.abort();
    syncs.abort();
    policy_updater.iter().chain(&backups).for_each(tokio::task::JoinHandle::abort);
    port.set_readiness(Readiness::Draining).await;
    node.transfer_leaderships(LEADERSHIP_TRANSFER_TIMEOUT).await;
    closing.send_replace(true);
    node.end_watches();
    data_server.await.context("the server of the data port failed")?;
    peer_server.await.context("the server of the peer port failed")?;
    node.stop().await;
    drop(security);
    telemetry.close().await;
    Ok(())
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn bound_port_refuses_until_listen() {
        let port = bind_port("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = port.local_addr().unwrap();
        assert_eq!(TcpStream::connect(address).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        let listener = listen(port, address).unwrap();
        TcpStream::connect(address).await.unwrap();
        listener.accept().await.unwrap();
        let error = bind_port(address).unwrap_err().to_string();
        assert!(error.contains(&format!("port {} is in use", address.port())), "{error}");
    }
}
