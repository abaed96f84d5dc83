//! Fills one derived vector in the partitions that this node leads, one batch of each in turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::{Epoch, PartitionId};
use flotilla_model::tenant::TenantLimit;
use flotilla_proto::api_error::tenant_limit;
use smart_default::SmartDefault;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::host::{LazyRouter, LedPartition, RecordVersions};
use super::target::{BACKLOG_MAX, EmbeddedText, FillTarget, RejectedText};
use super::throttle::FillThrottle;
use crate::nodes::backoff::Backoff;
use crate::nodes::random::RandomSource;
use crate::records::text_vectors::PassageCache;
use crate::request::embedding::model_pause;

const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// Longest pause after a failure of the model or of a write.
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Longest pause before the next attempt for rejected texts, and between checks of the partitions of other
/// nodes.
const RECHECK_PAUSE_MAX: Duration = Duration::from_secs(300);
/// A partition with this number of rejected texts stops until their next attempt.
const REJECTED_MAX: usize = 10_000;
/// A batch ends with the text that reaches this size.
const BATCH_BYTES: usize = 128 << 10;

/// The time of the next attempt, with exponential backoff.
struct AttemptTimer {
    backoff: Backoff,
    at: Option<Instant>,
}

impl AttemptTimer {
    fn new(pause_max: Duration) -> AttemptTimer {
        AttemptTimer { backoff: Backoff::new(FIRST_PAUSE, pause_max), at: None }
    }

    /// Does nothing if an attempt is already scheduled.
    fn schedule(&mut self, random: &RandomSource) {
        self.at.get_or_insert_with(|| Instant::now() + self.backoff.next_pause(random));
    }

    /// Returns true once after the pause.
    fn take_due(&mut self) -> bool {
        self.at.take_if(|at| *at <= Instant::now()).is_some()
    }

    /// Limits the current pause to the first one.
    fn shorten(&mut self) {
        self.backoff.reset();
        self.at = self.at.map(|at| at.min(Instant::now() + FIRST_PAUSE));
    }

    fn reset(&mut self) {
        self.backoff.reset();
        self.at = None;
    }
}

#[derive(SmartDefault)]
struct PartitionFill {
    /// The state in which a lookup has found no more work.
    idle_at: Option<(Epoch, u64)>,
    /// Number of pending records at the latest lookup.
    pending: u64,
    /// Vectors that wait for a successful write, so that a retry does not compute them again.
    unwritten: Vec<EmbeddedText>,
    /// The first passages of a text that needs several batches.
    incomplete: PassageCache,
    #[default(AttemptTimer::new(FAILURE_PAUSE_MAX))]
    after_failure: AttemptTimer,
    rejected: RecordVersions,
    /// Describes the latest rejected record.
    rejection: String,
    #[default(AttemptTimer::new(RECHECK_PAUSE_MAX))]
    after_rejection: AttemptTimer,
}

impl PartitionFill {
    /// Applies the expired timers, and returns whether the partition needs a batch now.
    fn prepare(&mut self, partition: &LedPartition) -> bool {
        if self.after_rejection.take_due() {
            self.rejected = Arc::default();
            self.idle_at = None;
        }
        self.after_failure.take_due();
        self.after_failure.at.is_none() && self.idle_at != Some(partition.state)
    }

    /// Returns the time of the next batch if the records do not change.
    fn next_batch_at(&self) -> Option<Instant> {
        match self.idle_at {
            Some(_) => self.after_rejection.at,
            None => Some(self.after_failure.at.unwrap_or_else(Instant::now)),
        }
    }

    fn is_nearly_done(&self) -> bool {
        self.pending <= BACKLOG_MAX && self.after_failure.at.is_none() && self.rejection.is_empty()
    }

    fn reject(&mut self, texts: Vec<RejectedText>) {
        for RejectedText { version, key, reason } in texts {
            self.rejection = format!("record `{key}`: {reason}");
            Arc::make_mut(&mut self.rejected).insert((version, key));
        }
    }
}

pub(super) struct VectorFill<'a> {
    target: FillTarget,
    router: &'a LazyRouter<'a>,
    throttle: &'a FillThrottle,
    random: RandomSource,
}

impl<'a> VectorFill<'a> {
    pub fn new(target: FillTarget, router: &'a LazyRouter<'a>, throttle: &'a FillThrottle) -> VectorFill<'a> {
        VectorFill { target, router, throttle, random: RandomSource::new(None) }
    }

    /// Runs until the sender is dropped, which also cancels the current batch.
    pub async fn run(self, input: watch::Receiver<Vec<LedPartition>>) {
        let mut end = input.clone();
        tokio::select! {
            () = async { while end.changed().await.is_ok() {} } => {}
            () = self.follow(input) => {}
        }
    }

    async fn follow(&self, mut input: watch::Receiver<Vec<LedPartition>>) {
        let mut fills: BTreeMap<PartitionId, PartitionFill> = BTreeMap::new();
        let mut completion = AttemptTimer::new(RECHECK_PAUSE_MAX);
        loop {
            let partitions = input.borrow_and_update().clone();
            let mut previous = std::mem::take(&mut fills);
            for partition in &partitions {
                let id = partition.replica.partition();
                let mut fill = previous.remove(&id).unwrap_or_default();
                if fill.prepare(partition) {
                    self.step(partition, &mut fill).await;
                    // The last node to finish ends the fill soon. Longer pauses only cover lost attempts.
                    completion.shorten();
                }
                fills.insert(id, fill);
            }
            let mut wake_at = fills.values().filter_map(PartitionFill::next_batch_at).min();
            if self.target.is_filling && fills.values().all(PartitionFill::is_nearly_done) {
                if completion.at.is_none() || completion.take_due() {
                    self.try_to_complete().await;
                    completion.schedule(&self.random);
                }
                wake_at = wake_at.into_iter().chain(completion.at).min();
            }
            let changed = match wake_at {
                Some(at) => tokio::time::timeout_at(at, input.changed()).await.unwrap_or(Ok(())),
                None => input.changed().await,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Processes one batch, and publishes the error of the partition.
    async fn step(&self, partition: &LedPartition, fill: &mut PartitionFill) {
        fill.idle_at = None;
        let FillTarget { collection, vector, .. } = &self.target;
        let error = match self.process_batch(partition, fill).await {
            Ok(()) => {
                fill.after_failure.reset();
                fill.rejection.clone()
            }
            // Each attempt leases further tokens, so this is a pause and no error.
            Err(status) if tenant_limit(&status).as_deref() == Some(TenantLimit::ModelTokens.name()) => {
                fill.after_failure.schedule(&self.random);
                fill.rejection.clone()
            }
            Err(status) if let Some(pause) = model_pause(&status) => {
                fill.after_failure.at = Some(Instant::now() + pause);
                status.message().to_owned()
            }
            Err(status) => {
                tracing::warn!(
                    collection,
                    vector,
                    error = status.message(),
                    "cannot fill a vector; retrying"
                );
                fill.after_failure.schedule(&self.random);
                status.message().to_owned()
            }
        };
        partition.replica.set_error(vector, error);
    }

    async fn process_batch(&self, partition: &LedPartition, fill: &mut PartitionFill) -> Result<(), Status> {
        let embedded =
            if fill.unwritten.is_empty() { self.embed_batch(partition, fill).await } else { Ok(()) };
        if !fill.unwritten.is_empty() {
            let router = self.router.get()?;
            let rejected = self.target.write(&router, &fill.unwritten).await?;
            fill.unwritten.clear();
            fill.reject(rejected);
        }
        embedded
    }

    /// Embeds the next pending texts, or marks the partition as idle.
    async fn embed_batch(&self, partition: &LedPartition, fill: &mut PartitionFill) -> Result<(), Status> {
        let FillTarget { column, model, tenant, .. } = &self.target;
        let _turn = self.throttle.turn(model, tenant).await;
        let limit = self.throttle.batch_records();
        let pending = partition.replica.pending(column, limit, fill.rejected.clone()).await?;
        fill.pending = pending.total;
        // The lookup has skipped no record, so all rejected ones have changed.
        if !fill.rejected.is_empty() && pending.total == pending.texts.len() as u64 {
            fill.rejection.clear();
        }
        if pending.total == 0 {
            *fill = PartitionFill { idle_at: Some(partition.state), ..PartitionFill::default() };
        } else if pending.texts.is_empty() && !pending.has_more || fill.rejected.len() >= REJECTED_MAX {
            fill.idle_at = Some(partition.state);
            fill.after_rejection.schedule(&self.random);
        } else if !pending.texts.is_empty() {
            let mut texts = pending.texts;
            let mut bytes = 0;
            texts.retain(|(.., text)| {
                bytes += text.len();
                bytes - text.len() < BATCH_BYTES
            });
            self.throttle.pace(texts.len()).await;
            let router = self.router.get()?;
            let batch = self.target.embed(&router, &texts, &mut fill.incomplete).await?;
            fill.unwritten = batch.embedded;
            fill.reject(batch.rejected);
            return batch.outage.map_or(Ok(()), Err);
        }
        Ok(())
    }

    async fn try_to_complete(&self) {
        let result = match self.router.get() {
            Ok(router) => self.target.complete_if_filled(&router).await,
            Err(status) => Err(status),
        };
        if let Err(status) = result {
            let FillTarget { collection, vector, .. } = &self.target;
            tracing::warn!(collection, vector, error = status.message(), "cannot end a fill; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn further_writes_do_not_postpone_a_retry() {
        let random = RandomSource::new(Some(1));
        let mut timer = AttemptTimer::new(RECHECK_PAUSE_MAX);
        (0..20).for_each(|_| timer.schedule(&random));
        assert!(!timer.take_due());
        tokio::time::advance(FIRST_PAUSE).await;
        assert!(timer.take_due());
        assert!(!timer.take_due());
    }
}
