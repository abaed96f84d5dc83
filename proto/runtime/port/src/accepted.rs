//! Accepts connections, and completes their TLS handshakes.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_security::tls;
use futures::{Stream, StreamExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::transport::server::Connected as _;

use crate::socket::{Hangup, Socket};

/// Pause after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of connections that wait to be accepted. A further client retries only after a second.
pub const BACKLOG: u32 = 4_096;

/// Binds a port without listening.
///
/// # Errors
/// If the address is not available.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    flotilla_platform::socket::prepare_bind(&socket, address.is_ipv6())?;
    socket.bind(address)?;
    Ok(socket)
}

/// Opens a port with the [`BACKLOG`].
///
/// # Errors
/// If the address is not available.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    bind(address)?.listen(BACKLOG)
}

/// Returns the connections of a listener. Errors, such as the lack of a free file descriptor, do not end the
/// stream.
pub fn incoming<C>(
    mut poll_accept: impl FnMut(&mut Context<'_>) -> Poll<io::Result<C>>,
) -> impl Stream<Item = C> {
    futures::stream::poll_fn(move |cx| poll_accept(cx).map(Some)).filter_map(|accepted| async move {
        let Err(error) = accepted else { return accepted.ok() };
        tracing::debug!(%error, "accepting a connection failed");
        if !is_client_error(&error) {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
        None
    })
}

/// Returns whether accepting failed because of the single connection, not because of the process.
fn is_client_error(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, Interrupted, TimedOut, WouldBlock};
    matches!(
        error.kind(),
        BrokenPipe | ConnectionAborted | ConnectionReset | Interrupted | TimedOut | WouldBlock
    )
}

pub(crate) struct Accepted<IO> {
    pub io: IO,
    /// Whether the client does not use TLS although the port requires it.
    pub lacks_tls: bool,
    pub hangup: Hangup,
    /// Only if the client has a certificate, because each request gets a copy as an extension.
    pub client: Option<tls::Connection>,
}

impl<IO> Accepted<IO> {
    /// A connection that does not use TCP.
    pub fn plain(io: IO) -> Accepted<IO> {
        Accepted { io, lacks_tls: false, hangup: Hangup::default(), client: None }
    }
}

impl Accepted<tls::Stream> {
    /// Accepts a client without TLS too, so that it receives an error that it can read.
    pub async fn open(stream: TcpStream, server: Option<tls::TlsServer>) -> io::Result<Self> {
        let lacks_tls = match &server {
            Some(server) => !server.is_requested_by(&stream).await?,
            None => false,
        };
        let (socket, hangup) = Socket::new(stream);
        let io = tls::accept(socket, server.as_ref().filter(|_| !lacks_tls)).await?;
        let client = io.identity().map(|_| io.connect_info());
        Ok(Accepted { io, lacks_tls, hangup, client })
    }
}
