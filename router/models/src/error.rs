//! The errors of models.

/// Why a model has no result. Callers see the message, so it contains no key, address or path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum Error {
    /// The request is invalid: the model is unknown, is of another kind, or rejects a text.
    Rejected(String),
    /// A queue is full, or a rate limit is reached. Retry later.
    Overloaded(String),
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
        | Error::Unavailable(message)
        | Error::Failed(message)
        | Error::Faulty(message)) = &mut self;
        *message = format!("model `{name}`: {message}");
        self
    }
}
