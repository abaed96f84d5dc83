//! The collections with several partitions that this router has written to since their last moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::CollectionId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time from a write to the cut that contains it. The cut itself must fit into the rest of 4 s.
const MOMENT_DELAY: Duration = Duration::from_secs(3);

/// The destructive call that a moment precedes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MomentCause {
    /// A call that is a step of an undo by itself.
    Call,
    /// A write of the step with this id. Only the first one needs a moment.
    Step(u64),
    /// A delete of few keys. These can be very frequent, so a series of them shares a moment.
    SmallDelete,
}

/// The recent cuts of a collection by this router.
#[derive(Debug, Default)]
pub(crate) struct RecentCuts {
    /// The start of the last one, the time of its moment, and its cause.
    pub last: Option<(Instant, u64, MomentCause)>,
    /// The time of the moment before each step; 0 after a failure.
    pub steps: BTreeMap<u64, u64>,
}

/// Locked during a cut, so that concurrent destructive calls share the next one.
pub(crate) type LastMoment = Arc<tokio::sync::Mutex<RecentCuts>>;

#[derive(Debug, Default)]
pub(crate) struct MomentQueue {
    collections: Mutex<BTreeMap<CollectionId, (Instant, LastMoment)>>,
    added: Notify,
}

impl MomentQueue {
    /// Requests a moment soon.
    pub(crate) fn request(&self, id: CollectionId) -> LastMoment {
        let mut collections = self.collections.lock();
        let (_, last) = collections.entry(id).or_insert_with(|| {
            self.added.notify_one();
            (Instant::now() + MOMENT_DELAY, LastMoment::default())
        });
        last.clone()
    }

    /// Waits until moments are due, and removes their collections. No timer runs while the queue is empty.
    pub(crate) async fn next_due(&self) -> Vec<CollectionId> {
        loop {
            let first = self.collections.lock().values().map(|(due, _)| *due).min();
            let Some(first) = first else {
                self.added.notified().await;
                continue;
            };
            tokio::time::sleep_until(first).await;
            let now = Instant::now();
            return self
                .collections
                .lock()
                .extract_if(.., |_, (due, _)| *due <= now)
                .map(|(id, _)| id)
                .collect();
        }
    }

    /// Removes all collections.
    pub(crate) fn take_all(&self) -> Vec<CollectionId> {
        std::mem::take(&mut *self.collections.lock()).into_keys().collect()
    }
}
