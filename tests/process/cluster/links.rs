//! Faulty links that delay, hold, half-close or reset connections without an error: between clients and
//! routers, between routers and nodes, and between nodes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use flotilla_tests::cluster::ClusterOptions;
use flotilla_tests::load::Workload;
use flotilla_tests::proxy::{BOTH, Direction, Proxy};
use flotilla_tests::wait::eventually;

use super::{COLLECTION, ClusterTest, PROGRESS_TIMEOUT, assert_no_failures};

/// Longer than most calls take, but much shorter than all timeouts.
const DELAY: Duration = Duration::from_millis(40);
/// Errors that a client may get because of a faulty link.
const LINK_ERRORS: [&str; 5] =
    ["Unavailable", "DeadlineExceeded", "Unknown", "Cancelled", "Internal: h2 protocol error"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_stay_consistent_with_faulty_links() {
    let options = ClusterOptions { has_links: true, ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::links::nodes", options).await;
    test.work.deadline = Duration::from_secs(2);
    let load = test.load().await;
    test.wait_for_calls(&load, 100).await;

    let leader = test.cluster.node_with_most_leaders(COLLECTION).await.unwrap();
    let links = test.cluster.node(leader).links().unwrap();
    for link in [&links.data, &links.peers] {
        link.delay(DELAY);
        test.wait_for_calls(&load, 100).await;
        link.delay(Duration::ZERO);
        link.reset();
        test.wait_for_calls(&load, 60).await;
        BOTH.iter().for_each(|direction| link.half_close(*direction));
        test.wait_for_calls(&load, 60).await;
    }
    // Tries three faults: no traffic at all, no requests to the leader, and no responses from it. The leader
    // still reaches the other nodes.
    for directions in [&BOTH[..], &[Direction::ToServer], &[Direction::ToClient]] {
        links.peers.hold(directions);
        test.wait_for_calls(&load, 60).await;
        links.peers.release();
    }
    // First no router reaches a node. Then no node reaches another one.
    let data_links = || (0..3).map(|index| &test.cluster.node(index).links().unwrap().data);
    data_links().for_each(|link| link.hold(&BOTH));
    wait_for_failures(&test, test.work.clients).await;
    data_links().for_each(Proxy::release);
    test.wait_for_calls(&load, 60).await;
    let peer_links = || (0..3).map(|index| &test.cluster.node(index).links().unwrap().peers);
    peer_links().for_each(|link| link.hold(&BOTH));
    wait_for_failures(&test, test.work.clients).await;
    peer_links().for_each(Proxy::release);
    test.wait_for_calls(&load, 100).await;
    let history = test.finish(load).await;
    let other = history.failures().find(|call| !is_link_error(call.error.as_deref()));
    assert!(other.is_none(), "{}", other.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn routers_stay_consistent_with_faulty_links() {
    let mut test = ClusterTest::start("cluster::links::routers", ClusterOptions::with_members(3, 0, 2)).await;
    test.work.deadline = Duration::from_secs(3);
    let any_port = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    let link = |index| Proxy::start(any_port, test.cluster.router(index).address()).unwrap();
    let links = [link(0), link(1)];
    let urls: Vec<String> = links.iter().map(|link| format!("http://{}", link.address())).collect();
    let load = Workload::start(&test.recorder, &urls, &test.seed, &test.work).await.unwrap();
    test.wait_for_calls(&load, 100).await;
    links.iter().for_each(|link| link.delay(DELAY));
    test.wait_for_calls(&load, 150).await;
    assert_no_failures(&test.recorder.history());
    links.iter().for_each(|link| link.delay(Duration::ZERO));
    for _ in 0..2 {
        links.iter().for_each(Proxy::reset);
        test.wait_for_calls(&load, 60).await;
        // Requests arrive but responses do not, so the outcome of writes is unknown to the clients.
        links[0].hold(&[Direction::ToClient]);
        test.wait_for_calls(&load, 60).await;
        links[0].release();
        links[1].half_close(Direction::ToServer);
        links[0].half_close(Direction::ToClient);
        test.wait_for_calls(&load, 60).await;
    }
    let history = test.finish(load).await;
    let other = history.failures().find(|call| !is_link_error(call.error.as_deref()));
    assert!(other.is_none(), "{}", other.unwrap());
}

/// Waits until `count` more calls have failed.
async fn wait_for_failures(test: &ClusterTest, count: usize) {
    let failures = || test.recorder.update(|history| history.failures().count());
    let goal = failures() + count;
    eventually("calls fail", PROGRESS_TIMEOUT, async || (failures() >= goal).then_some(())).await.unwrap();
}

fn is_link_error(error: Option<&str>) -> bool {
    error.is_some_and(|error| LINK_ERRORS.iter().any(|prefix| error.starts_with(prefix)))
}
