//! Limits the concurrent calls of a client to what the server completes in time.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::{Error, ErrorKind, Result};

/// Single calls of one method are never limited to fewer.
const SINGLE_CALLS_MIN: f64 = 4.0;
/// Beyond this number, the windows without calls are dropped.
const WINDOWS_MAX: usize = 16_384;
/// Batches shrink to at most 1/n of their size.
const BATCH_DIVISOR_MAX: usize = 32;

/// The running calls of a method, or of a bulk write.
#[derive(Debug)]
pub(crate) struct CallWindow {
    state: Mutex<WindowState>,
    has_room: Notify,
}

#[derive(Debug)]
struct WindowState {
    running: usize,
    limit: f64,
    limit_max: f64,
    batch_divisor: usize,
    reduced_at: Instant,
    succeeded_at: Option<Instant>,
}

impl CallWindow {
    pub fn new(limit: f64, limit_max: f64) -> CallWindow {
        let now = Instant::now();
        let state = WindowState {
            running: 0,
            limit,
            limit_max,
            batch_divisor: 1,
            reduced_at: now,
            succeeded_at: None,
        };
        CallWindow { state: Mutex::new(state), has_room: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, WindowState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a further call may run.
    pub async fn enter(self: &Arc<CallWindow>) -> RunningCall {
        while !self.try_enter() {
            self.has_room.notified().await;
        }
        RunningCall { window: self.clone(), started: Instant::now() }
    }

    fn try_enter(&self) -> bool {
        let mut state = self.lock();
        let room = state.limit - state.running as f64;
        state.running += usize::from(room >= 1.0);
        if room >= 2.0 {
            self.has_room.notify_one();
        }
        room >= 1.0
    }

    pub fn batch_size(&self, size_max: usize) -> usize {
        size_max.div_ceil(self.lock().batch_divisor)
    }

    /// Returns the time of the last acknowledged batch.
    pub fn succeeded_at(&self) -> Option<Instant> {
        self.lock().succeeded_at
    }
}

/// A place in a [`CallWindow`].
pub(crate) struct RunningCall {
    window: Arc<CallWindow>,
    started: Instant,
}

fn is_overload(error: &Error) -> bool {
    error.is_timeout || matches!(error.kind(), ErrorKind::Wait(_)) && error.tenant_limit().is_none()
}

impl RunningCall {
    /// Ends a single call. An overload limits the calls to those that the server has accepted.
    pub fn finish_single(self, error: Option<&Error>, timeout: Duration) {
        let mut state = self.window.lock();
        match error {
            Some(error) if is_overload(error) => {
                state.limit = state.limit.min(state.running as f64 - 1.0).max(SINGLE_CALLS_MIN);
            }
            // The limit doubles in each round trip. Near the timeout, it grows by 5 % and one call.
            None if self.started.elapsed() < timeout / 8 => state.limit += 1.0,
            None => state.limit += 0.05 + 1.0 / state.limit,
            Some(_) => {}
        }
    }

    /// Ends an attempt of a batch. Slow batches first reduce the concurrency, and then their size.
    pub fn finish_batch(&self, error: Option<&Error>, timeout: Duration) {
        let mut state = self.window.lock();
        let now = Instant::now();
        let latency = now - self.started;
        if error.is_none() {
            state.succeeded_at = Some(now);
        }
        // The batches from before a reduction do not show its effect.
        if self.started < state.reduced_at {
            return;
        }
        if error.map_or(latency > timeout / 8, is_overload) {
            if state.limit < 2.0 && latency > timeout / 8 {
                state.batch_divisor = BATCH_DIVISOR_MAX.min(state.batch_divisor * 2);
            }
            state.limit = (state.limit / 2.0).floor().max(1.0);
            state.reduced_at = now;
        } else if error.is_none() && latency < timeout / 16 {
            match state.batch_divisor {
                1 => state.limit = state.limit_max.min(state.limit + 1.0),
                _ => state.batch_divisor /= 2,
            }
        }
    }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        self.window.lock().running -= 1;
        self.window.has_room.notify_one();
    }
}

/// The windows of the single calls, by the hash of their method and collection. They have no limit until an
/// overload.
#[derive(Debug, Default)]
pub(crate) struct MethodWindows(Mutex<HashMap<u64, Arc<CallWindow>>>);

impl MethodWindows {
    /// Holds a call back for at most an eighth of its timeout.
    pub async fn enter(&self, kind: impl Hash, timeout: Duration) -> Result<RunningCall> {
        let window = {
            let mut windows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let unlimited = || Arc::new(CallWindow::new(f64::INFINITY, f64::INFINITY));
            if windows.len() >= WINDOWS_MAX {
                windows.retain(|_, window| Arc::strong_count(window) > 1);
            }
            let key = windows.hasher().hash_one(kind);
            windows.entry(key).or_insert_with(unlimited).clone()
        };
        tokio::time::timeout(timeout / 8, window.enter()).await.map_err(|_| {
            let message = "the server is overloaded, so the client has not sent this call; retry later";
            Error::new(ErrorKind::Wait((timeout / 10).min(Duration::from_secs(1))), message)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(32);

    #[tokio::test(start_paused = true)]
    async fn slow_batches_reduce_the_concurrency_and_then_their_size() {
        let window = Arc::new(CallWindow::new(2.0, 4.0));
        let mut states = Vec::new();
        for seconds in [1, 1, 1, 3, 5, 5, 5, 5, 1, 1, 1] {
            let call = window.enter().await;
            tokio::time::advance(Duration::from_secs(seconds)).await;
            call.finish_batch(None, TIMEOUT);
            states.push((window.batch_size(100), window.lock().limit as usize));
        }
        let (sizes, limits): (Vec<_>, Vec<_>) = states.into_iter().unzip();
        assert_eq!(limits, [3, 4, 4, 4, 2, 1, 1, 1, 1, 1, 2]);
        assert_eq!(sizes, [100, 100, 100, 100, 100, 100, 50, 25, 50, 100, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_holds_further_calls_of_its_method_back() {
        let windows = MethodWindows::default();
        let enter = |method: &'static str| windows.enter(method, TIMEOUT);
        let mut calls: Vec<_> = (0..10).map(|_| enter("search").now_or_never().unwrap().unwrap()).collect();
        calls.pop().unwrap().finish_single(Some(&Error::new(ErrorKind::Wait(TIMEOUT), "busy")), TIMEOUT);
        assert!(enter("get").await.is_ok() && enter("search").await.is_err());
        calls.pop().unwrap().finish_single(None, TIMEOUT);
        assert!(enter("search").await.is_ok());
    }
}
