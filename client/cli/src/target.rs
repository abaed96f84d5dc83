//! Connection options of all commands, and the async runtime they use.

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use flotilla_client::{Client, Credentials, Hosts, ReadPreference, Secret};
use itertools::Itertools as _;
use tonic::transport::Endpoint;

use crate::folder_lease::{self, FolderAddress};
use crate::{datetime, shell};

/// Environment variable that contains an API key.
const API_KEY_VARIABLE: &str = "FLOTILLA_API_KEY";
/// Address of a local `flotilla up`.
pub const DEFAULT_URL: &str = "http://127.0.0.1:15002";

/// Timeout of a call for which the server may download and load a model, or rerank many hits.
pub(crate) const MODEL_TIMEOUT: Duration = Duration::from_secs(120);

/// Authentication and TLS options.
#[derive(Args, Clone, Debug, Default)]
pub struct AccessArgs {
    /// File with an API key or token [default: the value of FLOTILLA_API_KEY]
    #[arg(long, value_name = "FILE", global = true)]
    pub api_key_file: Option<PathBuf>,
    /// CA certificates (PEM) to verify servers at https:// addresses
    #[arg(long, value_name = "FILE", global = true)]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate (PEM), if the server requires one
    #[arg(long, value_name = "FILE", global = true)]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long, value_name = "FILE", global = true)]
    pub tls_key: Option<PathBuf>,
}

impl AccessArgs {
    fn credentials(&self) -> anyhow::Result<Credentials> {
        let api_key = match &self.api_key_file {
            Some(file) => Some(Secret::read(file).context("--api-key-file")?),
            None => std::env::var(API_KEY_VARIABLE).ok().filter(|key| !key.is_empty()).map(Secret::new),
        };
        let client_cert = match (&self.tls_cert, &self.tls_key) {
            (Some(cert), Some(key)) => Some((cert.clone(), key.clone())),
            (None, None) => None,
            _ => anyhow::bail!("--tls-cert and --tls-key must be set together"),
        };
        Ok(Credentials { api_key, ca_file: self.tls_ca.clone(), client_cert })
    }

    /// Connects to the server at this address.
    pub async fn client(&self, url: &str) -> anyhow::Result<Client> {
        let hosts = Hosts { master: vec![url.to_owned()], replicas: Vec::new() };
        let client = Client::connect_with(&hosts, ReadPreference::Balanced, &self.credentials()?).await;
        client.context("cannot connect; check --to and whether `flotilla up` is running")
    }
}

/// The server address and its credentials, or a data folder.
#[derive(Args, Clone, Debug)]
pub struct Target {
    /// Address of the server, as HOST:PORT or as a URL
    #[arg(long, value_name = "URL", env = "FLOTILLA_URL", default_value = DEFAULT_URL, global = true)]
    pub to: String,
    /// Data folder to use instead of --to, with all rights: joins the process that has it open, or opens it
    #[arg(long, value_name = "DIR", global = true, conflicts_with_all = ["api_key_file", "tls_ca", "tls_cert", "tls_key"])]
    pub data: Option<PathBuf>,
    /// Time that a slow call may take, such as 10m [default: 30s; more for calls that are usually slow]
    #[arg(long, value_name = "TIME", value_parser = datetime::span, global = true)]
    call_timeout: Option<Duration>,
    /// Authentication and TLS options.
    #[command(flatten)]
    pub access: AccessArgs,
}

impl Target {
    /// Connects to the server. The folder of `--data` must contain a database, and stays open until [`run`]
    /// returns.
    pub async fn client(&self) -> anyhow::Result<Client> {
        self.check_database()?;
        self.client_with_models(&[]).await
    }

    /// Like [`Target::client`], but `--data` creates a missing database, and allows these models of the hub.
    pub async fn client_with_models(&self, models: &[String]) -> anyhow::Result<Client> {
        let client = self.connect(models).await?;
        Ok(self.call_timeout.into_iter().fold(client, Client::with_long_timeout))
    }

    async fn connect(&self, models: &[String]) -> anyhow::Result<Client> {
        let Some(folder) = self.data.clone() else {
            // An empty environment variable counts as not set.
            let url = if self.to.is_empty() { DEFAULT_URL } else { &self.to };
            return self.access.client(url).await;
        };
        // A conflict in clap would also reject FLOTILLA_URL, which the flag overrides.
        anyhow::ensure!(!self.has_explicit_url(), "set either --data or --to");
        let models = models.to_vec();
        let failure = "--data: cannot connect to the server of the folder";
        match tokio::task::spawn_blocking(move || folder_lease::acquire(&folder, &models)).await?? {
            FolderAddress::Socket { socket } => {
                let channel = Endpoint::from_shared(format!("unix://{socket}"))?.connect().await;
                channel.map(Client::from_channel).context(failure)
            }
            FolderAddress::Port { url, api_key } => {
                let hosts = Hosts { master: vec![url], replicas: Vec::new() };
                let credentials =
                    Credentials { api_key: Some(Secret::new(api_key)), ..Credentials::default() };
                Client::connect_with(&hosts, ReadPreference::Balanced, &credentials).await.context(failure)
            }
        }
    }

    /// Rejects `--data` with a folder that contains no database.
    pub fn check_database(&self) -> anyhow::Result<()> {
        self.data.as_deref().map_or(Ok(()), folder_lease::check_database)
    }

    /// Returns a command for a shell that has the same server and credentials as this one. `options` must be
    /// [quoted](shell).
    pub fn command(&self, action: &str, collection: Option<&str>, options: &str) -> String {
        let collection = collection.map(|name| {
            if name.starts_with('-') { shell::option("--collection", name) } else { shell::word(name) }
        });
        let url = self.has_explicit_url().then(|| shell::option("--to", &self.to));
        let AccessArgs { api_key_file, tls_ca, tls_cert, tls_key } = &self.access;
        let paths = [
            ("--data", &self.data),
            ("--api-key-file", api_key_file),
            ("--tls-ca", tls_ca),
            ("--tls-cert", tls_cert),
            ("--tls-key", tls_key),
        ];
        let paths = paths.map(|(name, path)| Some(shell::option(name, &path.as_ref()?.to_string_lossy())));
        let options = (!options.is_empty()).then(|| options.to_owned());
        format!(
            "flotilla {}",
            [Some(action.to_owned()), collection, options, url].iter().chain(&paths).flatten().join(" ")
        )
    }

    /// Prints the command that returns a collection to `moment`, unless that is empty.
    pub fn print_undo(&self, collection: &str, moment: &str) {
        if !moment.is_empty() {
            eprintln!("to undo: {}", self.command("undo", Some(&format!("{collection}@{moment}")), ""));
        }
    }

    /// Returns whether `--to` differs from the address that applies without it.
    pub fn has_explicit_url(&self) -> bool {
        self.to != std::env::var("FLOTILLA_URL").as_deref().unwrap_or(DEFAULT_URL)
    }
}

/// Runs a command on a Tokio runtime with `threads` worker threads; 0 means one per core.
pub fn run<T>(threads: usize, command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if threads > 0 {
        builder.worker_threads(threads);
    }
    let runtime = builder.enable_all().build().context("starting the runtime")?;
    let mut outcome = None;
    // Boxing avoids compiling the runtime code once per command.
    let command: Pin<Box<dyn Future<Output = ()> + '_>> = Box::pin(async { outcome = Some(command.await) });
    runtime.block_on(command);
    // This closes the connections, for which the server of a folder would wait.
    drop(runtime);
    let released = folder_lease::release_all();
    let value = outcome.context("the command did not finish")??;
    released.map(|()| value)
}
