//! Connections to the other nodes.
//!
//! The placement map contains the addresses; [`Peers::update_addresses`] applies each newer map. A channel
//! connects on first use and resolves the host name on each attempt. It reconnects when the address changes
//! or the connection breaks. For each peer there are [`CONNECTIONS`] connections for groups, each with an
//! [`AppendQueue`] for appends. The first one is for votes and heartbeats, so that large appends do not delay
//! them; the second one is for small appends, and the others are for large ones. One more connection is for
//! bulk data (Raft snapshots, segments and moved rows).
//!
//! If many nodes change their addresses at once, the meta group has no quorum to store the new ones. Each
//! node therefore also uses the addresses that the others announce to it ([`Peers::use_announced_address`]),
//! until the map changes.
//!
//! Every call contains the cluster and the intended node ([`Peers::recipient`]). A process that has taken
//! over an address rejects calls for another node.

pub mod append_queue;
pub mod contacts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::placement::{Node, PlacementMap};
use flotilla_port::OwnerConnections;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer;
use flotilla_proto::peer::peer_client::PeerClient;
use flotilla_proto::peer::raft_client::RaftClient;
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_proto::shard::shard_client::ShardClient;
use flotilla_security::{AuthenticatedChannel, ClusterTrust};
use parking_lot::{Mutex, RwLock};
use tonic::transport::Endpoint;
use uuid::Uuid;

use self::append_queue::{AppendClient, AppendQueue};
use self::contacts::Contacts;
use crate::rollback::RollbackGuard;

/// Number of connections to each peer for groups.
pub const CONNECTIONS: usize = 4;
/// Maximum size of the entries of an append that does not wait behind large ones, in bytes.
const SMALL_APPEND_BYTES_MAX: usize = 64 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Interval and timeout of keepalive pings. Servers must accept pings at this interval.
pub const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(5));
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Connections to all other nodes, see the module docs.
pub struct Peers {
    node: NodeId,
    cluster: Uuid,
    trust: ClusterTrust,
    connections: RwLock<BTreeMap<NodeId, PeerConnections>>,
    announced: Mutex<BTreeMap<NodeId, AnnouncedNode>>,
    foreign_call_logged: Once,
    lost: BTreeSet<NodeId>,
    contacts: Contacts,
    guard: Arc<RollbackGuard>,
    wakeups: AtomicU64,
    version: Arc<ClusterVersion>,
}

/// The command sets that the meta group has established on this node. Both only increase.
#[derive(Debug, Default)]
pub struct ClusterVersion {
    /// Programs without this set do not open the data folder of this node.
    pub locked: AtomicU32,
    /// All nodes have locked this set, so leaders write it.
    pub active: AtomicU32,
}

impl ClusterVersion {
    /// Whether all present and future nodes have this command set.
    pub fn is_active(&self, command_set: u32) -> bool {
        self.active.load(Ordering::SeqCst) >= command_set
    }
}

/// A node with the address that it has announced.
struct AnnouncedNode {
    node: Node,
    /// Its entry in the placement map at that time.
    former: Node,
}

struct PeerConnections {
    peer_address: String,
    address: String,
    /// For votes and other single calls.
    calls: AuthenticatedChannel,
    /// For appends. The first one is for heartbeats.
    append_queues: Vec<AppendQueue>,
    bulk: AuthenticatedChannel,
    data: AuthenticatedChannel,
    /// For the calls of routers that do not reach the node themselves.
    relay: Arc<OwnerConnections>,
    /// For changes of the catalogue. They can be large, and must not delay votes and heartbeats.
    submissions: AuthenticatedChannel,
}

impl Peers {
    /// Creates an empty set of peers. `node` is this node, `trust` contains its credentials.
    pub fn new(node: NodeId, cluster: Uuid, trust: ClusterTrust) -> Peers {
        Peers {
            node,
            cluster,
            trust,
            connections: RwLock::default(),
            announced: Mutex::default(),
            foreign_call_logged: Once::new(),
            lost: BTreeSet::new(),
            contacts: Contacts::default(),
            guard: Arc::new(RollbackGuard::new(node)),
            wakeups: AtomicU64::new(0),
            version: Arc::default(),
        }
    }

    /// Returns the command sets of this node and of its cluster.
    pub fn version(&self) -> &Arc<ClusterVersion> {
        &self.version
    }

    /// Returns the [locked](ClusterVersion::locked) command set of any node; 0 if it is unknown.
    pub fn locked_command_set(&self, node: NodeId) -> u32 {
        if node == self.node {
            return self.version.locked.load(Ordering::SeqCst);
        }
        let locked =
            self.with_peer(node, |peer| peer.append_queues.iter().map(AppendQueue::locked_command_set).max());
        locked.ok().flatten().unwrap_or(0)
    }

    /// Returns a number that increases whenever a group of this node opens or needs attention after a
    /// hibernation.
    pub fn wakeups(&self) -> u64 {
        self.wakeups.load(Ordering::SeqCst)
    }

    /// Increases [`Peers::wakeups`].
    pub fn count_wakeup(&self) {
        self.wakeups.fetch_add(1, Ordering::SeqCst);
    }

    /// Excludes the nodes that a recovery has recorded as lost. This node never connects to them.
    pub fn without_lost(self, lost: BTreeSet<NodeId>) -> Peers {
        Peers { lost, ..self }
    }

    /// Whether a recovery has recorded `node` as lost. Its calls must be rejected.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.lost.contains(&node)
    }

    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the other nodes that have an address.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.connections.read().keys().copied().collect()
    }

    /// Returns which other nodes answer.
    pub fn contacts(&self) -> &Contacts {
        &self.contacts
    }

    /// Returns the protection against a start from an old copy of the data folder.
    pub fn guard(&self) -> &RollbackGuard {
        &self.guard
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> Uuid {
        self.cluster
    }

    /// Returns the credentials for other nodes.
    pub fn trust(&self) -> &ClusterTrust {
        &self.trust
    }

    /// Logs the first call for a node of another cluster.
    pub fn log_foreign_call(&self, cluster: &str) {
        self.foreign_call_logged.call_once(|| {
            tracing::warn!(
                cluster,
                own_cluster = %self.cluster,
                "members of another cluster call this node. If it has lost its data folder, it has created a second cluster: stop it, \
                 delete its new data folder, and start it with --seed HOST:PORT of a member"
            );
        });
    }

    /// Connects to a member at the address that it has announced. `map` is the current placement map; the
    /// announced address is used until a later map changes the addresses of the member.
    pub fn use_announced_address(&self, map: &PlacementMap, node: &Node) {
        let Some(former) = map.node(node.id).filter(|former| former.uuid == node.uuid) else { return };
        let announced = AnnouncedNode { node: node.clone(), former: former.clone() };
        let mut all_announced = self.announced.lock();
        all_announced.insert(node.id, announced);
        // Only this node: `map` can be older than the one that determined the other connections.
        self.connect(&mut self.connections.write(), node);
    }

    /// Returns the peer address that a member has announced, or else the one in its entry of the map.
    pub fn peer_address(&self, node: &Node) -> String {
        let announced = self.announced.lock();
        announced.get(&node.id).map_or(node, |announced| &announced.node).peer_address.clone()
    }

    /// Updates the addresses from a placement map, and removes nodes that are not in it.
    pub fn update_addresses(&self, map: &PlacementMap) {
        let mut announced = self.announced.lock();
        announced.retain(|id, AnnouncedNode { former, .. }| {
            map.node(*id).is_some_and(|node| {
                node.peer_address == former.peer_address && node.address == former.address
            })
        });
        let mut connections = self.connections.write();
        connections.retain(|id, _| map.node(*id).is_some());
        self.contacts.retain(|id| id == self.node || map.node(id).is_some());
        // Ids are never reused. The map can be too old to contain the highest ones.
        let highest = map.nodes.iter().map(|node| node.id).max();
        self.guard.retain(|id| map.node(id).is_some() || Some(id) > highest);
        for node in &map.nodes {
            let node = announced.get(&node.id).map_or(node, |announced| &announced.node);
            self.connect(&mut connections, node);
        }
    }

    /// Creates the connections to another node, unless they exist for its present addresses.
    fn connect(&self, connections: &mut BTreeMap<NodeId, PeerConnections>, node: &Node) {
        let is_current = connections
            .get(&node.id)
            .is_some_and(|peer| peer.peer_address == node.peer_address && peer.address == node.address);
        if node.id == self.node || is_current || node.peer_address.is_empty() || self.is_lost(node.id) {
            return;
        }
        match self.open_connections(node.id, &node.peer_address, &node.address) {
            Ok(opened) => drop(connections.insert(node.id, opened)),
            Err(error) => tracing::warn!(node = node.id.0, %error, "ignoring a node with an invalid address"),
        }
    }

    /// Replaces the connections to `node`, so that its host name is resolved again. A connection to another
    /// process at its former IP address would otherwise stay open.
    pub fn reconnect(&self, node: NodeId) {
        if let Some(peer) = self.connections.write().get_mut(&node)
            && let Ok(opened) = self.open_connections(node, &peer.peer_address, &peer.address)
        {
            *peer = opened;
        }
    }

    fn open_connections(
        &self,
        node: NodeId,
        peer_address: &str,
        address: &str,
    ) -> Result<PeerConnections, tonic::transport::Error> {
        assert_ne!(node, self.node, "a node has no connections to itself");
        let peer_endpoint = endpoint(peer_address, &self.trust)?;
        let trust = self.trust.clone();
        let relay = Arc::new(OwnerConnections::new(move || trust.connect_lazy(&peer_endpoint)));
        let connect = || relay.connect();
        let calls = connect();
        let channels =
            std::iter::once(calls.clone()).chain(std::iter::repeat_with(connect)).take(CONNECTIONS);
        let append_queues = channels
            .map(|channel| AppendQueue::new(channel, self.recipient(node, META_GROUP), self.guard.clone()))
            .collect();
        Ok(PeerConnections {
            peer_address: peer_address.to_owned(),
            address: address.to_owned(),
            calls,
            append_queues,
            bulk: connect(),
            data: self.trust.connect_lazy(&endpoint(address, &self.trust)?),
            submissions: connect(),
            relay,
        })
    }

    fn with_peer<T>(&self, node: NodeId, select: impl FnOnce(&PeerConnections) -> T) -> Result<T, ApiError> {
        let connections = self.connections.read();
        let peer = connections.get(&node);
        peer.map(select)
            .ok_or_else(|| ApiError::Unavailable(format!("the address of node {node} is unknown")))
    }

    /// Returns the recipient of a call: cluster, node and group.
    pub fn recipient(&self, node: NodeId, group: PartitionId) -> peer::To {
        peer::To { cluster: self.cluster.to_string(), node: node.0, group: group.0, from: self.node.0 }
    }

    /// Returns the append stream to `node` for `bytes` bytes of entries of `group`. `None` selects the one
    /// for heartbeats.
    pub fn append_client(
        &self,
        node: NodeId,
        group: Option<PartitionId>,
        bytes: usize,
    ) -> Result<AppendClient, ApiError> {
        let index = match group {
            None => 0,
            Some(_) if bytes <= SMALL_APPEND_BYTES_MAX => 1,
            Some(group) => 2 + group.0 as usize % (CONNECTIONS - 2),
        };
        self.with_peer(node, |peer| peer.append_queues[index].client())
    }

    /// Whether `node` has answered an append or a heartbeat after this time.
    pub fn has_answered_since(&self, node: NodeId, time: clock::Instant) -> bool {
        let is_later = |queue: &AppendQueue| queue.answered_at() > Some(time);
        self.with_peer(node, |peer| peer.append_queues.iter().any(is_later)).unwrap_or(false)
    }

    /// Returns the newest set of commands that `node` can apply, or `None` if it has not answered an append
    /// yet.
    pub fn command_set(&self, node: NodeId) -> Option<u32> {
        // After an upgrade of the node, an unused stream still has the former value.
        self.with_peer(node, |peer| peer.append_queues.iter().filter_map(AppendQueue::command_set).max())
            .ok()?
    }

    /// Returns a client for the Raft service of `node`, for votes.
    pub fn raft(&self, node: NodeId) -> Result<RaftClient<AuthenticatedChannel>, ApiError> {
        let client = RaftClient::new(self.with_peer(node, |peer| peer.calls.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns a client for the Raft service of `node` on the connection for bulk data.
    pub fn bulk(&self, node: NodeId) -> Result<RaftClient<AuthenticatedChannel>, ApiError> {
        let client = RaftClient::new(self.with_peer(node, |peer| peer.bulk.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns a client for the peer service of `node`.
    pub fn peer(&self, node: NodeId) -> Result<PeerClient<AuthenticatedChannel>, ApiError> {
        let client = PeerClient::new(self.with_peer(node, |peer| peer.calls.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Like [`Peers::peer`], on the connection for changes of the catalogue.
    pub fn submissions(&self, node: NodeId) -> Result<PeerClient<AuthenticatedChannel>, ApiError> {
        let client = PeerClient::new(self.with_peer(node, |peer| peer.submissions.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Like [`Peers::peer`], on the connection for bulk data.
    pub fn segments(&self, node: NodeId) -> Result<PeerClient<AuthenticatedChannel>, ApiError> {
        let client = PeerClient::new(self.with_peer(node, |peer| peer.bulk.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns the connections to the peer port of `node` for relayed calls of routers.
    pub fn relay(&self, node: NodeId) -> Result<Arc<OwnerConnections>, ApiError> {
        self.with_peer(node, |peer| peer.relay.clone())
    }

    /// Returns a client for the shard service of `node`, which routers also use.
    pub fn shard(&self, node: NodeId) -> Result<ShardClient<AuthenticatedChannel>, ApiError> {
        let client = ShardClient::new(self.with_peer(node, |peer| peer.data.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns a client for the meta service of `node`, which routers also use.
    pub fn meta(&self, node: NodeId) -> Result<MetaClient<AuthenticatedChannel>, ApiError> {
        let client = MetaClient::new(self.with_peer(node, |peer| peer.data.clone())?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}

/// Returns the connection settings for an address `host:port`.
pub fn endpoint(address: &str, trust: &ClusterTrust) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(trust.url(address))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE.0)
        .keep_alive_timeout(KEEPALIVE.1)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn peers_match_placement_map() {
        let peers = Peers::new(NodeId(1), Uuid::nil(), ClusterTrust::default());
        let node = |id, address: &str| {
            let mut node = Node::new(NodeId(id), Uuid::from_u128(id.into()), "127.0.0.1:2");
            node.peer_address = address.to_owned();
            node
        };
        let map = |nodes| PlacementMap { nodes, ..Default::default() };
        peers.update_addresses(&map(vec![
            node(1, "127.0.0.1:1"),
            node(2, "127.0.0.1:1"),
            node(3, "no address"),
        ]));
        assert!(peers.peer(NodeId(2)).is_ok());
        assert!(peers.peer(NodeId(1)).is_err() && peers.peer(NodeId(3)).is_err());
        peers.update_addresses(&map(vec![node(3, "127.0.0.1:1")]));
        assert!(peers.peer(NodeId(2)).is_err() && peers.shard(NodeId(3)).is_ok());
    }

    #[tokio::test]
    async fn announced_address_is_used_until_the_map_changes() {
        let peers = Peers::new(NodeId(1), Uuid::nil(), ClusterTrust::default());
        let node = |uuid, port: u16| {
            let mut node = Node::new(NodeId(2), Uuid::from_u128(uuid), "127.0.0.1:2");
            node.peer_address = format!("127.0.0.1:{port}");
            node
        };
        let map = |node| PlacementMap { nodes: vec![node], ..Default::default() };
        let connected = || peers.with_peer(NodeId(2), |peer| peer.peer_address.clone()).unwrap();
        peers.update_addresses(&map(node(7, 1)));
        peers.use_announced_address(&map(node(7, 1)), &node(8, 5));
        assert_eq!(connected(), "127.0.0.1:1", "the identity differs");
        peers.use_announced_address(&map(node(7, 1)), &node(7, 5));
        peers.update_addresses(&map(node(7, 1)));
        assert_eq!((connected(), peers.peer_address(&node(7, 1))), (node(7, 5).peer_address, connected()));
        peers.use_announced_address(&map(node(7, 1)), &node(7, 1));
        let moved = Node { address: "127.0.0.1:3".to_owned(), ..node(7, 1) };
        peers.update_addresses(&map(moved.clone()));
        assert_eq!(peers.with_peer(NodeId(2), |peer| peer.address.clone()).unwrap(), moved.address);
        peers.update_addresses(&map(node(7, 9)));
        assert_eq!((connected(), peers.peer_address(&node(7, 9))), (node(7, 9).peer_address, connected()));
    }
}
