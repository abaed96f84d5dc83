//! Compares replacements and versions with a plain model. The store stages segments, merges, lacks disk space
//! and loses power at random times, none of which may change a result.

use flotilla_index::Progress;
use flotilla_model::ids::{Epoch, PartitionId};
use flotilla_model::key_set::KeySet;
use flotilla_model::limits::SLOTS;
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Value;
use flotilla_model::schema::{Distance, IndexKind, Strategy, VectorSpec};
use flotilla_storage::row::StoredVector;
use flotilla_storage::{Fault, InPlace, RowDifference};
use flotilla_test_env::{Disk, PowerCut};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng as _};

use super::*;
use crate::machine::command::{PatchRow, PayloadRules};
use crate::machine::moves::{ImportBatch, ImportCursor, MoveStep};
use crate::machine::replacements::{AppliedReplacement, ReplacementStep};

const KEYS: u64 = 40;
const COMMANDS: usize = 200;

fn spec() -> CollectionSpec {
    let vectors =
        ["v", "w"].map(|name| (name.into(), VectorSpec::new(1, Distance::Dot, IndexKind::Flat))).into();
    CollectionSpec { name: "c".into(), partitions: 1, vectors, ..Default::default() }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Content {
    set: i64,
    value: i64,
    has_vector: bool,
}

impl Content {
    fn row(self, key: u64) -> StoredRow {
        let record = Record::new(key).field("set", self.set).field("value", self.value);
        // All versions share this vector, so that they can be patches.
        let record = record.vector("w", vec![key as f32]);
        let record = if self.has_vector { record.vector("v", vec![1.0]) } else { record };
        StoredRow::from_domain(&record, &spec()).unwrap()
    }
}

struct OpenReplacement {
    serial: u64,
    set: i64,
    sequence: u64,
    /// With whether the record is still the stored one.
    staged: BTreeMap<u64, (Content, bool)>,
    /// The keys whose last write since `Begin` is that of a user.
    newer: Vec<u64>,
}

#[derive(Default)]
struct Model {
    /// Each with its version.
    records: BTreeMap<u64, (Content, u64)>,
    open: Vec<OpenReplacement>,
    applied: Vec<AppliedReplacement>,
    /// The log index of the last write of each record, also by the server.
    write_indexes: BTreeMap<u64, LogIndex>,
    version_offset: u64,
    log: Vec<Bytes>,
}

impl Model {
    fn index(&self) -> LogIndex {
        self.log.len() as u64 + 1
    }

    fn push(&mut self, body: Operation) {
        let in_place = (!self.index().is_multiple_of(4)).then(|| InPlace::new(true));
        self.log.push(Command { in_place, ..Command::new(COLLECTION, None, body) }.encode().unwrap());
    }

    /// Writes or deletes a record.
    fn change(&mut self, key: u64, content: Option<Content>, is_user: bool) {
        for open in &mut self.open {
            open.staged.entry(key).and_modify(|(_, is_stored)| *is_stored = false);
            open.newer.retain(|other| *other != key);
            open.newer.extend((is_user && content.is_some()).then_some(key));
        }
        let version = self.index() + self.version_offset;
        self.write_indexes.insert(key, self.index());
        match content {
            Some(content) => self.records.insert(key, (content, version)),
            None => self.records.remove(&key),
        };
    }

    /// Receives all keys from a partition with a longer log.
    fn import(&mut self) {
        let id = 1;
        let fence = 900;
        let from = PartitionId(9);
        let area = KeySet::of(&Strategy::ConsistentHash, 0..SLOTS);
        self.push(Operation::Move(MoveStep::BeginImport {
            id,
            from,
            area,
            epoch: Epoch(1),
            begun: 1,
            fence,
        }));
        self.records.insert(1, (Content { set: 0, value: 0, has_vector: false }, 4));
        let rows = vec![StoredRow { version: 4, ..self.records[&1].0.row(1) }];
        self.version_offset = fence - self.index();
        self.push(Operation::Move(MoveStep::RaiseVersions { id, version_max: fence }));
        let batch = ImportBatch {
            id,
            fence,
            sequence: 1,
            rows,
            cursor: ImportCursor::Complete,
            ..Default::default()
        };
        self.push(Operation::Move(MoveStep::Import(batch)));
        self.push(Operation::Move(MoveStep::EndImport { id, is_committed: true }));
    }

    fn step(&mut self, random: &mut SmallRng) {
        let keys: Vec<u64> = (0..KEYS).filter(|_| random.random_ratio(1, 8)).collect();
        let position = random.random_range(0..3);
        let body = match random.random_range(0..20) {
            0..2 => {
                let content = Content {
                    set: random.random_range(0..2),
                    value: random.random_range(0..2),
                    has_vector: false,
                };
                keys.iter().for_each(|key| self.change(*key, Some(content), true));
                Operation::Upsert(keys.iter().map(|key| content.row(*key)).collect::<Vec<_>>().into())
            }
            2 => {
                keys.iter().for_each(|key| self.change(*key, None, true));
                Operation::Delete(DeleteTarget::Keys(keys.into_iter().map(Key::Number).collect()))
            }
            3..5 => self.fill(&keys),
            _ if position >= self.open.len() => {
                let open = OpenReplacement {
                    serial: self.index(),
                    set: random.random_range(0..2),
                    sequence: 0,
                    staged: BTreeMap::new(),
                    newer: Vec::new(),
                };
                let filter = Filter::Equal("set".into(), open.set.into());
                let begin = ReplacementStep::Begin {
                    id: (1, open.serial),
                    epoch: Epoch(1),
                    filter,
                    fields: BTreeMap::new(),
                };
                self.open.push(open);
                Operation::Replace(begin)
            }
            5 => Operation::Replace(ReplacementStep::Forget {
                ids: vec![(1, self.open.remove(position).serial)],
            }),
            6..8 => self.settle(position),
            _ => self.stage(position, &keys, random),
        };
        self.push(body);
    }

    fn fill(&mut self, keys: &[u64]) -> Operation {
        for key in keys {
            self.records.entry(*key).and_modify(|(content, _)| content.has_vector = true);
            self.write_indexes.insert(*key, self.index());
            let staged = self.open.iter_mut().filter_map(|open| open.staged.get_mut(key));
            staged.for_each(|(content, is_stored)| content.has_vector |= *is_stored);
        }
        let patches = keys.iter().map(|key| PatchRow {
            key: Key::Number(*key).to_bytes(),
            edit: PayloadEdit::default(),
            vectors: vec![StoredVector { ordinal: 0, norm: 1.0, values: vec![1.0] }],
            unset_vectors: Vec::new(),
            if_version: None,
        });
        Operation::Patch(
            PatchTarget::Keys(patches.collect(), PatchOptions::default(), Author::Server),
            PayloadRules::default(),
        )
    }

    fn stage(&mut self, position: usize, keys: &[u64], random: &mut SmallRng) -> Operation {
        let open = &mut self.open[position];
        let mut rows = Vec::new();
        for key in keys {
            let stored =
                self.records.get(key).filter(|(content, _)| content.set == open.set && random.random());
            let new =
                Content { set: open.set, value: random.random_range(0..100), has_vector: random.random() };
            open.staged.insert(*key, (stored.map_or(new, |(content, _)| *content), stored.is_some()));
            let difference = self.records.get(key).filter(|_| random.random()).map(|(content, version)| {
                let stored = StoredRow { version: *version, ..content.row(*key) };
                RowDifference::encode(
                    &stored,
                    self.write_indexes.get(key).copied().unwrap_or(0),
                    &new.row(*key),
                )
                .unwrap()
            });
            rows.push(stored.map_or_else(
                || difference.unwrap_or_else(|| new.row(*key)),
                |(_, version)| StoredRow::of_key(Key::Number(*key).to_bytes(), *version),
            ));
        }
        open.sequence += 1;
        Operation::Replace(ReplacementStep::Stage { id: (1, open.serial), sequence: open.sequence, rows })
    }

    fn settle(&mut self, position: usize) -> Operation {
        let open = self.open.remove(position);
        let id = (1, open.serial);
        let mut applied = AppliedReplacement { id, index: self.index(), ..Default::default() };
        for key in 0..KEYS {
            let stored = self.records.get(&key).map(|(content, _)| *content);
            match open.staged.get(&key) {
                Some((_, true)) => applied.unchanged += 1,
                None if stored.is_none_or(|content| content.set != open.set) => {}
                _ if open.newer.contains(&key) => applied.kept += 1,
                Some((content, false)) => {
                    applied.written += 1;
                    applied.inserted += u64::from(stored.is_none());
                    self.change(key, Some(*content), false);
                }
                None => {
                    applied.removed += 1;
                    self.change(key, None, false);
                }
            }
        }
        self.applied.push(applied);
        Operation::Replace(ReplacementStep::Settle { id, generation: self.applied.len() as u64 })
    }
}

/// Opens the replica and replays the log.
fn restart(dir: &Path, log: &[Bytes]) -> TestMachine {
    let options = Options { seal_rows: 8, stage_rows: 16, fan_in: 2, ..Options::default() };
    let mut replica = open_with(dir, spec(), options);
    let durable = replica.store.durable_index();
    for (index, command) in (1..).zip(log).skip(durable as usize) {
        replica.machine.apply(index, command).unwrap();
        replica.publish(index);
    }
    replica
}

fn assert_equal(replica: &TestMachine, model: &Model, context: &str) {
    let view = replica.store.view();
    let mut records = BTreeMap::new();
    for segment in view.segments() {
        for row in segment.live_rows() {
            let record = view.stored(segment, row).unwrap().to_domain(&spec(), segment.version(row)).unwrap();
            let (Key::Number(key), Value::Int(set), Value::Int(value)) =
                (&record.key, &record.payload["set"], &record.payload["value"])
            else {
                panic!("{context}: {record:?}")
            };
            let content = Content { set: *set, value: *value, has_vector: record.vectors.contains_key("v") };
            assert_eq!(view.stored(segment, row).unwrap(), content.row(*key), "{context}");
            assert_eq!(records.insert(*key, (content, record.version)), None, "{context}");
        }
    }
    assert_eq!(records, model.records, "{context}");
    assert_eq!(replica.machine.published_state().replaces.borrow().done[..], model.applied, "{context}");
    assert_eq!(recount(&view).unwrap(), view.digest(), "{context}");
}

/// Runs one step of background work, which can fail because of the disk.
fn work(store: &Store, random: &mut SmallRng) -> Result<(), Fault> {
    store.fold_patches(std::time::Duration::MAX, &Progress::new())?;
    store.merge_layers(true, &Progress::new())?;
    if random.random_ratio(2, 3) { store.seal().map(drop) } else { store.compact(&Progress::new()).map(drop) }
}

/// Returns the number of commands after which segments were staged.
fn run(seed: u64) -> usize {
    let mut random = SmallRng::seed_from_u64(seed);
    let disk = Disk::mount(format!("/simulated/replacement-model-{seed}"), seed);
    let mut dir = disk.root().join("p");
    let mut model = Model::default();
    if seed.is_multiple_of(2) {
        model.import();
    }
    let mut replica = restart(&dir, &model.log);
    let mut staged_count = 0;
    while model.log.len() < COMMANDS {
        let index = model.index();
        let context = format!("seed {seed}, log index {index}");
        model.step(&mut random);
        let fault = random.random_range(0..40);
        match fault {
            0 | 1 => disk.stop_after(random.random_range(1..60)),
            2..6 => disk.set_free_bytes(Some(0)),
            _ => {}
        }
        let reply = replica.machine.apply(index, model.log.last().unwrap());
        disk.set_free_bytes(None);
        assert!(!matches!(reply, Ok(Reply::Rejected(_))), "{context}: {reply:?}");
        let result = reply.and_then(|_| {
            replica.publish(index);
            assert_eq!(replica.store.live(), model.records.len() as u64, "{context}");
            work(&replica.store, &mut random)
        });
        if fault < 2 {
            drop(replica);
            disk.cut_power(if random.random() { PowerCut::Clean } else { PowerCut::Torn });
            replica = restart(&dir, &model.log);
        } else if fault == 6 {
            // Continues from a Raft snapshot.
            let snapshot = disk.root().join(index.to_string());
            replica.store.link_into(&snapshot).unwrap();
            dir = snapshot;
            replica = restart(&dir, &model.log);
        } else {
            result.unwrap();
        }
        assert_equal(&replica, &model, &context);
        staged_count += usize::from(replica.store.status().staged_bytes > 0);
    }
    let ids = model.open.iter().map(|open| (1, open.serial)).collect();
    while replica.store.seal().unwrap().is_some() {}
    replica.apply(model.index(), Operation::Replace(ReplacementStep::Forget { ids }));
    replica.publish(model.index());
    replica.store.seal().unwrap();
    let folders =
        flotilla_env::fs::read_dir(&dir).unwrap().into_iter().filter(|name| name.starts_with("seg-"));
    let sealed = replica.store.segment_summaries().into_iter().filter_map(|segment| segment.number);
    assert_eq!(folders.count(), sealed.count(), "seed {seed}: staged segments remain");
    drop(replica);
    disk.remove();
    staged_count
}

#[test]
fn replacements_equal_the_model_despite_faults() {
    let seeds = if std::env::var_os("FLOTILLA_TEST_LONG").is_some() { 200 } else { 6 };
    let staged_count: usize = (0..seeds).map(run).sum();
    assert!(staged_count > COMMANDS, "segments were staged after only {staged_count} commands");
}
