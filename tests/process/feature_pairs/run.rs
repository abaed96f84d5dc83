//! The state of one seed: the server, its model and the history. Also contains the checks that compare them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::seed;
use flotilla_tests::wait::eventually;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use tonic::Status;

use super::deployment::{Deployment, Topology};
use super::endpoint::{DIMS, DerivedVector, ModelEndpoint};
use super::model::{Arrival, Counts, KEYS, Model, Predicate, Row, TEXT_FIELDS, Write};
use super::requests::{self, TIMEOUT, WriteRequest, filter_to_wire, key_from_wire, with_retries};
use crate::backups::TestRepository;

/// The template of the first collection. Restored ones have none.
pub const TEMPLATE: &str = "c0*";
/// Refers to the current collection.
pub const ALIAS: &str = "live";
/// The number of values of the field `group`.
pub const GROUPS: i64 = 6;
pub const WORDS: [&str; 4] = ["red", "green", "blue", "black"];
/// An expiry time that no run reaches.
pub const DISTANT_MS: u64 = 4_000_000_000_000;
const HITS: usize = 10;

pub fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// A finished backup of a collection.
#[derive(Clone)]
pub struct StoredBackup {
    pub id: String,
    pub collection: String,
    /// The states of the model while the backup ran.
    pub states: Vec<Model>,
}

pub struct Run {
    pub deployment: Deployment,
    pub endpoint: ModelEndpoint,
    pub client: Api,
    pub repository: TestRepository,
    pub rng: SmallRng,
    pub round: u64,
    pub collection: String,
    pub model: Model,
    /// The number of the write that has created each version of each key, in all collections of the run.
    pub versions: BTreeMap<(u64, u64), u64>,
    /// Counts the events that may abort open replacements.
    pub interruptions: u64,
    pub kills: u64,
    /// Whether slots can have moved in this round.
    pub has_grown: bool,
    /// Whether the history can have ended in this round.
    pub has_compacted: bool,
    /// A named moment with its state, to which the collection returns after the round.
    pub undo: Option<(String, Model)>,
    /// The states of the model since the beginning of the round.
    pub states: Vec<Model>,
    pub backup: Option<StoredBackup>,
    /// A restored collection, which becomes the current one after the round.
    pub restored: Option<(String, StoredBackup)>,
    serial: u64,
    seed: u64,
    started: Instant,
    history: Vec<String>,
    _folder: tempfile::TempDir,
}

impl Run {
    pub async fn start(topology: Topology, seed: u64) -> Run {
        let folder = crate::folder();
        let endpoint = ModelEndpoint::start().await;
        let deployment = Deployment::start(topology, folder.path(), endpoint.setting()).await;
        let client = Api::connect(&deployment.url()).await.unwrap().with_deadline(TIMEOUT);
        let first = DerivedVector(0);
        let run = Run {
            deployment,
            endpoint,
            client,
            repository: TestRepository::in_folder(folder.path()),
            rng: seed::generator(seed),
            round: 0,
            collection: "c0".to_owned(),
            model: Model { derived: [first].into(), ..Default::default() },
            versions: BTreeMap::new(),
            interruptions: 0,
            kills: 0,
            has_grown: false,
            has_compacted: false,
            undo: None,
            states: Vec::new(),
            backup: None,
            restored: None,
            serial: 0,
            seed,
            started: Instant::now(),
            history: Vec::new(),
            _folder: folder,
        };
        let fields = vec![("group", v1::FieldType::Integer), ("title", v1::FieldType::Text)];
        let mut spec = v1::CollectionSpec { partitions: 2, ..api::collection(TEMPLATE, 0, fields) };
        spec.vectors = ["plain", "extra"].map(|name| (name.to_owned(), vector_params(None))).into();
        spec.vectors.insert(first.name(), vector_params(Some(first)));
        run.client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        let first_write = v1::UpsertRequest { collection: run.collection.clone(), ..Default::default() };
        run.client.upsert(first_write).await.unwrap();
        run.switch_alias().await;
        run
    }

    pub fn log(&mut self, event: fmt::Arguments<'_>) {
        self.history.push(format!("{:8.3} {event}", self.started.elapsed().as_secs_f64()));
    }

    /// Each round has its own random numbers, so that the timing of one round does not change the requests of
    /// the next.
    pub fn begin_round(&mut self, description: fmt::Arguments<'_>) {
        self.round += 1;
        self.rng = seed::generator(self.seed ^ (self.round << 40));
        self.states.clear();
        self.has_grown = false;
        self.has_compacted = false;
        let round = self.round;
        self.log(format_args!("=== round {round}: {description}"));
    }

    /// Returns a number that the run has not used yet.
    pub fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub async fn switch_alias(&self) {
        let action = Some(v1::alias_change::Action::Collection(self.collection.clone()));
        let request =
            v1::UpdateAliasesRequest { changes: vec![v1::AliasChange { alias: ALIAS.into(), action }] };
        with_retries("alias", async || self.client.update_aliases(request.clone()).await).await;
    }

    pub async fn describe(&self, collection: &str) -> (v1::CollectionSpec, v1::CollectionStatus) {
        let request = v1::GetCollectionRequest { name: collection.to_owned() };
        let response = with_retries("describe", async || self.client.collection(request.clone()).await).await;
        (response.collection.unwrap().spec.unwrap(), response.status.unwrap())
    }

    /// Returns a request with a new id, and adds it to the history.
    pub fn request(&mut self, write: Write) -> WriteRequest {
        let id = v1::RequestId { client: 1, serial: self.next_serial() };
        self.log(format_args!("request {}: {write:?}", id.serial));
        WriteRequest { collection: self.collection.clone(), id, write }
    }

    /// Sends a write until it succeeds, and checks its effect.
    pub async fn execute(&mut self, request: &WriteRequest) -> Counts {
        let arrival = self.model.arrival();
        let response = with_retries("write", async || request.send(&self.client).await).await;
        self.acknowledge(request, &arrival, Some(&response)).await;
        response
    }

    pub async fn write(&mut self, write: Write) {
        let request = self.request(write);
        self.execute(&request).await;
    }

    /// Applies a write that has succeeded to the model, and compares all records.
    pub async fn acknowledge(
        &mut self,
        request: &WriteRequest,
        arrival: &Arrival,
        response: Option<&Counts>,
    ) {
        let number = self.model.last_write + 1;
        self.log(format_args!("request {} is write {number}: {response:?}", request.id.serial));
        self.model.apply(&request.write, arrival, response, now_ms());
        self.check_records().await;
    }

    pub async fn check_records(&mut self) {
        let stored = requests::scan(&self.client, &self.collection).await;
        assert!(stored.keys().all(|key| KEYS.contains(key)), "unknown keys: {:?}", stored.keys());
        let now_ms = now_ms();
        let mut rows = BTreeMap::new();
        let mut errors = Vec::new();
        for key in KEYS {
            match self.model.explain(key, stored.get(&key), now_ms) {
                Ok(row) => rows.extend(row.map(|row| (key, row))),
                Err(error) => errors.push(error),
            }
        }
        assert!(errors.is_empty(), "{} records differ:\n{}", errors.len(), errors.join("\n"));
        // Otherwise, a condition on the version would overlook a write.
        for (key, row) in &rows {
            let version = row.version.unwrap();
            let first = *self.versions.entry((*key, version)).or_insert(row.write);
            assert!(
                first == row.write,
                "key {key} has version {version} after writes {first} and {}",
                row.write
            );
        }
        self.model.rows = rows;
        self.model.alternatives.clear();
        if self
            .states
            .last()
            .is_none_or(|last| last.rows != self.model.rows || last.derived != self.model.derived)
        {
            self.states.push(self.model.clone());
        }
    }

    pub fn random_vector(&mut self) -> Vec<f32> {
        (0..DIMS).map(|_| f32::from(self.rng.random_range(1..100_u8))).collect()
    }

    /// Returns a filter that matches about half of the records.
    pub fn random_filter(&mut self) -> Predicate {
        let start = self.rng.random_range(0..50);
        let filter = match self.rng.random_range(0..5) {
            0 => Predicate::Between("group", 0..self.rng.random_range(1..GROUPS)),
            1 => Predicate::Between("n", start..start + 50),
            2 => Predicate::TitleWord(WORDS.choose(&mut self.rng).unwrap()),
            3 => Predicate::Exists("body"),
            _ => Predicate::HasVector("plain"),
        };
        // A write must not negate a field that no record has.
        let mut lasting = self.model.rows.iter().filter(|(_, row)| !row.content.is_due(DISTANT_MS - 1));
        let has_match = lasting.any(|(key, row)| filter.matches(*key, &row.content));
        if self.rng.random() || !has_match { filter } else { Predicate::Not(Box::new(filter)) }
    }

    /// Returns a random filter without the records that can expire during a query.
    fn stable_filter(&mut self) -> Predicate {
        let filter = self.random_filter();
        let expiring = self.model.rows.iter().filter(|(_, row)| row.content.is_due(DISTANT_MS - 1));
        let keys: Vec<u64> = expiring.map(|(key, _)| *key).collect();
        if keys.is_empty() {
            return filter;
        }
        Predicate::All(vec![filter, Predicate::Not(Box::new(Predicate::Keys(keys)))])
    }

    /// Compares all records, a count and an exact search.
    pub async fn check_queries(&mut self) {
        self.check_records().await;
        let filter = self.stable_filter();
        let expected =
            self.model.rows.iter().filter(|(key, row)| filter.matches(**key, &row.content)).count();
        let count = async || self.client.count_matching(ALIAS, Some(filter_to_wire(&filter))).await;
        assert_eq!(with_retries("count", count).await, expected as u64, "count of {filter:?}");

        let query = self.random_vector();
        let search =
            v1::SearchRequest { vector_name: "plain".into(), ..api::search(ALIAS, query.clone(), 0) };
        self.check_search(search, &query, |row| row.content.vectors.get("plain").cloned()).await;
    }

    async fn check_search(
        &mut self,
        search: v1::SearchRequest,
        query: &[f32],
        vector_of: impl Fn(&Row) -> Option<Vec<f32>>,
    ) {
        let filter = self.stable_filter();
        let mut nearest = Vec::new();
        for (key, row) in self.model.rows.iter().filter(|(key, row)| filter.matches(**key, &row.content)) {
            let Some(vector) = vector_of(row) else { continue };
            let squared_distance: f32 = vector.iter().zip(query).map(|(a, b)| (a - b) * (a - b)).sum();
            nearest.push((squared_distance as u64, *key));
        }
        nearest.sort_unstable();
        let expected: Vec<u64> = nearest.iter().take(HITS).map(|(_, key)| *key).collect();
        let filter = Some(filter_to_wire(&filter));
        let search = v1::SearchRequest { filter, limit: Some(HITS as u32), exact: true, ..search };
        let hits = with_retries("search", async || self.client.search(search.clone()).await).await.hits;
        let found: Vec<u64> =
            hits.iter().map(|hit| key_from_wire(hit.record.as_ref().unwrap().key.as_ref())).collect();
        assert_eq!(found, expected, "{search:?}");
    }

    /// Waits until the records satisfy a condition. Checks them meanwhile.
    pub async fn wait_for_records(&mut self, condition: &str, holds: impl Fn(&Model) -> bool) {
        let probe = async || {
            self.check_records().await;
            if holds(&self.model) {
                return Some(());
            }
            // A scan costs more than most probes.
            tokio::time::sleep(Duration::from_millis(50)).await;
            None
        };
        eventually(condition, TIMEOUT, probe).await.unwrap();
    }

    /// Waits until a derived vector is no longer `filling`.
    pub async fn wait_for_switch(&self, vector: DerivedVector) {
        let probe = async || {
            let (spec, _) = self.describe(&self.collection).await;
            (!spec.vectors[&vector.name()].embedding.as_ref().unwrap().filling).then_some(())
        };
        eventually("searches switch to the new vector", TIMEOUT, probe).await.unwrap();
    }

    /// Waits for the end of all fills. Then checks a search by text, and the replicas.
    pub async fn check_idle_state(&mut self) {
        self.log(format_args!("wait for all derived vectors"));
        let is_complete = |model: &Model| model.rows.values().all(|row| model.is_complete(row));
        self.wait_for_records("all texts are embedded", is_complete).await;
        let newest = *self.model.derived.last().unwrap();
        self.wait_for_switch(newest).await;
        let text = format!("query {}", self.round);
        let query = newest.of_text(&text);
        let search = v1::SearchRequest { collection: ALIAS.into(), near_text: text, ..Default::default() };
        self.check_search(search, &query, |row| Some(newest.of_text(&row.content.text()?))).await;

        self.log(format_args!("compare the replicas"));
        if let Some(cluster) = self.deployment.cluster() {
            // A deep comparison keeps a view for 30 s, which would delay each compaction. So only the last
            // one is deep.
            let compare = async || {
                let responses = self.client.verify(&self.collection, false).await?;
                assert!(responses.iter().all(|response| response.divergent == 0), "{responses:?}");
                let mut replicas = responses.iter().flat_map(|response| &response.replicas);
                let silent = replicas.find(|replica| !replica.error.is_empty());
                assert!(silent.is_none_or(|replica| !replica.is_damaged), "{silent:?}");
                silent.map_or(Ok(()), |replica| Err(Status::unavailable(&replica.error)))
            };
            with_retries("compare the replicas", compare).await;
            assert_eq!(cluster.panics(), Vec::<String>::new());
        }
        assert!(!self.deployment.server_log().contains("panicked at"));
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let test = if self.deployment.cluster().is_some() { "cluster" } else { "server" };
            eprintln!("--- history\n{}\n{}", self.history.join("\n"), self.deployment.server_log());
            eprintln!("replay: {}={} cargo process feature_pairs::{test}", seed::VARIABLE, self.seed);
        }
    }
}

pub fn vector_params(derived: Option<DerivedVector>) -> v1::VectorParams {
    let embedding = derived.map(|vector| v1::Embedding {
        model: vector.model(),
        fields: TEXT_FIELDS.map(str::to_owned).into(),
        query_prefix: Some(vector.prefix()),
        passage_prefix: Some(vector.prefix()),
        ..Default::default()
    });
    v1::VectorParams {
        dims: DIMS as u32,
        distance: v1::Distance::Euclidean.into(),
        embedding,
        ..Default::default()
    }
}
