//! Tests of the checker for restored backups.

use super::{done, upsert};
use crate::checker::cuts::{self, RestoredCut, RestoredKey, TimeSpan};
use crate::history::{History, NEVER, Operation};

/// Checks a cut with these keys of the sequence, and these values of the keys 7 and 8.
fn check(call: (u64, u64), sequence: &[u64], values: [Option<u64>; 2]) -> Result<(), String> {
    let span = |(invoked, returned)| TimeSpan { invoked, returned };
    let writes = [(10, 19), (20, 29), (70, 79), (80, NEVER)].map(span);
    let on_other_key = Operation { key: 8, ..done(50, 59, upsert(3)) };
    let operations = vec![done(30, 39, upsert(1)), done(40, 49, upsert(2)), on_other_key];
    let cut = RestoredCut {
        name: "the backup".to_owned(),
        call: span(call),
        sequence: sequence.iter().copied().collect(),
        keys: (7..).zip(values).map(|(key, value)| RestoredKey { key, value, base: value }).collect(),
    };
    cuts::check(&History { operations, ..History::default() }, &writes, &[cut])
}

fn assert_fails(result: Result<(), String>, words: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(words), "{error}");
}

#[test]
fn every_state_during_the_cut_passes() {
    check((0, 99), &[], [None, None]).unwrap();
    check((0, 99), &[0, 1], [Some(1), None]).unwrap();
    check((0, 99), &[0, 1], [Some(2), Some(3)]).unwrap();
    check((90, 99), &[0, 1, 2], [Some(2), Some(3)]).unwrap();
    check((90, 99), &[0, 1, 2, 3], [Some(2), Some(3)]).unwrap();
    // Touching intervals are concurrent.
    check((19, 20), &[], [None, None]).unwrap();
    check((19, 20), &[0, 1], [None, None]).unwrap();
}

#[test]
fn missing_acknowledged_write_is_detected() {
    assert_fails(check((20, 25), &[], [None, None]), "acknowledged before it");
    assert_fails(check((50, 55), &[0, 1], [Some(1), None]), "an acknowledged write is lost");
}

#[test]
fn write_after_the_cut_is_detected() {
    assert_fails(check((0, 15), &[0, 1], [None, None]), "began after it");
    assert_fails(check((30, 35), &[0, 1], [Some(2), None]), "began after it");
    assert_fails(check((0, 99), &[0, 1, 2, 3, 4], [Some(2), Some(3)]), "does not have");
}

#[test]
fn states_of_different_instants_are_detected() {
    assert_fails(check((0, 99), &[0, 2], [Some(2), Some(3)]), "but not write 1");
    assert_fails(check((0, 99), &[0], [Some(1), None]), "but not write 1");
    assert_fails(check((0, 99), &[0, 1, 2], [Some(2), None]), "an acknowledged write is lost");
    assert_fails(check((0, 99), &[0, 1], [Some(1), Some(3)]), "an acknowledged write is lost");
}
