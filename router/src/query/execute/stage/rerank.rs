//! The stage that scores the texts of its inputs' hits with a model.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::query::rerank::{Reranker, rank};
use flotilla_model::query::{Candidate, Stage};
use flotilla_model::record::Key;
use flotilla_model::schema::joined_text;
use flotilla_models::Output;
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_proto::shard;
use tonic::Status;

use crate::query::execute::execution::Execution;
use crate::query::execute::records::{decode, read_hits};
use crate::query::execute::views::Interruption;
use crate::request::embedding::{self, charge_pass};
use crate::request::read_context::ReadContext;

/// Size after which the router cuts the text of a hit, in bytes.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Number of records per read. They fit into one message even with the largest payloads.
const RECORDS_PER_READ: usize = 50;

/// Returns each hit once, with its new score, best first.
pub(super) async fn score(
    execution: &mut Execution<'_>,
    stage: &Stage,
    reranker: &Reranker,
    hits: Vec<Candidate>,
) -> Result<Vec<Candidate>, Interruption> {
    let mut keys = BTreeSet::new();
    let hits: Vec<&Candidate> = hits.iter().filter(|hit| keys.insert(&hit.key)).collect();
    let mut memory = Reservation::empty();
    let HitTexts { with_text, texts, mut without_text } =
        read_texts(execution, reranker, &hits, &mut memory).await?;
    let text_keys: Vec<_> = with_text.iter().map(|(hit, _)| &hit.key).collect();
    let outputs = score_texts(execution, &stage.path, reranker, &text_keys, &texts).await?;
    let mut scored = Vec::with_capacity(hits.len());
    let mut truncated = 0;
    for ((hit, is_cut), output) in with_text.into_iter().zip(outputs) {
        truncated += usize::from(is_cut || output.is_truncated);
        scored.push(Candidate { score: output.value.into(), ..hit });
    }
    let total = hits.len();
    if truncated > 0 {
        let model = &reranker.model;
        execution.warnings.push(format!(
            "{truncated} of {total} reranked texts are too long for model `{model}`, and were truncated"
        ));
    }
    if let count @ 1.. = without_text.len() {
        let effect = if stage.threshold.is_some() {
            without_text.clear();
            "the score threshold omits them"
        } else {
            "they are ranked last"
        };
        let fields = reranker.fields.join(", ");
        execution
            .warnings
            .push(format!("{count} of {total} hits have no text to rerank in `{fields}`: {effect}"));
    }
    Ok(rank(scored, without_text))
}

/// The hits of the partitions that still respond.
#[derive(Default)]
struct HitTexts {
    /// Each hit, and whether the router has cut its text.
    with_text: Vec<(Candidate, bool)>,
    /// In the order of `with_text`.
    texts: Vec<String>,
    without_text: Vec<Candidate>,
}

async fn read_texts(
    execution: &mut Execution<'_>,
    reranker: &Reranker,
    hits: &[&Candidate],
    memory: &mut Reservation,
) -> Result<HitTexts, Interruption> {
    let parts =
        shard::GetRequest { with_payload: true, fields: reranker.fields.clone(), ..Default::default() };
    let response_parts = execution.output.record_parts();
    let mut result = HitTexts::default();
    for hits in hits.chunks(RECORDS_PER_READ) {
        let records = read_hits(execution, &parts, hits).await?;
        if !execution.is_first && (response_parts.with_payload || response_parts.with_vectors) {
            // An earlier attempt has lost a view while the model ran, so this one reads all possible results
            // before.
            let records = read_hits(execution, &response_parts, hits).await?;
            execution.records.extend(records);
        }
        for hit in hits.iter().copied() {
            let Some(record) = records.get(&hit.key) else { continue };
            charge_pass(record.len() * reranker.fields.len()).await;
            let Some(text) = joined_text(&decode(record)?.payload, &reranker.fields) else {
                result.without_text.push(hit.clone());
                continue;
            };
            // The model receives a copy.
            memory.grow(2 * text.len().min(TEXT_BYTES_MAX)).map_err(Status::from)?;
            result.with_text.push((hit.clone(), text.len() > TEXT_BYTES_MAX));
            result.texts.push(text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned());
        }
    }
    Ok(result)
}

/// Returns the score of each text. The model reads equal texts once. `keys` contains the record of each
/// text.
async fn score_texts(
    execution: &Execution<'_>,
    path: &str,
    reranker: &Reranker,
    keys: &[&Key],
    texts: &[String],
) -> Result<Vec<Output<f32>>, Status> {
    let ReadContext { router, deadline, .. } = execution.views.context;
    let mut stages = execution.text_scores.0.lock().await;
    let scores = stages.entry(path.to_owned()).or_default();
    let mut missing: BTreeMap<&String, &&Key> = BTreeMap::new();
    for (text, key) in texts.iter().zip(keys) {
        charge_pass(text.len()).await;
        if !scores.contains_key(text) {
            missing.insert(text, key);
        }
    }
    RequestAccount::reserve_for_response(missing.keys().map(|text| text.len()).sum())?;
    let copies = embedding::copy_texts(missing.keys().copied());
    let outcome = embedding::rerank(router, reranker, copies, deadline).await?;
    let missing_keys: Vec<_> = missing.values().copied().collect();
    let outputs = outcome.into_outputs(|position| format!("record `{}`", missing_keys[position]));
    let outputs = outputs.map_err(embedding::model_status)?;
    for (text, output) in missing.into_keys().zip(outputs) {
        charge_pass(text.len()).await;
        scores.insert(text.clone(), output);
    }
    let charged = texts.iter().inspect(|text| flotilla_meter::charge(text.len()));
    Ok(charged.map(|text| scores[text].clone()).collect())
}
