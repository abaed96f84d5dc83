//! Prepares the collection, and runs the passes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{
    Client, CollectionChange, CollectionSpec, Distance, Embedding, ErrorKind, FieldType, IndexKind, Strategy,
    VectorSpec,
};
use flotilla_documents::{FIELDS, PART_ANNOTATION, PART_DELIMITER};
use flotilla_model::schema::{AnnotationSubject, Annotations, Datatype, VectorForm};
use itertools::Itertools as _;
use serde_json::json;

use super::listing::FolderListing;
use super::pass::{IngestPass, IngestReport, ParserFailures};
use crate::import::SERVER_DEFAULT_PARTITIONS;
use crate::output::{self, OutputFormat};

/// Suffices for the download of a model, and for a batch with a slow model.
const TIMEOUT: Duration = Duration::from_secs(600);
const WATCH_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pause relative to the duration of a listing. So a large folder costs at most 2 % of a core.
const WATCH_PAUSE_FACTOR: u32 = 50;

pub struct IngestSession {
    client: Client,
    collection: String,
    output: OutputFormat,
    failures: ParserFailures,
}

impl IngestSession {
    pub fn new(client: Client, collection: String, output: OutputFormat) -> IngestSession {
        let client = client.with_long_timeout(TIMEOUT).session().bulk(1);
        IngestSession { client, collection, output, failures: ParserFailures::new() }
    }

    /// Creates the collection, or checks an existing one.
    pub async fn prepare_collection(&self, model: Option<String>) -> anyhow::Result<()> {
        let name = &self.collection;
        let spec = match self.client.get_or_create_collection(name).await {
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                let spec = new_spec(name, self.select_model(model).await?);
                self.client.create_collection(&spec).await?;
                return Ok(());
            }
            result => result?.0.spec,
        };
        if let Some(model) = model {
            check_model(&spec, &model)?;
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

    async fn select_model(&self, requested: Option<String>) -> anyhow::Result<String> {
        let models: Vec<String> =
            self.client.list_models().await?.into_iter().map(|model| model.name).collect();
        match (requested, &models[..]) {
            (Some(model), _) => Ok(model),
            (None, [only]) => Ok(only.clone()),
            (None, []) => bail!("--model: a new collection needs a model, such as Xenova/all-MiniLM-L6-v2"),
            (None, _) => bail!("--model: a new collection needs one of {}", models.join(", ")),
        }
    }

    pub async fn update(&mut self, listing: &FolderListing) -> anyhow::Result<()> {
        let report = self.run_pass(listing).await?;
        self.print(&report)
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
        let listing = FolderListing::read(last.root.as_ref())?;
        let pause = WATCH_PAUSE_MIN.max(started.elapsed() * WATCH_PAUSE_FACTOR);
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
        IngestPass::new(&client, &self.collection, listing).await?.run(&mut self.failures).await
    }

    fn print(&self, report: &IngestReport) -> anyhow::Result<()> {
        let IngestReport { added, updated, removed, unchanged, unsupported, skipped } = report;
        let text = format!(
            "{} added, {updated} updated, {removed} removed, {unchanged} unchanged, {} skipped, {unsupported} unsupported",
            output::counted(*added, "file"),
            skipped.len()
        );
        output::print(self.output, &text, &json!(report))
    }
}

fn part_annotation() -> Annotations {
    [(PART_ANNOTATION.to_owned(), PART_DELIMITER.to_owned())].into()
}

fn new_spec(name: &str, model: String) -> CollectionSpec {
    let mut vector = VectorSpec::new(0, Distance::Cosine, IndexKind::SERVER_DEFAULT);
    vector.form = VectorForm::Passages(Datatype::default());
    let embedding = Embedding { model, fields: vec!["text".to_owned()], ..Embedding::default() };
    let fields =
        FIELDS.into_iter().filter_map(|(path, kind)| Some((path.to_owned(), FieldType::from_name(kind)?)));
    CollectionSpec {
        name: name.to_owned(),
        vectors: [("default".to_owned(), vector)].into(),
        embeddings: [("default".to_owned(), embedding)].into(),
        fields: fields.collect(),
        annotations: part_annotation(),
        partitions: SERVER_DEFAULT_PARTITIONS,
        strategy: Strategy::SERVER_DEFAULT,
        ..CollectionSpec::default()
    }
}

/// Also accepts the former model, so that a script still works after a change of the model.
fn check_model(spec: &CollectionSpec, model: &str) -> anyhow::Result<()> {
    let mut models = spec.embeddings.values().map(|embedding| &embedding.model);
    let former = spec.annotations.get(&AnnotationSubject::Vector("default").key("former_model"));
    ensure!(
        models.clone().chain(former).any(|known| known == model),
        "--model: the collection `{}` has the models [{}], got `{model}`; omit the option, or change the model first",
        spec.name,
        models.join(", ")
    );
    Ok(())
}
