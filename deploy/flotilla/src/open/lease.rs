//! The lock file through which commands find the server of a folder, and the messages on a lease.

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const LOCK_FILE: &str = "server.lock";
/// The name of the socket for calls.
pub(super) const API_SOCKET: &str = "api";
/// The page in the data folder that redirects a browser to [`LoopbackPort::console`].
pub(super) const SIGN_IN_FILE: &str = "console.html";
/// The only message from a command to the server. The response is [`Notice::Listening`].
pub(super) const PORT_REQUEST: u8 = b'p';
/// Maximum length of the path of a socket on all supported systems, in bytes.
const SOCKET_PATH_BYTES_MAX: usize = 103;

/// A message from the server to a command, as a line of JSON.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) enum Notice {
    Ready {
        socket: String,
        pid: u32,
        /// The names of the allowed models. Older servers have none.
        #[serde(default)]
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
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        options.open(folder.join(LOCK_FILE)).map(ServerLock)
    }

    /// Returns `false` if a server holds the lock. Otherwise removes the sockets of a killed server.
    pub fn try_acquire(&self) -> io::Result<bool> {
        match self.0.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(error)) => return Err(error),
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
        let metadata = self.0.metadata()?;
        Ok(sockets.join(format!("{:x}-{:x}", metadata.dev(), metadata.ino())))
    }

    /// Returns whether `folder` no longer contains this file, because it was deleted, moved or replaced.
    pub fn is_detached(&self, folder: &Path) -> bool {
        match folder.join(LOCK_FILE).metadata() {
            Ok(found) => {
                self.0.metadata().is_ok_and(|own| own.dev() != found.dev() || own.ino() != found.ino())
            }
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Returns `None` while the server starts or stops.
    pub fn connect(&self) -> io::Result<Option<UnixStream>> {
        self.socket_folder()?.map(|sockets| UnixStream::connect(self.lease_socket(&sockets)?)).transpose()
    }

    fn socket_folder(&self) -> io::Result<Option<PathBuf>> {
        let mut bytes = vec![0; SOCKET_PATH_BYTES_MAX];
        let len = self.0.read_at(&mut bytes, 0)?;
        if len == 0 {
            return Ok(None);
        }
        bytes.truncate(len);
        let folder = PathBuf::from(OsString::from_vec(bytes));
        if folder.symlink_metadata()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(ErrorKind::PermissionDenied.into());
        }
        Ok(Some(folder))
    }

    pub fn publish(&self, sockets: &Path) -> io::Result<()> {
        self.0.write_all_at(sockets.as_os_str().as_bytes(), 0)
    }

    pub fn clear(&self) -> io::Result<()> {
        self.0.set_len(0)
    }
}
