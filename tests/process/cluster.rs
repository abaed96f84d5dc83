//! Cluster tests: real nodes, replicas and routers under load, while faults are injected.
//!
//! Eight clients work on shared keys and record every answer. Meanwhile the tests kill, stop, drain, isolate
//! or move nodes. At the end a client reads every key, the cluster compares its replicas, and
//! `flotilla_tests::checker` checks the whole history: linearizability per key, no lost or duplicate writes,
//! no deleted records that come back, and answers that match their log index.
//!
//! The clients do not retry. Tests of operations that must not interrupt the service therefore require that
//! no call fails.

mod absent_voters;
mod backups;
mod closed;
mod crash;
mod damage;
mod factors;
mod folder;
mod generations;
mod healing;
mod links;
mod lost_folder;
mod memory;
mod moves;
mod objects;
mod old_folder;
mod pause;
#[cfg(feature = "planted")]
mod planted;
mod power;
mod recover;
mod replica;
mod rolling;
mod scale;
mod schema;
mod segments;
mod snapshot;
mod split;
mod storm;
mod summary;
mod sync;
mod top;
mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::cluster::network::Network;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::history::{History, Recorder};
use flotilla_tests::load::{self, Client, Workload, WorkloadOptions};
use flotilla_tests::seed::Seed;
use flotilla_tests::size::default_or_long;
use rand::rngs::SmallRng;

/// The collection that the clients use.
const COLLECTION: &str = "proof";
const PARTITIONS: u32 = 4;
/// Timeout for a number of acknowledged calls.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(40);
/// Pause between two calls of a client.
const DEFAULT_RUN_PAUSE: Duration = Duration::from_millis(40);

/// The clients also call while a test waits for elections and timeouts, which costs most of its CPU time. So
/// only a long run has the full rate.
fn workload_on(collection: &str) -> WorkloadOptions {
    let work = WorkloadOptions::on_collection(collection);
    WorkloadOptions { pause: default_or_long(DEFAULT_RUN_PAUSE, work.pause), ..work }
}

/// A cluster and the history of its clients.
struct ClusterTest {
    cluster: Cluster,
    recorder: Arc<Recorder>,
    work: WorkloadOptions,
    seed: Seed,
    rng: SmallRng,
    name: &'static str,
}

impl ClusterTest {
    /// Starts a cluster and creates the collection for the clients.
    async fn start(name: &'static str, options: ClusterOptions) -> ClusterTest {
        ClusterTest::start_on(name, options, None).await
    }

    async fn start_on(name: &'static str, options: ClusterOptions, network: Option<Network>) -> ClusterTest {
        // The harness cannot ask the nodes of another release for their leaders.
        let is_new = options.first_folder.is_none() && options.first_binary.is_none();
        let has_bug = options.environment.iter().any(|(name, _)| *name == "FLOTILLA_TEST_BUG");
        let binary = if has_bug { crate::TEST_BUILD.as_ref() } else { crate::binary() };
        let cluster = Cluster::start_on(binary, options, network).await;
        let cluster = cluster.unwrap_or_else(|error| panic!("{error:?}"));
        let seed = Seed::for_test(name);
        let rng = seed.generator(u64::MAX);
        let recorder = Arc::default();
        let work = workload_on(COLLECTION);
        let test = ClusterTest { cluster, recorder, work, seed, rng, name };
        if is_new {
            test.create(load::collection(COLLECTION, PARTITIONS)).await;
        }
        test
    }

    async fn create(&self, spec: v1::CollectionSpec) {
        let name = spec.name.clone();
        let client = self.cluster.client().await.unwrap();
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        self.cluster.wait_for_leaders(&name, &[]).await.unwrap();
    }

    async fn load(&self) -> Workload {
        Workload::start(&self.recorder, &self.cluster.urls(), &self.seed, &self.work).await.unwrap()
    }

    async fn wait_for_calls(&self, load: &Workload, calls: usize) {
        load.wait_for_calls(calls, PROGRESS_TIMEOUT).await.unwrap_or_else(|error| panic!("{error:?}"));
    }

    async fn one_client(&self) -> Client {
        Client::new(&self.recorder, &self.cluster.urls(), &self.seed, &self.work).await.unwrap()
    }

    /// Ends a test: stops the clients, reads every key, checks the history, and compares the replicas. No
    /// process may have panicked.
    async fn finish(&self, load: Workload) -> History {
        load.record_moved_keys().await.unwrap();
        load.stop().await;
        self.one_client().await.get_all().await;
        let history = self.check_history();
        assert_eq!(self.cluster.panics(), Vec::<String>::new(), "no process may panic");
        self.cluster
            .wait_until_caught_up(&self.work.collection)
            .await
            .unwrap_or_else(|error| panic!("{error:?}"));
        self.cluster.verify_replicas(&self.work.collection).await.unwrap_or_else(|error| panic!("{error:?}"));
        history
    }

    /// Checks the history in any state of the cluster.
    fn check_history(&self) -> History {
        let history = self.recorder.history();
        let (gap, since) = history.longest_gap(|call| call.freshness.is_none());
        match flotilla_tests::checker::check(&history) {
            Ok(summary) => println!(
                "{}: {summary}; longest time without an acknowledged write: {gap:?}, from {} ms on",
                self.name,
                since / 1_000
            ),
            Err(error) => panic!("{}: {error}", self.name),
        }
        for failure in history.failures().take(8) {
            println!("  not acknowledged: {failure}");
        }
        history
    }
}

/// Asserts that every call was acknowledged.
fn assert_no_failures(history: &History) {
    let failures: Vec<String> = history.failures().map(|call| format!("\n  {call}")).collect();
    assert!(
        failures.is_empty(),
        "{} calls failed:{}",
        failures.len(),
        failures[..failures.len().min(12)].concat()
    );
}

/// Asserts a time limit that slow machines also meet, and prints the measured time.
fn assert_duration(description: &str, time: Duration, limit: Duration) {
    println!("{description}: {time:?}");
    assert!(time < limit, "{description}: {time:?}, limit {limit:?}");
}
