//! The present version opens the data folders of earlier ones, and restores their backups.
//! `tests/compat/README.md` describes the files.

use super::*;
use crate::feature_pairs::endpoint::ModelEndpoint;
use crate::recorded_calls::{Playback, Versions, fixtures};

/// This version has no API with JSON, so its fixture has no recorded calls.
const FIRST_RELEASE: &str = "0.1.0";

fn recorded_fixtures() -> Vec<PathBuf> {
    let folders = std::fs::read_dir(fixtures()).unwrap().map(|entry| entry.unwrap().path());
    let folders: Vec<PathBuf> = folders.filter(|folder| !folder.ends_with(FIRST_RELEASE)).collect();
    assert!(!folders.is_empty());
    folders
}

/// The unpacked files of a fixture, and the models of its derived vectors.
struct OldInstallation {
    fixture: PathBuf,
    dir: tempfile::TempDir,
    models: ModelEndpoint,
}

impl OldInstallation {
    async fn unpack(fixture: PathBuf) -> OldInstallation {
        let dir = crate::folder();
        let mut tar = std::process::Command::new("tar");
        tar.arg("-xf").arg(fixture.join("files.tar.xz")).current_dir(dir.path());
        assert!(tar.status().unwrap().success());
        OldInstallation { fixture, dir, models: ModelEndpoint::start().await }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start(&self, data: &Path) -> Server {
        let mut settings = format!(
            "hub:\n  enabled: true\nsecurity:\n  api_keys_file: {}\nmodels:\n  endpoints: {}\n",
            self.path("keys.json").display(),
            self.models.setting()
        );
        // A restored server is another cluster, and must not use the same objects.
        if data == self.path("data") && self.path("objects").exists() {
            settings +=
                &format!("storage:\n  upload_seconds: 1\n  objects: {}\n", self.path("objects").display());
        }
        let config = self.path("flotilla.yaml");
        std::fs::write(&config, settings).unwrap();
        Server::start(crate::binary(), data, &["--config", config.to_str().unwrap()]).unwrap()
    }

    fn playback(&self, server: &Server) -> Playback<'_> {
        Playback {
            fixture: &self.fixture,
            address: server.address(),
            keys: Some(self.dir.path()),
            collection: "",
        }
    }

    /// Runs a command that must succeed.
    fn run(&self, server: &Server, line: &str) {
        let line = format!("{line} --api-key-file {}", self.path("operator.key").display());
        TestRepository::in_folder(self.dir.path()).run(&server.url(), &line);
    }

    /// Writes to the old data, and reads it before and after a compaction. Returns the restarted server.
    fn assert_usable(&self, server: Server) -> Server {
        let data = server.data().to_owned();
        self.playback(&server).assert_responses("writes", Versions::Ignored);
        self.playback(&server).assert_responses("later-reads", Versions::Ignored);
        // The next start applies a log with the entries of both versions. It also releases the views of the
        // scans, which would delay the compaction by a minute.
        server.kill9();
        let server = self.start(&data);
        // A compaction of all collections fails while a branch or a label has records that its parent lacks.
        // The fixtures with an object store contain them.
        let has_branches = data == self.path("data") && self.path("objects").exists();
        let names: &[&str] = if has_branches { &[" documents", " vectors", " many"] } else { &[""] };
        // It also fails while the server has a snapshot, from which it cannot erase them.
        let snapshots = Some([data.join("snapshots"), self.path("kept")]).filter(|[own, _]| own.exists());
        snapshots.iter().for_each(|[own, kept]| std::fs::rename(own, kept).unwrap());
        for name in names {
            self.run(&server, &format!("collections compact{name} --wait"));
        }
        snapshots.iter().for_each(|[own, kept]| std::fs::rename(kept, own).unwrap());
        server.terminate().unwrap();
        let server = self.start(&data);
        self.playback(&server).assert_responses("later-reads", Versions::Ignored);
        server
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_folders_return_the_recorded_responses() {
    for fixture in recorded_fixtures() {
        let old = OldInstallation::unpack(fixture).await;
        let server = old.start(&old.path("data"));
        for file in ["reads", "retries", "reads"] {
            old.playback(&server).assert_responses(file, Versions::Compared);
        }
        let server = old.assert_usable(server);
        // The present version has written the stored results again.
        old.playback(&server).assert_responses("retries", Versions::Compared);
        old.playback(&server).assert_responses("snapshot", Versions::Ignored);
        server.terminate().unwrap();
    }
}

/// A node would silently rebuild an index that it cannot read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_folders_keep_their_indexes_and_digests() {
    for fixture in recorded_fixtures() {
        let old = OldInstallation::unpack(fixture).await;
        let server = old.start(&old.path("data"));
        old.playback(&server).assert_responses("file-reads", Versions::Compared);
        server.terminate().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_backups_return_the_recorded_responses() {
    for fixture in recorded_fixtures() {
        let old = OldInstallation::unpack(fixture).await;
        let repository = TestRepository::in_folder(old.dir.path());
        repository.run("", "backup verify --deep");
        let keys = old.path("keys.json");
        std::fs::remove_file(&keys).unwrap();
        repository.run("", &format!("restore --no-collections --apply-keys {}", keys.display()));
        let server = old.start(&old.path("restored"));
        old.run(&server, "restore");
        old.playback(&server).assert_responses("reads", Versions::Ignored);
        old.assert_usable(server).terminate().unwrap();
    }
}

/// An older node has no method of the present internal protocols.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_folder_is_not_upgraded_while_an_older_node_runs() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seed = listener.local_addr().unwrap().to_string();
    let missing = || flotilla_proto::api_error::ApiError::Unimplemented("no such method".into());
    let refuse = async move || tonic::Status::from(missing()).into_http::<axum::body::Body>();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let older = axum::serve(listener, axum::Router::new().fallback(refuse));
    let older = tokio::spawn(older.with_graceful_shutdown(async move { drop(stopped.await) }).into_future());

    let old = OldInstallation::unpack(fixtures().join("989ac2f9")).await;
    let catalogue = || std::fs::read(old.path("data/meta/CATALOGUE")).ok();
    let before = catalogue();
    let data = old.path("data");
    let arguments =
        ["node", "--data", data.to_str().unwrap(), "--port", "0", "--peer-port", "0", "--seed", &seed];
    let mut node = flotilla_tests::process::Service::spawn(command(crate::binary(), &arguments)).unwrap();
    let step = format!("{seed}: the node runs an older version: stop all nodes and routers");
    let probe = async || node.log().contains(&step).then_some(());
    eventually("the node names the step", Duration::from_secs(60), probe).await.unwrap();
    assert_eq!(catalogue(), before);

    drop(stop);
    older.await.unwrap().unwrap();
    node.ready_line().unwrap();
    assert_ne!(catalogue(), before);
}

/// The writes after the backup of version 0.1.0.
async fn change(client: &Client) {
    client.delete_keys("docs", 20..30_u64).await.unwrap();
    client.upsert("docs", (900..905).map(record).collect()).await.unwrap();
}

/// Returns the record with the default vector that version 0.1.0 returns. It has not chosen a length that
/// restores the input.
fn rounded_like_first_release(stored: Record) -> Record {
    let flotilla_client::Key::Number(n) = stored.key else { panic!("{stored:?}") };
    let written = record(n);
    let values = written.vectors["default"].dense().unwrap();
    let length = flotilla_model::schema::squared_length(values).sqrt();
    let rounded: Vec<f32> =
        values.iter().map(|value| (f64::from(*value) / length) as f32 * length as f32).collect();
    stored.vector("default", rounded)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_and_encrypted_backup_of_first_release_are_read() {
    let dir = crate::folder();
    let (_server, client) = start(dir.path(), "expected", "").await;
    fill(&client, 600).await;
    change(&client).await;
    let expected: Vec<_> =
        records(&client, "docs").await.into_iter().map(rounded_like_first_release).collect();
    let folder = dir.path().join(FIRST_RELEASE);
    copy(&fixtures().join(FIRST_RELEASE), &folder);
    let (server, client) = start(&folder, "data", "").await;
    let repository = TestRepository::in_folder(&folder);
    assert_eq!(records(&client, "current").await, expected);
    repository.fail("", "backup list", "is encrypted");
    let key = format!("--key-file {}", folder.join("example-key").display());
    repository.run("", &format!("backup verify --deep {key}"));
    for partitions in [2, 3] {
        repository
            .run(&server.url(), &format!("restore --as copy{partitions} --partitions {partitions} {key}"));
        assert_eq!(records(&client, &format!("copy{partitions}")).await, expected);
    }
}
