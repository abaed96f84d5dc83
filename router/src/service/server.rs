//! The router's port: gRPC with health and reflection, the same calls with JSON, and the pages `/`,
//! `/metrics`, `/livez` and `/readyz`.
//!
//! The router is ready when it has a placement map, a node answered recently, and at least one partition has
//! a quorum; gRPC health reports the same. Liveness does not depend on other processes.
//!
//! Shutdown: health reports `NOT_SERVING`. After [`Options::lame_duck`] the port accepts no new connections
//! and calls. Running calls have [`Options::drain_max`] to finish.

use std::future::Future;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::{MethodRouter, get};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_platform::socket::UnixListener;
use flotilla_port::PortKind;
use flotilla_port::budget::Owner;
use flotilla_port::credential_check::call_while_valid;
use flotilla_port::decoded_size::FLOTILLA_LAYOUTS;
use flotilla_port::messages::check_messages;
use flotilla_port::routes::{CallHandler, PUBLIC_PREFIX, Routes};
use flotilla_proto::access::{Authenticator, AuthorizedCall, Right, Rights, authorize};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::passed::records_server::RecordsServer;
use flotilla_proto::passed::search_server::SearchServer;
use flotilla_proto::v1::backups_server::BackupsServer;
use flotilla_proto::v1::cluster_server::ClusterServer;
use flotilla_proto::v1::collections_server::CollectionsServer;
use flotilla_security::tls::TlsServer;
use flotilla_trace::MetricsPage;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use smart_default::SmartDefault;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tonic::transport::Channel;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::Service as _;

use crate::Router;
use crate::admin::moments::{self, RouterMoments};
use crate::admin::requests::separate_owner;
use crate::nodes::node_monitor::{ANY_READS, Outage};
use crate::service::PublicApi;

/// An API over HTTP that a port serves in addition to gRPC. It calls the public services within the process.
pub trait HttpApi: std::fmt::Debug + Send + Sync {
    /// The version of the API, for the page `/`.
    fn version(&self) -> &'static str;

    /// Returns the routes of the API. They must identify their callers with `authenticator`, if there is one,
    /// and pass them on to `api`.
    fn routes(&self, api: PublicApi, authenticator: Option<Arc<dyn Authenticator>>) -> axum::Router;
}

/// The parts of a port that support a login with OpenID Connect.
pub trait LoginRoutes: std::fmt::Debug + Send + Sync {
    /// Returns the pages that describe the login. They need no credentials.
    fn pages(self: Arc<Self>) -> axum::Router;

    /// Adds a layer that runs before the authenticator. Unlike the authenticator, it can wait for a provider.
    fn wrap(self: Arc<Self>, routes: axum::Router) -> axum::Router;
}

/// Returns the routes of optional features. They may call the given routes of the API with JSON.
pub type FeatureRoutes = fn(axum::Router, Option<Arc<dyn Authenticator>>) -> axum::Router;

/// Lets a page serve the gRPC API to a child process. The requests to [`FeatureRoutes`] contain it.
#[derive(Clone)]
pub struct NestedApi {
    /// The calls, behind the access rules.
    pub calls: axum::Router,
    /// Applies the limits of the ports for clients.
    pub port: flotilla_port::PortServer,
}

/// Settings of a server.
#[derive(Clone, Debug, SmartDefault)]
pub struct Options {
    /// How long the server still accepts calls after health reports `NOT_SERVING`. Default 0; use a few
    /// seconds in a cluster.
    pub lame_duck: Duration,
    /// How long running calls may continue after that. Default 25 s.
    #[default(Duration::from_secs(25))]
    pub drain_max: Duration,
    /// Authenticates callers. Default: none, callers need no credentials.
    pub authenticator: Option<Arc<dyn Authenticator>>,
    /// Supports the issuers that the authenticator accepts. Default: none.
    pub login: Option<Arc<dyn LoginRoutes>>,
    /// TLS for connections to the TCP port. Default: none, connections are not encrypted.
    pub tls: Option<TlsServer>,
    /// Whether `/metrics` is served without credentials, although other calls need them. Default false.
    pub metrics_open: bool,
    /// A further API on the same port. Default: none.
    pub http_api: Option<Arc<dyn HttpApi>>,
    /// The origins of the web pages that may call the API with JSON, or `*`. Default: none.
    pub cors_origins: Vec<String>,
    /// Adds the files of the console to the route of the page `/`. Default: none.
    pub add_console: Option<fn(axum::Router) -> axum::Router>,
    /// Serves `/mcp`, `/documents/convert` and `/tables`. Default: none.
    pub feature_routes: Option<FeatureRoutes>,
}

impl Options {
    fn port_kind(&self) -> PortKind {
        PortKind { has_authentication: self.authenticator.is_some(), ..PortKind::CLIENTS }
    }
}

/// Connections within this process: like those of clients, but their streams may stay idle.
const IN_PROCESS: PortKind = PortKind { name: "inproc", allows_idle_streams: true, ..PortKind::CLIENTS };
/// The services with a health status; the empty name represents the whole server.
const HEALTH_NAMES: [&str; 6] = [
    "",
    "flotilla.v1.Collections",
    "flotilla.v1.Records",
    "flotilla.v1.Search",
    "flotilla.v1.Cluster",
    "flotilla.v1.Backups",
];

type ServeError = Box<dyn std::error::Error + Send + Sync>;

/// Serves a TCP port until `shutdown` completes, then drains.
///
/// # Errors
/// If the server cannot be set up.
pub fn listen(
    listener: TcpListener,
    router: Arc<Router>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServeError>> {
    let port = router.ports.port(options.port_kind()).with_tls(options.tls.clone());
    let serving = move |routes, stop| async move { port.listen(listener, routes, stop).await }.boxed();
    serve_and_drain(router, options, Box::pin(shutdown), Box::new(serving))
}

/// Like [`listen`], for a Unix socket.
///
/// # Errors
/// If the server cannot be set up.
pub fn listen_unix(
    listener: UnixListener,
    router: Arc<Router>,
    options: Options,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    let incoming = flotilla_port::incoming(move |cx| listener.poll_accept(cx));
    serve(incoming.map(|(connection, _)| Ok(connection)), router, options, shutdown)
}

/// Serves the connections of `incoming` until `shutdown` completes, then drains.
///
/// # Errors
/// If the server cannot be set up.
pub fn serve<I, IO>(
    incoming: I,
    router: Arc<Router>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServeError>>
where
    I: Stream<Item = io::Result<IO>> + Send + 'static,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let port = router.ports.port(options.port_kind());
    let serving = move |routes, stop| async move { port.serve(incoming, routes, stop).await }.boxed();
    serve_and_drain(router, options, Box::pin(shutdown), Box::new(serving))
}

/// Serves the routes until the future completes.
type Serving = Box<dyn FnOnce(Routes, BoxFuture<'static, ()>) -> BoxFuture<'static, ()> + Send>;

/// Serves until `shutdown` completes, then drains for at most [`Options::drain_max`]. Not generic, so that
/// only this crate compiles all the services.
fn serve_and_drain(
    router: Arc<Router>,
    options: Options,
    shutdown: BoxFuture<'static, ()>,
    serving: Serving,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        let health = HealthReporter::new();
        set_health(&health, ServingStatus::NotServing).await;
        let routes = routes(&router, &health, &options)?;
        router.placement.moments.get_or_init(|| Box::new(RouterMoments(Arc::downgrade(&router))));
        let moment_taker = router.clone();
        let (closing, closed) = watch::channel(false);
        let readiness = router.placement.readiness();
        let outage = router.monitor.outage();
        let stop = async move {
            follow_readiness(&health, readiness, outage, shutdown).await;
            set_health(&health, ServingStatus::NotServing).await;
            tokio::time::sleep(options.lame_duck).await;
            router.drain();
            clear_health(health).await;
            closing.send_replace(true);
        };
        tokio::select! {
            () = serving(routes, Box::pin(stop)) => {}
            () = moments::take_requested(&moment_taker) => {}
            () = drain_timeout(closed, options.drain_max) => {
                tracing::warn!("shutdown cancelled running calls: the drain timed out");
            }
        }
        moments::take_remaining(&moment_taker).await;
        Ok(())
    })
}

/// Completes `drain_max` after the server started to close.
async fn drain_timeout(mut closed: watch::Receiver<bool>, drain_max: Duration) {
    let is_closing = closed.wait_for(|is_closing| *is_closing).await.is_ok();
    if is_closing {
        tokio::time::sleep(drain_max).await;
    } else {
        std::future::pending().await
    }
}

/// Copies the router's readiness to gRPC health until `shutdown` completes.
async fn follow_readiness(
    health: &HealthReporter,
    mut ready: watch::Receiver<bool>,
    mut outage: watch::Receiver<Outage>,
    shutdown: impl Future<Output = ()>,
) {
    tokio::pin!(shutdown);
    loop {
        let is_ready = *ready.borrow_and_update() && !outage.borrow_and_update().is_total;
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        set_health(health, status).await;
        tokio::select! {
            () = &mut shutdown => return,
            changed = ready.changed() => if changed.is_err() { return },
            changed = outage.changed() => if changed.is_err() { return },
        }
    }
}

async fn set_health(health: &HealthReporter, status: ServingStatus) {
    for name in HEALTH_NAMES {
        health.set_service_status(name, status).await;
    }
}

/// Ends the streams of health watchers, which would otherwise keep their connections open.
async fn clear_health(mut health: HealthReporter) {
    for name in HEALTH_NAMES {
        health.clear_service_status(name).await;
    }
}

/// The routes of all services, behind the access rules, and the HTTP pages.
fn routes(router: &Arc<Router>, health: &HealthReporter, options: &Options) -> Result<Routes, ServeError> {
    let api = PublicApi(router.clone());
    let calls = calls(&api, health, options.authenticator.clone())?;
    let handler = calls.clone();
    let grpc = axum::Router::new().fallback(async move |request| handler(request).await);
    let public_calls = Routes { router: grpc.clone(), calls: Some(calls.clone()) };
    let json_calls = flotilla_http::routes(public_calls, &options.cors_origins);
    let mut routes = pages(router, options);
    if let Some(feature_routes) = options.feature_routes {
        let nested = NestedApi { calls: grpc.clone(), port: router.ports.port(options.port_kind()) };
        let features =
            feature_routes(json_calls.clone(), options.authenticator.clone()).layer(axum::Extension(nested));
        routes = routes.merge(flotilla_http::allow_origins(features, &options.cors_origins));
    }
    routes = routes.merge(json_calls).merge(grpc);
    if let Some(http_api) = &options.http_api {
        routes = routes.merge(http_api.routes(api, options.authenticator.clone()));
    }
    let Some(login) = options.login.clone() else { return Ok(Routes { router: routes, calls: Some(calls) }) };
    // The calls must pass the layer of the login too.
    let pages = flotilla_http::allow_origins(login.clone().pages(), &options.cors_origins);
    Ok(login.wrap(routes.merge(pages)).into())
}

/// Returns the handler of all gRPC services.
fn calls(
    api: &PublicApi,
    health: &HealthReporter,
    authenticator: Option<Arc<dyn Authenticator>>,
) -> Result<CallHandler, ServeError> {
    macro_rules! service {
        ($server:ident) => {
            $server::new(api.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        };
    }
    let collections = service!(CollectionsServer);
    let records = service!(RecordsServer);
    let search = service!(SearchServer);
    let cluster = service!(ClusterServer);
    let backups = service!(BackupsServer);
    let health = tonic_health::pb::health_server::HealthServer::new(
        tonic_health::server::HealthService::from_health_reporter(health.clone()),
    );
    let standard =
        REFLECTION.clone()?.route_service("/grpc.health.v1.Health/{*rest}", health).fallback(unimplemented);
    Ok(Arc::new(move |mut request| {
        if let Err(error) = authorize(&mut request, Rights::DATA, authenticator.as_ref()) {
            return Box::pin(std::future::ready(Ok(tonic::Status::from(error).into_http())));
        }
        let request = with_owner(request, authenticator.is_some());
        call_while_valid(request, |request| {
            match request.uri().path().strip_prefix(PUBLIC_PREFIX).and_then(|path| path.split_once('/')) {
                Some(("Collections", _)) => collections.clone().call(request),
                Some(("Records", _)) => records.clone().call(request),
                Some(("Search", _)) => search.clone().call(request),
                Some(("Cluster", _)) => cluster.clone().call(request),
                Some(("Backups", _)) => backups.clone().call(request),
                _ => standard
                    .clone()
                    .call(request)
                    .map_ok(|response| response.map(tonic::body::Body::new))
                    .boxed(),
            }
        })
    }))
}

/// Assigns an authorized call to its owner, and adds the checks of its messages.
fn with_owner(request: axum::extract::Request, has_authentication: bool) -> axum::extract::Request {
    let path = request.uri().path();
    let caller = request.extensions().get::<AuthorizedCall>().map(|call| call.caller.clone());
    let caller = separate_owner(path, caller.as_deref()).map(Arc::new).or(caller);
    // Without credentials, only the method separates probes and operators from the load.
    let is_monitoring = path.starts_with("/grpc.health.") || path.starts_with("/flotilla.v1.Cluster/");
    let owner = Owner::new(caller.as_deref(), has_authentication || is_monitoring);
    check_messages(request, &FLOTILLA_LAYOUTS, owner)
}

/// Decoding the descriptors takes milliseconds, and each backup starts a server within the process.
static REFLECTION: LazyLock<Result<axum::Router, String>> = LazyLock::new(|| {
    let current = reflection_builder().build_v1().map_err(|error| error.to_string())?;
    // The Python package grpcio-reflection only supports v1alpha.
    let alpha = reflection_builder().build_v1alpha().map_err(|error| error.to_string())?;
    Ok(axum::Router::new()
        .route_service("/grpc.reflection.v1.ServerReflection/{*rest}", current)
        .route_service("/grpc.reflection.v1alpha.ServerReflection/{*rest}", alpha))
});

fn reflection_builder() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(flotilla_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// Answers calls that the access rules allow but that only other ports serve. The port adds the reason.
async fn unimplemented() -> axum::http::Response<tonic::body::Body> {
    tonic::Status::unimplemented("").into_http()
}

fn pages(router: &Arc<Router>, options: &Options) -> axum::Router {
    let authenticator = options.authenticator.clone().filter(|_| !options.metrics_open);
    let placement = router.placement.clone();
    let readiness = router.placement.readiness();
    let draining = router.draining();
    let outage = router.monitor.outage();
    let ready_page = get(move || async move {
        let Outage { is_total, reason } = outage.borrow().clone();
        match (*readiness.borrow(), *draining.borrow()) {
            (_, true) => not_ready("shutting down"),
            (false, false) => not_ready(&placement.failure_text()),
            (true, false) if is_total => not_ready(&format!("{reason}; only {ANY_READS}")),
            (true, false) if reason.is_empty() => (StatusCode::OK, "ready\n".to_owned()),
            (true, false) => (StatusCode::OK, format!("ready, but {reason}\n")),
        }
    });
    let mut index = flotilla_port::pages::index(options.http_api.as_ref().map(|http_api| http_api.version()));
    if let Some(add_console) = options.add_console {
        index = add_console(index);
    }
    index
        .route("/metrics", metrics_route(router.metrics.page.clone(), authenticator))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", ready_page)
}

/// Returns the route of `/metrics`. A page with 256 partitions takes over 10 ms, so one thread outside of the
/// runtime renders one page at a time. It needs no turn on the cores, so that it also responds under load.
pub fn metrics_route(page: MetricsPage, readers: Option<Arc<dyn Authenticator>>) -> MethodRouter {
    let rendering = Arc::new(Mutex::new(page));
    get(move |request: axum::extract::Request| async move {
        if let Err(error) = check_metrics_access(readers.as_deref(), &request) {
            return (StatusCode::UNAUTHORIZED, [(CONTENT_TYPE, "text/plain")], format!("{error}\n"));
        }
        let page = rendering.lock_owned().await;
        let error = match tokio::task::spawn_blocking(move || page.render(request.headers())).await {
            Ok(Ok((kind, body))) => return (StatusCode::OK, [(CONTENT_TYPE, kind)], body),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        (StatusCode::INTERNAL_SERVER_ERROR, [(CONTENT_TYPE, "text/plain")], format!("{error}\n"))
    })
}

fn not_ready(reason: &str) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

/// Checks that an HTTP request may change the cluster: the caller must be an administrator of all
/// collections, without a tenant.
///
/// # Errors
/// The reason for the refusal.
pub fn check_admin_access(
    authenticator: Option<&dyn Authenticator>,
    request: &axum::extract::Request,
) -> Result<(), ApiError> {
    check_access(authenticator, request, Right::Admin)
}

/// Checks that an HTTP request may read the metrics, which name collections, tenants and nodes: the caller
/// must have the right for all collections, and no tenant.
///
/// # Errors
/// The reason for the refusal.
pub fn check_metrics_access(
    authenticator: Option<&dyn Authenticator>,
    request: &axum::extract::Request,
) -> Result<(), ApiError> {
    check_access(authenticator, request, Right::Monitor)
}

fn check_access(
    authenticator: Option<&dyn Authenticator>,
    request: &axum::extract::Request,
    right: Right,
) -> Result<(), ApiError> {
    let Some(authenticator) = authenticator else { return Ok(()) };
    let caller = authenticator.caller(request.headers(), request.extensions())?;
    if caller.tenant.is_some() {
        let reason =
            format!("{}: this page covers all tenants and is not available to a tenant's user", caller.name);
        return Err(ApiError::PermissionDenied(reason));
    }
    caller.check(right, None)
}

impl PublicApi {
    /// Returns a channel to the services, for code that needs a client. Its calls have all rights.
    pub fn channel(&self) -> Channel {
        in_process(self.0.clone(), Options::default())
    }
}

/// Serves `router` within this process only and returns a channel to it. The server stops when the last
/// channel is dropped.
pub fn in_process(router: Arc<Router>, options: Options) -> Channel {
    in_process_until(router, options, std::future::pending()).0
}

/// Like [`in_process`], but stops when `shutdown` completes. Also returns the server's task, which ends after
/// the drain.
pub fn in_process_until(
    router: Arc<Router>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> (Channel, tokio::task::JoinHandle<()>) {
    in_process_boxed(router, options, Box::pin(shutdown))
}

fn in_process_boxed(
    router: Arc<Router>,
    options: Options,
    shutdown: BoxFuture<'static, ()>,
) -> (Channel, tokio::task::JoinHandle<()>) {
    let (connector, listener) = crate::nodes::inproc::pair();
    let port = router.ports.port(IN_PROCESS);
    let serving = move |routes, stop| async move { port.serve(listener, routes, stop).await }.boxed();
    let server = serve_and_drain(router, options, shutdown, Box::new(serving));
    let task = tokio::spawn(async move {
        if let Err(e) = server.await {
            tracing::error!(error = %e, "the in-process server failed");
        }
    });
    (connector.channel(), task)
}
