//! `flotilla router`: runs a router until it receives a signal.
//!
//! Standard output contains exactly one line, printed when a node has sent the placement map:
//! `flotilla router ready on http://127.0.0.1:15010`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use flotilla_cli::target;
use flotilla_platform::process::reload_signal;
use flotilla_router::{Router, server};
use flotilla_security::tls::CertificateRole;
use futures::future::try_join_all;
use prometheus::Registry;

use crate::config::member::{self, MemberRole};
use crate::config::reload::WatchedConfig;
use crate::embedded::{config_updater, listen_for_qdrant, router_options, server_options};
use crate::lifecycle::{self, wait_for_stop};
use crate::security::{self, MemberIdentity, Security};
use crate::server_args::ServerArgs;
use crate::telemetry::Telemetry;

/// Default port. Differs from that of a node, so that both can run on one machine.
const PORT: u16 = 15_010;
/// How long a router waits for a node before it fails.
const READY_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `flotilla router`.
#[derive(Args, Debug, Default)]
#[command(after_help = "Examples:
  flotilla router --node 127.0.0.1:15002                        on 127.0.0.1:15010
  flotilla router --node db-0.db:15002 --node db-1.db:15002     each of them returns the addresses of all nodes
  flotilla router --node db-0.db:15002 --config router.yaml     with limits, credentials and TLS: see `flotilla config show`

A router stores no data. Run several for availability; each can be stopped at any time.")]
pub struct RouterArgs {
    /// Node that provides the placement map, host:port of its data port; can be repeated [default:
    /// cluster.shards]
    #[arg(long, value_name = "HOST:PORT")]
    node: Vec<String>,
    /// YAML configuration file; a router uses server.*, qdrant.*, memory.max_heap_mb, performance.threads,
    /// security.*, hub.*, models.*, telemetry.*, log.format, log.slow_ms and cluster.shards
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Port of gRPC and HTTP [default: 15010]; 0 selects a free port
    #[arg(long)]
    port: Option<u16>,
    /// Zone of this router; reads that several replicas may answer prefer those in this zone
    #[arg(long, default_value = "", hide_default_value = true)]
    zone: String,
    /// At shutdown, report NOT_SERVING but accept calls for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    lame_duck: u64,
    #[command(flatten)]
    server: ServerArgs,
}

impl RouterArgs {
    /// Returns the arguments for [`RouterArgs::run_with`] if the configuration of `flotilla up` describes a
    /// router.
    pub(crate) fn configured(server: ServerArgs) -> RouterArgs {
        RouterArgs { server, ..RouterArgs::default() }
    }

    /// Serves until the process receives a signal.
    pub fn run(self) -> anyhow::Result<()> {
        let watched = WatchedConfig::load(self.config.clone(), self.server.flags(None, self.port))?;
        self.run_with(watched)
    }

    /// Like [`RouterArgs::run`], with a configuration that is already loaded.
    pub fn run_with(self, mut watched: WatchedConfig) -> anyhow::Result<()> {
        let config = self.server.prepare(&mut watched, MemberRole::Router)?;
        config.check_keys(MemberRole::Router)?;
        member::check_addresses("--node", &self.node)?;
        let mut nodes = self.node.clone();
        nodes.extend(watched.member()?.nodes);
        if nodes.is_empty() {
            anyhow::bail!("no shard node: set --node HOST:PORT, or cluster.shards in the --config file");
        }
        target::run(config.performance.threads, self.serve(watched, nodes))
    }

    async fn serve(self, watched: WatchedConfig, nodes: Vec<String>) -> anyhow::Result<()> {
        let stop = lifecycle::stop_signal()?;
        let reloads = reload_signal()?;
        let config = watched.config();
        let identity = MemberIdentity { role: CertificateRole::Router, host: None };
        let security = Security::open(&config.security, Some(&identity))?;
        let telemetry = Telemetry::open(&config.telemetry, "flotilla-router")?;
        let port = if watched.is_set("server.port") { config.server.port } else { PORT };
        let address = SocketAddr::new(config.server.bind, port);
        let listener =
            flotilla_port::listen(address).map_err(|error| lifecycle::explain_bind_error(error, address))?;
        let address = listener.local_addr()?;
        let qdrant_listeners = listen_for_qdrant(&config.qdrant_addresses())?;
        crate::memory_monitor::start(&config)?;
        let options = flotilla_router::Options {
            nodes,
            memory_bytes: config.memory_limit(),
            trust: security.trust.clone(),
            zone: self.zone,
            ..router_options(&config)?
        };
        let registry = Registry::new();
        options.models.register(&registry)?;
        tokio::spawn(options.models.clone().preload());
        security.register(&registry)?;
        telemetry.register(&registry)?;
        let router = Router::start(options, None, registry)?;
        security.accept_keys_of(&router);
        let lame_duck = Duration::from_secs(self.lame_duck);
        let mut server_options = server::Options { lame_duck, ..server_options(&config, None) };
        security.guard(&mut server_options);
        let scheme = security::scheme(security.public_tls.as_ref());
        tokio::pin!(stop);
        let (shutdown, stopping) = tokio::sync::watch::channel(false);
        let updater = config_updater(Arc::downgrade(&router));
        let config_watcher = tokio::spawn(watched.follow(reloads, security.reload_trigger(), updater));
        let file_sender = tokio::spawn(router.clone().share_server_files());
        let ports = std::iter::once(listener).chain(qdrant_listeners).map(|listener| {
            server::listen(listener, router.clone(), server_options.clone(), wait_for_stop(stopping.clone()))
        });
        let server_task = tokio::spawn(try_join_all(ports.collect::<Vec<_>>()));
        tokio::select! {
            ready = router.ready(READY_TIMEOUT) => {
                ready.map_err(|status| anyhow::anyhow!("{}", status.message()))?;
                tracing::info!("the console is at {}", crate::console::url(scheme, address));
                lifecycle::announce_ready(&format!("flotilla router ready on {scheme}://{address}"))?;
                stop.await;
            }
            () = &mut stop => {}
        }
        tracing::info!("draining");
        config_watcher.abort();
        file_sender.abort();
        drop(shutdown);
        let result = server_task.await?.map_err(|error| anyhow::anyhow!("{error}"));
        telemetry.close().await;
        result.map(drop).context("the server failed")
    }
}
