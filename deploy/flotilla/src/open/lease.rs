//! The lock file through which commands find the server of a folder, and the messages on a lease.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use flotilla_platform::file::{self, FileExt as _};
use flotilla_platform::private;
use flotilla_platform::socket::{ClientStream, PATH_BYTES_MAX, connect_private};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

const LOCK_FILE: &str = "server.lock";
/// The name of the socket for calls.
pub(super) const API_SOCKET: &str = "api";
/// The page in the data folder that redirects a browser to [`LoopbackPort::console`].
pub(super) const SIGN_IN_FILE: &str = "flotilla-console.html";
/// A message from a command to the server. The response is [`Notice::Listening`].
pub(super) const PORT_REQUEST: u8 = b'p';
/// The first message of the command that has started the server. It has no response.
pub(super) const STARTER_MESSAGE: u8 = b's';
/// The message that ends a lease.
pub(super) const RELEASE_REQUEST: u8 = b'r';

/// A message from the server to a command, as a line of JSON.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) enum Notice {
    /// The server accepts leases. Only on its standard output.
    Started,
    Ready {
        /// `None` on Windows.
        socket: Option<String>,
        pid: u32,
        /// The names of the allowed models.
        models: Vec<String>,
    },
    Listening(LoopbackPort),
    /// The lease has ended, and the server continues for others.
    Released,
    /// The last lease has ended, and the server has closed the folder.
    Stopped,
    Failed(String),
}

impl Notice {
    pub fn line(&self) -> Vec<u8> {
        format!("{}\n", serde_json::json!(self)).into_bytes()
    }
}

/// Resolves when standard input ends, which includes the end of the process that holds the pipe.
pub(super) async fn end_of_input() {
    let (sender, ended) = oneshot::channel();
    // A runtime would wait for a blocking task when it stops.
    std::thread::spawn(move || sender.send(io::copy(&mut io::stdin(), &mut io::sink())));
    let _ = ended.await;
}

/// The port for clients that cannot use the socket.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct LoopbackPort {
    pub url: String,
    pub api_key: String,
    /// A link that signs in to the console. The key is in the fragment, which browsers do not send.
    pub console: String,
}

/// The file `server.lock` of a data folder.
pub(super) struct ServerLock(pub File);

impl ServerLock {
    pub fn open(folder: &Path) -> io::Result<ServerLock> {
        private::open(File::options().read(true).write(true), &folder.join(LOCK_FILE)).map(ServerLock)
    }

    /// Returns `false` if a server holds the lock. Otherwise removes the sockets of a killed server.
    pub fn try_acquire(&self) -> io::Result<bool> {
        let locked = file::try_lock(&self.0);
        if !locked
            .map_err(|error| io::Error::other(format!("its file system does not support locks: {error}")))?
        {
            return Ok(false);
        }
        // In a copy of a data folder, the first removal fails, so the server of the original keeps its
        // sockets.
        if let Ok(Some(sockets)) = self.socket_folder()
            && std::fs::remove_file(self.lease_socket(&sockets)?).is_ok()
        {
            let _ = std::fs::remove_file(sockets.join(API_SOCKET));
            let _ = std::fs::remove_dir(sockets);
        }
        self.clear()?;
        Ok(true)
    }

    /// Returns the path of the socket for leases. It identifies this file, so a copy of the file does not
    /// lead to the same server.
    pub fn lease_socket(&self, sockets: &Path) -> io::Result<PathBuf> {
        let (device, inode) = file::info(&self.0)?.id;
        Ok(sockets.join(format!("{device:x}-{inode:x}")))
    }

    /// Returns whether `folder` no longer contains this file, because it was deleted, moved or replaced.
    pub fn is_detached(&self, folder: &Path) -> bool {
        match file::info_at(&folder.join(LOCK_FILE)) {
            Ok(found) => file::info(&self.0).is_ok_and(|own| own.id != found.id),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Returns `None` while the server starts or stops.
    pub async fn connect(&self) -> io::Result<Option<ClientStream>> {
        let Some(sockets) = self.socket_folder()? else { return Ok(None) };
        connect_private(&self.lease_socket(&sockets)?).await.map(Some)
    }

    fn socket_folder(&self) -> io::Result<Option<PathBuf>> {
        let mut bytes = vec![0; PATH_BYTES_MAX];
        let len = self.0.read_at(&mut bytes, 0)?;
        if len == 0 {
            return Ok(None);
        }
        bytes.truncate(len);
        let folder = PathBuf::from(String::from_utf8(bytes).map_err(io::Error::other)?);
        if !private::is_own(&folder)? {
            return Err(ErrorKind::PermissionDenied.into());
        }
        Ok(Some(folder))
    }

    pub fn publish(&self, sockets: &Path) -> io::Result<()> {
        self.0.write_all_at(sockets.to_string_lossy().as_bytes(), 0)
    }

    pub fn clear(&self) -> io::Result<()> {
        self.0.set_len(0)
    }
}
