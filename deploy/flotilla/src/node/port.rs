//! A node's data port: the services for routers, gRPC health, and the pages `/`, `/metrics`, `/livez` and
//! `/readyz`.
//!
//! gRPC health reports a node as serving when it is a member of the cluster and its replicas are open, until
//! it shuts down. `/readyz` also requires that the leaders reach the node and its replicas have caught up.
//! Liveness does not depend on other processes.

mod downscale;

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::get;
use flotilla_node::server::{Node, guarded};
use flotilla_port::node_call::check_call;
use flotilla_port::{PortServer, Ports};
use flotilla_proto::access::{Authenticator, Rights};
use flotilla_router::server::metrics_route;
use flotilla_trace::MetricsPage;
use futures::FutureExt as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower::util::MapRequestLayer;

use crate::security::Security;
use crate::telemetry::Telemetry;

/// How long running calls may continue at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a node accepts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node waits for the current placement map, or opens its replicas.
    Starting,
    /// The node accepts requests.
    Ready,
    /// The node shuts down.
    Draining,
}

/// The data port of one node.
#[derive(Clone)]
pub struct DataPort {
    /// The page `/metrics`.
    pub page: MetricsPage,
    health: HealthReporter,
    readiness: Arc<watch::Sender<Readiness>>,
    members: Option<Arc<dyn Authenticator>>,
    readers: Option<Arc<dyn Authenticator>>,
    operators: Option<Arc<dyn Authenticator>>,
}

impl DataPort {
    /// Creates the port in the state [`Readiness::Starting`].
    ///
    /// # Errors
    /// If metrics are registered twice.
    pub fn new(
        node: &Node,
        ports: &Ports,
        security: &Security,
        telemetry: &Telemetry,
    ) -> anyhow::Result<DataPort> {
        let page = MetricsPage::default();
        ports.collectors().into_iter().try_for_each(|collector| page.register(collector))?;
        page.register(Box::new(node.metrics()))?;
        node.timings().iter().try_for_each(|timings| page.register_latencies(timings))?;
        security.register(page.registry())?;
        telemetry.register(page.registry())?;
        let members = security.trust.member_authenticator();
        // Readers of metrics are not cluster members: they use the credentials of the public API, if it has
        // any.
        let operators = security.callers.clone().or(members.clone());
        let readers = operators.clone().filter(|_| !security.metrics_open);
        let health = HealthReporter::new();
        let readiness = Arc::new(watch::Sender::new(Readiness::Starting));
        Ok(DataPort { page, health, readiness, members, readers, operators })
    }

    /// Sets the readiness for gRPC health and `/readyz`.
    pub async fn set_readiness(&self, readiness: Readiness) {
        self.readiness.send_replace(readiness);
        let is_ready = readiness == Readiness::Ready;
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        self.health.set_service_status("", status).await;
    }

    /// Serves until `shutdown` completes, then waits for running calls.
    pub async fn serve(
        self,
        port: PortServer,
        listener: TcpListener,
        node: Arc<Node>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) {
        let health = HealthServer::new(HealthService::from_health_reporter(self.health.clone()));
        let calls =
            node.routes().add_service(health).into_axum_router().layer(MapRequestLayer::new(check_call));
        let calls = guarded(calls.into(), Rights::DATA, self.members.clone());
        let downscale = downscale::route(node.clone(), self.operators.clone());
        let routes = calls.into_axum_router().merge(self.pages(node)).merge(downscale);
        let shutdown = shutdown.shared();
        tokio::select! {
            () = port.listen(listener, routes, shutdown.clone()) => {}
            () = shutdown.then(|()| tokio::time::sleep(DRAIN_TIMEOUT)) => {}
        }
    }

    fn pages(&self, node: Arc<Node>) -> axum::Router {
        let readiness = self.readiness.subscribe();
        flotilla_port::pages::index(None)
            .route("/metrics", metrics_route(self.page.clone(), self.readers.clone()))
            .route("/livez", get(|| async { "alive\n" }))
            .route("/readyz", get(move || async move { readiness_response(&readiness, &node) }))
    }
}

fn readiness_response(readiness: &watch::Receiver<Readiness>, node: &Node) -> (StatusCode, String) {
    let reason = match (*readiness.borrow(), node.rejection()) {
        (Readiness::Draining, _) => "shutting down".to_owned(),
        (_, Some(reason)) => format!("the cluster does not accept this node: {reason}"),
        (Readiness::Starting, None) => node.starting_reason(),
        (Readiness::Ready, None) => match node.unready_reason() {
            Some(reason) => reason,
            None => return (StatusCode::OK, "ready\n".to_owned()),
        },
    };
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}
