//! The gRPC API. Each method has the same function as an endpoint of the REST API. Its message becomes a call
//! of this endpoint, and the result of the endpoint becomes the response. So both APIs have the same rules,
//! rights and errors.
//!
//! There are no generated services: all methods share the code of this module.

mod codec;
mod collections;
pub(crate) mod filter;
mod from_json;
mod hits;
mod into_body;
mod older_queries;
mod queries;
mod reads;
mod request;
mod results;
mod settings;
mod values;
mod writes;

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::parse_memory::{DecodingLimit, with_reservations};
use flotilla_port::budget::RequestAccount;
use flotilla_port::decoded_size::ServiceLayouts;
use flotilla_port::messages::check_messages;
use flotilla_port::schedule;
use flotilla_proto::access::{Right, is_grpc_call};
use flotilla_proto::call_timeout;
use flotilla_proto::charged_input::ChargedInput;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::Status;
use tonic::server::Grpc;
use tower::service_fn;

use self::codec::EncodedCodec;
use self::request::{EndpointRequest, RequestMessage};
use self::results::ResponseMessage;
use self::writes::EncodedUpsert;
use crate::backend::{Identity, LastCoverage};
use crate::call::{CallBody, RestCall};
use crate::endpoints::{Endpoint, RestServer, endpoint_named};
use crate::failure::{Failure, at_least};
use crate::metered::{Metered, reserve};

/// The services of Qdrant.
const SERVICES: [&str; 4] = ["qdrant.Collections", "qdrant.Points", "qdrant.Qdrant", "qdrant.Snapshots"];

static LAYOUTS: LazyLock<ServiceLayouts> =
    LazyLock::new(|| ServiceLayouts::new(crate::DESCRIPTORS, is_destructive));

/// Whether a method changes or deletes data. The others can contain settings that Flotilla lacks.
fn is_destructive(name: &str) -> bool {
    METHODS.iter().filter(|method| method.name == name).any(|method| {
        method.endpoint.starts_with("DELETE")
            || method.endpoint.ends_with("/collections/aliases")
            || endpoint_named(method.endpoint).is_some_and(|endpoint| endpoint.right == Right::Write)
    })
}

/// A method with the endpoint that has the same function.
struct GrpcMethod {
    /// `package.Service/Method`.
    name: &'static str,
    endpoint: &'static str,
    /// Converts an encoded message.
    read: fn(Bytes) -> Result<EndpointRequest, Failure>,
    /// `None` if the result contains points, which the endpoint [encodes](hits) itself.
    write: Option<ResultConverter>,
}

/// Converts the JSON text of a result. The second parameter is the processing time in seconds.
type ResultConverter = fn(&[u8], f64) -> Result<Vec<u8>, Failure>;

fn read<Q: RequestMessage>(message: Bytes) -> Result<EndpointRequest, Failure> {
    Q::decode(ChargedInput(message)).map(Q::into_request).map_err(Failure::bad_input)
}

fn write<A: ResponseMessage>(result: &[u8], time: f64) -> Result<Vec<u8>, Failure> {
    Ok(A::from_result(parse_result(result)?, time).encode_to_vec())
}

fn parse_result<T: DeserializeOwned>(result: &[u8]) -> Result<T, Failure> {
    // The parsed result becomes the message, which is then encoded and copied once.
    RequestAccount::reserve_for_response(result.len()).map_err(Status::from)?;
    let result = with_reservations(DecodingLimit::NONE, reserve, || {
        T::deserialize(Metered(&mut serde_json::Deserializer::from_slice(result)))
    })
    .map_err(Failure::bad_input)??;
    Ok(result)
}

/// Defines the methods. Each line contains the name, the endpoint, the request and the response.
macro_rules! methods {
    ($($name:literal = $endpoint:literal, $request:ty $(=> $response:ty)?;)*) => {
        const METHODS: &[GrpcMethod] = {
            use crate::messages::*;
            &[$(GrpcMethod { name: $name, endpoint: $endpoint, read: read::<$request>, write: methods!(@write $($response)?) }),*]
        };
    };
    (@write) => { None };
    (@write $response:ty) => { Some(write::<$response>) };
}

// The most frequent ones first.
methods! {
    "qdrant.Points/Query" = "POST /collections/{name}/points/query", QueryPoints;
    "qdrant.Points/QueryBatch" = "POST /collections/{name}/points/query/batch", QueryBatchPoints;
    "qdrant.Points/QueryGroups" = "POST /collections/{name}/points/query/groups", QueryPointGroups;
    "qdrant.Points/Search" = "POST /collections/{name}/points/search", SearchPoints;
    "qdrant.Points/SearchBatch" = "POST /collections/{name}/points/search/batch", SearchBatchPoints;
    "qdrant.Points/SearchGroups" = "POST /collections/{name}/points/search/groups", SearchPointGroups;
    "qdrant.Points/Recommend" = "POST /collections/{name}/points/recommend", RecommendPoints;
    "qdrant.Points/RecommendBatch" = "POST /collections/{name}/points/recommend/batch",
        RecommendBatchPoints;
    "qdrant.Points/RecommendGroups" = "POST /collections/{name}/points/recommend/groups",
        RecommendPointGroups;
    "qdrant.Points/Discover" = "POST /collections/{name}/points/discover", DiscoverPoints;
    "qdrant.Points/DiscoverBatch" = "POST /collections/{name}/points/discover/batch",
        DiscoverBatchPoints;
    "qdrant.Points/Upsert" = "PUT /collections/{name}/points", EncodedUpsert => PointsOperationResponse;
    "qdrant.Points/Get" = "POST /collections/{name}/points", GetPoints;
    "qdrant.Points/Scroll" = "POST /collections/{name}/points/scroll", ScrollPoints;
    "qdrant.Points/Count" = "POST /collections/{name}/points/count", CountPoints => CountResponse;
    "qdrant.Points/SearchMatrixPairs" = "POST /collections/{name}/points/search/matrix/pairs",
        SearchMatrixPoints => SearchMatrixPairsResponse;
    "qdrant.Points/SearchMatrixOffsets" = "POST /collections/{name}/points/search/matrix/offsets",
        SearchMatrixPoints => SearchMatrixOffsetsResponse;
    "qdrant.Points/Facet" = "POST /collections/{name}/facet", FacetCounts => FacetResponse;
    "qdrant.Points/Delete" = "POST /collections/{name}/points/delete", DeletePoints => PointsOperationResponse;
    "qdrant.Points/UpdateBatch" = "POST /collections/{name}/points/batch", UpdateBatchPoints => UpdateBatchResponse;
    "qdrant.Points/UpdateVectors" = "PUT /collections/{name}/points/vectors", UpdatePointVectors => PointsOperationResponse;
    "qdrant.Points/DeleteVectors" = "POST /collections/{name}/points/vectors/delete",
        DeletePointVectors => PointsOperationResponse;
    "qdrant.Points/SetPayload" = "POST /collections/{name}/points/payload", SetPayloadPoints => PointsOperationResponse;
    "qdrant.Points/OverwritePayload" = "PUT /collections/{name}/points/payload", SetPayloadPoints => PointsOperationResponse;
    "qdrant.Points/DeletePayload" = "POST /collections/{name}/points/payload/delete",
        DeletePayloadPoints => PointsOperationResponse;
    "qdrant.Points/ClearPayload" = "POST /collections/{name}/points/payload/clear",
        ClearPayloadPoints => PointsOperationResponse;
    "qdrant.Points/CreateFieldIndex" = "PUT /collections/{name}/index",
        CreateFieldIndexCollection => PointsOperationResponse;
    "qdrant.Points/DeleteFieldIndex" = "DELETE /collections/{name}/index/{field}",
        DeleteFieldIndexCollection => PointsOperationResponse;
    "qdrant.Points/CreateVectorName" = "PUT /collections/{name}/vectors/{vector}",
        CreateVectorNameRequest => PointsOperationResponse;
    "qdrant.Points/DeleteVectorName" = "DELETE /collections/{name}/vectors/{vector}",
        DeleteVectorNameRequest => PointsOperationResponse;
    "qdrant.Collections/UpdateAliases" = "POST /collections/aliases", ChangeAliases => CollectionOperationResponse;
    "qdrant.Collections/List" = "GET /collections", ListCollectionsRequest => ListCollectionsResponse;
    "qdrant.Collections/Get" = "GET /collections/{name}", GetCollectionInfoRequest => GetCollectionInfoResponse;
    "qdrant.Collections/CollectionExists" = "GET /collections/{name}/exists",
        CollectionExistsRequest => CollectionExistsResponse;
    "qdrant.Collections/Create" = "PUT /collections/{name}", CreateCollection => CollectionOperationResponse;
    "qdrant.Collections/Update" = "PATCH /collections/{name}", UpdateCollection => CollectionOperationResponse;
    "qdrant.Collections/Delete" = "DELETE /collections/{name}", DeleteCollection => CollectionOperationResponse;
    "qdrant.Collections/ListCollectionAliases" = "GET /collections/{name}/aliases",
        ListCollectionAliasesRequest => ListAliasesResponse;
    "qdrant.Collections/ListAliases" = "GET /aliases", ListAliasesRequest => ListAliasesResponse;
    "qdrant.Snapshots/Create" = "POST /collections/{name}/snapshots", CreateSnapshotRequest => CreateSnapshotResponse;
    "qdrant.Snapshots/List" = "GET /collections/{name}/snapshots", ListSnapshotsRequest => ListSnapshotsResponse;
    "qdrant.Snapshots/Delete" = "DELETE /collections/{name}/snapshots/{snapshot}",
        DeleteSnapshotRequest => DeleteSnapshotResponse;
    "qdrant.Snapshots/CreateFull" = "POST /snapshots", CreateFullSnapshotRequest => CreateSnapshotResponse;
    "qdrant.Snapshots/ListFull" = "GET /snapshots", ListFullSnapshotsRequest => ListSnapshotsResponse;
    "qdrant.Snapshots/DeleteFull" = "DELETE /snapshots/{snapshot}", DeleteFullSnapshotRequest => DeleteSnapshotResponse;
    "qdrant.Qdrant/HealthCheck" = "GET /healthz", HealthCheckRequest => HealthCheckReply;
}

/// Returns the routes of the API.
pub(crate) fn routes(server: Arc<RestServer>) -> axum::Router {
    let handler = post(move |request: Request| answer(server.clone(), request));
    SERVICES.iter().fold(axum::Router::new(), |router, service| {
        router.route(&format!("/{service}/{{method}}"), handler.clone())
    })
}

async fn answer(server: Arc<RestServer>, request: Request) -> Response {
    if !is_grpc_call(request.headers()) {
        // The port adds an explanation.
        return Status::unimplemented("").into_http();
    }
    let call = match MethodCall::new(server, &request) {
        Ok(call) => call,
        Err(status) => return status.into_http(),
    };
    let request = check_messages(request, &LAYOUTS, call.server.owner(call.identity.as_ref()));
    let service = service_fn(|message| async {
        let started = Instant::now();
        let result = call.run(message).await;
        let code = result.as_ref().map_or_else(|status| status.code() as u16, |_| 0);
        call.server.state.grpc.record(call.method.name, code, started.elapsed());
        result.map(tonic::Response::new)
    });
    let mut grpc = Grpc::new(EncodedCodec).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut response = grpc.unary(service, request).await.map(Body::new);
    call.coverage.add_headers(response.headers_mut());
    response
}

/// A call of an identified caller that may use the method.
struct MethodCall {
    server: Arc<RestServer>,
    method: &'static GrpcMethod,
    endpoint: &'static Endpoint,
    identity: Option<Identity>,
    coverage: Arc<LastCoverage>,
}

impl MethodCall {
    fn new(server: Arc<RestServer>, request: &Request) -> Result<MethodCall, Status> {
        let name = request.uri().path().trim_start_matches('/');
        let method = METHODS.iter().find(|method| method.name == name);
        let found = method.and_then(|method| Some((method, endpoint_named(method.endpoint)?)));
        let (method, endpoint) =
            found.ok_or_else(|| Failure::unsupported(format!("The method `{name}` is")))?;
        let identity = server.identify(method.name, endpoint.right, request)?;
        Ok(MethodCall { server, method, endpoint, identity, coverage: Arc::default() })
    }

    async fn run(&self, message: tonic::Request<Bytes>) -> Result<Vec<u8>, Status> {
        let MethodCall { server, method, endpoint, identity, coverage } = self;
        let started = Instant::now();
        let client_timeout = call_timeout::of(message.metadata());
        let (metadata, _, message) = message.into_parts();
        let encoded = message.len();
        let EndpointRequest { path, parameters, body } =
            schedule::process(encoded, || (method.read)(message)).await?;
        at_least("timeout", parameters.timeout.unwrap_or(1), 1)?;
        let timeout = client_timeout.into_iter().chain(parameters.timeout.map(Duration::from_secs)).min();
        let call = RestCall {
            backend: server.backend(identity.clone(), timeout, coverage.clone()),
            path,
            parameters,
            query: String::new(),
            state: server.state.clone(),
            headers: metadata.into_headers(),
            body: Mutex::new(CallBody::Message(body, encoded)),
            right: endpoint.right,
            messages: Some(&hits::ENCODER),
        };
        let result = endpoint.call(call, timeout).await?.into_result().await?;
        let Some(convert) = method.write else {
            return Ok(hits::with_time(method.name, result, started.elapsed()));
        };
        let encode = || convert(&result, started.elapsed().as_secs_f64());
        Ok(schedule::process(result.len(), encode).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files that define the services.
    const FILES: [&str; 4] = [
        include_str!("../../../proto/qdrant/collections.proto"),
        include_str!("../../../proto/qdrant/points.proto"),
        include_str!("../../../proto/qdrant/health.proto"),
        include_str!("../../../proto/qdrant/snapshots.proto"),
    ];

    #[test]
    fn methods_match_the_proto_files() {
        let mut defined = Vec::new();
        for file in FILES {
            let service = file.split("\nservice ").nth(1).unwrap();
            let name = service.split(' ').next().unwrap();
            let (methods, _) = service.split_once("\n}").unwrap();
            let methods = methods.split("rpc ").skip(1).filter_map(|method| method.split('(').next());
            defined.extend(methods.map(|method| format!("qdrant.{name}/{method}")));
        }
        let mut served: Vec<&str> = METHODS.iter().map(|method| method.name).collect();
        served.sort_unstable();
        defined.sort_unstable();
        assert_eq!(served, defined);
    }

    #[test]
    fn all_methods_have_an_endpoint() {
        for GrpcMethod { name, endpoint, .. } in METHODS {
            assert!(endpoint_named(endpoint).is_some(), "{name}: {endpoint}");
            assert!(SERVICES.iter().any(|service| name.starts_with(&format!("{service}/"))), "{name}");
        }
    }
}
