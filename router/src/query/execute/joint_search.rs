//! Sends one call to each planned node of a search, which then searches its partitions together.
//!
//! This call is the first attempt of each of these partitions. Retries and hedges concern single partitions,
//! because other nodes can have other groups of them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use flotilla_model::ids::NodeId;
use flotilla_model::limits::JOINT_PARTITIONS_MAX;
use flotilla_port::schedule;
use flotilla_proto::convert::node_query::HitRecords;
use flotilla_proto::shard;
use flotilla_proto::shared_query::SharedQuery;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::views::PinnedViews;
use crate::nodes::fanout::{PartitionCall, PlanGoal, ReplicaSelector};
use crate::nodes::node_client::{CallContext, NodeClient};
use crate::nodes::task::MemoryGrowth;
use crate::query::batch_calls::{BatchCalls, search_together};
use crate::request::read_context::ReadContext;

/// The responses that their partitions have not taken yet.
type GroupResponses = Arc<Mutex<BTreeMap<usize, shard::SearchResponse>>>;

/// The partitions in one call.
struct PartitionGroup<'a> {
    node: Option<NodeId>,
    partitions: Vec<usize>,
    call: OnceLock<Shared<BoxFuture<'a, GroupResponses>>>,
}

pub(super) struct JointSearch<'a> {
    context: ReadContext<'a>,
    batch: Option<&'a BatchCalls>,
    request: Arc<shard::SearchRequest>,
    /// The group of each partition, until its first attempt. The call ends with the last attempt that awaits
    /// it.
    groups: Mutex<BTreeMap<usize, Arc<PartitionGroup<'a>>>>,
}

impl<'a> JointSearch<'a> {
    /// Groups the partitions without a pinned view.
    pub(super) fn new(
        views: &mut PinnedViews<'a>,
        goal: PlanGoal,
        mut request: shard::SearchRequest,
    ) -> JointSearch<'a> {
        let mut by_node: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for partition in 0..views.partition_count() {
            if !views.is_called(partition) {
                by_node.entry(views.plan(goal).node(partition)).or_default().push(partition);
            }
        }
        let mut groups = BTreeMap::new();
        for (node, partitions) in by_node {
            for chunk in partitions
                .chunks(JOINT_PARTITIONS_MAX)
                .filter(|chunk| chunk.len() > 1 || views.batch.is_some())
            {
                let group =
                    Arc::new(PartitionGroup { node, partitions: chunk.to_vec(), call: OnceLock::new() });
                groups.extend(chunk.iter().map(|partition| (*partition, group.clone())));
            }
        }
        if groups.get(&0).is_none_or(|group| group.partitions.len() < views.partition_count()) {
            omit_records(&mut request);
        }
        JointSearch {
            context: views.context,
            batch: views.batch,
            request: Arc::new(request),
            groups: Mutex::new(groups),
        }
    }

    /// Makes one attempt for a partition.
    pub(super) async fn attempt(
        &self,
        partition: usize,
        view: u64,
        client: NodeClient,
        mut call: CallContext,
    ) -> Result<Response<shard::SearchResponse>, Status> {
        let group = self.groups.lock().remove(&partition);
        if let Some(group) = group.filter(|group| group.node.is_none_or(|node| node == call.node)) {
            let started = Instant::now();
            let joint = group
                .call
                .get_or_init(|| self.start(group.partitions.clone(), client.clone(), call.clone()).shared());
            if let Some(response) = joint.clone().await.lock().remove(&partition) {
                return Ok(Response::new(response));
            }
            call.timeout = call.timeout.saturating_sub(started.elapsed());
        }
        // Boxed, because most attempts only wait.
        Box::pin(self.search_alone(view, client, call)).await
    }

    async fn search_alone(
        &self,
        view: u64,
        client: NodeClient,
        call: CallContext,
    ) -> Result<Response<shard::SearchResponse>, Status> {
        let growth = MemoryGrowth::start();
        let mut request = shard::SearchRequest { view, ..(*self.request).clone() };
        omit_records(&mut request);
        let memory = growth.reserve()?;
        schedule::prepare(memory.bytes()).await;
        client.search(call, request).await
    }

    fn start(
        &self,
        partitions: Vec<usize>,
        client: NodeClient,
        call: CallContext,
    ) -> BoxFuture<'a, GroupResponses> {
        let ReadContext { placement, options, deadline, .. } = self.context;
        let replicas = ReplicaSelector::AllowedBy(options, None);
        let ids = partitions.iter().map(|partition| placement.partitions[*partition].id);
        let calls = ids.map(|partition| PartitionCall {
            operation: "search",
            placement,
            partition,
            replicas,
            deadline,
        });
        let targets = calls.map(|call| call.target()).collect();
        let request = self.request.clone();
        let batch = self.batch;
        Box::pin(async move {
            let responses = match batch {
                Some(batch) => batch.search(client, call, targets, request).await,
                None => search_together(client, call, targets, &[&request]).await.unwrap_or_default(),
            };
            Arc::new(Mutex::new(partitions.into_iter().zip(responses).collect()))
        })
    }
}

/// Most hits of a part of the collection do not reach the response.
fn omit_records(request: &mut shard::SearchRequest) {
    if let Some(SharedQuery(query)) = &mut request.shared_query
        && query.records != HitRecords::default()
    {
        Arc::make_mut(query).records = HitRecords::default();
    }
}
