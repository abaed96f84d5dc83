//! Checks the certificate of a cluster member before the member uses it.
//!
//! Other members reject a wrong certificate only when they connect, and each side then logs a failed
//! connection. These checks use the same verification as a handshake. So they return the reason before the
//! member joins its cluster.

use std::path::Path;
use std::time::Duration;

use rustls::pki_types::{ServerName, UnixTime};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use webpki::{EndEntityCert, Error, KeyUsage};

use super::{CertificatePair, CertificateRole, Identity, files};
use crate::reload::read_bounded;
use crate::{FileError, unix_seconds};

/// The extended key usages of a node. A router needs only the first one.
const KEY_USAGES: [KeyUsage; 2] = [KeyUsage::client_auth(), KeyUsage::server_auth()];
/// A valid host name that no certificate contains (RFC 6761).
const UNUSED_HOST: &str = "flotilla.invalid";

/// The certificate of a cluster member, and its requirements.
#[derive(Clone, Copy, Debug)]
pub struct MemberCertificate<'a> {
    /// The certificate and its key.
    pub own: &'a CertificatePair,
    /// PEM file of the authorities that the members trust.
    pub ca_file: &'a Path,
    /// Role of the member.
    pub role: CertificateRole,
    /// Host name or IP address under which other members connect to a node. `None`: unknown.
    pub host: Option<&'a str>,
}

/// The result of the checks of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateReport {
    /// Why other members reject the certificate.
    pub problems: Vec<String>,
    /// Why other members may reject the certificate: the own CA file contains no authority that has signed
    /// it. The member only uses this file to check the others, which can have another one.
    pub warning: Option<String>,
}

impl MemberCertificate<'_> {
    /// Checks the certificate.
    ///
    /// # Errors
    /// A file cannot be read or is damaged.
    pub fn check(&self) -> Result<CertificateReport, FileError> {
        let chain = files::certificates(&read_bounded(&self.own.cert_file)?)
            .map_err(|reason| self.invalid(reason))?;
        let authorities = files::authorities(&read_bounded(self.ca_file)?);
        let authorities = authorities.map_err(|reason| FileError::new(self.ca_file, reason))?;
        let Some((own, intermediates)) = chain.split_first() else { return Ok(CertificateReport::default()) };
        let certificate = EndEntityCert::try_from(own).map_err(|error| self.invalid(error.to_string()))?;
        let algorithms = super::crypto_provider().signature_verification_algorithms.all;
        let verify = |usage: KeyUsage, time: UnixTime| {
            let anchors = &authorities.roots;
            let verified =
                certificate.verify_for_usage(algorithms, anchors, intermediates, time, usage, None, None);
            verified.map(drop)
        };

        let mut problems = Vec::new();
        let mut time = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds()));
        // An expired certificate can have further problems. Check them for the last time at which it was
        // valid.
        if let Err(Error::CertExpired { not_after, .. }) = verify(KEY_USAGES[0], time) {
            problems.push(format!("the certificate expired on {}", date(not_after)));
            time = not_after;
        }
        let usages = if self.role == CertificateRole::Node { &KEY_USAGES[..] } else { &KEY_USAGES[..1] };
        let (issuer_errors, errors): (Vec<Error>, Vec<Error>) =
            usages.iter().filter_map(|usage| verify(*usage, time).err()).partition(is_unknown_issuer);
        problems.extend(errors.iter().map(describe));
        problems.dedup();
        let warning = issuer_errors.first().map(|_| {
            format!(
                "no authority in {} has signed the certificate: members that trust only these authorities reject it",
                self.ca_file.display()
            )
        });
        let role = Identity::read(own).and_then(|identity| identity.role);
        // Nodes have all rights of routers.
        if role != Some(self.role) && role != Some(CertificateRole::Node) {
            problems.push(format!("the certificate does not contain the URI {}", self.role.uri()));
        }
        if self.role == CertificateRole::Node {
            problems.extend(self.name_problem(&certificate));
        }
        Ok(CertificateReport { problems, warning })
    }

    fn invalid(&self, reason: String) -> FileError {
        FileError::new(&self.own.cert_file, reason)
    }

    /// Returns why other members cannot connect to this node by its address.
    fn name_problem(&self, certificate: &EndEntityCert<'_>) -> Option<String> {
        let host = self.host.unwrap_or(UNUSED_HOST);
        let Ok(name) = ServerName::try_from(host) else {
            return Some(format!(
                "the address of this node must be a host name or an IP address, got `{host}`"
            ));
        };
        let names = match certificate.verify_is_valid_for_subject_name(&name) {
            Err(Error::CertNotValidForName(context)) => host_names(&context.presented),
            Err(error) => return Some(format!("the names in the certificate are invalid: {error}")),
            Ok(()) => return None,
        };
        match self.host {
            Some(host) => Some(format!(
                "the certificate is not valid for {host}, the address of this node for other members, but for {names}: add the \
                 address to the certificate, or set --advertise (or cluster.shards) to one of its names"
            )),
            None => (names == NO_NAME)
                .then(|| "the certificate contains no host name and no IP address".to_owned()),
        }
    }
}

fn is_unknown_issuer(error: &Error) -> bool {
    matches!(error, Error::UnknownIssuer | Error::InvalidSignatureForPublicKey)
}

fn describe(error: &Error) -> String {
    match error {
        Error::CertNotValidYet { not_before, .. } => {
            format!("the certificate is not valid before {}", date(*not_before))
        }
        Error::CaUsedAsEndEntity => {
            "the certificate belongs to an authority (CA:TRUE): create another one for this member".to_owned()
        }
        Error::RequiredEkuNotFoundContext(_) => {
            "the extended key usage of the certificate must contain clientAuth, and for nodes also serverAuth"
                .to_owned()
        }
        other => format!("the certificate is invalid: {other}"),
    }
}

fn date(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let date = OffsetDateTime::from_unix_timestamp(seconds).ok().and_then(|date| date.format(&Rfc3339).ok());
    date.unwrap_or_else(|| format!("{seconds} s after 1970"))
}

/// Returns the role in a certificate file, or `None` if the file contains none or is damaged.
pub fn role_in_file(cert_file: &Path) -> Option<CertificateRole> {
    let chain = files::certificates(&read_bounded(cert_file).ok()?).ok()?;
    Identity::read(chain.first()?)?.role
}

const NO_NAME: &str = "no host name";

/// Lists the host names and IP addresses among the names in a certificate. `presented` contains the names as
/// in the errors of *webpki*, such as `DnsName("db-0.db")`.
pub(super) fn host_names(presented: &[String]) -> String {
    let hosts = presented.iter().filter(|name| !name.starts_with("UniformResourceIdentifier("));
    let names = hosts.map(|name| {
        name.split_once('(').map_or(name.as_str(), |(_, value)| value.trim_end_matches(')').trim_matches('"'))
    });
    let names = names.collect::<Vec<_>>().join(", ");
    if names.is_empty() { NO_NAME.to_owned() } else { names }
}
