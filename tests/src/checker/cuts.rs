//! Checks restored backups: all collections of a backup contain the state of one instant during its cut.
//!
//! The restored records narrow down this instant. It is not before the start of any write that they contain.
//! One client also writes a *sequence* of new keys to several partitions, each key after the acknowledgement
//! of the previous one. A backup must contain a prefix of the sequence, and its instant is not after the
//! acknowledgement of the first missing key.
//!
//! Each restored key then counts as a linearizable read in the remaining interval, and the other checkers
//! verify these reads. So if a backup contains a write, it contains every write that was acknowledged before
//! this one began, in any partition.

use std::collections::BTreeSet;

use crate::history::{Freshness, History, Key, NEVER, Operation, OperationKind, Outcome, Value};

/// The interval of an event, in the times of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSpan {
    /// Time before the first request was sent.
    pub invoked: u64,
    /// Time after the acknowledgement was read, or [`NEVER`].
    pub returned: u64,
}

/// The state of a key or a group in a restored collection.
#[derive(Clone, Copy, Debug)]
pub struct RestoredKey {
    /// The key in the history.
    pub key: Key,
    /// The value of its last write.
    pub value: Value,
    /// The value of its last upsert. `None` for a group.
    pub base: Option<u64>,
}

/// The restored content of one cut.
#[derive(Clone, Debug)]
pub struct RestoredCut {
    /// Identifies the cut in error messages.
    pub name: String,
    /// The call that took the cut.
    pub call: TimeSpan,
    /// The keys of the sequence. Each is the index of its write.
    pub sequence: BTreeSet<u64>,
    /// The keys and groups of the other clients.
    pub keys: Vec<RestoredKey>,
}

/// Checks restored cuts against a history that has passed [`super::check`], and against the writes of the
/// sequence.
///
/// # Errors
/// Returns the first violation and the cut or the operations that show it.
pub fn check(history: &History, sequence: &[TimeSpan], cuts: &[RestoredCut]) -> Result<(), String> {
    let mut extended = history.clone();
    let mut legend = String::new();
    let client_max = history.operations.iter().map(|operation| operation.client).max().unwrap_or(0);
    for (client, cut) in (client_max + 1..).zip(cuts) {
        let TimeSpan { invoked, returned } = possible_instants(history, sequence, cut)
            .map_err(|reason| format!("inconsistent cut: {reason}: {}, {:?}", cut.name, cut.call))?;
        extended.operations.extend(cut.keys.iter().map(|restored| Operation {
            client,
            key: restored.key,
            kind: OperationKind::Read(restored.value, Freshness::Linearizable),
            outcome: Outcome::Done,
            invoked,
            returned,
            position: None,
            version: None,
            base: restored.base,
        }));
        legend += &format!("\nclient {client} is {}, {:?}", cut.name, cut.call);
    }
    super::check(&extended).map(drop).map_err(|error| format!("inconsistent cut: {error}{legend}"))
}

/// Returns the interval that contains the instant of a cut.
fn possible_instants(
    history: &History,
    sequence: &[TimeSpan],
    cut: &RestoredCut,
) -> Result<TimeSpan, String> {
    let count = cut.sequence.len();
    if let Some((missing, present)) = (0..).zip(&cut.sequence).find(|(index, key)| index != *key) {
        return Err(format!("it contains write {present} of the sequence, but not write {missing}"));
    }
    let contained = sequence.get(..count).ok_or("it contains a key that the sequence does not have")?;
    let missing_returned = sequence.get(count).map_or(NEVER, |write| write.returned);
    if missing_returned < cut.call.invoked {
        return Err(format!("write {count} of the sequence was acknowledged before it, but is missing"));
    }
    let other_starts = cut.keys.iter().filter_map(|restored| write_start(history, restored));
    let last_start = contained.iter().map(|write| write.invoked).chain(other_starts).max().unwrap_or(0);
    if last_start > cut.call.returned {
        return Err(format!("it contains a write that began after it, at {last_start} us"));
    }
    if last_start > missing_returned {
        return Err(format!(
            "it contains a write that began at {last_start} us, but not write {count} of the sequence, which was acknowledged at \
             {missing_returned} us"
        ));
    }
    Ok(TimeSpan {
        invoked: cut.call.invoked.max(last_start),
        returned: cut.call.returned.min(missing_returned),
    })
}

/// Returns the time at which a client first sent the value of a restored key.
fn write_start(history: &History, restored: &RestoredKey) -> Option<u64> {
    let value = restored.value?;
    let is_write = |o: &&Operation| o.key == restored.key && o.kind.written_value() == Some(value);
    history.operations.iter().filter(is_write).map(|operation| operation.invoked).min()
}
