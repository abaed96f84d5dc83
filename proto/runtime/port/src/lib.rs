//! Accepts and serves the connections of all ports: router, data and peer ports.
//!
//! **Number of connections.** A port serves up to [`PortLimits::connections_max`] connections. Up to 64
//! further ones get a single response and are closed: the pages for probes and monitoring are served
//! normally, and all other requests fail with `RESOURCE_EXHAUSTED`, or with the HTTP status 429, and a retry
//! delay. All others are closed immediately. If accepting fails, for example because the process has no free
//! file descriptor, the port retries after a pause.
//!
//! **Timeouts.** The handshake and the first bytes have the timeout [`PortLimits::connection_timeout`], and
//! so has each HTTP/1 head. HTTP/2 connections are pinged every [`PortLimits::keep_alive`] and closed if they
//! do not answer. A connection is also closed if the client does not read what the server writes, or the
//! responses that are buffered for it. [`ConnectionState`] records this state, and the port checks all
//! connections periodically. A request stream that sends nothing for [`PortLimits::stream_idle`] ends with
//! `DEADLINE_EXCEEDED`.
//!
//! **Memory.** Requests, responses and the connections of clients reserve their memory in one [`budget`], in
//! which each caller has a share.
//!
//! **Errors.** The port limits the size of all errors ([`limit_trailers`]). It answers requests that are not
//! gRPC calls with HTTP errors ([`pages`]). On a port with TLS, a client without TLS gets one response, which
//! contains the reason.
//!
//! **Browsers.** Each request on a TCP port must pass the [`BrowserPolicy`].
//!
//! Calls continue the trace of their caller, or start a new one at a port for clients ([`Hop`]).
//!
//! The limits can change at run time ([`Ports::set`]). The number of connections and the timeouts for stalled
//! ones apply immediately, all others to new connections.

mod accepted;
pub mod batched_read;
mod body;
mod browser_policy;
pub mod budget;
mod connection_state;
pub mod credential_check;
mod data_frames;
pub mod decoded_size;
pub mod json_error;
mod limits;
pub mod messages;
pub mod node_call;
mod owner_connections;
pub mod pages;
mod penalty;
pub mod poll_clock;
pub mod receive;
mod rejection;
pub mod routes;
pub mod schedule;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Context;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::{Request, Version};
use flotilla_proto::access::is_grpc_call;
use flotilla_proto::api_error::limit_trailers;
use flotilla_security::tls;
use flotilla_trace::Hop;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Opts};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::accepted::Accepted;
pub use crate::accepted::{BACKLOG, bind, incoming, listen};
use crate::body::{InFlight, RequestBody, RequestRemainder, ResponseBody};
pub use crate::browser_policy::BrowserPolicy;
use crate::budget::{MemoryBudget, RequestAccount, RuntimeShare};
use crate::connection_state::{ConnectionState, TrackedIo};
pub use crate::limits::{PortKind, PortLimits};
pub use crate::owner_connections::OwnerConnections;
use crate::penalty::{AddressPenalties, is_protocol_violation};
use crate::rejection::{missing_tls, rejection};
use crate::routes::Routes;
use crate::schedule::{OwnWakes, Pacer};

/// Label values of the metric of closed connections.
const REASONS: [&str; 7] = ["full", "displaced", "flood", "handshake", "idle", "stalled", "protocol"];
/// Number of connections above the limit that get a single response.
const OVERFLOW_MAX: usize = 64;
/// Timeout of such a connection.
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry delay for clients of such a connection.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Range of the interval between two checks of all connections.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Maximum size of buffered responses of all connections, in bytes. Beyond it, or beyond half of the memory
/// budget, stalled connections are closed after [`STALL_TIMEOUT_UNDER_PRESSURE`].
const TOTAL_UNREAD_BYTES_MAX: usize = 256 << 20;
const STALL_TIMEOUT_UNDER_PRESSURE: Duration = Duration::from_secs(5);

/// The limits and metrics of all ports of a process.
#[derive(Clone, Debug)]
pub struct Ports(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: ArcSwap<PortLimits>,
    budget: Arc<MemoryBudget>,
    /// The connections that have not sent the required credentials yet, oldest first.
    unidentified: Mutex<VecDeque<Weak<ConnectionState>>>,
    open: IntGaugeVec,
    closed: IntCounterVec,
    waiting: IntGauge,
    in_flight: IntGaugeVec,
}

impl Ports {
    /// Creates the limits and metrics.
    ///
    /// # Errors
    /// None in practice: the names of the metrics are fixed.
    pub fn new(limits: PortLimits) -> Result<Ports, prometheus::Error> {
        let open = Opts::new("flotilla_connections", "Open connections");
        let closed = Opts::new(
            "flotilla_connections_closed_total",
            "Connections that the server rejected or closed, by reason",
        );
        let waiting = "Bytes of responses that clients have not read yet";
        let in_flight = Opts::new(
            "flotilla_requests_in_flight",
            "Calls in progress, including streams, until the response is sent completely",
        );
        Ok(Ports(Arc::new(Shared {
            limits: ArcSwap::from_pointee(limits),
            budget: Arc::default(),
            unidentified: Mutex::default(),
            open: IntGaugeVec::new(open, &["port"])?,
            closed: IntCounterVec::new(closed, &["port", "reason"])?,
            waiting: IntGauge::new("flotilla_response_bytes_waiting", waiting)?,
            in_flight: IntGaugeVec::new(in_flight, &["port"])?,
        })))
    }

    /// Changes the limits, except for the policy for browsers, which depends on the setup of the ports.
    pub fn set(&self, limits: PortLimits) {
        let browsers = self.0.limits.load().browsers.clone();
        self.0.limits.store(Arc::new(PortLimits { browsers, ..limits }));
    }

    /// Returns the memory budget of the requests on all ports.
    pub fn budget(&self) -> &MemoryBudget {
        &self.0.budget
    }

    /// Returns the collectors for `/metrics`.
    pub fn collectors(&self) -> Vec<Box<dyn Collector>> {
        let Shared { open, closed, waiting, in_flight, .. } = &*self.0;
        let own: [Box<dyn Collector>; 4] = [
            Box::new(open.clone()),
            Box::new(closed.clone()),
            Box::new(waiting.clone()),
            Box::new(in_flight.clone()),
        ];
        own.into_iter().chain(self.0.budget.collectors()).collect()
    }

    /// Creates a port with the limits of its kind.
    pub fn port(&self, kind: PortKind) -> PortServer {
        let open = self.0.open.with_label_values(&[kind.name]);
        REASONS.iter().for_each(|reason| drop(self.0.closed.with_label_values(&[kind.name, reason])));
        let port = PortState {
            in_flight: self.0.in_flight.with_label_values(&[kind.name]),
            shared: self.0.clone(),
            kind,
            open,
            connection_count: AtomicUsize::new(0),
            overflow_count: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            penalties: AddressPenalties::default(),
        };
        PortServer { port: Arc::new(port), tls: None }
    }
}

/// A port that accepts connections.
#[derive(Clone, Debug)]
pub struct PortServer {
    port: Arc<PortState>,
    tls: Option<tls::TlsServer>,
}

#[derive(Debug)]
struct PortState {
    shared: Arc<Shared>,
    kind: PortKind,
    open: IntGauge,
    in_flight: IntGauge,
    connection_count: AtomicUsize,
    overflow_count: AtomicUsize,
    /// Whether the log already contains a warning that the port is full.
    is_full: AtomicBool,
    penalties: AddressPenalties,
}

/// A slot for a connection. Dropping it frees the slot.
struct ConnectionPermit {
    port: Arc<PortState>,
    from: Option<IpAddr>,
    is_overflow: bool,
}

impl ConnectionPermit {
    fn counter(&self) -> &AtomicUsize {
        if self.is_overflow { &self.port.overflow_count } else { &self.port.connection_count }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.counter().fetch_sub(1, Ordering::Relaxed);
        self.port.open.dec();
    }
}

impl PortState {
    fn limits(&self) -> Arc<PortLimits> {
        self.shared.limits.load_full()
    }

    fn count_closed(&self, reason: &'static str) {
        self.shared.closed.with_label_values(&[self.kind.name, reason]).inc();
    }

    /// Reserves a slot, either a regular one or one for a single response. Returns `None` if the connection
    /// must be closed.
    fn reserve(self: &Arc<PortState>, from: Option<IpAddr>) -> Option<ConnectionPermit> {
        let connections_max = self.shared.limits.load().connections_max;
        let has_slot = self.connection_count.fetch_add(1, Ordering::Relaxed) < connections_max;
        let has_memory = self.kind.allows_idle_streams || self.shared.budget.has_room_for_connection();
        if (has_slot && has_memory) || self.displace_connection() {
            self.is_full.store(false, Ordering::Relaxed);
            return Some(self.permit(from, false));
        }
        self.connection_count.fetch_sub(1, Ordering::Relaxed);
        if !self.is_full.swap(true, Ordering::Relaxed) {
            tracing::warn!(port = self.kind.name, connections_max, "limit reached, rejecting connections");
        }
        if self.overflow_count.fetch_add(1, Ordering::Relaxed) < OVERFLOW_MAX {
            self.count_closed("full");
            return Some(self.permit(from, true));
        }
        self.overflow_count.fetch_sub(1, Ordering::Relaxed);
        self.count_closed("flood");
        None
    }

    /// Closes the oldest connection without credentials, if there is one.
    fn displace_connection(&self) -> bool {
        let mut unidentified = self.shared.unidentified.lock();
        while self.kind.has_authentication
            && let Some(oldest) = unidentified.pop_front()
        {
            if let Some(connection) = oldest.upgrade().filter(|connection| connection.lacks_owner()) {
                self.count_closed("displaced");
                connection.close();
                return true;
            }
        }
        false
    }

    fn new_connection(&self, permit: &ConnectionPermit) -> Arc<ConnectionState> {
        let mut state = ConnectionState::new(self.shared.waiting.clone());
        if !self.kind.allows_idle_streams {
            state.open_account(self.shared.budget.clone(), self.limits().connections_max, permit.from);
        } else if self.kind.name == PortKind::ROUTERS.name {
            state.own_share = Some(RuntimeShare::new());
        }
        let state = Arc::new(state);
        if self.kind.has_authentication && !permit.is_overflow {
            self.shared.unidentified.lock().push_back(Arc::downgrade(&state));
        }
        state
    }

    fn permit(self: &Arc<PortState>, from: Option<IpAddr>, is_overflow: bool) -> ConnectionPermit {
        self.open.inc();
        ConnectionPermit { port: self.clone(), from, is_overflow }
    }
}

impl PortServer {
    /// Enables TLS on the port, if configured.
    pub fn with_tls(self, tls: Option<tls::TlsServer>) -> PortServer {
        PortServer { tls, ..self }
    }

    /// Accepts TCP connections until `shutdown`, then finishes the calls in progress.
    pub fn listen<'a>(
        &'a self,
        listener: TcpListener,
        routes: impl Into<Routes>,
        shutdown: impl Future<Output = ()> + Send + 'a,
    ) -> BoxFuture<'a, ()> {
        self.listen_boxed(listener, routes.into(), Box::pin(shutdown))
    }

    /// Has no type parameters, so that this crate compiles the HTTP server once for all crates that use it.
    fn listen_boxed<'a>(
        &'a self,
        listener: TcpListener,
        routes: Routes,
        shutdown: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let incoming =
                incoming(move |cx| listener.poll_accept(cx)).map(|(stream, from)| (Some(from.ip()), stream));
            let open = |stream| Accepted::open(stream, self.tls.clone());
            self.accept_connections(incoming, open, routes, shutdown).await;
        })
    }

    /// Serves connections that are already open until `shutdown` or the end of `incoming`, then finishes the
    /// calls in progress.
    pub async fn serve<IO>(
        &self,
        incoming: impl Stream<Item = io::Result<IO>>,
        routes: impl Into<Routes>,
        shutdown: impl Future<Output = ()>,
    ) where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let incoming = incoming.filter_map(|next| std::future::ready(next.ok().map(|io| (None, io))));
        let open = |io| std::future::ready(Ok(Accepted::plain(io)));
        self.accept_connections(incoming, open, routes.into(), shutdown).await;
    }

    async fn accept_connections<C, IO, F>(
        &self,
        incoming: impl Stream<Item = (Option<IpAddr>, C)>,
        open: impl Fn(C) -> F,
        routes: Routes,
        shutdown: impl Future<Output = ()>,
    ) where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Future<Output = io::Result<Accepted<IO>>> + Send + 'static,
    {
        let (closing, closed) = watch::channel(false);
        let mut connections =
            Connections { tasks: JoinSet::new(), connections: Vec::new(), next_check: Instant::now() };
        {
            let mut incoming = pin!(incoming);
            let mut shutdown = pin!(shutdown);
            loop {
                tokio::select! {
                    () = &mut shutdown => break,
                    next = incoming.next() => {
                        let Some((from, next)) = next else { break };
                        let Some(permit) = self.port.reserve(from) else { continue };
                        let state = self.port.new_connection(&permit);
                        connections.connections.push(Arc::downgrade(&state));
                        let io = open(next);
                        let task = serve_connection(permit, state, io, routes.clone(), closed.clone());
                        connections.tasks.spawn(task);
                    }
                    () = connections.wait_or_check(&self.port) => {}
                }
            }
        }
        closing.send_replace(true);
        while !connections.tasks.is_empty() {
            connections.wait_or_check(&self.port).await;
        }
    }
}

/// The open connections of a port.
struct Connections {
    tasks: JoinSet<()>,
    connections: Vec<Weak<ConnectionState>>,
    next_check: Instant,
}

impl Connections {
    /// Waits until the next check or until a connection ends. At a check, closes connections that exceeded a
    /// timeout.
    async fn wait_or_check(&mut self, port: &PortState) {
        tokio::select! {
            Some(_) = self.tasks.join_next() => return,
            () = tokio::time::sleep_until(self.next_check) => {}
        }
        let limits = port.limits();
        let shortest = limits.connection_timeout.min(limits.stream_idle);
        self.next_check = Instant::now() + (shortest / 4).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        let unread_bytes = usize::try_from(port.shared.waiting.get()).unwrap_or(0);
        let stall_timeout = if unread_bytes > TOTAL_UNREAD_BYTES_MAX.min(port.shared.budget.limit() / 2) {
            limits.stream_idle.min(STALL_TIMEOUT_UNDER_PRESSURE)
        } else {
            limits.stream_idle
        };
        port.shared
            .unidentified
            .lock()
            .retain(|state| state.upgrade().is_some_and(|state| state.lacks_owner()));
        self.connections.retain(|connection| {
            let Some(connection) = connection.upgrade() else { return false };
            if let Some(reason) = connection.close_reason(limits.connection_timeout, stall_timeout) {
                port.count_closed(reason);
                connection.close();
                return false;
            }
            true
        });
    }
}

/// Serves one connection from the handshake to its end.
async fn serve_connection<IO, F>(
    permit: ConnectionPermit,
    state: Arc<ConnectionState>,
    open: F,
    routes: Routes,
    mut closed: watch::Receiver<bool>,
) where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<Accepted<IO>>>,
{
    let port = &*permit.port;
    if let Some(until) = permit.from.and_then(|from| port.penalties.delayed_until(from, Instant::now())) {
        // Wait less than the connection timeout. Otherwise the check would close the connection as idle.
        let until = until.min(Instant::now() + port.limits().connection_timeout / 2);
        tokio::select! {
            () = tokio::time::sleep_until(until) => {}
            () = state.closed() => return,
            _ = closed.wait_for(|is_closing| *is_closing) => return,
        }
    }
    let limits = port.limits();
    let mut pacer = Pacer::default();
    let mut open = pin!(open);
    let open = poll_fn(|cx| pacer.poll(state.runtime_share(), cx, |cx| open.as_mut().poll(cx)));
    let opened = tokio::select! {
        biased;
        () = state.closed() => return,
        opened = tokio::time::timeout(limits.connection_timeout, open) => opened,
    };
    let Accepted { io, lacks_tls, hangup, client } = match opened {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => {
            tracing::debug!(%error, "the handshake of a connection failed");
            return port.count_closed("handshake");
        }
        Err(_) => return port.count_closed("handshake"),
    };
    let http = limits.http(port.kind);
    let connections_max = limits.connections_max.min(port.shared.budget.connections_max());
    let idle = (!port.kind.allows_idle_streams).then_some(limits.stream_idle);
    let is_overflow = permit.is_overflow;
    let response_ready = Arc::new(Notify::new());
    let has_single_response = is_overflow || lacks_tls;
    let kind = port.kind;
    let service = service_fn(|request: Request<Incoming>| {
        state.request_started();
        let routes = routes.clone();
        let state = state.clone();
        let response_ready = response_ready.clone();
        let client = client.clone();
        let hop = Hop::incoming(&request, port.kind.name, port.kind.starts_traces);
        let is_call = is_grpc_call(request.headers());
        let is_http2 = request.version() == Version::HTTP_2;
        let uri = request.uri().clone();
        let is_probe = !is_call && pages::is_probe(uri.path());
        let is_json_call = uri.path().starts_with(json_error::API_PREFIX);
        let in_flight = (is_call || is_json_call).then(|| InFlight::new(&port.in_flight));
        let account = RequestAccount::new(port.shared.budget.clone(), limits.connection_timeout);
        let (head, body) = request.into_parts();
        let remainder = RequestRemainder::of(body, &head.headers, state.account.clone());
        if let Some(connection) = &state.account {
            account.set_connection(connection.clone());
        }
        // Only TCP connections have an address. Browsers cannot open the others.
        let denial = permit.from.and_then(|_| limits.browsers.check(&head).err());
        hop.instrument_response(async move {
            let error = if lacks_tls {
                Some(missing_tls(kind))
            } else {
                rejection(is_overflow.then_some(connections_max), &state).filter(|_| !is_probe)
            };
            let mut response = match error.or(denial) {
                Some(error) => tonic::Status::from(error).into_http(),
                None => {
                    let body = axum::body::Body::new(RequestBody::new(&remainder, idle));
                    let mut request = Request::from_parts(head, body);
                    if let Some(client) = client {
                        request.extensions_mut().insert(client);
                    }
                    // Until its owner is known, the task of an HTTP/2 call is a part of its connection.
                    let mut pacer = Pacer::default();
                    let mut running = pin!(schedule::run(account.clone(), routes.respond(request)));
                    let paced = poll_fn(|cx| {
                        let is_new = is_http2 && account.runtime_share().is_none();
                        let share = if is_new { state.runtime_share() } else { None };
                        pacer.poll(share, cx, |cx| running.as_mut().poll(cx))
                    });
                    paced.await.unwrap_or_else(|stop| tonic::Status::from(stop).into_http())
                }
            };
            let mut is_error = response.headers().contains_key(tonic::Status::GRPC_STATUS);
            if is_error {
                pages::explain_unimplemented(response.headers_mut(), &uri);
                limit_trailers(response.headers_mut());
            }
            if !is_call {
                if let Some(error) = tonic::Status::from_header_map(response.headers()) {
                    response =
                        if is_json_call { json_error::response(&error) } else { pages::plain_error(&error) };
                }
                is_error = response.status().as_u16() >= 400;
            }
            if is_error {
                remainder.read_to_end(is_call).await;
            }
            if has_single_response || state.account.as_ref().is_some_and(|account| account.is_refused()) {
                response_ready.notify_one();
            }
            let grpc_path = is_call.then(|| uri.path());
            let response = response.map(|body| ResponseBody::new(body, state, account, in_flight, grpc_path));
            Ok::<_, !>(ResponseBody::add_headers(response, uri.path(), is_http2 && !is_call))
        })
    });
    let mut connection =
        pin!(http.serve_connection(TokioIo::new(TrackedIo::new(io, state.clone())), service));
    let mut deadline = pin!(sleep_if_some(has_single_response.then_some(OVERFLOW_TIMEOUT)));
    let mut must_close = pin!(async {
        tokio::select! {
            // A dropped sender also closes the connections.
            _ = closed.wait_for(|is_closing| *is_closing) => {}
            () = response_ready.notified() => {}
            () = sleep_if_some(limits.connection_age(kind)) => {}
        }
    });
    let mut hangup = pin!(hangup.wait());
    let wakes = OwnWakes::new();
    let mut is_closing = false;
    loop {
        let mut poll_paced = |cx: &mut Context<'_>| {
            pacer.poll(state.runtime_share(), cx, |cx| {
                let poll = connection.as_mut().poll(cx);
                state.account.iter().for_each(|account| account.finish_receiving());
                if poll.is_pending() && !state.has_read_all() {
                    hangup.as_mut().poll(cx).map(Ok)
                } else {
                    poll
                }
            })
        };
        tokio::select! {
            result = poll_fn(|cx| wakes.poll(cx, &mut poll_paced)) => {
                if let Err(error) = result {
                    tracing::debug!(error, "a connection ended with an error");
                    if is_protocol_violation(&*error) {
                        port.count_closed("protocol");
                        let penalized = permit.from.filter(|_| port.kind.has_penalties);
                        penalized.into_iter().for_each(|from| port.penalties.record(from, Instant::now()));
                    } else if state.has_ended_idle(limits.connection_timeout) {
                        port.count_closed("idle");
                    }
                }
                return;
            }
            () = state.closed() => return,
            () = &mut deadline => return,
            () = &mut must_close, if !is_closing => {
                is_closing = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}

async fn sleep_if_some(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}
