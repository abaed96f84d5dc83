//! The models that an operator has allowed, and the checks of their results.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_port::schedule;
use futures::{StreamExt as _, stream};
use prometheus::{IntCounterVec, Opts, Registry};
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::model::{DEADLINE, check_count};
use crate::paid_vectors::PaidVectors;
use crate::splitting::{AfterRejection, BatchLimit, send_in_parts, text_bytes};
use crate::{Error, Model, ModelDescription, Outcome, Output, Priority, is_picture};

const PASSAGE_TOKENS_MIN: usize = 8;
/// Maximum number of words whose tokens a call remembers.
const COUNTED_WORDS_MAX: usize = 20_000;
/// The work to tokenize one word.
const WORD_WORK: usize = 2_000;

/// The start of the identity of 8-bit weights.
pub const QUANTIZED_PREFIX: &str = "8bit-";
/// New vectors use 8-bit weights if these texts keep [`QUANTIZED_COSINE_MIN`] with the original vectors.
const PROBE_TEXTS: [&str; 3] = [
    "How many holidays do I get?",
    "The upload failed at 03:15, because the disk of the second server was full. Restart it after the repair.",
    "fn parse(line: &str) -> Result<Header, Error>",
];
const QUANTIZED_COSINE_MIN: f32 = 0.98;

/// The allowed models by name. Each error names its model. Clones share the models.
#[derive(Clone, Debug, Default)]
pub struct Models {
    by_name: Arc<BTreeMap<String, AllowedModel>>,
    texts: Arc<OnceLock<IntCounterVec>>,
    paid: Arc<PaidVectors>,
    uses_quantized: bool,
    unlisted: Option<&'static str>,
}

#[derive(Debug)]
struct AllowedModel {
    model: Arc<dyn Model>,
    quantized: Option<Arc<dyn Model>>,
    keeps_quality: OnceCell<bool>,
    limit: BatchLimit,
}

impl Models {
    /// Loads and contacts no model.
    pub fn new(by_name: BTreeMap<String, Arc<dyn Model>>) -> Models {
        let by_name = by_name.into_iter().map(|(name, model)| {
            (
                name,
                AllowedModel {
                    quantized: model.quantized(),
                    model,
                    keeps_quality: OnceCell::new(),
                    limit: BatchLimit::default(),
                },
            )
        });
        Models { by_name: Arc::new(by_name.collect()), ..Models::default() }
    }

    /// Omits a model from the list and from the preload. Calls with its name still work.
    #[must_use]
    pub fn with_unlisted(self, name: Option<&'static str>) -> Models {
        Models { unlisted: name, ..self }
    }

    /// Returns models that use the kind of weights that a collection has recorded as `identity`.
    #[must_use]
    pub fn with_weights(&self, identity: &str) -> Models {
        Models { uses_quantized: identity.starts_with(QUANTIZED_PREFIX), ..self.clone() }
    }

    /// Starts to count texts.
    ///
    /// # Errors
    /// If the registry already contains the metric.
    pub fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        let help =
            "Texts sent to a model for embedding or reranking, by outcome: complete, truncated or failed";
        let texts = IntCounterVec::new(Opts::new("flotilla_model_texts_total", help), &["model", "outcome"])?;
        registry.register(Box::new(self.texts.get_or_init(|| texts).clone()))?;
        self.list().for_each(|(name, _)| self.count::<()>(name, 0, &[]));
        Ok(())
    }

    /// Downloads and loads the local models, so that the first request does not wait for that. Logs each
    /// failure.
    pub async fn preload(self) {
        for (name, _) in self.list().filter(|(_, provider)| *provider == "local") {
            match self.by_name[name].describe_best().await {
                // A reranker is loaded, but has no description.
                Ok(_) | Err(Error::Rejected(_)) => {}
                Err(error) => tracing::warn!(model = name, %error, "cannot load a model"),
            }
        }
    }

    /// Returns the name and the provider of each model, sorted by name.
    pub fn list(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let all = self.by_name.iter().map(|(name, allowed)| (name.as_str(), allowed.model.provider()));
        all.filter(|(name, _)| Some(*name) != self.unlisted)
    }

    /// Returns a random number that identifies the cache of paid vectors, and so this process.
    pub fn cache_id(&self) -> u64 {
        self.paid.key("", "", "")[0]
    }

    /// Returns [`Error::Rejected`] if the operator has not allowed the model.
    pub fn check_name(&self, name: &str) -> Result<(), Error> {
        self.find(name).map(drop)
    }

    /// Estimates the tokens that the model reads of each text. `query` is empty for an embedding.
    pub async fn estimate_tokens(
        &self,
        name: &str,
        query: &str,
        texts: &[String],
    ) -> Result<Vec<u64>, Error> {
        let model = self.model(name)?;
        schedule::prepare(text_bytes(texts) + texts.len() * query.len()).await;
        Ok(texts.iter().map(|text| model.estimate_tokens(query, text)).collect())
    }

    /// Returns the maximum tokens of a passage after this prefix, and a function that returns the tokens of a
    /// word. Requires a [description](Models::describe).
    pub fn passage_limit(
        &self,
        name: &str,
        prefix: &str,
    ) -> Result<(usize, impl FnMut(&str) -> usize), Error> {
        let model = self.model(name)?;
        let tokens_max = model.text_tokens_max().saturating_sub(model.word_tokens(prefix));
        let tokens_max = tokens_max.clamp(PASSAGE_TOKENS_MIN, model.passage_tokens_max());
        let is_local = model.provider() == "local";
        let mut counted: HashMap<String, usize> = HashMap::new();
        let count = move |word: &str| {
            counted.get(word).copied().unwrap_or_else(|| {
                meter::charge(if is_local { WORD_WORK } else { word.len() });
                let tokens = model.word_tokens(word);
                if is_local && counted.len() < COUNTED_WORDS_MAX {
                    counted.insert(word.to_owned(), tokens);
                }
                tokens
            })
        };
        Ok((tokens_max, count))
    }

    /// Describes an embedding model. Only the first successful call is expensive.
    pub async fn describe(&self, name: &str, deadline: Instant) -> Result<ModelDescription, Error> {
        TimeLimit::until(deadline).enforce(name, self.model(name)?.describe()).await
    }

    /// Describes the weights for a new derived vector: the 8-bit ones, if they keep the quality.
    pub async fn describe_best(&self, name: &str, deadline: Instant) -> Result<ModelDescription, Error> {
        TimeLimit::until(deadline).enforce(name, self.find(name)?.describe_best()).await
    }

    /// Whether the model reads pictures. Requires a [description](Models::describe).
    pub fn reads_pictures(&self, name: &str) -> bool {
        self.model(name).is_ok_and(|model| model.reads_pictures())
    }

    /// Returns the vectors of the texts. All have the dimensions of the model, are finite, and are not zero.
    ///
    /// With [`Priority::Background`], each request to the provider has as much time as remains until
    /// `deadline` now.
    ///
    /// An endpoint receives no text of a record that a recent call with the same `scope` has paid for. The
    /// cost reveals that, so callers with access to different texts need different scopes.
    pub async fn embed(
        &self,
        name: &str,
        scope: &str,
        texts: Vec<String>,
        priority: Priority,
        deadline: Instant,
    ) -> Result<Outcome<Vec<f32>>, Error> {
        let model = self.model(name)?;
        let mut time_limit = TimeLimit::until(deadline);
        if priority == Priority::Background {
            time_limit.deadline = None;
        }
        let after_rejection =
            if priority == Priority::Write { AfterRejection::Stop } else { AfterRejection::Continue };
        let is_kept = is_paid_once(model.as_ref(), priority);
        let key = |text: &String| is_kept.then(|| self.paid.key(name, scope, text));
        let send = |texts: Vec<String>| {
            let keys: Vec<_> = texts.iter().filter_map(key).collect();
            time_limit.enforce(name, async move {
                let dims = model.describe().await?.dims;
                let has_picture = || texts.iter().any(|text| is_picture(text));
                if priority == Priority::Search && !model.reads_pictures() && has_picture() {
                    return Err(Error::Rejected("reads no pictures; use a model such as SigLIP".to_owned()));
                }
                let count = texts.len();
                let outputs = model.embed(texts, priority).await?;
                check_count(count, outputs.len())?;
                outputs.iter().try_for_each(|output| check_vector(dims, &output.value))?;
                keys.into_iter()
                    .zip(&outputs)
                    .for_each(|(key, output)| self.paid.insert(key, output.clone()));
                Ok(outputs)
            })
        };
        schedule::prepare(3 * text_bytes(&texts)).await;
        let keys: Vec<_> = texts.iter().map(key).collect();
        let kept: Vec<_> = keys.iter().map(|key| self.paid.get(key.as_ref()?)).collect();
        let missing = texts.into_iter().zip(&kept).filter(|(_, kept)| kept.is_none()).map(|(text, _)| text);
        let batches = model.batches(missing.collect(), priority);
        let Outcome { results, outage, .. } =
            self.run(name, batches, priority, after_rejection, send).await?;
        let mut results = results.into_iter();
        let results: Vec<_> =
            kept.into_iter().map_while(|kept| kept.map(Ok).or_else(|| results.next())).collect();
        let rest = keys.iter().enumerate().skip(results.len());
        let later = rest.filter_map(|(position, key)| Some((position, self.paid.get(key.as_ref()?)?)));
        Ok(Outcome { results, outage, later: later.collect() })
    }

    /// Returns the finite scores of the texts.
    pub async fn rerank(
        &self,
        name: &str,
        query: &str,
        texts: Vec<String>,
        deadline: Instant,
    ) -> Result<Outcome<f32>, Error> {
        let model = self.model(name)?;
        let time_limit = TimeLimit::until(deadline);
        let send = |texts: Vec<String>| {
            time_limit.enforce(name, async move {
                let count = texts.len();
                let outputs = model.rerank(query.to_owned(), texts).await?;
                check_count(count, outputs.len())?;
                match outputs.iter().find(|output| !output.value.is_finite()) {
                    Some(output) => Err(Error::Faulty(format!("returned the score {}", output.value))),
                    None => Ok(outputs),
                }
            })
        };
        schedule::prepare(text_bytes(&texts)).await;
        self.run(name, model.rerank_batches(texts), Priority::Search, AfterRejection::Stop, send).await
    }

    /// All texts reach their providers through this function.
    async fn run<T, F>(
        &self,
        name: &str,
        batches: Vec<Vec<String>>,
        priority: Priority,
        after_rejection: AfterRejection,
        send: impl Fn(Vec<String>) -> F,
    ) -> Result<Outcome<T>, Error>
    where
        F: Future<Output = Result<Vec<Output<T>>, Error>>,
    {
        let AllowedModel { model, limit, .. } = self.find(name)?;
        let mut outcome = Outcome::default();
        let count = batches.iter().map(Vec::len).sum();
        if count == 0 {
            return Ok(outcome);
        }
        let has_failed = AtomicBool::new(false);
        let batches =
            batches.into_iter().map_while(|batch| (!has_failed.load(Ordering::Relaxed)).then_some(batch));
        let mut batches = stream::iter(batches)
            .map(|batch| send_in_parts(batch, limit, after_rejection, &send))
            .buffered(model.concurrency(priority));
        while let Some(Outcome { results, outage, .. }) = batches.next().await {
            let has_rejection = results.iter().any(Result::is_err);
            outcome.results.extend(results);
            outcome.outage = outage;
            if outcome.outage.is_some() || has_rejection && after_rejection == AfterRejection::Stop {
                break;
            }
        }
        if is_paid_once(model.as_ref(), priority) {
            // The provider bills the open requests anyway, and a retry needs their results.
            has_failed.store(true, Ordering::Relaxed);
            while batches.next().await.is_some() {}
        }
        self.count(name, count, &outcome.results);
        Ok(outcome)
    }

    /// Texts without a result count as failed.
    fn count<T>(&self, name: &str, texts: usize, results: &[Result<Output<T>, String>]) {
        let Some(counters) = self.texts.get() else { return };
        let outputs = results.iter().flatten().count();
        let truncated = results.iter().flatten().filter(|output| output.is_truncated).count();
        for (outcome, count) in
            [("complete", outputs - truncated), ("truncated", truncated), ("failed", texts - outputs)]
        {
            counters.with_label_values(&[name, outcome]).inc_by(count as u64);
        }
    }

    fn model(&self, name: &str) -> Result<&Arc<dyn Model>, Error> {
        let AllowedModel { model, quantized, .. } = self.find(name)?;
        Ok(quantized.as_ref().filter(|_| self.uses_quantized).unwrap_or(model))
    }

    fn find(&self, name: &str) -> Result<&AllowedModel, Error> {
        if let Some(allowed) = self.by_name.get(name) {
            return Ok(allowed);
        }
        let names: Vec<&str> = self.list().map(|(name, _)| name).collect();
        let allowed = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        Err(Error::Rejected(format!(
            "model `{name:.200}` is not allowed on this server (allowed: {allowed:.1000}); an operator can add it to the setting `models`"
        )))
    }
}

impl AllowedModel {
    async fn describe_best(&self) -> Result<ModelDescription, Error> {
        let original = self.model.describe().await?;
        let Some(quantized) = &self.quantized else { return Ok(original) };
        let Ok(description) = quantized.describe().await else { return Ok(original) };
        let keeps_quality = self.keeps_quality.get_or_try_init(|| async {
            let texts = || PROBE_TEXTS.map(str::to_owned).to_vec();
            let expected = self.model.embed(texts(), Priority::Search).await?;
            let found = quantized.embed(texts(), Priority::Search).await?;
            let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
            let mut pairs = expected.iter().zip(&found).map(|(a, b)| (&a.value, &b.value));
            Ok::<_, Error>(
                pairs.all(|(a, b)| dot(a, b) >= QUANTIZED_COSINE_MIN * (dot(a, a) * dot(b, b)).sqrt()),
            )
        });
        Ok(if *keeps_quality.await? { description } else { original })
    }
}

#[derive(Clone, Copy)]
struct TimeLimit {
    timeout: Duration,
    /// The end of the call. `None`: each request has the whole timeout.
    deadline: Option<Instant>,
}

impl TimeLimit {
    fn until(deadline: Instant) -> TimeLimit {
        TimeLimit { timeout: deadline.saturating_duration_since(Instant::now()), deadline: Some(deadline) }
    }

    /// Runs one request, and adds the name of the model to its error.
    async fn enforce<T>(
        self,
        name: &str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let deadline = self.deadline.unwrap_or_else(|| Instant::now() + self.timeout);
        // A timeout would poll the request first, which could send its texts after the deadline.
        let result = tokio::select! {
            biased;
            () = tokio::time::sleep_until(deadline) => None,
            result = DEADLINE.scope(deadline, request) => Some(result),
        };
        let result = result.unwrap_or_else(|| {
            let message = format!("no result within {} ms", self.timeout.as_millis());
            // Fewer texts may succeed, but only if time remains for them.
            Err(if self.deadline.is_some() { Error::Unavailable(message) } else { Error::Failed(message) })
        });
        result.map_err(|error| error.of_model(name))
    }
}

/// Whether the results of a call belong in [`PaidVectors`].
fn is_paid_once(model: &dyn Model, priority: Priority) -> bool {
    model.provider() == "endpoint" && priority != Priority::Search
}

fn check_vector(dims: u32, vector: &[f32]) -> Result<(), Error> {
    meter::charge(vector.len());
    if vector.len() != dims as usize {
        return Err(Error::Faulty(format!("returned {} dimensions, expected {dims}", vector.len())));
    }
    if let Some(value) = vector.iter().find(|value| !value.is_finite()) {
        return Err(Error::Faulty(format!("returned a vector with the component {value}")));
    }
    if vector.iter().all(|value| *value == 0.0) {
        return Err(Error::Faulty("returned a zero vector".to_owned()));
    }
    Ok(())
}
