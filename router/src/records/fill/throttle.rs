//! Limits the rate of the fill, and shares each model evenly: among tenants, and among the vectors of a
//! tenant.
//!
//! All queues are first in, first out. Each model has its own, so that a provider that hangs delays no other
//! one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

const BATCH_RECORDS_MAX: u32 = 64;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum TurnQueue {
    Model(String),
    Tenant { model: String, tenant: String },
}

pub(super) struct FillThrottle {
    records_per_second: u32,
    next_batch_at: Mutex<Instant>,
    queues: Mutex<BTreeMap<TurnQueue, Arc<tokio::sync::Mutex<()>>>>,
}

impl FillThrottle {
    pub fn new(records_per_second: u32) -> FillThrottle {
        FillThrottle {
            records_per_second: records_per_second.max(1),
            next_batch_at: Mutex::new(Instant::now()),
            queues: Mutex::default(),
        }
    }

    /// Returns the size of a batch: at most the records of one second.
    pub fn batch_records(&self) -> usize {
        self.records_per_second.min(BATCH_RECORDS_MAX) as usize
    }

    /// Waits until the caller may process one batch. The turn lasts until the result is dropped.
    pub async fn turn(&self, model: &str, tenant: &str) -> [OwnedMutexGuard<()>; 2] {
        let of_tenant = self.enter(TurnQueue::Tenant { model: model.into(), tenant: tenant.into() }).await;
        [self.enter(TurnQueue::Model(model.into())).await, of_tenant]
    }

    async fn enter(&self, queue: TurnQueue) -> OwnedMutexGuard<()> {
        let queue = {
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            queues.entry(queue).or_default().clone()
        };
        queue.lock_owned().await
    }

    /// Waits until the rate allows a batch of this size.
    pub async fn pace(&self, records: usize) {
        let start = {
            let mut next = self.next_batch_at.lock();
            let start = Instant::now().max(*next);
            *next = start + Duration::from_secs(records as u64) / self.records_per_second;
            start
        };
        tokio::time::sleep_until(start).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tenants_alternate_within_the_rate() {
        let throttle = FillThrottle::new(10);
        let _hanging = throttle.turn("another model", "a").await;
        let order = Mutex::new(String::new());
        let started = Instant::now();
        throttle.pace(10).await;
        let fill = async |tenant: &str| {
            for _ in 0..2 {
                let _turn = throttle.turn("model", tenant).await;
                throttle.pace(throttle.batch_records()).await;
                order.lock().push_str(tenant);
            }
        };
        join_all([fill("a"), fill("a"), fill("a"), fill("b")]).await;
        let order = order.lock();
        assert_eq!(order[..4].matches('b').count(), 2, "{order}");
        assert_eq!(started.elapsed().as_secs(), 8);
    }
}
