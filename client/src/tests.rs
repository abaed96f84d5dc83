//! Tests of the client against a fake server over TCP.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{record_to_wire, value_to_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::pipeline_request::Request as StreamRequest;
use flotilla_proto::v1::pipeline_response::Response as StreamResponse;
use flotilla_proto::v1::records_server::{Records, RecordsServer};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    Aggregate, Aggregation, AggregationResult, Client, Conflict, Consistency, Count, ErrorKind, Get, Hosts,
    Options, Patch, ReadOptions, ReadPreference, Record, Scan, ScanPage, Value, WriteMode,
};

#[derive(Clone, Default)]
struct FakeServer {
    /// Number of calls that the server still rejects as unavailable.
    refusals: Arc<AtomicU32>,
    /// Number of writes that the server still rejects because it is overloaded.
    overloads: Arc<AtomicU32>,
    writes: Arc<std::sync::Mutex<Vec<v1::RequestId>>>,
    /// Number of read streams opened.
    pipelines: Arc<AtomicU32>,
    /// Number of accepted connections.
    connections: Arc<AtomicU32>,
    /// Read options of all received reads.
    reads: Arc<std::sync::Mutex<Vec<v1::ReadOptions>>>,
}

impl FakeServer {
    fn fail_if_scheduled(&self) -> Result<(), Status> {
        let refusal = self.refusals.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        refusal.map_or(Ok(()), |_| Err(ApiError::Unavailable("not now".into()).into()))
    }

    fn fail_if_overloaded(&self) -> Result<(), Status> {
        let overload = self.overloads.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        let error = ApiError::Exhausted { what: "memory".into(), retry_after: Duration::from_millis(1) };
        overload.map_or(Ok(()), |_| Err(error.into()))
    }
}

#[flotilla_proto::async_service]
impl Records for FakeServer {
    async fn upsert(&self, r: Request<v1::UpsertRequest>) -> Result<Response<v1::UpsertResponse>, Status> {
        self.writes.lock().unwrap().push(r.get_ref().request.unwrap());
        self.fail_if_scheduled()?;
        self.fail_if_overloaded()?;
        let upserted = r.get_ref().records.len() as u64;
        let indexes = vec![v1::PartitionIndex { partition: 4, log_index: 40 + upserted, node: 1 }];
        let coverage = Some(v1::Coverage { indexes, ..Default::default() });
        let conflicts = match r.get_ref().mode() {
            v1::WriteMode::InsertOnly => {
                let key = r.get_ref().records[0].key.clone();
                vec![v1::Conflict { key, version: 7, reason: "there".into(), index: 0 }]
            }
            _ => Vec::new(),
        };
        Ok(Response::new(v1::UpsertResponse { upserted, inserted: upserted, coverage, conflicts }))
    }

    async fn upsert_stream(
        &self,
        r: Request<Streaming<v1::UpsertRequest>>,
    ) -> Result<Response<v1::UpsertStreamResponse>, Status> {
        let mut batches = r.into_inner();
        let mut response = v1::UpsertStreamResponse::default();
        while let Some(batch) = batches.message().await? {
            self.writes.lock().unwrap().push(batch.request.unwrap());
            response.upserted += batch.records.len() as u64;
        }
        Ok(Response::new(response))
    }

    async fn replace(
        &self,
        r: Request<Streaming<v1::ReplaceRequest>>,
    ) -> Result<Response<v1::ReplaceResponse>, Status> {
        let mut messages = r.into_inner();
        let mut response = v1::ReplaceResponse::default();
        while let Some(message) = messages.message().await? {
            response.written += message.records.len() as u64;
            response.removed += u64::from(message.filter.is_some() && message.request.is_some());
        }
        Ok(Response::new(response))
    }

    async fn get(&self, r: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        self.fail_if_scheduled()?;
        self.reads.lock().unwrap().extend(r.get_ref().read.clone());
        let records =
            r.into_inner().keys.into_iter().map(|key| v1::Record { key: Some(key), ..<_>::default() });
        Ok(Response::new(v1::GetResponse { records: records.collect(), coverage: None }))
    }

    async fn delete(&self, _: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteResponse>, Status> {
        Err(invalid(Violation::new("keys", "wrong")))
    }

    async fn patch(&self, r: Request<v1::PatchRequest>) -> Result<Response<v1::PatchResponse>, Status> {
        let v1::PatchRequest { target, request, .. } = r.into_inner();
        self.writes.lock().unwrap().extend(request);
        self.fail_if_overloaded()?;
        let Some(v1::patch_request::Target::Patches(list)) = target else {
            return Err(invalid(Violation::new("matching.filter", "matches too much")));
        };
        let conflicts = list.patches.iter().skip(1).map(|patch| v1::Conflict {
            key: patch.key.clone(),
            reason: "missing".into(),
            ..Default::default()
        });
        let conflicts: Vec<v1::Conflict> = conflicts.collect();
        let conflict_count = conflicts.len() as u64;
        Ok(Response::new(v1::PatchResponse {
            undo: String::new(),
            patched: 1,
            conflicts,
            conflict_count,
            coverage: None,
        }))
    }

    async fn scan(&self, r: Request<v1::ScanRequest>) -> Result<Response<v1::ScanResponse>, Status> {
        self.reads.lock().unwrap().extend(r.into_inner().read);
        Ok(Response::new(v1::ScanResponse { next: "token".into(), ..Default::default() }))
    }

    async fn plan_scan(&self, _: Request<v1::ScanRequest>) -> Result<Response<v1::ScanPlan>, Status> {
        Err(Status::unimplemented("no test needs a plan"))
    }

    type ScanStreamStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan_stream(
        &self,
        r: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStreamStream>, Status> {
        let v1::ScanRequest { collection, read, .. } = r.into_inner();
        self.reads.lock().unwrap().extend(read);
        let page = |keys: std::ops::Range<u64>, state_changed| {
            let items = keys.map(|k| record_to_wire(Record::new(k))).collect();
            Ok(v1::ScanResponse { records: items, state_changed, ..Default::default() })
        };
        let pages = [page(0..3, false), page(3..5, collection == "replaced")];
        Ok(Response::new(Box::pin(tokio_stream::iter(pages))))
    }

    async fn aggregate(
        &self,
        r: Request<v1::AggregateRequest>,
    ) -> Result<Response<v1::AggregateResponse>, Status> {
        self.reads.lock().unwrap().push(r.into_inner().read.unwrap());
        self.fail_if_scheduled()?;
        let result = |kind| v1::AggregationResult { kind: Some(kind) };
        let value = v1::aggregation_result::Kind::Value(value_to_wire(&Value::Null));
        let stats = v1::aggregation_result::Kind::Stats(Default::default());
        let results = [("a".to_owned(), result(value)), ("b".to_owned(), result(stats))].into();
        Ok(Response::new(v1::AggregateResponse { count: 3, results, coverage: None }))
    }

    async fn count(&self, _: Request<v1::CountRequest>) -> Result<Response<v1::CountResponse>, Status> {
        std::future::pending().await
    }

    type PipelineStream = BoxStream<'static, Result<v1::PipelineResponse, Status>>;

    /// Ends each stream after two reads.
    async fn pipeline(
        &self,
        r: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let server = self.clone();
        server.pipelines.fetch_add(1, Ordering::SeqCst);
        let responses = r.into_inner().take(2).then(move |request| {
            let server = server.clone();
            async move {
                let response = match request?.request {
                    Some(StreamRequest::Get(get)) => server
                        .get(Request::new(get))
                        .await
                        .map(|response| StreamResponse::Get(response.into_inner())),
                    _ => Err(invalid(Violation::new("limit", "too many"))),
                };
                let failure = |status: Status| {
                    let code = status.code().into();
                    let message = status.message().to_owned();
                    StreamResponse::Failure(v1::Failure { code, message, details: status.details().to_vec() })
                };
                Ok(v1::PipelineResponse { response: Some(response.unwrap_or_else(failure)), cost: None })
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

async fn serve_and_connect() -> (FakeServer, Client) {
    let (fake, url) = serve().await;
    (fake, Client::connect(&url).await.unwrap())
}

async fn serve() -> (FakeServer, String) {
    let fake = FakeServer::default();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let routes =
        axum::Router::new().route_service("/flotilla.v1.Records/{*rest}", RecordsServer::new(fake.clone()));
    let server = tonic::transport::Server::builder();
    let connections = fake.connections.clone();
    let incoming = TcpListenerStream::new(listener).inspect(move |_| {
        connections.fetch_add(1, Ordering::SeqCst);
    });
    tokio::spawn(server.serve_with_incoming(routes, incoming));
    (fake, url)
}

/// An address without a server.
const UNREACHABLE_URL: &str = "http://127.0.0.1:1";

#[tokio::test]
async fn client_fails_over_by_role() {
    let (writer, master) = serve().await;
    let (reader, replica) = serve().await;
    let hosts = Hosts { master: vec![UNREACHABLE_URL.into(), master], replicas: vec![replica] };
    let client = Client::connect_hosts(&hosts, ReadPreference::Replica).await.unwrap();
    for _ in 0..3 {
        client.upsert("c", vec![Record::new(1)]).await.unwrap();
        client.get("c", Get::new([7u64])).await.unwrap();
    }
    let counts = |fake: &FakeServer| (fake.writes.lock().unwrap().len(), fake.reads.lock().unwrap().len());
    assert_eq!((counts(&writer), counts(&reader)), ((3, 0), (0, 3)));
    reader.refusals.store(1, Ordering::SeqCst);
    client.get("c", Get::new([7u64])).await.unwrap();
    assert_eq!(counts(&writer), (3, 1), "the read falls back to the master");

    let batches = tokio_stream::iter([vec![Record::new(1)]]);
    assert_eq!(client.upsert_stream("c", batches).await.unwrap().upserted, 1);
    let unreachable = Hosts { master: vec![UNREACHABLE_URL.into()], replicas: Vec::new() };
    let error = Client::connect_hosts(&unreachable, ReadPreference::Master).await.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Retry);
    let error = Client::connect_hosts(&Hosts::default(), ReadPreference::Master).await.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::FixRequest);
}

#[tokio::test]
async fn concurrent_calls_open_further_connections() {
    let (fake, client) = serve_and_connect().await;
    for (concurrency, connections) in [(8, 1), (32, 4), (500, 8)] {
        let gets = futures::stream::iter(0..500).map(|_| client.get("c", Get::new([7u64])));
        gets.buffer_unordered(concurrency).try_collect::<Vec<_>>().await.unwrap();
        assert_eq!(fake.connections.load(Ordering::SeqCst), connections);
    }
}

#[tokio::test]
async fn reads_send_options_and_session_tokens() {
    let (fake, client) = serve_and_connect().await;
    let client = client.with_read(ReadOptions::new().consistency(Consistency::Any));
    let session = client.session();
    let written = session.upsert("c", vec![Record::new(1), Record::new(2)]).await.unwrap();
    session.clone().get("c", Get::new([1u64])).await.unwrap();
    session.get("other", Get::new([1u64])).await.unwrap();
    client.get("c", Get::new([1u64])).await.unwrap();
    client.get("c", Get::new([1u64]).read(ReadOptions::new().after(&written.tokens))).await.unwrap();
    let linearizable = ReadOptions::new().consistency(Consistency::Linearizable);
    client.scan("c", Scan::new().read(linearizable)).await.unwrap();
    let pages: Vec<ScanPage> =
        session.scan_pages("c", Scan::new()).await.unwrap().try_collect().await.unwrap();
    assert_eq!(pages.len(), 2);

    let reads = std::mem::take(&mut *fake.reads.lock().unwrap());
    let tokens = |n: usize| {
        let partition_and_index = |i: &v1::PartitionIndex| (i.partition, i.log_index);
        reads[n].tokens.iter().map(partition_and_index).collect::<Vec<(u64, u64)>>()
    };
    assert_eq!((tokens(0), tokens(1), tokens(2), tokens(3)), (vec![(4, 42)], vec![], vec![], vec![(4, 42)]));
    assert_eq!(tokens(5), [(4, 42)]);
    assert_eq!(reads[3].consistency(), v1::Consistency::Any);
    assert_eq!(reads[4].consistency(), v1::Consistency::Linearizable);
}

#[tokio::test]
async fn unavailable_write_is_retried_with_same_request_id() {
    let (fake, client) = serve_and_connect().await;
    fake.refusals.store(2, Ordering::SeqCst);
    assert_eq!(client.upsert("c", vec![Record::new(1)]).await.unwrap().upserted, 1);
    assert_eq!(client.upsert("c", vec![Record::new(2)]).await.unwrap().upserted, 1);
    let ids = fake.writes.lock().unwrap().clone();
    assert_eq!(ids.iter().map(|id| id.serial).collect::<Vec<u64>>(), [1, 1, 1, 2]);
    assert!(ids[0].client != 0 && ids.iter().all(|id| id.client == ids[0].client));
    fake.refusals.store(1, Ordering::SeqCst);
    assert_eq!(client.get("c", Get::new([7u64])).await.unwrap().records, [Record::new(7)]);
}

#[tokio::test]
async fn port_of_another_program_is_reported_at_once() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                socket.write_all(b"SSH-2.0-OpenSSH_9.2\r\n").await?;
                socket.read_to_end(&mut Vec::new()).await
            });
        }
    });
    let client = Client::connect(&url).await.unwrap();
    let calls = async { (client.list_collections().await, client.delete_collection("c").await) };
    // Retries would take 30 s.
    let (listed, deleted) = tokio::time::timeout(Duration::from_secs(10), calls).await.unwrap();
    for error in [listed.unwrap_err(), deleted.unwrap_err()] {
        assert_eq!(error.kind(), &ErrorKind::FixRequest);
        assert!(error.to_string().ends_with("another program uses this port"), "{error}");
    }
}

#[tokio::test]
async fn overloaded_write_is_repeated_with_same_request_id() {
    let (fake, client) = serve_and_connect().await;
    fake.overloads.store(3, Ordering::SeqCst);
    let error = client.upsert("c", vec![Record::new(1)]).await.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Wait(Duration::from_millis(1)));
    let waits = |error: &crate::Error| error.to_string().starts_with("memory");
    let records = [Record::new(1)];
    let written =
        client.upsert_despite_overload("c", records, WriteMode::Upsert, Duration::ZERO, waits).await;
    assert_eq!(written.unwrap().inserted, 1);
    fake.overloads.store(1, Ordering::SeqCst);
    let patch = Patch::new(1).set("n", 1);
    assert_eq!(client.patch_despite_overload("c", vec![patch], waits).await.unwrap().patched, 1);
    let ids = fake.writes.lock().unwrap().clone();
    assert_eq!(ids.iter().map(|id| id.serial).collect::<Vec<u64>>(), [1, 2, 2, 2, 3, 3]);
}

#[tokio::test]
async fn pipelined_reads_reopen_ended_stream() {
    let (fake, client) = serve_and_connect().await;
    let pipelined = client.pipelined();
    for n in 0..5u64 {
        assert_eq!(pipelined.clone().get("c", Get::new([n])).await.unwrap().records, [Record::new(n)]);
    }
    assert_eq!(fake.pipelines.load(Ordering::SeqCst), 3);
    // Errors on a stream are classified like those of calls, and retried if that can help.
    let error = pipelined.scan("c", Scan::new()).await.unwrap_err();
    assert_eq!((error.kind(), error.violations()[0].field.as_str()), (&ErrorKind::FixRequest, "limit"));
    fake.refusals.store(1, Ordering::SeqCst);
    let responses = futures::future::join_all((0..20u64).map(|n| pipelined.get("c", Get::new([n])))).await;
    let keys = responses.into_iter().map(|response| response.unwrap().records[0].key.clone());
    assert_eq!(keys.collect::<Vec<_>>(), (0..20u64).map(crate::Key::from).collect::<Vec<_>>());
}

#[tokio::test]
async fn conflicts_are_returned() {
    let (_, client) = serve_and_connect().await;
    let result = client.upsert_with("c", vec![Record::new(9)], WriteMode::InsertOnly).await.unwrap();
    let conflict = Conflict { key: 9.into(), version: 7, reason: "there".into(), index: 0 };
    assert_eq!(result.conflicts, [conflict]);
    let patches = vec![Patch::new(1).set("a.b", 1), Patch::new(2).unset("a")];
    let result = client.patch("c", patches).await.unwrap();
    assert_eq!((result.patched, result.conflict_count, &result.conflicts[0].key), (1, 1, &2.into()));
    let edit = Patch::new(0).set("a", 1).edit;
    let error = client.patch_filter("c", &crate::filter::exists("a"), edit).await.unwrap_err();
    assert_eq!(error.violations()[0].field, "matching.filter");
}

#[tokio::test]
async fn streaming_calls_convert_records() {
    let (_, client) = serve_and_connect().await;
    let batches = tokio_stream::iter([vec![Record::new(1), Record::new(2)], vec![Record::new(3)]]);
    assert_eq!(client.upsert_stream("c", batches).await.unwrap().upserted, 3);
    let set = futures::stream::iter([vec![Record::new(1)], vec![], vec![Record::new(2)]]);
    let replaced = client.replace("c", crate::filter::eq("f", 1), set).await.unwrap();
    // The fake server counts the messages that contain the filter and the request id.
    assert_eq!((replaced.written, replaced.removed), (2, 1));
    let all: Vec<Record> = client.scan_all("c", Scan::new()).await.unwrap().try_collect().await.unwrap();
    assert_eq!(all, (0..5u64).map(Record::new).collect::<Vec<Record>>());
    assert_eq!(client.scan("c", Scan::new().limit(1)).await.unwrap().next.as_deref(), Some("token"));
}

#[tokio::test]
async fn stream_of_records_fails_if_the_state_is_lost() {
    let (_, client) = serve_and_connect().await;
    let pages: Vec<ScanPage> =
        client.scan_pages("replaced", Scan::new()).await.unwrap().try_collect().await.unwrap();
    assert_eq!(pages.iter().map(|page| page.state_changed).collect::<Vec<bool>>(), [false, true]);
    let records = client.scan_all("replaced", Scan::new()).await.unwrap();
    let error = records.try_collect::<Vec<Record>>().await.unwrap_err();
    assert!(error.to_string().ends_with("start the scan again"), "{error}");
}

#[tokio::test]
async fn errors_have_kinds_and_calls_time_out() {
    let (_, client) = serve_and_connect().await;
    let error = client.delete_keys("c", [1u64]).await.unwrap_err();
    assert_eq!((error.kind(), error.violations()[0].field.as_str()), (&ErrorKind::FixRequest, "keys"));
    let timeout = Duration::from_millis(60);
    let client_with_timeout =
        client.with_options(Options { timeout, try_timeout: timeout / 3, ..Options::default() });
    assert_eq!(client_with_timeout.count("c", None).await.unwrap_err().kind(), &ErrorKind::Retry);
    assert_eq!(Client::connect("no address").await.unwrap_err().kind(), &ErrorKind::FixRequest);
    assert_eq!(Client::connect("http://127.0.0.1:1").await.unwrap_err().kind(), &ErrorKind::Retry);
}

/// Call futures are `Send`, so that callers can spawn them as tasks.
#[test]
fn call_futures_are_send() {
    fn assert_send<F: Send>(_: impl Fn(Client) -> F) {}
    assert_send(|c| async move { c.describe().await.is_ok() });
    assert_send(|c| async move { c.watch(0).await.is_ok() });
    assert_send(|c| async move { c.verify(None, true).await.is_ok() });
    assert_send(|c| async move { c.health().await.is_ok() });
    assert_send(|c| async move { c.list_collections().await.is_ok() });
    assert_send(|c| async move { c.get_collection("c").await.is_ok() });
    assert_send(|c| async move { c.delete_collection("c").await.is_ok() });
    assert_send(|c| async move { c.upsert("c", Vec::new()).await.is_ok() });
    assert_send(|c| async move { c.upsert_with("c", Vec::new(), WriteMode::InsertOnly).await.is_ok() });
    assert_send(|c| async move { c.patch("c", Vec::new()).await.is_ok() });
    assert_send(|c| async move { c.delete_keys("c", [1u64]).await.is_ok() });
    assert_send(|c| async move { c.search("c", crate::Search::new(vec![1.0])).await.is_ok() });
    assert_send(|c| async move { c.scan_all("c", Scan::new()).await.is_ok() });
    assert_send(|c| async move { c.count("c", Count::new()).await.is_ok() });
    assert_send(|c| async move { c.get("c", Get::new([1u64])).await.is_ok() });
    assert_send(|c| async move { c.upsert_stream("c", futures::stream::empty()).await.is_ok() });
}

#[tokio::test]
async fn aggregation_is_retried_with_read_options() {
    let (fake, client) = serve_and_connect().await;
    fake.refusals.store(1, Ordering::SeqCst);
    let request =
        Aggregate::new().with("a", Aggregation::sum("x")).read(ReadOptions::new().allow_partial(true));
    let result = client.aggregate("c", request).await.unwrap();
    assert_eq!((result.count, &result.results["a"]), (3, &AggregationResult::Value(Value::Null)));
    assert!(matches!(result.results["b"], AggregationResult::Stats { count: 0, sum: None, .. }));
    let reads = fake.reads.lock().unwrap();
    assert_eq!((reads.len(), reads[1].partial()), (2, v1::PartialResults::Allow));
}
