//! Shared test fixtures: temporary files, and certificates of generated authorities.

mod certificates;
mod derived_tokens;
mod files;
mod member_certificate;
mod tls_connections;
mod tokens;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_proto::access::Authenticator as _;
use rcgen::{CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};
use tonic::codegen::http::{Extensions, HeaderMap, HeaderValue};

use crate::audit::AuditRecorder;
use crate::tls::CertificatePair;
use crate::{ClientAuthenticator, SecurityMetrics};

/// A temporary folder.
struct TestFolder(tempfile::TempDir);

impl TestFolder {
    fn new() -> TestFolder {
        TestFolder(tempfile::tempdir().unwrap())
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Replaces the file atomically.
    fn put(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let temporary = self.at("beside");
        std::fs::write(&temporary, text).unwrap();
        std::fs::rename(temporary, self.at(name)).unwrap();
        self.at(name)
    }
}

/// A certificate authority.
struct TestAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl TestAuthority {
    fn new() -> TestAuthority {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        TestAuthority { issuer: Issuer::new(params, key), pem }
    }

    /// Creates a certificate for loopback addresses with this URI, and writes it to `NAME.pem` and
    /// `NAME.key`.
    fn sign(&self, folder: &TestFolder, name: &str, uri: Option<&str>) -> CertificatePair {
        let mut params =
            CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        params.subject_alt_names.extend(uri.map(|uri| SanType::URI(uri.try_into().unwrap())));
        self.sign_params(folder, name, params)
    }

    fn sign_params(&self, folder: &TestFolder, name: &str, mut params: CertificateParams) -> CertificatePair {
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        CertificatePair {
            cert_file: folder.put(&format!("{name}.pem"), certificate.pem()),
            key_file: folder.put(&format!("{name}.key"), key.serialize_pem()),
        }
    }
}

fn metrics() -> SecurityMetrics {
    SecurityMetrics::new().unwrap()
}

fn callers() -> ClientAuthenticator {
    let recorder = AuditRecorder::new(None, metrics());
    let cluster_keys = crate::cluster_keys::ClusterKeys::default();
    ClientAuthenticator { keys: None, cluster_keys, tokens: None, needs_certificate: false, recorder }
}

/// Returns the name of the caller for a call with this header, or the error.
fn call(callers: &ClientAuthenticator, header: Option<(&'static str, &str)>) -> Result<String, String> {
    let mut headers = HeaderMap::new();
    if let Some((name, value)) = header {
        headers.insert(name, HeaderValue::from_str(value).unwrap());
    }
    let caller = callers.caller(&headers, &Extensions::new());
    caller.map(|caller| caller.name.clone()).map_err(|error| error.to_string())
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

#[tokio::test]
async fn secrets_are_hidden_in_debug_output() {
    let secret = crate::Secret::new("canary-canary".to_owned());
    let channel = tonic::transport::Endpoint::from_static("http://h").connect_lazy();
    let keyed = crate::AuthenticatedChannel::with_key(channel, &secret);
    assert!(!format!("{secret:?} {:?} {keyed:?}", Arc::new(secret.clone())).contains("canary"));
    assert!(
        secret.equals(b"canary-canary")
            && !secret.equals(b"canary-canarx")
            && !secret.equals(b"canary")
            && !secret.equals(b"")
    );
    let random = [crate::Secret::random(32).unwrap(), crate::Secret::random(32).unwrap()];
    assert!(random[0].expose().len() == 64 && random[0].expose() != random[1].expose());
}
