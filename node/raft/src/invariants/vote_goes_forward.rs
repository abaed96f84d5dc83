//! `vote-goes-forward`: a replica never replaces its vote with an earlier one. Otherwise it could vote twice
//! in one term, and two leaders would acknowledge contradicting writes.

use std::cmp::Ordering;
use std::fmt::Debug;

use super::InvariantViolation;

/// Id of the invariant.
pub const ID: &str = "vote-goes-forward";

/// Checks `new` before it replaces the stored vote `old`.
///
/// # Errors
/// If `new` is smaller than `old` or not comparable to it.
pub fn check<V: PartialOrd + Debug>(old: Option<&V>, new: &V) -> Result<(), InvariantViolation> {
    let Some(old) = old else { return Ok(()) };
    match new.partial_cmp(old) {
        Some(Ordering::Equal | Ordering::Greater) => Ok(()),
        _ => Err(InvariantViolation::report(
            ID,
            format!("the vote {new:?} would replace the newer vote {old:?}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn earlier_vote_is_detected() {
        assert!(super::check(None, &1).is_ok() && super::check(Some(&1), &1).is_ok());
        assert!(super::check(Some(&2), &1).is_err() && super::check(Some(&f64::NAN), &1.0).is_err());
    }
}
