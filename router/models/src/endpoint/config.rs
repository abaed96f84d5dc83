//! The settings of an endpoint.

use std::io::Read as _;
use std::path::PathBuf;

use reqwest::Url;
use serde::Deserialize;
use smart_default::SmartDefault;

const KEY_BYTES_MAX: u64 = 16 << 10;

/// Backups contain these settings, so they only refer to the key.
#[derive(Clone, Debug, Deserialize, SmartDefault)]
#[serde(default, deny_unknown_fields)]
pub struct EndpointConfig {
    /// The address before `/embeddings` and `/rerank`.
    pub url: String,
    /// The name of the model at the endpoint.
    pub model: Option<String>,
    /// A file with the key. The client reads it for each request, so a new key needs no restart.
    pub api_key_file: Option<PathBuf>,
    /// An environment variable with the key.
    pub api_key_env: Option<String>,
    /// The value of `dimensions` in requests. `None` selects the full size.
    pub dims: Option<u32>,
    /// Maximum number of texts in a request. The default differs between embeddings and reranking.
    pub batch_size: Option<u32>,
    /// Maximum number of open requests for records. Searches may open as many in addition.
    #[default(8)]
    pub concurrency: u32,
    /// Number of characters after which texts are cut.
    #[default(16_000)]
    pub max_chars: u32,
    /// Timeout of one attempt.
    #[default(20_000)]
    pub timeout_ms: u32,
    /// Number of further attempts after a temporary failure.
    #[default(3)]
    pub retries: u32,
    /// Limit for this process, including retries; 0: none.
    pub requests_per_minute: u32,
    /// The default prefix of the texts of searches.
    pub query_prefix: String,
    /// The default prefix of the texts of records.
    pub passage_prefix: String,
}

impl EndpointConfig {
    /// Returns the first invalid setting with its limit. The message repeats no text, because that may be a
    /// misplaced key.
    pub fn check(&self) -> Result<(), String> {
        let url = Url::parse(&self.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or("url: must be an address such as https://api.openai.com/v1")?;
        if !url.username().is_empty() || url.password().or(url.query()).or(url.fragment()).is_some() {
            return Err(
                "url: must not contain credentials or a query; set api_key_file or api_key_env".into()
            );
        }
        if ["/embeddings", "/rerank"].iter().any(|path| url.path().ends_with(path)) {
            return Err("url: must end before /embeddings or /rerank".to_owned());
        }
        if let Some(variable) = &self.api_key_env {
            if self.api_key_file.is_some() {
                return Err("api_key_env: cannot be combined with api_key_file".to_owned());
            }
            if !variable.chars().all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_')) {
                return Err("api_key_env: must be the name of a variable (A-Z, 0-9, _), not the key".into());
            }
        }
        for (name, value, range) in [
            ("dims", self.dims.unwrap_or(1), 1..=65_536),
            ("batch_size", self.batch_size.unwrap_or(1), 1..=512),
            ("concurrency", self.concurrency, 1..=256),
            ("max_chars", self.max_chars, 1..=1_000_000),
            ("timeout_ms", self.timeout_ms, 1..=600_000),
            ("retries", self.retries, 0..=10),
        ] {
            if !range.contains(&value) {
                return Err(format!("{name}: must be {} to {}, got {value}", range.start(), range.end()));
            }
        }
        Ok(())
    }

    /// Returns the present key, or `None` if the endpoint needs none.
    ///
    /// # Errors
    /// If the file or the variable is missing, or contains something other than one key.
    pub fn read_key(&self) -> Result<Option<String>, String> {
        let mut text = String::new();
        if let Some(path) = &self.api_key_file {
            std::fs::File::open(path)
                .and_then(|file| file.take(KEY_BYTES_MAX).read_to_string(&mut text))
                .map_err(|error| format!("api_key_file: {error}"))?;
        } else if let Some(variable) = &self.api_key_env {
            text = std::env::var(variable).map_err(|_| "api_key_env: the variable is not set")?;
        } else {
            return Ok(None);
        }
        let key = text.trim();
        if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("the key must be one word of ASCII characters".to_owned());
        }
        Ok(Some(key.to_owned()))
    }
}
