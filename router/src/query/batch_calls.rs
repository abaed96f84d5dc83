//! Lets the searches of a batch share one plan, and one message to each node. The node then scans its rows
//! once for all of them, or uses its GPU.
//!
//! These searches run on one task, but each has its own admission, stages and errors. So the first search for
//! a node waits once for the others, and then sends the call for all of them.

use std::sync::Arc;

use flotilla_model::ids::{CollectionId, Epoch, NodeId};
use flotilla_model::limits::PARTITION_BATCH_MAX;
use flotilla_proto::shard;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use crate::nodes::fanout::{PlanGoal, ReadPlan};
use crate::nodes::node_client::{CallContext, NodeClient};
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::MemoryGrowth;
use crate::request::read_context::ReadContext;

type PlanKey = (CollectionId, Epoch, usize, ReadOptions);
type CallRoute = (NodeId, Vec<shard::Target>);

/// The state that up to [`PARTITION_BATCH_MAX`] searches share.
#[derive(Debug, Default)]
pub(crate) struct BatchCalls {
    last_plan: Mutex<Option<(PlanKey, ReadPlan)>>,
    waiting: Mutex<Vec<(CallRoute, Vec<WaitingSearch>)>>,
}

#[derive(Debug)]
struct WaitingSearch {
    request: Arc<shard::SearchRequest>,
    responses: oneshot::Sender<Vec<shard::SearchResponse>>,
}

/// A call that further searches can join. If its first search is canceled, the others get no responses.
struct OpenCall<'a> {
    calls: &'a BatchCalls,
    /// `None` once the call is closed.
    route: Option<CallRoute>,
}

impl OpenCall<'_> {
    /// Returns the targets, and the searches that still wait, as far as they fit into a call.
    fn close(&mut self) -> (Vec<shard::Target>, Vec<WaitingSearch>) {
        let Some(route) = self.route.take() else { return Default::default() };
        let mut waiting = self.calls.waiting.lock();
        let searches =
            waiting.extract_if(.., |(other, _)| *other == route).flat_map(|(_, searches)| searches);
        let searches =
            searches.filter(|search| !search.responses.is_closed()).take(PARTITION_BATCH_MAX).collect();
        (route.1, searches)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.close();
    }
}

impl BatchCalls {
    /// Returns the plan of the previous search if it fits, or else a new one.
    pub(crate) fn plan(&self, context: ReadContext<'_>, goal: PlanGoal) -> ReadPlan {
        let ReadContext { placement, options, .. } = context;
        let key = (placement.id, placement.epoch, placement.partitions.len(), options.clone());
        let own = context.plan(&placement.partitions, goal);
        let needs_groups = matches!(goal, PlanGoal::SameGroups(_));
        let mut last = self.last_plan.lock();
        last.take_if(|(known, plan)| *known != key || needs_groups && !plan.has_same_groups(&own));
        last.get_or_insert((key, own)).1.clone()
    }

    /// Returns the response of each target. Returns none if the shared call fails, so that each search and
    /// each partition can get its own error.
    pub(crate) async fn search(
        &self,
        client: NodeClient,
        call: CallContext,
        targets: Vec<shard::Target>,
        request: Arc<shard::SearchRequest>,
    ) -> Vec<shard::SearchResponse> {
        let (responses, receiver) = oneshot::channel();
        let route = (call.node, targets);
        let is_first = {
            let mut waiting = self.waiting.lock();
            let position = waiting.iter().position(|(other, _)| *other == route);
            let position = position.unwrap_or_else(|| {
                waiting.push((route.clone(), Vec::new()));
                waiting.len() - 1
            });
            waiting[position].1.push(WaitingSearch { request, responses });
            waiting[position].1.len() == 1
        };
        if is_first {
            let mut open_call = OpenCall { calls: self, route: Some(route) };
            // Each partition of the search polls this future. The set lets only the end of the yield continue
            // it.
            FuturesUnordered::from_iter([tokio::task::yield_now()]).next().await;
            let (targets, batch) = open_call.close();
            let requests: Vec<_> = batch.iter().map(|search| &*search.request).collect();
            let responses = search_together(client, call, targets, &requests).await.unwrap_or_default();
            let mut lists = vec![Vec::new(); batch.len()];
            for (position, response) in responses.into_iter().enumerate() {
                lists[position % batch.len()].push(response);
            }
            // A search that was canceled has dropped its receiver.
            batch.into_iter().zip(lists).for_each(|(search, list)| drop(search.responses.send(list)));
        }
        receiver.await.unwrap_or_default()
    }
}

/// Returns the responses target by target, or none if the node prefers to search each partition alone.
pub(crate) async fn search_together(
    client: NodeClient,
    mut call: CallContext,
    mut targets: Vec<shard::Target>,
    requests: &[&shard::SearchRequest],
) -> Result<Vec<shard::SearchResponse>, Status> {
    call.target = targets.remove(0);
    let growth = MemoryGrowth::start();
    let searches = requests.iter().copied().cloned().collect();
    let _memory = growth.reserve()?;
    let message = shard::SearchBatchRequest { target: None, searches, view: 0, other_targets: targets };
    Ok(client.search_batch(call, message).await?.into_inner().responses)
}
