//! Describes the replicas of this node.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::PartitionId;
use flotilla_proto::v1::{ReplicaDetail, ReplicaRole, ReplicaState};
use flotilla_proto::{shard, v1};
use flotilla_storage::store::SegmentSummary;

use crate::partition::Replica;
use crate::partition::registry::{ClosedContent, Registry};

const SEGMENTS_MAX: usize = 1_000;

/// Returns the requested replicas by partition. Omits those that are being opened.
pub(super) fn describe(registry: &Registry, request: &shard::ReportRequest) -> BTreeMap<u64, ReplicaDetail> {
    let mut details = BTreeMap::new();
    if request.partitions.is_empty() {
        return details;
    }
    let requested: BTreeSet<u64> = request.partitions.iter().copied().collect();
    details
        .extend(requested.iter().filter_map(|id| Some((*id, describe_closed(registry, PartitionId(*id))?))));
    for replica in registry.serving().iter().filter(|replica| requested.contains(&replica.id().0)) {
        let mut detail = describe_replica(replica);
        if request.with_segments {
            let segments = replica.store.segment_summaries().into_iter().take(SEGMENTS_MAX);
            detail.segments = segments.map(segment_to_wire).collect();
        }
        details.insert(replica.id().0, detail);
    }
    for (partition, error) in registry.quarantined() {
        if requested.contains(&partition.0) {
            let state = ReplicaState::Quarantined.into();
            details.insert(partition.0, ReplicaDetail { state, error, ..Default::default() });
        }
    }
    details
}

fn describe_closed(registry: &Registry, id: PartitionId) -> Option<ReplicaDetail> {
    let closed = registry.closed(id)?;
    let mut detail =
        ReplicaDetail { state: ReplicaState::Idle.into(), index_progress: 1.0, ..Default::default() };
    let leader = match &closed.content {
        ClosedContent::Unknown => return None,
        ClosedContent::Blank => closed.preferred_leader(id)?,
        ClosedContent::Noted(note) => {
            detail.term = note.position.term;
            detail.log_index = note.position.log_index;
            detail.applied_index = note.position.log_index;
            detail.records = note.records;
            detail.disk_bytes = note.disk_bytes;
            detail.stored_bytes = note.stored_bytes;
            note.position.leader
        }
    };
    if leader == registry.node() {
        detail.set_role(ReplicaRole::Leader);
    }
    Some(detail)
}

fn describe_replica(replica: &Replica) -> ReplicaDetail {
    let status = replica.status();
    let (term, log_index, _) = replica.group().log_metrics();
    let applied_index = replica.group().applied();
    let group = replica.group();
    let role = if group.is_active_leader() { ReplicaRole::Leader } else { ReplicaRole::Unspecified };
    let state = if group.is_hibernating() { ReplicaState::Idle } else { ReplicaState::Active };
    ReplicaDetail {
        role: role.into(),
        state: state.into(),
        term,
        // The group publishes the end of its log with a delay.
        log_index: log_index.max(applied_index),
        applied_index,
        records: status.records,
        disk_bytes: status.disk_bytes,
        memory_bytes: status.memory_bytes,
        stored_bytes: status.stored_bytes,
        index_progress: f64::from(status.index_progress),
        is_recall_low: replica.recall_estimates(&status).values().any(|estimate| estimate.is_below_target()),
        is_fill_stuck: replica.fill_backlog().is_some_and(|(_, is_stuck)| is_stuck),
        ..Default::default()
    }
}

fn segment_to_wire(segment: SegmentSummary) -> v1::SegmentDetail {
    v1::SegmentDetail {
        id: segment.number.unwrap_or(0),
        is_sealed: segment.number.is_some(),
        rows: segment.rows.into(),
        deleted: segment.rows.saturating_sub(segment.live).into(),
        bytes: segment.bytes,
        indexes: segment.indexes,
    }
}
