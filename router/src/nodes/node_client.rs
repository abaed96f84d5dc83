//! A client for the partition service of a node.
//!
//! A node in another process is called over its [`NodeChannel`]. The node in this process is called directly,
//! as Rust functions: nothing is encoded or routed, and the work runs inside the caller's future. (A node
//! runs long work on its own threads in any case.) A traced call uses the [`NodeChannel`] in both cases, so
//! its trace shows the same hops as in a cluster.
//!
//! Small calls to a node in another process share messages: see [`call_queue`](crate::nodes::call_queue).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::ids::NodeId;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_port::schedule;
use flotilla_proto::checked_records::CheckedRecords;
use flotilla_proto::shard::encoded_read::Method;
use flotilla_proto::shard::shard_client::ShardClient;
use flotilla_proto::shard::shard_server::Shard;
use flotilla_proto::shared_query::EncodeShared;
use flotilla_proto::{call_timeout, shard};
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::nodes::call_queue::{CALL_BYTES_MAX, CallQueue};
use crate::nodes::node_channel::NodeChannel;
use crate::nodes::task::MemoryGrowth;

/// A read of more records or hits probably has a response that is too large for a shared stream.
const BATCHED_RECORDS_MAX: usize = 256;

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
    /// A node in another process, or a traced call to the node in this process.
    Remote(NodeChannel),
    /// The node in this process.
    Local(Arc<dyn Shard>),
}

impl NodeClient {
    /// Creates a client for the node that `channel` connects to.
    pub fn new(channel: NodeChannel) -> NodeClient {
        NodeClient::direct(&channel).unwrap_or(NodeClient::Remote(channel))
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
        if let NodeClient::Remote(NodeChannel::Remote(node)) = &self
            && flotilla_trace::exported_trace_id().is_none()
            && let Some(_share) = node.writes.admit(&write)
        {
            // Boxed for the same reason as the calls below.
            return Box::pin(node.writes.write(write, call.timeout)).await.map(Response::new);
        }
        match self {
            NodeClient::Remote(..) => self.write(call, write).await,
            NodeClient::Local(service) => {
                let mut request = call_timeout::local_request(write, call.timeout);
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

fn small_search(search: &shard::SearchRequest) -> bool {
    search.shared_query.as_ref().is_some_and(|query| query.0.limit as usize <= BATCHED_RECORDS_MAX)
}

/// Returns the queue for a read that can share a message. A read of an exported trace has its own call.
fn read_queue<'a>(channel: &'a NodeChannel, read: &impl Message) -> Option<&'a CallQueue> {
    let NodeChannel::Remote(node) = channel else { return None };
    (flotilla_trace::exported_trace_id().is_none() && read.encoded_len() <= CALL_BYTES_MAX)
        .then_some(&node.reads)
}

type SingleCall<M, R> =
    fn(ShardClient<NodeChannel>, Request<M>) -> BoxFuture<'static, Result<Response<R>, Status>>;

/// Sends a message over the shared stream if it has a `batched` method and a partition, or else with
/// `single`.
async fn call_remote<M: Message + EncodeShared, R: Message + Default>(
    channel: NodeChannel,
    mut message: M,
    mut timeout: Duration,
    batched: Option<(Method, u64)>,
    single: SingleCall<M, R>,
) -> Result<Response<R>, Status> {
    let growth = MemoryGrowth::start();
    message.encode_shared();
    let memory = growth.reserve()?;
    if memory.bytes() > 0 {
        schedule::prepare(memory.bytes()).await;
    }
    if let Some((method, partition)) = batched
        && let Some(queue) = read_queue(&channel, &message)
    {
        let started = Instant::now();
        if let Some(response) = queue.read(method, partition, message.encode_to_vec().into(), timeout).await?
        {
            return flotilla_proto::decode_message(response).map(Response::new);
        }
        timeout = timeout.saturating_sub(started.elapsed());
    }
    let client = ShardClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    single(client.max_encoding_message_size(MESSAGE_BYTES_MAX), call_timeout::request(message, timeout)).await
}

/// Implements the methods. Brackets contain the method in a shared stream, and the condition for its use. A
/// function after the response reserves its memory.
macro_rules! calls {
    ($($verb:ident $([$method:ident if $is_small:expr])?: $request:ident -> $response:ident $(=> $reserve:expr)?),* $(,)?) => {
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
                    let batched = None$(.or({
                        let is_small: fn(&shard::$request) -> bool = $is_small;
                        is_small(&message).then_some((Method::$method, call.target.partition))
                    }))?;
                    message.target = Some(call.target);
                    async move {
                        match self {
                            // Boxed, so that calls to the node in this process do not reserve space for the
                            // larger future.
                            NodeClient::Remote(channel) => {
                                let single: SingleCall<shard::$request, shard::$response> =
                                    |mut client, request| Box::pin(async move { client.$verb(request).await });
                                let response = Box::pin(call_remote(channel, message, call.timeout, batched, single)).await;
                                $(let response = response.and_then(|mut response| {
                                    let reserve: fn(&mut shard::$response) -> Result<(), Status> = $reserve;
                                    reserve(response.get_mut()).map(|()| response)
                                });)?
                                response
                            }
                            NodeClient::Local(service) => service.$verb(call_timeout::local_request(message, call.timeout)).await,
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
    count [Count if |_| true]: CountRequest -> CountResponse,
    digests: DigestsRequest -> DigestsResponse,
    fork: ForkRequest -> ForkResponse,
    get [Get if |get| get.keys.len() <= BATCHED_RECORDS_MAX]:
        GetRequest -> GetResponse => |response| reserve_records(&mut response.records),
    neighbors: NeighborsRequest -> SearchBatchResponse,
    scan: ScanRequest -> ScanResponse => |response| match &mut response.table {
        Some(page) => reserve_records(std::slice::from_mut(&mut page.data)),
        None => reserve_records(&mut response.records),
    },
    search [Search if small_search]:
        SearchRequest -> SearchResponse => |response| reserve_records(&mut response.records),
    search_batch [SearchBatch if |batch| batch.searches.iter().all(small_search)]:
        SearchBatchRequest -> SearchBatchResponse => |batch| {
        batch.responses.iter_mut().try_for_each(|response| reserve_records(&mut response.records))
    },
    status: StatusRequest -> StatusResponse,
    text_stats [TextStats if |_| true]: TextStatsRequest -> TextStatsResponse,
    timeline: TimelineRequest -> TimelineResponse,
    unknown_fields: UnknownFieldsRequest -> UnknownFieldsResponse,
    write: WriteRequest -> WriteResponse,
);
