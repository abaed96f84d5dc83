//! Identifies the owner of a data folder, on its private socket and on its loopback port.

use std::sync::Arc;

use axum::http::{Extensions, HeaderMap};
use flotilla_proto::access::{AuditRecord, Authenticator, Caller, Rights};
use flotilla_proto::api_error::ApiError;
use flotilla_security::Secret;
use flotilla_security::client_auth::credentials;

/// Grants all rights, because the owner can also read and change the files.
#[derive(Debug)]
pub(super) struct OwnerAuthenticator {
    /// `None` for the socket, which only the owner can reach.
    pub key: Option<Secret>,
    /// The authenticator of the public port, which writes the audit log.
    pub audit: Option<Arc<dyn Authenticator>>,
}

impl Authenticator for OwnerAuthenticator {
    fn caller(&self, headers: &HeaderMap, _: &Extensions) -> Result<Arc<Caller>, ApiError> {
        if let Some(key) = &self.key
            && !credentials(headers).is_some_and(|sent| key.equals(sent.as_bytes()))
        {
            return Err(ApiError::Unauthenticated(
                "this port requires the current key of its folder: send `db.api_key` (TypeScript: \
                 `db.apiKey`) as the API key, or use the link of `flotilla console`"
                    .to_owned(),
            ));
        }
        Ok(Arc::new(Caller::with_all_collections("owner of the folder", Rights::DATA)))
    }

    fn record(&self, record: &AuditRecord<'_>) {
        if let Some(audit) = &self.audit {
            audit.record(record);
        }
    }
}
