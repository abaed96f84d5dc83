//! Caches the parts of a summary that need a pass over all collections, while the cluster does not change.

use flotilla_model::ids::Epoch;
use flotilla_proto::v1::SummaryResponse;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::nodes::node_monitor::PollDigest;

/// The state of the cluster that a summary describes.
#[derive(Debug, PartialEq)]
pub(crate) struct SummaryKey {
    pub epoch: Epoch,
    pub polls: Vec<PollDigest>,
}

/// Only for callers that may see all collections.
#[derive(Debug, Default)]
pub(crate) struct SummaryCache(Mutex<Option<(SummaryKey, Instant, SummaryResponse)>>);

impl SummaryCache {
    pub(crate) fn get(&self, key: &SummaryKey) -> Option<SummaryResponse> {
        let entry = self.0.lock();
        let (cached_key, expiry, summary) = entry.as_ref()?;
        (cached_key == key && Instant::now() < *expiry).then(|| summary.clone())
    }

    pub(crate) fn insert(&self, key: SummaryKey, expiry: Instant, summary: SummaryResponse) {
        *self.0.lock() = Some((key, expiry, summary));
    }

    /// For changes without a new epoch: queued and paused moves.
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }
}
