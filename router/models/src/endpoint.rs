//! Models behind OpenAI's API for embeddings, or the `/rerank` API of Cohere, Jina, vLLM, Voyage or TEI.

mod config;
mod connection;
mod quota;
mod reply;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_port::schedule;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

pub use self::config::EndpointConfig;
pub use self::connection::client_builder;
use self::connection::{Connection, Request};
use self::quota::Quota;
use self::reply::Reply;
use crate::{Error, Model, ModelDescription, Output, Priority, TokenCount, estimate_tokens};

const BATCH_SIZE_DEFAULT: u32 = 32;
/// Cohere bills up to 100 texts as one search. The default candidates have as many passages.
const RERANK_BATCH_SIZE_DEFAULT: u32 = 100;
/// Estimated tokens of one request for embeddings: 256 KiB. A real token has at least one byte, and OpenAI
/// accepts 300,000.
const BATCH_TOKENS_MAX: u64 = 64 << 10;
/// Fields that some providers know by another name: the words of their rejection, and both names.
const RENAMED_FIELDS: [(&str, &str, &str); 3] = [
    // Voyage.
    ("'dimensions' is not supported", "dimensions", "output_dimension"),
    ("'top_n' is not supported", "top_n", "top_k"),
    // TEI.
    ("missing field `texts`", "documents", "texts"),
];
/// Larger responses are parsed outside of the runtime.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The work to parse one byte.
const BYTE_WORK: usize = 5;
/// The text from which the client learns the number of dimensions.
const PROBE_TEXT: &str = "dimensions";
/// An endpoint can serve the wrong model for a while, so the result of a probe expires unless a caller
/// accepts it.
const PROBE_LIFETIME: Duration = Duration::from_secs(60);

/// A model at an HTTP endpoint.
#[derive(Debug)]
pub struct Endpoint {
    /// The name of the model at the endpoint.
    model: String,
    connection: Connection,
    /// The dimensions of the last probe, and its time.
    probe: Mutex<Option<(u32, Instant)>>,
    accepted_dims: OnceLock<u32>,
    /// One bit for each of the [`RENAMED_FIELDS`] with which a request has succeeded.
    renamed_fields: AtomicU8,
}

/// The two requests of an endpoint.
struct Operation {
    path: &'static str,
    /// The field of the request with the texts.
    texts_field: &'static str,
    other_fields: Json,
    priority: Priority,
    /// Whether results without indexes have the order of the texts. Rerankers sort by score instead.
    keeps_order: bool,
}

#[derive(Deserialize)]
struct Response<T> {
    #[serde(alias = "results")]
    data: Vec<Entry<T>>,
    /// Its form differs between providers.
    #[serde(default)]
    usage: Json,
}

#[derive(Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
struct Entry<T> {
    /// Endpoints that convert from Protocol Buffers omit the index 0, and others omit all indexes.
    index: Option<usize>,
    #[serde(rename = "embedding", alias = "relevance_score", deserialize_with = "after_checkpoint")]
    value: T,
}

/// TEI returns a bare list of these.
#[derive(Deserialize)]
struct Rank<T> {
    index: usize,
    score: T,
}

fn after_checkpoint<'de, D: Deserializer<'de>, T: Deserialize<'de>>(value: D) -> Result<T, D::Error> {
    meter::checkpoint();
    T::deserialize(value)
}

impl Endpoint {
    /// Sends no request. `name` is the default of [`EndpointConfig::model`].
    ///
    /// # Errors
    /// If a setting is invalid, or if the system has no root certificates for an `https` address.
    pub fn new(name: &str, config: EndpointConfig) -> Result<Endpoint, String> {
        config.check()?;
        Ok(Endpoint {
            model: config.model.clone().unwrap_or_else(|| name.to_owned()),
            probe: Mutex::default(),
            accepted_dims: config.dims.map(OnceLock::from).unwrap_or_default(),
            renamed_fields: AtomicU8::new(0),
            connection: Connection::new(name, config)?,
        })
    }

    async fn dims(&self) -> Result<u32, Error> {
        if let Some(dims) = self.accepted_dims.get() {
            return Ok(*dims);
        }
        let probe = *self.probe.lock().await;
        if let Some((dims, _)) = probe.filter(|(_, time)| time.elapsed() < PROBE_LIFETIME) {
            return Ok(dims);
        }
        let outputs =
            self.run::<Vec<f32>>(self.embedding(Priority::Search), vec![PROBE_TEXT.to_owned()]).await?;
        let dims = outputs.first().map_or(0, |output| output.value.len() as u32);
        *self.probe.lock().await = Some((dims, Instant::now()));
        Ok(dims)
    }

    fn embedding(&self, priority: Priority) -> Operation {
        let mut other_fields = json!({"model": self.model});
        if let Some(dims) = self.connection.config.dims {
            other_fields["dimensions"] = dims.into();
        }
        Operation { path: "embeddings", texts_field: "input", other_fields, priority, keeps_order: true }
    }

    fn divide(&self, texts: Vec<String>, size_default: u32, tokens_max: u64) -> Vec<Vec<String>> {
        let size = self.connection.config.batch_size.unwrap_or(size_default) as usize;
        let mut batches: Vec<Vec<String>> = Vec::new();
        let mut tokens = 0;
        for text in texts {
            let text_tokens = self.estimate_tokens("", &text);
            tokens += text_tokens;
            match batches.last_mut() {
                Some(batch) if batch.len() < size && tokens <= tokens_max => batch.push(text),
                _ => {
                    tokens = text_tokens;
                    batches.push(vec![text]);
                }
            }
        }
        batches
    }

    /// Sends the request with the names of fields that the provider requires.
    async fn post(&self, mut request: Request) -> Result<Reply, Error> {
        let mut renamed = self.renamed_fields.load(Ordering::Relaxed);
        loop {
            for (bit, (_, usual, other)) in RENAMED_FIELDS.into_iter().enumerate() {
                if renamed & (1 << bit) != 0
                    && let Some(value) = request.body.as_object_mut().and_then(|body| body.remove(usual))
                {
                    request.body[other] = value;
                }
            }
            let result = self.connection.post(&request).await;
            let Err(Error::Rejected(message)) = &result else {
                // A rejection alone proves nothing, because it can quote the text of a caller.
                self.renamed_fields.fetch_or(if result.is_ok() { renamed } else { 0 }, Ordering::Relaxed);
                return result;
            };
            let rejected = RENAMED_FIELDS
                .iter()
                .position(|(words, usual, _)| message.contains(words) && request.body.get(usual).is_some());
            let Some(bit) = rejected else { return result };
            renamed |= 1 << bit;
        }
    }

    async fn run<T>(&self, operation: Operation, mut texts: Vec<String>) -> Result<Vec<Output<T>>, Error>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let config = &self.connection.config;
        let truncations: Vec<bool> = texts.iter_mut().map(|text| truncate(text, config.max_chars)).collect();
        let count = texts.len();
        let Operation { path, texts_field, other_fields: mut body, priority, keeps_order } = operation;
        let query_bytes = body["query"].as_str().map_or(0, str::len);
        let tokens = texts.iter().map(|text| estimate_tokens(query_bytes + text.len())).sum();
        body[texts_field] = texts.into();
        let reply = self.post(Request { path, body, texts: count, tokens, priority }).await?;
        let bytes = reply.body.len();
        let read = move || parse::<T>(&reply.body, count, keeps_order).map_err(|reason| reply.fault(&reason));
        let (values, reported_tokens) = if bytes <= INLINE_BYTES_MAX {
            schedule::process(bytes, read).await?
        } else {
            schedule::compute(read).await.map_err(|error| Error::Overloaded(error.to_string()))??
        };
        TokenCount::correct(tokens, reported_tokens.map_or(tokens, u64::from));
        let outputs = values.into_iter().zip(truncations);
        Ok(outputs.map(|(value, is_truncated)| Output { value, is_truncated }).collect())
    }
}

impl Model for Endpoint {
    fn provider(&self) -> &'static str {
        "endpoint"
    }

    fn describe(&self) -> BoxFuture<'_, Result<ModelDescription, Error>> {
        Box::pin(async {
            Ok(ModelDescription {
                identity: self.model.clone(),
                dims: self.dims().await?,
                query_prefix: self.connection.config.query_prefix.clone(),
                passage_prefix: self.connection.config.passage_prefix.clone(),
                ..ModelDescription::default()
            })
        })
    }

    fn estimate_tokens(&self, query: &str, text: &str) -> u64 {
        let chars_max = self.connection.config.max_chars;
        estimate_tokens(truncated_len(query, chars_max) + truncated_len(text, chars_max))
    }

    fn text_tokens_max(&self) -> usize {
        // An estimated token has at most 4 characters.
        self.connection.config.max_chars as usize / 4
    }

    fn batches(&self, texts: Vec<String>, priority: Priority) -> Vec<Vec<String>> {
        let tokens_max = self.connection.quota(priority).map_or(u64::MAX, Quota::batch_tokens_max);
        self.divide(texts, BATCH_SIZE_DEFAULT, tokens_max.min(BATCH_TOKENS_MAX))
    }

    fn rerank_batches(&self, texts: Vec<String>) -> Vec<Vec<String>> {
        self.divide(texts, RERANK_BATCH_SIZE_DEFAULT, u64::MAX)
    }

    fn concurrency(&self, priority: Priority) -> usize {
        let concurrency = self.connection.config.concurrency as usize;
        // Writes share their connections with background work, which leaves half of them free.
        if priority == Priority::Background { concurrency.div_ceil(2) } else { concurrency }
    }

    fn embed(
        &self,
        texts: Vec<String>,
        priority: Priority,
    ) -> BoxFuture<'_, Result<Vec<Output<Vec<f32>>>, Error>> {
        Box::pin(async move {
            // The caller has compared the description with its collection.
            let _ = self.accepted_dims.set(self.dims().await?);
            self.run(self.embedding(priority), texts).await
        })
    }

    fn rerank(
        &self,
        mut query: String,
        texts: Vec<String>,
    ) -> BoxFuture<'_, Result<Vec<Output<f32>>, Error>> {
        Box::pin(async move {
            let is_query_truncated = truncate(&mut query, self.connection.config.max_chars);
            // Without `top_n`, some endpoints return only their best few results, and others reject the
            // request.
            let other_fields = json!({"model": self.model, "query": query, "top_n": texts.len()});
            let operation = Operation {
                path: "rerank",
                texts_field: "documents",
                other_fields,
                priority: Priority::Search,
                keeps_order: false,
            };
            let mut outputs = self.run(operation, texts).await?;
            outputs.iter_mut().for_each(|output| output.is_truncated |= is_query_truncated);
            Ok(outputs)
        })
    }
}

/// Returns the size of the first `chars_max` characters, in bytes.
fn truncated_len(text: &str, chars_max: u32) -> usize {
    if text.len() <= chars_max as usize {
        return text.len();
    }
    meter::charge(chars_max as usize);
    text.char_indices().nth(chars_max as usize).map_or(text.len(), |(end, _)| end)
}

/// Returns whether the text was longer.
fn truncate(text: &mut String, chars_max: u32) -> bool {
    let former_len = text.len();
    text.truncate(truncated_len(text, chars_max));
    text.len() < former_len
}

/// Returns the values in the order of the texts, and the tokens that the provider reports. An error is the
/// reason for [`Reply::fault`].
fn parse<T: DeserializeOwned>(
    body: &[u8],
    count: usize,
    keeps_order: bool,
) -> Result<(Vec<T>, Option<u32>), String> {
    meter::charge(BYTE_WORK * body.len());
    let response = if !keeps_order && body.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice::<Vec<Rank<T>>>(body).map(|ranks| {
            let data = ranks.into_iter().map(|rank| Entry { index: Some(rank.index), value: rank.score });
            Response { data: data.collect(), usage: Json::Null }
        })
    } else {
        serde_json::from_slice(body)
    };
    // The message of the parser can quote the response, and the response can contain the key.
    let Response { mut data, usage } = response.map_err(|error| {
        let (line, column) = (error.line(), error.column());
        format!("the response has another format or contains NaN (line {line}, column {column})")
    })?;
    if data.len() != count {
        return Err(format!("the response has {} results for {count} texts", data.len()));
    }
    let has_indexes = !keeps_order || data.iter().any(|entry| entry.index.is_some_and(|index| index > 0));
    data.sort_by_key(|entry| entry.index.unwrap_or(0));
    if has_indexes && !data.iter().map(|entry| entry.index.unwrap_or(0)).eq(0..count) {
        return Err(format!("the results do not have the indexes 0 to {}", count - 1));
    }
    // Some servers always report 0.
    let tokens = ["total_tokens", "prompt_tokens"]
        .iter()
        .find_map(|name| u32::try_from(usage[name].as_u64()?).ok().filter(|tokens| *tokens > 0));
    Ok((data.into_iter().map(|entry| entry.value).collect(), tokens))
}
