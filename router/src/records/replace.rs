//! Atomic replacement: all records that match a filter are replaced by a new set, in one step for every
//! reader.
//!
//! ```text
//! open at the meta group -> Begin in every partition -> Stage, as the set streams in
//!   -> commit at the meta group: a new epoch -> Settle in every partition -> the response
//! ```
//!
//! Readers see no change before the commit. If a step before it fails, nothing changes: the router closes the
//! replacement at the meta group, and the partitions drop the staged records. After the commit the
//! replacement is final, whichever process fails: partitions apply it before they answer at the new epoch.
//!
//! **Retries.** Each attempt of a request is a replacement of its own, with an id of the router. The meta
//! group stores the request id and a hash of the content with the committed replacement. A retry of a
//! committed request returns the first result. The router reads the whole stream before, and rejects another
//! set with the same request id.
//!
//! The partitions stage the records on disk. The router buffers at most one batch per partition, and a client
//! that sends faster than the partitions write has to wait.

mod registration;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::ids::PartitionId;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::schema::check_max;
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid, rewrite_status};
use flotilla_proto::checked_records::decode_checked;
use flotilla_proto::content_hash::{ReplacementHash, reused_id_error};
use flotilla_proto::convert::filter_to_wire;
use flotilla_proto::shard::replace_request::Turn;
use flotilla_proto::shard::replace_step::Step;
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::{shard, v1};
use futures::FutureExt as _;
use tokio::time::Instant;
use tonic::{Code, Status};

use self::registration::Registration;
pub(crate) use self::source::ReplaceBatch;
use self::source::{RecordSource, ReplaceStream, next};
use crate::Router;
use crate::admin::moments;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PartitionCall, run_all};
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::records::derived_vectors::{self, Derivation, DerivationWarnings};
use crate::records::negated_fields::FilterWrite;
use crate::records::read::keys;
use crate::records::write::check::check_directions;
use crate::records::write::filter_warnings;
use crate::request::datetime_warning;
use crate::request::moment_queue::MomentCause;
use crate::request::read_context::ReadContext;
use crate::request::record_request::RecordRequest;
use crate::request::scope::{check_writable, current_caller};

/// A part is sent when it has reached this size in bytes, even with fewer than [`BATCH_MAX`] records.
const PART_BYTES: usize = 1 << 20;
/// Interval at which each partition receives a part, if necessary an empty one, as a sign that the
/// replacement is still active.
const PART_INTERVAL: Duration = Duration::from_secs(15);
/// Number of records that a model must embed within the default deadline.
const EMBEDDED_RECORDS_MAX: usize = 128;
/// Their maximum size, unless there is only one.
const EMBEDDED_BYTES_MAX: usize = 128 << 10;
/// A pause between two parts after which a partition can have cancelled the replacement.
const STALLED_AFTER: Duration = Duration::from_secs(50);
/// Each such number of records extends the timeout of the last step by one second.
const SETTLED_RECORDS_PER_SECOND: usize = 20_000;

/// The buffered records of one partition.
#[derive(Default)]
struct PartitionBuffer {
    sequence: u64,
    /// The start of the call with the last part.
    sent_at: Option<Instant>,
    records: Vec<Bytes>,
    bytes: usize,
}

/// The records of the stream so far.
struct ReceivedSet {
    count: usize,
    hash: ReplacementHash,
    /// Describes the first implausible datetime.
    warning: Option<String>,
    derivation_warnings: DerivationWarnings,
}

/// A running replacement. Closed at the meta group if it is dropped before its end.
struct Replacement {
    registration: Registration,
    placement: PinnedPlacement,
    filter: Arc<Filter>,
    /// The hash of the filter as the client has sent it.
    hash: ReplacementHash,
    /// The epoch from which on nodes know the replacement.
    epoch: u64,
    has_stalled: AtomicBool,
    is_over: bool,
    is_undo: bool,
}

/// Replaces all records that match the filter by the streamed records.
///
/// # Errors
/// The error of the first invalid message or record, or of the partition that failed. Nothing has changed
/// then, unless the status reports an unknown outcome.
pub async fn replace(
    router: &Arc<Router>,
    mut messages: ReplaceStream<'_>,
) -> Result<v1::ReplaceResponse, Status> {
    let first = next(&mut messages).await?;
    let mut first = first
        .ok_or_else(|| Violation::new("collection", "is missing: the stream has no message"))
        .map_err(invalid)?;
    check_writable("collection", &first.collection)?;
    let placement = router.run_part(|deadline| router.placement.pinned(&first.collection, deadline)).await?;
    let ReplaceBatch { id, hash, records, table, is_undo } = std::mem::take(&mut first.action);
    let mut source = RecordSource::new(records, table, messages);
    let filter = with_stored_keys(router, &placement, first).await?.filter;
    let (filter, hash) = filter.zip(hash).ok_or_else(|| invalid(Violation::new("filter", "is missing")))?;
    schedule::prepare(usize::MAX).await;
    let condition = CompiledFilter::new(&filter, &placement.spec).map_err(invalid)?;
    let warnings =
        router.run_part(|deadline| filter_warnings(router, &placement, deadline, &filter).map(Ok)).await?;
    let request = router.ids.acquire(id).map_err(invalid)?;
    let attempt = router.ids.acquire(None).map_err(invalid)?;
    let registration = Registration {
        router: router.clone(),
        collection: placement.id,
        id: attempt.id,
        request: request.id,
    };
    let has_stalled = AtomicBool::new(false);
    let mut replacement =
        Replacement { registration, placement, filter, hash, epoch: 0, has_stalled, is_over: true, is_undo };
    let committed_hash = replacement.open().await?;
    let mut record_warnings = Vec::new();
    let mut undo_ms = None;
    let count = match committed_hash {
        None => {
            // An undo also accepts the fields of its moment.
            if !is_undo {
                let read = &ReadOptions::default();
                let write =
                    FilterWrite { filter: &replacement.filter, change: None, has_own_keys: false, read };
                let names = [replacement.placement.spec.name.as_str()];
                router.run_part(|deadline| write.check(router, &names, deadline).boxed()).await?;
            }
            let settled = replacement.begin().await?;
            let received = replacement.stream(&condition, &mut source).await;
            let received = received.map_err(|status| source.locate(status))?;
            undo_ms = moments::take_before(
                router,
                &replacement.placement,
                MomentCause::Call,
                router.admission.within(None),
            )
            .await;
            replacement.commit(settled, received.hash.value()).await?;
            record_warnings
                .extend(received.warning.into_iter().chain(received.derivation_warnings.sentences()));
            received.count
        }
        Some(committed_hash) => replacement.check_retry(committed_hash, &mut source).await?,
    };
    let placement = replacement.placement.clone();
    let settled = replacement.settle(committed_hash.is_some(), count).await;
    moments::request(router, &placement);
    let (mut response, reported_ms) = settled?;
    // The partitions give a retry the same time. Their clocks can be behind the moment of the router.
    let undo_ms =
        if committed_hash.is_some() { reported_ms } else { reported_ms.zip(undo_ms).map(|(a, b)| a.max(b)) };
    response.undo = moments::undo_text(&placement, undo_ms);
    let coverage = response.coverage.get_or_insert_default();
    // Otherwise, the replacement has only added the first records with these fields.
    if response.written + response.unchanged == 0 || response.removed > 0 {
        coverage.warnings = warnings;
    }
    coverage.warnings.extend(record_warnings);
    if response.kept > 0 {
        let warning = "records that other calls wrote during the replacement are newer, and were kept";
        coverage.warnings.push(format!("{warning}: {}", response.kept));
    }
    Ok(response)
}

/// Returns a filter or records with the keys of the stored records.
async fn with_stored_keys(
    router: &Router,
    placement: &PinnedPlacement,
    mut message: RecordRequest<ReplaceBatch>,
) -> Result<RecordRequest<ReplaceBatch>, Status> {
    let deadline = router.admission.within(None);
    let context = ReadContext { router, placement, options: &ReadOptions::default(), deadline };
    deadline.enforce(keys::convert(context, &mut message)).await?;
    Ok(message)
}

impl Replacement {
    /// Opens the replacement. If the request was committed before, continues with that replacement and
    /// returns its hash.
    async fn open(&mut self) -> Result<Option<u64>, Status> {
        let opened = self.registration.open(&self.placement.spec.name).await?;
        self.epoch = opened.epoch;
        self.is_over = opened.generation != 0;
        if !self.is_over {
            return Ok(None);
        }
        self.registration.id =
            opened.id.ok_or_else(|| Status::internal("the meta group sent no id of the replacement"))?;
        Ok(Some(opened.content_hash))
    }

    /// Reads the stream of a repeated request, and rejects another set than the committed one. Returns the
    /// number of records.
    async fn check_retry(&self, committed_hash: u64, source: &mut RecordSource<'_>) -> Result<usize, Status> {
        let mut hash = self.hash;
        let mut count = 0;
        while let Some(records) = source.next(&self.placement.spec).await? {
            hash.add(&records).map_err(invalid)?;
            count += records.len();
        }
        if hash.value() == committed_hash {
            return Ok(count);
        }
        let v1::RequestId { client, serial } = self.registration.request;
        Err(invalid(reused_id_error(client, serial, "The database has changed nothing")))
    }

    /// Starts staging in every partition. Returns the generation that all of them have reached.
    async fn begin(&mut self) -> Result<u64, Status> {
        // Slots can have moved before the replacement was opened. They do not move until it ends.
        let placement = self.registration.placement_since(self.epoch, &self.placement.spec.name).await?;
        if placement.id == self.placement.id {
            self.placement = placement;
        }
        let responses =
            self.send_step_to_all(Step::Begin(filter_to_wire(&self.filter)), Duration::ZERO).await?;
        Ok(responses.iter().map(|(_, response)| response.value.generation).min().unwrap_or(0))
    }

    /// Sends every record to its partition.
    async fn stream(
        &self,
        condition: &CompiledFilter,
        source: &mut RecordSource<'_>,
    ) -> Result<ReceivedSet, Status> {
        let mut buffers: BTreeMap<PartitionId, PartitionBuffer> = self
            .placement
            .partitions
            .iter()
            .map(|partition| (partition.id, PartitionBuffer::default()))
            .collect();
        let mut received =
            ReceivedSet { count: 0, hash: self.hash, warning: None, derivation_warnings: Default::default() };
        let mut next_part_at = Instant::now() + PART_INTERVAL;
        loop {
            for (partition, buffer) in &mut buffers {
                while buffer.records.len() >= BATCH_MAX || buffer.bytes >= PART_BYTES {
                    self.send(*partition, buffer).await?;
                }
            }
            let records = {
                let next = source.next(&self.placement.spec);
                tokio::pin!(next);
                loop {
                    match tokio::time::timeout_at(next_part_at, &mut next).await {
                        Ok(records) => break records?,
                        Err(_) => {
                            self.send_all(&mut buffers).await?;
                            next_part_at = Instant::now() + PART_INTERVAL;
                        }
                    }
                }
            };
            let Some(records) = records else { break };
            self.take(condition, records, &mut received, &mut buffers).await?;
            if Instant::now() >= next_part_at {
                self.send_all(&mut buffers).await?;
                next_part_at = Instant::now() + PART_INTERVAL;
            }
        }
        buffers.retain(|_, buffer| !buffer.records.is_empty());
        self.send_all(&mut buffers).await?;
        Ok(received)
    }

    /// Checks the records and buffers them by partition.
    async fn take(
        &self,
        condition: &CompiledFilter,
        records: Vec<Bytes>,
        received: &mut ReceivedSet,
        buffers: &mut BTreeMap<PartitionId, PartitionBuffer>,
    ) -> Result<(), Status> {
        check_max("records", "records", BATCH_MAX, records.len()).map_err(invalid)?;
        let count = received.count;
        received.count += records.len();
        let batch =
            RecordRequest::new("", None, ReplaceBatch { records: records.clone(), ..Default::default() });
        let mut stored =
            with_stored_keys(&self.registration.router, &self.placement, batch).await?.action.records;
        let spec = &self.placement.spec;
        // The work of the filter is unknown.
        schedule::prepare(usize::MAX).await;
        let mut owners = Vec::with_capacity(stored.len());
        for (n, encoded) in stored.iter().enumerate() {
            let record = decode_checked(spec, count + n, encoded).map_err(invalid)?;
            if !self.is_undo {
                check_directions(format_args!("records[{}]", count + n), spec, &record.vectors)
                    .map_err(invalid)?;
            }
            if received.warning.is_none() {
                received.warning = datetime_warning::find_in_record(&self.placement.spec, &record);
            }
            received.hash.add(&records[n..=n]).map_err(invalid)?;
            let is_match = condition.matches_record(&record.key, &record.payload, &|column| {
                record.vectors.keys().any(|name| spec.column_name(name) == column)
            });
            if !is_match {
                let reason = format!(
                    "record `{}` does not match the filter of the replacement; every new record must match it",
                    record.key
                );
                return Err(invalid(Violation::new(format!("records[{}]", count + n), reason)));
            }
            owners.push(self.placement.owner(&record.key)?);
        }
        if !self.placement.spec.embeddings.is_empty() {
            Box::pin(self.add_derived_vectors(&mut stored, received, buffers)).await?;
        }
        for (owner, encoded) in owners.into_iter().zip(stored) {
            let buffer = buffers.entry(owner).or_default();
            buffer.bytes += encoded.len();
            buffer.records.push(encoded);
        }
        Ok(())
    }

    /// A model can need minutes for one message, so the partitions receive their signs of activity meanwhile.
    async fn add_derived_vectors(
        &self,
        mut rest: &mut [Bytes],
        received: &mut ReceivedSet,
        buffers: &mut BTreeMap<PartitionId, PartitionBuffer>,
    ) -> Result<(), Status> {
        let router = &self.registration.router;
        let warnings = std::mem::take(&mut received.derivation_warnings);
        let mut derivation =
            Derivation { warnings, has_computed_vectors: self.is_undo, ..Derivation::default() };
        let mut next_part_at = Instant::now() + PART_INTERVAL;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take(EMBEDDED_RECORDS_MAX).take_while(|record| {
                bytes += record.len();
                bytes <= EMBEDDED_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let records = rest.split_off_mut(..count).unwrap_or_default();
            let deadline = router.admission.within(None);
            // A single text can need more time than a step has.
            derivation.embed_until = (records[0].len() > EMBEDDED_BYTES_MAX).then(|| deadline.at());
            let options = &ReadOptions::default();
            let context = ReadContext { router, placement: &self.placement, options, deadline };
            deadline.enforce(derivation.add_to_records(context, records)).await?;
            if Instant::now() >= next_part_at {
                self.send_all(buffers).await?;
                next_part_at = Instant::now() + PART_INTERVAL;
            }
        }
        received.derivation_warnings = derivation.warnings;
        Ok(())
    }

    /// Sends a part to each partition.
    async fn send_all(&self, buffers: &mut BTreeMap<PartitionId, PartitionBuffer>) -> Result<(), Status> {
        let sends = buffers.iter_mut().map(|(partition, buffer)| self.send(*partition, buffer).boxed());
        run_all(sends.collect()).await.into_iter().collect()
    }

    /// Sends the next buffered part to a partition.
    async fn send(&self, partition: PartitionId, buffer: &mut PartitionBuffer) -> Result<(), Status> {
        let mut bytes = 0;
        let fitting = buffer.records.iter().take(BATCH_MAX).take_while(|record| {
            bytes += record.len();
            bytes <= 2 * PART_BYTES
        });
        let count = fitting.count().max(1);
        let rest = buffer.records.split_off(count.min(buffer.records.len()));
        let records = std::mem::replace(&mut buffer.records, rest);
        buffer.bytes = buffer.records.iter().map(Bytes::len).sum();
        buffer.sequence += 1;
        let step = Step::Stage(shard::ReplacePart { sequence: buffer.sequence, records });
        let previous_at = buffer.sent_at.replace(Instant::now());
        let result =
            self.registration.router.run_part(|deadline| self.send_step(partition, step, deadline)).await;
        if previous_at.is_some_and(|at| at.elapsed() >= STALLED_AFTER) {
            self.has_stalled.store(true, Ordering::Relaxed);
        }
        self.explain(result).await.map(drop)
    }

    async fn explain<T>(&self, result: Result<T, Status>) -> Result<T, Status> {
        let Err(status) = result else { return result };
        let has_stalled = self.has_stalled.load(Ordering::Relaxed);
        Err(Box::pin(self.registration.explain(status, &self.placement, has_stalled)).await)
    }

    async fn commit(&mut self, settled: u64, content_hash: u64) -> Result<(), Status> {
        let committed = self.registration.report_turn(Turn::Commit, settled, content_hash).await;
        self.epoch = self.explain(committed).await?.epoch;
        self.is_over = true;
        Ok(())
    }

    /// Applies the replacement of `count` records in every partition and adds up the results. Also returns
    /// the time of the moment before it, if it has changed records.
    async fn settle(
        &self,
        is_retry: bool,
        count: usize,
    ) -> Result<(v1::ReplaceResponse, Option<u64>), Status> {
        let extra_time = Duration::from_secs((count / SETTLED_RECORDS_PER_SECOND) as u64);
        let responses =
            self.send_step_to_all(Step::Settle(shard::ReplaceSettle { is_retry }), extra_time).await;
        let responses = responses.map_err(|status| {
            // For the client, this code means that nothing has changed.
            let is_aborted = status.code() == Code::Aborted;
            let status =
                if is_aborted { ApiError::Unavailable(status.message().to_owned()).into() } else { status };
            let describe =
                |text: &str| format!("the replacement is committed, but its result is unknown: {text}");
            rewrite_status(&status, describe, "", str::to_owned)
        })?;
        let mut coverage = CoverageBuilder::default();
        let mut total = v1::ReplaceResponse::default();
        let undo_ms = responses.iter().map(|(_, response)| response.value.undo_ms).filter(|ms| *ms > 0).min();
        for (partition, PartitionResponse { value, node, .. }) in responses {
            total.written += value.affected;
            total.inserted += value.inserted;
            total.removed += value.removed;
            total.unchanged += value.unchanged;
            total.kept += value.kept;
            coverage.record_write(partition, value.log_index, node);
        }
        Ok((v1::ReplaceResponse { coverage: Some(coverage.finish()?), ..total }, undo_ms))
    }

    /// Sends a step to all partitions concurrently, with the default timeout and `extra_time`.
    async fn send_step_to_all(
        &self,
        step: Step,
        extra_time: Duration,
    ) -> Result<Vec<(PartitionId, PartitionResponse<shard::WriteResponse>)>, Status> {
        let step = &step;
        let router = &self.registration.router;
        let deadline = Deadline::after(router.admission.within(None).remaining() + extra_time);
        let sent = router.run_part_until(deadline, |deadline| async move {
            let partitions = self.placement.partitions.iter();
            let calls =
                partitions.map(|partition| self.send_step(partition.id, step.clone(), deadline).boxed());
            Ok(run_all(calls.collect()).await)
        });
        let results = sent.await?;
        let partitions = self.placement.partitions.iter().map(|partition| partition.id);
        partitions.zip(results).map(|(partition, result)| Ok((partition, result?))).collect()
    }

    /// Aborts the replacement if its records no longer fit the collection.
    fn check_placement(&self, placement: &PinnedPlacement) -> Result<(), ApiError> {
        let reason = if !placement.has_layout_of(&self.placement) {
            "the partitions of the collection have changed".to_owned()
        } else if let Some(name) = derived_vectors::dropped(&self.placement.spec, &placement.spec).first() {
            // The router has added this vector to the records, so they are not invalid.
            format!("vector `{name}` was dropped during the replacement")
        } else {
            return Ok(());
        };
        Err(ApiError::Aborted(reason))
    }

    /// Sends a step to one partition, at the current epoch.
    async fn send_step(
        &self,
        partition: PartitionId,
        step: Step,
        deadline: Deadline,
    ) -> Result<PartitionResponse<shard::WriteResponse>, Status> {
        let Registration { router, id, .. } = &self.registration;
        let mut placements = router.placement.sequence(&self.placement.spec.name, deadline);
        // Slots can move right after the commit, and the former partitions still return the result.
        let is_committed = matches!(step, Step::Settle(_));
        let command = Command::Replace(shard::ReplaceStep { step: Some(step) });
        let mut placement = placements.next().await?;
        loop {
            if !is_committed || placement.id != self.placement.id {
                self.check_placement(&placement)?;
            }
            let partition_call = PartitionCall::leader("write", &placement, partition, deadline);
            let sent = router.fanout.call(partition_call, |shard, mut call| {
                call.target.epoch = call.target.epoch.max(self.epoch);
                let command = Some(command.clone());
                let message = shard::WriteRequest {
                    request: Some(*id),
                    command,
                    caller: current_caller(),
                    ..Default::default()
                };
                shard.write(call, message)
            });
            match sent.await {
                Ok(response) => return Ok(response),
                Err(CallError::StalePlacement) => placement = placements.next().await?,
                Err(CallError::Failed(status)) => deadline.wait_after_overload(status).await?,
            }
        }
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        let registration = self.registration.clone();
        tokio::spawn(async move {
            if let Err(error) = registration.report_turn(Turn::Close, 0, 0).await {
                tracing::debug!(%error, "could not close an abandoned replacement: its partitions will drop it later");
            }
        });
    }
}
