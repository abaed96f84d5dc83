//! Limits of ports, and the kinds of ports.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use hyper_util::rt::TokioExecutor;
use hyper_util::server::conn::auto;
use smart_default::SmartDefault;

use crate::BrowserPolicy;
use crate::poll_clock::PollTimer;

/// HTTP/2 flow control windows in bytes: per call and per connection.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Maximum size of a request head, in bytes.
const HEAD_BYTES_MAX: u32 = 16 << 10;
/// Maximum read buffer of an HTTP/1 connection in bytes, and maximum number of headers.
const HTTP1_BYTES_MAX: usize = 64 << 10;
const HTTP1_HEADERS_MAX: usize = 64;
/// Number of stream errors caused by the client before the connection is closed.
const ERRORS_MAX: usize = 1_024;
/// Range of the timeout for the answer to a ping. Within this range, it equals the interval between pings.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const PING_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// Limits that can change while ports serve.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct PortLimits {
    /// Maximum number of connections per port. Default 10,000.
    #[default(10_000)]
    pub connections_max: usize,
    /// Timeout for the handshake, the first bytes, and a stalled write. An HTTP/1 head has 2.5 times as
    /// long. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub connection_timeout: Duration,
    /// Interval between pings on an idle HTTP/2 connection. Default 60 s.
    #[default(Duration::from_secs(60))]
    pub keep_alive: Duration,
    /// How long a request stream may be idle, and how long a client may not read its responses. Default 10
    /// min.
    #[default(Duration::from_secs(600))]
    pub stream_idle: Duration,
    /// Age at which a client must open a new connection, which can reach another router. Running calls
    /// finish. Default: no limit.
    pub connection_age_max: Option<Duration>,
    /// Default: no foreign pages, and no further host names.
    pub browsers: BrowserPolicy,
}

impl PortLimits {
    /// Returns the HTTP settings for a new connection.
    pub(crate) fn http(&self, kind: PortKind) -> auto::Builder<TokioExecutor> {
        let mut http = auto::Builder::new(TokioExecutor::new());
        if !kind.has_pages {
            http = http.http2_only();
        }
        let keep_alive = self.keep_alive.min(kind.keep_alive_max);
        http.http2()
            .timer(PollTimer)
            // See `ResponseBody::add_headers`.
            .auto_date_header(false)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_streams(kind.streams_max)
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_pending_accept_reset_streams(kind.resets_max)
            .max_local_error_reset_streams(ERRORS_MAX)
            .keep_alive_interval(keep_alive)
            .keep_alive_timeout(keep_alive.clamp(PING_TIMEOUT_MIN, PING_TIMEOUT_MAX));
        http.http1()
            .timer(PollTimer)
            // It includes the idle time, and load balancers reuse a connection for 60 s.
            .header_read_timeout(self.connection_timeout * 5 / 2)
            .max_buf_size(HTTP1_BYTES_MAX)
            .max_headers(HTTP1_HEADERS_MAX);
        http
    }

    /// Returns the maximum age of a new connection. It varies by 10 %, so that the clients of a router do not
    /// reconnect at once. The connections of members have no limit.
    pub(crate) fn connection_age(&self, kind: PortKind) -> Option<Duration> {
        let age = self.connection_age_max.filter(|_| !kind.allows_idle_streams)?;
        let random = RandomState::new().hash_one(0) as f64 / u64::MAX as f64;
        Some(age.mul_f64(0.9 + random / 5.0))
    }
}

/// The purpose of a port, and the limits that follow from it.
#[derive(Clone, Copy, Debug)]
pub struct PortKind {
    /// Label value in metrics.
    pub name: &'static str,
    /// Whether the port serves HTTP/1 pages.
    pub has_pages: bool,
    /// Maximum number of concurrent calls per connection.
    pub streams_max: u32,
    /// Number of calls that the client may reset before they are processed. Beyond it, the connection is
    /// closed.
    pub resets_max: usize,
    /// Maximum interval between pings, which overrides [`PortLimits::keep_alive`].
    pub keep_alive_max: Duration,
    /// Whether request streams may be idle without limit. True for streams of other nodes and routers.
    pub allows_idle_streams: bool,
    /// Whether clients need credentials. A full port then closes connections that have not sent any.
    pub has_authentication: bool,
    /// Whether to delay new connections from an address after a protocol violation. False for ports of the
    /// cluster, where many members can share one address.
    pub has_penalties: bool,
    /// Whether calls without a trace start a new one.
    pub starts_traces: bool,
    /// Advice for callers without TLS, if the port requires it.
    pub tls_advice: &'static str,
}

impl PortKind {
    /// The port for clients, with lower limits for streams and resets than the ports of the cluster.
    pub const CLIENTS: PortKind = PortKind {
        name: "api",
        has_pages: true,
        streams_max: 256,
        // Under overload, all calls of a connection can reach their timeout together.
        resets_max: 256,
        keep_alive_max: Duration::MAX,
        allows_idle_streams: false,
        has_authentication: false,
        has_penalties: true,
        starts_traces: true,
        tls_advice: "use https:// instead of http://",
    };
    /// The port of a node for routers. There are few connections, each with all calls of a router. A router
    /// can reset many calls at once, for example after a pause.
    pub const ROUTERS: PortKind = PortKind {
        name: "data",
        has_pages: true,
        streams_max: 16_384,
        resets_max: 10_000,
        keep_alive_max: Duration::from_secs(10),
        allows_idle_streams: true,
        has_authentication: false,
        has_penalties: false,
        starts_traces: false,
        tls_advice: "clients use the address of a router, and members need security.peer_tls",
    };
    /// The port for other nodes.
    pub const PEERS: PortKind = PortKind {
        name: "peer",
        has_pages: false,
        keep_alive_max: Duration::from_secs(5),
        tls_advice: "set security.peer_tls; clients use the address of a router",
        ..PortKind::ROUTERS
    };
}
