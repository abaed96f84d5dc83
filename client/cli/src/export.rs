//! `flotilla export`: writes the records of a collection to a file.
//!
//! Records are streamed in key order and written page by page, so memory holds only one page, or one row
//! group for Parquet. The pages show each partition in its state at the start of the export. After a
//! connection error, the export continues after the last page written, in the same state. If the server no
//! longer has this state, the export fails: the file could lack records that always existed. Parquet receives
//! one Arrow table instead of pages. Its stream cannot continue, so this export starts again.
//!
//! The file is written under a temporary name, synced and then renamed ([`export_output`]), so an incomplete
//! file never has the final name. JSON Lines and Parquet contain the complete records and the schema, so
//! `flotilla import --create` restores the collection. CSV is for other programs; the export fails if it
//! cannot represent a value.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use flotilla_client::{Client, Coverage, Error, ErrorKind, Record, RecordParts, Scan, ScanPage};
use flotilla_formats::csv::CsvWriter;
use flotilla_formats::read::format::Format;
use flotilla_formats::read::jsonl::COLLECTION;
use flotilla_formats::write::csv::{Columns, CsvExporter, FieldPaths};
use flotilla_formats::write::export_output::{self, ExportOutput};
use flotilla_formats::write::parquet::ParquetExporter;
use flotilla_model::filter::Filter;
use flotilla_model::limits::PROJECTION_MAX;
use flotilla_model::schema::CollectionSpec;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use serde_json::json;

use crate::collection_name::SourceCollection;
use crate::field_arg::{self, FieldList};
use crate::output::{self, SummaryArgs};
use crate::progress::Progress;
use crate::read_args::ReadArgs;
use crate::{filter_arg, json, terminal};

#[cfg(test)]
mod tests;

/// Maximum number of attempts to continue without receiving a page.
const ATTEMPTS_MAX: f64 = 5.0;
/// An overloaded server still works, so its refusals count as one attempt per this time.
const OVERLOAD_TIME_PER_ATTEMPT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The number of records in a page of the server.
const PAGE_RECORDS_MAX: u32 = 1_000;
/// After a failure, the pages are smaller, and each one that takes less time doubles the next one.
const FAST_PAGE: Duration = Duration::from_secs(1);

/// Arguments of `flotilla export`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla export vms --file vms.jsonl
  flotilla export docs --without-vectors --file docs.jsonl
  flotilla export vms --filter 'power_state = \"on\"' --format csv > on.csv
  flotilla export vms --file vms.csv --fields name,cpu,owner.team
  flotilla export vms --file vms.parquet

`flotilla import --collection copy --records vms.jsonl --create` restores the collection from JSON Lines or Parquet: the same
keys, payloads, vectors and expiry times, fields and index settings.

CSV has a column for the key and one for each field, named by its dotted path; lists and vectors are JSON. Without --fields, the
export reads the records twice, first to find their fields. It fails if CSV cannot contain a value, such as an expiry time.
Parquet has a typed column for each top-level field and each vector: structs for maps, and JSON text for a field with values of
several types. The column `$original.NAME` contains the values that the column of their field changes.

The file gets its final name when it is complete. It contains the records as they were when the export started. If
the server loses this state, for example because a node fails, the export ends with an error.")]
pub struct ExportArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    /// Only records that match this filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Output format [default: from the file extension; jsonl for standard output]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Omit the vectors
    #[arg(long)]
    without_vectors: bool,
    /// With --fields: include the vectors. Other exports contain them by default
    #[arg(long, conflicts_with = "without_vectors")]
    with_vectors: bool,
    /// Output file; - is standard output
    #[arg(long, value_name = "FILE", default_value = "-")]
    file: PathBuf,
    /// For CSV: export only these fields, separated by commas; a name with a comma is in backquotes
    #[arg(long = "fields", value_name = "PATHS", value_parser = field_arg::list)]
    field_lists: Vec<FieldList>,
    /// For CSV and Parquet: name of the key column [default: key]
    #[arg(long, value_name = "NAME")]
    key_column: Option<String>,
    #[command(flatten)]
    csv: CsvWriter,
    /// Format of the summary
    #[command(flatten)]
    pub summary: SummaryArgs,
    #[arg(skip = PAGE_RECORDS_MAX)]
    first_page_records: u32,
}

/// Lines that the export has printed to standard error. It can read the records several times, with the same
/// warnings.
#[derive(Default)]
struct PrintedNotes(BTreeSet<String>);

impl PrintedNotes {
    fn print_once(&mut self, line: &str) {
        if self.0.insert(line.to_owned()) {
            eprintln!("{line}");
        }
    }
}

/// An open file in a format of text.
enum ExportWriter {
    /// The output, and the schema of the collection until it is written.
    Jsonl(ExportOutput, Option<serde_json::Value>),
    Csv(CsvExporter),
}

impl ExportWriter {
    fn write(&mut self, records: Vec<Record>, spec: &CollectionSpec) -> anyhow::Result<()> {
        match self {
            ExportWriter::Jsonl(out, collection) => {
                for record in &records {
                    let mut record = json::exported_record_to(record, spec);
                    // The first record also contains the schema, so that each line remains a record.
                    if let Some(collection) = collection.take() {
                        record[COLLECTION] = collection;
                    }
                    writeln!(out, "{record}")?;
                }
                Ok(())
            }
            ExportWriter::Csv(csv) => records.iter().try_for_each(|record| csv.write(record)),
        }
    }

    /// Completes the file and returns its size in bytes.
    fn finish(self) -> anyhow::Result<u64> {
        match self {
            ExportWriter::Jsonl(mut out, collection) => {
                if let Some(collection) = collection {
                    writeln!(out, "{}", json!({ COLLECTION: collection }))?;
                }
                out.finish()
            }
            ExportWriter::Csv(csv) => csv.finish(),
        }
    }
}

/// The figures of a complete export.
#[derive(Default)]
struct Exported {
    records: u64,
    bytes: u64,
    missing_partitions: usize,
}

impl Exported {
    fn add(&mut self, records: usize, progress: Option<&Progress>) {
        self.records += records as u64;
        if let Some(progress) = progress {
            progress.set(self.records);
        }
    }
}

impl ExportArgs {
    /// Writes the records to `--file` or to standard output.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = self.read.connect(&mut self.collection).await?;
        self.collection.bind_alias(&client).await;
        self.export(&client).await
    }

    async fn export(&self, client: &Client) -> anyhow::Result<()> {
        let started = Instant::now();
        let format = self.format()?;
        ensure!(format == Format::Csv || self.field_lists.is_empty(), "--fields requires CSV");
        ensure!(format != Format::Jsonl || self.key_column.is_none(), "--key-column requires CSV or Parquet");
        ensure!(
            format != Format::Parquet || !self.read.allow_partial,
            "--allow-partial requires JSON Lines or CSV"
        );
        let spec = client.get_collection(self.collection.get()).await?.0.spec;
        let progress = self.progress(client).await?;
        let exported = match format {
            Format::Parquet => self.write_parquet(client, &spec, progress.as_ref()).await?,
            Format::Csv | Format::Jsonl => self.write_text(client, &spec, progress.as_ref()).await?,
        };
        if let Some(progress) = progress {
            progress.finish();
            let seconds = (started.elapsed().as_secs_f64() * 1e3).round() / 1e3;
            let mut line = json!({"records": exported.records, "bytes": exported.bytes, "seconds": seconds});
            if exported.missing_partitions > 0 {
                line["missing_partitions"] = exported.missing_partitions.into();
            }
            writeln!(terminal::stdout(), "{line}")?;
        }
        Ok(())
    }

    async fn write_text(
        &self,
        client: &Client,
        spec: &CollectionSpec,
        progress: Option<&Progress>,
    ) -> anyhow::Result<Exported> {
        let mut notes = PrintedNotes::default();
        let mut writer = if self.format()? == Format::Csv {
            // The columns are checked before the file is created, since they may be invalid.
            let columns = self.columns(client, spec, &mut notes).await?;
            let writer = self.csv.for_file(&self.file);
            ExportWriter::Csv(CsvExporter::begin(ExportOutput::begin(&self.file)?, columns, writer)?)
        } else {
            ExportWriter::Jsonl(ExportOutput::begin(&self.file)?, Some(serde_json::to_value(spec)?))
        };
        let mut exported = Exported::default();
        let parts = RecordParts { payload: true, vectors: self.includes_vectors() };
        let pages = self.pages(client, parts, &mut notes, |records| {
            exported.add(records.len(), progress);
            writer.write(records, spec)
        });
        let missing_partitions = pages.await?;
        Ok(Exported { bytes: writer.finish()?, missing_partitions, ..exported })
    }

    async fn write_parquet(
        &self,
        client: &Client,
        spec: &CollectionSpec,
        progress: Option<&Progress>,
    ) -> anyhow::Result<Exported> {
        let mut notes = PrintedNotes::default();
        let mut attempts = 0.0;
        let scan = Scan::new().with(RecordParts { payload: true, vectors: self.includes_vectors() });
        let scan = self.filter.iter().fold(scan, |scan, filter| scan.filter(filter.clone()));
        'attempts: loop {
            let mut batches =
                pin!(client.scan_table(self.collection.get(), scan.clone()).try_flatten_stream());
            let schema = match batches.try_next().await {
                Ok(first) => first.context("the table has no schema")?.schema(),
                Err(error) if error.violations().iter().any(|violation| violation.field == "fields") => {
                    return Err(error).context("too many fields for Parquet: export as JSON Lines");
                }
                Err(error) => {
                    wait_before_retry(&mut attempts, error).await?;
                    continue;
                }
            };
            let warnings = schema.metadata.get("flotilla.warnings").into_iter().flat_map(|text| text.lines());
            let coverage =
                Coverage { warnings: warnings.map(str::to_owned).collect(), ..Coverage::default() };
            output::warning_lines(&coverage).lines().for_each(|line| notes.print_once(line));
            let out = ExportOutput::begin(&self.file)?;
            let mut file = ParquetExporter::begin(out, self.key_column.as_deref(), spec, &schema)?;
            let mut exported = Exported::default();
            while let Some(batch) = batches.next().await {
                match batch {
                    Ok(batch) => {
                        file.write(&batch)?;
                        exported.add(batch.num_rows(), progress);
                    }
                    // Its reader has already received the start of the file.
                    Err(error) if export_output::is_stdout(&self.file) => return Err(error.into()),
                    Err(error) => {
                        let note = format!("warning: {error}; the export starts again");
                        wait_before_retry(&mut attempts, error).await?;
                        notes.print_once(&note);
                        continue 'attempts;
                    }
                }
            }
            return Ok(Exported { bytes: file.finish()?, ..exported });
        }
    }

    fn format(&self) -> anyhow::Result<Format> {
        match self.format {
            Some(format) => Ok(format),
            None if export_output::is_stdout(&self.file) => Ok(Format::Jsonl),
            None => Format::of(&self.file),
        }
    }

    fn includes_vectors(&self) -> bool {
        self.with_vectors || !self.without_vectors && self.field_lists.is_empty()
    }

    /// Starts a progress display, except when the records go to standard output.
    async fn progress(&self, client: &Client) -> anyhow::Result<Option<Progress>> {
        if export_output::is_stdout(&self.file) {
            return Ok(None);
        }
        let result = client.count(self.collection.get(), self.filter.as_ref()).await?;
        Ok(Some(Progress::new("export", result.count)))
    }

    async fn columns(
        &self,
        client: &Client,
        spec: &CollectionSpec,
        notes: &mut PrintedNotes,
    ) -> anyhow::Result<Columns> {
        let vectors: Vec<&String> =
            if self.includes_vectors() { spec.vectors.keys().collect() } else { Vec::new() };
        let key_column = self.key_column.as_deref().unwrap_or("key");
        if !self.field_lists.is_empty() {
            return Columns::named(key_column, &field_arg::all(&self.field_lists), &vectors);
        }
        let mut field_paths = FieldPaths::default();
        self.pages(client, RecordParts::PAYLOAD, notes, |records| {
            records.iter().try_for_each(|record| field_paths.add(record))
        })
        .await?;
        field_paths.check(&spec.fields)?;
        for path in &field_paths.null_paths {
            eprintln!("warning: null in the field `{path}` becomes an empty cell, like a missing field");
        }
        Columns::seen(key_column, field_paths, spec.fields.keys(), &vectors)
    }

    /// Calls `write` with every page of records. Returns the number of partitions that did not answer, if
    /// partial results are allowed.
    async fn pages(
        &self,
        client: &Client,
        parts: RecordParts,
        notes: &mut PrintedNotes,
        mut write: impl FnMut(Vec<Record>) -> anyhow::Result<()>,
    ) -> anyhow::Result<usize> {
        let mut after = String::new();
        let mut has_warned = false;
        let mut attempts = 0.0;
        let mut page_records = self.first_page_records;
        // After a reconnection, a missing partition may answer again, but its earlier records remain missing.
        let mut missing = BTreeMap::new();
        // With selected fields, the server warns about names that no record has.
        let all_fields = field_arg::all(&self.field_lists);
        let fields = if all_fields.len() <= PROJECTION_MAX { &all_fields[..] } else { &[] };
        'stream: loop {
            // The limit of a stream counts all its records, so a smaller page needs its own stream.
            let limit = if page_records < PAGE_RECORDS_MAX { page_records } else { 0 };
            let started = Instant::now();
            let scan = Scan::new().with(parts).fields(fields).after(after.clone()).limit(limit);
            let scan = self.filter.iter().fold(scan, |scan, filter| scan.filter(filter.clone()));
            // A stream that cannot start returns this error as its first item.
            let mut pages = pin!(client.scan_pages(self.collection.get(), scan).try_flatten_stream());
            while let Some(page) = pages.next().await {
                let ScanPage { records, next, coverage, state_changed } = match page {
                    Ok(page) => page,
                    Err(error) => {
                        wait_before_retry(&mut attempts, error).await?;
                        page_records = page_records.div_ceil(4);
                        continue 'stream;
                    }
                };
                attempts = 0.0;
                self.read.check_state(state_changed, &mut has_warned)?;
                output::warning_lines(&coverage).lines().for_each(|line| notes.print_once(line));
                missing.extend(coverage.missing.into_iter().map(|part| (part.partition, part.reason)));
                write(records)?;
                match next {
                    Some(next) => after = next,
                    None => break 'stream,
                }
                if limit > 0 {
                    page_records *= if started.elapsed() < FAST_PAGE { 2 } else { 1 };
                    continue 'stream;
                }
            }
            bail!("the record stream ended before its last page; run the export again");
        }
        for (partition, reason) in &missing {
            notes.print_once(&format!("incomplete: partition {partition} is missing: {reason}"));
        }
        Ok(missing.len())
    }
}

/// Waits before the next attempt to continue the stream.
///
/// # Errors
/// Returns errors that a retry cannot fix, and the last error after [`ATTEMPTS_MAX`] attempts.
async fn wait_before_retry(attempts: &mut f64, error: Error) -> anyhow::Result<()> {
    let (delay, share) = match error.kind() {
        ErrorKind::Retry if !error.is_cancelled() => (RETRY_PAUSE, 1.0),
        ErrorKind::Wait(delay) => (*delay, delay.div_duration_f64(OVERLOAD_TIME_PER_ATTEMPT)),
        _ => return Err(error.into()),
    };
    *attempts += share;
    if *attempts > ATTEMPTS_MAX {
        return Err(error).with_context(|| format!("gave up after {ATTEMPTS_MAX} attempts"));
    }
    tokio::time::sleep(delay).await;
    Ok(())
}
