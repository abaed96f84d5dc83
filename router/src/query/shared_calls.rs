//! Combines the node calls of searches that run together on one task, and those for the partitions of a node.
//!
//! Each call to a partition selects its replicas and handles errors by itself. Before it sends a request, it
//! lets the other calls advance to theirs. The first one that continues sends one message for all partitions
//! of its search on that node, and for all searches of the same partitions. The node then confirms each
//! leadership once, and searches the views in one pass. If that call fails or is canceled, each one sends its
//! own request, so that it receives its own error.

use std::sync::Arc;

use flotilla_model::ids::NodeId;
use flotilla_model::limits::{JOINT_PARTITIONS_MAX, PARTITION_SEARCHES_MAX};
use flotilla_port::schedule;
use flotilla_proto::shard;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::nodes::node_client::{CallContext, NodeClient};
use crate::nodes::task::MemoryGrowth;

/// The requests of up to [`PARTITION_SEARCHES_MAX`] searches that are not sent yet.
#[derive(Debug, Default)]
pub(crate) struct SharedCalls(Mutex<WaitingSearches>);

#[derive(Debug, Default)]
struct WaitingSearches {
    searches: Vec<WaitingSearch>,
    last_ticket: u64,
}

#[derive(Debug)]
struct WaitingSearch {
    ticket: u64,
    node: NodeId,
    target: shard::Target,
    request: Arc<shard::SearchRequest>,
    response_tx: oneshot::Sender<shard::SearchResponse>,
}

impl SharedCalls {
    /// Searches the current state of a partition. Partitions with clones of one `request` are searched
    /// together.
    pub(crate) async fn search(
        &self,
        client: NodeClient,
        call: CallContext,
        request: Arc<shard::SearchRequest>,
    ) -> Result<Response<shard::SearchResponse>, Status> {
        let (ticket, response_rx) = self.add(&call, request.clone());
        let started = Instant::now();
        tokio::task::yield_now().await;
        let batch = self.take_batch(ticket);
        if batch.len() > 1 {
            // Boxed, because most calls only wait.
            drop(Box::pin(send_batch(client.clone(), call.clone(), batch)).await);
        } else {
            drop(batch);
        }
        match response_rx.await {
            Ok(response) => Ok(Response::new(response)),
            Err(_) => {
                let call = CallContext { timeout: call.timeout.saturating_sub(started.elapsed()), ..call };
                Box::pin(send_alone(client, call, request)).await
            }
        }
    }

    fn add(
        &self,
        call: &CallContext,
        request: Arc<shard::SearchRequest>,
    ) -> (u64, oneshot::Receiver<shard::SearchResponse>) {
        let (response_tx, response_rx) = oneshot::channel();
        let mut waiting = self.0.lock();
        waiting.last_ticket += 1;
        let ticket = waiting.last_ticket;
        let node = call.node;
        let target = call.target.clone();
        // A canceled attempt must not appear beside its successor.
        waiting.searches.retain(|search| !search.response_tx.is_closed());
        waiting.searches.push(WaitingSearch { ticket, node, target, request, response_tx });
        (ticket, response_rx)
    }

    /// Removes the call with this ticket, and those that can share its message, in the order of their
    /// responses. Returns nothing if another call has already removed it.
    fn take_batch(&self, ticket: u64) -> Vec<WaitingSearch> {
        let waiting = &mut self.0.lock().searches;
        let Some(own) = waiting.iter().find(|search| search.ticket == ticket) else { return Vec::new() };
        let own = calls_of(waiting, own);
        let others = waiting.iter().filter(|other| {
            other.node == own[0].node
                && other.target == own[0].target
                && !Arc::ptr_eq(&other.request, &own[0].request)
        });
        let others = others
            .map(|other| calls_of(waiting, other))
            .filter(|calls| calls.iter().map(|call| &call.target).eq(own.iter().map(|call| &call.target)));
        let searches: Vec<_> = others.take(PARTITION_SEARCHES_MAX - 1).collect();
        let tickets: Vec<u64> = own.iter().chain(searches.iter().flatten()).map(|call| call.ticket).collect();
        let removed = tickets.into_iter().filter_map(|ticket| {
            let position = waiting.iter().position(|search| search.ticket == ticket)?;
            Some(waiting.remove(position))
        });
        let mut batch: Vec<WaitingSearch> = removed.collect();
        // Beyond the limit of partitions, the call with this ticket is left over, and is sent alone.
        waiting.retain(|search| search.ticket != ticket);
        batch.sort_by_key(|search| search.target.partition);
        batch
    }
}

/// Returns the calls with the request and the node of `search`, one for each partition, ascending.
fn calls_of<'a>(waiting: &'a [WaitingSearch], search: &WaitingSearch) -> Vec<&'a WaitingSearch> {
    let mut calls: Vec<_> = waiting
        .iter()
        .filter(|other| other.node == search.node && Arc::ptr_eq(&other.request, &search.request))
        .collect();
    calls.sort_by_key(|call| call.target.partition);
    calls.dedup_by_key(|call| call.target.partition);
    calls.truncate(JOINT_PARTITIONS_MAX);
    calls
}

/// Sends the result of [`SharedCalls::take_batch`], and passes the responses to the waiting calls.
async fn send_batch(
    client: NodeClient,
    mut call: CallContext,
    batch: Vec<WaitingSearch>,
) -> Result<(), Status> {
    call.target = batch[0].target.clone();
    let growth = MemoryGrowth::start();
    let firsts = batch.iter().take_while(|search| search.target == call.target);
    let searches: Vec<_> = firsts.map(|search| (*search.request).clone()).collect();
    let other_targets =
        batch.iter().step_by(searches.len()).skip(1).map(|search| search.target.clone()).collect();
    let _memory = growth.reserve()?;
    let message = shard::SearchBatchRequest { target: None, searches, view: 0, other_targets };
    let responses = client.search_batch(call, message).await?.into_inner().responses;
    // A call that was canceled has dropped its receiver.
    batch.into_iter().zip(responses).for_each(|(search, response)| drop(search.response_tx.send(response)));
    Ok(())
}

async fn send_alone(
    client: NodeClient,
    call: CallContext,
    request: Arc<shard::SearchRequest>,
) -> Result<Response<shard::SearchResponse>, Status> {
    let growth = MemoryGrowth::start();
    let request = Arc::unwrap_or_clone(request);
    let memory = growth.reserve()?;
    schedule::prepare(memory.bytes()).await;
    client.search(call, request).await
}
