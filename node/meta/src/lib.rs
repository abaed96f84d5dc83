//! The meta group: the Raft group that owns the placement map.
//!
//! The pure state machine [`catalogue::Catalogue`] decides the result of each change.
//! [`machine::MetaMachine`] applies it through Raft and stores it. The rest of the node watches the resulting
//! [`PlacementMap`] through [`MetaGroup::watch`]. Ids come from counters in the catalogue and are never
//! reused.
//!
//! Every node of the cluster has a replica of this group: one or three are voters, all others are learners.
//! So each node reads the map locally, and can make changes through [`MetaGroup::submit`], which forwards
//! them to the leader.

pub mod autoscale;
mod bulk_changes;
pub mod catalogue;
mod command_sets;
pub mod demand;
mod derived;
pub mod growth;
pub mod healing;
mod leader_report;
pub mod learners;
pub mod leases;
mod legacy;
mod machine;
pub mod plan;
pub mod replication;
pub mod stopped;
mod syncs;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use flotilla_env::{Fault, clock, task};
use flotilla_log::Lanes;
use flotilla_model::ids::{Epoch, LogIndex, META_GROUP, NodeId};
use flotilla_model::placement::{CollectionPlacement, Node, PlacementMap};
use flotilla_model::schema::{CollectionChange, CollectionSpec, FieldType};
use flotilla_model::tenant::{Limits, TenantClass, TenantLimit};
use flotilla_proto::api_error::{ApiError, is_failed_precondition};
use flotilla_proto::peer;
use flotilla_raft::machine::Reply;
use flotilla_raft::snapshot_receiver::{self, SnapshotReceiver};
use flotilla_raft::{Group, GroupStart, NodeContext};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use self::catalogue::{Catalogue, Change, Outcome, Owner, replica_placement};
pub use self::command_sets::COMMAND_SET;
pub use self::leader_report::LeaderReport;
use self::leases::{LeaseGrant, RateLeases};
use self::machine::{MetaMachine, PublishedCatalogue};

/// Number of applied entries after which the node writes a checkpoint and purges the log behind it.
const CHECKPOINT_EVERY: u64 = 1_000;
/// A large catalogue has fewer checkpoints, so that they write at most this many collections for each entry.
const CHECKPOINT_COLLECTIONS_PER_ENTRY: u64 = 16;
/// How long [`MetaGroup::create`] waits until the leader hears from enough nodes.
const NODE_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two attempts to reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The meta group on this node.
pub struct MetaGroup {
    group: ArcSwap<Group>,
    folder: PathBuf,
    lanes: Arc<Lanes>,
    node_context: NodeContext,
    published: PublishedCatalogue,
    checkpointed: AtomicU64,
    leases: RateLeases,
    token_leases: RateLeases,
    sync_reports: syncs::SyncReports,
    reopening: tokio::sync::Mutex<()>,
    is_over: watch::Sender<bool>,
    report: Mutex<LeaderReport>,
}

impl MetaGroup {
    /// Opens the group in `folder`. `start` only matters for a new folder.
    pub async fn open(
        folder: &Path,
        lanes: Arc<Lanes>,
        start: GroupStart,
        node_context: NodeContext,
    ) -> Result<MetaGroup, Fault> {
        let published =
            PublishedCatalogue { version: node_context.peers.version().clone(), ..Default::default() };
        let group = open_group(folder, &lanes, start, &node_context, published.clone()).await?;
        let checkpointed = AtomicU64::new(group.purged_index());
        Ok(MetaGroup {
            group: ArcSwap::from_pointee(group),
            folder: folder.to_owned(),
            lanes,
            node_context,
            published,
            checkpointed,
            leases: RateLeases::new(TenantLimit::Requests),
            token_leases: RateLeases::new(TenantLimit::ModelTokens),
            sync_reports: Default::default(),
            reopening: tokio::sync::Mutex::new(()),
            is_over: watch::Sender::new(false),
            report: Mutex::default(),
        })
    }

    /// The Raft group; replaced when a snapshot is installed.
    pub fn group(&self) -> Arc<Group> {
        self.group.load_full()
    }

    /// Replaces this replica's state with a received snapshot that ends with the entry `end`, unless the
    /// replica has applied more by now. Reopens the group.
    pub async fn install(&self, received: SnapshotReceiver, end: LogIndex) -> Result<(), Fault> {
        let _guard = self.reopening.lock().await;
        self.group().stop().await;
        let folder = self.folder.clone();
        let applied = self.group().applied();
        let installed = task::spawn_cpu(move || received.install(&folder, applied, end)).await;
        // Reopen in any case: if the snapshot was not moved into place, the former state is still valid.
        let published = self.published.clone();
        let group =
            open_group(&self.folder, &self.lanes, GroupStart::default(), &self.node_context, published)
                .await?;
        self.group.store(Arc::new(group));
        installed.map_err(|_| Fault::Cancelled)?.map(drop).map_err(|e| Fault::io(&self.folder, &e))
    }

    /// Path of the group's files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Adds this node to the map or updates its entry. Only for a node that runs alone.
    pub async fn register_single_node(&self, node: Node) -> Result<(), ApiError> {
        self.group().wait_ready(Duration::from_secs(60)).await?;
        self.read_fence().await?;
        // The node must also start on a full disk. Its controller then retries.
        let _ = tokio::time::timeout(NODE_CONTACT_TIMEOUT, self.raise_command_set()).await;
        let existing = self.map().node(node.id).cloned();
        let is_unchanged =
            existing.is_some_and(|existing| Node { state: existing.state, ..node.clone() } == existing);
        if is_unchanged { Ok(()) } else { self.change(Change::AddNode(node)).await.map(drop) }
    }

    /// Proposes the next phase of an upgrade to [`COMMAND_SET`], if all nodes respond and support it. Only
    /// the leader can do this.
    pub async fn raise_command_set(&self) -> Result<(), ApiError> {
        let peers = &self.node_context.peers;
        if peers.version().is_active(COMMAND_SET) {
            return Ok(());
        }
        let mut nodes: Vec<NodeId> = self.map().nodes.iter().map(|node| node.id).collect();
        let mut others = nodes.iter().filter(|node| **node != peers.node());
        if !others
            .all(|node| self.group().is_responsive(*node) && peers.command_set(*node) >= Some(COMMAND_SET))
        {
            return Ok(());
        }
        // The only node locks the set when it applies this change, so it needs no first phase.
        if nodes != [peers.node()] {
            nodes.retain(|node| peers.locked_command_set(*node) >= COMMAND_SET);
        }
        self.change(Change::RaiseCommandSet { command_set: COMMAND_SET, locked: nodes }).await.map(drop)
    }

    /// Returns a receiver for the current map and all newer ones.
    pub fn watch(&self) -> watch::Receiver<Arc<PlacementMap>> {
        self.published.map.subscribe()
    }

    /// Ends the streams of this process, which is shutting down; clients reconnect to another node.
    pub fn end_watches(&self) {
        self.is_over.send_replace(true);
    }

    /// Completes when streams must end.
    pub fn streams_ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_over = self.is_over.subscribe();
        async move {
            // An error means that the sender was dropped; then streams must end too.
            let _ = is_over.wait_for(|is_over| *is_over).await;
        }
    }

    /// Returns the newest placement map that this node has applied.
    pub fn map(&self) -> Arc<PlacementMap> {
        self.published.map.borrow().clone()
    }

    /// Returns the map of this epoch, if it is one of the latest.
    pub fn recent_map(&self, epoch: Epoch) -> Option<Arc<PlacementMap>> {
        self.published.recent_maps.lock().get(&epoch).cloned()
    }

    /// Runs `read` on the whole catalogue, under a read lock.
    pub fn read_catalogue<T>(&self, read: impl FnOnce(&Catalogue) -> T) -> T {
        read(&self.published.catalogue.read())
    }

    /// Locks the results of the surveys. They are empty unless this node leads the group.
    pub fn report(&self) -> MutexGuard<'_, LeaderReport> {
        self.report.lock()
    }

    /// Nodes that this leader heard from recently, including itself.
    pub fn reachable_nodes(&self) -> Vec<NodeId> {
        let group = self.group();
        let map = self.map();
        let nodes = map.nodes.iter().map(|node| node.id);
        nodes.filter(|node| *node == group.node() || group.is_responsive(*node)).collect()
    }

    /// As [`MetaGroup::reachable_nodes`], but waits up to 3 s for nodes that have just joined, until there
    /// are enough for `replicas` replicas (0: the default).
    async fn reachable_nodes_for(&self, replicas: u32) -> Vec<NodeId> {
        let deadline = clock::now() + NODE_CONTACT_TIMEOUT;
        loop {
            let map = self.map();
            let alive = self.reachable_nodes();
            let available = map.nodes.iter().filter(|node| node.accepts_replicas());
            let required = replica_placement::full_replica_count(replicas);
            let reachable = available.clone().filter(|node| alive.contains(&node.id)).count();
            if reachable >= required.min(available.count())
                || clock::now() >= deadline
                || !self.group().is_leader()
            {
                return alive;
            }
            clock::sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits until the map contains every change that was acknowledged before the call.
    pub async fn read_fence(&self) -> Result<(), ApiError> {
        self.group().read_fence().await.map(drop)
    }

    /// The epoch of the leader's map at the time of the call, from any node.
    pub async fn read_epoch(&self) -> Result<Epoch, ApiError> {
        match self.submit(Change::ReadEpoch, Duration::from_secs(5)).await? {
            Outcome::Epoch(epoch) => Ok(epoch),
            other => Err(ApiError::Internal(format!("unexpected outcome of an epoch read: {other:?}"))),
        }
    }

    /// Returns a map at least as new as the leader's at the time of the call. This node's own map may be
    /// older.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the meta group has no leader, or this node does not receive its entries within
    /// `timeout`.
    pub async fn read_map(&self, timeout: Duration) -> Result<Arc<PlacementMap>, ApiError> {
        self.wait_for_map(self.read_epoch().await?, timeout).await
    }

    fn check_leader(&self) -> Result<(), ApiError> {
        let group = self.group();
        let leader = group.leader().map(|node| node.0);
        if group.is_leader() { Ok(()) } else { Err(ApiError::NotLeader { partition: META_GROUP.0, leader }) }
    }

    /// Waits until this node has a map of this epoch or a later one.
    pub async fn wait_for_map(&self, epoch: Epoch, timeout: Duration) -> Result<Arc<PlacementMap>, ApiError> {
        let mut maps = self.watch();
        let deadline = (clock::now() + timeout).to_tokio();
        match tokio::time::timeout_at(deadline, maps.wait_for(|map| map.epoch >= epoch)).await {
            Ok(Ok(map)) => Ok(map.clone()),
            Ok(Err(_)) | Err(_) => {
                Err(ApiError::Unavailable(format!("this node does not have map epoch {epoch} yet: retry")))
            }
        }
    }

    /// Creates a collection. With an owner, it belongs to that tenant.
    pub async fn create(
        &self,
        mut spec: CollectionSpec,
        owner: Option<Owner>,
    ) -> Result<CollectionPlacement, ApiError> {
        spec.check()?;
        let alive = self.reachable_nodes_for(spec.replication_factor).await;
        let alive = replica_placement::with_absent_voters(&self.map(), &alive, spec.replication_factor)
            .unwrap_or(alive);
        let id = flotilla_model::ids::KeyRule::Canonical.collection_id(flotilla_env::random::uuid());
        use_current_text_rules(&mut spec.fields);
        self.change_collection(Change::Create { id, spec, alive, owner }).await
    }

    /// Charges the `overdrawn` requests, grants further ones to a tenant and returns them with the limits of
    /// its class. Only the leader does this. If the collections of the tenant have another class, it also
    /// changes that.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`] on any other node.
    pub async fn lease(
        &self,
        tenant: &str,
        class: TenantClass,
        wanted: u64,
        overdrawn: u64,
    ) -> Result<(LeaseGrant, Limits), ApiError> {
        self.check_leader()?;
        let (limits, has_other_class) = self.read_catalogue(|catalogue| {
            let has_other_class =
                catalogue.map.collections.tenancies(tenant).any(|(owner, _)| owner.class != class);
            (catalogue.classes.limits(class), has_other_class && wanted > 0)
        });
        if has_other_class && self.leases.may_change_class(tenant) {
            self.change(Change::SetTenantClass { tenant: tenant.to_owned(), class }).await?;
        }
        Ok((self.leases.grant(tenant, limits.max_requests_per_minute, wanted, overdrawn), limits))
    }

    /// Like [`Self::lease`], for model tokens. The catalogue does not contain their limit.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`] on any other node than the leader.
    pub fn lease_model_tokens(
        &self,
        tenant: &str,
        per_minute: u64,
        wanted: u64,
        overdrawn: u64,
    ) -> Result<LeaseGrant, ApiError> {
        self.check_leader()?;
        Ok(self.token_leases.grant(tenant, per_minute, wanted, overdrawn))
    }

    /// Changes the fields, the vectors, the search defaults and the replication factor of a collection.
    pub async fn update(
        &self,
        name: String,
        mut change: CollectionChange,
    ) -> Result<CollectionPlacement, ApiError> {
        use_current_text_rules(&mut change.add_fields);
        let Some(factor) = change.replication_factor.take() else {
            return self.change_collection(Change::Update { name, change }).await;
        };
        if change != CollectionChange::default() {
            // These are two commands, so an invalid factor must fail before the first.
            replica_placement::check_replication_factor(&self.map(), factor)?;
            self.change_collection(Change::Update { name: name.clone(), change }).await?;
        }
        self.change_collection(Change::SetReplicationFactor { name, factor }).await
    }

    /// Makes a change that returns the first epoch with it.
    pub async fn change_map(&self, change: Change) -> Result<Epoch, ApiError> {
        match self.change(change).await? {
            Outcome::Epoch(epoch) => Ok(epoch),
            other => Err(ApiError::Internal(format!("unexpected outcome instead of an epoch: {other:?}"))),
        }
    }

    /// Makes a change that returns a collection.
    pub async fn change_collection(&self, change: Change) -> Result<CollectionPlacement, ApiError> {
        if let Some(name) = change.changed_template().map(str::to_owned) {
            return Box::pin(self.change_template(name, change)).await;
        }
        match self.change(change).await? {
            Outcome::Placement(placement) => Ok(placement),
            other => Err(ApiError::Internal(format!("unexpected outcome instead of a placement: {other:?}"))),
        }
    }

    /// Makes a change. Only the leader of the group can do this.
    pub async fn change(&self, change: Change) -> Result<Outcome, ApiError> {
        catalogue::decode_outcome(&self.propose(change.encode()).await?)?
    }

    /// Proposes an encoded change and returns the encoded outcome. Rejects a change that this node cannot
    /// decode: it would skip the change, and the catalogues would diverge.
    pub async fn propose(&self, command: Bytes) -> Result<Vec<u8>, ApiError> {
        Change::decode(&command).map_err(ApiError::Unavailable)?;
        let outcome = match self.group().propose(command).await? {
            Reply::Catalogue(bytes) => Ok(bytes),
            other => Err(ApiError::Internal(format!("unexpected reply of the catalogue: {other:?}"))),
        };
        self.maybe_checkpoint().await;
        outcome
    }

    /// Makes a change from any node, and retries for up to `timeout`. If a response is lost, the change is
    /// made twice, so it must be idempotent.
    pub async fn submit(&self, change: Change, timeout: Duration) -> Result<Outcome, ApiError> {
        let command = change.encode();
        let deadline = clock::now() + timeout;
        loop {
            let result = match self.group().leader() {
                Some(leader) if leader != self.node_context.peers.node() => {
                    self.forward(leader, &command).await
                }
                _ => self.propose(command.clone()).await,
            };
            match result {
                Ok(outcome) => return catalogue::decode_outcome(&outcome)?,
                Err(ApiError::NotLeader { .. } | ApiError::Unavailable(_)) if clock::now() < deadline => {
                    clock::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn forward(&self, leader: NodeId, command: &Bytes) -> Result<Vec<u8>, ApiError> {
        let mut client = self.node_context.peers.submissions(leader)?;
        let to = Some(self.node_context.peers.recipient(leader, META_GROUP));
        let mut request = tonic::Request::new(peer::Envelope { to, body: command.clone() });
        request.set_timeout(Duration::from_secs(5));
        let response = client.submit(request).await;
        let response = response.map_err(|status| {
            let reason = status.message().to_owned();
            if is_failed_precondition(&status) {
                ApiError::FailedPrecondition(reason)
            } else {
                ApiError::Unavailable(reason)
            }
        })?;
        Ok(response.into_inner().body.to_vec())
    }

    /// Writes a checkpoint and purges the log, if that is due. This limits the replay at the next start.
    pub async fn maybe_checkpoint(&self) {
        let interval =
            CHECKPOINT_EVERY.max(self.map().collections.len() as u64 / CHECKPOINT_COLLECTIONS_PER_ENTRY);
        let group = self.group();
        let applied = group.applied();
        let last = self.checkpointed.load(Ordering::Relaxed);
        if applied >= last + interval
            && self.checkpointed.compare_exchange(last, applied, Ordering::Relaxed, Ordering::Relaxed).is_ok()
            && let Err(error) = group.purge(applied).await
        {
            tracing::warn!(%error, "could not purge the log of the meta group");
        }
    }

    /// Stops the Raft group.
    pub async fn stop(&self) {
        self.group().stop().await;
    }
}

/// A text field without an analyzer has the legacy rules in a message, but no new field gets them.
fn use_current_text_rules(fields: &mut BTreeMap<String, FieldType>) {
    fields.values_mut().for_each(|kind| *kind = kind.with_legacy_rules(false));
}

async fn open_group(
    folder: &Path,
    lanes: &Lanes,
    start: GroupStart,
    node_context: &NodeContext,
    published: PublishedCatalogue,
) -> Result<Group, Fault> {
    snapshot_receiver::recover(folder).map_err(|e| machine::open_fault(folder, e))?;
    let log = lanes.group(META_GROUP.0).map_err(|e| machine::open_fault(folder, e))?;
    let log_last = log.state().map_err(|e| machine::open_fault(folder, e))?.last_index;
    let mut machine = MetaMachine::open(folder, log_last, published)?;
    machine.lock_at_start()?;
    Group::open(META_GROUP, start, log, Box::new(machine), folder.to_owned(), node_context.clone()).await
}
