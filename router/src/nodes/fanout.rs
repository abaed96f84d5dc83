//! One call to one partition: choice of the replica, deadline and retries. Also runs many such calls
//! concurrently.
//!
//! A call is a sequence of **attempts**, each to one replica, within the request's deadline. A read starts
//! with the node of its [plan](read_plan). The result of an attempt decides the next step:
//! - Stale placement: the router takes over the newer placement from the refusal, and the whole request
//!   restarts ([`CallError::StalePlacement`]).
//! - Not the leader: the router calls the leader named in the refusal, else the next replica. After the last
//!   one it pauses briefly and starts over.
//! - Unavailable, or the connection broke: the same, with the next replica.
//! - Damaged data: the next replica. The error is returned when no other replica can answer.
//! - No response within [`Options::attempt_timeout`](crate::Options): the router calls the next replica **as
//!   well** and keeps the first call open. A frozen node then costs little time, and a slow node can still
//!   answer. The further pages of a scan wait longer, because other replicas do not have the state of the
//!   first page.
//! - A read from any replica that takes longer than most: a hedge ([`hedge`](crate::nodes::hedge)).
//! - Any other error is returned to the caller.
//!
//! Retries must not add to an overload. After its first attempt, a write is only sent to a replica that has
//! just confirmed its leadership, and to the same one again only within a budget. While a node answers other
//! calls, it is slow and not dead: a second read then counts as a hedge.
//!
//! If a partition has lost its quorum, the call fails after one round
//! ([`node_monitor`](crate::nodes::node_monitor)).
//!
//! The first successful response wins, and the other attempts are dropped. Duplicate calls are harmless:
//! reads change nothing, and every write carries an id ([`write`](crate::records::write)). Replicas that
//! failed recently are called last ([`health`](crate::nodes::health)).
//!
//! A node's deadline is the remaining time less a margin. Calls run inside the caller's future; dropping it
//! cancels them.

pub(crate) mod meta;
mod read_load;
mod read_plan;
mod replica_queue;
mod retry_decision;
mod retry_state;

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, status_text};
use flotilla_proto::shard;
use flotilla_proto::v1::Consistency;
use futures::future::{BoxFuture, select};
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status};

pub(crate) use self::meta::ResendPolicy;
use self::read_load::ReadLoad;
pub(crate) use self::read_plan::{PlanGoal, ReadPlan};
use self::retry_decision::{RetryDecision, is_partition_unavailable};
use self::retry_state::{AttemptKind, RetryState};
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::deadline::{Deadline, deadline_exceeded};
use crate::nodes::health::Health;
use crate::nodes::hedge::{Hedges, ResendBudget};
use crate::nodes::metrics::Metrics;
use crate::nodes::node_channel::INPROC;
use crate::nodes::node_client::{CallContext, NodeClient};
use crate::nodes::node_monitor::NodeMonitor;
use crate::nodes::node_wait::NodeCall;
use crate::nodes::placement::{PinnedPlacement, Placement};
use crate::nodes::pool::Pool;
use crate::nodes::random::RandomSource;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::{MemoryGrowth, reserve_calls};

/// Pauses between two rounds over the replicas, first and longest. They are short, because a partition elects
/// a new leader within seconds.
const ROUND_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// The next replica is called as well after this fraction (1/n) of the remaining time.
const ATTEMPT_TIMEOUT_DIVISOR: u32 = 3;
/// Interval at which a running attempt checks whether its node has got a relay.
const RELAY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of concurrent calls of one request.
const CONCURRENT_CALLS_MAX: usize = 64;

/// Why a call failed.
#[derive(Debug, derive_more::From)]
pub enum CallError {
    /// The placement is stale: restart the request with a newer one.
    StalePlacement,
    /// Return this status to the caller.
    #[from]
    Failed(Status),
}

/// Returns `None` if the request must restart with a newer placement.
pub(crate) fn unless_stale<T>(result: Result<T, CallError>) -> Result<Option<T>, Status> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(CallError::StalePlacement) => Ok(None),
        Err(CallError::Failed(status)) => Err(status),
    }
}

/// Selects the replicas that may answer a call, and their order.
#[derive(Clone, Copy, Debug)]
pub enum ReplicaSelector<'a> {
    /// Only the leader.
    Leader,
    /// Any replica that these read options allow; first the planned node, or else the leader.
    AllowedBy(&'a ReadOptions, Option<NodeId>),
    /// First this node, because it has the view at this log index; then any other replica that has applied
    /// this index.
    WithView(NodeId, LogIndex),
    /// Like `WithView`, for the pages of a scan. The other replicas usually show a newer state, so the router
    /// waits longer for this node.
    OnlyView(NodeId, LogIndex),
}

impl ReplicaSelector<'_> {
    fn is_linearizable(self) -> bool {
        match self {
            ReplicaSelector::Leader => true,
            ReplicaSelector::AllowedBy(options, _) => options.is_linearizable(),
            ReplicaSelector::WithView(..) | ReplicaSelector::OnlyView(..) => false,
        }
    }

    /// Whether any replica may answer, however old its data is.
    fn allows_any(self) -> bool {
        match self {
            ReplicaSelector::Leader => false,
            ReplicaSelector::AllowedBy(options, _) => options.allows_any_age(),
            ReplicaSelector::WithView(..) | ReplicaSelector::OnlyView(..) => true,
        }
    }

    fn freshness(self, partition: PartitionId) -> Option<shard::Freshness> {
        match self {
            ReplicaSelector::Leader => None,
            ReplicaSelector::AllowedBy(options, _) => Some(options.freshness(partition)),
            ReplicaSelector::WithView(_, at_least) | ReplicaSelector::OnlyView(_, at_least) => {
                let consistency = Consistency::Any.into();
                Some(shard::Freshness { consistency, at_least, ..Default::default() })
            }
        }
    }
}

/// Target, operation and deadline of a call to one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionCall<'a> {
    /// Name of the operation in metrics.
    pub operation: &'static str,
    /// The placement that the request uses.
    pub placement: &'a PinnedPlacement,
    /// The partition to call.
    pub partition: PartitionId,
    /// The replicas that may answer.
    pub replicas: ReplicaSelector<'a>,
    /// Deadline of the call.
    pub deadline: Deadline,
}

impl<'a> PartitionCall<'a> {
    /// Creates a call that only the leader may answer.
    pub(crate) fn leader(
        operation: &'static str,
        placement: &'a PinnedPlacement,
        partition: PartitionId,
        deadline: Deadline,
    ) -> PartitionCall<'a> {
        PartitionCall { operation, placement, partition, replicas: ReplicaSelector::Leader, deadline }
    }

    /// The partition, the caller's epoch, and the required freshness.
    pub(crate) fn target(&self) -> shard::Target {
        let allows_follower = !self.needs_leader();
        let fresh = self
            .replicas
            .freshness(self.partition)
            .map(|fresh| shard::Freshness { allows_follower, ..fresh });
        shard::Target { fresh, ..self.placement.target(self.partition) }
    }

    fn needs_leader(&self) -> bool {
        match self.replicas {
            ReplicaSelector::AllowedBy(options, _) => read_plan::needs_leader(self.placement, options),
            selector => selector.is_linearizable(),
        }
    }

    /// Whether the request can be large.
    fn carries_records(&self) -> bool {
        #[cfg(feature = "planted")]
        if crate::PLANTED_RETRY_STORM.get().is_some() {
            return false;
        }
        self.operation == "write"
    }

    /// Returns the replica of the partition if there is only one.
    fn only_replica(&self) -> Option<NodeId> {
        let partition = self.placement.partition(self.partition)?;
        match partition.replicas.as_slice() {
            [node] if partition.learners.is_empty() && partition.change.is_none() => Some(*node),
            _ => None,
        }
    }
}

/// One call to one node. Its response goes to a [`ResponseSlot`].
pub(crate) type Attempt<'a> = BoxFuture<'a, Result<(), Status>>;
type StartAttempt<'a> = dyn Fn(NodeClient, CallContext) -> Attempt<'a> + Sync + 'a;

/// Receives the response of the successful attempt. So the code for retries does not depend on the type of
/// the response, and is compiled once instead of once per caller.
struct ResponseSlot<T>(Mutex<Option<T>>);

impl<T: Send> ResponseSlot<T> {
    fn new() -> ResponseSlot<T> {
        ResponseSlot(Mutex::new(None))
    }

    fn fill<'a>(
        &'a self,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'a,
    ) -> Attempt<'a> {
        Box::pin(call.map_ok(|response| *self.0.lock() = Some(response.into_inner())))
    }

    fn take(&self) -> Result<T, Status> {
        self.0.lock().take().ok_or_else(|| Status::internal("no response"))
    }
}

/// Calls partitions and the meta group.
#[derive(Debug)]
pub struct Fanout {
    pub(crate) pool: Arc<Pool>,
    placement: Arc<Placement>,
    monitor: Arc<NodeMonitor>,
    metrics: Metrics,
    health: Health,
    load: ReadLoad,
    hedges: Hedges,
    resends: ResendBudget,
    random: Arc<RandomSource>,
    attempt_timeout_max: Duration,
    zone: String,
    meta_leader: Mutex<Option<String>>,
}

impl Fanout {
    /// Creates a fanout over the connections of `pool`. `attempt_timeout_max` limits the wait for one replica
    /// before the next one is called as well. Reads prefer the replicas in `zone`, unless it is empty.
    pub(crate) fn new(
        pool: Arc<Pool>,
        placement: Arc<Placement>,
        monitor: Arc<NodeMonitor>,
        metrics: Metrics,
        random: Arc<RandomSource>,
        attempt_timeout_max: Duration,
        zone: String,
    ) -> Fanout {
        Fanout {
            pool,
            placement,
            monitor,
            health: Health::new(random.clone(), metrics.clone()),
            metrics,
            load: ReadLoad::default(),
            hedges: Hedges::default(),
            resends: ResendBudget::default(),
            random,
            attempt_timeout_max,
            zone,
            meta_leader: Mutex::default(),
        }
    }

    /// Calls one partition. Uses `send` to call one replica after another until one answers.
    pub async fn call<T: Send, F>(
        &self,
        call: PartitionCall<'_>,
        send: impl Fn(NodeClient, CallContext) -> F + Sync,
    ) -> Result<PartitionResponse<T>, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let slot = ResponseSlot::new();
        let node = self.call_replicas(call, &|client, context| slot.fill(send(client, context))).await?;
        Ok(PartitionResponse { value: slot.take()?, node })
    }

    /// Returns the node that has answered.
    async fn call_replicas(
        &self,
        call: PartitionCall<'_>,
        send: &StartAttempt<'_>,
    ) -> Result<NodeId, CallError> {
        // A single replica needs no order, no timers and no parallel calls.
        let mut failure = None;
        if let Some(node) = call.only_replica() {
            match self.send(&call, node, send).await {
                Ok(()) => return Ok(node),
                Err(status) => failure = Some((node, status)),
            }
        }
        let mut state = RetryState::new(self, self.ordered_replicas(&call), &call);
        if let Some((node, status)) = failure {
            state.next()?;
            state.on_error(node, status)?;
        }
        let mut attempts = FuturesUnordered::new();
        loop {
            if let Some((node, kind)) = state.next()? {
                let started = Instant::now();
                let call = &call;
                attempts.push(async move {
                    let result = match kind {
                        AttemptKind::Direct => self.send(call, node, send).await,
                        _ => Box::pin(self.resend(call, node, kind, send)).await,
                    };
                    (node, started, result)
                });
            }
            match next_ended(&mut attempts, state.timer_at()).await {
                Some((node, started, Ok(()))) => {
                    state.on_response(node, started.elapsed());
                    if call.needs_leader() || state.named_leader() == Some(node) {
                        self.monitor.cache_leader(call.partition, node);
                    }
                    return Ok(node);
                }
                Some((node, _, Err(status))) => state.on_error(node, status)?,
                None => state.on_timer(),
            }
        }
    }

    /// Sends a write again, if an empty read shows that `node` leads.
    async fn resend(
        &self,
        call: &PartitionCall<'_>,
        node: NodeId,
        kind: AttemptKind,
        send: &StartAttempt<'_>,
    ) -> Result<(), Status> {
        let slot = ResponseSlot::new();
        let probe = self
            .send(call, node, &|client, context| slot.fill(client.get(context, Default::default())))
            .await;
        if let Err(status) = probe
            && matches!(
                RetryDecision::from_status(&status),
                RetryDecision::NotLeader(_) | RetryDecision::TryOtherReplica
            )
        {
            return Err(status);
        }
        if kind == AttemptKind::SameLeader {
            self.resends.take(call.partition).await;
        }
        self.metrics.retries.inc();
        self.send(call, node, send).await?;
        if kind == AttemptKind::SameLeader {
            self.resends.refund(call.partition);
        }
        Ok(())
    }

    /// Makes one attempt. The result does not affect the recorded health of the node.
    pub(crate) async fn send(
        &self,
        call: &PartitionCall<'_>,
        node: NodeId,
        send: &StartAttempt<'_>,
    ) -> Result<(), Status> {
        let no_address =
            || ApiError::Unavailable(format!("the placement map has no address for node {node}"));
        let address = call.placement.address(node).ok_or_else(no_address)?;
        let is_direct = address != INPROC && self.pool.relay(address).is_none();
        let client = self.pool.shard(address)?;
        let _call = NodeCall::start();
        let timeout = call.deadline.next_hop_timeout();
        let is_read = !matches!(call.replicas, ReplicaSelector::Leader);
        let _in_flight = (is_read && call.placement.map().nodes.len() > 1).then(|| self.load.start(node));
        // Each attempt of a read has its own copy of the keys and of the vectors.
        let growth = is_read.then(MemoryGrowth::start);
        let mut attempt = send(client, CallContext { target: call.target(), node, timeout });
        let memory = growth.map(MemoryGrowth::reserve).transpose()?.unwrap_or_default();
        if memory.bytes() > 0 {
            schedule::prepare(memory.bytes()).await;
        }
        if !is_direct {
            return attempt.await;
        }
        // A connection that drops its packets reports no error for a long time.
        let relay = loop {
            if let Ok(result) = tokio::time::timeout(RELAY_CHECK_INTERVAL, &mut attempt).await {
                return result;
            }
            if let Some(relay) = self.pool.relay(address) {
                break relay;
            }
        };
        let context = CallContext { target: call.target(), node, timeout: call.deadline.next_hop_timeout() };
        select(attempt, send(NodeClient::new(relay), context)).await.factor_first().0
    }

    /// How long to wait for one replica before the next one is called as well.
    fn attempt_timeout(&self, deadline: Deadline) -> Duration {
        (deadline.remaining() / ATTEMPT_TIMEOUT_DIVISOR).min(self.attempt_timeout_max)
    }

    /// Waits before the next attempt. Fails if the deadline is earlier.
    async fn pause(&self, pause: Duration, deadline: Deadline, cause: &Status) -> Result<(), Status> {
        if deadline.remaining() <= pause {
            return Err(timeout_error(Some(cause)));
        }
        self.metrics.retries.inc();
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }
}

/// The status of a call that ran out of time.
fn timeout_error(last: Option<&Status>) -> Status {
    let last = last.map_or_else(|| "the partition has no replica".to_owned(), status_text);
    deadline_exceeded(&format!("deadline exceeded; the last error was: {last}"))
}

/// Returns the next attempt to end, or `None` if the timer expires first.
async fn next_ended<F: Future>(
    attempts: &mut FuturesUnordered<F>,
    timer: Option<Instant>,
) -> Option<F::Output> {
    let next_result = async {
        match attempts.next().await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    };
    match timer {
        Some(instant) => tokio::time::timeout_at(instant, next_result).await.ok(),
        None => Some(next_result.await),
    }
}

/// Runs the calls, at most [`CONCURRENT_CALLS_MAX`] at once, and returns their results in the order of the
/// calls. The first failure ends all of them. With `allows_partial`, the result contains the status of an
/// unavailable partition instead.
pub async fn run_all_or_fail<T: Send>(
    calls: Vec<BoxFuture<'_, Result<T, CallError>>>,
    allows_partial: bool,
) -> Result<Vec<Result<T, Status>>, CallError> {
    let calls = match <[_; 1]>::try_from(calls) {
        Ok([call]) => return Ok(vec![accept(allows_partial, call.await)?]),
        Err(calls) => calls,
    };
    let _memory = reserve_calls(calls.len())?;
    let mut results: Vec<Option<Result<T, Status>>> = calls.iter().map(|_| None).collect();
    let mut steps: Vec<BoxFuture<'_, _>> = Vec::with_capacity(calls.len());
    for (call, slot) in calls.into_iter().zip(&mut results) {
        steps.push(Box::pin(async move {
            accept(allows_partial, call.await).map(|result| *slot = Some(result)).err()
        }));
    }
    if let Some(error) = first_error(steps).await {
        return Err(error);
    }
    Ok(results.into_iter().flatten().collect())
}

fn accept<T>(allows_partial: bool, result: Result<T, CallError>) -> Result<Result<T, Status>, CallError> {
    match result {
        Err(CallError::Failed(status)) if allows_partial && is_partition_unavailable(&status) => {
            Ok(Err(status))
        }
        result => result.map(Ok),
    }
}

/// Runs all calls to their end, at most [`CONCURRENT_CALLS_MAX`] at once, and returns their results in the
/// order of the calls.
pub async fn run_all<R: Send>(calls: Vec<BoxFuture<'_, R>>) -> Vec<R> {
    let calls = match <[_; 1]>::try_from(calls) {
        Ok([call]) => return vec![call.await],
        Err(calls) => calls,
    };
    let mut results: Vec<Option<R>> = calls.iter().map(|_| None).collect();
    let mut steps: Vec<BoxFuture<'_, _>> = Vec::with_capacity(calls.len());
    for (call, slot) in calls.into_iter().zip(&mut results) {
        steps.push(Box::pin(async move {
            *slot = Some(call.await);
            None
        }));
    }
    first_error(steps).await;
    results.into_iter().flatten().collect()
}

/// Like [`run_all`], but returns `None` if the request must restart with a newer placement.
pub(crate) async fn run_all_unless_stale<T: Send>(
    calls: Vec<BoxFuture<'_, Result<T, CallError>>>,
) -> Option<Vec<Result<T, Status>>> {
    let results = run_all(calls).await;
    results.into_iter().map(|result| unless_stale(result).transpose()).collect()
}

/// Runs at most [`CONCURRENT_CALLS_MAX`] calls at once, until one returns an error.
async fn first_error(calls: Vec<BoxFuture<'_, Option<CallError>>>) -> Option<CallError> {
    let mut waiting = calls.into_iter();
    let mut running: FuturesUnordered<_> = waiting.by_ref().take(CONCURRENT_CALLS_MAX).collect();
    loop {
        if let Some(error) = running.next().await? {
            return Some(error);
        }
        running.extend(waiting.next());
    }
}
