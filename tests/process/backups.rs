//! Backups and restores of one server, through the commands. `cluster::backups` tests clusters, and
//! `tests/clients` tests object storage.

mod compatibility;
mod crashes;
pub(crate) mod damaged_files;
mod pages;
mod resumed_markers;
mod second_server;

use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_client::{
    AliasChange, Client, CollectionChange, CollectionSpec, Distance, FieldType, IndexKind, Record,
    RecordParts, Scan, Search, TextSettings, VectorSpec,
};
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use futures::TryStreamExt as _;
use serde_json::Value;

const DIMS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(40);

/// A repository in a folder.
pub(crate) struct TestRepository {
    pub folder: PathBuf,
}

impl TestRepository {
    pub fn in_folder(parent: &Path) -> TestRepository {
        TestRepository { folder: parent.join("backups") }
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.folder.display())
    }

    /// Returns a command with this repository and this server. `line` contains the arguments, separated by
    /// spaces.
    pub fn command(&self, server: &str, line: &str) -> std::process::Command {
        let mut command =
            command(crate::binary(), &line.split(' ').chain(["--output", "json"]).collect::<Vec<_>>());
        command.env("FLOTILLA_BACKUP_TO", self.url()).env("FLOTILLA_URL", server);
        command.env("TMPDIR", self.folder.parent().unwrap());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, server: &str, line: &str) -> Value {
        let Finished { code, stdout, stderr } = run(self.command(server, line)).unwrap();
        assert_eq!(code, Some(0), "{line}\nstdout: {stdout}\nstderr: {stderr}");
        serde_json::from_str(&stdout).unwrap()
    }

    /// Runs a command that must fail with this text.
    pub fn fail(&self, server: &str, line: &str, expected: &str) {
        let finished = run(self.command(server, line)).unwrap();
        let has_text = finished.stderr.contains(expected) || finished.stdout.contains(expected);
        assert!(finished.code == Some(1) && has_text, "{line}: expected `{expected}` in {finished:?}");
    }

    /// Returns the files in a folder of the repository.
    pub fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.folder.join(folder)).into_iter().flatten();
        // The names of incomplete files contain a `#`.
        let mut files: Vec<_> = entries
            .map(|entry| entry.unwrap().path())
            .filter(|path| !path.to_string_lossy().contains('#'))
            .collect();
        files.sort();
        files
    }

    /// Waits for a marker with all writes so far, and returns its time as text.
    pub async fn wait_for_marker(&self) -> String {
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() as i64;
        let probe = async || {
            let time = |path: &PathBuf| path.file_name()?.to_str()?.get(..13)?.parse::<i64>().ok();
            self.objects("markers").iter().filter_map(time).map(|ms| ms * 1_000).find(|time| *time > now)
        };
        flotilla_cli::datetime::rfc3339(eventually("a marker", TIMEOUT, probe).await.unwrap()).unwrap()
    }
}

/// Returns all records without their versions.
pub(crate) async fn records(client: &Client, collection: &str) -> Vec<Record> {
    let records = records_with_versions(client, collection).await.into_iter();
    records.map(|record| Record { version: 0, ..record }).collect()
}

async fn records_with_versions(client: &Client, collection: &str) -> Vec<Record> {
    let scan = client.scan_all(collection, Scan::new().with(RecordParts::ALL)).await.unwrap();
    scan.try_collect().await.unwrap()
}

fn record(n: u64) -> Record {
    let values: Vec<f32> = unit_vector(n, DIMS).into_iter().map(|value| value * 3.0).collect();
    let record = Record::new(n).vector("default", values).field("n", n as i64);
    if n.is_multiple_of(5) { record.expires_at(4_000_000_000_000 + n) } else { record }
}

fn vector_spec() -> VectorSpec {
    VectorSpec::new(DIMS as u32, Distance::Cosine, IndexKind::default())
}

async fn create(client: &Client, name: &str, partitions: u32) {
    let vectors = [("default".into(), vector_spec()), ("dropped".into(), vector_spec())].into();
    let fields = [("n".into(), FieldType::Integer)].into();
    client
        .create_collection(&CollectionSpec {
            name: name.into(),
            vectors,
            fields,
            partitions,
            ..Default::default()
        })
        .await
        .unwrap();
}

async fn upsert_all(client: &Client, records: Vec<Record>) {
    for batch in records.chunks(1_000) {
        client.upsert("docs", batch.to_vec()).await.unwrap();
    }
}

/// Creates `docs` with sealed, unsealed, deleted and expiring records, an added and a dropped vector, and an
/// alias.
async fn fill(client: &Client, count: u64) {
    create(client, "docs", 2).await;
    let with_second = |n| record(n).vector("dropped", unit_vector(n + 1, DIMS));
    upsert_all(client, (0..count).map(with_second).collect()).await;
    let is_sealed =
        async || (client.get_collection("docs").await.unwrap().1.growing_records == 0).then_some(());
    eventually("the records are sealed", TIMEOUT, is_sealed).await.unwrap();
    let add_vectors = [("added".into(), vector_spec())].into();
    let drop_vectors = vec!["dropped".into()];
    let target_recalls = [("added".into(), "0.9".parse().ok())].into();
    let add_fields = [("source".into(), FieldType::from_name("text/code").unwrap())].into();
    let text_settings = [("source".into(), TextSettings { k1: Some(2.0), ..Default::default() })].into();
    let change = CollectionChange {
        add_fields,
        text_settings,
        annotations: [("owner".into(), "ops".into())].into(),
        add_vectors,
        drop_vectors,
        target_recalls,
        ..Default::default()
    };
    client.update_collection("docs", &change).await.unwrap();
    client.delete_keys("docs", 0..20_u64).await.unwrap();
    let with_added = |n| record(n).vector("added", unit_vector(n + 2, DIMS));
    client.upsert("docs", (count - 10..count + 10).map(with_added).collect()).await.unwrap();
    client
        .update_aliases([AliasChange::Set { alias: "current".into(), collection: "docs".into() }])
        .await
        .unwrap();
}

fn copy(from: &Path, to: &Path) {
    let status = std::process::Command::new("cp").arg("-R").args([from, to]).status().unwrap();
    assert!(status.success());
}

/// Returns the settings for continuous backups.
fn continuous(repository: &TestRepository) -> String {
    format!("backup:\n  to: {}\n  continuous: true\n", repository.url())
}

async fn start(parent: &Path, name: &str, settings: &str) -> (Server, Client) {
    let config = parent.join(format!("{name}.yaml"));
    std::fs::write(
        &config,
        format!("log:\n  lanes: 1\n  segment_bytes: 1048576\nstorage:\n  seal_rows: 200\n{settings}"),
    )
    .unwrap();
    let server =
        Server::start(crate::binary(), &parent.join(name), &["--config", config.to_str().unwrap()]).unwrap();
    let client = Client::connect(&server.url()).await.unwrap();
    (server, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn staged_segment_with_unchanged_records_is_restored() {
    let dir = crate::folder();
    let (server, client) = start(dir.path(), "source", "").await;
    let repository = TestRepository::in_folder(dir.path());
    // Without vectors and fields, the background has no reason to rewrite the segment.
    let spec = CollectionSpec { name: "docs".into(), partitions: 1, ..Default::default() };
    client.create_collection(&spec).await.unwrap();
    client.upsert("docs", vec![Record::new(0)]).await.unwrap();
    let batches = (0..4_u64).map(|batch| (batch * 1_000..(batch + 1) * 1_000).map(Record::new).collect());
    let everything = flotilla_model::filter::Filter::All(Vec::new());
    assert_eq!(
        client.replace("docs", everything, futures::stream::iter(batches)).await.unwrap().unchanged,
        1
    );
    repository.run(&server.url(), "backup create");
    repository.run(&server.url(), "restore --collection docs --as copy");
    assert_eq!(records_with_versions(&client, "copy").await, records_with_versions(&client, "docs").await);
    client.upsert("copy", vec![Record::new(0)]).await.unwrap();
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restore_has_the_same_records_in_any_shape() {
    let dir = crate::folder();
    let (server, client) = start(dir.path(), "source", "").await;
    let repository = TestRepository::in_folder(dir.path());
    let url = server.url();
    fill(&client, 3_000).await;
    create(&client, "empty", 3).await;
    let is_indexed =
        async || (client.get_collection("docs").await.unwrap().1.index_progress == 1.0).then_some(());
    eventually("the graphs exist", TIMEOUT, is_indexed).await.unwrap();
    let expected = records(&client, "docs").await;
    let with_versions = records_with_versions(&client, "docs").await;
    assert_eq!(repository.run(&url, "backup create")["records"], expected.len());
    client.upsert("docs", vec![record(1)]).await.unwrap();
    repository.run(&url, "backup verify --deep");
    let digest = repository.run(&url, "backup show")["collections"][0]["digest"].clone();

    repository.fail(&url, "restore", "`docs` already exists");
    repository.fail(&url, "restore --as copy", "--as requires one collection, got 2");
    repository.fail(&url, "restore --collection doc", "has no collection `doc`");
    repository.fail(&url, "restore --collection docs --as current", "`current` already exists");
    repository.fail(&url, "restore --collection docs --as copy --partitions 0", "partitions");
    repository.fail(&url, "restore --at 2020-01-01T00:00:00Z", "no suitable backup");
    for partitions in [2, 1, 5] {
        let name = format!("copy{partitions}");
        let line = format!("restore --collection docs --as {name} --partitions {partitions}");
        assert_eq!(repository.run(&url, &line)["collections"][0]["digest"], digest);
        assert_eq!(records_with_versions(&client, &name).await, with_versions);
        let (collection, status) = client.get_collection(&name).await.unwrap();
        assert_eq!(
            (collection.spec.partitions, collection.spec.target_recall("added", 0)),
            (partitions, 0.9)
        );
        assert!(partitions != 2 || status.index_progress == 1.0, "the same partitions keep their graphs");
        let search = Search::new(unit_vector(77, DIMS)).vector_name("default").limit(1);
        assert_eq!(client.search(&name, search).await.unwrap().hits[0].record.key, 77_u64.into());
        assert_eq!(repository.run(&url, &line)["collections"][0]["skipped"], true);
    }
    client.delete_collection("copy2").await.unwrap();
    assert_eq!(
        repository.run(&url, "restore --collection docs --as copy2")["collections"][0]["skipped"],
        false
    );
    assert_eq!(records(&client, "copy2").await, expected);

    repository.run("", &format!("restore --data {}", dir.path().join("target").display()));
    let (target, client) = start(dir.path(), "target", "").await;
    assert_eq!(
        (records(&client, "current").await, records(&client, "empty").await),
        (expected.clone(), vec![])
    );
    client.delete_keys("docs", [20_u64]).await.unwrap();
    client.upsert("empty", vec![record(1)]).await.unwrap();
    target.kill9();
    let (target, client) = start(dir.path(), "target", "").await;
    assert_eq!(
        (records(&client, "docs").await, records(&client, "empty").await.len()),
        (expected[1..].to_vec(), 1)
    );
    let spec = client.get_collection("docs").await.unwrap().0.spec;
    assert_eq!(spec.target_recall("added", 0), 0.9);
    assert_eq!(spec.fields["source"].name(), "text/code");
    assert_eq!(spec.text_settings["source"].k1, Some(2.0));
    assert_eq!(spec.annotations["owner"], "ops");
    let verified = run(command(crate::binary(), &["verify", "--deep", "--to", &target.url()])).unwrap();
    assert_eq!(verified.code, Some(0), "{verified:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn to_is_the_server_and_addresses_need_no_scheme() {
    let dir = crate::folder();
    let (server, client) = start(dir.path(), "source", "").await;
    create(&client, "docs", 1).await;
    let address = format!("localhost:{}", server.address().port());
    let finish = |line: String| {
        let mut command = command(crate::binary(), &line.split(' ').collect::<Vec<_>>());
        command.current_dir(dir.path()).env("FLOTILLA_BACKUP_TO", "other");
        run(command).unwrap()
    };
    for line in [
        format!("backup create --into ./backups --to {address}"),
        format!("backup create --into backups --server {address}"),
        format!("restore --from ./backups --as copy --to {address}"),
        format!("count --collection copy --to {address}"),
    ] {
        let finished = finish(line);
        assert_eq!(finished.code, Some(0), "{finished:?}");
    }
    for (line, advice) in [
        (format!("backup create --to file://./old --server {address}"), "set the repository with --into"),
        ("backup create --to ./old".to_owned(), "set the repository with --into"),
        ("backup create --to s3://old".to_owned(), "set the repository with --into"),
        (format!("backup create --into {address}"), "the server is --to"),
        (format!("backup create --to db:1 --server {address}"), "set only --to"),
    ] {
        let finished = finish(line);
        assert!(finished.code == Some(1) && finished.stderr.contains(advice), "{finished:?}");
    }
    assert_eq!(TestRepository::in_folder(dir.path()).objects("backups").len(), 2);
    assert!(["old", "other", &address].iter().all(|name| !dir.path().join(name).exists()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_share_their_data() {
    let dir = crate::folder();
    let (server, client) = start(dir.path(), "source", "").await;
    let repository = TestRepository::in_folder(dir.path());
    let url = server.url();
    fill(&client, 600).await;
    // The added field changes the files of the sealed segments in the background.
    let is_indexed =
        async || (client.get_collection("docs").await.unwrap().1.stale_records == 0).then_some(());
    eventually("the added field is indexed", TIMEOUT, is_indexed).await.unwrap();
    let first = repository.run(&url, "backup create");
    assert_eq!(first["sent_bytes"], first["bytes"]);
    assert_eq!(repository.run(&url, "backup create")["sent_bytes"], 0);
    let expected = records(&client, "docs").await;
    let objects = repository.objects("data");
    client.upsert("docs", vec![record(9_000)]).await.unwrap();
    let third = repository.run(&url, "backup create");
    assert!(
        (1..first["bytes"].as_u64().unwrap() / 10).contains(&third["sent_bytes"].as_u64().unwrap()),
        "{third}"
    );

    repository.fail("", "backup delete ../FORMAT", "has no backup `../FORMAT`");
    repository.run("", &format!("backup delete {}", third["id"].as_str().unwrap()));
    assert_eq!(repository.objects("data"), objects);
    assert_eq!(
        repository.run("", "backup prune --keep-daily 7 --dry-run")["kept"],
        repository.objects("backups").len() - 1
    );
    assert_eq!(repository.run("", "backup prune --keep-last 1")["deleted"], serde_json::json!([first["id"]]));
    assert_eq!((repository.objects("data"), repository.objects("locks")), (objects.clone(), vec![]));

    for object in &objects {
        let mut bytes = std::fs::read(object).unwrap();
        bytes[0] ^= 1;
        std::fs::write(object, bytes).unwrap();
        let damage = format!("{} is damaged", object.file_name().unwrap().to_str().unwrap());
        repository.fail("", "backup verify", &damage);
    }
    repository.fail(&url, "restore --as copy", "is damaged");
    assert_eq!(client.list_collections().await.unwrap().len(), 1);
    client.delete_keys("docs", [9_000_u64]).await.unwrap();
    repository.run(&url, "backup create --resend");
    repository.run(&url, "restore --as copy");
    assert_eq!(records(&client, "copy").await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn markers_restore_points_in_time() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let settings = continuous(&repository);
    let (server, client) = start(dir.path(), "source", "").await;
    fill(&client, 600).await;
    drop((server, client));
    let (server, client) = start(dir.path(), "source", &settings).await;
    eventually("the first backup", TIMEOUT, async || repository.objects("backups").pop()).await.unwrap();
    client.upsert("docs", (500..1_500).map(record).collect()).await.unwrap();
    client.delete_keys("docs", 20..40_u64).await.unwrap();
    let first = records(&client, "docs").await;
    let first_time = repository.wait_for_marker().await;

    // Keys move between partitions, and a new collection has no files in the backup.
    let grown =
        run(command(crate::binary(), &["grow", "docs", "--partitions", "3", "--to", &server.url()])).unwrap();
    assert_eq!(grown.code, Some(0), "{grown:?}");
    client.delete_keys("docs", 1_000..1_100_u64).await.unwrap();
    client.upsert("docs", (25..30).map(record).collect()).await.unwrap();
    create(&client, "later", 1).await;
    client.upsert("later", (0..10).map(record).collect()).await.unwrap();
    let last = [records(&client, "docs").await, records(&client, "later").await];
    repository.wait_for_marker().await;
    let metrics = flotilla_tests::http::get(server.address(), "/metrics").unwrap().body;
    assert!(
        metrics.contains("flotilla_backup_failures_total 0\n")
            && metrics.contains("flotilla_backup_marker_age_seconds ")
    );
    server.kill9();
    assert_eq!(repository.objects("backups").len(), 1, "the markers need no further backup");
    assert!(repository.run("", "backup verify")["markers"].as_u64() >= Some(2));

    // A replacement with the same configuration must not add its empty state to the repository.
    let (target, client) = start(dir.path(), "target", &settings).await;
    let is_rejected = async || target.log().contains("contains the backups of another cluster").then_some(());
    eventually("the schedule rejects the repository", TIMEOUT, is_rejected).await.unwrap();
    assert_eq!(
        repository.run(&target.url(), &format!("restore --at {first_time} --as before"))["time"],
        first_time
    );
    assert_eq!(records(&client, "before").await, first);
    repository.run(&target.url(), "restore");
    assert_eq!([records(&client, "docs").await, records(&client, "later").await], last);
}
