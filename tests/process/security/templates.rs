//! Templates, further tenant classes and the deletion of a tenant, in real servers.

use flotilla_client::{AliasChange, CollectionChange, CollectionSpec, ErrorKind, FieldType, Record};
use flotilla_proto::v1;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::http;
use flotilla_tests::wait::eventually;
use serde_json::json;

use super::*;
use crate::quick_start::run_shell_blocks;
use crate::reclaim::files_containing;

const HUB: &str = "hub:\n  enabled: true\n  tenant_classes:\n    free: {max_collections: 3}\n";
const CANARY: &str = "canary-7f3a91c2e5";

fn settings(keys: &Path) -> String {
    format!("{HUB}security:\n  api_keys_file: {}\n", path_str(keys))
}

fn template(name: &str) -> CollectionSpec {
    CollectionSpec { name: name.to_owned(), ..Default::default() }
}

fn records() -> Vec<Record> {
    vec![Record::new(1_u64)]
}

async fn names(client: &Client) -> Vec<String> {
    client.list_collections().await.unwrap().into_iter().map(|collection| collection.spec.name).collect()
}

#[test]
#[ignore = "slow"]
fn templates_page_works_as_written() {
    let output = run_shell_blocks(include_str!("../../../docs/src/templates.md"));
    assert!(output.contains("customer-17") && output.contains("year"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_writes_stay_within_grants_and_limits() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let ops = create_key(&keys, "ops", &["admin"], &[]);
    let key = create_key(&keys, "w", &["write:a*", "read"], &["--tenant", "acme", "--class", "free"]);
    let admin = create_key(&keys, "a", &["admin"], &["--tenant", "beta"]);
    let unknown = create_key(&keys, "u", &["admin"], &["--tenant", "x", "--class", "gold"]);
    let server = Process::up(dir.path(), &settings(&keys));
    let connect = async |key: &str| client(&server.url(), Some(key), None).await.unwrap();
    let [ops, acme, beta] = [connect(&ops).await, connect(&key).await, connect(&admin).await];
    let has_limits = async || (acme.usage(None).await.ok()?[0].limits?.max_collections == 3).then_some(());
    eventually("the class is active", RELOAD_TIMEOUT, has_limits).await.unwrap();
    let rejection = async |client: &Client, name: &str| client.upsert(name, records()).await.unwrap_err();
    assert_eq!(rejection(&acme, "a1").await.kind(), &ErrorKind::NotFound);
    assert_eq!(beta.create_collection(&template("*/*")).await.unwrap_err().kind(), &ErrorKind::FixRequest);
    ops.create_collection(&template("*/*")).await.unwrap();

    assert_eq!(rejection(&acme, "b").await.kind(), &ErrorKind::Denied);
    assert!(rejection(&ops, "*/*").await.to_string().contains("a template has no records"));
    assert_eq!(acme.get_collection("a1").await.unwrap_err().kind(), &ErrorKind::NotFound);
    futures::future::try_join_all((0..4).map(|_| acme.upsert("a1", records()))).await.unwrap();
    acme.upsert_stream("a2", futures::stream::iter([records()])).await.unwrap();
    let put_point = |key: &str| {
        let point = r#"{"points": [{"id": 1, "vector": {}}]}"#;
        let headers = format!("api-key: {key}\r\n");
        http::send_json(server.address(), "PUT", "/collections/a3/points", &headers, point).unwrap()
    };
    assert_eq!(put_point(&key).status, 200);
    assert!(put_point(&unknown).body.contains("no class `gold`"));
    assert_eq!(rejection(&acme, "a4").await.tenant_limit(), Some("max_collections"));
    assert_eq!(beta.delete_tenant("acme").await.unwrap_err().kind(), &ErrorKind::Denied);
    assert_eq!(names(&ops).await, ["*/*", "acme/a1", "acme/a2", "acme/a3"]);

    let add_fields = [("year".to_owned(), FieldType::Integer)].into();
    ops.update_collection("*/*", &CollectionChange { add_fields, ..Default::default() }).await.unwrap();
    assert!(acme.list_collections().await.unwrap().iter().all(|c| c.spec.fields.contains_key("year")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deletion_of_a_tenant_waits_for_a_stopped_node() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let ops_key = create_key(&keys, "ops", &["admin"], &[]);
    let tenant_keys = ["acme", "beta"].map(|name| create_key(&keys, name, &["write"], &["--tenant", name]));
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    let config = write_file(dir.path(), "router.yaml", settings(&keys));
    let seed = cluster.node(1).address().to_string();
    let router = Process::start(&["router", "--port", "0", "--config", path_str(&config), "--node", &seed]);
    let url = router.url();
    let connect = async |key: &str| client(&url, Some(key), None).await.unwrap();
    let ops = connect(&ops_key).await;
    ops.create_collection(&template("*/docs")).await.unwrap();
    connect(&tenant_keys[0]).await.upsert("docs", vec![Record::new(CANARY)]).await.unwrap();
    let folders: Vec<PathBuf> = cluster.nodes().iter().map(|node| node.data().to_owned()).collect();
    let copies = || folders.iter().filter(|folder| !files_containing(folder, CANARY).is_empty()).count();
    eventually("all nodes have the record", RELOAD_TIMEOUT, async || (copies() == 3).then_some(()))
        .await
        .unwrap();

    // The first node leads the meta group.
    cluster.kill9(0);
    connect(&tenant_keys[1]).await.upsert("docs", records()).await.unwrap();
    assert_eq!(ops.describe().await.unwrap().0.collection("beta/docs").unwrap().replicas_min(), 3);
    let error = ops.delete_tenant("acme").await.unwrap_err();
    assert!(error.to_string().contains("may still contain deleted data"), "{error}");
    assert_eq!(names(&ops).await, ["*/docs", "beta/docs"]);

    cluster.restart(0).await.unwrap();
    let finished =
        run(command_with_key(&["tenants", "delete", "acme", "--yes", "--to", &url], &ops_key)).unwrap();
    assert_eq!((finished.code, copies()), (Some(0), 0), "{finished:?}");
    assert_eq!(names(&ops).await, ["*/docs", "beta/docs"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_contain_only_the_granted_collections_and_tenants() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let ops = create_key(&keys, "ops", &["admin"], &[]);
    let headers = format!("api-key: {ops}\r\n");
    let writers = ["acme", "beta"].map(|name| create_key(&keys, name, &["write"], &["--tenant", name]));
    let reader = create_key(&keys, "r", &["read:c,a1", "read:a*,x"], &["--tenant", "acme"]);
    let server = Process::up(dir.path(), &settings(&keys));
    let connect = async |key: &str| client(&server.url(), Some(key), None).await.unwrap();
    let [ops, reader] = [connect(&ops).await, connect(&reader).await];
    ops.create_collection(&template("*/*")).await.unwrap();
    for (writer, names) in writers.iter().zip([&["a1", "a2", "b", "c", "c1", "xy"][..], &["a3"]]) {
        for name in names {
            connect(writer).await.upsert(name, records()).await.unwrap();
        }
    }
    for (prefix, after, expected) in
        [("", "", "a1 a2 c"), ("", "a1", "a2 c"), ("", "c", ""), ("a2", "", "a2"), ("c1", "", "")]
    {
        let request =
            v1::ListCollectionsRequest { prefix: prefix.into(), after: after.into(), ..Default::default() };
        let page = reader.find_collections(request).await.unwrap().collections;
        assert_eq!(page.into_iter().map(|c| c.spec.name).collect::<Vec<_>>().join(" "), expected);
    }
    let map = reader.describe_only(["a1", "a3", "b"].map(String::from).into()).await.unwrap();
    assert!(map.collections.len() == 1 && map.collection("a1").is_some());
    assert_eq!(reader.summary().await.unwrap().totals.unwrap().size.unwrap().records, 3);
    let alias = AliasChange::Set { alias: "all".to_owned(), collection: "*/*".to_owned() };
    assert_eq!(ops.update_aliases(vec![alias]).await.unwrap_err().kind(), &ErrorKind::FixRequest);

    for (after, expected) in [("", json!(["acme", 6, "acme"])), ("acme", json!(["beta", 1, ""]))] {
        let request = json!({"page_size": 1, "after": after}).to_string();
        let page =
            http::send_json(server.address(), "POST", "/v1/cluster/usage", &headers, &request).unwrap();
        let page: serde_json::Value = serde_json::from_str(&page.body).unwrap();
        let [tenant] = &page["tenants"].as_array().unwrap()[..] else { panic!("{page}") };
        assert_eq!(json!([tenant["tenant"], tenant["records"], page["next_after"]]), expected);
    }
}
