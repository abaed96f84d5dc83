//! Access to the metrics page, which names collections, tenants and nodes.

use flotilla_tests::api::Api;
use flotilla_tests::wait::eventually_blocking;
use flotilla_tests::{http, rpc};
use tonic::Code;

use super::*;

const MEMBER_KEY: &str = "cluster-key-0123456789";

/// Starts a shard node that is the only one of its cluster.
fn start_node(folder: &Path, name: &str, settings: &str) -> Process {
    let config = write_file(folder, &format!("{name}.yaml"), settings);
    let data = folder.join(name);
    let ports = ["--port", "0", "--peer-port", "0"];
    let files = ["--data", path_str(&data), "--config", path_str(&config)];
    let mut args = vec!["node", "--bootstrap"];
    args.extend(ports.iter().chain(&files));
    Process::start(&args)
}

fn status(address: SocketAddr, path: &str, key: Option<&str>) -> u16 {
    let page = match key {
        Some(key) => http::get_with_key(address, path, key),
        None => http::get(address, path),
    };
    page.unwrap().status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_require_the_role_monitor_for_all_collections() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let monitor = create_key(&keys, "prometheus", &["monitor"], &[]);
    let reader = create_key(&keys, "reader", &["read"], &[]);
    let app = create_key(&keys, "app", &["admin:docs"], &[]);
    let tenant = create_key(&keys, "tenant", &["admin"], &["--tenant", "acme"]);
    let settings = format!("security:\n  api_keys_file: {}\n", path_str(&keys));
    let server = Process::up(dir.path(), &settings);
    let node = start_node(dir.path(), "node", &settings);
    for address in [server.address(), node.address()] {
        for key in [&monitor, &reader] {
            assert_eq!(status(address, "/metrics", Some(key)), 200);
        }
        for key in [None, Some("wrong"), Some(app.as_str()), Some(tenant.as_str())] {
            assert_eq!(status(address, "/metrics", key), 401, "{key:?}");
        }
        for probe in ["/livez", "/readyz"] {
            assert_eq!(status(address, probe, None), 200, "{probe}");
        }
    }
    // The key reads nothing else.
    let channel = Api::connect(&server.url()).await.unwrap().channel();
    let method = "flotilla.v1.Collections/List";
    let listed = rpc::call_with_key(&channel, method, vec![], Some(&monitor), CALL_TIMEOUT).await;
    assert_eq!(listed.unwrap_err().code(), Code::PermissionDenied);
}

#[test]
fn metrics_can_be_opened() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    create_key(&keys, "ops", &["admin"], &[]);
    let settings = format!("security:\n  api_keys_file: {}\n  metrics_open: true\n", path_str(&keys));
    let server = Process::up(dir.path(), &settings);
    assert_eq!(status(server.address(), "/metrics", None), 200);
}

/// The nodes of a cluster can share a configuration with the routers without having their files.
#[test]
fn node_without_key_file_serves_metrics_to_members() {
    let dir = crate::folder();
    let cluster_key = write_file(dir.path(), "cluster-key", MEMBER_KEY);
    let missing = dir.path().join("keys.json");
    let settings = format!(
        "security:\n  api_keys_file: {}\n  cluster_key_file: {}\n",
        path_str(&missing),
        path_str(&cluster_key)
    );
    let node = start_node(dir.path(), "node", &settings);
    assert_eq!(status(node.address(), "/metrics", None), 401);
    assert_eq!(status(node.address(), "/metrics", Some(MEMBER_KEY)), 200);
    let is_named = || node.service.log().contains(path_str(&missing)).then_some(());
    eventually_blocking("the log names the missing file", RELOAD_TIMEOUT, is_named).unwrap();
}
