//! Runs the embedded tier, `flotilla up`, as a child process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::api::Api;
use crate::process::{Service, Signal, command};

/// A server that has not printed its ready line yet.
pub struct StartingServer {
    service: Service,
    data: PathBuf,
}

impl StartingServer {
    /// Waits for the ready line, which contains the address.
    ///
    /// # Errors
    /// Returns an error, with the log, if the process exits, prints another line, or exceeds the timeout.
    pub fn ready(mut self) -> anyhow::Result<Server> {
        let line = self.service.ready_line()?;
        let expected = || format!("expected the ready line, got {line:?}");
        let rest = line.strip_prefix("flotilla ready on http://").with_context(expected)?;
        let (address, data) = rest.split_once(", data in ").with_context(expected)?;
        ensure!(Path::new(data) == self.data, "serves {data}, not {}", self.data.display());
        let address = address.parse().with_context(expected)?;
        let StartingServer { service, data } = self;
        Ok(Server { service, address, data })
    }

    /// Sends SIGKILL during the start.
    pub fn kill9(self) {
        self.service.kill9();
    }
}

/// A server that is ready. It is killed on drop.
pub struct Server {
    service: Service,
    address: SocketAddr,
    data: PathBuf,
}

impl Server {
    /// Starts `flotilla up` with the data folder `data`, a free port and additional arguments.
    ///
    /// # Errors
    /// Returns an error if the binary cannot be started.
    pub fn spawn(binary: &Path, data: &Path, args: &[&str]) -> anyhow::Result<StartingServer> {
        let folder = data.to_str().context("the folder's name is not UTF-8")?;
        let mut up = command(binary, &["up", "--data", folder, "--port", "0"]);
        up.args(args);
        Ok(StartingServer { service: Service::spawn(up)?, data: data.to_owned() })
    }

    /// Starts the server and waits until it is ready.
    ///
    /// # Errors
    /// See [`StartingServer::ready`].
    pub fn start(binary: &Path, data: &Path, args: &[&str]) -> anyhow::Result<Server> {
        Server::spawn(binary, data, args)?.ready()
    }

    /// Returns the address that the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL of the server, as the option `--to` expects it.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.service.id()
    }

    /// Returns the data folder.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns the process id.
    pub fn process(&self) -> u32 {
        self.service.id()
    }

    /// Returns the log so far.
    pub fn log(&self) -> String {
        self.service.log()
    }

    /// Opens a new connection to the server.
    ///
    /// # Errors
    /// Returns an error, with the log, if the server does not answer.
    pub async fn client(&self) -> anyhow::Result<Api> {
        Api::connect(&self.url()).await.with_context(|| format!("stderr:\n{}", self.log()))
    }

    /// Sends SIGKILL, like a crash of the process.
    pub fn kill9(self) {
        self.service.kill9();
    }

    /// Sends SIGTERM and returns without waiting.
    ///
    /// # Errors
    /// Returns an error if the signal cannot be sent.
    pub fn signal_terminate(&self) -> anyhow::Result<()> {
        self.service.signal(Signal::Terminate)
    }

    /// Sends SIGTERM and waits for the end of the drain. Returns the log.
    ///
    /// # Errors
    /// Returns an error if the process exceeds the timeout, exits with a code other than 0, or has logged a
    /// panic.
    pub fn terminate(self) -> anyhow::Result<String> {
        self.signal_terminate()?;
        self.wait_for_drain()
    }

    /// Waits for the end of a drain that a signal has started. Returns the log.
    ///
    /// # Errors
    /// Returns an error if the process exceeds the timeout, exits with a code other than 0, or has logged a
    /// panic.
    pub fn wait_for_drain(self) -> anyhow::Result<String> {
        self.service.wait_for_drain()
    }
}
