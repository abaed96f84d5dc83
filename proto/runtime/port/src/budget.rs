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
//!
//! **Other memory.** Unsealed rows and index builds can use more than the other half of the process. So a
//! large request must also fit into the memory that is [really free](set_free_process_memory).

mod account;
mod connection;
mod cost;
mod runtime_share;
#[cfg(test)]
mod tests;
mod usage_metrics;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::HeaderValue;
use flotilla_proto::access::Caller;
use flotilla_proto::api_error::{ApiError, OVER_BUDGET_ADVICE};
use parking_lot::Mutex;
use prometheus::core::Collector;

pub(crate) use self::account::Ticket;
pub use self::account::progress::{RequestLabel, RequestList, RequestProgress, TRANSFER_STAGE};
pub use self::account::{QueuePlace, RequestAccount, Reservation};
use self::connection::ConnectionTotals;
pub(crate) use self::connection::{Backlog, ConnectionAccount};
pub use self::cost::{COST_HEADER, Cost};
pub use self::runtime_share::cores_of_owner;
pub(crate) use self::runtime_share::{CONTENTION, PollKind, RuntimeShare, cores};
use self::usage_metrics::{UsageCounters, UsageMetrics};

/// The budget of a process without a known memory limit, in bytes.
const LIMIT_DEFAULT: usize = 2 << 30;
/// Maximum memory of a small request, in bytes.
const SMALL_REQUEST_BYTES: usize = 256 << 10;
/// Large requests leave this fraction (1/n) of the budget free.
const SMALL_RESERVE_DIVISOR: usize = 8;
/// Small requests may exceed the share of a caller with at most this number of open requests.
const FEW_REQUESTS: usize = 64;
/// They may also exceed the budget by this fraction (1/n), so that health checks work while it is full.
const OVERDRAFT_DIVISOR: usize = 4;
/// Maximum number of open requests and streams of one caller. It is less than half of the default limit on
/// connections.
const CALLER_REQUESTS_MAX: usize = 4_096;
/// Above this number of shares, the budget drops those without open requests.
const SHARES_MAX: usize = 10_000;
/// Maximum length of the name of an owner in a call to a node.
const FORWARDED_CHARS_MAX: usize = 256;
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The number of tenants and keys that have called this process.
static KNOWN_OWNERS: AtomicUsize = AtomicUsize::new(0);
static FREE_PROCESS_BYTES: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Whether the process has several callers. One that is idle now can return at any time.
pub(crate) fn is_shared() -> bool {
    KNOWN_OWNERS.load(Ordering::Relaxed) > 1 || CONTENTION.is_pending()
}

/// Sets the measured number of bytes by which this process can still grow, for all its budgets.
pub fn set_free_process_memory(bytes: u64) {
    FREE_PROCESS_BYTES.store(usize::try_from(bytes).unwrap_or(usize::MAX), Ordering::Relaxed);
}

/// The party whose share a request uses.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    /// The port does not distinguish its callers, so the request can use the whole budget.
    Everyone,
    /// A caller without credentials on a port that requires them for most methods, or a call that monitors a
    /// server without credentials. All such callers have one share.
    Anonymous,
    /// The tenant of this caller, or the caller itself if it has no tenant.
    Caller(&'a Caller),
    /// The owner as a router has named it: `tenant:NAME` or `caller:NAME`. The router limits the number of
    /// its requests.
    Forwarded(&'a str),
    /// The cluster itself. Its calls have no share, and are never paused.
    Cluster,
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
    free_process_bytes: &'static AtomicUsize,
    connection_count: AtomicUsize,
    connections: ConnectionTotals,
    /// For new connections, by a hash of their address. A flood of them then spares most other hosts.
    newcomers: [Arc<RuntimeShare>; 16],
    everyone: Arc<CallerShare>,
    anonymous: Arc<CallerShare>,
    tenants: Mutex<HashMap<String, Arc<CallerShare>>>,
    keys: Mutex<HashMap<String, Arc<CallerShare>>>,
    usage: Option<UsageMetrics>,
    /// The requests that operators can see and cancel.
    pub running: Arc<RequestList>,
}

/// The resources that the requests of one owner use.
#[derive(Debug)]
struct CallerShare {
    /// The owner in error messages. `None`: the share is the whole budget.
    name: Option<String>,
    bytes: AtomicUsize,
    requests: AtomicUsize,
    queue_places: AtomicUsize,
    connections: ConnectionTotals,
    runtime: Arc<RuntimeShare>,
    /// The value for [`Owner::Forwarded`], if the owner is a tenant or a key.
    forwarded_name: Option<HeaderValue>,
    usage: Option<UsageCounters>,
}

impl CallerShare {
    fn new(
        name: Option<String>,
        forwarded_name: Option<HeaderValue>,
        usage: Option<UsageCounters>,
    ) -> Arc<CallerShare> {
        Arc::new(CallerShare {
            name,
            bytes: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            queue_places: AtomicUsize::new(0),
            connections: ConnectionTotals::default(),
            runtime: RuntimeShare::new(),
            forwarded_name,
            usage,
        })
    }
}

impl Default for MemoryBudget {
    /// Creates a budget without a limit.
    fn default() -> MemoryBudget {
        let usage = UsageMetrics::new().ok();
        let [everyone, anonymous] = [None, Some("callers without credentials".to_owned())]
            .map(|name| CallerShare::new(name, None, usage.as_ref().map(|usage| usage.counters(None))));
        MemoryBudget {
            limit: AtomicUsize::new(usize::MAX),
            used: AtomicUsize::new(0),
            free_process_bytes: &FREE_PROCESS_BYTES,
            connection_count: AtomicUsize::new(0),
            connections: ConnectionTotals::default(),
            newcomers: std::array::from_fn(|_| RuntimeShare::new()),
            everyone,
            anonymous,
            usage,
            tenants: Mutex::default(),
            keys: Mutex::default(),
            running: Arc::default(),
        }
    }
}

impl MemoryBudget {
    /// Sets the budget to half of the memory limit of the process. 0 means that this limit is unknown.
    pub fn set_process_limit(&self, bytes: u64) {
        let limit = usize::try_from(bytes / 2).ok().filter(|limit| *limit > 0);
        self.limit.store(limit.unwrap_or(LIMIT_DEFAULT), Ordering::Relaxed);
    }

    /// Returns the size of the budget in bytes.
    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Returns the number of reserved bytes.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn collectors(&self) -> impl Iterator<Item = Box<dyn Collector>> {
        self.usage.iter().flat_map(UsageMetrics::collectors)
    }

    fn share(&self, owner: Owner<'_>) -> Arc<CallerShare> {
        let (shares, kind, name) = match owner {
            Owner::Everyone | Owner::Cluster => return self.everyone.clone(),
            Owner::Anonymous => return self.anonymous.clone(),
            Owner::Caller(Caller { tenant: Some(tenant), .. }) => (&self.tenants, "tenant", tenant.as_str()),
            Owner::Caller(caller) => (&self.keys, "caller", caller.name.as_str()),
            Owner::Forwarded(owner) => match owner.split_once(':').unwrap_or_default() {
                ("tenant", tenant) => (&self.tenants, "tenant", tenant),
                (_, caller) => (&self.keys, "caller", caller),
            },
        };
        let mut shares = shares.lock();
        if let Some(share) = shares.get(name) {
            return share.clone();
        }
        if shares.len() >= SHARES_MAX {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let escaped: String = name.escape_default().take(FORWARDED_CHARS_MAX).collect();
        let share = CallerShare::new(
            Some(format!("{kind} `{name}`")),
            HeaderValue::try_from(format!("{kind}:{escaped}")).ok(),
            self.usage.as_ref().map(|usage| usage.counters((kind == "tenant").then_some(name))),
        );
        KNOWN_OWNERS.fetch_add(1, Ordering::Relaxed);
        shares.insert(name.to_owned(), share.clone());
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
        let is_exempt = is_small && share.requests.load(Ordering::Relaxed) <= FEW_REQUESTS;
        let usable = if is_exempt && share.name.is_some() {
            limit.saturating_add(limit / OVERDRAFT_DIVISOR)
        } else if is_small {
            limit
        } else {
            limit - limit / SMALL_RESERVE_DIVISOR
        };
        let request_bytes = request_bytes.saturating_add(outer_bytes);
        if request_bytes > usable {
            let reason = format!(
                "the request needs at least {request_bytes} bytes of memory, but memory.max_heap_mb allows {usable} for one request and its \
                 response: {OVER_BUDGET_ADVICE}, such as fewer records, groups or conditions"
            );
            return Err(ApiError::LimitReached(reason));
        }
        // Adding before the check needs no lock. Concurrent requests then see each other's bytes.
        let (used, share_bytes) = self.add(share, bytes);
        let other_bytes = share_bytes.saturating_sub(request_bytes);
        // Otherwise a growing request would fail just below its own limit, even for its own connection, and
        // get the advice to retry.
        let is_alone = !is_small && used.saturating_sub(request_bytes) <= limit / SMALL_RESERVE_DIVISOR / 2;
        let reason = match &share.name {
            _ if used > usable && !is_alone => {
                format!(
                    "requests and responses need {used} bytes of memory, but memory.max_heap_mb allows {usable}"
                )
            }
            Some(name) if !is_exempt && other_bytes > limit - used => format!(
                "the other requests and responses of {name} use {other_bytes} bytes of memory, more than the {} bytes that \
                 memory.max_heap_mb leaves for other callers",
                limit - used
            ),
            _ if is_small => return Ok(()),
            name => {
                let free = self.free_process_bytes.load(Ordering::Relaxed);
                if bytes + name.as_ref().map_or(0, |_| other_bytes) <= free {
                    return Ok(());
                }
                format!("the server is short of memory: only {free} bytes of memory.max_heap_mb are free")
            }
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
