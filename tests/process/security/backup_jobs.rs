//! Backups and restores that the server runs for its callers.

use flotilla_client::{CollectionSpec, ErrorKind, Record};
use flotilla_proto::v1::backup_job::State;
use flotilla_proto::v1::{self, CreateBackupRequest, ListBackupsRequest, RestoreBackupRequest};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::wait::eventually;

use super::*;
use crate::backups::{TestRepository, records};

const JOB_TIMEOUT: Duration = Duration::from_secs(120);

async fn fill(client: &Client, name: &str) {
    let spec = CollectionSpec { name: name.into(), partitions: 1, ..Default::default() };
    client.create_collection(&spec).await.unwrap();
    let records: Vec<Record> = (0..500_u64).map(|key| Record::new(key).field("n", key as i64)).collect();
    client.upsert(name, records).await.unwrap();
}

async fn jobs(client: &Client) -> v1::BackupJobsResponse {
    client.backup_jobs(v1::BackupJobsRequest {}).await.unwrap()
}

async fn wait_for_end(client: &Client, started: v1::StartBackupJobResponse, state: State) -> v1::BackupJob {
    let id = started.job.unwrap().id;
    let ended = async || jobs(client).await.jobs.into_iter().find(|job| job.id == id && job.finished_ms > 0);
    let job = eventually("the end of the job", JOB_TIMEOUT, ended).await.unwrap();
    assert_eq!(job.state(), state, "{job:?}");
    job
}

async fn back_up(client: &Client) -> v1::BackupJob {
    wait_for_end(client, client.create_backup(Default::default()).await.unwrap(), State::Succeeded).await
}

fn restore_as(backup: &str, name: &str) -> RestoreBackupRequest {
    RestoreBackupRequest {
        backup: backup.into(),
        collections: vec!["docs".into()],
        name: name.into(),
        dry_run: false,
    }
}

async fn start_filled(folder: &Path, settings: &str) -> (Process, Client) {
    let server = Process::up(folder, settings);
    let client = client(&server.url(), None, None).await.unwrap();
    fill(&client, "docs").await;
    (server, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_follow_their_plans_and_are_audited() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let keys = dir.path().join("keys.json");
    let audit = dir.path().join("audit.jsonl");
    let admin = create_key(&keys, "ops", &["admin"], &[]);
    let key = create_key(&keys, "nightly", &["backup"], &[]);
    let settings = format!(
        "security: {{api_keys_file: {}, audit_file: {}}}\nbackup: {{to: '{}', interval_seconds: 0}}",
        path_str(&keys),
        path_str(&audit),
        repository.url()
    );
    let server = Process::up(dir.path(), &settings);
    fill(&client(&server.url(), Some(&admin), None).await.unwrap(), "docs").await;
    let client = client(&server.url(), Some(&key), None).await.unwrap();

    let dry_run = CreateBackupRequest { dry_run: true, ..Default::default() };
    let plan = client.create_backup(dry_run).await.unwrap().plan.unwrap();
    assert!(plan.records == 500 && plan.bytes > 0 && plan.transfer_bytes == plan.bytes, "{plan:?}");
    let listed = client.list_backups(Default::default()).await.unwrap();
    assert_eq!((listed.repository.unwrap().url, listed.total), (repository.url(), 0));
    let job = back_up(&client).await;
    assert!(job.caller.ends_with("(nightly)") && job.records == 500 && job.done_bytes > 0, "{job:?}");
    repository.run("", "backup verify");

    let dry_run = RestoreBackupRequest { dry_run: true, ..restore_as(&job.backup, "copy") };
    let plan = client.restore_backup(dry_run.clone()).await.unwrap().plan.unwrap();
    assert_eq!((plan.collections[0].name.as_str(), plan.records), ("copy", 500));
    assert_eq!(client.list_collections().await.unwrap().len(), 1);
    let started = client.restore_backup(restore_as(&job.backup, "copy")).await.unwrap();
    wait_for_end(&client, started, State::Succeeded).await;
    assert_eq!(records(&client, "copy").await, records(&client, "docs").await);
    let plan = client.restore_backup(dry_run).await.unwrap().plan.unwrap();
    assert!(plan.collections.is_empty() && plan.warnings[0].contains("is skipped"), "{plan:?}");

    server.terminate();
    server.wait_for_drain();
    let audit = std::fs::read_to_string(audit).unwrap();
    let lines: Vec<&str> = audit.lines().filter(|line| line.contains("nightly")).collect();
    assert!(
        lines.len() == 2 && lines[0].contains("Backups/Create") && lines[1].contains("Backups/Restore"),
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_fail_the_call_and_lost_data_fails_the_job() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let settings = format!("backup: {{to: '{}', interval_seconds: 0}}", repository.url());
    let (_server, client) = start_filled(dir.path(), &settings).await;
    let first = back_up(&client).await.backup;
    fill(&client, "other").await;
    let second = back_up(&client).await.backup;
    for (before, expected) in [("", &second), (second.as_str(), &first)] {
        let page = client.list_backups(ListBackupsRequest { limit: 1, before: before.into() }).await.unwrap();
        assert!(page.total == 2 && page.backups.len() == 1 && page.backups[0].id == *expected, "{page:?}");
    }
    for (request, expected) in [
        (restore_as(&first, ""), "name: `docs` already exists"),
        (restore_as(&first, "a b"), "is not allowed"),
        (restore_as(&first, "a b"), "name: "),
        (restore_as("", "copy"), "backup: is required"),
        (
            RestoreBackupRequest { collections: vec!["absent".into()], ..restore_as(&first, "copy") },
            "collections: the backup has no collection `absent`",
        ),
        (restore_as("../FORMAT", "copy"), "has no backup"),
        (RestoreBackupRequest { collections: vec![], ..restore_as(&second, "copy") }, "1 collection, got 2"),
    ] {
        let error = client.restore_backup(request).await.unwrap_err();
        assert!(*error.kind() == ErrorKind::FixRequest && error.to_string().contains(expected), "{error}");
    }
    let unknown = CreateBackupRequest { collections: vec!["unknown".into()], dry_run: false };
    assert_eq!(*client.create_backup(unknown).await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(jobs(&client).await.jobs.len(), 2);

    repository.objects("data").iter().for_each(|object| std::fs::remove_file(object).unwrap());
    let started = client.restore_backup(restore_as(&first, "copy")).await.unwrap();
    assert!(wait_for_end(&client, started, State::Failed).await.error.contains("is missing"));
    std::fs::write(repository.folder.join("backups").join(first), "damaged").unwrap();
    let listed = client.list_backups(Default::default()).await.unwrap().backups;
    assert!(listed[0].error.is_empty() && listed[1].error.contains("is damaged"), "{listed:?}");

    // The retention of a schedule would delete the backups of the first server.
    let other = crate::folder();
    let (_server, client) =
        start_filled(other.path(), &format!("backup: {{to: '{}'}}", repository.url())).await;
    let error = client.create_backup(Default::default()).await.unwrap_err();
    assert!(error.to_string().contains("another cluster"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_job_runs_at_a_time_and_a_restart_reports_it_as_failed() {
    let dir = crate::folder();
    let url = TestRepository::in_folder(dir.path()).url();
    let settings = format!("backup:\n  to: {url}\n  interval_seconds: 0\n");
    let (server, first) = start_filled(dir.path(), &format!("{settings}  bytes_per_second: 1\n")).await;
    let started = first.create_backup(Default::default()).await.unwrap();
    assert_eq!(*first.create_backup(Default::default()).await.unwrap_err().kind(), ErrorKind::AlreadyExists);
    server.terminate();
    server.wait_for_drain();
    let server = Process::up(dir.path(), &settings);
    let client = client(&server.url(), None, None).await.unwrap();
    assert!(wait_for_end(&client, started, State::Failed).await.error.contains("the node stopped"));
    back_up(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_routers_see_the_jobs_and_another_node_replaces_a_lost_one() {
    let dir = crate::folder();
    let mut options = ClusterOptions::with_members(3, 0, 2);
    options.environment = vec![
        ("FLOTILLA_BACKUP_TO", TestRepository::in_folder(dir.path()).url()),
        ("FLOTILLA_BACKUP_INTERVAL_SECONDS", "0".to_owned()),
    ];
    let mut cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let first = Client::connect(&cluster.urls()[0]).await.unwrap();
    let second = Client::connect(&cluster.urls()[1]).await.unwrap();
    let has_three_voters = async || (first.describe().await.ok()?.0.meta.len() == 3).then_some(());
    eventually("the meta group has three voters", JOB_TIMEOUT, has_three_voters).await.unwrap();
    fill(&first, "docs").await;
    let started = first.restore_backup(restore_as(&back_up(&second).await.backup, "copy")).await.unwrap();
    let job = wait_for_end(&second, started, State::Succeeded).await;

    cluster.kill9(cluster.index_of(job.node).unwrap());
    assert!(jobs(&first).await.silent_nodes.contains(&job.node));
    assert_eq!(records(&second, "copy").await, records(&first, "docs").await);
    assert_ne!(back_up(&first).await.node, job.node);
}
