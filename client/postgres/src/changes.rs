//! The changes that wait for one collection, and the position that the collection has reached.
//!
//! A lookup joins the present rows, which can be newer than its change. If a product has left its brand in
//! between, the lookup for the brand misses it, and only the product's own change corrects its record. So a
//! change is **settled** only after the changes up to the **horizon** of its lookup are: the end of the WAL
//! at that time. Only changes of tables nearer to the root matter there, so this ends after one step for each
//! table in the lookup.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use flotilla_client::Key;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::dependency::Dependency;

/// The stream pauses while changes of this weight wait for one collection, also within a transaction.
const WAITING_WEIGHT_MAX: usize = 20_000;
/// Further lookups are merged with the last one.
const UNSETTLED_LOOKUPS_MAX: usize = 1_000;

/// The changes of one round.
#[derive(Debug)]
pub(crate) struct Changes {
    /// The values of [`Dependency::columns`] with repetitions, by the index of the dependency. The new key of
    /// a row precedes its former one.
    pub values: HashMap<usize, Vec<Key>>,
    /// By the new key.
    pub former_keys: HashMap<Key, Key>,
    /// The ids of their transactions.
    pub transactions: Vec<u32>,
    /// Whether a message was too large, or was from a time with another replica identity.
    pub is_incomplete: bool,
    /// One for each message, and more for long values.
    pub weight: usize,
    /// A position before the first change.
    pub start: u64,
    /// The commit of the first change.
    pub committed_at: Instant,
}

impl Changes {
    pub fn new(start: u64, committed_at: Instant) -> Changes {
        Changes {
            values: HashMap::new(),
            former_keys: HashMap::new(),
            transactions: Vec::new(),
            is_incomplete: false,
            weight: 0,
            start,
            committed_at,
        }
    }
}

/// The changes for one worker. They remain until they are applied, also if the worker fails.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    waiting: RefCell<Option<Changes>>,
    running: RefCell<Option<Rc<Changes>>>,
    /// The last time at which the backlog was empty, or has made progress.
    advanced_at: Cell<Option<Instant>>,
    pub has_news: Notify,
}

impl Backlog {
    /// The first change of a round has this start and this time.
    pub fn add(&self, start: u64, committed_at: Instant, add: impl FnOnce(&mut Changes)) {
        if self.first().is_none() {
            self.record_progress();
        }
        add(self.waiting.borrow_mut().get_or_insert_with(|| Changes::new(start, committed_at)));
        self.has_news.notify_one();
    }

    /// Returns the same changes until [`Backlog::finish`].
    pub fn next(&self) -> Option<Rc<Changes>> {
        let mut running = self.running.borrow_mut();
        if running.is_none() {
            *running = self.waiting.take().map(Rc::new);
        }
        running.clone()
    }

    pub fn finish(&self) {
        self.running.take();
        self.record_progress();
    }

    pub fn record_progress(&self) {
        self.advanced_at.set(Some(Instant::now()));
    }

    /// Returns how long changes have waited without any progress.
    fn stall(&self) -> Duration {
        self.first().and(self.advanced_at.get()).map_or(Duration::ZERO, |time| time.elapsed())
    }

    /// Returns the start and the commit of the oldest change.
    fn first(&self) -> Option<(u64, Instant)> {
        let running = self.running.borrow();
        let waiting = self.waiting.borrow();
        running.as_deref().or(waiting.as_ref()).map(|changes| (changes.start, changes.committed_at))
    }

    fn is_full(&self) -> bool {
        self.waiting.borrow().as_ref().is_some_and(|changes| changes.weight >= WAITING_WEIGHT_MAX)
    }
}

/// A lookup for the changes after `start`. See the module.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lookup {
    pub start: u64,
    pub horizon: u64,
    /// The number of its tables.
    pub depth: usize,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct TableQueue {
    /// Empty if the collection receives no changes.
    pub dependencies: RefCell<Vec<Dependency>>,
    /// The fingerprint of the table with these dependencies.
    pub fingerprint: RefCell<String>,
    pub changes: Backlog,
    /// The values that affect many rows. They have their own worker, so that other changes do not wait.
    pub large_changes: Backlog,
    /// Whether each new position of the stream is news.
    pub awaits_positions: Cell<bool>,
    unsettled: RefCell<Vec<Lookup>>,
}

impl TableQueue {
    fn backlogs(&self) -> [&Backlog; 2] {
        [&self.changes, &self.large_changes]
    }

    pub fn is_full(&self) -> bool {
        self.backlogs().into_iter().any(Backlog::is_full)
    }

    pub fn first_commit(&self) -> Option<Instant> {
        self.backlogs().into_iter().filter_map(|backlog| Some(backlog.first()?.1)).min()
    }

    pub fn is_stalled(&self, duration: Duration) -> bool {
        self.backlogs().into_iter().any(|backlog| backlog.stall() > duration)
    }

    /// Empties a full backlog without progress for this duration, except for its running round. If it returns
    /// true, the collection needs a repair.
    pub fn discard_overflow(&self, duration: Duration) -> bool {
        let overflown =
            self.backlogs().into_iter().find(|backlog| backlog.is_full() && backlog.stall() > duration);
        overflown.is_some_and(|backlog| backlog.waiting.take().is_some())
    }

    /// The collection needs a repair afterwards.
    pub fn discard(&self) {
        for backlog in self.backlogs() {
            backlog.waiting.take();
            backlog.finish();
        }
        self.unsettled.take();
    }

    pub fn add_lookup(&self, lookup: Lookup) {
        let mut unsettled = self.unsettled.borrow_mut();
        let is_full = unsettled.len() >= UNSETTLED_LOOKUPS_MAX;
        match unsettled.last_mut() {
            Some(last) if is_full => {
                last.start = last.start.min(lookup.start);
                last.horizon = last.horizon.max(lookup.horizon);
                last.depth = last.depth.max(lookup.depth);
            }
            _ => unsettled.push(lookup),
        }
    }

    /// Returns the position that the stream must reach for all lookups, or 0.
    pub fn horizon(&self) -> u64 {
        self.unsettled.borrow().iter().map(|lookup| lookup.horizon).max().unwrap_or(0)
    }

    /// Returns the position up to which all changes are settled, if the stream has `received` this one.
    pub fn settled(&self, received: u64) -> u64 {
        let starts = self.backlogs().into_iter().filter_map(|backlog| Some(backlog.first()?.0));
        let mut settled = starts.fold(received, u64::min);
        let mut unsettled = self.unsettled.borrow_mut();
        // Before each step, `settled` holds for the changes whose lookups have fewer than `depth` tables.
        for depth in 1..=unsettled.iter().map(|lookup| lookup.depth).max().unwrap_or(0) {
            unsettled.retain(|lookup| lookup.depth != depth || lookup.horizon > settled);
            let waiting = unsettled.iter().filter(|lookup| lookup.depth >= depth && lookup.horizon > settled);
            settled = waiting.map(|lookup| lookup.start).fold(settled, u64::min);
        }
        settled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_waits_for_the_changes_up_to_its_horizon() {
        let queue = TableQueue::default();
        queue.add_lookup(Lookup { start: 10, horizon: 30, depth: 1 });
        assert_eq!(queue.settled(20), 10);
        queue.changes.add(20, Instant::now(), |_| {});
        assert_eq!(queue.settled(30), 10);
        queue.changes.next();
        queue.changes.finish();
        assert_eq!(queue.settled(30), 30);
        assert_eq!(queue.horizon(), 0);
    }

    #[test]
    fn constant_changes_delay_the_position_by_one_round_for_each_table() {
        for depth in 1..=3 {
            let queue = TableQueue::default();
            for round in 0..20_u64 {
                // The round has the changes up to `start + 10`, and the next ones commit during its lookup.
                let start = 10 * round;
                queue.add_lookup(Lookup { start, horizon: start + 15, depth });
                assert_eq!(queue.settled(start + 10), 10 * (round + 1).saturating_sub(depth as u64));
            }
        }
    }
}
