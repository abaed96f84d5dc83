//! Converts the errors and panics of libraries into the errors of models.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

use flotilla_models::Error;

pub(crate) trait OrFaulty<T> {
    /// Converts an error into [`Error::Faulty`]. The error must contain no address and no absolute path.
    fn or_faulty(self, context: &str) -> Result<T, Error>;
}

impl<T, E: Display> OrFaulty<T> for Result<T, E> {
    fn or_faulty(self, context: &str) -> Result<T, Error> {
        self.map_err(|error| Error::Faulty(format!("{context}: {:.300}", error.to_string())))
    }
}

/// Runs `work`, and returns its panic as an error. Loaded models are immutable, so they remain usable.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|_| Err(Error::Faulty("the runtime panicked; see the log of the server".to_owned())))
}
