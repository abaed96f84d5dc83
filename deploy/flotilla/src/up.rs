//! `flotilla up`: runs the whole database in one process until it receives a signal. If the configuration
//! describes a member of a cluster, it runs this member instead, like `flotilla node`, `replica` and
//! `router`.
//!
//! Standard output contains exactly one line, printed when the server is ready:
//! `flotilla ready on http://127.0.0.1:15002, data in DIR`. Logs are written to standard error. The first
//! SIGINT or SIGTERM drains and flushes, with exit code 0. An error at the start prints one line, with exit
//! code 1.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use flotilla_cli::target;
use flotilla_platform::process::reload_signal;
use futures::future::OptionFuture;

use crate::config::member::MemberRole;
use crate::config::reload::WatchedConfig;
use crate::embedded::{Embedded, Options};
use crate::folder_models::FolderModels;
use crate::lifecycle::{announce_ready, explain_start_error, stop_signal, wait_for_lost_folder};
use crate::node::NodeArgs;
use crate::open::SharedFolder;
use crate::router::RouterArgs;
use crate::security::{self, Security};
use crate::server_args::ServerArgs;

/// Arguments of `flotilla up`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla up --data ./data                            stores all data in ./data, serves 127.0.0.1:15002
  flotilla up --data ./data --port 0                   selects a free port and prints it
  flotilla up --config flotilla.yaml                   see `flotilla config show` for all keys; starts a member of a
                                                       cluster if cluster.enabled or replication.enabled is true
  FLOTILLA_LOG_LANES=8 flotilla up --data ./data       environment variables override the file, flags override both

Stops on Ctrl-C or SIGTERM: finishes running requests, flushes, exits with 0. SIGHUP reloads the configuration file, the keys
and the certificates.")]
pub struct UpArgs {
    /// Data folder; created if it does not exist
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// YAML configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Port of gRPC and HTTP [default: 15002]; 0 selects a free port
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    server: ServerArgs,
}

impl UpArgs {
    /// Serves until the process receives a signal.
    pub fn run(self) -> anyhow::Result<()> {
        let flags = self.server.flags(self.data.as_deref(), self.port);
        let has_config_file = self.config.is_some();
        let mut watched = WatchedConfig::load(self.config, flags)?;
        match watched.member()?.kind {
            MemberRole::Standalone => {}
            MemberRole::Shard => return NodeArgs::configured(self.server).run_with(watched, false),
            MemberRole::Replica => return NodeArgs::configured(self.server).run_with(watched, true),
            MemberRole::Router => return RouterArgs::configured(self.server).run_with(watched),
        }
        let config = self.server.prepare(&mut watched, MemberRole::Standalone)?;
        config.check_keys(MemberRole::Standalone)?;
        let folder = config.data_dir()?;
        target::run(config.performance.threads, serve(watched, folder, has_config_file))
    }
}

async fn serve(watched: WatchedConfig, folder: PathBuf, has_config_file: bool) -> anyhow::Result<()> {
    let stop = stop_signal()?;
    let reloads = reload_signal()?;
    let mut config = watched.config();
    let models = FolderModels::load(&folder, &config.models)?;
    // An operator who removes a model from the file expects that callers lose it.
    if !has_config_file {
        models.allow(&mut config.models)?;
    }
    crate::memory_monitor::start(&config)?;
    let listen = SocketAddr::new(config.server.bind, config.server.port);
    let options = Options::from_config(&config, &folder)?;
    let scheme =
        security::scheme(options.security.as_ref().and_then(|security| security.public_tls.as_ref()));
    let reload_trigger = options.security.as_ref().map(Security::reload_trigger).unwrap_or_default();
    tokio::pin!(stop);
    let running = tokio::select! {
        running = start(options, listen, &folder) => running?,
        () = &mut stop => return Ok(()),
    };
    models.save();
    let shared = SharedFolder::acquire(&folder).await.inspect_err(warn_unshared).ok();
    let leases =
        shared.as_ref().and_then(|shared| shared.publish(&running, &folder).inspect_err(warn_unshared).ok());
    let address = running.address().unwrap_or(listen);
    let config_watcher = tokio::spawn(watched.follow(reloads, reload_trigger, running.config_updater()));
    tracing::info!("the console is at {}", crate::console::url(scheme, address));
    announce_ready(&format!("flotilla ready on {scheme}://{address}, data in {}", folder.display()))?;
    let outcome = tokio::select! {
        () = stop => Ok(()),
        error = wait_for_lost_folder(&folder) => Err(error),
        Some(_) = OptionFuture::from(leases.map(|leases| leases.serve(std::future::pending()))) => Ok(()),
    };
    tracing::info!("stopping");
    config_watcher.abort();
    let stopped = running.stop().await.context("stopping");
    outcome.and(stopped)
}

fn warn_unshared(error: &impl std::fmt::Display) {
    tracing::warn!(%error, "commands with --data cannot join this server, and need --to");
}

/// Starts the database. Converts common errors to messages that name the solution.
pub async fn start(options: Options, listen: SocketAddr, folder: &Path) -> anyhow::Result<Embedded> {
    Embedded::start(options).await.map_err(|error| explain_start_error(error, listen, folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_loopback_bind_requires_flag() {
        let args = UpArgs {
            data: Some("/nowhere".into()),
            config: None,
            port: None,
            server: ServerArgs { bind: Some("0.0.0.0".into()), ..ServerArgs::default() },
        };
        let error = args.run().unwrap_err().to_string();
        assert!(error.contains("--insecure-bind"), "{error}");
    }
}
