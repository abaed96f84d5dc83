//! Proposes a write together with its [evaluation](crate::machine::evaluation), until the replicas accept it.
//!
//! The first attempts run beside the other writes of the partition. If those keep changing the evaluated
//! records, the last attempt delays them, while it evaluates only the records that have changed.

use std::time::Duration;

use flotilla_model::limits::{MESSAGE_BYTES_MAX, PATCH_BYTES_MAX};
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::InPlace;
use tokio::sync::watch;

use super::Replica;
use super::compute::try_read_inline;
use crate::machine::command::{Command, Operation, PatchStep, PatchTarget};
use crate::machine::log_format::encoded_size;
use crate::machine::{Evaluator, Rejection, Reply};

/// Number of attempts that delay no other write.
const CONCURRENT_ATTEMPTS: usize = 2;
/// An attempt during a pause fails only if a cancelled write, or one of a former leader, is applied
/// meanwhile.
const ATTEMPTS_MAX: usize = 8;
/// Maximum size of a command with patched rows. It must fit a message to the followers.
const PATCHED_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 4 * 3;
/// The rows of the concurrent steps of one patch by filter, in all partitions together.
const STEPS_BYTES_MAX: usize = PATCH_BYTES_MAX / 4;
/// An upsert waits at most this long for the stored records that it may patch.
const COMPARISON_TIME_MAX: Duration = Duration::from_secs(2);
/// No patch waits for the memory of rows up to this total size, in bytes.
const SMALL_PATCH_BYTES_MAX: usize = 128 << 10;

impl Replica {
    /// Evaluates and proposes a command, and waits until it is applied.
    pub(super) async fn propose_evaluated(&self, command: Command) -> Result<Reply, ApiError> {
        let mut evaluator = Evaluator::new(command, self.store.clone(), self.published_state.clone());
        let mut pause = None;
        for attempt in 0..ATTEMPTS_MAX {
            // The proposal of a follower only returns the leader.
            if attempt > 0 || (self.group.is_leader() && !evaluator.is_optional()) {
                evaluator = self.evaluate(evaluator).await?;
            }
            if attempt == CONCURRENT_ATTEMPTS {
                // With one pause at a time, the waiting writes proceed between two of them.
                pause = Some((self.pause_turns.acquire().await, self.group.pause_other_proposals().await));
                evaluator = self.evaluate(evaluator).await?;
            }
            let bytes = evaluator.rewritten_bytes();
            if evaluator.needs_steps {
                // The steps must see all earlier writes, as they do after a rejection in the log.
                self.group.read_fence().await?;
                return Ok(needs_smaller_steps());
            }
            if let Operation::Patch(PatchTarget::Matching(_, Some(PatchStep::Change(keys))), _) =
                &evaluator.command.body
                && keys.len() > 1
                && bytes > STEPS_BYTES_MAX / self.store.spec().partitions.max(1) as usize
            {
                return Ok(needs_smaller_steps());
            }
            check_entry_size(&evaluator.command)?;
            // During a pause, the other patches could wait for this one.
            let _memory = self.shared.patch_memory.reserve(bytes, pause.is_none()).await?;
            let pause = pause.as_ref().map(|(_, pause)| pause);
            let affected = evaluator.command.body.rows().len();
            match self.propose_entry(evaluator.command.encode(), affected, pause).await? {
                Reply::Rejected(Rejection::NeedsEvaluation) => {}
                reply => return Ok(reply),
            }
        }
        Ok(Reply::Rejected(Rejection::NeedsEvaluation))
    }

    /// Adds the stored records that an upsert may patch to its command, because the state machines must not
    /// wait for the object store. If that is slow or fails, the upsert writes whole rows.
    pub(super) async fn add_similar_rows(&self, command: Command) -> Result<Command, ApiError> {
        let view = self.store.view();
        let stored = view.clone();
        let find = move || Ok((InPlace::similar_keys(&stored, command.body.rows()), command));
        let (keys, mut command) = self.compute(find).await?;
        if keys.is_empty() || self.store.is_object_store_down() {
            return Ok(command);
        }
        let bytes_max = (MESSAGE_BYTES_MAX / 2).saturating_sub(encoded_size(&command.body));
        let copy = self.compute(move || Ok(InPlace::copy_rows(&view, &keys, bytes_max)));
        if let (Some(in_place), Ok(Ok(rows))) =
            (&mut command.in_place, tokio::time::timeout(COMPARISON_TIME_MAX, copy).await)
        {
            in_place.rows = rows;
        }
        Ok(command)
    }

    async fn evaluate(&self, mut evaluator: Evaluator) -> Result<Evaluator, ApiError> {
        match try_read_inline(|| evaluator.run()) {
            Some(result) => result.map(|()| evaluator).map_err(|fault| self.read_failed(&fault)),
            None => self.compute(move || evaluator.run().map(|()| evaluator)).await,
        }
    }
}

/// Returns the reply after which the caller divides a patch by filter.
fn needs_smaller_steps() -> Reply {
    let reason = "the step is too large".to_owned();
    Reply::Rejected(Rejection::LimitExceeded { field: "matching".to_owned(), reason })
}

fn check_entry_size(command: &Command) -> Result<(), ApiError> {
    let mut verdicts = command.evaluation.iter().flat_map(|evaluation| evaluation.verdicts.values());
    let has_rows = verdicts.any(|verdict| verdict.row.is_some())
        || command.in_place.as_ref().is_some_and(|in_place| !in_place.rows.is_empty());
    if has_rows && encoded_size(command) > PATCHED_BYTES_MAX {
        return Err(ApiError::LimitReached(format!(
            "the patched records of a partition exceed the limit of {} MiB for a log entry: send fewer patches in one request",
            PATCHED_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

/// The memory of the rows that the state machines of a node write again. Their leaders reserve it, because a
/// state machine cannot fail.
#[derive(Clone, Default)]
pub struct PatchMemory {
    /// Each large reservation has a receiver.
    holders: watch::Sender<()>,
}

struct RowReservation {
    _memory: Reservation,
    _holder: Option<watch::Receiver<()>>,
}

impl PatchMemory {
    /// The partitions of a request share its budget. If they exceed it only together, some of them wait.
    /// Otherwise the request would fail for good after the others have applied their parts.
    async fn reserve(&self, bytes: usize, may_wait: bool) -> Result<RowReservation, ApiError> {
        loop {
            let mut memory = Reservation::empty();
            let had_holders = !self.holders.is_closed();
            let holder = (bytes > SMALL_PATCH_BYTES_MAX).then(|| self.holders.subscribe());
            // The store copies each row.
            let Err(error) = memory.grow(2 * bytes) else {
                return Ok(RowReservation { _memory: memory, _holder: holder });
            };
            drop(holder);
            let is_alone = !had_holders && self.holders.is_closed();
            if is_alone || !may_wait || !matches!(error, ApiError::LimitReached(_)) {
                return Err(error);
            }
            self.holders.closed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::time::Duration;

    use flotilla_port::budget::{MemoryBudget, RequestAccount};
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn partitions_of_a_patch_take_turns_at_its_budget() {
        let budget = Arc::new(MemoryBudget::default());
        budget.set_process_limit(200 << 20);
        let memory = PatchMemory::default();
        let request = async {
            let first = memory.reserve(30 << 20, true).await.unwrap();
            let mut second = pin!(memory.reserve(30 << 20, true));
            assert!(second.as_mut().now_or_never().is_none());
            assert!(memory.reserve(30 << 20, false).await.is_err());
            drop(first);
            assert!(second.await.is_ok());
            assert!(matches!(memory.reserve(60 << 20, true).await, Err(ApiError::LimitReached(_))));
        };
        RequestAccount::new(budget, Duration::from_secs(60)).scope(request).await;
    }
}
