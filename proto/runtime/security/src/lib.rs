//! Authentication, encryption and the audit log.
//!
//! Clients of the public API authenticate with API keys ([`credentials`]), signed tokens ([`jwt`]) or a TLS
//! certificate; [`client_auth`] identifies them. Processes of a cluster authenticate as members with a shared
//! key, certificates, or both ([`cluster_trust`]). The access table in `flotilla_proto::access` determines
//! the rights of a caller.
//!
//! Connections use [`tls`] or plain TCP. Changed key and certificate files are reloaded automatically
//! ([`reload`]). If a file is damaged, the log contains an error and the previous content remains valid.
//! [`audit`] records administrative and rejected calls.
//!
//! Invariants: secrets are stored in a [`Secret`], which logs, errors and debug output never reveal. Files
//! contain only hashes of API keys. Secrets are compared in constant time.

pub mod audit;
pub mod authenticated_channel;
mod claims;
pub mod client_auth;
pub mod cluster_keys;
pub mod cluster_trust;
pub mod connection_probe;
pub mod credentials;
mod der;
pub mod derived_token;
pub mod generated_keys;
pub mod jwt;
pub mod metrics;
pub mod oidc;
pub mod reload;
pub mod restriction;
pub mod secret;
pub mod tls;
mod verification_key;

use std::path::PathBuf;

pub use authenticated_channel::{AuthenticatedChannel, RELAY_HEADER};
pub use client_auth::ClientAuthenticator;
pub use cluster_trust::{ClusterTrust, VIRTUAL_NETWORK};
pub use connection_probe::ConnectionProbe;
pub use metrics::SecurityMetrics;
pub use reload::Reloaded;
pub use secret::Secret;

/// An invalid file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {reason}")]
pub struct FileError {
    /// Path of the invalid file.
    pub file: String,
    /// Why it is invalid. Never contains content of the file.
    pub reason: String,
}

impl FileError {
    pub(crate) fn new(file: impl Into<PathBuf>, reason: impl std::fmt::Display) -> FileError {
        FileError { file: file.into().display().to_string(), reason: reason.to_string() }
    }
}

/// Returns the time in seconds since 1970. Returns the maximum if the clock is before 1970, so that
/// everything counts as expired.
pub fn unix_seconds() -> u64 {
    let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    elapsed.map_or(u64::MAX, |elapsed| elapsed.as_secs())
}

#[cfg(test)]
mod tests;
