//! Combines the node calls of searches that run together on one task.
//!
//! Each search selects its replicas and handles errors by itself. Before it sends a request, it lets the
//! other searches advance to theirs. The first one that continues sends all requests for the same node and
//! target in one call. The node then confirms its leadership once, and searches one view in one pass. If that
//! call fails or is canceled, each search sends its own request, so that it receives its own error.

use flotilla_model::ids::NodeId;
use flotilla_model::limits::PARTITION_SEARCHES_MAX;
use flotilla_proto::shard;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use crate::nodes::node_client::{CallContext, NodeClient};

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
    request: shard::SearchRequest,
    response_tx: oneshot::Sender<shard::SearchResponse>,
}

impl SharedCalls {
    /// Searches the current state of a partition.
    pub(crate) async fn search(
        &self,
        client: NodeClient,
        call: CallContext,
        request: &shard::SearchRequest,
    ) -> Result<Response<shard::SearchResponse>, Status> {
        let (ticket, response_rx) = self.add(&call, request.clone());
        tokio::task::yield_now().await;
        let batch = self.take_batch(ticket, &call);
        let (searches, senders): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|search| (search.request, search.response_tx)).unzip();
        if searches.len() > 1 {
            let message = shard::SearchBatchRequest { target: None, searches, view: 0 };
            let responses = client.clone().search_batch(call.clone(), message).await;
            let responses = responses.map(|response| response.into_inner().responses).unwrap_or_default();
            // A search that was canceled has dropped its receiver.
            senders.into_iter().zip(responses).for_each(|(sender, response)| drop(sender.send(response)));
        } else {
            drop(senders);
        }
        match response_rx.await {
            Ok(response) => Ok(Response::new(response)),
            Err(_) => client.search(call, request.clone()).await,
        }
    }

    fn add(
        &self,
        call: &CallContext,
        request: shard::SearchRequest,
    ) -> (u64, oneshot::Receiver<shard::SearchResponse>) {
        let (response_tx, response_rx) = oneshot::channel();
        let mut waiting = self.0.lock();
        waiting.last_ticket += 1;
        let ticket = waiting.last_ticket;
        let node = call.node;
        let target = call.target.clone();
        waiting.searches.push(WaitingSearch { ticket, node, target, request, response_tx });
        (ticket, response_rx)
    }

    /// Removes the search with this ticket, and the others with the same destination. Returns nothing if
    /// another search has already removed it.
    fn take_batch(&self, ticket: u64, call: &CallContext) -> Vec<WaitingSearch> {
        let searches = &mut self.0.lock().searches;
        searches.retain(|search| !search.response_tx.is_closed());
        let Some(position) = searches.iter().position(|search| search.ticket == ticket) else {
            return Vec::new();
        };
        let mut batch = vec![searches.remove(position)];
        let others =
            searches.extract_if(.., |search| search.node == call.node && search.target == call.target);
        batch.extend(others.take(PARTITION_SEARCHES_MAX - 1));
        batch
    }
}
