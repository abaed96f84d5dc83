//! Runs the searches of one call in one pass, together with those of calls that wait for the same views.
//!
//! A call enters the [`SearchQueue`] only if its owner has other open requests. It then waits as it would
//! anyway: for a core, or until the runtime has polled its other ready tasks. Whichever call continues first
//! takes the similar ones with it. So they share their reads, and each step of these requests finds its code
//! in the processor's cache.
//!
//! **Invariants.**
//! * A search has the same result as alone.
//! * A call never depends on the polls of another one: a pass runs to its end as soon as it has taken others.
//! * If a pass fails or is stopped, the other calls repeat their searches alone.
//! * All calls of a pass have one owner, and each is charged an equal share for each of its searches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_env::task;
use flotilla_index::{Device, Processor};
use flotilla_model::limits::{PARTITION_BATCH_MAX, PARTITION_SEARCHES_MAX};
use flotilla_port::budget::RequestAccount;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_query::{PartitionSearch, SearchResult};
use flotilla_storage::Fault;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::super::Replica;
use super::super::query_cache::InFlight;
use super::{SHORT_SEARCH_MAX, ViewSearch};

/// A short read that takes longer than this probably waits for the disk.
const COLD_READ_TIME: Duration = Duration::from_millis(5);
/// With this backoff, one of 65 passes is attempted on the runtime.
const BACKOFF_MAX: u32 = 128;

type Results = Vec<Arc<SearchResult>>;

/// The work of the searches of one call.
#[derive(Clone)]
pub(super) enum PassKind {
    /// All are short. Contains their estimated duration.
    Short(Duration),
    /// Long scans, which share a matrix product.
    Scan,
    /// Any other long search.
    Long,
    /// The GPU is faster.
    Device(Arc<dyn Device>),
}

impl PassKind {
    /// Returns the number of searches up to which calls share a pass.
    fn searches_max(&self) -> usize {
        match self {
            PassKind::Short(_) => PARTITION_SEARCHES_MAX,
            PassKind::Scan | PassKind::Device(_) => PARTITION_BATCH_MAX,
            PassKind::Long => 1,
        }
    }
}

/// The calls that wait for a pass in one replica. Each has an open request, which bounds their number.
#[derive(Default)]
pub(crate) struct SearchQueue {
    calls: Mutex<Vec<Call>>,
    next_number: AtomicU64,
    /// Number of short passes that must be fast on CPU threads, before the next one runs on the runtime.
    cold_passes: AtomicU32,
    /// Twice the last start value of `cold_passes`. It doubles with each bad read on the runtime, and falls
    /// with each good one. A busy machine delays single reads too.
    backoff: AtomicU32,
}

struct Call {
    number: u64,
    /// At least one. All read the same views.
    searches: Vec<(Arc<ViewSearch>, Option<InFlight>)>,
    kind: PassKind,
    /// The request and its owner; `None` outside of the queue.
    request: Option<(RequestAccount, u64)>,
    started: Instant,
    results: oneshot::Sender<Results>,
}

/// Removes a call from the queue if its caller leaves.
struct QueuedCall<'a>(&'a SearchQueue, u64);

impl Drop for QueuedCall<'_> {
    fn drop(&mut self) {
        drop(self.0.remove(self.1));
    }
}

impl SearchQueue {
    /// Whether short reads probably wait for the disk.
    pub(super) fn is_cold(&self) -> bool {
        self.cold_passes.load(Ordering::Relaxed) > 0
    }

    /// Records a read on the runtime, with its duration if it was completed there.
    pub(super) fn record_attempt(&self, time: Option<Duration>) {
        let backoff = self.backoff.load(Ordering::Relaxed);
        if time.is_none_or(|time| time > COLD_READ_TIME) {
            let backoff = (2 * backoff + 2).min(BACKOFF_MAX);
            self.backoff.store(backoff, Ordering::Relaxed);
            self.cold_passes.store(backoff / 2, Ordering::Relaxed);
        } else if backoff > 0 {
            self.backoff.store(backoff - 1, Ordering::Relaxed);
        }
    }

    /// Records the duration of a short search on a CPU thread.
    fn record_cold_pass(&self, time: Duration) {
        if time <= COLD_READ_TIME {
            let decrease = |passes: u32| passes.checked_sub(1);
            let _ = self.cold_passes.try_update(Ordering::Relaxed, Ordering::Relaxed, decrease);
        }
    }

    fn remove(&self, number: u64) -> Option<Call> {
        let mut calls = self.calls.lock();
        let position = calls.iter().position(|call| call.number == number)?;
        Some(calls.remove(position))
    }

    /// Returns this call and those that can share its pass. Returns none if another pass has taken it.
    fn take(&self, number: u64) -> Vec<Call> {
        let Some(first) = self.remove(number) else { return Vec::new() };
        let owner = |call: &Call| call.request.as_ref().map(|(_, owner)| *owner);
        let mut count = first.searches.len();
        let mut total = if let PassKind::Short(time) = first.kind { time } else { Duration::ZERO };
        let joins = |other: &mut Call| {
            let time = match (&first.kind, &other.kind) {
                (PassKind::Short(_), PassKind::Short(time)) => *time,
                (PassKind::Scan, PassKind::Scan) | (PassKind::Device(_), PassKind::Device(_)) => {
                    Duration::ZERO
                }
                _ => return false,
            };
            let joins = count + other.searches.len() <= first.kind.searches_max()
                && total + time <= SHORT_SEARCH_MAX
                && owner(other) == owner(&first)
                && other.searches[0].0.has_same_state(&first.searches[0].0);
            if joins {
                count += other.searches.len();
                total += time;
            }
            joins
        };
        let mut pass: Vec<Call> = self.calls.lock().extract_if(.., joins).collect();
        pass.insert(0, first);
        pass
    }

    /// Runs the searches of all calls, and empties the list if it succeeds. The first call is the current
    /// one. Returns the mean duration of a search, or `None` without calls.
    fn run(calls: &mut Vec<Call>) -> Result<Option<Duration>, Fault> {
        let Some(Call { searches: own, kind, request, .. }) = calls.first() else { return Ok(None) };
        let ViewSearch { read, spec, .. } = &*own[0].0;
        let started = clock::now();
        let cost_before = (calls.len() > 1).then(schedule::current_cost);
        let searches = calls.iter().flat_map(|call| &call.searches).map(|(running, _)| &*running.search);
        let searches: Vec<&PartitionSearch> = searches.collect();
        let device = if let PassKind::Device(device) = kind { &**device } else { &Processor };
        let results = read.with_segments(|segments| match searches[..] {
            [search] if device.accelerator().is_none() => {
                Ok(vec![flotilla_query::search(segments, spec, search)?])
            }
            _ => flotilla_query::search_batch(segments, spec, &searches, device),
        })?;
        let count = searches.len() as u32;
        let time = started.elapsed() / count;
        if let Some(((account, _), before)) = request.as_ref().zip(cost_before) {
            let after = schedule::current_cost();
            let cpu_time = after.cpu_time.saturating_sub(before.cpu_time) / count;
            let bytes = after.bytes_read.saturating_sub(before.bytes_read) / u64::from(count);
            for Call { searches, request, .. } in &calls[1..] {
                let share = searches.len() as u32;
                request.iter().for_each(|(other, _)| {
                    account.pass_on(cpu_time * share, bytes * u64::from(share), other);
                });
            }
        }
        let mut results = results.into_iter();
        for call in calls.drain(..) {
            let own = call.searches.into_iter().zip(&mut results).map(|((_, in_flight), mut result)| {
                result.plan.set_times(started.duration_since(call.started), time);
                let result = Arc::new(result);
                in_flight.into_iter().for_each(|in_flight| in_flight.complete(&result));
                result
            });
            // Fails if that caller has left.
            let _ = call.results.send(own.collect());
        }
        Ok(Some(time))
    }
}

impl Replica {
    /// Runs one or more searches of the same views, and passes their results to the cache. Each result
    /// reports an equal share of the time.
    pub(super) async fn run_pass(
        &self,
        mut searches: Vec<(Arc<ViewSearch>, Option<InFlight>)>,
        kind: PassKind,
        started: Instant,
    ) -> Result<Results, ApiError> {
        let can_share = searches.len() < kind.searches_max();
        if can_share && let request @ Some(_) = RequestAccount::current_in_company() {
            let repeated = searches.iter().map(|(search, _)| (search.clone(), None)).collect();
            let shared = std::mem::replace(&mut searches, repeated);
            if let Some(results) = self.try_pass(shared, kind.clone(), request, started).await? {
                return Ok(results);
            }
        }
        let results = self.try_pass(searches, kind, None, started).await?;
        results.ok_or_else(|| ApiError::Internal("a search has no result".to_owned()))
    }

    /// With a `request`, uses the queue. Returns `None` if the pass of another call has failed.
    async fn try_pass(
        &self,
        searches: Vec<(Arc<ViewSearch>, Option<InFlight>)>,
        kind: PassKind,
        request: Option<(RequestAccount, u64)>,
        started: Instant,
    ) -> Result<Option<Results>, ApiError> {
        let queue = self.search_queue.clone();
        // In the simulator, each search must take time.
        let runs_here = matches!(kind, PassKind::Short(time) if time <= 2 * SHORT_SEARCH_MAX)
            && !queue.is_cold()
            && !task::is_simulated();
        let is_short = matches!(kind, PassKind::Short(_));
        let (sender, results) = oneshot::channel();
        let number = queue.next_number.fetch_add(1, Ordering::Relaxed);
        let queued = request.is_some().then(|| QueuedCall(&self.search_queue, number));
        let call = Call { number, searches, kind, request, started, results: sender };
        let mut pass = Vec::new();
        match queued {
            Some(_) => queue.calls.lock().push(call),
            None => pass.push(call),
        }
        match (runs_here, &queued) {
            (true, Some(_)) => tokio::task::yield_now().await,
            // An embedded database has no port that would end a long series of searches in one poll.
            (true, None) => tokio::task::coop::consume_budget().await,
            (false, _) => {}
        }
        let mut attempts = 0;
        let run = move || {
            attempts += 1;
            if pass.is_empty() {
                pass = queue.take(number);
            }
            Ok(SearchQueue::run(&mut pass)?.map(|time| (time, attempts)))
        };
        match self.compute_unless_cheap(runs_here, run).await? {
            Some((time, attempts)) if runs_here => {
                self.search_queue.record_attempt((attempts == 1).then_some(time));
            }
            Some((time, _)) if is_short => self.search_queue.record_cold_pass(time),
            _ => {}
        }
        Ok(results.await.ok())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_port::budget::{MemoryBudget, Owner};
    use futures::future::join_all;
    use futures::{FutureExt as _, poll};

    use super::super::super::test_node::*;
    use super::*;

    /// Returns the account of a new request of this tenant.
    fn request_of(budget: &Arc<MemoryBudget>, tenant: &str) -> RequestAccount {
        let account = RequestAccount::new(budget.clone(), TEST_TIMEOUT);
        account.clone().enter(|| RequestAccount::open(Owner::Forwarded(tenant))).unwrap();
        account
    }

    async fn search(replica: &Replica, account: &RequestAccount, limit: usize) -> Arc<SearchResult> {
        let vector = "default".to_owned();
        let search = PartitionSearch { vector, query: vec![1.0, 0.0], limit, ef: 10, ..Default::default() };
        let search = replica.search(Arc::new(search), None, linearizable_terms());
        account.clone().scope(search).await.unwrap().answer
    }

    /// Polls a search until it has entered the queue.
    async fn enqueue(replica: &Replica, search: &mut (impl Future + Unpin)) {
        let before = replica.search_queue.calls.lock().len();
        while replica.search_queue.calls.lock().len() == before {
            assert!(poll!(&mut *search).is_pending());
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn pass_takes_only_waiting_searches_of_its_owner_and_its_view() {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = node.replica(1).await.unwrap();
        upsert(&replica, 0..20).await.unwrap();
        let budget = Arc::default();
        let tenants = ["tenant:a", "tenant:a", "tenant:a", "tenant:b", "tenant:b", "tenant:a"];
        let accounts = tenants.map(|tenant| request_of(&budget, tenant));
        let mut searches: Vec<_> = accounts
            .iter()
            .zip(30..)
            .map(|(account, limit)| search(&replica, account, limit).boxed())
            .collect();
        for (number, search) in searches.iter_mut().enumerate() {
            if number == 5 {
                upsert(&replica, 20..21).await.unwrap();
            }
            enqueue(&replica, search).await;
        }
        let waiting = || replica.search_queue.calls.lock().len();
        drop(searches.remove(4));
        assert_eq!(waiting(), 5, "a caller that leaves takes its call along");
        // The first one is never polled again.
        let stalled = searches.remove(0);
        assert_eq!(searches.remove(0).await.hits.len(), 20);
        assert_eq!(waiting(), 2);
        let hits: Vec<usize> = join_all(searches).await.iter().map(|result| result.hits.len()).collect();
        assert_eq!((hits, waiting()), (vec![20, 20, 21], 0));
        drop(stalled);
        drop(replica);
        node.close().await;
    }

    #[tokio::test]
    async fn search_repeats_itself_if_the_pass_of_another_one_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = node.replica(1).await.unwrap();
        upsert(&replica, 0..20).await.unwrap();
        let budget = Arc::default();
        let first = request_of(&budget, "tenant:a");
        let alone = search(&replica, &first, 5).await;
        let _second = request_of(&budget, "tenant:a");
        let mut waiting = search(&replica, &first, 5).boxed();
        enqueue(&replica, &mut waiting).await;
        replica.search_queue.calls.lock().clear();
        assert_eq!(waiting.await.hits, alone.hits);
        drop(replica);
        node.close().await;
    }

    #[tokio::test]
    async fn searches_of_one_pass_have_equal_costs() {
        let dir = tempfile::tempdir().unwrap();
        let node = ReplicaTestNode::open(dir.path(), 1).await;
        let replica = node.replica(1).await.unwrap();
        upsert(&replica, 0..20).await.unwrap();
        let budget = Arc::default();
        let accounts = ["tenant:a"; 3].map(|tenant| request_of(&budget, tenant));
        let supervised = accounts.clone().map(|account| {
            let replica = replica.clone();
            schedule::run(account.clone(), async move { search(&replica, &account, 5).await }).boxed()
        });
        let mut supervised = Vec::from(supervised);
        for search in &mut supervised {
            enqueue(&replica, search).await;
        }
        join_all(supervised).await.into_iter().for_each(|result| drop(result.unwrap()));
        let bytes = accounts.map(|account| account.cost().bytes_read);
        assert!(bytes[0] > 0 && bytes == [bytes[0]; 3], "{bytes:?}");
        drop(replica);
        node.close().await;
    }

    #[test]
    fn only_repeated_bad_reads_keep_many_passes_from_the_runtime() {
        let fast = Duration::from_millis(1);
        let queue = SearchQueue::default();
        let cold_passes = || {
            queue.record_cold_pass(2 * COLD_READ_TIME);
            std::iter::from_fn(|| queue.is_cold().then(|| queue.record_cold_pass(fast))).count()
        };
        for _ in 0..10 {
            queue.record_attempt(Some(2 * COLD_READ_TIME));
            assert_eq!(cold_passes(), 1);
            (0..2).for_each(|_| queue.record_attempt(Some(fast)));
        }
        // The index is in memory, but the records are not.
        for _ in 0..10 {
            queue.record_attempt(Some(fast));
            queue.record_attempt(None);
        }
        assert_eq!(cold_passes(), 64);
    }
}
