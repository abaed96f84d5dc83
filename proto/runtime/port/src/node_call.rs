//! Continues the meter of a request on a node in another process.
//!
//! The call names its owner, so that the queues and the memory of the node are fair between the callers of
//! all routers. The response contains the cost.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use tokio::time::Instant;
use tonic::Status;

use crate::budget::{Cost, Owner, RequestAccount};
use crate::decoded_size::FLOTILLA_LAYOUTS;
use crate::messages::check_messages;
use crate::schedule::with_deadline;

static OWNER_HEADER: HeaderName = HeaderName::from_static("flotilla-owner");

/// Whether a method works for a single request. The other ones serve the cluster, or many requests at once.
fn has_owner(path: &str) -> bool {
    path.starts_with("/flotilla.shard.v2.Shard/") || path.starts_with("/flotilla.shard.v2.Backups/")
}

/// Adds the tenant or the key of the current request to a call, and returns it.
pub fn add_owner<B>(call: &mut Request<B>) -> Option<HeaderValue> {
    let owner = RequestAccount::forwarded_owner()?;
    call.headers_mut().insert(&OWNER_HEADER, owner.clone());
    Some(owner)
}

/// Returns the owner that a call names, or an empty value.
pub fn named_owner<B>(call: &Request<B>) -> HeaderValue {
    call.headers().get(&OWNER_HEADER).cloned().unwrap_or(HeaderValue::from_static(""))
}

/// Like [`check_messages`], with the owner that the call names. The caller must be an authenticated member.
pub fn check_call(call: Request) -> Request {
    let name = call.headers().get(&OWNER_HEADER).cloned();
    let owner = match call.uri().path() {
        path if has_owner(path) => {
            name.as_ref().and_then(|name| name.to_str().ok()).map_or(Owner::Everyone, Owner::Forwarded)
        }
        // This service requires no credentials. Routers poll `Meta.Node` instead.
        path if path.starts_with("/grpc.health.") => Owner::Anonymous,
        _ => Owner::Cluster,
    };
    check_messages(call, &FLOTILLA_LAYOUTS, owner)
}

/// Stops the computations of a call after its timeout, also if the reset from the router does not arrive.
pub async fn within_timeout(timeout: Option<Duration>, call: impl Future<Output = Response>) -> Response {
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let mut call = pin!(call);
    poll_fn(|context| {
        with_deadline(deadline, || call.as_mut().poll(context))
            .unwrap_or_else(|stop| Poll::Ready(Status::from(stop).into_http()))
    })
    .await
}

/// Moves the cost from the headers of a node's response to the current request.
pub fn collect_cost(headers: &mut HeaderMap) {
    if let Some((cost, account)) = Cost::take_from(headers).zip(RequestAccount::current()) {
        account.add_counted_cost(cost);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_proto::access::{Caller, Rights};

    use super::*;
    use crate::budget::MemoryBudget;

    fn account(budget: &Arc<MemoryBudget>) -> RequestAccount {
        RequestAccount::new(budget.clone(), Duration::from_secs(60))
    }

    fn metrics(budget: &MemoryBudget) -> String {
        let families: Vec<_> = budget.collectors().flat_map(|collector| collector.collect()).collect();
        prometheus::TextEncoder::new().encode_to_string(&families).unwrap()
    }

    #[tokio::test]
    async fn node_counts_for_the_owner_and_returns_the_cost() {
        let [router, node] = [(); 2].map(|()| Arc::new(MemoryBudget::default()));
        let caller =
            Caller { tenant: Some("acme".into()), ..Caller::with_all_collections("a", Rights::DATA) };
        let stream = account(&router);
        stream.clone().enter(|| RequestAccount::open(Owner::Caller(&caller))).unwrap();
        let read = stream.clone().enter(RequestAccount::for_message);
        let [count, poll] = ["Shard/Count", "Meta/Node"].map(|method| {
            let mut call = Request::post(format!("/flotilla.shard.v2.{method}"))
                .body(axum::body::Body::empty())
                .unwrap();
            read.clone().enter(|| add_owner(&mut call));
            assert_eq!(named_owner(&call), "tenant:acme", "each call uses the connection of its owner");
            let served = account(&node);
            served.clone().enter(|| drop(check_call(call)));
            served
        });
        assert!(poll.runtime_share().is_none());

        let cost = Cost {
            cpu_time: Duration::from_micros(120),
            memory_bytes: u64::MAX,
            bytes_read: 70,
            model_tokens: 0,
            objects: flotilla_meter::ObjectReads {
                requests: 3,
                bytes: u64::MAX,
                round_trips: 2,
                cache_hits: 1,
            },
        };
        count.add_cost(cost);
        let mut headers = HeaderMap::new();
        count.cost().write_to(&mut headers);
        read.clone().enter(|| collect_cost(&mut headers));
        assert_eq!([read.cost(), stream.cost()], [cost; 2]);
        assert!(metrics(&node).contains("read_bytes_total{tenant=\"acme\"} 70\n"));
        assert!(metrics(&router).contains("read_bytes_total{tenant=\"acme\"} 0\n"), "the sum has it once");
    }
}
