//! Pipelined reads on one stream.

use std::time::Duration;

use flotilla_proto::v1::aggregation::{Kind, Metric};
use flotilla_proto::v1::pipeline_request::Request;
use flotilla_proto::v1::pipeline_response::Response;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::*;
use crate::tests::fake_node::Fault;

struct OpenPipeline {
    requests: mpsc::Sender<v1::PipelineRequest>,
    responses: Streaming<v1::PipelineResponse>,
}

impl OpenPipeline {
    async fn new(harness: &mut TestRouter) -> OpenPipeline {
        let (requests, request_rx) = mpsc::channel(64);
        let responses = harness.records.pipeline(ReceiverStream::new(request_rx)).await.unwrap().into_inner();
        OpenPipeline { requests, responses }
    }

    async fn send(&self, timeout_ms: u32, ask: impl Into<Option<Request>>) {
        self.requests.send(v1::PipelineRequest { timeout_ms, request: ask.into() }).await.unwrap();
    }

    async fn next_response(&mut self) -> Response {
        self.responses.message().await.unwrap().unwrap().response.unwrap()
    }

    async fn failure(&mut self) -> (Code, String) {
        match self.next_response().await {
            Response::Failure(failure) => (failure.code.into(), failure.message),
            other => panic!("expected a failure, got {other:?}"),
        }
    }
}

fn count_of(collection: &str) -> v1::CountRequest {
    v1::CountRequest { collection: collection.into(), ..Default::default() }
}

#[tokio::test]
async fn batch_of_searches_is_one_read() {
    let mut harness = TestRouter::with_records(60).await;
    let batch = v1::SearchBatchRequest { searches: (0..9).map(|n| nearest(n as f32, 3)).collect() };
    let mut pipeline = OpenPipeline::new(&mut harness).await;
    pipeline.send(0, Request::SearchBatch(v1::SearchBatchRequest::default())).await;
    pipeline.send(0, Request::SearchBatch(batch.clone())).await;
    assert_eq!(pipeline.failure().await.0, Code::InvalidArgument);
    let expected = harness.search.search_batch(batch).await.unwrap().into_inner();
    assert_eq!(pipeline.next_response().await, Response::SearchBatch(expected));
}

#[tokio::test]
async fn pipelined_reads_are_answered_in_order() {
    let mut harness = TestRouter::with_records(60).await;
    let get = v1::GetRequest { collection: "vms".into(), keys: vec![key(7), key(3)], ..Default::default() };
    let sum = Kind::Metric(Metric::Sum.into());
    let sum = v1::Aggregation { field: "cpu".into(), kind: Some(sum), ..Default::default() };
    let aggregations = [("sum".to_owned(), sum)].into();
    let aggregate = v1::AggregateRequest { collection: "vms".into(), aggregations, ..Default::default() };
    let mut pipeline = OpenPipeline::new(&mut harness).await;
    pipeline.send(0, Request::Get(get.clone())).await;
    pipeline.send(0, Request::Count(count_of("none"))).await;
    pipeline.send(0, Request::Scan(scan(40))).await;
    pipeline.send(0, None).await;
    pipeline.send(0, Request::Search(nearest(9.1, 3))).await;
    pipeline.send(0, Request::Aggregate(aggregate.clone())).await;
    pipeline.send(0, Request::Count(count_of("vms"))).await;

    assert_eq!(
        pipeline.next_response().await,
        Response::Get(harness.records.get(get).await.unwrap().into_inner())
    );
    assert_eq!(pipeline.failure().await, (Code::NotFound, "collection `none` does not exist".to_owned()));
    let Response::Scan(page) = pipeline.next_response().await else { panic!("no page") };
    assert_eq!(page.records.iter().map(number).collect::<Vec<u64>>(), (0..40).collect::<Vec<u64>>());
    let (code, message) = pipeline.failure().await;
    assert!(code == Code::InvalidArgument && message.starts_with("request: is missing"), "{message}");
    let hits = harness.search.search(nearest(9.1, 3)).await.unwrap().into_inner();
    assert_eq!(pipeline.next_response().await, Response::Search(hits));
    let response = harness.records.aggregate(aggregate).await.unwrap().into_inner();
    assert_eq!(pipeline.next_response().await, Response::Aggregate(response));
    assert!(matches!(pipeline.next_response().await, Response::Count(response) if response.count == 60));

    drop(pipeline.requests);
    assert_eq!(pipeline.responses.message().await.unwrap(), None, "the pipeline ends after the last request");
}

#[tokio::test]
async fn pipelined_read_has_its_own_timeout() {
    let mut harness = TestRouter::with_records(10).await;
    let mut pipeline = OpenPipeline::new(&mut harness).await;
    harness.fake.fault("count", Fault::Hang);
    pipeline.send(300, Request::Count(count_of("vms"))).await;
    assert_eq!(pipeline.failure().await.0, Code::DeadlineExceeded);
    pipeline.send(0, Request::Scan(scan(5))).await;
    assert!(matches!(pipeline.next_response().await, Response::Scan(page) if page.records.len() == 5));
}

#[tokio::test]
async fn pipelined_read_is_cancelled_alone_and_has_a_cost() {
    let mut harness = TestRouter::with_records(10).await;
    let mut pipeline = OpenPipeline::new(&mut harness).await;
    harness.fake.fault("count", Fault::Hang);
    pipeline.send(0, Request::Count(count_of("vms"))).await;
    pipeline.send(0, Request::Scan(scan(5))).await;
    let id = loop {
        if let Some(count) = harness.router.running.all().await.iter().find(|read| read.operation == "count")
        {
            break count.id.clone();
        }
    };
    harness.cluster.cancel_request(v1::CancelRequestRequest { id }).await.unwrap();
    assert_eq!(pipeline.failure().await.0, Code::Cancelled);
    let page = pipeline.responses.message().await.unwrap().unwrap();
    assert!(matches!(page.response, Some(Response::Scan(_))) && page.cost.unwrap().memory_bytes > 0);
    drop(pipeline.requests);
    assert!(pipeline.responses.trailers().await.unwrap().unwrap().contains_key("flotilla-cost"));
}

#[tokio::test]
async fn pipeline_ends_at_shutdown() {
    let mut harness = TestRouter::with_records(10).await;
    let mut pipeline = OpenPipeline::new(&mut harness).await;
    pipeline.send(0, Request::Count(count_of("vms"))).await;
    assert!(matches!(pipeline.next_response().await, Response::Count(_)));
    harness.router.drain();
    let end = tokio::time::timeout(Duration::from_secs(20), pipeline.responses.message()).await;
    assert_eq!(end.unwrap().unwrap(), None);
}
