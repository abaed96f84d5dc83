//! Keys that verify tokens, and the header of a token, which selects among them.

use jsonwebtoken::{Algorithm, DecodingKey, Header};

/// Maximum size of a token, in bytes. A token of Entra with 200 groups has about 12 KiB.
pub const TOKEN_BYTES_MAX: usize = 14 << 10;
/// Maximum number of keys in a file or of an issuer. A forged token can cost one verification for each.
pub(crate) const VERIFICATION_KEYS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct VerificationKey {
    /// Keys in files have no id.
    pub(crate) id: Option<String>,
    pub(crate) algorithm: Algorithm,
    pub(crate) key: DecodingKey,
}

impl VerificationKey {
    pub(crate) fn fits(&self, header: &Header) -> bool {
        self.algorithm == header.alg && (self.id.is_none() || header.kid.is_none() || self.id == header.kid)
    }
}

pub(crate) fn read_header(token: &str) -> Result<Header, String> {
    if token.len() > TOKEN_BYTES_MAX {
        return Err(format!("the token is longer than {TOKEN_BYTES_MAX} bytes: {}", token.len()));
    }
    let header = jsonwebtoken::decode_header(token).map_err(|_| "the token is malformed".to_owned())?;
    if header.crit.is_some() {
        return Err("the token has critical headers that are not supported".to_owned());
    }
    Ok(header)
}
