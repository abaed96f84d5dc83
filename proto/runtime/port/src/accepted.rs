//! An accepted connection, after its TLS handshake.

use std::io;

use flotilla_security::tls;
use tokio::net::TcpStream;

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
