//! Prepares the collection, and runs the passes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{Client, CollectionChange, CollectionSpec, ErrorKind, FieldType, Strategy};
use flotilla_documents::{
    FIELDS, LANGUAGES_ANNOTATION, LANGUAGES_BY_RECORD, PART_ANNOTATION, PART_DELIMITER,
};
use flotilla_model::schema::Annotations;
use itertools::Itertools as _;
use serde_json::json;

use super::listing::FolderListing;
use super::options::RunOptions;
use super::pass::{IngestPass, NO_TEXT, ParserFailures};
use super::report::{IngestReport, SkippedFile};
use crate::import::SERVER_DEFAULT_PARTITIONS;
use crate::output::{self, OutputFormat};
use crate::progress::Progress;

/// Suffices for the download of a model, and for a batch with a slow model.
const TIMEOUT: Duration = Duration::from_secs(600);
const WATCH_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pause relative to the duration of a listing. So a large folder costs at most 2 % of a core.
const WATCH_PAUSE_FACTOR: u32 = 50;
/// While an editor saves a file, it can be missing. A removal would lose the fields of the user.
const SAVE_TIME_MAX: Duration = Duration::from_secs(2);

pub struct IngestSession {
    client: Client,
    collection: String,
    options: RunOptions,
    output: OutputFormat,
    failures: ParserFailures,
}

impl IngestSession {
    pub fn new(
        client: Client,
        collection: String,
        options: RunOptions,
        output: OutputFormat,
    ) -> IngestSession {
        let client = client.with_long_timeout(TIMEOUT).session().bulk(1);
        IngestSession { client, collection, options, output, failures: ParserFailures::new() }
    }

    /// Creates the collection, or checks an existing one.
    pub async fn prepare_collection(&self, model: Option<String>) -> anyhow::Result<()> {
        let name = &self.collection;
        let spec = match self.client.get_or_create_collection(name).await {
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                return super::model::create(&self.client, new_spec(name), model).await;
            }
            result => result?.0.spec,
        };
        if let Some(model) = model {
            super::model::require(&self.client, &spec, &model).await?;
        }
        if let Some(delimiter) = spec.annotations.get(PART_ANNOTATION) {
            ensure!(
                delimiter == PART_DELIMITER,
                "{PART_ANNOTATION}: must be `{PART_DELIMITER}`, got `{delimiter}`"
            );
        } else {
            let change = CollectionChange { annotations: part_annotation(), ..CollectionChange::default() };
            let update = self.client.update_collection(&spec.name, &change).await;
            update.with_context(|| format!("setting the annotation `{PART_ANNOTATION}`"))?;
        }
        Ok(())
    }

    /// Returns the number of files with a text that is not completely stored.
    pub async fn update(&mut self, listing: &FolderListing, waits: bool) -> anyhow::Result<u64> {
        let mut report = self.run_pass(listing).await?;
        if waits {
            report.incomplete.extend(self.wait_for_vectors().await?);
        }
        self.print(&report)?;
        let unread = report.skipped.iter().chain(&report.incomplete).filter(|file| file.reason != NO_TEXT);
        Ok(unread.unique_by(|file| &file.file).count() as u64)
    }

    /// Waits for the background fill, but not for a change of the model. Returns a file that the model
    /// rejects.
    async fn wait_for_vectors(&self) -> anyhow::Result<Option<SkippedFile>> {
        let progress = Progress::new("embed", None).with_noun("records");
        let mut last_change = (0, Instant::now());
        let mut was_paused = false;
        loop {
            let (collection, status) = self.client.get_collection(&self.collection).await?;
            let waiting = status.embeddings.into_iter().find(|(name, fill)| {
                let embeddings = &collection.spec.embeddings;
                fill.pending > 0
                    && embeddings.get(name).is_some_and(|new| !new.is_filling || embeddings.len() == 1)
            });
            let Some((_, fill)) = waiting else {
                progress.clear();
                return Ok(None);
            };
            if last_change.0 == 0 {
                progress.print("all files can be searched by words; waiting for the model");
            }
            // The status of a fill has only the text of its error.
            let is_paused = fill.error.contains("the provider asks for a pause");
            if is_paused && !was_paused {
                progress.print(&format!("waiting for the server: {}", fill.error));
            }
            was_paused = is_paused;
            if is_paused || fill.pending != last_change.0 {
                last_change = (fill.pending, Instant::now());
            }
            let rejected = fill.error.strip_prefix("record `").and_then(|rest| rest.split_once("`: "));
            let is_stuck = last_change.1.elapsed() > RETRY_PAUSE || rejected.is_some() && fill.pending == 1;
            if is_stuck && !fill.error.is_empty() {
                progress.clear();
                let reason =
                    format!("{} without a vector: {}", output::counted(fill.pending, "record"), fill.error);
                let Some((key, _)) = rejected else { bail!("{reason}; the server continues to try") };
                let file = key.split(PART_DELIMITER).next().unwrap_or_default().to_owned();
                progress.print(&format!("incomplete {}: {reason}", file.escape_debug()));
                return Ok(Some(SkippedFile { file, reason }));
            }
            progress.set_total(fill.embedded + fill.pending);
            progress.set(fill.embedded);
            tokio::time::sleep(WATCH_PAUSE_MIN).await;
        }
    }

    /// Polls the folder. Unlike notifications, this also works on network drives and in containers.
    pub async fn watch(&mut self, mut listing: FolderListing) {
        let mut pause = WATCH_PAUSE_MIN;
        let mut is_current = true;
        loop {
            tokio::time::sleep(pause).await;
            let result = self.poll(&mut listing, is_current).await;
            is_current = result.is_ok();
            pause = result.unwrap_or_else(|error| {
                eprintln!("retrying in {} s: {error:#}", RETRY_PAUSE.as_secs());
                RETRY_PAUSE
            });
        }
    }

    /// Returns the next pause.
    async fn poll(&mut self, last: &mut FolderListing, is_current: bool) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let mut listing = FolderListing::read(&last.source)?;
        let pause = WATCH_PAUSE_MIN.max(started.elapsed() * WATCH_PAUSE_FACTOR);
        if last.files.keys().any(|path| listing.lacks(path)) {
            tokio::time::sleep(SAVE_TIME_MAX).await;
            listing = FolderListing::read(&last.source)?;
        }
        if !is_current || listing.files != last.files || listing.errors != last.errors {
            let report = self.run_pass(&listing).await?;
            if report.added + report.updated + report.removed > 0 {
                self.print(&report)?;
            }
            *last = listing;
        }
        Ok(pause)
    }

    async fn run_pass(&mut self, listing: &FolderListing) -> anyhow::Result<IngestReport> {
        let client = self.client.clone().with_undo_step();
        IngestPass::new(&client, &self.collection, &self.options, listing.clone())
            .await?
            .run(&mut self.failures)
            .await
    }

    fn print(&self, report: &IngestReport) -> anyhow::Result<()> {
        output::print(self.output, &report.to_string(), &json!(report))
    }
}

fn part_annotation() -> Annotations {
    [(PART_ANNOTATION.to_owned(), PART_DELIMITER.to_owned())].into()
}

fn new_spec(name: &str) -> CollectionSpec {
    let fields =
        FIELDS.into_iter().filter_map(|(path, kind)| Some((path.to_owned(), FieldType::from_name(kind)?)));
    let mut annotations = part_annotation();
    annotations.insert(LANGUAGES_ANNOTATION.to_owned(), LANGUAGES_BY_RECORD.to_owned());
    CollectionSpec {
        name: name.to_owned(),
        fields: fields.collect(),
        annotations,
        partitions: SERVER_DEFAULT_PARTITIONS,
        strategy: Strategy::SERVER_DEFAULT,
        ..CollectionSpec::default()
    }
}
