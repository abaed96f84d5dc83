//! Validates signed tokens (JWT) and returns their caller.
//!
//! The keys are in files (HS256, RS256, ES256), or an [issuer](crate::oidc) publishes them. Each key has one
//! algorithm, so an attacker cannot use a public key as a shared secret. Other algorithms, `none` and keys
//! within the token are rejected. The claims `exp` and `aud` are required. `nbf` is checked if present, and
//! `iss` if an issuer is configured.
//!
//! A token for a key in a file states its own rights. The rules of an issuer determine those of its tokens.
//!
//! The library parses and validates the tokens. *ring* verifies the signatures, as for TLS. A client
//! sends the same token with each call, so the process caches the valid signatures. It checks the claims, the
//! revocations and the present keys for each call.

use std::num::NonZero;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use flotilla_model::restriction::RestrictionRule;
use flotilla_proto::access::Caller;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Header, Validation, signature};
use lru::LruCache;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::pki_types::pem::PemObject as _;

use crate::claims::{TokenClaims, missing_claim};
use crate::credentials::{GrantRow, Keys, tenant_class};
use crate::oidc::{TokenIssuer, find_issuer};
pub use crate::verification_key::TOKEN_BYTES_MAX;
use crate::verification_key::{VERIFICATION_KEYS_MAX, VerificationKey, read_header};
use crate::{FileError, Reloaded, Secret, der};

/// Minimum size of the secret for HS256, in bytes: the size of the hash.
const SECRET_BYTES_MIN: usize = 32;
/// Tolerated clock difference, in seconds.
pub(crate) const LEEWAY: u64 = 30;
/// Object identifier of RSA keys: 1.2.840.113549.1.1.1
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
/// Object identifier of elliptic curve keys: 1.2.840.10045.2.1
const ELLIPTIC_CURVE: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
/// Maximum number of cached signatures. Each needs about 100 bytes.
const SIGNATURES_MAX: usize = 16_384;

/// The [digests](RingVerifier::digest) of recent valid signatures. They never become invalid, because they
/// include the key.
static VALID_SIGNATURES: LazyLock<Mutex<LruCache<Box<[u8]>, ()>>> = LazyLock::new(|| {
    Mutex::new(LruCache::new(NonZero::new(SIGNATURES_MAX).unwrap_or(NonZero::<usize>::MIN)))
});

/// Configuration of the token validation.
#[derive(Clone, Debug, Default)]
pub struct JwtOptions {
    /// File with the shared secret for HS256.
    pub hs_secret_file: Option<PathBuf>,
    /// PEM file with the public keys for RS256.
    pub rs_public_key_file: Option<PathBuf>,
    /// PEM file with the public keys for ES256.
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

/// Validates tokens.
#[derive(Debug)]
pub struct TokenValidator {
    keys: Arc<Reloaded<Vec<VerificationKey>>>,
    audience: String,
    issuer: String,
    oidc_issuers: Vec<Arc<TokenIssuer>>,
}

impl TokenValidator {
    /// Reads the keys.
    ///
    /// # Errors
    /// A key is invalid, or the audience is missing.
    pub fn open(options: &JwtOptions) -> Result<TokenValidator, FileError> {
        options.check_audience()?;
        install_provider();
        let configured = [
            (Algorithm::HS256, &options.hs_secret_file),
            (Algorithm::RS256, &options.rs_public_key_file),
            (Algorithm::ES256, &options.es_public_key_file),
        ];
        let (algorithms, files): (Vec<Algorithm>, Vec<PathBuf>) =
            configured.into_iter().filter_map(|(algorithm, file)| Some((algorithm, file.clone()?))).unzip();
        let keys = Reloaded::open("tokens", files, move |bytes| {
            let mut keys = Vec::new();
            for (&algorithm, bytes) in algorithms.iter().zip(bytes) {
                let parsed = parse_keys(algorithm, bytes)?;
                keys.extend(parsed.into_iter().map(|key| VerificationKey { id: None, algorithm, key }));
            }
            Ok(keys)
        })?;
        Ok(TokenValidator {
            keys,
            audience: options.audience.clone(),
            issuer: options.issuer.clone(),
            oidc_issuers: Vec::new(),
        })
    }

    /// Also accepts the tokens of these issuers.
    pub fn with_issuers(self, oidc_issuers: Vec<Arc<TokenIssuer>>) -> TokenValidator {
        TokenValidator { oidc_issuers, ..self }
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
        let header = read_header(token)?;
        let issuer = find_issuer(&self.oidc_issuers, token);
        let claims = match issuer {
            Some(issuer) => {
                let validation = validation(header.alg, &issuer.config.audiences, &issuer.config.issuer);
                verify(token, &header, &issuer.keys_for(&header)?, &validation)?
            }
            None => {
                let validation = validation(header.alg, std::slice::from_ref(&self.audience), &self.issuer);
                verify(token, &header, &self.keys.get(), &validation)?
            }
        };
        if claims.id()?.is_some_and(|id| revoked.is_revoked(&id)) {
            return Err("the token is revoked".to_owned());
        }
        let caller = issuer.map_or_else(|| stated_caller(&claims), |issuer| issuer.caller(&claims));
        caller.map(Arc::new).map_err(|error| format!("invalid token: {error}"))
    }
}

fn verify(
    token: &str,
    header: &Header,
    keys: &[VerificationKey],
    validation: &Validation,
) -> Result<TokenClaims, String> {
    let mut reason = "no key is set for the issuer (iss) and the algorithm of the token";
    for key in keys.iter().filter(|key| key.fits(header)) {
        match jsonwebtoken::decode(token, &key.key, validation).map_err(Error::into_kind) {
            Ok(decoded) => return Ok(decoded.claims),
            Err(ErrorKind::InvalidSignature) => reason = "the signature of the token is invalid",
            Err(ErrorKind::MissingRequiredClaim(name)) => return Err(missing_claim(&name)),
            Err(kind) => return Err(error_text(&kind).to_owned()),
        }
    }
    Err(reason.to_owned())
}

/// Returns the caller of a token that states its own rights.
fn stated_caller(claims: &TokenClaims) -> Result<Caller, String> {
    claims.check_spelling()?;
    let grant = GrantRow { role: claims.required_text("role")?, collections: claims.texts("collections")? };
    let tenant = claims.text("tenant")?;
    Ok(Caller {
        name: format!("token of {}", claims.required_text("sub")?),
        class: tenant_class(tenant.as_deref(), claims.text("class")?.as_deref())?,
        tenant,
        grants: vec![grant.grant()?],
        expires: claims.expires(),
        token_id: claims.id()?,
        restriction: claims.restriction(&RestrictionRule::default())?,
    })
}

/// An empty `issuer` accepts any.
fn validation(algorithm: Algorithm, audiences: &[String], issuer: &str) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.leeway = LEEWAY;
    validation.validate_exp = true;
    validation.validate_nbf = true;
    validation.validate_aud = true;
    validation.set_audience(audiences);
    let mut required = vec!["exp", "aud"];
    if !issuer.is_empty() {
        validation.set_issuer(&[issuer]);
        required.push("iss");
    }
    validation.set_required_spec_claims(&required);
    validation
}

fn error_text(kind: &ErrorKind) -> &'static str {
    match kind {
        ErrorKind::ExpiredSignature => "the token has expired",
        ErrorKind::ImmatureSignature => "the token is not valid yet (nbf is in the future)",
        ErrorKind::InvalidAudience => "the token has a different audience (aud)",
        ErrorKind::InvalidIssuer => "the token has a different issuer (iss)",
        _ => "the token is malformed",
    }
}

fn parse_keys(algorithm: Algorithm, bytes: &[u8]) -> Result<Vec<DecodingKey>, String> {
    if algorithm == Algorithm::HS256 {
        let secret = Secret::lines(bytes)?.into_iter().next().ok_or("contains no secret")?;
        if secret.expose().len() < SECRET_BYTES_MIN {
            return Err(format!(
                "must contain at least {SECRET_BYTES_MIN} bytes, got {}",
                secret.expose().len()
            ));
        }
        let key = DecodingKey::from_secret(secret.expose().as_bytes()).map_err(|error| error.to_string())?;
        return Ok(vec![key]);
    }
    let blocks = SubjectPublicKeyInfoDer::pem_slice_iter(bytes).collect::<Result<Vec<_>, _>>();
    let blocks = blocks.map_err(|_| "has a damaged PEM block")?;
    if blocks.is_empty() {
        return Err("has no PEM block PUBLIC KEY".to_owned());
    }
    if blocks.len() > VERIFICATION_KEYS_MAX {
        return Err(format!("must contain at most {VERIFICATION_KEYS_MAX} keys, got {}", blocks.len()));
    }
    if String::from_utf8_lossy(bytes).matches("-----BEGIN ").count() > blocks.len() {
        tracing::warn!(?algorithm, "security.jwt: the server ignores PEM blocks other than PUBLIC KEY");
    }
    blocks.iter().map(|block| parse_public_key(algorithm, block)).collect()
}

fn parse_public_key(algorithm: Algorithm, block: &[u8]) -> Result<DecodingKey, String> {
    let (kind, raw) = der::public_key(block).ok_or("its PUBLIC KEY is damaged")?;
    match algorithm {
        Algorithm::RS256 if kind == RSA => Ok(DecodingKey::from_rsa_der(raw)),
        // The key is an uncompressed point of the curve P-256.
        Algorithm::ES256 if kind == ELLIPTIC_CURVE && raw.len() == 65 => Ok(DecodingKey::from_ec_der(raw)),
        _ => Err(format!("its PUBLIC KEY does not fit {algorithm:?}")),
    }
}

pub(crate) fn install_provider() {
    // Fails if another component has already installed a provider, which works as well.
    let _ = PROVIDER.install_default();
}

/// Signature verification with *ring*. Signing and keys within tokens are not supported.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(Error::from(ErrorKind::InvalidAlgorithm)),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature_bytes: &Vec<u8>) -> Result<(), signature::Error> {
        // An HMAC costs about as much as the digest.
        if self.algorithm == Algorithm::HS256 {
            return self.check(message, signature_bytes);
        }
        let digest = self.digest(message, signature_bytes);
        let is_cached = VALID_SIGNATURES.lock().get(&digest).is_some();
        if !is_cached {
            self.check(message, signature_bytes)?;
            VALID_SIGNATURES.lock().put(digest, ());
        }
        Ok(())
    }
}

impl RingVerifier {
    /// Returns the SHA-256 of all inputs of [`RingVerifier::check`].
    fn digest(&self, message: &[u8], signature_bytes: &[u8]) -> Box<[u8]> {
        let key: &[&[u8]] = match self.key.kind() {
            DecodingKeyKind::SecretOrDer(key) => &[key],
            DecodingKeyKind::RsaModulusExponent { n, e } => &[n, e],
        };
        let mut context = Context::new(&SHA256);
        context.update(&[self.algorithm as u8]);
        // Without the lengths, different parts could have the same concatenation.
        for part in [message, signature_bytes].iter().chain(key) {
            context.update(&part.len().to_le_bytes());
            context.update(part);
        }
        context.finish().as_ref().into()
    }

    fn check(&self, message: &[u8], signature_bytes: &[u8]) -> Result<(), signature::Error> {
        use ring::signature::{
            ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey,
        };
        let result = match (self.algorithm, self.key.kind()) {
            (Algorithm::HS256, DecodingKeyKind::SecretOrDer(key)) => ring::hmac::verify(
                &ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key),
                message,
                signature_bytes,
            ),
            (Algorithm::RS256, DecodingKeyKind::SecretOrDer(key)) => {
                UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, key).verify(message, signature_bytes)
            }
            (Algorithm::RS256, DecodingKeyKind::RsaModulusExponent { n, e }) => {
                // Some providers publish a leading zero (RFC 7518, 6.3.1.1).
                let n = n.trim_prefix(&[0]);
                let key = ring::signature::RsaPublicKeyComponents { n, e: e.as_slice() };
                key.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature_bytes)
            }
            (Algorithm::ES256, DecodingKeyKind::SecretOrDer(key)) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key).verify(message, signature_bytes)
            }
            (Algorithm::EdDSA, DecodingKeyKind::SecretOrDer(key)) => {
                UnparsedPublicKey::new(&ED25519, key).verify(message, signature_bytes)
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
