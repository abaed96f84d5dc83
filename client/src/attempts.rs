//! Selects the host of each attempt of a call. An attempt gets all the remaining time, because a retry would
//! start its work again. It ends earlier only if its server is silent, and the client has another address.
//!
//! These decisions do not depend on the type of the call, so they are not compiled again for each RPC.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_proto::api_error::{ApiError, is_not_sent};
use futures::future::select;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use crate::error::is_unknown;
use crate::hosts::HostChannels;
use crate::{ReadPreference, Result};

const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// With a smaller fraction (1/n) of the timeout, a retry would only replace the error by a misleading one.
const RETRY_DIVISOR: u32 = 50;
/// A silent server gets at most this fraction (1/n) of the timeout.
const SILENCE_DIVISOR: u32 = 3;

/// Tries all hosts in the order of a preference, with backoff between rounds, until one responds or the
/// timeout expires.
pub(crate) struct CallAttempts<'a> {
    channels: &'a HostChannels,
    preference: ReadPreference,
    deadline: Instant,
    /// No retry starts later.
    last_start: Instant,
    silence_max: Duration,
    backoff: Duration,
    /// The remaining hosts of this round, starting with the current one. Never empty.
    hosts: Vec<usize>,
    /// Start of the current attempt.
    started: Instant,
}

impl<'a> CallAttempts<'a> {
    pub fn new(
        channels: &'a HostChannels,
        preference: ReadPreference,
        timeout: Duration,
        try_timeout: Duration,
    ) -> Self {
        let started = Instant::now();
        let deadline = started + timeout;
        let hosts = channels.order(preference);
        channels.running.fetch_add(1, Ordering::Relaxed);
        let last_start = deadline - timeout / RETRY_DIVISOR;
        let silence_max = try_timeout.min(timeout / SILENCE_DIVISOR);
        let backoff = RETRY_BACKOFF.0;
        CallAttempts { channels, preference, deadline, last_start, silence_max, backoff, hosts, started }
    }

    /// Starts with this host. A router keeps the vectors that it has computed for a refused write.
    pub fn prefer(&mut self, host: Option<usize>) {
        self.hosts.sort_by_key(|other| Some(*other) != host);
    }

    pub fn host(&self) -> usize {
        self.hosts[0]
    }

    /// Returns the timeout of the current attempt.
    pub fn timeout(&self) -> Duration {
        self.deadline.saturating_duration_since(self.started)
    }

    /// Runs the current attempt while its server is alive.
    pub async fn watch<T>(&self, attempt: impl Future<Output = tonic::Result<T>>) -> tonic::Result<T> {
        select(pin!(attempt), pin!(async { Err(self.silence().await) })).await.factor_first().0
    }

    /// Ends when the server has failed a check.
    async fn silence(&self) -> Status {
        if self.channels.len() == 1 {
            return std::future::pending().await;
        }
        let interval = self.silence_max / 2;
        loop {
            sleep(interval).await;
            if timeout(interval, self.channels.is_alive(self.host())).await != Ok(true) {
                return ApiError::Unavailable("the server has stopped answering".to_owned()).into();
            }
        }
    }

    /// Records the latency of the current host, and returns its response.
    pub fn succeed<T>(&self, response: T) -> T {
        self.channels.record_success(self.host(), self.started.elapsed());
        response
    }

    /// Selects the next host if the call never left this process. Otherwise returns the error of the call.
    pub async fn skip_unreachable(&mut self, status: Status) -> Result<()> {
        if !is_not_sent(&status) || self.hosts.len() == 1 {
            return Err(self.channels.rejection(&status).await.unwrap_or_else(|| status.into()));
        }
        self.channels.record_failure(self.hosts.remove(0));
        Ok(())
    }

    /// Selects the next host if the outcome is unknown and time remains. Otherwise returns the error.
    pub async fn retry(&mut self, status: Status) -> Result<()> {
        if !is_unknown(&status) {
            return Err(status.into());
        }
        self.channels.record_failure(self.hosts.remove(0));
        if self.hosts.is_empty() || Instant::now() >= self.last_start {
            if let Ok(Some(error)) = timeout_at(self.deadline, self.channels.rejection(&status)).await {
                return Err(error);
            }
            let delay = jitter(self.backoff);
            if self.last_start.saturating_duration_since(Instant::now()) <= delay {
                return Err(status.into());
            }
            sleep(delay).await;
            self.backoff = (self.backoff * 2).min(RETRY_BACKOFF.1);
            self.hosts = self.channels.order(self.preference);
        }
        self.started = Instant::now();
        Ok(())
    }
}

impl Drop for CallAttempts<'_> {
    fn drop(&mut self) {
        self.channels.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns a random duration between half of `backoff` and `backoff`, so that clients do not retry all at
/// once.
fn jitter(backoff: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX);
    backoff / 2 + (backoff / 2).mul_f64(f64::from(random) / f64::from(u32::MAX))
}
