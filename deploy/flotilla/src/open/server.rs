//! The server that `flotilla open` starts.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_cli::target;
use flotilla_platform::process::reload_signal;
use tokio::io::AsyncWriteExt as _;

use super::SharedFolder;
use super::lease::{Notice, ServerLock, end_of_input};
use crate::config::member::MemberRole;
use crate::config::reload::WatchedConfig;
use crate::embedded::{Embedded, Options};
use crate::folder_models::FolderModels;
use crate::lifecycle::{explain_folder_error, stop_signal};
use crate::models::ModelArgs;
use crate::telemetry;

/// Interval between two checks that the data folder is still the same.
const FOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Serves until the last lease ends, or until a signal. Returns at once if another server has the lock.
pub(super) fn run(folder: PathBuf, config: Option<PathBuf>, models: &ModelArgs) -> anyhow::Result<()> {
    configure_and_serve(&folder, config, models).inspect_err(|error| {
        // The command may have ended. The log also contains the error.
        let _ = io::stdout().write_all(&Notice::Failed(format!("{error:#}")).line());
    })
}

fn configure_and_serve(folder: &Path, config: Option<PathBuf>, models: &ModelArgs) -> anyhow::Result<()> {
    // The lock is first, because the configuration can be a pipe that only one server can read.
    let lock = ServerLock::open(folder)?;
    if !lock.try_acquire()? {
        return Ok(());
    }
    let watched = WatchedConfig::load(config, models.flag().into_iter().collect())?;
    if watched.member()?.kind != MemberRole::Standalone {
        bail!("the configuration describes a member of a cluster: start it with `flotilla up`");
    }
    let config = watched.config();
    config.check_keys(MemberRole::Standalone)?;
    telemetry::set_log_format(config.log.format);
    target::run(config.performance.threads, serve(lock, watched, folder))
}

async fn serve(lock: ServerLock, watched: WatchedConfig, folder: &Path) -> anyhow::Result<()> {
    let stop = stop_signal()?;
    let reloads = reload_signal()?;
    let shared = SharedFolder::new(lock, folder)?;
    watch_folder(
        ServerLock(shared.lock.0.try_clone()?),
        folder.to_owned(),
        shared.sockets.path().to_owned(),
    )?;
    let mut config = watched.config();
    // A command such as `count` must not pay for the models that the folder remembers.
    let preloads_models = !config.models.local_models()?.is_empty();
    let models = FolderModels::load(folder, &config.models)?;
    models.allow(&mut config.models)?;
    let options = Options {
        listen: None,
        qdrant_listen: Vec::new(),
        preloads_models,
        ..Options::from_config(&config, folder)?
    };
    let running = Embedded::start(options).await.map_err(|error| explain_folder_error(error, folder))?;
    tokio::spawn(watched.follow(reloads, Default::default(), running.config_updater()));

    models.save();
    let leases = shared.publish(&running, folder)?;
    let _ = io::stdout().write_all(&Notice::Started.line());
    let last = tokio::select! {
        last = leases.serve(end_of_input()) => Some(last),
        () = stop => None,
    };
    exit_if_detached(&shared.lock, folder, shared.sockets.path());
    let stopped = running.stop().await.context("stopping");
    let mut last = match last {
        Some(Some(last)) => last,
        Some(None) => return stopped,
        None => return stopped.and_then(|()| bail!("a signal has stopped the server")),
    };
    let notice =
        stopped.as_ref().map_or_else(|error| Notice::Failed(format!("{error:#}")), |()| Notice::Stopped);
    let _ = last.write_all(&notice.line()).await;
    // The connection stays open until the process exits, so that the command can wait for that.
    std::mem::forget(last);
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
