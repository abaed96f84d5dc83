//! Files that are damaged while the server runs: `verify --deep` and backups find and repair them.

use std::os::unix::fs::FileExt as _;

use super::*;

/// Flips a bit in place, in the file of the partition's newest segment with a name that ends with `name`.
pub(crate) fn damage(partition: &Path, name: &str) -> PathBuf {
    let entries = |folder: &Path| std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let number = |path: &Path| path.file_name()?.to_str()?.strip_prefix("seg-")?.parse::<u64>().ok();
    let segment = entries(partition).max_by_key(|path| number(path)).unwrap();
    let mut files = entries(&segment).chain(entries(&segment.join("payload"))).chain(entries(partition));
    let path = files.find(|path| path.to_string_lossy().ends_with(name)).unwrap();
    let bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[bytes[middle] ^ 4], middle as u64).unwrap();
    path
}

pub(crate) fn verify_deep(url: &str) -> Finished {
    run(command(crate::binary(), &["verify", "--deep", "--to", url])).unwrap()
}

async fn wait_for_graph(client: &Client) {
    let is_indexed = async || {
        let status = client.get_collection("docs").await.unwrap().1;
        (status.growing_records == 0 && status.index_progress == 1.0).then_some(())
    };
    eventually("the graph exists", TIMEOUT, is_indexed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_indexes_are_repaired_and_damaged_records_are_reported() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let (server, client) = start(dir.path(), "source", "").await;
    let url = server.url();
    let partition = server.data().join("partitions/1");
    create(&client, "docs", 1).await;
    // One batch becomes one segment.
    client.upsert("docs", (0..1_000).map(record).collect()).await.unwrap();
    let expected = records(&client, "docs").await;

    for name in ["graph.0", "SEGMENT", "bloom", ".fast", "meta.json", "checks", "MANIFEST"] {
        wait_for_graph(&client).await;
        let file = damage(&partition, name);
        let verified = verify_deep(&url);
        let repairs: Vec<&str> =
            verified.stdout.lines().filter(|line| line.starts_with("repaired")).collect();
        assert_eq!((verified.code, repairs.len()), (Some(0), 1), "{name}: {verified:?}");
        assert!(repairs[0].contains(file.to_str().unwrap()), "{verified:?}");
    }
    assert!(!verify_deep(&url).stdout.contains("repaired"));

    // A backup needs no command before it, and never stores the damage.
    for name in ["graph.0", "SEGMENT"] {
        wait_for_graph(&client).await;
        damage(&partition, name);
        repository.run(&url, "backup create --resend");
        repository.run("", "backup verify --deep");
        assert!(verify_deep(&url).stdout.contains(name));
    }
    wait_for_graph(&client).await;
    assert_eq!(records(&client, "docs").await, expected);

    // Only a backup has the versions. The other collections still receive backups.
    create(&client, "other", 1).await;
    client.upsert("other", vec![record(1)]).await.unwrap();
    damage(&partition, "versions");
    let verified = verify_deep(&url);
    assert!(verified.code == Some(1) && verified.stdout.contains("versions: damaged"), "{verified:?}");
    assert!(verified.stderr.contains("restore the collection from a backup"), "{verified:?}");
    repository.fail(&url, "backup create", "`docs` lacks its present state");
    repository.run("", "backup prune --keep-last 1");
    for name in ["docs", "other"] {
        client.delete_collection(name).await.unwrap();
    }
    repository.run(&url, "restore");
    assert_eq!(records(&client, "docs").await, expected);
    assert_eq!(records(&client, "other").await.len(), 1);
}
