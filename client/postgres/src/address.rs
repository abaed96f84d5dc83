//! The URL of a server, its password and its TLS settings, with the names and the meanings of libpq.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use flotilla_proto::syncs::check_source;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::keys::split_escaped;

const PARAMETERS: [&str; 9] =
    ["host", "port", "user", "dbname", "options", "sslmode", "sslrootcert", "sslcert", "sslkey"];
const SSL_MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

/// The parameters of a connection, by name.
#[derive(Debug)]
pub(crate) struct Address(BTreeMap<String, String>);

impl Address {
    pub fn parse(url: &str) -> anyhow::Result<Address> {
        check_source(url)?;
        let (_, rest) = url.split_once("://").unwrap_or_default();
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (rest, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (user, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        ensure!(!rest.contains(','), "source: must have one host, which leads to the primary; got `{rest}`");
        let (host, port) = rest.rsplit_once(':').filter(|_| !rest.ends_with(']')).unwrap_or((rest, ""));
        let defaults = [("host", "localhost"), ("port", "5432"), ("user", "postgres"), ("sslmode", "prefer")];
        let parts =
            [("host", host.trim_matches(['[', ']'])), ("port", port), ("user", user), ("dbname", database)];
        let query = query.split('&').filter_map(|pair| pair.split_once('='));
        let mut parameters = BTreeMap::new();
        for (name, value) in
            defaults.into_iter().chain(parts).chain(query).filter(|(_, value)| !value.is_empty())
        {
            ensure!(
                PARAMETERS.contains(&name),
                "source: parameter `{name}` is not one of {}",
                PARAMETERS.join(", ")
            );
            let value = percent_encoding::percent_decode_str(value).decode_utf8_lossy();
            parameters.insert(name.to_owned(), value.into_owned());
        }
        let user = parameters["user"].clone();
        parameters.entry("dbname".to_owned()).or_insert(user);
        let mode = parameters["sslmode"].as_str();
        ensure!(
            SSL_MODES.contains(&mode),
            "source: sslmode must be one of {}, got `{mode}`",
            SSL_MODES.join(", ")
        );
        Ok(Address(parameters))
    }

    /// Returns an empty text for a missing parameter.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Reads the password again for each connection, so that a changed file needs no restart.
    pub fn password(&self) -> anyhow::Result<String> {
        if let Some(password) = std::env::var("PGPASSWORD").ok().filter(|password| !password.is_empty()) {
            return Ok(password);
        }
        let lines = match std::env::var_os("PGPASSFILE").map(PathBuf::from) {
            Some(file) => {
                std::fs::read_to_string(&file).with_context(|| format!("PGPASSFILE {}", file.display()))?
            }
            None => std::fs::read_to_string(std::env::home_dir().unwrap_or_default().join(".pgpass"))
                .unwrap_or_default(),
        };
        self.find_password(&lines).context(
            "a password is required: set PGPASSWORD, or add HOST:PORT:DATABASE:USER:PASSWORD to the file PGPASSFILE",
        )
    }

    fn find_password(&self, lines: &str) -> Option<String> {
        lines.lines().map(split_escaped).find_map(|fields| {
            let mut pairs = ["host", "port", "dbname", "user"].into_iter().zip(&fields);
            pairs
                .all(|(name, field)| field == "*" || field == self.get(name))
                .then(|| fields.get(4).cloned())?
        })
    }

    pub fn tls_config(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let provider = flotilla_security::tls::crypto_provider();
        let mode = self.get("sslmode");
        let authorities = match self.get("sslrootcert") {
            "" if mode == "verify-ca" => bail!("source: sslmode=verify-ca requires sslrootcert"),
            "" if mode != "verify-full" => None,
            "" | "system" => Some(rustls_native_certs::load_native_certs().certs),
            _ => Some(self.certificates("sslrootcert")?),
        };
        let verifier = ModeVerifier {
            authorities,
            checks_name: mode == "verify-full" || self.get("sslrootcert") == "system",
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        if self.get("sslcert").is_empty() {
            return Ok(Arc::new(builder.with_no_client_auth()));
        }
        let key = PrivateKeyDer::from_pem_file(self.get("sslkey"))
            .ok()
            .context("sslkey: is not a readable PEM file")?;
        Ok(Arc::new(builder.with_client_auth_cert(self.certificates("sslcert")?, key)?))
    }

    /// Omits the cause of an error, which can quote a file of the server.
    fn certificates(&self, name: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let certificates = CertificateDer::pem_file_iter(self.get(name)).and_then(Iterator::collect);
        certificates.ok().with_context(|| format!("{name}: `{}` is not a readable PEM file", self.get(name)))
    }
}

/// Verifies as much of a certificate as `sslmode` requires.
#[derive(Debug)]
struct ModeVerifier {
    authorities: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ModeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(authorities) = &self.authorities {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(authorities.iter().cloned());
            let parsed = ParsedCertificate::try_from(certificate)?;
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                chain,
                now,
                self.algorithms.all,
            )?;
            if self.checks_name {
                rustls::client::verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_line_has_the_password() {
        let address = Address::parse("postgres://a%40b@[::1]/shop").unwrap();
        let lines = "other:*:*:*:wrong\n*:5433:*:*:wrong\n\\:\\:1:5432:*:a@b:se\\:cret\n*:*:*:*:wrong";
        assert_eq!(address.find_password(lines).unwrap(), "se:cret");
    }

    #[test]
    fn errors_omit_the_password() {
        for url in [
            "postgres://a:secret@b/c",
            "postgres://a:x/?secret@b",
            "postgres://b?password=secret",
            "password=secret",
        ] {
            assert!(!format!("{:#}", Address::parse(url).unwrap_err()).contains("secret"));
        }
    }
}
