//! TLS connections and the identities in their certificates.
//!
//! [`TlsServer`] is the server side. [`accept`] performs the handshake of an accepted socket, with a timeout
//! of [`HANDSHAKE_MAX`], in the task of the connection. [`TlsClient`] is the client side. Only TLS 1.2 and
//! 1.3 are supported. Certificates, keys and authorities are read from PEM files and reloaded when these
//! change. Existing connections continue, and new ones use the new certificate.

mod files;
mod member_certificate;
mod stream;

use std::borrow::Borrow;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::codegen::http::Uri;
use webpki::EndEntityCert;

pub use self::member_certificate::{CertificateReport, MemberCertificate, role_in_file};
pub use self::stream::{Stream, Transport};
use crate::reload::Reload;
use crate::{FileError, Reloaded, SecurityMetrics, der};

/// Timeout of a handshake.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// First byte of a TLS handshake: the content type of its record.
const TLS_HANDSHAKE: u8 = 22;

/// Returns the cryptography of all TLS connections. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, adds a large C library to the first build")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The role of a cluster member, as stated in its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateRole {
    /// A shard node.
    Node,
    /// A router, which stores no records.
    Router,
}

impl CertificateRole {
    /// Returns the URI that represents the role in a certificate.
    pub fn uri(self) -> &'static str {
        match self {
            CertificateRole::Node => "flotilla://node",
            CertificateRole::Router => "flotilla://router",
        }
    }
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The common name, or the serial number if there is none.
    pub name: String,
    /// The role in the cluster, if any.
    pub role: Option<CertificateRole>,
}

impl Identity {
    /// Reads the subject of a certificate. The caller must have verified its signature.
    pub(crate) fn read(certificate: &CertificateDer<'_>) -> Option<Identity> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let common_name = der::common_name(certificate.subject());
        let name = common_name.map_or_else(|| with_colons(certificate.serial()), str::to_owned);
        Some(Identity {
            name,
            role: [CertificateRole::Node, CertificateRole::Router]
                .into_iter()
                .find(|role| certificate.valid_uri_names().any(|uri| uri == role.uri())),
        })
    }
}

/// Formats a serial number in hexadecimal with colons, as other tools do.
fn with_colons(serial: &[u8]) -> String {
    serial.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

/// Information about a connection. Stored in the extensions of its requests.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Address of the client.
    pub remote: Option<SocketAddr>,
    /// Subject of the client's certificate.
    pub identity: Option<Arc<Identity>>,
}

/// The PEM files of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificatePair {
    /// The certificate, including intermediate ones.
    pub cert_file: PathBuf,
    /// The private key.
    pub key_file: PathBuf,
}

/// Whether clients need a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients need no certificate.
    NotRequested,
    /// Clients may present a certificate of these authorities (PEM). Calls can require one.
    Optional(PathBuf),
    /// Clients must present a certificate of these authorities (PEM).
    Required(PathBuf),
}

/// The TLS configuration of a server.
#[derive(Clone, Debug)]
pub struct TlsServer {
    config: Arc<Reloaded<ServerConfig>>,
    metrics: SecurityMetrics,
}

impl TlsServer {
    /// Reads the files.
    ///
    /// # Errors
    /// A file is invalid, or the key does not fit the certificate.
    pub fn new(
        own: &CertificatePair,
        clients: &ClientCertificates,
        metrics: SecurityMetrics,
    ) -> Result<TlsServer, FileError> {
        let mut files = vec![own.cert_file.clone(), own.key_file.clone()];
        let is_required = matches!(clients, ClientCertificates::Required(_));
        if let ClientCertificates::Optional(authorities) | ClientCertificates::Required(authorities) = clients
        {
            files.push(authorities.clone());
        }
        let config = Reloaded::open("certificates", files, move |all| files::server(all, is_required))?;
        Ok(TlsServer { config, metrics })
    }

    /// Returns the configuration, for reloading it when its files change.
    pub fn watched(&self) -> Arc<dyn Reload> {
        self.config.clone()
    }

    /// Whether the client starts a TLS handshake. Waits for its first byte, which stays unread.
    ///
    /// # Errors
    /// The connection fails, or the client sends nothing for [`HANDSHAKE_MAX`].
    pub async fn is_requested_by(&self, socket: &TcpStream) -> io::Result<bool> {
        // If the client has closed the connection, the byte remains unchanged, and the handshake returns the
        // error.
        let mut first_byte = [TLS_HANDSHAKE];
        let peeked = tokio::time::timeout(HANDSHAKE_MAX, socket.peek(&mut first_byte)).await;
        let is_tls = peeked
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map(|_| first_byte == [TLS_HANDSHAKE]);
        if !matches!(is_tls, Ok(true)) {
            self.metrics.handshakes_failed.inc();
        }
        is_tls
    }

    async fn handshake<S: Transport + Borrow<TcpStream>>(&self, socket: S) -> io::Result<Stream> {
        let acceptor = TlsAcceptor::from(self.config.get());
        let accepted = tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(socket)).await;
        accepted
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map(TlsStream::Server)
            .map(Stream::tls)
            .inspect_err(|error| {
                self.metrics.handshakes_failed.inc();
                tracing::debug!(%error, "a TLS handshake failed");
            })
    }
}

/// Opens a connection on an accepted socket, with TLS if `server` is given.
///
/// # Errors
/// The handshake fails or times out.
pub async fn accept<S: Transport + Borrow<TcpStream>>(
    socket: S,
    server: Option<&TlsServer>,
) -> io::Result<Stream> {
    // Disable Nagle's algorithm, because responses are written as whole messages.
    S::borrow(&socket).set_nodelay(true)?;
    match server {
        Some(server) => server.handshake(socket).await,
        None => Ok(Stream::plain(socket)),
    }
}

/// Configuration of outgoing TLS connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsClientOptions {
    /// PEM file of the trusted authorities.
    pub ca_file: PathBuf,
    /// Certificate to present if the server requests one.
    pub own: Option<CertificatePair>,
    /// Role that the server's certificate must contain.
    pub expected_role: Option<CertificateRole>,
}

/// Opens outgoing TLS connections and checks the role of the server.
#[derive(Clone, Debug)]
pub struct TlsClient {
    config: Arc<Reloaded<ClientConfig>>,
    expects: Option<CertificateRole>,
}

impl TlsClient {
    /// Reads the files.
    ///
    /// # Errors
    /// A file is invalid, or the key does not fit the certificate.
    pub fn new(options: &TlsClientOptions) -> Result<TlsClient, FileError> {
        let mut files = vec![options.ca_file.clone()];
        if let Some(own) = &options.own {
            files.extend([own.cert_file.clone(), own.key_file.clone()]);
        }
        let config = Reloaded::open("certificates", files, files::client)?;
        Ok(TlsClient { config, expects: options.expected_role })
    }

    /// Returns the configuration, for reloading it when its files change.
    pub fn watched(&self) -> Arc<dyn Reload> {
        self.config.clone()
    }

    async fn connect(self, uri: Uri) -> io::Result<TokioIo<Stream>> {
        let invalid_input =
            |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{uri}: {reason}"));
        let host =
            uri.host().ok_or_else(|| invalid_input("contains no host"))?.trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or(443);
        let name = ServerName::try_from(host.clone()).map_err(|_| invalid_input("contains no host"))?;
        let socket = TcpStream::connect((host.as_str(), port)).await?;
        socket.set_nodelay(true)?;
        let connected = TlsConnector::from(self.config.get()).connect(name, socket).await;
        let connected = connected.map_err(|error| explain_handshake_error(error, &uri))?;
        let stream = Stream::tls(TlsStream::Client(connected));
        let role = stream.identity().and_then(|identity| identity.role);
        match self.expects {
            Some(expected) if role != Some(expected) => {
                Err(invalid_input(&format!("its certificate does not contain the URI {}", expected.uri())))
            }
            _ => Ok(TokioIo::new(stream)),
        }
    }
}

/// Replaces the error of a handshake by one that names the reason. Its text does not contain the time, so it
/// stays the same until the reason changes.
fn explain_handshake_error(error: io::Error, uri: &Uri) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let reason = match cause {
        // A server without TLS answers with text, which is no TLS record.
        Some(rustls::Error::InvalidMessage(_)) => {
            let address = uri.authority().map_or("the server", |authority| authority.as_str());
            format!("{address} does not use TLS: use http:// instead of https://")
        }
        Some(rustls::Error::InvalidCertificate(reason)) => describe_server_certificate(reason),
        _ => return error,
    };
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

/// Describes why this process does not accept the certificate of a server.
fn describe_server_certificate(reason: &CertificateError) -> String {
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the certificate of the server has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the certificate of the server is not valid yet".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "no authority in the CA file has signed the certificate of the server".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "the certificate of the server is not valid for {}, but for {}",
            expected.to_str(),
            member_certificate::host_names(presented)
        ),
        other => format!("the certificate of the server is invalid: {other}"),
    }
}

/// Returns the reason if a connection failed because of the settings or the certificates of one side, so that
/// retries do not help.
pub fn permanent_reason(error: &io::Error) -> Option<String> {
    let is_permanent = matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData);
    certificate_rejection(error).map(str::to_owned).or_else(|| is_permanent.then(|| error.to_string()))
}

/// Returns the reason if `error` means that the server rejected the certificate of the client, or requires
/// one.
fn certificate_rejection(error: &io::Error) -> Option<&'static str> {
    let rustls::Error::AlertReceived(alert) = error.get_ref()?.downcast_ref::<rustls::Error>()? else {
        return None;
    };
    match alert {
        AlertDescription::CertificateRequired => Some(
            "a client certificate is required; if this is the port for other nodes, use the address of a router",
        ),
        AlertDescription::CertificateExpired => Some(
            "the server rejects the client certificate: the server's time is outside its period of validity",
        ),
        AlertDescription::UnknownCA => {
            Some("the server rejects the client certificate: it does not trust the authority that signed it")
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied
        | AlertDescription::DecryptError => Some("the server rejects the client certificate"),
        _ => None,
    }
}

impl tower::Service<Uri> for TlsClient {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Stream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}
