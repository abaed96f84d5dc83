//! Opens a node, and answers other nodes meanwhile.
//!
//! A new node listens on its peer port before it has joined a cluster, and answers that it belongs to none. A
//! member listens only after it has opened its data: until then, it does not answer at all. So the node that
//! may create a cluster can wait until it has an answer from each of its seeds.

use std::net::SocketAddr;

use anyhow::bail;
use flotilla_node::server::{Node, Options, belongs_to_cluster, joining_peer_routes};
use flotilla_port::PortServer;
use tokio::net::{TcpListener, TcpSocket};

/// Opens the node. Returns it with the listener of its peer port.
///
/// # Errors
/// If the node cannot be opened or has not joined a cluster in time, or if the port cannot listen.
pub async fn open(
    options: Options,
    port: &PortServer,
    socket: TcpSocket,
    address: SocketAddr,
) -> anyhow::Result<(Node, TcpListener)> {
    if belongs_to_cluster(&options.data_dir) {
        return Ok((Node::open(options).await?, super::listen(socket, address)?));
    }
    let trust = options.cluster.as_ref().map(|cluster| cluster.trust.clone()).unwrap_or_default();
    let routes = joining_peer_routes(&trust).into_axum_router();
    // Both listeners use the same socket, so the port stays open when the first one ends.
    let listener = super::listen(socket, address)?.into_std()?;
    let while_joining = TcpListener::from_std(listener.try_clone()?)?;
    let node = tokio::select! {
        node = Node::open(options) => node?,
        () = port.listen(while_joining, routes, std::future::pending()) => bail!("the peer port was closed"),
    };
    Ok((node, TcpListener::from_std(listener)?))
}
