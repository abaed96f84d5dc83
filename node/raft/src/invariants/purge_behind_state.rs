//! `purge-behind-state`: an entry is purged from the log only after its effect is durable in the state
//! machine. Otherwise the write is lost after a restart.

use flotilla_model::ids::LogIndex;

use super::InvariantViolation;

/// Id of the invariant.
pub const ID: &str = "purge-behind-state";

/// Checks a purge of the entries up to `upto`. `durable` is the last entry in the state on disk.
///
/// # Errors
/// If `upto` is after `durable`.
pub fn check(durable: LogIndex, upto: LogIndex) -> Result<(), InvariantViolation> {
    if upto > durable {
        let found = format!(
            "a purge up to entry {upto} would exceed the state on disk, which ends with entry {durable}"
        );
        return Err(InvariantViolation::report(ID, found));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn purge_beyond_durable_state_is_detected() {
        assert!(super::check(4, 4).is_ok() && super::check(4, 5).is_err());
    }
}
