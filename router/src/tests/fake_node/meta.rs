//! The meta service of the fake node.

use std::time::Duration;

use flotilla_model::ids::{Epoch, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Partition};
use flotilla_model::ring;
use flotilla_model::tenant::TokenBucket;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::*;
use flotilla_proto::shard::meta_server::Meta;
use flotilla_proto::{shard, v1};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::FakeNode;
use crate::nodes::deadline::now_ms;

fn unsupported<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("the fake node does not implement this"))
}

#[flotilla_proto::async_service]
impl Meta for FakeNode {
    async fn commit_branch(
        &self,
        _: Request<shard::CommitBranchRequest>,
    ) -> Result<Response<shard::SetNameResponse>, Status> {
        unsupported()
    }

    /// Only deletes a collection, and keeps no history of it.
    async fn set_name(
        &self,
        r: Request<shard::SetNameRequest>,
    ) -> Result<Response<shard::SetNameResponse>, Status> {
        let id = r.into_inner().displaced.unwrap().collection_id.parse().unwrap();
        let name = self.map().collection_by_id(id).unwrap().spec.name.clone();
        self.delete(Request::new(v1::DeleteCollectionRequest { name, ..Default::default() })).await?;
        Ok(Response::new(shard::SetNameResponse { epoch: self.map().epoch.0 }))
    }

    async fn plan(&self, _: Request<v1::PlanRequest>) -> Result<Response<v1::PlanResponse>, Status> {
        unsupported()
    }

    async fn apply(&self, _: Request<v1::ApplyRequest>) -> Result<Response<v1::ApplyResponse>, Status> {
        unsupported()
    }

    async fn report(
        &self,
        _: Request<shard::ReportRequest>,
    ) -> Result<Response<shard::ReportResponse>, Status> {
        unsupported()
    }

    async fn record_traffic(
        &self,
        _: Request<shard::RecordTrafficRequest>,
    ) -> Result<Response<shard::RecordTrafficResponse>, Status> {
        unsupported()
    }

    async fn compact(
        &self,
        _: Request<shard::CompactRequest>,
    ) -> Result<Response<v1::CompactCollectionResponse>, Status> {
        unsupported()
    }

    async fn moves(&self, _: Request<v1::MovesRequest>) -> Result<Response<v1::MovesResponse>, Status> {
        Ok(Response::new(v1::MovesResponse { epoch: self.map().epoch.0, ..Default::default() }))
    }

    async fn control(&self, _: Request<v1::ControlRequest>) -> Result<Response<v1::ControlResponse>, Status> {
        unsupported()
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        unsupported()
    }

    async fn node(&self, _: Request<shard::NodeRequest>) -> Result<Response<shard::NodeResponse>, Status> {
        let _ = self.0.is_paused.subscribe().wait_for(|is_paused| !is_paused).await;
        let cluster = self.0.common.id.lock().clone();
        Ok(Response::new(shard::NodeResponse {
            cluster,
            node: self.0.id.0,
            time_ms: now_ms(),
            ..Default::default()
        }))
    }

    async fn scale(&self, _: Request<v1::ScaleRequest>) -> Result<Response<v1::ScaleResponse>, Status> {
        unsupported()
    }

    async fn operate(&self, _: Request<v1::OperateRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        unsupported()
    }

    async fn replace(
        &self,
        _: Request<shard::ReplaceRequest>,
    ) -> Result<Response<shard::ReplaceResponse>, Status> {
        unsupported()
    }

    async fn create(
        &self,
        r: Request<shard::CreateRequest>,
    ) -> Result<Response<v1::CreateCollectionResponse>, Status> {
        self.apply_fault("create").await?;
        let shard::CreateRequest { spec, tenancy, .. } = r.into_inner();
        let spec = spec_from_wire(spec.unwrap()).map_err(invalid)?;
        let tenancy = tenancy.map(tenancy_from_wire).transpose().map_err(invalid)?;
        let old_map = self.map();
        if old_map.collection(&spec.name).is_some() {
            return Err(ApiError::AlreadyExists("collection", spec.name).into());
        }
        let epoch = Epoch(old_map.epoch.0 + 1);
        let nodes: Vec<NodeId> = old_map.nodes.iter().map(|n| n.id).collect();
        let partition = |n: u32| {
            let mut replicas = nodes.clone();
            let first = n as usize % replicas.len();
            replicas.rotate_left(first);
            Partition::new(PartitionId(epoch.0 * 100 + u64::from(n)), replicas)
        };
        let partitions: Vec<Partition> = (0..spec.partitions).map(partition).collect();
        let slots = ring::assign_slots(&partitions.iter().map(|p| (p.id.0, 1.0)).collect::<Vec<_>>()).into();
        let id = uuid::Uuid::from_u128(epoch.0.into());
        let slot_move = None;
        let replacements = Default::default();
        let placement =
            CollectionPlacement { id, spec, epoch, partitions, slots, slot_move, replacements, tenancy };
        let collection = Some(collection_to_wire(&placement));
        self.change(true, |map| {
            map.epoch = epoch;
            map.collections.insert(placement);
        });
        Ok(Response::new(v1::CreateCollectionResponse { warnings: Vec::new(), collection }))
    }

    async fn update(
        &self,
        r: Request<v1::UpdateCollectionRequest>,
    ) -> Result<Response<v1::UpdateCollectionResponse>, Status> {
        self.apply_fault("update").await?;
        let message = r.into_inner();
        let mut updated = Err(ApiError::NotFound("collection", message.name.clone()).into());
        self.change(true, |map| {
            map.epoch.0 += 1;
            let epoch = map.epoch;
            if let Some(mut c) = map.collections.get_mut(&message.name) {
                c.spec.fields.extend(collection_change_from_wire(message.clone()).unwrap().add_fields);
                c.epoch = epoch;
                updated = Ok(collection_to_wire(&c));
            }
        });
        updated
            .map(|c| Response::new(v1::UpdateCollectionResponse { undo: String::new(), collection: Some(c) }))
    }

    async fn complete_fill(
        &self,
        _: Request<shard::CompleteFillRequest>,
    ) -> Result<Response<shard::CompleteFillResponse>, Status> {
        Err(Status::unimplemented("complete_fill"))
    }

    async fn update_key(
        &self,
        _: Request<shard::UpdateKeyRequest>,
    ) -> Result<Response<shard::UpdateKeyResponse>, Status> {
        Err(Status::unimplemented("the fake node has no API keys"))
    }

    async fn list_syncs(
        &self,
        _: Request<v1::ListSyncsRequest>,
    ) -> Result<Response<v1::ListSyncsResponse>, Status> {
        self.apply_fault("list_syncs").await?;
        Ok(Response::new(v1::ListSyncsResponse::default()))
    }

    async fn update_sync(
        &self,
        _: Request<v1::UpdateSyncRequest>,
    ) -> Result<Response<v1::UpdateSyncResponse>, Status> {
        Err(Status::unimplemented("the fake node has no syncs"))
    }

    async fn await_position(
        &self,
        _: Request<shard::SyncPosition>,
    ) -> Result<Response<shard::SyncPosition>, Status> {
        Err(Status::unimplemented("the fake node has no syncs"))
    }

    async fn update_aliases(
        &self,
        _: Request<v1::UpdateAliasesRequest>,
    ) -> Result<Response<v1::UpdateAliasesResponse>, Status> {
        Err(Status::unimplemented("the fake node has no aliases"))
    }

    async fn delete(
        &self,
        r: Request<v1::DeleteCollectionRequest>,
    ) -> Result<Response<v1::DeleteCollectionResponse>, Status> {
        self.apply_fault("delete").await?;
        let name = r.into_inner().name;
        if self.map().collection(&name).is_none() {
            return Err(ApiError::NotFound("collection", name).into());
        }
        self.change(true, |map| {
            map.epoch.0 += 1;
            map.collections.remove(&name);
        });
        Ok(Response::new(v1::DeleteCollectionResponse::default()))
    }

    async fn lease(&self, r: Request<shard::LeaseRequest>) -> Result<Response<shard::LeaseResponse>, Status> {
        self.apply_fault("lease").await?;
        let shard::LeaseRequest { tenant, wanted, .. } = r.into_inner();
        let limits = *self.0.common.limits.lock();
        let mut buckets = self.0.common.buckets.lock();
        let now = self.0.common.began.elapsed();
        let per_minute = limits.max_requests_per_minute;
        let (bucket, total) = buckets.entry(tenant).or_insert_with(|| (TokenBucket::new(per_minute, now), 0));
        let granted = bucket.take(wanted, now);
        *total += granted;
        let wait = if granted == 0 { bucket.time_until(wanted) } else { Duration::ZERO };
        Ok(Response::new(shard::LeaseResponse {
            granted,
            retry_after_ms: wait.as_millis() as u64,
            limits: Some(limits_to_wire(&limits)),
            last_minute: *total,
        }))
    }

    async fn describe(
        &self,
        _: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeResponse>, Status> {
        self.apply_fault("describe").await?;
        let placement = Some(map_to_wire(&self.map()));
        Ok(Response::new(v1::DescribeResponse { placement, version: "fake".into(), ..Default::default() }))
    }

    type WatchStream = BoxStream<'static, Result<v1::PlacementMap, Status>>;

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.apply_fault("watch").await?;
        let maps = tokio_stream::wrappers::WatchStream::new(self.0.common.maps.subscribe());
        Ok(Response::new(maps.map(|map| Ok(map_to_wire(&map))).boxed()))
    }
}
