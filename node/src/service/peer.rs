//! gRPC service for other nodes, besides Raft: joining, changes of the catalogue, read indexes, hibernation,
//! digests and status.

use std::sync::Arc;
use std::time::Duration;

use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::{Change, Outcome};
use flotilla_model::Violation;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::placement::{NodeState, PlacementMap};
use flotilla_model::ring::HASH_VERSION;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{map_to_wire, node_from_wire};
use flotilla_proto::peer::{self, peer_server};
use flotilla_raft::peers::Peers;
use tonic::{Request, Response, Status};

use super::former_process::{check_former_process, check_ordinal};
use super::raft_groups::check_target;
use super::{digests, node_status, succession, time_left, with_timeout};
use crate::partition::registry::Registry;

/// Maximum time to reach the leader on behalf of a joining node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The service: see the module.
pub struct PeerService {
    registry: Arc<Registry>,
    meta: Arc<MetaGroup>,
    peers: Arc<Peers>,
}

impl PeerService {
    /// Creates the service for this node.
    pub fn new(registry: Arc<Registry>, meta: Arc<MetaGroup>, peers: Arc<Peers>) -> PeerService {
        PeerService { registry, meta, peers }
    }

    async fn add_node(&self, request: peer::JoinRequest) -> Result<peer::JoinResponse, ApiError> {
        let node = request.node.ok_or_else(|| Violation::new("node", "is missing"))?;
        let cluster = self.peers.cluster().to_string();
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
        let mut node = node_from_wire(node)?;
        node.state = NodeState::Active;
        let map = self.meta.map();
        check_former_process(&map, &self.peers, &node, request.boot).await?;
        check_ordinal(&map, &self.peers, &node).await?;
        // The meta group may need this address to elect a leader, which then stores it.
        self.peers.use_announced_address(&self.meta.map(), &node);
        // Until the first node is in the map, a new node would get the first node's id.
        if node.id == NodeId(0) && self.meta.map().nodes.is_empty() {
            return Err(ApiError::Unavailable(
                "the first node of the cluster is still starting: retry".to_owned(),
            ));
        }
        if node.id == NodeId(0) {
            succession::retire_former_nodes(&self.meta, &node, JOIN_TIMEOUT).await?;
        }
        // The change may run twice. This has no effect, as the node's identity is then known.
        match self.meta.submit(Change::AddNode(node), JOIN_TIMEOUT).await? {
            Outcome::Node(id) => {
                // Return a current map, not this node's possibly outdated one. The joining node deletes
                // replicas that the map does not assign to it.
                let placement = Some(map_to_wire(&*self.meta.read_map(JOIN_TIMEOUT).await?));
                Ok(peer::JoinResponse { id: id.0, cluster, placement })
            }
            other => Err(ApiError::Internal(format!("unexpected outcome of a join: {other:?}"))),
        }
    }
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    async fn submit(&self, request: Request<peer::Envelope>) -> Result<Response<peer::Envelope>, Status> {
        let timeout = time_left(&request);
        let peer::Envelope { to, body } = request.into_inner();
        if check_target(&self.peers, to.as_ref())? != META_GROUP {
            return Err(invalid(Violation::new("to.group", "only the meta group accepts changes")));
        }
        let body = with_timeout(timeout, self.meta.propose(body)).await?;
        Ok(Response::new(peer::Envelope { to: None, body: body.into() }))
    }

    async fn join(
        &self,
        request: Request<peer::JoinRequest>,
    ) -> Result<Response<peer::JoinResponse>, Status> {
        let timeout = time_left(&request);
        Ok(Response::new(with_timeout(timeout, self.add_node(request.into_inner())).await?))
    }

    async fn read_indexes(
        &self,
        request: Request<peer::ReadIndexesRequest>,
    ) -> Result<Response<peer::ReadIndexesResponse>, Status> {
        let peer::ReadIndexesRequest { cluster, partitions, .. } = request.into_inner();
        if cluster != self.peers.cluster().to_string() {
            return Err(ApiError::Unavailable("the request is for another cluster".to_owned()).into());
        }
        let partitions: Vec<PartitionId> = partitions.into_iter().map(PartitionId).collect();
        let indexes = self.registry.read_indexes(&partitions).await;
        Ok(Response::new(peer::ReadIndexesResponse { indexes }))
    }

    async fn hibernate(
        &self,
        request: Request<peer::HibernateRequest>,
    ) -> Result<Response<peer::HibernateResponse>, Status> {
        let peer::HibernateRequest { to, groups } = request.into_inner();
        check_target(&self.peers, to.as_ref())?;
        let from = NodeId(to.map_or(0, |to| to.from));
        let accepted = self.registry.accept_hibernation(from, &groups);
        Ok(Response::new(peer::HibernateResponse { accepted }))
    }

    async fn contact(
        &self,
        request: Request<peer::ContactRequest>,
    ) -> Result<Response<peer::ContactResponse>, Status> {
        let peer::ContactRequest { to, seen, wants_logs } = request.into_inner();
        check_target(&self.peers, to.as_ref())?;
        let guard = self.peers.guard();
        seen.into_iter().for_each(|mark| guard.record(mark));
        let mut response = peer::ContactResponse {
            mark: Some(self.registry.folder_mark()),
            seen: to.and_then(|to| guard.seen(NodeId(to.from))),
            ..Default::default()
        };
        if wants_logs {
            let map = self.meta.map();
            let members =
                PlacementMap { epoch: map.epoch, nodes: map.nodes.clone(), ..PlacementMap::default() };
            response.members = Some(map_to_wire(&members));
            response.logs = self.registry.log_ends(&self.meta.group())?;
        }
        Ok(Response::new(response))
    }

    async fn digest(
        &self,
        request: Request<peer::DigestRequest>,
    ) -> Result<Response<peer::DigestResponse>, Status> {
        let timeout = time_left(&request);
        let request = request.into_inner();
        check_target(&self.peers, request.to.as_ref())?;
        Ok(Response::new(with_timeout(timeout, digests::answer(&self.registry, request, timeout)).await?))
    }

    async fn status(
        &self,
        request: Request<peer::StatusRequest>,
    ) -> Result<Response<peer::StatusResponse>, Status> {
        Ok(Response::new(node_status::own_status(&self.registry, &self.meta, &self.peers, request.get_ref())))
    }
}
