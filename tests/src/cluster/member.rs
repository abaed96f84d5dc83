//! One member process of a cluster, across restarts.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_proto::peer;
use flotilla_proto::peer::peer_client::PeerClient;
use tonic::transport::Endpoint;

use super::network::Network;
use super::ports;
use crate::process::{InFlight, Service, Signal, command};
use crate::proxy::Proxy;

/// Timeout of status calls.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of attempts with new ports if another process takes a port first.
const PORT_ATTEMPTS: usize = 4;
/// The environment variable that sets `RUST_LOG` of all members.
const LOG_VARIABLE: &str = "FLOTILLA_TEST_LOG";

/// The role of a member process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// `flotilla node`.
    Node,
    /// `flotilla replica`.
    Replica,
    /// `flotilla router`.
    Router,
}

impl Role {
    fn subcommand(self) -> &'static str {
        match self {
            Role::Node => "node",
            Role::Replica => "replica",
            Role::Router => "router",
        }
    }
}

/// Settings that all processes of a cluster share.
pub(super) struct LaunchOptions {
    pub(super) binary: PathBuf,
    pub(super) config: PathBuf,
    pub(super) environment: Vec<(&'static str, String)>,
    pub(super) network: Option<Network>,
    pub(super) has_links: bool,
    pub has_ordinals: bool,
}

/// The proxies through which other members reach a node. They listen on a loopback address of this node, on
/// the ports of the node.
#[derive(Debug)]
pub struct Links {
    host: IpAddr,
    /// The proxy for routers.
    pub data: Proxy,
    /// The proxy for other nodes.
    pub peers: Proxy,
}

/// A member of a cluster. Its process may be running or stopped.
pub struct Member {
    role: Role,
    index: usize,
    data: PathBuf,
    /// Command line arguments with the addresses of other members.
    address_args: Vec<String>,
    /// Known after the first start.
    id: u64,
    host: IpAddr,
    port: u16,
    peer_port: u16,
    links: Option<Links>,
    service: Option<Service>,
    /// The log of earlier processes.
    past_log: String,
}

impl Member {
    pub(super) fn new(role: Role, index: usize, data: PathBuf, address_args: Vec<String>) -> Member {
        let host = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let past_log = String::new();
        let links = None;
        let service = None;
        Member {
            role,
            index,
            data,
            address_args,
            id: 0,
            host,
            port: 0,
            peer_port: 0,
            links,
            service,
            past_log,
        }
    }

    /// Returns whether the member is a node, a replica or a router.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the node id, which stays the same across restarts.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the name used in messages.
    pub fn name(&self) -> String {
        format!("{}-{}", self.role.subcommand(), self.index)
    }

    /// Returns the data folder.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns the address for data calls, probes and metrics.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.host, self.port)
    }

    /// Returns the address for calls of other nodes.
    pub fn peer_address(&self) -> SocketAddr {
        SocketAddr::new(self.host, self.peer_port)
    }

    /// Returns the addresses that the node advertises for its data port and its peer port.
    pub fn advertised(&self) -> (SocketAddr, SocketAddr) {
        let host = self.links.as_ref().map_or(self.host, |links| links.host);
        (SocketAddr::new(host, self.port), SocketAddr::new(host, self.peer_port))
    }

    /// Returns the proxies in front of the node, if the cluster uses them.
    pub fn links(&self) -> Option<&Links> {
        self.links.as_ref()
    }

    /// Returns the process id, if the process is running.
    pub fn process(&self) -> Option<u32> {
        self.service.as_ref().map(Service::id)
    }

    /// Returns the URL, as the option `--to` expects it.
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Returns whether the process is running.
    pub fn is_running(&self) -> bool {
        self.service.is_some()
    }

    /// Returns the log of the current and all earlier processes.
    pub fn log(&self) -> String {
        let current = self.service.as_ref().map(Service::log).unwrap_or_default();
        format!("{}{current}", self.past_log)
    }

    /// Starts the process without waiting. The first start chooses the ports, and later starts reuse them.
    pub(super) fn spawn(&mut self, launch: &mut LaunchOptions) -> anyhow::Result<()> {
        ensure!(self.service.is_none(), "{} is already running", self.name());
        if let (Some(network), true) = (&mut launch.network, self.role != Role::Router) {
            self.host = network.host(self.index)?;
        }
        if self.port == 0 {
            let host = launch.network.as_ref().map_or(self.host, Network::gateway);
            self.port = ports::free_port(&[host])?;
            self.peer_port = ports::free_port(&[host])?;
        }
        if launch.has_links && self.role != Role::Router && self.links.is_none() {
            self.links = Some(self.start_links()?);
        }
        self.service = Some(Service::spawn(self.command(launch)?)?);
        Ok(())
    }

    /// Starts proxies for the node's ports on a loopback address that no other node uses.
    fn start_links(&self) -> anyhow::Result<Links> {
        let host = IpAddr::V4(Ipv4Addr::new(
            127,
            77,
            0,
            u8::try_from(self.index + 1).context("a cluster with links has at most 255 nodes")?,
        ));
        let start = |port| {
            let listen = SocketAddr::new(host, port);
            let target = SocketAddr::new(self.host, port);
            Proxy::start(listen, target).with_context(|| format!("cannot start a proxy on {listen}"))
        };
        Ok(Links { host, data: start(self.port)?, peers: start(self.peer_port)? })
    }

    fn command(&self, launch: &LaunchOptions) -> anyhow::Result<Command> {
        let mut args = vec![self.role.subcommand().to_owned(), "--port".to_owned(), self.port.to_string()];
        if self.role != Role::Router {
            let data = self.data.to_str().context("the folder's name is not UTF-8")?;
            let config = launch.config.to_str().context("the file's name is not UTF-8")?;
            let peer_port = self.peer_port.to_string();
            let node_args = ["--peer-port", &peer_port, "--data", data, "--config", config];
            args.extend(node_args.map(str::to_owned));
            if launch.network.is_some() {
                args.extend(["--bind".to_owned(), self.host.to_string(), "--insecure-bind".to_owned()]);
            }
            if launch.has_ordinals && self.role == Role::Node {
                args.extend(["--shard-id".to_owned(), format!("flotilla-shard-{}", self.index)]);
            }
            if let Some(links) = &self.links {
                args.extend(["--advertise".to_owned(), links.host.to_string()]);
            }
        }
        args.extend(self.address_args.iter().cloned());
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let mut command = match &launch.network {
            Some(network) if self.role != Role::Router => {
                network.command(self.index, &launch.binary, &args)?
            }
            _ => command(&launch.binary, &args),
        };
        if let Some(filter) = std::env::var_os(LOG_VARIABLE) {
            command.env("RUST_LOG", filter);
        }
        command.envs(launch.environment.iter().map(|(name, value)| (name, value)));
        Ok(command)
    }

    /// Waits for the ready line. The first start retries with other ports if a port is in use.
    pub(super) async fn ready(&mut self, launch: &mut LaunchOptions) -> anyhow::Result<()> {
        for _ in 1..PORT_ATTEMPTS {
            match self.wait_for_ready_line().await {
                Err(error) if self.id == 0 && format!("{error:?}").contains("in use on") => {
                    self.port = 0;
                    self.peer_port = 0;
                    self.links = None;
                    self.spawn(launch)?;
                }
                other => return other,
            }
        }
        self.wait_for_ready_line().await
    }

    async fn wait_for_ready_line(&mut self) -> anyhow::Result<()> {
        let mut service = self.service.take().with_context(|| format!("{} is not running", self.name()))?;
        let result = tokio::task::spawn_blocking(move || (service.ready_line(), service)).await;
        let (line, service) = result.context("waiting for the ready line")?;
        let line = line.with_context(|| self.name())?;
        self.service = Some(service);
        self.parse_ready_line(&line).with_context(|| format!("{} printed {line:?}", self.name()))
    }

    /// Parses a line like `flotilla node 3 ready on http://127.0.0.1:15002, peers on 127.0.0.1:15003, data in
    /// DIR`.
    fn parse_ready_line(&mut self, line: &str) -> anyhow::Result<()> {
        let rest = line.strip_prefix("flotilla ").and_then(|rest| rest.strip_prefix(self.role.subcommand()));
        let (id, rest) =
            rest.and_then(|rest| rest.split_once("ready on http://")).context("no ready line")?;
        if self.role == Role::Router {
            let address: SocketAddr = rest.trim().parse().context("no address")?;
            ensure!(address.port() == self.port, "unexpected port, expected {}", self.port);
            return Ok(());
        }
        let id: u64 = id.trim().parse().context("no node id")?;
        let (address, rest) = rest.split_once(", peers on ").context("no peer address")?;
        let (peers, data) = rest.split_once(", data in ").context("no data folder")?;
        ensure!(self.id == 0 || self.id == id, "the node id was {} before", self.id);
        ensure!(address.parse() == Ok(self.address()), "unexpected address, expected {}", self.address());
        ensure!(
            peers.parse() == Ok(self.peer_address()),
            "unexpected peer address, expected {}",
            self.peer_address()
        );
        ensure!(Path::new(data) == self.data, "unexpected data folder, expected {}", self.data.display());
        self.id = id;
        Ok(())
    }

    pub(super) async fn start(&mut self, launch: &mut LaunchOptions) -> anyhow::Result<()> {
        self.spawn(launch)?;
        self.ready(launch).await
    }

    /// Deletes the data folder. The next start gets another node id.
    pub(super) fn delete_data(&mut self) -> anyhow::Result<()> {
        ensure!(self.service.is_none(), "{} is running", self.name());
        self.id = 0;
        std::fs::remove_dir_all(&self.data).with_context(|| format!("cannot delete {}", self.data.display()))
    }

    fn service(&self) -> anyhow::Result<&Service> {
        self.service.as_ref().with_context(|| format!("{} is not running", self.name()))
    }

    pub(super) fn kill9(&mut self) {
        if let Some(service) = self.service.take() {
            self.past_log += &service.kill9();
        }
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.service.as_mut().is_none_or(Service::has_exited)
    }

    pub(super) fn pause(&self) -> anyhow::Result<()> {
        self.service()?.signal(Signal::Stop)
    }

    pub(super) fn freeze(&self, calls: InFlight) -> anyhow::Result<()> {
        self.service()?.freeze(calls)
    }

    pub(super) fn resume(&self) -> anyhow::Result<()> {
        self.service()?.signal(Signal::Continue)
    }

    pub(super) async fn terminate(&mut self) -> anyhow::Result<()> {
        self.service()?.signal(Signal::Terminate)?;
        let Some(service) = self.service.take() else { bail!("{} is not running", self.name()) };
        let drained = tokio::task::spawn_blocking(move || service.wait_for_drain()).await;
        self.past_log += &drained.context("waiting for the drain")?.with_context(|| self.name())?;
        Ok(())
    }

    /// Returns the status of the node's replicas, or `None` if the node does not answer before the timeout.
    pub async fn status(&self) -> Option<peer::StatusResponse> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.peer_address())).ok()?;
        let channel =
            endpoint.timeout(STATUS_TIMEOUT).connect_timeout(STATUS_TIMEOUT).connect().await.ok()?;
        let mut stub = PeerClient::new(channel);
        Some(stub.status(peer::StatusRequest::default()).await.ok()?.into_inner())
    }
}
