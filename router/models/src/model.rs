//! The interface that each provider implements.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::{Error, estimate_tokens};

/// The default of [`Model::passage_tokens_max`].
pub const PASSAGE_TOKENS_MAX: usize = 384;

tokio::task_local! {
    /// The time at which [`Models`](crate::Models) drops the running request.
    pub(crate) static DEADLINE: Instant;
}

/// A model that embeds texts or reranks them. A model that cannot do one of the two returns
/// [`Error::Rejected`].
///
/// Dropping a future cancels the work that has not started. [`Models`](crate::Models) checks all results.
/// The provider shares its capacity fairly among callers, and adds to the [`TokenCount`](crate::TokenCount).
pub trait Model: Debug + Send + Sync {
    /// Returns `local` or `endpoint`.
    fn provider(&self) -> &'static str;

    /// Returns the same model with 8-bit weights, which fails to load if it has none.
    fn quantized(&self) -> Option<Arc<dyn Model>> {
        None
    }

    /// Whether `embed` reads a data URL as a picture. Requires a description.
    fn reads_pictures(&self) -> bool {
        false
    }

    /// Describes an embedding model. The first call may load the model; later calls are cheap.
    fn describe(&self) -> BoxFuture<'_, Result<ModelDescription, Error>>;

    /// Estimates the tokens that the model reads of a text. `query` is empty for an embedding.
    fn estimate_tokens(&self, query: &str, text: &str) -> u64 {
        estimate_tokens(query.len() + text.len())
    }

    /// Returns the number of tokens that the model reads of an embedded text. Requires a description.
    fn text_tokens_max(&self) -> usize {
        usize::MAX
    }

    /// Limits a passage further: the vector of a longer one represents each of its facts too weakly.
    fn passage_tokens_max(&self) -> usize {
        PASSAGE_TOKENS_MAX
    }

    /// Returns the tokens of a word with the white space before it. Requires a description. Without a
    /// tokenizer, the result is rather too high, also for code and for Chinese.
    fn word_tokens(&self, word: &str) -> usize {
        let quarters = word.chars().map(|character| match character {
            'a'..='z' | 'A'..='Z' | '\0'..=' ' => 1,
            '0'..='9' | '\u{80}'..='\u{7ff}' => 2,
            _ => 4,
        });
        quarters.sum::<usize>().div_ceil(4)
    }

    /// Divides the texts of a call into the batches for `embed`, in the same order.
    fn batches(&self, texts: Vec<String>, _priority: Priority) -> Vec<Vec<String>> {
        vec![texts]
    }

    /// The same for `rerank`.
    fn rerank_batches(&self, texts: Vec<String>) -> Vec<Vec<String>> {
        vec![texts]
    }

    /// Returns the number of batches of one call that may run at the same time.
    fn concurrency(&self, _priority: Priority) -> usize {
        1
    }

    /// Returns one vector for each text, in the same order. The texts already contain their prefixes.
    fn embed(
        &self,
        texts: Vec<String>,
        priority: Priority,
    ) -> BoxFuture<'_, Result<Vec<Output<Vec<f32>>>, Error>>;

    /// Returns the relevance of each text for the query, in the same order. Larger is better.
    fn rerank(&self, query: String, texts: Vec<String>) -> BoxFuture<'_, Result<Vec<Output<f32>>, Error>>;
}

/// The properties of an embedding model that determine its vectors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelDescription {
    /// A hash of the files of a local model, or the model's name at its endpoint. Contains no address, path
    /// or key.
    pub identity: String,
    /// Number of components of each vector.
    pub dims: u32,
    /// `mean`, `cls`, `last`, `graph` or `static`; empty for an endpoint.
    pub pooling: String,
    /// Number of tokens after which texts are cut; 0 for an endpoint.
    pub tokens_max: u32,
    /// The default prefix of the texts of searches.
    pub query_prefix: String,
    /// The default prefix of the texts of records.
    pub passage_prefix: String,
}

/// The result for one text.
#[derive(Clone, Debug, PartialEq)]
pub struct Output<T> {
    /// The vector or the score.
    pub value: T,
    /// Whether the model has read only the beginning of the text.
    pub is_truncated: bool,
}

/// The results for the texts of a call.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Outcome<T> {
    /// In the order of the texts. An error is the message of the model for a text that is itself the cause.
    /// The list ends early at an outage, and after the first error of a write or of a reranker.
    pub results: Vec<Result<Output<T>, String>>,
    /// The failure that has left the remaining texts without a result. No text is its cause.
    pub outage: Option<Error>,
    /// The finished results after the end of `results`, by the position of their text.
    pub later: BTreeMap<usize, Output<T>>,
}

impl<T> Outcome<T> {
    /// Returns one output for each text, or the first error. `source` names the origin of the text at a
    /// position.
    pub fn into_outputs(self, source: impl Fn(usize) -> String) -> Result<Vec<Output<T>>, Error> {
        let results = self.results.into_iter().enumerate().map(|(position, result)| {
            result.map_err(|message| Error::Rejected(format!("{}: {message}", source(position))))
        });
        let outputs = results.collect::<Result<_, _>>()?;
        self.outage.map_or(Ok(outputs), Err)
    }
}

/// The order in which waiting work runs, most urgent first. Reranking has the priority of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The text of a query.
    Search,
    /// A caller waits for the write.
    Write,
    /// The cluster fills a derived vector.
    Background,
}

pub(crate) fn check_count(texts: usize, results: usize) -> Result<(), Error> {
    if texts == results {
        Ok(())
    } else {
        Err(Error::Faulty(format!("returned {results} results for {texts} texts")))
    }
}

/// Whether the input of a model is a picture: a data URL, and nothing else.
pub fn is_picture(input: &str) -> bool {
    input.starts_with("data:image/") && input.contains(";base64,") && !input.contains([' ', '\n'])
}
