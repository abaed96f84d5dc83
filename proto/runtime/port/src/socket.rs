//! A socket that reports the departure of its client, also while nothing reads it.
//!
//! The HTTP library notices the end of a connection only after it has read all earlier data. A stream of slow
//! requests can have megabytes of such data.

use std::borrow::Borrow;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotilla_platform::socket::HANGUP;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// In this time, a request can reach the end of its input, and report that its body is incomplete.
const HANGUP_DELAY: Duration = Duration::from_millis(3);

#[derive(Debug)]
pub(crate) struct Socket {
    reader: OwnedReadHalf,
    writer: Arc<OwnedWriteHalf>,
}

/// The default value never reports a hangup.
#[derive(Default)]
pub(crate) struct Hangup(Option<Arc<OwnedWriteHalf>>);

impl Hangup {
    /// Waits until the client has closed or reset the connection.
    pub(crate) async fn wait(&self) {
        let Some(socket) = &self.0 else { return std::future::pending().await };
        // Fails only if the runtime shuts down.
        if socket.ready(HANGUP).await.is_ok() {
            tokio::time::sleep(HANGUP_DELAY).await;
        }
    }
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> (Socket, Hangup) {
        let (reader, writer) = stream.into_split();
        let writer = Arc::new(writer);
        (Socket { reader, writer: writer.clone() }, Hangup(Some(writer)))
    }
}

impl Borrow<TcpStream> for Socket {
    fn borrow(&self) -> &TcpStream {
        self.reader.as_ref()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.reader.as_ref().poll_write_ready(cx))?;
            match self.writer.try_write_vectored(parts) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// The connection ends next, and dropping the writer shuts it down.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
