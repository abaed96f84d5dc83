//! The embedded database: a node and a router in one process. The router calls the node's services directly.
//! Apart from the network it runs the same code as a cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_client::{Client, Error, ErrorKind};
use flotilla_node::partition::query_cache;
use flotilla_node::server::{CollectionDefaults, Node};
use flotilla_node::storage::vector_cache;
use flotilla_proto::access::Authenticator;
use flotilla_qdrant::QdrantApi;
use flotilla_router::{Router, server as front};
use flotilla_trace::MetricsPage;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::backup;
use crate::config::{Config, ShardingStrategy};
use crate::lifecycle::wait_for_stop;
use crate::private_router::PrivateRouter;
use crate::security::Security;
use crate::snapshots::SnapshotFolder;
use crate::telemetry::Telemetry;

/// Settings of an embedded database.
pub struct Options {
    /// Settings of the node: folder, log, storage.
    pub node: flotilla_node::server::Options,
    /// Address for other processes; `None` serves only this process.
    pub listen: Option<SocketAddr>,
    /// Further addresses with the same APIs, for clients of Qdrant.
    pub qdrant_listen: Vec<SocketAddr>,
    /// Whether local models are loaded at the start, instead of at their first use.
    pub preloads_models: bool,
    /// Settings of the router.
    pub router: flotilla_router::Options,
    /// Settings of the server port.
    pub server: front::Options,
    /// Authentication and TLS of the port; `None` requires no credentials and does not encrypt.
    pub security: Option<Security>,
    /// Trace export; `None` leaves tracing to the program that uses the library.
    pub telemetry: Option<Telemetry>,
    /// Automatic backups; `None` disables them.
    pub backup: Option<flotilla_backup::Schedule>,
}

impl Options {
    /// Creates default settings for a folder that only this process uses.
    pub fn new(data_dir: PathBuf) -> Options {
        let snapshots = snapshot_folder(&Config::default(), Some(&data_dir)).map(|folder| folder as _);
        Options {
            node: flotilla_node::server::Options::new(data_dir),
            listen: None,
            qdrant_listen: Vec::new(),
            preloads_models: true,
            router: flotilla_router::Options { snapshots, ..Default::default() },
            server: front::Options::default(),
            security: None,
            telemetry: None,
            backup: None,
        }
    }

    /// Creates the settings from the configuration. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// If a file with keys or certificates is damaged, or the address of the trace collector is invalid.
    pub fn from_config(config: &Config, data_dir: &Path) -> anyhow::Result<Options> {
        let mut options = Options::new(data_dir.to_owned());
        options.listen = Some(SocketAddr::new(config.server.bind, config.server.port));
        options.qdrant_listen = config.qdrant_addresses();
        options.server = server_options(config, Some(data_dir));
        configure(&mut options.node, config)?;
        options.router = router_options(config)?;
        options.router.snapshots = snapshot_folder(config, Some(data_dir)).map(|folder| folder as _);
        options.backup = config.backup.schedule();
        options.security = Some(Security::open(&config.security, None)?);
        options.telemetry = Some(Telemetry::open(&config.telemetry, "flotilla")?);
        Ok(options)
    }
}

/// Copies the configuration into the settings of a node, and opens its GPU.
///
/// # Errors
/// If a file with keys or certificates of the object store is missing or invalid.
pub fn configure(node: &mut flotilla_node::server::Options, config: &Config) -> anyhow::Result<()> {
    node.objects = crate::object_store::options(config)?;
    if config.performance.threads > 0 {
        node.threads = config.performance.threads;
        node.store.index_threads = config.performance.threads;
    }
    node.device = crate::gpu::open(&config.gpu, config.memory_limit());
    node.builders = config.builder_addresses();
    node.log.sync = config.storage.sync;
    node.log.lanes = config.log.lanes;
    node.log.segment_bytes = config.log.segment_bytes;
    node.store.seal_rows = to_usize(config.storage.seal_rows);
    node.store.stage_rows = node.store.seal_rows.saturating_mul(16);
    node.store.seal_bytes = to_usize(config.storage.seal_bytes);
    node.store.compression = config.storage.compression();
    node.store.backlog_max = to_usize(config.index.backlog_max);
    node.store.graph_vectors_max = config.index.graph_vectors_max;
    node.raft.heartbeat_ms = config.raft.heartbeat_ms;
    node.lag.sync_interval_ms = config.replication.sync_interval_ms;
    node.lag.max_lag_ms = config.replication.max_lag_ms;
    node.divergence.every = Duration::from_secs(config.replication.compare_seconds);
    node.worker.verify_every = Duration::from_secs(config.storage.verify_seconds);
    node.worker.reclaim_after = Duration::from_secs(config.storage.reclaim_seconds);
    node.recall_interval = Duration::from_secs(config.index.recall_seconds);
    node.defaults = CollectionDefaults {
        partitions: config.cluster.partitions,
        replication_factor: config.cluster.sharding.replication_factor,
        is_range: config.cluster.sharding.strategy == ShardingStrategy::Range,
        index: config.index_kind(),
        quantization: config.quantization(),
        target_recall: (config.index.target_recall as f32).try_into().ok(),
    };
    node.open_limits.replicas = config.memory.open_replicas;
    node.resources.memory_bytes = config.memory.max_heap_mb << 20;
    node.resources.reserve_bytes = config.storage.reserve_bytes;
    node.query_cache = query_cache::Options {
        is_enabled: config.cache.enabled,
        bytes_max: config.cache.query_cache.size_mb.min(config.memory.cache_size_mb) << 20,
        ttl: Duration::from_secs(config.cache.query_cache.ttl_seconds),
    };
    // Both caches together stay within the common limit; the query cache has priority.
    let rest = config.memory.cache_size_mb.saturating_sub(config.cache.query_cache.size_mb);
    node.vector_cache = vector_cache::Options {
        bytes_max: if config.cache.enabled { config.cache.vector_cache.size_mb.min(rest) << 20 } else { 0 },
        eviction: config.cache.vector_cache.eviction.into(),
    };
    node.is_mmap_enabled = config.memory.mmap_enabled;
    node.tenant_classes = config.hub.node_classes();
    node.growth.grow_bytes = config.cluster.grow_bytes;
    node.growth.advise_bytes = config.cluster.advise_bytes;
    node.autoscale = config.autoscale.options();
    node.healing.heal_after = Duration::from_secs(config.cluster.heal_after_seconds);
    node.healing.balance_after = node.healing.balance_after.filter(|_| config.cluster.auto_balance);
    Ok(())
}

/// Returns the settings for the ports of a router, without their security. Only a single server has a
/// `data_dir`.
pub(crate) fn server_options(config: &Config, data_dir: Option<&Path>) -> front::Options {
    let snapshots = snapshot_folder(config, data_dir).map(|folder| folder as _);
    let body_bytes_max = to_usize(config.qdrant.body_bytes_max);
    front::Options {
        http_api: Some(Arc::new(QdrantApi::new(flotilla_qdrant::Options { body_bytes_max, snapshots }))),
        cors_origins: config.port_limits().browsers.origins,
        add_console: Some(crate::console::add_routes),
        feature_routes: Some(crate::feature_routes::routes),
        ..front::Options::default()
    }
}

fn snapshot_folder(config: &Config, data_dir: Option<&Path>) -> Option<Arc<SnapshotFolder>> {
    let path = config.qdrant.snapshots_dir.clone().or(data_dir.map(|dir| dir.join("snapshots")))?;
    Some(Arc::new(SnapshotFolder::new(path, config.storage.reserve_bytes)))
}

/// Returns the options of a router that serves clients.
pub(crate) fn router_options(config: &Config) -> anyhow::Result<flotilla_router::Options> {
    Ok(flotilla_router::Options {
        limits: config.limits(),
        bounds: config.port_limits(),
        hub: config.hub.settings(),
        slow_query: Duration::from_millis(config.log.slow_ms),
        server_files: config.server_files.clone(),
        models: crate::models::open(&config.models)?,
        fill_records_per_second: config.models.fill_records_per_second,
        snapshots: snapshot_folder(config, None).map(|folder| folder as _),
        ..Default::default()
    })
}

/// Returns a function that applies the live keys of a configuration to a router, while it exists.
pub(crate) fn config_updater(router: Weak<Router>) -> impl Fn(&Config) + Send + 'static {
    move |config| {
        if let Some(router) = router.upgrade() {
            router.set_limits(config.limits(), config.port_limits());
            router.set_slow_query(Duration::from_millis(config.log.slow_ms));
        }
    }
}

fn to_usize(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// Serves a port until it has drained.
type PortTask = BoxFuture<'static, Result<(), Box<dyn std::error::Error + Send + Sync>>>;

/// A running embedded database. [`Embedded::stop`] drains it and waits. A dropped one drains in the
/// background.
#[derive(Debug)]
pub struct Embedded {
    client: Client,
    router: Weak<Router>,
    address: Option<SocketAddr>,
    /// The settings of the public ports.
    server_options: front::Options,
    model_names: Vec<String>,
    added_ports: mpsc::UnboundedSender<PortTask>,
    stopping: watch::Sender<bool>,
    running: JoinHandle<anyhow::Result<()>>,
}

/// Opens the ports of `qdrant.rest_port` and `qdrant.grpc_port`.
///
/// # Errors
/// If an address is not available.
pub fn listen_for_qdrant(addresses: &[SocketAddr]) -> anyhow::Result<Vec<TcpListener>> {
    let mut listeners = Vec::with_capacity(addresses.len());
    for &address in addresses {
        listeners.push(flotilla_port::listen(address).map_err(|error| {
            anyhow::anyhow!("cannot listen on {address}: {error}; see qdrant.rest_port and qdrant.grpc_port")
        })?);
    }
    Ok(listeners)
}

impl Embedded {
    /// Starts the database, and returns when it accepts requests.
    ///
    /// # Errors
    /// If the address is not available, or the folder cannot be opened.
    pub async fn start(options: Options) -> anyhow::Result<Embedded> {
        // Open the port first: if it is in use, the folder is not touched.
        let listener = match options.listen {
            Some(address) => {
                let result = flotilla_port::listen(address);
                Some(result.with_context(|| format!("cannot listen on {address}"))?)
            }
            None => None,
        };
        let address = listener.as_ref().map(|listener| listener.local_addr()).transpose()?;
        let qdrant_listeners = listen_for_qdrant(&options.qdrant_listen)?;
        let memory_bytes = options.node.resources.memory_limit();
        let device = options.node.device.clone();
        let node = Arc::new(Node::open(options.node).await?);
        // A start that fails prints only its error.
        device.log_selection();
        let page = MetricsPage::default();
        page.register(Box::new(node.metrics()))?;
        node.timings().iter().try_for_each(|timings| page.register_latencies(timings))?;
        options.router.models.register(page.registry())?;
        if options.preloads_models {
            tokio::spawn(options.router.models.clone().preload());
        }
        let model_names = options.router.models.list().map(|(name, _)| name.to_owned()).collect();

        // Callers within this process need no credentials.
        let mut server_options = options.server.clone();
        if let Some(security) = &options.security {
            security.register(page.registry())?;
            security.guard(&mut server_options);
        }
        if let Some(telemetry) = &options.telemetry {
            telemetry.register(page.registry())?;
        }
        let private_router = flotilla_router::Options {
            server_files: options.router.server_files.clone(),
            models: options.router.models.clone(),
            hub: options.router.hub.clone(),
            memory_bytes,
            fill_records_per_second: options.router.fill_records_per_second,
            ..Default::default()
        };
        let private_router = PrivateRouter { node: node.clone(), options: private_router };
        let backups = backup::schedule::start(options.backup, private_router.clone(), &page)?;
        let syncs = crate::syncs::start(private_router.clone(), &page)?;
        let node_channel = private_router.node_channel();
        let router_options = flotilla_router::Options { memory_bytes, ..options.router };
        let router = Router::start(router_options, Some(node_channel), page)?;
        if let Some(security) = &options.security {
            security.accept_keys_of(&router);
        }
        let weak_router = Arc::downgrade(&router);
        let (stopping, _) = watch::channel(false);
        let stop_signal = wait_for_stop(stopping.subscribe());
        let (channel, in_process) =
            front::in_process_until(router.clone(), options.server.clone(), stop_signal);
        let ports = listener.into_iter().chain(qdrant_listeners).map(|listener| {
            let stop_signal = wait_for_stop(stopping.subscribe());
            front::listen(listener, router.clone(), server_options.clone(), stop_signal)
        });
        let (added_ports, later_ports) = mpsc::unbounded();
        let ports = stream::iter(ports.collect::<Vec<_>>()).chain(later_ports).boxed();
        let ports = tokio::spawn(ports.buffer_unordered(usize::MAX).try_collect::<()>());
        let fill = crate::fill::start(private_router);
        let running = tokio::spawn(async move {
            ports.await?.map_err(|error| anyhow::anyhow!("the server failed: {error}"))?;
            in_process.await?;
            backups.iter().for_each(JoinHandle::abort);
            for task in [fill, syncs] {
                task.abort();
                // The task holds the node, and with it the lock of the data folder.
                let _ = task.await;
            }
            node.stop().await;
            drop(options.security);
            if let Some(telemetry) = options.telemetry {
                telemetry.close().await;
            }
            Ok(())
        });
        let client = Client::from_channel(channel);
        Ok(Embedded {
            client,
            router: weak_router,
            address,
            server_options,
            model_names,
            added_ports,
            stopping,
            running,
        })
    }

    /// Serves a further listener without TLS, until the database stops.
    pub(crate) fn add_port<L>(
        &self,
        listen: impl FnOnce(L, Arc<Router>, front::Options, BoxFuture<'static, ()>) -> PortTask,
        listener: L,
        authenticator: Option<Arc<dyn Authenticator>>,
    ) {
        let Some(router) = self.router.upgrade() else { return };
        let options =
            front::Options { authenticator, tls: None, metrics_open: false, ..self.server_options.clone() };
        let stop_signal = Box::pin(wait_for_stop(self.stopping.subscribe()));
        // An error means that the server has failed, which `stop` reports.
        let _ = self.added_ports.unbounded_send(listen(listener, router, options, stop_signal));
    }

    /// Returns the authenticator of the public ports.
    pub(crate) fn authenticator(&self) -> Option<Arc<dyn Authenticator>> {
        self.server_options.authenticator.clone()
    }

    pub(crate) fn model_names(&self) -> Vec<String> {
        self.model_names.clone()
    }

    /// Returns a client of this database.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns a function that applies the live keys of a configuration.
    pub fn config_updater(&self) -> impl Fn(&Config) + Send + 'static {
        config_updater(self.router.clone())
    }

    /// The address for other processes, if there is one.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Finishes the running calls, then stops router, node and log.
    ///
    /// # Errors
    /// If a component failed before the stop.
    pub async fn stop(self) -> anyhow::Result<()> {
        let Embedded { client, added_ports, stopping, running, .. } = self;
        drop(client);
        drop(added_ports);
        stopping.send_replace(true);
        running.await?
    }
}

/// A running embedded database that stops when its client is closed.
#[derive(Debug)]
pub struct OwnedDatabase(pub(crate) tokio::sync::Mutex<Option<Embedded>>);

impl flotilla_client::OwnedServer for OwnedDatabase {
    fn close(&self) -> BoxFuture<'_, flotilla_client::Result<()>> {
        Box::pin(async {
            // A concurrent call waits for the lock until the database has stopped.
            let mut database = self.0.lock().await;
            let Some(running) = database.take() else { return Ok(()) };
            running.stop().await.map_err(|error| Error::new(ErrorKind::Internal, format!("{error:#}")))
        })
    }
}
