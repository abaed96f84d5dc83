//! Authenticates clients of the public API by API key, token or TLS certificate.
//!
//! Keys and tokens are sent as `authorization: Bearer ...` or `api-key: ...`. A token contains dots, a key
//! does not. If client certificates are required, every call needs one. The certificate identifies the caller
//! only if neither keys nor tokens are configured. Without any of these, every caller is `anybody` and has
//! all rights.

use std::sync::Arc;

use flotilla_proto::access::{AuditRecord, Authenticator, Caller, Rights};
use flotilla_proto::api_error::ApiError;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Extensions, HeaderMap};

use crate::audit::AuditRecorder;
use crate::cluster_keys::ClusterKeys;
use crate::credentials::{Keys, split_key};
use crate::derived_token;
use crate::jwt::{LEEWAY, TokenValidator};
use crate::reload::Reloaded;
use crate::tls::Connection;

/// Alternative to the `authorization` header.
pub const API_KEY: &str = "api-key";

/// Checks the API key, token or certificate of each call from a client.
#[derive(Debug)]
pub struct ClientAuthenticator {
    /// The API keys of the file.
    pub keys: Option<Arc<Reloaded<Keys>>>,
    /// The API keys of the cluster. They apply only if the file or tokens are configured.
    pub cluster_keys: ClusterKeys,
    /// The token validation.
    pub tokens: Option<TokenValidator>,
    /// Whether every connection needs a client certificate.
    pub needs_certificate: bool,
    /// Records calls.
    pub recorder: AuditRecorder,
}

/// Returns the key or token of a call.
pub fn credentials(headers: &HeaderMap) -> Option<&str> {
    if let Some(value) = headers.get(AUTHORIZATION) {
        let (scheme, rest) = value.to_str().ok()?.split_once(' ')?;
        return scheme.eq_ignore_ascii_case("bearer").then(|| rest.trim());
    }
    headers.get(API_KEY)?.to_str().ok().map(str::trim)
}

fn unauthenticated(reason: impl std::fmt::Display) -> ApiError {
    ApiError::Unauthenticated(reason.to_string())
}

impl ClientAuthenticator {
    fn file_keys(&self) -> Arc<Keys> {
        self.keys.as_ref().map(|keys| keys.get()).unwrap_or_default()
    }

    fn find_caller(&self, credential: &str) -> Result<Arc<Caller>, ApiError> {
        let mut keys = self.file_keys();
        let now = crate::unix_seconds();
        if let Some(id) = derived_token::key_id(credential) {
            let keys = self.cluster_keys.select(&id, keys)?;
            return derived_token::validate(credential, &id, &keys, now).map_err(unauthenticated);
        }
        if credential.contains('.') {
            let tokens = self
                .tokens
                .as_ref()
                .ok_or_else(|| unauthenticated("tokens are not enabled on this server: send an API key"))?;
            return tokens.validate(credential, &keys).map_err(unauthenticated);
        }
        if let Some((id, _)) = split_key(credential) {
            keys = self.cluster_keys.select(id, keys)?;
        }
        keys.find(credential, now).map_err(unauthenticated)
    }
}

impl Authenticator for ClientAuthenticator {
    fn caller(&self, headers: &HeaderMap, extensions: &Extensions) -> Result<Arc<Caller>, ApiError> {
        let identity = extensions.get::<Connection>().and_then(|connection| connection.identity.as_ref());
        if self.needs_certificate && identity.is_none() {
            return Err(unauthenticated("a client certificate is required: set --tls-cert and --tls-key"));
        }
        let requires_credentials = self.keys.is_some() || self.tokens.is_some();
        match (credentials(headers), identity) {
            (Some(credential), _) if requires_credentials => self.find_caller(credential),
            (None, _) if requires_credentials => Err(unauthenticated(
                "credentials are required: send an API key or a token as `authorization: Bearer ...` \
                 (--api-key-file, FLOTILLA_API_KEY)",
            )),
            (_, Some(identity)) => Ok(Arc::new(Caller::with_all_collections(
                format!("certificate of {}", identity.name),
                Rights::DATA,
            ))),
            (_, None) => Ok(Arc::new(Caller::with_all_collections(Caller::ANONYMOUS, Rights::DATA))),
        }
    }

    fn check_still_valid(&self, caller: &Caller) -> Result<(), ApiError> {
        let now = crate::unix_seconds();
        if let Some(id) = caller.key_id() {
            let keys = self.cluster_keys.select(id, self.file_keys())?;
            let entry = keys.entry(id).ok_or_else(|| unauthenticated("the API key is revoked"))?;
            entry.caller_at(now).map_err(unauthenticated)?;
        }
        if caller.token_id.as_ref().is_some_and(|id| self.file_keys().is_revoked(id)) {
            return Err(unauthenticated("the token is revoked"));
        }
        // The validation of other tokens accepts the last second of the leeway.
        let leeway = if caller.key_id().is_some() { 0 } else { LEEWAY + 1 };
        if caller.expires.is_some_and(|expires| expires.saturating_add(leeway) <= now) {
            return Err(unauthenticated("the token has expired"));
        }
        Ok(())
    }

    fn record(&self, record: &AuditRecord<'_>) {
        self.recorder.record(record);
    }
}
