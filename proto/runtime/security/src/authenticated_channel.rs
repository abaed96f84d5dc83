//! A gRPC channel that adds a key and the current trace to each call, and turns the pages of proxies into
//! errors.

use std::future::{Ready, poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_trace::{Hop, InHop};
use futures::TryFutureExt as _;
use futures::future::{AndThen, BoxFuture, Either};
use tonic::body::Body;
use tonic::codegen::Body as _;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE};
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::Service;

use crate::{Reloaded, Secret};

/// Header with the id of the node that a call is for, if another node must relay it.
pub const RELAY_HEADER: &str = "flotilla-relay";
/// How long to wait for the text of a proxy's page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The key to send.
#[derive(Clone, Debug, Default)]
enum ChannelKey {
    #[default]
    None,
    Fixed(HeaderValue),
    /// The first key of a file that can change.
    FromFile(Arc<Reloaded<Vec<Secret>>>),
}

/// A channel that adds a key, if configured, and the current trace, if any, to each call.
#[derive(Clone, Debug)]
pub struct AuthenticatedChannel {
    channel: Channel,
    key: ChannelKey,
    /// The node that the other side must relay the calls to.
    relay: Option<u64>,
}

fn bearer(secret: &Secret) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(&format!("Bearer {}", secret.expose())).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl AuthenticatedChannel {
    /// Sends this key with each call.
    ///
    /// # Errors
    /// The key contains characters that are invalid in a header.
    pub fn with_key(channel: Channel, key: &Secret) -> Result<AuthenticatedChannel, &'static str> {
        let key = bearer(key).ok_or("the key contains a character that is invalid in headers")?;
        Ok(AuthenticatedChannel { channel, key: ChannelKey::Fixed(key), relay: None })
    }

    /// Sends the first of these keys at the time of each call.
    pub(crate) fn with_key_file(channel: Channel, keys: Arc<Reloaded<Vec<Secret>>>) -> AuthenticatedChannel {
        AuthenticatedChannel { channel, key: ChannelKey::FromFile(keys), relay: None }
    }

    /// Returns a channel over the same connection. The node at its other end relays all calls to `node`.
    pub fn relayed_to(&self, node: u64) -> AuthenticatedChannel {
        AuthenticatedChannel { relay: Some(node), ..self.clone() }
    }
}

impl From<Channel> for AuthenticatedChannel {
    fn from(channel: Channel) -> AuthenticatedChannel {
        AuthenticatedChannel { channel, key: ChannelKey::None, relay: None }
    }
}

impl Service<Request<Body>> for AuthenticatedChannel {
    type Response = Response<Body>;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future =
        AndThen<InHop<<Channel as Service<Request<Body>>>::Future>, Checked, fn(Response<Body>) -> Checked>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let key = match &self.key {
            ChannelKey::None => None,
            ChannelKey::Fixed(key) => Some(key.clone()),
            ChannelKey::FromFile(keys) => keys.get().first().and_then(bearer),
        };
        if let Some(key) = key {
            request.headers_mut().insert(AUTHORIZATION, key);
        }
        if let Some(node) = self.relay {
            request.headers_mut().insert(RELAY_HEADER, node.into());
        }
        let hop = Hop::outgoing(&mut request);
        hop.instrument_response(self.channel.call(request)).and_then(check_response)
    }
}

type Outcome = Result<Response<Body>, tonic::transport::Error>;
type Checked = Either<Ready<Outcome>, BoxFuture<'static, Outcome>>;

/// The library would decode the page of a proxy as a message.
fn check_response(response: Response<Body>) -> Checked {
    let headers = response.headers();
    let is_grpc =
        headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if is_grpc || headers.contains_key(Status::GRPC_STATUS) {
        return Either::Left(ready(Ok(response)));
    }
    Either::Right(Box::pin(async move {
        let (head, mut body) = response.into_parts();
        // From "HTTP to gRPC Status Code Mapping" in the documentation of gRPC, which lacks 413.
        let code = match head.status.as_u16() {
            400 => Code::Internal,
            401 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::Unimplemented,
            413 => Code::OutOfRange,
            429 | 502..=504 => Code::Unavailable,
            _ => Code::Unknown,
        };
        let frame =
            tokio::time::timeout(PAGE_TIMEOUT, poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await;
        let page = frame.ok().flatten().and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default();
        let start = String::from_utf8_lossy(&page[..page.len().min(200)]);
        let message = format!("a proxy or another program answered with HTTP {}: {start:?}", head.status);
        Ok(Status::new(code, message).into_http())
    }))
}
