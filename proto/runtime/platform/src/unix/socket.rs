//! Options of TCP sockets, and connections between the processes of one user.

use std::io;
use std::path::Path;

use tokio::io::Interest;
use tokio::net::TcpSocket;
pub use tokio::net::{UnixListener, UnixStream};

/// Whether [`bind_unix`] and [`connect_unix`] work.
pub const HAS_UNIX_SOCKETS: bool = true;
/// Maximum length of the path of a socket. macOS has 104 bytes for it, with a final zero.
pub const PATH_BYTES_MAX: usize = 103;
/// The readiness that reports the departure of a peer while its data is unread. On Linux, the interest in
/// urgent data includes the end of the input. Other systems only report a reset.
pub const HANGUP: Interest = cfg_select! {
    target_os = "linux" => Interest::PRIORITY,
    _ => Interest::ERROR,
};

/// Lets a socket bind a port that still has closed connections, and accept IPv4 on the address `::`.
pub fn prepare_bind(socket: &TcpSocket, _is_ipv6: bool) -> io::Result<()> {
    socket.set_reuseaddr(true)
}

/// Creates a Unix socket.
pub fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    UnixListener::bind(path)
}

/// Connects to a Unix socket.
pub async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}

/// The accepting side of a connection to a [`PrivateListener`].
pub type ServerStream = UnixStream;
/// The other side. Not all systems can close only one direction.
pub type ClientStream = UnixStream;

/// Accepts connections from the user of this process.
#[derive(Debug)]
pub struct PrivateListener(UnixListener);

impl PrivateListener {
    /// Creates the file `path`, which must be in a [private](crate::private::temp_dir_in) folder.
    pub fn bind(path: &Path) -> io::Result<PrivateListener> {
        bind_unix(path).map(PrivateListener)
    }

    /// Waits for a connection. A cancelled call loses none.
    pub async fn accept(&mut self) -> io::Result<ServerStream> {
        Ok(self.0.accept().await?.0)
    }
}

/// Connects to a [`PrivateListener`]. Can fail while it accepts another connection.
pub async fn connect_private(path: &Path) -> io::Result<ClientStream> {
    connect_unix(path).await
}
