//! Stores recently used views by log index. Their number and age are limited, because a view keeps its
//! segments alive.
//!
//! The newest views are stored for the second phase of a search. The views of **scans** are stored
//! separately, for as long as their pages are requested: otherwise writes between two pages would soon evict
//! them. A page can contain the last records of the partition although the scan has more pages, because the
//! router may return some of these records only on the next page. So the view is stored then, too, but it is
//! evicted before the views of scans that continue, and never replaces one of them.
//!
//! Expired views are dropped even without further reads. Otherwise they would keep the files of merged
//! segments in idle partitions.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::LogIndex;
use flotilla_storage::PastState;
use flotilla_storage::View;
use parking_lot::Mutex;
use tokio::sync::Notify;

const VIEWS_MAX: usize = 64;
const AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of stored views of scans. The least recently used one without further records is evicted
/// first. A view without further records evicts no others.
const SCANS_MAX: usize = 32;
/// Time that the view of a scan is stored after its last use.
const SCAN_IDLE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of stored views of earlier states.
const PAST_VIEWS_MAX: usize = 8;

/// A stored view.
struct StoredView {
    /// Time of the last use.
    used: clock::Instant,
    view: View,
    /// Whether the partition has more records for the scan that uses the view.
    has_more: bool,
}

impl StoredView {
    fn new(view: View, has_more: bool) -> StoredView {
        StoredView { used: clock::now(), view, has_more }
    }
}

/// Ordered by last use.
type TimedViews = VecDeque<StoredView>;

#[derive(Default)]
pub struct ViewCache {
    recent: Mutex<TimedViews>,
    scans: Mutex<TimedViews>,
    /// Views of earlier states, each without the rows of a second state.
    past: Mutex<VecDeque<([PastState; 2], StoredView)>>,
    stored: Notify,
    /// See [`ViewCache::evict_after_write`].
    last_write: Mutex<u64>,
}

impl ViewCache {
    /// Stores the view and returns it. A stored view with the same log index stays, because both have the
    /// same content.
    pub fn insert(&self, view: View) -> View {
        let mut views = self.recent.lock();
        drop_expired(&mut views, AGE_MAX);
        if views.back().is_none_or(|newest| newest.view.at != view.at) {
            if views.len() == VIEWS_MAX {
                views.pop_front();
            }
            if views.is_empty() {
                self.stored.notify_one();
            }
            views.push_back(StoredView::new(view.clone(), false));
        }
        view
    }

    /// Stores the view for the next pages of a scan. `has_more` specifies whether the partition has more
    /// records for them.
    pub fn insert_for_scan(&self, view: &View, has_more: bool) {
        let mut scans = self.scans.lock();
        drop_expired(&mut scans, SCAN_IDLE_MAX);
        let index = scans.iter().position(|stored| stored.view.at == view.at);
        // Another scan can use the same view and have more records.
        let had_more = index.and_then(|index| scans.remove(index)).is_some_and(|stored| stored.has_more);
        let has_more = has_more || had_more;
        if scans.len() == SCANS_MAX {
            match scans.iter().position(|stored| !stored.has_more) {
                Some(evicted) => drop(scans.remove(evicted)),
                None if has_more => drop(scans.pop_front()),
                None => return,
            }
        }
        scans.push_back(StoredView::new(view.clone(), has_more));
        self.stored.notify_one();
    }

    /// Stores the view of an earlier state.
    pub fn insert_past(&self, states: [PastState; 2], view: &View) {
        let mut past = self.past.lock();
        past.truncate(PAST_VIEWS_MAX - 1);
        past.push_front((states, StoredView::new(view.clone(), false)));
        self.stored.notify_one();
    }

    /// Returns the view of an earlier state, if it is still stored.
    pub fn find_past(&self, states: &[PastState; 2]) -> Option<View> {
        self.past.lock().iter().find(|(other, _)| other == states).map(|(_, stored)| stored.view.clone())
    }

    /// Drops the views of earlier states. They can be created again.
    pub fn evict_past(&self) {
        self.past.lock().clear();
    }

    /// Waits until a view is stored.
    pub async fn wait_for_view(&self) {
        self.stored.notified().await;
    }

    /// Drops expired views. Returns whether other views remain.
    pub fn drop_expired(&self) -> bool {
        let has_recent = drop_expired(&mut self.recent.lock(), AGE_MAX);
        let mut past = self.past.lock();
        past.retain(|(_, stored)| stored.used.elapsed() <= AGE_MAX);
        drop_expired(&mut self.scans.lock(), SCAN_IDLE_MAX) || has_recent || !past.is_empty()
    }

    /// Drops views of searches that are older than `age_max`. With `all`, also drops the views of scans.
    pub fn evict(&self, age_max: Duration, all: bool) {
        self.evict_past();
        self.recent.lock().retain(|stored| stored.used.elapsed() < age_max);
        if all {
            self.scans.lock().clear();
        }
    }

    /// Drops all views once after each write of another program, because they can use the damaged file.
    pub fn evict_after_write(&self, write: u64) {
        let mut last_write = self.last_write.lock();
        if *last_write < write {
            *last_write = write;
            self.evict(Duration::ZERO, true);
        }
    }

    /// Drops the views that are older than `age_max`, except those of scans with further records.
    pub fn evict_finished(&self, age_max: Duration) {
        self.evict(age_max, false);
        self.scans.lock().retain(|stored| stored.has_more || stored.used.elapsed() < age_max);
    }

    /// Returns the view with this log index, if it is still stored.
    pub fn find(&self, log_index: LogIndex) -> Option<View> {
        if log_index == 0 {
            return None;
        }
        find_view(&self.scans, log_index).or_else(|| find_view(&self.recent, log_index))
    }
}

fn find_view(views: &Mutex<TimedViews>, log_index: LogIndex) -> Option<View> {
    let views = views.lock();
    views.iter().rev().find(|stored| stored.view.at == log_index).map(|stored| stored.view.clone())
}

/// Returns whether other views remain.
fn drop_expired(views: &mut TimedViews, age_max: Duration) -> bool {
    while views.front().is_some_and(|stored| stored.used.elapsed() > age_max) {
        views.pop_front();
    }
    !views.is_empty()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_model::schema::CollectionSpec;
    use flotilla_storage::store::{self, Store};

    use super::*;

    fn open(dir: &std::path::Path) -> Store {
        let spec = Arc::new(CollectionSpec::default());
        Store::open(dir, spec, store::Options::default()).unwrap().0
    }

    #[test]
    fn views_of_continuing_scans_are_evicted_last() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let views = ViewCache::default();
        let insert = |log_index: LogIndex, has_more| {
            store.publish(log_index);
            views.insert_for_scan(&store.view(), has_more);
        };
        let is_stored = |log_index| views.find(log_index).is_some();
        insert(1, true);
        insert(2, false);
        // Another scan reads its last records in the same view.
        views.insert_for_scan(&views.find(1).unwrap(), false);
        (3..100).for_each(|log_index| insert(log_index, false));
        assert!(is_stored(1) && !is_stored(2) && is_stored(99));
        (100..130).for_each(|log_index| insert(log_index, true));
        assert!(is_stored(1) && is_stored(129) && !is_stored(98));
        (130..132).for_each(|log_index| insert(log_index, true));
        assert!(!is_stored(1), "the least recently used one");
        insert(132, false);
        assert!(is_stored(100) && !is_stored(132), "the view of a finished scan evicts no others");
        assert_eq!(views.scans.lock().len(), SCANS_MAX);
    }

    #[test]
    fn expired_views_are_dropped_without_reads() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let views = ViewCache::default();
        assert!(!views.drop_expired());
        views.insert(store.view());
        views.insert_for_scan(&store.view(), true);
        let expire = |views: &Mutex<TimedViews>, age| {
            for stored in views.lock().iter_mut() {
                stored.used = clock::now().before(age);
            }
        };
        expire(&views.scans, SCAN_IDLE_MAX * 2);
        assert!(views.drop_expired());
        assert_eq!((views.recent.lock().len(), views.scans.lock().len()), (1, 0));
        expire(&views.recent, AGE_MAX * 2);
        assert!(!views.drop_expired());
    }
}
