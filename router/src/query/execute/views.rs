//! Calls to the partitions of a query. The first response of a partition pins its view: the node, and the log
//! index of the state that it read. All later calls request that view, so that the stages of a query read the
//! same records.

use flotilla_model::Violation;
use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::{shard, v1};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::{Code, Response, Status};

use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::fanout::{CallError, PlanGoal, ReadPlan, ReplicaSelector};
use crate::nodes::node_client::{CallContext, NodeClient};
use crate::query::batch_calls::BatchCalls;
use crate::request::read_context::ReadContext;

/// Why an attempt of a query ended without a result.
#[derive(Debug, derive_more::From)]
pub(crate) enum Interruption {
    /// Repeat the query with a newer placement map.
    StalePlacement,
    /// A node no longer has a pinned view: repeat the query.
    ViewLost,
    /// Return this status to the caller.
    #[from]
    Failed(Status),
}

impl From<Violation> for Interruption {
    fn from(violation: Violation) -> Interruption {
        Interruption::Failed(invalid(violation))
    }
}

pub(super) fn invalid_response(reason: impl std::fmt::Display) -> Status {
    ApiError::Internal(format!("a node sent an invalid response: {reason}")).into()
}

/// A response that was read from a view.
pub(super) trait ViewResponse {
    fn log_index(&self) -> LogIndex;

    /// Returns the approximate memory of the parts that have no reservation of their own.
    fn list_bytes(&self) -> usize;
}

macro_rules! impl_view_response {
    ($($message:ident => $list_bytes:expr),* $(,)?) => {
        $(impl ViewResponse for shard::$message {
            fn log_index(&self) -> LogIndex {
                self.log_index
            }

            fn list_bytes(&self) -> usize {
                let list_bytes: fn(&Self) -> usize = $list_bytes;
                list_bytes(self)
            }
        })*
    };
}

impl_view_response!(
    AggregateResponse => |_| 0,
    GetResponse => |response| size_of_val(response.records.as_slice()),
    ScanResponse => |response| response.positions.iter().map(Vec::len).sum(),
    SearchResponse => |response| {
        let groups = response.groups.iter().map(|group| hit_bytes(&group.hits) + group.encoded_len());
        hit_bytes(&response.hits) + 2 * groups.sum::<usize>()
    },
    // A short word takes much more memory than its encoding, and the sums contain copies.
    TextStatsResponse => |response| 10 * response.encoded_len(),
);

fn hit_bytes(hits: &[shard::PartialHit]) -> usize {
    let keys = hits.iter().filter_map(|hit| hit.key.as_ref()?.kind.as_ref());
    let texts = keys.map(|key| if let v1::key::Kind::Text(text) = key { text.len() } else { 0 });
    size_of_val(hits) + texts.sum::<usize>()
}

impl ViewResponse for shard::SearchBatchResponse {
    fn log_index(&self) -> LogIndex {
        self.responses.first().map_or(0, |response| response.log_index)
    }

    fn list_bytes(&self) -> usize {
        self.responses.iter().map(ViewResponse::list_bytes).sum()
    }
}

#[derive(Clone, Debug)]
enum PartitionState {
    NotCalled,
    Pinned(NodeId, LogIndex),
    /// A call failed, and the caller allows partial results. The query ignores all hits of the partition.
    Missing(Status),
}

/// The views of all partitions. A partition is identified by its position in the collection.
pub(super) struct PinnedViews<'a> {
    pub(super) context: ReadContext<'a>,
    /// The calls of the other searches of a batch.
    pub(super) batch: Option<&'a BatchCalls>,
    plan: Option<ReadPlan>,
    partitions: Vec<PartitionState>,
    has_changed: bool,
    /// For the responses of the latest call.
    pub(super) memory: Reservation,
}

impl<'a> PinnedViews<'a> {
    pub(super) fn new(context: ReadContext<'a>, batch: Option<&'a BatchCalls>) -> PinnedViews<'a> {
        let partitions = vec![PartitionState::NotCalled; context.placement.partitions.len()];
        PinnedViews {
            context,
            batch,
            plan: None,
            partitions,
            has_changed: false,
            memory: Reservation::default(),
        }
    }

    /// Returns the nodes for the first calls to the partitions. Only the first `goal` counts.
    pub(super) fn plan(&mut self, goal: PlanGoal) -> &ReadPlan {
        self.plan.get_or_insert_with(|| match self.batch {
            Some(batch) => batch.plan(self.context, goal),
            None => self.context.plan(&self.context.placement.partitions, goal),
        })
    }

    pub(super) fn is_called(&self, partition: usize) -> bool {
        !matches!(self.partitions[partition], PartitionState::NotCalled)
    }

    pub(super) fn partition_count(&self) -> usize {
        self.partitions.len()
    }

    /// Whether a search can count its own statistics, which saves a call.
    pub(super) fn can_count_locally(&self) -> bool {
        self.partitions.len() == 1
    }

    /// Returns the error of a partition that did not answer a call.
    pub(super) fn error_of(&self, partition: usize) -> Option<&Status> {
        match &self.partitions[partition] {
            PartitionState::Missing(status) => Some(status),
            _ => None,
        }
    }

    /// Whether the partition has answered all calls so far.
    pub(super) fn is_available(&self, partition: usize) -> bool {
        self.error_of(partition).is_none()
    }

    /// Returns whether a partition has answered from a newer view than its pinned one, since the last call of
    /// this method.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the argument of [`PinnedViews::call`] that sends a request to all partitions.
    pub(super) fn for_each_partition<M: Copy>(&self, request: M) -> Vec<(usize, M)> {
        (0..self.partitions.len()).map(|partition| (partition, request)).collect()
    }

    /// Sends each request to its partition. `send` also receives the log index of the view, which is 0 in the
    /// first call. Returns the responses in the order of the requests, and `None` for missing partitions.
    pub(super) async fn call<'r, M: Sync, T: ViewResponse + Send, F>(
        &mut self,
        operation: &'static str,
        requests: &'r [(usize, M)],
        send: impl Fn(&'r M, LogIndex, NodeClient, CallContext) -> F + Sync,
    ) -> Result<Vec<Option<T>>, Interruption>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let context = self.context;
        let send = &send;
        // The first responses wait for the others, and all of them together can be large.
        let memory = (requests.len() > 1).then(|| Mutex::new(Reservation::empty()));
        let mut calls = Vec::with_capacity(requests.len());
        let mut called = Vec::with_capacity(requests.len());
        let mut uses_views = false;
        for (position, (partition, request)) in requests.iter().enumerate() {
            let (replicas, view) = match self.partitions[*partition] {
                PartitionState::NotCalled => {
                    let planned = self.plan(PlanGoal::FewestNodes).node(*partition);
                    (ReplicaSelector::AllowedBy(context.options, planned), 0)
                }
                PartitionState::Pinned(node, view) => (ReplicaSelector::WithView(node, view), view),
                PartitionState::Missing(_) => continue,
            };
            uses_views |= view != 0;
            let id = context.placement.partitions[*partition].id;
            let mut call =
                context.call_by(operation, id, replicas, move |shard, call| send(request, view, shard, call));
            if let Some(memory) = &memory {
                call = Box::pin(async move {
                    let response = call.await?;
                    memory.lock().grow(response.value.list_bytes()).map_err(Status::from)?;
                    Ok(response)
                });
            }
            calls.push(call);
            called.push(position);
        }
        let results = context.gather(calls).await.map_err(|error| match error {
            CallError::StalePlacement => Interruption::StalePlacement,
            // The node has restarted, or the partition has another leader.
            CallError::Failed(status)
                if uses_views && matches!(status.code(), Code::Aborted | Code::NotFound) =>
            {
                Interruption::ViewLost
            }
            CallError::Failed(status) => Interruption::Failed(status),
        })?;
        if uses_views || memory.is_some() {
            self.memory =
                memory.as_ref().map(|memory| std::mem::take(&mut *memory.lock())).unwrap_or_default();
            // The node in this process can answer any number of calls within one poll.
            schedule::prepare(2 * self.memory.bytes()).await;
        }
        let mut responses: Vec<Option<T>> = requests.iter().map(|_| None).collect();
        for (position, result) in called.into_iter().zip(results) {
            responses[position] = self.record(requests[position].0, result);
        }
        Ok(responses)
    }

    fn record<T: ViewResponse>(
        &mut self,
        partition: usize,
        result: Result<PartitionResponse<T>, Status>,
    ) -> Option<T> {
        let state = &mut self.partitions[partition];
        match (result, &*state) {
            (_, PartitionState::Missing(_)) => None,
            (Ok(PartitionResponse { value, node }), PartitionState::NotCalled) => {
                *state = PartitionState::Pinned(node, value.log_index());
                Some(value)
            }
            (Ok(PartitionResponse { value, .. }), PartitionState::Pinned(_, view)) => {
                self.has_changed |= value.log_index() != *view;
                Some(value)
            }
            (Err(status), _) => {
                *state = PartitionState::Missing(status);
                None
            }
        }
    }

    /// Returns the coverage of the query.
    ///
    /// # Errors
    /// No partition answered.
    pub(super) fn coverage(&self) -> Result<v1::Coverage, Status> {
        let mut coverage = CoverageBuilder::default();
        for (partition, state) in self.context.placement.partitions.iter().zip(&self.partitions) {
            match state {
                PartitionState::NotCalled => {}
                PartitionState::Pinned(node, view) => coverage.record_response(partition.id, *view, *node),
                PartitionState::Missing(status) => coverage.record_missing(partition.id, status),
            }
        }
        self.context.router.finish_coverage("search", coverage)
    }
}
