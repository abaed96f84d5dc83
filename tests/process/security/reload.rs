//! SIGHUP reloads the files of a server, and does not end it.

use flotilla_client::CollectionSpec;
use flotilla_tests::wait::eventually;

use super::*;

async fn wait_for_log(process: &Process, text: &str) {
    let is_logged = async || process.service.log().contains(text).then_some(());
    eventually(text, RELOAD_TIMEOUT, is_logged).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_reloads_keys_that_seem_unchanged_and_reopens_the_audit_log() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let audit = dir.path().join("audit.jsonl");
    let key = create_key(&keys, "before", &["admin"], &[]);
    let settings =
        format!("security:\n  api_keys_file: {}\n  audit_file: {}\n", path_str(&keys), path_str(&audit));
    let server = Process::up(dir.path(), &settings);
    // The file keeps its size, inode and time, so the periodic check can miss the change.
    let modified = std::fs::metadata(&keys).unwrap().modified().unwrap();
    let changed = std::fs::read_to_string(&keys).unwrap().replace("before", "second");
    let mut file = std::fs::File::options().write(true).open(&keys).unwrap();
    std::io::Write::write_all(&mut file, changed.as_bytes()).unwrap();
    file.set_modified(modified).unwrap();
    std::fs::rename(&audit, dir.path().join("rotated")).unwrap();

    server.service.signal(Signal::Hangup).unwrap();
    let client = client(&server.url(), Some(&key), None).await.unwrap();
    let is_reloaded = async || {
        client
            .create_collection(&CollectionSpec { name: "docs".into(), ..Default::default() })
            .await
            .unwrap();
        client.delete_collection("docs").await.unwrap();
        std::fs::read_to_string(&audit).ok()?.contains("second").then_some(())
    };
    eventually("the new audit log has the new name", RELOAD_TIMEOUT, is_reloaded).await.unwrap();
    server.terminate();
    server.wait_for_drain();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_a_cluster_survive_sighup() {
    let dir = crate::folder();
    let start = |role: &str, options: &[&str]| {
        let data = dir.path().join(role);
        Process::start(
            &[&[role, "--data", path_str(&data), "--port", "0", "--peer-port", "0"], options].concat(),
        )
    };
    let node = start("node", &["--bootstrap"]);
    let replica = start("replica", &["--seed", &node.peer_address().to_string()]);
    let address = format!("localhost:{}", node.address().port());
    let router = Process::start(&["router", "--node", &address, "--port", "0", "--bind", "localhost"]);
    for process in [router, replica, node] {
        process.service.signal(Signal::Hangup).unwrap();
        wait_for_log(&process, "SIGHUP: reloading").await;
        process.terminate();
        process.wait_for_drain();
    }
}
