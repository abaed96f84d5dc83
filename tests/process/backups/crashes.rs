//! Kills the command or the server during a backup and a restore. A rate limit keeps the command in the
//! middle of its transfer.

use flotilla_tests::process::Service;

use super::*;

/// Returns the number of files below a folder.
fn file_count(folder: &Path) -> usize {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| if entry.path().is_dir() { file_count(&entry.path()) } else { 1 }).sum()
}

/// Starts a command with a rate at which all its transfers take 20 s, and waits until `has_begun` returns
/// true.
async fn start_slowly(
    repository: &TestRepository,
    url: &str,
    line: &str,
    bytes: u64,
    has_begun: impl Fn() -> bool,
) -> Service {
    let line = format!("{line} --bytes-per-second {} --parallel 1 --timeout 1s", bytes / 20);
    let command = Service::spawn(repository.command(url, &line)).unwrap();
    eventually("the transfer has begun", TIMEOUT, async || has_begun().then_some(())).await.unwrap();
    command
}

async fn assert_fails_clearly(mut command: Service) {
    eventually("the command exits", TIMEOUT, async || command.has_exited().then_some(())).await.unwrap();
    let log = command.kill9();
    assert!(log.contains("flotilla: ") && !log.contains("panicked"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn interrupted_backups_and_restores_continue() {
    let dir = crate::folder();
    let (server, client) = start(dir.path(), "data", "").await;
    let repository = TestRepository::in_folder(dir.path());
    create(&client, "docs", 16).await;
    upsert_all(&client, (0..4_000).map(record).collect()).await;
    let is_sealed = async || {
        Some(client.get_collection("docs").await.unwrap().1).filter(|status| status.growing_records < 1_000)
    };
    let bytes = eventually("most records are sealed", TIMEOUT, is_sealed).await.unwrap().disk_bytes;
    let expected = records(&client, "docs").await;

    let has_objects = |count| repository.objects("data").len() > count;
    start_slowly(&repository, &server.url(), "backup create", bytes, || has_objects(0)).await.kill9();
    let count = repository.objects("data").len();
    let command =
        start_slowly(&repository, &server.url(), "backup create", bytes, || has_objects(count)).await;
    server.kill9();
    assert_fails_clearly(command).await;
    assert_eq!(repository.run("", "backup list")["backups"], serde_json::json!([]));
    let (mut server, _) = start(dir.path(), "data", "").await;
    let mut client;
    let backup = repository.run(&server.url(), "backup create");
    assert!(backup["sent_bytes"].as_u64() < backup["bytes"].as_u64(), "{backup}");

    let staged = dir.path().join("data/restores");
    for (name, partitions) in [("same", 16), ("other", 3)] {
        let line = format!("restore --as {name} --partitions {partitions}");
        let has_folders = || std::fs::read_dir(&staged).is_ok_and(|mut entries| entries.next().is_some());
        let has_begun = || if partitions == 16 { file_count(&staged) > 0 } else { has_folders() };
        start_slowly(&repository, &server.url(), &line, bytes, has_begun).await.kill9();
        let count = file_count(&staged);
        let command = start_slowly(&repository, &server.url(), &line, bytes, || {
            partitions != 16 || file_count(&staged) > count
        })
        .await;
        server.kill9();
        assert_fails_clearly(command).await;
        (server, client) = start(dir.path(), "data", "").await;
        assert!(client.get_collection(name).await.is_err(), "an incomplete collection is not visible");
        repository.run(&server.url(), &line);
        server.kill9();
        (server, client) = start(dir.path(), "data", "").await;
        assert_eq!(records(&client, name).await, expected);
        assert!(!has_folders());
    }
}
