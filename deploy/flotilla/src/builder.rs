//! `flotilla builder`: builds vector indexes for nodes until it receives a signal.
//!
//! Standard output contains exactly one line: `flotilla builder ready on 127.0.0.1:15004`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::routing::get;
use clap::Args;
use flotilla_cli::target;
use flotilla_node::builders::BuilderService;
use flotilla_node::server::guarded;
use flotilla_port::{PortKind, Ports};
use flotilla_proto::access::Rights;
use flotilla_security::tls::CertificateRole;
use futures::FutureExt as _;

use crate::config::Config;
use crate::config::member::MemberRole;
use crate::config::reload::WatchedConfig;
use crate::lifecycle;
use crate::security::{MemberIdentity, Security};
use crate::server_args::ServerArgs;

/// How long running builds may continue at shutdown. The nodes repeat the others.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Arguments of `flotilla builder`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla builder                          on 127.0.0.1:15004; add this address to index.builders of the nodes
  flotilla builder --config node.yaml --bind 0.0.0.0     with the key and the certificate of a node

A builder stores no data, and can be stopped at any time. The nodes then build their indexes themselves.")]
pub struct BuilderArgs {
    /// YAML configuration file; a builder uses server.bind, memory.max_heap_mb, performance.threads, gpu.*,
    /// security.peer_tls, security.cluster_key_file and log.format
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Port for the nodes; 0 selects a free port
    #[arg(long, default_value_t = 15_004)]
    port: u16,
    /// Address to listen on [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<String>,
    /// Allow a non-loopback address without security.peer_tls: vectors cross the network without encryption
    #[arg(long)]
    insecure_bind: bool,
}

impl BuilderArgs {
    /// Serves until the process receives a signal.
    pub fn run(self) -> anyhow::Result<()> {
        let server = ServerArgs { bind: self.bind, insecure_bind: self.insecure_bind, ..Default::default() };
        let mut watched = WatchedConfig::load(self.config, server.flags(None, None))?;
        let config = server.prepare(&mut watched, MemberRole::Shard)?;
        target::run(config.performance.threads, serve(&config, self.port))
    }
}

async fn serve(config: &Config, port: u16) -> anyhow::Result<()> {
    let stop = lifecycle::stop_signal()?.shared();
    let identity = MemberIdentity { role: CertificateRole::Node, host: None };
    let security = Security::open(&config.security, Some(&identity))?;
    let address = SocketAddr::new(config.server.bind, port);
    let listener =
        flotilla_port::listen(address).map_err(|error| lifecycle::explain_bind_error(error, address))?;
    crate::memory_monitor::start(config)?;
    let threads = match config.performance.threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        threads => threads,
    };
    let device = crate::gpu::open(&config.gpu, config.memory_limit());
    device.log_selection();
    let service = BuilderService::new(threads, config.memory_limit(), device);
    let routes =
        guarded(service.into_routes(), Rights::PEER, security.trust.node_authenticator()).into_axum_router();
    let probes = axum::Router::new()
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(|| async { "ready\n" }));
    // Like a data port, it answers probes without a certificate. Calls need that of a node.
    let tls = security.member_tls.clone().map(|(data, _)| data);
    let port = Ports::new(config.port_limits())?.port(PortKind::ROUTERS).with_tls(tls);
    lifecycle::announce_ready(&format!("flotilla builder ready on {}", listener.local_addr()?))?;
    tokio::select! {
        () = port.listen(listener, routes.merge(probes), stop.clone()) => {}
        () = stop.then(|()| tokio::time::sleep(DRAIN_TIMEOUT)) => {}
    }
    Ok(())
}
