use std::pin::Pin;
use std::sync::Arc;

use flotilla_port::budget::{MemoryBudget, Owner};
use flotilla_proto::access::{Caller, Rights};
use flotilla_tests::seed::Seed;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tonic::Code;

use super::*;
use crate::nodes::metrics::Metrics;

const LONG: Duration = Duration::from_secs(60);

fn new_admission(core: usize, running_max: usize, waiting_max: usize) -> (Admission, Metrics) {
    let metrics = Metrics::new(Default::default()).unwrap();
    let limits = Limits { core, running_max, waiting_max };
    (Admission::new(limits, LONG, LONG, metrics.queues.clone()), metrics)
}

fn waiting_count(metrics: &Metrics) -> i64 {
    Class::ALL.iter().map(|class| metrics.queues.waiting.with_label_values(&[class.name()]).get()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn deadline_that_passes_within_one_poll_refuses_the_request() {
    let request = flotilla_port::schedule::run(RequestAccount::current_or_background(), async {
        let (admission, _) = new_admission(1, 1, 0);
        let deadline = Deadline::after(Duration::from_micros(1));
        while tokio::time::Instant::now() < deadline.at() {}
        admission.acquire(Class::Write, deadline).await.err().map(|status| status.code())
    });
    assert_eq!(request.await.unwrap(), Some(Code::DeadlineExceeded));
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_with_retry_delay() {
    let (admission, metrics) = new_admission(1, 1, 0);
    let deadline = Deadline::after(LONG);
    let first = admission.acquire(Class::Read, deadline).await.unwrap();
    let error = admission.acquire(Class::Read, deadline).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    let retry_info = tonic_types::StatusExt::get_details_retry_info(&error).unwrap();
    assert_eq!(retry_info.retry_delay, Some(RETRY_AFTER));
    drop(first);
    assert!(admission.acquire(Class::Read, deadline).await.is_ok());
    assert_eq!(waiting_count(&metrics), 0);
}

#[tokio::test(start_paused = true)]
async fn queued_request_times_out_at_deadline() {
    let (admission, metrics) = new_admission(1, 1, 8);
    let first = admission.acquire(Class::Read, Deadline::after(LONG)).await.unwrap();
    let error = admission.acquire(Class::Read, Deadline::after(Duration::from_millis(5))).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    assert_eq!(waiting_count(&metrics), 0);
    drop(first);
    let error = admission.acquire(Class::Read, Deadline::after(Duration::ZERO)).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded, "the deadline was over before the request");
    assert!(admission.acquire(Class::Read, Deadline::after(LONG)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn late_permit_goes_to_next_request() {
    let (admission, _metrics) = new_admission(1, 1, 8);
    let first = admission.acquire(Class::Read, Deadline::after(LONG)).await.unwrap();
    let mut late = Box::pin(admission.acquire(Class::Read, Deadline::after(Duration::from_millis(5))));
    let mut next = Box::pin(admission.acquire(Class::Read, Deadline::after(LONG)));
    assert!(futures::poll!(late.as_mut()).is_pending() && futures::poll!(next.as_mut()).is_pending());
    tokio::time::advance(Duration::from_millis(6)).await;
    // The permit goes to the first request, which has timed out in the meantime.
    drop(first);
    assert_eq!(late.await.unwrap_err().code(), Code::DeadlineExceeded);
    assert!(next.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn changed_limits_apply_to_queued_requests() {
    let (admission, _metrics) = new_admission(1, 2, 8);
    let deadline = Deadline::after(LONG);
    let permits =
        [admission.acquire(Class::Read, deadline).await, admission.acquire(Class::Read, deadline).await];
    admission.set_limits(Limits { core: 1, running_max: 1, waiting_max: 8 });
    let mut third = Box::pin(admission.acquire(Class::Read, deadline));
    let [first, second] = permits;
    drop(first);
    assert!(futures::poll!(third.as_mut()).is_pending(), "one request runs, and the new limit is one");
    admission.set_limits(Limits { core: 1, running_max: 2, waiting_max: 8 });
    let third = third.await;
    assert!(third.is_ok() && second.is_ok());
}

/// A simple model of the admission rules.
struct Model {
    limits: Limits,
    running: Vec<Class>,
    /// Waiting requests, in order of arrival.
    waiting: Vec<(u64, Class)>,
}

impl Model {
    fn count(&self, class: Class) -> usize {
        self.running.iter().filter(|c| **c == class).count()
    }

    fn may_run(&self, class: Class) -> bool {
        let is_free = class != Class::Background || self.count(class) < self.limits.core;
        is_free && self.running.len() < self.limits.running_max
    }

    /// Starts waiting requests and returns their ids in order.
    fn grant_permits(&mut self) -> Vec<u64> {
        let mut granted = Vec::new();
        while self.running.len() < self.limits.running_max {
            let first = |is_allowed: &dyn Fn(Class) -> bool| {
                Class::ALL.into_iter().find_map(|class| {
                    self.waiting.iter().position(|(_, c)| *c == class).filter(|_| is_allowed(class))
                })
            };
            let by_core = first(&|class| self.count(class) < self.limits.core);
            let Some(index) = by_core.or_else(|| first(&|class| self.may_run(class))) else { break };
            let (id, class) = self.waiting.remove(index);
            self.running.push(class);
            granted.push(id);
        }
        granted
    }
}

type PendingAcquire<'a> = BoxFuture<'a, Result<Permit<'a>, Status>>;

/// Polls all waiting requests and returns those that received a permit.
async fn poll_pending<'a>(
    pending: &mut Vec<(u64, Class, PendingAcquire<'a>)>,
) -> Vec<(u64, Class, Permit<'a>)> {
    // Tokio's cooperative budget makes futures pending in a task that never yields.
    tokio::task::yield_now().await;
    let mut granted = Vec::new();
    let mut index = 0;
    while index < pending.len() {
        let (id, class, future) = &mut pending[index];
        match futures::poll!(Pin::new(future)) {
            std::task::Poll::Ready(permit) => {
                granted.push((*id, *class, permit.unwrap()));
                drop(pending.remove(index));
            }
            std::task::Poll::Pending => index += 1,
        }
    }
    granted
}

fn random_limits(rng: &mut SmallRng) -> Limits {
    let core = rng.random_range(1..4);
    let running_max = rng.random_range(1..12);
    Limits { core, running_max, waiting_max: rng.random_range(0..6) }
}

#[tokio::test(start_paused = true)]
async fn admission_matches_model() {
    let seed = Seed::for_test("admission::tests::admission_matches_model");
    for round in 0..60 {
        let mut rng = seed.generator(round);
        let limits = random_limits(&mut rng);
        let (admission, metrics) = new_admission(limits.core, limits.running_max, limits.waiting_max);
        let mut model = Model { limits, running: Vec::new(), waiting: Vec::new() };
        let mut permits: Vec<(u64, Class, Permit<'_>)> = Vec::new();
        let mut pending: Vec<(u64, Class, PendingAcquire<'_>)> = Vec::new();
        for id in 0..400 {
            let mut expected = Vec::new();
            match rng.random_range(0..10) {
                0..=4 => {
                    let class = Class::ALL[rng.random_range(0..4)];
                    let mut future: PendingAcquire<'_> =
                        Box::pin(admission.acquire(class, Deadline::after(LONG)));
                    let queued = model.waiting.iter().filter(|(_, c)| *c == class).count();
                    match futures::poll!(Pin::new(&mut future)) {
                        std::task::Poll::Ready(Ok(permit)) => {
                            assert!(model.may_run(class), "more running requests than allowed");
                            model.running.push(class);
                            permits.push((id, class, permit));
                        }
                        std::task::Poll::Ready(Err(error)) => {
                            assert_eq!(error.code(), Code::ResourceExhausted);
                            assert!(!model.may_run(class));
                            assert!(queued >= model.limits.waiting_max, "refused before the queue was full");
                        }
                        std::task::Poll::Pending => {
                            assert!(queued < model.limits.waiting_max, "more waiting requests than allowed");
                            model.waiting.push((id, class));
                            pending.push((id, class, future));
                        }
                    }
                }
                5..=7 if !permits.is_empty() => {
                    let (_, class, permit) = permits.swap_remove(rng.random_range(0..permits.len()));
                    drop(permit);
                    let index = model.running.iter().position(|c| *c == class).unwrap();
                    model.running.swap_remove(index);
                    expected = model.grant_permits();
                }
                8 if !pending.is_empty() => {
                    let (id, _, future) = pending.swap_remove(rng.random_range(0..pending.len()));
                    drop(future);
                    model.waiting.retain(|(waiting_id, _)| *waiting_id != id);
                }
                9 => {
                    model.limits = random_limits(&mut rng);
                    admission.set_limits(model.limits);
                    expected = model.grant_permits();
                }
                _ => {}
            }
            // A request may be cancelled just after it received a permit: the next one receives the permit
            // then.
            if rng.random_bool(0.2)
                && let Some(cancelled_id) = expected.pop()
            {
                let (_, class, future) =
                    pending.swap_remove(pending.iter().position(|e| e.0 == cancelled_id).unwrap());
                drop(future);
                let index = model.running.iter().position(|c| *c == class).unwrap();
                model.running.swap_remove(index);
                expected.extend(model.grant_permits());
            }
            let granted = poll_pending(&mut pending).await;
            let mut ids: Vec<u64> = granted.iter().map(|(id, ..)| *id).collect();
            ids.sort_unstable();
            expected.sort_unstable();
            assert_eq!(ids, expected, "round {round}, step {id}");
            permits.extend(granted);
            for class in Class::ALL {
                let running = metrics.queues.running.with_label_values(&[class.name()]).get();
                assert_eq!(running, model.count(class) as i64, "round {round}, step {id}: {class:?}");
            }
            assert_eq!(waiting_count(&metrics), model.waiting.len() as i64);
        }
        drop(pending);
        drop(permits);
        assert_eq!(waiting_count(&metrics), 0, "all permits and queue positions were released");
        assert!(admission.acquire(Class::Background, Deadline::after(LONG)).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn flooded_class_does_not_starve_others() {
    let (admission, _metrics) = new_admission(1, 4, 100);
    let mut running: Vec<(u64, Class, Permit<'_>)> = Vec::new();
    let mut pending: Vec<(u64, Class, PendingAcquire<'_>)> = Vec::new();
    let acquire = |id, class| -> (u64, Class, PendingAcquire<'_>) {
        (id, class, Box::pin(admission.acquire(class, Deadline::after(LONG))))
    };
    for id in 0..50 {
        pending.push(acquire(id, Class::Read));
    }
    running.extend(poll_pending(&mut pending).await);
    pending.push(acquire(100, Class::Background));
    pending.push(acquire(101, Class::Write));
    pending.push(acquire(102, Class::System));
    assert!(poll_pending(&mut pending).await.is_empty());
    let mut order = Vec::new();
    while order.len() < 4 {
        // One read ends and another one arrives.
        drop(running.remove(0));
        pending.push(acquire(200 + order.len() as u64, Class::Read));
        let granted = poll_pending(&mut pending).await;
        order.extend(granted.iter().map(|(_, class, _)| *class));
        running.extend(granted);
    }
    assert_eq!(order, [Class::System, Class::Write, Class::Background, Class::Read]);
}

#[test]
fn flood_of_calls_to_models_leaves_places_for_other_callers() {
    let (admission, _metrics) = new_admission(1, 4, 4);
    let flood: Vec<_> = RequestAccount::new(Default::default(), LONG).enter(|| {
        RequestAccount::open(Owner::Anonymous).unwrap();
        std::iter::from_fn(|| admission.lend_permit().ok()).collect()
    });
    assert_eq!(flood.len(), 4);
    assert!(admission.lend_permit().is_ok());
}

#[tokio::test(start_paused = true)]
async fn request_that_waits_for_a_model_blocks_no_other() {
    let (admission, _metrics) = new_admission(1, 1, 0);
    let deadline = Deadline::after(LONG);
    let _waiting = admission.acquire(Class::Write, deadline).await.unwrap();
    let lent = admission.lend_permit().unwrap();
    let other = admission.acquire(Class::Read, deadline).await.unwrap();
    assert!(admission.lend_permit().is_err(), "the number of waiting requests is bounded");
    drop((lent, other));
    assert!(admission.acquire(Class::Read, deadline).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn each_caller_leaves_permits_for_later_ones() {
    let (admission, _metrics) = new_admission(16, 64, 100);
    let budget = Arc::new(MemoryBudget::default());
    let acquire = |name: &str, class| {
        let account = RequestAccount::new(budget.clone(), LONG);
        let caller = Caller::with_all_collections(name, Rights::DATA);
        account.clone().enter(|| RequestAccount::open(Owner::Caller(&caller))).unwrap();
        Box::pin(account.scope(admission.acquire(class, Deadline::after(LONG))))
    };
    let flood =
        |name, class| Vec::from_iter(std::iter::from_fn(|| acquire(name, class).now_or_never()?.ok()));
    assert_eq!(["a", "b"].map(|name| flood(name, Class::Background)).each_ref().map(Vec::len), [14, 1]);
    let mut permits = ["a", "b", "c", "d"].map(|name| flood(name, Class::Read));
    assert_eq!(permits.each_ref().map(Vec::len), [56, 7, 1, 1]);
    assert_eq!(flood("a", Class::System).len(), 1);
    let mut older = acquire("b", Class::Read);
    let mut poorer = acquire("c", Class::Read);
    assert!(futures::poll!(&mut older).is_pending() && futures::poll!(&mut poorer).is_pending());
    permits[0].truncate(53);
    assert!(futures::poll!(&mut older).is_pending());
    assert!(poorer.await.is_ok());
}
