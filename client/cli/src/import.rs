//! `flotilla import`: imports records and vectors from files into a collection.
//!
//! Row `i` of the records gets row `i` of the vectors. Both files are streamed, and their lengths are
//! compared before anything is written. One thread reads the rows and cuts them into batches; several workers
//! upsert the batches. A bounded channel between them limits memory to a few batches for any file size. A
//! batch counts as written once the server has acknowledged it. Every run produces the same keys, so an
//! interrupted import can simply be repeated. With a progress file ([`resume`]), a repeated import skips
//! acknowledged rows.
//!
//! An invalid row prevents the import of a file, unless invalid rows are written to a rejects file
//! ([`rejects`]). [`flotilla_formats::read`] parses JSON, CSV or Parquet, from files or standard input.
//! [`dry_run`] checks the input without writing.
//!
//! A new collection gets the schema that [`new_collection`] infers, or the one that an exported file
//! contains. All rows of a file are checked before the collection is created. If the import still fails, an
//! empty collection is deleted again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use flotilla_client::{Client, ErrorKind};
use flotilla_formats::read::fingerprint::Fingerprint;
use flotilla_formats::read::format::Format;
use flotilla_formats::read::input::ImportInput;
use flotilla_formats::read::read_options::{FormatArgs, ReadOptions, field};
use flotilla_formats::read::source::STANDARD_INPUT;
use flotilla_formats::vector_file;
use flotilla_model::schema::CollectionSpec;
use serde_json::json;

use crate::collection_name::CollectionName;
use crate::files;
use crate::models::EmbeddingArgs;
use crate::output::SummaryArgs;
use crate::progress::Progress;
use crate::target::Target;

pub mod batch;
pub mod batches;
mod derived_vectors;
pub mod dry_run;
mod encoded_values;
mod field_type_args;
mod forgotten_vectors;
mod key_field;
mod key_order;
mod named_fields;
mod new_collection;
mod prepare;
mod preview;
pub mod rejects;
mod repeated_keys;
mod replace;
mod restored_schema;
pub mod resume;
pub mod send;
mod undeclared_fields;
mod write_mode;

use batches::Batches;
use field_type_args::FieldTypeArgs;
use new_collection::VectorArgs;
pub use new_collection::{DatatypeArg, DistanceArg, index_kind};
use rejects::RejectsFile;
use replace::ReplaceArgs;
use resume::{ImportIdentity, ImportProgress};
use send::{ImportSink, ImportSummary};
use undeclared_fields::UndeclaredFields;
use write_mode::ModeArg;

/// Arguments of `flotilla import`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla import docs --records docs.jsonl --key id --create
  flotilla import docs --records docs.jsonl --create --language english --field title:text
  flotilla import docs --records docs.jsonl --key id --create --embed title,body --model Xenova/all-MiniLM-L6-v2
  flotilla import docs --records docs.parquet --vectors docs.npy --create
  flotilla import wiki --records wiki/ --skip-field image --create      all files of a folder
  flotilla import logs --records a.jsonl.gz b.jsonl.zst --key id
  flotilla import vms --records vms.csv --key id --create --dry-run
  flotilla import docs --records docs.jsonl --rejects bad.jsonl --resume docs.progress
  flotilla import docs --records new.jsonl --key id --mode insert       keep existing records unchanged
  flotilla import docs --records prices.csv --key id --mode merge       keep the other fields of the records
  flotilla import docs --records today.jsonl --key id --ttl 30d         delete the records after 30 days
  flotilla import bench --vectors base.npy --create --row-numbers    only vectors; keys are row numbers
  flotilla import vms --records vms.jsonl --key id --replace 'vcenter = 17'   atomically replace these records
  flotilla import vms --records - --format csv --key id      read standard input
  flotilla import copy --records vms.jsonl --create          restore a file written by `flotilla export`
  flotilla import sift --vectors sift-128-euclidean.hdf5 --distance euclidean --create

Row i of the records gets row i of the vectors. Without --key, the key consists of a hash of the file and the row number, so a
second file adds records. A repeated import of the same file writes the same keys again, so an interrupted import can simply be
repeated. With --resume, it skips acknowledged rows.

A non-negative integer without leading zeros is a number key; every other key is text. 42, \"42\" and 42.0 are one key, and 0042
is another.

A file from `flotilla export` contains the keys and vectors of its records. From JSON Lines or Parquet, --create also restores
the expiry times, fields and index settings.

In CSV and workbooks, the column `owner.team` is the field `team` in the map `owner`. Empty cells are omitted. A column has the
type declared in the collection, or else the type that fits all its cells: integer, float, boolean, datetime or text. For
standard input, the first 10,000 rows determine the type.

The last line of the output is JSON:
  {\"records\": 100000, \"inserted\": 99000, \"replaced\": 1000, \"seconds\": 9.1, \"records_per_s\": 10989, \"rejected\": 0,
   \"conflicts\": 0}
replaced is the number of records that replaced one with the same key. conflicts is the number of rows that --mode excluded.
without_vector is the number of records without a vector; it appears if the collection has vectors.")]
pub struct ImportArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    collection: CollectionName,
    /// Record files or folders: JSON (.jsonl, .json), CSV (.csv, .tsv, .txt), workbooks (.xlsx, .xls, .ods)
    /// or Parquet (.parquet). JSON and CSV can be compressed with gzip or zstd; - reads standard input
    #[arg(long, value_name = "PATH", num_args = 1.., required_unless_present = "vectors")]
    records: Vec<PathBuf>,
    #[command(flatten)]
    form: FormatArgs,
    /// Vectors file with one row per record: .npy, .fvecs, .bvecs, .fbin, .u8bin, .i8bin or .hdf5
    /// (FILE.hdf5:NAME selects a dataset)
    #[arg(long, value_name = "FILE")]
    vectors: Option<PathBuf>,
    /// Record field that contains the vector: a list of numbers, a list of such lists (multi-vector), or a
    /// sparse vector ({"indices": [...], "values": [...]} or {"7": 0.5}). The field is removed from the
    /// payload
    #[arg(long, value_name = "FIELD", value_parser = field, conflicts_with = "vectors")]
    vector_field: Option<String>,
    /// Allow records without vectors. An existing record with the same key loses its vectors
    #[arg(long)]
    without_vectors: bool,
    /// Name of the vector in the collection
    #[arg(long, value_name = "NAME", default_value = "default")]
    vector_name: String,
    /// Field or column to use as key: text or an integer [default: a hash of the file and the row number]
    #[arg(long, value_name = "FIELD", value_parser = field)]
    key: Option<String>,
    /// Use the row number as key, from 0. A second file then replaces the records of the first one
    #[arg(long, conflicts_with_all = ["key", "whole_records"])]
    row_numbers: bool,
    /// Accept several rows with the same key. The last one remains; with --mode insert, the first one
    #[arg(long)]
    allow_repeated_keys: bool,
    /// Create the collection first, with field types inferred from the records
    #[arg(long)]
    create: bool,
    #[command(flatten)]
    field_args: FieldTypeArgs,
    #[command(flatten)]
    vector_args: VectorArgs,
    #[command(flatten)]
    embedding: EmbeddingArgs,
    /// With --create: number of partitions [default: the server's]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// Records per request, 1 to 1,000 [default: 1,000, or 32 for a collection with a derived vector]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    batch: Option<u32>,
    /// Maximum number of concurrent requests; a slow server gets fewer
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=64))]
    workers: u32,
    /// Which records to write
    #[arg(long, value_enum, default_value = "upsert")]
    mode: ModeArg,
    /// Time to live of the records, such as 30d, 12h, 90m or 45s [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = crate::datetime::span)]
    ttl: Option<Duration>,
    #[command(flatten)]
    replacement: ReplaceArgs,
    #[command(flatten)]
    run: RunArgs,
    /// Format of the summary
    #[command(flatten)]
    pub summary: SummaryArgs,
    #[arg(skip)]
    upload: Option<Vec<u8>>,
}

/// How an import handles invalid rows and interruptions.
#[derive(Args, Debug)]
struct RunArgs {
    /// Skip invalid rows and write them with the reason to this file, as JSON Lines; - is standard error
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Stop after this many invalid rows
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    rejects_max: u64,
    /// Store the progress in this file; if it exists, continue after the last acknowledged row
    #[arg(long, value_name = "FILE")]
    resume: Option<PathBuf>,
    /// Show the field types, the collection and the invalid rows without writing anything
    #[arg(long, conflicts_with = "resume")]
    dry_run: bool,
}

/// An opened input and its target collection.
struct PreparedImport {
    batches: Batches,
    spec: CollectionSpec,
    /// Number of rows, if known.
    total: Option<u64>,
    /// Name of the input for error messages.
    name: String,
    /// Fields of the input that the existing collection does not declare.
    undeclared: UndeclaredFields,
    /// The names in the first file, in their order.
    columns: Vec<String>,
    /// The guessed encodings, by file.
    encodings: BTreeMap<String, &'static str>,
}

/// Wire value for "use the server's default number of partitions".
pub const SERVER_DEFAULT_PARTITIONS: u32 = 0;
/// Maximum time that a dry run with `--create` waits for the server.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(5);
const ALREADY_EXISTS: &str = "already exists; import without --create, or choose another name";

impl ImportArgs {
    /// Imports a file of the console. `--records` is then only its name.
    pub fn set_upload(&mut self, content: Vec<u8>) {
        self.upload = Some(content);
    }

    /// Runs the import. Errors contain the row and the reason.
    pub async fn run(mut self) -> anyhow::Result<()> {
        ensure!(
            self.mode != ModeArg::Merge || self.ttl.is_none(),
            "--ttl has no effect on existing records with --mode merge: remove one of them"
        );
        ensure!(
            self.create || !self.embedding.is_set(),
            "--embed requires --create: an existing collection uses its own model, and `flotilla collections update` adds one"
        );
        let upload = self.upload.as_mut().map(std::mem::take);
        let source = self.source(upload)?;
        if self.run.dry_run && self.create && self.upload.is_some() {
            return dry_run::run(self.prepare(source, None)?, true, true);
        }
        if self.run.dry_run && self.create {
            // This dry run needs no server, so it ignores one that does not answer.
            let lookup =
                async { self.target.client().await.ok()?.get_collection(self.collection.get()).await.ok() };
            if let Ok(Some(_)) = tokio::time::timeout(DRY_RUN_TIMEOUT, lookup).await {
                bail!("collection `{}` {ALREADY_EXISTS}", self.collection.get());
            }
            return dry_run::run(self.prepare(source, None)?, true, false);
        }
        if !self.create {
            self.target.check_database()?;
        }
        let client = self.target.client_with_models(self.embedding.models()).await?;
        self.collection.bind_alias(&client).await;
        self.import_with(client, source).await
    }

    fn source(&self, upload: Option<Vec<u8>>) -> anyhow::Result<Option<ImportInput>> {
        if self.records.is_empty() {
            return Ok(None);
        }
        let options = ReadOptions {
            form: self.form.clone(),
            key: self.key.clone(),
            vector_field: self.vector_field.clone(),
            vector_name: self.vector_name.clone(),
        };
        for (option, field) in [("--key", &self.key), ("--vector-field", &self.vector_field)] {
            if let Some(skipped) = field.as_ref().and_then(|field| options.skipping(field)) {
                bail!("--skip-field {skipped} omits the field of {option}: remove one of them");
            }
        }
        if let Some(content) = upload {
            return ImportInput::in_memory(&self.records[0], content.into(), options).map(Some);
        }
        // A repeated import would read these files as records.
        for (option, path) in [("--rejects", &self.run.rejects), ("--resume", &self.run.resume)] {
            let Some(path) = path.as_deref().filter(|path| Format::of_input(path).is_ok()) else { continue };
            if let Some(folder) = self.records.iter().find(|folder| files::is_within(path, folder)) {
                bail!("{option} is in the input folder {}; set it to a file elsewhere", folder.display());
            }
        }
        ImportInput::new(&self.records, options).map(Some)
    }

    async fn import_with(&self, client: Client, source: Option<ImportInput>) -> anyhow::Result<()> {
        let resume = self.resume(source.as_ref())?;
        let existing = self.existing_collection(&client, resume.as_ref()).await?;
        let is_new = existing.is_none();
        let mut prepared = self.prepare(source, existing)?;
        std::mem::take(&mut prepared.undeclared).print(&client, &self.target, self.collection.get()).await;
        if self.run.dry_run {
            return dry_run::run(prepared, is_new, self.upload.is_some());
        }
        if !is_new {
            return self.write(client, prepared, resume).await;
        }
        prepared.spec = new_collection::create(&client, prepared.spec).await?;
        let Err(error) = self.write(client.clone(), prepared, resume).await else { return Ok(()) };
        Err(self.delete_if_empty(&client, error).await)
    }

    /// Deletes the new collection after an error if it contains no records, so that it does not block the
    /// corrected command. Otherwise, adds the next steps to the error.
    async fn delete_if_empty(&self, client: &Client, error: anyhow::Error) -> anyhow::Error {
        let name = self.collection.get();
        let records = match client.count(name, None).await {
            Ok(result) if result.count > 0 => format!("{} records", result.count),
            Ok(result) if result.coverage.missing.is_empty() => match client.delete_collection(name).await {
                Ok(_) => return error,
                Err(_) => "no records".to_owned(),
            },
            Ok(_) | Err(_) => "an unknown number of records".to_owned(),
        };
        // The first rows of standard input determined the field types, which can be the reason for the error.
        let next_steps = if self.records == [Path::new(STANDARD_INPUT)] {
            "write the input to a file, whose rows are all checked first, and import this file after you delete the collection"
        } else {
            "repeat the import without --create, or first delete the collection"
        };
        let command = self.target.command("collections delete", Some(name), "--yes");
        error
            .context(format!("the new collection `{name}` contains {records}; {next_steps} with `{command}`"))
    }

    async fn write(
        &self,
        mut client: Client,
        prepared: PreparedImport,
        resume: Option<ImportProgress>,
    ) -> anyhow::Result<()> {
        let PreparedImport { mut batches, spec, total, name, encodings, .. } = prepared;
        if !spec.embeddings.is_empty() {
            let calls = self.workers as usize * spec.embeddings.len();
            client = client.with_long_timeout(derived_vectors::timeout(calls, batches.size));
        }
        let merges = self.mode == ModeArg::Merge;
        // Merged records keep their vectors.
        let without_vector = Arc::clone(&batches.without_vector);
        let has_vectors = !merges && derived_vectors::supplied(&spec).next().is_some();
        let without_vector = || if has_vectors { without_vector.load(Ordering::Relaxed) } else { 0 };
        if let Some(filter) = &self.replacement.replace {
            let started = Instant::now();
            let progress = Progress::new("replace", total);
            let result = self.replacement.run(&client, spec, filter, batches, progress).await?;
            self.target.print_undo(self.collection.get(), &result.undo);
            return replace::report(&result, without_vector(), started.elapsed().as_secs_f64());
        }
        resume.as_ref().map_or(Ok(()), ImportProgress::create_file)?;
        let skipped = resume.as_ref().map_or(0, |resume| resume.rows);
        batches.skip(skipped).with_context(|| name.clone())?;
        let rejects = self.rejects(resume.as_ref())?.map(Mutex::new);
        let progress = Progress::new("rows read", total);
        progress.advance(skipped);
        let mode = self.mode.into();
        let ttl = self.ttl.unwrap_or_default();
        let counts = Default::default();
        let client = client.bulk(self.workers as usize).with_undo_step();
        let sink = Arc::new(ImportSink { client, spec, progress, rejects, resume, mode, ttl, counts });
        let started = Instant::now();
        let outcome = send::send_all(batches, Arc::clone(&sink), self.workers as usize).await;
        let written = sink.close()?;
        outcome.context(name).with_context(|| {
            let undo = self.target.command("undo", Some(self.collection.get()), "");
            let advice = (written.records > 0).then(|| format!(", which `{undo}` takes back"));
            format!("stopped after {} acknowledged records{}", written.records, advice.unwrap_or_default())
        })?;
        let line = if encodings.is_empty() { json!({}) } else { json!({"guessed_encodings": encodings}) };
        written.print(line, without_vector(), started.elapsed().as_secs_f64())?;
        let ImportSummary { records, rejected, skipped, conflicts, .. } = written;
        ensure!(rejected == 0 || records + skipped + conflicts > 0, "all {rejected} rows were rejected");
        Ok(())
    }

    fn rejects(&self, resume: Option<&ImportProgress>) -> anyhow::Result<Option<RejectsFile>> {
        let Some(path) = &self.run.rejects else { return Ok(None) };
        let is_input = self.records.iter().chain(&self.vectors).any(|input| files::is_same(input, path));
        ensure!(!is_input, "--rejects would overwrite the input {}; set it to another file", path.display());
        let max = self.run.rejects_max;
        match resume.filter(|resume| resume.has_existed) {
            Some(resume) => RejectsFile::append(path, max, resume.rejected).map(Some),
            None => RejectsFile::create(path, max).map(Some),
        }
    }

    fn resume(&self, source: Option<&ImportInput>) -> anyhow::Result<Option<ImportProgress>> {
        let Some(path) = &self.run.resume else { return Ok(None) };
        let (vectors, dataset) = self.vectors.as_deref().map(vector_file::split_dataset).unzip();
        let dataset = dataset.flatten().unwrap_or_default();
        let vector_field = self.vector_field.as_deref().unwrap_or_default();
        let format = source.map(ImportInput::format_key).unwrap_or_default();
        let encoding = self.form.vector_encoding.map(|encoding| format!(" {encoding:?}")).unwrap_or_default();
        let identity = ImportIdentity {
            collection: self.collection.get().to_owned(),
            records: source.map(ImportInput::fingerprint).transpose()?,
            vectors: vectors.map(Fingerprint::of).transpose()?,
            reading: format!("{format} {vector_field} {} {dataset}{encoding}", self.vector_name),
            key: self.key.clone().or_else(|| self.row_numbers.then(|| "--row-numbers".to_owned())),
        };
        ImportProgress::open(path, identity).map(Some)
    }

    /// Returns the schema of the target collection, or `None` if the import must create it.
    async fn existing_collection(
        &self,
        client: &Client,
        resume: Option<&ImportProgress>,
    ) -> anyhow::Result<Option<CollectionSpec>> {
        ensure!(
            self.create || self.vector_args.is_empty() && self.partitions.is_none(),
            "--distance, --datatype, --index and --partitions require --create, because they cannot change an existing \
             collection"
        );
        let name = self.collection.get();
        // Number of rows that an earlier run wrote to the new collection.
        let rows = resume.filter(|resume| resume.has_existed).map(|resume| resume.rows);
        // A new collection would lack the rows that a resumed import skips.
        let may_create = !self.run.dry_run && resume.is_none_or(|resume| resume.rows == 0);
        let mut found = client.get_collection(name).await;
        if may_create && found.as_ref().is_err_and(|error| error.kind() == &ErrorKind::NotFound) {
            found = client.get_or_create_collection(name).await;
            if let Ok((collection, _)) = found {
                eprintln!("created collection `{name}` with the schema of its template");
                return Ok(Some(collection.spec));
            }
        }
        match found {
            Ok((collection, _)) if !self.create || rows.is_some() => Ok(Some(collection.spec)),
            Ok(_) => bail!("collection `{name}` {ALREADY_EXISTS}"),
            Err(error) if error.kind() != &ErrorKind::NotFound => Err(error.into()),
            Err(error) if !self.create => {
                Err(error).context("collection not found; use --create to create it")
            }
            Err(_) => {
                let rows = rows.unwrap_or(0);
                ensure!(
                    rows == 0,
                    "{rows} rows were imported, but collection `{name}` no longer exists: delete the --resume file"
                );
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
