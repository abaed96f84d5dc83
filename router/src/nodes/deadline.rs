//! The deadline of a request, which each call to a node inherits.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use flotilla_port::poll_clock::{precise_time, recent_time};
use flotilla_port::schedule::with_deadline;
use flotilla_proto::api_error::{self, ApiError};
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// Each hop keeps this fraction (1/n) of the remaining time for its response, up to a maximum.
const MARGIN_DIVISOR: u32 = 20;
const MARGIN_MAX: Duration = Duration::from_millis(50);

/// The time at which the caller stops waiting.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    /// Creates a deadline `time` from now.
    pub fn after(time: Duration) -> Deadline {
        Deadline(precise_time() + time)
    }

    /// The point in time.
    pub fn at(self) -> Instant {
        self.0
    }

    /// Returns the remaining time at the [`recent_time`], or zero after the deadline.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(recent_time())
    }

    /// Reads the clock, in contrast to [`Deadline::remaining`].
    pub fn has_passed(self) -> bool {
        self.0 <= precise_time()
    }

    /// Returns the timeout for the next hop: the remaining time less the margin.
    pub fn next_hop_timeout(self) -> Duration {
        subtract_margin(self.remaining())
    }

    /// Returns this deadline or `time` from now, whichever is earlier.
    pub fn capped(self, time: Duration) -> Deadline {
        Deadline(self.0.min(Instant::now() + time))
    }

    /// Runs `work` until the deadline, then returns `DEADLINE_EXCEEDED`. Also returns the reason if the meter
    /// stops it.
    pub async fn enforce<T>(self, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let mut work = pin!(work);
        let stoppable = poll_fn(|context| with_deadline(Some(self.0), || work.as_mut().poll(context))?);
        let result = tokio::time::timeout_at(self.0, stoppable).await;
        result.unwrap_or_else(|_| Err(deadline_exceeded("deadline exceeded")))
    }

    /// Waits until an overloaded node can accept the part of a stream that it has rejected, because the
    /// client cannot repeat a single part. Returns other errors, and this one if too little time remains.
    pub(crate) async fn wait_after_overload(self, status: Status) -> Result<(), Status> {
        let is_overload =
            status.code() == Code::ResourceExhausted && api_error::tenant_limit(&status).is_none();
        let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let delay = delay.filter(|delay| is_overload && *delay < self.remaining() / 2).ok_or(status)?;
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

/// Returns the wall clock time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    let since_1970 = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
}

/// Creates the status of an expired deadline.
pub fn deadline_exceeded(reason: &str) -> Status {
    ApiError::DeadlineExceeded(reason.to_owned()).into()
}

/// Adds to the status of a started write that the nodes may still apply it, if the deadline expired or the
/// quorum was lost.
pub fn with_unknown_outcome(status: Status) -> Status {
    if !matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        && !api_error::is_quorum_lost(&status)
    {
        return status;
    }
    let hint = "the write may still be applied";
    api_error::rewrite_status(&status, |text| format!("{text}; {hint}"), "", str::to_owned)
}

/// Adds to the temporary refusal of one partition that others may have applied their parts of the write.
pub(crate) fn with_partial_outcome(status: Status) -> Status {
    if !matches!(status.code(), Code::ResourceExhausted | Code::Unavailable)
        || api_error::is_quorum_lost(&status)
    {
        return status;
    }
    let hint = "other partitions may have applied their parts of the write";
    api_error::rewrite_status(&status, |text| format!("{text}; {hint}"), "", str::to_owned)
}

/// Returns `time` without the part that a hop keeps for its response.
pub(crate) fn subtract_margin(time: Duration) -> Duration {
    time - (time / MARGIN_DIVISOR).min(MARGIN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_unknown_after_a_timeout_or_a_lost_quorum() {
        let suffix = "x; the write may still be applied";
        let lost = with_unknown_outcome(ApiError::QuorumLost("x".to_owned()).into());
        assert_eq!((lost.message(), api_error::is_quorum_lost(&lost)), (suffix, true));
        assert_eq!(with_unknown_outcome(deadline_exceeded("x")).message(), suffix);
        assert_eq!(with_unknown_outcome(ApiError::Unavailable("x".to_owned()).into()).message(), "x");
    }
}
