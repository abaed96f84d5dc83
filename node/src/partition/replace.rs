//! Proposes the steps of replacements. A replacement exchanges a set of records atomically and begins a new generation.
//! [`generation`](super::generation) describes how a partition catches up with committed replacements.

use std::time::Duration;

use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::limits::REPLACE_BYTES_MAX;
use flotilla_model::placement::ReplacementId;
use flotilla_proto::api_error::ApiError;

use super::{Ownership, RecordBatch, Replica};
use crate::machine::command::Operation;
use crate::machine::replacements::{AppliedReplacement, ReplaceRejection, ReplacementStep};
use crate::machine::{Rejection, Reply};

/// Retry delay for replacements that exceed a limit.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Replica {
    /// Begins to stage records for a replacement; returns the partition's generation and the log index.
    pub async fn replace_begin(
        &self,
        id: ReplacementId,
        epoch: Epoch,
        filter: Filter,
        ownership: &Ownership,
    ) -> Result<(u64, LogIndex), ApiError> {
        let spec = self.store.spec();
        CompiledFilter::new(&filter, &spec)?;
        self.apply_committed_replacements(ownership).await?;
        let fields = spec.fields.clone();
        self.replace_step(ReplacementStep::Begin { id, epoch, filter, fields }).await
    }

    /// Stages records; returns the number of new ones and the log index.
    pub async fn replace_stage(
        &self,
        id: ReplacementId,
        sequence: u64,
        records: &RecordBatch,
        ownership: &Ownership,
    ) -> Result<(u64, LogIndex), ApiError> {
        let rows = records.rows(&self.store.spec(), ownership)?;
        self.check_tenant_limits()?;
        self.wait_for_capacity().await?;
        let _reserved = self.reserve_quota(|| rows.iter().map(|row| row.size() as u64).sum()).await?;
        self.replace_step(ReplacementStep::Stage { id, sequence, rows }).await
    }

    /// Returns the result of a replacement that the caller's map contains as committed, if it is still stored.
    pub async fn replace_settle(
        &self,
        id: ReplacementId,
        ownership: &Ownership,
    ) -> Result<Option<AppliedReplacement>, ApiError> {
        self.apply_committed_replacements(ownership).await?;
        let state = self.published_state.replaces.borrow().clone();
        Ok(state.done.iter().rev().find(|replaced| replaced.id == id).copied())
    }

    /// Discards the staged records of replacements that will not be committed.
    pub(crate) async fn replace_forget(&self, ids: Vec<ReplacementId>) -> Result<(), ApiError> {
        self.replace_step(ReplacementStep::Forget { ids }).await.map(drop)
    }

    /// Rejects records of a tenant that exceeds its record or storage limit. Staged records do not count, because they may
    /// replace as many others. One replacement can therefore exceed the limit, but the next write is rejected.
    fn check_tenant_limits(&self) -> Result<(), ApiError> {
        let ownership = self.ownership();
        match &ownership.tenancy {
            Some(tenancy) if tenancy.is_full => Err(ApiError::storage_exceeded(tenancy)),
            Some(tenancy) if ownership.records_max.is_some_and(|max| self.store.live() > max) => {
                Err(ApiError::vectors_exceeded(tenancy))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn replace_step(&self, step: ReplacementStep) -> Result<(u64, LogIndex), ApiError> {
        self.check_serving()?;
        match self.propose(None, Operation::Replace(step)).await? {
            Reply::Written { affected, log_index, .. } => Ok((affected, log_index)),
            Reply::Rejected(Rejection::Replace(rejection)) => Err(self.replacement_error(rejection)),
            Reply::Rejected(rejection) => Err(self.rejection_to_error(rejection)),
            other => Err(ApiError::Internal(format!(
                "partition {} returned an unexpected reply: {other:?}",
                self.id
            ))),
        }
    }

    fn replacement_error(&self, rejection: ReplaceRejection) -> ApiError {
        match rejection {
            ReplaceRejection::Moving => {
                ApiError::Unavailable(format!("slots of partition {} are moving; retry later", self.id))
            }
            ReplaceRejection::Unknown | ReplaceRejection::OutOfOrder => ApiError::Aborted(format!(
                "partition {} has no staged records for this replacement; begin the replacement again",
                self.id
            )),
            ReplaceRejection::Full => ApiError::Exhausted {
                what: format!(
                    "partition {} has too many open replacements, or more than {} MiB of staged records",
                    self.id,
                    REPLACE_BYTES_MAX >> 20
                ),
                retry_after: RETRY_AFTER,
            },
        }
    }
}
