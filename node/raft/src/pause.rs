//! Delays the proposals of a group, so that a backup can take a cut, or a leader can evaluate a write, while
//! other writes arrive. A pause only makes progress more likely: callers must not rely on it for correctness.

use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};

/// New proposals wait until all clones are dropped.
#[derive(Clone, Debug)]
pub struct ProposalPause {
    _guard: Arc<OwnedRwLockWriteGuard<()>>,
}

#[derive(Default)]
pub(super) struct ProposalGate {
    lock: Arc<RwLock<()>>,
    /// Concurrent cuts share a pause. Otherwise they could wait for each other in different groups.
    current: Mutex<Weak<OwnedRwLockWriteGuard<()>>>,
}

impl ProposalGate {
    /// Waits for the end of a pause. Keep the guard until the proposal is applied.
    pub async fn enter(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read().await
    }

    /// Like [`ProposalGate::pause`], but no cut shares this pause, so its owner may propose.
    pub async fn pause_others(&self) -> ProposalPause {
        ProposalPause { _guard: Arc::new(self.lock.clone().write_owned().await) }
    }

    /// Starts a pause, and waits for the running proposals.
    pub async fn pause(&self) -> ProposalPause {
        let mut current = self.current.lock().await;
        let guard = match current.upgrade() {
            Some(guard) => guard,
            None => Arc::new(self.lock.clone().write_owned().await),
        };
        debug_assert!(self.lock.try_read().is_err(), "no proposal starts during a pause");
        *current = Arc::downgrade(&guard);
        ProposalPause { _guard: guard }
    }
}
