//! The common parameters of all calls of one read.

use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_model::placement::Partition;
use flotilla_proto::v1;
use futures::future::BoxFuture;
use tonic::{Response, Status};

use crate::Router;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PartitionCall, PlanGoal, ReadPlan, ReplicaSelector, run_all_or_fail};
use crate::nodes::node_client::{CallContext, NodeClient};
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::request::unknown_fields::RequestFields;

/// A read with one pinned placement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadContext<'a> {
    pub(crate) router: &'a Router,
    pub(crate) placement: &'a PinnedPlacement,
    pub(crate) options: &'a ReadOptions,
    /// Deadline of the whole request.
    pub(crate) deadline: Deadline,
}

impl<'a> ReadContext<'a> {
    /// Selects a node for each of these partitions.
    pub(crate) fn plan(
        self,
        partitions: impl IntoIterator<Item = &'a Partition>,
        goal: PlanGoal,
    ) -> ReadPlan {
        self.router.fanout.plan(self.placement, self.options, &mut partitions.into_iter(), goal)
    }

    /// Calls `partition` on the `planned` node, or on another replica that the options allow. The call starts
    /// when the future is first polled.
    pub(crate) fn call<T, F>(
        self,
        operation: &'static str,
        partition: PartitionId,
        planned: Option<NodeId>,
        send: impl Fn(NodeClient, CallContext) -> F + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<PartitionResponse<T>, CallError>>
    where
        T: Send + 'a,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        self.call_by(operation, partition, ReplicaSelector::AllowedBy(self.options, planned), send)
    }

    /// Calls `partition` on the replicas that `replicas` selects. If the response may omit the partition, the
    /// call ends slightly before the request's deadline.
    pub(crate) fn call_by<T, F>(
        self,
        operation: &'static str,
        partition: PartitionId,
        replicas: ReplicaSelector<'a>,
        send: impl Fn(NodeClient, CallContext) -> F + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<PartitionResponse<T>, CallError>>
    where
        T: Send + 'a,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let deadline = self.options.deadline(self.deadline);
        let partition_call =
            PartitionCall { operation, placement: self.placement, partition, replicas, deadline };
        Box::pin(self.router.fanout.call(partition_call, send))
    }

    /// Adds a warning to `coverage` for each unknown field of the request. If partitions are missing, there
    /// are no warnings.
    pub(crate) async fn add_warnings(self, coverage: &mut Option<v1::Coverage>, fields: RequestFields<'_>) {
        let ReadContext { router, placement, options, deadline } = self;
        if let Some(coverage) = coverage.as_mut().filter(|coverage| coverage.missing.is_empty()) {
            coverage.warnings.extend(router.field_warnings(placement, options, deadline, &fields).await);
        }
    }

    /// Calls all partitions. Returns the responses of those that answer, and their coverage.
    pub(crate) async fn call_all<T: Send, F>(
        self,
        operation: &'static str,
        log_index: fn(&T) -> LogIndex,
        send: impl Fn(NodeClient, CallContext) -> F + Sync,
    ) -> Result<(Vec<T>, v1::Coverage), CallError>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let partitions = &self.placement.partitions;
        let plan = self.plan(partitions, PlanGoal::Spread);
        let calls = partitions
            .iter()
            .enumerate()
            .map(|(n, partition)| self.call(operation, partition.id, plan.node(n), &send));
        let calls = calls.collect();
        let mut coverage = CoverageBuilder::default();
        let mut responses = Vec::with_capacity(partitions.len());
        for (partition, result) in partitions.iter().zip(self.gather(calls).await?) {
            responses.extend(coverage.record_result(partition.id, result, log_index));
        }
        Ok((responses, self.router.finish_coverage(operation, coverage)?))
    }

    /// Runs the calls as [`run_all_or_fail`] does. Partitions may be missing if the options allow it.
    pub(crate) fn gather<T: Send>(
        self,
        calls: Vec<BoxFuture<'_, Result<T, CallError>>>,
    ) -> impl Future<Output = Result<Vec<Result<T, Status>>, CallError>> {
        run_all_or_fail(calls, self.options.allows_partial)
    }
}
