//! Requests to an endpoint, with their limits and retries. No message contains the key.
//!
//! Each request needs a turn in the fair queue of its model. A provider cannot interrupt a long batch, so one
//! caller's searches, or its records, get only half of the turns. Another caller then starts at once.

use std::time::Duration;

use flotilla_port::budget::Reservation;
use flotilla_port::schedule::{self, FairQueue};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, ClientBuilder, redirect};
use serde_json::Value as Json;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::config::EndpointConfig;
use super::quota::{Quota, Refusal};
use super::reply::Reply;
use crate::model::DEADLINE;
use crate::{Error, Priority, TokenCount};

/// The work to encode the text of one token as JSON.
const TOKEN_WORK: usize = 10;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The pause before the first retry. It doubles for each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// The caller receives a longer pause as an error, so that it can show it, and waits itself.
const BACKOFF_MAX: Duration = Duration::from_secs(8);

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
    quota: Quota,
}

pub(super) struct Request {
    pub path: &'static str,
    pub body: Json,
    pub texts: usize,
    /// An estimate.
    pub tokens: u64,
    pub priority: Priority,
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
            quota: Quota::default(),
            config,
        })
    }

    /// Returns the first successful response. Counts the estimated tokens for each attempt that the provider
    /// may have processed.
    pub(super) async fn post(&self, request: &Request) -> Result<Reply, Error> {
        let lane = if request.priority == Priority::Search { &self.searches } else { &self.records };
        // Only this turn covers the pauses. So a failing caller sends fewer requests, and the others
        // continue.
        let _turn = lane.acquire().await;
        let mut retries = 0;
        loop {
            let Failure { error, details, retry_after } = match self.attempt(request).await {
                Ok(reply) => return Ok(reply),
                Err(Failure { error: error @ Error::Rejected(_), .. }) => return Err(error),
                Err(failure) => failure,
            };
            // A deadline would hide the pause from the caller, or cut off a request that is already paid.
            let time_left = DEADLINE.try_with(|deadline| deadline.saturating_duration_since(Instant::now()));
            let wait_max = BACKOFF_MAX.min(time_left.unwrap_or(Duration::MAX) / 2);
            let is_final = matches!(error, Error::Faulty(_) | Error::OverQuota(_)) || retry_after > wait_max;
            if is_final || retries == self.config.retries {
                tracing::warn!(model = self.name, %error, details, retries, "a request to a model failed");
                return Err(error);
            }
            tokio::time::sleep((BACKOFF_MIN * (1 << retries)).clamp(retry_after, BACKOFF_MAX)).await;
            retries += 1;
        }
    }

    /// Returns the quota that applies to requests with this priority.
    pub(super) fn quota(&self, priority: Priority) -> Option<&Quota> {
        (priority != Priority::Search).then_some(&self.quota)
    }

    fn check_pause(&self, priority: Priority) -> Result<(), Failure> {
        let Some(pause) = self.quota(priority).and_then(Quota::running_pause) else { return Ok(()) };
        Err(Failure { retry_after: pause.delay.unwrap_or_default(), ..pause.error().into() })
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

    async fn attempt(&self, request: &Request) -> Result<Reply, Failure> {
        let Request { path, ref body, texts, tokens, priority } = *request;
        self.check_pause(priority)?;
        let _turn = self.open.acquire().await;
        self.wait_for_rate_limit().await;
        self.check_pause(priority)?;
        schedule::prepare(TOKEN_WORK * tokens as usize).await;
        flotilla_meter::charge(TOKEN_WORK * tokens as usize);
        let key = self.config.read_key().map_err(Error::Faulty)?;
        let url = format!("{}/{path}", self.config.url.trim_end_matches('/'));
        let mut builder =
            self.client.post(url).header(CONTENT_TYPE, "application/json").body(body.to_string());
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
        let mut reply = Reply {
            status: response.status(),
            body: Vec::new(),
            key: key.unwrap_or_default(),
            memory: Reservation::empty(),
        };
        while let Some(chunk) = response.chunk().await.map_err(|error| self.network_failure(&error))? {
            if reply.body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(reply.fault(&format!("the response exceeds {RESPONSE_BYTES_MAX} bytes")).into());
            }
            // The buffer doubles when it grows. A retry would pay for the same texts again.
            reply.memory.grow(2 * chunk.len()).map_err(|error| Failure {
                retry_after: Duration::MAX,
                ..Error::Overloaded(error.to_string()).into()
            })?;
            reply.body.extend_from_slice(&chunk);
        }
        let quota = self.quota(priority);
        if reply.status.is_success() {
            if let Some(quota) = quota {
                quota.accept(tokens);
            }
            return Ok(reply);
        }
        let delay = reply.retry_delay(response.headers());
        let error = match (reply.error(), delay) {
            (Error::Overloaded(_), _) | (Error::Unavailable(_) | Error::Failed(_), Some(_)) => {
                let divisible_tokens = if texts > 1 { tokens } else { 0 };
                let refusal = Refusal { status: reply.status, delay, divisible_tokens };
                quota.map_or_else(|| refusal.error(), |quota| quota.refuse(refusal))
            }
            (error, _) => error,
        };
        Err(Failure { error, details: reply.message(), retry_after: delay.unwrap_or_default() })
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

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
