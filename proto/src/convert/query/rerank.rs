//! Converts a reranker. Its query and its fields default to those that its inputs search.

use flotilla_model::Violation;
use flotilla_model::limits::EMBEDDED_FIELDS_MAX;
use flotilla_model::query::rerank::Reranker;
use flotilla_model::query::{Source, Stage};
use flotilla_model::schema::{CollectionSpec, check_max, check_path, picture_start};

use super::StageDraft;
use super::source::check_model_query;
use crate::v1;
use crate::v1::query_stage::Kind;

pub(super) fn reranker_from_wire(wire: Option<&v1::Reranker>) -> Result<Reranker, Violation> {
    let wire =
        wire.filter(|wire| !wire.model.is_empty()).ok_or_else(|| Violation::new("model", "is missing"))?;
    check_max("fields", "paths", EMBEDDED_FIELDS_MAX, wire.fields.len())?;
    wire.fields.iter().try_for_each(|path| check_path("fields", path))?;
    Ok(Reranker { model: wire.model.clone(), query: wire.query.clone(), fields: wire.fields.clone() })
}

/// Sets a missing query and missing fields. `full_texts` are the full-text queries of the inputs.
pub(super) fn complete_reranker(
    reranker: &mut Reranker,
    inputs: &[Stage],
    full_texts: Vec<&str>,
    spec: &CollectionSpec,
) -> Result<(), Violation> {
    let mut sources = Vec::new();
    inputs.iter().for_each(|input| input.visit_sources(&mut |source| sources.push(source)));
    if sources.iter().all(|source| matches!(source, Source::Nothing)) {
        return Ok(());
    }
    if reranker.query.is_empty() {
        reranker.query = searched_text(&sources, full_texts)?.to_owned();
    }
    if picture_start(&reranker.query) == Some(0) {
        return Err(Violation::new("query", "is a picture, but a reranker reads texts: set rerank.query"));
    }
    check_model_query("query", &reranker.query)?;
    if reranker.fields.is_empty() {
        reranker.fields = searched_fields(&sources, spec);
    }
    match reranker.fields.len() {
        1..=EMBEDDED_FIELDS_MAX => Ok(()),
        count => Err(Violation::new(
            "fields",
            format!("is missing, and the inputs search {count} text fields: name 1 to {EMBEDDED_FIELDS_MAX}"),
        )),
    }
}

/// Returns the full-text queries in the trees of these stages.
pub(super) fn full_texts(stages: &[StageDraft]) -> Vec<&str> {
    let mut texts = Vec::new();
    for stage in stages {
        if let Some(Kind::Source(source) | Kind::Rescore(v1::Rescore { by: Some(source), .. })) = &stage.kind
            && let Some(v1::source::Kind::Text(text)) = &source.kind
        {
            texts.push(text.query.as_str());
        }
        texts.extend(full_texts(&stage.inputs));
    }
    texts
}

/// Prefers the text for a derived vector, because a full-text query often contains only keywords.
fn searched_text<'a>(sources: &[&'a Source], full_texts: Vec<&'a str>) -> Result<&'a str, Violation> {
    let embedded = sources.iter().filter_map(|source| match *source {
        Source::NearText(_, text) => Some(text.as_str()),
        _ => None,
    });
    let mut texts: Vec<&str> = embedded.collect();
    if texts.is_empty() {
        texts = full_texts;
    }
    texts.dedup();
    match texts[..] {
        [text] => Ok(text),
        [] => Err(Violation::new("query", "is missing, and the inputs search for no text")),
        _ => Err(Violation::new("query", "is missing, and the inputs search for different texts")),
    }
}

/// Returns the fields of the derived vectors and of the full-text queries, each once.
fn searched_fields(sources: &[&Source], spec: &CollectionSpec) -> Vec<String> {
    let mut fields = Vec::new();
    for source in sources {
        let searched: Vec<&String> = match source {
            Source::Nearest(field, _) | Source::NearText(field, _) | Source::Examples(field, _) => {
                spec.embeddings.get(&field.name).into_iter().flat_map(|embedding| &embedding.fields).collect()
            }
            Source::Text(text) => text.query.terms.fields.iter().map(|field| &field.name).collect(),
            Source::Scan(_) | Source::Sample(_) | Source::Nothing => continue,
        };
        for field in searched {
            if !fields.contains(field) {
                fields.push(field.clone());
            }
        }
    }
    fields
}
