//! Starts the routers through which the background work of a node calls the cluster.

use std::sync::Arc;

use flotilla_node::server::Node;
use flotilla_router::nodes::node_channel::NodeChannel;
use flotilla_router::{Options, Router};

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
}
