//! The meter of one request: its part of the memory budget, and its [`Cost`].
//!
//! The port makes the account **current** while it runs the request and while it polls the response. Any
//! layer below, down to a node in the same process, can then reserve memory. Work on another task or thread
//! needs a clone of the account. Outside of a request there is no current account, and all reservations
//! succeed.

pub(super) mod progress;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

use axum::http::HeaderValue;
use bytes::Bytes;
use flotilla_proto::api_error::ApiError;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::progress::RequestProgress;
use super::connection::{ConnectionAccount, UnownedRequest};
use super::runtime_share::{RuntimeShare, next_id};
use super::{CALLER_REQUESTS_MAX, CallerShare, Cost, MemoryBudget, Owner, SMALL_REQUEST_BYTES, exhausted};
use crate::poll_clock::recent_time;

/// An account gets its memory from the budget in steps of this size. A small request thus changes the shared
/// counters only twice.
const STEP_BYTES: usize = 48 << 10;
/// Memory of an open request without its messages: headers, buffers and the task.
const REQUEST_BYTES: usize = 16 << 10;
/// A request with more memory does not run on a thread of the runtime: each pass over its data takes long.
const INLINE_BYTES_MAX: usize = 2 << 20;

tokio::task_local! {
    static CURRENT: RequestAccount;
}

/// The reserved memory of a request and its response. The last clone or [`Reservation`] releases it.
#[derive(Clone, Debug)]
pub struct RequestAccount(Arc<Account>);

#[derive(Debug)]
struct Account {
    id: u64,
    /// Empty until the owner is known. Probes and the calls between nodes have none.
    share: OnceLock<Arc<CallerShare>>,
    /// The number of issued tickets.
    turns: AtomicU64,
    is_cancelled: AtomicBool,
    root_task: AtomicWaker,
    budget: Arc<MemoryBudget>,
    body_timeout: Duration,
    balance: Mutex<Balance>,
    progress: Mutex<Option<RequestProgress>>,
    /// When the request has arrived, until [`RequestAccount::take_arrival`].
    arrival: Mutex<Option<Instant>>,
    /// The request that has made this nested call.
    outer: Weak<Account>,
}

/// All numbers are in bytes.
#[derive(Debug, Default)]
struct Balance {
    /// Taken from the budget; at least [`needed_bytes`].
    granted: usize,
    /// The sum of all reservations, including the two below.
    used: usize,
    for_request: usize,
    for_response: usize,
    /// The memory of the running polls and computations at their last checkpoints.
    working: usize,
    /// Present until the request of a client is open.
    unowned: Option<UnownedRequest>,
    cost: Cost,
    /// The part of `cost` that belongs to other requests. It can include work that is not yet recorded.
    passed_on: Cost,
}

/// Working memory usually has reservations. The rest counts twice, because a list can double its capacity
/// before the next checkpoint. This margin must not turn a small request into a large one.
fn needed_bytes(used: usize, working: usize) -> usize {
    let margin = working.saturating_sub(used.max(SMALL_REQUEST_BYTES));
    used.max(working).saturating_add(margin)
}

/// The position of one wait in a fair queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) owner: u64,
    /// Older requests have lower numbers.
    pub(crate) request: u64,
    /// The number of earlier tickets of this request.
    pub(crate) turn: u64,
}

impl Account {
    fn share(&self) -> &Arc<CallerShare> {
        self.share.get().unwrap_or(&self.budget.everyone)
    }

    fn reserve(&self, balance: &mut Balance, bytes: usize) -> Result<(), ApiError> {
        let used = balance.used.saturating_add(bytes);
        self.cover(balance, needed_bytes(used, balance.working))?;
        balance.used = used;
        Ok(())
    }

    fn cover(&self, balance: &mut Balance, needed: usize) -> Result<(), ApiError> {
        if needed > balance.granted {
            let granted = needed.checked_next_multiple_of(STEP_BYTES).unwrap_or(usize::MAX);
            let outer_bytes = self.outer.upgrade().map_or(0, |outer| outer.balance.lock().granted);
            self.budget.grant(self.share(), granted - balance.granted, granted, outer_bytes)?;
            balance.granted = granted;
        }
        balance.cost.memory_bytes = balance.cost.memory_bytes.max(needed as u64);
        Ok(())
    }

    /// Sets the used bytes without a check of the budget.
    fn set_used(&self, balance: &mut Balance, used: usize) {
        balance.used = used;
        let needed = needed_bytes(used, balance.working);
        if used > balance.granted {
            self.budget.add(self.share(), used - balance.granted);
            balance.granted = used;
        } else if balance.granted.saturating_sub(needed) > STEP_BYTES {
            self.budget.release(self.share(), balance.granted - needed);
            balance.granted = needed;
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        if self.progress.get_mut().is_some() {
            self.budget.running.0.lock().remove(&self.id);
        }
        let granted = self.balance.get_mut().granted;
        self.budget.release(self.share(), granted);
        if let Some(share) = self.share.get() {
            share.requests.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl RequestAccount {
    /// Creates an empty account. An unfinished message of the request must make progress within
    /// `body_timeout`.
    pub fn new(budget: Arc<MemoryBudget>, body_timeout: Duration) -> RequestAccount {
        RequestAccount::within(Weak::new(), budget, body_timeout)
    }

    /// Creates an empty account in the same budget, for a call that this request makes to the services of its
    /// port.
    pub fn for_nested_call(&self) -> RequestAccount {
        RequestAccount::within(Arc::downgrade(&self.0), self.0.budget.clone(), self.0.body_timeout)
    }

    /// Creates an empty account in the same budget, for an independent request.
    pub fn for_other_request(&self) -> RequestAccount {
        RequestAccount::new(self.0.budget.clone(), self.0.body_timeout)
    }

    /// Creates an account of the same owner, for a message of the current stream that is a request of its
    /// own. The new account receives the memory of the message.
    pub fn for_message() -> RequestAccount {
        let stream = RequestAccount::current_or_background();
        let account = stream.for_nested_call();
        *account.0.arrival.lock() = Some(Instant::now());
        if let Some(share) = stream.0.share.get() {
            account.0.share.get_or_init(|| share.clone()).requests.fetch_add(1, Ordering::Relaxed);
        }
        let bytes = RequestAccount::take_request_memory().bytes();
        let mut balance = account.0.balance.lock();
        balance.for_request = bytes;
        balance.cost.memory_bytes = bytes as u64;
        account.0.set_used(&mut balance, bytes);
        drop(balance);
        account
    }

    fn within(outer: Weak<Account>, budget: Arc<MemoryBudget>, body_timeout: Duration) -> RequestAccount {
        RequestAccount(Arc::new(Account {
            id: next_id(),
            share: OnceLock::new(),
            turns: AtomicU64::new(0),
            is_cancelled: AtomicBool::new(false),
            root_task: AtomicWaker::new(),
            budget,
            body_timeout,
            balance: Mutex::default(),
            progress: Mutex::default(),
            arrival: Mutex::new(
                outer.upgrade().map_or_else(|| Some(recent_time()), |outer| outer.arrival.lock().take()),
            ),
            outer,
        }))
    }

    /// Counts the request in the memory of its connection until it has an owner.
    pub(crate) fn set_connection(&self, connection: Arc<ConnectionAccount>) {
        self.0.balance.lock().unowned = Some(UnownedRequest::new(connection));
    }

    /// Outside of a request, returns a new account without limits.
    pub fn current_or_background() -> RequestAccount {
        static UNLIMITED: LazyLock<Arc<MemoryBudget>> = LazyLock::new(Arc::default);
        RequestAccount::current()
            .unwrap_or_else(|| RequestAccount::new(UNLIMITED.clone(), Duration::from_secs(3_600)))
    }

    /// Returns the account of the running request.
    pub fn current() -> Option<RequestAccount> {
        CURRENT.try_with(RequestAccount::clone).ok()
    }

    /// Returns a number that all requests with the owner of the running request have.
    pub fn current_owner() -> Option<u64> {
        CURRENT.try_with(|account| account.runtime_share().map(|share| share.owner)).ok().flatten()
    }

    /// Returns the account of the running request and its owner, if that has other open requests.
    pub fn current_in_company() -> Option<(RequestAccount, u64)> {
        let account = RequestAccount::current().filter(|account| !account.is_alone())?;
        let owner = account.runtime_share()?.owner;
        Some((account, owner))
    }

    /// Returns when the running request has arrived, before it waited for the runtime. Only its first call
    /// gets a result.
    pub fn take_arrival() -> Option<Instant> {
        CURRENT.try_with(|account| account.0.arrival.lock().take()).ok().flatten()
    }

    /// Makes this account current while `work` runs.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`RequestAccount::scope`], for a function.
    pub fn enter<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// Returns the cost so far, without that of the polls and turns that are running.
    pub fn cost(&self) -> Cost {
        self.cost_with(Cost::default())
    }

    /// Returns the cost so far, with that of the running poll.
    pub(crate) fn cost_with(&self, mut cost: Cost) -> Cost {
        let balance = self.0.balance.lock();
        cost += balance.cost;
        cost.cpu_time = cost.cpu_time.saturating_sub(balance.passed_on.cpu_time);
        cost.bytes_read = cost.bytes_read.saturating_sub(balance.passed_on.bytes_read);
        cost
    }

    /// Moves the cost of work that this request has done for another one of the same owner.
    pub fn pass_on(&self, cpu_time: Duration, bytes_read: u64, other: &RequestAccount) {
        let cost = Cost { cpu_time, bytes_read, ..Cost::default() };
        other.add_counted_cost(cost);
        let accounts = std::iter::successors(Some(self.0.clone()), |account| account.outer.upgrade());
        accounts.for_each(|account| account.balance.lock().passed_on += cost);
    }

    /// Adds the cost of work in this process, or of a call to a model. The metrics of the tenant count it.
    pub fn add_cost(&self, cost: Cost) {
        if let Some(usage) = self.0.share.get().and_then(|share| share.usage.as_ref()) {
            usage.add(cost);
        }
        self.add_counted_cost(cost);
    }

    /// Adds a cost that metrics already contain, also to the outer request.
    pub fn add_counted_cost(&self, cost: Cost) {
        let mut balance = self.0.balance.lock();
        balance.cost += cost;
        let memory_bytes = balance.cost.memory_bytes;
        drop(balance);
        if let Some(outer) = self.0.outer.upgrade() {
            RequestAccount(outer).add_counted_cost(Cost { memory_bytes, ..cost });
        }
    }

    /// Returns the tenant or the key of the current request, as the value of [`Owner::Forwarded`].
    pub fn forwarded_owner() -> Option<HeaderValue> {
        CURRENT.try_with(|account| account.0.share().forwarded_name.clone()).ok()?
    }

    /// Stops the request, which then fails with `CANCELLED`.
    pub fn cancel(&self) {
        self.0.is_cancelled.store(true, Ordering::SeqCst);
        self.0.root_task.wake();
    }

    pub(crate) fn wake_on_cancel(&self, task: &Waker) {
        self.0.root_task.register(task);
    }

    pub(crate) fn check_cancelled(&self) -> Result<(), ApiError> {
        if self.0.is_cancelled.load(Ordering::SeqCst) {
            let reason = "an operator has cancelled the request; this undoes no changes";
            return Err(ApiError::Cancelled(reason.to_owned()));
        }
        Ok(())
    }

    pub(crate) fn ticket(&self) -> Ticket {
        // The simulator needs the same order in each run, whenever the shared owner was created.
        let owner = self.runtime_share().map_or(0, |share| share.owner);
        Ticket { owner, request: self.0.id, turn: self.0.turns.fetch_add(1, Ordering::Relaxed) }
    }

    pub(crate) fn runtime_share(&self) -> Option<&Arc<RuntimeShare>> {
        self.0.share.get().map(|share| &share.runtime)
    }

    /// Whether the owner has no other open request.
    pub(crate) fn is_alone(&self) -> bool {
        self.0.share().requests.load(Ordering::Relaxed) <= 1
    }

    pub(crate) fn is_large(&self) -> bool {
        self.0.balance.lock().used > INLINE_BYTES_MAX
    }

    /// Whether the next poll probably takes too long for a thread of the runtime.
    pub(crate) fn needs_own_thread(&self) -> bool {
        // The only request of a server occupies one thread, and releases it at a checkpoint if necessary.
        let can_delay_others = !self.is_alone() || super::is_shared();
        self.runtime_share()
            .is_some_and(|share| (can_delay_others && share.exclusion.is_pending()) || self.is_large())
    }

    /// Changes the memory of one running poll or computation.
    pub(crate) fn resize_working_memory(&self, old_bytes: usize, new_bytes: usize) -> Result<(), ApiError> {
        if old_bytes == new_bytes {
            return Ok(());
        }
        let mut balance = self.0.balance.lock();
        let used = balance.used;
        let working = (balance.working - old_bytes).saturating_add(new_bytes);
        // A full budget must not stop probes and Raft messages.
        if new_bytes > old_bytes && self.0.share.get().is_some() {
            self.0.cover(&mut balance, needed_bytes(used, working))?;
        }
        balance.working = working;
        self.0.set_used(&mut balance, used);
        Ok(())
    }

    /// Assigns the current request to its owner. Call this once, before any reservation.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`] if the owner has too many open requests or connections, or if no memory is
    /// left for another one.
    pub fn open(owner: Owner<'_>) -> Result<(), ApiError> {
        if matches!(owner, Owner::Cluster) {
            return Ok(());
        }
        with_current(|account, balance| {
            debug_assert!(
                account.share.get().is_none() && balance.used == 0,
                "the account is already in use"
            );
            // A checkpoint can have reserved working memory without an owner.
            account.budget.release(account.share(), std::mem::take(&mut balance.granted));
            let share = account.share.get_or_init(|| account.budget.share(owner));
            let others = share.requests.fetch_add(1, Ordering::Relaxed);
            if let Some(name) = share.name.as_ref().filter(|_| others >= CALLER_REQUESTS_MAX)
                && !matches!(owner, Owner::Forwarded(_))
            {
                let reason = format!("{name} has {others} open requests, the limit is {CALLER_REQUESTS_MAX}");
                return Err(exhausted(reason));
            }
            balance.unowned.iter().try_for_each(|request| request.connection.assign(share))?;
            account.reserve(balance, REQUEST_BYTES)?;
            balance.unowned.take().into_iter().for_each(UnownedRequest::hand_over);
            Ok(())
        })
    }

    /// Reserves memory until the current request ends, or until [`RequestAccount::take_request_memory`].
    ///
    /// # Errors
    /// As [`Reservation::grow`].
    pub fn reserve_for_request(bytes: usize) -> Result<(), ApiError> {
        with_current(|account, balance| {
            account.reserve(balance, bytes).map(|()| balance.for_request += bytes)
        })
    }

    /// Returns the memory of [`RequestAccount::reserve_for_request`], so that a stream can release it with
    /// each message.
    pub fn take_request_memory() -> Reservation {
        let account = RequestAccount::current();
        let bytes =
            account.as_ref().map_or(0, |account| std::mem::take(&mut account.0.balance.lock().for_request));
        Reservation { bytes, account }
    }

    /// Reserves memory to build a response. When the port receives the next part of the response, it reserves
    /// the exact size instead.
    ///
    /// # Errors
    /// As [`Reservation::grow`].
    pub fn reserve_for_response(bytes: usize) -> Result<(), ApiError> {
        with_current(|account, balance| {
            account.reserve(balance, bytes).map(|()| balance.for_response += bytes)
        })
    }

    /// Reserves a finished part of the response. Never fails, because the part already exists.
    pub(crate) fn reserve_finished_part(&self, bytes: usize) -> Reservation {
        let mut balance = self.0.balance.lock();
        if let Some(request) = &mut balance.unowned {
            request.grow(bytes);
            return Reservation { account: Some(self.clone()), bytes: 0 };
        }
        let used = balance.used - std::mem::take(&mut balance.for_response) + bytes;
        self.0.set_used(&mut balance, used);
        Reservation { account: Some(self.clone()), bytes }
    }

    pub(crate) fn body_timeout() -> Option<Duration> {
        CURRENT.try_with(|account| account.0.body_timeout).ok()
    }
}

fn current_share() -> Option<Arc<CallerShare>> {
    CURRENT.try_with(|account| account.0.share().clone()).ok()
}

fn with_current(change: impl FnOnce(&Account, &mut Balance) -> Result<(), ApiError>) -> Result<(), ApiError> {
    CURRENT.try_with(|account| change(&account.0, &mut account.0.balance.lock())).unwrap_or(Ok(()))
}

/// Memory of a request that is reserved until the value is dropped. The default value belongs to no request
/// and has no limit.
#[derive(Debug, Default)]
pub struct Reservation {
    account: Option<RequestAccount>,
    bytes: usize,
}

impl Reservation {
    /// Creates an empty reservation of the current request.
    pub fn empty() -> Reservation {
        Reservation { account: RequestAccount::current(), bytes: 0 }
    }

    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves further bytes.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`] if other requests use the memory. [`ApiError::LimitReached`] if the request
    /// alone exceeds the budget.
    pub fn grow(&mut self, bytes: usize) -> Result<(), ApiError> {
        if let Some(RequestAccount(account)) = &self.account {
            account.reserve(&mut account.balance.lock(), bytes)?;
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Reserves memory for encoded records of this size, and for their copy in the response.
    ///
    /// # Errors
    /// As [`Reservation::grow`].
    pub fn grow_for_records(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.grow(2 * bytes)
    }

    /// Keeps the memory reserved until the last of these records is dropped. Readers consume records in
    /// order.
    pub fn attach(self, records: &mut [Bytes]) {
        if let Some(last) = records.last_mut().filter(|_| self.account.is_some()) {
            *last = Bytes::from_owner(ReservedRecord { record: std::mem::take(last), _memory: self });
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(RequestAccount(account)) = self.account.as_ref().filter(|_| self.bytes > 0) {
            let mut balance = account.balance.lock();
            let used = balance.used - self.bytes;
            account.set_used(&mut balance, used);
        }
    }
}

struct ReservedRecord {
    record: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for ReservedRecord {
    fn as_ref(&self) -> &[u8] {
        &self.record
    }
}

/// Counts a waiting request in the share of its owner, until the value is dropped.
#[derive(Debug)]
pub struct QueuePlace(Option<Arc<CallerShare>>);

impl QueuePlace {
    /// Takes one of `free_places` for the current request.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`] if the owner already has as many places as are free.
    pub fn take(free_places: usize) -> Result<QueuePlace, ApiError> {
        let place = QueuePlace(current_share());
        if let Some(share) = &place.0 {
            let others = share.queue_places.fetch_add(1, Ordering::Relaxed);
            if let Some(name) = share.name.as_ref().filter(|_| others >= free_places) {
                return Err(exhausted(format!(
                    "{others} requests of {name} are waiting, and the other {free_places} places of the queue remain for other \
                     callers (server.thread_pool.queue_size)"
                )));
            }
        }
        Ok(place)
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        if let Some(share) = &self.0 {
            share.queue_places.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
