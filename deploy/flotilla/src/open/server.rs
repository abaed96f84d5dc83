//! The server that `flotilla open` starts.

use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_cli::target;
use futures::StreamExt as _;
use rustix::fs::Mode;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use super::lease::{API_SOCKET, Notice, ServerLock};
use crate::config::member::MemberRole;
use crate::config::reload::{WatchedConfig, reload_signal};
use crate::embedded::{Embedded, Options};
use crate::lifecycle::{explain_folder_error, stop_signal};
use crate::models::ModelArgs;
use crate::telemetry;

/// A longer temporary folder leaves too little room in the path of a socket.
const TEMP_PATH_BYTES_MAX: usize = 52;
/// Interval between two checks that the data folder is still the same.
const FOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Serves until the last lease ends, or until a signal.
pub(super) fn run(folder: PathBuf, config: Option<PathBuf>, models: &ModelArgs) -> anyhow::Result<()> {
    configure_and_serve(&folder, config, models).inspect_err(|error| {
        // The first lease may have ended. The log also contains the error.
        let _ = io::stdout().write_all(&line(&Notice::Failed(format!("{error:#}"))));
    })
}

fn configure_and_serve(folder: &Path, config: Option<PathBuf>, models: &ModelArgs) -> anyhow::Result<()> {
    // Signals from the terminal of the first user must not reach a server that others share.
    rustix::process::setsid()?;
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let watched = WatchedConfig::load(config, models.flag().into_iter().collect())?;
    if watched.member()?.kind != MemberRole::Standalone {
        bail!("the configuration describes a member of a cluster: start it with `flotilla up`");
    }
    let config = watched.config();
    config.check_keys(MemberRole::Standalone)?;
    telemetry::set_log_format(config.log.format);
    target::run(config.performance.threads, serve(watched, folder))
}

async fn serve(watched: WatchedConfig, folder: &Path) -> anyhow::Result<()> {
    let stop = stop_signal()?;
    let reloads = reload_signal()?;
    let lock = ServerLock(io::stdin().as_fd().try_clone_to_owned()?.into());
    let first = std::os::unix::net::UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    first.set_nonblocking(true)?;
    let first = UnixStream::from_std(first)?;

    let sockets = private_folder().context("cannot create a temporary folder for the sockets")?;
    watch_folder(ServerLock(lock.0.try_clone()?), folder.to_owned(), sockets.path().to_owned())?;
    let listener = UnixListener::bind(lock.lease_socket(sockets.path())?)?;
    let api_socket = sockets.path().join(API_SOCKET);
    let options = Options {
        listen: None,
        qdrant_listen: Vec::new(),
        private_socket: Some(UnixListener::bind(&api_socket)?),
        ..Options::from_config(&watched.config(), folder)?
    };
    let models = options.router.models.list().map(|(name, _)| name.to_owned()).collect();
    let running = Embedded::start(options).await.map_err(|error| explain_folder_error(error, folder))?;
    tokio::spawn(watched.follow(reloads, Default::default(), running.config_updater()));

    lock.publish(sockets.path())?;
    let ready =
        line(&Notice::Ready { socket: api_socket.display().to_string(), pid: std::process::id(), models });
    let last = tokio::select! {
        last = last_lease(first, listener, &ready) => Some(last),
        () = stop => None,
    };
    exit_if_detached(&lock, folder, sockets.path());
    lock.clear()?;
    let stopped = running.stop().await.context("stopping");
    let Some(mut last) = last else { return stopped.and_then(|()| bail!("a signal has stopped the server")) };
    let notice =
        stopped.as_ref().map_or_else(|error| Notice::Failed(format!("{error:#}")), |()| Notice::Stopped);
    let _ = last.write_all(&line(&notice)).await;
    // The connection stays open until the process exits, so that the command can wait for that.
    std::mem::forget(last.into_std());
    stopped
}

/// Uses its own thread, so that a busy runtime does not delay the checks.
fn watch_folder(lock: ServerLock, folder: PathBuf, sockets: PathBuf) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("folder-watch".to_owned()).spawn(move || {
        loop {
            std::thread::sleep(FOLDER_CHECK_INTERVAL);
            exit_if_detached(&lock, &folder, &sockets);
        }
    });
    thread.map(drop)
}

/// Ends the process without a flush if its folder is gone. Notebooks often delete a folder and open it again.
/// The storage finds its files by path, so it would damage the new database.
fn exit_if_detached(lock: &ServerLock, folder: &Path, sockets: &Path) {
    if lock.is_detached(folder) {
        let _ = std::fs::remove_dir_all(sockets);
        std::process::exit(1);
    }
}

/// Accepts leases until all have ended. Returns the connection of the last one.
async fn last_lease(first: UnixStream, listener: UnixListener, ready: &[u8]) -> UnixStream {
    let mut incoming = pin!(flotilla_port::incoming(|cx| listener.poll_accept(cx)));
    let mut leases = JoinSet::new();
    leases.spawn(hold(first, ready.to_vec()));
    loop {
        tokio::select! {
            Some((connection, _)) = incoming.next() => {
                leases.spawn(hold(connection, ready.to_vec()));
            }
            Some(Ok(mut ended)) = leases.join_next() => {
                if leases.is_empty() {
                    return ended;
                }
                let _ = ended.write_all(&line(&Notice::Released)).await;
            }
        }
    }
}

/// Returns when the command ends its lease. An error means that the command was killed, which has the same
/// effect.
async fn hold(mut connection: UnixStream, ready: Vec<u8>) -> UnixStream {
    let _ = connection.write_all(&ready).await;
    let _ = connection.read_u8().await;
    connection
}

fn line(notice: &Notice) -> Vec<u8> {
    format!("{}\n", serde_json::json!(notice)).into_bytes()
}

/// Creates a folder that only this user can enter. The path of the data folder can be too long for a socket.
fn private_folder() -> io::Result<TempDir> {
    let preferred = std::env::temp_dir();
    let is_short = preferred.to_str().is_some_and(|path| path.len() <= TEMP_PATH_BYTES_MAX);
    let parent = if is_short && preferred.is_absolute() { &preferred } else { Path::new("/tmp") };
    tempfile::Builder::new().prefix("flotilla-").permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
}
