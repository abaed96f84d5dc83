//! Routers without a connection to a cluster, and nodes that belong to different clusters.

use std::time::Duration;

use flotilla_proto::api_error::ApiError;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Code;

use super::*;
use crate::nodes::deadline::Deadline;

/// Starts two nodes with these cluster ids over TCP. Returns them with their addresses.
async fn start_nodes(clusters: [&str; 2]) -> ([FakeNode; 2], Vec<String>) {
    let listeners =
        [TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap()];
    let addresses: Vec<String> = listeners.iter().map(|l| l.local_addr().unwrap().to_string()).collect();
    let names: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let nodes = [FakeNode::new(1, &names), FakeNode::new(2, &names)];
    for ((node, listener), cluster) in nodes.iter().zip(listeners).zip(clusters) {
        node.set_cluster(cluster);
        node.serve(TcpListenerStream::new(listener));
    }
    (nodes, addresses)
}

fn start_router(nodes: Vec<String>) -> (Arc<Router>, CollectionsClient<Channel>) {
    let router = Router::start(Options { nodes, ..Options::default() }, None, Registry::new()).unwrap();
    let channel = server::in_process(router.clone(), server::Options::default());
    (router, CollectionsClient::new(channel))
}

fn create_request() -> v1::CreateCollectionRequest {
    let mut spec = spec("vms");
    spec.partitions = 1;
    v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec)), exist_ok: false }
}

#[tokio::test]
async fn router_follows_none_of_different_clusters() {
    let (nodes, addresses) = start_nodes(["a", "b"]).await;
    let (router, mut collections) = start_router(addresses.clone());
    let error = collections.create(create_request()).await.unwrap_err();
    let expected =
        format!("belong to different clusters: {} to a, {} to b. Stop", addresses[0], addresses[1]);
    assert!(error.code() == Code::Unavailable && error.message().contains(&expected), "{error:?}");
    assert!(!error.message().contains("may still be applied"), "{error:?}");
    assert!(nodes.iter().all(|node| node.map().collections.is_empty()));

    nodes[1].set_cluster("a");
    router.ready(SOON).await.unwrap();
}

#[tokio::test]
async fn node_of_another_cluster_counts_as_down_and_gets_no_requests() {
    let (nodes, addresses) = start_nodes(["a", "a"]).await;
    let (router, mut collections) = start_router(addresses);
    router.ready(SOON).await.unwrap();
    nodes[0].set_cluster("b");
    router.monitor.poll().await;
    let responds: Vec<bool> = router.monitor.report().nodes.iter().map(|node| node.responds).collect();
    assert_eq!(responds, [false, true]);
    collections.create(create_request()).await.unwrap();
    assert_eq!(nodes.each_ref().map(|node| node.map().collections.len()), [0, 1]);
}

#[tokio::test]
async fn another_node_at_the_same_address_counts_as_down() {
    let (nodes, addresses) = start_nodes(["a", "a"]).await;
    // The first node has taken over the address of node 7.
    nodes.iter().for_each(|node| {
        node.change(true, |map| {
            map.nodes[1].id = flotilla_model::ids::NodeId(7);
            map.nodes[1].address = addresses[0].clone();
        });
    });
    let (router, _) = start_router(addresses);
    router.ready(SOON).await.unwrap();
    router.monitor.poll().await;
    let report = router.monitor.report();
    let responds: Vec<(u64, bool)> = report.nodes.iter().map(|node| (node.node, node.responds)).collect();
    assert_eq!(responds, [(1, true), (7, false)]);
}

#[tokio::test(start_paused = true)]
async fn request_names_the_nodes_that_do_not_answer() {
    let (router, _) = start_router(vec!["127.0.0.1:1".into()]);
    let error = router.placement.wait_for_map(Deadline::after(Duration::from_secs(30))).await.unwrap_err();
    assert!(error.message().starts_with("no shard node answers the router: 127.0.0.1:1: "), "{error:?}");
    assert!(flotilla_proto::api_error::is_quorum_lost(&error), "clients do not retry: {error:?}");
    assert_eq!(router.placement.failure_text(), error.message());
}

#[tokio::test]
async fn router_names_the_step_for_an_older_node() {
    let (nodes, addresses) = start_nodes(["a", "a"]).await;
    let missing = || fake_node::Fault::Refuse(ApiError::Unimplemented("no such method".into()));
    (0..1000).for_each(|_| nodes[0].fault("watch", missing()));
    let (_router, mut collections) = start_router(addresses[..1].to_vec());
    let error = collections.create(create_request()).await.unwrap_err();
    assert!(error.message().contains("older version: stop all nodes and routers"), "{error:?}");
}
