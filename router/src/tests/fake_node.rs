//! A fake shard node for tests: the services `Shard` and `Meta` over a simple store in memory, with injected
//! faults. Several fakes can share one store, like replicas without lag.

mod groups;
mod hits;
mod meta;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use self::hits::{as_sent, hit_records, wire};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::group::GroupBy;
use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Node, PlacementMap};
use flotilla_model::record::{Key, Record};
use flotilla_model::similar_names::most_similar;
use flotilla_model::tenant::{Limits, TenantClass, TokenBucket};
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::*;
use flotilla_proto::shard::meta_server::MetaServer;
use flotilla_proto::shard::shard_server::{Shard, ShardServer};
use flotilla_proto::shard::writes_server::WritesServer;
use flotilla_proto::{shard, v1};
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status};

/// Maximum number of records that a search returns with its hits. The router fetches the others.
pub(crate) const HIT_RECORDS_MAX: usize = 4;

/// A fault in the next call of an operation.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The node refuses the call.
    Refuse(ApiError),
    /// The node never responds.
    Hang,
    /// The node executes the call, but the response is lost.
    DropResponse,
    /// The node responds after this time.
    Slow(Duration),
}

#[derive(Clone, Debug)]
pub(crate) struct ReceivedCall {
    pub operation: &'static str,
    pub epoch: u64,
    pub timeout: Option<Duration>,
    pub view: u64,
    pub partition: u64,
    pub fresh: Option<shard::Freshness>,
}

#[derive(Default)]
struct Store {
    log_index: u64,
    records: BTreeMap<Key, Record>,
    serials: BTreeSet<(u64, u64)>,
}

/// A fake node. Clones share their state.
#[derive(Clone)]
pub(crate) struct FakeNode(Arc<Inner>);

/// The shared state of the nodes of one cluster.
struct ClusterState {
    maps: watch::Sender<Arc<PlacementMap>>,
    stores: Mutex<BTreeMap<PartitionId, Store>>,
    /// The leader of each partition. In a partition without an entry, every replica acts as the leader.
    leaders: Mutex<BTreeMap<PartitionId, Option<NodeId>>>,
    /// The limits of every tenant class.
    limits: Mutex<Limits>,
    /// The request bucket of each tenant, and the number of granted requests.
    buckets: Mutex<BTreeMap<String, (TokenBucket, u64)>>,
    began: tokio::time::Instant,
    /// Id of the cluster.
    id: Mutex<String>,
}

struct Inner {
    id: NodeId,
    common: Arc<ClusterState>,
    is_paused: watch::Sender<bool>,
    faults: Mutex<Vec<(&'static str, Fault)>>,
    /// Partitions that answer only calls for their current state.
    refused_views: Mutex<BTreeSet<PartitionId>>,
    seen: Mutex<Vec<ReceivedCall>>,
    /// Number of writes in each received message.
    write_batches: Mutex<Vec<usize>>,
    kill: Mutex<Option<oneshot::Sender<()>>>,
    /// Notified when a hanging call is dropped.
    pub cancelled: Notify,
}

/// The router does not retry a moment after this error.
fn no_history() -> Status {
    ApiError::FailedPrecondition("the fake node has no history".to_owned()).into()
}

struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl FakeNode {
    /// Creates the first node of a cluster with these node addresses.
    pub(crate) fn new(id: u64, addresses: &[&str]) -> FakeNode {
        let node = |(n, address): (usize, &&str)| {
            let id = n as u64 + 1;
            Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), *address)
        };
        let nodes = addresses.iter().enumerate().map(node).collect();
        let map = PlacementMap { epoch: Epoch(1), nodes, ..Default::default() };
        let common = ClusterState {
            maps: watch::Sender::new(Arc::new(map)),
            stores: Mutex::default(),
            leaders: Mutex::default(),
            limits: Mutex::new(TenantClass::Default.limits()),
            buckets: Mutex::default(),
            began: tokio::time::Instant::now(),
            id: Mutex::new("fake".to_owned()),
        };
        FakeNode::with_cluster(id, Arc::new(common))
    }

    fn with_cluster(id: u64, common: Arc<ClusterState>) -> FakeNode {
        FakeNode(Arc::new(Inner {
            id: NodeId(id),
            common,
            is_paused: watch::Sender::new(false),
            faults: Mutex::default(),
            refused_views: Mutex::default(),
            seen: Mutex::default(),
            write_batches: Mutex::default(),
            kill: Mutex::default(),
            cancelled: Notify::new(),
        }))
    }

    /// Sets the limits of all tenants.
    pub(crate) fn set_limits(&self, limits: Limits) {
        *self.0.common.limits.lock() = limits;
    }

    pub(crate) fn set_cluster(&self, id: &str) {
        *self.0.common.id.lock() = id.to_owned();
    }

    /// Creates another node of the same cluster.
    pub(crate) fn another_node(&self, id: u64) -> FakeNode {
        FakeNode::with_cluster(id, self.0.common.clone())
    }

    /// Makes `leader` the leader of every partition, or removes all leaders.
    pub(crate) fn lead(&self, leader: Option<u64>) {
        let map = self.map();
        let leaders = map.partitions().map(|(_, partition)| (partition.id, leader.map(NodeId)));
        *self.0.common.leaders.lock() = leaders.collect();
    }

    /// Pauses or resumes the node, like a stopped process.
    pub(crate) fn pause(&self, is_paused: bool) {
        self.0.is_paused.send_replace(is_paused);
    }

    pub(crate) fn fault(&self, operation: &'static str, fault: Fault) {
        self.0.faults.lock().push((operation, fault));
    }

    /// Makes the partition refuse all further calls for a view that an earlier call used.
    pub(crate) fn refuse_views(&self, partition: PartitionId) {
        self.0.refused_views.lock().insert(partition);
    }

    pub(crate) fn seen(&self, operation: &str) -> Vec<ReceivedCall> {
        self.0.seen.lock().iter().filter(|s| s.operation == operation).cloned().collect()
    }

    pub(crate) async fn cancelled(&self) {
        self.0.cancelled.notified().await;
    }

    pub(crate) fn map(&self) -> PlacementMap {
        PlacementMap::clone(&self.0.common.maps.borrow())
    }

    pub(crate) fn maps(&self) -> watch::Receiver<Arc<PlacementMap>> {
        self.0.common.maps.subscribe()
    }

    /// Changes the placement map. `notifies_watchers` sends it to the watchers.
    pub(crate) fn change(&self, notifies_watchers: bool, change: impl FnOnce(&mut PlacementMap)) {
        self.0.common.maps.send_if_modified(|map| {
            change(Arc::make_mut(map));
            notifies_watchers
        });
    }

    /// Returns the number of records in all partitions.
    pub(crate) fn len(&self) -> usize {
        self.0.common.stores.lock().values().map(|s| s.records.len()).sum()
    }

    /// Moves every record to the partition that owns it, like a move of slots.
    pub(crate) fn move_records_to_owners(&self, name: &str) {
        let map = self.map();
        let placement = map.collection(name).unwrap();
        let mut stores = self.0.common.stores.lock();
        let all: Vec<Record> =
            stores.values_mut().flat_map(|s| std::mem::take(&mut s.records).into_values()).collect();
        for record in all {
            let owner = placement.partition_of(&record.key).unwrap().id;
            stores.entry(owner).or_default().records.insert(record.key.clone(), record);
        }
    }

    /// Returns the node's services.
    pub(crate) fn routes(&self) -> axum::Router {
        let max = flotilla_model::limits::MESSAGE_BYTES_MAX;
        let shard = ShardServer::new(self.clone()).max_decoding_message_size(max);
        axum::Router::new()
            .route_service("/flotilla.shard.v2.Shard/{*rest}", shard)
            .route_service("/flotilla.shard.v2.Writes/{*rest}", WritesServer::new(self.clone()))
            .route_service("/flotilla.shard.v2.Meta/{*rest}", MetaServer::new(self.clone()))
            .route(
                "/flotilla.shard.v2.Backups/{*rest}",
                axum::routing::post(async || no_history().into_http::<axum::body::Body>()),
            )
    }

    pub(crate) fn serve<I, IO>(&self, incoming: I) -> tokio::task::JoinHandle<()>
    where
        I: Stream<Item = std::io::Result<IO>> + Send + 'static,
        IO: tokio::io::AsyncRead + tokio::io::AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let routes = self.routes();
        tokio::spawn(async move {
            tonic::transport::Server::builder().serve_with_incoming(routes, incoming).await.unwrap();
        })
    }

    /// Records the call, applies injected faults, rejects a stale epoch, and returns the collection.
    async fn receive<M>(
        &self,
        operation: &'static str,
        request: &Request<M>,
        target: Option<&shard::Target>,
        view: u64,
    ) -> Result<(CollectionPlacement, PartitionId), Status> {
        let target = target.cloned().unwrap();
        let timeout = flotilla_proto::call_timeout::of_request(request);
        let partition = target.partition;
        let epoch = target.epoch;
        let fresh = target.fresh;
        self.0.seen.lock().push(ReceivedCall { operation, epoch, timeout, view, partition, fresh });
        self.apply_fault(operation).await?;
        if view > 0 && self.0.refused_views.lock().contains(&PartitionId(partition)) {
            return Err(ApiError::DataLoss("the view is damaged".into()).into());
        }
        if fresh.is_none_or(|fresh| {
            fresh.consistency() == v1::Consistency::Linearizable && !fresh.allows_follower
        }) {
            self.check_leader(PartitionId(partition))?;
        }
        let map = self.map();
        let id: CollectionId = target.collection_id.parse().unwrap();
        let placement = map.collection_by_id(id).cloned();
        match placement {
            Some(p) if p.epoch.0 <= epoch => Ok((p, PartitionId(partition))),
            stale => Err(ApiError::StaleEpoch {
                seen: epoch,
                current: map.epoch.0,
                placement: stale.map(|p| Box::new(placement_to_wire(&p))),
            }
            .into()),
        }
    }

    fn check_leader(&self, partition: PartitionId) -> Result<(), Status> {
        match self.0.common.leaders.lock().get(&partition) {
            Some(leader) if *leader != Some(self.0.id) => {
                let leader = leader.map(|node| node.0);
                Err(ApiError::NotLeader { partition: partition.0, leader }.into())
            }
            _ => Ok(()),
        }
    }

    async fn apply_fault(&self, operation: &'static str) -> Result<(), Status> {
        let _ = self.0.is_paused.subscribe().wait_for(|is_paused| !is_paused).await;
        match self.take_fault(|o, fault| *o == operation && !matches!(fault, Fault::DropResponse)) {
            None | Some(Fault::DropResponse) => Ok(()),
            Some(Fault::Refuse(error)) => Err(error.into()),
            Some(Fault::Hang) => self.hang().await,
            Some(Fault::Slow(time)) => {
                tokio::time::sleep(time).await;
                Ok(())
            }
        }
    }

    fn take_fault(&self, is_selected: impl Fn(&&'static str, &Fault) -> bool) -> Option<Fault> {
        let mut faults = self.0.faults.lock();
        let index = faults.iter().position(|(operation, fault)| is_selected(operation, fault))?;
        Some(faults.remove(index).1)
    }

    async fn hang<T>(&self) -> T {
        let _notifier = NotifyOnDrop(&self.0.cancelled);
        std::future::pending().await
    }

    fn matching(
        &self,
        placement: &CollectionPlacement,
        partition: PartitionId,
        filter: Option<v1::Filter>,
    ) -> Result<(Vec<Record>, u64), Status> {
        assert_eq!(filter.as_ref().map_or(0, flotilla_proto::convert::expression_bytes), 0, "{filter:?}");
        let filter =
            filter.map(flotilla_proto::convert::node_filter_from_wire).transpose().map_err(invalid)?;
        let compiled =
            filter.map(|f| CompiledFilter::new(&f, &placement.spec)).transpose().map_err(invalid)?;
        let mut stores = self.0.common.stores.lock();
        let store = stores.entry(partition).or_default();
        let is_match = |r: &&Record| {
            compiled
                .as_ref()
                .is_none_or(|c| c.matches_record(&r.key, &r.payload, &|name| r.vectors.contains_key(name)))
        };
        Ok((store.records.values().filter(is_match).cloned().collect(), store.log_index))
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[flotilla_proto::async_service]
impl Shard for FakeNode {
    async fn digests(&self, r: Request<shard::DigestsRequest>) -> Reply<shard::DigestsResponse> {
        let (_, partition) = self.receive("digests", &r, r.get_ref().target.as_ref(), 0).await?;
        let log_index = self.0.common.stores.lock().entry(partition).or_default().log_index;
        let replica = v1::ReplicaDigest {
            partition: partition.0,
            node: self.0.id.0,
            log_index,
            digest: "0".into(),
            ..Default::default()
        };
        Ok(Response::new(shard::DigestsResponse { replicas: vec![replica] }))
    }

    async fn write(&self, r: Request<shard::WriteRequest>) -> Result<Response<shard::WriteResponse>, Status> {
        use shard::write_request::Command;
        let (placement, partition) = self.receive("write", &r, r.get_ref().target.as_ref(), 0).await?;
        let message = r.into_inner();
        let matching_records = match &message.command {
            Some(Command::DeleteFilter(f)) => self.matching(&placement, partition, Some(f.clone()))?.0,
            Some(Command::PatchMatching(m)) => self.matching(&placement, partition, m.filter.clone())?.0,
            _ => Vec::new(),
        };
        let response = self.apply(partition, message, &matching_records)?;
        if self.take_fault(|o, fault| *o == "write" && matches!(fault, Fault::DropResponse)).is_some() {
            return self.hang().await;
        }
        Ok(Response::new(response))
    }

    async fn import(&self, _: Request<shard::ImportRequest>) -> Reply<shard::ImportResponse> {
        Err(Status::unimplemented("the fake node does not move slots"))
    }

    async fn timeline(&self, _: Request<shard::TimelineRequest>) -> Reply<shard::TimelineResponse> {
        Err(no_history())
    }

    async fn fork(&self, _: Request<shard::ForkRequest>) -> Result<Response<shard::ForkResponse>, Status> {
        Err(no_history())
    }

    async fn neighbors(&self, _: Request<shard::NeighborsRequest>) -> Reply<shard::SearchBatchResponse> {
        Err(Status::unimplemented("the fake node returns no tables"))
    }

    async fn search_batch(
        &self,
        r: Request<shard::SearchBatchRequest>,
    ) -> Result<Response<shard::SearchBatchResponse>, Status> {
        hits::search_batch(self, r).await.map(Response::new)
    }

    async fn search(
        &self,
        r: Request<shard::SearchRequest>,
    ) -> Result<Response<shard::SearchResponse>, Status> {
        let view = r.get_ref().view;
        let (placement, partition) = self.receive("search", &r, r.get_ref().target.as_ref(), view).await?;
        let message = as_sent(r);
        let terms = hits::term_query(self, &placement, partition, &message)?;
        let shard::SearchRequest { search, without, groups: wanted_groups, .. } = message;
        let search = search.unwrap();
        assert_eq!(search.recommend, None);
        let (records, log_index) = self.matching(&placement, partition, search.filter.clone())?;
        let mut hits = hits::hits(&placement.spec, &search, terms, &records);
        hits.retain(|hit| !without.contains(&key_to_wire(&hit.1)));
        let limit = search.limit.unwrap() as usize;
        let hits = hits.into_iter().map(|(distance, key, version)| {
            let key = Some(key_to_wire(&key));
            shard::PartialHit { key, distance, version }
        });
        let mut response = shard::SearchResponse {
            log_index,
            plan: Some(v1::PartitionPlan { plan: "exact".into(), rounds: 1, ..Default::default() }),
            ..Default::default()
        };
        if search.group_by.is_empty() {
            response.hits = hits.take(limit).collect();
            response.records = hit_records(&search, &response.hits, &records);
        } else {
            let group_by = GroupBy::new(&search.group_by, &placement.spec).map_err(invalid)?;
            let size = search.group_size as usize;
            response.groups = groups::naive(&group_by, &records, hits.collect(), size, limit, &wanted_groups);
        }
        Ok(Response::new(response))
    }

    async fn text_stats(
        &self,
        r: Request<shard::TextStatsRequest>,
    ) -> Result<Response<shard::TextStatsResponse>, Status> {
        let view = r.get_ref().view;
        let (placement, partition) =
            self.receive("text_stats", &r, r.get_ref().target.as_ref(), view).await?;
        let message = as_sent(r);
        let (records, log_index) = self.matching(&placement, partition, message.filter.clone())?;
        Ok(Response::new(hits::text_stats(&placement.spec, message, &records, log_index)))
    }

    async fn get(&self, r: Request<shard::GetRequest>) -> Result<Response<shard::GetResponse>, Status> {
        let view = r.get_ref().view;
        let (_, partition) = self.receive("get", &r, r.get_ref().target.as_ref(), view).await?;
        let message = r.into_inner();
        let mut stores = self.0.common.stores.lock();
        let store = stores.entry(partition).or_default();
        let key = |key: v1::Key| key_from_wire("k", Some(key)).unwrap();
        let found = message.keys.into_iter().filter_map(|k| store.records.get(&key(k)).cloned());
        let with_payload = message.with_payload;
        let with_vectors = message.with_vectors;
        let records = found.map(|r| wire(r, with_payload, with_vectors, &message.fields)).collect();
        Ok(Response::new(shard::GetResponse { records, log_index: store.log_index }))
    }

    async fn scan(&self, r: Request<shard::ScanRequest>) -> Result<Response<shard::ScanResponse>, Status> {
        let view = r.get_ref().view;
        let (placement, partition) = self.receive("scan", &r, r.get_ref().target.as_ref(), view).await?;
        let message = as_sent(r);
        let (mut records, log_index) = self.matching(&placement, partition, message.filter.clone())?;
        if !message.key_prefix.is_empty() {
            records.retain(|record| record.key.has_prefix(&message.key_prefix));
        }
        if message.before.is_some() {
            let before = key_from_wire("before", message.before.clone()).unwrap();
            records.retain(|record| record.key < before);
        }
        let key = |record: &Record| record.key.to_bytes();
        let shard::ScanRequest { order_by, descending, then_by, .. } = &message;
        let order = scan_order_from_wire(order_by, *descending, None, then_by).map_err(invalid)?;
        let order = order.check(&placement.spec).map_err(invalid)?;
        let position =
            |r: &Record| order.as_ref().map_or_else(|| key(r), |order| order.position(&r.payload, &r.key));
        let after = message.after.map(|k| key_from_wire("after", Some(k)).unwrap().to_bytes());
        let after = after.or(Some(message.after_position)).filter(|after| !after.is_empty());
        let mut records: Vec<(Vec<u8>, Record)> = records.into_iter().map(|r| (position(&r), r)).collect();
        records.sort_by(|a, b| a.0.cmp(&b.0));
        let mut rest = records.into_iter().filter(|r| after.as_ref().is_none_or(|after| r.0 > *after));
        let page = rest.by_ref().take(message.limit as usize);
        let (places, records): (Vec<_>, Vec<_>) = page
            .map(|(position, r)| {
                (position, wire(r, message.with_payload, message.with_vectors, &message.fields))
            })
            .unzip();
        let places = if order.is_some() { places } else { vec![] };
        Ok(Response::new(shard::ScanResponse {
            records,
            more: rest.next().is_some(),
            log_index,
            positions: places,
            ..Default::default()
        }))
    }

    async fn count(&self, r: Request<shard::CountRequest>) -> Result<Response<shard::CountResponse>, Status> {
        let (placement, partition) = self.receive("count", &r, r.get_ref().target.as_ref(), 0).await?;
        let (records, log_index) = self.matching(&placement, partition, as_sent(r).filter)?;
        Ok(Response::new(shard::CountResponse { count: records.len() as u64, log_index }))
    }

    async fn unknown_fields(
        &self,
        r: Request<shard::UnknownFieldsRequest>,
    ) -> Result<Response<shard::UnknownFieldsResponse>, Status> {
        let (placement, partition) =
            self.receive("unknown_fields", &r, r.get_ref().target.as_ref(), 0).await?;
        let (records, log_index) = self.matching(&placement, partition, None)?;
        let names: BTreeSet<&String> = records.iter().flat_map(|record| record.payload.keys()).collect();
        let unknown = r.into_inner().fields.into_iter().filter(|field| !names.contains(field));
        let similar = |field: &str| most_similar(field, names.iter().map(|name| name.as_str()));
        let unknown = unknown.map(|field| shard::UnknownField {
            similar: similar(&field).unwrap_or_default().to_owned(),
            field,
        });
        let unknown = unknown.collect();
        Ok(Response::new(shard::UnknownFieldsResponse {
            log_index,
            has_records: !records.is_empty(),
            unknown,
        }))
    }

    async fn aggregate(
        &self,
        r: Request<shard::AggregateRequest>,
    ) -> Result<Response<shard::AggregateResponse>, Status> {
        let (placement, partition) = self.receive("aggregate", &r, r.get_ref().target.as_ref(), 0).await?;
        let message = as_sent(r);
        let (records, log_index) = self.matching(&placement, partition, message.filter)?;
        let payloads: Vec<_> = records.iter().map(|record| &record.payload).collect();
        let aggregations = aggregations_from_wire(message.aggregations, &placement.spec).map_err(invalid)?;
        let counted =
            flotilla_tests::aggregate::aggregate_naively(&payloads, &aggregations).encode().unwrap();
        Ok(Response::new(shard::AggregateResponse { counted, log_index }))
    }

    async fn status(
        &self,
        r: Request<shard::StatusRequest>,
    ) -> Result<Response<shard::StatusResponse>, Status> {
        let (placement, partition) = self.receive("status", &r, r.get_ref().target.as_ref(), 0).await?;
        let (records, log_index) = self.matching(&placement, partition, None)?;
        let status = v1::CollectionStatus {
            records: records.len() as u64,
            segments: 1,
            index_progress: 1.0,
            index_eta_ms: Some(0),
            ..Default::default()
        };
        Ok(Response::new(shard::StatusResponse { status: Some(status), log_index }))
    }
}

impl FakeNode {
    pub(crate) fn id(&self) -> NodeId {
        self.0.id
    }

    /// Makes every replica act as the leader.
    pub(crate) fn let_every_replica_lead(&self) {
        self.0.common.leaders.lock().clear();
    }

    /// Returns the highest log index of all partitions.
    pub(crate) fn log_index(&self) -> u64 {
        self.0.common.stores.lock().values().map(|store| store.log_index).max().unwrap_or(0)
    }

    /// Serves on a separate thread, so that the node can be killed.
    pub(crate) fn serve_apart(&self, listener: std::net::TcpListener) {
        let (kill, killed) = oneshot::channel::<()>();
        *self.0.kill.lock() = Some(kill);
        let fake = self.clone();
        listener.set_nonblocking(true).unwrap();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                fake.serve(tokio_stream::wrappers::TcpListenerStream::new(listener));
                drop(fake);
                drop(killed.await);
            });
        });
    }

    /// Closes the port and all connections.
    pub(crate) fn kill(&self) {
        self.0.kill.lock().take();
    }
}

/// Timeout for anything that the tests expect to happen.
pub(crate) const SOON: Duration = Duration::from_secs(20);
