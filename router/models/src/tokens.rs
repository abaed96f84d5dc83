//! Counts the tokens that models read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The usual size of a token in English text.
const TOKEN_BYTES: usize = 4;

tokio::task_local! {
    static CURRENT: TokenCount;
}

/// Estimates the tokens of a text of this size without a tokenizer.
pub fn estimate_tokens(bytes: usize) -> u64 {
    bytes.div_ceil(TOKEN_BYTES).max(1) as u64
}

/// The tokens of one call. They are no part of its result, because a failed or dropped call has a cost too.
#[derive(Clone, Debug, Default)]
pub struct TokenCount(Arc<AtomicU64>);

impl TokenCount {
    /// Counts the tokens of the models that `call` uses.
    pub fn scope<F: Future>(&self, call: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self.clone(), call)
    }

    /// Returns the tokens so far. Open requests to an endpoint count with their estimates.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds tokens to the current call, if there is one.
    pub fn add(tokens: u64) {
        TokenCount::correct(0, tokens);
    }

    /// Replaces an estimate that was added before.
    pub(crate) fn correct(estimate: u64, tokens: u64) {
        let _ = CURRENT.try_with(|count| count.0.fetch_add(tokens.wrapping_sub(estimate), Ordering::Relaxed));
    }
}
