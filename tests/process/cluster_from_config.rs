//! A cluster from one configuration file: every process runs `flotilla up --config FILE`, and the file or the
//! environment defines its role.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::ports;
use flotilla_tests::process::{Service, Signal, command};
use flotilla_tests::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the 10 s after which version 0.1.0 created a cluster.
const OUTAGE: Duration = Duration::from_secs(12);
const SHARDS: u8 = 3;

fn host(shard: u8) -> IpAddr {
    Ipv4Addr::new(127, 0, 0, shard + 1).into()
}

/// The shared configuration file and the data folders.
struct SharedConfig {
    dir: tempfile::TempDir,
    file: PathBuf,
    peer_port: u16,
}

impl SharedConfig {
    fn new() -> SharedConfig {
        let dir = crate::folder();
        let hosts: Vec<IpAddr> = (0..SHARDS).map(host).collect();
        let port = ports::free_port(&hosts).unwrap();
        let peer_port = ports::free_port(&hosts).unwrap();
        let shard =
            |shard| format!("    - {{id: {shard}, address: \"{}:{port}\", weight: 1.5}}\n", host(shard));
        let shards: String = (0..SHARDS).map(shard).collect();
        let text = format!(
            "server:\n  port: {port}\ncluster:\n  enabled: true\n  partitions: 2\n  shards:\n{shards}  \
             sharding:\n    replication_factor: 2\n"
        );
        let file = dir.path().join("cluster.yaml");
        std::fs::write(&file, text).unwrap();
        SharedConfig { dir, file, peer_port }
    }

    fn start(&self, name: &str, flags: &[&str], variables: &[(&str, String)]) -> Service {
        let data = self.dir.path().join(name);
        let args = ["up", "--config", path_str(&self.file), "--data", path_str(&data)];
        let mut command = command(crate::binary(), &[&args, flags].concat());
        Service::spawn({
            command.envs(variables.iter().map(|(name, value)| (name, value)));
            command
        })
        .unwrap()
    }

    fn shard(&self, shard: u8) -> Service {
        let address = host(shard);
        let variables = [
            ("SHARD_ID", format!("test-shard-{shard}")),
            ("FLOTILLA_SERVER_BIND", address.to_string()),
            ("FLOTILLA_REPLICATION_BIND_ADDRESS", format!("{address}:{}", self.peer_port)),
        ];
        self.start(&format!("shard-{shard}"), &[], &variables)
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns the address in a ready line.
fn address_in(line: &str) -> &str {
    line.split(" on http://").nth(1).unwrap().split([',', ' ']).next().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_config_file_starts_a_cluster() {
    let config = SharedConfig::new();
    // The other shard nodes wait for the first one.
    let mut shards: Vec<Service> = [1, 2, 0].into_iter().map(|shard| config.shard(shard)).collect();
    for shard in &mut shards {
        let line = shard.ready_line().unwrap();
        assert!(line.starts_with("flotilla node "), "{line}");
    }
    let mode = [("FLOTILLA_CLUSTER_MODE", "router".to_owned())];
    let mut router = config.start("none", &["--port", "0"], &mode);
    let line = router.ready_line().unwrap();
    assert!(line.starts_with("flotilla router ready on "), "{line}");
    let router_address = address_in(&line).to_owned();

    let client = Api::connect(&format!("http://{router_address}")).await.unwrap();
    let spec = v1::CollectionSpec { partitions: 0, replication_factor: 0, ..api::collection("c", 4, vec![]) };
    let created =
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let spec = created.collection.unwrap().spec.unwrap();
    assert_eq!(
        (spec.partitions, spec.replication_factor),
        (2, 2),
        "the collection uses the defaults of the file"
    );
    client
        .upsert_records("c", (0..50).map(|n| api::record(api::number_key(n), vec![1.0; 4], vec![])).collect())
        .await
        .unwrap();

    // The replica gets only the address of the router.
    let variables = [
        ("FLOTILLA_REPLICATION_ROLE", "replica".to_owned()),
        ("FLOTILLA_CLUSTER_ROUTER_ADDRESS", router_address),
        ("FLOTILLA_REPLICATION_BIND_ADDRESS", "127.0.0.1:0".to_owned()),
    ];
    let mut replica = config.start("replica", &["--port", "0"], &variables);
    let line = replica.ready_line().unwrap();
    assert!(line.starts_with("flotilla replica 4 ready on "), "{line}");

    // After a restart the first shard node rejoins with the same id instead of bootstrapping a new cluster.
    shards.pop().unwrap().kill9();
    shards.push(config.shard(0));
    let line = shards[2].ready_line().unwrap();
    let map = client.placement().await.unwrap();
    assert_eq!(map.nodes.len(), usize::from(SHARDS) + 1);
    let first = map.nodes.iter().find(|node| node.ordinal == Some(0)).unwrap();
    assert!(line.starts_with(&format!("flotilla node {} ready", first.id)), "{line}");
    let weights: Vec<f64> =
        map.nodes.iter().filter(|node| node.ordinal.is_some()).map(|node| node.weight).collect();
    assert_eq!(weights, [1.5; SHARDS as usize]);
    eventually("all records are counted", TIMEOUT, async || {
        client.count_matching("c", None).await.ok().filter(|total| *total == 50)
    })
    .await
    .unwrap();

    let members: Vec<Service> = shards.into_iter().chain([replica, router]).collect();
    members.iter().for_each(|member| member.signal(Signal::Terminate).unwrap());
    for member in members {
        let log = member.wait_for_drain().unwrap();
        let (_, drain) = log.split_once("draining").expect("the member drains");
        assert!(!drain.contains("ERROR"), "a stop of all members logs no errors: {log}");
    }
}

async fn wait_for_log(service: &Service, text: &str) {
    let logged = eventually(text, TIMEOUT, async || service.log().contains(text).then_some(())).await;
    assert!(logged.is_ok(), "{text} is not in the log: {}", service.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn first_shard_without_its_folder_waits_for_the_cluster() {
    let config = SharedConfig::new();
    let mut shards = [0, 1, 2].map(|shard| config.shard(shard));
    shards.iter_mut().for_each(|shard| drop(shard.ready_line().unwrap()));
    let mut router =
        config.start("none", &["--port", "0"], &[("FLOTILLA_CLUSTER_MODE", "router".to_owned())]);
    let client =
        Api::connect(&format!("http://{}", address_in(&router.ready_line().unwrap()))).await.unwrap();
    let has_voters = async || client.placement().await.ok().filter(|map| map.meta.len() == shards.len());
    eventually("all shards vote in the meta group", TIMEOUT, has_voters).await.unwrap();
    // All three voters then know the membership.
    client
        .create(v1::CreateCollectionRequest { spec: Some(api::collection("c", 4, vec![])), exist_ok: false })
        .await
        .unwrap();
    router.kill9();
    for shard in shards {
        shard.kill9();
    }
    std::fs::remove_dir_all(config.dir.path().join("shard-0")).unwrap();

    let mut first = config.shard(0);
    // The first shard of another cluster knows only its router, which is down too.
    let data = config.dir.path().join("unlisted");
    let mut unlisted =
        command(crate::binary(), &["node", "--data", path_str(&data), "--port=0", "--peer-port=0"]);
    unlisted.env("SHARD_ID", "0").env("FLOTILLA_CLUSTER_ROUTER_ADDRESS", "127.0.0.1:1");
    let unlisted = Service::spawn(unlisted).unwrap();
    wait_for_log(&first, "a seed has not answered").await;
    wait_for_log(&unlisted, "requesting cluster members").await;
    let has_cluster = async || {
        let folders = [config.dir.path().join("shard-0"), data.clone()];
        folders.into_iter().find(|folder| folder.join("meta").exists())
    };
    let created = eventually("a second cluster", OUTAGE, has_cluster).await;
    assert!(created.is_err(), "{created:?} contains a second cluster");

    let _others = [1, 2].map(|shard| config.shard(shard));
    let line = first.ready_line().unwrap();
    assert!(line.starts_with("flotilla node 4 ready"), "it replaces node 1: {line}");
}

#[test]
fn contradictory_settings_are_rejected() {
    let config = SharedConfig::new();
    let startup_error = |args: &[&str], variables: &[(&str, &str)]| {
        let data = config.dir.path().join("refused");
        let args = [args, &["--config", path_str(&config.file), "--data", path_str(&data)]].concat();
        let mut command = command(crate::binary(), &args);
        command.envs(variables.iter().copied());
        let finished = flotilla_tests::process::run(command).unwrap();
        assert_eq!(finished.code, Some(1));
        finished.stderr
    };
    let error = startup_error(&["up"], &[]);
    assert!(
        error.contains("cluster.shard_id: must be the id of one of cluster.shards, got nothing"),
        "{error}"
    );
    let error = startup_error(&["node"], &[("FLOTILLA_CLUSTER_MODE", "router")]);
    assert!(error.contains("cluster.mode is router: start it with flotilla router"), "{error}");
    let error = startup_error(&["up"], &[("FLOTILLA_CLUSTER_SHARDS", "0=here")]);
    assert!(error.contains(
        "environment FLOTILLA_CLUSTER_SHARDS: cluster.shards: address must be host:port, got here"
    ));
}
