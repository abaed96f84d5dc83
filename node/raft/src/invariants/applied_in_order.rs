//! `applied-in-order`: a replica applies entry n directly after entry n - 1. A gap loses writes and a
//! repetition applies them twice; in both cases the replicas diverge.

use flotilla_model::ids::LogIndex;

use super::InvariantViolation;

/// Id of the invariant.
pub const ID: &str = "applied-in-order";

/// Checks the entry at `next` before it is applied to a state that ends with `last`.
///
/// # Errors
/// If `next` does not follow `last`.
pub fn check(last: Option<LogIndex>, next: LogIndex) -> Result<(), InvariantViolation> {
    match last {
        Some(last) if next != last + 1 => {
            Err(InvariantViolation::report(ID, format!("entry {next} follows entry {last}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn gap_and_repetition_are_detected() {
        assert!(super::check(None, 0).is_ok() && super::check(Some(4), 5).is_ok());
        assert!(super::check(Some(4), 4).is_err() && super::check(Some(4), 6).is_err());
    }
}
