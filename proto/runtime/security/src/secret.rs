//! Secrets: values that are hidden in debug output, wiped from memory when dropped, and compared in constant
//! time.

use std::path::Path;

use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::FileError;
use crate::reload::read_bounded;

/// A secret text.
#[derive(Clone)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Wraps a secret.
    pub fn new(text: String) -> Secret {
        Secret(Zeroizing::new(text))
    }

    /// Reads the first line of a file that is not empty.
    ///
    /// # Errors
    /// The file cannot be read or contains no such line.
    pub fn read(path: &Path) -> Result<Secret, FileError> {
        let bytes = Zeroizing::new(read_bounded(path)?);
        let all = Secret::lines(&bytes).map_err(|error| FileError::new(path, error))?;
        all.into_iter().next().ok_or_else(|| FileError::new(path, "contains no secret"))
    }

    /// Returns all lines that are not empty.
    ///
    /// # Errors
    /// The content is not UTF-8.
    pub fn lines(bytes: &[u8]) -> Result<Vec<Secret>, String> {
        let text = std::str::from_utf8(bytes).map_err(|_| "is not UTF-8 text".to_owned())?;
        // Editors on Windows can write a byte order mark.
        let lines =
            text.trim_start_matches('\u{feff}').lines().map(str::trim).filter(|line| !line.is_empty());
        Ok(lines.map(|line| Secret::new(line.to_owned())).collect())
    }

    /// Returns random bytes of the operating system, in hexadecimal.
    ///
    /// # Errors
    /// The operating system provides no random bytes.
    pub fn random(bytes: usize) -> Result<Secret, String> {
        let mut buffer = Zeroizing::new(vec![0; bytes]);
        getrandom::fill(&mut buffer).map_err(|error| format!("no random bytes: {error}"))?;
        Ok(Secret::new(hex(&buffer)))
    }

    /// Returns the secret. Call this only where the value is really needed.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Compares with another value, in constant time.
    pub fn equals(&self, other: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(other).into()
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Formats bytes in hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
