//! The state of a connection that determines its timeouts: bytes received, stalled writes and unread
//! responses.
//!
//! [`TrackedIo`] and [`ResponseBody`](crate::body::ResponseBody) update the state, and the port checks it
//! periodically, so that connections need no timers of their own.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prometheus::IntGauge;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::budget::{CONTENTION, ConnectionAccount, MemoryBudget, RuntimeShare};
use crate::data_frames::{DataFrameCounter, FRAME_OVERHEAD_BYTES, PREFACE, PREFACE_BYTES};
use crate::poll_clock::recent_time;

/// The connection of a client yields after it has read this number of bytes without a wait.
const POLL_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct ConnectionState {
    opened_at: Instant,
    bytes_read: AtomicUsize,
    has_requests: AtomicBool,
    has_read_all: AtomicBool,
    /// Start of the current stalled write, in milliseconds since the connection started, plus 1; 0: none.
    stalled_since: AtomicU64,
    /// Bytes of unread responses, and when the client last read some, in milliseconds since the connection
    /// started.
    unread_bytes: AtomicUsize,
    last_read_at: AtomicU64,
    total_unread_bytes: IntGauge,
    close_signal: Arc<Notify>,
    /// `None` for members of the cluster, which limit their calls themselves.
    pub(crate) account: Option<Arc<ConnectionAccount>>,
    /// Only for the connection of a router, which carries the calls of one owner at a time.
    pub(crate) own_share: Option<Arc<RuntimeShare>>,
}

impl ConnectionState {
    /// Creates the state of a new connection. `total_unread_bytes` counts the unread bytes of all
    /// connections.
    pub(crate) fn new(total_unread_bytes: IntGauge) -> ConnectionState {
        ConnectionState {
            opened_at: Instant::now(),
            bytes_read: AtomicUsize::new(0),
            has_requests: AtomicBool::new(false),
            has_read_all: AtomicBool::new(false),
            stalled_since: AtomicU64::new(0),
            unread_bytes: AtomicUsize::new(0),
            last_read_at: AtomicU64::new(0),
            total_unread_bytes,
            close_signal: Arc::default(),
            account: None,
            own_share: None,
        }
    }

    /// Counts the connection of a client in the budget.
    pub(crate) fn open_account(
        &mut self,
        budget: Arc<MemoryBudget>,
        connections_max: usize,
        from: Option<IpAddr>,
    ) {
        self.account = Some(ConnectionAccount::new(budget, connections_max, from, self.close_signal.clone()));
    }

    pub(crate) fn runtime_share(&self) -> Option<&Arc<RuntimeShare>> {
        match &self.account {
            Some(account) => account.runtime_share(),
            None => self.own_share.as_ref().filter(|_| CONTENTION.is_pending()),
        }
    }

    /// Whether the client has not sent a request with credentials yet.
    pub(crate) fn lacks_owner(&self) -> bool {
        self.account.as_ref().is_some_and(|account| !account.has_owner())
    }

    /// Whether the last read found no further data. The HTTP library then notices a hangup itself.
    pub(crate) fn has_read_all(&self) -> bool {
        self.has_read_all.load(Ordering::Relaxed)
    }

    fn now(&self) -> u64 {
        u64::try_from((recent_time() - self.opened_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that the client has sent a request.
    pub(crate) fn request_started(&self) {
        self.has_requests.store(true, Ordering::Relaxed);
    }

    /// Records that bytes of a response are waiting.
    pub(crate) fn add_unread(&self, bytes: usize) {
        // The time is first: with these bytes and the time of an old response, `close_reason` finds a stall.
        if self.unread_bytes() == 0 {
            self.last_read_at.store(self.now(), Ordering::Relaxed);
        }
        self.unread_bytes.fetch_add(bytes, Ordering::Release);
        self.total_unread_bytes.add(signed(bytes));
    }

    /// Records that bytes of a response were written or dropped.
    pub(crate) fn remove_unread(&self, bytes: usize) {
        self.last_read_at.store(self.now(), Ordering::Relaxed);
        self.unread_bytes.fetch_sub(bytes, Ordering::Release);
        self.total_unread_bytes.sub(signed(bytes));
    }

    /// Returns the number of bytes of unread responses.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.unread_bytes.load(Ordering::Acquire)
    }

    fn has_started(&self) -> bool {
        self.has_requests.load(Ordering::Relaxed) || self.bytes_read.load(Ordering::Relaxed) >= PREFACE_BYTES
    }

    /// Whether a connection that has ended was idle, and hyper's timeout came before the periodic check.
    pub(crate) fn has_ended_idle(&self, timeout: Duration) -> bool {
        let is_late = Duration::from_millis(self.now()) >= timeout;
        is_late && !self.has_started() && futures::FutureExt::now_or_never(self.closed()).is_none()
    }

    /// Returns the reason to close the connection, if it has exceeded a timeout.
    pub(crate) fn close_reason(&self, timeout: Duration, stall_timeout: Duration) -> Option<&'static str> {
        let now = self.now();
        if !self.has_started() && exceeds(now, 0, timeout) {
            return Some("idle");
        }
        let stalled_since = self.stalled_since.load(Ordering::Relaxed);
        let is_write_stalled = stalled_since > 0 && exceeds(now, stalled_since - 1, timeout);
        let has_unread = self.unread_bytes() > 0;
        let is_read_stalled =
            has_unread && exceeds(now, self.last_read_at.load(Ordering::Relaxed), stall_timeout);
        let lacks_memory = self.account.as_ref().is_some_and(|account| account.check_reader() > timeout);
        (is_write_stalled || is_read_stalled || lacks_memory).then_some("stalled")
    }

    /// Requests the end of the connection.
    pub(crate) fn close(&self) {
        self.close_signal.notify_one();
    }

    /// Waits until the end is requested.
    pub(crate) async fn closed(&self) {
        self.close_signal.notified().await;
    }

    fn record_write<T>(&self, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match &outcome {
            Poll::Pending if self.stalled_since.load(Ordering::Relaxed) == 0 => {
                self.stalled_since.store(self.now() + 1, Ordering::Relaxed);
            }
            Poll::Pending => {}
            Poll::Ready(_) => self.stalled_since.store(0, Ordering::Relaxed),
        }
        outcome
    }
}

/// `now` and `since` are in milliseconds.
fn exceeds(now: u64, since: u64, limit: Duration) -> bool {
    Duration::from_millis(now.saturating_sub(since)) > limit
}

fn signed(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// An I/O stream that updates the state of its connection. It reads only within the shares of its owner.
pub(crate) struct TrackedIo<IO> {
    io: IO,
    connection: Arc<ConnectionState>,
    /// The bytes since the last wait, with the overhead of their frames.
    poll_bytes: usize,
    frames: DataFrameCounter,
    /// See [`read_start`].
    held_bytes: usize,
}

impl<IO> TrackedIo<IO> {
    pub(crate) fn new(io: IO, connection: Arc<ConnectionState>) -> TrackedIo<IO> {
        TrackedIo { io, connection, poll_bytes: 0, frames: DataFrameCounter::new(), held_bytes: 0 }
    }
}

/// Holds back an incomplete preface of HTTP/2, which hyper would reject as a request of HTTP/1.
fn read_start(
    mut io: impl AsyncRead + Unpin,
    held_bytes: &mut usize,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let start = buf.filled().len();
    buf.put_slice(&PREFACE[..*held_bytes]);
    loop {
        if Pin::new(&mut io).poll_read(cx, buf)?.is_pending() {
            buf.set_filled(start);
            return Poll::Pending;
        }
        let bytes = &buf.filled()[start..];
        let is_at_end = bytes.len() == *held_bytes;
        if is_at_end || bytes.len() >= PREFACE_BYTES || !PREFACE.starts_with(bytes) {
            return Poll::Ready(Ok(()));
        }
        *held_bytes = bytes.len();
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for TrackedIo<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let TrackedIo { io, connection, poll_bytes, frames, held_bytes } = &mut *self;
        connection.has_read_all.store(false, Ordering::Relaxed);
        let earlier_bytes = std::mem::take(poll_bytes);
        if earlier_bytes > POLL_BYTES_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(account) = &connection.account {
            ready!(account.poll_room(cx));
        }
        let filled_before = buf.filled().len();
        let bytes_read = connection.bytes_read.load(Ordering::Relaxed);
        let outcome = match bytes_read {
            0 => read_start(io, held_bytes, cx, buf),
            _ => Pin::new(io).poll_read(cx, buf),
        };
        let bytes = buf.filled().len() - filled_before;
        connection.has_read_all.store(bytes == 0, Ordering::Relaxed);
        if bytes_read < PREFACE_BYTES {
            connection.bytes_read.fetch_add(bytes, Ordering::Relaxed);
        }
        if let Some(account) = connection.account.as_ref().filter(|_| bytes > 0) {
            let overhead = frames.count(&buf.filled()[filled_before..]) * FRAME_OVERHEAD_BYTES;
            account.add_received(bytes, overhead);
            *poll_bytes = earlier_bytes + bytes + overhead;
        }
        outcome
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for TrackedIo<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.connection.record_write(outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.io).poll_write_vectored(cx, bytes);
        self.connection.record_write(outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.io).poll_flush(cx);
        self.connection.record_write(outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.io).poll_shutdown(cx);
        self.connection.record_write(outcome)
    }
}
