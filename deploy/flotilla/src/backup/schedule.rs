//! Runs the automatic backups of a server that has `backup.to`. While its node leads the meta group, it uses a router of its own,
//! which has no port.

use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{Connection, Schedule, ScheduleMetrics};
use flotilla_client::Client;
use flotilla_node::server::Node;
use flotilla_router::node_channel::NodeChannel;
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
    Ok(tokio::spawn(async move {
        let connect = || {
            let local = NodeChannel::local(node.guarded_routes(), node.shard(), node.maps());
            let router = Router::start(router.clone(), Some(local), Registry::new())?;
            let (stop, stopped) = oneshot::channel();
            let (channel, _) =
                server::in_process_until(router, server::Options::default(), async { drop(stopped.await) });
            let client =
                Client::from_channel(channel).with_owned_server(Arc::new(PrivateRouter { _stop: stop }));
            Ok(Connection::new(client, TIMEOUT))
        };
        schedule.run(|| node.leads_cluster(), connect, &metrics).await;
    }))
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
