//! The part of the budget that one request uses.
//!
//! The port makes the account **current** while it runs the request and while it polls the response. Any
//! layer below, down to a node in the same process, can then reserve memory. Work on another task or thread
//! needs a clone of the account. Outside of a request there is no current account, and all reservations
//! succeed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::api_error::ApiError;
use futures::future::Either;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::OwnedSemaphorePermit;

use super::{CALLER_REQUESTS_MAX, CallerShare, MemoryBudget, Owner, exhausted};

/// An account gets its memory from the budget in steps of this size. A small request thus changes the shared
/// counters only twice.
const STEP_BYTES: usize = 48 << 10;
/// Memory of an open request without its messages: headers, buffers and the task.
const REQUEST_BYTES: usize = 16 << 10;
/// Work on more bytes than this does not run on a thread of the runtime.
const INLINE_BYTES_MAX: usize = 1 << 20;

tokio::task_local! {
    static CURRENT: RequestAccount;
}

/// The reserved memory of a request and its response. The last clone or [`Reservation`] releases it.
#[derive(Clone, Debug)]
pub struct RequestAccount(Arc<Account>);

#[derive(Debug)]
struct Account {
    budget: Arc<MemoryBudget>,
    body_timeout: Duration,
    balance: Mutex<Balance>,
    /// The request that has made this nested call.
    outer: Weak<Account>,
}

/// All numbers are in bytes.
#[derive(Debug, Default)]
struct Balance {
    /// `None` until the owner is known.
    share: Option<Arc<CallerShare>>,
    /// Taken from the budget; at least `used`.
    granted: usize,
    /// The sum of all reservations, including the two below.
    used: usize,
    for_request: usize,
    for_response: usize,
}

impl Account {
    fn share<'a>(&'a self, balance: &'a Balance) -> &'a Arc<CallerShare> {
        balance.share.as_ref().unwrap_or(&self.budget.everyone)
    }

    fn reserve(&self, balance: &mut Balance, bytes: usize) -> Result<(), ApiError> {
        let used = balance.used.saturating_add(bytes);
        if used > balance.granted {
            let granted = used.checked_next_multiple_of(STEP_BYTES).unwrap_or(usize::MAX);
            let outer_bytes = self.outer.upgrade().map_or(0, |outer| outer.balance.lock().granted);
            self.budget.grant(self.share(balance), granted - balance.granted, granted, outer_bytes)?;
            balance.granted = granted;
        }
        balance.used = used;
        Ok(())
    }

    /// Sets the used bytes without a check of the budget.
    fn set_used(&self, balance: &mut Balance, used: usize) {
        balance.used = used;
        if used > balance.granted {
            self.budget.add(self.share(balance), used - balance.granted);
            balance.granted = used;
        } else if balance.granted - used > STEP_BYTES {
            self.budget.release(self.share(balance), balance.granted - used);
            balance.granted = used;
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let Balance { share, granted, .. } = self.balance.get_mut();
        self.budget.release(share.as_ref().unwrap_or(&self.budget.everyone), *granted);
        if let Some(share) = share {
            share.requests.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl RequestAccount {
    /// Creates an empty account. An unfinished message of the request must make progress within
    /// `body_timeout`.
    pub fn new(budget: Arc<MemoryBudget>, body_timeout: Duration) -> RequestAccount {
        RequestAccount(Arc::new(Account {
            budget,
            body_timeout,
            balance: Mutex::default(),
            outer: Weak::new(),
        }))
    }

    /// Creates an empty account in the same budget, for a call that this request makes to the services of its
    /// port.
    pub fn for_nested_call(&self) -> RequestAccount {
        RequestAccount(Arc::new(Account {
            budget: self.0.budget.clone(),
            body_timeout: self.0.body_timeout,
            balance: Mutex::default(),
            outer: Arc::downgrade(&self.0),
        }))
    }

    /// Returns the account of the running request.
    pub fn current() -> Option<RequestAccount> {
        CURRENT.try_with(RequestAccount::clone).ok()
    }

    /// Makes this account current while `work` runs.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`RequestAccount::scope`], for a function.
    pub fn enter<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// Keeps the current account for `work`, which runs on another task.
    pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
        match RequestAccount::current() {
            Some(account) => Either::Left(account.scope(work)),
            None => Either::Right(work),
        }
    }

    /// Assigns the current request to its owner. Call this once, before any reservation.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`] if the owner has too many open requests, or if no memory is left for another
    /// one.
    pub fn open(owner: Owner<'_>) -> Result<(), ApiError> {
        with_current(|account, balance| {
            debug_assert!(balance.share.is_none() && balance.granted == 0, "the account is already in use");
            let share = balance.share.insert(account.budget.share(owner));
            let others = share.requests.fetch_add(1, Ordering::Relaxed);
            if let Some(name) = share.name.as_ref().filter(|_| others >= CALLER_REQUESTS_MAX) {
                let reason = format!("{name} has {others} open requests, the limit is {CALLER_REQUESTS_MAX}");
                return Err(exhausted(reason));
            }
            account.reserve(balance, REQUEST_BYTES)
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

    /// Returns the bytes of [`RequestAccount::reserve_for_request`] so far.
    pub fn request_bytes() -> usize {
        CURRENT.try_with(|account| account.0.balance.lock().for_request).unwrap_or(0)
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
        let used = balance.used - std::mem::take(&mut balance.for_response) + bytes;
        self.0.set_used(&mut balance, used);
        Reservation { account: Some(self.clone()), bytes }
    }

    pub(crate) fn body_timeout() -> Option<Duration> {
        CURRENT.try_with(|account| account.0.body_timeout).ok()
    }

    /// Runs a computation on `bytes` bytes of data. A long one waits for one of the owner's threads, and
    /// other requests do not wait for it.
    pub async fn compute<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
        if bytes <= INLINE_BYTES_MAX || Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            return work();
        }
        let _thread = Box::pin(wait_for_thread()).await;
        tokio::task::block_in_place(work)
    }
}

async fn wait_for_thread() -> Option<OwnedSemaphorePermit> {
    current_share()?.threads.clone().acquire_owned().await.ok()
}

fn current_share() -> Option<Arc<CallerShare>> {
    CURRENT.try_with(|account| account.0.share(&account.0.balance.lock()).clone()).ok()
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
    /// [`ApiError::Exhausted`] if other requests use the memory. [`ApiError::Invalid`] if the request alone
    /// exceeds the budget.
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
