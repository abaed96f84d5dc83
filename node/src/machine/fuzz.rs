//! Fuzz targets of the state machine: its state in the manifest, and the commands in log entries.

// A value that was decoded must also encode. Otherwise the target has found a bug.
#![allow(clippy::expect_used)]

use bytes::Bytes;
use flotilla_storage::row::{StoredRow, decode_payload};

use super::command::Command;
use super::persisted_state::{self, PersistedState};

/// The first byte selects the format of the others: a log entry, a command, or the header of a snapshot
/// offer.
///
/// **Property.** Decoding returns a value or an error and never panics, even if the input claims to be deeply
/// nested. A decoded value survives encoding and decoding.
pub fn log_entry(bytes: &[u8]) {
    let Some((format, bytes)) = bytes.split_first() else { return };
    let bytes = Bytes::copy_from_slice(bytes);
    match format % 3 {
        0 => flotilla_raft::fuzz::entry(&bytes).iter().for_each(|bytes| command(bytes)),
        1 => command(&bytes),
        _ => flotilla_raft::fuzz::offer(&bytes),
    }
}

/// Decodes the state of a state machine.
///
/// **Property.** Decoding returns a value or an error and never panics. A decoded state survives encoding and
/// decoding.
pub fn machine_state(bytes: &[u8]) {
    let Ok(state) = PersistedState::decode(bytes) else { return };
    let PersistedState { mark, dedup, digest, moves, touched, replaces, shared } = state;
    let encoded = persisted_state::encode(&mark, &dedup, digest, &moves, &touched, &replaces, &shared)
        .expect("a decoded state encodes");
    let decoded = PersistedState::decode(&encoded).expect("an encoded state decodes");
    assert_eq!((decoded.mark, decoded.dedup, decoded.digest), (mark, dedup, digest));
    assert_eq!((decoded.moves, decoded.touched, decoded.shared), (moves, touched, shared));
}

/// Returns a state with content in each part, for the corpus.
#[cfg(test)]
pub fn sample_state() -> Vec<u8> {
    use super::dedup::Dedup;
    use super::moves::{SlotMoves, TouchedKeys};
    use super::request_id::RequestId;
    let mut dedup = Dedup::default();
    dedup.own.record(RequestId::new(3, 4), 9, 2.into());
    let moves = SlotMoves { layout: 7, ..SlotMoves::default() };
    let touched = TouchedKeys::from([(vec![1, 2], 5)]);
    let PersistedState { digest, replaces, shared, .. } = PersistedState::default();
    persisted_state::encode(b"mark", &dedup, digest, &moves, &touched, &replaces, &shared).unwrap()
}

/// Compares the encoded bytes, because NaN does not equal itself.
fn command(bytes: &[u8]) {
    let Ok(command) = Command::decode(bytes) else { return };
    command.body.rows().iter().for_each(row);
    let is_newest = bytes.first() == Some(&super::log_format::NEWEST_VERSION);
    let encode = |command: Command| if is_newest { command.encode_newest() } else { command.encode() };
    let encoded = encode(command).expect("a decoded command encodes");
    let decoded = Command::decode(&encoded).expect("an encoded command decodes");
    assert_eq!(encode(decoded).ok(), Some(encoded));
}

fn row(row: &StoredRow) {
    let is_valid = row.to_domain(&flotilla_storage::fuzz::spec(), 1).is_some();
    assert!(!is_valid || decode_payload(&row.payload).is_ok());
}

/// Returns log entries and commands, for the corpus.
#[cfg(test)]
pub fn sample_entries() -> Vec<Vec<u8>> {
    use flotilla_model::ids::CollectionId;
    use flotilla_storage::fuzz::{rows, some_filter, spec};

    use super::request_id::RequestId;

    use super::command::{DeleteTarget, Operation};

    let bodies = [
        Operation::Upsert(rows(3).into()),
        Operation::Delete(DeleteTarget::Keys(vec![7.into(), "key".into()])),
        Operation::Delete(DeleteTarget::Matching { filter: some_filter(), fields: spec().fields, layout: 0 }),
        Operation::Digest { deep: true },
    ];
    let command = |body| Command::new(CollectionId::from_u128(7), Some(RequestId::new(3, 4)), body);
    let commands: Vec<Bytes> = bodies.into_iter().map(|body| command(body).encode().unwrap()).collect();
    let entries = flotilla_raft::fuzz::entries(commands[0].clone());
    let samples = commands.iter().map(|bytes| (1, bytes)).chain(entries.iter().map(|bytes| (0, bytes)));
    samples.map(|(kind, bytes)| [&[kind], &bytes[..]].concat()).collect()
}
