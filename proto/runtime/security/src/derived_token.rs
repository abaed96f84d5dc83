//! Short-lived tokens that the owner of an API key signs without a call.
//!
//! A token is a JWT with the algorithm `EdDSA` (RFC 8037) and `fl_ID` as its `kid`. The private key is the
//! SHA-256 of `flotilla-token:` and the API key. The server stores only the public key. With an HMAC, every
//! reader of a data folder or of a backup could sign tokens.
//!
//! Invariant: the caller of a token has no right, row or field that the caller of its key lacks.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use flotilla_model::restriction::RestrictionRule;
use flotilla_proto::access::{Caller, Collections, Grant, Right, Role};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::credentials::{GrantRow, Keys, PREFIX, check_text, sha256, split_key};
use crate::verification_key::read_header;
use crate::{Secret, restriction};

/// Maximum time until a token expires, in seconds.
const LIFETIME_MAX: u64 = 86_400;
/// How far the clock of the signer may be ahead, in seconds.
const LEEWAY: u64 = 30;

/// The part of the rights of a key that a derived token has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenScope {
    /// Name of the user, for the audit log and for fair shares of the server. Required.
    #[serde(rename = "sub")]
    pub subject: String,
    /// `read` or `write`; `None`: `read`.
    pub role: Option<String>,
    /// Names of collections, or prefixes followed by `*`; `None`: those of the key.
    pub collections: Option<Vec<String>>,
    /// A filter that applies in addition to that of the key.
    pub row_filter: Option<String>,
    /// Fields that are hidden in addition to those of the key.
    pub hidden_fields: Vec<String>,
    /// The values of `$token.NAME` in the row filter. `$token.sub` is the subject.
    pub values: Map<String, Value>,
}

impl TokenScope {
    /// Signs a token with a key of the cluster. Servers accept a `lifetime` of at most 24 hours.
    ///
    /// # Errors
    /// `api_key` is not an API key.
    pub fn sign(&self, api_key: &Secret, lifetime: Duration) -> Result<Secret, String> {
        let mut claims = serde_json::to_value(self).map_err(|error| error.to_string())?;
        claims["exp"] = crate::unix_seconds().saturating_add(lifetime.as_secs()).into();
        sign(api_key, &claims)
    }

    fn narrow(mut self, key: &Caller, expires: u64) -> Result<Caller, String> {
        check_text("sub", &self.subject)?;
        let grants = self.grants(key)?;
        let name = format!("{}, token of {}", key.name, self.subject);
        self.values.insert("sub".to_owned(), self.subject.into());
        let rule = RestrictionRule { row_filter: self.row_filter, hidden_fields: self.hidden_fields };
        let restriction = restriction::narrow(&rule, key.restriction.clone(), &self.values)?;
        let expires = Some(expires.min(key.expires.unwrap_or(u64::MAX)));
        Ok(Caller {
            name,
            tenant: key.tenant.clone(),
            class: key.class,
            grants,
            expires,
            token_id: None,
            restriction,
        })
    }

    fn grants(&self, key: &Caller) -> Result<Vec<Grant>, String> {
        let (role, right) = match self.role.as_deref().unwrap_or("read") {
            "read" => (Role::Read, Right::Read),
            "write" => (Role::Write, Right::Write),
            other => return Err(format!("role: must be read | write, got `{other}`")),
        };
        if !key.has_right(right) {
            return Err(format!("role: the key lacks `{}`", role.name()));
        }
        let permitted =
            key.grants.iter().filter(|grant| grant.rights.include(right)).map(|grant| &grant.collections);
        let Some(patterns) = &self.collections else {
            return Ok(permitted
                .cloned()
                .map(|collections| Grant { rights: role.rights(), collections })
                .collect());
        };
        let grant = GrantRow { role: role.name().to_owned(), collections: Some(patterns.clone()) }.grant()?;
        match patterns.iter().find(|pattern| !permitted.clone().any(|own| covers(own, pattern))) {
            Some(pattern) => Err(format!("collections: the key lacks `{}` on `{pattern}`", role.name())),
            None => Ok(vec![grant]),
        }
    }
}

/// Returns whether `collections` includes every name that `pattern` matches.
fn covers(collections: &Collections, pattern: &str) -> bool {
    match (collections, pattern.strip_suffix('*')) {
        (Collections::Named(own), Some(prefix)) => {
            own.iter().filter_map(|own| own.strip_suffix('*')).any(|own| prefix.starts_with(own))
        }
        _ => collections.include(pattern),
    }
}

fn key_pair(api_key: &Secret) -> Result<Ed25519KeyPair, String> {
    let input = Zeroizing::new(format!("flotilla-token:{}", api_key.expose()));
    let seed = Zeroizing::new(sha256(&input));
    Ed25519KeyPair::from_seed_unchecked(&seed[..]).map_err(|error| error.to_string())
}

pub(crate) fn public_key(api_key: &Secret) -> Result<Vec<u8>, String> {
    Ok(key_pair(api_key)?.public_key().as_ref().to_vec())
}

pub(crate) fn sign(api_key: &Secret, claims: &Value) -> Result<Secret, String> {
    let (id, _) = split_key(api_key.expose()).ok_or("api_key: must have the form fl_ID_SECRET")?;
    let header = json!({"alg": Algorithm::EdDSA, "kid": format!("{PREFIX}{id}")});
    let message = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
    let signature = BASE64.encode(key_pair(api_key)?.sign(message.as_bytes()));
    Ok(Secret::new(format!("{message}.{signature}")))
}

/// Returns the id of the signing key if `token` claims to be a derived token.
pub(crate) fn key_id(token: &str) -> Option<String> {
    let header = read_header(token).ok().filter(|header| header.alg == Algorithm::EdDSA)?;
    header.kid?.strip_prefix(PREFIX).map(str::to_owned)
}

/// Returns the caller of a token that the key `id` has signed, at the time `now` in seconds since 1970.
pub(crate) fn validate(token: &str, id: &str, keys: &Keys, now: u64) -> Result<Arc<Caller>, String> {
    const UNSIGNED: &str = "no key of the cluster has signed the token; keys created with --file cannot sign";
    let entry = keys.entry(id).ok_or(UNSIGNED)?;
    let mut claims =
        entry.public_key.and_then(|public_key| signed_claims(token, &public_key)).ok_or(UNSIGNED)?;
    let key = entry.caller_at(now)?;
    let expires = claims.remove("exp").and_then(|exp| exp.as_f64()).ok_or("the token lacks exp")? as u64;
    let lifetime = expires.saturating_sub(now);
    if lifetime == 0 {
        return Err("the token has expired".to_owned());
    }
    if lifetime > LIFETIME_MAX + LEEWAY {
        return Err(format!("invalid token: exp: must be at most {LIFETIME_MAX} s ahead, got {lifetime} s"));
    }
    // Many libraries add this claim. Any other unknown claim may be a misspelled restriction.
    claims.remove("iat");
    let scope = serde_json::from_value::<TokenScope>(claims.into()).map_err(|error| error.to_string());
    let caller = scope.and_then(|scope| scope.narrow(&key, expires));
    caller.map(Arc::new).map_err(|error| format!("invalid token: {error}"))
}

/// Returns the claims if the signature is valid. The caller checks all of them.
fn signed_claims(token: &str, public_key: &[u8]) -> Option<Map<String, Value>> {
    crate::jwt::install_provider();
    let mut validation = Validation::new(Algorithm::EdDSA);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_aud = false;
    Some(jsonwebtoken::decode(token, &DecodingKey::from_ed_der(public_key), &validation).ok()?.claims)
}
