//! Writes that share a message, on a node that runs alone.

use flotilla_model::record::Record;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::{record_to_wire, spec_to_wire};
use flotilla_proto::shard;
use flotilla_proto::shard::call_result::Outcome;
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::shard::writes_client::WritesClient;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::*;

const TIMEOUT_MICROS: u64 = 30_000_000;

/// Sends the writes in one message, and returns their outcomes by ticket.
async fn apply(node: &Node, writes: Vec<Option<shard::WriteRequest>>) -> Vec<Option<Outcome>> {
    let batched =
        |(ticket, write)| shard::BatchedCall { ticket, timeout_micros: TIMEOUT_MICROS, write, read: None };
    let writes = (0..).zip(writes).map(batched).collect();
    let messages = tokio_stream::iter([shard::CallBatch { calls: writes, cancelled: Vec::new() }]);
    let mut stream = WritesClient::new(node.routes()).apply(messages).await.unwrap().into_inner();
    let mut results = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        results.extend(message.results);
    }
    results.sort_by_key(|result| result.ticket);
    results.into_iter().map(|result| result.outcome).collect()
}

/// A node that runs alone, with a collection of one open partition that contains the record 0.
struct SingleNode {
    node: Node,
    target: shard::Target,
    _folder: tempfile::TempDir,
}

impl SingleNode {
    async fn new() -> SingleNode {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::new(folder.path().to_owned());
        options.log.segment_bytes = 1 << 20;
        let node = Node::open(options).await.unwrap();
        let spec = CollectionSpec { name: "vms".into(), partitions: 1, ..Default::default() };
        let request = shard::CreateRequest { spec: Some(spec_to_wire(&spec)), ..Default::default() };
        MetaClient::new(node.routes()).create(request).await.unwrap();
        let mut maps = node.meta.watch();
        let collection = maps
            .wait_for(|map| map.collections.len() == 1)
            .await
            .unwrap()
            .collections
            .first()
            .unwrap()
            .clone();
        let target = shard::Target {
            past: None,
            collection_id: collection.id.to_string(),
            partition: collection.partitions[0].id.0,
            epoch: collection.epoch.0,
            fresh: None,
        };
        let single = SingleNode { node, target, _folder: folder };
        // The first write opens the partition.
        let outcomes = apply(&single.node, vec![single.upsert(0)]).await;
        assert!(matches!(outcomes[..], [Some(Outcome::Response(_))]));
        single
    }

    fn upsert(&self, key: u64) -> Option<shard::WriteRequest> {
        let records = vec![record_to_wire(Record::new(key)).encode_to_vec().into()];
        let command = Some(Command::Upsert(shard::Records { records, ..Default::default() }));
        Some(shard::WriteRequest { target: Some(self.target.clone()), command, ..Default::default() })
    }

    fn records(&self) -> u64 {
        self.node.registry.serving().iter().map(|replica| replica.status().records).sum()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_of_one_message_share_syncs() {
    let single = SingleNode::new().await;
    let node = &single.node;
    let syncs_before = node.lanes.stats().syncs;
    let writes = (1..=16).map(|key| single.upsert(key)).chain([None]).collect();
    let mut outcomes = apply(node, writes).await;
    let syncs = node.lanes.stats().syncs - syncs_before;
    let Some(Some(Outcome::Error(error))) = outcomes.pop() else { panic!("the last write is invalid") };
    assert_eq!(error.code, i32::from(Code::InvalidArgument), "{error:?}");
    let affected = |outcome| match outcome {
        Some(Outcome::Response(shard::WriteResponse { affected, .. })) => affected,
        failed => panic!("{failed:?}"),
    };
    assert_eq!(outcomes.into_iter().map(affected).collect::<Vec<u64>>(), [1; 16]);
    assert!(syncs < 8, "{syncs} syncs for 16 writes");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_complete_while_the_router_reads_no_results() {
    let single = SingleNode::new().await;
    let (messages, outgoing) = mpsc::channel(1);
    let unread_results =
        WritesClient::new(single.node.routes()).apply(ReceiverStream::new(outgoing)).await.unwrap();
    for key in 1..=16 {
        let write = single.upsert(key);
        let writes =
            vec![shard::BatchedCall { ticket: key, timeout_micros: TIMEOUT_MICROS, write, read: None }];
        messages.send(shard::CallBatch { calls: writes, cancelled: Vec::new() }).await.unwrap();
        let written = async {
            while single.records() <= key {
                clock::sleep(Duration::from_millis(2)).await;
            }
        };
        let written = tokio::time::timeout(Duration::from_secs(30), written).await;
        written.unwrap_or_else(|_| panic!("write {key} does not complete"));
    }
    drop((messages, unread_results));
    single.node.stop().await;
}
