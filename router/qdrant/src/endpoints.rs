//! The endpoints of the API, each with the right that it requires.
//!
//! The server identifies the caller and checks its right before it reads the body. The services of Flotilla
//! then check the caller's right on the collection.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use Right::{Admin, Backup, Open, Read, Write};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing::any;
use flotilla_port::budget::{Owner, RequestAccount};
use flotilla_port::schedule;
use flotilla_proto::access::{AuditRecord, Authenticator, AuthorizedCall, Right};
use flotilla_router::PublicApi;
use flotilla_router::nodes::deadline::{Deadline, with_unknown_outcome};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use percent_encoding::percent_decode_str;
use tokio::time::Instant;
use tonic::Status;

use crate::answer::Answer;
use crate::backend::{Backend, Identity, LastCoverage};
use crate::call::{CallBody, Parameters, RestCall};
use crate::failure::Failure;
use crate::points_write::ChangeKind::{
    ClearPayload, Delete, DeletePayload, DeleteVectors, OverwritePayload, SetPayload,
};
use crate::query::request::{DISCOVER, QUERY, RECOMMEND, SEARCH};
use crate::state::SharedState;
use crate::{
    aliases, cluster, collections, description, facet, optimizations, payload_index, points_read,
    points_write, query, scroll, snapshots, telemetry,
};

/// Longest timeout that a client can set. The router has a lower limit for each call.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// The description of all endpoints.
const OPENAPI: &str = include_str!("../openapi.json");

type Handler = fn(RestCall) -> BoxFuture<'static, Result<Answer, Failure>>;

/// An endpoint. A part of the path in braces is variable.
pub(crate) struct Endpoint {
    /// The method and the path.
    name: &'static str,
    pub(crate) right: Right,
    answer: Handler,
}

impl Endpoint {
    /// Answers a call. The timeout also applies between the calls of Flotilla's services: to the body, and to
    /// computations. The reason of a stop becomes a failure.
    pub(crate) async fn call(&self, call: RestCall, timeout: Option<Duration>) -> Result<Answer, Failure> {
        let mut answer = (self.answer)(call).map(Ok::<_, Status>);
        let result = match timeout {
            Some(timeout) => Deadline::after(timeout.min(TIMEOUT_MAX)).enforce(answer).await,
            None => poll_fn(|context| schedule::with_deadline(None, || answer.poll_unpin(context))?).await,
        };
        result.map_err(|status| {
            if matches!(self.right, Write | Admin) { with_unknown_outcome(status) } else { status }
        })?
    }
}

/// Lists endpoints. Each line contains the name, the right, the function and its further argument, if any.
macro_rules! endpoints {
    ($($name:literal, $right:ident => $answer:expr $(, $argument:expr)?;)*) => {
        &[$(Endpoint { name: $name, right: $right, answer: |call| Box::pin($answer(call $(, $argument)?)) }),*]
    };
}

/// All endpoints, the most frequent ones first. Of two endpoints that match a path, the first one is used.
const ENDPOINTS: &[Endpoint] = endpoints! {
    "POST /collections/{name}/points/query", Read => query::single, &QUERY;
    "POST /collections/{name}/points/query/batch", Read => query::batch, &QUERY;
    "POST /collections/{name}/points/search", Read => query::single, &SEARCH;
    "POST /collections/{name}/points/search/batch", Read => query::batch, &SEARCH;
    "POST /collections/{name}/points/query/groups", Read => query::groups, &QUERY;
    "POST /collections/{name}/points/search/groups", Read => query::groups, &SEARCH;
    "POST /collections/{name}/points/recommend", Read => query::single, &RECOMMEND;
    "POST /collections/{name}/points/recommend/batch", Read => query::batch, &RECOMMEND;
    "POST /collections/{name}/points/recommend/groups", Read => query::groups, &RECOMMEND;
    "POST /collections/{name}/points/discover", Read => query::single, &DISCOVER;
    "POST /collections/{name}/points/discover/batch", Read => query::batch, &DISCOVER;
    "POST /collections/{name}/points/search/matrix/pairs", Read => query::matrix_pairs;
    "POST /collections/{name}/points/search/matrix/offsets", Read => query::matrix_offsets;
    "PUT /collections/{name}/points", Write => points_write::upsert;
    "POST /collections/{name}/points", Read => points_read::retrieve;
    "POST /collections/{name}/points/scroll", Read => scroll::scroll;
    "POST /collections/{name}/points/count", Read => points_read::count;
    "POST /collections/{name}/facet", Read => facet::facet;
    "POST /collections/{name}/points/delete", Write => points_write::change, Delete;
    "POST /collections/{name}/points/batch", Write => points_write::batch;
    "PUT /collections/{name}/points/vectors", Write => points_write::update_vectors;
    "POST /collections/{name}/points/vectors/delete", Write => points_write::change, DeleteVectors;
    "POST /collections/{name}/points/payload", Write => points_write::change, SetPayload;
    "PUT /collections/{name}/points/payload", Write => points_write::change, OverwritePayload;
    "POST /collections/{name}/points/payload/delete", Write => points_write::change, DeletePayload;
    "POST /collections/{name}/points/payload/clear", Write => points_write::change, ClearPayload;
    "GET /collections/{name}/points/{id}", Read => points_read::get;
    "GET /collections", Read => collections::list;
    "GET /collections/{name}", Read => description::get;
    "GET /collections/{name}/exists", Read => collections::exists;
    "PUT /collections/{name}", Admin => collections::create;
    "PATCH /collections/{name}", Admin => collections::update;
    "DELETE /collections/{name}", Admin => collections::delete;
    "PUT /collections/{name}/index", Admin => payload_index::create;
    "DELETE /collections/{name}/index/{field}", Admin => payload_index::delete;
    "GET /collections/{name}/cluster", Read => cluster::collection;
    "GET /collections/{name}/aliases", Read => aliases::list;
    "GET /aliases", Read => aliases::list;
    "POST /collections/aliases", Admin => aliases::update;
    "PUT /collections/{name}/vectors/{vector}", Admin => collections::create_vector;
    "DELETE /collections/{name}/vectors/{vector}", Admin => collections::delete_vector;
    "GET /collections/{name}/optimizations", Read => optimizations::report;
    "POST /collections/{name}/snapshots/upload", Admin => snapshots::upload;
    "PUT /collections/{name}/snapshots/recover", Admin => snapshots::recover;
    "POST /collections/{name}/snapshots", Backup => snapshots::create;
    "GET /collections/{name}/snapshots", Backup => snapshots::list;
    "GET /collections/{name}/snapshots/{snapshot}", Backup => snapshots::download;
    "DELETE /collections/{name}/snapshots/{snapshot}", Backup => snapshots::delete;
    "POST /snapshots", Backup => snapshots::create;
    "GET /snapshots", Backup => snapshots::list;
    "GET /snapshots/{snapshot}", Backup => snapshots::download;
    "DELETE /snapshots/{snapshot}", Backup => snapshots::delete;
    "GET /openapi.json", Open => async |_| Ok(Answer::Document(OPENAPI));
    "GET /cluster", Read => cluster::cluster;
    "POST /cluster/recover", Admin => cluster::reject_change;
    "DELETE /cluster/peer/{id}", Admin => cluster::reject_change;
    "GET /telemetry", Read => telemetry::telemetry;
    "GET /issues", Read => telemetry::issues;
    "DELETE /issues", Admin => async |_| Answer::json(&true);
    "GET /healthz", Open => async |_| Ok(Answer::Text("healthz check passed"));
};

/// Endpoints of Qdrant that Flotilla does not have, each with the reason. Variable parts as in [`ENDPOINTS`];
/// `*` matches the rest.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("* /collections/{name}/shards/{shard}/snapshot*", SHARD_SNAPSHOTS),
    ("* /collections/{name}/shards*", "Shard keys are"),
    ("* /collections/{name}/cluster", "Moves of shards through this API are"),
    ("* /cluster*", "Changes of the cluster through this API are"),
    ("* /quotas*", "Quotas are"),
];

/// For a collection with one shard, another path of its snapshots.
const ONLY_SHARD_PATH: &str = "/collections/{name}/shards/0/snapshots*";
const SHARD_SNAPSHOTS: &str = "Snapshots of one of several shards are";

/// The paths that the port passes to the API.
const ROUTES: &[&str] = &[
    "/collections",
    "/collections/{*rest}",
    "/aliases",
    "/cluster",
    "/cluster/{*rest}",
    "/snapshots",
    "/snapshots/{*rest}",
    "/telemetry",
    "/issues",
    "/quotas",
    "/quotas/{*rest}",
    "/healthz",
    "/openapi.json",
];

/// Answers the calls of the API.
pub(crate) struct RestServer {
    pub(crate) api: PublicApi,
    pub(crate) authenticator: Option<Arc<dyn Authenticator>>,
    pub(crate) state: Arc<SharedState>,
}

/// Returns the routes of the API.
pub(crate) fn routes(server: Arc<RestServer>) -> axum::Router {
    let handler = any(move |request: Request| {
        let server = server.clone();
        async move { server.answer(request).await }
    });
    ROUTES.iter().fold(axum::Router::new(), |router, path| router.route(path, handler.clone()))
}

impl RestServer {
    async fn answer(&self, request: Request) -> Response {
        let started = Instant::now();
        let coverage = Arc::new(LastCoverage::default());
        let (endpoint, path) = match find(request.method(), request.uri().path()) {
            Ok(found) => found,
            Err(failure) => return failure.into_response(started),
        };
        let mut response = match self.run(endpoint, path, request, coverage.clone()).await {
            Ok(answer) => answer.into_response(started),
            Err(failure) => failure.into_response(started),
        };
        coverage.add_headers(response.headers_mut());
        self.state.rest.record(endpoint.name, response.status().as_u16(), started.elapsed());
        response
    }

    async fn run(
        &self,
        endpoint: &Endpoint,
        path: Vec<String>,
        request: Request,
        coverage: Arc<LastCoverage>,
    ) -> Result<Answer, Failure> {
        let identity = self.identify(endpoint.name, endpoint.right, &request)?;
        RequestAccount::open(self.owner(identity.as_ref())).map_err(Status::from)?;
        schedule::prepare(0).await;
        let (head, body) = request.into_parts();
        let query = head.uri.query().unwrap_or_default().to_owned();
        let parameters = Parameters::parse(&query)?;
        let timeout = parameters.timeout.map(Duration::from_secs);
        let call = RestCall {
            backend: self.backend(identity, timeout, coverage),
            path,
            parameters,
            query,
            state: self.state.clone(),
            headers: head.headers,
            body: Mutex::new(CallBody::Json(body)),
            right: endpoint.right,
            messages: None,
        };
        if matches_pattern(ONLY_SHARD_PATH, head.uri.path())
            && call.collection().await?.placement().partitions.len() > 1
        {
            return Err(Failure::unsupported(SHARD_SNAPSHOTS));
        }
        endpoint.call(call, timeout).await
    }

    /// Identifies the caller of `method`, and checks that it has the right on any collection.
    pub(crate) fn identify(
        &self,
        method: &'static str,
        right: Right,
        request: &Request,
    ) -> Result<Option<Identity>, Status> {
        let Some(authenticator) = self.authenticator.as_ref().filter(|_| right != Open) else {
            return Ok(None);
        };
        let caller = authenticator.caller(request.headers(), request.extensions()).map_err(|error| {
            let status = Status::from(error);
            let outcome = status.code();
            authenticator.record(&AuditRecord { caller: None, method, collection: None, outcome });
            status
        })?;
        let call = AuthorizedCall::new(authenticator, caller, method, right)?;
        Ok(Some(Identity { authenticator: authenticator.clone(), caller: call.caller }))
    }

    /// Returns the party whose share of the memory a request uses.
    pub(crate) fn owner<'a>(&self, identity: Option<&'a Identity>) -> Owner<'a> {
        Owner::new(identity.map(|identity| &*identity.caller), self.authenticator.is_some())
    }

    /// Returns Flotilla's services for a caller. All calls together must end within the timeout.
    pub(crate) fn backend(
        &self,
        identity: Option<Identity>,
        timeout: Option<Duration>,
        coverage: Arc<LastCoverage>,
    ) -> Backend {
        let deadline = timeout.map(|timeout| Instant::now() + timeout.min(TIMEOUT_MAX));
        Backend::new(self.api.clone(), identity, deadline, coverage)
    }
}

/// Returns the endpoint with this name.
pub(crate) fn endpoint_named(name: &str) -> Option<&'static Endpoint> {
    ENDPOINTS.iter().find(|endpoint| endpoint.name == name)
}

/// Returns the endpoint for a request, and the variable parts of the path.
fn find(method: &Method, path: &str) -> Result<(&'static Endpoint, Vec<String>), Failure> {
    let path = path.trim_suffix('/');
    if let Some(endpoint) = ENDPOINTS.iter().find(|endpoint| is_requested(endpoint.name, method, path)) {
        return Ok((endpoint, variable_parts(endpoint.name, path)));
    }
    if matches_pattern(ONLY_SHARD_PATH, path) {
        return find(method, &path.replacen("/shards/0/snapshots", "/snapshots", 1));
    }
    if let Some((_, feature)) = UNSUPPORTED.iter().find(|(name, _)| is_requested(name, method, path)) {
        return Err(Failure::unsupported(feature));
    }
    let mut routes = ENDPOINTS.iter().filter_map(|endpoint| endpoint.name.split_once(' '));
    if routes.any(|(_, pattern)| matches_pattern(pattern, path)) {
        let text = format!("{path} does not support the method {method}");
        return Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, text));
    }
    Err(Failure::not_found(format!("the API has no path {path}")))
}

/// Whether the endpoint `name`, a method and a path pattern, matches the request.
fn is_requested(name: &str, method: &Method, path: &str) -> bool {
    name.split_once(' ').is_some_and(|(expected, pattern)| {
        (expected == method.as_str() || expected == "*") && matches_pattern(pattern, path)
    })
}

fn matches_pattern(pattern: &str, path: &str) -> bool {
    let mut parts = path.split('/');
    for expected in pattern.split('/') {
        let Some(part) = parts.next() else { return false };
        if let Some(start) = expected.strip_suffix('*') {
            return part.starts_with(start);
        }
        if part != expected && !expected.starts_with('{') {
            return false;
        }
    }
    parts.next().is_none()
}

/// Returns the decoded parts of a path that are variable in the pattern.
fn variable_parts(pattern: &str, path: &str) -> Vec<String> {
    let pairs = pattern.split('/').zip(path.split('/'));
    let variable = pairs.filter(|(expected, _)| expected.starts_with('{'));
    variable.map(|(_, part)| percent_decode_str(part).decode_utf8_lossy().into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(method: Method, path: &str) -> Result<(&'static str, Vec<String>), u16> {
        find(&method, path)
            .map(|(endpoint, parts)| (endpoint.name, parts))
            .map_err(|failure| failure.code.as_u16())
    }

    #[test]
    fn requests_reach_their_endpoint() {
        let with = |name: &'static str, parts: &[&str]| {
            Ok((name, parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>()))
        };
        assert_eq!(found(Method::GET, "/collections"), with("GET /collections", &[]));
        assert_eq!(found(Method::GET, "/collections/a%20b/"), with("GET /collections/{name}", &["a b"]));
        assert_eq!(
            found(Method::GET, "/collections/c/exists"),
            with("GET /collections/{name}/exists", &["c"])
        );
        let point = "GET /collections/{name}/points/{id}";
        assert_eq!(found(Method::GET, "/collections/c/points/a%2Fb"), with(point, &["c", "a/b"]));
        for (method, path, code) in [
            (Method::GET, "/collections/c/nothing", 404),
            (Method::POST, "/collections/c", 405),
            (Method::GET, "/collections/c/points/recommend/batch", 405),
            (Method::GET, "/collections/c/shards/1/snapshots", 501),
            (Method::DELETE, "/cluster/metadata/keys/k", 501),
        ] {
            assert_eq!(found(method, path), Err(code), "{path}");
        }
    }

    #[test]
    fn openapi_document_lists_all_endpoints() {
        let document: serde_json::Value = serde_json::from_str(OPENAPI).unwrap();
        let mut listed = Vec::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            let methods = ["get", "put", "post", "patch", "delete"]
                .into_iter()
                .filter(|method| item.get(method).is_some());
            listed.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
        }
        // The port itself serves these paths.
        let mut served = vec!["GET /", "GET /livez", "GET /readyz", "GET /metrics"];
        served.extend(ENDPOINTS.iter().map(|endpoint| endpoint.name));
        listed.sort_unstable();
        served.sort_unstable();
        assert_eq!(listed, served);
    }

    #[test]
    fn all_endpoints_with_data_require_a_right() {
        for Endpoint { name, right, .. } in ENDPOINTS {
            assert_eq!(*right == Open, matches!(*name, "GET /healthz" | "GET /openapi.json"), "{name}");
            let path = name.split_once(' ').unwrap().1;
            let is_routed = ROUTES.iter().any(|route| match route.split_once("{*rest}") {
                Some((start, _)) => path.starts_with(start),
                None => path == *route,
            });
            assert!(is_routed, "{name}");
        }
    }
}
