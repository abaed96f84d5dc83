//! The status of a collection: the totals of its partitions.

use std::time::Duration;

use flotilla_model::ids::PartitionId;
use flotilla_model::schema::CollectionSpec;
use flotilla_model::template::INCOMPLETE_ANNOTATION;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::collection_to_wire;
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tonic::Status;

use crate::Router;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::run_all_unless_stale;
use crate::nodes::read_options::ReadOptions;
use crate::request::read_context::ReadContext;

/// Timeout for the status of a partition.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a status waits for the leaders before it accepts the numbers of other replicas.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the collection and the totals of its partitions. The coverage lists the partitions that answered.
pub async fn collection_status(
    router: &Router,
    name: &str,
    deadline: Deadline,
) -> Result<v1::GetCollectionResponse, Status> {
    let deadline = deadline.capped(STATUS_TIMEOUT);
    // Only leaders have the errors of the fill, and a follower can lack records that have just become
    // pending.
    if !router.placement.pinned(name, deadline).await?.spec.embeddings.is_empty() {
        let timeout = LEADER_TIMEOUT.min(deadline.remaining() / 2);
        if let Ok(response) =
            read_status(router, name, &ReadOptions::default(), deadline.capped(timeout)).await
        {
            return Ok(response);
        }
    }
    read_status(router, name, &ReadOptions::best_effort(), deadline).await
}

/// Like [`collection_status`], from the replicas that `options` allow.
///
/// # Errors
/// If a partition does not answer, unless the options allow a partial response.
pub(crate) async fn read_status(
    router: &Router,
    name: &str,
    options: &ReadOptions,
    deadline: Deadline,
) -> Result<v1::GetCollectionResponse, Status> {
    let mut placements = router.placement.sequence(name, deadline);
    loop {
        let placement = placements.next().await?;
        let context = ReadContext { router, placement: &placement, options, deadline };
        let calls = placement.partitions.iter().map(|partition| -> BoxFuture<'_, _> {
            context.call("status", partition.id, None, |shard, call| {
                shard.status(call, shard::StatusRequest { target: None })
            })
        });
        let Some(results) = run_all_unless_stale(calls.collect()).await else { continue };
        if !options.allows_partial
            && let Some(Err(status)) = results.iter().find(|result| result.is_err())
        {
            return Err(status.clone());
        }
        let mut status = sum_status(&placement.spec, placement.partitions.iter().map(|p| p.id).zip(results))?;
        status.replicas_unavailable = router.monitor.unavailable_replicas(&placement);
        let mut partitions = placement.partitions.iter();
        let lost_quorum =
            partitions.find_map(|partition| router.monitor.partition_error(name, partition, false));
        if let (Some(coverage), Some(error)) = (&mut status.coverage, lost_quorum) {
            coverage
                .warnings
                .push(format!("the numbers can lack recent writes, because {}", error.message()));
        }
        if let Some(coverage) = &mut status.coverage {
            coverage.warnings.extend(placement.spec.annotations.get(INCOMPLETE_ANNOTATION).cloned());
        }
        return Ok(v1::GetCollectionResponse {
            collection: Some(collection_to_wire(&placement)),
            status: Some(status),
        });
    }
}

/// Adds the status of a vector in one partition to `total`. The measured recall is weighted by the number of
/// samples.
fn add_vector_status(total: &mut v1::VectorStatus, part: v1::VectorStatus) {
    if let Some(v1::Recall { measured: Some(measured), samples: samples @ 1.., .. }) = part.recall {
        let recall = total.recall.get_or_insert_default();
        recall.samples += samples;
        let mean = recall.measured.unwrap_or(measured);
        recall.measured = Some(mean + (measured - mean) * samples as f32 / recall.samples as f32);
    }
    total.below_target.extend(part.below_target);
    for (kind, size) in part.indexes {
        let sum = total.indexes.entry(kind).or_default();
        sum.vectors += size.vectors;
        sum.disk_bytes += size.disk_bytes;
    }
}

/// Adds up the status of all partitions. The indexing progress is weighted by the number of records.
fn sum_status(
    spec: &CollectionSpec,
    results: impl Iterator<Item = (PartitionId, Result<PartitionResponse<shard::StatusResponse>, Status>)>,
) -> Result<v1::CollectionStatus, Status> {
    let mut total = v1::CollectionStatus { index_eta_ms: Some(0), ..Default::default() };
    let mut coverage = CoverageBuilder::default();
    let mut weights = 0.0;
    let mut progress = 0.0;
    for (partition, result) in results {
        let log_index = |response: &shard::StatusResponse| response.log_index;
        let Some(value) = coverage.record_result(partition, result, log_index) else { continue };
        let part = value.status.unwrap_or_default();
        let weight = part.records.max(1) as f64;
        weights += weight;
        progress += weight * part.index_progress;
        total.records += part.records;
        total.segments += part.segments;
        total.growing_records += part.growing_records;
        total.unindexed_vectors += part.unindexed_vectors;
        total.disk_bytes += part.disk_bytes;
        total.stale_records += part.stale_records;
        total.stored_bytes += part.stored_bytes;
        total.shared_bytes += part.shared_bytes;
        total.history_bytes += part.history_bytes;
        // The slowest partition determines the total. If one partition has no estimate, the total has
        // none.
        total.index_eta_ms =
            total.index_eta_ms.zip(part.index_eta_ms).map(|(longest, more)| longest.max(more));
        total.indexing.extend(part.indexing);
        for (name, part) in part.embeddings {
            let sum = total.embeddings.entry(name).or_default();
            sum.embedded += part.embedded;
            sum.pending += part.pending;
            if sum.error.is_empty() {
                sum.error = part.error;
            }
        }
        for (name, vector) in part.vectors {
            add_vector_status(total.vectors.entry(name).or_default(), vector);
        }
    }
    if weights == 0.0 {
        let last_error = coverage.missing.into_values().next_back();
        return Err(last_error
            .unwrap_or_else(|| ApiError::Internal("the collection has no partitions".into()).into()));
    }
    // Partitions only estimate the size of the collection, and unused ones report no vectors.
    for name in spec.approximate_vectors() {
        let recall = total.vectors.entry(name.clone()).or_default().recall.get_or_insert_default();
        recall.target = spec.target_recall(name, total.records);
    }
    for (name, embedding) in &spec.embeddings {
        let replaced = embedding.replaces.as_ref().and_then(|old| total.embeddings.get(old));
        let replaces_vectors = embedding.is_filling && replaced.is_some_and(|old| old.embedded > 0);
        let status = total.embeddings.entry(name.clone()).or_default();
        // The error keeps searches from switching to a vector with a misspelled field.
        if replaces_vectors && status.embedded == 0 && status.pending == 0 {
            status.error = format!("no record has text in `{}`", embedding.fields.join(", "));
        }
    }
    total.index_progress = progress / f64::max(weights, 1.0);
    total.coverage = Some(coverage.finish()?);
    Ok(total)
}
