//! The security settings of a process, and the checks of their combinations.

use std::path::PathBuf;

use anyhow::Context as _;
use flotilla_security::jwt;
use flotilla_security::tls::{CertificatePair, CertificateRole, MemberCertificate, role_in_file};

use super::ProblemList;

/// `security.*`
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// File with API keys. `None`: clients cannot use API keys.
    pub api_keys_file: Option<PathBuf>,
    /// Shared secret for tokens with HS256 signature.
    pub jwt_hs_secret_file: Option<PathBuf>,
    /// Public key for tokens with RS256 signature.
    pub jwt_rs_public_key_file: Option<PathBuf>,
    /// Public key for tokens with ES256 signature.
    pub jwt_es_public_key_file: Option<PathBuf>,
    /// Required audience of tokens.
    pub jwt_audience: String,
    /// Required issuer of tokens; empty accepts any.
    pub jwt_issuer: String,
    /// Shared keys of the cluster members.
    pub cluster_key_file: Option<PathBuf>,
    /// Audit log file.
    pub audit_file: Option<PathBuf>,
    /// Largest size of the audit log file in bytes.
    pub audit_bytes_max: u64,
    /// Whether `/metrics` is served without credentials.
    pub metrics_open: bool,
    /// TLS files of the public API.
    pub tls: TlsFiles,
    /// TLS files for connections between cluster members.
    pub peer_tls: TlsFiles,
}

impl Options {
    /// Whether the public API requires credentials and is encrypted.
    pub fn is_public_api_protected(&self) -> bool {
        let jwt = &[&self.jwt_hs_secret_file, &self.jwt_rs_public_key_file, &self.jwt_es_public_key_file];
        let has_credentials = self.api_keys_file.is_some()
            || self.tls.ca_file.is_some()
            || jwt.iter().any(|file| file.is_some());
        has_credentials && self.tls.cert_file.is_some()
    }

    /// Whether the public API identifies its callers by keys or tokens.
    pub fn identifies_callers(&self) -> bool {
        self.api_keys_file.is_some() || self.jwt().is_configured()
    }

    /// Whether the ports of a node are protected by certificates.
    pub fn is_peer_port_protected(&self) -> bool {
        self.peer_tls.cert_file.is_some()
    }

    /// Checks combinations of keys, without reading files. `serves_api` is whether the process serves the public API.
    ///
    /// # Errors
    /// If a key requires another one. Contains all problems.
    pub fn check_keys(&self, serves_api: bool) -> anyhow::Result<()> {
        let mut problems = ProblemList::default();
        if serves_api {
            problems.record(self.tls.certificate("security.tls"));
            problems.record(self.jwt().check_audience().context("security.jwt"));
        }
        problems.record(self.peer_certificate());
        problems.into_result()
    }

    /// Returns the identity of the cluster member that uses these keys, if they contain credentials of one. The certificate
    /// determines the role.
    pub fn configured_member(&self) -> Option<MemberIdentity> {
        if self.cluster_key_file.is_none() && self.peer_tls.cert_file.is_none() {
            return None;
        }
        let role = self.peer_tls.cert_file.as_deref().and_then(role_in_file);
        Some(MemberIdentity { role: role.unwrap_or(CertificateRole::Node), host: None })
    }

    /// Returns a warning if other members may reject the certificate of this cluster member.
    pub fn certificate_warning(&self) -> Option<String> {
        let (own, ca_file) = self.peer_certificate().ok()??;
        let (role, host) = (CertificateRole::Router, None);
        let warning = MemberCertificate { own: &own, ca_file: &ca_file, role, host }.check().ok()?.warning?;
        Some(format!("security.peer_tls.cert_file: {}: {warning}", own.cert_file.display()))
    }

    /// Returns the certificate of a cluster member and the file of its authority, if they are set.
    pub(crate) fn peer_certificate(&self) -> anyhow::Result<Option<(CertificatePair, PathBuf)>> {
        let Some(certificate) = self.peer_tls.certificate("security.peer_tls")? else { return Ok(None) };
        let ca_file = self.peer_tls.ca_file.clone().context("security.peer_tls.ca_file is missing")?;
        Ok(Some((certificate, ca_file)))
    }

    pub(crate) fn jwt(&self) -> jwt::JwtOptions {
        jwt::JwtOptions {
            hs_secret_file: self.jwt_hs_secret_file.clone(),
            rs_public_key_file: self.jwt_rs_public_key_file.clone(),
            es_public_key_file: self.jwt_es_public_key_file.clone(),
            audience: self.jwt_audience.clone(),
            issuer: self.jwt_issuer.clone(),
        }
    }
}

/// The files of a TLS configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TlsFiles {
    /// Own certificate.
    pub cert_file: Option<PathBuf>,
    /// Private key of the certificate.
    pub key_file: Option<PathBuf>,
    /// Certificate authority of the other side.
    pub ca_file: Option<PathBuf>,
}

impl TlsFiles {
    /// Returns the own certificate with its key, if they are set.
    pub(crate) fn certificate(&self, section: &str) -> anyhow::Result<Option<CertificatePair>> {
        match (&self.cert_file, &self.key_file) {
            (Some(cert), Some(key)) => {
                Ok(Some(CertificatePair { cert_file: cert.clone(), key_file: key.clone() }))
            }
            (None, None) if self.ca_file.is_none() => Ok(None),
            (None, _) => anyhow::bail!("{section}.cert_file is missing: the other keys require it"),
            (_, None) => anyhow::bail!("{section}.key_file is missing: {section}.cert_file requires it"),
        }
    }
}

/// A process of a cluster, as the other members see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    /// Whether the process is a node or a router.
    pub role: CertificateRole,
    /// Host name or address under which other members connect to a node. `None`: unknown.
    pub host: Option<String>,
}
