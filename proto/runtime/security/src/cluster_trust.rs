//! Authentication between the processes of a cluster, with a shared key, certificates of the cluster's own
//! authority, or both. Everything that is configured is required.
//!
//! A certificate contains the role of its process as a URI: `flotilla://node` or `flotilla://router`. The
//! peer port of a node accepts only nodes, its data port also routers, and outgoing connections expect a
//! node. Client certificates of the same authority are therefore rejected on both ports. The key file can
//! contain several lines: the first key is sent, and all are accepted, so that a key can be replaced without
//! downtime.

use std::error::Error as _;
use std::path::PathBuf;
use std::sync::Arc;

use flotilla_proto::access::{AuditRecord, Authenticator, Caller, Rights};
use flotilla_proto::api_error::{ApiError, is_from_server, is_not_sent, root_cause};
use tonic::Status;
use tonic::codegen::http::{Extensions, HeaderMap};
use tonic::transport::{Channel, Endpoint};

use crate::audit::AuditRecorder;
use crate::client_auth::credentials;
use crate::tls::{CertificateRole, Connection, TlsClient, permanent_reason};
use crate::{AuthenticatedChannel, ConnectionProbe, FileError, Reloaded, Secret};

/// If set, this function opens all connections between members. Only the simulator sets it.
pub static VIRTUAL_NETWORK: std::sync::OnceLock<fn(&Endpoint) -> Channel> = std::sync::OnceLock::new();

/// Minimum size of a cluster key, in bytes.
const KEY_BYTES_MIN: usize = 16;

/// The credentials of a process, and the checks for other processes. Empty by default.
#[derive(Clone, Debug, Default)]
pub struct ClusterTrust {
    key: Option<Arc<Reloaded<Vec<Secret>>>>,
    dialer: Option<TlsClient>,
    recorder: Option<AuditRecorder>,
}

impl ClusterTrust {
    /// Creates the configuration with a key, with certificates, or with both. `recorder` records rejected
    /// calls.
    pub fn new(
        key: Option<Arc<Reloaded<Vec<Secret>>>>,
        dialer: Option<TlsClient>,
        recorder: AuditRecorder,
    ) -> ClusterTrust {
        ClusterTrust { key, dialer, recorder: Some(recorder) }
    }

    /// Reads the cluster key file.
    ///
    /// # Errors
    /// The file cannot be read, or contains no valid key.
    pub fn load_key(file: PathBuf) -> Result<Arc<Reloaded<Vec<Secret>>>, FileError> {
        Reloaded::open("cluster key", vec![file], |bytes| {
            let keys = Secret::lines(bytes.first().map_or(&[], |bytes| bytes.as_slice()))?;
            if keys.is_empty() {
                return Err("contains no key".to_owned());
            }
            match keys.iter().map(|key| key.expose().len()).find(|bytes| *bytes < KEY_BYTES_MIN) {
                Some(short) => Err(format!("a key must have at least {KEY_BYTES_MIN} bytes, got {short}")),
                None => Ok(keys),
            }
        })
    }

    /// Returns the URL for a member with the address `host:port`.
    pub fn url(&self, address: &str) -> String {
        let scheme = if self.dialer.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Returns a channel to a member. It connects at the first call.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> AuthenticatedChannel {
        if let Some(connect) = VIRTUAL_NETWORK.get() {
            return self.with_key(connect(endpoint));
        }
        self.with_key(match &self.dialer {
            Some(dialer) => endpoint.connect_with_connector_lazy(dialer.clone()),
            None => endpoint.connect_lazy(),
        })
    }

    /// Returns why a call to the member at `address` (`host:port`) failed with `status`, if retries cannot
    /// help: one side does not accept the certificate of the other. Returns `None` for all other errors, and
    /// without certificates.
    pub async fn certificate_rejection(&self, address: &str, status: &Status) -> Option<String> {
        let dialer = self.dialer.clone()?;
        if is_not_sent(status) {
            return status
                .source()
                .and_then(|error| root_cause(error).downcast_ref().and_then(permanent_reason));
        }
        if is_from_server(status) || status.source().is_none() {
            return None;
        }
        // The member may have rejected the certificate of this process after the handshake, and closed the
        // connection.
        ConnectionProbe::new(&self.url(address), Some(dialer)).rejection().await
    }

    /// Adds the cluster key, if configured, to the calls of a channel.
    pub fn with_key(&self, channel: Channel) -> AuthenticatedChannel {
        match &self.key {
            Some(keys) => AuthenticatedChannel::with_key_file(channel, keys.clone()),
            None => channel.into(),
        }
    }

    /// Returns the authenticator for a port that only nodes may call.
    pub fn node_authenticator(&self) -> Option<Arc<dyn Authenticator>> {
        self.authenticator(&[CertificateRole::Node])
    }

    /// Returns the authenticator for a port that nodes and routers may call.
    pub fn member_authenticator(&self) -> Option<Arc<dyn Authenticator>> {
        self.authenticator(&[CertificateRole::Node, CertificateRole::Router])
    }

    fn authenticator(&self, roles: &'static [CertificateRole]) -> Option<Arc<dyn Authenticator>> {
        let recorder = self.recorder.clone()?;
        if self.key.is_none() && self.dialer.is_none() {
            return None;
        }
        let roles = self.dialer.as_ref().map(|_| roles);
        Some(Arc::new(MemberAuthenticator { key: self.key.clone(), roles, recorder }))
    }
}

#[derive(Debug)]
struct MemberAuthenticator {
    key: Option<Arc<Reloaded<Vec<Secret>>>>,
    /// Accepted roles; `None`: no certificate is required.
    roles: Option<&'static [CertificateRole]>,
    recorder: AuditRecorder,
}

impl Authenticator for MemberAuthenticator {
    fn caller(&self, headers: &HeaderMap, extensions: &Extensions) -> Result<Arc<Caller>, ApiError> {
        if let Some(keys) = &self.key {
            let credential = credentials(headers).unwrap_or_default().as_bytes();
            // Compare all keys, so that the response time does not depend on the matching one.
            if keys.get().iter().filter(|key| key.equals(credential)).count() == 0 {
                return unauthenticated(
                    "the cluster key is missing or wrong: clients use the address of a router, and all members need the same \
                     security.cluster_key_file",
                );
            }
        }
        let mut name = "member".to_owned();
        if let Some(roles) = self.roles {
            let identity = extensions.get::<Connection>().and_then(|connection| connection.identity.as_ref());
            let Some(identity) = identity else {
                return unauthenticated(
                    "a cluster certificate is required: clients use the address of a router, and members need security.peer_tls",
                );
            };
            if !identity.role.is_some_and(|role| roles.contains(&role)) {
                let roles = roles.iter().map(|role| role.uri()).collect::<Vec<_>>().join(" or ");
                let reason = format!("the certificate of {} does not contain the URI {roles}", identity.name);
                return Err(ApiError::PermissionDenied(reason));
            }
            name = format!("member {}", identity.name);
        }
        Ok(Arc::new(Caller::with_all_collections(name, Rights::CLUSTER)))
    }

    fn record(&self, record: &AuditRecord<'_>) {
        self.recorder.record(record);
    }
}

fn unauthenticated(reason: &str) -> Result<Arc<Caller>, ApiError> {
    Err(ApiError::Unauthenticated(reason.to_owned()))
}
