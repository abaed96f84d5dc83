//! Newer versions open the data folders of earlier releases, and restore their backups.
//!
//! `tests/compat/servers/<version>` contains a data folder, and an encrypted repository with a backup and
//! markers. They are written once per release, by `cargo test --test process -- --ignored write_fixtures`,
//! and never changed.

use super::*;

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/servers")
}

/// The writes after the backup of a fixture.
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
async fn folders_and_backups_of_all_releases_are_read() {
    let dir = crate::folder();
    let (_server, client) = start(dir.path(), "expected", "").await;
    fill(&client, 600).await;
    change(&client).await;
    let expected = records(&client, "docs").await;
    let versions: Vec<_> =
        std::fs::read_dir(fixtures()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(!versions.is_empty());
    for version in versions {
        let mut expected = expected.clone();
        if version == "0.1.0" {
            expected = expected.into_iter().map(rounded_like_first_release).collect();
        }
        let folder = dir.path().join(&version);
        copy(&fixtures().join(version), &folder);
        let (server, client) = start(&folder, "data", "").await;
        let repository = TestRepository::in_folder(&folder);
        assert_eq!(records(&client, "current").await, expected);
        repository.fail("", "backup list", "is encrypted");
        let key = format!("--key-file {}", folder.join("example-key").display());
        repository.run("", &format!("backup verify --deep {key}"));
        for partitions in [2, 3] {
            repository.run(
                &server.url(),
                &format!("restore --as copy{partitions} --partitions {partitions} {key}"),
            );
            assert_eq!(records(&client, &format!("copy{partitions}")).await, expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the fixtures of a release"]
async fn manual_write_fixtures() {
    let dir = crate::folder();
    let target = fixtures().join(env!("CARGO_PKG_VERSION"));
    assert!(!target.exists(), "{} is written once and kept", target.display());
    let repository = TestRepository::in_folder(dir.path());
    let key = dir.path().join("example-key");
    std::fs::write(&key, "0123456789abcdef".repeat(4) + "\n").unwrap();
    let (server, client) = start(dir.path(), "data", "").await;
    fill(&client, 600).await;
    server.terminate().unwrap();
    let settings =
        format!("backup:\n  to: {}\n  continuous: true\n  key_file: {}\n", repository.url(), key.display());
    let (server, client) = start(dir.path(), "data", &settings).await;
    eventually("the first backup", TIMEOUT, async || repository.objects("backups").pop()).await.unwrap();
    change(&client).await;
    repository.wait_for_marker().await;
    server.terminate().unwrap();
    std::fs::create_dir_all(&target).unwrap();
    ["data", "backups", "example-key"]
        .into_iter()
        .for_each(|name| copy(&dir.path().join(name), &target.join(name)));
}
