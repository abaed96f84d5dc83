//! Reads of the whole collection: a scan through all pages, an exact search with a limit that covers every
//! key, a count, and an aggregation by key. This module also searches for some keys, by vector with a filter
//! and by words.
//!
//! The history stores each answer as a set ([`crate::history::SetAnswer`]). For scans, searches and
//! aggregations it also stores one read per key. The per-key checkers therefore detect indexes that lost a
//! record or contain an old vector or value.

use std::collections::BTreeMap;

use flotilla_proto::v1;
use flotilla_proto::v1::aggregation::{Kind, Metric, Terms};
use flotilla_proto::v1::aggregation_result::Kind as ResultKind;
use rand::RngExt as _;
use tonic::Status;

use super::{CallAnswer, Client, KeyEffect, coverage_indexes, filter_by_keys, positions, wire_key, word};
use crate::api::{self, vector_of};
use crate::checker::cuts::RestoredKey;
use crate::history::{Freshness, Key, OperationKind, SetAnswer, SetResult};
use crate::seed::unit_vector;

/// Page size of scans. A scan has several pages.
const PAGE_RECORDS: u32 = 20;
/// Maximum difference between a reported score and the score computed from the returned vector.
const SCORE_ERROR_MAX: f32 = 1e-3;

impl Client {
    /// Scans the whole collection page by page.
    pub async fn scan(&mut self) {
        let invoked = self.recorder.now();
        let result = match self.scan_pages().await {
            Ok((records, coverage)) => {
                self.record_set_answer(
                    invoked,
                    SetResult::Scan(self.test_keys(records.iter().map(|record| &record.key))),
                );
                let touched = self.check_records(&self.sorted_keys(), &records, Freshness::Linearizable);
                Ok(CallAnswer { coverage, touched })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call("scan", invoked, Some(Freshness::Linearizable), vec![], result);
    }

    /// Returns every record and the log positions of all pages. If the view of a scan has expired, the next
    /// page uses a newer view.
    async fn scan_pages(&mut self) -> Result<(Vec<v1::Record>, Vec<v1::PartitionIndex>), Status> {
        let read = self.random_partial_option();
        let mut records = Vec::new();
        let mut indexes = Vec::new();
        let mut next = String::new();
        loop {
            let page = v1::ScanRequest {
                collection: self.work.collection.clone(),
                limit: PAGE_RECORDS,
                next,
                with_payload: true,
                with_vectors: true,
                read: read.clone(),
                ..Default::default()
            };
            let page = self.api().scan(page).await?;
            let coverage = self.require_complete(page.coverage)?;
            // Later session reads must not be older than any page.
            self.raise_tokens(&positions(&coverage));
            indexes.extend(coverage.into_iter().filter(|index| !indexes.contains(index)).collect::<Vec<_>>());
            records.extend(page.records);
            next = page.next;
            if next.is_empty() {
                return Ok((records, indexes));
            }
        }
    }

    /// Returns the state of each key, given all records of a restored collection in the order of a scan.
    /// Omits missing keys with records that expire, because they may have expired after the restore.
    pub fn restored_keys(&self, records: &[v1::Record]) -> Vec<RestoredKey> {
        if records.windows(2).any(|pair| pair[0].key == pair[1].key) {
            self.report_invalid_answer("a restored collection contains a key twice".to_owned());
        }
        self.check_records(&self.sorted_keys(), records, Freshness::Linearizable)
            .into_iter()
            .map(|read| RestoredKey { key: read.key, value: read.kind.read_value(), base: read.base })
            .filter(|restored| restored.value.is_some() || restored.key < self.first_expiring_key())
            .collect()
    }

    /// Sends one of the three kinds of search.
    pub(super) async fn random_search(&mut self) {
        match self.rng.random_range(0..3) {
            0 => self.search().await,
            1 => self.search_filtered().await,
            _ => self.search_words().await,
        }
    }

    /// Searches exactly within the records that a filter matches.
    async fn search_filtered(&mut self) {
        let keys = self.keys();
        let vector = unit_vector(self.id << 32 | self.serial, super::DIMS);
        let request = v1::SearchRequest {
            exact: true,
            filter: Some(filter_by_keys(&keys)),
            ..api::search(&self.work.collection, vector, keys.len() as u32)
        };
        self.search_for_keys("search-among", keys, request).await;
    }

    /// Searches for words that only the records of some keys contain.
    async fn search_words(&mut self) {
        let keys = self.keys();
        let words: Vec<String> = keys.iter().map(|key| word(*key)).collect();
        let text = v1::TextQuery { field: "words".into(), query: words.join(" "), ..Default::default() };
        let limit = Some(keys.len() as u32);
        let collection = self.work.collection.clone();
        let words = v1::SearchRequest { collection, text: Some(text), limit, ..Default::default() };
        // Two of three searches also find the same records by vector, and fuse both lists. One of them has
        // groups.
        let fused = v1::SearchRequest {
            vector: api::search("", unit_vector(self.id << 32 | self.serial, super::DIMS), 1).vector,
            exact: true,
            filter: Some(filter_by_keys(&keys)),
            fusion: Some(v1::Fusion { kind: v1::FusionKind::Rrf.into(), ..Default::default() }),
            ..words.clone()
        };
        let search = match self.serial % 3 {
            0 => words,
            1 => fused,
            _ => v1::SearchRequest { group_by: "value".into(), group_size: super::BATCH_MAX as u32, ..fused },
        };
        self.search_for_keys("search-words", keys, search).await;
    }

    /// Checks the hits of a fusion of two lists with the same records, and the values of its groups.
    fn check_fusion(&self, response: &v1::SearchResponse) {
        // A warning reports that the inputs have read different states.
        let has_one_state = response.coverage.as_ref().is_some_and(|coverage| coverage.warnings.is_empty());
        let hits = response.hits.iter().chain(response.groups.iter().flat_map(|group| &group.hits));
        // A single list contributes at most 1 / 61.
        for hit in hits.filter(|hit| has_one_state && hit.score < 1.0 / 60.0) {
            self.report_invalid_answer(format!("only one input of a fusion has found a record: {hit:?}"));
        }
        for group in &response.groups {
            let values = group
                .hits
                .iter()
                .map(|hit| hit.record.as_ref().and_then(|record| record.payload.get("value")));
            if values.into_iter().any(|value| value != group.value.as_ref()) {
                self.report_invalid_answer(format!("a hit does not have the value of its group: {group:?}"));
            }
        }
    }

    /// Sends a search that must return exactly the records of `keys`.
    async fn search_for_keys(&mut self, verb: &'static str, mut keys: Vec<Key>, search: v1::SearchRequest) {
        keys.sort_by_key(|key| api::sort_key(&wire_key(*key)));
        let read = self.random_partial_option();
        let request = v1::SearchRequest { with_payload: true, with_vectors: true, read, ..search };
        let is_fused = request.fusion.is_some();
        let invoked = self.recorder.now();
        let response = self.api().search(request).await;
        let result = match response
            .and_then(|response| Ok((self.require_complete(response.coverage.clone())?, response)))
        {
            Ok((coverage, response)) => {
                if is_fused {
                    self.check_fusion(&response);
                }
                let hits =
                    response.hits.into_iter().chain(response.groups.into_iter().flat_map(|group| group.hits));
                let mut records: Vec<v1::Record> = hits.filter_map(|hit| hit.record).collect();
                records.sort_by_key(|record| record.key.as_ref().map(api::sort_key));
                Ok(CallAnswer {
                    coverage,
                    touched: self.check_records(&keys, &records, Freshness::Linearizable),
                })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call(verb, invoked, Some(Freshness::Linearizable), vec![], result);
    }

    /// Searches exactly, with the number of keys as the limit.
    pub async fn search(&mut self) {
        let vector = unit_vector(self.id << 32 | self.serial, super::DIMS);
        let limit = u32::try_from(self.work.keys).unwrap_or(u32::MAX);
        let request = v1::SearchRequest {
            exact: true,
            with_payload: true,
            with_vectors: true,
            read: self.random_partial_option(),
            ..api::search(&self.work.collection, vector.clone(), limit)
        };
        let invoked = self.recorder.now();
        let response = self.api().search(request).await;
        let result = match response
            .and_then(|response| Ok((self.require_complete(response.coverage.clone())?, response)))
        {
            Ok((coverage, response)) => {
                self.check_scores(&vector, &response.hits);
                let mut records: Vec<v1::Record> =
                    response.hits.into_iter().filter_map(|hit| hit.record).collect();
                records.sort_by_key(|record| record.key.as_ref().map(api::sort_key));
                self.record_set_answer(
                    invoked,
                    SetResult::Search(self.test_keys(records.iter().map(|record| &record.key))),
                );
                let touched = self.check_records(&self.sorted_keys(), &records, Freshness::Linearizable);
                Ok(CallAnswer { coverage, touched })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call("search", invoked, Some(Freshness::Linearizable), vec![], result);
    }

    /// Checks that each score matches the returned vector and that scores descend.
    fn check_scores(&self, vector: &[f32], hits: &[v1::Hit]) {
        for hit in hits {
            let values = hit.record.as_ref().map_or(&[][..], vector_of);
            let cosine: f32 = vector.iter().zip(values).map(|(a, b)| a * b).sum();
            if (cosine - hit.score).abs() > SCORE_ERROR_MAX {
                self.report_invalid_answer(format!(
                    "the score of a hit does not match its vector, expected {cosine}: {hit:?}"
                ));
            }
        }
        if hits.windows(2).any(|pair| pair[0].score < pair[1].score) {
            self.report_invalid_answer("hits are not sorted by score".to_owned());
        }
    }

    /// Counts all records.
    pub async fn count(&mut self) {
        let collection = self.work.collection.clone();
        let read = self.random_partial_option();
        let request = v1::CountRequest { collection, read, ..Default::default() };
        let invoked = self.recorder.now();
        let response = self.api().count(request).await;
        let result = match response
            .and_then(|response| Ok((self.require_complete(response.coverage)?, response.count)))
        {
            Ok((coverage, count)) => {
                self.record_set_answer(invoked, SetResult::Count(count));
                Ok(CallAnswer { coverage, touched: vec![] })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call("count", invoked, Some(Freshness::Linearizable), vec![], result);
    }

    /// Groups all records by key and reads the maximum value and base of each group. Each group contains one
    /// record.
    pub async fn aggregate(&mut self) {
        let aggregation = |field: &str, kind| v1::Aggregation {
            field: field.to_owned(),
            kind: Some(kind),
            ..Default::default()
        };
        let max_of = |field: &str| (field.to_owned(), aggregation(field, Kind::Metric(Metric::Max.into())));
        let size = u32::try_from(self.work.keys).unwrap_or(u32::MAX);
        let terms = v1::Aggregation {
            aggregations: [max_of("value"), max_of("base")].into(),
            ..aggregation("key", Kind::Terms(Terms { size, ..Terms::default() }))
        };
        let request = v1::AggregateRequest {
            collection: self.work.collection.clone(),
            filter: None,
            aggregations: [("keys".to_owned(), terms)].into(),
            read: self.random_partial_option(),
        };
        let invoked = self.recorder.now();
        let response = self.api().aggregate(request).await;
        let result = match response
            .and_then(|response| Ok((self.require_complete(response.coverage.clone())?, response)))
        {
            Ok((coverage, response)) => {
                Ok(CallAnswer { coverage, touched: self.check_groups(invoked, &response) })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call("aggregate", invoked, Some(Freshness::Linearizable), vec![], result);
    }

    /// Returns the value that an aggregation shows for each key, and adds its keys to the history.
    fn check_groups(&self, invoked: u64, response: &v1::AggregateResponse) -> Vec<KeyEffect> {
        let mut keys = Vec::new();
        let mut values = BTreeMap::new();
        let buckets = match response.results.get("keys").map(|result| &result.kind) {
            Some(Some(ResultKind::Buckets(buckets))) => buckets.buckets.as_slice(),
            _ => &[],
        };
        for bucket in buckets {
            let metric = |field: &str| match &bucket.results.get(field)?.kind {
                Some(ResultKind::Value(value)) => integer(Some(value)),
                _ => None,
            };
            match (integer(bucket.value.as_ref()), metric("value"), metric("base")) {
                (Some(key), Some(value), Some(base)) if (1..=self.work.keys).contains(&key) => {
                    keys.extend((0..bucket.count).map(|_| key));
                    values.insert(key, (value, base));
                }
                other => {
                    self.report_invalid_answer(format!("a group without a valid key, {other:?}: {bucket:?}"))
                }
            }
        }
        if keys.len() as u64 != response.count {
            self.report_invalid_answer(format!(
                "{} records were counted, but the groups contain {}: {keys:?}",
                response.count,
                keys.len()
            ));
        }
        self.record_set_answer(invoked, SetResult::Groups(keys));
        let read = |key: Key| {
            let (value, base) = values.get(&key).copied().unzip();
            KeyEffect { base, ..KeyEffect::of(key, OperationKind::Read(value, Freshness::Linearizable)) }
        };
        (1..=self.work.keys).map(read).collect()
    }

    /// Returns the log positions of a complete answer. Partial answers count as errors.
    fn require_complete(&self, coverage: Option<v1::Coverage>) -> Result<Vec<v1::PartitionIndex>, Status> {
        match coverage.as_ref().and_then(|coverage| coverage.missing.first()) {
            Some(missing) if !self.work.hides_missing_partitions => {
                Err(Status::unavailable(format!("partial answer without partition {}", missing.partition)))
            }
            _ => Ok(coverage_indexes(coverage)),
        }
    }

    /// Allows partial answers in half of the calls. Answers to the other calls must cover all partitions.
    fn random_partial_option(&mut self) -> Option<v1::ReadOptions> {
        let partial = v1::ReadOptions { partial: v1::PartialResults::Allow.into(), ..Default::default() };
        self.rng.random_bool(0.5).then_some(partial)
    }

    fn record_set_answer(&self, invoked: u64, result: SetResult) {
        let client = self.id;
        let returned = self.recorder.now();
        let answer =
            SetAnswer { client, invoked, returned, freshness: Freshness::Linearizable, seen: result };
        self.recorder.update(|history| history.sets.push(answer));
    }

    /// Returns all keys in the order of the server.
    fn sorted_keys(&self) -> Vec<Key> {
        let mut keys: Vec<Key> = (1..=self.work.keys).collect();
        keys.sort_by_key(|key| api::sort_key(&wire_key(*key)));
        keys
    }

    /// Maps keys of an answer to keys of the test. Ignores unknown keys, which the check of the records
    /// reports.
    pub(super) fn test_keys<'a>(&self, wire: impl Iterator<Item = &'a Option<v1::Key>>) -> Vec<Key> {
        let by_sort_key: BTreeMap<_, Key> =
            (1..=self.work.keys).map(|key| (api::sort_key(&wire_key(key)), key)).collect();
        wire.flatten().filter_map(|key| by_sort_key.get(&api::sort_key(key)).copied()).collect()
    }
}

fn integer(value: Option<&v1::Value>) -> Option<u64> {
    match value?.kind {
        Some(v1::value::Kind::Integer(number)) => u64::try_from(number).ok(),
        _ => None,
    }
}
