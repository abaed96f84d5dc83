//! Finds out why a server closes the connections of a client without a response.
//!
//! A channel reports only that its connection was closed, which may be temporary. But with TLS 1.3, a server
//! also rejects the certificate of a client in this way, because the handshake of the client has already
//! ended. And a program with another protocol closes the connection after the first bytes. A probe opens a
//! separate connection and reads the first bytes of the server.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::codegen::Service as _;
use tonic::codegen::http::Uri;

use crate::tls::{Stream, TlsClient, permanent_reason};

/// The first bytes of an HTTP/2 client: the preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Size of the header of an HTTP/2 frame. Its fourth byte contains the type.
const FRAME_HEADER_BYTES: usize = 9;
/// Type of the first frame of an HTTP/2 server.
const SETTINGS: u8 = 4;
/// Status codes of a proxy that reaches no server or is overloaded.
const TEMPORARY_CODES: [&[u8; 3]; 4] = [b"429", b"502", b"503", b"504"];
const TIMEOUT: Duration = Duration::from_secs(2);

/// The address of a server, and the TLS settings of the client.
#[derive(Debug)]
pub struct ConnectionProbe {
    url: String,
    tls: Option<TlsClient>,
}

impl ConnectionProbe {
    /// Creates a probe for the server at `url`.
    pub fn new(url: &str, tls: Option<TlsClient>) -> ConnectionProbe {
        ConnectionProbe { url: url.to_owned(), tls }
    }

    /// Returns the address of the server.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Opens a connection. Returns the reason if the server does not accept the client, so that retries do
    /// not help.
    pub async fn rejection(&self) -> Option<String> {
        match tokio::time::timeout(TIMEOUT, self.is_available()).await.ok()? {
            Ok(true) => None,
            Ok(false) => Some("another program uses this port".to_owned()),
            Err(error) => permanent_reason(&error),
        }
    }

    /// Whether the server uses HTTP/2, or is a proxy that may soon reach such a server.
    pub async fn is_available(&self) -> io::Result<bool> {
        let uri: Uri = self.url.parse().map_err(io::Error::other)?;
        let mut stream = match self.tls.clone() {
            Some(mut tls) => tls.call(uri).await?.into_inner(),
            None => {
                let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
                Stream::plain(TcpStream::connect((host, uri.port_u16().unwrap_or(80))).await?)
            }
        };
        // The server may have closed the connection already. Then its last bytes contain the reason.
        let _ = stream.write_all(PREFACE).await;
        let _ = stream.flush().await;
        let mut header = [0; FRAME_HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        if !header.starts_with(b"HTTP/1.") {
            return Ok(header[3] == SETTINGS);
        }
        // The status code follows `HTTP/1.1 `, which is as long as the header of a frame.
        let mut code = [0; 3];
        stream.read_exact(&mut code).await?;
        Ok(TEMPORARY_CODES.contains(&&code))
    }
}
