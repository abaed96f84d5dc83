//! Checks the data of a server after a crash, through every kind of read.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api, int_of, sort_key, vector_of};
use flotilla_tests::seed::unit_vector;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::writer::{BUCKETS, State, Writer, bucket, record, wire_key};
use super::{COLLECTION, DIMS};

/// Number of records to search for by vector after a crash.
const SEARCHES: usize = 12;
const LIMIT: u32 = 10;
/// Maximum difference between scores of equal vectors that were computed in different ways.
const SCORE_ERROR_MAX: f32 = 1e-4;

/// The states that a correct server may return for each key.
pub(crate) struct Oracle(BTreeMap<u64, Vec<State>>);

impl Oracle {
    pub(crate) fn of(writers: &[Writer]) -> Oracle {
        let mut states: BTreeMap<u64, Vec<State>> = BTreeMap::new();
        for writer in writers {
            for (key, state) in &writer.acknowledged_states {
                states.insert(*key, vec![*state]);
            }
            for (key, state) in &writer.possible_states {
                states.entry(*key).or_insert_with(|| vec![None]).push(*state);
            }
        }
        Oracle(states)
    }
}

/// Reads all data in every way. Returns the value of each key, or a description of the error.
pub(crate) async fn check(
    client: &Api,
    oracle: Oracle,
    rng: &mut SmallRng,
) -> Result<BTreeMap<u64, u64>, String> {
    let scanned = check_scan(client, &oracle).await?;
    check_counts(client, &scanned).await?;
    check_gets(client, &oracle, &scanned).await?;
    check_searches(client, &oracle, &scanned, rng).await?;
    Ok(scanned)
}

/// Scans the collection: every record must be complete, written by a client and unique, and no record may be
/// missing.
async fn check_scan(client: &Api, oracle: &Oracle) -> Result<BTreeMap<u64, u64>, String> {
    let records = client.scan_all(COLLECTION, None).await.map_err(|e| format!("scan: {e}"))?;
    let keys: Vec<_> = records.iter().map(|r| sort_key(r.key.as_ref().unwrap())).collect();
    if let Some(pair) = keys.windows(2).find(|pair| pair[0] >= pair[1]) {
        return Err(format!("the scan returns {:?} before {:?}", pair[0], pair[1]));
    }
    let names: BTreeMap<_, u64> = oracle.0.keys().map(|key| (sort_key(&wire_key(*key)), *key)).collect();
    let mut scanned = BTreeMap::new();
    for (name, record) in keys.iter().zip(&records) {
        let key = *names.get(name).ok_or_else(|| format!("{name:?} was never written"))?;
        scanned.insert(key, check_record(key, record)?);
    }
    for (key, states) in &oracle.0 {
        let state = scanned.get(key).copied();
        if !states.contains(&state) {
            return Err(format!(
                "key {key} has {state:?}, but only these values were acknowledged or in flight at the kill: {states:?}"
            ));
        }
    }
    Ok(scanned)
}

/// Returns the value of a record, if all of its parts come from the same write.
fn check_record(key: u64, found: &v1::Record) -> Result<u64, String> {
    let value = int_of(found, "value").ok_or_else(|| format!("key {key} has no value"))? as u64;
    let written = record(key, value);
    if found.payload != written.payload {
        return Err(format!("key {key}: payload {:?} does not match value {value}", found.payload));
    }
    let is_close = |(a, b): (&f32, &f32)| (a - b).abs() < SCORE_ERROR_MAX;
    let actual = vector_of(found);
    let expected = vector_of(&written);
    if actual.len() != expected.len() || !actual.iter().zip(expected).all(is_close) {
        return Err(format!("key {key}: the vector {actual:?} does not match value {value}"));
    }
    Ok(value)
}

async fn check_counts(client: &Api, scanned: &BTreeMap<u64, u64>) -> Result<(), String> {
    let all = client.count_matching(COLLECTION, None).await.map_err(|e| format!("count: {e}"))?;
    if all != scanned.len() as u64 {
        return Err(format!("count returns {all}, the scan found {}", scanned.len()));
    }
    for chosen_bucket in 0..BUCKETS {
        let filter = api::equal("bucket", api::int(chosen_bucket as i64));
        let counted =
            client.count_matching(COLLECTION, Some(filter)).await.map_err(|e| format!("count: {e}"))?;
        let expected = scanned.keys().filter(|key| bucket(**key) == chosen_bucket).count() as u64;
        if counted != expected {
            return Err(format!(
                "bucket {chosen_bucket}: count returns {counted}, the scan found {expected}"
            ));
        }
    }
    Ok(())
}

/// Gets every key, including the deleted ones.
async fn check_gets(client: &Api, oracle: &Oracle, scanned: &BTreeMap<u64, u64>) -> Result<(), String> {
    let keys: Vec<u64> = oracle.0.keys().copied().collect();
    for keys in keys.chunks(1_000) {
        let request = v1::GetRequest {
            collection: COLLECTION.into(),
            keys: keys.iter().map(|key| wire_key(*key)).collect(),
            with_payload: true,
            with_vectors: true,
            read: None,
            fields: Vec::new(),
        };
        let records = client.get(request).await.map_err(|e| format!("get: {e}"))?.records;
        let expected: Vec<u64> = keys.iter().copied().filter(|key| scanned.contains_key(key)).collect();
        if records.len() != expected.len() {
            return Err(format!("get returns {} of {} scanned records", records.len(), expected.len()));
        }
        for (key, record) in expected.iter().zip(&records) {
            if record.key != Some(wire_key(*key)) || check_record(*key, record)? != scanned[key] {
                return Err(format!("get and scan return different records for key {key}"));
            }
        }
    }
    Ok(())
}

/// Compares exact searches with a brute-force evaluation of the scanned records. Vectors of deleted records
/// must not be found.
async fn check_searches(
    client: &Api,
    oracle: &Oracle,
    scanned: &BTreeMap<u64, u64>,
    rng: &mut SmallRng,
) -> Result<(), String> {
    let existing: Vec<(u64, u64)> = scanned.iter().map(|(key, value)| (*key, *value)).collect();
    let vectors: Vec<(u64, Vec<f32>)> =
        existing.iter().map(|(key, value)| (*key, unit_vector(*value, DIMS))).collect();
    for (key, value) in existing.sample(rng, SEARCHES) {
        let chosen_bucket = rng.random_bool(0.5).then(|| bucket(*key));
        let hits = exact(client, *value, chosen_bucket).await?;
        compare_hits(&hits, &vectors, *value, chosen_bucket)?;
        if hits.first().map(|hit| &hit.0) != Some(&sort_key(&wire_key(*key))) {
            return Err(format!("exact search for the vector of key {key} returns {:?} first", hits.first()));
        }
    }
    let deleted_values: BTreeSet<u64> = oracle
        .0
        .iter()
        .filter(|(key, _)| !scanned.contains_key(key))
        .flat_map(|(_, s)| s.iter().flatten())
        .copied()
        .collect();
    for value in deleted_values.iter().take(SEARCHES) {
        compare_hits(&exact(client, *value, None).await?, &vectors, *value, None)?;
    }
    Ok(())
}

type ScoredKey = ((bool, u64, String), f32);

async fn exact(client: &Api, value: u64, chosen_bucket: Option<u64>) -> Result<Vec<ScoredKey>, String> {
    let mut request = api::search(COLLECTION, unit_vector(value, DIMS), LIMIT);
    request.exact = true;
    request.filter = chosen_bucket.map(|bucket| api::equal("bucket", api::int(bucket as i64)));
    let hits = client.search(request).await.map_err(|e| format!("search: {e}"))?.hits;
    Ok(hits.into_iter().map(|hit| (sort_key(&hit.record.unwrap().key.unwrap()), hit.score)).collect())
}

/// Compares the score of each rank and of each key with the brute-force result. Keys may change places only
/// if their scores are equal.
fn compare_hits(
    hits: &[ScoredKey],
    vectors: &[(u64, Vec<f32>)],
    value: u64,
    chosen_bucket: Option<u64>,
) -> Result<(), String> {
    let query = unit_vector(value, DIMS);
    let candidates =
        vectors.iter().filter(|(key, _)| chosen_bucket.is_none_or(|chosen| bucket(*key) == chosen));
    let score = |vector: &[f32]| vector.iter().zip(&query).map(|(a, b)| a * b).sum::<f32>();
    let mut expected: Vec<ScoredKey> =
        candidates.map(|(key, vector)| (sort_key(&wire_key(*key)), score(vector))).collect();
    expected.sort_by(|a, b| b.1.total_cmp(&a.1));
    let scores: BTreeMap<_, f32> = expected.iter().cloned().collect();
    expected.truncate(LIMIT as usize);
    let is_equal = |(hit, expected_hit): (&ScoredKey, &ScoredKey)| {
        let expected_score = scores.get(&hit.0).copied().unwrap_or(f32::NAN);
        (hit.1 - expected_hit.1).abs() < SCORE_ERROR_MAX && (hit.1 - expected_score).abs() < SCORE_ERROR_MAX
    };
    let distinct: BTreeSet<_> = hits.iter().map(|hit| &hit.0).collect();
    if hits.len() != expected.len()
        || distinct.len() != hits.len()
        || !hits.iter().zip(&expected).all(is_equal)
    {
        return Err(format!("exact search and brute force differ:\n  {hits:?}\n  {expected:?}"));
    }
    Ok(())
}
