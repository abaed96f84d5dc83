//! The write path of a replica: validates a write, proposes it, and converts the state machine's reply.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::clock;
use flotilla_model::EncodeError;
use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_model::ids::LogIndex;
use flotilla_model::patch::{Patch, PayloadEdit};
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::content_hash::reused_id_error;
use flotilla_raft::ProposalPause;
use flotilla_storage::InPlace;
use tracing::Instrument as _;

use super::quota::QuotaReservation;
use super::{Ownership, RecordBatch, Replica, admit};
use crate::machine::command::{Command, DeleteTarget, Operation, PatchTarget, UpsertConditions};
use crate::machine::log_format::encoded_size;
use crate::machine::timeline::Stamp;
use crate::machine::{RejectedRecord, Rejection, Reply, RequestId, rejection_bytes_max};

/// Maximum time that a delete waits until the log has disk space again.
const LOG_SPACE_WAIT_MAX: Duration = Duration::from_secs(3);
const LOG_SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(3);

/// A write request.
#[derive(Debug)]
pub enum WriteOperation {
    /// Inserts or replaces records.
    Upsert(RecordBatch, Option<UpsertConditions>),
    /// Changes records.
    Patch(Vec<Patch>, PatchOptions, ComputedVectors),
    /// Changes all records that match a filter.
    PatchMatching(Filter, PayloadEdit),
    /// Deletes records by key.
    Delete(Vec<Key>),
    /// Deletes all records that match a filter.
    DeleteFilter(Filter),
}

impl WriteOperation {
    /// Whether the history can have a moment right before it.
    pub fn can_be_destructive(&self) -> bool {
        !matches!(self, WriteOperation::Upsert(..) | WriteOperation::Patch(..))
    }
}

/// Describes the vectors of patches that a router has computed.
#[derive(Debug, Default)]
pub struct ComputedVectors {
    /// The hashes of their texts, by the position of the patch and the vector's name.
    pub text_hashes: BTreeMap<(usize, String), u64>,
    /// Whether the patches come from the background fill instead of a user.
    pub is_fill: bool,
}

/// Numbers of changed and rejected records, and the log index of the change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// Number of records written or deleted.
    pub affected: u64,
    /// Number of written records whose key did not exist before.
    pub inserted: u64,
    /// Log index of the write.
    pub log_index: LogIndex,
    /// Rejected records, each with its position in the request.
    pub refused: Vec<(u32, RejectedRecord)>,
    /// Number of further rejected records that `refused` does not contain.
    pub unlisted: u64,
}

impl Replica {
    /// Checks the node's memory and disk limits, and waits while background work is too far behind. `bytes`
    /// returns the size of the write, and is only called if one of them is short.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`] if memory or disk space is short, or the background work does not catch up in
    /// time.
    pub(super) async fn wait_for_capacity(&self, bytes: impl FnOnce() -> usize) -> Result<(), ApiError> {
        let resources = &self.shared.resources;
        if let Err(error) = resources.check_write_capacity() {
            if !resources.take_allowance(&self.spec().name, bytes() as u64) {
                return Err(error);
            }
            resources.check_disk_space()?;
        }
        self.worker.wait_while_behind().await.map_err(|error| self.check_serving().err().unwrap_or(error))
    }

    /// Waits for a limited time while the log lacks disk space. The node releases its reserve file meanwhile.
    async fn wait_for_log_space(&self) {
        let started = clock::now();
        while self.group.check_disk_space().is_err() && started.elapsed() < LOG_SPACE_WAIT_MAX {
            clock::sleep(LOG_SPACE_CHECK_INTERVAL).await;
        }
    }

    /// Returns when the write is durable, applied and visible on this replica. Rejects keys outside
    /// `ownership`.
    pub async fn write(
        &self,
        request: Option<RequestId>,
        write: WriteOperation,
        ownership: &Ownership,
    ) -> Result<WriteResult, ApiError> {
        self.check_serving()?;
        self.check_written_files().await?;
        self.group.redirect_if_disk_full()?;
        // A condition or a patch must not find an expired record. Other replicas refuse the write anyway.
        if !matches!(write, WriteOperation::Upsert(_, None)) && self.group.is_leader() {
            self.worker.wait_for_expiry(EXPIRY_WAIT_MAX).await?;
        }
        // The caller's map can be ahead of the log. The steps that it implies must precede the write.
        if let Some(step) = admit::pending_import_end(&self.published_state.moves(), ownership) {
            // After a rejection, the state machine also rejects the write if it depends on the step.
            self.propose(Operation::Move(step)).await?;
        }
        if self.published_state.replaces.borrow().generation < ownership.replaces.generation {
            self.apply_committed_replacements(ownership).await?;
        }
        let body = admit::admit(&self.store.spec(), &self.published_state.moves(), ownership, write)?;
        let body = admit::apply_tenant_limits(body, &self.ownership())?;
        // Deletes free space, so they are accepted even when memory or disk space is short.
        if !matches!(body, Operation::Delete(_)) {
            self.wait_for_capacity(|| encoded_size(&body)).await?;
        } else if self.group.check_disk_space().is_err() {
            Box::pin(self.wait_for_log_space()).await;
        }
        if !self.published_state.replaces.borrow().staged.is_empty() && self.store.has_stubs() {
            Box::pin(self.load_overwritten(&body)).await?;
        }
        // Held until the reply. By then the store contains the bytes, or never will.
        let _reservation = self.reserve_quota(&body).await?;
        let stamp = Some(self.stamp(&body, request, ownership));
        let proposed = match body {
            Operation::Patch(PatchTarget::Matching(patch, _), rules) => {
                Box::pin(self.patch_by_filter(request, patch, rules, stamp)).await
            }
            body => self.propose_stamped(request, body, stamp).await,
        };
        match proposed.map_err(|error| self.check_serving().err().unwrap_or(error))? {
            Reply::Written { affected, inserted, log_index } => {
                Ok(WriteResult { affected, inserted, log_index, refused: Vec::new(), unlisted: 0 })
            }
            Reply::PerRecord { affected, inserted, log_index, rejected: refused, unlisted } => {
                Ok(WriteResult { affected, inserted, log_index, refused, unlisted })
            }
            Reply::Rejected(Rejection::Moved) => Err(ownership.stale()),
            other => Err(self.reply_to_error(other)),
        }
    }

    /// Loads the rows that a write may copy to an open replacement. The state machine cannot fail, so all
    /// writes of the partition would wait with it for the object store.
    async fn load_overwritten(&self, body: &Operation) -> Result<(), ApiError> {
        let keys: Vec<Vec<u8>> = match body {
            Operation::Delete(DeleteTarget::Keys(keys)) => keys.iter().map(Key::to_bytes).collect(),
            Operation::Delete(DeleteTarget::Matching { .. }) => {
                let checked = self
                    .shared
                    .work_permits
                    .objects
                    .iter()
                    .try_for_each(|tier| tier.cache.check_outage(true));
                return checked.map_err(|fault| self.read_failed(&fault));
            }
            Operation::Upsert(upsert) => upsert.rows.iter().map(|row| row.key.to_vec()).collect(),
            _ => return Ok(()),
        };
        let store = self.store.clone();
        self.compute(move || keys.iter().try_for_each(|key| store.row_of(key).map(drop))).await
    }

    /// Reserves the bytes of the operation in the tenant's quota, if the collection has a tenant and this
    /// node leads the partition.
    pub(super) async fn reserve_quota(&self, body: &Operation) -> Result<Option<QuotaReservation>, ApiError> {
        let ownership = self.ownership();
        let Some(tenancy) = ownership.tenancy.as_ref().filter(|_| self.group.is_leader()) else {
            return Ok(None);
        };
        match admit::added_bytes(body) {
            0 => Ok(None),
            bytes => self.shared.quotas.reserve(tenancy, bytes).await.map(Some),
        }
    }

    /// Proposes a command for this collection, and waits until it is applied.
    pub(super) async fn propose(&self, body: Operation) -> Result<Reply, ApiError> {
        self.propose_stamped(None, body, None).await
    }

    /// Like [`Replica::propose`], for a command of a user.
    pub(super) async fn propose_stamped(
        &self,
        request: Option<RequestId>,
        mut body: Operation,
        stamp: Option<Stamp>,
    ) -> Result<Reply, ApiError> {
        let spec = self.store.spec();
        // A derived vector can have been added since the write was admitted.
        if let Operation::Patch(_, rules) = &mut body {
            rules.derived.update(&spec);
        }
        let rows = body.rows().len();
        // These operations ignore the id. It makes their command unique, which `flotilla_raft::History`
        // requires.
        let is_internal = !matches!(body, Operation::Upsert(_) | Operation::Patch(..) | Operation::Delete(_));
        let request = request.or_else(|| is_internal.then(|| RequestId::new(flotilla_env::random::u64(), 1)));
        let vectors = spec.vector_slots.clone();
        let rejection_bytes_max = rejection_bytes_max(self.shared.resources.memory_per_replica());
        let in_place = self.in_place_rules(&body);
        let mut command = Command {
            vectors,
            rejection_bytes_max,
            stamp,
            in_place,
            ..Command::new(self.collection, request, body)
        };
        if matches!(command.body, Operation::Upsert(_))
            && command.in_place.as_ref().is_some_and(|rules| !rules.reads_rows)
        {
            command = Box::pin(self.add_similar_rows(command)).await?;
        }
        if command.body.needs_evaluation() {
            return Box::pin(self.propose_evaluated(command)).await;
        }
        let entry = command.encode();
        drop(command);
        self.propose_entry(entry, rows, None).await
    }

    /// Returns the rules by which the operation patches rows in place; `None` if it writes whole rows.
    fn in_place_rules(&self, body: &Operation) -> Option<InPlace> {
        let uses_rows = body.needs_evaluation() || matches!(body, Operation::Upsert(_));
        (uses_rows && self.store.is_worth_patching()).then(|| {
            let ordinals = body.replaced_vectors();
            let slots = if ordinals.is_empty() { Vec::new() } else { self.store.spec().stored_vectors() };
            let replaced = (0..).zip(slots).filter(|(ordinal, _)| ordinals.contains(ordinal));
            let replaced_vectors = replaced.map(|(_, slot)| slot.column).collect();
            InPlace { replaced_vectors, ..InPlace::new(!self.store.uses_objects()) }
        })
    }

    /// Proposes an encoded command with this number of rows. `pause` is that of the caller, if it has one.
    pub(super) async fn propose_entry(
        &self,
        entry: Result<Bytes, EncodeError>,
        rows: usize,
        pause: Option<&ProposalPause>,
    ) -> Result<Reply, ApiError> {
        let command = entry.map_err(|e| ApiError::Internal(e.to_string()))?;
        let affected = rows.max(1) as u64;
        self.shared.resources.count_write(command.len() as u64);
        let span = flotilla_trace::step!("propose", partition = self.id.0 as i64, affected = affected as i64);
        // A move would repeat a step without rows endlessly.
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::AckBeforeCommit)
            && rows > 0
            && self.group.is_leader()
        {
            let group = self.group.clone();
            let log_index = group.applied() + 1;
            flotilla_env::task::spawn(async move { group.propose(command).await });
            return Ok(Reply::Written { affected, inserted: 0, log_index });
        }
        self.group.propose_during(pause, command).instrument(span).await
    }

    /// Returns the error for a rejection, or for a reply that does not fit its command.
    pub(super) fn reply_to_error(&self, reply: Reply) -> ApiError {
        let Reply::Rejected(rejection) = reply else {
            let reason = format!("partition {} returned an unexpected reply: {reply:?}", self.id);
            return ApiError::Internal(reason);
        };
        match rejection {
            Rejection::OtherIncarnation => ApiError::NotFound("collection", self.collection.to_string()),
            Rejection::TooOld { serial, forgotten } => ApiError::Aborted(format!(
                "request {serial} is too old to deduplicate: results up to request {forgotten} of its client were discarded; \
                 it may have been applied, so check the records before you repeat it"
            )),
            Rejection::ResultForgotten { serial } => ApiError::Aborted(format!(
                "request {serial} was applied, but the list of its rejected records was discarded; read the records to check them"
            )),
            Rejection::ReusedId { client, serial } => {
                let effect = format!(
                    "Partition {} has changed nothing; others may have applied their part of this write",
                    self.id
                );
                reused_id_error(client, serial, &effect).into()
            }
            Rejection::LimitExceeded { field, reason } => Violation::new(field, reason).into(),
            Rejection::Unreadable(reason) => {
                ApiError::Internal(format!("the command was rejected: {reason}"))
            }
            Rejection::NeedsEvaluation => ApiError::Unavailable(format!(
                "the records of partition {} have changed during each evaluation of the write; retry",
                self.id
            )),
            Rejection::PartitionFull => match &self.ownership().tenancy {
                Some(tenancy) => ApiError::vectors_exceeded(tenancy),
                None => {
                    ApiError::Unavailable(format!("the tenant of partition {} has changed; retry", self.id))
                }
            },
            Rejection::Moved | Rejection::Step(_) | Rejection::Replace(_) => ApiError::Unavailable(format!(
                "slots of partition {} are moving ({rejection:?}); retry",
                self.id
            )),
        }
    }
}
