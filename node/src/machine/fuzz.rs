//! Fuzz targets of the state machine: its state in the manifest, and the commands in log entries.

// A value that was decoded must also encode. Otherwise the target has found a bug.
#![allow(clippy::expect_used)]

use flotilla_model::schema::{CollectionSpec, Distance, IndexKind, VectorSpec};
use flotilla_storage::row::{StoredRow, decode_payload};

use super::command::Command;
use super::persisted_state::{self, PersistedState};

/// Decodes the state of a state machine.
///
/// **Property.** Decoding returns a value or an error and never panics. A decoded state survives encoding and
/// decoding.
pub fn machine_state(bytes: &[u8]) {
    let Ok(state) = PersistedState::decode(bytes) else { return };
    let PersistedState { mark, dedup, digest, moves, touched, replaces, shared } = state;
    let encoded = persisted_state::encode(&mark, &dedup, digest, &moves, &touched, &replaces, &shared);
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
    persisted_state::encode(b"mark", &dedup, digest, &moves, &touched, &replaces, &shared)
}

/// **Property.** Decoding returns a value or an error and never panics, even if the input claims to be deeply
/// nested. A decoded value survives encoding and decoding. Compares bytes, because NaN does not equal itself.
pub fn command(bytes: &[u8]) {
    let Ok(command) = Command::decode(bytes) else { return };
    command.body.rows().iter().for_each(row);
    let encoded = command.encode().expect("a decoded command encodes");
    let decoded = Command::decode(&encoded).expect("an encoded command decodes");
    assert_eq!(decoded.encode().ok(), Some(encoded));
}

/// Returns a schema with the vectors of the rows in the corpus.
fn spec() -> CollectionSpec {
    let vectors = [("a", 8), ("b", 2)]
        .map(|(name, dims)| (name.into(), VectorSpec::new(dims, Distance::Euclidean, IndexKind::Flat)));
    CollectionSpec { vectors: vectors.into(), strict: false, ..Default::default() }
}

fn row(row: &StoredRow) {
    let is_valid = row.to_domain(&spec(), 1).is_some();
    assert!(!is_valid || decode_payload(&row.payload).is_ok());
}

/// Returns commands, for the corpus.
#[cfg(test)]
pub fn sample_entries() -> Vec<Vec<u8>> {
    use flotilla_model::ids::CollectionId;
    use flotilla_storage::test_data;

    use super::request_id::RequestId;

    use super::command::{DeleteTarget, Operation};

    let spec = spec();
    let mut rng = test_data::TestRandom::new(21);
    let records = [0.into(), "key".into()].map(|key| test_data::record(&mut rng, key, 8));
    let rows = records.iter().map(|record| StoredRow::from_domain(record, &spec).unwrap());
    let bodies = [
        Operation::Upsert(rows.collect::<Vec<_>>().into()),
        Operation::Delete(DeleteTarget::Keys(vec![7.into(), "key".into()])),
        Operation::Delete(DeleteTarget::Matching {
            filter: test_data::filter(&mut rng, 3),
            fields: spec.fields,
            layout: 0,
        }),
        Operation::Digest { deep: true },
    ];
    let command = |body| Command::new(CollectionId::from_u128(7), Some(RequestId::new(3, 4)), body);
    bodies.into_iter().map(|body| [&[1], &command(body).encode().unwrap()[..]].concat()).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_log_entry_corpus() {
        replay("log_entry", 4_000, |bytes| command(bytes.get(1..).unwrap_or_default()));
    }

    #[test]
    fn replay_machine_state_corpus() {
        replay("machine_state", 4_000, machine_state);
    }

    #[test]
    #[ignore = "rewrites the seed files of the corpora"]
    fn manual_seeds() {
        for (n, bytes) in sample_entries().iter().enumerate() {
            store_input("log_entry", &format!("seed-{n}"), bytes);
        }
        store_input("machine_state", "seed-full", &sample_state());
    }
}
