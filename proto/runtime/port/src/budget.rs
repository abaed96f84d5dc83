//! The memory budget of all requests and responses of a process, and the shares of the callers.
//!
//! Each request has a [`RequestAccount`], which reserves bytes before the request allocates them. If the
//! budget refuses, the request fails with `RESOURCE_EXHAUSTED` and a retry delay. No request waits for
//! memory, so requests cannot block each other.
//!
//! **Shares.** A tenant, or a key without a tenant, gets more of a resource only while its other requests use
//! no more than remains free. One caller thus uses about half, two use a third each, and a new caller always
//! finds room. A single request can still be larger than half of the budget. These are the dynamic thresholds
//! of Choudhury and Hahne (1998). The same rule applies to places in the admission queue.
//!
//! **Small requests** have a reserve that large ones cannot use, and some of them may exceed the share of
//! their caller. So a caller can search while its large responses wait.

mod account;
mod cost;
mod runtime_share;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_proto::access::Caller;
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;

pub(crate) use self::account::Ticket;
pub use self::account::{QueuePlace, RequestAccount, Reservation};
pub use self::cost::Cost;
use self::runtime_share::RuntimeShare;
pub(crate) use self::runtime_share::{Expiry, cores};

/// Maximum memory of a small request, in bytes.
const SMALL_REQUEST_BYTES: usize = 256 << 10;
/// Large requests leave this fraction (1/n) of the budget free.
const SMALL_RESERVE_DIVISOR: usize = 8;
/// Small requests may exceed the share of a caller with at most this number of open requests.
const FEW_REQUESTS: usize = 64;
/// Maximum number of open requests and streams of one caller. It is less than half of the default limit on
/// connections.
const CALLER_REQUESTS_MAX: usize = 4_096;
/// Above this number of shares, the budget drops those without open requests.
const SHARES_MAX: usize = 10_000;
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The party whose share a request uses.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    /// The port does not distinguish its callers, so the request can use the whole budget.
    Everyone,
    /// A caller without credentials on a port that requires them for most methods. All such callers have one
    /// share.
    Anonymous,
    /// The tenant of this caller, or the caller itself if it has no tenant.
    Caller(&'a Caller),
}

impl<'a> Owner<'a> {
    /// Returns the owner of a request on a port for clients.
    pub fn new(caller: Option<&'a Caller>, has_authentication: bool) -> Owner<'a> {
        match caller {
            Some(caller) => Owner::Caller(caller),
            None if has_authentication => Owner::Anonymous,
            None => Owner::Everyone,
        }
    }
}

/// The memory for requests and responses.
#[derive(Debug)]
pub struct MemoryBudget {
    limit: AtomicUsize,
    used: AtomicUsize,
    everyone: Arc<CallerShare>,
    anonymous: Arc<CallerShare>,
    tenants: Mutex<HashMap<String, Arc<CallerShare>>>,
    keys: Mutex<HashMap<String, Arc<CallerShare>>>,
}

/// The resources that the requests of one owner use.
#[derive(Debug)]
struct CallerShare {
    /// The owner in error messages. `None`: the share is the whole budget.
    name: Option<String>,
    bytes: AtomicUsize,
    requests: AtomicUsize,
    queue_places: AtomicUsize,
    runtime: Arc<RuntimeShare>,
}

impl CallerShare {
    fn new(name: Option<String>) -> Arc<CallerShare> {
        Arc::new(CallerShare {
            name,
            bytes: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            queue_places: AtomicUsize::new(0),
            runtime: RuntimeShare::new(),
        })
    }
}

impl Default for MemoryBudget {
    /// Creates a budget without a limit.
    fn default() -> MemoryBudget {
        MemoryBudget {
            limit: AtomicUsize::new(usize::MAX),
            used: AtomicUsize::new(0),
            everyone: CallerShare::new(None),
            anonymous: CallerShare::new(Some("callers without credentials".to_owned())),
            tenants: Mutex::default(),
            keys: Mutex::default(),
        }
    }
}

impl MemoryBudget {
    /// Sets the budget to half of the memory limit of the process. 0 means that this limit is unknown, which
    /// disables the budget.
    pub fn set_process_limit(&self, bytes: u64) {
        let limit = usize::try_from(bytes / 2).ok().filter(|limit| *limit > 0);
        self.limit.store(limit.unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns the size of the budget in bytes.
    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Returns the number of reserved bytes.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    fn share(&self, owner: Owner<'_>) -> Arc<CallerShare> {
        let (shares, kind, name) = match owner {
            Owner::Everyone => return self.everyone.clone(),
            Owner::Anonymous => return self.anonymous.clone(),
            Owner::Caller(Caller { tenant: Some(tenant), .. }) => (&self.tenants, "tenant", tenant),
            Owner::Caller(caller) => (&self.keys, "caller", &caller.name),
        };
        let mut shares = shares.lock();
        if let Some(share) = shares.get(name) {
            return share.clone();
        }
        if shares.len() >= SHARES_MAX {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = CallerShare::new(Some(format!("{kind} `{name}`")));
        shares.insert(name.clone(), share.clone());
        share
    }

    /// Reserves further `bytes` for a request, which then has `request_bytes`. `outer_bytes` belong to the
    /// request that has made this call; a retry would need them again.
    fn grant(
        &self,
        share: &CallerShare,
        bytes: usize,
        request_bytes: usize,
        outer_bytes: usize,
    ) -> Result<(), ApiError> {
        let limit = self.limit();
        let is_small = request_bytes <= SMALL_REQUEST_BYTES;
        let usable = if is_small { limit } else { limit - limit / SMALL_RESERVE_DIVISOR };
        let request_bytes = request_bytes.saturating_add(outer_bytes);
        if request_bytes > usable {
            let reason = format!(
                "the request needs at least {request_bytes} bytes of memory, but memory.max_heap_mb allows {usable} for one request and its \
                 response: send or request less at once"
            );
            return Err(ApiError::LimitReached(reason));
        }
        // Adding before the check needs no lock. Concurrent requests then see each other's bytes.
        let (used, share_bytes) = self.add(share, bytes);
        let other_bytes = share_bytes.saturating_sub(request_bytes);
        let is_exempt = is_small && share.requests.load(Ordering::Relaxed) <= FEW_REQUESTS;
        let reason = match &share.name {
            _ if used > usable => {
                format!(
                    "requests and responses need {used} bytes of memory, but memory.max_heap_mb allows {usable}"
                )
            }
            Some(name) if other_bytes > limit - used && !is_exempt => format!(
                "the other requests and responses of {name} use {other_bytes} bytes of memory, more than the {} bytes that \
                 memory.max_heap_mb leaves for other callers",
                limit - used
            ),
            _ => return Ok(()),
        };
        self.release(share, bytes);
        Err(exhausted(reason))
    }

    /// Adds bytes without a check. Returns the new totals of the budget and of the share.
    fn add(&self, share: &CallerShare, bytes: usize) -> (usize, usize) {
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        (used, share.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes)
    }

    fn release(&self, share: &CallerShare, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
        share.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

fn exhausted(what: String) -> ApiError {
    ApiError::Exhausted { what, retry_after: RETRY_AFTER }
}
