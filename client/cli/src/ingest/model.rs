//! Selects the model of a collection, and announces a slow one.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use flotilla_client::{
    Client, CollectionChange, CollectionSpec, Distance, Embedding, IndexKind, Search, VectorSpec,
};
use flotilla_documents::Format;
use flotilla_model::schema::{AnnotationSubject, Datatype, VectorForm};

use crate::models::DEFAULT_MODEL;
use crate::output::counted;
use crate::progress::Progress;

/// The value of `--model` for a search by words alone.
const NO_MODEL: &str = "none";
const SLOW_TIME: Duration = Duration::from_secs(30);
/// The size of a PDF or an office file relative to that of its text.
const PACKED_FACTOR: u64 = 10;
const PROBE_SENTENCE: &str = "Employees receive 25 days of paid vacation per year, from 2024 on. ";
const PROBE_PICTURE: &str = "data:image/png;base64,iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAAAAAA6fptVAAAACklEQVR4nGNgAAAAAgABSK+kcQAAAABJRU5ErkJggg==";

/// Creates a collection with the requested model, or else with the only one of the server, or the default.
pub async fn create(client: &Client, spec: CollectionSpec, requested: Option<String>) -> anyhow::Result<()> {
    let listed = client.list_models().await?.into_iter().map(|model| model.name);
    let others: Vec<String> = listed.filter(|name| name != DEFAULT_MODEL).collect();
    let model = match (requested.as_deref(), &others[..]) {
        (Some(model), _) => model,
        (None, []) => DEFAULT_MODEL,
        (None, [only]) => only,
        (None, _) => bail!("--model: a new collection needs one of {}, or `{NO_MODEL}`", others.join(", ")),
    };
    if model != NO_MODEL {
        let CollectionChange { add_vectors: vectors, embeddings, .. } = new_vector(model);
        match client.create_collection(&CollectionSpec { vectors, embeddings, ..spec.clone() }).await {
            Err(error) if requested.is_none() && others.is_empty() && error.to_string().contains(model) => {
                eprintln!("searches find only words, until you run this command with --model: {error}");
            }
            result => return Ok(result.map(drop)?),
        }
    }
    Ok(client.create_collection(&spec).await.map(drop)?)
}

/// Adds the model to a collection without vectors, or checks that the collection has it. Also accepts the
/// former model, so that a script still works after a change of the model.
pub async fn require(client: &Client, spec: &CollectionSpec, model: &str) -> anyhow::Result<()> {
    if model == NO_MODEL && spec.embeddings.is_empty() {
        return Ok(());
    }
    if spec.vectors.is_empty() {
        return Ok(client.update_collection(&spec.name, &new_vector(model)).await.map(drop)?);
    }
    let models: Vec<&str> = spec.embeddings.values().map(|embedding| embedding.model.as_str()).collect();
    let former = spec.annotations.get(&AnnotationSubject::Vector("default").key("former_model"));
    ensure!(
        models.contains(&model) || former.is_some_and(|former| former == model),
        "--model: the collection `{}` has the models [{}], got `{model}`; omit the option, or change the model first",
        spec.name,
        models.join(", ")
    );
    Ok(())
}

fn new_vector(model: &str) -> CollectionChange {
    let mut vector = VectorSpec::new(0, Distance::Cosine, IndexKind::SERVER_DEFAULT);
    vector.form = VectorForm::Passages(Datatype::default());
    let fields = vec!["text".to_owned(), "preview".to_owned()];
    let embedding = Embedding { model: model.to_owned(), fields, ..Embedding::default() };
    CollectionChange {
        add_vectors: [("default".to_owned(), vector)].into(),
        embeddings: [("default".to_owned(), embedding)].into(),
        ..CollectionChange::default()
    }
}

/// Prints the time that a slow local model needs for files with these formats and sizes.
pub async fn announce(
    client: &Client,
    spec: &CollectionSpec,
    progress: &Progress,
    files: Vec<(Format, u64)>,
) {
    let pictures = files.iter().filter(|(format, _)| *format == Format::Image).count() as u64;
    let sizes = files.iter().map(|(format, size)| match format {
        Format::Image => 0,
        Format::Text | Format::Code | Format::Markdown => *size,
        _ => size / PACKED_FACTOR,
    });
    let bytes: u64 = sizes.sum();
    let slow =
        spec.embeddings.values().find(|embedding| !matches!(embedding.pooling.as_str(), "" | "static"));
    let Some(embedding) = slow.filter(|_| bytes > 100_000 || pictures > 20) else { return };
    let measure = async |text: &str| {
        let started = Instant::now();
        client.search(&spec.name, Search::near_text(text)).await.map_or(Duration::ZERO, |_| started.elapsed())
    };
    // The first search may load the model.
    measure(PROBE_SENTENCE).await;
    let text = PROBE_SENTENCE.repeat((embedding.max_tokens as usize / 20).clamp(1, 12));
    let time = measure(&text).await.mul_f64(bytes as f64 / text.len() as f64)
        + measure(PROBE_PICTURE).await.mul_f64(pictures as f64);
    if time >= SLOW_TIME {
        progress.print(&format!(
            "{} needs about {} on one core for these files; a new collection with --model {DEFAULT_MODEL} needs about a second per MB of text",
            embedding.model,
            counted(time.as_secs().div_ceil(60), "minute"),
        ));
    }
}
