//! A gRPC channel that adds a key and the current trace to each call.

use std::sync::Arc;
use std::task::{Context, Poll};

use flotilla_trace::{Hop, InHop};
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::Channel;
use tower::Service;

use crate::{Reloaded, Secret};

/// Header with the id of the node that a call is for, if another node must relay it.
pub const RELAY_HEADER: &str = "flotilla-relay";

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
    type Future = InHop<<Channel as Service<Request<Body>>>::Future>;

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
        hop.instrument_response(self.channel.call(request))
    }
}
