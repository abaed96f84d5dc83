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
