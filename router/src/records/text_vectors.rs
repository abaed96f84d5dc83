//! Computes the derived vectors of texts, for writes and for the background fill.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::passages;
use flotilla_model::record::{PassageVector, Vector};
use flotilla_model::schema::{check_max, picture_start};
use flotilla_models::{Outcome, Output, Priority};
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::invalid;
use tonic::Status;

use crate::request::embedding::{self, charge_pass, model_status};
use crate::request::read_context::ReadContext;

/// A vector exists as the output of its model, in its record, and in encoded form. So does a text on its way
/// to the model.
pub(super) const COPIES: usize = 3;
/// A batch of the fill ends with the text whose vectors reach this size.
const FILL_BYTES: usize = 4 << 20;
/// The work to split one byte of a text.
const SPLIT_WORK: usize = 200;
/// Any usual model reads a text of this size whole.
const SHORT_TEXT_BYTES: usize = 256;

/// The call of the model of the derived vector `name`.
pub(super) struct VectorRequest<'a> {
    pub context: ReadContext<'a>,
    pub name: &'a str,
    pub priority: Priority,
}

/// The results of one model by the text of the passage, so that it reads each one once.
#[derive(Default)]
pub(crate) struct PassageCache(BTreeMap<String, Result<Output<Vec<f32>>, String>>);

impl PassageCache {
    /// Adds the passages of a stored record. Skips a dense vector, which a caller may have supplied.
    pub fn add_stored(
        &mut self,
        text: &str,
        vector: &Vector,
        memory: &mut Reservation,
    ) -> Result<(), Status> {
        let Vector::Passages(passages) = vector else { return Ok(()) };
        memory.grow(text.len() + size_of::<f32>() * vector.value_count())?;
        for passage in passages {
            flotilla_meter::charge(500 + passage.values.len());
            let output = Output { value: passage.values.clone(), is_truncated: false };
            self.0.insert(text[passage.bytes_in(text)].to_owned(), Ok(output));
        }
        Ok(())
    }

    /// Returns the vectors of the texts, and reserves their memory. If the results end early, the cache keeps
    /// the passages of the next text, so that a further call continues with it.
    pub(super) async fn embed(
        &mut self,
        request: VectorRequest<'_>,
        texts: &[&str],
        memory: &mut Reservation,
    ) -> Result<Outcome<Vector>, Status> {
        let VectorRequest { context, name, priority } = request;
        let spec = &context.placement.spec;
        let mut split = split(&request, texts).await?;
        let mut bytes = 0;
        split.retain(|spans| {
            let is_included = priority != Priority::Background || bytes < FILL_BYTES;
            bytes += usize::from(is_included) * spans.value.len() * spec.vectors[name].query_bytes_max();
            is_included
        });
        // The check of the whole write would follow the work of the model.
        check_max("request", "bytes with its derived vectors", MESSAGE_BYTES_MAX, bytes).map_err(invalid)?;
        memory.grow(COPIES * bytes)?;

        let mut missing = Vec::new();
        let mut seen = BTreeSet::new();
        for (text, spans) in texts.iter().zip(&split) {
            charge_pass(text.len()).await;
            let passages = spans.value.iter().map(|span| &text[span.clone()]);
            let new = passages.filter(|passage| !self.0.contains_key(*passage) && seen.insert(*passage));
            missing.extend(new.map(str::to_owned));
        }
        let copies = embedding::copy_texts(&missing);
        let Outcome { results, outage, later } = embedding::embed(context, name, copies, priority).await?;
        let later = later.into_iter().map(|(position, output)| (position, Ok(output)));
        for (position, result) in results.into_iter().enumerate().chain(later) {
            charge_pass(missing[position].len()).await;
            self.0.insert(std::mem::take(&mut missing[position]), result);
        }

        let mut known = std::mem::take(self);
        let mut outcome = Outcome { outage, ..Outcome::default() };
        for (position, (text, spans)) in texts.iter().zip(&split).enumerate() {
            charge_pass(text.len() + spans.value.len() * spec.vectors[name].dims as usize).await;
            match (known.vector(text, spans), position == outcome.results.len()) {
                (Some(result), true) => outcome.results.push(result),
                (Some(result), false) => outcome.later.extend(result.map(|output| (position, output))),
                (None, true) => self
                    .0
                    .extend(spans.value.iter().filter_map(|span| known.0.remove_entry(&text[span.clone()]))),
                (None, false) => {}
            }
        }
        Ok(outcome)
    }

    /// Returns `None` if a passage has no result.
    fn vector(&self, text: &str, spans: &TextSpans) -> Option<Result<Output<Vector>, String>> {
        let mut is_truncated = spans.is_truncated;
        let mut passages = Vec::with_capacity(spans.value.len());
        for span in &spans.value {
            let output = match self.0.get(&text[span.clone()])? {
                Ok(output) => output,
                Err(reason) => return Some(Err(reason.clone())),
            };
            is_truncated |= output.is_truncated;
            passages.push(PassageVector {
                span: [span.start as u32, span.end as u32],
                values: output.value.clone(),
            });
        }
        let value =
            if passages.len() == 1 { passages.remove(0).values.into() } else { Vector::Passages(passages) };
        Some(Ok(Output { value, is_truncated }))
    }
}

impl<'a> VectorRequest<'a> {
    pub fn of_write(context: ReadContext<'a>, name: &'a str) -> VectorRequest<'a> {
        VectorRequest { context, name, priority: Priority::Write }
    }

    /// Whether the text has several passages. False if the model is not available.
    pub async fn splits(&self, text: &str) -> bool {
        self.context.placement.spec.vectors[self.name].form.has_passages()
            && text.len() > SHORT_TEXT_BYTES
            && split(self, &[text]).await.is_ok_and(|split| split[0].value.len() > 1)
    }
}

/// The bytes of the passages of one text; at least one.
type TextSpans = Output<Vec<Range<usize>>>;

async fn split(request: &VectorRequest<'_>, texts: &[&str]) -> Result<Vec<TextSpans>, Status> {
    let VectorRequest { context: ReadContext { router, placement, deadline, .. }, name, .. } = *request;
    let spec = &placement.spec;
    let vector = &spec.vectors[name];
    if texts.is_empty() {
        return Ok(Vec::new());
    }
    let definition = &spec.embeddings[name];
    embedding::check_model(router, spec, name, deadline).await?;
    let prefix = definition.passage_prefix.as_deref().unwrap_or_default();
    let models = router.models.with_weights(&definition.identity);
    let (tokens_max, mut count) = models.passage_limit(&definition.model, prefix).map_err(model_status)?;
    let mut split = Vec::with_capacity(texts.len());
    for text in texts {
        // A model reads either the picture or the words before it.
        charge_pass(text.len()).await;
        let (bytes, is_picture) = match picture_start(text) {
            Some(start) if models.reads_pictures(&definition.model) => (start..text.len(), true),
            Some(start @ 1..) if !text[..start].trim().is_empty() => (0..start - 1, false),
            _ => (0..text.len(), false),
        };
        if is_picture || !vector.form.has_passages() {
            split.push(Output { value: vec![bytes], is_truncated: false });
            continue;
        }
        schedule::prepare(SPLIT_WORK * bytes.len()).await;
        let mut value = passages::split(&text[bytes], tokens_max, &mut count);
        let is_truncated = value.len() > vector.passages_max();
        value.truncate(vector.passages_max());
        value.shrink_to_fit();
        split.push(Output { value, is_truncated });
    }
    Ok(split)
}
