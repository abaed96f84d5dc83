//! Refusals name the cause and the solution, and arrive at once: long errors, wrong ports, lost quorums,
//! impossible drains, and nodes that were removed.

use std::time::{Duration, Instant};

use flotilla_proto::v1;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use flotilla_tests::{api, http};
use serde_json::Value;
use tonic::Code;

/// Timeout until the routers notice that nodes are down.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(30);
/// A refusal that needs no retries takes less time, also on a busy machine. Without it, calls take 30 s.
const REFUSAL_MAX: Duration = Duration::from_secs(12);

fn finish(args: &[&str]) -> Finished {
    run(command(crate::binary(), args)).unwrap()
}

/// Runs a command that must fail with one line on standard error that contains these words.
fn assert_refused(args: &[&str], words: &[&str]) {
    let began = Instant::now();
    let finished = finish(args);
    assert_eq!(finished.code, Some(1), "{args:?}: {finished:?}");
    for word in words {
        assert!(finished.stderr.contains(word), "{args:?}: no {word:?} in {}", finished.stderr);
    }
    assert!(began.elapsed() < REFUSAL_MAX, "{args:?} took {:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_errors_fit_into_the_trailers() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let mut spec = api::collection("wide", 2, vec![]);
    spec.strict = true;
    spec.fields =
        (0..250).map(|n| (format!("{}_{n:03}", "ä".repeat(100)), v1::FieldType::Integer.into())).collect();
    spec.fields.insert("Preis €".to_owned(), v1::FieldType::Integer.into());
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let count = async |field: &str| {
        client.count_matching("wide", Some(api::exists(field))).await.expect_err("the field is not declared")
    };
    let nearest = count("preis").await;
    assert_eq!(nearest.code(), Code::InvalidArgument, "{nearest}");
    assert!(nearest.message().contains("251 names, most similar: [Preis €, "), "{nearest}");
    // Errors that contain a long name of the request.
    for length in [1_000, 100_000, 5_000_000] {
        let long = count(&"ü".repeat(length)).await;
        assert_eq!(long.code(), Code::InvalidArgument, "{length}: {long}");
        assert!(!long.details().is_empty(), "{length}: {long}");
        let request = v1::GetCollectionRequest { name: "ü".repeat(length) };
        let missing = client.collection(request).await.unwrap_err();
        assert!(matches!(missing.code(), Code::NotFound | Code::InvalidArgument), "{length}: {missing}");
        assert!(missing.message().len() < 8_192, "{length}: {} bytes", missing.message().len());
    }
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failures_of_nodes_are_explained() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    let client = cluster.client().await.unwrap();
    let mut spec = api::collection("c", 4, vec![]);
    spec.partitions = 4;
    spec.replication_factor = 3;
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    cluster.wait_for_leaders("c", &[]).await.unwrap();
    let rows = |n: std::ops::Range<u64>| {
        n.map(|n| api::record(api::number_key(n), unit_vector(n, 4), vec![])).collect::<Vec<_>>()
    };
    client.upsert_records("c", rows(0..100)).await.unwrap();
    let router = cluster.router(0).url();
    let bulk = flotilla_client::Client::connect(&router).await.unwrap().bulk(1);
    let batch = || vec![flotilla_client::Record::new(0).vector("default", unit_vector(0, 4))];
    bulk.upsert("c", batch()).await.unwrap();
    let router_address = cluster.router(0).address();
    let nodes = || -> Value {
        let listed = finish(&["ctl", "nodes", "--output", "json", "--to", &router]);
        assert_eq!(listed.code, Some(0), "{listed:?}");
        serde_json::from_str(&listed.stdout).unwrap()
    };
    let states = || -> Vec<String> {
        nodes()["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|node| node["state"].as_str().unwrap().to_owned())
            .collect()
    };

    // A shard node is no router, and unknown pages do not exist.
    let node = cluster.node(0).url();
    let peers = format!("http://{}", cluster.node(0).peer_address());
    assert_refused(&["count", "--to", &node, "--collection", "c"], &["does not serve", "port of a router"]);
    assert_refused(&["count", "--to", &peers, "--collection", "c"], &["for other nodes", "port of a router"]);
    for address in [router_address, cluster.node(0).address()] {
        assert_eq!(http::get(address, "/unknown").unwrap().status, 404);
        // Web pages can send such a request without permission, but no gRPC call.
        let request = http::send_json(address, "POST", "/flotilla.v1.Collections/List", "", "\0\0\0\0\0");
        assert_eq!(request.unwrap().status, 404);
        let index = http::get(address, "/").unwrap();
        let index: Value = serde_json::from_str(&index.body).unwrap();
        assert_eq!(index["flotilla_version"], env!("CARGO_PKG_VERSION"));
        assert!(index["title"].is_string() && index["docs"].is_string(), "{index}");
    }

    // No other node can accept the replicas.
    let third = cluster.node(2).id().to_string();
    for action in ["drain", "replace"] {
        assert_refused(
            &["ctl", action, &third, "--to", &router],
            &["nothing was changed", "Add a shard node"],
        );
    }
    let second = cluster.node(1).id().to_string();
    assert_refused(
        &["ctl", "replace", &third, "--by", &second, "--to", &router],
        &["replace.new_node", "it already has a replica of the same partitions"],
    );
    assert_eq!(states(), ["active"; 3]);

    // One node is down: everything works.
    let second_id = cluster.node(1).id();
    let third_id = cluster.node(2).id();
    cluster.kill9(1);
    eventually("all partitions accept writes", NOTICE_TIMEOUT, async || {
        client.upsert_records("c", rows(100..200)).await.ok()
    })
    .await
    .unwrap();
    // If the node led no partition, the write ends before the leaders have missed its heartbeats.
    let (report, down) = eventually("the replicas of the node are behind", NOTICE_TIMEOUT, async || {
        let report = nodes();
        let down = report["nodes"].as_array()?.iter().find(|node| node["node"] == second_id)?.clone();
        (down["replicas_behind"].as_u64() > Some(0)).then_some((report, down))
    })
    .await
    .unwrap();
    assert_eq!((&down["state"], &down["leaders"]), (&"down".into(), &0.into()), "{report}");
    assert!(down["last_contact_ms"].is_u64(), "{report}");
    let led: u64 =
        report["nodes"].as_array().unwrap().iter().filter_map(|node| node["leaders"].as_u64()).sum();
    assert_eq!(led, 4, "{report}");
    assert_eq!(http::get(router_address, "/readyz").unwrap().status, 200);

    // Two nodes are down: only reads without consistency work.
    cluster.kill9(2);
    let page = eventually("the router is not ready", NOTICE_TIMEOUT, async || {
        http::get(router_address, "/readyz").ok().filter(|page| page.status == 503)
    });
    let page = page.await.unwrap().body;
    assert!(page.contains("4 of 4 partitions have lost their quorum") && page.contains("`any`"), "{page}");
    let count = ["count", "--to", &router, "--collection", "c"];
    assert_refused(&count, &["has lost its quorum", "2 of its 3 replicas", "consistency `any` still work"]);
    let any = finish(&[&count[..], &["--consistency", "any", "--prefer", "replica"]].concat());
    assert!(any.code == Some(0) && any.stdout.contains("\"count\":200"), "{any:?}");
    // A leader without a quorum accepts the write, but cannot commit it. The keys exist, so the number of
    // records stays the same.
    let began = Instant::now();
    let error = client.upsert_records("c", rows(0..100)).await.unwrap_err();
    assert!(error.message().contains("has lost its quorum"), "{error}");
    assert!(error.message().ends_with("the write may still be applied"), "{error}");
    assert!(began.elapsed() < REFUSAL_MAX, "{:?}", began.elapsed());
    assert_refused(
        &["collections", "create", "d", "--to", &router, "--vector", "default:2"],
        &["meta group", "quorum"],
    );
    let report = nodes();
    assert_eq!(report["partitions_without_leader"].as_array().unwrap().len(), 4, "{report}");
    assert_eq!(
        report["nodes"].as_array().unwrap().iter().find(|node| node["node"] == third_id).unwrap()["state"],
        "down"
    );

    // After a restart, the last node serves no reads, and its numbers can be outdated.
    cluster.kill9(0);
    cluster.spawn_node(0).unwrap();
    assert_refused(&[&count[..], &["--consistency", "any"]].concat(), &["has lost its quorum"]);
    eventually("the description has a warning", NOTICE_TIMEOUT, async || {
        let described = finish(&["collections", "describe", "c", "--to", &router]);
        described.stderr.contains("can lack recent writes, because partition").then_some(())
    })
    .await
    .unwrap();
    cluster.kill9(0);

    // A bulk write that has made progress outlasts a short outage.
    let (continued, restarted) = tokio::join!(bulk.upsert("c", batch()), cluster.restart_all());
    restarted.unwrap();
    continued.unwrap();
    eventually("the cluster works again", NOTICE_TIMEOUT, async || {
        client.count_matching("c", None).await.ok().filter(|count| *count == 200)
    })
    .await
    .unwrap();
    eventually("the router is ready", NOTICE_TIMEOUT, async || {
        http::get(router_address, "/readyz").ok().filter(|page| page.body == "ready\n")
    })
    .await
    .unwrap();
    assert_eq!(cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn removed_node_stops_with_one_sentence() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(2, 0, 1)).await.unwrap();
    let removed = cluster.node(1).id().to_string();
    let router = cluster.router(0).url();
    cluster.terminate(1).await.unwrap();
    let finished = finish(&["ctl", "remove", &removed, "--to", &router]);
    assert_eq!(finished.code, Some(0), "{finished:?}");
    let data = cluster.node(1).data().to_str().unwrap().to_owned();
    let returned = finish(&["node", "--data", &data, "--port", "0", "--peer-port", "0"]);
    assert_eq!(returned.code, Some(1), "{returned:?}");
    let last = returned.stderr.lines().last().unwrap_or_default();
    assert_eq!(
        last,
        format!("flotilla: the cluster has removed node {removed}; its next start joins as a new node")
    );
    assert!(!returned.stderr.contains("ERROR") && returned.stdout.is_empty(), "{returned:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn running_node_and_read_replica_stop_after_their_removal() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(2, 1, 1)).await.unwrap();
    let router = cluster.router(0).url();
    for index in [1, 2] {
        let finished = finish(&["ctl", "remove", &cluster.node(index).id().to_string(), "--to", &router]);
        assert_eq!(finished.code, Some(0), "{finished:?}");
    }
    for index in [1, 2] {
        let has_exited = async || cluster.has_exited(index).then_some(());
        eventually("the removed node exits", 3 * NOTICE_TIMEOUT, has_exited).await.unwrap();
        let log = cluster.node(index).log();
        assert!(log.contains("its next start joins as a new node"), "{log}");
    }
    assert!(!cluster.has_exited(0));
}
