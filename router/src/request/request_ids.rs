//! Ids for writes that clients send without an id, so that every write can be retried and is applied once.
//!
//! Nodes store a bounded number of serials per client and reject a serial that arrives long after its
//! successors. Therefore the writes of one client id must not overtake each other: each running write holds a
//! client id of its own and returns it at its end. The router creates as many client ids as it has concurrent
//! writes, and reuses the most recent one first.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_proto::v1::RequestId;
use parking_lot::Mutex;

use crate::nodes::random::RandomSource;

/// The client ids of this router that no running write holds.
#[derive(Debug)]
pub(crate) struct RequestIds {
    random: Arc<RandomSource>,
    free: Mutex<Vec<RequestId>>,
}

/// The id of one write. Returned to the router when dropped.
#[derive(Debug)]
pub(crate) struct PooledRequestId<'a> {
    /// The router's free ids, if this id is one of them.
    owner: Option<&'a RequestIds>,
    /// The id that the write sends.
    pub(crate) id: RequestId,
}

impl RequestIds {
    /// Creates an empty pool; ids are created when they are needed.
    pub(crate) fn new(random: Arc<RandomSource>) -> RequestIds {
        RequestIds { random, free: Mutex::default() }
    }

    /// Returns the id that the client sent, or else one that no other write holds. Rejects an id without a
    /// serial, because the next write of the client would have the same id.
    pub(crate) fn acquire(&self, given: Option<RequestId>) -> Result<PooledRequestId<'_>, Violation> {
        if let Some(id) = given.filter(|id| id.client != 0) {
            if id.serial == 0 {
                let reason = "is missing: it must be at least 1 and increase with each write of the client";
                return Err(Violation::new("request.serial", reason));
            }
            return Ok(PooledRequestId { owner: None, id });
        }
        let free = self.free.lock().pop();
        let last = free.unwrap_or_else(|| RequestId { client: self.random.next_u64().max(1), serial: 0 });
        Ok(PooledRequestId { owner: Some(self), id: RequestId { serial: last.serial + 1, ..last } })
    }
}

impl PooledRequestId<'_> {
    /// Whether the client sent the id.
    pub(crate) fn is_from_client(&self) -> bool {
        self.owner.is_none()
    }
}

impl Drop for PooledRequestId<'_> {
    fn drop(&mut self) {
        if let Some(owner) = self.owner {
            owner.free.lock().push(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_have_distinct_ids() {
        let ids = RequestIds::new(Arc::new(RandomSource::new(Some(1))));
        let first = ids.acquire(None).unwrap();
        let second = ids.acquire(Some(RequestId::default())).unwrap();
        let clients = (first.id.client, second.id.client);
        assert!(clients.0 != clients.1 && clients.0 != 0);
        assert_eq!((first.id.serial, second.id.serial), (1, 1));
        drop(first);
        let third = ids.acquire(None).unwrap();
        assert_eq!((third.id.client, third.id.serial), (clients.0, 2));
    }

    #[test]
    fn client_id_is_kept() {
        let ids = RequestIds::new(Arc::new(RandomSource::new(Some(1))));
        let given = RequestId { client: 7, serial: 9 };
        assert_eq!(ids.acquire(Some(given)).unwrap().id, given);
        assert_ne!(ids.acquire(None).unwrap().id.client, 7);
    }

    #[test]
    fn client_id_without_serial_is_rejected() {
        let ids = RequestIds::new(Arc::new(RandomSource::new(Some(1))));
        let error = ids.acquire(Some(RequestId { client: 9, serial: 0 })).unwrap_err();
        assert!(error.to_string().starts_with("request.serial: is missing"), "{error}");
    }
}
