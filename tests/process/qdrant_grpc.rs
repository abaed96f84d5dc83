//! The gRPC API of Qdrant with the real program. The calls are those of Qdrant's clients and of its migration
//! tool.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use flotilla_qdrant::messages::point_id::PointIdOptions;
use flotilla_qdrant::messages::points_selector::PointsSelectorOneOf;
use flotilla_qdrant::messages::value::Kind;
use flotilla_qdrant::messages::vectors::VectorsOptions;
use flotilla_qdrant::messages::vectors_config::Config;
use flotilla_qdrant::messages::with_payload_selector::SelectorOptions;
use flotilla_qdrant::messages::{
    CollectionExistsRequest, CollectionExistsResponse, CollectionOperationResponse, CollectionStatus,
    CountPoints, CountResponse, CreateCollection, CreateFieldIndexCollection, DeleteCollection, DeletePoints,
    DenseVector, Distance, FieldType, GetCollectionInfoRequest, GetCollectionInfoResponse, GetPoints,
    GetResponse, HealthCheckReply, HealthCheckRequest, ListCollectionsRequest, ListCollectionsResponse,
    PointId, PointStruct, PointsIdsList, PointsOperationResponse, PointsSelector, Query, QueryPoints,
    QueryResponse, ScrollPoints, ScrollResponse, SearchPoints, SearchResponse, UpdateStatus, UpsertPoints,
    Value, Vector, VectorInput, VectorParams, Vectors, VectorsConfig, WithPayloadSelector, query, vector,
    vector_input,
};
use flotilla_tests::api::Api;
use flotilla_tests::cluster::ports::free_port;
use flotilla_tests::rpc;
use flotilla_tests::server::Server;
use prost::Message;
use tonic::transport::Channel;
use tonic::{Code, Status};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const COLLECTION: &str = "my notes";

/// A client of the API.
pub(crate) struct Grpc(pub(crate) Channel);

impl Grpc {
    /// Calls a method, for example `Points/Upsert`.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<R, Status> {
        let method = format!("qdrant.{method}");
        let response = rpc::call(&self.0, &method, request.encode_to_vec(), CALL_TIMEOUT).await?;
        Ok(R::decode(response.unwrap().as_slice()).unwrap())
    }

    /// Calls a method that fails. Returns the code and the text of the error.
    async fn error(&self, method: &str, request: impl Message) -> (Code, String) {
        let status = self.call::<HealthCheckReply>(method, request).await.unwrap_err();
        (status.code(), status.message().to_owned())
    }

    /// Calls a write that succeeds.
    async fn write(&self, method: &str, request: impl Message) {
        let response: PointsOperationResponse = self.call(method, request).await.unwrap();
        assert_eq!(response.result.unwrap().status(), UpdateStatus::Completed, "{method}");
    }
}

fn id(number: u64) -> PointId {
    PointId { point_id_options: Some(PointIdOptions::Num(number)) }
}

fn point(number: u64, components: [f32; 2], text: &str) -> PointStruct {
    let dense = vector::Vector::Dense(DenseVector { data: components.to_vec() });
    let vector = Vector { vector: Some(dense), ..Default::default() };
    let text = Value { kind: Some(Kind::StringValue(text.to_owned())) };
    PointStruct {
        id: Some(id(number)),
        payload: BTreeMap::from([("text".to_owned(), text)]),
        vectors: Some(Vectors { vectors_options: Some(VectorsOptions::Vector(vector)) }),
    }
}

fn create_collection() -> CreateCollection {
    let params = VectorParams { size: 2, distance: Distance::Cosine.into(), ..Default::default() };
    CreateCollection {
        collection_name: COLLECTION.to_owned(),
        vectors_config: Some(VectorsConfig { config: Some(Config::Params(params)) }),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_the_grpc_api_work_unchanged() {
    let dir = crate::folder();
    let port = free_port(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]).unwrap();
    let config = dir.path().join("flotilla.yaml");
    std::fs::write(&config, format!("qdrant:\n  grpc_port: {port}\n")).unwrap();
    let args = ["--config", config.to_str().unwrap()];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let second = Api::connect(&format!("http://127.0.0.1:{port}")).await.unwrap();
    let grpc = Grpc(server.client().await.unwrap().channel());
    let second = Grpc(second.channel());
    let collection_name = COLLECTION.to_owned();

    let health: HealthCheckReply = second.call("Qdrant/HealthCheck", HealthCheckRequest {}).await.unwrap();
    assert!(health.version.starts_with("1.20."), "{health:?}");
    let exists = CollectionExistsRequest { collection_name: collection_name.clone() };
    let response: CollectionExistsResponse = grpc.call("Collections/CollectionExists", exists).await.unwrap();
    assert!(!response.result.unwrap().exists);
    let created: CollectionOperationResponse =
        second.call("Collections/Create", create_collection()).await.unwrap();
    assert!(created.result);
    let index = CreateFieldIndexCollection {
        collection_name: collection_name.clone(),
        wait: Some(true),
        field_name: "text".to_owned(),
        field_type: Some(FieldType::Keyword.into()),
        ..Default::default()
    };
    grpc.write("Points/CreateFieldIndex", index).await;
    let upsert = UpsertPoints {
        collection_name: collection_name.clone(),
        wait: Some(true),
        points: vec![point(1, [1.0, 0.0], "fox"), point(2, [0.0, 1.0], "dog"), point(3, [0.6, 0.8], "cat")],
        ..Default::default()
    };
    grpc.write("Points/Upsert", upsert).await;
    let count = CountPoints { collection_name: collection_name.clone(), ..Default::default() };
    let counted: CountResponse = grpc.call("Points/Count", count).await.unwrap();
    assert_eq!(counted.result.unwrap().count, 3);
    let get = GetCollectionInfoRequest { collection_name: collection_name.clone() };
    let described: GetCollectionInfoResponse = grpc.call("Collections/Get", get).await.unwrap();
    let described = described.result.unwrap();
    assert!(matches!(described.status(), CollectionStatus::Green | CollectionStatus::Yellow));
    assert_eq!((described.points_count, described.payload_schema.len()), (Some(3), 1));

    let nearest = vector_input::Variant::Dense(DenseVector { data: vec![1.0, 0.0] });
    let nearest = query::Variant::Nearest(VectorInput { variant: Some(nearest) });
    let with_payload = Some(WithPayloadSelector { selector_options: Some(SelectorOptions::Enable(true)) });
    let request = QueryPoints {
        collection_name: collection_name.clone(),
        query: Some(Query { variant: Some(nearest) }),
        limit: Some(2),
        with_payload: with_payload.clone(),
        ..Default::default()
    };
    let found: QueryResponse = grpc.call("Points/Query", request).await.unwrap();
    let search = SearchPoints {
        collection_name: collection_name.clone(),
        vector: vec![1.0, 0.0],
        limit: 2,
        with_payload,
        ..Default::default()
    };
    let searched: SearchResponse = grpc.call("Points/Search", search).await.unwrap();
    assert_eq!(found.result, searched.result);
    let ids: Vec<Option<PointId>> = found.result.iter().map(|point| point.id.clone()).collect();
    assert_eq!(ids, [Some(id(1)), Some(id(3))]);
    assert!((found.result[1].score - 0.6).abs() < 1e-3, "{found:?}");
    assert_eq!(found.result[0].payload, point(1, [1.0, 0.0], "fox").payload);

    let get =
        GetPoints { collection_name: collection_name.clone(), ids: vec![id(2), id(9)], ..Default::default() };
    let read: GetResponse = grpc.call("Points/Get", get).await.unwrap();
    assert_eq!(read.result.len(), 1);
    let scroll =
        ScrollPoints { collection_name: collection_name.clone(), limit: Some(2), ..Default::default() };
    let page: ScrollResponse = grpc.call("Points/Scroll", scroll).await.unwrap();
    assert_eq!((page.result.len(), page.next_page_offset), (2, Some(id(3))));
    let selected = PointsSelectorOneOf::Points(PointsIdsList { ids: vec![id(1)] });
    let delete = DeletePoints {
        collection_name: collection_name.clone(),
        wait: Some(true),
        points: Some(PointsSelector { points_selector_one_of: Some(selected) }),
        ..Default::default()
    };
    grpc.write("Points/Delete", delete).await;

    let delete = DeleteCollection { collection_name, ..Default::default() };
    let deleted: CollectionOperationResponse = grpc.call("Collections/Delete", delete).await.unwrap();
    assert!(deleted.result);
    let listed: ListCollectionsResponse =
        grpc.call("Collections/List", ListCollectionsRequest {}).await.unwrap();
    assert!(listed.collections.is_empty());
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_have_the_codes_and_texts_of_qdrant() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let grpc = Grpc(server.client().await.unwrap().channel());
    let count = CountPoints { collection_name: "none".to_owned(), ..Default::default() };
    let (code, text) = grpc.error("Points/Count", count).await;
    assert!(code == Code::NotFound && text.contains("Collection `none` doesn't exist!"), "{code} {text}");
    let _: CollectionOperationResponse = grpc.call("Collections/Create", create_collection()).await.unwrap();
    let (code, text) = grpc.error("Collections/Create", create_collection()).await;
    assert!(code == Code::AlreadyExists && text.contains("already exists"), "{code} {text}");
    let short = VectorsOptions::Vector(Vector { data: vec![1.0], ..Default::default() });
    let short =
        PointStruct { vectors: Some(Vectors { vectors_options: Some(short) }), ..point(2, [1.0, 0.0], "") };
    let points = vec![point(1, [1.0, 0.0], ""), short];
    let upsert = UpsertPoints { collection_name: COLLECTION.to_owned(), points, ..Default::default() };
    let (code, text) = grpc.error("Points/Upsert", upsert).await;
    let expected = "Vector dimension error: expected dim: 2, got 1";
    assert!(code == Code::InvalidArgument && text.contains(expected), "{code} {text}");
    for method in ["Collections/CreateShardKey", "Collections/DeleteShardKey"] {
        let (code, text) = grpc.error(method, HealthCheckRequest {}).await;
        assert!(code == Code::Unimplemented && text.contains(method), "{code} {text}");
    }
    let count = CountPoints { collection_name: COLLECTION.to_owned(), ..Default::default() };
    let counted: CountResponse = grpc.call("Points/Count", count).await.unwrap();
    assert_eq!(counted.result.unwrap().count, 0, "invalid requests write nothing");
    server.terminate().unwrap();
}
