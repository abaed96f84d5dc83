//! A connection with or without TLS, and the identity of the other side.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsStream, client, server};
use tonic::transport::server::Connected;

use super::{Connection, Identity};

#[derive(Debug)]
enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// A connection with or without TLS.
#[derive(Debug)]
pub struct Stream {
    transport: Transport,
    connection: Connection,
}

impl Stream {
    /// Creates a connection without TLS.
    pub fn plain(socket: TcpStream) -> Stream {
        let connection = Connection { remote: socket.peer_addr().ok(), identity: None };
        Stream { transport: Transport::Plain(socket), connection }
    }

    pub(super) fn accepted(stream: server::TlsStream<TcpStream>) -> Stream {
        Stream::tls(TlsStream::Server(stream))
    }

    pub(super) fn connected(stream: client::TlsStream<TcpStream>) -> Stream {
        Stream::tls(TlsStream::Client(stream))
    }

    fn tls(stream: TlsStream<TcpStream>) -> Stream {
        let (socket, session) = stream.get_ref();
        let first = session.peer_certificates().and_then(|all| all.first());
        let identity = first.and_then(Identity::read).map(Arc::new);
        let connection = Connection { remote: socket.peer_addr().ok(), identity };
        Stream { transport: Transport::Tls(Box::new(stream)), connection }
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
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_read(context, buf),
            Transport::Tls(stream) => Pin::new(stream.as_mut()).poll_read(context, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Transport::Tls(stream) => Pin::new(stream.as_mut()).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
            Transport::Tls(stream) => Pin::new(stream.as_mut()).poll_write_vectored(context, buffers),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.transport {
            Transport::Plain(stream) => stream.is_write_vectored(),
            Transport::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_flush(context),
            Transport::Tls(stream) => Pin::new(stream.as_mut()).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Transport::Tls(stream) => Pin::new(stream.as_mut()).poll_shutdown(context),
        }
    }
}
