//! The stage that scores the texts of its inputs' hits with a model.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::query::rerank::{Reranker, rank};
use flotilla_model::query::{Candidate, Stage};
use flotilla_model::record::Key;
use flotilla_model::schema::readable_text;
use flotilla_models::Output;
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::query::execute::execution::Execution;
use crate::query::execute::passages::{self, PassageQuery};
use crate::query::execute::records::{decode, read_hits};
use crate::query::execute::views::Interruption;
use crate::records::read::RECORDS_PER_READ;
use crate::request::embedding::{self, charge_pass};
use crate::request::read_context::ReadContext;

/// Size after which the router cuts the text of a hit, in bytes.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Number of passages that the model reads of a long text.
const PASSAGES_READ: usize = 2;

/// Returns each hit once, with its new score, best first.
pub(super) async fn score<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
    reranker: &Reranker,
    hits: Vec<Candidate>,
) -> Result<Vec<Candidate>, Interruption> {
    let mut keys = BTreeSet::new();
    let hits: Vec<&Candidate> = hits.iter().filter(|hit| keys.insert(&hit.key)).collect();
    let mut memory = Reservation::empty();
    let query = PassageQuery::of(execution, stage);
    let HitTexts { with_text, texts, mut without_text } =
        read_texts(execution, reranker, query, &hits, &mut memory).await?;
    let text_keys: Vec<_> =
        with_text.iter().flat_map(|read| std::iter::repeat_n(&read.hit.key, read.texts)).collect();
    let outputs = score_texts(execution, &stage.path, reranker, &text_keys, &texts).await?;
    let mut scored = Vec::with_capacity(hits.len());
    let mut truncated = 0;
    let mut rest = outputs.as_slice();
    for RerankedHit { hit, texts, is_cut, mut passages } in with_text {
        let own = rest.split_off(..texts).unwrap_or_default();
        truncated += usize::from(is_cut || own.iter().any(|output| output.is_truncated));
        if !passages.is_empty() {
            passages.iter_mut().zip(own).for_each(|(passage, output)| passage.score = output.value);
            passages::sort(&mut passages);
            execution.add_passages(hit.key.clone(), passages)?;
        }
        let score = own.iter().map(|output| output.value).fold(f32::MIN, f32::max);
        scored.push(Candidate { score: score.into(), ..hit });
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

struct RerankedHit {
    hit: Candidate,
    /// Number of its texts. The best one counts.
    texts: usize,
    /// Whether the router has cut a text.
    is_cut: bool,
    /// One for each text, or none.
    passages: Vec<v1::Passage>,
}

/// The hits of the partitions that still respond.
#[derive(Default)]
struct HitTexts {
    with_text: Vec<RerankedHit>,
    /// In the order of `with_text`.
    texts: Vec<String>,
    without_text: Vec<Candidate>,
}

async fn read_texts(
    execution: &mut Execution<'_>,
    reranker: &Reranker,
    query: Option<PassageQuery<'_>>,
    hits: &[&Candidate],
    memory: &mut Reservation,
) -> Result<HitTexts, Interruption> {
    let query = query.filter(|query| query.fields.iter().any(|field| reranker.fields.contains(field)));
    let mut other_fields = reranker.fields.clone();
    let parts = match &query {
        Some(query) => {
            other_fields.retain(|field| !query.fields.contains(field));
            query.record_parts(&other_fields)
        }
        None => shard::GetRequest { with_payload: true, fields: other_fields.clone(), ..Default::default() },
    };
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
            let record = decode(record)?;
            let Some(text) = readable_text(&record.payload, &reranker.fields) else {
                result.without_text.push(hit.clone());
                continue;
            };
            let passages = match &query {
                Some(query) if query.represents(&record, &text) => {
                    query.best(execution, &record, PASSAGES_READ).await.0
                }
                _ => Vec::new(),
            };
            let mut texts = vec![text];
            if !passages.is_empty() && record.vectors.values().any(|scores| scores.value_count() > 1) {
                // The other fields, such as a title, are last, so that they cannot displace the passage.
                let other = readable_text(&record.payload, &other_fields)
                    .map_or(String::new(), |text| format!("\n{text}"));
                texts = passages.iter().map(|passage| passage.text.clone() + &other).collect();
            }
            let is_cut = texts.iter().any(|text| text.len() > TEXT_BYTES_MAX);
            result.with_text.push(RerankedHit { hit: hit.clone(), texts: texts.len(), is_cut, passages });
            for text in texts {
                // The model receives a copy.
                memory.grow(2 * text.len().min(TEXT_BYTES_MAX)).map_err(Status::from)?;
                result.texts.push(text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned());
            }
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
