//! The errors of models.

use std::time::Duration;

/// The longest time that callers wait for a provider.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// Why a model has no result. Callers see the message, so it contains no key, address or path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum Error {
    /// The request is invalid: the model is unknown, is of another kind, or rejects a text.
    Rejected(String),
    /// A queue or the memory is full. Retry later.
    Overloaded(String),
    /// A rate limit of the provider is reached. Retry after this time.
    Paused(String, Duration),
    /// The provider refuses the texts for too long to wait. Fewer texts may fit its quota.
    OverQuota(String),
    /// The provider is down, or has not answered before the deadline. Retry with backoff.
    Unavailable(String),
    /// The provider has failed while it processed the texts, which can be the cause. Retry with backoff.
    Failed(String),
    /// The configuration or the output of the model is wrong. An operator must act.
    Faulty(String),
}

impl Error {
    /// Adds the name of the model to the message.
    pub(crate) fn of_model(mut self, name: &str) -> Error {
        let (Error::Rejected(message)
        | Error::Overloaded(message)
        | Error::Paused(message, _)
        | Error::OverQuota(message)
        | Error::Unavailable(message)
        | Error::Failed(message)
        | Error::Faulty(message)) = &mut self;
        *message = format!("model `{name}`: {message}");
        self
    }
}
