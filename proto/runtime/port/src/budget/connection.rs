//! The part of a client's connection in the memory budget.
//!
//! The HTTP/2 library cannot shrink a window, and most windows stay empty. So the port counts the bytes that
//! it has read and that no request has consumed, and stops reading before they exceed the share of their
//! owner. The rest of the window then waits in the client, by the flow control of TCP.
//!
//! A connection belongs to the owner of its first request with credentials. Requests without an owner, such
//! as pages and refused calls, count here too.

use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use flotilla_platform::process;
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::runtime_share::{CONTENTION, RuntimeShare};
use super::{CallerShare, FEW_REQUESTS, MemoryBudget, exhausted};

/// The memory of each connection, and the part of it for buffered data.
const CONNECTION_BYTES: usize = 64 << 10;
const INCLUDED_BYTES: usize = 32 << 10;
/// The fractions (1/n) of the budget for connections, and for their further buffered data.
const CONNECTIONS_DIVISOR: usize = 3;
const BUFFERS_DIVISOR: usize = 4;
/// Clients leave this fraction (1/n) of the open files, because a replica fails if it cannot open a file.
const STORAGE_FILES_DIVISOR: u64 = 3;
/// An owner may have this multiple of the connections that remain for others.
const CONNECTIONS_PER_FREE: usize = 3;
/// The memory of a request before it reads its body.
const HEAD_BYTES: usize = 8 << 10;
/// The reads of this number of connections cannot fill the queue of the runtime.
const FEW_CONNECTIONS: usize = 16;

/// The connections of one owner, or of all.
#[derive(Debug, Default)]
pub(super) struct ConnectionTotals {
    with_owner: AtomicUsize,
    pub(super) buffered_bytes: AtomicUsize,
}

impl MemoryBudget {
    /// Returns the number of connections of clients that fit into the memory and the limit of open files.
    pub(crate) fn connections_max(&self) -> usize {
        let sockets = process::file_limit().map_or(u64::MAX, |limit| limit - limit / STORAGE_FILES_DIVISOR);
        (self.limit() / CONNECTIONS_DIVISOR / CONNECTION_BYTES).min(sockets as usize)
    }

    pub(crate) fn has_room_for_connection(&self) -> bool {
        self.connection_count.load(Ordering::Relaxed) < self.connections_max()
    }
}

#[derive(Debug)]
pub(crate) struct ConnectionAccount {
    budget: Arc<MemoryBudget>,
    connections_max: usize,
    owner: OnceLock<Arc<CallerShare>>,
    address_hash: usize,
    close_signal: Arc<Notify>,
    buffers: Mutex<ConnectionBuffers>,
}

#[derive(Debug, Default)]
struct ConnectionBuffers {
    /// An upper bound: it includes heads and discarded data, until no body has a backlog.
    received_bytes: usize,
    /// The sum of all [`UnownedRequest`]s.
    unowned_bytes: usize,
    reserved_bytes: usize,
    backlogs: usize,
    /// Whether the received bytes can belong to requests that the port has not accepted yet.
    is_receiving: bool,
    has_served_unowned: bool,
    /// Whether its owner would have too many connections.
    is_refused: bool,
    /// The task that waits for memory, and the start of its wait.
    reader: Option<(Waker, Instant)>,
}

impl ConnectionAccount {
    pub(crate) fn new(
        budget: Arc<MemoryBudget>,
        connections_max: usize,
        from: Option<IpAddr>,
        close_signal: Arc<Notify>,
    ) -> Arc<ConnectionAccount> {
        budget.connection_count.fetch_add(1, Ordering::Relaxed);
        budget.used.fetch_add(CONNECTION_BYTES, Ordering::Relaxed);
        Arc::new(ConnectionAccount {
            connections_max: connections_max.min(budget.connections_max()),
            budget,
            owner: OnceLock::new(),
            address_hash: match from {
                Some(IpAddr::V4(address)) => address.octets().into_iter().map(usize::from).sum(),
                Some(IpAddr::V6(address)) => address.octets().into_iter().map(usize::from).sum(),
                None => 0,
            },
            close_signal,
            buffers: Mutex::default(),
        })
    }

    fn share(&self) -> &CallerShare {
        self.owner.get().unwrap_or(&self.budget.anonymous)
    }

    pub(crate) fn has_owner(&self) -> bool {
        self.owner.get().is_some()
    }

    pub(crate) fn is_refused(&self) -> bool {
        !self.has_owner() && self.buffers.lock().is_refused
    }

    /// Returns the buffered bytes of the owner, and the bytes that remain for all connections.
    fn owned_and_free_bytes(&self) -> (usize, usize) {
        let total = self.budget.connections.buffered_bytes.load(Ordering::Relaxed);
        let free = (self.budget.limit() / BUFFERS_DIVISOR).saturating_sub(total);
        (self.share().connections.buffered_bytes.load(Ordering::Relaxed), free)
    }

    fn may_read(&self, buffers: &ConnectionBuffers) -> bool {
        buffers.reserved_bytes == 0 || {
            let (owned, free) = self.owned_and_free_bytes();
            owned < free && self.budget.used() < self.budget.limit()
        }
    }

    fn set_reserved(&self, buffers: &mut ConnectionBuffers, bytes: usize) {
        // Atomic additions wrap, so this also subtracts.
        let change = bytes.wrapping_sub(std::mem::replace(&mut buffers.reserved_bytes, bytes));
        if change != 0 {
            self.budget.used.fetch_add(change, Ordering::Relaxed);
            self.budget.connections.buffered_bytes.fetch_add(change, Ordering::Relaxed);
            self.share().connections.buffered_bytes.fetch_add(change, Ordering::Relaxed);
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut ConnectionBuffers) -> T) -> T {
        let buffers = &mut *self.buffers.lock();
        let result = change(buffers);
        if buffers.backlogs == 0 && !buffers.is_receiving {
            buffers.received_bytes = 0;
        }
        let bytes = (buffers.received_bytes + buffers.unowned_bytes).saturating_sub(INCLUDED_BYTES);
        self.set_reserved(buffers, bytes);
        if buffers.reader.is_some()
            && self.may_read(buffers)
            && let Some((reader, _)) = buffers.reader.take()
        {
            reader.wake();
        }
        result
    }

    /// Waits until there is memory for one more read.
    pub(crate) fn poll_room(&self, context: &Context<'_>) -> Poll<()> {
        let mut buffers = self.buffers.lock();
        let earlier = buffers.reader.take();
        if !self.may_read(&buffers) {
            let since = earlier.map_or_else(Instant::now, |(_, since)| since);
            buffers.reader = Some((context.waker().clone(), since));
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Returns the share of the runtime that the connection uses, if it can delay other callers or probes.
    pub(crate) fn runtime_share(&self) -> Option<&Arc<RuntimeShare>> {
        match self.owner.get() {
            Some(owner) => {
                let has_many = owner.connections.with_owner.load(Ordering::Relaxed) > FEW_CONNECTIONS
                    || owner.requests.load(Ordering::Relaxed) > FEW_REQUESTS;
                (has_many || CONTENTION.is_pending()).then_some(&owner.runtime)
            }
            None if self.buffers.lock().has_served_unowned => Some(&self.budget.anonymous.runtime),
            None => Some(&self.budget.newcomers[self.address_hash % self.budget.newcomers.len()]),
        }
    }

    /// Resumes the reads if other connections have released memory. Returns how long they have waited.
    pub(crate) fn check_reader(&self) -> Duration {
        self.update(|buffers| buffers.reader.as_ref().map_or(Duration::ZERO, |(_, since)| since.elapsed()))
    }

    pub(crate) fn add_received(&self, bytes: usize, overhead: usize) {
        self.update(|buffers| {
            buffers.received_bytes += bytes + overhead;
            buffers.is_receiving = true;
        });
        if overhead > INCLUDED_BYTES {
            self.close_if_exhausted();
        }
    }

    /// For memory that a pause cannot bound, because a single read has caused it.
    fn close_if_exhausted(&self) {
        let (owned, free) = self.owned_and_free_bytes();
        if free == 0 && owned > self.budget.limit() / BUFFERS_DIVISOR / 4 {
            self.close_signal.notify_one();
        }
    }

    /// Records that each received request has its [`Backlog`].
    pub(crate) fn finish_receiving(&self) {
        self.update(|buffers| buffers.is_receiving = false);
    }

    pub(crate) fn remove_received(&self, bytes: usize) {
        self.update(|buffers| buffers.received_bytes = buffers.received_bytes.saturating_sub(bytes));
    }

    /// Sets the owner, unless the connection has one.
    pub(super) fn assign(&self, share: &Arc<CallerShare>) -> Result<(), ApiError> {
        if self.has_owner() || Arc::ptr_eq(share, &self.budget.anonymous) {
            return Ok(());
        }
        let all = &self.budget.connections.with_owner;
        let others = share.connections.with_owner.load(Ordering::Relaxed);
        let free = self.connections_max.saturating_sub(all.load(Ordering::Relaxed) + 1);
        self.update(|buffers| {
            if let Some(name) = share.name.as_ref().filter(|_| others > CONNECTIONS_PER_FREE * free) {
                buffers.is_refused = true;
                return Err(exhausted(format!(
                    "{name} has {others} connections, and the rest of the {} that server.max_connections and \
                     memory.max_heap_mb allow remain for other callers: reuse connections",
                    self.connections_max
                )));
            }
            self.set_reserved(buffers, 0);
            if self.owner.set(share.clone()).is_ok() {
                all.fetch_add(1, Ordering::Relaxed);
                share.connections.with_owner.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        })
    }
}

impl Drop for ConnectionAccount {
    fn drop(&mut self) {
        self.set_reserved(&mut self.buffers.lock(), 0);
        self.budget.used.fetch_sub(CONNECTION_BYTES, Ordering::Relaxed);
        self.budget.connection_count.fetch_sub(1, Ordering::Relaxed);
        if let Some(owner) = self.owner.get() {
            self.budget.connections.with_owner.fetch_sub(1, Ordering::Relaxed);
            owner.connections.with_owner.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Exists while a request body can have data that has arrived, and that its request has not consumed.
pub(crate) struct Backlog(Arc<ConnectionAccount>);

impl Backlog {
    pub(crate) fn new(connection: &Arc<ConnectionAccount>) -> Backlog {
        connection.buffers.lock().backlogs += 1;
        Backlog(connection.clone())
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.0.update(|buffers| buffers.backlogs -= 1);
    }
}

/// The memory of a request and its response, until the share of an owner contains it.
#[derive(Debug)]
pub(super) struct UnownedRequest {
    pub(super) connection: Arc<ConnectionAccount>,
    bytes: usize,
    is_handed_over: bool,
}

impl UnownedRequest {
    pub(super) fn new(connection: Arc<ConnectionAccount>) -> UnownedRequest {
        let mut request = UnownedRequest { connection, bytes: 0, is_handed_over: false };
        request.grow(HEAD_BYTES);
        request
    }

    /// One read can start hundreds of requests, and a refusal needs memory too. So only the end of the
    /// connection bounds them.
    pub(super) fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        let earlier_bytes = self.connection.update(|buffers| {
            buffers.unowned_bytes += bytes;
            buffers.unowned_bytes - bytes
        });
        if earlier_bytes > INCLUDED_BYTES {
            self.connection.close_if_exhausted();
        }
    }

    pub(super) fn hand_over(mut self) {
        self.is_handed_over = true;
    }
}

impl Drop for UnownedRequest {
    fn drop(&mut self) {
        self.connection.update(|buffers| {
            buffers.unowned_bytes -= self.bytes;
            buffers.has_served_unowned |= !self.is_handed_over;
        });
    }
}
