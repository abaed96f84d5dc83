//! A client for the partition service of a node.
//!
//! A node in another process is called over its [`NodeChannel`]. The node in this process is called directly,
//! as Rust functions: nothing is encoded or routed, and the work runs inside the caller's future. (A node
//! runs long work on its own threads in any case.) A traced call uses the [`NodeChannel`] in both cases, so
//! its trace shows the same hops as in a cluster.
//!
//! Small writes to a node in another process share messages: see [`write_queue`](crate::nodes::write_queue).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::ids::NodeId;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_proto::checked_records::CheckedRecords;
use flotilla_proto::shard::shard_client::ShardClient;
use flotilla_proto::shard::shard_server::Shard;
use flotilla_proto::{call_timeout, shard};
use tonic::{Response, Status};

use crate::nodes::node_channel::NodeChannel;
use crate::nodes::write_queue::WriteQueue;

/// Expands to a closure that sends a request with this method of a gRPC client. The future owns the client.
macro_rules! rpc {
    ($method:ident) => {
        |mut client, request| async move { client.$method(request).await }
    };
}
pub(crate) use rpc;

/// The parts of a node request that are common to all operations.
#[derive(Clone, Debug)]
pub struct CallContext {
    /// The partition, the caller's epoch, and the required freshness.
    pub target: shard::Target,
    /// The node that receives the request.
    pub node: NodeId,
    /// The time that the node has for the call.
    pub timeout: Duration,
}

/// A client for the partition service of a node; see the module.
#[derive(Clone)]
pub enum NodeClient {
    /// A node in another process, with its queue of small writes. Or a traced call to the node in this
    /// process.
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

    /// Returns a client that calls the node in this process directly. Returns `None` for another node, and
    /// for a traced call.
    pub(crate) fn direct(channel: &NodeChannel) -> Option<NodeClient> {
        match channel {
            NodeChannel::Local(services) if !flotilla_trace::is_traced() => {
                Some(NodeClient::Local(services.shard.clone()))
            }
            NodeChannel::Local(_) | NodeChannel::Remote(_) => None,
        }
    }

    /// Like [`NodeClient::write`], but a small write can share a message with other writes. A write of an
    /// exported trace has its own call, so that the trace contains the spans of the node. A node in this
    /// process uses the `decoded` records.
    ///
    /// # Errors
    /// The node's refusal, or a failure to reach the node.
    pub async fn write_batched(
        self,
        call: CallContext,
        mut write: shard::WriteRequest,
        decoded: Option<&CheckedRecords>,
    ) -> Result<Response<shard::WriteResponse>, Status> {
        write.target = Some(call.target.clone());
        if let NodeClient::Remote(_, Some(queue)) = &self
            && flotilla_trace::exported_trace_id().is_none()
            && let Some(_share) = queue.admit(&write)
        {
            // Boxed for the same reason as the calls below.
            return Box::pin(queue.write(write, call.timeout)).await.map(Response::new);
        }
        match self {
            NodeClient::Remote(..) => self.write(call, write).await,
            NodeClient::Local(service) => {
                let mut request = call_timeout::request(write, call.timeout);
                if let Some(records) = decoded {
                    request.extensions_mut().insert(records.clone());
                }
                service.write(request).await
            }
        }
    }
}

/// Reserves the memory of records from another process for as long as they exist. The node in this process
/// does so itself.
pub(crate) fn reserve_records(records: &mut [Bytes]) -> Result<(), Status> {
    let mut memory = Reservation::empty();
    memory.grow_for_records(records.iter().map(Bytes::len).sum())?;
    memory.attach(records);
    Ok(())
}

/// Implements the methods. A function after the response reserves its memory.
macro_rules! calls {
    ($($verb:ident: $request:ident -> $response:ident $(=> $reserve:expr)?),* $(,)?) => {
        impl NodeClient {
            $(
                /// Calls the method of this name, with the target and the timeout of `call`.
                ///
                /// # Errors
                /// The node's refusal, or a failure to reach the node.
                pub fn $verb(
                    self,
                    call: CallContext,
                    mut message: shard::$request,
                ) -> impl Future<Output = Result<Response<shard::$response>, Status>> {
                    message.target = Some(call.target);
                    let request = call_timeout::request(message, call.timeout);
                    async move {
                        match self {
                            // Boxed, so that calls to the node in this process do not reserve space for the
                            // larger future.
                            NodeClient::Remote(mut client, _) => {
                                let response = Box::pin(client.$verb(request)).await;
                                $(let response = response.and_then(|mut response| {
                                    let reserve: fn(&mut shard::$response) -> Result<(), Status> = $reserve;
                                    reserve(response.get_mut()).map(|()| response)
                                });)?
                                response
                            }
                            NodeClient::Local(service) => service.$verb(request).await,
                        }
                    }
                }
            )*
        }
    };
}

calls!(
    aggregate: AggregateRequest -> AggregateResponse => |response| {
        RequestAccount::reserve_for_response(response.counted.len()).map_err(Status::from)
    },
    count: CountRequest -> CountResponse,
    digests: DigestsRequest -> DigestsResponse,
    fork: ForkRequest -> ForkResponse,
    get: GetRequest -> GetResponse => |response| reserve_records(&mut response.records),
    scan: ScanRequest -> ScanResponse => |response| reserve_records(&mut response.records),
    search: SearchRequest -> SearchResponse => |response| reserve_records(&mut response.records),
    search_batch: SearchBatchRequest -> SearchBatchResponse => |batch| {
        batch.responses.iter_mut().try_for_each(|response| reserve_records(&mut response.records))
    },
    status: StatusRequest -> StatusResponse,
    text_stats: TextStatsRequest -> TextStatsResponse,
    timeline: TimelineRequest -> TimelineResponse,
    unknown_fields: UnknownFieldsRequest -> UnknownFieldsResponse,
    write: WriteRequest -> WriteResponse,
);
