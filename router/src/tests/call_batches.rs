//! Small writes that share a message to a node.

use std::time::Duration;

use flotilla_proto::api_error::{ApiError, RetryAction, retry_action};
use flotilla_proto::convert::placement_to_wire;
use flotilla_proto::shard;
use flotilla_proto::shard::write_request::Command;
use futures::FutureExt as _;
use futures::future::join_all;
use prost::Message as _;
use tonic::Code;

use super::*;
use crate::nodes::call_queue::CallQueue;
use crate::tests::fake_node::Fault;

/// A fake node with a collection, and a queue of writes to it. The queue has sent one message.
struct TestQueue {
    fake: FakeNode,
    queue: CallQueue,
}

impl TestQueue {
    async fn new() -> TestQueue {
        let fake = TestRouter::with_collection().await.fake;
        let (connector, listener) = inproc::pair();
        fake.serve(listener);
        let test_queue = TestQueue { fake, queue: CallQueue::new(connector.channel().into()) };
        assert_eq!(test_queue.write(0).await.unwrap().affected, 1);
        assert_eq!(test_queue.fake.write_batches(), [1]);
        test_queue
    }

    /// Writes the record with this number.
    async fn write(&self, n: u64) -> Result<shard::WriteResponse, tonic::Status> {
        self.write_padded(n, 0, SOON).await
    }

    /// Writes a record with a field of `padding` bytes.
    async fn write_padded(
        &self,
        n: u64,
        padding: usize,
        timeout: Duration,
    ) -> Result<shard::WriteResponse, tonic::Status> {
        let collection = self.fake.map().collections.first().unwrap().clone();
        let target = shard::Target {
            past: None,
            collection_id: collection.id.to_string(),
            partition: collection.partitions[0].id.0,
            epoch: collection.epoch.0,
            fresh: None,
        };
        let record = record(n).field("padding", "x".repeat(padding));
        let records = vec![record_to_wire(record).encode_to_vec().into()];
        let command = Some(Command::Upsert(shard::Records { records, ..Default::default() }));
        let write = shard::WriteRequest { target: Some(target), command, ..Default::default() };
        self.queue.write(write, timeout).await
    }
}

#[tokio::test]
async fn concurrent_writes_share_a_message() {
    let node = TestQueue::new().await;
    let responses = join_all((1..=20).map(|n| node.write(n))).await;
    let mut log_indexes: Vec<u64> = responses.into_iter().map(|r| r.unwrap().log_index).collect();
    log_indexes.dedup();
    assert_eq!(log_indexes.len(), 20, "each write has its own result");
    assert_eq!((node.fake.write_batches(), node.fake.len()), (vec![1, 20], 21));
}

#[tokio::test]
async fn failed_write_does_not_affect_others() {
    let node = TestQueue::new().await;
    let placement = Some(Box::new(placement_to_wire(node.fake.map().collections.first().unwrap())));
    let refusal = ApiError::StaleEpoch { seen: 1, current: 2, placement: placement.clone() };
    node.fake.fault("write", Fault::Refuse(refusal));
    let responses = join_all((1..=10).map(|n| node.write(n))).await;
    let errors: Vec<_> = responses.into_iter().filter_map(Result::err).collect();
    assert_eq!(errors.len(), 1);
    assert_eq!(retry_action(&errors[0]), RetryAction::RefreshPlacement(placement));
    assert_eq!((node.fake.write_batches(), node.fake.len()), (vec![1, 10], 10));
}

#[tokio::test]
async fn slow_write_delays_no_other_and_can_be_cancelled() {
    let node = TestQueue::new().await;
    node.fake.fault("write", Fault::Hang);
    let mut slow = Box::pin(node.write(1));
    assert!(slow.as_mut().now_or_never().is_none(), "it is queued first");
    assert_eq!(node.write(2).await.unwrap().affected, 1);
    assert_eq!(node.fake.write_batches(), [1, 2]);
    drop(slow);
    tokio::time::timeout(SOON, node.fake.cancelled()).await.unwrap();

    node.fake.fault("write", Fault::Hang);
    let error = node.write_padded(3, 0, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    tokio::time::timeout(SOON, node.fake.cancelled()).await.unwrap();
}

#[tokio::test]
async fn abandoned_write_is_not_sent() {
    let node = TestQueue::new().await;
    assert!(node.write(1).now_or_never().is_none());
    assert_eq!(node.write(2).await.unwrap().affected, 1);
    assert_eq!((node.fake.write_batches(), node.fake.len()), (vec![1, 1], 2));
}

#[tokio::test]
async fn message_size_is_limited() {
    let node = TestQueue::new().await;
    let responses = join_all((1..=20).map(|n| node.write_padded(n, 15_000, SOON))).await;
    assert!(responses.iter().all(Result::is_ok));
    assert_eq!(node.fake.write_batches(), [1, 18, 2], "at most 256 KiB, and the write that exceeds them");
}

#[tokio::test]
async fn broken_stream_is_reopened() {
    let node = TestQueue::new().await;
    node.fake.fault("write_batch", Fault::Refuse(ApiError::Unavailable("shutting down".into())));
    for response in join_all((1..=3).map(|n| node.write(n))).await {
        assert_eq!(response.unwrap_err().code(), Code::Unavailable);
    }
    assert_eq!(node.write(4).await.unwrap().affected, 1);
    assert_eq!((node.fake.write_batches(), node.fake.len()), (vec![1, 3, 1], 2));
}

#[tokio::test]
async fn failed_connection_fails_all_waiting_writes() {
    let (connector, listener) = inproc::pair();
    drop(listener);
    let queue = CallQueue::new(connector.channel().into());
    for response in join_all((0..3).map(|_| queue.write(shard::WriteRequest::default(), SOON))).await {
        assert_eq!(response.unwrap_err().code(), Code::Unavailable);
    }
}

#[tokio::test]
async fn large_write_has_its_own_call() {
    let mut harness = TestRouter::with_collection().await;
    harness.records.upsert(upsert([record(1)].into_iter())).await.unwrap();
    assert_eq!(harness.fake.write_batches(), [1]);
    let large = record(2).field("text", "x".repeat(20_000));
    harness.records.upsert(upsert([large].into_iter())).await.unwrap();
    assert_eq!((harness.fake.write_batches(), harness.fake.seen("write").len()), (vec![1], 2));
}

#[tokio::test]
async fn stream_admits_only_a_short_backlog_of_cheap_writes() {
    let TestQueue { queue, .. } = &TestQueue::new().await;
    let command = Some(shard::write_request::Command::DeleteFilter(Default::default()));
    assert!(queue.admit(&shard::WriteRequest { command, ..Default::default() }).is_none());
    let write = shard::WriteRequest::default();
    let mut shares: Vec<_> = (0..2_000).filter_map(|_| queue.admit(&write)).collect();
    assert_eq!(shares.len(), 1_024);
    shares.clear();
    assert!(queue.admit(&write).is_some());
}

#[tokio::test]
async fn large_response_moves_the_reads_of_its_partition_to_single_calls() {
    let mut harness = TestRouter::with_collection().await;
    let get = v1::GetRequest {
        collection: "vms".into(),
        keys: vec![key(1)],
        with_payload: true,
        ..Default::default()
    };
    for (bytes, calls) in [(10, 1), (200_000, 3), (200_000, 4)] {
        harness
            .records
            .upsert(upsert([record(1).field("text", "x".repeat(bytes))].into_iter()))
            .await
            .unwrap();
        assert!(harness.records.get(get.clone()).await.unwrap().get_ref().encoded_len() > bytes);
        assert_eq!(harness.fake.seen("get").len(), calls);
    }
}

#[tokio::test]
async fn malformed_read_does_not_end_the_stream() {
    let node = TestQueue::new().await;
    let read = node.queue.read(shard::encoded_read::Method::Get, 1, vec![0xff].into(), SOON);
    let (read, written) = tokio::join!(read, node.write(1));
    assert_eq!((read.unwrap_err().code(), written.unwrap().affected), (Code::Internal, 1));
}
