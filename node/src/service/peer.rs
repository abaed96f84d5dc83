//! gRPC service for other nodes, besides Raft: joining, changes of the catalogue, read indexes, hibernation,
//! digests, segments and status.

use std::time::Duration;

use flotilla_meta::catalogue::{Change, Outcome};
use flotilla_model::Violation;
use flotilla_model::ids::{META_GROUP, NodeId};
use flotilla_model::placement::{NodeState, PlacementMap};
use flotilla_model::ring::HASH_VERSION;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{map_to_wire, node_from_wire};
use flotilla_proto::peer::{self, peer_server};
use flotilla_raft::rollback::COMMAND_SET_HEADER;
use tonic::{Request, Response};

use super::former_process::{check_former_process, check_ordinal};
use super::node_handles::{NodeHandles, check_target};
use super::{RpcResult, digests, node_status, respond, segments, succession, time_left, with_timeout};

/// Maximum time to reach the leader on behalf of a joining node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The service: see the module.
pub(crate) struct PeerService {
    pub node: NodeHandles,
}

impl PeerService {
    /// Rejects a program that would skip log entries of this cluster.
    fn check_command_set(&self, supported: u32) -> Result<(), Violation> {
        if supported >= self.node.peers.locked_command_set(self.node.peers.node()) {
            return Ok(());
        }
        Err(Violation::new(
            "command_set",
            "the node runs an older version than the cluster: upgrade the node",
        ))
    }

    async fn add_node(&self, request: peer::JoinRequest) -> Result<peer::JoinResponse, ApiError> {
        let node = request.node.ok_or_else(|| Violation::new("node", "is missing"))?;
        let cluster = self.node.peers.cluster().to_string();
        if !request.cluster.is_empty() && request.cluster != cluster {
            let reason =
                format!("the data folder belongs to cluster {}, but this is {cluster}", request.cluster);
            return Err(Violation::new("cluster", reason).into());
        }
        if request.hash_version != u32::from(HASH_VERSION) {
            let reason = format!(
                "the node uses key hash version {}, but the cluster uses {HASH_VERSION}",
                request.hash_version
            );
            return Err(Violation::new("hash_version", reason).into());
        }
        self.check_command_set(request.command_set)?;
        let mut node = node_from_wire(node)?;
        node.state = NodeState::Active;
        let map = self.node.meta.map();
        check_former_process(&map, &self.node.peers, &node, request.boot).await?;
        // A removed node must learn of its removal, also if it has a successor.
        if !self.node.meta.read_catalogue(|catalogue| catalogue.is_removed(node.id)) {
            check_ordinal(&map, &self.node.peers, &node).await?;
        }
        // The meta group may need this address to elect a leader, which then stores it.
        self.node.peers.use_announced_address(&self.node.meta.map(), &node);
        // Until the first node is in the map, a new node would get the first node's id.
        if node.id == NodeId(0) && self.node.meta.map().nodes.is_empty() {
            return Err(ApiError::Unavailable(
                "the first node of the cluster is still starting: retry".to_owned(),
            ));
        }
        if node.id == NodeId(0) {
            succession::retire_former_nodes(&self.node.meta, &node, JOIN_TIMEOUT).await?;
        }
        // The change may run twice. This has no effect, as the node's identity is then known.
        match self.node.meta.submit(Change::AddNode(node), JOIN_TIMEOUT).await? {
            Outcome::Node(id) => {
                // Return a current map, not this node's possibly outdated one. The joining node deletes no
                // replica before its own map has this epoch.
                let map = self.node.meta.read_map(JOIN_TIMEOUT).await?;
                let placement = Some(map_to_wire(&map.members()));
                // This node may have applied the lock only now.
                self.check_command_set(request.command_set)?;
                Ok(peer::JoinResponse { id: id.0, cluster, placement })
            }
            other => Err(ApiError::Internal(format!("unexpected outcome of a join: {other:?}"))),
        }
    }
}

#[flotilla_proto::async_service]
impl peer_server::Peer for PeerService {
    async fn submit(&self, request: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        let timeout = time_left(&request);
        let peer::Envelope { to, body } = request.into_inner();
        if check_target(&self.node.peers, to.as_ref())? != META_GROUP {
            return Err(invalid(Violation::new("to.group", "only the meta group accepts changes")));
        }
        let body = with_timeout(timeout, self.node.meta.propose(body)).await?;
        Ok(Response::new(peer::Envelope { to: None, body: body.into() }))
    }

    async fn join(&self, request: Request<peer::JoinRequest>) -> RpcResult<peer::JoinResponse> {
        respond(time_left(&request), self.add_node(request.into_inner())).await
    }

    async fn read_indexes(
        &self,
        request: Request<peer::ReadIndexesRequest>,
    ) -> RpcResult<peer::ReadIndexesResponse> {
        if request.get_ref().cluster != self.node.peers.cluster().to_string() {
            return Err(ApiError::Unavailable("the request is for another cluster".to_owned()).into());
        }
        Ok(Response::new(self.node.registry.read_indexes(request.get_ref()).await))
    }

    async fn hibernate(
        &self,
        request: Request<peer::HibernateRequest>,
    ) -> RpcResult<peer::HibernateResponse> {
        let request = request.into_inner();
        check_target(&self.node.peers, request.to.as_ref())?;
        let from = NodeId(request.to.as_ref().map_or(0, |to| to.from));
        Ok(Response::new(self.node.registry.accept_hibernation(from, &request)))
    }

    async fn contact(&self, request: Request<peer::ContactRequest>) -> RpcResult<peer::ContactResponse> {
        let command_set =
            request.metadata().get(COMMAND_SET_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        let peer::ContactRequest { to, seen, wants_logs } = request.into_inner();
        check_target(&self.node.peers, to.as_ref())?;
        let guard = self.node.peers.guard();
        seen.into_iter().for_each(|mark| guard.record(mark));
        let condition = self.node.peers.contacts().condition(self.node.peers.node());
        let mut response = peer::ContactResponse {
            wall_ms: flotilla_env::clock::wall_millis(),
            is_stopping: condition.is_stopping,
            speed: Some(condition.speed),
            mark: Some(self.node.registry.folder_mark()),
            seen: to.and_then(|to| guard.seen(NodeId(to.from))),
            ..Default::default()
        };
        if wants_logs {
            // An older program opens a copy from before the upgrade. Without a reply, it accepts no entry.
            self.check_command_set(command_set.unwrap_or(0)).map_err(ApiError::from)?;
            let map = self.node.meta.map();
            let members =
                PlacementMap { epoch: map.epoch, nodes: map.nodes.clone(), ..PlacementMap::default() };
            response.members = Some(map_to_wire(&members));
            response.logs = self.node.registry.log_ends(&self.node.meta.group())?;
        }
        Ok(Response::new(response))
    }

    async fn digest(&self, request: Request<peer::DigestRequest>) -> RpcResult<peer::DigestResponse> {
        let timeout = time_left(&request);
        let request = request.into_inner();
        check_target(&self.node.peers, request.to.as_ref())?;
        respond(timeout, digests::answer(&self.node.registry, request, timeout)).await
    }

    async fn held_objects(&self, request: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        let timeout = time_left(&request);
        let peer::Envelope { to, body } = request.into_inner();
        let id = check_target(&self.node.peers, to.as_ref())?;
        respond(timeout, segments::held_objects(&self.node.registry, id, &body, timeout)).await
    }

    async fn read_segment(
        &self,
        request: Request<peer::ReadSegmentRequest>,
    ) -> RpcResult<peer::ReadSegmentResponse> {
        let timeout = time_left(&request);
        let request = request.into_inner();
        let id = check_target(&self.node.peers, request.to.as_ref())?;
        respond(timeout, segments::read(&self.node.registry, id, request, timeout)).await
    }

    async fn status(&self, request: Request<peer::StatusRequest>) -> RpcResult<peer::StatusResponse> {
        Ok(Response::new(node_status::own_status(&self.node, request.get_ref())))
    }
}
