//! A connection with or without TLS, and the identity of the other side.

use std::borrow::Borrow;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

use super::{Connection, Identity};

/// The bytes of a connection in both directions.
pub trait Transport: AsyncRead + AsyncWrite + std::fmt::Debug + Unpin + Send + Sync + 'static {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Unpin + Send + Sync + 'static> Transport for T {}

/// A connection with or without TLS.
#[derive(Debug)]
pub struct Stream {
    transport: Pin<Box<dyn Transport>>,
    connection: Connection,
}

impl Stream {
    /// Creates a connection without TLS.
    pub fn plain<S: Transport + Borrow<TcpStream>>(socket: S) -> Stream {
        let connection = Connection { remote: S::borrow(&socket).peer_addr().ok(), identity: None };
        Stream { transport: Box::pin(socket), connection }
    }

    pub(super) fn tls<S: Transport + Borrow<TcpStream>>(stream: TlsStream<S>) -> Stream {
        let (socket, session) = stream.get_ref();
        let first = session.peer_certificates().and_then(|all| all.first());
        let identity = first.and_then(Identity::read).map(Arc::new);
        let connection = Connection { remote: S::borrow(socket).peer_addr().ok(), identity };
        Stream { transport: Box::pin(stream), connection }
    }

    /// Returns the subject of the other side's certificate, if any.
    pub fn identity(&self) -> Option<&Identity> {
        self.connection.identity.as_deref()
    }
}

impl Connected for Stream {
    type ConnectInfo = Connection;

    fn connect_info(&self) -> Connection {
        self.connection.clone()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.transport.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.transport.as_mut().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.transport.as_mut().poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport.as_mut().poll_shutdown(cx)
    }
}
