//! Proposes the steps of replacements. A replacement exchanges a set of records atomically and begins a new
//! generation. [`generation`](super::generation) describes how a partition catches up with committed
//! replacements.

use std::time::Duration;

use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::limits::{MESSAGE_BYTES_MAX, REPLACES_OPEN_MAX};
use flotilla_model::placement::ReplacementId;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::{RowDifference, StoredRow};

use super::{Ownership, RecordBatch, Replica};
use crate::machine::command::Operation;
use crate::machine::replacements::{AppliedReplacement, ReplaceRejection, ReplacementStep};
use crate::machine::{Rejection, Reply};

/// Retry delay while the partition has too many open replacements.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A commit creates all its patches in memory. They may use this fraction of the replica's share: 1/4, and at
/// most 1 GiB. Further records are staged whole.
const PATCH_MEMORY_DIVISOR: u64 = 4;
const PATCH_BYTES_MAX: u64 = 1 << 30;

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
        let condition = CompiledFilter::new(&filter, &spec)?;
        self.apply_committed_replacements(ownership).await?;
        if self.group.is_leader() {
            // After the commit, nothing can stop the evaluation, and the collection waits for it. So a filter
            // that is too slow must fail now. Sealed segments cache the result.
            let view = self.store.view();
            let evaluate =
                move || view.segments().try_for_each(|segment| segment.matching(&condition).map(drop));
            self.compute_unless_cheap(true, evaluate).await?;
        }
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
        self.wait_for_capacity(|| rows.iter().map(StoredRow::size).sum()).await?;
        let rows = self.reduce_unchanged(rows).await?;
        let mut reply = self.propose_part(id, sequence, rows).await?;
        if reply == Reply::Rejected(Rejection::Replace(ReplaceRejection::Changed)) {
            // Complete rows do not depend on other writes.
            reply = self.propose_part(id, sequence, records.rows(&self.store.spec(), ownership)?).await?;
        }
        self.step_result(reply)
    }

    /// Reduces the rows that equal their stored records to key and version, and similar ones to differences.
    async fn reduce_unchanged(&self, mut rows: Vec<StoredRow>) -> Result<Vec<StoredRow>, ApiError> {
        let view = self.store.view();
        let slots = self.store.vector_slots();
        let bytes_max =
            PATCH_BYTES_MAX.min(self.shared.resources.memory_per_replica() / PATCH_MEMORY_DIVISOR);
        let may_patch =
            self.store.is_worth_patching() && self.published_state.replaces.borrow().patch_bytes < bytes_max;
        // A difference with its former values can be larger than its row, but the command must fit a message.
        let mut spare_bytes = (MESSAGE_BYTES_MAX / 2).saturating_sub(rows.iter().map(StoredRow::size).sum());
        self.compute(move || {
            for row in &mut rows {
                flotilla_meter::charge(4 * row.size());
                let Some((segment, number)) = view.locate(&row.key)? else { continue };
                let stored = view.copy(segment, number)?;
                if row.has_content_of(&stored, &slots) {
                    *row = StoredRow::of_key(stored.key, stored.version);
                } else if may_patch
                    && let Some(difference) = RowDifference::encode(&stored, segment.write_index(number), row)
                    && let Some(remaining) = (spare_bytes + row.size()).checked_sub(difference.size())
                {
                    spare_bytes = remaining;
                    *row = difference;
                }
            }
            Ok(rows)
        })
        .await
    }

    async fn propose_part(
        &self,
        id: ReplacementId,
        sequence: u64,
        rows: Vec<StoredRow>,
    ) -> Result<Reply, ApiError> {
        self.check_serving()?;
        let body = Operation::Replace(ReplacementStep::Stage { id, sequence, rows });
        let _reserved = self.reserve_quota(&body).await?;
        self.propose(body).await
    }

    /// Returns the result of a replacement that the caller's map contains as committed, if it is still
    /// stored.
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

    /// Rejects records of a tenant that exceeds its record or storage limit. Staged records count only as
    /// storage, and only on disk, because they may replace as many others. One replacement can therefore
    /// exceed the limit, but the next write is rejected.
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
        self.check_written_files().await?;
        self.step_result(self.propose(Operation::Replace(step)).await?)
    }

    pub(super) fn step_result(&self, reply: Reply) -> Result<(u64, LogIndex), ApiError> {
        match reply {
            Reply::Written { affected, log_index, .. } => Ok((affected, log_index)),
            Reply::Rejected(Rejection::Replace(rejection)) => Err(self.replacement_error(rejection)),
            other => Err(self.reply_to_error(other)),
        }
    }

    fn replacement_error(&self, rejection: ReplaceRejection) -> ApiError {
        match rejection {
            ReplaceRejection::Moving => {
                ApiError::Unavailable(format!("slots of partition {} are moving; retry later", self.id))
            }
            ReplaceRejection::Unknown => {
                ApiError::Aborted(format!("the replacement has ended in partition {}", self.id))
            }
            ReplaceRejection::OutOfOrder | ReplaceRejection::Changed => ApiError::Internal(format!(
                "partition {} rejected a part of the replacement: {rejection:?}",
                self.id
            )),
            ReplaceRejection::Full => ApiError::Exhausted {
                what: format!("partition {} already has {REPLACES_OPEN_MAX} open replacements", self.id),
                retry_after: RETRY_AFTER,
            },
        }
    }
}
