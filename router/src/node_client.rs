//! A client for the partition service of a node.
//!
//! A node in another process is called over its [`NodeChannel`]. The node in this process is called directly, as Rust functions:
//! nothing is encoded or routed, and the work runs inside the caller's future. (A node runs long work on its own threads in any
//! case.) A traced call uses the [`NodeChannel`] in both cases, so its trace shows the same hops as in a cluster.
//!
//! Small writes to a node in another process share messages: see [`write_queue`](crate::write_queue).

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::shard;
use flotilla_proto::shard::shard_client::ShardClient;
use flotilla_proto::shard::shard_server::Shard;
use tonic::{Request, Response, Status};

use crate::node_channel::NodeChannel;
use crate::write_queue::WriteQueue;

/// A client for the partition service of a node; see the module.
pub enum NodeClient {
    /// A node in another process, with its queue of small writes. Or a traced call to the node in this process.
    Remote(Box<ShardClient<NodeChannel>>, Option<Arc<WriteQueue>>),
    /// The node in this process.
    Local(Arc<dyn Shard>),
}

impl NodeClient {
    /// Creates a client for the node that `channel` connects to.
    pub fn new(channel: NodeChannel) -> NodeClient {
        if let Some(client) = NodeClient::direct(&channel) {
            return client;
        }
        let writes = match &channel {
            NodeChannel::Remote(node) => Some(node.writes.clone()),
            NodeChannel::Local(_) => None,
        };
        let client = ShardClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let client = client.max_encoding_message_size(MESSAGE_BYTES_MAX);
        NodeClient::Remote(Box::new(client), writes)
    }

    /// Returns a client that calls the node in this process directly. Returns `None` for another node, and for a traced call.
    pub(crate) fn direct(channel: &NodeChannel) -> Option<NodeClient> {
        match channel {
            NodeChannel::Local(services) if !flotilla_trace::is_traced() => {
                Some(NodeClient::Local(services.shard.clone()))
            }
            NodeChannel::Local(_) | NodeChannel::Remote(_) => None,
        }
    }

    /// Like [`NodeClient::write`], but a small write can share a message with other writes. A write of an exported trace has its
    /// own call, so that the trace contains the spans of the node. `timeout` is the timeout of the request.
    ///
    /// # Errors
    /// The node's refusal, or a failure to reach the node.
    pub async fn write_batched(
        &mut self,
        request: Request<shard::WriteRequest>,
        timeout: Duration,
    ) -> Result<Response<shard::WriteResponse>, Status> {
        if let NodeClient::Remote(_, Some(queue)) = &*self
            && WriteQueue::accepts(request.get_ref())
            && flotilla_trace::exported_trace_id().is_none()
        {
            // Boxed for the same reason as the calls below.
            return Box::pin(queue.write(request.into_inner(), timeout)).await.map(Response::new);
        }
        self.write(request).await
    }
}

macro_rules! calls {
    ($($verb:ident: $request:ident -> $response:ident),* $(,)?) => {
        impl NodeClient {
            $(
                /// Calls the method of this name.
                ///
                /// # Errors
                /// The node's refusal, or a failure to reach the node.
                pub async fn $verb(
                    &mut self,
                    request: Request<shard::$request>,
                ) -> Result<Response<shard::$response>, Status> {
                    match self {
                        // Boxed, so that calls to the node in this process do not reserve space for the larger future.
                        NodeClient::Remote(client, _) => Box::pin(client.$verb(request)).await,
                        NodeClient::Local(service) => service.$verb(request).await,
                    }
                }
            )*
        }
    };
}

calls!(
    aggregate: AggregateRequest -> AggregateResponse,
    count: CountRequest -> CountResponse,
    digests: DigestsRequest -> DigestsResponse,
    get: GetRequest -> GetResponse,
    scan: ScanRequest -> ScanResponse,
    search: SearchRequest -> SearchResponse,
    search_batch: SearchBatchRequest -> SearchBatchResponse,
    status: StatusRequest -> StatusResponse,
    text_stats: TextStatsRequest -> TextStatsResponse,
    unknown_fields: UnknownFieldsRequest -> UnknownFieldsResponse,
    write: WriteRequest -> WriteResponse,
);
