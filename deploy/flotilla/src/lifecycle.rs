//! The start and the stop of a server process: advice for failed starts, reports to systemd, and the signals
//! that end it.

use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_cli::terminal;
use flotilla_node::server::is_join_fault;
use flotilla_node::storage::Fault;
use flotilla_platform::process;
use tokio::sync::watch;

const FOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves at the first Ctrl-C or request to terminate after this call.
pub fn stop_signal() -> anyhow::Result<impl Future<Output = ()>> {
    let signal = process::stop_signal().context("listening for signals")?;
    Ok(async move {
        signal.await;
        notify_systemd("STOPPING=1");
    })
}

/// Resolves with the reason when the open data folder was deleted, moved or replaced.
pub(crate) async fn wait_for_lost_folder(folder: &Path) -> anyhow::Error {
    loop {
        tokio::time::sleep(FOLDER_CHECK_INTERVAL).await;
        if let Err(error) = flotilla_node::env::fs::check_in_place(folder) {
            return error.into();
        }
    }
}

/// Prints the line that shows that the server accepts calls, and reports this to systemd.
pub fn announce_ready(line: &str) -> std::io::Result<()> {
    writeln!(terminal::stdout(), "{line}")?;
    notify_systemd("READY=1");
    Ok(())
}

fn notify_systemd(state: &str) {
    if let Err(error) = process::notify_systemd(state) {
        tracing::warn!(%error, "could not notify systemd");
    }
}

pub(crate) fn explain_start_error(error: anyhow::Error, listen: SocketAddr, folder: &Path) -> anyhow::Error {
    let Some(io) = cause::<std::io::Error>(&error) else { return explain_folder_error(error, folder) };
    explain_listen_error(io.kind(), listen).map_or(error, anyhow::Error::msg)
}

/// Like [`explain_start_error`], for a database without a port.
pub(crate) fn explain_folder_error(error: anyhow::Error, folder: &Path) -> anyhow::Error {
    cause::<Fault>(&error)
        .and_then(|fault| explain_open_error(fault, folder))
        .map_or(error, anyhow::Error::msg)
}

fn cause<E: std::error::Error + Send + Sync + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

fn explain_listen_error(kind: ErrorKind, listen: SocketAddr) -> Option<String> {
    let port = listen.port();
    let ip = listen.ip();
    match kind {
        ErrorKind::AddrInUse => Some(format!("port {port} is in use on {ip}; choose another with --port")),
        ErrorKind::AddrNotAvailable => Some(format!("{ip} is not an address of this machine; see --bind")),
        ErrorKind::PermissionDenied if port >= 1_024 => {
            Some(format!("the system reserves port {port}; choose another with --port"))
        }
        ErrorKind::PermissionDenied => {
            Some(format!("port {port} requires more privileges; choose 1024 or higher"))
        }
        _ => None,
    }
}

fn explain_open_error(fault: &Fault, folder: &Path) -> Option<String> {
    let path = folder.display();
    match fault {
        Fault::OtherFormat { reason, .. } => Some(format!("the data folder {path} {reason}")),
        Fault::Io { reason, .. } if is_join_fault(fault) => Some(reason.clone()),
        Fault::Io { reason, .. } => {
            let reason = reason.strip_prefix(&format!("{path}: ")).unwrap_or(reason);
            Some(format!("the data folder {path} cannot be used: {reason}"))
        }
        Fault::Unavailable(reason) | Fault::ObjectStore(reason) => Some(reason.clone()),
        Fault::Damaged { .. } | Fault::Cancelled => None,
    }
}

/// Waits until the value is true, or its sender is dropped.
pub async fn wait_for_stop(mut stopping: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also ends the wait.
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// Explains why a port cannot be opened.
pub(crate) fn explain_bind_error(error: std::io::Error, listen: SocketAddr) -> anyhow::Error {
    explain_listen_error(error.kind(), listen).map_or(error.into(), anyhow::Error::msg)
}

#[cfg(test)]
mod tests {
    use std::io::Error;

    use super::*;

    fn explain(error: anyhow::Error) -> String {
        explain_start_error(error, SocketAddr::from(([127, 0, 0, 1], 15_002)), Path::new("/d")).to_string()
    }

    #[test]
    fn start_errors_are_explained() {
        let in_use = anyhow::Error::from(Error::from(ErrorKind::AddrInUse)).context("binding");
        assert_eq!(explain(in_use), "port 15002 is in use on 127.0.0.1; choose another with --port");
        let io = |reason: &str| Fault::Io { file: "/d".into(), reason: reason.to_owned(), is_full: false };
        assert_eq!(
            explain(io("/d: the folder is in use by another process").into()),
            "the data folder /d cannot be used: the folder is in use by another process"
        );
        assert!(explain(io("/d/LOCK: Permission denied").into()).ends_with("/d/LOCK: Permission denied"));
        let error = explain(Fault::other_format("/d/NODE", 9, 3).into());
        assert_eq!(
            error,
            "the data folder /d was written by a newer version: its format is 9, this version reads 3"
        );
        assert_eq!(explain(anyhow::anyhow!("something else")), "something else");
    }
}
