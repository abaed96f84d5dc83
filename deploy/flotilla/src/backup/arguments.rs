//! The options and the output that the commands for backups share.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use flotilla_backup::{
    Connection, EncryptionKey, Repository, RepositoryOptions, StoreCa, TransferProgress, check_location,
};
use flotilla_cli::datetime;
use flotilla_cli::output::OutputFormat;
use flotilla_cli::progress::Progress;
use flotilla_cli::target::Target;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Settings for the access to a repository.
#[derive(Args, Debug)]
pub struct RepositoryArgs {
    /// File with the key of an encrypted repository: 64 hexadecimal digits, as from `openssl rand -hex 32`
    #[arg(long, value_name = "FILE", env = "FLOTILLA_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Certificates (PEM) of a private CA of the object store, in addition to those of the system
    #[arg(long, value_name = "FILE", env = "FLOTILLA_BACKUP_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// Limit for the transfer of data; 0: none
    #[arg(long, value_name = "BYTES", env = "FLOTILLA_BACKUP_BYTES_PER_SECOND", default_value_t = 0)]
    bytes_per_second: u64,
    /// Number of objects in transit at once
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    parallel: u8,
    /// Time for which calls to a failing store, server or node are retried
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = datetime::span)]
    pub timeout: Duration,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    pub output: OutputFormat,
}

impl RepositoryArgs {
    /// Opens the repository at `url`, the value of the option `flag`.
    pub async fn open(&self, flag: &'static str, url: &str, may_create: bool) -> anyhow::Result<Repository> {
        check_location(url).context(flag)?;
        let key = self.key_file.as_deref().map(EncryptionKey::read).transpose().context("--key-file")?;
        let ca = self.ca_file.as_deref().map(StoreCa::read).transpose().context("--ca-file")?;
        let options = RepositoryOptions {
            key,
            ca: ca.unwrap_or_default(),
            bytes_per_second: self.bytes_per_second,
            parallelism: self.parallel.into(),
            retry_time: self.timeout,
            may_create,
        };
        Repository::open(url, options).await
    }
}

/// The repository that receives a backup, and the server.
#[derive(Args, Debug)]
pub struct DestinationArgs {
    /// The repository; created if it does not exist. Required
    #[arg(long, value_name = "REPOSITORY", env = "FLOTILLA_BACKUP_TO")]
    into: Option<String>,
    #[command(flatten)]
    target: Target,
    /// The former name of --to
    #[arg(long, hide = true)]
    server: Option<String>,
}

impl DestinationArgs {
    /// Returns the location of the repository. Rejects the former meaning of `--to` before anything is called
    /// or created.
    pub fn location(&self) -> anyhow::Result<&str> {
        let to = &self.target.to;
        let is_location = to.trim_end_matches('/').contains('/') || to.starts_with('.');
        ensure!(
            !(is_location && check_location(to).is_ok()),
            "--to is the address of the server, as in all commands: set the repository with --into, and the server with --to"
        );
        let location = self.into.as_deref().context("no repository: set --into, or FLOTILLA_BACKUP_TO")?;
        check_location(location).context("--into (the repository; the server is --to)")?;
        Ok(location)
    }

    /// Connects to the server. For `timeout`, see [`Connection::new`].
    pub async fn connect(&self, timeout: Duration) -> anyhow::Result<Connection> {
        let mut target = self.target.clone();
        if let Some(server) = &self.server {
            ensure!(!target.has_explicit_url(), "--server is the former name of --to: set only --to");
            target.to.clone_from(server);
        }
        Ok(Connection::new(target.client().await?, timeout))
    }
}

/// Runs `work`, and shows its progress with the remaining time on standard error.
pub async fn with_progress<T>(label: &str, work: impl AsyncFnOnce(&TransferProgress) -> T) -> T {
    let transfer = TransferProgress::default();
    let display = Progress::new(label, 0).with_noun("MB");
    let show = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if let (done, total @ 1..) = transfer.bytes() {
                display.set_total(total.div_ceil(1_000_000));
                display.set(done / 1_000_000);
            }
        }
    };
    let result = tokio::select! {
        result = work(&transfer) => result,
        never = show => never,
    };
    display.clear();
    result
}
