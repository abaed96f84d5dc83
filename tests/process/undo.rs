//! The promises of undos, reads of the past and erasures, through the HTTP APIs and with restricted keys.

mod edges;
mod model;
mod refusals;
mod steps;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::http;
use flotilla_tests::process::{Service, command, run};
use flotilla_tests::wait::eventually_blocking;
use serde_json::{Value, json};

use crate::reclaim::files_containing;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The grants of the keys.
const ADMIN: &str = "admin";
const SCRATCH: &str = "admin:scratch-*";
const LIVE: &str = "read:live";

/// The payloads by key.
type Records = BTreeMap<u64, Value>;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap_or_else(|| panic!("{list} is no list"))
}

/// Returns the moment that the refusal of an undo names.
fn advised_moment(refusal: &str) -> &str {
    refusal.split_once("name the moment ").unwrap().1.split_once(';').unwrap().0
}

/// One server, or a router with three nodes.
struct Database {
    front: Option<(Service, SocketAddr)>,
    arguments: Vec<String>,
    cluster: Option<Cluster>,
    keys: BTreeMap<&'static str, String>,
    dir: tempfile::TempDir,
}

impl Database {
    /// Without compression, a search in the files finds the payloads.
    fn server() -> Database {
        Database::with_settings("storage: {compression: none}")
    }

    fn with_settings(settings: &str) -> Database {
        let dir = crate::folder();
        Database::in_folder(&dir.path().join("data"), dir, settings)
    }

    fn in_folder(data: &Path, dir: tempfile::TempDir, settings: &str) -> Database {
        Database::start(dir, vec!["up".into(), format!("--data={}", data.display())], settings, None)
    }

    /// Uses small segments, and a folder as an object store.
    async fn with_objects(is_cluster: bool) -> Database {
        let dir = crate::folder();
        let objects = dir.path().join("objects");
        std::fs::create_dir(&objects).unwrap();
        let settings = format!(
            "storage: {{compression: none, seal_rows: 16, reclaim_seconds: 1, upload_seconds: 1, objects: {}}}\nlog: {{lanes: 1, segment_bytes: 262144}}\n",
            objects.display()
        );
        if !is_cluster {
            return Database::in_folder(&dir.path().join("data"), dir, &settings);
        }
        let options = ClusterOptions { settings: settings.leak(), ..ClusterOptions::with_members(3, 0, 1) };
        let cluster = Cluster::start(crate::binary(), options).await.unwrap();
        let nodes = cluster.nodes().iter().map(|node| format!("--node={}", node.address()));
        Database::start(dir, ["router".into()].into_iter().chain(nodes).collect(), "", Some(cluster))
    }

    fn start(
        dir: tempfile::TempDir,
        mut arguments: Vec<String>,
        settings: &str,
        cluster: Option<Cluster>,
    ) -> Database {
        let file = dir.path().join("keys.json").display().to_string();
        let keys = [("all", ADMIN), ("scratch", SCRATCH), ("live", LIVE)].map(|(name, grant)| {
            let create = command(
                crate::binary(),
                &["keys", "create", "--file", &file, "--name", name, "--grant", grant],
            );
            (grant, run(create).unwrap().stdout.trim().to_owned())
        });
        let config = dir.path().join("flotilla.yaml");
        std::fs::write(&config, format!("{settings}\nsecurity: {{api_keys_file: {file}}}")).unwrap();
        arguments.extend(["--port=0".into(), format!("--config={}", config.display())]);
        let mut database = Database { front: None, arguments, cluster, keys: keys.into(), dir };
        database.crash();
        database
    }

    /// Kills and restarts the server, or the router.
    fn crash(&mut self) {
        self.front = None;
        let mut start = command(crate::binary(), &[]);
        start.args(&self.arguments);
        let mut service = Service::spawn(start).unwrap();
        let line = service.ready_line().unwrap();
        let address = line.split("http://").nth(1).and_then(|rest| rest.split(',').next()).unwrap();
        self.front = Some((service, address.trim().parse().unwrap()));
    }

    /// `route` is a method such as `records/get`, or a route of the Qdrant API. The error is the body.
    fn call_as(&self, grant: &str, route: &str, body: Value) -> Result<Value, String> {
        let native = format!("/v1/{route}");
        let (method, path) = route.split_once(' ').unwrap_or(("POST", &native));
        let headers = format!("api-key: {}\r\n", self.keys[grant]);
        let page = http::send_json(self.front.as_ref().unwrap().1, method, path, &headers, &body.to_string())
            .unwrap();
        if page.status == 200 { Ok(serde_json::from_str(&page.body).unwrap()) } else { Err(page.body) }
    }

    #[track_caller]
    fn call(&self, route: &str, body: Value) -> Value {
        self.call_as(ADMIN, route, body).expect(route)
    }

    /// Returns the error, which must contain `part`.
    #[track_caller]
    fn refusal(&self, grant: &str, route: &str, body: Value, part: &str) -> String {
        let error = self.call_as(grant, route, body).expect_err(route);
        assert!(error.contains(part), "{route}: {error}");
        error
    }

    fn create(&self, name: &str, partitions: u32) {
        let vectors = json!({"v": {"dims": 2, "distance": "dot"}});
        self.call(
            "collections/create",
            json!({"spec": {"name": name, "partitions": partitions, "vectors": vectors}}),
        );
    }

    /// Each record contains the marker `TEXT-KEY-end`.
    fn fill(&self, name: &str, keys: std::ops::Range<u64>, text: &str) {
        let records = keys.map(|n| json!({"key": n, "vectors": {"v": [1, n]}, "payload": {"n": n, "text": format!("{text}-{n}-end")}}));
        self.call("records/upsert", json!({"collection": name, "records": Value::from_iter(records)}));
    }

    fn branch(&self, source: &str, name: &str) {
        self.call("collections/branch", json!({"source": source, "name": name}));
    }

    fn patch(&self, name: &str, key: u64, set: Value) {
        self.call(
            "records/patch",
            json!({"collection": name, "patches": {"patches": [{"key": key, "set": set}]}}),
        );
    }

    /// Returns the moment before the call.
    fn delete(&self, name: &str, keys: &[u64]) -> String {
        let response =
            self.call("records/delete", json!({"collection": name, "filter": {"keys": {"keys": keys}}}));
        response["undo"].as_str().unwrap().to_owned()
    }

    fn undo(&self, name: &str) {
        self.call("collections/undo", json!({"name": name}));
    }

    fn set_alias(&self, alias: &str, name: &str) {
        self.call("collections/update_aliases", json!({"changes": [{"alias": alias, "collection": name}]}));
    }

    fn read_as(&self, grant: &str, name: &str) -> Result<Records, String> {
        let page = self.call_as(
            grant,
            "records/scan",
            json!({"collection": name, "with_payload": true, "limit": 10_000}),
        )?;
        Ok(items(&page["records"])
            .iter()
            .map(|record| (record["key"].as_u64().unwrap(), record["payload"].clone()))
            .collect())
    }

    #[track_caller]
    fn read(&self, name: &str) -> Records {
        self.read_as(ADMIN, name).unwrap()
    }

    /// Returns the records with their vectors and versions.
    #[track_caller]
    fn dump(&self, name: &str) -> Value {
        self.call(
            "records/scan",
            json!({"collection": name, "with_payload": true, "with_vectors": true, "limit": 10_000}),
        )["records"]
            .take()
    }

    /// Runs a compaction to its end, and returns its holders.
    fn erase(&self, grant: &str, name: &str) -> Result<Vec<String>, String> {
        let mut request = json!({"name": name});
        let step = || match self.call_as(grant, "collections/compact", request.clone()) {
            Ok(mut response) => {
                request["log_indexes"] = response["log_indexes"].take();
                items(&response["pending"])
                    .is_empty()
                    .then(|| Ok(serde_json::from_value(response["holders"].take()).unwrap()))
            }
            Err(error) => Some(Err(error)),
        };
        eventually_blocking("the erasure ends", TIMEOUT, step).unwrap()
    }

    /// Returns the folders with all files and objects.
    fn folders(&self) -> Vec<&Path> {
        let nodes = self.cluster.iter().flat_map(Cluster::nodes);
        nodes.map(|node| node.data()).chain([self.dir.path()]).collect()
    }

    fn files_with(&self, marker: &str) -> Vec<PathBuf> {
        self.folders().into_iter().flat_map(|folder| files_containing(folder, marker)).collect()
    }

    #[track_caller]
    fn assert_erases(&self, name: &str, marker: &str) {
        assert!(!self.files_with(marker).is_empty());
        assert_eq!(self.erase(ADMIN, name), Ok(Vec::new()));
        assert_eq!(self.files_with(marker), [] as [&Path; 0]);
    }
}
