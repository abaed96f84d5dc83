//! Converts PEM files to *rustls* configurations.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use zeroize::Zeroizing;

type Bytes = Zeroizing<Vec<u8>>;

pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err("a certificate file is damaged or contains no certificate".to_owned()),
    }
}

pub(super) fn authorities(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut store = RootCertStore::empty();
    for certificate in certificates(pem)? {
        store.add(certificate).map_err(|error| format!("invalid authority certificate: {error}"))?;
    }
    Ok(store)
}

fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| "a key file is damaged or has no PEM key".to_owned())
}

fn pair_error(error: rustls::Error) -> String {
    match error {
        rustls::Error::InconsistentKeys(_) => "the private key does not belong to the certificate".to_owned(),
        error => format!("invalid certificate or key: {error}"),
    }
}

/// Builds the server configuration from a certificate, its key, and the authorities of client certificates,
/// if any.
pub(super) fn server(files: &[Bytes], is_required: bool) -> Result<ServerConfig, String> {
    let [own, secret, rest @ ..] = files else { return Err("files are missing".to_owned()) };
    let provider = Arc::new(super::crypto_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let builder = match rest.first() {
        Some(pem) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(authorities(pem)?), provider);
            let verifier = if is_required { verifier } else { verifier.allow_unauthenticated() };
            builder.with_client_cert_verifier(verifier.build().map_err(|error| error.to_string())?)
        }
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_single_cert(certificates(own)?, key(secret)?).map_err(pair_error)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Builds the client configuration from the authorities of servers, and a certificate with its key, if any.
pub(super) fn client(files: &[Bytes]) -> Result<ClientConfig, String> {
    let [trusted, own @ ..] = files else { return Err("files are missing".to_owned()) };
    let builder = ClientConfig::builder_with_provider(Arc::new(super::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let builder = builder.with_root_certificates(authorities(trusted)?);
    let mut config = match own {
        [own, secret] => {
            builder.with_client_auth_cert(certificates(own)?, key(secret)?).map_err(pair_error)?
        }
        _ => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}
