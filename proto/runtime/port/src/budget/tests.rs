use flotilla_proto::access::Rights;

use super::*;

const MIB: usize = 1 << 20;

/// Returns a budget of 128 MiB.
fn budget() -> Arc<MemoryBudget> {
    let budget = Arc::new(MemoryBudget::default());
    budget.set_process_limit(256 << 20);
    budget
}

fn caller(name: &str, tenant: Option<&str>) -> Caller {
    Caller { tenant: tenant.map(str::to_owned), ..Caller::with_all_collections(name, Rights::DATA) }
}

/// Opens a request and reserves `bytes` for it.
fn request(budget: &Arc<MemoryBudget>, owner: Owner<'_>, bytes: usize) -> Result<RequestAccount, ApiError> {
    let account = RequestAccount::new(budget.clone(), Duration::MAX);
    account
        .clone()
        .enter(|| RequestAccount::open(owner).and_then(|()| RequestAccount::reserve_for_request(bytes)))?;
    Ok(account)
}

/// Opens requests of this size until the budget refuses one.
fn fill(budget: &Arc<MemoryBudget>, owner: Owner<'_>, bytes: usize) -> Vec<RequestAccount> {
    std::iter::from_fn(|| request(budget, owner, bytes).ok()).collect()
}

#[test]
fn each_caller_leaves_as_much_as_it_uses() {
    let budget = budget();
    let callers = [caller("a", Some("acme")), caller("b", Some("acme")), caller("acme", None)];
    let requests = callers.each_ref().map(|caller| fill(&budget, Owner::Caller(caller), 4 * MIB));
    assert_eq!(requests.each_ref().map(Vec::len), [16, 0, 8], "the keys of a tenant have one share");
    let error = request(&budget, Owner::Caller(&callers[1]), 4 * MIB).unwrap_err();
    assert!(matches!(&error, ApiError::Exhausted { what, .. } if what.contains("tenant `acme`")), "{error}");
    assert!(request(&budget, Owner::Caller(&callers[0]), 1_000).is_ok(), "small requests still work");
    drop(requests);
    assert_eq!(budget.used(), 0);
}

#[test]
fn small_request_can_compute_beyond_the_share() {
    let budget = budget();
    let caller = caller("a", None);
    let _large = request(&budget, Owner::Caller(&caller), 100 * MIB).unwrap();
    let small = request(&budget, Owner::Caller(&caller), 0).unwrap();
    assert_eq!(small.resize_working_memory(0, 200_000), Ok(()));
    assert!(small.resize_working_memory(200_000, 300_000).is_err());
}

#[test]
fn polls_rest_if_their_owner_uses_more_than_its_cores() {
    let share = RuntimeShare::new();
    let now = std::time::Instant::now() + Duration::from_secs(1_000);
    share.record_poll(Duration::from_secs(800), false);
    assert!(share.end_of_burst(1, now) < now);
    share.record_computation(Duration::from_secs(800));
    assert!(share.end_of_burst(1, now) > now && share.end_of_burst(2, now) < now);
}

#[test]
fn light_load_does_not_wait() {
    for (poll_ms, must_wait) in [(3, false), (6, true)] {
        let share = RuntimeShare::new();
        share.record_poll(Duration::from_millis(poll_ms), false);
        share.finish_burst_if_light(std::time::Instant::now() + Duration::from_secs(1));
        assert_eq!(share.must_wait(), must_wait);
    }
}

#[test]
fn one_request_can_exceed_the_share_but_not_the_budget() {
    let budget = budget();
    let caller = caller("a", None);
    assert!(request(&budget, Owner::Caller(&caller), 100 * MIB).is_ok());
    let error = request(&budget, Owner::Caller(&caller), 120 * MIB).unwrap_err();
    assert!(matches!(error, ApiError::LimitReached(_)), "a retry cannot help: {error}");
}

#[test]
fn large_requests_leave_a_reserve_for_small_ones() {
    let budget = budget();
    let _large = fill(&budget, Owner::Everyone, MIB);
    assert!((110 * MIB..=112 * MIB).contains(&budget.used()));
    let small = fill(&budget, Owner::Everyone, 1_000);
    assert!(small.len() > 300 && budget.used() <= 128 * MIB);
    assert!(request(&budget, Owner::Anonymous, 1_000).is_ok(), "health checks still work");
}

#[test]
fn open_requests_of_a_caller_are_limited() {
    let budget = Arc::default();
    let requests = fill(&budget, Owner::Anonymous, 0);
    assert_eq!(requests.len(), CALLER_REQUESTS_MAX);
    assert!(request(&budget, Owner::Caller(&caller("a", None)), 0).is_ok());
    drop(requests);
    assert!(request(&budget, Owner::Anonymous, 0).is_ok());
}

#[test]
fn each_caller_leaves_as_many_queue_places_as_it_uses() {
    let budget = budget();
    let mut places = Vec::new();
    for (name, expected) in [("a", 50), ("b", 75)] {
        let account = request(&budget, Owner::Caller(&caller(name, None)), 0).unwrap();
        while let Ok(place) = account.clone().enter(|| QueuePlace::take(100 - places.len())) {
            places.push(place);
        }
        assert_eq!(places.len(), expected);
    }
}

#[test]
fn records_and_responses_keep_their_memory_until_they_are_dropped() {
    let budget = budget();
    let account = request(&budget, Owner::Everyone, 0).unwrap();
    let mut records = [bytes::Bytes::from_static(b"record")];
    account.clone().enter(|| {
        let mut memory = Reservation::empty();
        memory.grow_for_records(10 * MIB).unwrap();
        memory.attach(&mut records);
        RequestAccount::reserve_for_response(30 * MIB).unwrap();
    });
    assert_eq!((budget.used() / MIB, &*records[0]), (50, &b"record"[..]));
    drop(records);
    let part = account.reserve_finished_part(5 * MIB);
    drop(account);
    assert_eq!(budget.used() / MIB, 5);
    drop(part);
    assert_eq!(budget.used(), 0);
}

#[test]
fn nested_call_and_its_request_count_as_one() {
    let budget = budget();
    let caller = caller("a", None);
    let outer = request(&budget, Owner::Caller(&caller), 60 * MIB).unwrap();
    let nested = |bytes| {
        outer.for_nested_call().enter(|| {
            RequestAccount::open(Owner::Caller(&caller))
                .and_then(|()| RequestAccount::reserve_for_request(bytes))
        })
    };
    assert_eq!(nested(30 * MIB), Ok(()), "the request does not compete with its own call");
    assert!(matches!(nested(70 * MIB), Err(ApiError::LimitReached(_))), "no retry can succeed");
}

#[test]
fn large_requests_share_the_free_memory_of_the_process() {
    static FREE: AtomicUsize = AtomicUsize::new(10 * MIB);
    let budget = Arc::new(MemoryBudget { free_process_bytes: &FREE, ..MemoryBudget::default() });
    budget.set_process_limit(256 << 20);
    let requests = ["tenant:a", "tenant:b"].map(|owner| fill(&budget, Owner::Forwarded(owner), 4 * MIB));
    assert_eq!(requests.each_ref().map(Vec::len), [2, 2]);
    FREE.store(0, Ordering::Relaxed);
    assert!(matches!(request(&budget, Owner::Everyone, MIB), Err(ApiError::Exhausted { .. })));
    assert!(request(&budget, Owner::Everyone, 1_000).is_ok());
}

#[test]
fn growing_request_beside_small_ones_gets_no_advice_to_retry() {
    let budget = budget();
    let _small = request(&budget, Owner::Everyone, 200_000).unwrap();
    let growing = request(&budget, Owner::Everyone, 0).unwrap();
    let error = growing.enter(|| (0..10_000).find_map(|_| RequestAccount::reserve_for_request(50_000).err()));
    assert!(matches!(error, Some(ApiError::LimitReached(_))), "{error:?}");
}
