//! Credentials, folders and listeners give no more access than they state, with default settings.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use flotilla_client::{
    ApiKeySpec, Client, CollectionSpec, ErrorKind, Filter, Record, RecordParts, Scan, TokenScope,
};
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_client::ClusterClient;
use flotilla_tests::api::Api;
use flotilla_tests::http;
use flotilla_tests::process::{Service, command};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::security::{Process, client, create_key, path_str, run_failing, run_ok};

/// Starts a server with the key file `keys.json`. Returns it with a client of its administrator.
async fn protected_server(folder: &Path) -> (Process, Client) {
    let file = folder.join("keys.json");
    let key = create_key(&file, "ops", &["admin"], &[]);
    let server = Process::up(folder, &format!("security: {{api_keys_file: {}}}", file.display()));
    let ops = client(&server.url(), Some(&key), None).await.unwrap();
    let spec = CollectionSpec { name: "docs".to_owned(), partitions: 1, ..Default::default() };
    ops.create_collection(&spec).await.unwrap();
    ops.upsert("docs", vec![Record::new(0_u64).field("cost", 5).field("unit cost", 1)]).await.unwrap();
    (server, ops)
}

fn spec(grant: &str) -> ApiKeySpec {
    ApiKeySpec { name: "app".to_owned(), grants: vec![grant.to_owned()], ..Default::default() }
}

fn call(server: &Process, key: &str, method: &str, path: &str, body: &str) -> http::Page {
    http::send_json(server.address(), method, path, &format!("api-key: {key}\r\n"), body).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_of_a_tenant_has_no_access_if_tenants_are_disabled() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let keys = [&["--tenant=acme"][..], &["--tenant=acme", "--row-filter=cost > 0"]]
        .map(|options| create_key(&file, "shop", &["admin"], options));
    let (server, ops) = protected_server(dir.path()).await;
    for key in &keys {
        for (method, path, body) in [
            ("POST", "/v1/records/scan", r#"{"collection": "docs"}"#),
            ("POST", "/v1/records/scan_stream", r#"{"collection": "docs"}"#),
            ("POST", "/v1/records/delete", r#"{"collection": "docs", "keys": [0], "permanent": true}"#),
            ("POST", "/v1/collections/delete", r#"{"name": "docs"}"#),
            ("POST", "/v1/collections/list", "{}"),
            ("POST", "/v1/cluster/list_keys", "{}"),
            ("GET", "/collections", ""),
            ("POST", "/collections/docs/points/scroll", "{}"),
            ("POST", "/collections/docs/snapshots", ""),
            ("DELETE", "/collections/docs", ""),
        ] {
            let page = call(&server, key, method, path, body);
            assert_eq!(page.status, 403, "{path}: {page:?}");
        }
        assert!(call(&server, key, "GET", "/collections", "").body.contains("set hub.enabled"));
    }
    assert_eq!(ops.count("docs", None).await.unwrap().count, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_with_a_list_as_one_hidden_field_reads_nothing() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let create = ["keys", "create", "--file", path_str(&file), "--name=a", "--grant=read"];
    let error = run_failing(&[&create[..], &["--hidden-field=cost; n"]].concat());
    assert!(error.contains("give each field its own entry") && !file.exists(), "{error}");
    let quoted = create_key(&file, "quoted", &["read"], &["--hidden-field=`unit cost`"]);
    let edited = create_key(&file, "edited", &["read"], &["--hidden-field=margin"]);
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace("margin", "cost; n")).unwrap();
    let (server, ops) = protected_server(dir.path()).await;
    let hidden_fields = vec!["cost n".to_owned()];
    ops.create_key(ApiKeySpec { hidden_fields: hidden_fields.clone(), ..spec("read") }).await.unwrap_err();
    let (_, signer) = ops.create_key(spec("read")).await.unwrap();
    let scope = TokenScope { subject: "ann".to_owned(), hidden_fields, ..Default::default() };
    let token = scope.sign(&signer, Duration::from_secs(600)).unwrap();

    let scan = |key| {
        call(&server, key, "POST", "/v1/records/scan", r#"{"collection": "docs", "with_payload": true}"#)
    };
    assert!(scan(&quoted).body.contains(r#""payload":{"cost":5}"#), "{:?}", scan(&quoted));
    for key in [&edited, token.expose()] {
        assert!(scan(key).status == 401 && scan(key).body.contains("one dotted path"), "{:?}", scan(key));
    }
    run_ok(&["keys", "revoke", "--file", path_str(&file), "edited"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_and_replacement_end_with_their_key() {
    const RECORDS: u64 = 5_000;
    let dir = crate::folder();
    let (server, ops) = protected_server(dir.path()).await;
    // Much more than the buffers of a connection can contain.
    let text = "x".repeat(16 << 10);
    for start in (0..RECORDS).step_by(100) {
        let records = (start..start + 100).map(|key| Record::new(key).field("text", text.as_str()));
        ops.upsert("docs", records.collect()).await.unwrap();
    }
    let (id, key) = ops.create_key(spec("write")).await.unwrap();
    let reader = client(&server.url(), Some(key.expose()), None).await.unwrap();
    let writer = client(&server.url(), Some(key.expose()), None).await.unwrap();
    let (sender, batches) = futures::channel::mpsc::unbounded();
    sender.unbounded_send(vec![Record::new(RECORDS)]).unwrap();
    let replacement =
        tokio::spawn(async move { writer.replace("docs", Filter::All(Vec::new()), batches).await });
    let has_started = async || {
        let running = ops.list_requests().await.unwrap().requests;
        running.iter().any(|request| request.operation == "replace").then_some(())
    };
    flotilla_tests::wait::eventually("the replacement", Duration::from_secs(60), has_started).await.unwrap();
    let mut records = reader.scan_all("docs", Scan::new().with(RecordParts::PAYLOAD)).await.unwrap().boxed();
    records.try_next().await.unwrap().unwrap();

    ops.revoke_key(&id).await.unwrap();
    drop(sender);
    let scanned = records.try_collect::<Vec<_>>().await.map(|rest| rest.len());
    for error in [replacement.await.unwrap().unwrap_err(), scanned.unwrap_err()] {
        assert!(*error.kind() == ErrorKind::Denied && error.to_string().contains("revoked"), "{error}");
    }
    assert_eq!(ops.count("docs", None).await.unwrap().count, RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_watch_ends_when_its_token_expires() {
    let dir = crate::folder();
    let (server, ops) = protected_server(dir.path()).await;
    let (_, key) = ops.create_key(spec("read")).await.unwrap();
    let scope = TokenScope { subject: "ann".to_owned(), ..Default::default() };
    let token = scope.sign(&key, Duration::from_secs(3)).unwrap();
    let mut request = tonic::Request::new(v1::WatchRequest::default());
    request.metadata_mut().insert("api-key", token.expose().parse().unwrap());
    let mut cluster = ClusterClient::new(Api::connect(&server.url()).await.unwrap().channel());
    let watch = async { cluster.watch(request).await?.into_inner().try_collect::<Vec<_>>().await };
    let status = tokio::time::timeout(Duration::from_secs(60), watch).await.unwrap().unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unauthenticated, "{status}");
    assert!(status.message().contains("has expired"), "{status}");
}

/// Also checks the entries of a folder, which protect the data in a folder that the user has created.
fn assert_private(path: &Path) {
    let entries = path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path());
    for path in entries.chain([path.to_owned()]) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{}", path.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_can_read_folders_and_keys() {
    let dir = crate::folder();
    let (server, _) = protected_server(dir.path()).await;
    server.terminate();
    server.wait_for_drain();
    let joined = dir.path().join("parent/joined");
    run_ok(&["collections", "create", "docs", "--data", path_str(&joined)]);
    let embedded = flotilla::open(dir.path().join("embedded")).await.unwrap();
    embedded.close().await.unwrap();
    for name in ["data", "keys.json", "parent/joined", "embedded"] {
        assert_private(&dir.path().join(name));
    }
}

#[test]
fn servers_generate_their_keys_once() {
    let dir = crate::folder();
    let keys = dir.path().join("keys");
    let generate = format!("--generate-keys={}", keys.display());
    let key_file = keys.join("admin.key");
    let check = |server: Process, key: &str| {
        let list = ["collections", "list", "--to", &server.url()];
        assert!(run_failing(&list).contains("credentials are required"));
        assert_eq!(call(&server, key.trim(), "POST", "/v1/cluster/list_keys", "{}").status, 200);
        server.terminate();
        let log = server.wait_for_drain();
        assert!(log.contains(path_str(&key_file)) && !log.contains(key.trim()), "{log}");
    };
    let up = ["up", &format!("--data={}/single", dir.path().display()), "--port=0", &generate];
    let server = Process::start(&up);
    let key = std::fs::read_to_string(&key_file).unwrap();
    check(server, &key);
    check(Process::start(&up), &key);

    let data = format!("--data={}/node", dir.path().display());
    let node = Process::start(&["node", "--bootstrap", &data, "--port=0", "--peer-port=0", &generate]);
    let address = format!("--node={}", node.address());
    check(Process::start(&["router", &address, "--port=0", &generate]), &key);
    assert_eq!(http::get(node.address(), "/metrics").unwrap().status, 401);
    assert_private(&keys);

    // Credentials in the configuration replace the generated ones.
    let own = dir.path().join("own.json");
    create_key(&own, "ops", &["admin"], &[]);
    let mut configured = command(crate::binary(), &up);
    configured.env("FLOTILLA_SECURITY_API_KEYS_FILE", &own);
    let mut service = Service::spawn(configured).unwrap();
    let server = Process { ready: service.ready_line().unwrap(), service };
    assert_eq!(call(&server, key.trim(), "POST", "/v1/cluster/list_keys", "{}").status, 401);
}

#[test]
fn node_without_seeds_creates_a_cluster_only_with_bootstrap() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let node = ["node", "--data", path_str(&data), "--port=0", "--peer-port=0"];
    let config = dir.path().join("shard.yaml");
    std::fs::write(&config, "cluster: {enabled: true}").unwrap();
    let up = ["up", "--data", path_str(&data), "--port=0", "--config", path_str(&config)];
    for args in [&node[..], &up] {
        let error = run_failing(args);
        assert!(error.contains("--seed") && error.contains("--bootstrap") && !data.exists(), "{error}");
    }
    for args in [&[&node[..], &["--bootstrap"]].concat()[..], &node] {
        let first = Process::start(args);
        assert!(first.ready.starts_with("flotilla node 1 ready"), "{}", first.ready);
        first.terminate();
        first.wait_for_drain();
    }
}
