//! Ends a stream when its key is revoked or its token expires.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use bytes::Bytes;
use flotilla_proto::HttpFuture;
use flotilla_proto::access::AuthorizedCall;
use futures::TryFutureExt as _;
use hyper::body::Frame;
use tokio::time::Sleep;
use tonic::Status;

use crate::decoded_size::FLOTILLA_LAYOUTS;

/// Interval of the checks while a stream has nothing to transfer.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts an authorized gRPC call. If its method has a stream, it lasts only as long as the credentials.
pub fn call_while_valid(
    request: Request<Body>,
    start: impl FnOnce(Request<Body>) -> HttpFuture,
) -> HttpFuture {
    let streaming = request.extensions().get::<AuthorizedCall>().and_then(|call| {
        let signature = FLOTILLA_LAYOUTS.method(request.uri().path())?.signature;
        (signature.has_request_stream || signature.has_response_stream)
            .then(|| (call.clone(), signature.has_response_stream))
    });
    match streaming {
        None => start(request),
        Some((call, false)) => start(request.map(|body| body_while_valid(body, call))),
        Some((call, true)) => Box::pin(start(request).map_ok(|response| {
            // A call that has failed at once has its status in the headers, and must have no body.
            if response.headers().contains_key(Status::GRPC_STATUS) {
                return response;
            }
            response.map(|body| tonic::body::Body::new(CheckedBody::new(Body::new(body), call, true)))
        })),
    }
}

/// Returns a body that fails with a [`Status`] as soon as the credentials of `call` are invalid.
pub fn body_while_valid(body: Body, call: AuthorizedCall) -> Body {
    Body::new(CheckedBody::new(body, call, false))
}

struct CheckedBody {
    /// `None` after the trailers or the rejection.
    inner: Option<Body>,
    call: AuthorizedCall,
    /// A gRPC response has its error in the trailers.
    is_grpc_response: bool,
    idle_check: Pin<Box<Sleep>>,
}

impl CheckedBody {
    fn new(inner: Body, call: AuthorizedCall, is_grpc_response: bool) -> CheckedBody {
        let idle_check = Box::pin(tokio::time::sleep(IDLE_CHECK_INTERVAL));
        CheckedBody { inner: Some(inner), call, is_grpc_response, idle_check }
    }
}

impl hyper::body::Body for CheckedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        // The end of a request is checked too, because it commits a replacement.
        if let Err(error) = this.call.check_still_valid(None) {
            this.inner = None;
            let status = Status::from(error);
            if !this.is_grpc_response {
                return Poll::Ready(Some(Err(status)));
            }
            let mut trailers = HeaderMap::new();
            return Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))));
        }
        let frame = Pin::new(inner).poll_frame(cx).map_err(|error| Status::from_error(error.into_inner()));
        if matches!(&frame, Poll::Ready(Some(Ok(frame))) if frame.is_trailers()) {
            this.inner = None;
        }
        while frame.is_pending() && this.idle_check.as_mut().poll(cx).is_ready() {
            this.idle_check.as_mut().reset(tokio::time::Instant::now() + IDLE_CHECK_INTERVAL);
        }
        frame
    }
}
