//! The security settings of a process, and the checks of their combinations.

use std::path::PathBuf;

use anyhow::Context as _;
use flotilla_security::jwt;
use flotilla_security::oidc::IssuerConfig;
use flotilla_security::tls::{CertificatePair, CertificateRole, MemberCertificate, role_in_file};
use itertools::Itertools as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use smart_default::SmartDefault;

use super::named_entries::parse_entries;
use super::problem_list::ProblemList;
use super::units::{KIB, MIB, TIB};

/// `security.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Options {
    /// File with API keys, as written by `flotilla keys`. Every caller then needs one. Used by up and router,
    /// and by nodes for /metrics.
    #[schemars(extend("format" = "path"))]
    pub api_keys_file: Option<PathBuf>,
    /// Signed tokens.
    pub jwt: Jwt,
    /// Providers of OpenID Connect, with the rules that map the claims of their tokens to rights.
    #[schemars(extend("format" = "issuers"))]
    pub oidc: Option<String>,
    /// File with the shared keys of nodes and routers. They send the first line and accept every line.
    #[schemars(extend("format" = "path"))]
    pub cluster_key_file: Option<PathBuf>,
    /// File for the audit log: one JSON line for each administrative or rejected call.
    #[schemars(extend("format" = "path"))]
    pub audit_file: Option<PathBuf>,
    /// Size at which the audit file is renamed to FILE.1 and a new one is created.
    #[default(64 * MIB)]
    #[schemars(range(min = 4 * KIB, max = TIB), extend("unit" = "bytes"))]
    pub audit_bytes_max: u64,
    /// Whether /metrics is served without credentials if other calls require them. It names collections,
    /// tenants and nodes.
    pub metrics_open: bool,
    /// TLS files of the public API.
    pub tls: TlsFiles,
    /// TLS files for connections between cluster members.
    pub peer_tls: PeerTlsFiles,
}

/// `security.jwt.*`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Jwt {
    /// Shared secret for tokens with HS256 signature, at least 32 bytes.
    #[schemars(extend("format" = "path"))]
    pub hs_secret_file: Option<PathBuf>,
    /// Public keys (PEM) for tokens with RS256 signature.
    #[schemars(extend("format" = "path"))]
    pub rs_public_key_file: Option<PathBuf>,
    /// Public keys (PEM) for tokens with ES256 signature.
    #[schemars(extend("format" = "path"))]
    pub es_public_key_file: Option<PathBuf>,
    /// Required audience (aud) of tokens. Must be set if tokens are used.
    pub audience: Option<String>,
    /// Required issuer (iss) of tokens. Without it, any issuer with the key is accepted.
    pub issuer: Option<String>,
}

/// `security.tls.*`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TlsFiles {
    /// Certificate (PEM) of the public API. Enables TLS. Used by up and router.
    #[schemars(extend("format" = "path"))]
    pub cert_file: Option<PathBuf>,
    /// Private key (PEM) of this certificate.
    #[schemars(extend("format" = "path"))]
    pub key_file: Option<PathBuf>,
    /// Certificate authorities (PEM) for client certificates. If set, every call requires a client
    /// certificate.
    #[schemars(extend("format" = "path"))]
    pub client_ca_file: Option<PathBuf>,
}

/// `security.peer_tls.*`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PeerTlsFiles {
    /// Certificate (PEM) for connections between cluster members. Contains flotilla://node or
    /// flotilla://router as a URI.
    #[schemars(extend("format" = "path"))]
    pub cert_file: Option<PathBuf>,
    /// Private key (PEM) of this certificate.
    #[schemars(extend("format" = "path"))]
    pub key_file: Option<PathBuf>,
    /// Certificate authority (PEM) of the cluster members.
    #[schemars(extend("format" = "path"))]
    pub ca_file: Option<PathBuf>,
}

impl Options {
    /// Whether the public API requires credentials and is encrypted.
    pub fn is_public_api_protected(&self) -> bool {
        self.requires_credentials() && self.tls.cert_file.is_some()
    }

    /// Whether the public API requires a key, a token or a client certificate.
    pub(crate) fn requires_credentials(&self) -> bool {
        self.identifies_callers() || self.tls.client_ca_file.is_some()
    }

    /// Whether the public API identifies its callers by keys or tokens.
    pub fn identifies_callers(&self) -> bool {
        self.api_keys_file.is_some() || self.jwt().is_configured() || self.oidc.is_some()
    }

    /// Whether a rule of an issuer assigns a tenant.
    pub(crate) fn assigns_tenants(&self) -> bool {
        let issuers = self.oidc.as_deref().and_then(|text| parse_issuers(text).ok()).unwrap_or_default();
        issuers.iter().flat_map(|(_, config)| &config.rules).any(|rule| rule.tenant.is_some())
    }

    /// Whether the ports of a node are protected by certificates.
    pub fn is_peer_port_protected(&self) -> bool {
        self.peer_tls.cert_file.is_some()
    }

    /// Checks combinations of keys, without reading files. `serves_api` is whether the process serves the
    /// public API.
    ///
    /// # Errors
    /// If a key requires another one. Contains all problems.
    pub fn check_keys(&self, serves_api: bool) -> anyhow::Result<()> {
        let mut problems = ProblemList::default();
        if serves_api {
            problems.record(self.tls.certificate());
            problems.record(self.jwt().check_audience().context("security.jwt"));
        }
        problems.record(self.peer_certificate());
        problems.into_result()
    }

    /// Returns the identity of the cluster member that uses these keys, if they contain credentials of one.
    /// The certificate determines the role.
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
        let role = CertificateRole::Router;
        let host = None;
        let warning = MemberCertificate { own: &own, ca_file: &ca_file, role, host }.check().ok()?.warning?;
        Some(format!("security.peer_tls.cert_file: {}: {warning}", own.cert_file.display()))
    }

    /// Returns the certificate of a cluster member and the file of its authority, if they are set.
    pub(crate) fn peer_certificate(&self) -> anyhow::Result<Option<(CertificatePair, PathBuf)>> {
        let PeerTlsFiles { cert_file, key_file, ca_file } = &self.peer_tls;
        let Some(certificate) = certificate_pair("security.peer_tls", cert_file, key_file, ca_file)? else {
            return Ok(None);
        };
        let ca_file = ca_file.clone().context("security.peer_tls.ca_file is missing")?;
        Ok(Some((certificate, ca_file)))
    }

    pub(crate) fn jwt(&self) -> jwt::JwtOptions {
        jwt::JwtOptions {
            hs_secret_file: self.jwt.hs_secret_file.clone(),
            rs_public_key_file: self.jwt.rs_public_key_file.clone(),
            es_public_key_file: self.jwt.es_public_key_file.clone(),
            audience: self.jwt.audience.clone().unwrap_or_default(),
            issuer: self.jwt.issuer.clone().unwrap_or_default(),
        }
    }
}

/// Parses `security.oidc`. Returns the issuers in the order of their names.
pub(crate) fn parse_issuers(text: &str) -> Result<Vec<(String, IssuerConfig)>, String> {
    let issuers = parse_entries(text, IssuerConfig::check)?;
    // An empty limit of a rule would otherwise mean that the rule has none.
    if let Some(name) = empty_setting(&serde_json::from_str(text).unwrap_or_default()) {
        return Err(format!("{name}: is empty: set a value, or remove it"));
    }
    if issuers.is_empty() {
        return Err("must contain at least one issuer".to_owned());
    }
    if let Some(issuer) = issuers.iter().map(|(_, config)| &config.issuer).duplicates().next() {
        return Err(format!("two entries have the issuer {issuer}: combine their audiences and rules"));
    }
    Ok(issuers)
}

fn empty_setting(settings: &Json) -> Option<&String> {
    match settings {
        Json::Array(entries) => entries.iter().find_map(empty_setting),
        Json::Object(fields) => fields
            .iter()
            .find_map(|(name, value)| if value.is_null() { Some(name) } else { empty_setting(value) }),
        _ => None,
    }
}

impl TlsFiles {
    /// Returns the certificate with its key, if they are set.
    pub(crate) fn certificate(&self) -> anyhow::Result<Option<CertificatePair>> {
        certificate_pair("security.tls", &self.cert_file, &self.key_file, &self.client_ca_file)
    }
}

fn certificate_pair(
    section: &str,
    cert_file: &Option<PathBuf>,
    key_file: &Option<PathBuf>,
    ca_file: &Option<PathBuf>,
) -> anyhow::Result<Option<CertificatePair>> {
    match (cert_file.clone(), key_file.clone()) {
        (Some(cert_file), Some(key_file)) => Ok(Some(CertificatePair { cert_file, key_file })),
        (None, None) if ca_file.is_none() => Ok(None),
        (None, _) => anyhow::bail!("{section}.cert_file is missing: the other keys require it"),
        (_, None) => anyhow::bail!("{section}.key_file is missing: {section}.cert_file requires it"),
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
