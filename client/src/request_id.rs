//! Request ids of writes: a client id and a serial number, by which servers detect retries.
//!
//! Servers remember a bounded number of serials per client id and reject a serial that arrives long after its
//! successors. Writes with the same client id must therefore not overtake each other. Each running write
//! reserves its own client id and releases it when it ends. The pool grows to the peak number of concurrent
//! writes and reuses the most recently released id first.

use std::sync::{Mutex, PoisonError};

use flotilla_proto::v1::RequestId;

/// Pool of client ids that are not in use by a write.
#[derive(Debug, Default)]
pub(crate) struct RequestIdPool {
    free: Mutex<Vec<RequestId>>,
}

/// A request id reserved for one write. Dropping it returns the client id to the pool.
#[derive(Debug)]
pub(crate) struct ReservedRequestId<'a> {
    pool: &'a RequestIdPool,
    pub(crate) id: RequestId,
}

impl RequestIdPool {
    /// Reserves a client id and increments its serial. Without random bytes from the operating system the
    /// client id is 0, and the router assigns one.
    pub(crate) fn reserve(&self) -> ReservedRequestId<'_> {
        let free = self.free.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let last = free.unwrap_or_else(new_client_id);
        ReservedRequestId { pool: self, id: RequestId { serial: last.serial + 1, ..last } }
    }
}

/// Returns a new random client id with serial 0, which the first write increments.
pub(crate) fn new_client_id() -> RequestId {
    RequestId { client: getrandom::u64().unwrap_or(0), serial: 0 }
}

impl Drop for ReservedRequestId<'_> {
    fn drop(&mut self) {
        self.pool.free.lock().unwrap_or_else(PoisonError::into_inner).push(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_use_distinct_client_ids() {
        let pool = RequestIdPool::default();
        let first = pool.reserve();
        let second = pool.reserve();
        assert_ne!(first.id.client, second.id.client);
        assert_eq!((first.id.serial, second.id.serial), (1, 1));
        let client = second.id.client;
        drop(second);
        assert_eq!(pool.reserve().id, RequestId { client, serial: 2 });
    }
}
