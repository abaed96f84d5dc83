//! Reports the recall and the indexes of the vectors of a replica.

use std::collections::BTreeMap;

use flotilla_proto::v1;
use flotilla_storage::StoreStatus;

use crate::partition::Replica;

/// Returns the status of each vector with an approximate index.
pub(super) fn collect(replica: &Replica, status: &StoreStatus) -> BTreeMap<String, v1::VectorStatus> {
    let vectors = replica.recall_estimates(status).into_iter().map(|(name, estimate)| {
        let recall =
            v1::Recall { target: estimate.target, measured: estimate.mean, samples: estimate.samples };
        let below_target = estimate.is_below_target().then_some((replica.id().0, recall));
        let status = v1::VectorStatus {
            recall: Some(recall),
            below_target: below_target.into_iter().collect(),
            indexes: index_sizes(replica, &name),
        };
        (name, status)
    });
    vectors.collect()
}

/// Returns the sums over the segments, by the kind of index.
fn index_sizes(replica: &Replica, vector: &str) -> BTreeMap<String, v1::IndexSize> {
    let mut sums: BTreeMap<String, v1::IndexSize> = BTreeMap::new();
    for size in replica.store.index_sizes(vector) {
        let sum = sums.entry(size.kind.to_owned()).or_default();
        sum.vectors += size.vectors;
        sum.disk_bytes += size.disk_bytes;
    }
    sums
}

/// Returns the status of a partition, with that of its derived vectors.
pub(super) fn partition_status(
    replica: &Replica,
    embeddings: BTreeMap<String, v1::EmbeddingStatus>,
) -> flotilla_proto::shard::StatusResponse {
    let status = replica.status();
    let log_index = replica.group().applied();
    let (vectors_per_second, eta) = replica.indexing_progress(&status);
    let eta_ms = eta.map(|eta| u64::try_from(eta.as_millis()).unwrap_or(u64::MAX));
    let indexing = v1::PartitionIndexing {
        partition: replica.id().0,
        records: status.records,
        unindexed_vectors: status.unindexed_vectors,
        waiting_vectors: status.waiting_vectors,
        progress: f64::from(status.index_progress),
        vectors_per_second,
        eta_ms,
        stale_records: status.stale_records,
    };
    let status = v1::CollectionStatus {
        records: status.records,
        segments: status.segments,
        growing_records: status.growing_rows,
        unindexed_vectors: status.unindexed_vectors,
        disk_bytes: status.disk_bytes,
        index_progress: f64::from(status.index_progress),
        coverage: None,
        index_eta_ms: eta_ms,
        indexing: vec![indexing],
        stale_records: status.stale_records,
        stored_bytes: status.stored_bytes,
        vectors: collect(replica, &status),
        replicas_unavailable: 0,
        embeddings,
        shared_bytes: replica.store.shared_bytes(),
        history_bytes: replica.store.history_size().disk_bytes,
    };
    flotilla_proto::shard::StatusResponse { status: Some(status), log_index }
}
