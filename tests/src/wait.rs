//! Waits for a condition with a timeout. Tests never wait for a fixed time.

use std::time::{Duration, Instant};

use anyhow::bail;

/// The pause grows with the wait, so that the probes do not take the CPU from the servers that they wait for.
fn pause_after(waited: Duration) -> Duration {
    (waited / 10).clamp(Duration::from_millis(5), Duration::from_millis(100))
}

/// Calls `probe` repeatedly until it returns a value.
///
/// # Errors
/// Returns an error with the description of the condition if `probe` returns no value before the timeout.
pub async fn eventually<T>(
    condition: &str,
    timeout: Duration,
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return Ok(found);
        }
        if start.elapsed() >= timeout {
            bail!("timeout after {timeout:?}: {condition}");
        }
        tokio::time::sleep(pause_after(start.elapsed())).await;
    }
}

/// Like [`eventually`], but blocks the thread.
///
/// # Errors
/// Returns an error if `probe` returns no value before the timeout.
pub fn eventually_blocking<T>(
    condition: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        if let Some(found) = probe() {
            return Ok(found);
        }
        if start.elapsed() >= timeout {
            bail!("timeout after {timeout:?}: {condition}");
        }
        std::thread::sleep(pause_after(start.elapsed()));
    }
}
