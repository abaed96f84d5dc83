//! Accepts connections, and completes their TLS handshakes.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_security::tls;
use futures::{Stream, StreamExt as _};
use tokio::net::TcpStream;

/// Pause after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
}

impl Accepted<tls::Stream> {
    /// Accepts a client without TLS too, so that it receives an error that it can read.
    pub async fn open(stream: TcpStream, server: Option<tls::TlsServer>) -> io::Result<Self> {
        let lacks_tls = match &server {
            Some(server) => !server.is_requested_by(&stream).await?,
            None => false,
        };
        let io = tls::accept(stream, server.as_ref().filter(|_| !lacks_tls)).await?;
        Ok(Accepted { io, lacks_tls })
    }
}
