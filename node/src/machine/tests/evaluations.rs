//! Commands with the evaluation of a leader, while other writes change their records.

use flotilla_meter as meter;
use flotilla_model::filter::text;
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::PatchOptions;
use flotilla_storage::store::{RemoteConditions, WorkConditions};
use flotilla_storage::test_data::TestRandom;

use super::*;
use crate::machine::command::PatchStep;
use crate::machine::evaluation::MatchSet;
use crate::machine::replacements::ReplacementStep;

const NEEDS_EVALUATION: Reply = Reply::Rejected(Rejection::NeedsEvaluation);

impl TestMachine {
    fn evaluator(&self, request: Option<RequestId>, body: Operation) -> Evaluator {
        Evaluator::new(
            Command::new(COLLECTION, request, body),
            self.store.clone(),
            self.machine.published_state(),
        )
    }

    /// Applies and publishes the next entry, like the Raft layer.
    fn commit(&mut self, command: &Command) -> Reply {
        let index = self.store.view().at + 1;
        let entry = command.encode().unwrap();
        let short = self.machine.try_apply(index, &entry, &mut 0);
        let reply = short.unwrap_or_else(|| self.machine.apply(index, &entry)).unwrap();
        self.publish(index);
        self.log.push((entry, reply.clone()));
        reply
    }

    /// Opens the folder again, and replays the entries after the last seal.
    fn restart(mut self) -> TestMachine {
        let manifest = self.store.manifest_path();
        let log = std::mem::take(&mut self.log);
        drop(self);
        let mut reopened = open(manifest.parent().unwrap());
        let sealed = reopened.store.view().at as usize;
        for (index, (entry, reply)) in (1..).zip(&log).skip(sealed) {
            assert_eq!(reopened.machine.apply(index, entry).unwrap(), *reply, "entry {index}");
            reopened.publish(index);
        }
        TestMachine { log, ..reopened }
    }

    /// With an object store, the commands contain the rows that they patch.
    fn use_objects(&self, is_used: bool) {
        let remote =
            is_used.then_some(RemoteConditions { segment_bytes_max: u64::MAX, is_store_down: false });
        self.store.replace_conditions(WorkConditions { remote, ..WorkConditions::default() });
    }

    fn commit_plain(&mut self, body: Operation) -> Reply {
        self.commit(&Command::new(COLLECTION, None, body))
    }
}

fn stored(record: &Record) -> StoredRow {
    StoredRow::from_domain(record, &CollectionSpec::default()).unwrap()
}

fn delete_matching(filter: Filter) -> Operation {
    Operation::Delete(DeleteTarget::Matching { filter, fields: BTreeMap::new(), layout: 0 })
}

fn upsert_matching(rows: Vec<StoredRow>, by_row: Vec<WriteCondition>, filter: Filter) -> Operation {
    let conditions = Some(UpsertConditions { by_row, filter: Some(filter), ..Default::default() });
    Operation::Upsert(Upsert { rows, conditions, records_max: None })
}

fn patch_row(Patch { key, edit, if_version, .. }: Patch) -> PatchRow {
    PatchRow { key: key.to_bytes(), edit, vectors: Vec::new(), unset_vectors: Vec::new(), if_version }
}

fn random_rows(rng: &mut TestRandom) -> Vec<StoredRow> {
    (0..4).map(|_| stored(&Record::new(rng.below(8) as u64).field("n", rng.below(6) as i64))).collect()
}

/// Returns the same operation for the same round. `version` is that of some records.
fn random_operation(round: u64, version: u64) -> Operation {
    let rng = &mut TestRandom::new(round);
    let filter = text::parse("n < 3").unwrap();
    let by_filter = FilterPatch { filter: filter.clone(), edit: Patch::new(0).set("n", 4).edit, layout: 0 };
    let target = match round % 6 {
        0 => return Operation::Replace(ReplacementStep::Settle { id: (1, round), generation: round }),
        1 => return delete_matching(filter),
        2 => {
            let all = [
                WriteCondition::Any,
                WriteCondition::Any,
                WriteCondition::Absent,
                WriteCondition::Version(version),
            ];
            return upsert_matching(random_rows(rng), (0..4).map(|_| all[rng.below(4)]).collect(), filter);
        }
        3 => PatchTarget::Matching(by_filter, None),
        4 => PatchTarget::Matching(by_filter, Some(PatchStep::Change((0..6).map(Key::Number).collect()))),
        _ => {
            let patches = (0..6).map(|_| {
                let patch = Patch::new(rng.below(8) as u64)
                    .set(["n", "m", "n.fails"][rng.below(3)], rng.below(6) as i64);
                patch_row(Patch { if_version: rng.one_in(4).then_some(version), ..patch })
            });
            PatchTarget::Keys(
                patches.collect(),
                PatchOptions { condition: Some(filter), change: None },
                Author::User,
            )
        }
    };
    Operation::Patch(target, PayloadRules::default())
}

#[test]
fn evaluated_commands_have_the_results_of_their_log_position() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [mut leader, mut follower, mut oracle] = dirs.each_ref().map(|dir| open(dir.path()));
    let rng = &mut TestRandom::new(1);
    let mut rejections = 0;
    for round in 1..=240 {
        if round % 7 == 0 {
            std::mem::swap(&mut leader, &mut follower);
        }
        let version = leader.store.view().at + 1;
        let rows = random_rows(rng);
        for replica in [&mut leader, &mut follower, &mut oracle] {
            replica.commit_plain(Operation::Upsert(rows.clone().into()));
            if round % 6 == 0 {
                let filter = text::parse("n < 3").unwrap();
                let begin = ReplacementStep::Begin {
                    id: (1, round),
                    epoch: Default::default(),
                    filter,
                    fields: BTreeMap::new(),
                };
                replica.commit_plain(Operation::Replace(begin));
            }
        }
        let request = Some(RequestId::new(1, round));
        leader.use_objects(round % 5 < 2);
        let mut evaluator = leader.evaluator(request, random_operation(round, version));
        evaluator.run().unwrap();
        let rows = random_rows(rng);
        let deleted = vec![Key::Number(rng.below(8) as u64)];
        for replica in [&mut leader, &mut follower, &mut oracle] {
            replica.commit_plain(Operation::Upsert(rows.clone().into()));
            if rng.one_in(40) {
                replica.seal();
            }
            replica.commit_plain(Operation::Delete(DeleteTarget::Keys(deleted.clone())));
        }
        if round % 11 == 0 {
            follower = follower.restart();
        }
        if rng.one_in(2) {
            evaluator.command.evaluation.as_mut().unwrap().weight_max = 0;
        }
        let mut reply = leader.commit(&evaluator.command);
        if reply == NEEDS_EVALUATION {
            rejections += 1;
            assert_eq!(follower.commit(&evaluator.command), reply);
            oracle.commit_plain(Operation::Digest { deep: false });
            evaluator.run().unwrap();
            reply = leader.commit(&evaluator.command);
        }
        assert_eq!(follower.commit(&evaluator.command), reply, "round {round}");
        let plain = Command::new(COLLECTION, request, random_operation(round, version));
        assert_eq!(oracle.commit(&plain), reply, "round {round}");
        // A retry gets the first reply, although its evaluation is outdated. Steps store no reply.
        if !matches!(round % 6, 0 | 4) {
            for replica in [&mut leader, &mut follower, &mut oracle] {
                assert_eq!(replica.commit(&evaluator.command), reply, "round {round}");
            }
        }
        for key in (0..8).map(|key| Key::Number(key).to_bytes()) {
            let rows =
                [&leader, &follower, &oracle].map(|replica| replica.store.view().copy_of(&key).unwrap());
            assert!(rows[0] == rows[2] && rows[1] == rows[2], "round {round}: {rows:?}");
        }
    }
    assert!((40..200).contains(&rejections), "{rejections}");
}

#[test]
fn expensive_writes_are_cheap_to_apply() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let rows =
        |text: &str| (0..50).map(|key: u64| stored(&Record::new(key).field("t", text))).collect::<Vec<_>>();
    replica.commit_plain(Operation::Upsert(rows(&"a".repeat(20_000)).into()));
    let filter = text::parse("t ~ '*aaaaaaaaaaaaaaaaaaab*'").unwrap();
    for body in [
        upsert_matching(rows("b"), vec![WriteCondition::Any; 50], filter.clone()),
        delete_matching(filter),
        patch_keys(vec![patch_row(Patch::new(1).set("n", 1)); 100], PayloadRules::default()),
    ] {
        let mut evaluator = replica.evaluator(None, body);
        assert_eq!(replica.commit(&evaluator.command), NEEDS_EVALUATION);
        evaluator.run().unwrap();
        let index = replica.store.view().at + 1;
        let entry = evaluator.command.encode().unwrap();
        let reply = meter::within(meter::MILLISECOND, || replica.machine.apply(index, &entry).unwrap());
        assert!(matches!(reply, Some(Reply::Written { .. } | Reply::PerRecord { .. })), "{reply:?}");
        replica.publish(index);
    }
}

#[test]
fn large_delete_has_a_small_entry_and_is_atomic() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    // The keys need 7 bytes each.
    let first = 1 << 40;
    replica.commit_plain(upsert(first + 10..first + 4_000));
    replica.seal();
    replica.commit_plain(upsert(first + 4_000..first + 8_000));
    let filter = text::parse(&format!("n < {}", first + 7_000)).unwrap();
    let mut evaluator = replica.evaluator(None, delete_matching(filter));
    evaluator.run().unwrap();
    assert!(matches!(evaluator.command.evaluation.as_ref().unwrap().matches, MatchSet::Bitmap { .. }));
    assert!(evaluator.command.encode().unwrap().len() < 1_200);
    // A deleted row shifts the ranks.
    replica.commit_plain(Operation::Delete(DeleteTarget::Keys(vec![Key::Number(first + 10)])));
    assert_eq!((replica.commit(&evaluator.command), replica.store.live()), (NEEDS_EVALUATION, 7_989));
    evaluator.run().unwrap();
    // New rows do not.
    replica.commit_plain(upsert(first..first + 5));
    assert!(matches!(replica.commit(&evaluator.command), Reply::Written { affected: 6_994, .. }));
    let view = replica.store.view();
    assert!((7_000..8_000).all(|n| view.find(&Key::Number(first + n)).unwrap().is_some()));
}

#[test]
fn growing_patch_is_measured_before_its_rows_exist() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.commit_plain(upsert(0..1_000));
    let step = PatchStep::Change((0..20).map(Key::Number).collect());
    for (filter, step, megabytes) in [("n < 10", None, 1), ("n >= 0", Some(step), 2), ("n >= 0", None, 0)] {
        let edit = Patch::new(0).set("text", "x".repeat(100_000)).edit;
        let patch = FilterPatch { filter: text::parse(filter).unwrap(), edit, layout: 0 };
        let body = Operation::Patch(PatchTarget::Matching(patch, step), PayloadRules::default());
        let mut evaluator = replica.evaluator(None, body);
        evaluator.run().unwrap();
        assert_eq!(evaluator.rewritten_bytes() / 1_000_000, megabytes);
        assert_eq!(replica.machine.is_deferrable(&evaluator.command.encode().unwrap()), megabytes == 2);
        if megabytes == 0 {
            let reply = meter::within(20 * meter::MILLISECOND, || replica.commit(&evaluator.command));
            assert!(matches!(reply, Some(Reply::Rejected(Rejection::LimitExceeded { .. }))), "{reply:?}");
        }
    }
}

#[test]
fn entry_contains_a_large_row_only_if_its_patches_are_expensive() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let row = stored(&Record::new(1).field("t", "a".repeat(100_000)));
    replica.commit_plain(Operation::Upsert(vec![row.clone()].into()));
    for (count, has_row) in [(3, false), (50, true)] {
        let patches = (0..count).map(|n| patch_row(Patch::new(1).set(&format!("f{n}"), true)));
        let mut evaluator = replica.evaluator(None, patch_keys(patches.collect(), PayloadRules::default()));
        evaluator.run().unwrap();
        assert_eq!(evaluator.command.encode().unwrap().len() > 100_000, has_row);
        replica.commit(&evaluator.command);
        let patched = replica.store.view().copy_of(&row.key).unwrap().unwrap();
        assert_eq!(patched.decode().unwrap().len(), count + 1);
    }
}

#[test]
fn many_declared_fields_do_not_multiply_the_work_of_a_patch() {
    use flotilla_model::record::Value;
    use flotilla_model::schema::FieldType;

    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let list = Value::List(vec![Value::Map(BTreeMap::new()); 1_000]);
    let rows = (0..50)
        .map(|key: u64| stored(&Record::new(key).field("l", list.clone()).field(&"x".repeat(40), true)));
    replica.commit_plain(Operation::Upsert(rows.collect::<Vec<_>>().into()));
    let fields = (0..256).map(|n| (format!("l.{n:040}"), FieldType::Integer)).collect();
    let patches = (0..50).map(|key: u64| patch_row(Patch::new(key).set("y", true))).collect();
    let body = patch_keys(patches, PayloadRules { fields, strict: true, ..Default::default() });
    let entry = replica.evaluator(None, body).command.encode().unwrap();
    let reply = meter::within(40 * meter::MILLISECOND, || replica.machine.apply(2, &entry).unwrap());
    assert!(matches!(&reply, Some(Reply::PerRecord { rejected, .. }) if rejected.len() == 50), "{reply:?}");
}

#[test]
fn leader_limits_the_rejected_records_for_retries() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let [first, second] = [1, 2].map(|serial| {
        let missing = (0..100).map(|key: u64| patch_row(Patch::new(key).set("n", true))).collect();
        let body = patch_keys(missing, PayloadRules::default());
        Command {
            rejection_bytes_max: Some(14_000),
            ..Command::new(COLLECTION, Some(RequestId::new(1, serial)), body)
        }
    });
    replica.commit(&first);
    let reply = replica.commit(&second);
    assert_eq!(replica.commit(&second), reply);
    assert_eq!(replica.commit(&first), Reply::Rejected(Rejection::ResultForgotten { serial: 1 }));
}

#[test]
fn patch_by_filter_contains_its_rows_or_needs_steps() {
    let dir = tempfile::tempdir().unwrap();
    let mut leader = open(dir.path());
    let text = "x".repeat(1 << 19);
    let rows = (0..40).map(|n| stored(&Record::new(n as u64).field("n", n).field("text", text.as_str())));
    leader.commit_plain(Operation::Upsert(rows.collect::<Vec<_>>().into()));
    leader.use_objects(true);
    for (filter, carried) in [("n < 30", Some(30)), ("n < 40", None)] {
        let edit = Patch::new(0).set("m", 1).edit;
        let patch = FilterPatch { filter: text::parse(filter).unwrap(), edit, layout: 0 };
        let body = Operation::Patch(PatchTarget::Matching(patch, None), PayloadRules::default());
        let mut evaluator = leader.evaluator(None, body);
        evaluator.run().unwrap();
        let rows =
            evaluator.command.evaluation.unwrap().verdicts.into_values().flat_map(|verdict| verdict.row);
        assert_eq!((!evaluator.needs_steps).then(|| rows.count()), carried);
    }
}

#[test]
fn large_patches_contain_only_the_rows_that_fit() {
    let dir = tempfile::tempdir().unwrap();
    let mut leader = open(dir.path());
    let rows = (0..1_000).map(|key: u64| stored(&Record::new(key).field("n", 0)));
    leader.commit_plain(Operation::Upsert(rows.collect::<Vec<_>>().into()));
    leader.use_objects(true);
    for (bytes, carried) in [(10_000, 1_000..1_001), (30_000, 100..130), (40_000, 0..1)] {
        let patches = (0..1_000).map(|key: u64| patch_row(Patch::new(key).set("text", "x".repeat(bytes))));
        let target = PatchTarget::Keys(patches.collect(), PatchOptions::default(), Author::User);
        let mut evaluator = leader.evaluator(None, Operation::Patch(target, PayloadRules::default()));
        evaluator.run().unwrap();
        let verdicts = evaluator.command.evaluation.unwrap().verdicts.into_values();
        assert!(carried.contains(&verdicts.flat_map(|verdict| verdict.row).count()), "{bytes}");
    }
}
