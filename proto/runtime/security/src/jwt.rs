//! Validates signed tokens (JWT) and returns their caller.
//!
//! Supports HS256, RS256 and ES256, each with its own configured key. The algorithm in the token selects the
//! key, so an attacker cannot use a public key as a shared secret. Other algorithms, `none` and keys within
//! the token are rejected. The claims `exp` and `aud` are required. `nbf` is checked if present, and `iss` if
//! an issuer is configured. Further claims: `sub`, `role`, `collections` (all if absent), `tenant`, `class`,
//! `jti`.
//!
//! The library parses and validates the tokens. *ring* verifies the signatures, as for TLS.

use std::path::PathBuf;
use std::sync::Arc;

use flotilla_proto::access::Caller;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, signature};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize;

use crate::credentials::{GrantRow, Keys, NAME_BYTES_MAX, tenant_class};
use crate::{FileError, Reloaded, Secret, der};

/// Maximum size of a token, in bytes.
pub const TOKEN_BYTES_MAX: usize = 8 << 10;
/// Minimum size of the secret for HS256, in bytes: the size of the hash.
const SECRET_BYTES_MIN: usize = 32;
/// Tolerated clock difference, in seconds.
const LEEWAY: u64 = 30;
/// Object identifier of RSA keys: 1.2.840.113549.1.1.1
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
/// Object identifier of elliptic curve keys: 1.2.840.10045.2.1
const ELLIPTIC_CURVE: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];

/// Configuration of the token validation.
#[derive(Clone, Debug, Default)]
pub struct JwtOptions {
    /// File with the shared secret for HS256.
    pub hs_secret_file: Option<PathBuf>,
    /// PEM file with the public key for RS256.
    pub rs_public_key_file: Option<PathBuf>,
    /// PEM file with the public key for ES256.
    pub es_public_key_file: Option<PathBuf>,
    /// Required audience (`aud`).
    pub audience: String,
    /// Required issuer (`iss`); empty: any.
    pub issuer: String,
}

impl JwtOptions {
    /// Returns whether a key is configured.
    pub fn is_configured(&self) -> bool {
        self.hs_secret_file.is_some()
            || self.rs_public_key_file.is_some()
            || self.es_public_key_file.is_some()
    }

    /// Checks the audience, which every key requires.
    ///
    /// # Errors
    /// A key is configured, but the audience is missing.
    pub fn check_audience(&self) -> Result<(), FileError> {
        if !self.is_configured() || !self.audience.is_empty() {
            return Ok(());
        }
        let reason = "is missing; without it, tokens for other services would be valid here";
        Err(FileError { file: "security.jwt.audience".to_owned(), reason: reason.to_owned() })
    }
}

#[derive(Deserialize)]
struct Claims {
    sub: String,
    role: String,
    collections: Option<Vec<String>>,
    tenant: Option<String>,
    class: Option<String>,
    jti: Option<String>,
    /// Only for display. The library validates it, and accepts fractions.
    #[serde(default)]
    exp: serde_json::Value,
}

/// Validates tokens.
#[derive(Debug)]
pub struct TokenValidator {
    keys: Arc<Reloaded<Vec<(Algorithm, DecodingKey)>>>,
    audience: String,
    issuer: String,
}

impl TokenValidator {
    /// Reads the keys.
    ///
    /// # Errors
    /// A key is invalid, or the audience is missing.
    pub fn open(options: &JwtOptions) -> Result<TokenValidator, FileError> {
        options.check_audience()?;
        // Fails if another component has already installed a provider, which works as well.
        let _ = PROVIDER.install_default();
        let configured = [
            (Algorithm::HS256, &options.hs_secret_file),
            (Algorithm::RS256, &options.rs_public_key_file),
            (Algorithm::ES256, &options.es_public_key_file),
        ];
        let (algorithms, files): (Vec<Algorithm>, Vec<PathBuf>) =
            configured.into_iter().filter_map(|(algorithm, file)| Some((algorithm, file.clone()?))).unzip();
        let keys = Reloaded::open("tokens", files, move |bytes| {
            algorithms
                .iter()
                .zip(bytes)
                .map(|(algorithm, bytes)| Ok((*algorithm, parse_key(*algorithm, bytes)?)))
                .collect()
        })?;
        Ok(TokenValidator { keys, audience: options.audience.clone(), issuer: options.issuer.clone() })
    }

    /// Returns the keys, for reloading them when their files change.
    pub fn watched(&self) -> Arc<dyn crate::reload::Reload> {
        self.keys.clone()
    }

    /// Returns the caller of a token. `revoked` contains the revoked tokens.
    ///
    /// # Errors
    /// Why the token is invalid. Never contains content of the token.
    pub fn validate(&self, token: &str, revoked: &Keys) -> Result<Arc<Caller>, String> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(format!("the token is longer than {TOKEN_BYTES_MAX} bytes: {}", token.len()));
        }
        let header = jsonwebtoken::decode_header(token).map_err(|_| "the token is malformed".to_owned())?;
        if header.crit.is_some() {
            return Err("the token has critical headers that are not supported".to_owned());
        }
        let keys = self.keys.get();
        let key = keys.iter().find(|(algorithm, _)| *algorithm == header.alg);
        let (algorithm, key) =
            key.ok_or_else(|| "no key is set for the algorithm of the token".to_owned())?;
        let claims = jsonwebtoken::decode::<Claims>(token, key, &self.validation(*algorithm));
        let claims = claims.map_err(|error| error_text(error.kind()).to_owned())?.claims;
        if claims.jti.as_ref().is_some_and(|id| revoked.is_revoked(id)) {
            return Err("the token is revoked".to_owned());
        }
        let grant = GrantRow { role: claims.role, collections: claims.collections }.grant();
        let grant = grant.map_err(|error| format!("invalid token: {error}"))?;
        if claims.sub.is_empty() || claims.sub.len() > NAME_BYTES_MAX {
            return Err(format!(
                "invalid token: sub must be 1 to {NAME_BYTES_MAX} bytes, got {}",
                claims.sub.len()
            ));
        }
        let name = format!("token of {}", claims.sub);
        let class = tenant_class(claims.tenant.as_deref(), claims.class.as_deref());
        let class = class.map_err(|error| format!("invalid token: {error}"))?;
        let expires = claims.exp.as_f64().map(|seconds| seconds as u64);
        Ok(Arc::new(Caller { name, tenant: claims.tenant, class, grants: vec![grant], expires }))
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        validation.leeway = LEEWAY;
        validation.validate_exp = true;
        validation.validate_nbf = true;
        validation.validate_aud = true;
        validation.set_audience(&[&self.audience]);
        let mut required = vec!["exp", "aud"];
        if !self.issuer.is_empty() {
            validation.set_issuer(&[&self.issuer]);
            required.push("iss");
        }
        validation.set_required_spec_claims(&required);
        validation
    }
}

fn error_text(kind: &ErrorKind) -> &'static str {
    match kind {
        ErrorKind::ExpiredSignature => "the token has expired",
        ErrorKind::ImmatureSignature => "the token is not valid yet (nbf is in the future)",
        ErrorKind::InvalidAudience => "the token has a different audience (aud)",
        ErrorKind::InvalidIssuer => "the token has a different issuer (iss)",
        ErrorKind::MissingRequiredClaim(_) => "the token lacks exp, aud or iss",
        ErrorKind::InvalidSignature => "the signature of the token is invalid",
        _ => "the token is malformed",
    }
}

fn parse_key(algorithm: Algorithm, bytes: &[u8]) -> Result<DecodingKey, String> {
    if algorithm == Algorithm::HS256 {
        let secret = Secret::lines(bytes)?.into_iter().next().ok_or("contains no secret")?;
        if secret.expose().len() < SECRET_BYTES_MIN {
            return Err(format!(
                "must contain at least {SECRET_BYTES_MIN} bytes, got {}",
                secret.expose().len()
            ));
        }
        return Ok(DecodingKey::from_secret(secret.expose().as_bytes()));
    }
    let file = SubjectPublicKeyInfoDer::from_pem_slice(bytes).map_err(|_| "has no PEM block PUBLIC KEY")?;
    let (kind, raw) = der::public_key(&file).ok_or("its PUBLIC KEY is damaged")?;
    match algorithm {
        Algorithm::RS256 if kind == RSA => Ok(DecodingKey::from_rsa_der(raw)),
        // The key is an uncompressed point of the curve P-256.
        Algorithm::ES256 if kind == ELLIPTIC_CURVE && raw.len() == 65 => Ok(DecodingKey::from_ec_der(raw)),
        _ => Err(format!("its PUBLIC KEY does not fit {algorithm:?}")),
    }
}

/// Signature verification with *ring*. Signing and keys within tokens are not supported.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(Error::from(ErrorKind::InvalidAlgorithm)),
    verifier_factory: |algorithm, key| {
        let key = key.try_get_as_bytes()?.to_vec();
        Ok(Box::new(RingVerifier { algorithm: *algorithm, key }))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: Vec<u8>,
}

impl signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature_bytes: &Vec<u8>) -> Result<(), signature::Error> {
        use ring::signature::{ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
        let result = match self.algorithm {
            Algorithm::HS256 => ring::hmac::verify(
                &ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &self.key),
                message,
                signature_bytes,
            ),
            Algorithm::RS256 => UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, &self.key)
                .verify(message, signature_bytes),
            Algorithm::ES256 => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &self.key).verify(message, signature_bytes)
            }
            _ => Err(ring::error::Unspecified),
        };
        result.map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
