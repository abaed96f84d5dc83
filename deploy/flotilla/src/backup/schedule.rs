//! Runs the automatic backups of a server that has `backup.to`. While its node leads the meta group, it uses a router of its own,
//! which has no port.

use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{Connection, RouterKeys, Schedule, ScheduleHost, ScheduleMetrics};
use flotilla_client::Client;
use flotilla_node::server::Node;
use flotilla_proto::server_files::{API_KEYS_FILE, ROUTER_SETTINGS_FILE};
use flotilla_router::nodes::node_channel::NodeChannel;
use flotilla_router::{Router, server};
use flotilla_trace::MetricsPage;
use prometheus::Registry;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the schedule, and registers its metrics. Abort the task before the node stops. `router` contains the addresses and the
/// credentials for the nodes.
///
/// # Errors
/// If `page` already has the metrics.
pub fn start(
    schedule: Schedule,
    node: Arc<Node>,
    router: flotilla_router::Options,
    page: &MetricsPage,
) -> anyhow::Result<JoinHandle<()>> {
    let metrics = ScheduleMetrics::new(&schedule)?;
    page.register(Box::new(metrics.clone()))?;
    let host = HostNode { node, router };
    Ok(tokio::spawn(async move { schedule.run(&host, &metrics).await }))
}

/// The node that runs the schedule.
struct HostNode {
    node: Arc<Node>,
    router: flotilla_router::Options,
}

impl ScheduleHost for HostNode {
    fn is_leader(&self) -> bool {
        self.node.leads_cluster()
    }

    fn connect(&self) -> anyhow::Result<Connection> {
        let local = NodeChannel::local(self.node.guarded_routes(), self.node.shard(), self.node.maps());
        let router = Router::start(self.router.clone(), Some(local), Registry::new())?;
        let (stop, stopped) = oneshot::channel();
        let (channel, _) =
            server::in_process_until(router, server::Options::default(), async { drop(stopped.await) });
        let client = Client::from_channel(channel).with_owned_server(Arc::new(PrivateRouter { _stop: stop }));
        Ok(Connection::new(client, TIMEOUT))
    }

    fn router_keys(&self) -> RouterKeys {
        match &self.router.server_files.routers_folder {
            Some(folder) if folder.join(API_KEYS_FILE).exists() => RouterKeys::Received,
            Some(folder) if !folder.join(ROUTER_SETTINGS_FILE).exists() => RouterKeys::Unknown,
            _ => RouterKeys::NotUsed,
        }
    }
}

/// Stops the router when its last client is dropped.
#[derive(Debug)]
struct PrivateRouter {
    _stop: oneshot::Sender<()>,
}

impl flotilla_client::OwnedServer for PrivateRouter {
    fn close(&self) -> futures::future::BoxFuture<'_, flotilla_client::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}
