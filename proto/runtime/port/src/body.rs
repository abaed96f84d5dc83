//! Request and response bodies with limits: idle timeouts for requests ([`RequestBody`]), and the size of
//! unread responses ([`ResponseBody`]).
//!
//! The HTTP/2 library buffers a whole response as soon as the client can receive one byte. [`ResponseBytes`]
//! therefore updates the state of the connection when its bytes are written or dropped, and keeps them
//! reserved in the memory budget until then.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, SystemTime};

use axum::http::header::{DATE, EXPECT};
use axum::http::{HeaderMap, Response};
use bytes::{Buf, Bytes};
use flotilla_proto::api_error::{ApiError, limit_trailers};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::time::{Instant, Sleep};

use crate::budget::{Backlog, ConnectionAccount, RequestAccount, Reservation};
use crate::connection_state::ConnectionState;
use crate::data_frames::{FRAME_HEADER_BYTES, FRAME_OVERHEAD_BYTES};
use crate::decoded_size::FLOTILLA_LAYOUTS;
use crate::schedule::Scheduled;

/// Maximum number of bytes, and maximum time, to read from a gRPC call after its response is ready.
const REMAINDER_BYTES_MAX: usize = 64 << 10;
const REMAINDER_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum time to read from another request. Its client usually reads the response after it has sent the
/// whole body.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The public methods that continue their work after the headers of the response.
const STREAM_METHODS: [&str; 4] = [
    "/flotilla.v1.Records/Pipeline",
    "/flotilla.v1.Records/ScanStream",
    "/flotilla.v1.Search/Neighbors",
    "/flotilla.v1.Cluster/Verify",
];

/// The unread part of a request after its response is ready. If the response is sent before the request has
/// ended, HTTP/2 resets the call, and HTTP/1 closes the connection. A client that is still sending then loses
/// the response and reports another error.
pub(crate) struct RequestRemainder(Arc<Mutex<SharedBody>>);

/// A request body that the handler of the request and the port read.
struct SharedBody {
    incoming: Incoming,
    /// Whether the client only sends the body if the server starts to read it (`Expect: 100-continue`), which
    /// has not happened yet.
    is_held_back: bool,
    connection: Option<Arc<ConnectionAccount>>,
    backlog: Option<Backlog>,
    /// Replaces the backlog while the reader waits.
    watch: Option<Arc<ArrivalWatch>>,
}

/// Counts a backlog when data arrives. The woken request might never read it.
struct ArrivalWatch {
    task: Waker,
    connection: Arc<ConnectionAccount>,
    backlog: OnceLock<Backlog>,
}

impl Wake for ArrivalWatch {
    fn wake(self: Arc<Self>) {
        self.backlog.get_or_init(|| Backlog::new(&self.connection));
        self.task.wake_by_ref();
    }
}

impl SharedBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.is_held_back = false;
        let mut incoming = Pin::new(&mut self.incoming);
        let Some(connection) = &self.connection else { return incoming.poll_frame(cx) };
        self.backlog.get_or_insert_with(|| Backlog::new(connection));
        self.watch = None;
        let mut frame = incoming.as_mut().poll_frame(cx);
        // Most bodies arrive with their head, and need no watch.
        if frame.is_pending() {
            let watch = ArrivalWatch {
                task: cx.waker().clone(),
                connection: connection.clone(),
                backlog: OnceLock::new(),
            };
            let waker = Waker::from(self.watch.insert(Arc::new(watch)).clone());
            frame = incoming.poll_frame(&mut Context::from_waker(&waker));
        }
        match &frame {
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                let len = frame.data_ref().map_or(0, Bytes::len);
                connection.remove_received(FRAME_OVERHEAD_BYTES + FRAME_HEADER_BYTES + len);
            }
            _ => self.backlog = None,
        }
        frame
    }
}

impl RequestRemainder {
    /// Shares a request body with its reader.
    pub(crate) fn of(
        incoming: Incoming,
        headers: &HeaderMap,
        connection: Option<Arc<ConnectionAccount>>,
    ) -> RequestRemainder {
        let backlog = connection.as_ref().map(Backlog::new);
        let is_held_back = headers.contains_key(EXPECT);
        RequestRemainder(Arc::new(Mutex::new(SharedBody {
            incoming,
            is_held_back,
            connection,
            backlog,
            watch: None,
        })))
    }

    /// Reads the request to its end, within the limits, if its reader was dropped.
    pub(crate) async fn read_to_end(self, is_call: bool) {
        let Some(mut body) = Arc::into_inner(self.0).map(Mutex::into_inner) else { return };
        if body.is_held_back || body.incoming.is_end_stream() {
            return;
        }
        let (bytes_max, timeout) =
            if is_call { (REMAINDER_BYTES_MAX, REMAINDER_TIMEOUT) } else { (usize::MAX, UPLOAD_TIMEOUT) };
        let reading = async {
            let mut bytes_read = 0;
            while let Some(Ok(frame)) = poll_fn(|cx| body.poll_frame(cx)).await {
                bytes_read += frame.data_ref().map_or(0, Bytes::len);
                if bytes_read > bytes_max {
                    return;
                }
            }
        };
        // After the timeout, the call is reset.
        let _ = tokio::time::timeout(timeout, reading).await;
    }
}

/// A request body with an idle timeout while it is read.
pub(crate) struct RequestBody {
    body: Arc<Mutex<SharedBody>>,
    idle: Option<Duration>,
    timeout: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// Creates the body for the handler of the request. `None` disables the timeout.
    pub(crate) fn new(remainder: &RequestRemainder, idle: Option<Duration>) -> RequestBody {
        RequestBody { body: remainder.0.clone(), idle, timeout: None }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        let this = &mut *self;
        let frame = this.body.lock().poll_frame(cx);
        if let Poll::Ready(frame) = frame {
            this.timeout = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let Some(idle) = this.idle else { return Poll::Pending };
        let sleep =
            this.timeout.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(Instant::now() + idle)));
        if sleep.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        let message =
            format!("server.stream_idle_ms: the request sent no data for {} ms, the limit", idle.as_millis());
        Poll::Ready(Some(Err(tonic::Status::from(ApiError::DeadlineExceeded(message)).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.lock().incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.lock().incoming.size_hint()
    }
}

/// Counts a call until its response is sent or dropped.
pub(crate) struct InFlight(IntGauge);

impl InFlight {
    /// Increases the gauge until the value is dropped.
    pub(crate) fn new(gauge: &IntGauge) -> InFlight {
        gauge.inc();
        InFlight(gauge.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

type NextFrame = Option<Result<Frame<Bytes>, axum::Error>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResponseKind {
    /// Needs no further work. It can contain the reason of a stop, so nothing stops it.
    Complete,
    /// It is complete after its only message.
    GrpcMessage,
    GrpcStream,
    Http,
}

/// A response body that reports unread bytes and limits the size of errors.
pub(crate) struct ResponseBody {
    body: Scheduled<axum::body::Body, NextFrame>,
    connection: Arc<ConnectionState>,
    account: RequestAccount,
    /// The memory of the largest part of a gRPC response. The encoder keeps its buffer until the stream ends.
    encoder_buffer: Option<Arc<Reservation>>,
    in_flight: Option<InFlight>,
    has_cost_trailer: bool,
    kind: ResponseKind,
}

impl ResponseBody {
    /// Wraps `body` for a connection. `in_flight` counts the call as long as the body exists. `grpc_path`
    /// is the method of a gRPC call.
    pub(crate) fn new(
        body: axum::body::Body,
        connection: Arc<ConnectionState>,
        account: RequestAccount,
        in_flight: Option<InFlight>,
        grpc_path: Option<&str>,
    ) -> ResponseBody {
        let kind = match grpc_path {
            // Only a body that is already encoded has a bound.
            _ if body.size_hint().upper().is_some() => ResponseKind::Complete,
            Some(path) => match FLOTILLA_LAYOUTS.method(path) {
                Some(method) if !method.signature.has_response_stream => ResponseKind::GrpcMessage,
                _ => ResponseKind::GrpcStream,
            },
            None => ResponseKind::Http,
        };
        let body =
            Scheduled::new(account.clone(), body, |body, cx| Pin::new(body).poll_frame(cx)).into_root();
        ResponseBody {
            body,
            connection,
            account,
            encoder_buffer: None,
            in_flight,
            has_cost_trailer: false,
            kind,
        }
    }

    /// Adds the cost of a request with an owner to the headers, and to the trailers of a stream.
    ///
    /// With `needs_date`, also adds the date. The library does so only for HTTP/1, because gRPC needs none.
    /// HTTP/2 would compare the date of each call with up to 60 earlier ones in its compression table.
    pub(crate) fn add_headers(
        mut response: Response<ResponseBody>,
        path: &str,
        needs_date: bool,
    ) -> Response<ResponseBody> {
        if needs_date && let Ok(date) = httpdate::fmt_http_date(SystemTime::now()).try_into() {
            response.headers_mut().insert(DATE, date);
        }
        let body = response.body_mut();
        if body.account.runtime_share().is_some() {
            body.has_cost_trailer = STREAM_METHODS.contains(&path);
            body.account.cost().write_to(response.headers_mut());
        }
        response
    }

    /// A gRPC client would retry after a reset, so it receives the reason of a stop.
    fn last_frame(&self, stop: ApiError) -> NextFrame {
        if !matches!(self.kind, ResponseKind::GrpcMessage | ResponseKind::GrpcStream) {
            return Some(Err(axum::Error::new(stop)));
        }
        let mut trailers = HeaderMap::new();
        let added = tonic::Status::from(stop).add_header(&mut trailers);
        Some(added.map(|()| Frame::trailers(trailers)).map_err(axum::Error::new))
    }

    fn track(&mut self, bytes: Bytes) -> ResponseBytes {
        let memory = Arc::new(self.account.reserve_finished_part(bytes.len()));
        let is_largest = self.encoder_buffer.as_ref().is_none_or(|buffer| buffer.bytes() < bytes.len());
        if is_largest && self.in_flight.is_some() {
            self.encoder_buffer = Some(memory.clone());
        }
        self.connection.add_unread(bytes.len());
        ResponseBytes { bytes, connection: self.connection.clone(), _memory: memory }
    }
}

impl Body for ResponseBody {
    type Data = ResponseBytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseBytes>, axum::Error>>> {
        let this = &mut *self;
        let frame = match this.body.source_mut() {
            Some(body) if this.kind == ResponseKind::Complete => Pin::new(body).poll_frame(cx),
            _ => Pin::new(&mut this.body)
                .poll(cx)
                .map(|frame| frame.unwrap_or_else(|stop| this.last_frame(stop))),
        };
        frame.map_ok(|mut frame| {
            if this.kind == ResponseKind::GrpcMessage {
                // Only the trailers follow, and their supervision would cost more than they do.
                this.kind = ResponseKind::Complete;
            }
            frame.trailers_mut().into_iter().for_each(limit_trailers);
            if let Some(trailers) = frame.trailers_mut().filter(|_| this.has_cost_trailer) {
                this.account.cost().write_to(trailers);
            }
            frame.map_data(|bytes| this.track(bytes))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.source().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.source().map(Body::size_hint).unwrap_or_default()
    }
}

/// Bytes of a response that are not written yet.
pub(crate) struct ResponseBytes {
    bytes: Bytes,
    connection: Arc<ConnectionState>,
    _memory: Arc<Reservation>,
}

impl Buf for ResponseBytes {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn chunks_vectored<'a>(&'a self, buffers: &mut [std::io::IoSlice<'a>]) -> usize {
        self.bytes.chunks_vectored(buffers)
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.connection.remove_unread(count);
    }
}

impl Drop for ResponseBytes {
    fn drop(&mut self) {
        if !self.bytes.is_empty() {
            self.connection.remove_unread(self.bytes.len());
        }
    }
}
