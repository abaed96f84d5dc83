//! Compares random sequences of writes that are decided record by record with a simple model.
//!
//! Two state machines apply the same log, but end their batches, seal, merge and restart at different times.
//! Each reply must equal that of the model, repeated requests must return their first reply, and both
//! machines must end with the same records.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_index::Progress;
use flotilla_model::patch::{Patch, PayloadEdit, ValueUpdates};
use flotilla_model::record::{Payload, Value};
use flotilla_model::schema::FieldType;
use flotilla_storage::InPlace;
use flotilla_storage::test_data::TestRandom;

use super::*;
use crate::machine::RequestId;
use crate::machine::command::{PatchRow, PayloadRules, WriteCondition};

/// The model: version, payload and expiry time of each key.
#[derive(Clone, Debug, Default)]
struct WriteModel(BTreeMap<Key, (LogIndex, Payload, Option<u64>)>);

/// A record to write: its key, its number, and its expiry time.
type NewRecord = (Key, i64, Option<u64>);

/// A command in the form that the model uses.
#[derive(Clone, Debug)]
enum ModelCommand {
    Upsert(Vec<NewRecord>),
    If(Vec<(WriteCondition, NewRecord)>),
    Delete(Vec<Key>),
    /// Deletes the records with this number.
    DeleteEqual(i64),
    Patch(Vec<Patch>),
    /// Changes the records with this number.
    PatchEqual(i64, PayloadEdit),
    /// Deletes those of the keys that expire up to this time.
    Expire(u64, Vec<Key>),
}

/// Most payloads are large enough for patches in place.
fn payload(n: i64) -> Payload {
    let large = (n % 5 != 0).then(|| ("large".to_owned(), "x".repeat(1_200).into()));
    [("n".to_owned(), n.into())].into_iter().chain(large).collect()
}

/// Returns the payload after the edit; `None` if the edit fails or `n` is not an integer afterwards.
fn edited(before: &Payload, edit: &PayloadEdit, updates: &ValueUpdates) -> Option<Payload> {
    let mut after = before.clone();
    edit.apply(&mut after).ok()?;
    updates.apply(&mut after, Some(&rules().fields)).ok()?;
    after.get("n").is_none_or(|n| matches!(n, Value::Int(_) | Value::Null)).then_some(after)
}

fn is_number(payload: &Payload, n: i64) -> bool {
    payload.get("n") == Some(&Value::Int(n))
}

/// Rejected records as (position, existing version).
type ModelRejections = Vec<(u32, LogIndex)>;

/// The compared part of a reply: the numbers of written and of inserted records, and the rejected ones.
type ModelReply = (u64, u64, ModelRejections);

impl WriteModel {
    fn reply(&mut self, index: LogIndex, command: &ModelCommand) -> ModelReply {
        let before = self.0.len();
        let (written, rejected) = self.apply(index, command);
        (written, self.0.len().saturating_sub(before) as u64, rejected)
    }

    fn apply(&mut self, index: LogIndex, command: &ModelCommand) -> (u64, ModelRejections) {
        match command {
            ModelCommand::Upsert(rows) => {
                let keys: BTreeSet<&Key> = rows.iter().map(|(key, ..)| key).collect();
                rows.iter().for_each(|row| self.put(index, row));
                (keys.len() as u64, Vec::new())
            }
            ModelCommand::If(rows) => {
                let mut rejected = Vec::new();
                for (position, (condition, row)) in (0..).zip(rows) {
                    let present = self.0.get(&row.0).map(|(version, ..)| *version);
                    let is_met = match condition {
                        WriteCondition::Absent => present.is_none(),
                        WriteCondition::Present => present.is_some(),
                        WriteCondition::Any => true,
                        WriteCondition::Version(version) => {
                            present.is_some_and(|present| present == *version)
                        }
                    };
                    if is_met {
                        self.put(index, row);
                    } else {
                        rejected.push((position, present.unwrap_or(0)));
                    }
                }
                ((rows.len() - rejected.len()) as u64, rejected)
            }
            ModelCommand::Delete(keys) => {
                let deleted = keys.iter().filter(|key| self.0.remove(key).is_some()).count();
                (deleted as u64, Vec::new())
            }
            ModelCommand::DeleteEqual(n) => {
                let before = self.0.len();
                self.0.retain(|_, (_, payload, _)| !is_number(payload, *n));
                ((before - self.0.len()) as u64, Vec::new())
            }
            ModelCommand::Patch(patches) => {
                let mut rejected = Vec::new();
                for (position, patch) in (0..).zip(patches) {
                    let present = self.0.get_mut(&patch.key);
                    let version = present.as_ref().map_or(0, |(version, ..)| *version);
                    let is_applicable =
                        version != 0 && patch.if_version.is_none_or(|wanted| wanted == version);
                    let after = present.as_ref().filter(|_| is_applicable);
                    let after =
                        after.and_then(|(_, payload, _)| edited(payload, &patch.edit, &patch.updates));
                    match (present, after) {
                        (Some(present), Some(after)) => {
                            present.0 = index;
                            present.1 = after;
                        }
                        _ => rejected.push((position, version)),
                    }
                }
                ((patches.len() - rejected.len()) as u64, rejected)
            }
            ModelCommand::PatchEqual(n, edit) => {
                let mut patched = 0;
                let mut rejected = Vec::new();
                let matching = self.0.values_mut().filter(|(_, payload, _)| is_number(payload, *n));
                for (version, payload, _) in matching {
                    match edited(payload, edit, &ValueUpdates::default()) {
                        Some(after) => {
                            *version = index;
                            *payload = after;
                            patched += 1;
                        }
                        None => rejected.push((0, *version)),
                    }
                }
                (patched, rejected)
            }
            ModelCommand::Expire(until, keys) => {
                let is_due = |key: &Key| {
                    self.0
                        .get(key)
                        .is_some_and(|(.., expires_at)| expires_at.is_some_and(|time| time <= *until))
                };
                let due: Vec<Key> = keys.iter().filter(|key| is_due(key)).cloned().collect();
                let deleted = due.iter().filter(|key| self.0.remove(key).is_some()).count();
                (deleted as u64, Vec::new())
            }
        }
    }
}

impl WriteModel {
    fn put(&mut self, index: LogIndex, (key, n, expires_at): &NewRecord) {
        self.0.insert(key.clone(), (index, payload(*n), *expires_at));
    }

    fn due(&self, until: u64) -> Vec<Key> {
        let is_due = |expires_at: Option<u64>| expires_at.is_some_and(|time| time <= until);
        self.0
            .iter()
            .filter(|(_, (.., expires_at))| is_due(*expires_at))
            .map(|(key, _)| key.clone())
            .collect()
    }
}

fn row((key, n, expires_at): &NewRecord) -> StoredRow {
    let record = Record { expires_at_ms: *expires_at, payload: payload(*n), ..Record::new(key.clone()) };
    StoredRow::from_domain(&record, &CollectionSpec::default()).unwrap()
}

fn body(command: &ModelCommand) -> Operation {
    match command {
        ModelCommand::Upsert(rows) => Operation::Upsert(rows.iter().map(row).collect::<Vec<_>>().into()),
        ModelCommand::If(rows) => {
            upsert_if(rows.iter().map(|(condition, new)| (*condition, row(new))).collect())
        }
        ModelCommand::Delete(keys) => Operation::Delete(DeleteTarget::Keys(keys.clone())),
        ModelCommand::DeleteEqual(n) => {
            let filter = Filter::Equal("n".into(), (*n).into());
            Operation::Delete(DeleteTarget::Matching { filter, fields: BTreeMap::new(), layout: 0 })
        }
        ModelCommand::Patch(patches) => {
            let row = |patch: &Patch| PatchRow {
                key: patch.key.to_bytes(),
                edit: patch.edit.clone(),
                vectors: Vec::new(),
                unset_vectors: Vec::new(),
                if_version: patch.if_version,
            };
            let updates = patches.iter().map(|patch| patch.updates.clone()).enumerate();
            let updates = updates.filter(|(_, updates)| !updates.is_empty()).collect();
            patch_keys(patches.iter().map(row).collect(), PayloadRules { updates, ..rules() })
        }
        ModelCommand::PatchEqual(n, edit) => {
            let filter = Filter::Equal("n".into(), (*n).into());
            Operation::Patch(
                PatchTarget::Matching(FilterPatch { filter, edit: edit.clone(), layout: 0 }, None),
                rules(),
            )
        }
        ModelCommand::Expire(until_ms, keys) => {
            Operation::Expire { until_ms: *until_ms, keys: keys.iter().map(Key::to_bytes).collect() }
        }
    }
}

fn rules() -> PayloadRules {
    PayloadRules { fields: [("n".to_owned(), FieldType::Integer)].into(), ..PayloadRules::default() }
}

fn model_reply(reply: &Reply) -> ModelReply {
    match reply {
        Reply::Written { affected, inserted, .. } => (*affected, *inserted, Vec::new()),
        Reply::PerRecord { affected, inserted, rejected, .. } => {
            let rejected = rejected.iter().map(|(position, record)| (*position, record.version));
            (*affected, *inserted, rejected.collect())
        }
        other => panic!("{other:?}"),
    }
}

/// A replica with a small store that is reopened repeatedly.
struct TestReplica {
    dir: tempfile::TempDir,
    open: Option<TestMachine>,
    applied: LogIndex,
}

impl TestReplica {
    fn new() -> TestReplica {
        let dir = tempfile::tempdir().unwrap();
        let open = Some(open(dir.path()));
        TestReplica { dir, open, applied: 0 }
    }

    fn test_machine(&mut self) -> &mut TestMachine {
        self.open.as_mut().unwrap()
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Reply {
        self.applied = index;
        self.test_machine().machine.apply(index, &Bytes::copy_from_slice(command)).unwrap()
    }

    /// Runs a random operation that only affects this replica.
    fn run_random_operation(&mut self, rng: &mut TestRandom, log: &[(Bytes, Reply)]) {
        let applied = self.applied;
        match rng.below(12) {
            0..=3 => self.test_machine().publish(applied),
            4..=5 => {
                self.test_machine().publish(applied);
                let machine = self.test_machine();
                machine.signals.freeze_wanted.store(true, std::sync::atomic::Ordering::SeqCst);
                machine.machine.checkpoint().unwrap();
                machine.store.seal().unwrap();
            }
            6 => drop(self.test_machine().store.compact(&Progress::new()).unwrap()),
            7 => self.restart(log),
            8 => drop(
                self.test_machine().store.fold_patches(std::time::Duration::MAX, &Progress::new()).unwrap(),
            ),
            _ => {}
        }
    }

    /// Reopens the store and replays the rest of the log. Every reply must be the same as before.
    fn restart(&mut self, log: &[(Bytes, Reply)]) {
        self.open = None;
        let mut opened = open(self.dir.path());
        let durable = opened.store.durable_index();
        for (index, (command, reply)) in (1..).zip(log).filter(|(index, _)| *index > durable) {
            assert_eq!(opened.machine.apply(index, command).unwrap(), *reply, "replay of {index}");
        }
        opened.publish(self.applied);
        self.open = Some(opened);
    }

    fn stored_records(&mut self) -> BTreeMap<Key, (LogIndex, Payload, Option<u64>)> {
        let applied = self.applied;
        self.test_machine().publish(applied);
        let view = self.test_machine().store.view();
        let segments: Vec<&dyn flotilla_storage::SegmentView> = view.segments().collect();
        let rows = flotilla_query::scan(&segments, None, &Default::default(), usize::MAX).unwrap().0;
        let decode = |(key, segment, row): flotilla_query::PageRow| {
            let segment = segments[segment];
            let payload = segment.payload(row).unwrap();
            let expires_at = segment.expires_at_ms(row).unwrap();
            assert_eq!(segment.stored(row).unwrap().expires_at_ms(), expires_at);
            (key, (segment.version(row), payload, expires_at))
        };
        rows.into_iter().map(decode).collect()
    }
}

fn key(rng: &mut TestRandom) -> Key {
    Key::Number(rng.below(12) as u64)
}

/// Returns a random edit. Some edits fail, or violate the type of `n`.
fn edit(rng: &mut TestRandom) -> PayloadEdit {
    let patch = Patch::new(0);
    match rng.below(6) {
        0 => patch.set("n", rng.below(20) as i64),
        1 => patch.set("n", "text"),
        2 => patch.set("n.below", 1),
        3 => patch.set("deep.a", rng.below(3) as i64).unset("deep.b"),
        4 => patch.set("deep", rng.below(3) as i64).unset("n"),
        _ => patch.set("deep.b.c", true).unset("list.x"),
    }
    .edit
}

fn random_command(rng: &mut TestRandom, model: &WriteModel) -> ModelCommand {
    let rows = 1 + rng.below(5);
    let n = |rng: &mut TestRandom| rng.below(20) as i64;
    let condition = |rng: &mut TestRandom, key: &Key| match rng.below(4) {
        0 => WriteCondition::Absent,
        1 => WriteCondition::Present,
        2 => WriteCondition::Version(1 + rng.below(50) as u64),
        _ => {
            model.0.get(key).map_or(WriteCondition::Absent, |(version, ..)| WriteCondition::Version(*version))
        }
    };
    let new = |rng: &mut TestRandom| {
        let expires_at = rng.one_in(2).then(|| 1 + rng.below(200) as u64);
        (key(rng), n(rng), expires_at)
    };
    match rng.below(13) {
        // Includes keys that have not expired: the leader's clock may be ahead, and records may have been
        // rewritten.
        11 => {
            let until = rng.below(200) as u64;
            ModelCommand::Expire(until, (0..12).map(Key::Number).filter(|_| rng.one_in(2)).collect())
        }
        8 | 9 => {
            let patch = |rng: &mut TestRandom| {
                let patch = match rng.below(6) {
                    0 => Patch::new(key(rng)).increment("n", 1).increment("deep.a", -1),
                    1 => Patch::new(key(rng)).add("list", [n(rng) % 3]).remove("list", [n(rng) % 3]),
                    _ => Patch { edit: edit(rng), ..Patch::new(key(rng)) },
                };
                match (rng.below(4), model.0.get(&patch.key)) {
                    (0, Some((version, ..))) => patch.if_version(*version),
                    (1, _) => patch.if_version(1 + rng.below(50) as u64),
                    _ => patch,
                }
            };
            ModelCommand::Patch((0..rows).map(|_| patch(rng)).collect())
        }
        10 => ModelCommand::PatchEqual(n(rng), edit(rng)),
        0 => ModelCommand::Upsert((0..rows).map(|_| new(rng)).collect()),
        1 => ModelCommand::Delete((0..rows).map(|_| key(rng)).collect()),
        2 => ModelCommand::DeleteEqual(n(rng)),
        _ => {
            let row = |rng: &mut TestRandom| {
                let new = new(rng);
                (condition(rng, &new.0), new)
            };
            ModelCommand::If((0..rows).map(|_| row(rng)).collect())
        }
    }
}

#[test]
#[ignore = "slow"]
fn random_writes_match_model_on_all_replicas() {
    let mut rejections = 0;
    let mut retries = 0;
    let seeds = if std::env::var_os("FLOTILLA_TEST_LONG").is_some() { 10 } else { 4 };
    for seed in 0..seeds as u64 {
        let mut rng = TestRandom::new(seed);
        let mut model = WriteModel::default();
        let mut log = Vec::new();
        let mut requests = Vec::<(ModelCommand, RequestId, ModelReply)>::new();
        let mut replicas = [TestReplica::new(), TestReplica::new()];
        for index in 1..=120 {
            let repeated = (rng.one_in(5) && !requests.is_empty()).then(|| rng.below(requests.len()));
            let (model_command, request, expected) = match repeated {
                Some(position) => requests[position].clone(),
                None => {
                    let model_command = random_command(&mut rng, &model);
                    let expected = model.reply(index, &model_command);
                    (model_command, RequestId::new(1, index), expected)
                }
            };
            retries += usize::from(repeated.is_some());
            rejections += expected.2.len();
            // The worker's commands do not belong to a client request and are not repeated.
            let is_client_request = !matches!(model_command, ModelCommand::Expire(..));
            let request = is_client_request.then_some(request);
            let in_place = (index % 4 != 0).then(|| InPlace { reads_rows: true, ..InPlace::default() });
            let command = || Command {
                in_place: in_place.clone(),
                ..Command::new(COLLECTION, request, body(&model_command))
            };
            let bytes = command().encode().unwrap();
            assert_eq!(Command::decode(&bytes), Ok(command()));
            let replies = replicas.each_mut().map(|replica| replica.apply(index, &bytes));
            assert_eq!(replies[0], replies[1], "seed {seed}, {index}: {model_command:?}");
            assert_eq!(model_reply(&replies[0]), expected, "seed {seed}, {index}: {model_command:?}");
            let [reply, _] = replies;
            log.push((bytes, reply));
            if let Some(request) = request.filter(|_| repeated.is_none()) {
                requests.push((model_command, request, expected));
            }
            replicas.iter_mut().for_each(|replica| replica.run_random_operation(&mut rng, &log));
            let until = rng.below(200) as u64;
            for replica in &mut replicas {
                let due = replica.test_machine().store.expired_keys(until, usize::MAX, usize::MAX).unwrap();
                assert_eq!(due, model.due(until).iter().map(Key::to_bytes).collect::<Vec<_>>());
                let few = replica.test_machine().store.expired_keys(until, 2, usize::MAX).unwrap();
                assert_eq!(few.len(), due.len().min(2));
            }
        }
        let digests = replicas.each_mut().map(|replica| {
            assert_eq!(replica.stored_records(), model.0, "seed {seed}");
            replica.test_machine().store.digest()
        });
        assert_eq!(digests[0], digests[1]);
    }
    assert!(
        rejections > 30 * seeds && retries > 10 * seeds,
        "too few rejections or retries: {rejections} {retries}"
    );
}
