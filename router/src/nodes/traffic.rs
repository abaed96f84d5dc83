//! Counts the requests of this router, and sends them to the voters of the meta group.
//!
//! The voters add up all routers. A summary therefore shows the same traffic through every router behind a
//! load balancer, also after the restart of a router or the loss of a node. An idle router sends nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::shard::{RecordTrafficRequest, RecordTrafficResponse, RequestCounts};
use flotilla_proto::traffic::{BUCKETS, SLOW_QUERIES_MAX, STEP_MS, bucket_of};
use flotilla_proto::v1;
use futures::future::join_all;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tonic::Status;

use crate::nodes::deadline::{Deadline, now_ms};
use crate::nodes::placement::Placement;
use crate::nodes::pool::{Pool, is_simulated};

/// The voters receive a step within this time after its end.
pub(crate) const DELIVERY_MS: u64 = 1_000;

/// The finished requests of one class in the current step.
#[derive(Debug, SmartDefault)]
pub(crate) struct RequestCounter {
    #[default([const { AtomicU64::new(0) }; BUCKETS])]
    by_latency: [AtomicU64; BUCKETS],
    #[default(AtomicU64::new(0))]
    errors: AtomicU64,
}

impl RequestCounter {
    pub(crate) fn record<T>(&self, latency: Duration, result: &Result<T, Status>) {
        self.by_latency[bucket_of(latency)].fetch_add(1, Ordering::Relaxed);
        if result.is_err() {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Resets the counter. Returns `None` if it was empty.
    fn take(&self) -> Option<RequestCounts> {
        let counts = RequestCounts {
            errors: self.errors.swap(0, Ordering::Relaxed),
            by_latency: self.by_latency.iter().map(|count| count.swap(0, Ordering::Relaxed)).collect(),
        };
        (counts.total() > 0 || counts.errors > 0).then_some(counts)
    }
}

/// The requests that this router has not sent yet.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub reads: RequestCounter,
    pub writes: RequestCounter,
    slow_queries: Mutex<Vec<v1::SlowQuery>>,
}

impl Traffic {
    pub(crate) fn record_slow_query(&self, query: v1::SlowQuery) {
        let mut queries = self.slow_queries.lock();
        if queries.len() < SLOW_QUERIES_MAX {
            queries.push(query);
        }
    }

    /// Sends each step at its end. The router aborts this task when it is dropped.
    pub(crate) async fn publish(self: Arc<Self>, pool: Arc<Pool>, placement: Arc<Placement>) {
        // The wall clock would make a simulation unrepeatable.
        while !is_simulated() {
            let started_ms = now_ms();
            let time_ms = (started_ms / STEP_MS + 1) * STEP_MS;
            tokio::time::sleep(Duration::from_millis(time_ms - started_ms)).await;
            if let Some(step) = self.take(time_ms) {
                // A retry could count a step twice. The summary fills gaps from the other voters.
                send_to_voters(&pool, &placement, step).await;
            }
        }
    }

    pub(crate) fn take(&self, time_ms: u64) -> Option<RecordTrafficRequest> {
        let reads = self.reads.take();
        let writes = self.writes.take();
        let slow_queries = std::mem::take(&mut *self.slow_queries.lock());
        if reads.is_none() && writes.is_none() && slow_queries.is_empty() {
            return None;
        }
        Some(RecordTrafficRequest { time_ms, reads, writes, slow_queries, running: None })
    }
}

/// Returns the responses of the voters that answer within [`DELIVERY_MS`].
pub(super) async fn send_to_voters(
    pool: &Pool,
    placement: &Placement,
    message: RecordTrafficRequest,
) -> Vec<RecordTrafficResponse> {
    let Some(map) = placement.map() else { return Vec::new() };
    let voters = map.meta.iter().filter_map(|id| map.node(*id));
    let calls = voters.filter(|node| !pool.is_foreign(&node.address)).map(|node| async {
        let deadline = Deadline::after(Duration::from_millis(DELIVERY_MS));
        deadline.enforce(pool.meta(&node.address)?.record_traffic(message.clone())).await
    });
    join_all(calls).await.into_iter().flatten().map(tonic::Response::into_inner).collect()
}
