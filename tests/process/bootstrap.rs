//! Creation of a cluster: exactly one node creates it, and none while another node belongs to one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::ports;
use flotilla_tests::http;
use flotilla_tests::process::{Finished, Service, command, run};
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const SHARDS: usize = 3;
const RECORDS: u64 = 50;

/// Three shard nodes with the documented flags: all others are seeds, and the first node may create the
/// cluster.
struct Release {
    dir: tempfile::TempDir,
    /// Whether the nodes have a shard id, as in the Helm chart.
    has_ordinals: bool,
    /// Data port and peer port of each shard node.
    ports: Vec<(u16, u16)>,
}

impl Release {
    fn new() -> Release {
        Release { dir: crate::folder(), has_ordinals: true, ports: free_ports() }
    }

    fn start_shard(&self, index: usize) -> Service {
        let (port, peer_port) = self.ports[index];
        let data = self.dir.path().join(index.to_string());
        let mut args = vec![
            "node".to_owned(),
            format!("--data={}", data.display()),
            format!("--port={port}"),
            format!("--peer-port={peer_port}"),
        ];
        if self.has_ordinals {
            args.push(format!("--shard-id=db-shard-{index}"));
        }
        let others = self.ports.iter().enumerate().filter(|(other, _)| *other != index);
        args.extend(others.map(|(_, (_, peer_port))| format!("--seed=127.0.0.1:{peer_port}")));
        if index == 0 {
            args.push("--bootstrap".to_owned());
        }
        start(&args)
    }

    fn start_router(&self) -> Service {
        let nodes = self.ports.iter().map(|(port, _)| format!("--node=127.0.0.1:{port}"));
        start(&["router".to_owned(), "--port=0".to_owned()].into_iter().chain(nodes).collect::<Vec<_>>())
    }
}

/// Returns a free data port and peer port for each shard node.
fn free_ports() -> Vec<(u16, u16)> {
    let port = || ports::free_port(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]).unwrap();
    (0..SHARDS).map(|_| (port(), port())).collect()
}

fn start(args: &[String]) -> Service {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    Service::spawn(command(crate::binary(), &args)).unwrap()
}

/// Returns the URL in a ready line.
fn url_of(line: &str) -> String {
    line.split_once(" on ").unwrap().1.split([',', ' ']).next().unwrap().to_owned()
}

/// Runs a client command against a router.
fn call(url: &str, args: &[&str]) -> Finished {
    run(command(crate::binary(), &[args, &["--to", url]].concat())).unwrap()
}

async fn wait_for_log(service: &Service, text: &str) {
    let logged = eventually(text, TIMEOUT, async || service.log().contains(text).then_some(())).await;
    assert!(logged.is_ok(), "{text} is not in the log: {}", service.log());
}

/// Creates a collection with a replica on each node, and waits until all replicas store all records.
async fn fill(client: &Api) {
    let created = eventually("all nodes are voters of the meta group", TIMEOUT, async || {
        client.placement().await.ok().filter(|map| map.meta.len() == SHARDS)
    });
    created.await.unwrap();
    let mut spec = api::collection("c", 4, vec![]);
    spec.partitions = 2;
    spec.replication_factor = SHARDS as u32;
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let records = (0..RECORDS).map(|n| api::record(api::number_key(n), vec![1.0; 4], vec![]));
    client.upsert_records("c", records.collect()).await.unwrap();
    let copied = eventually("all replicas return a digest", TIMEOUT, async || {
        let partitions = client.verify("c", true).await.ok()?;
        let digests: Vec<_> = partitions.into_iter().flat_map(|partition| partition.replicas).collect();
        let is_complete = digests.len() == 2 * SHARDS && digests.iter().all(|digest| digest.error.is_empty());
        is_complete.then_some(())
    });
    copied.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_with_lost_folder_never_creates_a_second_cluster() {
    let release = Release::new();
    // All folders are new. The other nodes wait for the first one.
    let mut shards: Vec<Service> = [2, 1, 0].map(|index| release.start_shard(index)).into();
    for (index, shard) in [2, 1, 0].into_iter().zip(&mut shards) {
        let line = shard.ready_line().unwrap();
        assert_eq!(line.starts_with("flotilla node 1 ready"), index == 0, "shard {index}: {line}");
    }
    let mut router = release.start_router();
    let line = router.ready_line().unwrap();
    let client = Api::connect(&url_of(&line)).await.unwrap();
    fill(&client).await;
    for shard in shards {
        shard.kill9();
    }

    // The first node loses its folder and starts alone: the others may have the data.
    std::fs::remove_dir_all(release.dir.path().join("0")).unwrap();
    let mut first = release.start_shard(0);
    wait_for_log(&first, "creates a cluster only if no seed belongs to one, and a seed has not answered")
        .await;
    // A member answers without a quorum.
    let mut second = release.start_shard(1);
    wait_for_log(&first, "a seed belongs to a cluster, which has not added this node").await;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, release.ports[1].0));
    let waiting = eventually("the member names the missing quorum", TIMEOUT, async || {
        let page = http::get(address, "/readyz").ok()?;
        (page.status == 503 && page.body.contains("waiting for a quorum of the meta group")).then_some(())
    });
    waiting.await.unwrap();
    let mut third = release.start_shard(2);
    let line = first.ready_line().unwrap();
    assert!(line.starts_with("flotilla node 4 ready"), "it replaces node 1: {line}");
    for shard in [&mut second, &mut third] {
        shard.ready_line().unwrap();
    }
    let counted = eventually("all records are counted", TIMEOUT, async || {
        client.count_matching("c", None).await.ok().filter(|total| *total == RECORDS)
    });
    counted.await.unwrap();

    // Another cluster uses the address of the first node, and no member of the own cluster answers.
    for shard in [first, second, third] {
        shard.kill9();
    }
    let (port, peer_port) = release.ports[0];
    let data = format!("--data={}", release.dir.path().join("other").display());
    let mut other = start(&[
        "node".to_owned(),
        "--bootstrap".to_owned(),
        data,
        format!("--port={port}"),
        format!("--peer-port={peer_port}"),
    ]);
    other.ready_line().unwrap();
    let _second = release.start_shard(1);
    let rejected = eventually("the node reports the other cluster", TIMEOUT, async || {
        let page = http::get(address, "/readyz").ok()?;
        (page.status == 503 && page.body.contains("the data folder belongs to cluster")).then_some(())
    });
    rejected.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_nodes_can_change_their_addresses_at_once() {
    let mut release = Release::new();
    let mut shards = [0, 1, 2].map(|index| release.start_shard(index));
    shards.iter_mut().for_each(|shard| drop(shard.ready_line().unwrap()));
    let mut router = release.start_router();
    fill(&Api::connect(&url_of(&router.ready_line().unwrap())).await.unwrap()).await;
    for shard in shards {
        shard.kill9();
    }

    release.ports = free_ports();
    let mut shards = [0, 1, 2].map(|index| release.start_shard(index));
    shards.iter_mut().for_each(|shard| drop(shard.ready_line().unwrap()));
    let mut router = release.start_router();
    let client = Api::connect(&url_of(&router.ready_line().unwrap())).await.unwrap();
    let counted = eventually("all records are counted", TIMEOUT, async || {
        client.count_matching("c", None).await.ok().filter(|total| *total == RECORDS)
    });
    counted.await.unwrap();
    let addresses = eventually("the map contains all new addresses", TIMEOUT, async || {
        let nodes = client.placement().await.ok()?.nodes;
        let is_current =
            |(port, _): &(u16, u16)| nodes.iter().any(|node| node.address.ends_with(&format!(":{port}")));
        release.ports.iter().all(is_current).then_some(())
    });
    addresses.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_with_lost_folder_joins_again_with_the_same_command() {
    let release = Release { has_ordinals: false, ..Release::new() };
    let [mut first, mut second, mut third] = [0, 1, 2].map(|index| release.start_shard(index));
    assert!(first.ready_line().unwrap().starts_with("flotilla node 1 ready"));
    second.ready_line().unwrap();
    third.ready_line().unwrap();
    let mut router = release.start_router();
    let url = url_of(&router.ready_line().unwrap());
    let client = Api::connect(&url).await.unwrap();
    fill(&client).await;

    first.kill9();
    std::fs::remove_dir_all(release.dir.path().join("0")).unwrap();
    let mut first = release.start_shard(0);
    let line = first.ready_line().unwrap();
    assert!(line.starts_with("flotilla node 4 ready"), "{line}");
    let expected = ["2 \"active\"", "3 \"active\"", "4 \"active\""];
    let reported = eventually("the old id is removed", TIMEOUT, async || {
        let nodes: Value =
            serde_json::from_str(&call(&url, &["ctl", "nodes", "--output", "json"]).stdout).ok()?;
        let state = |node: &Value| format!("{} {}", node["node"], node["state"]);
        let states: Vec<String> = nodes["nodes"].as_array()?.iter().map(state).collect();
        (states == expected).then_some(())
    });
    reported.await.unwrap();
    assert_eq!(client.count_matching("c", None).await.unwrap(), RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn router_follows_no_cluster_if_its_nodes_belong_to_different_ones() {
    let dir = crate::folder();
    let [mut first, mut second] = ["first", "second"].map(|name| {
        let data = format!("--data={}", dir.path().join(name).display());
        start(&[
            "node".to_owned(),
            "--bootstrap".to_owned(),
            data,
            "--port=0".to_owned(),
            "--peer-port=0".to_owned(),
        ])
    });
    let nodes =
        [&mut first, &mut second].map(|node| url_of(&node.ready_line().unwrap()).replace("http://", ""));
    let port = ports::free_port(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]).unwrap();
    let mut args = vec!["router".to_owned(), format!("--port={port}")];
    args.extend(nodes.iter().map(|node| format!("--node={node}")));
    let mut router = start(&args);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let reported = eventually("the router reports both clusters", TIMEOUT, async || {
        let page = http::get(address, "/readyz").ok()?;
        let is_complete = nodes.iter().all(|node| page.body.contains(&format!("{node} to ")));
        (page.status == 503 && page.body.contains("belong to different clusters") && is_complete)
            .then_some(())
    });
    reported.await.unwrap();
    let url = format!("http://{address}");
    let created = call(&url, &["collections", "create", "c", "--vector", "default:2"]);
    assert!(
        created.code == Some(1) && created.stderr.contains("belong to different clusters"),
        "{created:?}"
    );
    assert_eq!(router.log().matches("belong to different clusters").count(), 1, "{}", router.log());

    second.kill9();
    router.ready_line().unwrap();
    let created = call(&url, &["collections", "create", "c", "--vector", "default:2"]);
    assert_eq!(created.code, Some(0), "{created:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn second_cluster_is_not_ready_once_the_other_nodes_return() {
    let release = Release { has_ordinals: false, ..Release::new() };
    let mut shards = [0, 1, 2].map(|index| release.start_shard(index));
    shards.iter_mut().for_each(|shard| drop(shard.ready_line().unwrap()));
    for shard in shards {
        shard.kill9();
    }
    // The first node loses its folder, and starts once without seeds.
    let data = release.dir.path().join("0");
    std::fs::remove_dir_all(&data).unwrap();
    let (port, peer_port) = release.ports[0];
    let flags = [format!("--port={port}"), format!("--peer-port={peer_port}"), "--bootstrap".to_owned()];
    let mut alone = start(&[&["node".to_owned(), format!("--data={}", data.display())], &flags[..]].concat());
    alone.ready_line().unwrap();
    alone.kill9();

    let mut first = release.start_shard(0);
    first.ready_line().unwrap();
    let mut router = release.start_router();
    let router_address: SocketAddr =
        url_of(&router.ready_line().unwrap()).replace("http://", "").parse().unwrap();
    let _others = [1, 2].map(|index| release.start_shard(index));
    for (address, reason) in [
        (SocketAddr::from((Ipv4Addr::LOCALHOST, port)), "the data folder belongs to cluster"),
        (router_address, "most of its nodes belong to another one"),
    ] {
        let reported = eventually(reason, TIMEOUT, async || {
            http::get(address, "/readyz").ok().filter(|page| page.status == 503 && page.body.contains(reason))
        });
        reported.await.unwrap();
    }
    let listed = call(&format!("http://{router_address}"), &["collections", "list"]);
    assert!(listed.code == Some(1) && listed.stderr.contains("restart the router"), "{listed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn router_does_not_use_the_map_of_a_restarted_node_without_a_quorum() {
    let release = Release::new();
    let mut shards = [0, 1, 2].map(|index| release.start_shard(index));
    shards.iter_mut().for_each(|shard| drop(shard.ready_line().unwrap()));
    let mut router = release.start_router();
    let url = url_of(&router.ready_line().unwrap());
    fill(&Api::connect(&url).await.unwrap()).await;
    for shard in shards {
        shard.kill9();
    }

    let _first = release.start_shard(0);
    let second_router = release.start_router();
    wait_for_log(&second_router, "this node has restarted and waits for a quorum").await;
    // The first router has a newer map than the node.
    let counted = call(&url, &["count", "--collection", "c", "--consistency", "any"]);
    assert!(counted.stderr.contains("has lost its quorum"), "{counted:?}");
}

/// The map of a single process contains no cluster member, like that of a cluster whose first node has not
/// registered yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_creates_no_cluster_if_the_router_returns_no_member() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("single"), &[]).unwrap();
    let data = format!("--data={}", dir.path().join("node").display());
    let mut command = command(crate::binary(), &["node", &data, "--port=0", "--peer-port=0"]);
    command.env("FLOTILLA_CLUSTER_ROUTER_ADDRESS", server.address().to_string());
    let node = Service::spawn(command).unwrap();
    wait_for_log(&node, "the placement map contains no cluster member").await;
}

#[test]
fn replica_cannot_create_a_cluster() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let args = ["replica", "--bootstrap", "--seed=127.0.0.1:1", "--data", data.to_str().unwrap()];
    let finished = flotilla_tests::process::run(command(crate::binary(), &args)).unwrap();
    assert_eq!(finished.code, Some(1));
    assert!(
        finished.stderr.contains("--bootstrap: a read replica cannot create a cluster"),
        "{}",
        finished.stderr
    );
}
