//! Writes: check the whole batch, split it by partition, and send the parts concurrently.
//!
//! The router sends nothing before the whole batch is checked, so a batch with an invalid record writes
//! nothing. It forwards the encoded records without encoding them again.
//!
//! **Retries.** Each part carries the request id, and each partition answers a duplicate from its memory of
//! the first. Requests without an id get one from the router ([`request_ids`](crate::request::request_ids)).
//! So every write can be retried and is applied once. If a node rejects a part because the placement changed
//! or its slots are moving, the router sends the part again with the newer placement, and splits it again if
//! the layout changed. Acknowledged parts are not sent again. Partitions remember requests by slot, so they
//! recognize duplicates of records that moved to them since.
//!
//! Conflicts (records that a partition did not change) contain their position in the request. A deletion by
//! filter has no keys to split by: a retry goes to every partition, and those that are done report so.

pub(super) mod check;
mod merge;
mod pending;
mod restricted;
mod turns;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::{Change, WriteMode};
use flotilla_model::filter::Filter;
use flotilla_model::ids::PartitionId;
use flotilla_model::limits::CONFLICTS_MAX;
use flotilla_model::record::Record;
use flotilla_model::restriction::Restriction;
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::checked_records::CheckedRecords;
use flotilla_proto::content_hash::content_hash;
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tokio::time::Instant;
use tonic::{Code, Status};

use self::check::CheckedWrite;
use self::pending::{PendingWrite, WritePart};
use self::restricted::ConflictRules;
use crate::Router;
use crate::admin::moments;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::{Deadline, with_partial_outcome};
use crate::nodes::fanout::{CallError, PartitionCall, run_all};
use crate::nodes::node_client::NodeClient;
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::reserve_calls;
use crate::records::derived_vectors::{self, Derivation};
use crate::records::negated_fields::FilterWrite;
use crate::records::read::keys;
use crate::records::table_input::TableInput;
use crate::request::moment_queue::MomentCause;
use crate::request::read_context::ReadContext;
use crate::request::record_request::{Action, KeyRole, KeyVisitor, RecordRequest};
use crate::request::scope::{Outcome, ScopedResponse};
use crate::request::scope::{check_writable, current_caller};
use crate::request::unknown_fields::RequestFields;

/// With several partitions, each moment delays all writes, so deletes of up to this many keys share one.
const SMALL_DELETE_KEYS_MAX: usize = 9;
/// The memory of a filter or a change in a message, relative to its encoded size.
const MESSAGE_MEMORY_FACTOR: usize = 8;

/// A change of records, with the options of its caller.
#[derive(Clone, Debug)]
pub struct Write {
    /// At most [`BATCH_MAX`](flotilla_model::limits::BATCH_MAX) listed records.
    pub change: Change,
    /// Identifies the retries of the client.
    pub id: Option<v1::RequestId>,
    /// See [`content_hash`]. Only necessary with an id.
    pub sent_hash: u64,
    /// Whether to store zero vectors with the distance cosine, and empty sparse vectors. They usually result
    /// from a failed embedding.
    pub allows_zero_vectors: bool,
    /// Whether the derived vectors in the write belong to its texts.
    pub has_computed_vectors: bool,
    /// Present if earlier writes of the same request are applied, or if the caller does not want to wait. The
    /// write then leaves a text to the background fill if its model has failed, or has no result at this
    /// time.
    pub embed_until: Option<Instant>,
    /// The term of the sync that sends the write, or 0.
    pub sync_term: u64,
    /// Writes with the same number are one step of an undo; 0: none.
    pub undo_step: u64,
    /// Messages of an Arrow IPC stream. Their rows become the records or the patches of `change`.
    pub table: Option<Bytes>,
    /// The first records of an upsert, if the router has encoded them itself.
    pub decoded: Vec<Record>,
    /// Whether it is a part of a stream, which waits for overloaded nodes.
    pub is_streamed: bool,
    /// The origin of the listed records.
    pub key_source: KeySource,
}

/// The origin of the keys of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// The filter is a condition.
    Caller,
    /// They are the first matches of the filter, so the rules for filters apply.
    FirstMatches,
    /// They are further matches of a filter that has passed these rules.
    LaterMatches,
}

impl Write {
    /// Creates a write without options.
    pub fn new(change: Change) -> Write {
        Write {
            change,
            id: None,
            sent_hash: 0,
            allows_zero_vectors: false,
            has_computed_vectors: false,
            embed_until: None,
            sync_term: 0,
            undo_step: 0,
            table: None,
            decoded: Vec::new(),
            is_streamed: false,
            key_source: KeySource::Caller,
        }
    }

    /// Decides for all APIs whether a write is a step of an undo, or a part of one.
    fn moment_cause(&self, partitions: usize) -> Option<MomentCause> {
        let small_keys_max = if partitions == 1 { 1 } else { SMALL_DELETE_KEYS_MAX };
        match &self.change {
            _ if self.sync_term != 0 => None,
            _ if self.undo_step != 0 => Some(MomentCause::Step(self.undo_step)),
            Change::Upsert { .. } | Change::Patch(_) => None,
            Change::Delete(keys) if keys.len() <= small_keys_max => Some(MomentCause::SmallDelete),
            Change::Delete(_) | Change::DeleteMatching | Change::PatchMatching(_) => Some(MomentCause::Call),
        }
    }
}

impl Action for Write {
    /// [`apply_restricted`] checks the write, because it needs the schema.
    fn check_fields(&mut self, _: &Restriction) -> Result<(), Violation> {
        Ok(())
    }

    fn adds_records(&self) -> bool {
        matches!(self.change, Change::Upsert { .. })
    }

    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        match &mut self.change {
            Change::Upsert { records, .. } => keys::visit_records(records, visit),
            Change::Delete(keys) => {
                keys.iter_mut().for_each(|key| keys::visit_key(key, KeyRole::Record, visit))
            }
            Change::Patch(batch) => {
                for patch in &mut batch.patches {
                    keys::visit_key(&mut patch.key, KeyRole::Record, visit);
                }
            }
            Change::DeleteMatching | Change::PatchMatching(_) => {}
        }
    }
}

/// The result of a [`Write`].
#[derive(Debug, Default)]
pub struct WriteOutcome {
    /// Number of records written or deleted.
    pub affected: u64,
    /// Number of written records with a new key.
    pub inserted: u64,
    /// The first [`CONFLICTS_MAX`] unchanged records, by their position in the request.
    pub conflicts: Vec<v1::Conflict>,
    /// Number of all unchanged records.
    pub conflict_count: u64,
    /// Always present. Contains the warnings.
    pub coverage: Option<v1::Coverage>,
    /// The moment before a destructive write; empty if there is none.
    pub undo: String,
}

impl ScopedResponse for WriteOutcome {
    fn outcome(&self) -> Outcome<'_> {
        Outcome { records: self.affected, coverage: self.coverage.as_ref(), ..Outcome::default() }
    }
}

/// The responses of the partitions so far.
#[derive(Default)]
struct Acknowledgements {
    responses: Vec<(PartitionId, shard::WriteResponse)>,
    coverage: CoverageBuilder,
}

impl Acknowledgements {
    fn add(&mut self, (partition, items): &WritePart, response: PartitionResponse<shard::WriteResponse>) {
        // The second response to a write by filter includes the first one.
        if items.is_empty() {
            self.responses.retain(|(other, _)| other != partition);
        }
        self.coverage.record_write(*partition, response.value.log_index, response.node);
        self.responses.push((*partition, response.value));
    }

    fn sum(&self, number: fn(&shard::WriteResponse) -> u64) -> u64 {
        self.responses.iter().map(|(_, response)| number(response)).sum()
    }

    /// `undo_ms` is the time of the moment that the router has taken before the write. The times of the
    /// partitions have priority, because a retry takes another moment.
    fn finish(
        mut self,
        warnings: Vec<String>,
        placement: &PinnedPlacement,
        undo_ms: Option<u64>,
    ) -> Result<WriteOutcome, Status> {
        let affected = self.sum(|response| response.affected);
        let reported =
            self.responses.iter().map(|(_, response)| response.undo_ms).filter(|time_ms| *time_ms > 0);
        let undo = moments::undo_text(placement, reported.min().or(undo_ms).filter(|_| affected > 0));
        let inserted = self.sum(|response| response.inserted).min(affected);
        let conflict_count =
            self.sum(|response| response.conflicts.len() as u64 + response.conflicts_omitted);
        self.responses.sort_by_key(|(partition, _)| *partition);
        let mut conflicts: Vec<_> = self.responses.into_iter().flat_map(|(_, part)| part.conflicts).collect();
        conflicts.sort_by_key(|conflict| conflict.index);
        conflicts.truncate(CONFLICTS_MAX);
        let coverage = Some(v1::Coverage { warnings, ..self.coverage.finish()? });
        Ok(WriteOutcome { affected, inserted, conflicts, conflict_count, coverage, undo })
    }
}

/// Checks a write, and applies it.
pub(crate) async fn write(
    router: &Router,
    mut request: RecordRequest<Write>,
    deadline: Deadline,
) -> Result<WriteOutcome, Status> {
    check_writable("collection", &request.collection)?;
    let placement = router.placement.pinned(&request.collection, deadline).await?;
    let merges = matches!(request.action.change, Change::Upsert { mode: WriteMode::Merge, .. });
    if !merges && request.action.table.is_none() {
        return check_and_apply(router, placement, request, deadline).await;
    }
    let Some(table) = request.action.table.take() else {
        return Box::pin(merge::merge(router, placement, request, deadline)).await;
    };
    let mut input = Box::<TableInput>::default();
    input.fill(&mut request.action.change, table, &placement.spec).await?;
    request.action.decoded = input.take_decoded();
    let outcome = if merges {
        Box::pin(merge::merge(router, placement, request, deadline)).await
    } else {
        Box::pin(check_and_apply(router, placement, request, deadline)).await
    };
    outcome.map_err(|status| input.locate(status, 0))
}

async fn check_and_apply(
    router: &Router,
    placement: PinnedPlacement,
    mut request: RecordRequest<Write>,
    deadline: Deadline,
) -> Result<WriteOutcome, Status> {
    schedule::prepare(check::work(&request)).await;
    let decoded = std::mem::take(&mut request.action.decoded);
    let mut checked = check::check(&placement, &request, decoded).map_err(invalid)?;
    if let Some(filter) = &request.filter
        && request.action.key_source != KeySource::LaterMatches
        && request.read.restriction.as_ref().and_then(|caller| caller.filter()) != Some(filter)
    {
        let Write { change, key_source, .. } = &request.action;
        let has_own_keys = *key_source == KeySource::Caller && change.item_count().is_some();
        let write = FilterWrite { filter, change: Some(change), has_own_keys, read: &request.read };
        Box::pin(write.check(router, &[&placement.spec.name], deadline)).await?;
    }
    if let Some(restriction) = request.read.restriction.clone() {
        let context = ReadContext { router, placement: &placement, options: &request.read.clone(), deadline };
        return Box::pin(apply_restricted(context, request, checked, &restriction)).await;
    }
    if let (Some(filter), None) = (&request.filter, request.action.change.item_count()) {
        checked.warnings.extend(filter_warnings(router, &placement, deadline, filter).await);
    }
    if let Change::PatchMatching(edit) = &request.action.change {
        checked.warnings.extend(derived_vectors::filter_patch_warnings(&placement.spec, edit));
    }
    apply(router, &placement, request, checked, deadline).await
}

/// Like [`apply`], for a [restricted] caller.
async fn apply_restricted(
    context: ReadContext<'_>,
    mut request: RecordRequest<Write>,
    mut checked: CheckedWrite,
    restriction: &Restriction,
) -> Result<WriteOutcome, Status> {
    let ReadContext { router, placement, deadline, .. } = context;
    let change = &mut request.action.change;
    let rules = ConflictRules {
        mode: if let Change::Upsert { mode, .. } = change { Some(*mode) } else { None },
        has_own_condition: request.filter.as_ref() != restriction.filter(),
    };
    request.filter = restricted::add_conditions(change, request.filter, restriction, &placement.spec).await?;
    // The restriction is a condition, and so changes the hash of the write.
    checked.is_plain = false;
    let mut outcome = apply(router, placement, request, checked, deadline).await?;
    rules.apply(&mut outcome.conflicts, restriction, context).await?;
    // The caller cannot use the moment, and its time is that of a write to any record.
    outcome.undo.clear();
    Ok(outcome)
}

/// Splits a write that is valid for `placement`, sends the parts, and resends those that were rejected as
/// stale.
pub(super) async fn apply(
    router: &Router,
    placement: &PinnedPlacement,
    mut request: RecordRequest<Write>,
    checked: CheckedWrite,
    deadline: Deadline,
) -> Result<WriteOutcome, Status> {
    let CheckedWrite { is_plain, has_stored_keys, mut warnings, records } = checked;
    let Write { id, sent_hash, has_computed_vectors, embed_until, sync_term, undo_step, .. } = request.action;
    let cause = request.action.moment_cause(placement.partitions.len());
    let request_id = router.ids.acquire(id).map_err(invalid)?;
    let mut context = WriteContext {
        router,
        id: request_id.id,
        deadline,
        content_hash: 0,
        records,
        after_ms: 0,
        undo_step: None,
        is_automatic: sync_term != 0,
        is_streamed: request.action.is_streamed,
    };
    if request_id.is_from_client() {
        context.content_hash = content_hash(&request.action.change, sent_hash, is_plain).map_err(invalid)?;
    }
    // After the hash, because converted keys and computed vectors can differ between a write and its retry.
    let read_context = ReadContext { router, placement, options: &ReadOptions::default(), deadline };
    if !has_stored_keys {
        warnings.extend(keys::convert(read_context, &mut request).await?);
    }
    // Keys depend on all records, but derived vectors only on those that the caller may read.
    let read_context = ReadContext { options: &request.read, ..read_context };
    let mut pending = PendingWrite::new(request.action.change, request.filter);
    let mut derivation = (!placement.spec.embeddings.is_empty()).then(Derivation::default);
    if let Some(derivation) = &mut derivation {
        derivation.has_computed_vectors = has_computed_vectors;
        derivation.embed_until = embed_until;
        Box::pin(pending.derive(derivation, read_context)).await?;
        // For the parts that are sent again, after other partitions have applied theirs.
        derivation.has_computed_vectors = true;
        derivation.embed_until.get_or_insert(deadline.at());
    }
    // A single partition has this moment anyway.
    let undo_ms = match cause.filter(|_| placement.partitions.len() > 1) {
        Some(cause) => Box::pin(moments::take_before(router, placement, cause, deadline)).await,
        None => None,
    };
    context.undo_step =
        cause.filter(|cause| *cause != MomentCause::SmallDelete || undo_ms.is_some()).map(|_| undo_step);
    context.after_ms = undo_ms.unwrap_or(0);
    let mut acknowledged = Acknowledgements::default();
    let mut placements = router.placement.sequence_after(placement, deadline);
    let mut placement = placement.clone();
    let mut parts = pending.split(&placement)?;
    loop {
        if sync_term != 0 {
            Box::pin(router.check_sync_term(&placement, sync_term, deadline)).await?;
        }
        let sent = context.send(&placement, &pending, parts, &mut acknowledged).await;
        // A failed write can be applied too.
        moments::request(router, &placement);
        let stale = sent?;
        if stale.is_empty() {
            warnings
                .extend(derivation.iter().flat_map(|derivation| derivation.visible_warnings(read_context)));
            return acknowledged.finish(warnings, &placement, undo_ms);
        }
        pending.retain(&stale);
        let newer = placements.next().await?;
        if newer.id != placement.id {
            let reason = format!(
                "collection `{}` was deleted and recreated, or replaced, during the write; {} records were acknowledged",
                placement.spec.name,
                acknowledged.sum(|response| response.affected)
            );
            return Err(ApiError::Aborted(reason).into());
        }
        for name in derived_vectors::dropped(&placement.spec, &newer.spec) {
            derived_vectors::remove(&mut pending.change, name)?;
        }
        // Searches may already use a vector that was added meanwhile.
        if let Some(derivation) = &mut derivation
            && !derived_vectors::dropped(&newer.spec, &placement.spec).is_empty()
        {
            // Half of the time remains to send the parts.
            let deadline = deadline.capped(deadline.remaining() / 2);
            let read_context = ReadContext { placement: &newer, deadline, ..read_context };
            // Other parts may be written, so a failure leaves the vector to the background fill.
            let _ = Box::pin(pending.derive(derivation, read_context)).await;
        }
        // A write by filter needs all partitions again only if keys have moved.
        let has_same_parts = pending.change.item_count().is_none() && newer.has_layout_of(&placement);
        parts = if has_same_parts { stale } else { pending.split(&newer)? };
        placement = newer;
    }
}

/// Returns a warning for each unknown field in the filter of a write. Called before the write, which may
/// remove the last record with the field.
pub(crate) async fn filter_warnings(
    router: &Router,
    placement: &PinnedPlacement,
    deadline: Deadline,
    filter: &Filter,
) -> Vec<String> {
    let fields = RequestFields::of_filter(Some(filter));
    router.field_warnings(placement, &ReadOptions::default(), deadline, &fields).await
}

/// The common parameters of all calls of one write.
struct WriteContext<'a> {
    router: &'a Router,
    id: v1::RequestId,
    deadline: Deadline,
    /// See [`content_hash`]. 0 if the id is not from the client.
    content_hash: u64,
    /// The decoded records, for a node in this process.
    records: Option<CheckedRecords>,
    /// The time of the moment before the write, or 0.
    after_ms: u64,
    /// See `shard.WriteRequest`, like the next field.
    undo_step: Option<u64>,
    is_automatic: bool,
    is_streamed: bool,
}

impl WriteContext<'_> {
    /// Sends the parts concurrently. Returns the parts that were rejected as stale.
    async fn send(
        &self,
        placement: &PinnedPlacement,
        pending: &PendingWrite,
        parts: Vec<WritePart>,
        acknowledged: &mut Acknowledgements,
    ) -> Result<Vec<WritePart>, Status> {
        let WriteContext { router, id, deadline, content_hash, .. } = *self;
        let mut memory = Reservation::default();
        if let Some(bytes) = pending.shared_bytes() {
            let bytes = bytes * parts.len() * MESSAGE_MEMORY_FACTOR;
            memory = Reservation::empty();
            memory.grow(bytes)?;
            schedule::process(bytes, || ()).await;
        }
        let _calls = if parts.len() > 1 { Some(reserve_calls(parts.len())?) } else { None };
        let caller = &current_caller();
        let calls = parts.iter().map(|&(partition, ref items)| -> BoxFuture<'_, _> {
            let send = move |shard: NodeClient, call| {
                let command = Some(pending.command(items));
                let write = shard::WriteRequest {
                    target: None,
                    request: Some(id),
                    content_hash,
                    command,
                    caller: caller.clone(),
                    after_ms: self.after_ms,
                    undo_step: self.undo_step,
                    is_automatic: self.is_automatic,
                };
                shard.write_batched(call, write, self.records.as_ref())
            };
            Box::pin(async move {
                loop {
                    let call = PartitionCall::leader("write", placement, partition, deadline);
                    match router.fanout.call(call, send).await {
                        Err(CallError::Failed(status)) if self.is_streamed => {
                            Box::pin(deadline.wait_after_overload(status)).await.map_err(CallError::Failed)?
                        }
                        outcome => return outcome,
                    }
                }
            })
        });
        let outcomes = run_all(turns::limit(calls.collect(), placement)).await;
        drop(memory);
        let is_divided = parts.len() > 1;
        let mut stale = Vec::new();
        for (part, outcome) in parts.into_iter().zip(outcomes) {
            match outcome {
                Ok(response) => acknowledged.add(&part, response),
                Err(CallError::StalePlacement) => stale.push(part),
                Err(CallError::Failed(status)) => {
                    if !Box::pin(self.is_caused_by_drop(placement, &status)).await {
                        return Err(if is_divided { with_partial_outcome(status) } else { status });
                    }
                    stale.push(part);
                }
            }
        }
        Ok(stale)
    }

    /// Whether a node has rejected a derived vector that was dropped just after the node had accepted the
    /// placement.
    async fn is_caused_by_drop(&self, placement: &PinnedPlacement, status: &Status) -> bool {
        if status.code() != Code::InvalidArgument || placement.spec.embeddings.is_empty() {
            return false;
        }
        let newer = self.router.placement.sequence_after(placement, self.deadline).next().await;
        newer.is_ok_and(|newer| !derived_vectors::dropped(&placement.spec, &newer.spec).is_empty())
    }
}
