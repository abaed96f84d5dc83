//! Passes running requests and their cancellations between routers, which cannot call each other.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_env::clock::Instant;
use flotilla_proto::shard::{RecordTrafficResponse, RouterRequests};
use flotilla_proto::v1::RunningRequest;

/// Routers repeat their lists twice per second. An older list belongs to a router that has stopped.
const LIFETIME: Duration = Duration::from_secs(3);

/// The latest list of each router.
#[derive(Default)]
pub(super) struct RequestExchange(BTreeMap<u64, PublishedList>);

struct PublishedList {
    received: Instant,
    requests: Vec<RunningRequest>,
    cancelled: Vec<String>,
}

impl RequestExchange {
    pub fn update(&mut self, update: RouterRequests, now: Instant) -> RecordTrafficResponse {
        let cancelled = self.0.remove(&update.router).map(|list| list.cancelled).unwrap_or_default();
        self.0.retain(|_, list| now - list.received < LIFETIME);
        let mut others = Vec::new();
        for list in self.0.values_mut() {
            let selected = list.requests.iter().filter(|request| update.cancel.contains(&request.id));
            list.cancelled.extend(selected.map(|request| request.id.clone()));
            if update.with_others {
                others.extend_from_slice(&list.requests);
            }
        }
        self.0.insert(
            update.router,
            PublishedList { received: now, requests: update.requests, cancelled: Vec::new() },
        );
        RecordTrafficResponse { cancelled, others }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_sees_and_cancels_requests_of_another() {
        let now = flotilla_env::clock::now();
        let requests = vec![RunningRequest { id: "a".into(), ..Default::default() }];
        let busy = RouterRequests { router: 1, requests: requests.clone(), ..Default::default() };
        let cancel = vec!["a".into(), "unknown".into()];
        let other = RouterRequests { router: 2, requests: Vec::new(), cancel, with_others: true };
        let mut exchange = RequestExchange::default();
        assert_eq!(exchange.update(busy.clone(), now), RecordTrafficResponse::default());
        assert_eq!(exchange.update(other.clone(), now).others, requests);
        assert_eq!(exchange.update(busy, now).cancelled, ["a"]);
        assert!(exchange.update(other, now + LIFETIME).others.is_empty());
    }
}
