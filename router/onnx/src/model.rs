//! Loads a model at its first use, and divides each call into small jobs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_models::{
    Error, Model, ModelDescription, Output, PASSAGE_TOKENS_MAX, Priority, TokenCount, estimate_tokens,
};
use flotilla_port::budget::Reservation;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::encoder::Encoder;
use crate::failure::{OrFaulty, catch_panic};
use crate::files::{Kind, ModelFiles};
use crate::options::{LocalModel, Options};
use crate::settings::Task;
use crate::tokenizer::Sequence;
use crate::workers::{Lane, Workers};

/// After a failed load, calls return its error for this time.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A call holds the tokens of at most this many texts.
const WINDOW_TEXTS: usize = 512;
/// Maximum number of texts that one job tokenizes.
const JOB_TEXTS: usize = 32;
/// Maximum size of these texts, unless there is only one. They need about 10 ms.
const JOB_BYTES: usize = 16 << 10;
/// A static model reads each text only once, so its jobs are larger.
const STATIC_JOB_FACTOR: usize = 4;
/// A static model ranks better if an abstract remains one passage.
const STATIC_PASSAGE_TOKENS_MAX: usize = 512;
/// The memory of a token in a [`Sequence`].
const TOKEN_BYTES: usize = 8;

/// The threads and the cache that the local models of a process share.
#[derive(Clone)]
pub struct Runtime {
    workers: Arc<Workers>,
    options: Options,
}

impl Runtime {
    /// Starts no thread and reads no file.
    pub fn new(options: Options) -> Runtime {
        Runtime { workers: Arc::new(Workers::new(options.threads)), options }
    }

    /// Returns a model that loads at its first call, and remains usable after the runtime is dropped.
    pub fn model(&self, config: LocalModel) -> Arc<dyn Model> {
        Arc::new(LazyModel { runtime: self.clone(), config, is_quantized: false, load: Mutex::new(None) })
    }
}

struct LazyModel {
    runtime: Runtime,
    config: LocalModel,
    is_quantized: bool,
    /// The latest attempt.
    load: Mutex<Option<Load>>,
}

type Load = Shared<oneshot::Receiver<LoadOutcome>>;

#[derive(Clone)]
struct LoadOutcome {
    result: Result<Arc<Encoder>, Error>,
    ended_at: Instant,
}

impl LazyModel {
    async fn encoder(&self) -> Result<Arc<Encoder>, Error> {
        self.current_load()?.await.or_faulty("the load ended early")?.result
    }

    fn loaded(&self) -> Option<Arc<Encoder>> {
        self.load.lock().as_ref()?.peek()?.as_ref().ok()?.result.as_ref().ok().cloned()
    }

    fn current_load(&self) -> Result<Load, Error> {
        let mut latest = self.load.lock();
        if let Some(load) = &*latest {
            let outcome = load.clone().now_or_never().and_then(Result::ok);
            if outcome
                .is_none_or(|outcome| outcome.result.is_ok() || outcome.ended_at.elapsed() < RETRY_DELAY)
            {
                return Ok(load.clone());
            }
        }
        // A separate thread survives a cancelled caller, and does not delay the end of the process.
        let (sender, receiver) = oneshot::channel();
        let config = self.config.clone();
        let Options { cache_dir, decoder, .. } = self.runtime.options.clone();
        let is_quantized = self.is_quantized;
        let thread = std::thread::Builder::new().name("model-load".to_owned()).spawn(move || {
            let result = catch_panic(|| {
                Encoder::load(&ModelFiles::open(&config.source, cache_dir)?, &config, is_quantized, decoder)
            });
            drop(sender.send(LoadOutcome { result: result.map(Arc::new), ended_at: Instant::now() }));
        });
        thread.or_faulty("cannot start a thread")?;
        Ok(latest.insert(receiver.shared()).clone())
    }
}

impl fmt::Debug for LazyModel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(formatter)
    }
}

impl Model for LazyModel {
    fn provider(&self) -> &'static str {
        "local"
    }

    fn quantized(&self) -> Option<Arc<dyn Model>> {
        let config = Some(self.config.clone()).filter(|config| config.file.is_none())?;
        Some(Arc::new(LazyModel {
            runtime: self.runtime.clone(),
            config,
            is_quantized: true,
            load: Mutex::new(None),
        }))
    }

    fn reads_pictures(&self) -> bool {
        self.loaded().is_some_and(|encoder| matches!(encoder.settings.kind, Kind::Towers { .. }))
    }

    fn describe(&self) -> BoxFuture<'_, Result<ModelDescription, Error>> {
        Box::pin(async { self.encoder().await?.describe() })
    }

    fn estimate_tokens(&self, query: &str, text: &str) -> u64 {
        let tokens_max = self.loaded().map_or(u64::MAX, |encoder| encoder.settings.tokens_max as u64);
        estimate_tokens(query.len() + text.len()).min(tokens_max)
    }

    fn text_tokens_max(&self) -> usize {
        // Special tokens need room, and a tokenizer can split a text differently than its words.
        self.loaded().map_or(usize::MAX, |encoder| (encoder.settings.tokens_max * 31 / 32).saturating_sub(2))
    }

    fn passage_tokens_max(&self) -> usize {
        match self.loaded().as_deref().map(|encoder| &encoder.settings.kind) {
            Some(Kind::Static { .. }) => STATIC_PASSAGE_TOKENS_MAX,
            _ => PASSAGE_TOKENS_MAX,
        }
    }

    fn word_tokens(&self, word: &str) -> usize {
        let tokens = self.loaded().and_then(|encoder| catch_panic(|| encoder.tokenizer.tokens(word)).ok());
        tokens.map_or(word.len(), |tokens| tokens.len())
    }

    fn embed(
        &self,
        texts: Vec<String>,
        priority: Priority,
    ) -> BoxFuture<'_, Result<Vec<Output<Vec<f32>>>, Error>> {
        Box::pin(async move {
            let encoder = self.encoder().await?;
            encoder.describe()?;
            let workers = &self.runtime.workers;
            let lane = if priority == Priority::Search { &workers.queries } else { &workers.records };
            let is_background = priority == Priority::Background;
            Call { encoder, lane, is_background, query: None }.run(texts).await
        })
    }

    fn rerank(&self, query: String, texts: Vec<String>) -> BoxFuture<'_, Result<Vec<Output<f32>>, Error>> {
        Box::pin(async move {
            let encoder = self.encoder().await?;
            if encoder.settings.task != Task::Rerank {
                return Err(Error::Rejected(
                    "is an embedding model; reranking requires a cross-encoder".into(),
                ));
            }
            let lane = &self.runtime.workers.reranking;
            let call = Call { encoder, lane, is_background: false, query: Some(query.into()) };
            let outputs = call.run(texts).await?.into_iter();
            Ok(outputs
                .map(|Output { value, is_truncated }| Output { value: value[0], is_truncated })
                .collect())
        })
    }
}

/// One call of a model. It queues few jobs at a time, so that a small call does not wait for a large one.
struct Call<'a> {
    encoder: Arc<Encoder>,
    lane: &'a Lane,
    is_background: bool,
    /// The query of a cross-encoder.
    query: Option<Arc<str>>,
}

impl Call<'_> {
    async fn run(&self, texts: Vec<String>) -> Result<Vec<Output<Vec<f32>>>, Error> {
        // With one more job than threads, the call keeps its place in the queue.
        let jobs_max = self.lane.threads.saturating_add(1);
        let mut outputs = Vec::with_capacity(texts.len());
        for window in into_chunks(texts, WINDOW_TEXTS) {
            let bytes_max = window.iter().map(String::len).fold(1, usize::max)
                + self.query.as_deref().map_or(0, str::len);
            let mut memory = Reservation::empty();
            memory
                .grow(TOKEN_BYTES * window.len() * bytes_max.min(self.encoder.settings.tokens_max))
                .map_err(|error| Error::Overloaded(error.to_string()))?;
            let job_texts = (JOB_BYTES / bytes_max).clamp(1, JOB_TEXTS);
            let unbatched_texts = match self.encoder.settings.kind {
                Kind::Static { .. } => Some(job_texts * STATIC_JOB_FACTOR),
                Kind::Towers { .. } => Some(1),
                Kind::Transformer | Kind::CrossEncoder => None,
            };
            if let Some(job_texts) = unbatched_texts {
                let jobs = stream::iter(into_chunks(window, job_texts)).map(|texts| self.embed_each(texts));
                outputs.extend(jobs.buffered(jobs_max).try_concat().await?);
                continue;
            }
            let jobs = stream::iter(into_chunks(window, job_texts)).map(|texts| self.tokenize(texts));
            let sequences = jobs.buffered(jobs_max).try_concat().await?;
            let jobs = stream::iter(self.batches(sequences)).map(|batch| self.encode(batch));
            let mut results = jobs.buffer_unordered(jobs_max).try_concat().await?;
            results.sort_unstable_by_key(|(position, _)| *position);
            outputs.extend(results.into_iter().map(|(_, output)| output));
        }
        Ok(outputs)
    }

    async fn embed_each(&self, texts: Vec<String>) -> Result<Vec<Output<Vec<f32>>>, Error> {
        let encoder = self.encoder.clone();
        let job = self.lane.run(self.is_background, move |pool| {
            texts.iter().map(|text| encoder.embed(text, pool)).collect::<Result<(Vec<_>, Vec<_>), _>>()
        });
        let (outputs, tokens) = job.await?;
        TokenCount::add(tokens.iter().sum::<usize>() as u64);
        Ok(outputs)
    }

    async fn tokenize(&self, texts: Vec<String>) -> Result<Vec<Sequence>, Error> {
        let encoder = self.encoder.clone();
        let query = self.query.clone();
        let job = self.lane.run(self.is_background, move |_| {
            texts.iter().map(|text| encoder.tokenizer.encode(query.as_deref(), text)).collect()
        });
        job.await
    }

    /// Groups sequences of equal length, which need no padding. Each sequence keeps its position.
    fn batches(&self, sequences: Vec<Sequence>) -> Vec<Vec<(usize, Sequence)>> {
        let mut by_length = BTreeMap::<usize, Vec<_>>::new();
        for (position, sequence) in sequences.into_iter().enumerate() {
            by_length.entry(sequence.ids.len()).or_default().push((position, sequence));
        }
        by_length
            .into_iter()
            .flat_map(|(tokens, group)| into_chunks(group, self.encoder.batch_size(tokens)))
            .collect()
    }

    async fn encode(&self, batch: Vec<(usize, Sequence)>) -> Result<Vec<(usize, Output<Vec<f32>>)>, Error> {
        TokenCount::add(batch.iter().map(|(_, sequence)| sequence.ids.len() as u64).sum());
        let encoder = self.encoder.clone();
        let caller = Arc::new(());
        let weak_caller = Arc::downgrade(&caller);
        let job = self.lane.run(self.is_background, move |pool| {
            let (positions, sequences): (Vec<usize>, Vec<Sequence>) = batch.into_iter().unzip();
            let values = encoder.run(&sequences, pool, &|| weak_caller.strong_count() == 0)?;
            let results = values.into_iter().zip(sequences);
            let outputs =
                results.map(|(value, Sequence { is_truncated, .. })| Output { value, is_truncated });
            Ok(positions.into_iter().zip(outputs).collect())
        });
        job.await
    }
}

fn into_chunks<T>(items: Vec<T>, size: usize) -> Vec<Vec<T>> {
    let count = items.len().div_ceil(size);
    let mut items = items.into_iter();
    (0..count).map(|_| items.by_ref().take(size).collect()).collect()
}
