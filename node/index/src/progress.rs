//! Progress, cancellation and device of an index build.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::{BuildDispatcher, BuildThreads, Device, Processor};

/// Progress of a build, shared with the threads that monitor or cancel it.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    cancelled: AtomicBool,
    device: Option<Arc<dyn Device>>,
    pub(super) threads: Option<Arc<BuildThreads>>,
    pub(super) dispatcher: Option<Arc<dyn BuildDispatcher>>,
}

/// Error: the build was cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the index build was cancelled")]
pub struct Cancelled;

impl Progress {
    /// Creates a progress of zero rows that is not cancelled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`Progress::new`], for builds that compute their matrix products on `device`.
    pub fn on_device(device: Arc<dyn Device>) -> Self {
        Self { device: Some(device), ..Self::default() }
    }

    /// Lets the builds share the cores with all others that use `threads`.
    #[must_use]
    pub fn with_threads(self, threads: Arc<BuildThreads>) -> Self {
        Self { threads: Some(threads), ..self }
    }

    /// Lets `dispatcher` decide where the builds run.
    #[must_use]
    pub fn with_dispatcher(self, dispatcher: Arc<dyn BuildDispatcher>) -> Self {
        Self { dispatcher: Some(dispatcher), ..self }
    }

    /// Returns the device of [`Progress::on_device`], or else the processor.
    pub fn device(&self) -> &dyn Device {
        self.device.as_deref().unwrap_or(&Processor)
    }

    /// Rows indexed so far.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Cancels the build. Each thread stops after about one more row.
    pub fn cancel(&self) {
        self.cancelled.store(true, Ordering::SeqCst);
    }

    /// Resets the cancellation, so that builds can continue or restart.
    pub fn reset(&self) {
        self.cancelled.store(false, Ordering::SeqCst);
    }

    /// True after [`Progress::cancel`], until [`Progress::reset`] is called.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Adds `rows` to the number of indexed rows.
    pub fn count(&self, rows: u64) {
        self.done.fetch_add(rows, Ordering::Relaxed);
    }

    /// Adds `rows` to the number of indexed rows. Returns [`Cancelled`] if the build must stop.
    pub(super) fn advance(&self, rows: u64) -> Result<(), Cancelled> {
        // Frequent checks of many threads must not write to one cache line.
        if rows > 0 {
            self.done.fetch_add(rows, Ordering::Relaxed);
        }
        if self.is_cancelled() { Err(Cancelled) } else { Ok(()) }
    }
}
