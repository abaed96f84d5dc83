//! Startup errors: a server that cannot start prints one line to stderr, exits with code 1, and does not
//! affect other servers.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;

/// Runs `flotilla up`, which must fail. Returns the error line.
fn startup_error(args: &[&str]) -> String {
    let mut up = vec!["up"];
    up.extend(args);
    let Finished { code, stdout, stderr } = run(command(crate::binary(), &up)).unwrap();
    assert_eq!(code, Some(1), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
    assert!(stdout.is_empty(), "{args:?} printed {stdout}");
    let lines: Vec<&str> = stderr.lines().filter(|line| !line.trim().is_empty()).collect();
    assert_eq!(lines.len(), 1, "{args:?} did not print exactly one line:\n{stderr}");
    for noise in ["panicked", "backtrace", "Os {", "Error(", "unwrap"] {
        assert!(!stderr.contains(noise), "{args:?} prints internal details: {stderr}");
    }
    lines[0].to_owned()
}

fn assert_contains(line: &str, words: &[&str]) {
    for word in words {
        assert!(line.contains(word), "the line does not contain {word:?}: {line}");
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Starts a server with an invalid configuration. Returns the error line.
fn configuration_error(text: &str) -> String {
    let dir = crate::folder();
    let file = dir.path().join("flotilla.yaml");
    std::fs::write(&file, text).unwrap();
    let data = dir.path().join("data");
    let line = startup_error(&["--data", path_str(&data), "--port", "0", "--config", path_str(&file)]);
    assert!(!data.exists(), "the data folder was created before the configuration was read");
    line
}

#[test]
fn invalid_settings_are_reported_with_line_numbers() {
    assert_contains(
        &configuration_error("storage:\n  seal_row: 100\n"),
        &["flotilla.yaml:2", "seal_row", "storage.seal_rows"],
    );
    assert_contains(&configuration_error("7\n"), &["expected nested keys"]);
    let dir = crate::folder();
    let missing = dir.path().join("missing.yaml");
    let line = startup_error(&["--data", path_str(&dir.path().join("data")), "--config", path_str(&missing)]);
    assert_contains(&line, &["--config", "missing.yaml"]);
}

#[test]
fn external_bind_address_requires_flag() {
    let dir = crate::folder();
    let line = startup_error(&["--data", path_str(dir.path()), "--port", "0", "--bind", "0.0.0.0"]);
    assert_contains(&line, &["0.0.0.0", "--insecure-bind"]);
}

#[test]
fn missing_data_folder_is_rejected() {
    assert_contains(&startup_error(&["--port", "0"]), &["--data"]);
}

#[test]
fn port_in_use_leaves_no_folder() {
    let dir = crate::folder();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let data = dir.path().join("data");
    let line = startup_error(&["--data", path_str(&data), "--port", &port]);
    assert_contains(&line, &["port", &port, "in use"]);
    assert!(!data.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_in_use_is_rejected() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    let server = Server::start(crate::binary(), &data, &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = api::collection("c", 2, vec![]);
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let line = startup_error(&["--data", path_str(&data), "--port", "0"]);
    assert_contains(&line, &[path_str(&data), "in use by another process"]);
    let record = api::record(api::key("k"), vec![1.0, 0.0], vec![]);
    client.upsert_records("c", vec![record]).await.unwrap();
    server.terminate().unwrap();
    let server = Server::start(crate::binary(), &data, &[]).unwrap();
    assert_eq!(server.client().await.unwrap().count_matching("c", None).await.unwrap(), 1);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_of_a_cluster_member_is_rejected() {
    let dir = crate::folder();
    let folders = [0, 1].map(|index| dir.path().join(format!("node-{index}")));
    let data_folders = folders.iter().cloned().enumerate().collect();
    let options = ClusterOptions { data_folders, ..ClusterOptions::with_members(2, 0, 1) };
    let mut cluster = Cluster::start(crate::binary(), options).await.unwrap();
    for index in [1, 0] {
        cluster.terminate(index).await.unwrap();
    }
    for folder in &folders {
        let started = Instant::now();
        let line = startup_error(&["--data", path_str(folder), "--port", "0"]);
        assert_contains(&line, &["this folder belongs to a cluster: use `flotilla node`"]);
        assert!(started.elapsed() < Duration::from_secs(10), "after {:?}", started.elapsed());
    }
}

#[test]
fn folder_with_other_format_is_unchanged() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    Server::start(crate::binary(), &data, &[]).unwrap().terminate().unwrap();
    let file = data.join("NODE");
    let identity = std::fs::read_to_string(&file).unwrap();
    let (format_line, rest) = identity.split_once('\n').unwrap();
    assert!(format_line.starts_with("format "), "{identity}");
    for (format, words) in [("99", ["99", "newer"]), ("2", ["before 0.1.0", "export the data"])] {
        std::fs::write(&file, format!("format {format}\n{rest}")).unwrap();
        let line = startup_error(&["--data", path_str(&data), "--port", "0"]);
        assert_contains(&line, &[path_str(&data), words[0], words[1]]);
    }
    std::fs::write(&file, &identity).unwrap();
    Server::start(crate::binary(), &data, &[]).unwrap().terminate().unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), identity, "the identity of the node changed");
}

#[test]
fn folder_with_an_unknown_or_damaged_catalogue_is_unchanged() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    Server::start(crate::binary(), &data, &[]).unwrap().kill9();
    let file = data.join("meta/CATALOGUE");
    let intact = std::fs::read(&file).unwrap();
    let contents = || {
        let files = crate::reclaim::files(&data).into_iter();
        BTreeMap::from_iter(files.map(|file| (file.clone(), std::fs::read(file).unwrap())))
    };
    for (offset, words) in [(8, "newer"), (intact.len() - 1, "damaged")] {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x40;
        std::fs::write(&file, bytes).unwrap();
        let before = contents();
        assert_contains(
            &startup_error(&["--data", path_str(&data), "--port", "0"]),
            &[path_str(&data), words],
        );
        // The lock names the process that has last held it.
        assert!(
            contents().iter().all(|(file, bytes)| file.ends_with("LOCK") || before.get(file) == Some(bytes))
        );
        assert_eq!(contents().len(), before.len());
    }
}

#[test]
fn damaged_identity_is_not_replaced() {
    let dir = crate::folder();
    let data = dir.path().join("data");
    Server::start(crate::binary(), &data, &[]).unwrap().terminate().unwrap();
    std::fs::write(data.join("NODE"), "format one\n").unwrap();
    assert_contains(&startup_error(&["--data", path_str(&data), "--port", "0"]), &["NODE"]);
    assert_eq!(std::fs::read_to_string(data.join("NODE")).unwrap(), "format one\n");
}

#[test]
fn new_database_deletes_no_existing_file() {
    for name in ["partitions/2024/a.csv", "tenants/acme/7/a.csv", "cache/1", "restores/a", "RESERVE", "RESET"]
    {
        let dir = crate::folder();
        let file = dir.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "mine").unwrap();
        let line = startup_error(&["--data", path_str(dir.path()), "--port", "0"]);
        assert_contains(&line, &[&format!("`{}`, but no file `NODE`", name.split('/').next().unwrap())]);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
        assert!(!dir.path().join("NODE").exists());
    }

    let dir = crate::folder();
    let page = dir.path().join("console.html");
    std::fs::write(&page, "mine").unwrap();
    // An empty volume, and the remainder of an interrupted reset.
    std::fs::create_dir_all(dir.path().join("cache/lost+found")).unwrap();
    std::fs::write(dir.path().join("RESET"), "").unwrap();
    Server::start(crate::binary(), dir.path(), &[]).unwrap().terminate().unwrap();
    assert_eq!(std::fs::read_to_string(&page).unwrap(), "mine");
}

#[test]
fn file_instead_of_folder_is_rejected() {
    let dir = crate::folder();
    let file = dir.path().join("file");
    std::fs::write(&file, "mine").unwrap();
    assert_contains(&startup_error(&["--data", path_str(&file), "--port", "0"]), &[path_str(&file)]);
    let below = file.join("data");
    assert_contains(&startup_error(&["--data", path_str(&below), "--port", "0"]), &[path_str(&below)]);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
}

#[test]
#[cfg(target_os = "linux")]
fn unwritable_folder_is_rejected() {
    // No user, not even root, can create a folder in /proc.
    assert_contains(
        &startup_error(&["--data", "/proc/flotilla-test", "--port", "0"]),
        &["/proc/flotilla-test"],
    );
}

#[test]
#[ignore = "slow"]
fn file_system_without_links_or_locks_is_rejected() {
    let faults =
        [("linkat:error=EPERM", "hard links"), ("flock:error=ENOLCK", "locks"), ("flock:retval=0", "locks")];
    for (fault, feature) in faults {
        for args in [&["up", "--port=0", "--data"][..], &["open"]] {
            let dir = crate::folder();
            let options = ["-f", "--output=/dev/null", &format!("--inject={fault}")];
            let mut traced = command(Path::new("strace"), &options);
            traced.arg(crate::binary()).args(args).arg(dir.path());
            let Finished { code, stderr, .. } = run(traced).unwrap();
            assert_eq!(code, Some(1), "{stderr}");
            assert_contains(&stderr, &[&format!("its file system does not support {feature}")]);
            assert!(!dir.path().join("NODE").exists());
        }
    }
}

#[test]
fn path_without_room_for_the_files_is_rejected() {
    let dir = crate::folder();
    let mut data = dir.path().to_owned();
    while data.as_os_str().len() < 4_000 {
        data.push("x".repeat(30));
    }
    let line = startup_error(&["--data", path_str(&data), "--port", "0"]);
    assert_contains(&line, &[&format!("its path has {} bytes", data.as_os_str().len())]);
}
