//! Mutual authentication inside a cluster: members present certificates and the cluster key, and all other
//! callers are refused.

use std::net::{IpAddr, Ipv4Addr};

use flotilla_client::{CollectionSpec, Distance, IndexKind, Key, Record, Search, VectorSpec};
use flotilla_security::tls::{CertificatePair, TlsClient, TlsClientOptions};
use flotilla_tests::cluster::ports;
use flotilla_tests::rpc;
use flotilla_tests::wait::{eventually, eventually_blocking};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::certificates::Authority;
use super::*;

const CLUSTER_KEY: &str = "canary-cluster-key-0123456789";
/// The page that sets up a protected cluster, and restores it elsewhere.
const PAGE: &str = include_str!("../../../docs/src/production.md");

fn member(folder: &Path, name: &str, extra_settings: &str) -> PathBuf {
    let path = |file: &str| folder.join(file).display().to_string();
    let text = format!(
        "security:\n  cluster_key_file: {}\n  peer_tls:\n    cert_file: {}\n    key_file: {}\n    ca_file: {}\n{extra_settings}",
        path("cluster-key"),
        path(&format!("{name}.pem")),
        path(&format!("{name}.key")),
        path("cluster.pem")
    );
    write_file(folder, &format!("{name}.yaml"), text)
}

fn start_node(folder: &Path, number: usize, config: &Path, seeds: &[String]) -> Process {
    let data = folder.join(format!("n{number}"));
    let mut args = vec![
        "node",
        "--data",
        path_str(&data),
        "--port",
        "0",
        "--peer-port",
        "0",
        "--config",
        path_str(config),
    ];
    args.extend(seeds.iter().flat_map(|seed| ["--seed", seed.as_str()]));
    args.extend(seeds.is_empty().then_some("--bootstrap"));
    Process::start(&args)
}

/// Connects to this address with an optional client certificate.
async fn connect(
    address: SocketAddr,
    authority: &Authority,
    certificate: Option<(PathBuf, PathBuf)>,
) -> Option<Channel> {
    let certificate = certificate.map(|(cert_file, key_file)| CertificatePair { cert_file, key_file });
    let connector = TlsClient::new(&TlsClientOptions {
        ca_file: authority.file.clone(),
        own: certificate,
        expected_role: None,
    })
    .unwrap();
    Endpoint::from_shared(format!("https://{address}")).unwrap().connect_with_connector(connector).await.ok()
}

async fn status_code(channel: &Channel, method: &str, key: Option<&str>) -> Code {
    rpc::call_with_key(channel, method, vec![], key, CALL_TIMEOUT)
        .await
        .map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_accepts_only_members_with_certificate_and_key() {
    let dir = crate::folder();
    let folder = dir.path();
    let cluster = Authority::new(folder, "cluster");
    let public = Authority::new(folder, "public");
    let foreign = Authority::new(folder, "foreign");
    let as_node = cluster.sign(folder, "node", Some("flotilla://node"));
    let as_router = cluster.sign(folder, "router", Some("flotilla://router"));
    let as_client = cluster.sign(folder, "client", None);
    let as_foreign_node = foreign.sign(folder, "foreign-node", Some("flotilla://node"));
    public.sign(folder, "front", None);
    write_file(folder, "cluster-key", CLUSTER_KEY);
    let keys = folder.join("keys.json");
    let app = create_key(&keys, "app", &["admin:docs"], &[]);
    let public_settings = format!(
        "  api_keys_file: {}\n  tls:\n    cert_file: {}\n    key_file: {}\n",
        path_str(&keys),
        path_str(&folder.join("front.pem")),
        path_str(&folder.join("front.key"))
    );
    let repository = crate::backups::TestRepository::in_folder(folder);
    let schedule = format!("backup:\n  to: {}\n  interval_seconds: 1\n", repository.url());
    let node_config = member(folder, "node", &schedule);
    let router_config = member(folder, "router", &public_settings);

    let mut nodes = vec![start_node(folder, 0, &node_config, &[])];
    let seeds = [nodes[0].peer_address().to_string()];
    nodes.extend([1, 2].map(|number| start_node(folder, number, &node_config, &seeds)));
    let data: Vec<String> = nodes.iter().map(|node| node.address().to_string()).collect();
    let mut args = vec!["router", "--port", "0", "--config", path_str(&router_config)];
    args.extend(data.iter().flat_map(|address| ["--node", address.as_str()]));
    let router = Process::start(&args);
    assert!(router.url().starts_with("https://") && nodes[0].url().starts_with("https://"));

    let client = client(&router.url(), Some(&app), Some(&public.file)).await.unwrap();
    let is_complete = async || {
        let (map, _) = client.describe().await.ok()?;
        (map.nodes.len() == 3 && map.meta.len() == 3).then_some(())
    };
    eventually("the meta group has three members", RELOAD_TIMEOUT, is_complete).await.unwrap();
    let spec = CollectionSpec {
        name: "docs".into(),
        vectors: [("default".into(), VectorSpec::new(2, Distance::Dot, IndexKind::default()))].into(),
        partitions: 2,
        replication_factor: 3,
        ..Default::default()
    };
    client.create_collection(&spec).await.unwrap();
    let record = |n: u64| Record::new(n).vector("default", vec![n as f32, 1.0]);
    client.upsert("docs", (0..50).map(record).collect()).await.unwrap();
    let found = client.search("docs", Search::new(vec![1.0, 0.0]).limit(1)).await.unwrap();
    assert_eq!(found.hits[0].record.key, Key::from(49_u64));
    let has_records = async || {
        let backups = repository.run("", "backup list");
        (backups["backups"].as_array()?.last()?["records"] == 50).then_some(())
    };
    eventually("a node calls the others for a backup", RELOAD_TIMEOUT, has_records).await.unwrap();

    let peer_address = nodes[0].peer_address();
    let data_address = nodes[0].address();
    let peer = "flotilla.peer.v2.Peer/Status";
    let shard = "flotilla.shard.v2.Meta/Describe";
    let cluster_key = Some(CLUSTER_KEY);
    for (caller, address, certificate, method, key, expected) in [
        ("a node at the peer port", peer_address, Some(&as_node), peer, cluster_key, Some(Code::Ok)),
        ("a node without the key", peer_address, Some(&as_node), peer, None, Some(Code::Unauthenticated)),
        (
            "a node with an API key",
            peer_address,
            Some(&as_node),
            peer,
            Some(app.as_str()),
            Some(Code::Unauthenticated),
        ),
        (
            "a client at the peer port",
            peer_address,
            Some(&as_client),
            peer,
            cluster_key,
            Some(Code::PermissionDenied),
        ),
        (
            "a router at the peer port",
            peer_address,
            Some(&as_router),
            peer,
            cluster_key,
            Some(Code::PermissionDenied),
        ),
        ("no certificate at the peer port", peer_address, None, peer, cluster_key, None),
        (
            "a foreign certificate at the peer port",
            peer_address,
            Some(&as_foreign_node),
            peer,
            cluster_key,
            None,
        ),
        ("a router at the data port", data_address, Some(&as_router), shard, cluster_key, Some(Code::Ok)),
        (
            "a client at the data port",
            data_address,
            Some(&as_client),
            shard,
            cluster_key,
            Some(Code::PermissionDenied),
        ),
        (
            "no certificate at the data port",
            data_address,
            None,
            shard,
            cluster_key,
            Some(Code::Unauthenticated),
        ),
        (
            "a foreign certificate at the data port",
            data_address,
            Some(&as_foreign_node),
            shard,
            cluster_key,
            None,
        ),
        ("a probe at the data port", data_address, None, "grpc.health.v1.Health/Check", None, Some(Code::Ok)),
    ] {
        let actual = match connect(address, &cluster, certificate.cloned()).await {
            Some(channel) => Some(status_code(&channel, method, key).await),
            None => None,
        };
        // If the server refuses the handshake, the connection ends immediately or at its first call.
        let actual =
            actual.filter(|code| !matches!(code, Code::Unavailable | Code::Unknown | Code::Cancelled));
        assert_eq!(actual, expected, "{caller}");
    }

    drop(client);
    router.terminate();
    let mut logs = vec![router.wait_for_drain()];
    nodes.iter().for_each(Process::terminate);
    logs.extend(nodes.into_iter().map(|node| node.service.stop().unwrap()));
    for log in &logs {
        assert_no_secrets(&[("the log", log.as_str())], &[CLUSTER_KEY, &app]);
    }
}

#[test]
fn node_requires_a_certificate_with_its_own_address() {
    let dir = crate::folder();
    let folder = dir.path();
    Authority::new(folder, "cluster").sign(folder, "node", Some("flotilla://node"));
    write_file(folder, "cluster-key", CLUSTER_KEY);
    let config = member(folder, "node", "");
    let data = folder.join("n0");
    let ports = ["--port=0", "--peer-port=0", "--advertise=db-7.db"];
    let files = ["node", "--bootstrap", "--data", path_str(&data), "--config", path_str(&config)];
    let error = run_failing(&[&files[..], &ports].concat());
    for part in ["security.peer_tls.cert_file", "db-7.db", "localhost, 127.0.0.1", "--advertise"] {
        assert!(error.contains(part) && error.lines().count() == 1, "{part}: {error}");
    }
    assert!(!data.exists(), "the node has not joined or created a cluster");
}

#[test]
fn wrong_authority_is_logged_once_as_a_permanent_error() {
    let dir = crate::folder();
    let folder = dir.path();
    Authority::new(folder, "cluster").sign(folder, "node", Some("flotilla://node"));
    Authority::new(folder, "foreign").sign(folder, "other", Some("flotilla://node"));
    write_file(folder, "cluster-key", CLUSTER_KEY);
    let node = start_node(folder, 0, &member(folder, "node", ""), &[]);
    let settings = std::fs::read_to_string(member(folder, "other", "")).unwrap();
    let config = write_file(folder, "other.yaml", settings.replace("cluster.pem", "foreign.pem"));
    let data = folder.join("n1");
    let seed = format!("--seed={}", node.peer_address());
    let files = ["node", "--data", path_str(&data), "--config", path_str(&config)];
    let args = [&files[..], &["--port=0", "--peer-port=0", &seed]].concat();
    let other = Service::spawn(command(crate::binary(), &args)).unwrap();
    let permanent = "cannot join the cluster until the configuration is corrected";
    let is_logged = || other.log().contains(permanent).then_some(());
    eventually_blocking("the node logs the reason", RELOAD_TIMEOUT, is_logged).unwrap();
    let log = other.stop().unwrap();
    assert!(log.contains("no authority in the CA file has signed the certificate of the server"), "{log}");
    assert_eq!(log.matches(permanent).count(), 1, "{log}");
}

/// Replaces the ports of a script by free ones.
fn with_free_ports(script: String) -> String {
    const DOCUMENTED: [u16; 7] = [15_002, 15_003, 15_102, 15_103, 15_202, 15_203, 15_010];
    let mut chosen = Vec::new();
    while chosen.len() < DOCUMENTED.len() {
        let port = ports::free_port(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]).unwrap();
        if !DOCUMENTED.contains(&port) && !chosen.contains(&port) {
            chosen.push(port);
        }
    }
    let replace = |script: String, (documented, free): (&u16, &u16)| {
        script.replace(&documented.to_string(), &free.to_string())
    };
    DOCUMENTED.iter().zip(&chosen).fold(script, replace)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn documented_cluster_with_tls_works_as_written() {
    let version = Command::new("openssl").arg("version").output().map(|output| output.stdout);
    if !version.is_ok_and(|text| text.starts_with(b"OpenSSL ") && !text.starts_with(b"OpenSSL 1")) {
        println!("skipped: the example needs OpenSSL 3");
        return;
    }
    let commands = with_free_ports(crate::quick_start::blocks(PAGE, "sh").concat());
    let script = format!("trap 'kill -9 $(jobs -p) 2> /dev/null || true' EXIT\n{commands}");
    let dir = crate::folder();
    // After the timeout, also stops the members.
    let mut shell = command(Path::new("timeout"), &["150", "bash", "-ec", &script]);
    let programs = crate::binary().parent().unwrap().display();
    shell.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap())).current_dir(dir.path());
    let finished = run(shell).unwrap();
    assert_eq!(finished.code, Some(0), "{finished:?}");
    assert_eq!(finished.stdout.matches(" shard  active ").count(), 3, "{finished:?}");
    for text in ["is intact", "added 2 API keys", "restored docs: 1 record", "Disk full"] {
        assert!(finished.stdout.contains(text), "{text:?} is missing in {finished:?}");
    }
}

#[test]
fn callers_without_tls_get_the_right_advice() {
    let dir = crate::folder();
    let folder = dir.path();
    let cluster = Authority::new(folder, "cluster");
    cluster.sign(folder, "node", Some("flotilla://node"));
    write_file(folder, "cluster-key", CLUSTER_KEY);
    let node = start_node(folder, 0, &member(folder, "node", ""), &[]);

    let data = folder.join("n1");
    let seed = node.peer_address().to_string();
    let error =
        run_failing(&["node", "--data", path_str(&data), "--port=0", "--peer-port=0", "--seed", &seed]);
    assert!(error.contains("set security.peer_tls"), "{error}");

    let plain_url = node.url().replace("https://", "http://");
    let without_tls = run_failing(&["collections", "list", "--to", &plain_url]);
    let with_tls =
        run_failing(&["collections", "list", "--to", &node.url(), "--tls-ca", path_str(&cluster.file)]);
    let peers = run_failing(&[
        "collections",
        "list",
        "--to",
        &format!("https://{seed}"),
        "--tls-ca",
        path_str(&cluster.file),
    ]);
    for error in [without_tls, with_tls, peers] {
        assert!(error.contains("use the address of a router"), "{error}");
    }
}
