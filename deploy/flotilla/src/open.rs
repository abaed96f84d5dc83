//! `flotilla open`: shares a private server for a folder among the programs of one user.
//!
//! Each command holds a **lease**, which is a connection to the server. The server stops when its last lease
//! ends, so it also stops if its users are killed. `flotilla up` accepts leases too, but runs without them.
//!
//! The server holds the lock of the file `server.lock` from before its start until its exit. The file
//! contains the folder of its sockets while it accepts leases. A command thus finds one of three states: not
//! locked (it starts a server), locked and empty (it waits, because a server starts or stops), or locked with
//! a folder (it connects).

mod browser;
mod lease;
mod owner;
mod server;
mod shared_folder;

use std::fs::{DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use serde::Serialize;

pub use self::browser::ConsoleArgs;
use self::lease::{LoopbackPort, Notice, PORT_REQUEST, ServerLock};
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
of its last command ends, and writes its warnings to DIR/server.log. The packages for Python and TypeScript use this command.")]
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
    /// Run as the server: standard input is the locked file, and standard output is the first lease
    #[arg(long, hide = true)]
    serve: bool,
}

/// The output of the command.
#[derive(Serialize)]
struct ServerAddresses {
    pid: u32,
    socket: String,
    #[serde(flatten)]
    port: Option<LoopbackPort>,
}

/// The side of a lease that the command holds.
struct Lease {
    connection: BufReader<UnixStream>,
    /// The process of the server, if this command has started it.
    server: Option<Child>,
}

impl Lease {
    /// Returns `None` if the server has closed the connection.
    fn next_notice(&mut self) -> Option<Notice> {
        let mut line = String::new();
        self.connection.read_line(&mut line).ok()?;
        serde_json::from_str(&line).ok()
    }

    fn request_port(&mut self) -> anyhow::Result<LoopbackPort> {
        // The missing response also reports a failed write.
        let _ = self.connection.get_mut().write_all(&[PORT_REQUEST]);
        match self.next_notice() {
            Some(Notice::Listening(port)) => Ok(port),
            Some(Notice::Failed(reason)) => bail!(reason),
            _ => bail!("cannot open a port: the server of this folder has stopped, or has an older version"),
        }
    }

    fn wait_for_exit(mut self) {
        // The connection ends with the process. An error also means that it has ended.
        let _ = io::copy(&mut self.connection, &mut io::sink());
        let _ = self.server.as_mut().map(Child::wait);
    }
}

impl OpenArgs {
    /// Holds a lease until standard input ends.
    pub fn run(self) -> anyhow::Result<()> {
        if self.serve {
            return server::run(self.folder, self.config, &self.models);
        }
        self.hold(|lease, mut addresses| {
            addresses.port = self.listen.then(|| lease.request_port()).transpose()?;
            if self.browser {
                browser::launch(&self.folder)?;
            }
            writeln!(io::stdout(), "{}", serde_json::json!(addresses))?;
            let connection = lease.connection.get_ref().try_clone()?;
            std::thread::spawn(move || {
                let _ = io::copy(&mut io::stdin(), &mut io::sink());
                connection.shutdown(Shutdown::Write)
            });
            Ok(())
        })
    }

    /// Acquires a lease, and waits for its end.
    fn hold(
        &self,
        on_ready: impl FnOnce(&mut Lease, ServerAddresses) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let folder = self.folder.display();
        let (mut lease, mut notice) =
            self.acquire().with_context(|| format!("cannot open the data folder {folder}"))?;
        let lock = ServerLock::open(&self.folder)?;
        if let Some(Notice::Ready { socket, pid, models }) = notice {
            if lease.server.is_none()
                && let Some(missing) = self.models.model.iter().find(|name| !models.contains(name))
            {
                bail!(
                    "the server of this folder (process {pid}) already runs without the model `{missing}`: close all its \
                     clients, also in notebooks and agents, or stop its `flotilla up`, and open the folder again"
                );
            }
            on_ready(&mut lease, ServerAddresses { pid, socket, port: None })?;
            notice = lease.next_notice();
        }
        if notice != Some(Notice::Released) {
            lease.wait_for_exit();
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
    fn acquire(&self) -> anyhow::Result<(Lease, Option<Notice>)> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let lock = ServerLock::open(&self.folder)?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut failures = 0;
        while !lock.try_acquire()? {
            match lock.connect() {
                Ok(Some(connection)) => {
                    let mut lease = Lease { connection: BufReader::new(connection), server: None };
                    // A server that has just lost its last lease closes the connection without a notice.
                    if let Some(notice) = lease.next_notice() {
                        return Ok((lease, Some(notice)));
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
            std::thread::sleep(RETRY_DELAY);
        }
        let mut lease = self.start_server(lock)?;
        let notice = lease.next_notice();
        Ok((lease, notice))
    }

    fn start_server(&self, lock: ServerLock) -> io::Result<Lease> {
        let (connection, server_side) = UnixStream::pair()?;
        let log = File::options().create(true).append(true).open(self.folder.join(LOG_FILE))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["open", "--serve"]).arg(self.folder.canonicalize()?);
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        command.args(self.models.model.iter().map(|name| format!("--model={name}")));
        // The server must not report its state as that of the service that uses it.
        command.env_remove("NOTIFY_SOCKET");
        let server = command.stdin(lock.0).stdout(OwnedFd::from(server_side)).stderr(log).spawn()?;
        Ok(Lease { connection: BufReader::new(connection), server: Some(server) })
    }
}
