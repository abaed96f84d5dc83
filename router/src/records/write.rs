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

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::ids::{KeyRule, PartitionId};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::Record;
use flotilla_model::schema::{check_key, check_max, check_ttl};
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::checked_records::{CheckedRecords, decode_checked};
use flotilla_proto::content_hash::content_hash;
use flotilla_proto::convert::{decode_key, key_from_wire, write_mode_from_wire};
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::{passed, shard, v1};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::Router;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PartitionCall, ReplicaSelector, run_all};
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::records::derived_vectors::{self, Derivation};
use crate::records::read::keys;
use crate::records::write_filter;
use crate::request::datetime_warning;
use crate::request::read_context::ReadContext;
use crate::request::unknown_fields::RequestFields;
use crate::request::write_origin::WriteOrigin;

/// The part of a write for one partition.
type PartitionCommand = (PartitionId, Command);

/// The acknowledgements of the partitions.
#[derive(Default)]
pub(crate) struct WriteResult {
    affected: BTreeMap<PartitionId, u64>,
    inserted: u64,
    unlisted_conflicts: BTreeMap<PartitionId, u64>,
    covered: CoverageBuilder,
    /// Warnings about duplicate keys and derived vectors.
    warnings: Vec<String>,
    /// By partition. The second response to a write with a filter includes the first one.
    conflicts: BTreeMap<PartitionId, Vec<v1::Conflict>>,
}

impl WriteResult {
    /// Adds the response of a partition. Responses to parts with keys are added up. The second response to a
    /// write with a filter includes the first and replaces it (`replaces_previous`).
    fn take(
        &mut self,
        partition: PartitionId,
        response: PartitionResponse<shard::WriteResponse>,
        replaces_previous: bool,
    ) {
        let PartitionResponse { value, node } = response;
        let affected = self.affected.entry(partition).or_default();
        let conflicts = self.conflicts.entry(partition).or_default();
        if replaces_previous {
            *affected = 0;
            conflicts.clear();
        }
        *affected += value.affected;
        self.inserted += value.inserted;
        conflicts.extend(value.conflicts);
        self.unlisted_conflicts.insert(partition, value.conflicts_omitted);
        self.covered.record_write(partition, value.log_index, node);
    }

    /// Number of records written or deleted.
    pub(crate) fn affected(&self) -> u64 {
        self.affected.values().sum()
    }

    /// Number of written records with a new key.
    pub(crate) fn inserted(&self) -> u64 {
        self.inserted.min(self.affected())
    }

    /// Returns the conflicts, sorted by their position in the request.
    pub(crate) fn take_conflicts(&mut self) -> Vec<v1::Conflict> {
        let mut conflicts: Vec<v1::Conflict> =
            std::mem::take(&mut self.conflicts).into_values().flatten().collect();
        conflicts.sort_by_key(|conflict| conflict.index);
        conflicts
    }

    /// Returns the coverage, with these further warnings.
    pub(crate) fn into_coverage(self, mut warnings: Vec<String>) -> Result<v1::Coverage, Status> {
        warnings.extend(self.warnings);
        Ok(v1::Coverage { warnings, ..self.covered.finish()? })
    }

    /// Number of further conflicts that the responses do not list.
    pub(crate) fn unlisted_conflicts(&self) -> u64 {
        self.unlisted_conflicts.values().sum()
    }
}

/// Inserts or replaces records, as far as the write mode allows. All records are checked before any is sent.
pub async fn upsert(
    router: &Router,
    request: passed::UpsertRequest,
    origin: WriteOrigin,
    deadline: Deadline,
) -> Result<v1::UpsertResponse, Status> {
    let placement = router.placement.pinned(&request.collection, deadline).await?;
    let mode = write_mode_from_wire(request.mode).map_err(invalid)?;
    let passed::UpsertRequest { records, ttl_ms, condition, .. } = request;
    check_ttl(ttl_ms).map_err(invalid)?;
    if let Some(condition) = &condition {
        write_filter::compile(condition, &placement.spec).map_err(invalid)?;
    }
    let BatchSummary { has_expiry, has_other_notations, warning, checked } =
        check(&placement, &records, origin).map_err(invalid)?;
    let has_stored_keys = !has_other_notations && condition.is_none();
    let command = if mode == v1::WriteMode::Upsert && !has_expiry && ttl_ms == 0 && condition.is_none() {
        Command::Upsert(shard::Records { records })
    } else {
        let indexes = (0..).take(records.len()).collect();
        upsert_command(shard::RecordsIf { records, mode: mode.into(), indexes, ttl_ms, condition })
    };
    let context = WriteContext::new(router, &placement, request.request, deadline);
    let context = WriteContext { checked: checked.as_ref(), has_stored_keys, origin, ..context };
    let mut result = context.write(command).await?;
    let conflicts = result.take_conflicts();
    Ok(v1::UpsertResponse {
        upserted: result.affected(),
        inserted: result.inserted(),
        coverage: Some(result.into_coverage(warning.into_iter().collect())?),
        conflicts,
    })
}

/// Returns the command for a conditional upsert, or for one with a time to live.
fn upsert_command(batch: shard::RecordsIf) -> Command {
    if batch.condition.is_some() { Command::UpsertMatching(batch) } else { Command::UpsertIf(batch) }
}

/// Returns the command for a list of patches.
pub(crate) fn patch_command(list: shard::Patches) -> Command {
    if list.condition.is_some() || list.change.is_some() {
        Command::Change(list)
    } else {
        Command::Patch(list)
    }
}

/// The properties of valid records that determine how the router sends them, and its response.
#[derive(Default)]
struct BatchSummary {
    has_expiry: bool,
    /// Whether the stored key of a record can have another notation.
    has_other_notations: bool,
    /// Describes the first implausible datetime.
    warning: Option<String>,
    /// The decoded records, if a node runs in this process.
    checked: Option<CheckedRecords>,
}

/// Rejects the first invalid record.
fn check(
    placement: &PinnedPlacement,
    records: &[Bytes],
    origin: WriteOrigin,
) -> Result<BatchSummary, Violation> {
    check_max("records", "records", BATCH_MAX, records.len())?;
    let key_rule = KeyRule::of(placement.id);
    let mut summary = BatchSummary::default();
    let mut directions = Ok(());
    let mut position = 0;
    let mut add = |record: &Record| {
        if directions.is_ok() {
            directions = origin.check_directions(
                format_args!("records[{position}]"),
                &placement.spec,
                &record.vectors,
            );
        }
        position += 1;
        summary.has_expiry |= record.expires_at_ms.is_some();
        summary.has_other_notations |= !key_rule.is_stored_form(&record.key);
        if summary.warning.is_none() {
            summary.warning = datetime_warning::find_in_record(&placement.spec, record);
        }
    };
    // The node can reuse the decoded records only if the router adds no vectors.
    let checked = if placement.is_in_process() && placement.spec.embeddings.is_empty() {
        placement.check_records(records, add).map(Some)
    } else {
        let mut decoded =
            records.iter().enumerate().map(|(n, record)| decode_checked(&placement.spec, n, record));
        decoded.try_for_each(|record| record.map(|record| add(&record))).map(|()| None)
    };
    Ok(BatchSummary { checked: directions.and(checked)?, ..summary })
}

/// Applies the batches of a stream one after another.
///
/// # Errors
/// The error of the first rejected batch, with the number of records that were acknowledged before.
pub async fn upsert_stream<S>(router: &Router, mut batches: S) -> Result<v1::UpsertStreamResponse, Status>
where
    S: Stream<Item = Result<passed::UpsertRequest, Status>> + Unpin,
{
    let mut response = v1::UpsertStreamResponse::default();
    let mut indexes: BTreeMap<u64, v1::PartitionIndex> = BTreeMap::new();
    let mut warnings: Vec<String> = Vec::new();
    while let Some(batch) = batches.next().await {
        let started = Instant::now();
        let applied = match batch {
            Ok(batch) => {
                router.run_part(|deadline| upsert(router, batch, WriteOrigin::OwnApi, deadline)).await
            }
            Err(status) => Err(status),
        };
        router.traffic.writes.record(started.elapsed(), &applied);
        let batch_response = applied.map_err(|status| with_progress(&response, status))?;
        response.upserted += batch_response.upserted;
        response.inserted += batch_response.inserted;
        response.conflict_count += batch_response.conflicts.len() as u64;
        response.batches += 1;
        let coverage = batch_response.coverage.unwrap_or_default();
        // A stream can have any number of batches, so the response contains only the first warnings, and the
        // first truncation.
        if warnings.is_empty() {
            warnings = coverage.warnings;
        } else if !warnings.iter().any(|warning| warning.starts_with(derived_vectors::TRUNCATION)) {
            warnings.extend(
                coverage
                    .warnings
                    .into_iter()
                    .filter(|warning| warning.starts_with(derived_vectors::TRUNCATION)),
            );
        }
        for index in coverage.indexes {
            let newest = indexes.entry(index.partition).or_insert(index);
            if index.log_index > newest.log_index {
                *newest = index;
            }
        }
    }
    let count = u32::try_from(indexes.len()).unwrap_or(u32::MAX);
    response.coverage = Some(v1::Coverage {
        partitions_total: count,
        partitions_answered: count,
        indexes: indexes.into_values().collect(),
        missing: Vec::new(),
        warnings,
    });
    Ok(response)
}

fn with_progress(progress: &v1::UpsertStreamResponse, status: Status) -> Status {
    let message = format!(
        "{} batches with {} records were acknowledged before this error: {}",
        progress.batches,
        progress.upserted,
        status.message()
    );
    Status::with_details(status.code(), message, bytes::Bytes::copy_from_slice(status.details()))
}

/// Deletes the records with these keys, or all that match a filter.
pub async fn delete(
    router: &Router,
    request: v1::DeleteRequest,
    deadline: Deadline,
) -> Result<v1::DeleteResponse, Status> {
    let placement = router.placement.pinned(&request.collection, deadline).await?;
    let mut warnings = Vec::new();
    let command = match request.target {
        None => return Err(invalid(Violation::new("target", "is missing: set keys or a filter"))),
        Some(v1::delete_request::Target::Keys(list)) => {
            check_max("keys", "keys", BATCH_MAX, list.keys.len()).map_err(invalid)?;
            list.keys
                .iter()
                .enumerate()
                .try_for_each(|(n, key)| {
                    let path = format!("keys[{n}]");
                    check_key(&path, &key_from_wire(&path, Some(key.clone()))?)
                })
                .map_err(invalid)?;
            Command::Delete(list)
        }
        Some(v1::delete_request::Target::Filter(filter)) => {
            write_filter::compile(&filter, &placement.spec).map_err(invalid)?;
            warnings = filter_warnings(router, &placement, deadline, &filter).await;
            Command::DeleteFilter(filter)
        }
    };
    let context = WriteContext::new(router, &placement, request.request, deadline);
    let result = context.write(command).await?;
    let deleted = result.affected();
    let coverage = result.into_coverage(warnings)?;
    Ok(v1::DeleteResponse { deleted, coverage: Some(coverage) })
}

/// Returns a warning for each unknown field in the filter of a write. Called before the write, which may
/// remove the last record with the field.
pub(crate) async fn filter_warnings(
    router: &Router,
    placement: &PinnedPlacement,
    deadline: Deadline,
    filter: &v1::Filter,
) -> Vec<String> {
    let fields = RequestFields::of_filter(Some(filter));
    router.field_warnings(placement, &ReadOptions::default(), deadline, &fields).await
}

/// The common parameters of all calls of one write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteContext<'a> {
    pub(crate) router: &'a Router,
    /// The collection that the write was checked for.
    placement: &'a PinnedPlacement,
    /// The client's request id, if it sent one.
    pub(crate) id: Option<v1::RequestId>,
    pub(crate) deadline: Deadline,
    /// See [`content_hash`]. 0 if the id is not from the client.
    content_hash: u64,
    /// The decoded records, for a node in this process.
    checked: Option<&'a CheckedRecords>,
    /// Whether the keys are known to need no conversion.
    has_stored_keys: bool,
    origin: WriteOrigin,
}

impl<'a> WriteContext<'a> {
    pub(crate) fn new(
        router: &'a Router,
        placement: &'a PinnedPlacement,
        id: Option<v1::RequestId>,
        deadline: Deadline,
    ) -> WriteContext<'a> {
        WriteContext {
            router,
            placement,
            id,
            deadline,
            content_hash: 0,
            checked: None,
            has_stored_keys: false,
            origin: WriteOrigin::OwnApi,
        }
    }

    /// Sends the keys unchanged. For keys that the caller has read from a partition.
    pub(crate) fn with_stored_keys(self) -> WriteContext<'a> {
        WriteContext { has_stored_keys: true, ..self }
    }

    pub(crate) fn with_origin(self, origin: WriteOrigin) -> WriteContext<'a> {
        WriteContext { origin, ..self }
    }

    /// Splits the command, sends the parts, and resends the parts that were rejected as stale.
    pub(crate) async fn write(self, mut command: Command) -> Result<WriteResult, Status> {
        let WriteContext { router, placement, deadline, .. } = self;
        let collection = &placement.spec.name;
        let request_id = router.ids.acquire(self.id).map_err(invalid)?;
        let content_hash =
            if request_id.is_from_client() { content_hash(&command).map_err(invalid)? } else { 0 };
        let context = WriteContext { id: Some(request_id.id), content_hash, ..self };
        let mut result = WriteResult::default();
        // After the hash, because converted keys and computed vectors can differ between a write and its
        // retry.
        let read_context = ReadContext { router, placement, options: &ReadOptions::default(), deadline };
        if !self.has_stored_keys {
            result.warnings = keys::convert(read_context, &mut command).await?;
        }
        let mut derivation =
            (!placement.spec.embeddings.is_empty()).then(|| Derivation::new(Default::default()));
        if let Some(derivation) = &mut derivation {
            if let WriteOrigin::QdrantApi { embed_until } = self.origin {
                derivation.has_computed_vectors = true;
                derivation.embed_until = embed_until;
            }
            Box::pin(derivation.add_to_command(read_context, &mut command)).await?;
            // For the parts that are sent again, after other partitions have applied theirs.
            derivation.has_computed_vectors = true;
            derivation.embed_until.get_or_insert(deadline.at());
        }
        let mut placements = router.placement.sequence_after(placement, deadline);
        let mut placement = placement.clone();
        let mut parts = split(&placement, command)?;
        loop {
            parts = context.send(&placement, parts, &mut result).await?;
            if parts.is_empty() {
                result
                    .warnings
                    .extend(derivation.iter().flat_map(|derivation| derivation.warnings.sentences()));
                return Ok(result);
            }
            let newer = placements.next().await?;
            if newer.id != placement.id {
                let reason = format!(
                    "collection `{collection}` was deleted and recreated during the write; {} records were acknowledged",
                    result.affected()
                );
                return Err(ApiError::Aborted(reason).into());
            }
            for name in derived_vectors::dropped(&placement.spec, &newer.spec) {
                parts.iter_mut().try_for_each(|(_, command)| derived_vectors::remove(command, name))?;
            }
            // Searches may already use a vector that was added meanwhile.
            if let Some(derivation) = &mut derivation
                && !derived_vectors::dropped(&newer.spec, &placement.spec).is_empty()
            {
                // One limit for all parts, so that half of the time remains to send them.
                let deadline = deadline.capped(deadline.remaining() / 2);
                let read_context = ReadContext { placement: &newer, deadline, ..read_context };
                for (_, command) in &mut parts {
                    // Other parts may be written, so a failure leaves the vector to the background fill.
                    if Box::pin(derivation.add_to_command(read_context, command)).await.is_err() {
                        break;
                    }
                }
            }
            if !newer.has_layout_of(&placement) {
                parts = rejoin(parts).map_or(Ok(Vec::new()), |command| split(&newer, command))?;
            }
            placement = newer;
        }
    }

    /// Sends the parts concurrently. Returns the parts that were rejected as stale.
    async fn send(
        &self,
        placement: &PinnedPlacement,
        parts: Vec<PartitionCommand>,
        result: &mut WriteResult,
    ) -> Result<Vec<PartitionCommand>, Status> {
        let WriteContext { router, id: request, deadline, content_hash, checked, .. } = *self;
        let calls = parts.iter().map(|(partition, command)| -> BoxFuture<'_, _> {
            let command = command.clone();
            let partition_call = PartitionCall {
                operation: "write",
                placement,
                partition: *partition,
                replicas: ReplicaSelector::Leader,
                deadline,
            };
            Box::pin(router.fanout.call(partition_call, move |mut shard, call| {
                let timeout = call.timeout();
                let command = Some(command.clone());
                let write = shard::WriteRequest { target: call.target(), request, content_hash, command };
                let mut message = call.request(write);
                if let Some(checked) = checked {
                    message.extensions_mut().insert(checked.clone());
                }
                async move { shard.write_batched(message, timeout).await }
            }))
        });
        let outcomes = run_all(calls.collect()).await;
        let mut stale = Vec::new();
        let mut failure = None;
        for (part, outcome) in parts.into_iter().zip(outcomes) {
            match outcome {
                Ok(response) => {
                    let replaces_previous =
                        matches!(part.1, Command::DeleteFilter(_) | Command::PatchMatching(_));
                    result.take(part.0, response, replaces_previous);
                }
                Err(CallError::StalePlacement) => stale.push(part),
                Err(CallError::Failed(_)) if failure.is_some() => {}
                Err(CallError::Failed(status)) => {
                    if Box::pin(self.is_caused_by_drop(placement, &status)).await {
                        stale.push(part);
                    } else {
                        failure = Some(status);
                    }
                }
            }
        }
        failure.map_or(Ok(stale), Err)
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

fn split(placement: &PinnedPlacement, command: Command) -> Result<Vec<PartitionCommand>, Status> {
    match command {
        Command::Upsert(batch) => {
            let mut parts: BTreeMap<PartitionId, Vec<Bytes>> = BTreeMap::new();
            for record in batch.records {
                parts.entry(record_owner(placement, &record)?).or_default().push(record);
            }
            let parts = parts.into_iter();
            Ok(parts.map(|(p, records)| (p, Command::Upsert(shard::Records { records }))).collect())
        }
        Command::UpsertIf(batch) | Command::UpsertMatching(batch) => {
            let shard::RecordsIf { records, mode, indexes, ttl_ms, condition } = batch;
            let empty = shard::RecordsIf { mode, ttl_ms, condition, ..Default::default() };
            let mut parts: BTreeMap<PartitionId, shard::RecordsIf> = BTreeMap::new();
            for (record, position) in records.into_iter().zip(indexes) {
                let part = parts.entry(record_owner(placement, &record)?).or_insert_with(|| empty.clone());
                part.records.push(record);
                part.indexes.push(position);
            }
            Ok(parts.into_iter().map(|(p, part)| (p, upsert_command(part))).collect())
        }
        Command::Delete(list) => {
            let mut parts: BTreeMap<PartitionId, Vec<v1::Key>> = BTreeMap::new();
            for key in list.keys {
                parts.entry(key_owner(placement, "keys", Some(key.clone()))?).or_default().push(key);
            }
            Ok(parts.into_iter().map(|(p, keys)| (p, Command::Delete(v1::KeyList { keys }))).collect())
        }
        Command::Patch(list) | Command::Change(list) => {
            let shard::Patches { patches, indexes, condition, change, mut text_hashes, is_fill } = list;
            let empty = shard::Patches { condition, change, is_fill, ..Default::default() };
            let mut parts: BTreeMap<PartitionId, shard::Patches> = BTreeMap::new();
            for (patch, position) in patches.into_iter().zip(indexes) {
                let owner = key_owner(placement, "patches.key", patch.key.clone())?;
                let part = parts.entry(owner).or_insert_with(|| empty.clone());
                part.patches.push(patch);
                part.text_hashes.extend(text_hashes.remove_entry(&position));
                part.indexes.push(position);
            }
            Ok(parts.into_iter().map(|(p, part)| (p, patch_command(part))).collect())
        }
        Command::PatchMatching(matching) => Ok(placement
            .partitions
            .iter()
            .map(|p| (p.id, Command::PatchMatching(matching.clone())))
            .collect()),
        Command::Replace(step) => {
            Ok(placement.partitions.iter().map(|p| (p.id, Command::Replace(step.clone()))).collect())
        }
        Command::DeleteFilter(filter) => {
            Ok(placement.partitions.iter().map(|p| (p.id, Command::DeleteFilter(filter.clone()))).collect())
        }
    }
}

fn key_owner(placement: &PinnedPlacement, field: &str, key: Option<v1::Key>) -> Result<PartitionId, Status> {
    placement.owner(&key_from_wire(field, key).map_err(invalid)?)
}

fn record_owner(placement: &PinnedPlacement, record: &Bytes) -> Result<PartitionId, Status> {
    placement.owner(&decode_key("records.key", record).map_err(invalid)?)
}

/// Joins the parts of one command again. Requires at least one part.
fn rejoin(parts: Vec<PartitionCommand>) -> Option<Command> {
    parts.into_iter().map(|(_, command)| command).reduce(|mut joined, part| {
        match (&mut joined, part) {
            (Command::Upsert(joined), Command::Upsert(part)) => joined.records.extend(part.records),
            (Command::UpsertIf(joined), Command::UpsertIf(part))
            | (Command::UpsertMatching(joined), Command::UpsertMatching(part)) => {
                joined.records.extend(part.records);
                joined.indexes.extend(part.indexes);
            }
            (Command::Patch(joined), Command::Patch(part))
            | (Command::Change(joined), Command::Change(part)) => {
                joined.patches.extend(part.patches);
                joined.text_hashes.extend(part.text_hashes);
                joined.indexes.extend(part.indexes);
            }
            (Command::Delete(joined), Command::Delete(part)) => joined.keys.extend(part.keys),
            // Commands with a filter are the same for each partition. All parts have the same kind.
            _ => {}
        }
        joined
    })
}
