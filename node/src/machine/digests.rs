//! Stores the rolling digests at the log indexes that leaders requested last, and for a limited time the
//! views there.
//!
//! All replicas apply a `Digest` command at the same log index. The stored digests are not part of the
//! machine's state. After a restart, requests for them fail, and the leader compares at a newer index. A view
//! keeps segments alive, so only a few are stored, for at most [`DIGEST_VIEW_AGE_MAX`]. The owner must call
//! [`Digests::expire`] after [`Digests::wait_for_view`].

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_model::ids::LogIndex;
use flotilla_storage::{Digest, View};
use parking_lot::Mutex;
use tokio::sync::Notify;

const DIGESTS_MAX: usize = 16;
const VIEWS_MAX: usize = 2;
/// Maximum time that a view is stored.
pub const DIGEST_VIEW_AGE_MAX: Duration = Duration::from_secs(30);

/// Recent digests and views.
#[derive(Debug, Default)]
pub struct Digests {
    stored: Mutex<StoredDigests>,
    view_stored: Notify,
}

#[derive(Debug, Default)]
struct StoredDigests {
    rolling: VecDeque<(LogIndex, Digest)>,
    views: VecDeque<(Instant, View)>,
}

impl Digests {
    /// Stores the digest of a view at `index`, and the view itself if `is_deep` is true.
    pub fn record(&self, index: LogIndex, view: View, is_deep: bool) {
        let mut stored = self.stored.lock();
        stored.rolling.retain(|(log_index, _)| *log_index != index);
        stored.rolling.push_back((index, view.digest()));
        if stored.rolling.len() > DIGESTS_MAX {
            stored.rolling.pop_front();
        }
        if is_deep {
            stored.views.push_back((clock::now(), view));
            if stored.views.len() > VIEWS_MAX {
                stored.views.pop_front();
            }
            self.view_stored.notify_one();
        }
    }

    /// Returns the rolling digest at this log index, if it is still stored.
    pub fn rolling_digest(&self, index: LogIndex) -> Option<Digest> {
        self.stored
            .lock()
            .rolling
            .iter()
            .find(|(log_index, _)| *log_index == index)
            .map(|(_, digest)| *digest)
    }

    /// Returns the view at this log index, if it is still stored.
    pub fn view(&self, index: LogIndex) -> Option<View> {
        self.stored.lock().views.iter().find(|(_, view)| view.at == index).map(|(_, view)| view.clone())
    }

    /// Waits until a view is stored.
    pub async fn wait_for_view(&self) {
        self.view_stored.notified().await;
    }

    /// Drops the views that are older than `age_max`. Returns whether other views remain.
    pub fn expire(&self, age_max: Duration) -> bool {
        let mut stored = self.stored.lock();
        stored.views.retain(|(since, _)| since.elapsed() < age_max);
        !stored.views.is_empty()
    }
}
