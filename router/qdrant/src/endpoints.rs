//! The endpoints of the API, each with the right that it requires.
//!
//! The server identifies the caller and checks its right before it reads the body. The services of Flotilla
//! then check the caller's right on the collection.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use Right::{Admin, Backup, Open, Read, Write};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing::any;
use flotilla_port::budget::{Owner, RequestAccount};
use flotilla_proto::access::{AuditRecord, Authenticator, AuthorizedCall, Right};
use flotilla_router::PublicApi;
use flotilla_router::nodes::deadline::{deadline_exceeded, with_unknown_outcome};
use futures::future::BoxFuture;
use percent_encoding::percent_decode_str;
use tokio::time::Instant;
use tonic::Status;

use crate::answer::Answer;
use crate::backend::{Backend, Identity, LastCoverage};
use crate::body::BodyReader;
use crate::call::{CallBody, Parameters, RestCall};
use crate::failure::Failure;
use crate::state::SharedState;
use crate::usage::UsageTracker;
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
    /// computations.
    pub(crate) async fn call(&self, call: RestCall, timeout: Option<Duration>) -> Result<Answer, Failure> {
        let answer = (self.answer)(call);
        let Some(timeout) = timeout else { return answer.await };
        tokio::time::timeout(timeout.min(TIMEOUT_MAX), answer).await.unwrap_or_else(|_| {
            let status = deadline_exceeded("deadline exceeded");
            Err(if matches!(self.right, Write | Admin) { with_unknown_outcome(status) } else { status }
                .into())
        })
    }
}

const fn endpoint(name: &'static str, right: Right, answer: Handler) -> Endpoint {
    Endpoint { name, right, answer }
}

/// All endpoints, the most frequent ones first. Of two endpoints that match a path, the first one is used.
const ENDPOINTS: &[Endpoint] = &[
    endpoint("POST /collections/{name}/points/query", Read, |call| Box::pin(query::query(call))),
    endpoint("POST /collections/{name}/points/query/batch", Read, |call| Box::pin(query::query_batch(call))),
    endpoint("POST /collections/{name}/points/search", Read, |call| Box::pin(query::search(call))),
    endpoint("POST /collections/{name}/points/search/batch", Read, |call| {
        Box::pin(query::search_batch(call))
    }),
    endpoint("POST /collections/{name}/points/query/groups", Read, |call| {
        Box::pin(query::query_groups(call))
    }),
    endpoint("POST /collections/{name}/points/search/groups", Read, |call| {
        Box::pin(query::search_groups(call))
    }),
    endpoint("POST /collections/{name}/points/recommend", Read, |call| Box::pin(query::recommend(call))),
    endpoint("POST /collections/{name}/points/recommend/batch", Read, |call| {
        Box::pin(query::recommend_batch(call))
    }),
    endpoint("POST /collections/{name}/points/recommend/groups", Read, |call| {
        Box::pin(query::recommend_groups(call))
    }),
    endpoint("POST /collections/{name}/points/discover", Read, |call| Box::pin(query::discover(call))),
    endpoint("POST /collections/{name}/points/discover/batch", Read, |call| {
        Box::pin(query::discover_batch(call))
    }),
    endpoint("POST /collections/{name}/points/search/matrix/pairs", Read, |call| {
        Box::pin(query::matrix_pairs(call))
    }),
    endpoint("POST /collections/{name}/points/search/matrix/offsets", Read, |call| {
        Box::pin(query::matrix_offsets(call))
    }),
    endpoint("PUT /collections/{name}/points", Write, |call| Box::pin(points_write::upsert(call))),
    endpoint("POST /collections/{name}/points", Read, |call| Box::pin(points_read::retrieve(call))),
    endpoint("POST /collections/{name}/points/scroll", Read, |call| Box::pin(scroll::scroll(call))),
    endpoint("POST /collections/{name}/points/count", Read, |call| Box::pin(points_read::count(call))),
    endpoint("POST /collections/{name}/facet", Read, |call| Box::pin(facet::facet(call))),
    endpoint("POST /collections/{name}/points/delete", Write, |call| Box::pin(points_write::delete(call))),
    endpoint("POST /collections/{name}/points/batch", Write, |call| Box::pin(points_write::batch(call))),
    endpoint("PUT /collections/{name}/points/vectors", Write, |call| {
        Box::pin(points_write::update_vectors(call))
    }),
    endpoint("POST /collections/{name}/points/vectors/delete", Write, |call| {
        Box::pin(points_write::delete_vectors(call))
    }),
    endpoint("POST /collections/{name}/points/payload", Write, |call| {
        Box::pin(points_write::set_payload(call))
    }),
    endpoint("PUT /collections/{name}/points/payload", Write, |call| {
        Box::pin(points_write::overwrite_payload(call))
    }),
    endpoint("POST /collections/{name}/points/payload/delete", Write, |call| {
        Box::pin(points_write::delete_payload(call))
    }),
    endpoint("POST /collections/{name}/points/payload/clear", Write, |call| {
        Box::pin(points_write::clear_payload(call))
    }),
    endpoint("GET /collections/{name}/points/{id}", Read, |call| Box::pin(points_read::get(call))),
    endpoint("GET /collections", Read, |call| Box::pin(collections::list(call))),
    endpoint("GET /collections/{name}", Read, |call| Box::pin(description::get(call))),
    endpoint("GET /collections/{name}/exists", Read, |call| Box::pin(collections::exists(call))),
    endpoint("PUT /collections/{name}", Admin, |call| Box::pin(collections::create(call))),
    endpoint("PATCH /collections/{name}", Admin, |call| Box::pin(collections::update(call))),
    endpoint("DELETE /collections/{name}", Admin, |call| Box::pin(collections::delete(call))),
    endpoint("PUT /collections/{name}/index", Admin, |call| Box::pin(payload_index::create(call))),
    endpoint("DELETE /collections/{name}/index/{field}", Admin, |call| Box::pin(payload_index::delete(call))),
    endpoint("GET /collections/{name}/cluster", Read, |call| Box::pin(cluster::collection(call))),
    endpoint("GET /collections/{name}/aliases", Read, |call| Box::pin(aliases::list(call))),
    endpoint("GET /aliases", Read, |call| Box::pin(aliases::list(call))),
    endpoint("POST /collections/aliases", Admin, |call| Box::pin(aliases::update(call))),
    endpoint("PUT /collections/{name}/vectors/{vector}", Admin, |call| {
        Box::pin(collections::create_vector(call))
    }),
    endpoint("DELETE /collections/{name}/vectors/{vector}", Admin, |call| {
        Box::pin(collections::delete_vector(call))
    }),
    endpoint("GET /collections/{name}/optimizations", Read, |call| Box::pin(optimizations::report(call))),
    endpoint("POST /collections/{name}/snapshots/upload", Admin, |call| Box::pin(snapshots::upload(call))),
    endpoint("PUT /collections/{name}/snapshots/recover", Admin, |call| Box::pin(snapshots::recover(call))),
    endpoint("POST /collections/{name}/snapshots", Backup, |call| Box::pin(snapshots::create(call))),
    endpoint("GET /collections/{name}/snapshots", Backup, |call| Box::pin(snapshots::list(call))),
    endpoint("GET /collections/{name}/snapshots/{snapshot}", Backup, |call| {
        Box::pin(snapshots::download(call))
    }),
    endpoint("DELETE /collections/{name}/snapshots/{snapshot}", Backup, |call| {
        Box::pin(snapshots::delete(call))
    }),
    endpoint("POST /snapshots", Backup, |call| Box::pin(snapshots::create(call))),
    endpoint("GET /snapshots", Backup, |call| Box::pin(snapshots::list(call))),
    endpoint("GET /snapshots/{snapshot}", Backup, |call| Box::pin(snapshots::download(call))),
    endpoint("DELETE /snapshots/{snapshot}", Backup, |call| Box::pin(snapshots::delete(call))),
    endpoint("GET /openapi.json", Open, |_| Box::pin(async { Ok(Answer::Document(OPENAPI)) })),
    endpoint("GET /cluster", Read, |call| Box::pin(cluster::cluster(call))),
    endpoint("POST /cluster/recover", Admin, |call| Box::pin(cluster::reject_change(call))),
    endpoint("DELETE /cluster/peer/{id}", Admin, |call| Box::pin(cluster::reject_change(call))),
    endpoint("GET /telemetry", Read, |call| Box::pin(telemetry::telemetry(call))),
    endpoint("GET /issues", Read, |call| Box::pin(telemetry::issues(call))),
    endpoint("DELETE /issues", Admin, |_| Box::pin(async { Answer::json(&true) })),
    endpoint("GET /healthz", Open, |_| Box::pin(async { Ok(Answer::Text("healthz check passed")) })),
];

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
    pub(crate) reader: BodyReader,
    pub(crate) usage: Arc<UsageTracker>,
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
            reader: self.reader,
            usage: self.usage.clone(),
            right: endpoint.right,
            hits_encoder: None,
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
    let path = path.strip_suffix('/').unwrap_or(path);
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
