//! Replica selection with several nodes: unresponsive, slow, damaged and disconnected nodes, and the coverage
//! of the responses.

use std::time::{Duration, Instant};

use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1::{Consistency, PartialResults, ReadPreference};
use tonic::{Code, Request};

use super::*;
use crate::tests::fake_node::{Fault, HIT_RECORDS_MAX};

/// A router and three nodes with a shared store, connected over TCP. Node 1 is the leader.
struct Cluster {
    nodes: Vec<FakeNode>,
    router: Arc<Router>,
    records: RecordsClient<Channel>,
    search: SearchClient<Channel>,
}

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(150);
/// The zone of the router.
const ZONE: &str = "eu-1c";

impl Cluster {
    async fn new(partitions: u32, count: u64) -> Cluster {
        let listeners: Vec<_> = (0..3).map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let addresses: Vec<String> = listeners.iter().map(|l| l.local_addr().unwrap().to_string()).collect();
        let names: Vec<&str> = addresses.iter().map(String::as_str).collect();
        let first = FakeNode::new(1, &names);
        let nodes = vec![first.clone(), first.another_node(2), first.another_node(3)];
        for (node, listener) in nodes.iter().zip(listeners) {
            node.serve_apart(listener);
        }
        let options = Options {
            nodes: addresses,
            attempt_timeout: ATTEMPT_TIMEOUT,
            zone: ZONE.to_owned(),
            seed: Some(1),
            ..Options::default()
        };
        let router = Router::start(options, None, Registry::new()).unwrap();
        let channel = server::in_process(router.clone(), server::Options::default());
        let mut collection_spec = spec("vms");
        collection_spec.partitions = partitions;
        let request =
            v1::CreateCollectionRequest { spec: Some(spec_to_wire(&collection_spec)), exist_ok: false };
        CollectionsClient::new(channel.clone()).create(request).await.unwrap();
        first.lead(Some(1));
        let mut records = RecordsClient::new(channel.clone());
        if count > 0 {
            records.upsert(upsert((0..count).map(record))).await.unwrap();
        }
        Cluster { nodes, router, records, search: SearchClient::new(channel) }
    }

    async fn count(&mut self, read: v1::ReadOptions) -> Result<v1::CountResponse, tonic::Status> {
        self.count_within(read, Duration::from_secs(5)).await
    }

    async fn count_within(
        &mut self,
        read: v1::ReadOptions,
        time: Duration,
    ) -> Result<v1::CountResponse, tonic::Status> {
        let message = v1::CountRequest { collection: "vms".into(), filter: None, read: Some(read) };
        let mut request = Request::new(message);
        request.set_timeout(time);
        Ok(self.records.count(request).await?.into_inner())
    }

    fn calls_per_node(&self, operation: &str) -> Vec<usize> {
        self.nodes.iter().map(|node| node.seen(operation).len()).collect()
    }

    /// Measures the latency of counts, so that the next hedge is sent early.
    async fn warm_up(&mut self, read: v1::ReadOptions) {
        for _ in 0..25 {
            self.count(read.clone()).await.unwrap();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter().for_each(FakeNode::kill);
    }
}

fn read(consistency: Consistency, preference: ReadPreference) -> v1::ReadOptions {
    let consistency = consistency.into();
    let preference = preference.into();
    v1::ReadOptions { consistency, preference, ..Default::default() }
}

fn any(preference: ReadPreference) -> v1::ReadOptions {
    read(Consistency::Any, preference)
}

fn from_leader() -> v1::ReadOptions {
    read(Consistency::Linearizable, ReadPreference::Leader)
}

fn nodes_of(coverage: Option<v1::Coverage>) -> Vec<u64> {
    coverage.unwrap().indexes.iter().map(|index| index.node).collect()
}

#[tokio::test]
async fn invalid_read_options_are_rejected_before_any_call() {
    let mut cluster = Cluster::new(1, 10).await;
    let invalid = Some(v1::ReadOptions { max_lag_ms: 5, ..Default::default() });
    let count = v1::CountRequest { collection: "vms".into(), filter: None, read: invalid.clone() };
    let get = v1::GetRequest { collection: "vms".into(), read: invalid.clone(), ..Default::default() };
    let errors = [
        cluster.records.count(count).await.unwrap_err(),
        cluster.records.get(get).await.unwrap_err(),
        cluster.records.scan(v1::ScanRequest { read: invalid.clone(), ..scan(1) }).await.unwrap_err(),
        cluster.records.scan_stream(v1::ScanRequest { read: invalid.clone(), ..scan(1) }).await.unwrap_err(),
        cluster.search.search(v1::SearchRequest { read: invalid, ..nearest(1.0, 1) }).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.code(), Code::InvalidArgument);
        assert_eq!(error.message(), "read.max_lag_ms: is 5, but is only valid with consistency bounded");
    }
    assert_eq!(cluster.calls_per_node("count"), [0, 0, 0]);
}

#[tokio::test]
async fn read_preference_selects_replica() {
    let mut cluster = Cluster::new(1, 10).await;
    let by_leader = cluster.count(any(ReadPreference::Leader)).await.unwrap();
    assert_eq!(nodes_of(by_leader.coverage), [1]);
    let mut others = std::collections::BTreeSet::new();
    for _ in 0..40 {
        let response = cluster.count(any(ReadPreference::Replica)).await.unwrap();
        others.extend(nodes_of(response.coverage));
    }
    assert_eq!(
        others.into_iter().collect::<Vec<u64>>(),
        [2, 3],
        "the router distributes the load over the replicas"
    );
    cluster.nodes[0].lead(Some(3));
    for (preference, is_leader) in [(ReadPreference::Leader, true), (ReadPreference::Replica, false)] {
        let response = cluster.count(read(Consistency::Linearizable, preference)).await.unwrap();
        assert_eq!(nodes_of(response.coverage) == [3], is_leader);
    }
}

#[tokio::test]
async fn long_read_runs_on_at_most_two_replicas() {
    check_long_read(v1::ReadOptions::default(), &[1]).await;
    check_long_read(any(ReadPreference::Leader), &[1, 2, 3]).await;
}

/// `polled`: the nodes that answer the polls of the router.
async fn check_long_read(options: v1::ReadOptions, polled: &[u64]) {
    let mut cluster = Cluster::new(1, 10).await;
    cluster.nodes.iter().for_each(|node| node.fault("count", Fault::Slow(ATTEMPT_TIMEOUT * 6)));
    let router = cluster.router.clone();
    let answers = async {
        loop {
            for node in polled {
                router.monitor.record_replica_answer(flotilla_model::ids::NodeId(*node));
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        response = cluster.count(options) => drop(response.unwrap()),
        () = answers => {}
    }
    assert!(cluster.calls_per_node("count").contains(&0));
}

#[tokio::test]
async fn reads_prefer_the_zone_of_the_router() {
    let mut cluster = Cluster::new(1, 10).await;
    cluster.nodes[0].change(true, |map| {
        map.nodes[2].zone = ZONE.to_owned();
        map.epoch.0 += 1;
    });
    cluster
        .router
        .placement
        .wait_for(cluster.nodes[0].map().epoch, crate::nodes::deadline::Deadline::after(SOON))
        .await
        .unwrap();
    for preference in [ReadPreference::Replica, ReadPreference::Nearest] {
        for _ in 0..10 {
            cluster.count(any(preference)).await.unwrap();
        }
    }
    assert_eq!(cluster.calls_per_node("count")[2], 20);
}

#[tokio::test]
async fn nearest_preference_uses_fastest_replica() {
    let mut cluster = Cluster::new(1, 10).await;
    for node in [0, 1] {
        // Only most of the reads: a busy machine may also delay the fastest node.
        for _ in 0..20 {
            cluster.nodes[node].fault("count", Fault::Slow(Duration::from_millis(300)));
        }
    }
    for _ in 0..3 {
        cluster.count(any(ReadPreference::Nearest)).await.unwrap();
    }
    let mut by_third = 0;
    for _ in 0..10 {
        let response = cluster.count(any(ReadPreference::Nearest)).await.unwrap();
        by_third += usize::from(nodes_of(response.coverage) == [3]);
    }
    assert!(by_third > 5, "{by_third} of 10");
}

#[tokio::test]
async fn freshness_is_sent_per_partition() {
    let mut cluster = Cluster::new(2, 20).await;
    let written = cluster.records.upsert(upsert((20..30).map(record))).await.unwrap().into_inner();
    let tokens = written.coverage.unwrap().indexes;
    assert_eq!(tokens.len(), 2);
    let options = v1::ReadOptions {
        tokens: tokens.clone(),
        max_lag_ms: 700,
        ..read(Consistency::Bounded, ReadPreference::Replica)
    };
    cluster.count(options).await.unwrap();
    let calls: Vec<_> = cluster.nodes.iter().flat_map(|node| node.seen("count")).collect();
    assert_eq!(calls.len(), 2);
    for call in calls {
        let freshness = call.fresh.unwrap();
        assert_eq!((freshness.consistency(), freshness.max_lag_ms), (Consistency::Bounded, 700));
        let token = tokens.iter().find(|token| token.partition == call.partition).unwrap();
        assert_eq!(freshness.at_least, token.log_index);
    }
}

#[tokio::test]
async fn paused_node_delays_few_reads() {
    let mut cluster = Cluster::new(1, 10).await;
    cluster.nodes[0].pause(true);
    let started = Instant::now();
    let options = read(Consistency::Bounded, ReadPreference::Leader);
    let response = cluster.count(options.clone()).await.unwrap();
    assert_eq!(response.count, 10);
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
    for _ in 0..4 {
        cluster.count(options.clone()).await.unwrap();
    }
    assert!(cluster.router.metrics.circuit_opens.get() >= 1);
    let before = cluster.calls_per_node("count")[0];
    for _ in 0..5 {
        cluster.count(options.clone()).await.unwrap();
    }
    assert!(
        cluster.calls_per_node("count")[0] <= before + 2,
        "an open circuit: the node is called last, except for a probe"
    );

    cluster.nodes[0].pause(false);
    let response_from_node = async {
        while nodes_of(cluster.count(options.clone()).await.unwrap().coverage) != [1] {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SOON, response_from_node).await.expect("a probe closes the circuit");
}

#[tokio::test]
async fn leader_change_is_transparent() {
    let mut cluster = Cluster::new(1, 10).await;
    cluster.nodes[0].pause(true);
    cluster.nodes[0].lead(None);
    let follower = cluster.nodes[1].clone();
    let elected = tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(700)).await;
        follower.lead(Some(3));
    });
    let mut write = Request::new(upsert((10..12).map(record)));
    write.set_timeout(Duration::from_secs(5));
    let mut records = cluster.records.clone();
    let (written, counted) = tokio::join!(records.upsert(write), cluster.count(v1::ReadOptions::default()));
    assert_eq!(written.unwrap().into_inner().upserted, 2);
    assert!((10..=12).contains(&counted.unwrap().count));
    elected.await.unwrap();
    assert_eq!(nodes_of(cluster.count(from_leader()).await.unwrap().coverage), [3]);
}

#[tokio::test]
async fn dead_node_causes_no_error() {
    let mut cluster = Cluster::new(3, 30).await;
    cluster.nodes[0].kill();
    cluster.nodes[1].lead(Some(2));
    for _ in 0..3 {
        let mut request = Request::new(v1::SearchRequest { with_payload: true, ..nearest(5.0, 3) });
        request.set_timeout(Duration::from_secs(5));
        let response = cluster.search.search(request).await.unwrap().into_inner();
        assert_eq!(nodes_of(response.coverage).iter().filter(|node| **node != 1).count(), 3);
    }
}

#[tokio::test]
async fn lost_write_response_is_retried_once_applied() {
    let mut cluster = Cluster::new(1, 0).await;
    cluster.nodes[0].fault("write", Fault::DropResponse);
    let leader = cluster.nodes[0].clone();
    let leader_change = tokio::spawn(async move {
        while leader.log_index() == 0 {
            tokio::task::yield_now().await;
        }
        leader.lead(Some(2));
    });
    let written = cluster.records.upsert(upsert((0..5).map(record))).await.unwrap().into_inner();
    assert_eq!(
        nodes_of(written.coverage),
        [2],
        "the new leader returned the stored result of the first attempt"
    );
    leader_change.await.unwrap();
    assert_eq!((cluster.nodes[0].log_index(), cluster.nodes[0].len()), (1, 5));
    let second = cluster.records.upsert(upsert((5..7).map(record))).await.unwrap().into_inner();
    assert_eq!(second.upserted, 2, "a second write has another id");
}

#[tokio::test]
async fn slow_read_is_hedged() {
    let mut cluster = Cluster::new(1, 10).await;
    let options = any(ReadPreference::Leader);
    cluster.warm_up(options.clone()).await;
    let operation = ["count"];
    cluster.nodes[0].fault("count", Fault::Hang);
    let started = Instant::now();
    let response = cluster.count(options.clone()).await.unwrap();
    assert_ne!(nodes_of(response.coverage), [1]);
    assert!(started.elapsed() < ATTEMPT_TIMEOUT, "{:?}", started.elapsed());
    assert_eq!(cluster.router.metrics.hedges.with_label_values(&operation).get(), 1);
    assert_eq!(cluster.router.metrics.hedges_won.with_label_values(&operation).get(), 1);
    tokio::time::timeout(SOON, cluster.nodes[0].cancelled()).await.expect("the slow attempt was dropped");

    cluster.nodes[0].fault("count", Fault::Slow(ATTEMPT_TIMEOUT / 2));
    let linearizable = read(Consistency::Linearizable, ReadPreference::Leader);
    cluster.count(linearizable).await.unwrap();
    let hedges = cluster.router.metrics.hedges.with_label_values(&operation).get();
    assert_eq!(hedges, 1, "reads from the leader are not hedged");
}

#[tokio::test]
async fn slow_leader_can_still_answer() {
    let mut cluster = Cluster::new(1, 10).await;
    cluster.nodes[0].fault("count", Fault::Slow(ATTEMPT_TIMEOUT * 4));
    let response = cluster.count(from_leader()).await.unwrap();
    assert_eq!(nodes_of(response.coverage), [1], "only the leader answers; the first attempt continues");
    assert_eq!(cluster.calls_per_node("count")[0], 1);
}

#[tokio::test]
async fn damaged_or_lagging_replica_is_skipped() {
    let mut cluster = Cluster::new(1, 10).await;
    cluster.nodes[0].fault("count", Fault::Refuse(ApiError::DataLoss("segment 4".into())));
    cluster.nodes[1].fault("count", Fault::Refuse(ApiError::Unavailable("lags".into())));
    let response = cluster.count(any(ReadPreference::Leader)).await.unwrap();
    assert_ne!(nodes_of(response.coverage), [1]);
    for node in &cluster.nodes {
        node.fault("get", Fault::Refuse(ApiError::DataLoss("segment 4".into())));
    }
    let read = Some(any(ReadPreference::Leader));
    let get = v1::GetRequest { collection: "vms".into(), keys: vec![key(1)], read, ..Default::default() };
    let error = cluster.records.get(get).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::DataLoss, "segment 4"));
}

#[tokio::test]
async fn winners_are_fetched_from_searched_node() {
    let mut cluster = Cluster::new(1, 10).await;
    let hits = HIT_RECORDS_MAX + 3;
    let request = || v1::SearchRequest {
        with_payload: true,
        read: Some(any(ReadPreference::Replica)),
        ..nearest(5.0, hits as u32)
    };
    for _ in 0..8 {
        let response = cluster.search.search(request()).await.unwrap().into_inner();
        let node = nodes_of(response.coverage)[0] as usize - 1;
        assert_eq!(cluster.nodes[node].seen("search").len(), cluster.nodes[node].seen("get").len());
    }
    for node in &cluster.nodes[1..] {
        node.fault("get", Fault::Refuse(ApiError::Unavailable("going down".into())));
    }
    let response = cluster.search.search(request()).await.unwrap().into_inner();
    assert_eq!(response.hits.len(), hits);
    let call = cluster.nodes.iter().flat_map(|node| node.seen("get")).last().unwrap();
    let freshness = call.fresh.unwrap();
    assert_eq!((freshness.consistency(), freshness.at_least), (Consistency::Any, call.view));
}

/// Creates three partitions with one replica each. The third is on node 3, which does not respond.
async fn without_third_node() -> (Cluster, v1::ReadOptions) {
    let cluster = Cluster::new(3, 60).await;
    cluster.nodes[0].change(true, |map| {
        map.epoch.0 += 1;
        map.collections.first_mut().unwrap().epoch = map.epoch;
        for partition in &mut map.collections.first_mut().unwrap().partitions {
            partition.replicas.truncate(1);
        }
    });
    cluster.nodes[0].let_every_replica_lead();
    let epoch = cluster.nodes[0].map().epoch;
    cluster.router.placement().wait_for(epoch, crate::nodes::deadline::Deadline::after(SOON)).await.unwrap();
    cluster.nodes[2].pause(true);
    let allow_partial = v1::ReadOptions { partial: PartialResults::Allow.into(), ..Default::default() };
    (cluster, allow_partial)
}

fn missing(coverage: Option<v1::Coverage>) -> (u32, u32, usize) {
    let coverage = coverage.unwrap();
    assert!(coverage.missing.iter().all(|missing| !missing.reason.is_empty()));
    (coverage.partitions_total, coverage.partitions_answered, coverage.missing.len())
}

#[tokio::test]
async fn partial_response_requires_permission() {
    let (mut cluster, allow_partial) = without_third_node().await;
    let time = Duration::from_millis(500);
    let error = cluster.count_within(v1::ReadOptions::default(), time).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    let counted = cluster.count_within(allow_partial.clone(), time).await.unwrap();
    assert!(counted.count > 0 && counted.count < 60);
    assert_eq!(missing(counted.coverage), (3, 2, 1));

    let mut search = Request::new(v1::SearchRequest {
        with_payload: true,
        read: Some(allow_partial.clone()),
        ..nearest(5.0, 60)
    });
    search.set_timeout(time);
    let response = cluster.search.search(search).await.unwrap().into_inner();
    assert_eq!(response.hits.len() as u64, counted.count);
    assert_eq!(missing(response.coverage), (3, 2, 1));

    let keys = (0..60).map(key).collect();
    let mut get = Request::new(v1::GetRequest {
        collection: "vms".into(),
        keys,
        read: Some(allow_partial.clone()),
        ..Default::default()
    });
    get.set_timeout(time);
    let response = cluster.records.get(get).await.unwrap().into_inner();
    assert_eq!(response.records.len() as u64, counted.count);
    assert_eq!(missing(response.coverage), (3, 2, 1));
    let partial_count =
        |operation| cluster.router.metrics.partial_responses.with_label_values(&[operation]).get();
    assert_eq!((partial_count("count"), partial_count("search"), partial_count("get")), (1, 1, 1));

    for node in &cluster.nodes {
        node.pause(true);
    }
    let error = cluster.count_within(allow_partial, time).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded, "a response without any partition is an error");
}

#[tokio::test]
async fn partial_scan_has_no_duplicate_keys() {
    let (mut cluster, allow_partial) = without_third_node().await;
    let mut next = String::new();
    let mut keys = Vec::new();
    for page in 0.. {
        let message = v1::ScanRequest { read: Some(allow_partial.clone()), next: next.clone(), ..scan(12) };
        let mut request = Request::new(message);
        request.set_timeout(Duration::from_millis(400));
        let response = cluster.records.scan(request).await.unwrap().into_inner();
        keys.extend(response.records.iter().map(number));
        assert_eq!(missing(response.coverage), if page == 0 { (3, 2, 1) } else { (3, 3, 0) });
        cluster.nodes[2].pause(false);
        next = response.next;
        if next.is_empty() {
            break;
        }
    }
    assert!(keys.is_sorted_by(|a, b| a < b), "duplicate or unsorted keys: {keys:?}");
    assert!(keys.len() > 40 && keys.len() < 60, "the first keys of the unresponsive partition are missing");
}
