//! The node: data folder, log, meta group, replicas, and the gRPC services in front of them.
//!
//! [`Node::guarded_routes`] returns the services for routers, [`Node::guarded_peer_routes`] those for other
//! nodes.

mod contacts;
mod decommission;
mod disk;
#[cfg(test)]
mod divergence_tests;
mod folder;
mod history_upkeep;
pub mod inspection;
mod join;
mod leadership_transfer;
mod membership;
mod membership_step;
mod meta_controller;
pub mod metrics;
mod options;
mod pressure;
mod readiness;
pub mod recovery;
mod replacements;
mod rollback;
mod slot_movers;
mod speed;
mod tenant_quotas;
mod upgrade;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::transfer::Throttle;
use flotilla_env::{clock, segment_file, task};
use flotilla_log::Lanes;
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::moves::Move;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::placement::PlacementMap;
use flotilla_proto::access::{Authenticator, Gate, Rights};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::peer_server::PeerServer;
use flotilla_proto::peer::raft_server::RaftServer;
use flotilla_proto::shard::backups_server::BackupsServer;
use flotilla_proto::shard::meta_server::MetaServer;
use flotilla_proto::shard::shard_server::ShardServer;
use flotilla_proto::shard::writes_server::WritesServer;
use flotilla_raft::peers::Peers;
use flotilla_raft::rollback::FolderState;
use flotilla_raft::{DurableProgress, GroupStart, NodeContext};
use flotilla_security::ClusterTrust;
use flotilla_storage::Fault;
use flotilla_storage::vector_cache::{self, VectorCache};
use flotilla_trace::LatencyHistograms;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::watch;
use tonic::service::Routes;
use tower::layer::layer_fn;

use self::contacts::ContactCaller;
pub use self::decommission::DecommissionStatus;
use self::disk::DiskController;
use self::folder::{DataFolder, Membership};
pub use self::folder::{FORMAT, belongs_to_cluster};
pub use self::join::{Bootstrap, is_join_fault, joining_peer_routes};
use self::membership::MembershipReconciler;
use self::meta_controller::MetaController;
pub use self::options::{ClusterOptions, Options};
use self::pressure::PressureController;
use self::rollback::{RollbackRecovery, StoredMarks};
use crate::builders::BuilderPool;
use crate::objects::ObjectTier;
use crate::partition::backup_runner::BackupRunner;
use crate::partition::divergence::DivergenceChecker;
use crate::partition::hibernation::run_hibernation;
use crate::partition::query_cache::QueryCache;
use crate::partition::recall::RecallSampling;
use crate::partition::registry::Registry;
use crate::partition::{Replica, ReplicaContext, lag};
use crate::resources::ResourceLimits;
use crate::resources::reserve_file::ReserveFile;
pub use crate::service::CollectionDefaults;
use crate::service::{
    BackupService, CallStreamService, MetaService, MovePlanner, NodeHandles, NodeReporter, PeerService,
    RaftService, ShardService, relay,
};
use crate::worker;

/// A running node. Its methods return boxed futures, so that they are compiled here and not in each crate
/// that awaits them.
pub struct Node {
    folder: DataFolder,
    lanes: Arc<Lanes>,
    meta: Arc<MetaGroup>,
    registry: Arc<Registry>,
    peers: Arc<Peers>,
    reporter: Arc<NodeReporter>,
    divergence_checker: Arc<DivergenceChecker>,
    tasks: Mutex<Vec<task::JoinHandle<()>>>,
    defaults: CollectionDefaults,
    max_lag: Duration,
    heartbeat: Duration,
    /// `None` for a node that runs alone.
    rollback: Option<Arc<RollbackRecovery>>,
    trust: ClusterTrust,
    join_rejection: join::JoinRejection,
    timings: Option<LatencyHistograms>,
    policy_failures: Option<IntCounter>,
}

impl Node {
    /// Opens the node. Without a cluster it returns when the replicas with data are open, or after 1 s. A
    /// member returns at once: serve its routes ([`Node::guarded_peer_routes`], [`Node::guarded_routes`]),
    /// then await [`Node::wait_ready`].
    ///
    /// # Errors
    /// If the folder is in use, not writable, has another format or is damaged as a whole, or if no member
    /// accepts a new node. A single damaged partition is quarantined instead; requests to it return the
    /// reason.
    pub fn open(options: Options) -> BoxFuture<'static, Result<Node, Fault>> {
        Box::pin(Node::start(options))
    }

    async fn start(options: Options) -> Result<Node, Fault> {
        let mut folder = DataFolder::open(&options.data_dir)?;
        // Refuses an unknown or damaged catalogue before the recovery of the log changes a file.
        let is_upgraded = flotilla_meta::stopped::is_upgraded(&folder.path().join("meta"))?;
        let reserve_file = ReserveFile::released(folder.path()).map_err(|e| Fault::io(folder.path(), &e))?;
        let mut map = PlacementMap::default();
        let needs_upgrade = folder.membership().is_some() && !is_upgraded;
        let is_restart = folder.membership().is_some() && options.cluster.is_some();
        let membership = match (folder.membership(), &options.cluster) {
            (Some(membership), _) => membership,
            (None, Some(cluster)) if !cluster.seeds.is_empty() => {
                let member = options.member(folder.uuid(), NodeId(0));
                match join::join_cluster(&member, cluster).await? {
                    Some(joined) => {
                        map = joined.map;
                        joined.membership
                    }
                    None => Membership::first(),
                }
            }
            (None, _) => Membership::first(),
        };
        let node_id = membership.id;
        let resources = Arc::new(ResourceLimits::new(options.resources));
        resources.sample_memory();
        let segment_bytes = options.log.segment_bytes.min(resources.memory_fraction(LOG_SEGMENT_DIVISOR));
        let lanes = folder.open_log(flotilla_log::Options { segment_bytes, ..options.log.clone() }).await?;
        folder.bind(membership)?;
        let trust = options.cluster.as_ref().map(|cluster| cluster.trust.clone()).unwrap_or_default();
        let lost = recovery::read_lost_nodes(folder.path())?;
        let peers = Peers::new(node_id, membership.cluster, trust.clone());
        let peers = Arc::new(peers.without_lost(lost.clone()));
        peers.update_addresses(&map);
        if needs_upgrade
            && let Err(fault) =
                upgrade::wait_for_older_nodes(folder.path(), &lanes, &peers, options.cluster.as_ref()).await
        {
            lanes.close().await;
            return Err(fault);
        }
        let marks = if is_restart { StoredMarks::read(folder.path())? } else { StoredMarks::default() };
        if is_restart {
            marks.start(peers.guard(), lanes.synced_records());
        } else if options.cluster.is_none() {
            // A router can remember a mark of an earlier process. Without other nodes, nothing can be
            // recovered, so no mark may stop this node.
            peers.guard().start(FolderState::Usable, 0, u64::MAX);
        }
        let context =
            NodeContext { peers: peers.clone(), throttle: Arc::default(), options: options.raft.clone() };
        let start =
            if node_id == NodeId(1) { GroupStart::create(vec![node_id]) } else { GroupStart::default() };
        let meta =
            MetaGroup::open(&folder.path().join("meta"), lanes.clone(), start, context.clone()).await?;
        let meta = Arc::new(meta);
        let is_recovered = lost.iter().any(|node| meta.map().node(*node).is_some());
        let objects = options.objects.clone();
        let objects =
            ObjectTier::open(folder.path(), objects, meta.clone(), membership.cluster, is_recovered);
        let objects = match objects.await {
            Ok(objects) => objects,
            Err(fault) => {
                meta.stop().await;
                lanes.close().await;
                return Err(fault);
            }
        };
        let mut work_permits = worker::WorkPermits::new(resources.clone());
        work_permits.objects = Some(objects.clone());
        work_permits.builders = Arc::new(BuilderPool::new(&options.builders, trust.clone()));
        let threads = options.threads.max(1);
        segment_file::set_mapping_enabled(options.is_mmap_enabled);
        let bytes_max = options.vector_cache.bytes_max.min(resources.memory_fraction(VECTOR_CACHE_DIVISOR));
        VectorCache::shared(|| vector_cache::Options { bytes_max, ..options.vector_cache });
        flotilla_port::schedule::CORES.set_capacity(threads);
        let shared = ReplicaContext {
            store: options.store,
            device: options.device.clone(),
            home: context.clone(),
            work_permits,
            worker: options.worker,
            recall: RecallSampling::new(options.recall_interval),
            query_cache: Arc::new(QueryCache::new(options.query_cache, resources.clone())),
            resources,
            quotas: Arc::default(),
            read_indexes: Arc::default(),
            patch_memory: Default::default(),
            open_limits: options.open_limits,
        };
        let read_indexes = shared.read_indexes.clone();
        let partitions = folder.path().join("partitions");
        let registry = Arc::new(Registry::new(partitions, lanes.clone(), shared));
        let member = options.member(folder.uuid(), node_id);
        let handles = NodeHandles { registry: registry.clone(), meta: meta.clone(), peers: peers.clone() };
        let mut tasks = Vec::new();
        let join_rejection = join::JoinRejection::default();
        let heartbeat = Duration::from_millis(options.raft.heartbeat_ms);
        let mut rollback = None;
        if options.cluster.is_none() {
            if meta.group().has_other_members().await {
                meta.stop().await;
                lanes.close().await;
                return Err(join::member_fault());
            }
            meta.register_single_node(member)
                .await
                .map_err(|e| join::join_fault(format!("the meta group did not start: {e}")))?;
            registry.mark_map_current();
            registry.reconcile(&meta.map(), true).await;
        } else {
            if is_restart {
                peers.update_addresses(&meta.map());
            }
            let NodeHandles { registry, meta, peers } = handles.clone();
            let caller = ContactCaller { registry, meta, peers, heartbeat };
            tasks.push(task::spawn(caller.clone().run()));
            let ContactCaller { registry, meta, peers, .. } = caller.clone();
            tasks.push(task::spawn(speed::run(registry, peers, meta, lanes.clone())));
            let recovery = Arc::new(RollbackRecovery::new(caller, folder.path().to_owned(), marks));
            tasks.push(task::spawn(rollback.insert(recovery).clone().run()));
            let seeds = options.cluster.as_ref().map(|cluster| cluster.seeds.clone()).unwrap_or_default();
            tasks.push(task::spawn(recovery::remove_lost_nodes(handles.meta.clone(), lost)));
            let announce = join::announce(handles.clone(), member, membership, seeds, join_rejection.clone());
            tasks.push(task::spawn(announce));
        }
        tasks.push(registry.start_upkeep().await);
        tasks.push(task::spawn(objects.run()));
        let pressure = PressureController::new(registry.clone(), threads);
        tasks.push(task::spawn(pressure.run()));
        tasks.push(task::spawn(history_upkeep::run(registry.clone(), meta.clone())));
        let disk = DiskController::new(registry.clone(), folder.path(), reserve_file);
        tasks.push(task::spawn(disk.run(options.worker.reclaim_after)));
        tasks.push(task::spawn(registry.clone().follow_map(meta.watch())));
        tasks.push(task::spawn(MembershipReconciler::new(handles.clone(), options.slots).run()));
        let mover = MovePlanner { node: handles.clone() };
        tasks.push(task::spawn(MetaController { node: handles, mover, options: options.clone() }.run()));
        tasks.push(task::spawn(lag::measure_lag(registry.clone(), peers.clone(), options.lag)));
        tasks.push(task::spawn(read_indexes.run(registry.clone(), peers.clone())));
        tasks.push(task::spawn(run_hibernation(registry.clone(), peers.clone(), heartbeat)));
        tasks.push(task::spawn(apply_copy_rate(meta.clone(), context.throttle)));
        let divergence_checker = DivergenceChecker::new(registry.clone(), peers.clone(), options.divergence);
        let divergence_checker = Arc::new(divergence_checker);
        tasks.push(task::spawn(divergence_checker.clone().run()));
        let max_lag = Duration::from_millis(options.lag.max_lag_ms);
        let help = "Duration of successful reads and writes on the node, by partition";
        let timings =
            LatencyHistograms::new("flotilla_partition_duration_seconds", help, &["partition", "class"]).ok();
        tasks.extend(
            timings.clone().map(|timings| task::spawn(metrics::prune_timings(registry.clone(), timings))),
        );
        Ok(Node {
            reporter: Arc::new(NodeReporter::new(registry.clone(), folder.path())),
            folder,
            lanes,
            meta,
            registry,
            peers,
            divergence_checker,
            tasks: Mutex::new(tasks),
            defaults: options.defaults,
            max_lag,
            heartbeat,
            rollback,
            trust,
            join_rejection,
            timings,
            policy_failures: metrics::policy_failures(),
        })
    }

    /// The node's id in the cluster.
    pub fn id(&self) -> NodeId {
        self.peers.node()
    }

    /// Waits for all replicas. Fails with `Unavailable` after `timeout`, and with `PermissionDenied` if the
    /// node was removed.
    pub fn wait_ready(&self, timeout: Duration) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let deadline = clock::now() + timeout;
            tokio::select! {
                removed = self.join_rejection.removed() => return Err(removed),
                current = self.registry.wait_for_current_map(timeout) => current?,
            }
            self.registry.wait_for_epoch(self.meta.map().epoch, deadline - clock::now()).await
        })
    }

    /// Waits until another process has joined the cluster as this node, or a member answers that the cluster
    /// has removed it. Returns the reason why this process must stop.
    pub fn wait_replaced(&self) -> BoxFuture<'_, ApiError> {
        Box::pin(self.join_rejection.removed())
    }

    /// The service for reads and writes of partitions, for a router in the same process.
    pub fn shard(&self) -> ShardService {
        let NodeHandles { registry, meta, .. } = self.handles();
        ShardService { registry, meta, max_lag: self.max_lag, timings: self.timings.clone() }
    }

    fn handles(&self) -> NodeHandles {
        NodeHandles { registry: self.registry.clone(), meta: self.meta.clone(), peers: self.peers.clone() }
    }

    /// Services for routers, without access control: wrap them with [`guarded`].
    pub fn routes(&self) -> Routes {
        relay::sending(self.own_routes(), self.peers.clone())
    }

    fn own_routes(&self) -> Routes {
        let mover = MovePlanner { node: self.handles() };
        let meta = MetaService {
            node: self.handles(),
            mover,
            reporter: self.reporter.clone(),
            defaults: self.defaults,
        };
        let writes = WritesServer::new(CallStreamService::new(self.shard(), self.meta.clone()));
        let backups = BackupsServer::new(BackupService::new(self.shard(), self.folder.path()));
        let shard = ShardServer::new(self.shard());
        let max = MESSAGE_BYTES_MAX;
        Routes::new(shard.max_decoding_message_size(max).max_encoding_message_size(max))
            .add_service(MetaServer::new(meta).max_decoding_message_size(max).max_encoding_message_size(max))
            .add_service(writes.max_decoding_message_size(max).max_encoding_message_size(max))
            .add_service(backups.max_decoding_message_size(max))
    }

    /// Services for routers, with access control.
    pub fn guarded_routes(&self) -> Routes {
        guarded(self.routes(), Rights::DATA, None)
    }

    /// Returns the services for other nodes, behind the checks of the peer port.
    pub fn guarded_peer_routes(&self) -> Routes {
        let raft = RaftServer::new(RaftService::new(self.handles()));
        let peer = PeerServer::new(PeerService { node: self.handles() });
        let max = MESSAGE_BYTES_MAX;
        let routes = Routes::new(raft.max_decoding_message_size(max).max_encoding_message_size(max))
            .add_service(peer.max_decoding_message_size(max).max_encoding_message_size(max));
        let relayed =
            guarded(relay::metered(self.own_routes()), Rights::DATA, self.trust.node_authenticator());
        relay::receiving(guarded(routes, Rights::PEER, self.trust.node_authenticator()), self.id(), relayed)
    }

    /// Keeps the other nodes from giving this one a leadership, or a vote that a majority depends on.
    pub fn announce_stop(&self) {
        self.peers.contacts().update(self.id(), |condition| condition.is_stopping = true);
    }

    /// Transfers the leaderships to other nodes, as far as possible within `timeout`.
    pub fn transfer_leaderships(&self, timeout: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.transfer_leaderships_until(clock::now() + timeout))
    }

    /// Ends the map watches of routers and the append streams of nodes, which would otherwise block a
    /// graceful shutdown.
    pub fn end_watches(&self) {
        self.meta.end_watches();
    }

    /// Groups that this node leads with a valid lease. At most one node has the lease of a group (invariant
    /// `one-lease`).
    pub fn groups_led_with_lease(&self) -> Vec<PartitionId> {
        let replicas = self.registry.serving();
        let led = replicas
            .iter()
            .filter(|replica| replica.group().is_confirmed_leader())
            .map(|replica| replica.id());
        led.chain(self.meta.group().is_confirmed_leader().then_some(META_GROUP)).collect()
    }

    /// Whether this node leads the meta group.
    pub fn leads_cluster(&self) -> bool {
        self.meta.group().is_leader()
    }

    /// Returns the syncs from PostgreSQL if this node leads the meta group, and otherwise none.
    pub fn led_syncs(&self) -> Vec<flotilla_proto::v1::TableSync> {
        if self.leads_cluster() { self.meta.syncs() } else { Vec::new() }
    }

    /// Passes the calls for the backup repository to `runner` while it exists. Ignores a second runner.
    pub fn set_backup_runner(&self, runner: &Arc<impl BackupRunner + 'static>) {
        let runner = Arc::downgrade(runner);
        self.registry.backup_runner.get_or_init(|| runner);
    }

    /// Returns the replicas with derived vectors that this node leads. Opens and wakes none.
    pub fn replicas_to_fill(&self) -> Vec<Arc<Replica>> {
        let mut replicas = self.registry.serving();
        replicas.retain(|replica| !replica.spec().embeddings.is_empty() && replica.group().is_leader());
        replicas
    }

    /// Number of hibernating replicas on this node.
    pub fn hibernating_replicas(&self) -> u64 {
        self.registry.serving().iter().filter(|replica| replica.group().is_hibernating()).count() as u64
    }

    /// The replicas on this node that are not open.
    pub fn closed_replicas(&self) -> Vec<PartitionId> {
        self.registry.closed_ids()
    }

    /// The durable state of each open group's log on this node (for the invariant `synced-stays`).
    pub fn synced(&self) -> Vec<(PartitionId, DurableProgress)> {
        let replicas = self.registry.serving();
        let groups = replicas.iter().map(|replica| (replica.id(), replica.group().durable_progress()));
        groups.chain([(META_GROUP, self.meta.group().durable_progress())]).collect()
    }

    /// Quarantined replicas on this node, with the reason.
    pub fn quarantined(&self) -> Vec<(PartitionId, String)> {
        self.registry.quarantined()
    }

    /// The placement map as this node knows it.
    pub fn map(&self) -> Arc<PlacementMap> {
        self.meta.map()
    }

    /// Receives the current placement map and all newer ones, for a router in the same process.
    pub fn maps(&self) -> watch::Receiver<Arc<PlacementMap>> {
        self.meta.watch()
    }

    /// The collections that this node has changed without a request. A router in the same process removes
    /// them, and takes their moments.
    pub fn moment_requests(&self) -> watch::Sender<BTreeSet<flotilla_model::ids::CollectionId>> {
        self.registry.moment_requests()
    }

    /// All recorded moves, as this node knows them.
    pub fn moves(&self) -> Vec<Move> {
        self.meta.read_catalogue(|catalogue| catalogue.moves.all().cloned().collect())
    }

    /// Differences between this node and the placement map: missing or extra replicas, leftover logs,
    /// unfinished slot moves.
    pub fn differences_from_map(&self) -> Vec<String> {
        let map = self.meta.map();
        let node_id = self.id();
        let assigned: BTreeSet<PartitionId> = map
            .partitions()
            .filter(|(_, p)| p.replica_nodes().any(|node| node == node_id))
            .map(|(_, p)| p.id)
            .collect();
        let serving = self.registry.serving();
        let missing = assigned.iter().filter(|id| !serving.iter().any(|replica| replica.id() == **id));
        let extra = serving.iter().filter(|replica| !assigned.contains(&replica.id()));
        let moving = serving.iter().filter(|replica| !replica.published_state().moves().is_settled());
        let logs = self.lanes.groups().into_iter().map(PartitionId);
        let logs = logs.filter(|id| *id != META_GROUP && !assigned.contains(id));
        missing
            .filter(|id| self.registry.closed(**id).is_none())
            .map(|id| format!("partition {id} is not serving"))
            .chain(extra.map(|replica| format!("partition {} is not assigned to this node", replica.id())))
            .chain(moving.map(|replica| format!("slots of partition {} are moving", replica.id())))
            .chain(logs.map(|id| format!("the log of partition {id} is not deleted yet")))
            .collect()
    }

    /// Prometheus collector of the node's metrics.
    pub fn metrics(&self) -> metrics::NodeMetrics {
        metrics::NodeMetrics {
            registry: self.registry.clone(),
            meta: self.meta.clone(),
            lanes: self.lanes.clone(),
            divergences: self.divergence_checker.divergences(),
            policy_failures: self.policy_failures.clone(),
            timings: self.timings.clone(),
        }
    }

    /// Latency histograms of reads and writes; exported separately from [`Node::metrics`].
    pub fn timings(&self) -> Option<LatencyHistograms> {
        self.timings.clone()
    }

    /// Path of the data folder.
    pub fn data_dir(&self) -> &std::path::Path {
        self.folder.path()
    }

    /// Stops the replicas, the meta group and the log, in this order. All acknowledged writes are already on
    /// disk.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.close())
    }

    async fn close(&self) {
        self.end_watches();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            let _ = task.await;
        }
        if let Some(rollback) = &self.rollback {
            rollback.store_progress().await;
        }
        self.registry.stop().await;
        self.meta.stop().await;
        self.lanes.close().await;
    }
}

/// Adds access control. `port` limits the rights of every caller; the authenticator, if any, identifies it.
pub fn guarded(services: Routes, port: Rights, authenticator: Option<Arc<dyn Authenticator>>) -> Routes {
    let gate = layer_fn(move |inner| Gate::new(inner, port, authenticator.clone()));
    Routes::from(services.into_axum_router().layer(gate))
}

/// The vector cache may use 1/8 of the process's memory limit.
const VECTOR_CACHE_DIVISOR: u64 = 8;
/// A file of the log has at most this fraction (1/n) of the memory limit, because each lane loads a whole one
/// to copy its live entries.
const LOG_SEGMENT_DIVISOR: u64 = 32;

/// Applies the copy rate limit of the catalogue.
async fn apply_copy_rate(meta: Arc<MetaGroup>, throttle: Arc<Throttle>) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        throttle.set(meta.read_catalogue(|catalogue| catalogue.moves.bytes_per_second));
    }
}

#[cfg(test)]
mod call_stream_tests;
#[cfg(test)]
mod tests;
