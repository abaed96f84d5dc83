//! TLS as in libpq. Unlike the web, PostgreSQL's manual uses self-signed certificates, those of version 1,
//! and common names, which `rustls` alone refuses.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use ring::digest::{self, Algorithm};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::{rfc5280, rfc5912};
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, NameConstraints, SubjectAltName};
use x509_cert::{Certificate, TbsCertificate, Version};

use crate::address::{Address, default_file};

pub(crate) const REMEDY: &str = "TLS has failed. The file sslrootcert must contain the root authority of the \
    server's certificate, and for verify-full, that certificate must name the host. One of version 1 must be \
    signed by the root itself";

pub(crate) fn client_config(address: &Address) -> anyhow::Result<Arc<ClientConfig>> {
    let provider = flotilla_security::tls::crypto_provider();
    let mode = address.get("sslmode");
    let authorities = match address.get("sslrootcert") {
        "" if mode == "verify-ca" => bail!("source: sslmode=verify-ca requires sslrootcert"),
        "" if mode != "verify-full" => None,
        "" | "system" => Some(rustls_native_certs::load_native_certs().certs),
        _ => Some(certificates(address, "sslrootcert")?),
    };
    if let Some(file) = default_file("root.crl").filter(|_| authorities.is_some()) {
        bail!("lists of revoked certificates are not supported: move `{file}` away");
    }
    let verifier = ModeVerifier {
        authorities,
        checks_name: mode == "verify-full",
        algorithms: provider.signature_verification_algorithms,
    };
    let versions = if address.get("ssl_min_protocol_version") == "TLSv1.3" { 1 } else { 2 };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13, &TLS12][..versions])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    if address.get("sslcert").is_empty() {
        return Ok(Arc::new(builder.with_no_client_auth()));
    }
    let key = PrivateKeyDer::from_pem_file(address.get("sslkey"));
    let key = key.ok().context("sslkey: is not a readable PEM file without a passphrase")?;
    // Only the server has to understand this certificate, which can have version 1.
    let key = builder.crypto_provider().key_provider.load_private_key(key)?;
    let identity = rustls::sign::CertifiedKey::new(certificates(address, "sslcert")?, key);
    Ok(Arc::new(builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(identity)))))
}

/// Omits the cause of an error, which can quote a file of the server.
fn certificates(address: &Address, name: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let file = address.get(name);
    let certificates: Vec<_> =
        CertificateDer::pem_file_iter(file).and_then(Iterator::collect).unwrap_or_default();
    ensure!(!certificates.is_empty(), "{name}: `{file}` is not a readable PEM file");
    Ok(certificates)
}

/// Returns the data of the channel binding `tls-server-end-point` (RFC 5929), if the certificate defines it.
pub(crate) fn end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let algorithm: &'static Algorithm = match parse(certificate).ok()?.signature_algorithm().oid {
        rfc5912::SHA_1_WITH_RSA_ENCRYPTION
        | rfc5912::SHA_256_WITH_RSA_ENCRYPTION
        | rfc5912::ECDSA_WITH_SHA_256 => &digest::SHA256,
        rfc5912::SHA_384_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_384 => &digest::SHA384,
        rfc5912::SHA_512_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_512 => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(algorithm, certificate).as_ref().to_vec())
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)
}

fn is_current(certificate: &TbsCertificate, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let [first, last] =
        [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
    (first..=last).contains(&now.as_secs())
}

fn limits_names(certificate: &TbsCertificate) -> bool {
    !matches!(certificate.get_extension::<NameConstraints>(), Ok(None))
}

fn has_signed<'a>(
    signer: &TbsCertificate,
    algorithms: impl IntoIterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.subject_public_key_info().subject_public_key.raw_bytes();
    algorithms.into_iter().any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// The common name counts only if the certificate has no alternative name of the host's kind.
fn names_host(certificate: &TbsCertificate, host: &str, allows_common_name: bool) -> bool {
    let matches = |name: &str| {
        let wildcard = name.strip_prefix("*.").zip(host.split_once('.').map(|(_, domain)| domain));
        let (name, host) = wildcard.unwrap_or((name, host));
        name.eq_ignore_ascii_case(host)
    };
    let Ok(names) = certificate.get_extension::<SubjectAltName>() else { return false };
    let names = names.map(|(_, names)| names.0).unwrap_or_default();
    let ip = host.parse::<IpAddr>().ok().map(GeneralName::from);
    let is_own_kind = |name: &GeneralName| match ip {
        Some(_) => matches!(name, GeneralName::IpAddress(_)),
        None => matches!(name, GeneralName::DnsName(_)),
    };
    let common_name = certificate.subject().common_name().ok().flatten();
    names.iter().any(|name| match name {
        GeneralName::DnsName(name) => matches(name.as_str()),
        other => Some(other) == ip.as_ref(),
    }) || allows_common_name
        && !names.iter().any(is_own_kind)
        && common_name.is_some_and(|name| matches(&name.value()))
}

/// Verifies as much of a certificate as `sslmode` requires.
#[derive(Debug)]
struct ModeVerifier {
    authorities: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ModeVerifier {
    /// Whether the certificate is this root itself, or has version 1 and the signature of this root.
    fn is_trusted_directly(&self, leaf: &Certificate, der: &[u8], root: &Certificate) -> bool {
        let (own, signer) = (leaf.tbs_certificate(), root.tbs_certificate());
        if leaf == root {
            let purposes = own.get_extension::<ExtendedKeyUsage>();
            let serves =
                |(_, purposes): (bool, ExtendedKeyUsage)| purposes.0.contains(&rfc5280::ID_KP_SERVER_AUTH);
            return purposes.is_ok_and(|purposes| purposes.is_none_or(serves));
        }
        let is_authority = signer.version() == Version::V1
            || matches!(signer.get_extension(), Ok(Some((_, BasicConstraints { ca: true, .. }))));
        // Encoding the parsed certificate again could change the signed bytes.
        let signed = Vec::<AnyRef<'_>>::from_der(der).ok().and_then(|parts| parts.first()?.to_der().ok());
        own.version() == Version::V1
            && is_authority
            && !limits_names(signer)
            && own.issuer() == signer.subject()
            && signed.is_some_and(|signed| {
                has_signed(signer, self.algorithms.all, &signed, leaf.signature().raw_bytes())
            })
    }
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
        let Some(authorities) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        let leaf = parse(certificate)?;
        if !is_current(leaf.tbs_certificate(), now) {
            return Err(CertificateError::Expired.into());
        }
        // OpenSSL trusts only the current, self-signed authorities. The others can complete a chain.
        let mut roots = RootCertStore::empty();
        let mut chain = chain.to_vec();
        let mut is_trusted = false;
        for (der, authority) in authorities.iter().filter_map(|der| Some((der, parse(der).ok()?))) {
            let fields = authority.tbs_certificate();
            if fields.subject() != fields.issuer() {
                chain.push(der.clone());
            } else if is_current(fields, now) {
                is_trusted |= self.is_trusted_directly(&leaf, certificate, &authority);
                roots.add_parsable_certificates([der.clone()]);
            }
        }
        if !is_trusted {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.algorithms.all;
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &parsed, &roots, &chain, now, algorithms,
            )?;
        }
        // The check of the chain applies the limits of an authority only to alternative names.
        let is_limited = roots.roots.iter().any(|root| root.name_constraints.is_some())
            || chain.iter().any(|der| parse(der).is_ok_and(|link| limits_names(link.tbs_certificate())));
        if self.checks_name && !names_host(leaf.tbs_certificate(), &name.to_str(), !is_limited) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        let algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        has_signed(parse(certificate)?.tbs_certificate(), algorithms, message, signature.signature())
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = parse(certificate)?.tbs_certificate().subject_public_key_info().to_der();
        let key = key.map_err(|_| CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
