//! Sockets and named pipes on Windows.

use std::fs::File;
use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::Path;

use tokio::io::Interest;
use tokio::net::windows::named_pipe::{ClientOptions, NamedPipeClient, NamedPipeServer, ServerOptions};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use windows_sys::Win32::Storage::FileSystem::FILE_SHARE_READ;

use super::private::with_attributes;

/// Tokio, Python and Node.js do not support them on Windows.
pub const HAS_UNIX_SOCKETS: bool = false;
/// The path is that of an ordinary file.
pub const PATH_BYTES_MAX: usize = 1_024;
/// Reports only a reset.
pub const HANGUP: Interest = Interest::ERROR;

/// A type with the same methods, so that callers compile. No function returns a value of it.
pub type UnixListener = TcpListener;
/// See [`UnixListener`].
pub type UnixStream = TcpStream;

/// Both defaults are the opposite of those on Unix. With `SO_REUSEADDR`, two servers could share one port.
pub fn prepare_bind(socket: &TcpSocket, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 { socket2::SockRef::from(socket).set_only_v6(false) } else { Ok(()) }
}

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "Unix sockets are not supported on Windows")
}

/// Returns `Unsupported`.
pub fn bind_unix(_: &Path) -> io::Result<UnixListener> {
    Err(unsupported())
}

/// Returns `Unsupported`.
pub async fn connect_unix(_: &Path) -> io::Result<UnixStream> {
    Err(unsupported())
}

/// The accepting side of a connection to a [`PrivateListener`].
pub type ServerStream = NamedPipeServer;
/// The other side.
pub type ClientStream = NamedPipeClient;

/// A private named pipe with a random name. It rejects clients on other machines.
#[derive(Debug)]
pub struct PrivateListener {
    name: String,
    /// Each connection uses one instance of the pipe.
    next: NamedPipeServer,
    /// Protects the file from the cleanup of old temporary files.
    _file: File,
}

fn create_instance(options: &ServerOptions, name: &str) -> io::Result<NamedPipeServer> {
    // SAFETY: the attributes are valid during the call.
    with_attributes(|attributes| unsafe {
        options.create_with_security_attributes_raw(name, attributes.cast())
    })
}

impl PrivateListener {
    /// Writes the name of the pipe to the file `path`.
    pub fn bind(path: &Path) -> io::Result<PrivateListener> {
        let name = format!(r"\\.\pipe\flotilla-{}", uuid::Uuid::new_v4());
        let next = create_instance(ServerOptions::new().first_pipe_instance(true), &name)?;
        std::fs::write(path, &name)?;
        let _file = File::options().read(true).share_mode(FILE_SHARE_READ).open(path)?;
        Ok(PrivateListener { name, next, _file })
    }

    /// Waits for a connection. A cancelled call loses none.
    pub async fn accept(&mut self) -> io::Result<ServerStream> {
        let connected = self.next.connect().await;
        let used = std::mem::replace(&mut self.next, create_instance(&ServerOptions::new(), &self.name)?);
        connected.map(|()| used)
    }
}

/// Fails while the listener has no free instance.
pub async fn connect_private(path: &Path) -> io::Result<ClientStream> {
    ClientOptions::new().open(std::fs::read_to_string(path)?)
}
