//! Switches an alias between two collections while clients send requests of several steps through it.
//!
//! **The oracle: no value crosses collections.** Each record contains the number of its collection twice, as
//! its vector and in a field. The numbers must agree after all changes. All hits of a batch of searches have
//! the same number, and all records of a stream of upserts are in the same collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::payload_change::{Kind, Merge};
use flotilla_tests::api::{self, Api};
use tonic::Status;

use crate::bugs;
use crate::workload::{POLL_INTERVAL, RunState};

/// The collections, by their number.
pub const COLLECTIONS: [&str; 2] = ["sim-blue", "sim-green"];
const ALIAS: &str = "sim-live";
/// Number of records that both collections have from the start, with the same keys.
const SHARED_KEYS: u64 = 6;
const BATCHES_PER_STREAM: u64 = 3;
/// More than a router runs at once, so that the searches start at different times.
const SEARCHES_PER_BATCH: usize = 70;
const SWITCH_INTERVAL: Duration = Duration::from_millis(70);
const CLIENT_PAUSE: Duration = Duration::from_millis(250);

/// Returns the description of one of [`COLLECTIONS`].
pub fn collection(name: &str) -> v1::CollectionSpec {
    v1::CollectionSpec { partitions: 1, ..api::collection(name, 2, Vec::new()) }
}

/// A unit vector, so that it is read back exactly as it was written.
fn vector(home: usize) -> Vec<f32> {
    vec![(1 - home) as f32, home as f32]
}

/// Writes the shared records, and creates the alias. Can be repeated.
pub async fn set_up(router: &Api) -> Result<(), Status> {
    for (home, name) in COLLECTIONS.into_iter().enumerate() {
        let record =
            |key| api::record(api::number_key(key), vector(home), vec![("home", api::int(home as i64))]);
        router.upsert_records(name, (0..SHARED_KEYS).map(record).collect()).await?;
    }
    switch(router, 0).await
}

async fn switch(router: &Api, home: usize) -> Result<(), Status> {
    let action = Some(v1::alias_change::Action::Collection(COLLECTIONS[home].to_owned()));
    let changes = vec![v1::AliasChange { alias: ALIAS.to_owned(), action }];
    router.update_aliases(v1::UpdateAliasesRequest { changes }).await.map(drop)
}

/// Switches the alias and sends requests until the clients must stop. Calls may fail during the faults.
pub async fn run(routers: Vec<Api>, state: Arc<RunState>) {
    let switches = async {
        for home in (0..COLLECTIONS.len()).cycle() {
            if switch(&routers[0], home).await.is_ok() {
                state.alias_switches.fetch_add(1, Ordering::SeqCst);
            }
            tokio::time::sleep(SWITCH_INTERVAL).await;
        }
    };
    let requests = async {
        for (tag, router) in (1..).zip(routers.iter().cycle()) {
            if state.must_stop_clients.load(Ordering::SeqCst) {
                return;
            }
            let (_, _, hits) =
                tokio::join!(upsert_stream(router, tag), change(router, tag), search_batch(router));
            if let Ok(Err(violation)) = hits.map(|records| check_hits(&records)) {
                state.crossed_values.lock().get_or_insert(violation);
            }
            tokio::time::sleep(CLIENT_PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        () = requests => {}
        () = switches => {}
    }
}

/// Writes new records without a vector in several batches. All have the same `tag`.
async fn upsert_stream(router: &Api, tag: i64) -> Result<(), Status> {
    let batches = (0..BATCHES_PER_STREAM).map(|batch| {
        let record =
            api::record(api::key(format!("{tag}/{batch}")), Vec::new(), vec![("stream", api::int(tag))]);
        v1::UpsertRequest { collection: ALIAS.to_owned(), records: vec![record], ..Default::default() }
    });
    if bugs::has(bugs::ALIAS_UNBOUND) {
        for batch in batches {
            router.upsert_stream(vec![batch]).await?;
        }
        return Ok(());
    }
    router.upsert_stream(batches.collect()).await.map(drop)
}

/// Sets a field of all shared records, under a condition.
async fn change(router: &Api, tag: i64) -> Result<(), Status> {
    let entries = v1::MapValue { fields: BTreeMap::from([("tag".to_owned(), api::int(tag))]) };
    let patch = |key| v1::Patch { key: Some(api::number_key(key)), ..Default::default() };
    let list = v1::PatchList {
        patches: (0..SHARED_KEYS).map(patch).collect(),
        condition: Some(api::exists("home")),
        change: Some(v1::PayloadChange {
            kind: Some(Kind::Merge(Merge { path: "last".to_owned(), entries: Some(entries) })),
        }),
    };
    let target = Some(v1::patch_request::Target::Patches(list));
    router
        .patch(v1::PatchRequest {
            undo_step: 0,
            sync_term: 0,
            collection: ALIAS.to_owned(),
            target,
            request: None,
        })
        .await
        .map(drop)
}

async fn search_batch(router: &Api) -> Result<Vec<v1::Record>, Status> {
    let search =
        v1::SearchRequest { with_payload: true, with_vectors: true, ..api::search(ALIAS, vector(0), 1) };
    let responses =
        router.search_batch(v1::SearchBatchRequest { searches: vec![search; SEARCHES_PER_BATCH] }).await?;
    let hits = responses.responses.into_iter().flat_map(|response| response.hits);
    Ok(hits.filter_map(|hit| hit.record).collect())
}

/// Returns the collection of a shared record.
fn home_of(record: &v1::Record) -> Result<usize, String> {
    let is_home = |home: &usize| {
        api::int_of(record, "home") == Some(*home as i64) && api::vector_of(record) == vector(*home)
    };
    (0..COLLECTIONS.len())
        .find(is_home)
        .ok_or_else(|| format!("a record has values of two collections: {record:?}"))
}

fn check_hits(records: &[v1::Record]) -> Result<(), String> {
    let homes = records.iter().map(home_of).collect::<Result<BTreeSet<usize>, String>>()?;
    if homes.len() > 1 { Err("a batch of searches has hits of two collections".to_owned()) } else { Ok(()) }
}

/// Reads both collections after the faults, and stores the first violation in `state`.
pub async fn check_final_state(router: &Api, state: &RunState) {
    let mut stream_homes = BTreeMap::new();
    for (home, name) in COLLECTIONS.into_iter().enumerate() {
        let records = loop {
            match router.scan_all(name, None).await {
                Ok(records) => break records,
                Err(error) => state.set_unmet_condition(format!("reading {name} failed: {error}")),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        for record in records {
            let violation = match api::int_of(&record, "stream") {
                Some(tag) if *stream_homes.entry(tag).or_insert(home) == home => continue,
                Some(tag) => format!("the stream {tag} has written to two collections"),
                None if home_of(&record) == Ok(home) => continue,
                None => format!("{name} has a record with a value of the other collection: {record:?}"),
            };
            state.crossed_values.lock().get_or_insert(violation);
        }
    }
}
