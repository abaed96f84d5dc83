//! Separate connections to one node for the tenants and keys that call it at the same time.
//!
//! The calls of a connection share its streams, its flow control window and its limit on unread responses. A
//! paused request does not read its responses, so it would block all other owners on its connection. An idle
//! connection passes to the next owner.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderValue, Request, Response};
use bytes::Bytes;
use flotilla_security::AuthenticatedChannel;
use futures::TryFutureExt as _;
use hyper::body::Frame;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::{Status, transport};
use tower::ServiceExt as _;

/// Further owners share the connection with the fewest calls.
const CONNECTIONS_MAX: usize = 16;

/// The connections of a router or a relay to one node.
pub struct OwnerConnections {
    connect: Box<dyn Fn() -> AuthenticatedChannel + Send + Sync>,
    /// Each running call holds one `Arc` of its connection.
    by_owner: Mutex<Vec<(HeaderValue, Arc<AuthenticatedChannel>)>>,
}

impl OwnerConnections {
    /// `connect` returns a channel that connects on first use.
    pub fn new(connect: impl Fn() -> AuthenticatedChannel + Send + Sync + 'static) -> OwnerConnections {
        OwnerConnections { connect: Box::new(connect), by_owner: Mutex::default() }
    }

    /// Returns a new connection.
    pub fn connect(&self) -> AuthenticatedChannel {
        (self.connect)()
    }

    /// Sends a call over the connection of `owner`.
    pub fn call(
        &self,
        owner: HeaderValue,
        request: Request<Body>,
    ) -> impl Future<Output = Result<Response<Body>, transport::Error>> + use<> {
        let connection = self.select(owner);
        let response = AuthenticatedChannel::clone(&connection).oneshot(request);
        response.map_ok(move |response| {
            response.map(|body| Body::new(OwnerResponse { body, _connection: connection }))
        })
    }

    fn select(&self, owner: HeaderValue) -> Arc<AuthenticatedChannel> {
        let mut connections = self.by_owner.lock();
        if let Some((_, own)) = connections.iter().find(|(user, _)| *user == owner) {
            return own.clone();
        }
        let is_full = connections.len() >= CONNECTIONS_MAX;
        if let Some((user, connection)) =
            connections.iter_mut().min_by_key(|(_, connection)| Arc::strong_count(connection))
            && (is_full || Arc::strong_count(connection) == 1)
        {
            *user = owner;
            return connection.clone();
        }
        let connection = Arc::new(self.connect());
        connections.push((owner, connection.clone()));
        connection
    }
}

impl std::fmt::Debug for OwnerConnections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OwnerConnections").finish_non_exhaustive()
    }
}

/// Keeps its connection from other owners until it is read.
struct OwnerResponse {
    body: Body,
    _connection: Arc<AuthenticatedChannel>,
}

impl hyper::body::Body for OwnerResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn busy_owner_has_its_own_connection() {
        let endpoint = transport::Endpoint::from_static("http://127.0.0.1:1");
        let connections = OwnerConnections::new(move || endpoint.connect_lazy().into());
        let busy: Vec<_> = (0..100).map(|_| connections.select(0.into())).collect();
        (1..100).for_each(|owner| drop(connections.select(owner.into())));
        assert_eq!(connections.by_owner.lock().len(), 2);
        let others: Vec<_> = (1..100).map(|owner| connections.select(owner.into())).collect();
        assert!(others.iter().all(|other| !Arc::ptr_eq(other, &busy[0])));
        assert_eq!(connections.by_owner.lock().len(), CONNECTIONS_MAX);
    }
}
