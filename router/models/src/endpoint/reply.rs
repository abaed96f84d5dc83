//! Reads the message and the retry delay of a response, in the forms of the usual providers.

use std::time::{Duration, SystemTime};

use flotilla_port::budget::Reservation;
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use serde_json::Value as Json;

use crate::Error;

const ERROR_BYTES_MAX: usize = 64 << 10;
const MESSAGE_CHARS_MAX: usize = 300;
/// Providers repeat the ends of a key in their errors. A word with this many consecutive bytes of the key is
/// hidden.
const KEY_PART_BYTES: usize = 6;
const DAY: Duration = Duration::from_secs(86_400);

/// A complete response.
pub(super) struct Reply {
    pub status: StatusCode,
    pub body: Vec<u8>,
    /// The key of the request; empty: none.
    pub key: String,
    pub memory: Reservation,
}

impl Reply {
    fn start(&self) -> &[u8] {
        &self.body[..self.body.len().min(ERROR_BYTES_MAX)]
    }

    fn error_json(&self) -> Json {
        match serde_json::from_slice::<Json>(self.start()).unwrap_or_default() {
            // Gemini wraps its error in a list.
            Json::Array(errors) => errors.into_iter().next().unwrap_or_default(),
            json => json,
        }
    }

    /// Returns the beginning of the error message, or else of the body, on one line and without the key.
    pub(super) fn message(&self) -> String {
        let json = self.error_json();
        let message = ["/error/message", "/error", "/message", "/detail"]
            .iter()
            .find_map(|path| json.pointer(path)?.as_str());
        let message = message.map_or_else(|| String::from_utf8_lossy(self.start()), Into::into);
        let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        let key = self.key.as_bytes();
        let part_bytes = key.len().clamp(1, KEY_PART_BYTES);
        let is_secret = |word: &str| {
            let mut parts = word.as_bytes().windows(part_bytes);
            word.contains("://") || parts.any(|part| key.windows(part_bytes).any(|secret| secret == part))
        };
        let words =
            message.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
        // JSON and HTML need no spaces.
        let words = words.map(|word| {
            let pieces = word.split_inclusive(['"', '<', '>']);
            pieces.map(|piece| if is_secret(piece) { "***" } else { piece }).collect::<String>()
        });
        let message = words.collect::<Vec<_>>().join(" ");
        if message.is_empty() { "(no text)".to_owned() } else { message }
    }

    /// Returns the error for a successful status with an unusable body.
    pub(super) fn fault(&self, reason: &str) -> Error {
        Error::Faulty(format!("status {}, but {reason}: {}", self.status, self.message()))
    }

    /// Returns the error for another status.
    pub(super) fn error(&self) -> Error {
        let status = format!("status {}", self.status);
        let message = format!("{status}: {}", self.message());
        match self.status.as_u16() {
            // OpenAI's API uses the status of its rate limit also for an account without credit.
            _ if self.error_json()["error"]["code"] == "insufficient_quota" => {
                Error::Faulty(format!("{status}: the account has used up its quota"))
            }
            400 | 413 | 422 => Error::Rejected(message),
            // A retry cannot succeed: the text is too long for llama.cpp, or the batch exceeds a limit of
            // tokens per minute.
            429 | 500 if message.contains("too large") => Error::Rejected(message),
            // These two messages describe the operator's account, so only the log contains them.
            401 => Error::Faulty(status),
            429 => Error::Overloaded(status),
            // TEI reports a failure of its model with 424.
            408 | 424 | 500 | 502 | 504 => Error::Failed(message),
            503.. => Error::Unavailable(message),
            _ => Error::Faulty(message),
        }
    }

    /// Returns the delay before a retry, if the provider names one.
    pub(super) fn retry_delay(&self, headers: &HeaderMap) -> Option<Duration> {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let date = |name: &str| httpdate::parse_http_date(header(name)?).ok();
        let seconds = |text: &str| Duration::try_from_secs_f64(text.trim().parse().ok()?).ok();
        // Gemini sends no header, but the details of `google.rpc.Status`.
        let json = self.error_json();
        let mut details = json["error"]["details"].as_array().into_iter().flatten();
        // Its delay is short even if the quota of the day is used up.
        let mut violations = details.clone().filter_map(|detail| detail["violations"].as_array()).flatten();
        if violations.any(|violation| violation["quotaId"].as_str().is_some_and(|id| id.contains("PerDay"))) {
            return Some(DAY);
        }
        ["retry-after-ms", "x-ms-retry-after-ms"]
            .into_iter()
            .find_map(|name| Some(seconds(header(name)?)? / 1_000))
            .or_else(|| seconds(header("retry-after")?))
            .or_else(|| {
                date("retry-after")?.duration_since(date("date").unwrap_or_else(SystemTime::now)).ok()
            })
            .or_else(|| details.find_map(|detail| seconds(detail["retryDelay"].as_str()?.strip_suffix('s')?)))
            .filter(|delay| !delay.is_zero())
    }
}
