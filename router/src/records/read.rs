//! Reads by key, and counts. [`scan`] contains the paged reads.

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub(crate) mod keys;
pub mod scan;
mod token;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::{Count, Get, RecordContent};
use flotilla_model::filter::Filter;
use flotilla_model::ids::PartitionId;
use flotilla_model::limits::{BATCH_MAX, MESSAGE_BYTES_MAX};
use flotilla_model::projection::Projection;
use flotilla_model::record::Key;
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::VectorSpec;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{collection_to_wire, decode_key, key_to_wire};
use flotilla_proto::{passed, shard, v1};
use futures::future::BoxFuture;
use tonic::Status;

use crate::Router;
use crate::nodes::coverage::CoverageBuilder;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PlanGoal, unless_stale};
use crate::nodes::placement::PinnedPlacement;
use crate::request::read_context::ReadContext;
use crate::request::record_request::RecordRequest;
use crate::request::restriction::{hide_fields, hide_in_schema, permitted_records};
use crate::request::unknown_fields::RequestFields;

/// Number of records per read of texts. They fit into one message even with the largest payloads.
pub(crate) const RECORDS_PER_READ: usize = 50;

/// Returns how many records to request from a node at once, so that they fit into one message with their
/// vectors.
pub(crate) fn records_per_call(placement: &PinnedPlacement, with_vectors: bool) -> usize {
    if !with_vectors {
        return BATCH_MAX;
    }
    let bytes: usize = placement.spec.vectors.values().map(VectorSpec::bytes_max).sum();
    (MESSAGE_BYTES_MAX / 2 / bytes.max(1)).clamp(1, BATCH_MAX)
}

/// Returns the records with these keys, in the requested order.
pub async fn get(
    router: &Router,
    mut request: RecordRequest<Get>,
    deadline: Deadline,
) -> Result<passed::GetResponse, Status> {
    debug_assert!(
        request.filter.is_none() || request.read.restriction.is_some(),
        "nodes apply no filter to a get"
    );
    let warnings = keys::convert_read(router, &mut request, deadline).await?;
    Projection::new(&request.action.content.fields).map_err(invalid)?;
    let mut placements = router.placement.sequence(&request.collection, deadline);
    loop {
        let placement = placements.next().await?;
        let context = ReadContext { router, placement: &placement, options: &request.read, deadline };
        if let Some(mut response) = unless_stale(get_once(context, &request.action).await)? {
            if let Some(restriction) = &request.read.restriction {
                Box::pin(hide_fields(&mut response.records, restriction, &placement.spec)).await?;
            }
            response.coverage.get_or_insert_default().warnings.extend(warnings);
            return Ok(response);
        }
    }
}

/// Reads records for a step of another request. Replaces `placement` while it is stale.
pub(crate) async fn get_for_step(
    context: ReadContext<'_>,
    placement: &mut PinnedPlacement,
    get: &Get,
) -> Result<Vec<Bytes>, Status> {
    let mut placements = context.router.placement.sequence_after(context.placement, context.deadline);
    loop {
        match get_once(ReadContext { placement, ..context }, get).await {
            Ok(response) => return Ok(response.records),
            Err(CallError::StalePlacement) => *placement = placements.next().await?,
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
}

/// Makes one attempt, with one pinned placement. Omits the records outside the row filter of the caller.
async fn get_once(context: ReadContext<'_>, get: &Get) -> Result<passed::GetResponse, CallError> {
    if get.content.with_vectors {
        context.placement.check_former_vectors()?;
    }
    let keys = &get.keys;
    let restriction = context.options.row_restriction();
    let whole =
        RecordContent { with_payload: true, with_vectors: get.content.with_vectors, fields: Vec::new() };
    let content = if restriction.is_some() { &whole } else { &get.content };
    let chunks = split_keys(context.placement, keys, content.with_vectors)?;
    let partitions: Vec<PartitionId> = chunks.iter().map(|(partition, _)| *partition).collect();
    let plan =
        context.plan(partitions.iter().filter_map(|id| context.placement.partition(*id)), PlanGoal::Lookup);
    let calls = chunks.into_iter().enumerate().map(|(position, (partition, keys))| -> BoxFuture<'_, _> {
        context.call("get", partition, plan.node(position), move |shard, call| {
            let keys = keys.iter().copied().map(key_to_wire).collect();
            let RecordContent { with_payload, with_vectors, fields } = content.clone();
            let message =
                shard::GetRequest { keys, with_payload, with_vectors, fields, ..Default::default() };
            shard.get(call, message)
        })
    });
    let results = context.gather(calls.collect()).await?;
    let mut coverage = CoverageBuilder::default();
    let mut found: Vec<Vec<Bytes>> = Vec::with_capacity(partitions.len());
    for (partition, result) in partitions.into_iter().zip(results) {
        let response =
            coverage.record_result(partition, result, |response: &shard::GetResponse| response.log_index);
        found.push(response.map_or_default(|response| response.records));
    }
    let mut records = match <[Vec<Bytes>; 1]>::try_from(found) {
        // A node returns the records in the requested order.
        Ok([records]) => records,
        Err(found) => in_requested_order(keys, found.into_iter().flatten()).map_err(invalid)?,
    };
    if let Some(restriction) = restriction {
        records =
            Box::pin(permitted_records(records, &get.content, restriction, &context.placement.spec)).await?;
    }
    Ok(passed::GetResponse { records, coverage: Some(context.router.finish_coverage("get", coverage)?) })
}

/// Splits the keys of a request by partition, and into chunks that fit into one message each.
fn split_keys<'a>(
    placement: &PinnedPlacement,
    keys: &'a [Key],
    with_vectors: bool,
) -> Result<Vec<(PartitionId, Vec<&'a Key>)>, Status> {
    if let [key] = keys {
        return Ok(vec![(placement.owner(key)?, vec![key])]);
    }
    let mut by_partition: BTreeMap<PartitionId, Vec<&Key>> = BTreeMap::new();
    for key in keys {
        by_partition.entry(placement.owner(key)?).or_default().push(key);
    }
    let chunk = records_per_call(placement, with_vectors);
    Ok(by_partition
        .iter()
        .flat_map(|(id, keys)| keys.chunks(chunk).map(|keys| (*id, keys.to_vec())))
        .collect())
}

/// Returns the records in the order of `keys`.
fn in_requested_order(keys: &[Key], records: impl Iterator<Item = Bytes>) -> Result<Vec<Bytes>, Violation> {
    let with_key = records.map(|record| Ok((decode_key("record.key", &record)?, record)));
    let found: HashMap<Key, Bytes> = with_key.collect::<Result<_, Violation>>()?;
    Ok(keys.iter().filter_map(|key| found.get(key).cloned()).collect())
}

/// Returns the visible schema and the number of permitted records. The other figures of a status depend on
/// all records.
pub(crate) async fn restricted_status(
    router: &Router,
    name: &str,
    restriction: &Restriction,
    deadline: Deadline,
) -> Result<v1::GetCollectionResponse, Status> {
    let placement = router.placement.pinned(name, deadline).await?;
    let mut collection = collection_to_wire(&placement);
    hide_in_schema(&mut collection, restriction);
    let request = RecordRequest::new(&placement.spec.name, restriction.filter().cloned(), Count);
    let v1::CountResponse { count: records, coverage } = count(router, request, deadline).await?;
    let coverage = coverage.map(|coverage| v1::Coverage { warnings: Vec::new(), ..coverage });
    let status = v1::CollectionStatus { records, index_progress: 1.0, coverage, ..Default::default() };
    Ok(v1::GetCollectionResponse { collection: Some(collection), status: Some(status) })
}

/// Counts the records that match the filter.
pub async fn count(
    router: &Router,
    mut request: RecordRequest<Count>,
    deadline: Deadline,
) -> Result<v1::CountResponse, Status> {
    keys::convert_read(router, &mut request, deadline).await?;
    let mut placements = router.placement.sequence(&request.collection, deadline);
    loop {
        let placement = placements.next().await?;
        request.check_filter(&placement).await?;
        let context = ReadContext { router, placement: &placement, options: &request.read, deadline };
        let log_index = |response: &shard::CountResponse| response.log_index;
        let calls = context.call_all("count", log_index, |shard, call| {
            shard.count(
                call,
                shard::CountRequest { shared_filter: request.node_filter(), ..Default::default() },
            )
        });
        let Some((responses, coverage)) = unless_stale(calls.await)? else { continue };
        let count = responses.iter().map(|response| response.count).sum();
        let mut coverage = Some(coverage);
        context.add_warnings(&mut coverage, RequestFields::of_filter(request.filter.as_deref())).await;
        return Ok(v1::CountResponse { count, coverage });
    }
}

/// Counts for a check of the router, without the restriction of a caller.
pub(super) async fn count_matches(
    router: &Router,
    name: &str,
    filter: Arc<Filter>,
    deadline: Deadline,
) -> Result<u64, Status> {
    Ok(Box::pin(count(router, RecordRequest::new(name, Some(filter), Count), deadline)).await?.count)
}
