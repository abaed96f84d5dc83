//! Writes batches to the server with several concurrent workers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flotilla_client::{Client, Error, ErrorKind, UpsertResult, WriteMode};
use flotilla_formats::read::row::RowPosition;
use flotilla_model::record::{Record, Value, visit_values};
use flotilla_model::schema::{CollectionSpec, FieldType, implausible_millis};
use flotilla_table::layout::may_have_integers;
use serde_json::Value as Json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::batch::{Batch, RejectedRow, reason};
use super::batches::Batches;
use super::key_order::{KeysInFlight, ReservedKeys};
use super::rejects::RejectsFile;
use super::resume::ImportProgress;
use crate::progress::Progress;
use crate::terminal;

/// How long to retry a batch while the server is overloaded.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of batches that wait for a worker.
const BATCHES_AHEAD: usize = 2;

/// Maximum number of warnings of the server to print. Each batch can have one, for example about texts that a
/// model has cut.
const WARNINGS_SHOWN_MAX: u64 = 5;

/// Numbers of written, rejected and skipped rows of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportSummary {
    /// Number of acknowledged records.
    pub records: u64,
    /// Number of acknowledged records with a new key. The others replaced a record.
    pub inserted: u64,
    /// Number of rejected rows, including those of earlier runs.
    pub rejected: u64,
    /// Number of rows skipped because earlier runs imported them.
    pub skipped: u64,
    /// Number of rows not written because of --mode.
    pub conflicts: u64,
}

impl ImportSummary {
    /// Prints the summary as JSON, after adding it to `line`.
    pub fn print(self, mut line: Json, without_vector: u64, seconds: f64) -> anyhow::Result<()> {
        line["inserted"] = self.inserted.into();
        line["replaced"] = self.records.saturating_sub(self.inserted).into();
        line["rejected"] = self.rejected.into();
        line["conflicts"] = self.conflicts.into();
        let counts = [("skipped", self.skipped), ("without_vector", without_vector)];
        print_summary(line, self.records, seconds, &counts)
    }
}

/// Prints the last line of an import, with its rate and with those `counts` that are not 0.
pub fn print_summary(
    mut line: Json,
    records: u64,
    seconds: f64,
    counts: &[(&str, u64)],
) -> anyhow::Result<()> {
    line["records"] = records.into();
    line["seconds"] = ((seconds * 1e3).round() / 1e3).into();
    line["records_per_s"] = (records as f64 / seconds.max(1e-9)).round().into();
    for &(name, count) in counts.iter().filter(|(_, count)| *count > 0) {
        line[name] = count.into();
    }
    Ok(writeln!(terminal::stdout(), "{line}")?)
}

/// Writes batches to a collection and rejected rows to a file.
pub struct ImportSink {
    pub(super) client: Client,
    pub(super) spec: CollectionSpec,
    pub(super) progress: Progress,
    /// Without it, the first invalid row aborts the import.
    pub(super) rejects: Option<Mutex<RejectsFile>>,
    pub(super) resume: Option<ImportProgress>,
    pub(super) mode: WriteMode,
    /// Zero means unlimited.
    pub(super) ttl: Duration,
    pub(super) counts: SinkCounts,
}

/// The results of all workers so far.
#[derive(Default)]
pub(super) struct SinkCounts {
    records: AtomicU64,
    inserted: AtomicU64,
    conflicts: AtomicU64,
    warnings: AtomicU64,
    /// The reasons for which the import has waited, without numbers.
    wait_reasons: Mutex<BTreeSet<String>>,
}

impl ImportSink {
    /// Finishes the progress display, syncs the files and returns the summary.
    pub fn close(&self) -> anyhow::Result<ImportSummary> {
        self.progress.finish();
        let warnings = self.counts.warnings.load(Ordering::Relaxed);
        if warnings > WARNINGS_SHOWN_MAX {
            eprintln!("warning: only the first {WARNINGS_SHOWN_MAX} of {warnings} warnings are shown");
        }
        let rejected = self.sync_rejects()?;
        if let Some(resume) = &self.resume {
            resume.finish(|| self.sync_rejects())?;
        }
        let skipped = self.resume.as_ref().map_or(0, |resume| resume.rows);
        let SinkCounts { records, inserted, conflicts, .. } = &self.counts;
        let [records, inserted, conflicts] =
            [records, inserted, conflicts].map(|count| count.load(Ordering::Relaxed));
        Ok(ImportSummary { records, inserted, rejected, skipped, conflicts })
    }

    fn sync_rejects(&self) -> anyhow::Result<u64> {
        let Some(rejects) = &self.rejects else { return Ok(0) };
        rejects.lock().unwrap_or_else(PoisonError::into_inner).sync()
    }

    /// Writes a batch and updates the progress file.
    async fn write(self: &Arc<ImportSink>, batch: Batch) -> anyhow::Result<()> {
        let rows = batch.rows.clone();
        if !self.write_table(&batch).await? {
            let mut batch = batch.without_table()?;
            let size = batch.records.len();
            // The batches shrink only here, because the waiting ones were read long ago.
            while let Some(count) =
                Some(self.client.batch_size(size)).filter(|count| *count < batch.records.len())
            {
                self.write_records(batch.take_first(count)).await?;
            }
            self.write_records(batch).await?;
        }
        let has_grown = self.resume.as_ref().is_some_and(|resume| resume.acknowledge(rows));
        if !has_grown {
            return Ok(());
        }
        let sink = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            sink.resume.as_ref().map_or(Ok(()), |resume| resume.save(|| sink.sync_rejects()))
        })
        .await?
    }

    /// Writes the table of a batch. Returns false if its records must be written instead, for example to find
    /// the invalid ones.
    async fn write_table(&self, batch: &Batch) -> anyhow::Result<bool> {
        let Some(table) = &batch.table else { return Ok(false) };
        let size = table.num_rows();
        let mut fields = self.spec.fields.iter();
        // The server accepts all integers: see `check_millis`.
        let has_millis =
            fields.any(|(path, kind)| *kind == FieldType::Datetime && may_have_integers(table, path));
        if has_millis || self.mode == WriteMode::Merge || self.client.batch_size(size) < size {
            return Ok(false);
        }
        let started = Instant::now();
        let waits = |error: &Error| self.waits(error, started);
        match self.client.upsert_table(&self.spec.name, table, self.mode, self.ttl, waits).await {
            Ok(result) => {
                self.warn(&result.warnings);
                self.add_result(size, &result);
                Ok(true)
            }
            Err(error) if *error.kind() == ErrorKind::FixRequest || error.is_too_large() => Ok(false),
            Err(error) => Err(batch_error(batch, error)),
        }
    }

    /// Writes a batch. The client checks records against the schema as the server does, and rejects invalid
    /// ones. If the server still rejects a record, this record is set aside and the rest is sent again, since
    /// a rejected batch is not written at all.
    async fn write_records(&self, batch: Batch) -> anyhow::Result<()> {
        let mut batch = reject_invalid_records(&self.spec, batch);
        self.add_rejects(&mut batch)?;
        while !batch.records.is_empty() {
            let name = &self.spec.name;
            let records = &batch.records;
            let started = Instant::now();
            let written = self.client.upsert_despite_overload(name, records, self.mode, self.ttl, |error| {
                self.waits(error, started)
            });
            match written.await.inspect(|result| self.warn(&result.warnings)) {
                // A merge has conflicts only if a row does not fit its record.
                Ok(result) if self.mode == WriteMode::Merge => {
                    self.add_written((records.len() - result.conflicts.len()) as u64, result.inserted);
                    let mut reasons: BTreeMap<_, _> = result
                        .conflicts
                        .into_iter()
                        .map(|conflict| (conflict.index, conflict.reason))
                        .collect();
                    for (index, (place, record)) in batch.take_records().enumerate() {
                        if let Some(reason) = reasons.remove(&index) {
                            batch.reject(place, record, reason);
                        }
                    }
                    self.add_rejects(&mut batch)?;
                }
                Ok(result) => {
                    self.add_result(batch.records.len(), &result);
                    return Ok(());
                }
                Err(error) if batch.records.len() > 1 && error.is_too_large() => {
                    Box::pin(self.write_records(batch.take_first(batch.records.len() / 2))).await?;
                }
                Err(error) => {
                    let rejected = rejection(&error, batch.records.len());
                    let (index, reason) = rejected.ok_or_else(|| batch_error(&batch, error))?;
                    let place = batch.places.remove(index);
                    let record = batch.records.remove(index);
                    batch.reject(place, record, reason);
                    self.add_rejects(&mut batch)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether a batch waits for the server after this error. `started` is the time of its first
    /// attempt. Prints each reason once.
    fn waits(&self, error: &Error, started: Instant) -> bool {
        if started.elapsed() >= OVERLOAD_TIMEOUT && !error.is_model_pause() {
            return false;
        }
        let message = error.to_string();
        // Each message can contain other numbers, such as the delay.
        let reason = message.chars().filter(|c| !c.is_ascii_digit()).collect();
        if self.counts.wait_reasons.lock().unwrap_or_else(PoisonError::into_inner).insert(reason) {
            self.progress.print(&format!("the import waits for the server: {message}"));
        }
        true
    }

    fn warn(&self, warnings: &[String]) {
        for warning in warnings {
            if self.counts.warnings.fetch_add(1, Ordering::Relaxed) < WARNINGS_SHOWN_MAX {
                self.progress.print(&format!("warning: {warning}"));
            }
        }
    }

    fn add_result(&self, sent: usize, result: &UpsertResult) {
        let conflicts = result.conflicts.len() as u64;
        self.add_written((sent as u64).saturating_sub(conflicts), result.inserted);
        self.counts.conflicts.fetch_add(conflicts, Ordering::Relaxed);
        self.progress.advance(conflicts);
    }

    fn add_written(&self, records: u64, inserted: u64) {
        self.counts.records.fetch_add(records, Ordering::Relaxed);
        self.counts.inserted.fetch_add(inserted, Ordering::Relaxed);
        self.progress.advance(records);
    }

    /// Writes the invalid rows of a batch to the rejects file, in the order of the input.
    fn add_rejects(&self, batch: &mut Batch) -> anyhow::Result<()> {
        batch.rejects.sort_by_key(|reject| reject.place.row);
        std::mem::take(&mut batch.rejects).into_iter().try_for_each(|reject| self.add_reject(reject))
    }

    fn add_reject(&self, reject: RejectedRow) -> anyhow::Result<()> {
        let Some(rejects) = &self.rejects else {
            return Err(invalid_row_error(reject.place, &reject.reason));
        };
        self.progress.advance(1);
        rejects.lock().unwrap_or_else(PoisonError::into_inner).add(&reject)
    }
}

/// Rejects zero vectors and empty vectors, which only the Qdrant API can write.
fn check_directions(spec: &CollectionSpec, record: &Record) -> Result<(), flotilla_model::Violation> {
    for (name, vector) in &record.vectors {
        if let Some(declared) = spec.vectors.get(name) {
            declared.check_direction(format_args!(".vectors[{name}]"), vector)?;
        }
    }
    Ok(())
}

/// Moves records that do not match the collection schema to the rejects of the batch.
pub fn reject_invalid_records(spec: &CollectionSpec, mut batch: Batch) -> Batch {
    // Exported records must be restored with all their values.
    let checked_fields = spec.fields.iter().filter(|(_, kind)| **kind == FieldType::Datetime && !batch.whole);
    let datetimes: Vec<Vec<String>> =
        checked_fields.map(|(path, _)| path.split('.').map(str::to_owned).collect()).collect();
    for (position, record) in batch.take_records() {
        let result = spec
            .check_record("", &record)
            .and_then(|()| check_directions(spec, &record))
            .map_err(|violation| reason(&violation.field, &violation.description))
            .and_then(|()| datetimes.iter().try_for_each(|path| check_millis(&record, path)));
        match result {
            Ok(()) => batch.push(position, record),
            Err(mut reason) => {
                // An export can contain values that were written before their field was declared.
                if batch.whole && reason.contains(": declared as ") {
                    reason.push_str("; a lenient field accepts it: see `flotilla collections update --help`");
                }
                batch.reject(position, record, reason);
            }
        }
    }
    batch
}

/// Rejects integers in a datetime field that are probably not milliseconds.
fn check_millis(record: &Record, path: &[String]) -> Result<(), String> {
    let mut found = None;
    visit_values(&record.payload, path, &mut |value| {
        if let Value::Int(integer) = value {
            found = implausible_millis(*integer).map(|problem| (*integer, problem));
        }
        found.is_some()
    });
    let Some((integer, problem)) = found else { return Ok(()) };
    let path = path.join(".");
    Err(format!("payload.{path}: {integer} {problem}; write it as text, such as 2026-01-31 08:00:00"))
}

/// Creates the error for a row that aborts the import.
pub fn invalid_row_error(position: RowPosition, reason: &str) -> anyhow::Error {
    anyhow::anyhow!("{position}: {reason} (use --rejects FILE to skip invalid rows)")
}

fn batch_error(batch: &Batch, error: Error) -> anyhow::Error {
    let rows = match (batch.places.first(), batch.places.last()) {
        (Some(first), Some(last)) => format!("{first} to {last}"),
        _ => "a batch".to_owned(),
    };
    anyhow::Error::from(error).context(rows)
}

/// Returns the batch index of the record that the server rejected, and the reason.
fn rejection(error: &Error, records: usize) -> Option<(usize, String)> {
    let violation = error.violations().first()?;
    let (index, field) = violation.field.strip_prefix("records[")?.split_once(']')?;
    let index: usize = index.parse().ok().filter(|index| *index < records)?;
    Some((index, reason(field, &violation.description)))
}

/// Upserts records and retries while the server is overloaded.
///
/// # Errors
/// Returns the server's error, also if it is still overloaded after [`OVERLOAD_TIMEOUT`].
pub async fn upsert(
    client: &Client,
    collection: &str,
    records: &[Record],
    mode: WriteMode,
    ttl: Duration,
) -> Result<UpsertResult, Error> {
    let started = Instant::now();
    client
        .upsert_despite_overload(collection, records, mode, ttl, |_| started.elapsed() < OVERLOAD_TIMEOUT)
        .await
}

/// Reads all batches and writes them with this number of workers, in the order of the rows for each key.
/// Stops at the first error.
pub async fn send_all(mut batches: Batches, sink: Arc<ImportSink>, workers: usize) -> anyhow::Result<()> {
    let (sender, receiver) = mpsc::channel::<(Batch, ReservedKeys)>(BATCHES_AHEAD);
    let receiver = Arc::new(tokio::sync::Mutex::new(receiver));
    let reader = tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
        let keys_in_flight = Arc::new(KeysInFlight::default());
        while let Some(batch) = batches.next_to_send()? {
            let keys = keys_in_flight.reserve(&batch.records);
            // The channel closes when a worker fails. The error of the worker is reported instead.
            if sender.blocking_send((batch, keys)).is_err() {
                break;
            }
        }
        Ok(())
    });
    let mut tasks = JoinSet::new();
    for _ in 0..workers {
        tasks.spawn(run_worker(Arc::clone(&receiver), Arc::clone(&sink)));
    }
    drop(receiver);
    while let Some(result) = tasks.join_next().await {
        if let Err(error) = result.context("an import worker crashed").and_then(|result| result) {
            // Stops the other workers, so that the summary does not change any more.
            tasks.shutdown().await;
            return Err(error);
        }
    }
    reader.await.context("the input reader crashed; the input may be corrupt")?
}

async fn run_worker(
    batches: Arc<tokio::sync::Mutex<mpsc::Receiver<(Batch, ReservedKeys)>>>,
    sink: Arc<ImportSink>,
) -> anyhow::Result<()> {
    loop {
        let next = batches.lock().await.recv().await;
        let Some((batch, keys)) = next else { return Ok(()) };
        sink.write(batch).await?;
        drop(keys);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::FieldType;

    use super::*;

    #[test]
    fn invalid_records_become_rejects() {
        let spec = CollectionSpec {
            name: "c".to_owned(),
            vectors: Default::default(),
            fields: [("cpu".to_owned(), FieldType::Integer)].into(),
            partitions: 1,
            strict: false,
            ..Default::default()
        };
        let records =
            vec![Record::new(1).field("cpu", 8), Record::new(2).field("cpu", "many"), Record::new("")];
        let places = [10, 11, 12].map(|row| RowPosition { row, ..RowPosition::default() }).to_vec();
        let batch =
            reject_invalid_records(&spec, Batch { rows: 10..13, places, records, ..Batch::default() });
        assert_eq!((batch.rows, batch.places.len(), batch.records.len()), (10..13, 1, 1));
        let rejected: Vec<(u64, &str)> = batch
            .rejects
            .iter()
            .map(|reject| (reject.place.row, reject.reason.split(':').next().unwrap()))
            .collect();
        assert_eq!(rejected, [(11, "payload.cpu"), (12, "key")]);
    }
}
