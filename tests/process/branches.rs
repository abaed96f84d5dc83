//! Branches, undo and the history, with the commands of a user.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use serde_json::{Value, json};

use crate::quick_start::run_shell_blocks;
use crate::reclaim::files_containing;

const DIMS: usize = 4;
/// Without compression, a search in the files finds the payloads.
const SETTINGS: &str = "storage: {reclaim_seconds: 1, seal_rows: 200, compression: none}";
const TIMEOUT: Duration = Duration::from_secs(120);

/// A server with the collection `docs`, which has the keys 0 to 999.
struct Database {
    server: Server,
    dir: tempfile::TempDir,
}

fn start(dir: &Path, data: &str) -> Server {
    let file = dir.join("flotilla.yaml");
    std::fs::write(&file, SETTINGS).unwrap();
    Server::start(crate::binary(), &dir.join(data), &["--config", file.to_str().unwrap()]).unwrap()
}

impl Database {
    async fn new(partitions: u32) -> Database {
        let dir = crate::folder();
        let database = Database { server: start(dir.path(), "data"), dir };
        database.ok(&format!(
            "collections create docs --vector default:4 --field n:integer --partitions {partitions}"
        ));
        for first in (0..1_000).step_by(250) {
            database.write("docs", first..first + 250, "first").await;
        }
        database
    }

    fn restart(self, data: &str) -> Database {
        self.server.kill9();
        Database { server: start(self.dir.path(), data), dir: self.dir }
    }

    async fn write(&self, name: &str, keys: Range<u64>, text: &str) {
        let record = |n: u64| {
            let payload = vec![("n", api::int(n as i64)), ("text", api::text(format!("{text}-{n}-end")))];
            api::record(api::number_key(n), unit_vector(n, DIMS), payload)
        };
        self.server.client().await.unwrap().upsert_records(name, keys.map(record).collect()).await.unwrap();
    }

    fn command(&self, line: &str) -> std::process::Command {
        let mut command = command(crate::binary(), &line.split(' ').collect::<Vec<_>>());
        command.env("FLOTILLA_URL", self.server.url());
        command
    }

    fn ok(&self, line: &str) -> Finished {
        let finished = run(self.command(line)).unwrap();
        assert_eq!(finished.code, Some(0), "{line}: {finished:?}");
        finished
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --output json")).stdout).unwrap()
    }

    fn assert_fails(&self, line: &str, part: &str) {
        let finished = run(self.command(line)).unwrap();
        assert!(finished.code == Some(1) && finished.stderr.contains(part), "{line}: {finished:?}");
    }

    /// Runs a destructive command, and returns the command that it prints.
    fn destroy(&self, line: &str) -> String {
        let Finished { stderr, .. } = self.ok(line);
        let hint = stderr.lines().find_map(|line| line.strip_prefix("to undo: flotilla "));
        hint.unwrap_or_else(|| panic!("{line} prints no undo: {stderr}")).to_owned()
    }

    async fn count(&self, name: &str) -> u64 {
        self.server.client().await.unwrap().count_matching(name, None).await.unwrap()
    }

    fn diff(&self, states: &str) -> [u64; 3] {
        let counts = self.json(&format!("diff {states} --summary"));
        ["added", "changed", "removed"].map(|kind| counts[kind].as_u64().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_are_undone_after_a_kill() {
    for partitions in [1, 3] {
        let database = Database::new(partitions).await;
        let undo = database.destroy("delete --collection docs --filter n<600 --yes");
        let moment = undo.strip_prefix("undo ").unwrap().to_owned();
        database.write("docs", 990..1_010, "second").await;
        let database = database.restart("data");
        let client = database.server.client().await.unwrap();
        let hits = client.search(api::search(&moment, unit_vector(5, DIMS), 1)).await.unwrap().hits;
        assert_eq!(hits[0].record.as_ref().unwrap().key, Some(api::number_key(5)));
        assert_eq!(database.diff(&format!("{moment} docs")), [10, 10, 600]);
        assert_eq!(database.json(&format!("collections describe {moment}"))["status"]["records"], 1_000);
        let events = database.json("history docs")["events"].clone();
        assert_eq!(
            (&events[1]["operation"], &events[1]["records"]),
            (&json!("delete_matching"), &json!(600))
        );

        database.assert_fails("undo docs --yes", "would also take back other calls (upsert)");
        database.assert_fails(&undo, "600 added, 10 changed, 10 removed");
        database.ok(&format!("{undo} --filter n<100 --yes"));
        assert_eq!(database.count("docs").await, 510);
        let redo = database.destroy(&format!("{undo} --yes"));
        assert_eq!(database.diff(&format!("{moment} docs")), [0, 0, 0]);
        database.ok(&format!("{redo} --yes"));
        assert_eq!(database.count("docs").await, 510);

        let undo = database.destroy("collections update docs --drop-vector default --yes");
        database.ok(&format!("{undo} --yes"));
        assert_eq!(client.search(api::search("docs", unit_vector(5, DIMS), 1)).await.unwrap().hits.len(), 1);

        database.write("docs", 0..1, "third").await;
        database.ok("collections update docs --field text:keyword");
        assert_eq!(database.json("undo docs --yes")["changed"], 0);

        database.ok("aliases set live docs");
        database.destroy("collections delete docs --yes");
        let database = database.restart("data");
        assert_eq!(database.json("history")["events"][0]["operation"], "delete_collection");
        database.ok("undo docs --yes");
        assert_eq!(database.count("live").await, 510);
        database.assert_fails("count --collection docs@2h", "its oldest moment is 20");
        database.assert_fails(&format!("delete --collection {moment} --key 1"), "cannot be changed");
    }
}

fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap() {
            kind if kind.is_dir() => copy_folder(&entry.path(), &to.join(entry.file_name())),
            kind if kind.is_file() => _ = std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap(),
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn branch_is_independent_also_in_a_copied_folder() {
    let database = Database::new(2).await;
    let is_sealed =
        async || (database.json("collections describe docs")["status"]["disk_bytes"] != 0).then_some(());
    eventually("a segment is sealed", TIMEOUT, is_sealed).await.unwrap();
    database.ok("branch docs try");
    assert!(database.json("collections describe try")["status"]["shared_bytes"].as_u64() > Some(0));
    database.write("try", 900..1_100, "second").await;
    database.ok("collections update try --field text:keyword");
    database.ok("grow try --partitions 3");
    database.ok("branch try again");
    database.ok("history try --keep off");
    database.write("docs", 0..1, "third").await;
    assert_eq!(database.diff("docs try"), [100, 101, 0]);
    database.assert_fails("promote try", "has changed since the branch");
    let undo = database.destroy("promote try --force");
    assert_eq!(database.diff("docs again"), [0, 0, 0]);
    assert_eq!(database.json("history docs")["keep_seconds"], 3_600);
    database.ok(&format!("{undo} --yes"));
    assert_eq!(database.count("docs").await, 1_000);
    database.ok("collections rename again kept");
    database.assert_fails("collections delete docs --permanent --yes", "would remain in `kept`");
    database.ok("collections delete docs --yes");
    database.ok("collections compact --wait");
    database.assert_fails("undo docs --yes", "does not exist");

    let Database { server, dir } = database;
    server.terminate().unwrap();
    copy_folder(&dir.path().join("data"), &dir.path().join("copy"));
    std::fs::remove_dir_all(dir.path().join("data")).unwrap();
    let database = Database { server: start(dir.path(), "copy"), dir };
    assert_eq!(database.count("kept").await, 1_100);
    database.ok("verify --collection kept --deep");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_ends_the_history_and_names_the_holders() {
    let database = Database::new(2).await;
    database.ok("branch docs docs@release");
    database.ok("branch docs try");
    database.ok("branch docs deleted");
    database.ok("collections delete deleted --yes");
    let undo = database.destroy("delete --collection docs --filter n=8 --yes");
    database.ok(&format!("{undo} --yes"));
    database.assert_fails("delete --collection docs --key 7 --permanent", "remain in `docs@release`, `try`");
    database.ok("delete --collection docs --key 7");
    database.assert_fails("collections compact docs --wait", "remain in `docs@release`, `try`");
    database.ok("collections delete docs@release --yes");
    database.ok("delete --collection try --key 7");
    database.ok("collections compact docs --wait");
    database.assert_fails(&undo, "its oldest moment is");
    assert_eq!(files_containing(database.server.data(), "first-7-end"), [] as [&Path; 0]);
    assert_eq!((database.count("docs").await, database.count("try").await), (999, 999));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_waits_for_the_files_of_an_interrupted_branch() {
    let database = Database::new(1).await;
    let data = database.server.data();
    let partition = std::fs::read_dir(data.join("partitions")).unwrap().next().unwrap().unwrap().file_name();
    let marker = data.join("restores/0b6f3c1e-5a4d-4c8e-9f27-3d1a7e5b9c02-0.fork");
    std::fs::create_dir_all(marker.join(partition)).unwrap();
    database.ok("collections create other --vector default:4");
    database.ok("collections compact other --wait");
    database.assert_fails("collections compact docs --wait --timeout-s 3", "an unfinished branch has files");
    std::fs::remove_dir_all(&marker).unwrap();
    database.ok("collections compact docs --wait");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn space_returns_when_the_history_ends() {
    let database = Database::new(1).await;
    database.ok("branch docs deleted");
    let undo = database.destroy("delete --collection docs --filter n<900 --yes");
    let has_history = async || {
        (database.json("collections describe docs")["status"]["history_bytes"].as_u64() > Some(0))
            .then_some(())
    };
    eventually("only the history has the records", TIMEOUT, has_history).await.unwrap();
    database.ok("history docs --keep 1s");
    database.ok("history deleted --keep 1s");
    database.ok("collections delete deleted --yes");
    let has_ended = async || has_history().await.is_none().then_some(());
    eventually("the history ends", TIMEOUT, has_ended).await.unwrap();
    database.assert_fails(&undo, "its oldest moment is");
    let is_removed = async || (database.json("history")["events"] == json!([])).then_some(());
    eventually("the deleted collection is removed", TIMEOUT, is_removed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_follows_a_filter_and_continues_at_a_token() {
    let database = Database::new(2).await;
    let watch = |options: &str, count: usize| {
        let mut process = database
            .command(&format!("watch docs --filter n<2 {options}"))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut changes = Vec::new();
        let next =
            lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()).find_map(|line| {
                changes.extend(line["change"].as_str().map(|change| format!("{change} {}", line["key"])));
                line["next"].as_str().filter(|_| changes.len() >= count).map(str::to_owned)
            });
        process.kill().and_then(|()| process.wait()).unwrap();
        changes.sort();
        (changes, next.unwrap())
    };
    let (changes, next) = watch("--snapshot", 2);
    assert_eq!(changes, ["added 0", "added 1"]);
    database.ok("patch --collection docs --key 0 --set n=5");
    database.ok("patch --collection docs --key 9 --set n=0");
    database.write("docs", 1..9, "second").await;
    database.ok("grow docs --partitions 4");
    assert_eq!(watch(&format!("--next {next}"), 3).0, ["added 9", "changed 1", "removed 0"]);

    database.ok("collections compact docs --wait");
    database.assert_fails(&format!("watch docs --next {next}"), "does not contain this state any more");
    let request = v1::ChangesRequest { collection: "other".into(), next, ..Default::default() };
    let refusal = database.server.client().await.unwrap().changes(request).await.unwrap_err();
    assert!(refusal.message().contains("is not a token of these collections"), "{refusal:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_continues_after_a_kill_during_growth() {
    let dir = crate::folder();
    let database = Database { server: start(dir.path(), "data"), dir };
    database.ok("collections create docs --vector default:4 --vector extra:4 --partitions 1");
    database.write("docs", 0..20, "first").await;
    database.ok("collections update docs --drop-vector extra --yes");
    let request = v1::ChangesRequest { collection: "docs".into(), follow: true, ..Default::default() };
    let client = database.server.client().await.unwrap();
    let mut tokens = BTreeSet::from([client.changes(request.clone()).await.unwrap().next]);
    let mut growth = database.command("grow docs --partitions 2").stdout(Stdio::null()).spawn().unwrap();
    // The new partition has dropped the vector, too, when it begins its first segment.
    let segment = database.dir.path().join("data/partitions/2/seg-1");
    while !segment.exists() && growth.try_wait().unwrap().is_none() {
        tokens.extend(client.changes(request.clone()).await.map(|page| page.next));
    }
    let database = database.restart("data");
    growth.kill().and_then(|()| growth.wait()).unwrap();

    database.write("docs", 0..20, "second").await;
    let client = database.server.client().await.unwrap();
    for next in tokens {
        let request = v1::ChangesRequest { next, ..request.clone() };
        let attempt = async || match client.changes(request.clone()).await {
            Err(status) if status.code() == tonic::Code::FailedPrecondition => panic!("{status:?}"),
            result => result.ok(),
        };
        eventually("the watch continues", TIMEOUT, attempt).await.unwrap();
    }
}

#[test]
fn history_page_works_as_written() {
    let output =
        run_shell_blocks(&format!("{}```sh\nkill $!\n```\n", include_str!("../../docs/src/history.md")));
    for text in
        ["1 added, 0 changed, 0 removed", r#"{"change":"changed","key":1,"#, "promoted `docs-try` to `docs`"]
    {
        assert!(output.contains(text), "{text:?} is missing in:\n{output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_vector_of_a_restored_collection_returns() {
    let database = Database::new(3).await;
    let backups = database.dir.path().join("backups");
    database.ok(&format!("backup create --into {}", backups.display()));
    database.ok(&format!("restore --from {} --as copy", backups.display()));
    let undo = database.destroy("collections update copy --drop-vector default --yes");
    database.ok("collections update copy --vector default:4");
    database.ok("undo copy --filter n<0 --yes");
    database.ok(&format!("{undo} --yes"));
    assert_eq!(database.diff("docs copy"), [0, 0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rename_leaves_a_deleted_collection_its_name() {
    let database = Database::new(1).await;
    database.ok("collections delete docs --yes");
    database.ok("collections create docs");
    database.ok("collections rename docs other");
    database.ok("undo docs --yes");
    assert_eq!(database.count("docs").await, 1_000);
    assert_eq!(database.json("history other")["events"], json!([]));
}
