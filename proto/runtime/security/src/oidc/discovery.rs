//! Downloads the discovery document of a provider (OpenID Connect Discovery 1.0) and its keys (RFC 7517).

use std::net::IpAddr;

use jsonwebtoken::{Algorithm, DecodingKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use tonic::codegen::http::Uri;

use super::ProviderClient;
use crate::verification_key::{VERIFICATION_KEYS_MAX, VerificationKey};

/// The part of a discovery document that the server and the console use.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProviderMetadata {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    id_token_signing_alg_values_supported: Option<Vec<String>>,
    #[serde(default)]
    authorization_response_iss_parameter_supported: bool,
}

impl ProviderMetadata {
    /// Returns the origin of the token endpoint, or `None` if a browser cannot sign in securely.
    pub fn login_origin(&self) -> Option<String> {
        secure_origin(self.authorization_endpoint.as_ref()?).ok()?;
        secure_origin(self.token_endpoint.as_ref()?).ok()
    }
}

/// Returns the origin of a URL. It contains no character with a meaning in a content security policy.
///
/// # Errors
/// The URL is invalid, contains credentials, or reaches another machine without TLS.
pub fn secure_origin(url: &str) -> Result<String, &'static str> {
    const INVALID: &str = "must be a URL with https:// and without credentials (http:// only for localhost)";
    let uri: Uri = url.parse().map_err(|_| INVALID)?;
    let (scheme, authority) = uri.scheme_str().zip(uri.authority()).ok_or(INVALID)?;
    let host = authority.host().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let is_plain = authority.as_str().chars().all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c));
    if is_plain && (scheme == "https" || scheme == "http" && is_local) {
        Ok(format!("{scheme}://{authority}"))
    } else {
        Err(INVALID)
    }
}

#[derive(Deserialize)]
struct PublishedKeys {
    keys: Vec<Json>,
}

pub(super) async fn download(
    issuer: &str,
    client: &dyn ProviderClient,
) -> Result<(ProviderMetadata, Vec<VerificationKey>), String> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let metadata: ProviderMetadata = get_json(&url, client).await?;
    if metadata.issuer != issuer {
        return Err(format!("{url}: issuer: must be `{issuer}`, got `{:.200}`", metadata.issuer));
    }
    secure_origin(&metadata.jwks_uri).map_err(|error| format!("{url}: jwks_uri: {error}"))?;
    let published: PublishedKeys = get_json(&metadata.jwks_uri, client).await?;
    let keys: Vec<_> = published.keys.iter().filter_map(signing_key).collect();
    if keys.len() > VERIFICATION_KEYS_MAX {
        return Err(format!("jwks_uri: must have at most {VERIFICATION_KEYS_MAX} keys, got {}", keys.len()));
    }
    Ok((metadata, keys))
}

async fn get_json<T: DeserializeOwned>(url: &str, client: &dyn ProviderClient) -> Result<T, String> {
    let body = client.get(url).await;
    let document = body.and_then(|body| serde_json::from_slice(&body).map_err(|error| error.to_string()));
    document.map_err(|error| format!("{url:.200}: {error:.200}"))
}

/// Ignores keys for encryption and for other algorithms. A published secret for HS256 would let anyone sign.
fn signing_key(jwk: &Json) -> Option<VerificationKey> {
    if jwk.get("use").is_some_and(|usage| usage != "sig") {
        return None;
    }
    let (algorithm, key) = match (jwk["kty"].as_str()?, jwk["alg"].as_str()) {
        ("RSA", None | Some("RS256")) => {
            (Algorithm::RS256, DecodingKey::from_rsa_components(jwk["n"].as_str()?, jwk["e"].as_str()?))
        }
        ("EC", None | Some("ES256")) if jwk["crv"] == "P-256" => {
            (Algorithm::ES256, DecodingKey::from_ec_components(jwk["x"].as_str()?, jwk["y"].as_str()?))
        }
        _ => return None,
    };
    Some(VerificationKey { id: jwk["kid"].as_str().map(str::to_owned), algorithm, key: key.ok()? })
}
