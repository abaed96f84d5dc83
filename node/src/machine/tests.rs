//! Tests a partition's state machine with a real store: digests at a log index, and the state after a
//! restart.

mod derived_vectors;
mod evaluations;
mod repeated_requests;
mod replacement_model;
mod replacements;
mod write_model;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::filter::Filter;
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::digest::recount;
use flotilla_storage::store::{Options, Store};
use flotilla_storage::{Digest, StoredRow};

use super::command::{
    Author, Command, DeleteTarget, FilterPatch, Operation, PatchRow, PatchTarget, PayloadRules, Upsert,
    UpsertConditions, WriteCondition,
};
use super::*;

const COLLECTION: CollectionId = CollectionId::from_u128(7);

struct TestMachine {
    machine: PartitionMachine,
    store: Arc<Store>,
    signals: WorkerSignals,
    /// The entries of `commit`, with their replies.
    log: Vec<(bytes::Bytes, Reply)>,
}

fn open(dir: &Path) -> TestMachine {
    open_with(
        dir,
        CollectionSpec { name: "c".into(), partitions: 1, ..Default::default() },
        Options::default(),
    )
}

fn open_with(dir: &Path, spec: CollectionSpec, options: Options) -> TestMachine {
    let (store, restored) = Store::open(dir, Arc::new(spec), options).unwrap();
    let store = Arc::new(store);
    let signals = WorkerSignals::default();
    let machine = PartitionMachine::new(COLLECTION, store.clone(), restored, signals.clone()).unwrap();
    TestMachine { machine, store, signals, log: Vec::new() }
}

impl TestMachine {
    fn apply(&mut self, index: LogIndex, body: Operation) -> Reply {
        let command = Command::new(COLLECTION, None, body);
        self.machine.apply(index, &command.encode().unwrap()).unwrap()
    }

    fn publish(&mut self, index: LogIndex) {
        self.machine.publish(index, index.to_le_bytes().to_vec()).unwrap();
    }

    fn seal(&mut self) {
        self.signals.freeze_wanted.store(true, std::sync::atomic::Ordering::SeqCst);
        self.machine.checkpoint().unwrap();
        assert!(self.store.seal().unwrap().is_some());
    }

    fn digest(&mut self, index: LogIndex, deep: bool) -> Digest {
        let reply = self.apply(index, Operation::Digest { deep });
        assert_eq!(reply, Reply::Written { affected: 0, inserted: 0, log_index: index });
        self.signals.digests.rolling_digest(index).unwrap()
    }
}

fn upsert_if(rows: Vec<(WriteCondition, StoredRow)>) -> Operation {
    let (by_row, rows) = rows.into_iter().unzip();
    let conditions = Some(UpsertConditions { by_row, ..Default::default() });
    Operation::Upsert(Upsert { rows, conditions, records_max: None })
}

fn patch_keys(patches: Vec<PatchRow>, rules: PayloadRules) -> Operation {
    Operation::Patch(PatchTarget::Keys(patches, Default::default(), Author::User), rules)
}

fn upsert(keys: std::ops::Range<u64>) -> Operation {
    let spec = CollectionSpec::default();
    let row = |key| StoredRow::from_domain(&Record::new(key).field("n", key as i64), &spec).unwrap();
    Operation::Upsert(keys.map(row).collect::<Vec<_>>().into())
}

#[test]
fn digest_is_independent_of_batch_boundaries() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [mut one, mut other] = dirs.each_ref().map(|dir| open(dir.path()));
    for machine in [&mut one, &mut other] {
        machine.apply(1, upsert(0..50));
        machine.apply(2, Operation::Delete(DeleteTarget::Keys(vec![Key::Number(3)])));
    }
    one.publish(2);
    one.seal();
    let digest = one.digest(3, true);
    one.publish(3);
    // Apply everything in one batch: the digest must not contain later commands.
    assert_eq!(other.digest(3, true), digest);
    other.apply(4, upsert(0..10));
    other.publish(4);
    assert_eq!(other.signals.digests.rolling_digest(3), Some(digest));
    let view = other.signals.digests.view(3).unwrap();
    assert_eq!((view.live(), recount(&view).unwrap()), (49, digest));
    assert_ne!(other.store.digest(), digest);
    assert_eq!(other.signals.digests.rolling_digest(4), None);
}

#[test]
fn stored_digests_and_views_are_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    for index in 1..=40 {
        replica.digest(index, index % 2 == 0);
        replica.publish(index);
    }
    let stored: Vec<LogIndex> =
        (1..=40).filter(|index| replica.signals.digests.rolling_digest(*index).is_some()).collect();
    assert_eq!(stored, (25..=40).collect::<Vec<_>>());
    let views: Vec<LogIndex> =
        (1..=40).filter(|index| replica.signals.digests.view(*index).is_some()).collect();
    assert_eq!(views, [38, 40]);
    assert!(replica.signals.digests.expire(DIGEST_VIEW_AGE_MAX), "the views have not expired yet");
}

#[test]
fn digest_survives_reopen_and_replay() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.apply(1, upsert(0..50));
    replica.publish(1);
    replica.seal();
    let filter = Filter::Equal("n".into(), 4.into());
    let bodies = || {
        [
            upsert(40..60),
            Operation::Delete(DeleteTarget::Matching {
                filter: filter.clone(),
                fields: BTreeMap::new(),
                layout: 0,
            }),
        ]
    };
    for (index, body) in (2..).zip(bodies()) {
        replica.apply(index, body);
    }
    let digest = replica.digest(4, false);
    replica.publish(4);
    drop(replica);
    let mut replica = open(dir.path());
    assert_eq!(replica.store.digest(), recount(&replica.store.view()).unwrap());
    for (index, body) in (2..).zip(bodies()) {
        replica.apply(index, body);
    }
    assert_eq!(replica.digest(4, false), digest);
}

#[test]
fn upsert_over_quota_is_rejected_on_all_replicas() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let mut machines = dirs.each_ref().map(|dir| open(dir.path()));
    let with_limit = |body: Operation| match body {
        Operation::Upsert(upsert) => Operation::Upsert(Upsert { records_max: Some(10), ..upsert }),
        other => other,
    };
    let full = Reply::Rejected(Rejection::PartitionFull);
    // With the numbers of written and of inserted records.
    let steps: [(Operation, Option<(u64, u64)>); 8] = [
        (with_limit(upsert(0..8)), Some((8, 8))),
        (with_limit(upsert(6..11)), None),
        (with_limit(upsert(6..10)), Some((4, 2))),
        (with_limit(upsert(0..10)), Some((10, 0))),
        (with_limit(upsert(10..11)), None),
        (Operation::Delete(DeleteTarget::Keys(vec![Key::Number(3)])), Some((1, 0))),
        (with_limit(upsert(10..12)), None),
        (with_limit(upsert(10..11)), Some((1, 1))),
    ];
    for (index, (body, counts)) in (1..).zip(steps) {
        let bytes = Command::new(COLLECTION, None, body).encode().unwrap();
        for (n, replica) in machines.iter_mut().enumerate() {
            let reply = replica.machine.apply(index, &bytes).unwrap();
            let expected = match counts {
                Some((affected, inserted)) => Reply::Written { affected, inserted, log_index: index },
                None => full.clone(),
            };
            assert_eq!(reply, expected, "command {index}");
            // Each replica ends its batches and segments at different times.
            if index % (n as u64 + 1) == 0 {
                replica.publish(index);
            }
            if n == 1 && index == 4 {
                replica.seal();
            }
        }
    }
    assert_eq!(machines.each_ref().map(|replica| replica.store.live()), [10, 10]);
}
