//! `flotilla open`: shares a private server for a folder among the programs of one user.
//!
//! Each command holds a **lease**, which is a connection to the server. The server stops when its last lease
//! ends, so it also stops if its users are killed. `flotilla up` accepts leases too, but runs without them.
//!
//! The server holds the lock of the file `server.lock` from before its start until its exit. The file
//! contains the folder of its sockets while it accepts leases. A command thus finds one of three states: not
//! locked (it starts a server), locked and empty (it waits, because a server starts or stops), or locked with
//! a folder (it connects). If several commands start a server, all servers but one end at once.

mod browser;
mod lease;
mod owner;
mod server;
mod shared_folder;

use std::fs::File;
use std::io::{self, BufRead as _, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use clap::Args;
use flotilla_platform::private;
use flotilla_platform::process::spawn_daemon;
use flotilla_platform::socket::ClientStream;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};

pub use self::browser::ConsoleArgs;
use self::lease::{
    LoopbackPort, Notice, PORT_REQUEST, RELEASE_REQUEST, STARTER_MESSAGE, ServerLock, end_of_input,
};
pub(crate) use self::shared_folder::SharedFolder;
use crate::models::ModelArgs;

const LOG_FILE: &str = "server.log";
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long the command waits for another server to start or to stop.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of failed connections to a running server after which the command fails.
const FAILURES_MAX: u32 = 250;

/// Arguments of `flotilla open`.
#[derive(Args, Debug, Default)]
#[command(after_help = "Examples:
  flotilla open ./data                        prints {\"pid\":4711,\"socket\":\"/tmp/flotilla-Xy12ab/api\"}, and ends at Ctrl-D
  flotilla open ./data --config small.yaml    the file applies only if this command starts the server
  flotilla open ./data --model ORG/NAME       fails if the server already runs without this model
  flotilla open ./data --listen               also prints \"url\", \"api_key\" and the link \"console\"

The Unix socket serves HTTP and gRPC without a key. Other users of the machine cannot reach it. The server stops when the standard input
of its last command ends, and writes its warnings to DIR/server.log. The packages for Python and TypeScript use this command.
Windows has no socket, so --listen always applies there.")]
pub struct OpenArgs {
    /// Data folder; created if it does not exist
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// YAML configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    models: ModelArgs,
    /// Also serve a free port of 127.0.0.1 with a random key, until the server stops
    #[arg(long)]
    listen: bool,
    /// Show the console in a browser
    #[arg(long, requires = "listen")]
    browser: bool,
    /// Run as the server: standard output receives the result of the start
    #[arg(long, hide = true)]
    serve: bool,
}

/// The output of the command.
#[derive(Serialize)]
struct ServerAddresses {
    pid: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    socket: Option<String>,
    #[serde(flatten)]
    port: Option<LoopbackPort>,
}

/// The reason from a server that did not start.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct StartFailure(String);

/// The side of a lease that the command holds.
struct Lease {
    connection: Lines<BufReader<ClientStream>>,
    /// The process of the server, if this command has started it.
    server: Option<Child>,
}

impl Lease {
    /// Returns `None` if the server has closed the connection.
    async fn next_notice(&mut self) -> Option<Notice> {
        serde_json::from_str(&self.connection.next_line().await.ok()??).ok()
    }

    async fn request(&mut self, message: u8) -> Option<Notice> {
        // The missing response also reports a failed write.
        let _ = self.connection.get_mut().write_u8(message).await;
        self.next_notice().await
    }

    async fn request_port(&mut self) -> anyhow::Result<LoopbackPort> {
        match self.request(PORT_REQUEST).await {
            Some(Notice::Listening(port)) => Ok(port),
            Some(Notice::Failed(reason)) => bail!(reason),
            _ => bail!("cannot open a port: the server of this folder has stopped"),
        }
    }

    async fn wait_for_exit(mut self) {
        // The connection ends with the process. An error also means that it has ended.
        while let Ok(Some(_)) = self.connection.next_line().await {}
        let _ = self.server.as_mut().map(Child::wait);
    }
}

impl OpenArgs {
    /// Holds a lease until standard input ends.
    pub fn run(self) -> anyhow::Result<()> {
        if self.serve {
            return server::run(self.folder, self.config, &self.models);
        }
        self.hold(end_of_input(), |addresses| {
            if self.browser {
                browser::launch(&self.folder)?;
            }
            Ok(writeln!(io::stdout(), "{}", serde_json::json!(addresses))?)
        })
    }

    /// Acquires a lease, and holds it until `end` resolves or the server stops.
    #[tokio::main(flavor = "current_thread")]
    async fn hold(
        &self,
        end: impl Future<Output = ()>,
        on_ready: impl FnOnce(ServerAddresses) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let folder = self.folder.display();
        let (mut lease, mut notice) = match self.acquire().await {
            Ok((lease, notice)) => (lease, Some(notice)),
            Err(error) if error.is::<StartFailure>() => return Err(error),
            Err(error) => return Err(error.context(format!("cannot open the data folder {folder}"))),
        };
        let lock = ServerLock::open(&self.folder)?;
        if let Some(Notice::Ready { socket, pid, models }) = notice {
            if lease.server.as_ref().is_some_and(|server| server.id() == pid) {
                let _ = lease.connection.get_mut().write_u8(STARTER_MESSAGE).await;
            } else if let Some(missing) = self.models.model.iter().find(|name| !models.contains(name)) {
                bail!(
                    "the server of this folder (process {pid}) already runs without the model `{missing}`: close all its \
                     clients, also in notebooks and agents, or stop its `flotilla up`, and open the folder again"
                );
            }
            let port = if self.listen || socket.is_none() { Some(lease.request_port().await?) } else { None };
            on_ready(ServerAddresses { pid, socket, port })?;
            notice = tokio::select! {
                notice = lease.next_notice() => notice,
                () = end => lease.request(RELEASE_REQUEST).await,
            };
        }
        if notice != Some(Notice::Released) {
            lease.wait_for_exit().await;
        }
        match notice {
            Some(Notice::Released | Notice::Stopped) => Ok(()),
            Some(Notice::Failed(reason)) => bail!(reason),
            _ if lock.is_detached(&self.folder) => {
                bail!("the server has ended, because its folder {folder} was deleted or moved")
            }
            _ => bail!(
                "the server has ended unexpectedly; see {}, or the log of `flotilla up`",
                self.folder.join(LOG_FILE).display()
            ),
        }
    }

    /// Starts the server or connects to it. Returns the lease with its first notice.
    async fn acquire(&self) -> anyhow::Result<(Lease, Notice)> {
        private::create_dir_all(&self.folder)?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut failures = 0;
        let mut server = None;
        loop {
            // The server acquires the lock again, because a child cannot inherit it on Windows.
            if ServerLock::open(&self.folder)?.try_acquire()? {
                server = self.start_server()?;
            }
            match ServerLock::open(&self.folder)?.connect().await {
                Ok(Some(connection)) => {
                    let mut lease = Lease { connection: BufReader::new(connection).lines(), server: None };
                    // A server that has just lost its last lease closes the connection without a notice.
                    if let Some(notice) = lease.next_notice().await {
                        return Ok((Lease { server, ..lease }, notice));
                    }
                }
                Ok(None) => {}
                Err(error) if failures == FAILURES_MAX => {
                    bail!(
                        "its server cannot be reached, and may belong to another user or container: {error}"
                    );
                }
                Err(_) => failures += 1,
            }
            if Instant::now() > deadline {
                bail!("its server has neither started nor stopped within {} s", WAIT_TIMEOUT.as_secs());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until the new server accepts leases. Returns `None` if another one was faster.
    fn start_server(&self) -> anyhow::Result<Option<Child>> {
        let log = private::open(File::options().append(true), &self.folder.join(LOG_FILE))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["open", "--serve"]).arg(self.folder.canonicalize()?);
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        command.args(self.models.model.iter().map(|name| format!("--model={name}")));
        // The server must not report its state as that of the service that uses it.
        command.env_remove("NOTIFY_SOCKET");
        let mut server = spawn_daemon(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log))?;
        let line = server.stdout.as_mut().and_then(|output| io::BufReader::new(output).lines().next()?.ok());
        let notice = line.and_then(|line| serde_json::from_str(&line).ok());
        if notice == Some(Notice::Started) {
            return Ok(Some(server));
        }
        let status = server.wait()?;
        if let Some(Notice::Failed(reason)) = notice {
            bail!(StartFailure(reason));
        }
        ensure!(status.success(), "the server has ended unexpectedly ({status}); see its file {LOG_FILE}");
        Ok(None)
    }
}
