//! One client that writes to its own keys, one call at a time, and stores the state that the server may have
//! for each key.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::seed::unit_vector;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::{COLLECTION, DIMS};

/// Number of keys per client.
const KEYS: u64 = 250;
/// Number of buckets for the keys of a client, used in filters.
pub(crate) const BUCKETS: u64 = 16;
const BATCH_MAX: usize = 20;

/// The value of a record, or `None` if the record does not exist. Each write has a unique value.
pub(crate) type State = Option<u64>;

/// A client that writes.
pub(crate) struct Writer {
    id: u64,
    rng: SmallRng,
    serial: u64,
    acknowledged: u64,
    /// The last acknowledged state of each written key.
    pub(crate) acknowledged_states: BTreeMap<u64, State>,
    /// The states that the call in flight at the crash may have written.
    pub(crate) possible_states: BTreeMap<u64, State>,
}

/// Returns the key as sent to the server. Clients share no keys.
pub(crate) fn wire_key(key: u64) -> v1::Key {
    // The test covers both kinds of keys.
    if key.is_multiple_of(2) { api::number_key(key) } else { api::key(format!("key-{key:06}")) }
}

pub(crate) fn bucket(key: u64) -> u64 {
    key % BUCKETS
}

/// Returns the record that a write of this value to this key creates. Each part of the record depends on the
/// value.
pub(crate) fn record(key: u64, value: u64) -> v1::Record {
    let payload = vec![
        ("value", api::int(value as i64)),
        ("bucket", api::int(bucket(key) as i64)),
        ("client", api::int((key / KEYS) as i64)),
        ("text", api::text(format!("value {value} of key {key}"))),
    ];
    api::record(wire_key(key), unit_vector(value, DIMS), payload)
}

impl Writer {
    pub(crate) fn new(id: u64, rng: SmallRng) -> Writer {
        Writer {
            id,
            rng,
            serial: 0,
            acknowledged: 0,
            acknowledged_states: BTreeMap::new(),
            possible_states: BTreeMap::new(),
        }
    }

    /// Returns the number of acknowledged writes since the last call.
    pub(crate) fn take_acknowledged(&mut self) -> u64 {
        std::mem::take(&mut self.acknowledged)
    }

    /// Sends one call. If it fails, its effect remains in `possible_states` as possible.
    pub(crate) async fn step(&mut self, client: &Api) -> Result<(), String> {
        match self.rng.random_range(0..100) {
            0..75 => self.upsert(client).await,
            75..92 => self.delete(client).await,
            92..95 => self.delete_bucket(client).await,
            _ => self.read(client).await,
        }
    }

    fn keys(&mut self) -> BTreeSet<u64> {
        let count = self.rng.random_range(1..=BATCH_MAX);
        (0..count).map(|_| self.id * KEYS + self.rng.random_range(0..KEYS)).collect()
    }

    async fn upsert(&mut self, client: &Api) -> Result<(), String> {
        let mut states = BTreeMap::new();
        for key in self.keys() {
            self.serial += 1;
            states.insert(key, Some(self.serial << 8 | self.id));
        }
        self.possible_states = states.clone();
        let records = states.iter().filter_map(|(key, value)| Some(record(*key, (*value)?))).collect();
        let response =
            client.upsert_records(COLLECTION, records).await.map_err(|e| format!("upsert: {e}"))?;
        self.acknowledge(response.upserted, states.len() as u64, states)
    }

    async fn delete(&mut self, client: &Api) -> Result<(), String> {
        let states: BTreeMap<u64, State> = self.keys().into_iter().map(|key| (key, None)).collect();
        let existing_count = self.existing(&states);
        self.possible_states = states.clone();
        let keys = states.keys().map(|key| wire_key(*key)).collect();
        let deleted = client.delete_keys(COLLECTION, keys).await.map_err(|e| format!("delete: {e}"))?;
        self.acknowledge(deleted, existing_count, states)
    }

    async fn delete_bucket(&mut self, client: &Api) -> Result<(), String> {
        let chosen_bucket = self.rng.random_range(0..BUCKETS);
        let keys = self.id * KEYS..(self.id + 1) * KEYS;
        let states: BTreeMap<u64, State> =
            keys.filter(|key| bucket(*key) == chosen_bucket).map(|key| (key, None)).collect();
        let existing_count = self.existing(&states);
        self.possible_states = states.clone();
        let client_filter = api::equal("client", api::int(self.id as i64));
        let filter = api::all(vec![client_filter, api::equal("bucket", api::int(chosen_bucket as i64))]);
        let target = Some(v1::delete_request::Target::Filter(filter));
        let request = v1::DeleteRequest {
            permanent: false,
            sync_term: 0,
            undo_step: 0,
            collection: COLLECTION.into(),
            target,
            request: None,
        };
        let response = client.delete(request).await.map_err(|e| format!("delete by filter: {e}"))?;
        self.acknowledge(response.deleted, existing_count, states)
    }

    /// Reads keys and compares them with the client's own writes.
    async fn read(&mut self, client: &Api) -> Result<(), String> {
        let keys: Vec<u64> = self.keys().into_iter().collect();
        let request = v1::GetRequest {
            collection: COLLECTION.into(),
            keys: keys.iter().map(|key| wire_key(*key)).collect(),
            with_payload: true,
            with_vectors: true,
            read: None,
            fields: Vec::new(),
        };
        let found = client.get(request).await.map_err(|e| format!("get: {e}"))?.records;
        let expected: Vec<v1::Record> = keys
            .iter()
            .filter_map(|key| Some(record(*key, self.acknowledged_states.get(key).copied().flatten()?)))
            .collect();
        let found: Vec<_> = found.iter().map(|r| (&r.key, &r.payload)).collect();
        let expected: Vec<_> = expected.iter().map(|r| (&r.key, &r.payload)).collect();
        assert_eq!(found, expected, "client {} does not read what it wrote", self.id);
        Ok(())
    }

    fn existing(&self, keys: &BTreeMap<u64, State>) -> u64 {
        keys.keys().filter(|key| self.acknowledged_states.get(key).copied().flatten().is_some()).count()
            as u64
    }

    /// Records the effect of an acknowledged call, which now is certain.
    fn acknowledge(
        &mut self,
        affected: u64,
        expected: u64,
        states: BTreeMap<u64, State>,
    ) -> Result<(), String> {
        assert_eq!(affected, expected, "client {}: records affected", self.id);
        self.acknowledged += states.len() as u64;
        self.acknowledged_states.extend(states);
        self.possible_states.clear();
        Ok(())
    }

    /// After a crash, takes the state found on the server as the known state.
    pub(crate) fn resolve_unknown_writes(&mut self, found: &BTreeMap<u64, u64>) {
        for key in std::mem::take(&mut self.possible_states).into_keys() {
            self.acknowledged_states.insert(key, found.get(&key).copied());
        }
    }
}
