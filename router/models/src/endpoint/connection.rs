//! Requests to an endpoint, with their limits and retries. No message contains the key.
//!
//! Each request needs a turn in the fair queue of its model. A provider cannot interrupt a long batch, so one
//! caller's searches, or its records, get only half of the turns. Another caller then starts at once.

use std::time::Duration;

use flotilla_port::budget::Reservation;
use flotilla_port::schedule::{self, FairQueue};
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Client, ClientBuilder, StatusCode, redirect};
use serde_json::Value as Json;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::config::EndpointConfig;
use crate::{Error, Priority, TokenCount};

/// The work to encode the text of one token as JSON.
const TOKEN_WORK: usize = 10;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The pause before the first retry. It doubles for each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// If the endpoint requests a longer pause, the call fails at once.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
const MESSAGE_CHARS_MAX: usize = 300;
/// Providers repeat the ends of a key in their errors. A word with this many consecutive bytes of the key is
/// hidden.
const KEY_PART_BYTES: usize = 6;

/// Returns the builder of an HTTP client that trusts the root certificates of the system.
pub fn client_builder() -> ClientBuilder {
    // Fails only if another part of the program has already installed it.
    let _ = flotilla_security::tls::crypto_provider().install_default();
    Client::builder().user_agent(concat!("flotilla/", env!("CARGO_PKG_VERSION")))
}

#[derive(Debug)]
pub(super) struct Connection {
    name: String,
    pub(super) config: EndpointConfig,
    client: Client,
    open: FairQueue,
    /// Limits the part of `open` for searches.
    searches: FairQueue,
    /// The same for records, so that searches do not wait for imports.
    records: FairQueue,
    /// Orders the requests that wait for the rate limit.
    starts: FairQueue,
    /// The earliest time of the next request within the rate limit.
    next_start: Mutex<Instant>,
}

/// Returns a queue with `concurrency` turns for one caller, and 1.5 times as many for all.
fn lane(concurrency: usize) -> FairQueue {
    FairQueue::with_owner_capacity(concurrency + concurrency.div_ceil(2), |capacity| 2 * capacity / 3)
}

/// A failed attempt.
struct Failure {
    error: Error,
    /// Only for the log, because it can describe the operator's network or account.
    details: String,
    retry_after: Duration,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { error, details: String::new(), retry_after: Duration::ZERO }
    }
}

impl Connection {
    pub(super) fn new(name: &str, config: EndpointConfig) -> Result<Connection, String> {
        // A redirect would send the texts to an address that the operator has not configured.
        let mut builder = client_builder()
            .redirect(redirect::Policy::none())
            .timeout(Duration::from_millis(config.timeout_ms.into()));
        if config.url.starts_with("http:") {
            builder = builder.tls_certs_only([]);
        }
        let concurrency = config.concurrency as usize;
        Ok(Connection {
            name: name.to_owned(),
            client: builder.build().map_err(|error| format!("url: {}", root_cause(&error)))?,
            open: FairQueue::new(2 * concurrency),
            searches: lane(concurrency),
            records: lane(concurrency),
            starts: FairQueue::new(1),
            next_start: Mutex::new(Instant::now()),
            config,
        })
    }

    /// Returns the body of the first successful response, and its memory. Counts the estimated `tokens` for
    /// each attempt that the provider may have processed.
    pub(super) async fn post(
        &self,
        path: &str,
        request: &Json,
        tokens: u64,
        priority: Priority,
    ) -> Result<(Vec<u8>, Reservation), Error> {
        let lane = if priority == Priority::Search { &self.searches } else { &self.records };
        // Only this turn covers the pauses. So a failing caller sends fewer requests, and the others
        // continue.
        let _turn = lane.acquire().await;
        let mut retries = 0;
        loop {
            let Failure { error, details, retry_after } = match self.attempt(path, request, tokens).await {
                Ok(body) => return Ok(body),
                Err(Failure { error: error @ Error::Rejected(_), .. }) => return Err(error),
                Err(failure) => failure,
            };
            let is_final = matches!(error, Error::Faulty(_)) || retry_after > BACKOFF_MAX;
            if is_final || retries == self.config.retries {
                tracing::warn!(model = self.name, %error, details, retries, "a request to a model failed");
                return Err(error);
            }
            tokio::time::sleep((BACKOFF_MIN * (1 << retries)).clamp(retry_after, BACKOFF_MAX)).await;
            retries += 1;
        }
    }

    async fn wait_for_rate_limit(&self) {
        if let Some(interval) = Duration::from_secs(60).checked_div(self.config.requests_per_minute) {
            // A cancelled request uses no part of the limit.
            let _turn = self.starts.acquire().await;
            let mut next_start = self.next_start.lock().await;
            tokio::time::sleep_until(*next_start).await;
            *next_start = Instant::now() + interval;
        }
    }

    async fn attempt(
        &self,
        path: &str,
        request: &Json,
        tokens: u64,
    ) -> Result<(Vec<u8>, Reservation), Failure> {
        let _turn = self.open.acquire().await;
        self.wait_for_rate_limit().await;
        schedule::prepare(TOKEN_WORK * tokens as usize).await;
        flotilla_meter::charge(TOKEN_WORK * tokens as usize);
        let key = self.config.read_key().map_err(Error::Faulty)?;
        let url = format!("{}/{path}", self.config.url.trim_end_matches('/'));
        let mut builder =
            self.client.post(url).header(CONTENT_TYPE, "application/json").body(request.to_string());
        if let Some(key) = &key {
            builder = builder.bearer_auth(key);
        }
        TokenCount::add(tokens);
        let response = builder.send().await;
        if response
            .as_ref()
            .map_or_else(reqwest::Error::is_connect, |response| !response.status().is_success())
        {
            TokenCount::correct(tokens, 0);
        }
        let mut response = response.map_err(|error| self.network_failure(&error))?;
        let mut memory = Reservation::empty();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.network_failure(&error))? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(Error::Faulty(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes")).into());
            }
            // The buffer doubles when it grows. A retry would pay for the same texts again.
            memory.grow(2 * chunk.len()).map_err(|error| Failure {
                retry_after: Duration::MAX,
                ..Error::Overloaded(error.to_string()).into()
            })?;
            body.extend_from_slice(&chunk);
        }
        if response.status().is_success() {
            return Ok((body, memory));
        }
        let details = message_without_key(&body, key.as_deref().unwrap_or_default());
        let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let retry_after = Duration::from_secs(seconds.unwrap_or(0));
        let error = if is_quota_used_up(&body) {
            Error::Faulty(format!("status {}: the account has used up its quota", response.status()))
        } else {
            status_error(response.status(), &details)
        };
        Err(Failure { error, details, retry_after })
    }

    fn network_failure(&self, error: &reqwest::Error) -> Failure {
        let details = root_cause(error);
        // The text of rustls, whose error is hidden in an I/O error.
        let cause = if details.starts_with("invalid peer certificate") {
            Error::Faulty("the certificate of the endpoint is not valid".to_owned())
        } else if error.is_connect() {
            Error::Unavailable("cannot connect to the endpoint".to_owned())
        } else if error.is_timeout() {
            Error::Failed(format!("no response within {} ms", self.config.timeout_ms))
        } else {
            Error::Failed("the endpoint has closed the connection".to_owned())
        };
        Failure { details, ..cause.into() }
    }
}

fn status_error(status: StatusCode, details: &str) -> Error {
    let message = format!("status {status}");
    match status.as_u16() {
        400 | 413 | 422 => Error::Rejected(format!("{message}: {details}")),
        // A retry cannot succeed: the text is too long for llama.cpp, or the batch exceeds a limit of tokens
        // per minute.
        429 | 500 if details.contains("too large") => Error::Rejected(format!("{message}: {details}")),
        429 => Error::Overloaded(message),
        408 | 500 | 502 | 504 => Error::Failed(message),
        503.. => Error::Unavailable(message),
        _ => Error::Faulty(message),
    }
}

/// OpenAI's API uses the status of its rate limit also for an account without credit.
fn is_quota_used_up(body: &[u8]) -> bool {
    let json: Json = serde_json::from_slice(&body[..body.len().min(64 << 10)]).unwrap_or_default();
    json["error"]["code"] == "insufficient_quota"
}

/// Returns the beginning of the message in an error response, on one line.
fn message_without_key(body: &[u8], key: &str) -> String {
    let json: Json = serde_json::from_slice(&body[..body.len().min(64 << 10)]).unwrap_or_default();
    let message = ["/error/message", "/error", "/message", "/detail"]
        .iter()
        .find_map(|path| json.pointer(path)?.as_str());
    let message = message.map_or_else(|| String::from_utf8_lossy(body), Into::into);
    let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
    let part_bytes = key.len().clamp(1, KEY_PART_BYTES);
    let words = message.split_whitespace().map(|word| {
        let mut parts = word.as_bytes().windows(part_bytes);
        let is_secret = parts.any(|part| key.as_bytes().windows(part_bytes).any(|secret| secret == part));
        if is_secret || word.contains("://") { "***" } else { word }
    });
    words.collect::<Vec<_>>().join(" ")
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
