//! A simulated cluster: partitions with real state machines and stores but logs in memory, a placement map
//! instead of the meta group, and clients that route like the router. Everything runs on one task, in an
//! order drawn from a seed. Other events occur before and after each step of a slot move, and some steps
//! fail, with or without taking effect.

mod clients;

use std::collections::BTreeMap;
use std::sync::Arc;

use clients::PendingWrite;
use flotilla_index::Progress;
use flotilla_model::filter::{Bounds, CompiledFilter, Filter};
use flotilla_model::ids::{CollectionId, Epoch, LogIndex, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap, SlotMove};
use flotilla_model::record::{Key, Record, Value};
use flotilla_model::schema::{CollectionSpec, Distance, FieldType, IndexKind, Strategy as Slots, VectorSpec};
use flotilla_proto::api_error::ApiError;
use flotilla_query::{KeyMask, PartitionSearch};
use flotilla_storage::store::{Options, Store};
use flotilla_storage::{SegmentView, View};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::Ownership;
use super::super::ownership::OwnershipState;
use crate::machine::command::{Command, Operation};
use crate::machine::moves::{ImportCursor, MoveStep, PublishedState};
use crate::machine::{Evaluator, Machine as _, PartitionMachine, Rejection, Reply, RequestId, WorkerSignals};
use crate::worker::slot_moves::{MoveContext, MoveSource, MoveTarget, StepError, StepResult};

pub const COLLECTION: CollectionId = CollectionId::from_u128(77);
pub const KEYS: u64 = 90;

fn spec(strategy: Slots) -> CollectionSpec {
    let v = VectorSpec::new(2, Distance::Euclidean, IndexKind::Flat);
    CollectionSpec {
        name: "c".into(),
        vectors: [("v".to_owned(), v)].into(),
        fields: [("n".to_owned(), FieldType::Integer)].into(),
        partitions: 3,
        strategy,
        ..Default::default()
    }
}

/// A partition. Its folder and its log survive crashes.
pub struct SimulatedPartition {
    id: PartitionId,
    spec: Arc<CollectionSpec>,
    folder: tempfile::TempDir,
    log: Vec<bytes::Bytes>,
    running: Option<OpenPartition>,
    /// The placement map that this node has applied.
    map: PlacementMap,
    ownership: OwnershipState,
}

struct OpenPartition {
    machine: PartitionMachine,
    store: Arc<Store>,
    signals: WorkerSignals,
}

impl SimulatedPartition {
    fn new(id: u64, spec: &CollectionSpec, map: &PlacementMap) -> SimulatedPartition {
        let folder = tempfile::tempdir().unwrap();
        let spec = Arc::new(spec.clone());
        let map = map.clone();
        let mut partition = SimulatedPartition {
            id: PartitionId(id),
            spec,
            folder,
            log: vec![],
            running: None,
            map,
            ownership: OwnershipState::default(),
        };
        partition.open();
        partition
    }

    fn open(&mut self) {
        self.running = None;
        let options = Options { seal_rows: 25, graph_rows_min: 1_000, fan_in: 2, ..Options::default() };
        let (store, restored) = Store::open(self.folder.path(), self.spec.clone(), options).unwrap();
        let store = Arc::new(store);
        let signals = WorkerSignals::default();
        let from = restored.applied;
        let machine = PartitionMachine::new(COLLECTION, store.clone(), restored, signals.clone()).unwrap();
        self.running = Some(OpenPartition { machine, store, signals });
        for index in from + 1..=self.log.len() as u64 {
            self.apply(index);
        }
    }

    fn running(&mut self) -> &mut OpenPartition {
        self.running.as_mut().unwrap()
    }

    fn apply(&mut self, index: LogIndex) -> Reply {
        let command = self.log[index as usize - 1].clone();
        let machine = &mut self.running().machine;
        let reply = machine.apply(index, &command).unwrap();
        machine.publish(index, index.to_le_bytes().to_vec()).unwrap();
        reply
    }

    pub fn propose(&mut self, request: Option<RequestId>, body: Operation) -> Reply {
        let command = Command::new(COLLECTION, request, body);
        if !command.body.needs_evaluation() {
            return self.commit(command.encode().unwrap());
        }
        let mut evaluator = Evaluator::new(command, self.running().store.clone(), self.published_state());
        evaluator.run().unwrap();
        self.commit(evaluator.command.encode().unwrap())
    }

    fn commit(&mut self, entry: bytes::Bytes) -> Reply {
        self.log.push(entry);
        self.apply(self.log.len() as u64)
    }

    fn run_background_work(&mut self, level: usize) {
        let running = self.running();
        running.signals.freeze_wanted.store(level > 0, std::sync::atomic::Ordering::SeqCst);
        running.machine.checkpoint().unwrap();
        running.store.seal().unwrap();
        if level > 1 {
            running.store.compact(&Progress::new()).unwrap();
        }
    }

    pub fn published_state(&mut self) -> Arc<PublishedState> {
        self.running().machine.published_state()
    }

    pub fn view(&mut self) -> View {
        self.running().store.view()
    }

    /// Like the node's check of a request: returns the ownership at the caller's epoch, or an error if the
    /// epoch is stale.
    fn owned(&mut self, caller: &PlacementMap, newest: &PlacementMap) -> Result<Ownership, ApiError> {
        if self.map.epoch < caller.epoch {
            self.map = newest.clone();
        }
        let placement = self.map.collections.first().unwrap();
        let ownership = Ownership::of(placement, self.id);
        if placement.epoch > caller.epoch { Err(ownership.stale()) } else { Ok(ownership) }
    }
}

pub struct SimulatedCluster {
    pub rng: Mutex<SmallRng>,
    pub partitions: Mutex<Vec<SimulatedPartition>>,
    pub map: Mutex<PlacementMap>,
    model: Mutex<BTreeMap<Key, i64>>,
    waiting: Mutex<Vec<PendingWrite>>,
    acknowledged: Mutex<Vec<PendingWrite>>,
    serials: Mutex<u64>,
    /// One in this many steps of a slot move fails; 0 for none.
    pub faults: Mutex<u32>,
    pub reads: Mutex<u64>,
}

pub fn key(number: u64) -> Key {
    if number.is_multiple_of(3) { Key::Text(format!("k{number:03}")) } else { Key::Number(number) }
}

impl SimulatedCluster {
    pub fn new(seed: u64, is_range: bool) -> Arc<SimulatedCluster> {
        let strategy = if is_range {
            Slots::Range { splits: vec![key(20), key(50), key(80), key(30), key(60)] }
        } else {
            Slots::ConsistentHash
        };
        let strategy = match strategy {
            Slots::Range { mut splits } => {
                splits.sort();
                Slots::Range { splits }
            }
            other => other,
        };
        let spec = spec(strategy);
        let partitions = (1..=3).map(|id| Partition::new(PartitionId(id), vec![NodeId(1)])).collect();
        let slots = vec![0; spec.strategy.slots()];
        let placement = CollectionPlacement {
            id: COLLECTION,
            spec: spec.clone(),
            epoch: Epoch(1),
            partitions,
            slots: slots.into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        let map = PlacementMap { epoch: Epoch(1), collections: [placement].into(), ..Default::default() };
        let partitions = (1..=3).map(|id| SimulatedPartition::new(id, &spec, &map)).collect();
        Arc::new(SimulatedCluster {
            rng: Mutex::new(SmallRng::seed_from_u64(seed)),
            partitions: Mutex::new(partitions),
            map: Mutex::new(map),
            model: Mutex::default(),
            waiting: Mutex::default(),
            acknowledged: Mutex::default(),
            serials: Mutex::new(0),
            faults: Mutex::new(0),
            reads: Mutex::new(0),
        })
    }

    pub fn random_below(&self, n: u64) -> u64 {
        self.rng.lock().random_range(0..n)
    }

    fn one_in(&self, n: u64) -> bool {
        self.random_below(n) == 0
    }

    fn change(&self, change: impl FnOnce(&mut CollectionPlacement)) {
        let mut map = self.map.lock();
        map.epoch.0 += 1;
        let epoch = map.epoch;
        let placement = &mut map.collections.first_mut().unwrap();
        placement.epoch = epoch;
        change(placement);
    }

    /// Splits a range. Both parts keep the owner, and later slots are renumbered.
    pub fn split(&self) {
        let split_key = key(self.random_below(KEYS));
        self.change(|placement| {
            let Slots::Range { splits } = &mut placement.spec.strategy else { return };
            if let Err(position) = splits.binary_search(&split_key) {
                splits.insert(position, split_key);
                let owner = placement.slots[position];
                placement.slots.insert(position, owner);
            }
        });
    }

    /// Begins to move some slots of a random partition to another one.
    pub fn start_move(&self, id: u64) {
        let slots = self.map.lock().collections.first().unwrap().slots.clone();
        let from = slots[self.random_below(slots.len() as u64) as usize];
        let to = (u64::from(from) + 1 + self.random_below(2)) % 3;
        let owned = slots.iter().zip(0_u16..).filter(|(owner, _)| **owner == from).map(|(_, slot)| slot);
        let mut chosen: Vec<u16> = owned.filter(|_| self.one_in(2)).collect();
        if chosen.is_empty() {
            chosen = vec![slots.iter().position(|owner| *owner == from).unwrap() as u16];
        }
        let from = PartitionId(u64::from(from) + 1);
        let to = PartitionId(to + 1);
        self.change(|placement| placement.slot_move = Some(SlotMove { id, from, to, slots: chosen }));
    }

    pub fn abort(&self) {
        self.change(|placement| placement.slot_move = None);
    }

    fn commit(&self, id: u64) -> Result<(), ApiError> {
        if self.map.lock().collections.first().unwrap().slot_move.as_ref().is_none_or(|m| m.id != id) {
            return Err(ApiError::Aborted("the move does not exist".into()));
        }
        self.change(|placement| {
            let moved = placement.slot_move.take().unwrap();
            let to = placement.partitions.iter().position(|p| p.id == moved.to).unwrap();
            moved.slots.iter().for_each(|slot| placement.slots[usize::from(*slot)] = to as u16);
        });
        Ok(())
    }

    // ---- events between the steps of a slot move

    pub fn run_random_events(&self) {
        for _ in 0..self.random_below(3) {
            match self.random_below(13) {
                0..5 => self.write(),
                5 => self.repeat_acknowledged_write(),
                6 => self.partitions.lock()[self.random_below(3) as usize].open(),
                7 => {
                    let level = self.random_below(3) as usize;
                    self.partitions.lock()[self.random_below(3) as usize].run_background_work(level);
                }
                8 => {
                    let newest = self.map.lock().clone();
                    self.partitions.lock()[self.random_below(3) as usize].map = newest;
                }
                9 => self.resend_waiting(),
                10 => self.expire(),
                _ => self.read(),
            }
        }
    }

    /// Returns the placement map of a router: the newest one, or one that a node still uses.
    fn router_map(&self) -> PlacementMap {
        let index = self.random_below(9) as usize;
        match self.partitions.lock().get(index) {
            Some(partition) => partition.map.clone(),
            None => self.map.lock().clone(),
        }
    }

    /// Reads all records at one epoch with every kind of read. Returns early if a partition rejects the epoch
    /// as stale.
    fn read(&self) {
        let caller = self.router_map();
        let newest = self.map.lock().clone();
        let mut results = ReadResults::default();
        for index in 0..3 {
            let partition = &mut self.partitions.lock()[index];
            let Ok(ownership) = partition.owned(&caller, &newest) else { return };
            if results.read(partition, &ownership).is_none() {
                return;
            }
        }
        *self.reads.lock() += 1;
        results.compare(&self.model.lock());
    }

    /// Like [`SimulatedCluster::read`], but no partition may reject the epoch as stale.
    pub fn read_all(&self) {
        let newest = self.map.lock().clone();
        self.partitions.lock().iter_mut().for_each(|partition| partition.map = newest.clone());
        let before = *self.reads.lock();
        self.read();
        assert_eq!(*self.reads.lock(), before + 1, "a partition rejects the newest epoch");
        // The stores must not contain other rows either.
        let map = self.map.lock().clone();
        let model = self.model.lock();
        for partition in &mut *self.partitions.lock() {
            let area = map.collections.first().unwrap().owned_keys(partition.id);
            let expected = model.keys().filter(|key| area.contains(&key.to_bytes())).count();
            assert_eq!(partition.view().live(), expected as u64, "partition {}", partition.id);
        }
    }

    /// Returns the fault of a step: `None` if it succeeds, otherwise whether the step takes effect despite
    /// the error.
    fn fault(&self) -> Option<bool> {
        let faults = u64::from(*self.faults.lock());
        (faults > 0 && self.one_in(faults)).then(|| self.one_in(2))
    }

    /// Runs one step of a slot move, with other events before and after it.
    fn run_step<T>(&self, step: impl FnOnce() -> Result<T, ApiError>) -> Result<T, ApiError> {
        self.run_random_events();
        let error = || ApiError::Unavailable("lost".into());
        let result = match self.fault() {
            None => step(),
            Some(false) => return Err(error()),
            Some(true) => step().and(Err(error())),
        };
        self.run_random_events();
        result
    }

    fn step_at<T>(
        &self,
        index: usize,
        step: MoveStep,
        read: impl FnOnce(&mut SimulatedPartition, LogIndex) -> T,
    ) -> StepResult<T> {
        self.run_step(|| {
            let partition = &mut self.partitions.lock()[index];
            match partition.propose(None, Operation::Move(step)) {
                Reply::Written { log_index, .. } => Ok(Ok(read(partition, log_index))),
                Reply::Rejected(Rejection::Step(rejection)) => Ok(Err(rejection)),
                other => panic!("{other:?}"),
            }
        })?
        .map_err(StepError::Rejected)
    }
}

fn record(key: Key, n: i64) -> Record {
    let expires_at_ms = expires_at_ms(n);
    Record { expires_at_ms, ..Record::new(key).field("n", n).vector("v", vec![n as f32, 1.0]) }
}

/// Returns the expiry time of the record with this number. Some records never expire.
fn expires_at_ms(n: i64) -> Option<u64> {
    u64::try_from(n).ok().filter(|n| *n > 0 && n.is_multiple_of(3))
}

/// The combined results of all partitions.
#[derive(Default)]
struct ReadResults {
    scanned: Vec<(Key, i64)>,
    counted: u64,
    filtered: u64,
    searched: Vec<Key>,
    got: Vec<Key>,
}

impl ReadResults {
    fn read(&mut self, partition: &mut SimulatedPartition, ownership: &Ownership) -> Option<()> {
        let view = partition.view();
        let ownership_filter = partition.ownership.ownership_filter(&view, ownership).ok()?;
        let spec = partition.spec.clone();
        let filter = Filter::Range("n".into(), Bounds { lt: Some(Value::Int(500)), ..Bounds::default() });
        let filter = CompiledFilter::new(&filter, &spec).unwrap();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        let read = |segments: &[&dyn SegmentView]| {
            for (key, segment, row) in flotilla_query::scan(segments, None, &Default::default(), 10_000)?.0 {
                let Some(Value::Int(n)) = segments[segment].payload(row)?.remove("n") else { panic!() };
                assert_eq!(segments[segment].expires_at_ms(row)?, expires_at_ms(n), "the expiry time");
                self.scanned.push((key, n));
            }
            self.counted += flotilla_query::count(segments, None)?;
            self.filtered += flotilla_query::count(segments, Some(&filter))?;
            let vector = "v".to_owned();
            let query = vec![0.0, 1.0];
            let search =
                PartitionSearch { vector, query, limit: 1_000, exact: true, ..PartitionSearch::default() };
            let found = flotilla_query::search(segments, &spec, &search)?.hits.into_iter();
            self.searched.extend(found.map(|hit| hit.key));
            Ok(())
        };
        KeyMask::apply(ownership_filter.as_deref(), &segments, read).unwrap();
        let keys: Vec<Key> =
            (0..KEYS).map(key).filter(|key| ownership.area.contains(&key.to_bytes())).collect();
        let hidden = ownership.hidden_keys(&view, &keys).ok()?;
        let exists = |key: &Key| !hidden.contains(key) && view.find(key).unwrap().is_some();
        self.got.extend(keys.into_iter().filter(exists));
        Some(())
    }

    fn compare(mut self, model: &BTreeMap<Key, i64>) {
        self.scanned.sort();
        self.searched.sort();
        self.got.sort();
        let expected: Vec<(Key, i64)> = model.iter().map(|(key, n)| (key.clone(), *n)).collect();
        let keys: Vec<Key> = model.keys().cloned().collect();
        assert_eq!(self.scanned, expected, "a scan");
        assert_eq!(self.counted, expected.len() as u64, "a count");
        assert_eq!(
            self.filtered,
            model.values().filter(|n| **n < 500).count() as u64,
            "a count with a filter"
        );
        assert_eq!(self.searched, keys, "a search");
        assert_eq!(self.got, keys, "gets");
    }
}

/// Access to a partition for the code that moves slots.
pub struct SimulatedEndpoint {
    pub world: Arc<SimulatedCluster>,
    pub at: usize,
}

impl MoveSource for SimulatedEndpoint {
    fn id(&self) -> PartitionId {
        PartitionId(self.at as u64 + 1)
    }

    async fn step(&self, step: MoveStep) -> StepResult<LogIndex> {
        self.world.step_at(self.at, step, |_, index| index)
    }

    fn state(&self) -> View {
        self.world.partitions.lock()[self.at].view()
    }

    fn published_state(&self) -> Arc<PublishedState> {
        self.world.partitions.lock()[self.at].published_state()
    }
}

impl MoveTarget for SimulatedEndpoint {
    async fn step(&self, step: MoveStep) -> StepResult<ImportCursor> {
        let cursor = |partition: &mut SimulatedPartition, _| {
            partition.published_state().moves().incoming.as_ref().map(|i| i.cursor.clone())
        };
        Ok(self.world.step_at(self.at, step, cursor)?.expect("the import has begun"))
    }
}

pub struct SimulatedMoveContext(pub Arc<SimulatedCluster>);

impl MoveContext for SimulatedMoveContext {
    type Target = SimulatedEndpoint;

    fn target(&self, _: &CollectionPlacement, id: PartitionId) -> SimulatedEndpoint {
        SimulatedEndpoint { world: self.0.clone(), at: id.0 as usize - 1 }
    }

    async fn commit(&self, _: &CollectionPlacement, id: u64) -> Result<(), ApiError> {
        self.0.run_step(|| self.0.commit(id))
    }
}
