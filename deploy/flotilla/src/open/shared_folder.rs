//! The side of a server that the programs of its owner join: sockets, leases and the loopback port.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, bail};
use flotilla_platform::private;
use flotilla_platform::socket::{HAS_UNIX_SOCKETS, PATH_BYTES_MAX, PrivateListener, ServerStream, bind_unix};
use flotilla_router::server as front;
use flotilla_security::Secret;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex, OnceCell};

use super::lease::{
    API_SOCKET, LoopbackPort, Notice, PORT_REQUEST, SIGN_IN_FILE, STARTER_MESSAGE, ServerLock,
};
use super::owner::OwnerAuthenticator;
use super::{FAILURES_MAX, RETRY_DELAY};
use crate::embedded::Embedded;

/// A longer temporary folder leaves too little room in the path of a socket.
const TEMP_PATH_BYTES_MAX: usize =
    PATH_BYTES_MAX - "/flotilla-123456/0123456789abcdef-0123456789abcdef".len();
const KEY_BYTES: usize = 24;

/// Holds the lock of a server, and removes its sockets when it is dropped.
pub(crate) struct SharedFolder {
    pub(super) sockets: TempDir,
    pub(super) lock: ServerLock,
}

impl SharedFolder {
    /// Creates a folder for the sockets that only this user can enter.
    pub(super) fn new(lock: ServerLock, folder: &Path) -> anyhow::Result<SharedFolder> {
        // In a container, often only the data folder is writable.
        let sockets = [std::env::temp_dir(), "/tmp".into(), folder.canonicalize()?]
            .iter()
            .filter(|parent| parent.is_absolute())
            .filter(|parent| parent.to_str().is_some_and(|path| path.len() <= TEMP_PATH_BYTES_MAX))
            .find_map(|parent| private::temp_dir_in(parent, "flotilla-").ok())
            .context("cannot create a temporary folder for the sockets; see TMPDIR")?;
        Ok(SharedFolder { sockets, lock })
    }

    /// For a server that has opened the data, and that no `flotilla open` has started.
    pub async fn acquire(folder: &Path) -> anyhow::Result<SharedFolder> {
        let lock = ServerLock::open(folder)?;
        // Another holder ends soon, because it cannot open the data.
        for _ in 0..FAILURES_MAX {
            if lock.try_acquire()? {
                return SharedFolder::new(lock, folder);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        bail!("another process holds server.lock")
    }

    /// Serves calls on the private socket, and lets commands find it.
    pub fn publish<'a>(&'a self, running: &'a Embedded, folder: &'a Path) -> io::Result<LeaseListener<'a>> {
        let sockets = self.sockets.path();
        let listener = PrivateListener::bind(&self.lock.lease_socket(sockets)?)?;
        let api_socket = sockets.join(API_SOCKET);
        if HAS_UNIX_SOCKETS {
            let calls = bind_unix(&api_socket)?;
            let owner =
                running.authenticator().map(|audit| OwnerAuthenticator { key: None, audit: Some(audit) });
            running.add_port(front::listen_unix, calls, owner.map(|owner| Arc::new(owner) as _));
        }
        self.lock.publish(sockets)?;
        let ready = Notice::Ready {
            socket: HAS_UNIX_SOCKETS.then(|| api_socket.display().to_string()),
            pid: std::process::id(),
            models: running.model_names(),
        };
        Ok(LeaseListener {
            lock: &self.lock,
            running,
            folder,
            listener: Mutex::new(listener),
            ready,
            awaits_starter: AtomicBool::new(true),
            port: OnceCell::new(),
        })
    }
}

/// Accepts leases. After it is dropped, new commands wait until the server has stopped.
pub(crate) struct LeaseListener<'a> {
    lock: &'a ServerLock,
    running: &'a Embedded,
    folder: &'a Path,
    listener: Mutex<PrivateListener>,
    ready: Notice,
    awaits_starter: AtomicBool,
    port: OnceCell<LoopbackPort>,
}

impl LeaseListener<'_> {
    /// Accepts leases until all have ended, and returns the connection of the last one, if any. Waits for the
    /// lease of the command that has started the server, unless `starter_end` resolves.
    pub async fn serve(self, starter_end: impl Future<Output = ()>) -> Option<ServerStream> {
        let mut starter_end = pin!(starter_end);
        let mut leases = FuturesUnordered::new();
        loop {
            let mut ended = None;
            tokio::select! {
                connection = self.accept() => leases.push(self.hold(connection)),
                Some(connection) = leases.next() => ended = Some(connection),
                () = &mut starter_end, if self.awaits_starter.load(Ordering::Relaxed) => {
                    self.awaits_starter.store(false, Ordering::Relaxed);
                }
            }
            if leases.is_empty() && !self.awaits_starter.load(Ordering::Relaxed) {
                return ended;
            }
            if let Some(mut ended) = ended {
                let _ = ended.write_all(&Notice::Released.line()).await;
            }
        }
    }

    async fn accept(&self) -> ServerStream {
        loop {
            match self.listener.lock().await.accept().await {
                Ok(connection) => return connection,
                // For example, no file descriptor is free.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns when the command ends its lease. An error means that the command was killed, which has the
    /// same effect.
    async fn hold(&self, mut connection: ServerStream) -> ServerStream {
        let _ = connection.write_all(&self.ready.line()).await;
        while let Ok(message @ (PORT_REQUEST | STARTER_MESSAGE)) = connection.read_u8().await {
            if message == STARTER_MESSAGE {
                self.awaits_starter.store(false, Ordering::Relaxed);
                continue;
            }
            let notice = match self.port.get_or_try_init(async || self.open_port()).await {
                Ok(port) => Notice::Listening(port.clone()),
                Err(error) => Notice::Failed(format!("cannot open a port: {error:#}")),
            };
            let _ = connection.write_all(&notice.line()).await;
        }
        connection
    }

    /// All users of the machine can connect to a loopback port, so it requires a key. The key ends with the
    /// process, and is thus useless to a later owner of the same port.
    fn open_port(&self) -> anyhow::Result<LoopbackPort> {
        let key = Secret::random(KEY_BYTES).map_err(anyhow::Error::msg)?;
        let listener = flotilla_port::listen((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = listener.local_addr()?;
        let port = LoopbackPort {
            url: format!("http://{address}"),
            api_key: key.expose().to_owned(),
            console: format!("{}#/?api_key={}", crate::console::url("http", address), key.expose()),
        };
        // Browsers in a sandbox, as on Ubuntu, cannot read /tmp.
        let mut page = tempfile::Builder::new()
            .make_in(self.folder, |path| private::open(File::options().write(true), path))?;
        writeln!(page, r#"<!doctype html><meta http-equiv="refresh" content="0;url={}">"#, port.console)?;
        page.persist(self.folder.join(SIGN_IN_FILE))?;
        let owner = OwnerAuthenticator { key: Some(key), audit: self.running.authenticator() };
        self.running.add_port(front::listen, listener, Some(Arc::new(owner)));
        Ok(port)
    }
}

impl Drop for LeaseListener<'_> {
    fn drop(&mut self) {
        // After a failure, the next server clears the lock.
        let _ = self.lock.clear();
        if !self.lock.is_detached(self.folder) {
            let _ = std::fs::remove_file(self.folder.join(SIGN_IN_FILE));
        }
    }
}
