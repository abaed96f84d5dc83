//! The transport of a call to a node: a network connection, or the services of this process.
//!
//! Both use the same requests and responses with the same encoding, so the layers above run the same code in
//! every deployment. Within the process a call has no frames, flow control or connections. It runs on its own
//! task, like a call from the network, and ends when its caller drops it. Most partition calls within the
//! process avoid even the encoding: see [`NodeClient`](crate::nodes::node_client::NodeClient). The router
//! also shares the placement map of the node: to encode and decode a map with 1,000 collections took 28 ms
//! (2026-12).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use flotilla_model::ids::NodeId;
use flotilla_model::placement::PlacementMap;
use flotilla_port::budget::Reservation;
use flotilla_port::{OwnerConnections, node_call, schedule};
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::shard::shard_server::Shard;
use flotilla_security::AuthenticatedChannel;
use flotilla_trace::Hop;
use futures::future::{BoxFuture, Either};
use hyper::body::Frame;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::ServiceExt as _;

use crate::nodes::call_queue::CallQueue;
use crate::nodes::task::AbortOnDrop;

/// The address of the node within the same process.
pub const INPROC: &str = "inproc";

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A transport to one node; see the module.
#[derive(Clone, Debug)]
pub enum NodeChannel {
    /// A network connection.
    Remote(Arc<RemoteNode>),
    /// The services of this process.
    Local(Services),
}

impl NodeChannel {
    /// Creates a transport over this connection. Must be called within a tokio runtime.
    pub fn remote(channel: impl Into<AuthenticatedChannel>) -> NodeChannel {
        let channel: AuthenticatedChannel = channel.into();
        NodeChannel::with_connections(channel.clone(), OwnerConnections::new(move || channel.clone()))
    }

    /// Creates a transport that uses `channel` only for calls without a tenant or a key.
    pub(crate) fn with_connections(channel: AuthenticatedChannel, owners: OwnerConnections) -> NodeChannel {
        let writes = CallQueue::new(channel.clone());
        let reads = CallQueue::new(channel.clone());
        NodeChannel::Remote(Arc::new(RemoteNode { channel, owners: Arc::new(owners), writes, reads }))
    }

    /// Returns a transport to `node` through the node at the other end of this connection.
    pub(crate) fn relayed_to(&self, node: NodeId) -> Option<NodeChannel> {
        match self {
            NodeChannel::Remote(remote) => {
                let direct = remote.owners.clone();
                let owners = OwnerConnections::new(move || direct.connect().relayed_to(node.0));
                Some(NodeChannel::with_connections(remote.channel.relayed_to(node.0), owners))
            }
            NodeChannel::Local(_) => None,
        }
    }

    /// Creates a transport to these services: `all` contains every service of the node, `shard` is its
    /// partition service. `maps` receives its placement maps.
    pub fn local(all: Routes, shard: impl Shard, maps: watch::Receiver<Arc<PlacementMap>>) -> NodeChannel {
        NodeChannel::Local(Services { all, shard: Arc::new(shard), maps })
    }
}

/// A connection to a node, and the queues of small calls to it.
#[derive(Debug)]
pub struct RemoteNode {
    channel: AuthenticatedChannel,
    owners: Arc<OwnerConnections>,
    pub(crate) writes: CallQueue,
    /// Separate, so that slow reads leave the backlog of the other stream to the writes.
    pub(crate) reads: CallQueue,
}

/// The services of the node within this process.
#[derive(Clone)]
pub struct Services {
    all: Routes,
    pub(crate) shard: Arc<dyn Shard>,
    pub(crate) maps: watch::Receiver<Arc<PlacementMap>>,
}

impl std::fmt::Debug for Services {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

impl tower::Service<Request<Body>> for NodeChannel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    /// Each call waits for its own connection instead.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self {
            NodeChannel::Remote(node) => {
                let is_read = READ_METHODS.contains(&request.uri().path());
                let response = match node_call::add_owner(&mut request) {
                    Some(owner) => Either::Left(node.owners.call(owner, request)),
                    None => Either::Right(node.channel.clone().oneshot(request)),
                };
                Box::pin(async move {
                    let mut response = response.await?;
                    node_call::collect_cost(response.headers_mut());
                    Ok(if is_read { response.map(ReservedFrames::body) } else { response })
                })
            }
            NodeChannel::Local(services) => {
                let mut request = request.map(SplitFrames::body);
                let outgoing = Hop::outgoing(&mut request);
                let incoming = Hop::incoming(&request, INPROC, false);
                let response = tower::Service::call(&mut services.all, request);
                let mut running =
                    AbortOnDrop(tokio::spawn(schedule::inherit(incoming.instrument_response(response))));
                Box::pin(outgoing.instrument_response(async move {
                    match (&mut running.0).await {
                        Ok(Ok(Ok(response))) => Ok(response.map(SplitFrames::body)),
                        Ok(Err(stop)) => Ok(Status::from(stop).into_http()),
                        Err(error) => Err(Status::internal(format!("local call failed: {error}")).into()),
                    }
                }))
            }
        }
    }
}

/// The methods of a node with large responses.
const READ_METHODS: [&str; 6] = [
    "/flotilla.shard.v2.Shard/Search",
    "/flotilla.shard.v2.Shard/Get",
    "/flotilla.shard.v2.Shard/Scan",
    "/flotilla.shard.v2.Shard/SearchBatch",
    "/flotilla.shard.v2.Shard/Aggregate",
    "/flotilla.shard.v2.Backups/Read",
];

/// Reserves the memory for the response of a node while it arrives, before the reader stores it.
struct ReservedFrames {
    body: Body,
    memory: Reservation,
}

impl ReservedFrames {
    fn body(body: Body) -> Body {
        Body::new(ReservedFrames { body, memory: Reservation::empty() })
    }
}

impl hyper::body::Body for ReservedFrames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &frame {
            self.memory.grow(frame.data_ref().map_or(0, Bytes::len))?;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Shorter messages fit into the buffer that the reader already has.
const SPLIT_MIN_BYTES: usize = 4 << 10;

/// Splits long messages in two frames, header first, as a network connection does. The reader reserves memory
/// for the message when it sees the header. If the whole message arrived in one frame, the reader would
/// reserve twice the memory and copy the message once more.
struct SplitFrames {
    body: Body,
    rest: Option<Bytes>,
}

impl SplitFrames {
    fn body(body: Body) -> Body {
        Body::new(SplitFrames { body, rest: None })
    }
}

impl hyper::body::Body for SplitFrames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let SplitFrames { body, rest } = &mut *self;
        if let Some(rest) = rest.take() {
            return Poll::Ready(Some(Ok(Frame::data(rest))));
        }
        Pin::new(body).poll_frame(context).map_ok(|frame| frame.map_data(|bytes| split_header(bytes, rest)))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_none() && self.body.is_end_stream()
    }
}

/// Returns the header of a large frame and stores the remainder in `rest`. Returns a small frame unchanged.
fn split_header(mut bytes: Bytes, rest: &mut Option<Bytes>) -> Bytes {
    if bytes.len() < SPLIT_MIN_BYTES {
        return bytes;
    }
    let header = bytes.split_to(PREFIX_BYTES);
    *rest = Some(bytes);
    header
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;
    use crate::tests::fake_node::FakeNode;

    #[tokio::test]
    async fn local_channel_behaves_like_connection() {
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter.set_service_status("here", tonic_health::ServingStatus::Serving).await;
        let local = |routes| {
            let node = FakeNode::new(1, &[]);
            HealthClient::new(NodeChannel::local(routes, node.clone(), node.maps()))
        };
        let mut client = local(Routes::new(health));
        let request = |service: &str| HealthCheckRequest { service: service.to_owned() };
        let response = client.check(request("here")).await.unwrap().into_inner();
        assert_eq!(response.status(), tonic_health::pb::health_check_response::ServingStatus::Serving);
        assert_eq!(client.check(request("nobody")).await.unwrap_err().code(), Code::NotFound);
        let mut empty_client = local(Routes::default());
        assert_eq!(empty_client.check(request("here")).await.unwrap_err().code(), Code::Unimplemented);
    }
}
