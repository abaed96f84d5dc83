//! gRPC service of the meta group: collections, plans, scaling, rate limits and the placement map.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_meta::catalogue::lost_nodes::EPOCH_GAP;
use flotilla_meta::catalogue::{Change, Outcome, Owner};
use flotilla_model::Violation;
use flotilla_model::ids::Epoch;
use flotilla_model::limits::{PARTITIONS_MAX, REPLICATION_FACTOR_DEFAULT};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::{Hnsw, IndexKind, Quantization, TargetRecall};
use flotilla_model::template::is_template;
use flotilla_model::tenant::{TenantClass, check_tenant};
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{
    MapParts, alias_changes_from_wire, collection_change_from_wire, collection_to_wire, limits_to_wire,
    spec_from_wire, tenancy_from_wire,
};
use flotilla_proto::shard::{self, meta_server};
use flotilla_proto::v1;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use smart_default::SmartDefault;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};

use super::history;
use super::moves::MovePlanner;
use super::node_handles::NodeHandles;
use super::replace::{change_from_wire, outcome_to_wire};
use super::report::NodeReporter;
use super::{RpcResult, compaction, node_status, respond, scaling, time_left, with_timeout};

/// How long a watch waits for the first current map of this node. A router waits twice as long for the
/// response.
const CURRENT_MAP_TIMEOUT: Duration = Duration::from_millis(500);

/// The service: see the module.
pub(crate) struct MetaService {
    pub node: NodeHandles,
    pub mover: MovePlanner,
    pub reporter: Arc<NodeReporter>,
    pub defaults: CollectionDefaults,
}

/// Settings of new collections that do not specify them.
#[derive(Clone, Copy, Debug, SmartDefault)]
pub struct CollectionDefaults {
    /// Number of partitions; 0: one.
    pub partitions: u32,
    /// Number of voting replicas per partition; 0: one per node, up to the default replication factor.
    pub replication_factor: u32,
    /// Whether to partition keys by range instead of by hash.
    pub is_range: bool,
    /// Index for vectors without one.
    pub index: IndexKind,
    /// Quantization for HNSW indexes that do not specify it; `None`: full vectors only.
    #[default(Some(Quantization::default()))]
    pub quantization: Option<Quantization>,
    /// Target recall of approximate indexes that do not specify it; `None`: the target follows the size of
    /// the collection.
    pub target_recall: Option<TargetRecall>,
}

impl CollectionDefaults {
    /// Sets the missing values of `spec`.
    fn fill(&self, spec: &mut v1::CollectionSpec) {
        if spec.replication_factor == 0 {
            spec.replication_factor = self.replication_factor;
        }
        if self.is_range && spec.strategy() == v1::Strategy::Unspecified && spec.shard_delimiter.is_empty() {
            spec.set_strategy(v1::Strategy::Range);
        }
        if spec.partitions == 0 {
            // Most collections of a template stay small.
            let configured = if is_template(&spec.name) { 1 } else { self.partitions };
            spec.partitions = partitions_for(spec, configured);
        }
        self.fill_vectors(&mut spec.vectors);
    }

    /// Sets the missing index, quantization and target recall of vectors.
    fn fill_vectors(&self, vectors: &mut std::collections::BTreeMap<String, v1::VectorParams>) {
        for vector in vectors.values_mut().filter(|vector| !is_list(vector)) {
            if vector.index() == v1::IndexKind::Unspecified && vector.hnsw.is_none() {
                match (self.index.hnsw(), self.index) {
                    (None, IndexKind::Lsh(_)) => vector.set_index(v1::IndexKind::Lsh),
                    (None, _) => vector.set_index(v1::IndexKind::Flat),
                    (Some(&Hnsw { m, ef_construction, ef_search }), _) => {
                        let preset = String::new();
                        vector.hnsw = Some(v1::HnswParams { preset, m, ef_construction, ef_search });
                    }
                }
            }
            let is_graph = matches!(vector.index(), v1::IndexKind::Hnsw | v1::IndexKind::Unspecified);
            if is_graph && vector.quantization() == v1::Quantization::Unspecified {
                vector.set_quantization(match self.quantization {
                    Some(Quantization::Scalar) => v1::Quantization::Scalar,
                    Some(Quantization::Binary) => v1::Quantization::Binary,
                    Some(Quantization::Product) => v1::Quantization::Product,
                    None => v1::Quantization::None,
                });
            }
        }
        for vector in vectors.values_mut() {
            let is_approximate = match vector.index() {
                v1::IndexKind::Hnsw | v1::IndexKind::Lsh => true,
                v1::IndexKind::Flat => false,
                v1::IndexKind::Unspecified => vector.hnsw.is_some(),
            };
            if is_approximate && vector.target_recall.is_none() {
                vector.target_recall = self.target_recall.map(f32::from);
            }
        }
    }
}

fn is_list(vector: &v1::VectorParams) -> bool {
    matches!(vector.kind(), v1::VectorKind::Sparse | v1::VectorKind::Multi)
}

/// Returns the configured number of partitions, or else one: further ones make searches more expensive, and
/// never merge. With strategy `range`, there cannot be more partitions than ranges.
fn partitions_for(spec: &v1::CollectionSpec, configured: u32) -> u32 {
    let wanted = configured as usize;
    let ranges = spec.split_points.len() + 1;
    let partitions = if spec.strategy() == v1::Strategy::Range { wanted.min(ranges) } else { wanted };
    partitions.clamp(1, PARTITIONS_MAX as usize) as u32
}

/// Returns a warning, and logs it, if a new collection of a cluster has fewer replicas than the default.
fn replica_warning(placement: &CollectionPlacement, shard_nodes: usize) -> Option<String> {
    let replicas = placement.replicas_min();
    if shard_nodes < 2 || placement.spec.replication_factor != 0 || replicas >= REPLICATION_FACTOR_DEFAULT {
        return None;
    }
    let warning = format!(
        "the collection has {replicas} of {REPLICATION_FACTOR_DEFAULT} replicas, because too few shard nodes answer. Until the cluster \
         has added the others, it does not survive the loss of a node"
    );
    tracing::warn!(collection = placement.spec.name, "{warning}");
    Some(warning)
}

impl MetaService {
    async fn change_names(&self, change: Change) -> Result<shard::SetNameResponse, ApiError> {
        let NodeHandles { registry, meta, .. } = &self.node;
        let limit = if meta.group().is_leader() { registry.resources().memory_fraction(1) } else { u64::MAX };
        let _reserved = match &change {
            Change::Branch(restored, origin) if origin.displaced.is_none() => {
                Some(registry.capacity.reserve(&meta.map(), &restored.spec, limit)?)
            }
            _ => None,
        };
        Ok(shard::SetNameResponse { epoch: meta.change_map(change).await?.0 })
    }

    /// The response contains only an epoch with the collection.
    async fn create_from_template(
        &self,
        name: String,
        owner: Option<Owner>,
    ) -> Result<v1::CreateCollectionResponse, ApiError> {
        let NodeHandles { registry, meta, .. } = &self.node;
        // A stale map can lack the template.
        meta.read_fence().await?;
        let map = meta.map();
        let template =
            map.template_of(&name).ok_or_else(|| ApiError::NotFound("collection", name.clone()))?;
        let spec = template.spec.instantiate(name);
        let _reserved = registry.capacity.reserve(&map, &spec, registry.resources().memory_fraction(1))?;
        let epoch = match map.resolve(&spec.name) {
            Some(_) => map.epoch,
            None => meta.create_from_template(spec, owner).await?,
        };
        let collection = Some(v1::Collection { epoch: epoch.0, ..Default::default() });
        Ok(v1::CreateCollectionResponse { collection, warnings: Vec::new() })
    }
}

#[flotilla_proto::async_service]
impl meta_server::Meta for MetaService {
    async fn plan(&self, request: Request<v1::PlanRequest>) -> RpcResult<v1::PlanResponse> {
        respond(time_left(&request), self.mover.plan(request.into_inner())).await
    }

    async fn apply(&self, request: Request<v1::ApplyRequest>) -> RpcResult<v1::ApplyResponse> {
        respond(time_left(&request), self.mover.apply(request.into_inner())).await
    }

    async fn moves(&self, request: Request<v1::MovesRequest>) -> RpcResult<v1::MovesResponse> {
        respond(time_left(&request), self.mover.moves()).await
    }

    async fn control(&self, request: Request<v1::ControlRequest>) -> RpcResult<v1::ControlResponse> {
        with_timeout(time_left(&request), self.mover.control(request.into_inner())).await?;
        Ok(Response::new(v1::ControlResponse {}))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        respond(time_left(&request), scaling::status(&self.node.meta)).await
    }

    async fn scale(&self, request: Request<v1::ScaleRequest>) -> RpcResult<v1::ScaleResponse> {
        let timeout = time_left(&request);
        let to = request.into_inner().to;
        respond(timeout, async {
            self.node.meta.change(Change::Scale(to)).await?;
            Ok(v1::ScaleResponse { status: Some(scaling::status(&self.node.meta).await?) })
        })
        .await
    }

    async fn operate(&self, request: Request<v1::OperateRequest>) -> RpcResult<v1::StatusResponse> {
        respond(time_left(&request), scaling::operate(&self.node.meta, request.into_inner())).await
    }

    async fn create(
        &self,
        request: Request<shard::CreateRequest>,
    ) -> RpcResult<v1::CreateCollectionResponse> {
        let timeout = time_left(&request);
        let shard::CreateRequest { spec, tenancy, from_template } = request.into_inner();
        let owner = tenancy.map(tenancy_from_wire).transpose().map_err(invalid)?.map(Owner::from);
        if !from_template.is_empty() {
            return respond(timeout, self.create_from_template(from_template, owner)).await;
        }
        let mut spec = spec.ok_or_else(|| Violation::new("spec", "is missing")).map_err(invalid)?;
        let shard_nodes = self.node.meta.map().nodes.iter().filter(|node| node.accepts_replicas()).count();
        self.defaults.fill(&mut spec);
        let spec = spec_from_wire(spec).map_err(invalid)?;
        respond(timeout, async {
            schedule::prepare(200 * spec.word_list_bytes()).await;
            let NodeHandles { registry, meta, .. } = &self.node;
            // The map of a follower can be stale, and its proposal only returns the leader.
            let limit =
                if meta.group().is_leader() { registry.resources().memory_fraction(1) } else { u64::MAX };
            let _reserved = registry.capacity.reserve(&meta.map(), &spec, limit)?;
            let placement = self.node.meta.create(spec, owner).await?;
            self.node.registry.wait_for_epoch(placement.epoch, timeout).await?;
            let warnings = replica_warning(&placement, shard_nodes).into_iter().collect();
            Ok(v1::CreateCollectionResponse { collection: Some(collection_to_wire(&placement)), warnings })
        })
        .await
    }

    async fn update(
        &self,
        request: Request<v1::UpdateCollectionRequest>,
    ) -> RpcResult<v1::UpdateCollectionResponse> {
        let timeout = time_left(&request);
        let mut request = request.into_inner();
        // A target for all vectors includes the new ones, so it overrides the default of the server.
        let has_common_target = request.target_recall.contains_key("")
            || request.reset_target_recall.iter().any(String::is_empty);
        let target_recall = self.defaults.target_recall.filter(|_| !has_common_target);
        CollectionDefaults { target_recall, ..self.defaults }.fill_vectors(&mut request.add_vectors);
        let name = request.name.clone();
        let change = collection_change_from_wire(request).map_err(invalid)?;
        respond(timeout, async {
            let placement = self.node.meta.update(name, change).await?;
            self.node.registry.wait_for_epoch(placement.epoch, timeout).await?;
            Ok(v1::UpdateCollectionResponse {
                collection: Some(collection_to_wire(&placement)),
                undo: String::new(),
            })
        })
        .await
    }

    async fn complete_fill(
        &self,
        request: Request<shard::CompleteFillRequest>,
    ) -> RpcResult<shard::CompleteFillResponse> {
        let timeout = time_left(&request);
        let shard::CompleteFillRequest { collection_id, column } = request.into_inner();
        let id =
            collection_id.parse().map_err(|_| invalid(Violation::new("collection_id", "is not an id")))?;
        with_timeout(timeout, self.node.meta.change_map(Change::CompleteFill(id, column))).await?;
        Ok(Response::new(shard::CompleteFillResponse {}))
    }

    async fn update_key(
        &self,
        request: Request<shard::UpdateKeyRequest>,
    ) -> RpcResult<shard::UpdateKeyResponse> {
        let timeout = time_left(&request);
        let shard::UpdateKeyRequest { id, tenant, definition } = request.into_inner();
        let change = if definition.is_empty() {
            Change::RevokeKey { id, tenant }
        } else {
            Change::AddKey { id, tenant, definition }
        };
        let epoch = with_timeout(timeout, self.node.meta.change_map(change)).await?;
        Ok(Response::new(shard::UpdateKeyResponse { epoch: epoch.0 }))
    }

    async fn list_syncs(&self, request: Request<v1::ListSyncsRequest>) -> RpcResult<v1::ListSyncsResponse> {
        with_timeout(time_left(&request), self.node.meta.read_fence()).await?;
        let name = request.into_inner().name;
        let mut syncs = self.node.meta.syncs();
        syncs.retain(|sync| name.is_empty() || sync.name == name);
        Ok(Response::new(v1::ListSyncsResponse { syncs }))
    }

    async fn update_sync(
        &self,
        request: Request<v1::UpdateSyncRequest>,
    ) -> RpcResult<v1::UpdateSyncResponse> {
        let timeout = time_left(&request);
        let request = request.into_inner();
        let update = self.node.meta.update_sync(request.action(), request.sync.unwrap_or_default());
        Ok(Response::new(v1::UpdateSyncResponse { term: with_timeout(timeout, update).await? }))
    }

    async fn await_position(&self, request: Request<shard::SyncPosition>) -> RpcResult<shard::SyncPosition> {
        respond(time_left(&request), self.node.meta.await_position(request.into_inner())).await
    }

    async fn update_aliases(
        &self,
        request: Request<v1::UpdateAliasesRequest>,
    ) -> RpcResult<v1::UpdateAliasesResponse> {
        let timeout = time_left(&request);
        let changes = alias_changes_from_wire(request.into_inner().changes).map_err(invalid)?;
        let change = Change::UpdateAliasesAt(changes, flotilla_env::clock::unix_millis());
        let epoch = with_timeout(timeout, self.node.meta.change_map(change)).await?;
        Ok(Response::new(v1::UpdateAliasesResponse { epoch: epoch.0 }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteCollectionRequest>,
    ) -> RpcResult<v1::DeleteCollectionResponse> {
        let timeout = time_left(&request);
        let v1::DeleteCollectionRequest { name, tenant, .. } = request.into_inner();
        with_timeout(timeout, async {
            if !tenant.is_empty() {
                check_tenant("tenant", &tenant)?;
                return self.node.meta.change_all(Change::DeleteTenant(tenant)).await;
            }
            let epoch = self.node.meta.change_map(Change::Delete { name }).await?;
            self.node.registry.wait_for_epoch(epoch, timeout).await
        })
        .await?;
        Ok(Response::new(v1::DeleteCollectionResponse::default()))
    }

    async fn commit_branch(
        &self,
        request: Request<shard::CommitBranchRequest>,
    ) -> RpcResult<shard::SetNameResponse> {
        respond(time_left(&request), async {
            self.change_names(history::branch_from_wire(request.into_inner())?).await
        })
        .await
    }

    async fn set_name(&self, request: Request<shard::SetNameRequest>) -> RpcResult<shard::SetNameResponse> {
        respond(time_left(&request), async {
            self.change_names(history::name_change_from_wire(request.into_inner())?).await
        })
        .await
    }

    async fn replace(&self, request: Request<shard::ReplaceRequest>) -> RpcResult<shard::ReplaceResponse> {
        let timeout = time_left(&request);
        let change = change_from_wire(&request.into_inner()).map_err(invalid)?;
        match with_timeout(timeout, self.node.meta.change(change)).await? {
            Outcome::Replaced { epoch, committed } => Ok(Response::new(outcome_to_wire(epoch, committed))),
            other => {
                Err(ApiError::Internal(format!("unexpected outcome of a replacement: {other:?}")).into())
            }
        }
    }

    async fn lease(&self, request: Request<shard::LeaseRequest>) -> RpcResult<shard::LeaseResponse> {
        let timeout = time_left(&request);
        let shard::LeaseRequest { tenant, class, wanted, overdrawn, model_tokens_per_minute } =
            request.into_inner();
        check_tenant("tenant", &tenant).map_err(invalid)?;
        let class = TenantClass::from_name("class", &class).map_err(invalid)?;
        let meta = &self.node.meta;
        let (granted, limits) = if let Some(per_minute) = model_tokens_per_minute {
            (meta.lease_model_tokens(&tenant, per_minute, wanted, overdrawn)?, None)
        } else {
            let (granted, limits) =
                with_timeout(timeout, meta.lease(&tenant, class, wanted, overdrawn)).await?;
            (granted, Some(limits_to_wire(&limits)))
        };
        Ok(Response::new(shard::LeaseResponse {
            granted: granted.count,
            retry_after_ms: u64::try_from(granted.retry_after.as_millis()).unwrap_or(u64::MAX),
            limits,
            last_minute: granted.last_minute,
        }))
    }

    async fn node(&self, request: Request<shard::NodeRequest>) -> RpcResult<shard::NodeResponse> {
        let shard::NodeRequest { cluster, marks, only_time } = request.into_inner();
        if only_time {
            let time_ms = flotilla_env::clock::unix_millis();
            return Ok(Response::new(shard::NodeResponse { time_ms, ..Default::default() }));
        }
        if cluster == self.node.peers.cluster().to_string() {
            marks
                .into_iter()
                .take(flotilla_model::limits::NODES_MAX)
                .for_each(|mark| self.node.peers.guard().record(mark));
        }
        Ok(Response::new(node_status::leaderships(&self.node)))
    }

    async fn report(&self, request: Request<shard::ReportRequest>) -> RpcResult<shard::ReportResponse> {
        Ok(Response::new(self.reporter.report(request.into_inner()).await))
    }

    async fn record_traffic(
        &self,
        request: Request<shard::RecordTrafficRequest>,
    ) -> RpcResult<shard::RecordTrafficResponse> {
        Ok(Response::new(self.reporter.record_traffic(request.into_inner())))
    }

    async fn compact(
        &self,
        request: Request<shard::CompactRequest>,
    ) -> RpcResult<v1::CompactCollectionResponse> {
        let timeout = time_left(&request);
        let work = compaction::compact(&self.node.registry, &self.node.meta, request.into_inner());
        respond(timeout, work).await
    }

    async fn describe(&self, request: Request<v1::DescribeRequest>) -> RpcResult<v1::DescribeResponse> {
        with_timeout(time_left(&request), self.node.meta.read_fence()).await?;
        let v1::DescribeRequest { without_collections, accepts_parts, known_epoch, .. } =
            request.into_inner();
        let base = self.node.meta.recent_map(Epoch(known_epoch)).filter(|_| !without_collections);
        let map = self.node.meta.map();
        let map = if without_collections { Arc::new(map.members()) } else { map };
        Ok(Response::new(v1::DescribeResponse {
            placement: MapParts::new(&map, base.as_deref(), accepts_parts).map_err(invalid)?.next(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Default::default()
        }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::PlacementMap, Status>> + Send>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let v1::WatchRequest { after_epoch: after, known_epoch, .. } = request.into_inner();
        // After a restart, the map can lack its last changes. A router would report that new collections do
        // not exist.
        self.node.registry.wait_for_current_map(CURRENT_MAP_TIMEOUT).await.map_err(|_| {
            ApiError::Unavailable(
                "this node has restarted and waits for a quorum of the meta group".to_owned(),
            )
        })?;
        if after > self.node.meta.map().epoch.0 {
            let reason = format!(
                "this node has map epoch {}, older than {after}: use another node",
                self.node.meta.map().epoch
            );
            return Err(ApiError::Unavailable(reason).into());
        }
        // The channel contains only the newest map: a slow client skips epochs, and maps never queue up.
        let maps = WatchStream::new(self.node.meta.watch());
        let mut sent = self.node.meta.recent_map(Epoch(known_epoch));
        let parts = maps.map(move |map: Arc<PlacementMap>| {
            // After a recovery, the caller can have changes that only the lost nodes had stored.
            let base = sent.replace(map.clone()).filter(|base| map.epoch.0 < base.epoch.0 + EPOCH_GAP);
            let parts = MapParts::new(&map, base.as_deref(), true).map_err(invalid);
            parts.map(|parts| futures::stream::iter(parts.map(Ok::<_, Status>)))
        });
        let newer = parts.try_flatten();
        Ok(Response::new(Box::pin(newer.take_until(self.node.meta.streams_ended()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(defaults: CollectionDefaults, index: v1::IndexKind) -> v1::VectorParams {
        let vector = v1::VectorParams { dims: 4, index: index.into(), ..Default::default() };
        let vectors = [("a".to_owned(), vector)].into();
        let mut spec = v1::CollectionSpec { name: "c".into(), vectors, ..Default::default() };
        defaults.fill(&mut spec);
        spec.vectors.remove("a").unwrap()
    }

    #[test]
    fn collection_starts_with_one_partition() {
        let partitions = |defaults: CollectionDefaults, spec: &v1::CollectionSpec| {
            let mut spec = spec.clone();
            defaults.fill(&mut spec);
            spec.partitions
        };
        let defaults = CollectionDefaults::default();
        let spec = v1::CollectionSpec::default();
        assert_eq!(partitions(defaults, &spec), 1);
        assert_eq!(partitions(CollectionDefaults { partitions: 7, ..defaults }, &spec), 7);
        assert_eq!(partitions(defaults, &v1::CollectionSpec { partitions: 5, ..spec.clone() }), 5);
        let by_range = CollectionDefaults { is_range: true, ..defaults };
        assert_eq!(partitions(by_range, &spec), 1, "there is one range");
        assert_eq!(partitions(CollectionDefaults { partitions: 7, ..by_range }, &spec), 1);
        let two_ranges = v1::CollectionSpec { split_points: vec![v1::Key::default()], ..spec };
        assert_eq!(partitions(CollectionDefaults { partitions: 7, ..by_range }, &two_ranges), 2);
    }

    #[test]
    fn quantization_default_applies_only_to_hnsw() {
        let defaults = CollectionDefaults::default();
        assert_eq!(filled(defaults, v1::IndexKind::Hnsw).quantization(), v1::Quantization::Scalar);
        assert_eq!(filled(defaults, v1::IndexKind::Flat).quantization(), v1::Quantization::Unspecified);
        let flat = CollectionDefaults { index: IndexKind::Flat, ..defaults };
        assert_eq!(filled(flat, v1::IndexKind::Hnsw).quantization(), v1::Quantization::Scalar);
        assert_eq!(filled(flat, v1::IndexKind::Unspecified).index(), v1::IndexKind::Flat);
        assert_eq!(filled(flat, v1::IndexKind::Unspecified).quantization(), v1::Quantization::Unspecified);
        let unquantized = CollectionDefaults { quantization: None, ..defaults };
        assert_eq!(filled(unquantized, v1::IndexKind::Hnsw).quantization(), v1::Quantization::None);
    }
}
