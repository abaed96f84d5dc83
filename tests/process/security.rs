//! Authentication, authorization and encrypted connections of a real server.
//!
//! The binary itself creates and revokes API keys. Certificates come from authorities that the tests create.
//! The tests also search the output of all processes for secrets.

mod backup_jobs;
mod backups;
mod browsers;
mod certificates;
mod cluster;
mod cluster_keys;
mod connections;
mod history;
mod keys;
mod metrics;
mod reload;
mod rest;
mod summary;
mod templates;
mod tenants;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flotilla_client::{Client, Credentials, Hosts, ReadPreference, Secret};
use flotilla_tests::process::{Finished, Service, Signal, command, run};

/// Timeout until a server applies a changed file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(40);
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Runs a command that must succeed. Returns its stdout.
pub(crate) fn run_ok(args: &[&str]) -> String {
    let Finished { code, stdout, stderr } = run(command(crate::binary(), args)).unwrap();
    assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
    stdout
}

/// Runs a command that must fail. Returns its stderr.
pub(crate) fn run_failing(args: &[&str]) -> String {
    let finished = run(command(crate::binary(), args)).unwrap();
    assert_eq!(finished.code, Some(1), "{finished:?}");
    finished.stderr
}

/// A running process and its ready line.
pub(crate) struct Process {
    pub(crate) service: Service,
    pub(crate) ready: String,
}

impl Process {
    pub(crate) fn start(args: &[&str]) -> Process {
        let mut service = Service::spawn(command(crate::binary(), args)).unwrap();
        let ready = service.ready_line().unwrap();
        Process { service, ready }
    }

    /// Starts `flotilla up` with a folder and a configuration.
    pub(crate) fn up(folder: &Path, settings: &str) -> Process {
        let config = write_file(folder, "flotilla.yaml", settings);
        let data = folder.join("data");
        Process::start(&["up", "--data", path_str(&data), "--port", "0", "--config", path_str(&config)])
    }

    /// Returns the URL in the ready line.
    pub(crate) fn url(&self) -> String {
        let rest = self.ready.split("ready on ").nth(1).expect("a ready line");
        rest.split(',').next().unwrap_or(rest).trim().to_owned()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        let url = self.url();
        url.split("//").nth(1).and_then(|address| address.parse().ok()).expect("an address")
    }

    /// Returns the address for other nodes.
    fn peer_address(&self) -> SocketAddr {
        let rest = self.ready.split("peers on ").nth(1).expect("a node's ready line");
        rest.split(',').next().and_then(|address| address.parse().ok()).expect("an address")
    }

    pub(crate) fn terminate(&self) {
        self.service.signal(Signal::Terminate).unwrap();
    }

    /// Waits for the end of the drain. Returns the log.
    pub(crate) fn wait_for_drain(self) -> String {
        self.service.wait_for_drain().unwrap()
    }
}

/// Replaces a file atomically.
fn write_file(folder: &Path, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
    let temporary = folder.join("temporary");
    let path = folder.join(name);
    std::fs::write(&temporary, text).unwrap();
    std::fs::rename(temporary, &path).unwrap();
    path
}

/// Creates an API key. `grants` uses the syntax of `--grant`.
pub(crate) fn create_key(file: &Path, name: &str, grants: &[&str], options: &[&str]) -> String {
    let mut args = vec!["keys", "create", "--file", path_str(file), "--name", name];
    args.extend(grants.iter().flat_map(|grant| ["--grant", grant]));
    args.extend(options);
    run_ok(&args).trim().to_owned()
}

pub(crate) async fn client(
    url: &str,
    key: Option<&str>,
    ca_file: Option<&Path>,
) -> flotilla_client::Result<Client> {
    let hosts = Hosts { master: vec![url.to_owned()], replicas: vec![] };
    let api_key = key.map(|key| Secret::new(key.to_owned()));
    let credentials = Credentials { api_key, ca_file: ca_file.map(Path::to_owned), client_cert: None };
    Client::connect_with(&hosts, ReadPreference::Master, &credentials).await
}

/// Returns a command with an API key in its environment.
fn command_with_key(args: &[&str], key: &str) -> Command {
    let mut command = command(crate::binary(), args);
    command.env("FLOTILLA_API_KEY", key);
    command
}

fn assert_no_secrets(texts: &[(&str, &str)], secrets: &[&str]) {
    for (name, text) in texts {
        for secret in secrets {
            // Also checks the random part of the key alone.
            let canary = secret.strip_prefix("fl_").and_then(|key| key.split('_').nth(1)).unwrap_or(secret);
            assert!(!text.contains(canary), "{name} contains a secret");
        }
    }
}
