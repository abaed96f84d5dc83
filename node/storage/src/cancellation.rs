//! The [cancellation](flotilla_model::cancellation) of a read as a [`Fault`].

pub use flotilla_model::cancellation::{is_requested, while_awaited};

use crate::Fault;

/// Returns [`Fault::Cancelled`] if the work on this thread is cancelled.
#[inline]
pub fn check() -> Result<(), Fault> {
    if is_requested() { Err(Fault::Cancelled) } else { Ok(()) }
}
