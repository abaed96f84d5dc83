//! A store adopts the segments of another one that has applied the same commands.

use super::random_history::{RandomHistory, machine};
use super::*;

/// Copies the files for the present list of `builder`. `change` can alter each response.
fn copy(
    builder: &Store,
    store: &Store,
    mut change: impl FnMut(&mut [u8]),
) -> Result<Adoption, AdoptionError> {
    let mut adoption = store.begin_adoption(&builder.segment_list(), false)?;
    while let Some(read) = adoption.next_read() {
        let mut bytes = builder.read_segment(&read).unwrap().unwrap();
        change(&mut bytes);
        if let Err(error) = store.receive(&mut adoption, &bytes, 0) {
            store.end_adoption(adoption);
            return Err(error);
        }
    }
    Ok(adoption)
}

fn finish(store: &Store, mut adoption: Adoption, has_erased: bool) -> Result<(), AdoptionError> {
    let result = store.adopt(&mut adoption, has_erased, &Progress::new());
    store.end_adoption(adoption);
    result
}

pub(super) fn adopt(builder: &Store, store: &Store) -> Result<(), AdoptionError> {
    finish(store, copy(builder, store, |_| {})?, false)
}

fn folders(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()).count()
}

fn records(keys: std::ops::Range<u64>) -> Vec<Record> {
    let mut rng = TestRandom::new(keys.start);
    keys.map(|key| test_data::record(&mut rng, Key::Number(2 * key), DIMS)).collect()
}

/// Returns a builder with one sealed segment, and a follower with the same rows in a frozen one.
fn builder_and_follower(built: Vec<Record>) -> [RandomHistory; 2] {
    let mut pair = [0, 1].map(RandomHistory::new);
    for (history, records) in pair.iter_mut().zip([built, records(0..30)]) {
        history.command(Command::Upsert(records));
        assert!(history.store().freeze_with_others(1, machine(1)));
    }
    pair[0].store().seal().unwrap();
    pair
}

/// Both stores seal, merge, erase and restart on their own, and each adopts the lists of the other.
#[test]
#[ignore = "slow"]
fn random_adoptions_keep_all_rows() {
    let mut adopted = 0;
    for seed in 0..8 {
        let mut rng = TestRandom::new(seed);
        let mut pair = [2 * seed, 2 * seed + 1].map(RandomHistory::new);
        for _ in 0..150 {
            if rng.one_in(10) {
                pair.swap(0, 1);
            }
            let [builder, follower] = &mut pair;
            if rng.one_in(4) {
                for history in [&builder, &follower] {
                    history.store().freeze_with_others(history.index(), machine(history.index()));
                }
                while builder.store().seal().unwrap().is_some() {}
            }
            let list = builder.store().segment_list();
            let is_wanted = rng.one_in(2) && !follower.store().has_adopted(&list);
            let adoption = is_wanted.then(|| copy(builder.store(), follower.store(), |_| {}));
            // Commands and merges of the builder happen between the copy and its adoption.
            builder.step();
            builder.log[follower.log.len()..].iter().for_each(|command| follower.command(command.clone()));
            match adoption.map(|adoption| finish(follower.store(), adoption?, false)) {
                Some(Ok(())) => {
                    assert!(follower.store().has_adopted(&list));
                    adopted += 1;
                    follower.check();
                }
                Some(Err(AdoptionError::NeedsFreeze | AdoptionError::Unsuitable(_))) | None => {}
                Some(Err(error)) => panic!("seed {seed}: {error}"),
            }
            if rng.one_in(2) {
                follower.step();
                follower.log[builder.log.len()..].iter().for_each(|command| builder.command(command.clone()));
            }
        }
        pair.iter_mut().for_each(RandomHistory::check);
        pair.iter().for_each(|history| history.store().verify().unwrap());
        if adopted > 100 && !flotilla_tests::size::is_long() {
            break;
        }
    }
    assert!(adopted > 100, "only {adopted} adoptions");
}

#[test]
fn adopted_segment_has_later_deletions_and_is_durable() {
    let [builder, mut follower] = builder_and_follower(records(0..30));
    let adoption = copy(builder.store(), follower.store(), |_| {}).unwrap();
    follower.command(Command::Delete(vec![Key::Number(4)]));
    finish(follower.store(), adoption, false).unwrap();
    assert_eq!(follower.store().segment_list(), builder.store().segment_list());
    assert_eq!(follower.store().seal().unwrap(), None);
    follower.check();
    Store::verify_folder(follower.dir.path()).unwrap();
}

#[test]
fn only_the_new_index_is_transferred() {
    let [builder, mut follower] = builder_and_follower(records(0..30));
    adopt(builder.store(), follower.store()).unwrap();
    let size = builder.store().status().disk_bytes;
    assert!(builder.store().build_graph(&Progress::new()).unwrap());
    let mut responses = Vec::new();
    let adoption = copy(builder.store(), follower.store(), |bytes| responses.push(bytes.len() as u64));
    finish(follower.store(), adoption.unwrap(), false).unwrap();
    assert_eq!(responses[1..], [builder.store().status().disk_bytes - size], "the header comes first");
    assert_eq!(follower.store().status().unindexed_vectors, 0);
    assert_eq!(folders(follower.dir.path()), 1);
    follower.check();
}

#[test]
fn other_records_of_the_builder_are_rejected() {
    let changes: [fn(&mut Vec<Record>); 5] = [
        |records| records[7] = records[7].clone().field("wrong", 1),
        |records| records[7] = records[7].clone().vector("a", vec![0.5; DIMS]),
        |records| records[7].expires_at_ms = Some(1),
        |records| records[7].key = Key::Number(1_001),
        |records| records.truncate(29),
    ];
    for change in changes {
        let mut built = records(0..30);
        change(&mut built);
        let [builder, mut follower] = builder_and_follower(built);
        let result = adopt(builder.store(), follower.store());
        assert!(matches!(result, Err(AdoptionError::Rejected(_))), "{result:?}");
        assert_eq!(folders(follower.dir.path()), 0);
        // The follower keeps its own rows, so the comparison of the replicas finds the difference.
        follower.store().seal().unwrap();
        follower.check();
    }
}

#[test]
fn damaged_responses_are_rejected() {
    let [builder, follower] = builder_and_follower(records(0..30));
    for damaged in 0..2 {
        let mut responses = 0..;
        let result = copy(builder.store(), follower.store(), |bytes| {
            bytes[bytes.len() / 2] ^= u8::from(responses.next() == Some(damaged));
        });
        assert!(matches!(result, Err(AdoptionError::Rejected(_))));
        assert_eq!(folders(follower.dir.path()), 0);
    }
}

#[test]
fn erased_rows_do_not_return() {
    let [builder, mut follower] = builder_and_follower(records(0..30));
    follower.command(Command::Delete(vec![Key::Number(4)]));
    let store = follower.store();
    assert!(store.freeze(2, machine(2)));
    while store.seal().unwrap().is_some() {}
    store.reclaim(ReclaimGoal::Erase(2), &Progress::new()).unwrap();
    let result = finish(store, copy(builder.store(), store, |_| {}).unwrap(), true);
    assert!(matches!(result, Err(AdoptionError::Unsuitable(_))) && store.is_erased(2), "{result:?}");
    // Without an erasure, the row returns as a deleted one.
    adopt(builder.store(), store).unwrap();
    assert!(!store.is_erased(2));
    follower.check();
}

#[test]
fn reclaimed_segment_is_not_copied_again() {
    let [builder, mut follower] = builder_and_follower(records(0..30));
    adopt(builder.store(), follower.store()).unwrap();
    follower.command(Command::Delete(vec![Key::Number(4)]));
    let store = follower.store();
    assert!(store.freeze(2, machine(2)));
    store.seal().unwrap();
    store.reclaim(ReclaimGoal::Erase(2), &Progress::new()).unwrap();
    assert!(matches!(
        store.begin_adoption(&builder.store().segment_list(), true),
        Err(AdoptionError::Unsuitable(_))
    ));
}

#[test]
fn copy_leaves_the_disk_reserve_free() {
    let [builder, follower] = builder_and_follower(records(0..30));
    let mut adoption = follower.store().begin_adoption(&builder.store().segment_list(), false).unwrap();
    let header = builder.store().read_segment(&adoption.next_read().unwrap()).unwrap().unwrap();
    let result = follower.store().receive(&mut adoption, &header, u64::MAX);
    assert!(matches!(result, Err(AdoptionError::Unsuitable(_))), "{result:?}");
}

#[test]
fn only_files_of_the_segment_can_be_read() {
    let [builder, follower] = builder_and_follower(records(0..30));
    let adoption = follower.store().begin_adoption(&builder.store().segment_list(), false).unwrap();
    let segment = adoption.next_read().unwrap().segment;
    for (file, offset, len, is_valid) in [
        ("keys", 1, 8, true),
        ("../MANIFEST", 0, 1, false),
        ("keys", 1 << 20, 1, false),
        ("keys", 1, u64::MAX, false),
    ] {
        let ranges = vec![crate::FileRange { file: file.to_owned(), offset, len }];
        let bytes = builder.store().read_segment(&crate::SegmentRead { segment, ranges }).unwrap();
        assert_eq!(bytes.is_some(), is_valid, "{file} at {offset}");
    }
}
