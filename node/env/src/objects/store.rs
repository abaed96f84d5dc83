//! The calls that a node makes to an object store.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

/// The failure of a call, after the retries of its implementation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// No object has this name.
    #[error("the object {0} is missing")]
    Missing(String),
    /// The object with this name has another content than it was written with.
    #[error("the object {0} is damaged")]
    Damaged(String),
    /// The store rejects the credentials, or the key of the object is not available.
    #[error("{0}")]
    Denied(String),
    /// A later call may succeed. A write or a deletion can still take effect.
    #[error("{0}")]
    Unavailable(String),
}

/// The result of a call. Dropping the future does not reliably cancel the call.
pub type ObjectResult<'a, T> = BoxFuture<'a, Result<T, ObjectError>>;

/// The objects below one prefix of a bucket. Names are relative to it, with slashes between their parts.
/// No caller relies on conditional requests, or on the completeness of a listing.
pub trait ObjectStore: fmt::Debug + Send + Sync {
    /// Writes a whole object durably.
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> ObjectResult<'a, ()>;

    /// Reads a range of bytes. The result is shorter if the object ends within the range.
    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> ObjectResult<'a, Bytes>;

    /// Returns the last part of the name of each object and subfolder that is directly in `folder`.
    fn list<'a>(&'a self, folder: &'a str) -> ObjectResult<'a, Vec<String>>;

    /// Deletes objects. Missing ones are not an error.
    fn delete(&self, names: Vec<String>) -> ObjectResult<'_, ()>;
}
