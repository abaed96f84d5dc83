//! A repository keeps the backups of different servers apart, and from other users of the machine.

use super::*;

async fn start_with(parent: &Path, name: &str, keys: std::ops::Range<u64>) -> (Server, Client) {
    let (server, client) = start(parent, name, "").await;
    for collection in ["docs", "more"] {
        create(&client, collection, 1).await;
        client.upsert(collection, keys.clone().map(record).collect()).await.unwrap();
    }
    (server, client)
}

fn restored_records(repository: &TestRepository, server: &Server, options: &str) -> Value {
    let restored = repository.run(&server.url(), &format!("restore --collection docs {options}"));
    restored["collections"][0]["records"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_restored_server_continues_the_backups_of_another() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (first, _) = start_with(dir.path(), "first", 0..3).await;
    let original = repository.run(&first.url(), "backup create");
    let objects = || ["backups", "data", "locks"].map(|folder| repository.objects(folder));
    let before = objects();
    let (stranger, _) = start_with(dir.path(), "stranger", 0..5).await;
    let (second, client) = start(dir.path(), "second", "").await;
    repository.run(&second.url(), "restore --collection docs --partitions 2");
    for server in [&stranger, &second] {
        for line in
            ["backup create", "backup create --take-over", "backup create --take-over --collection docs"]
        {
            repository.fail(&server.url(), line, "contains the backups of another cluster");
        }
    }
    assert_eq!(objects(), before);

    repository.run(&second.url(), "restore --collection more");
    client.upsert("docs", vec![record(3)]).await.unwrap();
    repository.fail(&second.url(), "backup create", "--take-over");
    assert_eq!(objects(), before);
    let continued = repository.run(&second.url(), "backup create --take-over");
    repository.run(&second.url(), "backup create");
    assert_eq!(
        repository.run("", "backup prune --keep-last 1")["deleted"],
        serde_json::json!([continued["id"]])
    );
    assert_eq!(restored_records(&repository, &stranger, "--as newest"), 4);
    let earlier = format!("--as earlier --at {}", original["time"].as_str().unwrap());
    assert_eq!(restored_records(&repository, &stranger, &earlier), 3);

    // The first server still runs, so the second one is only a copy.
    repository.run(&first.url(), "backup create");
    repository.fail(&stranger.url(), "restore --collection docs --as any", "backups of several clusters");
    repository.fail(&stranger.url(), "restore --cluster other", "has no backup of `other`");
    assert_eq!(
        repository.run("", "backup prune --keep-last 1")["deleted"],
        serde_json::json!([original["id"]])
    );
    for (backup, records) in [(original, 3), (continued, 4)] {
        let options = format!("--as copy{records} --cluster {}", backup["cluster"].as_str().unwrap());
        assert_eq!(restored_records(&repository, &stranger, &options), records);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn schedule_continues_after_the_restore_of_a_marker() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (first, client) = start(dir.path(), "first", &continuous(&repository)).await;
    eventually("the first backup", TIMEOUT, async || repository.objects("backups").pop()).await.unwrap();
    create(&client, "docs", 1).await;
    client.upsert("docs", vec![record(1)]).await.unwrap();
    repository.wait_for_marker().await;
    first.kill9();

    let (second, client) = start(dir.path(), "second", &continuous(&repository)).await;
    repository.run(&second.url(), "restore");
    repository.run(&second.url(), "backup create --take-over");
    client.upsert("docs", vec![record(2)]).await.unwrap();
    repository.wait_for_marker().await;
    assert_eq!(restored_records(&repository, &second, "--as copy"), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_of_a_schedule_keeps_requested_backups() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let retention = "keep_last: 1, keep_daily: 0, keep_weekly: 0";
    let settings = format!("backup: {{to: '{}', interval_seconds: 1, {retention}}}\n", repository.url());
    let (server, _) = start(dir.path(), "data", &settings).await;
    let requested = repository.run(&server.url(), "backup create");
    let requested = repository.folder.join("backups").join(requested["id"].as_str().unwrap());
    let later = async || repository.objects("backups").pop().filter(|newest| *newest > requested);
    let automatic = eventually("an automatic backup", TIMEOUT, later).await.unwrap();
    eventually("its deletion", TIMEOUT, async || (!automatic.exists()).then_some(())).await.unwrap();
    assert!(requested.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_can_enter_the_new_folders() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = crate::folder();
    let objects = dir.path().join("objects");
    let (server, client) = start(dir.path(), "data", &format!("  objects: {}\n", objects.display())).await;
    create(&client, "docs", 1).await;
    client.upsert("docs", vec![record(1)]).await.unwrap();
    let repository = TestRepository::in_folder(&dir.path().join("parent"));
    repository.run(&server.url(), "backup create");
    let mut folders = vec![objects, dir.path().join("parent")];
    while let Some(folder) = folders.pop() {
        assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o077, 0, "{}", folder.display());
        let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        folders.extend(entries.filter(|path| path.is_dir()));
    }
}
