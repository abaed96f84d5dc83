//! Markers continue after a restart, unless the data has another history.

use super::*;

async fn wait_for_backups(repository: &TestRepository, count: usize) {
    let has_backups = async || (repository.objects("backups").len() == count).then_some(());
    eventually("a backup", TIMEOUT, has_backups).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn markers_continue_after_a_restart_without_a_backup() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (server, client) = start(dir.path(), "source", "").await;
    fill(&client, 3_000).await;
    let backup = repository.run(&server.url(), "backup create");
    server.kill9();
    let (server, _) = start(dir.path(), "source", &continuous(&repository)).await;
    repository.wait_for_marker().await;
    server.kill9();

    // No marker contains these changes yet. Keys also move to a new partition.
    let (server, client) = start(dir.path(), "source", "").await;
    client.delete_keys("docs", 100..150_u64).await.unwrap();
    client.upsert("docs", (140..160).chain(5_000..5_010).map(record).collect()).await.unwrap();
    let grow = ["grow", "docs", "--partitions", "3", "--to", &server.url()];
    assert_eq!(run(command(crate::binary(), &grow)).unwrap().code, Some(0));
    let expected = records(&client, "docs").await;
    server.terminate().unwrap();
    let (server, client) = start(dir.path(), "source", &continuous(&repository)).await;
    repository.wait_for_marker().await;
    for partitions in [3, 2, 5] {
        let line = format!("restore --collection docs --as copy{partitions} --partitions {partitions}");
        assert_eq!(repository.run(&server.url(), &line)["backup"], backup["id"]);
        assert_eq!(records(&client, &format!("copy{partitions}")).await, expected);
    }
    assert_eq!(repository.objects("backups").len(), 1);
    repository.run("", "backup verify");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn older_copy_of_the_folder_gets_a_new_backup() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (server, client) = start(dir.path(), "source", "").await;
    create(&client, "docs", 1).await;
    client.upsert("docs", (0..10).map(record).collect()).await.unwrap();
    server.terminate().unwrap();
    copy(&dir.path().join("source"), &dir.path().join("older"));
    let (server, client) = start(dir.path(), "source", &continuous(&repository)).await;
    wait_for_backups(&repository, 1).await;
    client.upsert("docs", vec![record(1).field("n", -1_i64)]).await.unwrap();
    repository.wait_for_marker().await;
    server.kill9();

    // The copy passes the log index of the marker, in the same term, and then has as many records.
    let (server, client) = start(dir.path(), "older", "").await;
    for n in 2..9 {
        client.upsert("docs", vec![record(n).field("n", -2_i64)]).await.unwrap();
    }
    server.kill9();
    let (server, client) = start(dir.path(), "older", &continuous(&repository)).await;
    wait_for_backups(&repository, 2).await;
    repository.wait_for_marker().await;
    repository.run(&server.url(), "restore --as copy");
    assert_eq!(records(&client, "copy").await, records(&client, "docs").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn collection_that_is_restored_twice_has_no_former_records() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (server, client) = start(dir.path(), "source", "").await;
    create(&client, "docs", 2).await;
    client.upsert("docs", (0..10).map(record).collect()).await.unwrap();
    let backup = repository.run(&server.url(), "backup create");
    server.kill9();
    let (server, client) = start(dir.path(), "source", &continuous(&repository)).await;
    let line = format!("restore --backup {} --as twice", backup["id"].as_str().unwrap());
    repository.run(&server.url(), &line);
    client.upsert("twice", vec![record(99)]).await.unwrap();
    repository.wait_for_marker().await;
    client.delete_collection("twice").await.unwrap();
    repository.run(&server.url(), &line);
    repository.wait_for_marker().await;
    repository.run(&server.url(), "restore --collection twice --as copy");
    assert_eq!(records(&client, "copy").await, records(&client, "docs").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn requested_backup_repairs_a_chain_with_a_missing_page() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (server, client) = start(dir.path(), "source", &continuous(&repository)).await;
    wait_for_backups(&repository, 1).await;
    create(&client, "docs", 1).await;
    client.upsert("docs", (0..10).map(record).collect()).await.unwrap();
    repository.wait_for_marker().await;
    std::fs::remove_dir_all(repository.folder.join("pages")).unwrap();
    repository.run(&server.url(), "backup create");
    repository.wait_for_marker().await;
    repository.fail("", "backup verify", "is missing");

    // A running schedule notices the manual backup within a minute, and a new one immediately.
    server.kill9();
    let (server, client) = start(dir.path(), "source", &continuous(&repository)).await;
    wait_for_backups(&repository, 3).await;
    repository.run("", "backup verify");
    repository.run(&server.url(), "restore --as copy");
    assert_eq!(records(&client, "copy").await, records(&client, "docs").await);
}
