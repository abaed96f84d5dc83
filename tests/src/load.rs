//! Concurrent clients that call the cluster on shared keys and record every answer.
//!
//! A client numbers its writes, so that the router can retry them. It sends its commit tokens with its
//! session reads, and switches to another router when its own does not answer. It never repeats a call by
//! itself, so that the history contains each failure. The value of an upsert determines the whole record, so
//! a record that mixes two writes is detected. A patch replaces the value, and counts itself.
//!
//! Submodules contain the conditional writes and patches, records that expire, groups that are replaced at
//! once, and reads of the whole collection (scan, exact search, count, aggregation).

mod collection_reads;
mod expiring;
mod groups;
mod key_writes;
mod owners;
mod response;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_proto::v1;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

pub use self::groups::group_collection;
use self::key_writes::{IntendedWrite, SentWrite, WriteRequest};
pub use self::owners::KeyOwners;
use self::response::{coverage_indexes, outcome, positions, token};
use crate::api::{self, Api};
use crate::history::{Call, Freshness, Key, NEVER, Operation, OperationKind, Outcome, Position, Recorder};
use crate::seed::{Seed, unit_vector};
use crate::wait::eventually;

/// The vector that only patches write. The field of the same name contains its seed.
const SECOND: &str = "second";
/// Dimensions of both vectors.
pub const DIMS: usize = 8;
/// Maximum number of keys per call.
const BATCH_MAX: usize = 4;
/// Maximum lag of bounded reads.
const LAG_MAX: Duration = Duration::from_millis(2_000);

/// The verbs in a history. `refused` counts failed conditions.
pub const VERBS: [&str; 17] = [
    "upsert",
    "upsert-stream",
    "upsert-if",
    "patch",
    "refused",
    "delete",
    "get",
    "get-in-session",
    "get-bounded",
    "scan",
    "search",
    "search-among",
    "search-words",
    "count",
    "aggregate",
    "replace",
    "read-group",
];

/// Settings of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// The collection, created from [`collection`].
    pub collection: String,
    /// Number of concurrent clients (default 8).
    pub clients: usize,
    /// Number of keys. All clients share the keys `1..=keys`.
    pub keys: Key,
    /// Pause between two calls of a client. The clients share the machine with the servers.
    pub pause: Duration,
    /// Timeout of each call.
    pub deadline: Duration,
    /// Whether clients also read from replicas, with commit tokens and with a bounded lag.
    pub has_replica_reads: bool,
    /// Maximum error of a server's wall clock.
    pub clock_error_max: Duration,
    /// A collection in which the clients replace groups of records; see [`groups`].
    pub groups: Option<String>,
    /// A planted bug: the responses lose their list of missing partitions.
    pub hides_missing_partitions: bool,
}

impl WorkloadOptions {
    /// The default workload on a collection: 8 clients, timeout 5 s.
    pub fn on_collection(collection: &str) -> WorkloadOptions {
        WorkloadOptions {
            collection: collection.to_owned(),
            clients: 8,
            keys: 60,
            pause: Duration::from_millis(6),
            deadline: Duration::from_secs(5),
            has_replica_reads: true,
            clock_error_max: Duration::ZERO,
            groups: None,
            hides_missing_partitions: false,
        }
    }
}

/// The schema that the clients expect.
pub fn collection(name: &str, partitions: u32) -> v1::CollectionSpec {
    let mut fields = ["value", "key", "base"].map(|field| (field, v1::FieldType::Integer)).to_vec();
    fields.extend(["words", "note"].map(|field| (field, v1::FieldType::Text)));
    let mut spec = api::collection(name, DIMS as u32, fields);
    spec.vectors.insert(SECOND.to_owned(), spec.vectors["default"].clone());
    v1::CollectionSpec { partitions, ..spec }
}

/// Returns the key as sent to the server. Even keys are numbers and odd keys are text. Each kind sorts like
/// the original numbers.
pub fn wire_key(key: Key) -> v1::Key {
    if key.is_multiple_of(2) { api::number_key(key) } else { api::key(format!("key-{key:06}")) }
}

/// Returns the record that an upsert of this value to this key writes.
pub fn record(key: Key, value: u64) -> v1::Record {
    patched_record(key, value, value)
}

/// Returns the record after an upsert of the base and a patch to the value.
fn patched_record(key: Key, base: u64, value: u64) -> v1::Record {
    let fields = [("value", value), ("key", key), ("base", base)];
    let mut payload = fields.map(|(name, value)| (name, api::int(value as i64))).to_vec();
    payload.push(("words", api::text(format!("the record of {}", word(key)))));
    payload.extend((value != base).then(|| ("note", note(value))));
    api::record(wire_key(key), unit_vector(base, DIMS), payload)
}

/// Returns the text that a patch to this value writes.
fn note(value: u64) -> v1::Value {
    api::text(format!("patched to {value:x}"))
}

/// Returns a word that only the record of this key contains.
fn word(key: Key) -> String {
    format!("key{key}")
}

/// Running clients. They stop on [`Workload::stop`] or when this is dropped.
pub struct Workload {
    recorder: Arc<Recorder>,
    is_stopped: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
    /// Used to look up the owners of the keys.
    router: Api,
    work: WorkloadOptions,
    /// The owners of the keys at the start.
    owners: KeyOwners,
}

impl Workload {
    /// Starts the clients, spread over the routers. Several workloads may share a recorder.
    ///
    /// # Errors
    /// Returns an error if a router does not answer or the collection does not exist.
    pub async fn start(
        recorder: &Arc<Recorder>,
        routers: &[String],
        seed: &Seed,
        work: &WorkloadOptions,
    ) -> anyhow::Result<Workload> {
        let first = routers.first().ok_or_else(|| anyhow::anyhow!("there is no router"))?;
        let router = Api::connect(first).await?.with_deadline(work.deadline);
        let owners = KeyOwners::load(&router, &work.collection, work.keys).await?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let mut clients = Vec::new();
        for _ in 0..work.clients {
            let mut client = Client::new(recorder, routers, seed, work).await?;
            let is_stopped = is_stopped.clone();
            clients.push(tokio::spawn(async move {
                while !is_stopped.load(Ordering::Relaxed) {
                    client.step().await;
                    tokio::time::sleep(client.work.pause).await;
                }
            }));
        }
        Ok(Workload { recorder: recorder.clone(), is_stopped, clients, router, work: work.clone(), owners })
    }

    /// Waits until `calls` more calls are acknowledged.
    ///
    /// # Errors
    /// Returns an error on timeout, with the last failures.
    pub async fn wait_for_calls(&self, calls: usize, timeout: Duration) -> anyhow::Result<()> {
        let count = || self.recorder.update(|history| history.acknowledged());
        let goal = count() + calls;
        let condition = format!("{calls} more calls are acknowledged");
        let done = eventually(&condition, timeout, async || (count() >= goal).then_some(())).await;
        done.map_err(|error| error.context(self.last_failures()))
    }

    fn last_failures(&self) -> String {
        self.recorder.update(|history| {
            let failures: Vec<String> = history.failures().map(|call| format!("\n  {call}")).collect();
            format!(
                "the last of {} failures:{}",
                failures.len(),
                failures[failures.len().saturating_sub(8)..].concat()
            )
        })
    }

    /// Records the keys that have changed their owner since the start.
    ///
    /// # Errors
    /// Returns an error if the router does not return the placement map.
    pub async fn record_moved_keys(&self) -> anyhow::Result<()> {
        let owners = async || KeyOwners::load(&self.router, &self.work.collection, self.work.keys).await.ok();
        let current =
            eventually("the router returns the placement map", self.work.deadline * 4, owners).await?;
        self.owners.record_moved_keys(&current, &self.recorder);
        Ok(())
    }

    /// Stops all clients after their current call.
    pub async fn stop(mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        for client in std::mem::take(&mut self.clients) {
            // A client that panicked has printed its message in the test output.
            let _ = client.await;
        }
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
    }
}

/// One client. Tests may also run it step by step.
pub struct Client {
    id: u64,
    /// The client id in request ids.
    name: u64,
    serial: u64,
    /// The last write that can be sent again.
    last_write: Option<SentWrite>,
    last_replacement: Option<Vec<v1::ReplaceRequest>>,
    /// Versions and values of records that this client has read or written, as `(value, version)`.
    known_versions: BTreeMap<Key, (u64, u64)>,
    work: WorkloadOptions,
    rng: SmallRng,
    routers: Vec<Api>,
    router: usize,
    tokens: BTreeMap<u64, u64>,
    recorder: Arc<Recorder>,
}

/// The effect of a call on one key, or the state that it read.
#[derive(Clone, Copy, Debug)]
struct KeyEffect {
    key: Key,
    kind: OperationKind,
    version: Option<u64>,
    base: Option<u64>,
}

impl KeyEffect {
    fn of(key: Key, kind: OperationKind) -> KeyEffect {
        KeyEffect { key, kind, version: None, base: None }
    }
}

/// The answer to a call, as recorded in the history.
struct CallAnswer {
    coverage: Vec<v1::PartitionIndex>,
    touched: Vec<KeyEffect>,
}

/// The status of a failed call, and the effects that it may have had.
type CallFailure = (Status, Vec<KeyEffect>);

impl Client {
    /// A client with its own connections.
    ///
    /// # Errors
    /// Returns an error if a router does not answer.
    pub async fn new(
        recorder: &Arc<Recorder>,
        routers: &[String],
        seed: &Seed,
        work: &WorkloadOptions,
    ) -> anyhow::Result<Client> {
        let mut connections = Vec::new();
        for url in routers {
            connections.push(Api::connect(url).await?.with_deadline(work.deadline));
        }
        Ok(Client::from_connections(recorder, connections, seed, work))
    }

    /// A client that uses existing connections.
    pub fn from_connections(
        recorder: &Arc<Recorder>,
        connections: Vec<Api>,
        seed: &Seed,
        work: &WorkloadOptions,
    ) -> Client {
        let id = recorder.next_client_id();
        let mut rng = seed.generator(id);
        Client {
            id,
            name: rng.random_range(1..u64::MAX),
            serial: 0,
            last_write: None,
            last_replacement: None,
            known_versions: BTreeMap::new(),
            work: work.clone(),
            rng,
            router: usize::try_from(id).unwrap_or(0) % connections.len().max(1),
            routers: connections,
            tokens: BTreeMap::new(),
            recorder: recorder.clone(),
        }
    }

    /// Returns the pause between two calls.
    pub fn pause(&self) -> Duration {
        self.work.pause
    }

    /// Sends one random call.
    pub async fn step(&mut self) {
        if self.work.groups.is_some() && self.rng.random_range(0..100) < groups::CALLS_PERCENT {
            return self.call_on_group().await;
        }
        let chance = self.rng.random_range(0..100);
        match chance {
            0..32 => self.upsert().await,
            32..36 => self.upsert_if().await,
            36..42 => self.patch().await,
            42..45 => self.repeat().await,
            45..57 => self.delete().await,
            57..70 if self.work.has_replica_reads => self.get_in_session().await,
            70..76 if self.work.has_replica_reads => self.get_bounded().await,
            92..94 => self.aggregate().await,
            94 => self.count().await,
            95..97 => self.random_search().await,
            97.. => self.scan().await,
            _ => self.get(None).await,
        }
    }

    /// Upserts every key.
    pub async fn upsert_all(&mut self) {
        let keys: Vec<Key> = (1..=self.work.keys).collect();
        for keys in keys.chunks(BATCH_MAX * 4) {
            self.upsert_keys(keys.to_vec()).await;
        }
    }

    /// Reads every key and every group with linearizable reads, at the end of a test. Returns the number of
    /// calls.
    pub async fn get_all(&mut self) -> usize {
        let keys: Vec<Key> = (1..=self.work.keys).collect();
        let calls = keys.chunks(BATCH_MAX * 4);
        for keys in calls.clone() {
            self.get_keys("get", keys.to_vec(), Freshness::Linearizable, vec![], None).await;
        }
        calls.len() + self.read_all_groups().await
    }

    fn keys(&mut self) -> Vec<Key> {
        let count = if self.rng.random_bool(0.6) { 1 } else { self.rng.random_range(2..=BATCH_MAX) };
        // Prefers keys with records that expire, because they change most often.
        let first = if self.rng.random_ratio(1, 10) { self.first_expiring_key() } else { 1 };
        let keys: BTreeSet<Key> = (0..count).map(|_| self.rng.random_range(first..=self.work.keys)).collect();
        keys.into_iter().collect()
    }

    fn request_id(&mut self) -> Option<v1::RequestId> {
        self.serial += 1;
        Some(v1::RequestId { client: self.name, serial: self.serial })
    }

    fn api(&self) -> Api {
        self.routers[self.router].clone()
    }

    async fn upsert(&mut self) {
        let keys = self.keys();
        self.upsert_keys(keys).await;
    }

    async fn upsert_keys(&mut self, keys: Vec<Key>) {
        let request = self.request_id();
        let value = self.next_value();
        let records = keys.iter().map(|key| record(*key, value)).collect();
        let collection = self.work.collection.clone();
        let mut request = v1::UpsertRequest { collection, records, request, ..Default::default() };
        self.set_expiry_times(&mut request, &keys, value);
        let writes = keys.iter().map(|key| IntendedWrite::of(*key, OperationKind::Upsert(value))).collect();
        if self.rng.random_ratio(1, 8) {
            return self.send_and_record("upsert-stream", WriteRequest::Stream(request), writes).await;
        }
        self.send_and_record("upsert", WriteRequest::Upsert(request), writes).await;
    }

    /// Deletes by keys, or by a filter that matches the same keys.
    async fn delete(&mut self) {
        let keys = self.keys();
        let request = self.request_id();
        let list = v1::KeyList { keys: keys.iter().map(|key| wire_key(*key)).collect() };
        let target = match self.rng.random_range(0..4) {
            0 => v1::delete_request::Target::Filter(filter_by_keys(&keys)),
            _ => v1::delete_request::Target::Keys(list),
        };
        let collection = self.work.collection.clone();
        let request = v1::DeleteRequest {
            permanent: false,
            sync_term: 0,
            undo_step: 0,
            collection,
            target: Some(target),
            request,
        };
        let invoked = self.recorder.now();
        let result = self.api().delete(request).await.map(|response| {
            let existed = match response.deleted {
                0 => Some(false),
                count if count == keys.len() as u64 => Some(true),
                _ => None,
            };
            (coverage_indexes(response.coverage), existed)
        });
        let touched =
            |existed| keys.iter().map(|key| KeyEffect::of(*key, OperationKind::Delete { existed })).collect();
        let result = match result {
            Ok((coverage, existed)) => Ok(CallAnswer { coverage, touched: touched(existed) }),
            Err(status) => Err((status, touched(None))),
        };
        self.record_call("delete", invoked, None, vec![], result);
    }

    /// Reads `key` or random keys linearizably, with the default preference, on the leader or on a follower.
    pub async fn get(&mut self, key: Option<Key>) {
        let keys = key.map_or_else(|| self.keys(), |key| vec![key]);
        let options = v1::ReadOptions { preference: self.rng.random_range(0..3), ..Default::default() };
        self.get_keys("get", keys, Freshness::Linearizable, vec![], Some(options)).await;
    }

    /// Reads from any replica, with the commit tokens of this client.
    async fn get_in_session(&mut self) {
        let keys = self.keys();
        let tokens =
            self.tokens.iter().map(|(partition, index)| Position { partition: *partition, index: *index });
        let tokens: Vec<Position> = tokens.collect();
        let options = v1::ReadOptions {
            preference: v1::ReadPreference::Replica.into(),
            consistency: v1::Consistency::Any.into(),
            tokens: tokens.iter().map(token).collect(),
            ..Default::default()
        };
        self.get_keys("get-in-session", keys, Freshness::Session, tokens, Some(options)).await;
    }

    async fn get_bounded(&mut self) {
        let keys = self.keys();
        let options = v1::ReadOptions {
            preference: v1::ReadPreference::Replica.into(),
            consistency: v1::Consistency::Bounded.into(),
            max_lag_ms: LAG_MAX.as_millis() as u64,
            ..Default::default()
        };
        self.get_keys("get-bounded", keys, Freshness::Bounded(LAG_MAX), vec![], Some(options)).await;
    }

    async fn get_keys(
        &mut self,
        verb: &'static str,
        keys: Vec<Key>,
        freshness: Freshness,
        tokens: Vec<Position>,
        read: Option<v1::ReadOptions>,
    ) {
        let request = v1::GetRequest {
            collection: self.work.collection.clone(),
            keys: keys.iter().map(|key| wire_key(*key)).collect(),
            with_payload: true,
            with_vectors: true,
            read,
            fields: Vec::new(),
        };
        let invoked = self.recorder.now();
        let result = match self.api().get(request).await {
            Ok(response) => {
                let touched = self.check_records(&keys, &response.records, freshness);
                Ok(CallAnswer { coverage: coverage_indexes(response.coverage), touched })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call(verb, invoked, Some(freshness), tokens, result);
    }

    /// Returns the effect of a read for each key, in the order of `keys`. Reports records that are invalid or
    /// were not requested.
    fn check_records(&self, keys: &[Key], records: &[v1::Record], freshness: Freshness) -> Vec<KeyEffect> {
        let mut rest = records.iter().peekable();
        let mut touched = Vec::new();
        for key in keys {
            let found = rest.next_if(|found| found.key.as_ref() == Some(&wire_key(*key)));
            if found.is_some() {
                // The checker `sets` reports duplicates.
                while rest.next_if(|duplicate| duplicate.key.as_ref() == Some(&wire_key(*key))).is_some() {}
            }
            let (value, base) = found.map(|found| self.check_record(*key, found)).unzip();
            let kind = OperationKind::Read(value, freshness);
            touched.push(KeyEffect { key: *key, kind, version: found.map(|found| found.version), base });
        }
        if let Some(stray) = rest.next() {
            self.report_invalid_answer(format!(
                "a record that was not requested or is out of order: {:?}",
                stray.key
            ));
        }
        touched
    }

    fn report_invalid_answer(&self, message: String) {
        let message = format!("client {}: {message}", self.id);
        self.recorder.update(|history| history.invalid_answers.push(message));
    }

    /// Records a call and its operations.
    fn record_call(
        &mut self,
        verb: &'static str,
        invoked: u64,
        freshness: Option<Freshness>,
        tokens: Vec<Position>,
        result: Result<CallAnswer, CallFailure>,
    ) {
        let returned = self.recorder.now();
        let (outcome, coverage, touched, error) = match result {
            Ok(CallAnswer { coverage, touched }) => (Outcome::Done, positions(&coverage), touched, None),
            Err((status, touched)) => {
                self.switch_router_on_error(&status);
                let message = format!("{:?}: {}", status.code(), status.message());
                (outcome(&status), vec![], touched, Some(message))
            }
        };
        self.raise_tokens(&coverage);
        let position = match coverage[..] {
            [only] => Some(only),
            _ => None,
        };
        let client = self.id;
        let mut operations: Vec<Operation> = touched
            .into_iter()
            .map(|KeyEffect { key, kind, version, base }| {
                let returned = if outcome == Outcome::Unknown { NEVER } else { returned };
                Operation { client, key, kind, outcome, invoked, returned, position, version, base }
            })
            .collect();
        self.store_versions(&operations);
        operations.extend(self.expiry_operations(&operations));
        let call = Call { client, verb, invoked, returned, outcome, freshness, tokens, coverage, error };
        self.recorder.update(|history| {
            history.calls.push(call);
            history.operations.extend(operations);
        });
    }

    /// Raises the commit tokens that later session reads of this client send.
    fn raise_tokens(&mut self, coverage: &[Position]) {
        for Position { partition, index } in coverage {
            let token = self.tokens.entry(*partition).or_default();
            *token = (*token).max(*index);
        }
    }

    /// Switches to the next router after a connection error.
    fn switch_router_on_error(&mut self, status: &Status) {
        if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) {
            self.router = (self.router + 1) % self.routers.len();
        }
    }
}

/// Returns a filter that matches the records of these keys by their payloads.
fn filter_by_keys(keys: &[Key]) -> v1::Filter {
    api::one_of("key", keys.iter().map(|key| api::int(*key as i64)).collect())
}
