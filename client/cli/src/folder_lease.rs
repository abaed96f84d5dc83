//! The option `--data`. Like the packages, a command runs `flotilla open`, which keeps the server of the
//! folder alive until its standard input ends.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, bail, ensure};
use flotilla_platform::process::spawn_in_own_group;
use serde::Deserialize;

/// The leases belong to the process, because channels and streams can outlive their client.
static LEASES: Mutex<Vec<Child>> = Mutex::new(Vec::new());

/// Rejects a folder without a database, so that a misspelled name does not create one.
pub fn check_database(folder: &Path) -> anyhow::Result<()> {
    let path = folder.display();
    // The second file exists while the first server of the folder is still starting.
    for file in ["NODE", "server.lock"] {
        if folder.join(file).try_exists().with_context(|| format!("--data: cannot read {path}"))? {
            return Ok(());
        }
    }
    bail!(
        "--data: there is no database in {path}; `ingest`, `import --create` and `collections create` create one"
    )
}

/// The output of `flotilla open`. Windows has no socket.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum FolderAddress {
    Socket { socket: String },
    Port { url: String, api_key: String },
}

/// Joins or starts the server of the folder.
pub(crate) fn acquire(folder: &Path, models: &[String]) -> anyhow::Result<FolderAddress> {
    let mut program = std::env::current_exe()?;
    if program.file_stem().is_some_and(|name| name == "flotilla-bench") {
        program.set_file_name("flotilla");
    }
    let mut command = Command::new(program);
    command.arg("open");
    // Only ORG/NAME can be a model of the hub. The server checks other names when a call uses them.
    command.args(models.iter().filter(|name| name.contains('/')).map(|name| format!("--model={name}")));
    command.arg("--").arg(folder);
    // These are options of `flotilla backup`. In a server, they would start automatic backups.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("FLOTILLA_BACKUP_") {
            command.env_remove(name);
        }
    }
    // In a group of its own, the lease outlives a Ctrl-C that this process handles.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut lease = spawn_in_own_group(&mut command).context("cannot run `flotilla open`")?;
    let Some(line) = lease.stdout.take().and_then(|output| BufReader::new(output).lines().next()) else {
        release(lease)?;
        bail!("`flotilla open` has ended without output");
    };
    LEASES.lock().unwrap_or_else(PoisonError::into_inner).push(lease);
    serde_json::from_str(&line?).context("`flotilla open` has printed no address")
}

/// If this process is the last user of a folder, waits until the server has closed it.
pub(crate) fn release_all() -> anyhow::Result<()> {
    let leases = std::mem::take(&mut *LEASES.lock().unwrap_or_else(PoisonError::into_inner));
    leases.into_iter().try_for_each(release)
}

fn release(lease: Child) -> anyhow::Result<()> {
    let output = lease.wait_with_output()?;
    let reason = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "--data: {}", reason.trim().trim_start_matches("flotilla: "));
    Ok(())
}
