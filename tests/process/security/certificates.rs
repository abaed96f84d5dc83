//! Certificate authorities, and certificates for loopback addresses.

use std::path::{Path, PathBuf};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType, date_time_ymd};

/// A certificate authority and the file with its certificate.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(super) file: PathBuf,
}

fn loopback_params() -> CertificateParams {
    CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap()
}

impl Authority {
    pub(super) fn new(folder: &Path, name: &str) -> Authority {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let file = super::write_file(folder, &format!("{name}.pem"), params.self_signed(&key).unwrap().pem());
        Authority { issuer: Issuer::new(params, key), file }
    }

    /// Creates a certificate with an optional URI as subject alternative name. Writes `NAME.pem` and
    /// `NAME.key`.
    pub(super) fn sign(&self, folder: &Path, name: &str, uri: Option<&str>) -> (PathBuf, PathBuf) {
        let mut params = loopback_params();
        params.subject_alt_names.extend(uri.map(|uri| SanType::URI(uri.try_into().unwrap())));
        self.sign_params(folder, name, params)
    }

    /// Creates a certificate that expired in 2021.
    pub(super) fn sign_expired(&self, folder: &Path, name: &str) -> (PathBuf, PathBuf) {
        let mut params = loopback_params();
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
        self.sign_params(folder, name, params)
    }

    fn sign_params(&self, folder: &Path, name: &str, mut params: CertificateParams) -> (PathBuf, PathBuf) {
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
        (
            super::write_file(folder, &format!("{name}.pem"), certificate),
            super::write_file(folder, &format!("{name}.key"), key.serialize_pem()),
        )
    }
}
