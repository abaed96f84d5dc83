//! A private certificate authority of an object store.

use std::path::Path;

use anyhow::{Context as _, ensure};
use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::{Certificate, ClientOptions};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// Certificates that the connections to a store accept in addition to those of the system. The default
/// contains none.
#[derive(Clone, Debug, Default)]
pub struct StoreCa(Vec<Certificate>);

impl StoreCa {
    /// Reads a PEM file with one or more certificates.
    ///
    /// # Errors
    /// If the file cannot be read, or contains no valid certificate.
    pub fn read(path: &Path) -> anyhow::Result<StoreCa> {
        let name = path.display();
        let pem = std::fs::read(path).with_context(|| format!("cannot read {name}"))?;
        let mut certificates = Vec::new();
        for der in CertificateDer::pem_slice_iter(&pem) {
            // The errors of the parser quote the file, which may be a private key.
            let der = der.ok().with_context(|| format!("{name} is not a valid PEM file"))?;
            certificates.push(Certificate::from_der(&der)?);
            // Otherwise only the first connection would find the problem.
            let added = rustls::RootCertStore::empty().add(der);
            added.with_context(|| format!("{name} contains an invalid certificate"))?;
        }
        ensure!(!certificates.is_empty(), "{name} contains no certificate in the PEM format");
        Ok(StoreCa(certificates))
    }
}

/// The builders of the stores accept client options only as a whole, which would replace those from the
/// environment.
impl HttpConnector for StoreCa {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = self.0.iter().cloned().fold(options.clone(), ClientOptions::with_root_certificate);
        ReqwestConnector::default().connect(&options)
    }
}
