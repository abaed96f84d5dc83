//! A cache of connections to nodes, by address. Connections are opened at the first call; tonic reopens them
//! when they break.
//!
//! An address is `host:port`, resolved at each connection attempt, or `inproc` for the node within this
//! process. The calls to a node that the router does not reach go through another node: see
//! [`Pool::set_relay`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::placement::PlacementMap;
use flotilla_port::OwnerConnections;
use flotilla_port::schedule::PacedExecutor;
use flotilla_proto::access::older_peer;
use flotilla_proto::api_error::{ApiError, status_text};
use flotilla_proto::shard::backups_client::BackupsClient;
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_security::ClusterTrust;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::nodes::node_channel::{INPROC, NodeChannel};
use crate::nodes::node_client::NodeClient;

/// Maximum number of connections in the cache. A full cache is emptied, and connections are reopened when
/// they are needed.
const CHANNELS_MAX: usize = 4_096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A relay that is not set again within this time is no longer used.
const RELAY_LIFETIME: Duration = Duration::from_secs(10);

/// Flow control windows, in bytes: received but unread data of one call, and of one connection.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Each frame of a response costs a system call. On a slow link, a larger one would delay the pings.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// The way to a node through another one.
#[derive(Debug)]
struct Relay {
    /// Address of the relaying node.
    via: String,
    node: NodeId,
    channel: NodeChannel,
    set_at: Instant,
}

/// The connections to the nodes.
#[derive(Debug, Default)]
pub struct Pool {
    inproc: Option<NodeChannel>,
    trust: ClusterTrust,
    channels: Mutex<HashMap<String, NodeChannel>>,
    /// On their own connections, polls never wait behind data.
    poll_channels: Mutex<HashMap<String, NodeChannel>>,
    /// By the address of the node that the router does not reach.
    relays: RwLock<HashMap<String, Relay>>,
    /// Addresses where a node of another cluster answers.
    foreign: RwLock<HashSet<String>>,
}

impl Pool {
    /// Creates a pool. `inproc` connects to the node within this process, if there is one. `trust` contains
    /// the credentials and TLS settings for the other nodes.
    pub fn new(inproc: Option<NodeChannel>, trust: ClusterTrust) -> Pool {
        Pool { inproc, trust, ..Pool::default() }
    }

    /// Returns the transport to the node at `address`: its relay, or else its own connection.
    ///
    /// # Errors
    /// `INTERNAL` if the address is invalid.
    pub fn channel(&self, address: &str) -> Result<NodeChannel, Status> {
        self.relay(address).map_or_else(|| self.connection(address), Ok)
    }

    /// Returns the transport through another node, if the calls to `address` need one.
    pub(crate) fn relay(&self, address: &str) -> Option<NodeChannel> {
        let relays = self.relays.read();
        let relay = relays.get(address).filter(|relay| relay.set_at.elapsed() < RELAY_LIFETIME)?;
        Some(relay.channel.clone())
    }

    /// Sends the calls to `node`, which has the `address`, through the node at `via`.
    pub(crate) fn set_relay(&self, address: &str, node: NodeId, via: &str) {
        let mut relays = self.relays.write();
        relays.retain(|_, relay| relay.set_at.elapsed() < RELAY_LIFETIME);
        if let Some(relay) = relays.get_mut(address).filter(|relay| relay.via == via && relay.node == node) {
            relay.set_at = Instant::now();
        } else if let Some(channel) = self.connection(via).ok().and_then(|channel| channel.relayed_to(node)) {
            tracing::warn!(address, via, "the router does not reach a node: another node relays the calls");
            relays.insert(
                address.to_owned(),
                Relay { via: via.to_owned(), node, channel, set_at: Instant::now() },
            );
        }
    }

    /// Sends the calls to `address` over its own connection again.
    pub(crate) fn remove_relay(&self, address: &str) {
        // After its retransmissions, the former connection can stay silent for a long time.
        if self.relays.write().remove(address).is_some() {
            self.channels.lock().remove(address);
        }
    }

    /// Lets the next call resolve `address` again. Running calls keep their connection.
    pub(crate) fn reconnect(&self, address: &str) {
        self.channels.lock().remove(address);
        self.poll_channels.lock().remove(address);
    }

    /// Returns the connection to `address`. Has the errors of [`Pool::channel`].
    pub(crate) fn connection(&self, address: &str) -> Result<NodeChannel, Status> {
        self.cached(&self.channels, address)
    }

    /// Like [`Pool::connection`], for polls.
    pub(crate) fn poll_connection(&self, address: &str) -> Result<NodeChannel, Status> {
        self.cached(&self.poll_channels, address)
    }

    fn cached(
        &self,
        channels: &Mutex<HashMap<String, NodeChannel>>,
        address: &str,
    ) -> Result<NodeChannel, Status> {
        let mut channels = channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let channel = self.connect(address)?;
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Returns the placement maps of the node at `address`, if it runs in this process.
    pub(crate) fn local_maps(&self, address: &str) -> Option<watch::Receiver<Arc<PlacementMap>>> {
        match &self.inproc {
            Some(NodeChannel::Local(services)) if address == INPROC => Some(services.maps.clone()),
            _ => None,
        }
    }

    /// Records whether a node of another cluster answers at `address`. Returns whether this has changed.
    pub(crate) fn set_foreign(&self, address: &str, is_foreign: bool) -> bool {
        if self.is_foreign(address) == is_foreign {
            return false;
        }
        let mut foreign = self.foreign.write();
        if !is_foreign {
            return foreign.remove(address);
        }
        if foreign.len() >= CHANNELS_MAX {
            foreign.clear();
        }
        foreign.insert(address.to_owned())
    }

    /// Whether a node of another cluster answers at `address`.
    pub(crate) fn is_foreign(&self, address: &str) -> bool {
        self.foreign.read().contains(address)
    }

    /// Returns a client for the partition service at `address`.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a node of another cluster answers there, and `INTERNAL` if the address is invalid.
    pub fn shard(&self, address: &str) -> Result<NodeClient, Status> {
        // The node in this process needs no lookup of its connection.
        if address == INPROC
            && let Some(client) = self.inproc.as_ref().and_then(NodeClient::direct)
        {
            return Ok(client);
        }
        if self.is_foreign(address) {
            return Err(foreign_node(address));
        }
        self.channel(address).map(NodeClient::new)
    }

    /// Returns a client for the meta service at `address`.
    pub fn meta(&self, address: &str) -> Result<MetaClient<NodeChannel>, Status> {
        let client = MetaClient::new(self.channel(address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns a client for the backup service at `address`. Has the errors of [`Pool::shard`].
    pub(crate) fn backups(&self, address: &str) -> Result<BackupsClient<NodeChannel>, Status> {
        if self.is_foreign(address) {
            return Err(foreign_node(address));
        }
        Ok(BackupsClient::new(self.channel(address)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Describes why a call to the node at `address` failed with `status`.
    pub(crate) async fn describe_failure(&self, address: &str, status: &Status) -> String {
        let rejection =
            self.trust.certificate_rejection(address, status).await.or_else(|| older_peer(status));
        format!("{address}: {}", rejection.unwrap_or_else(|| status_text(status)))
    }

    fn connect(&self, address: &str) -> Result<NodeChannel, Status> {
        if address == INPROC {
            let reason = "address `inproc`: this process runs no shard node";
            return self.inproc.clone().ok_or_else(|| Status::internal(reason));
        }
        let endpoint = Endpoint::from_shared(self.trust.url(address))
            .map_err(|e| Status::internal(format!("`{address}` is not a valid node address: {e}")))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let trust = self.trust.clone();
        let owners = OwnerConnections::new(move || {
            trust.connect_lazy(&endpoint.clone().executor(PacedExecutor::default()))
        });
        Ok(NodeChannel::with_connections(owners.connect(), owners))
    }
}

/// Returns the error for a call to a node of another cluster.
pub(crate) fn foreign_node(address: &str) -> Status {
    ApiError::Unavailable(format!("the node at {address} belongs to another cluster")).into()
}

/// Whether connections use a simulated network.
pub(crate) fn is_simulated() -> bool {
    flotilla_security::VIRTUAL_NETWORK.get().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn invalid_address_is_rejected() {
        let pool = Pool::new(None, ClusterTrust::default());
        assert!(pool.channel("host:15002").is_ok());
        assert!(pool.channel("no address").is_err());
        assert!(pool.channel(INPROC).is_err());
    }

    #[tokio::test]
    async fn partitions_of_another_cluster_are_not_called() {
        let pool = Pool::new(None, ClusterTrust::default());
        assert!(pool.set_foreign("host:1", true) && !pool.set_foreign("host:1", true));
        assert_eq!(pool.shard("host:1").err().map(|status| status.code()), Some(tonic::Code::Unavailable));
        assert!(pool.shard("host:2").is_ok());
        assert!(pool.set_foreign("host:1", false) && pool.shard("host:1").is_ok());
    }
}
