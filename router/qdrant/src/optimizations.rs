//! The segments of a collection, and the progress of their indexes. Each partition with incomplete indexes is
//! one running optimization. Nodes report neither a queue nor a history.

use flotilla_model::schema::{IndexKind, VectorForm};
use flotilla_proto::v1;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::backend::Backend;
use crate::call::{RestCall, invalid_parameter};
use crate::failure::Failure;
use crate::target::TargetCollection;

/// Returns the replicas of each partition, with their segments. Wakes no partition.
pub(crate) async fn partitions(
    backend: &Backend,
    collection: &TargetCollection,
) -> Result<Vec<v1::PartitionDetail>, Failure> {
    let mut details = Vec::new();
    for partition in &collection.placement().partitions {
        let request = v1::PartitionsRequest { partition: partition.id.0, ..Default::default() };
        details.extend(backend.partitions(request).await?.partitions);
    }
    Ok(details)
}

pub(crate) fn is_available(replica: &v1::ReplicaDetail) -> bool {
    matches!(replica.state(), v1::ReplicaState::Active | v1::ReplicaState::Idle)
}

/// Returns the available replica with the least complete indexes, because any replica can answer a search.
pub(crate) fn slowest_replica(partition: &v1::PartitionDetail) -> Option<&v1::ReplicaDetail> {
    let available = partition.replicas.iter().filter(|replica| is_available(replica));
    available.min_by(|a, b| a.index_progress.total_cmp(&b.index_progress))
}

pub(crate) fn live_points(segment: &v1::SegmentDetail) -> u64 {
    segment.rows.saturating_sub(segment.deleted)
}

pub(crate) async fn report(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let dense = collection.vectors.values().filter(|vector| vector.form != VectorForm::Sparse);
    let indexes = dense.filter(|vector| vector.index != IndexKind::Flat).count();
    let mut running = Vec::new();
    let mut idle = Vec::new();
    for partition in partitions(&call.backend, &collection).await? {
        let replica = slowest_replica(&partition).ok_or_else(|| {
            tonic::Status::unavailable(format!("no replica of the shard {} is available", partition.id))
        })?;
        let is_building = replica.index_progress < 1.0;
        // If all vectors have their indexes, the partition builds a payload index.
        let lacks_vector_index = replica.segments.iter().any(|segment| segment.indexes.len() < indexes);
        let mut waiting = Vec::new();
        for (position, segment) in replica.segments.iter().enumerate() {
            // A growing segment has no number yet.
            let number = if segment.is_sealed { segment.id } else { u64::MAX - 1 - position as u64 };
            let is_waiting = is_building && (segment.indexes.len() < indexes || !lacks_vector_index);
            let list = if is_waiting { &mut waiting } else { &mut idle };
            list.push(json!({"uuid": uuid(partition.id, number), "points_count": live_points(segment)}));
        }
        if is_building {
            let done = (replica.index_progress * replica.records as f64) as u64;
            running.push(json!({
                "uuid": uuid(partition.id, u64::MAX),
                "optimizer": "indexing",
                "status": "optimizing",
                "segments": waiting,
                "progress": {"name": format!("shard {}", partition.id), "done": done, "total": replica.records},
            }));
        }
    }
    let mut report = json!({
        "summary": {"queued_optimizations": 0, "queued_segments": 0, "queued_points": 0, "idle_segments": idle.len()},
        "running": running,
    });
    for list in call.parameter("with").unwrap_or_default().split_terminator(',') {
        report[list] = match list {
            "queued" | "completed" => json!([]),
            "idle_segments" => Value::from(idle.clone()),
            _ => return Err(invalid_parameter("with", list, "queued, completed or idle_segments")),
        };
    }
    Answer::json(&report)
}

fn uuid(partition: u64, number: u64) -> String {
    let mut text = format!("{partition:016x}{number:016x}");
    [20, 16, 12, 8].into_iter().for_each(|position| text.insert(position, '-'));
    text
}
