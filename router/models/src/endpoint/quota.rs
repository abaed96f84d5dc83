//! The pauses that a provider imposes on the requests for records, and the size of a batch that fits its
//! quota.
//!
//! Searches take no part: a provider that refuses a batch of records often has room for a query.

use std::ops::Range;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use reqwest::StatusCode;
use smart_default::SmartDefault;
use tokio::time::Instant;

use crate::Error;
use crate::error::PAUSE_MAX;

/// Without a delay from the provider, the pause doubles within this range. Quotas usually refill each minute.
const BACKOFF: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Quota(Mutex<QuotaState>);

#[derive(Debug, SmartDefault)]
struct QuotaState {
    pause: Option<Pause>,
    /// From the first refusal after the last success to the end of the latest pause.
    refusals: Option<Range<Instant>>,
    /// Since the end of the previous pause.
    accepted_tokens: u64,
    #[default(u64::MAX)]
    batch_tokens_max: u64,
}

#[derive(Debug)]
struct Pause {
    end: Instant,
    refusal: Refusal,
}

/// A response that asks the client to slow down.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal {
    pub status: StatusCode,
    /// The delay that the provider has named.
    pub delay: Option<Duration>,
    /// The tokens of the request; 0 if it has only one text.
    pub divisible_tokens: u64,
}

impl Refusal {
    /// Returns the error of a request that no earlier refusal affects.
    pub(super) fn error(self) -> Error {
        let status = self.status;
        match self.delay.unwrap_or(BACKOFF.start) {
            delay if delay > PAUSE_MAX => Error::OverQuota(format!(
                "status {status}: the quota of the account is used up for the next {} s, or too small for one text",
                delay.as_secs()
            )),
            // The commands find these words, also in the status of a fill.
            delay => Error::Paused(format!("status {status}: the provider asks for a pause"), delay),
        }
    }
}

impl Quota {
    /// Ends an expired pause. Only then have the requests of its round their results.
    fn state(&self) -> MutexGuard<'_, QuotaState> {
        let mut state = self.0.lock();
        if let Some(Pause { refusal, .. }) = state.pause.take_if(|pause| pause.end <= Instant::now()) {
            // Some providers answer a batch that exceeds the whole quota with the same pause, forever.
            let half = refusal.divisible_tokens / 2;
            if std::mem::take(&mut state.accepted_tokens) < half {
                state.batch_tokens_max = half;
            }
        }
        state
    }

    pub(super) fn batch_tokens_max(&self) -> u64 {
        self.state().batch_tokens_max
    }

    /// Returns the rest of the running pause, if the provider has named its length.
    pub(super) fn running_pause(&self) -> Option<Refusal> {
        let state = self.state();
        let Pause { end, refusal } = state.pause.as_ref().filter(|pause| pause.refusal.delay.is_some())?;
        Some(Refusal { delay: Some(end.saturating_duration_since(Instant::now())), ..*refusal })
    }

    pub(super) fn accept(&self, tokens: u64) {
        let mut state = self.state();
        state.refusals = None;
        state.accepted_tokens += tokens;
        state.batch_tokens_max = state.batch_tokens_max.saturating_add(state.batch_tokens_max / 8 + 1);
    }

    /// Starts or extends the pause, and returns the error of the refused request.
    pub(super) fn refuse(&self, mut refusal: Refusal) -> Error {
        let mut state = self.state();
        let now = Instant::now();
        let earlier = state.refusals.take().filter(|refusals| now < refusals.end + BACKOFF.end);
        let start = earlier.map_or(now, |refusals| refusals.start);
        let delay = refusal.delay.unwrap_or((now - start).clamp(BACKOFF.start, BACKOFF.end));
        let end = now + delay.min(PAUSE_MAX);
        state.refusals = Some(start..end);
        if now - start > PAUSE_MAX {
            let (status, seconds) = (refusal.status, (now - start).as_secs());
            return Error::OverQuota(format!(
                "status {status}: the provider has refused all texts for {seconds} s"
            ));
        }
        if refusal.delay.is_none() && delay < BACKOFF.end {
            // The quota may not have refilled yet, so the size is not the cause.
            refusal.divisible_tokens = 0;
        }
        if delay <= PAUSE_MAX && state.pause.as_ref().is_none_or(|pause| pause.end < end) {
            state.pause = Some(Pause { end, refusal });
        }
        Refusal { delay: Some(delay), ..refusal }.error()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(seconds: Option<u64>) -> Refusal {
        let delay = seconds.map(Duration::from_secs);
        Refusal { status: StatusCode::TOO_MANY_REQUESTS, delay, divisible_tokens: 1_000 }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_round_without_progress_halves_the_batches() {
        let quota = Quota::default();
        for (accepted, expected) in [(900, u64::MAX), (10, 500), (500, 563)] {
            quota.refuse(refusal(Some(60)));
            // A refusal is faster than the result of a concurrent request.
            quota.accept(accepted);
            tokio::time::advance(Duration::from_secs(45)).await;
            assert_eq!(quota.running_pause().unwrap().delay, Some(Duration::from_secs(15)));
            tokio::time::advance(Duration::from_secs(15)).await;
            assert!(quota.running_pause().is_none());
            assert_eq!(quota.batch_tokens_max(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_without_a_delay_grow_and_end_with_an_error() {
        let quota = Quota::default();
        let mut pauses = Vec::new();
        while let Error::Paused(_, delay) = quota.refuse(refusal(None)) {
            assert!(quota.running_pause().is_none());
            assert_eq!(quota.batch_tokens_max() == 500, pauses.contains(&60));
            pauses.push(delay.as_secs());
            tokio::time::advance(delay).await;
        }
        assert_eq!(pauses[..9], [1, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses.iter().sum::<u64>() / 60, PAUSE_MAX.as_secs() / 60);
        tokio::time::advance(PAUSE_MAX).await;
        assert!(matches!(quota.refuse(refusal(None)), Error::Paused(..)));
    }
}
