//! `committed-stays`: a committed entry is never truncated from the log. Otherwise the replica loses an
//! acknowledged write or replaces it with another one.

use flotilla_model::ids::LogIndex;

use super::InvariantViolation;

/// Id of the invariant.
pub const ID: &str = "committed-stays";

/// Checks a truncation of all entries after `last` (all entries if `None`). `committed` is the last committed
/// entry.
///
/// # Errors
/// If the truncation would remove a committed entry.
pub fn check(committed: Option<LogIndex>, last: Option<LogIndex>) -> Result<(), InvariantViolation> {
    if committed > last {
        let found = format!("a truncation to {last:?} would remove committed entries up to {committed:?}");
        return Err(InvariantViolation::report(ID, found));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn truncation_of_committed_entry_is_detected() {
        assert!(super::check(None, None).is_ok() && super::check(Some(4), Some(4)).is_ok());
        assert!(super::check(Some(4), Some(3)).is_err() && super::check(Some(0), None).is_err());
    }
}
