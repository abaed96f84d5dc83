//! Client authentication and TLS settings.

use std::path::PathBuf;

use flotilla_security::tls::{CertificatePair, TlsClient, TlsClientOptions};
use flotilla_security::{AuthenticatedChannel, Secret};
use tonic::transport::Channel;

use crate::{Error, ErrorKind, Result};

/// Credentials of a client. The default uses neither TLS nor an API key.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// API key or signed token, sent with each call.
    pub api_key: Option<Secret>,
    /// CA certificates (PEM) to verify the server. Required for `https://`.
    pub ca_file: Option<PathBuf>,
    /// Client certificate and private key (PEM), for servers that require mutual TLS.
    pub client_cert: Option<(PathBuf, PathBuf)>,
}

/// Loaded credentials, used to open channels.
#[derive(Debug)]
pub(crate) struct LoadedCredentials {
    key: Option<Secret>,
    pub(crate) dialer: Option<TlsClient>,
}

impl Credentials {
    /// Loads the certificate files.
    pub(crate) fn read(&self) -> Result<LoadedCredentials> {
        let client_certificate = self
            .client_cert
            .as_ref()
            .map(|(cert, key)| CertificatePair { cert_file: cert.clone(), key_file: key.clone() });
        if client_certificate.is_some() && self.ca_file.is_none() {
            return Err(invalid("a client certificate also requires a CA file to verify the server"));
        }
        let options = self.ca_file.clone().map(|ca_file| TlsClientOptions {
            ca_file,
            own: client_certificate,
            expected_role: None,
        });
        let dialer = options.as_ref().map(TlsClient::new).transpose().map_err(invalid)?;
        Ok(LoadedCredentials { key: self.api_key.clone(), dialer })
    }
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::FixRequest, reason.to_string())
}

impl LoadedCredentials {
    /// Returns the TLS connector for this address, or `None` for `http://`.
    pub(crate) fn dialer(&self, url: &str) -> Result<Option<TlsClient>> {
        let is_encrypted = url.to_ascii_lowercase().starts_with("https:");
        match &self.dialer {
            Some(dialer) if is_encrypted => Ok(Some(dialer.clone())),
            Some(_) => Err(invalid(format!("`{url}` is not encrypted, but a CA file is set: use https://"))),
            None if is_encrypted => {
                Err(invalid(format!("`{url}` requires a CA file to verify the server (--tls-ca)")))
            }
            None => Ok(None),
        }
    }

    /// Wraps a channel so that each call sends the API key.
    pub(crate) fn authenticated(&self, channel: Channel) -> Result<AuthenticatedChannel> {
        match &self.key {
            Some(key) => AuthenticatedChannel::with_key(channel, key).map_err(invalid),
            None => Ok(channel.into()),
        }
    }
}
