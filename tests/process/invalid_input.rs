//! Invalid input over the real API: each request gets the right status, with a message that names the field
//! and the limit, and writes nothing.
//!
//! Each submodule contains the test cases for one group of verbs. All cases run against one server with a
//! little data. At the end the data, the collections and the search results must be unchanged.

mod aggregations;
mod collections;
mod patches;
mod reads;
mod wire;
mod writes;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use tonic::{Code, Status};

/// Cosine distance, 4 dimensions, declared fields, not strict.
pub(crate) const OPEN: &str = "open";
/// The same settings, but strict.
pub(crate) const STRICT: &str = "strict";
pub(crate) const DIMS: usize = 4;

pub(crate) enum Request {
    Create(v1::CreateCollectionRequest),
    Update(v1::UpdateCollectionRequest),
    Describe(v1::GetCollectionRequest),
    Drop(v1::DeleteCollectionRequest),
    Upsert(v1::UpsertRequest),
    Delete(v1::DeleteRequest),
    Patch(v1::PatchRequest),
    Get(v1::GetRequest),
    Scan(v1::ScanRequest),
    Count(v1::CountRequest),
    Search(Box<v1::SearchRequest>),
    Aggregate(v1::AggregateRequest),
}

impl Request {
    async fn send(self, client: &Api) -> Result<(), Status> {
        match self {
            Request::Create(request) => client.create(request).await.map(drop),
            Request::Update(request) => client.update(request).await.map(drop),
            Request::Describe(request) => client.collection(request).await.map(drop),
            Request::Drop(request) => client.drop_collection(request).await.map(drop),
            Request::Upsert(request) => client.upsert(request).await.map(drop),
            Request::Delete(request) => client.delete(request).await.map(drop),
            Request::Patch(request) => client.patch(request).await.map(drop),
            Request::Get(request) => client.get(request).await.map(drop),
            Request::Scan(request) => client.scan(request).await.map(drop),
            Request::Count(request) => client.count(request).await.map(drop),
            Request::Search(request) => client.search(*request).await.map(drop),
            Request::Aggregate(request) => client.aggregate(request).await.map(drop),
        }
    }
}

/// A request, the expected status code, and words that the message must contain.
pub(crate) struct InvalidCase {
    name: String,
    request: Request,
    code: Code,
    words: Vec<String>,
}

/// A case that must fail with `INVALID_ARGUMENT`.
pub(crate) fn invalid(name: &str, request: Request, words: &[&str]) -> InvalidCase {
    failing_with(name, request, Code::InvalidArgument, words)
}

pub(crate) fn failing_with(name: &str, request: Request, code: Code, words: &[&str]) -> InvalidCase {
    let words = words.iter().map(|word| (*word).to_owned()).collect();
    InvalidCase { name: name.to_owned(), request, code, words }
}

impl InvalidCase {
    /// Sends the request. Returns a description of the error if the answer is wrong.
    async fn run(self, client: &Api) -> Option<String> {
        let InvalidCase { name, request, code, words } = self;
        let status = match request.send(client).await {
            Ok(()) => return Some(format!("{name}: accepted; expected {code:?}")),
            Err(status) => status,
        };
        if status.code() != code {
            return Some(format!("{name}: expected {code:?}, got {status}"));
        }
        let missing: Vec<&String> =
            words.iter().filter(|word| !status.message().contains(word.as_str())).collect();
        if !missing.is_empty() {
            return Some(format!("{name}: the message does not contain {missing:?}: {}", status.message()));
        }
        (status.message().len() > 2_000)
            .then(|| format!("{name}: the message is {} bytes", status.message().len()))
    }
}

/// Returns all data that invalid requests must not change.
async fn data_snapshot(client: &Api) -> Vec<String> {
    let mut all = vec![format!("{:?}", client.list(v1::ListCollectionsRequest::default()).await.unwrap())];
    for collection in [OPEN, STRICT] {
        all.push(format!("{:?}", client.scan_all(collection, None).await.unwrap()));
        all.push(client.count_matching(collection, Some(api::exists("n"))).await.unwrap().to_string());
        let mut request = api::search(collection, unit_vector(77, DIMS), 10);
        request.exact = true;
        request.with_payload = true;
        all.push(format!("{:?}", client.search(request).await.unwrap().hits));
    }
    all
}

async fn prepare(client: &Api) {
    use v1::FieldType::{Bool, Datetime, Float, Integer, Keyword};
    for (name, strict) in [(OPEN, false), (STRICT, true)] {
        let fields = vec![
            ("n", Integer),
            ("x", Float),
            ("word", Keyword),
            ("is", Bool),
            ("at", Datetime),
            ("in.ner", Integer),
        ];
        let mut spec = api::collection(name, DIMS as u32, fields);
        spec.strict = strict;
        spec.vectors.insert("second".to_owned(), v1::VectorParams { dims: 2, ..Default::default() });
        for (name, datatype) in
            [("half", v1::Datatype::F16), ("byte", v1::Datatype::I8), ("bit", v1::Datatype::Bit)]
        {
            let params = v1::VectorParams { dims: 2, datatype: datatype.into(), ..Default::default() };
            spec.vectors.insert(name.to_owned(), params);
        }
        let sparse = v1::VectorParams { kind: v1::VectorKind::Sparse.into(), ..Default::default() };
        let multi = v1::VectorParams { dims: 2, kind: v1::VectorKind::Multi.into(), ..Default::default() };
        spec.vectors.extend([("sparse".to_owned(), sparse), ("multi".to_owned(), multi)]);
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        let row =
            |n: u64| api::record(api::number_key(n), unit_vector(n, DIMS), vec![("n", api::int(n as i64))]);
        client.upsert_records(name, (0..30).map(row).collect()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_input_is_rejected_and_writes_nothing() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    prepare(&client).await;
    let before = data_snapshot(&client).await;
    let mut failures = Vec::new();
    let cases =
        collections::cases().into_iter().chain(writes::cases()).chain(patches::cases()).chain(reads::cases());
    let cases = cases.chain(aggregations::cases());
    let mut count = 0;
    for case in cases {
        failures.extend(case.run(&client).await);
        count += 1;
    }
    failures.extend(writes::check_empty_writes(&client).await);
    failures.extend(reads::check_tokens(&client).await);
    failures.extend(wire::check_too_large(&client).await);
    println!("{count} cases of invalid input");
    assert!(failures.is_empty(), "{} of {count} cases failed:\n{}", failures.len(), failures.join("\n"));
    assert_eq!(before, data_snapshot(&client).await, "invalid input changed data");
    let log = server.terminate().unwrap();
    assert!(!log.contains("panicked"), "{log}");
}
