//! Separate connections to one node for the tenants and keys that call it at the same time.
//!
//! The calls of a connection share its streams, its flow control window and its limit on unread responses. A
//! paused request does not read its responses, so it would block all other owners on its connection. An idle
//! connection passes to the next owner.

use std::sync::Arc;

use flotilla_security::AuthenticatedChannel;
use parking_lot::Mutex;
use tonic::codegen::http::HeaderValue;

/// Further owners share the connection with the fewest calls.
const CONNECTIONS_MAX: usize = 16;

pub(crate) struct OwnerConnections {
    connect: Box<dyn Fn() -> AuthenticatedChannel + Send + Sync>,
    /// Each running call holds one `Arc` of its connection.
    by_owner: Mutex<Vec<(HeaderValue, Arc<AuthenticatedChannel>)>>,
}

impl OwnerConnections {
    pub(crate) fn new(
        connect: impl Fn() -> AuthenticatedChannel + Send + Sync + 'static,
    ) -> OwnerConnections {
        OwnerConnections { connect: Box::new(connect), by_owner: Mutex::default() }
    }

    /// Returns a new connection.
    pub(crate) fn connect(&self) -> AuthenticatedChannel {
        (self.connect)()
    }

    /// Returns the connection for a call. Keep it until the response is read.
    pub(crate) fn select(&self, owner: HeaderValue) -> Arc<AuthenticatedChannel> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn busy_owner_has_its_own_connection() {
        let (connector, _listener) = crate::nodes::inproc::pair();
        let connections = OwnerConnections::new(move || connector.channel().into());
        let busy: Vec<_> = (0..100).map(|_| connections.select(0.into())).collect();
        (1..100).for_each(|owner| drop(connections.select(owner.into())));
        assert_eq!(connections.by_owner.lock().len(), 2);
        let others: Vec<_> = (1..100).map(|owner| connections.select(owner.into())).collect();
        assert!(others.iter().all(|other| !Arc::ptr_eq(other, &busy[0])));
        assert_eq!(connections.by_owner.lock().len(), CONNECTIONS_MAX);
    }
}
