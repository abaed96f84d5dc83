//! A semaphore that is fair between owners, and that prefers cheap requests.
//!
//! The next turn belongs to the owner with the fewest running turns. Among equals, the time of their past
//! turns decides, as in start-time fair queueing (Goyal, Vin and Cheng, 1996). Within one owner, turns
//! alternate between the request that has requested the fewest turns and the oldest request. So a cheap
//! request does not wait behind expensive ones, and those still finish one by one under overload.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::budget::{RequestAccount, Ticket};

/// If no turn starts for this long, the running ones compute without checkpoints or wait for a disk. An
/// owner without a turn then gets an additional one.
const QUEUE_STALL: Duration = Duration::from_millis(4);
/// The same for an owner with a turn, which might wait for a lock of its own paused thread.
const OWNER_STALL: Duration = Duration::from_secs(1);

type Grant = Box<dyn FnOnce(Turn) + Send>;

/// Limits the number of concurrent [`Turn`]s. Clones share the limit. Only admitted requests wait here, which
/// bounds the length.
#[derive(Clone)]
pub struct FairQueue(Arc<Mutex<QueueState>>);

struct QueueState {
    capacity: usize,
    owner_capacity: fn(usize) -> usize,
    running: usize,
    /// The time of turns that an owner would have had if it had always been present.
    virtual_time: Duration,
    last_start: Instant,
    /// The owners with waiting or running turns.
    flows: BTreeMap<u64, Flow>,
    /// Whether a thread is in [`FairQueue::dispatch`].
    is_dispatching: bool,
}

struct Flow {
    running: usize,
    served: Duration,
    last_start: Instant,
    /// By request and turn.
    by_age: BTreeMap<(u64, u64), Grant>,
    /// By turn and request.
    by_cost: BTreeSet<(u64, u64)>,
    is_oldest_next: bool,
}

impl FairQueue {
    /// Creates a queue in which one owner can have all turns.
    pub fn new(capacity: usize) -> FairQueue {
        FairQueue::with_owner_capacity(capacity, |capacity| capacity)
    }

    /// Creates a queue with a lower limit for each owner, which is a function of the capacity. Both limits
    /// are at least 1.
    pub fn with_owner_capacity(capacity: usize, owner_capacity: fn(usize) -> usize) -> FairQueue {
        FairQueue(Arc::new(Mutex::new(QueueState {
            capacity,
            owner_capacity,
            running: 0,
            virtual_time: Duration::ZERO,
            last_start: Instant::now(),
            flows: BTreeMap::new(),
            is_dispatching: false,
        })))
    }

    /// Changes the limit. Running turns continue.
    pub fn set_capacity(&self, capacity: usize) {
        let mut state = self.0.lock();
        state.capacity = capacity;
        self.dispatch(state);
    }

    /// Returns the number of waiting turns.
    pub fn waiting(&self) -> usize {
        self.0.lock().flows.values().map(|flow| flow.by_age.len()).sum()
    }

    /// Whether more than `max` turns wait, and another one of `owner` would exceed its equal share of them.
    /// Work outside of requests has the owner 0.
    pub fn is_crowded_for(&self, owner: u64, max: usize) -> bool {
        let state = self.0.lock();
        let waiting: usize = state.flows.values().map(|flow| flow.by_age.len()).sum();
        let own = state.flows.get(&owner).map_or(0, |flow| flow.by_age.len());
        waiting > max && (own + 1) * (state.flows.len() + 1) > waiting
    }

    /// Waits for a turn of the current request. All work outside of requests has one owner.
    pub async fn acquire(&self) -> Turn {
        self.acquire_for(None).await
    }

    /// Like [`FairQueue::acquire`]. A queue for work outside of requests can number its owners itself.
    pub async fn acquire_for(&self, owner: Option<u64>) -> Turn {
        loop {
            let (sender, receiver) = oneshot::channel();
            let ticket = RequestAccount::current_or_background().ticket();
            let ticket = Ticket { owner: owner.unwrap_or(ticket.owner), ..ticket };
            let _entry = self.enqueue(ticket, Box::new(|turn| drop(sender.send(turn))));
            if let Ok(turn) = receiver.await {
                return turn;
            }
        }
    }

    /// Calls `grant` on any thread when the turn starts, unless the entry is dropped before.
    pub(super) fn enqueue(&self, ticket: Ticket, grant: Grant) -> QueueEntry {
        let mut state = self.0.lock();
        let QueueState { virtual_time, last_start, .. } = *state;
        let flow = state.flows.entry(ticket.owner).or_insert_with(|| Flow {
            running: 0,
            served: virtual_time,
            last_start,
            by_age: BTreeMap::new(),
            by_cost: BTreeSet::new(),
            is_oldest_next: false,
        });
        flow.by_age.insert((ticket.request, ticket.turn), grant);
        flow.by_cost.insert((ticket.turn, ticket.request));
        self.dispatch(state);
        QueueEntry { queue: self.clone(), ticket }
    }

    /// Starts turns while there is capacity. A grant can drop its turn at once, so it runs without the lock,
    /// and nested calls leave their work to the outer one.
    fn dispatch(&self, mut state: MutexGuard<'_, QueueState>) {
        if std::mem::replace(&mut state.is_dispatching, true) {
            return;
        }
        while let Some(ticket) = state.select() {
            self.start(&mut state, ticket);
        }
        state.is_dispatching = false;
    }

    fn start(&self, state: &mut MutexGuard<'_, QueueState>, ticket: Ticket) {
        let Some(flow) = state.flows.get_mut(&ticket.owner) else { return };
        let Some(grant) = flow.remove(ticket) else { return };
        let started = Instant::now();
        flow.running += 1;
        flow.is_oldest_next = !flow.is_oldest_next;
        flow.last_start = started;
        state.running += 1;
        state.last_start = started;
        MutexGuard::unlocked(state, || grant(Turn { queue: self.clone(), owner: ticket.owner, started }));
    }
}

impl std::fmt::Debug for FairQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FairQueue").finish_non_exhaustive()
    }
}

impl QueueState {
    fn select(&self) -> Option<Ticket> {
        let waiting = self.flows.iter().filter(|(_, flow)| !flow.by_age.is_empty());
        let (&owner, flow) = waiting.min_by_key(|(_, flow)| (flow.running, flow.served))?;
        if self.running >= self.capacity.max(1) || flow.running >= (self.owner_capacity)(self.capacity).max(1)
        {
            return None;
        }
        if flow.is_oldest_next {
            flow.by_age.keys().next().map(|&(request, turn)| Ticket { owner, request, turn })
        } else {
            flow.by_cost.first().map(|&(turn, request)| Ticket { owner, request, turn })
        }
    }

    fn remove_if_idle(&mut self, owner: u64) {
        if self.flows.get(&owner).is_some_and(|flow| flow.running == 0 && flow.by_age.is_empty()) {
            self.flows.remove(&owner);
        }
    }
}

impl Flow {
    fn remove(&mut self, ticket: Ticket) -> Option<Grant> {
        self.by_cost.remove(&(ticket.turn, ticket.request));
        self.by_age.remove(&(ticket.request, ticket.turn))
    }
}

/// A place in the queue, until it is dropped.
pub(super) struct QueueEntry {
    queue: FairQueue,
    ticket: Ticket,
}

impl QueueEntry {
    /// Returns the number of waiting turns with the same owner, including this one.
    pub(super) fn waiting_of_owner(&self) -> usize {
        self.queue.0.lock().flows.get(&self.ticket.owner).map_or(0, |flow| flow.by_age.len())
    }

    /// Starts the turn beyond the capacity if the running ones do not end.
    pub(super) fn start_if_stalled(&self) {
        let mut state = self.queue.0.lock();
        let is_stalled = state.flows.get(&self.ticket.owner).is_some_and(|flow| match flow.running {
            0 => state.last_start.elapsed() > QUEUE_STALL,
            _ => flow.last_start.elapsed() > OWNER_STALL,
        });
        if is_stalled {
            self.queue.start(&mut state, self.ticket);
        }
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let mut state = self.queue.0.lock();
        let grant = state.flows.get_mut(&self.ticket.owner).and_then(|flow| flow.remove(self.ticket));
        state.remove_if_idle(self.ticket.owner);
        // The grant can own further entries.
        drop(state);
        drop(grant);
    }
}

/// The right to use the resource of a [`FairQueue`], until it is dropped.
#[derive(Debug)]
pub struct Turn {
    queue: FairQueue,
    owner: u64,
    started: Instant,
}

impl Turn {
    /// Starts the next turn at once if this is the only one in the queue.
    pub(super) fn renew_if_alone(&mut self) -> bool {
        let mut state = self.queue.0.lock();
        if state.running > 1 || state.flows.values().any(|flow| !flow.by_age.is_empty()) {
            return false;
        }
        self.started = Instant::now();
        state.last_start = self.started;
        state.flows.values_mut().for_each(|flow| flow.last_start = self.started);
        true
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // A simulated clock can stand still, and turns must alternate nevertheless.
        let time = self.started.elapsed() + Duration::from_micros(1);
        let mut guard = self.queue.0.lock();
        let state = &mut *guard;
        if let Some(flow) = state.flows.get_mut(&self.owner) {
            flow.running -= 1;
            flow.served = flow.served.max(state.virtual_time) + time;
            state.virtual_time += time / state.flows.len() as u32;
        }
        state.running -= 1;
        state.remove_if_idle(self.owner);
        self.queue.dispatch(guard);
    }
}
