//! Adds the derived vectors to a checked write, before the router sends any part of it.
//!
//! The router first reads the stored records, so that it embeds only new texts. An upsert contains both text
//! and vector, so it is consistent by itself. The text after a patch also depends on the stored record, so
//! the patch contains the hash of the text that the router has expected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::action::{Change, Get, PatchBatch, RecordContent};
use flotilla_model::patch::{Patch, PayloadEdit};
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Record, Value, Vector};
use flotilla_model::schema::{CollectionSpec, Embedding, squared_length, text_hash};
use flotilla_models::Output;
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{record_from_encoded, record_to_encoded};
use smart_default::SmartDefault;
use tokio::time::Instant;
use tonic::Status;

use super::text_vectors::{COPIES, PassageCache, VectorRequest};
use crate::records::read::{RECORDS_PER_READ, get_for_step};
use crate::request::embedding::{self, charge_pass};
use crate::request::model_budget::is_in_stream;
use crate::request::read_context::ReadContext;

/// Memory of the first node of a map, which has room for 11 entries.
const MAP_BYTES: usize = 640;
/// The work to compare two paths.
const PATH_WORK: usize = 30;
const KEYS_NAMED_MAX: usize = 3;
/// The beginning of the warning about truncated texts.
pub(crate) const TRUNCATION: &str = "the texts of these records are too long";

/// The state of one write. It keeps the memory of the vectors reserved until it is dropped.
#[derive(SmartDefault)]
pub(crate) struct Derivation {
    #[default(Reservation::empty())]
    pub(crate) memory: Reservation,
    /// Whether the vectors in the write are computed already. Otherwise only those of new records count: a
    /// caller that has read a record can send the vector of any former text.
    pub(crate) has_computed_vectors: bool,
    /// Present if a part of the request may be applied already, so that a model must not fail the rest. Texts
    /// without a result at this time are left to the background fill.
    pub(crate) embed_until: Option<Instant>,
    /// The positions of the records that receive a vector later, by the name of that vector.
    pub(crate) skipped: BTreeMap<String, BTreeSet<usize>>,
    pub(crate) warnings: DerivationWarnings,
    /// The former passages of the changed texts, by the name of their vector.
    pub(crate) former: BTreeMap<String, PassageCache>,
}

/// The number of records and their first keys, by the description of their problem.
#[derive(Default)]
pub(crate) struct DerivationWarnings(BTreeMap<String, (usize, Vec<String>)>);

impl DerivationWarnings {
    fn add(&mut self, problem: String, key: &Key) {
        let (count, keys) = self.0.entry(problem).or_default();
        *count += 1;
        if keys.len() < KEYS_NAMED_MAX {
            keys.push(format!("`{key}`"));
        }
    }

    pub(crate) fn sentences(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(problem, (count, keys))| match count - keys.len() {
            0 => format!("{problem}: {}", keys.join(", ")),
            others => format!("{problem}: {} and {others} more", keys.join(", ")),
        })
    }
}

/// A text without a vector.
struct NewText {
    /// Of the record or the patch.
    position: usize,
    key: Key,
    text: String,
}

impl Derivation {
    /// Returns no warnings if a vector is hidden from the caller, because they describe its texts.
    pub(crate) fn visible_warnings(&self, context: ReadContext<'_>) -> Vec<String> {
        let spec = &context.placement.spec;
        match &context.options.restriction {
            Some(caller) if spec.embeddings.keys().any(|name| caller.hides_vector(name, spec)) => Vec::new(),
            _ => self.warnings.sentences().collect(),
        }
    }

    /// Requires checked records.
    pub(crate) async fn add_to_records(
        &mut self,
        context: ReadContext<'_>,
        encoded: &mut [Bytes],
    ) -> Result<(), Status> {
        let spec = &context.placement.spec;
        self.memory.grow(encoded.iter().map(Bytes::len).sum())?;
        // Only the texts remain decoded, because a decoded payload can be many times as large as its message.
        let sources = Projection::new(&source_fields(spec)).map_err(invalid)?;
        let mut records = Vec::with_capacity(encoded.len());
        for bytes in encoded.iter() {
            charge_pass(bytes.len()).await;
            let mut record = decode(bytes)?;
            if let Some(sources) = &sources {
                record.payload = sources.apply(record.payload);
            }
            self.memory.grow(bytes.len().max(payload_bytes(&record.payload)))?;
            records.push(record);
        }
        let stored =
            self.read_stored(context, records.iter().map(|record| record.key.clone()).collect()).await?;
        for (name, embedding) in &spec.embeddings {
            let mut new_texts = Vec::new();
            let mut text_memory = Reservation::empty();
            for (position, Record { key, payload, vectors, .. }) in records.iter_mut().enumerate() {
                if self.skipped.get(name).is_some_and(|skipped| skipped.contains(&position)) {
                    continue;
                }
                let text = text_of(embedding, payload).await;
                let request = VectorRequest::of_write(context, name);
                // One vector, such as the mean from the Qdrant API, would hide most of a long text.
                if let Some((text, Vector::Dense(_))) = text.as_ref().zip(vectors.get(name))
                    && Box::pin(request.splits(text)).await
                {
                    self.warn_if_split(name, vectors.remove(name).as_ref(), key, stored.get(key));
                }
                if let Some(old) = stored.get(key) {
                    let old_text = text_of(embedding, &old.payload).await;
                    if !self.has_computed_vectors && (text.is_some() || old_text.is_some()) {
                        self.warn_if_ignored(name, vectors.remove(name).as_ref(), old);
                    }
                    if let Some(old_vector) =
                        old.vectors.get(name).filter(|_| text.is_some() && text == old_text)
                    {
                        vectors.entry(name.clone()).or_insert_with(|| old_vector.clone());
                    } else {
                        self.keep_passages(name, old_text.as_deref(), old).await?;
                    }
                }
                match text {
                    _ if vectors.contains_key(name) => {}
                    Some(text) => {
                        text_memory.grow(COPIES * text.len())?;
                        new_texts.push(NewText { position, key: key.clone(), text });
                    }
                    None => self.warn_without_text(name, embedding, key),
                }
            }
            for (new, vector) in self.embed_or_defer(context, name, &new_texts).await? {
                records[new.position].vectors.insert(name.clone(), vector);
            }
        }
        for (bytes, Record { vectors, .. }) in encoded.iter_mut().zip(records) {
            charge_pass(
                bytes.len() + size_of::<f32>() * vectors.values().map(Vector::value_count).sum::<usize>(),
            )
            .await;
            *bytes = record_to_encoded(&Record { vectors, ..decode(bytes)? }).into();
        }
        Ok(())
    }

    /// Requires the stored form of the keys. `positions` are those of the patches in the request.
    pub(crate) async fn add_to_patches(
        &mut self,
        context: ReadContext<'_>,
        batch: &mut PatchBatch,
        positions: &[u32],
    ) -> Result<(), Status> {
        let spec = &context.placement.spec;
        let PatchBatch { patches, change, text_hashes, .. } = batch;
        let mut affecting: Vec<(usize, &mut Patch)> = patches.iter_mut().enumerate().collect();
        let paths: usize = affecting.iter().map(|(_, patch)| patch.paths().count()).sum();
        let fields: usize = spec.embeddings.values().map(|embedding| embedding.fields.len()).sum();
        schedule::prepare(PATH_WORK * paths * fields).await;
        affecting.retain(|(_, patch)| {
            change.is_some()
                || spec.embeddings.values().any(|embedding| is_affected(embedding, patch.paths()))
        });
        let keys = affecting.iter().map(|(_, patch)| patch.key.clone()).collect();
        let mut stored = self.read_stored(context, keys).await?;
        let mut new_texts: BTreeMap<&String, Vec<NewText>> = BTreeMap::new();
        for (position, patch) in affecting {
            // The partition reports missing records and impossible changes as conflicts.
            let Some(record) = stored.get_mut(&patch.key) else { continue };
            // A change can be of any size, and applies to each record.
            schedule::prepare(if change.is_some() { usize::MAX } else { 0 }).await;
            let old_bytes = payload_bytes(&record.payload);
            charge_pass(old_bytes).await;
            let mut payload = record.payload.clone();
            if change.iter().any(|change| change.apply(&mut payload).is_err())
                || patch.edit.apply(&mut payload).is_err()
                || patch.updates.apply(&mut payload, Some(&spec.fields)).is_err()
            {
                continue;
            }
            self.memory.grow(payload_bytes(&payload).saturating_sub(old_bytes))?;
            for (name, embedding) in &spec.embeddings {
                let text = text_of(embedding, &payload).await;
                if !self.has_computed_vectors && (change.is_some() || is_affected(embedding, patch.paths())) {
                    self.warn_if_ignored(name, patch.vectors.remove(name).as_ref(), record);
                }
                let old_text = text_of(embedding, &record.payload).await;
                if text != old_text {
                    self.keep_passages(name, old_text.as_deref(), record).await?;
                    // A further patch of the record must not pair the new text with the old vector.
                    record.vectors.remove(name);
                }
                if patch.vectors.contains_key(name) || patch.unset_vectors.contains(name) || text == old_text
                {
                    continue;
                }
                if let Some(text) = text {
                    self.memory.grow(COPIES * text.len())?;
                    new_texts.entry(name).or_default().push(NewText {
                        position,
                        key: patch.key.clone(),
                        text,
                    });
                } else {
                    self.warn_without_text(name, embedding, &patch.key);
                }
            }
            record.payload = payload;
        }
        for (name, new_texts) in new_texts {
            for (new, vector) in self.embed_or_defer(context, name, &new_texts).await? {
                charge_pass(new.text.len()).await;
                patches[new.position].vectors.insert(name.clone(), vector);
                text_hashes
                    .entry(positions[new.position])
                    .or_default()
                    .insert(name.clone(), text_hash(&new.text));
            }
        }
        Ok(())
    }

    async fn keep_passages(&mut self, name: &str, text: Option<&str>, stored: &Record) -> Result<(), Status> {
        let Some((text, vector)) = text.zip(stored.vectors.get(name)) else { return Ok(()) };
        charge_pass(text.len() + vector.value_count()).await;
        self.former.entry(name.to_owned()).or_default().add_stored(text, vector, &mut self.memory)
    }

    /// Returns the existing records with their text fields and their derived vectors.
    async fn read_stored(
        &mut self,
        context: ReadContext<'_>,
        keys: BTreeSet<Key>,
    ) -> Result<BTreeMap<Key, Record>, Status> {
        let spec = &context.placement.spec;
        // A name can refer to another model than in an earlier attempt.
        self.former.clear();
        let mut placement = context.placement.clone();
        let content = RecordContent { with_payload: true, with_vectors: true, fields: source_fields(spec) };
        let mut stored = BTreeMap::new();
        for keys in Vec::from_iter(keys).chunks(RECORDS_PER_READ) {
            let get = Get { keys: keys.to_vec(), content: content.clone() };
            let records = get_for_step(context, &mut placement, &get).await?;
            if placement.id != context.placement.id {
                let reason = format!("collection `{}` was deleted and recreated during the write", spec.name);
                return Err(ApiError::Aborted(reason).into());
            }
            for bytes in records {
                self.memory.grow_for_records(bytes.len())?;
                charge_pass(bytes.len()).await;
                let mut record = decode(&bytes)?;
                self.memory.grow(payload_bytes(&record.payload).saturating_sub(bytes.len()))?;
                record.vectors.retain(|name, _| {
                    spec.embeddings.contains_key(name)
                        && spec.column_name(name) == placement.spec.column_name(name)
                });
                stored.insert(record.key.clone(), record);
            }
        }
        Ok(stored)
    }

    /// Returns the texts with their vectors, except those that are left to the background fill.
    async fn embed_or_defer<'a>(
        &mut self,
        context: ReadContext<'_>,
        name: &str,
        new_texts: &'a [NewText],
    ) -> Result<Vec<(&'a NewText, Vector)>, Status> {
        // The other half of the time remains for the write.
        let time = |until: Instant| {
            until.saturating_duration_since(Instant::now()).min(context.deadline.remaining() / 2)
        };
        let mut outputs = BTreeMap::new();
        let cause = match self.embed_until.map(time) {
            None => match self.embed(context, name, new_texts, &mut outputs).await {
                // A client cannot repeat a single message of a stream.
                Err(status) if embedding::model_pause(&status).is_some() && is_in_stream() => {
                    "the provider of the model asks for a pause".to_owned()
                }
                result => result.map(|()| String::new())?,
            },
            Some(Duration::ZERO) => "the request does not wait for the model".to_owned(),
            Some(time) => {
                let context = ReadContext { deadline: context.deadline.capped(time), ..context };
                let result = self.embed(context, name, new_texts, &mut outputs).await;
                result.err().map_or_default(|status| status.message().to_owned())
            }
        };
        let model = &context.placement.spec.embeddings[name].model;
        let mut vectors = Vec::with_capacity(outputs.len());
        for (position, new) in new_texts.iter().enumerate() {
            let Some(output) = outputs.remove(&position) else {
                let problem = format!(
                    "{cause}; these records lack vector `{name}` until the cluster has embedded them"
                );
                self.warnings.add(problem, &new.key);
                continue;
            };
            if output.is_truncated {
                self.warnings.add(format!("{TRUNCATION} for model `{model}`, and were truncated"), &new.key);
            }
            vectors.push((new, output.value));
        }
        Ok(vectors)
    }

    /// Fills `outputs` by the positions of the texts. After an error, it has the finished ones, because the
    /// fill of another process would pay for them again. The model reads equal texts once.
    async fn embed(
        &mut self,
        context: ReadContext<'_>,
        name: &str,
        new_texts: &[NewText],
        outputs: &mut BTreeMap<usize, Output<Vector>>,
    ) -> Result<(), Status> {
        let request = VectorRequest::of_write(context, name);
        let texts: Vec<&str> = new_texts.iter().map(|new| new.text.as_str()).collect();
        let mut cache = self.former.remove(name).unwrap_or_default();
        let mut outcome = cache.embed(request, &texts, &mut self.memory).await?;
        let outage = outcome.outage.take();
        *outputs = std::mem::take(&mut outcome.later);
        let first = outcome.into_outputs(|position| format!("record `{}`", new_texts[position].key));
        outputs.extend(first.map_err(embedding::model_status)?.into_iter().enumerate());
        outage.map_or(Ok(()), |error| Err(embedding::model_status(error)))
    }

    /// A caller that returns the stored vector needs no warning.
    fn warn_if_ignored(&mut self, name: &str, sent: Option<&Vector>, stored: &Record) {
        if sent.is_some_and(|sent| stored.vectors.get(name).is_none_or(|old| !has_same_direction(sent, old)))
        {
            self.warnings.add(format!("vector `{name}` is derived from the text, so its value is ignored for these existing records"), &stored.key);
        }
    }

    fn warn_if_split(&mut self, name: &str, sent: Option<&Vector>, key: &Key, stored: Option<&Record>) {
        match stored {
            Some(stored) => self.warn_if_ignored(name, sent, stored),
            None => self.warnings.add(
                format!(
                    "these records have several passages, so their single value of vector `{name}` is ignored"
                ),
                key,
            ),
        }
    }

    fn warn_without_text(&mut self, name: &str, embedding: &Embedding, key: &Key) {
        let fields = embedding.fields.join(", ");
        self.warnings
            .add(format!("these records have no text in `{fields}`, and therefore no vector `{name}`"), key);
    }
}

/// Returns a warning for each vector that a patch by filter leaves to the background fill.
pub(crate) fn filter_patch_warnings(spec: &CollectionSpec, edit: &PayloadEdit) -> Vec<String> {
    let affected = spec.embeddings.iter().filter(|(_, embedding)| is_affected(embedding, edit.paths()));
    affected.map(|(name, _)| format!("records with a changed text lack vector `{name}` until the cluster has embedded them in the background")).collect()
}

/// Returns the derived vectors of `old` that `new` lacks. A new vector with the same name has another column.
pub(crate) fn dropped<'a>(old: &'a CollectionSpec, new: &CollectionSpec) -> Vec<&'a String> {
    let names = old.embeddings.keys();
    names
        .filter(|name| !new.vectors.contains_key(*name) || old.column_name(name) != new.column_name(name))
        .collect()
}

/// Removes a vector that was dropped during the write.
pub(crate) fn remove(change: &mut Change, name: &str) -> Result<(), Status> {
    match change {
        Change::Upsert { records, .. } => {
            for bytes in records {
                meter::charge(bytes.len());
                let mut record = decode(bytes)?;
                record.vectors.remove(name);
                *bytes = record_to_encoded(&record).into();
            }
        }
        Change::Patch(list) => {
            for patch in &mut list.patches {
                patch.vectors.remove(name);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns [`Embedding::text`]. Each field can refer to the whole payload.
async fn text_of(embedding: &Embedding, payload: &Payload) -> Option<String> {
    charge_pass(payload_bytes(payload) * embedding.fields.len()).await;
    embedding.text(payload)
}

/// Estimates the memory of a decoded payload, which can be 100 times its encoded size.
pub(super) fn payload_bytes(payload: &Payload) -> usize {
    let entries = payload.iter().map(|(name, value)| size_of::<String>() + name.len() + value_bytes(value));
    MAP_BYTES * usize::from(!payload.is_empty()) + entries.sum::<usize>()
}

fn value_bytes(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::Text(text) => text.len(),
            Value::List(values) => values.iter().map(value_bytes).sum(),
            Value::Map(map) => payload_bytes(map),
            _ => 0,
        }
}

fn decode(bytes: &Bytes) -> Result<Record, Status> {
    record_from_encoded(|| "records".to_owned(), bytes).map_err(invalid)
}

/// Returns the fields of all derived vectors. Returns none, which selects the whole payload, if they exceed
/// the limit of a read.
fn source_fields(spec: &CollectionSpec) -> Vec<String> {
    let fields: BTreeSet<&String> =
        spec.embeddings.values().flat_map(|embedding| &embedding.fields).collect();
    let fields: Vec<String> = fields.into_iter().cloned().collect();
    if Projection::new(&fields).is_ok() { fields } else { Vec::new() }
}

/// Whether a path of a patch is one of the fields, contains one, or lies within one.
fn is_affected<'a>(embedding: &Embedding, mut paths: impl Iterator<Item = &'a String>) -> bool {
    paths.any(|path| {
        meter::charge((PATH_WORK + path.len()) * embedding.fields.len());
        embedding.fields.iter().any(|field| path.split('.').zip(field.split('.')).all(|(a, b)| a == b))
    })
}

/// Tolerates the rounding of JSON, and the normalization of the Qdrant API.
fn has_same_direction(a: &Vector, b: &Vector) -> bool {
    let [a, b] = [a, b].map(|vector| vector.clone().pooled());
    let Some((a, b)) = a.dense().zip(b.dense()) else { return false };
    meter::charge(3 * a.len());
    let product: f64 = a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum();
    product > (1.0 - 1e-6) * (squared_length(a) * squared_length(b)).sqrt()
}
