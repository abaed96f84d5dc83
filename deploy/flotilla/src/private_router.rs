//! Starts the routers through which the background work of a node calls the cluster.

use std::sync::Arc;

use flotilla_client::Client;
use flotilla_node::server::Node;
use flotilla_router::nodes::node_channel::NodeChannel;
use flotilla_router::{Options, Router, server};
use tokio::sync::oneshot;

/// A node, and the options of a router without ports in its process.
#[derive(Clone)]
pub struct PrivateRouter {
    pub node: Arc<Node>,
    pub options: Options,
}

impl PrivateRouter {
    pub fn node_channel(&self) -> NodeChannel {
        NodeChannel::local(self.node.guarded_routes(), self.node.shard(), self.node.maps())
    }

    pub fn start(&self) -> anyhow::Result<Arc<Router>> {
        Ok(Router::start(self.options.clone(), Some(self.node_channel()), prometheus::Registry::new())?)
    }

    /// Starts a router, and returns a client with all rights.
    pub fn connect(&self) -> anyhow::Result<Client> {
        let router = self.start()?;
        let (stop, stopped) = oneshot::channel();
        let (channel, _) =
            server::in_process_until(router, server::Options::default(), async { drop(stopped.await) });
        Ok(Client::from_channel(channel).with_owned_server(Arc::new(RouterGuard { _stop: stop })))
    }
}

/// Stops the router when its last client is dropped.
#[derive(Debug)]
struct RouterGuard {
    _stop: oneshot::Sender<()>,
}

impl flotilla_client::OwnedServer for RouterGuard {
    fn close(&self) -> futures::future::BoxFuture<'_, flotilla_client::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}
