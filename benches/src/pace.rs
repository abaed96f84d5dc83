//! Limits the rate of queries.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use flotilla_node::env::clock::{self, Instant};
use tokio::sync::Semaphore;

/// Releases queries at a fixed rate. A separate thread waits for the due times, because the timer of the
/// runtime can be 1 ms late, which exceeds the latency of many queries.
#[derive(Clone, Debug)]
pub(super) struct RateLimiter {
    started: Instant,
    rate: u32,
    due: Arc<Semaphore>,
}

impl RateLimiter {
    /// Starts the rate limiter with `rate` queries per second. After the last query it releases each client
    /// once more, so that the clients can stop.
    pub(super) fn start(rate: u32, queries: u64, clients: usize) -> Result<RateLimiter> {
        let started = clock::now();
        let due = Arc::new(Semaphore::new(0));
        let limiter = RateLimiter { started, rate, due };
        let semaphore = Arc::downgrade(&limiter.due);
        let time_of = move |query| due_time(started, rate, query);
        let release = move || {
            for query in 0..queries {
                thread::sleep(time_of(query) - clock::now());
                // The rate limiter was dropped.
                let Some(semaphore) = semaphore.upgrade() else { return };
                semaphore.add_permits(1);
            }
            if let Some(semaphore) = semaphore.upgrade() {
                semaphore.add_permits(clients);
            }
        };
        thread::Builder::new()
            .name("pace".to_owned())
            .spawn(release)
            .context("starting the rate limiter thread")?;
        Ok(limiter)
    }

    /// Waits until the next query is due.
    pub(super) async fn next(&self) -> Result<()> {
        self.due.acquire().await.context("the rate limiter has stopped")?.forget();
        Ok(())
    }

    /// Returns the time since a query was due. Queries are numbered from 0.
    pub(super) fn delay(&self, query: u64) -> Duration {
        due_time(self.started, self.rate, query).elapsed()
    }
}

fn due_time(started: Instant, rate: u32, query: u64) -> Instant {
    started + Duration::from_secs_f64(query as f64 / f64::from(rate))
}
