//! gRPC service for reads and writes of partitions. It is one file, because every method first resolves its
//! target: partition, epoch and freshness.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, Epoch, PartitionId};
use flotilla_model::limits::{
    JOINT_PARTITIONS_MAX, LAG_MS_MAX, LIMIT_MAX, PARTITION_BATCH_MAX, UNKNOWN_FIELDS_MAX,
};
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::{check_max, check_path};
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::checked_records::CheckedRecords;
use flotilla_proto::convert::{aggregations_from_wire, placement_to_wire};
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::shard::{self, shard_server};
use flotilla_proto::v1;
use flotilla_trace::LatencyHistograms;
use tonic::{Request, Response};

use super::fulltext::term_stats;
use super::history;
use super::read_request::{
    CheckedSearch, check_search, compiled, keys_from_wire, parts_from_wire, start_from_wire,
    unknown_fields_to_wire,
};
use super::request_timer::RequestTimer;
use super::write::{write_from_wire, written_to_wire};
use super::{RpcResult, parse_id, replace, respond, time_left, with_timeout};
use crate::machine::RequestId;
use crate::partition::freshness::{Consistency, ReadFreshness};
use crate::partition::history::call_of;
use crate::partition::registry::Registry;
use crate::partition::{Ownership, PastRead, ReadTerms, Replica, ScanQuery, WriteRole};

/// Maximum time that a call waits for a newer map. After that, the caller should use another node.
const MAP_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum time for which one partition delays the others of a search, for example during an election.
const JOINT_WAIT_MAX: Duration = Duration::from_millis(500);

/// Time for which an undo or a promotion can make writes wait, in milliseconds.
const FENCE_MS_MAX: u64 = 5_000;

/// The service: see the module.
pub struct ShardService {
    pub(crate) registry: Arc<Registry>,
    pub(crate) meta: Arc<MetaGroup>,
    pub(crate) max_lag: Duration,
    pub(crate) timings: Option<LatencyHistograms>,
}

impl ShardService {
    /// Converts the required freshness. `timeout` is the remaining time of the call.
    pub(super) fn freshness_from_wire(
        &self,
        target: Option<&shard::Target>,
        timeout: Duration,
    ) -> Result<ReadFreshness, Violation> {
        let fresh = target.and_then(|target| target.fresh).unwrap_or_default();
        let consistency = match v1::Consistency::try_from(fresh.consistency) {
            Ok(v1::Consistency::Linearizable) if fresh.allows_follower => Consistency::ReadIndex,
            Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => Consistency::Linearizable,
            Ok(v1::Consistency::Any) => Consistency::Any,
            Ok(v1::Consistency::Bounded) => match fresh.max_lag_ms {
                0 => Consistency::Bounded(self.max_lag),
                lag @ 1..=LAG_MS_MAX => Consistency::Bounded(Duration::from_millis(lag)),
                lag => return Err(Violation::range("target.fresh.max_lag_ms", 1, LAG_MS_MAX, lag)),
            },
            Err(_) => return Err(Violation::range("target.fresh.consistency", 0, 3, fresh.consistency)),
        };
        Ok(ReadFreshness { consistency, log_index_min: fresh.at_least, timeout })
    }

    fn start_timer(&self, target: Option<&shard::Target>) -> RequestTimer<'_> {
        RequestTimer::start(&self.registry, self.timings.as_ref(), target)
    }

    /// Waits until this node has the collection's placement of `epoch`, so that all partitions use the same
    /// placement for a request.
    async fn wait_for_epoch(
        &self,
        collection: CollectionId,
        epoch: Epoch,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        let is_reached = |map: &Arc<PlacementMap>| {
            map.epoch >= epoch
                || map.collection_by_id(collection).map(|placement| placement.epoch) >= Some(epoch)
        };
        // Usually the map is new enough, and there is nothing to wait for.
        if is_reached(&self.meta.map()) {
            return Ok(());
        }
        let mut maps = self.meta.watch();
        let wait = maps.wait_for(is_reached);
        match tokio::time::timeout(timeout, wait).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ApiError::Unavailable("the node is shutting down".to_owned())),
            Err(_) => {
                Err(ApiError::Unavailable(format!("this node does not have map epoch {epoch} yet: retry")))
            }
        }
    }

    /// Returns the replica that a request addresses, if the caller's map is new enough.
    ///
    /// Also returns the keys that the partition owns at the caller's epoch. All partitions use the same
    /// placement for a request.
    pub(super) async fn target(
        &self,
        target: Option<shard::Target>,
        timeout: Duration,
    ) -> Result<(Arc<Replica>, Arc<Ownership>), ApiError> {
        let target = target.ok_or_else(|| Violation::new("target", "is missing"))?;
        let collection = parse_id("target.collection_id", &target.collection_id)?;
        let id = PartitionId(target.partition);
        flotilla_trace::record_target(id.0, &collection);
        let map_timeout = timeout.min(MAP_WAIT_MAX);
        self.wait_for_epoch(collection, Epoch(target.epoch), map_timeout).await?;
        let replica = self.registry.replica(id, Epoch(target.epoch), map_timeout).await?;
        let map = self.meta.map();
        // The lookup by name is faster than the one by id.
        let named = replica.as_ref().and_then(|replica| map.collection(&replica.spec().name));
        let placement =
            named.filter(|placement| placement.id == collection).or_else(|| map.collection_by_id(collection));
        let is_current = placement.is_some_and(|p| {
            p.epoch.0 <= target.epoch && p.partitions.iter().any(|partition| partition.id == id)
        });
        match (replica, placement) {
            (Some(replica), Some(placement)) if is_current && replica.collection() == collection => {
                let mut ownership = replica.ownership();
                if ownership.epoch != placement.epoch {
                    // This node receives the map before its replicas follow it.
                    if *replica.spec() != placement.spec {
                        self.registry.wait_for_epoch(placement.epoch, map_timeout).await?;
                    }
                    replica.apply_placement(placement);
                    ownership = replica.ownership();
                }
                // The replica can have applied a newer placement than `map` contains. Other partitions may
                // still answer this request with the caller's placement.
                if ownership.epoch.0 > target.epoch {
                    return Err(self.stale_epoch(collection, target.epoch));
                }
                if let Some(past) = &target.past {
                    let past = Some(Arc::new(Box::pin(self.past_from_wire(past, id, map_timeout)).await?));
                    ownership = Arc::new(Ownership { past, ..Ownership::clone(&ownership) });
                }
                Ok((replica, ownership))
            }
            // The placement is current, but it refers to another node, which had this node's address before.
            (None, Some(_)) if is_current => {
                let reason = format!("node {} has no replica of partition {id}", self.registry.node());
                Err(ApiError::Unavailable(reason))
            }
            _ => Err(self.stale_epoch(collection, target.epoch)),
        }
    }

    /// Returns the responses of a batch, or none if the caller should search each partition alone.
    async fn search_partitions(
        &self,
        request: shard::SearchBatchRequest,
        timeout: Duration,
    ) -> Result<Vec<shard::SearchResponse>, ApiError> {
        let shard::SearchBatchRequest { target, searches, view, other_targets } = request;
        let others = other_targets.len();
        check_max("searches", "searches", PARTITION_BATCH_MAX, searches.len())?;
        check_max(
            "other_targets",
            "partitions",
            if view == 0 { JOINT_PARTITIONS_MAX - 1 } else { 0 },
            others,
        )?;
        let wait_max = if others == 0 { timeout } else { JOINT_WAIT_MAX.min(timeout / 8) };
        let mut timers = Vec::new();
        let mut targets = Vec::with_capacity(1 + others);
        for target in [target].into_iter().chain(other_targets.into_iter().map(Some)) {
            let fresh = self.freshness_from_wire(target.as_ref(), timeout)?;
            timers.extend(searches.iter().map(|_| self.start_timer(target.as_ref())));
            let (replica, ownership) = self.target(target, wait_max).await?;
            targets.push((replica, ownership, fresh));
        }
        let first = &targets[0].0;
        if targets.iter().any(|(replica, ..)| replica.collection() != first.collection()) {
            return Err(Violation::new("other_targets", "must belong to the collection of `target`").into());
        }
        let mut memory = Reservation::empty();
        let mut converted = Vec::with_capacity(searches.len());
        let mut outputs = Vec::with_capacity(searches.len());
        for mut request in searches {
            let checked = check_search(&mut request, first, others as u32, &mut memory).await?;
            converted.push((checked.search, checked.cache_key));
            outputs.push(checked.output);
        }
        targets[0].1.check_vector_names(&first.spec())?;
        let partitions: Vec<_> = targets
            .iter()
            .map(|(replica, ownership, fresh)| (&**replica, ReadTerms { at: view, fresh: *fresh, ownership }))
            .collect();
        let results = Replica::search_batch(&partitions, converted, wait_max).await?;
        let mut responses = Vec::with_capacity(results.len());
        for (position, found) in results.iter().enumerate() {
            let output = outputs[position % outputs.len()].clone();
            responses.push(output.response(partitions[position / outputs.len()].0, found).await?);
        }
        timers.into_iter().take(responses.len()).for_each(|timer| timer.record_read(responses.len()));
        Ok(responses)
    }

    async fn past_from_wire(
        &self,
        past: &shard::PastState,
        id: PartitionId,
        timeout: Duration,
    ) -> Result<PastRead, ApiError> {
        let mut read = PastRead {
            state: history::state_from_wire(past.state.as_ref())?,
            base: history::state_from_wire(past.base.as_ref())?,
            other: None,
        };
        if past.base.is_some() && past.base_partition != id.0 {
            match self.registry.replica(PartitionId(past.base_partition), Epoch(0), timeout).await {
                Ok(Some(other)) => read.other = Some((other, past.shared_until)),
                _ => read.base = Default::default(),
            }
        }
        Ok(read)
    }

    /// Gives the collection a new epoch if a router has fenced it, and has not replaced it in time. That
    /// admits writes again, and makes the late replacement fail.
    async fn lift_abandoned_fence(
        &self,
        replica: &Replica,
        ownership: &Ownership,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        let fence = replica.timeline().fence.filter(|(epoch, _)| ownership.epoch <= *epoch);
        if fence.is_none_or(|(_, time_ms)| clock::unix_millis().abs_diff(time_ms) < FENCE_MS_MAX) {
            return Ok(());
        }
        let change = Change::RenewEpoch(replica.collection());
        Box::pin(self.meta.submit(change, timeout.min(MAP_WAIT_MAX))).await.and(Err(ownership.stale()))
    }

    /// Returns the error for a request with an outdated placement. Contains the newest one.
    fn stale_epoch(&self, collection: CollectionId, seen: u64) -> ApiError {
        let map = self.meta.map();
        let placement = map.collection_by_id(collection).map(placement_to_wire).map(Box::new);
        ApiError::StaleEpoch { seen, current: map.epoch.0, placement }
    }
}

/// Returns the status of a closed partition without records. The request does not open it.
fn empty_status(partition: u64) -> shard::StatusResponse {
    let indexing = v1::PartitionIndexing { partition, progress: 1.0, ..Default::default() };
    let status = v1::CollectionStatus { index_progress: 1.0, indexing: vec![indexing], ..Default::default() };
    shard::StatusResponse { status: Some(status), log_index: 0 }
}

#[flotilla_proto::async_service]
impl shard_server::Shard for ShardService {
    async fn write(&self, mut request: Request<shard::WriteRequest>) -> RpcResult<shard::WriteResponse> {
        let timeout = time_left(&request);
        let checked = request.extensions_mut().remove::<CheckedRecords>();
        let shard::WriteRequest {
            target,
            request,
            content_hash,
            command,
            caller,
            after_ms,
            undo_step,
            is_automatic,
        } = request.into_inner();
        let request = request.filter(|r| r.client != 0);
        let request = request.map(|r| RequestId { content_hash, ..RequestId::new(r.client, r.serial) });
        let epoch = Epoch(target.as_ref().map_or(0, |target| target.epoch));
        let timer = self.start_timer(target.as_ref());
        let call = undo_step.filter(|step| *step != 0).or(request.map(call_of));
        let role = match undo_step.and(call) {
            _ if is_automatic => WriteRole::Automatic,
            Some(step) => WriteRole::Step(step),
            None => WriteRole::Plain,
        };
        let response = with_timeout(timeout, async {
            let (replica, mut ownership) = self.target(target, timeout).await?;
            if !caller.is_empty() || after_ms > 0 || role != WriteRole::Plain {
                let ownership = Arc::make_mut(&mut ownership);
                ownership.caller = caller;
                ownership.after_ms = after_ms;
                ownership.role = role;
            }
            self.lift_abandoned_fence(&replica, &ownership, timeout).await?;
            flotilla_port::schedule::prepare(command.as_ref().map_or(0, super::write::work)).await;
            let converted = match command {
                Some(Command::Replace(step)) => {
                    return replace::step(&replica, &ownership, epoch, request, step).await;
                }
                Some(Command::History(step)) => {
                    return Box::pin(history::step(&replica, &ownership, step)).await;
                }
                command => write_from_wire(command, checked)?,
            };
            let call = call.filter(|_| undo_step.is_some() || converted.write.can_be_destructive());
            let moment_before = || replica.timeline().moment_before(call?);
            // A retry returns the moment of the first attempt. Without a cut, a new call has none.
            let repeated_ms = moment_before();
            let result = replica.write(request, converted.write, &ownership).await?;
            let undo_ms =
                if ownership.is_only_partition || after_ms > 0 { moment_before() } else { repeated_ms };
            Ok(shard::WriteResponse {
                undo_ms: undo_ms.unwrap_or(0),
                ..written_to_wire(result, &converted.positions)
            })
        })
        .await?;
        timer.record_write(response.affected);
        Ok(Response::new(response))
    }

    async fn search(&self, request: Request<shard::SearchRequest>) -> RpcResult<shard::SearchResponse> {
        let timeout = time_left(&request);
        let mut request = request.into_inner();
        let target = request.target.take();
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let timer = self.start_timer(target.as_ref());
        let view = request.view;
        let response = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            let mut memory = Reservation::empty();
            let CheckedSearch { search, cache_key, output } =
                check_search(&mut request, &replica, 0, &mut memory).await?;
            ownership.check_vector_names(&replica.spec())?;
            let read_terms = ReadTerms { at: view, fresh, ownership: &ownership };
            let found = replica.search(search, Some(cache_key), read_terms).await?;
            output.response(&replica, &found).await
        })
        .await?;
        timer.record_read(1);
        Ok(Response::new(response))
    }

    async fn search_batch(
        &self,
        request: Request<shard::SearchBatchRequest>,
    ) -> RpcResult<shard::SearchBatchResponse> {
        let timeout = time_left(&request);
        let responses = with_timeout(timeout, self.search_partitions(request.into_inner(), timeout)).await?;
        Ok(Response::new(shard::SearchBatchResponse { responses }))
    }

    async fn neighbors(
        &self,
        request: Request<shard::NeighborsRequest>,
    ) -> RpcResult<shard::SearchBatchResponse> {
        let timeout = time_left(&request);
        respond(timeout, self.find_neighbors(request.into_inner(), timeout)).await
    }

    async fn text_stats(
        &self,
        request: Request<shard::TextStatsRequest>,
    ) -> RpcResult<shard::TextStatsResponse> {
        let timeout = time_left(&request);
        let mut request = request.into_inner();
        let target = request.target.take();
        let view = request.view;
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let timer = self.start_timer(target.as_ref());
        let response = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            term_stats(&replica, request, ReadTerms { at: view, fresh, ownership: &ownership }).await
        })
        .await?;
        timer.record_read(1);
        Ok(Response::new(response))
    }

    async fn get(&self, request: Request<shard::GetRequest>) -> RpcResult<shard::GetResponse> {
        let timeout = time_left(&request);
        let shard::GetRequest {
            target,
            keys,
            with_payload,
            with_vectors,
            view,
            fields,
            scored_vector,
            query,
            bytes_max,
        } = request.into_inner();
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let timer = self.start_timer(target.as_ref());
        let (records, log_index) = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            let mut parts =
                parts_from_wire(with_payload, &fields, with_vectors || !scored_vector.is_empty())?;
            parts.bytes_max = (bytes_max > 0).then_some(bytes_max as usize);
            parts.scored = (!scored_vector.is_empty()).then(|| Arc::new((scored_vector, query)));
            let read_terms = ReadTerms { at: view, fresh, ownership: &ownership };
            replica.get(keys_from_wire(keys)?, parts, read_terms).await
        })
        .await?;
        timer.record_read(1);
        Ok(Response::new(shard::GetResponse { records, log_index }))
    }

    async fn scan(&self, request: Request<shard::ScanRequest>) -> RpcResult<shard::ScanResponse> {
        let timeout = time_left(&request);
        let mut request = request.into_inner();
        let target = request.target.take();
        let filter = request.filter.take();
        let shared_filter = request.shared_filter.take();
        let limit = request.limit;
        let view = request.view;
        let keep = request.keep;
        let table_schema = request.table_schema.take();
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let timer = self.start_timer(target.as_ref());
        if limit == 0 || limit > LIMIT_MAX {
            return Err(invalid(Violation::range("limit", 1, LIMIT_MAX, limit)));
        }
        let parts =
            parts_from_wire(request.with_payload, &request.fields, request.with_vectors).map_err(invalid)?;
        let page = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            let spec = replica.spec();
            let mut memory = Reservation::empty();
            let filter = compiled(filter, shared_filter, &spec, &mut memory).await?;
            let start = start_from_wire(request, &spec)?;
            let scan =
                ScanQuery { filter, start, limit: limit as usize, parts, keep_view: keep, table_schema };
            replica.scan(scan, ReadTerms { at: view, fresh, ownership: &ownership }).await
        })
        .await?;
        timer.record_read(1);
        Ok(Response::new(shard::ScanResponse {
            records: page.records,
            more: page.has_more,
            log_index: page.at,
            positions: page.positions,
            table: page.table,
        }))
    }

    async fn count(&self, request: Request<shard::CountRequest>) -> RpcResult<shard::CountResponse> {
        let timeout = time_left(&request);
        let shard::CountRequest { target, filter, shared_filter } = request.into_inner();
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let timer = self.start_timer(target.as_ref());
        let (count, log_index) = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            let read_terms = ReadTerms { at: 0, fresh, ownership: &ownership };
            let mut memory = Reservation::empty();
            let filter = compiled(filter, shared_filter, &replica.spec(), &mut memory).await?;
            replica.count(filter, read_terms).await
        })
        .await?;
        timer.record_read(1);
        Ok(Response::new(shard::CountResponse { count, log_index }))
    }

    async fn unknown_fields(
        &self,
        request: Request<shard::UnknownFieldsRequest>,
    ) -> RpcResult<shard::UnknownFieldsResponse> {
        let timeout = time_left(&request);
        let shard::UnknownFieldsRequest { target, fields } = request.into_inner();
        check_max("fields", "paths", UNKNOWN_FIELDS_MAX, fields.len()).map_err(invalid)?;
        fields.iter().try_for_each(|path| check_path("fields", path)).map_err(invalid)?;
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let (unknown, log_index) = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            let read_terms = ReadTerms { at: 0, fresh, ownership: &ownership };
            replica
                .read_segments(read_terms, move |segments| flotilla_query::unknown_fields(segments, &fields))
                .await
        })
        .await?;
        Ok(Response::new(unknown_fields_to_wire(unknown, log_index)))
    }

    async fn aggregate(
        &self,
        request: Request<shard::AggregateRequest>,
    ) -> RpcResult<shard::AggregateResponse> {
        let timeout = time_left(&request);
        let shard::AggregateRequest { target, filter, shared_filter, aggregations, view } =
            request.into_inner();
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let timer = self.start_timer(target.as_ref());
        let (counted, log_index) = with_timeout(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            let spec = replica.spec();
            let aggregations = aggregations_from_wire(aggregations, &spec)?;
            let read_terms = ReadTerms { at: view, fresh, ownership: &ownership };
            let mut memory = Reservation::empty();
            let filter = compiled(filter, shared_filter, &spec, &mut memory).await?;
            replica.aggregate(aggregations, filter, read_terms).await
        })
        .await?;
        timer.record_read(1);
        Ok(Response::new(shard::AggregateResponse { counted, log_index }))
    }

    async fn timeline(&self, request: Request<shard::TimelineRequest>) -> RpcResult<shard::TimelineResponse> {
        let timeout = time_left(&request);
        let mut request = request.into_inner();
        let target = request.target.take();
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        respond(timeout, async {
            let (replica, ownership) = self.target(target, timeout).await?;
            history::timeline(&replica, ReadTerms { at: 0, fresh, ownership: &ownership }, request).await
        })
        .await
    }

    async fn fork(&self, request: Request<shard::ForkRequest>) -> RpcResult<shard::ForkResponse> {
        let timeout = time_left(&request);
        let mut request = request.into_inner();
        let fresh = self.freshness_from_wire(None, timeout).map_err(invalid)?;
        respond(timeout, async {
            if request.node != self.registry.node().0 {
                return Err(ApiError::Unavailable(format!(
                    "its address now belongs to node {}",
                    self.registry.node()
                )));
            }
            let (replica, ownership) = self.target(request.target.take(), timeout).await?;
            history::fork(
                &self.registry,
                &replica,
                ReadTerms { at: 0, fresh, ownership: &ownership },
                request,
            )
            .await
        })
        .await
    }

    async fn import(&self, request: Request<shard::ImportRequest>) -> RpcResult<shard::ImportResponse> {
        let timeout = time_left(&request);
        let shard::ImportRequest { target, command } = request.into_inner();
        respond(timeout, async {
            let (replica, _) = self.target(target, timeout).await?;
            Ok(shard::ImportResponse { response: replica.import(&command).await? })
        })
        .await
    }

    async fn digests(&self, request: Request<shard::DigestsRequest>) -> RpcResult<shard::DigestsResponse> {
        let timeout = time_left(&request);
        let shard::DigestsRequest { target, deep } = request.into_inner();
        respond(timeout, async {
            let (replica, _) = self.target(target, timeout).await?;
            Ok(shard::DigestsResponse { replicas: super::digests::collect(&replica, deep, timeout).await? })
        })
        .await
    }

    async fn status(&self, request: Request<shard::StatusRequest>) -> RpcResult<shard::StatusResponse> {
        let timeout = time_left(&request);
        let target = request.into_inner().target;
        if let Some(partition) = target.as_ref().map(|target| target.partition)
            && self.registry.is_unused(PartitionId(partition))
        {
            return Ok(Response::new(empty_status(partition)));
        }
        let fresh = self.freshness_from_wire(target.as_ref(), timeout).map_err(invalid)?;
        let (replica, _) = with_timeout(timeout, self.target(target, timeout)).await?;
        let embeddings = with_timeout(timeout, async {
            // The end of a fill depends on these counts, so they must include all acknowledged writes.
            if fresh.consistency == Consistency::Linearizable && !replica.spec().embeddings.is_empty() {
                replica.view(fresh).await?;
            }
            replica.embedding_status().await
        })
        .await?;
        Ok(Response::new(super::vector_status::partition_status(&replica, embeddings)))
    }
}
