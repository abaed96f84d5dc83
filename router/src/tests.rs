//! Tests of all public calls: the real server over an in-memory pipe, with a fake node.

mod aggregate;
mod call_batches;
mod cluster;
mod cluster_identity;
mod expressions;
pub(crate) mod fake_node;
mod faults;
mod groups;
mod happy_path;
mod hit_records;
mod http_port;
mod pipeline;
mod prefixes;
mod queries;
mod reranking;
mod scan_order;
mod search_batch;
mod search_by_example;
mod search_pages;
mod tables;
mod tenants;
mod text_options;
mod text_search;
mod unknown_fields;
mod writes;

use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::{CollectionSpec, Distance, FieldType, IndexKind, VectorSpec};
use flotilla_proto::convert::{filter_to_wire, key_to_wire, record_to_wire, spec_to_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_client::ClusterClient;
use flotilla_proto::v1::collections_client::CollectionsClient;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_proto::v1::search_client::SearchClient;
use prometheus::Registry;
use tonic::transport::Channel;

use crate::nodes::inproc;
use crate::nodes::node_channel::NodeChannel;
use crate::service::server;
use crate::tests::fake_node::{FakeNode, SOON};
use crate::{Options, Router};

/// A router with one fake node, and its clients.
struct TestRouter {
    fake: FakeNode,
    router: Arc<Router>,
    collections: CollectionsClient<Channel>,
    records: RecordsClient<Channel>,
    search: SearchClient<Channel>,
    cluster: ClusterClient<Channel>,
}

impl TestRouter {
    async fn new() -> TestRouter {
        TestRouter::with_options(Options::default()).await
    }

    async fn with_options(options: Options) -> TestRouter {
        let fake = FakeNode::new(1, &["inproc"]);
        let (connector, listener) = inproc::pair();
        fake.serve(listener);
        TestRouter::with_node(fake, NodeChannel::remote(connector.channel()), options).await
    }

    /// Creates a router with the node in the same process.
    async fn with_local_node() -> TestRouter {
        let fake = FakeNode::new(1, &["inproc"]);
        let node_channel = NodeChannel::local(fake.routes().into(), fake.clone(), fake.maps());
        TestRouter::with_node(fake, node_channel, Options::default()).await
    }

    async fn with_node(fake: FakeNode, node_channel: NodeChannel, options: Options) -> TestRouter {
        let router = Router::start(options, Some(node_channel), Registry::new()).unwrap();
        router.ready(SOON).await.unwrap();
        let channel = server::in_process(router.clone(), server::Options::default());
        TestRouter {
            fake,
            router,
            collections: CollectionsClient::new(channel.clone()),
            records: RecordsClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            search: SearchClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
        }
    }

    /// Creates a router with the collection `vms` of three partitions.
    async fn with_collection() -> TestRouter {
        let mut harness = TestRouter::new().await;
        harness.create().await;
        harness
    }

    async fn create(&mut self) {
        let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec("vms"))), exist_ok: false };
        self.collections.create(request).await.unwrap();
    }

    /// Also creates the records 0 to `count - 1`, with `cpu` = key % 4 and their vectors on a line.
    async fn with_records(count: u64) -> TestRouter {
        let mut harness = TestRouter::with_collection().await;
        for chunk in (0..count).collect::<Vec<u64>>().chunks(500) {
            harness.records.upsert(upsert(chunk.iter().map(|n| record(*n)))).await.unwrap();
        }
        harness
    }
}

fn spec(name: &str) -> CollectionSpec {
    let vector = VectorSpec::new(2, Distance::Euclidean, IndexKind::Flat);
    CollectionSpec {
        name: name.into(),
        vectors: [("default".into(), vector)].into(),
        fields: [("cpu".into(), FieldType::Integer)].into(),
        partitions: 3,
        strict: false,
        ..Default::default()
    }
}

fn record(n: u64) -> Record {
    Record::new(n).field("cpu", n as i64 % 4).vector("default", vec![n as f32, 0.0])
}

fn upsert(records: impl Iterator<Item = Record>) -> v1::UpsertRequest {
    let records = records.map(record_to_wire).collect();
    v1::UpsertRequest { collection: "vms".into(), records, ..Default::default() }
}

fn key(n: u64) -> v1::Key {
    key_to_wire(&Key::Number(n))
}

fn cpu(n: i64) -> Option<v1::Filter> {
    Some(filter_to_wire(&Filter::Equal("cpu".into(), n.into())))
}

fn number(record: &v1::Record) -> u64 {
    match record.key.as_ref().unwrap().kind {
        Some(v1::key::Kind::Number(n)) => n,
        _ => panic!("not a number: {record:?}"),
    }
}

fn nearest(x: f32, limit: u32) -> v1::SearchRequest {
    v1::SearchRequest {
        collection: "vms".into(),
        vector: Some(v1::Vector { values: vec![x, 0.0], ..Default::default() }),
        limit: Some(limit),
        ..Default::default()
    }
}

fn scan(limit: u32) -> v1::ScanRequest {
    v1::ScanRequest { collection: "vms".into(), limit, ..Default::default() }
}
