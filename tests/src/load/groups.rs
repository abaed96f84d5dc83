//! Groups of records that are replaced at once, in their own collection.
//!
//! Each group is one register with a generation as its value, and the generation determines the records of
//! the group. An answer with records of two generations, or with only some records of one, is therefore
//! invalid on its own. The per-key checkers verify the rest: no read returns an older generation than an
//! acknowledged one, no read finds an empty group after the first replacement, and no read returns an
//! incomplete stream.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::aggregation::{Kind, Terms};
use flotilla_proto::v1::aggregation_result::Kind as ResultKind;
use futures::{StreamExt as _, stream};
use rand::RngExt as _;
use tonic::Status;

use super::{CallAnswer, Client, KeyEffect, outcome};
use crate::api::{self, int_of};
use crate::checker::cuts::RestoredKey;
use crate::history::{FIRST_GROUP_KEY, Freshness, Key, OperationKind, Outcome, Value};
use crate::seed::generator;

/// Percentage of calls that use a group, if the workload has groups.
pub(super) const CALLS_PERCENT: u32 = 8;
const GROUPS: u64 = 2;
/// Maximum number of records in a group.
const GROUP_RECORDS_MAX: u64 = 24;
/// Number of records per message.
const MESSAGE_RECORDS: usize = 5;
/// Page size of scans, so that replacements happen between the pages of a group.
const PAGE_RECORDS: u32 = 8;
/// Time after which a client cancels a stream that it never ends.
const CANCEL_AFTER: Duration = Duration::from_millis(200);

/// The schema of the collection with the groups.
pub fn group_collection(name: &str, partitions: u32) -> v1::CollectionSpec {
    let fields = ["of", "generation"].map(|field| (field, v1::FieldType::Integer)).to_vec();
    let mut spec = v1::CollectionSpec { partitions, ..api::collection(name, 2, fields) };
    spec.vectors.clear();
    spec
}

/// Returns the records of a generation. There is at least one.
fn records_of_generation(group: u64, generation: u64) -> Vec<v1::Record> {
    let mut rng = generator(generation ^ 0x9e0);
    let first = rng.random_range(0..GROUP_RECORDS_MAX);
    let members = (0..GROUP_RECORDS_MAX).filter(|n| *n == first || rng.random());
    let payload = || vec![("of", api::int(group as i64)), ("generation", api::int(generation as i64))];
    members.map(|n| api::record(member_key(group, n), vec![], payload())).collect()
}

fn member_key(group: u64, n: u64) -> v1::Key {
    api::key(format!("group-{group}/{n:02}"))
}

/// Returns the generation that an answer contains, given the number of records per generation.
fn single_generation(group: u64, counts: &BTreeMap<u64, u64>) -> Result<Value, String> {
    match counts.iter().collect::<Vec<_>>()[..] {
        [] => Ok(None),
        [(generation, count)] if *count == records_of_generation(group, *generation).len() as u64 => {
            Ok(Some(*generation))
        }
        [(generation, count)] => {
            Err(format!("generation {generation:x} has another number of records than {count}"))
        }
        _ => Err(format!("records of more than one generation: {counts:x?}")),
    }
}

impl Client {
    /// Sends one random call that uses a group.
    pub(super) async fn call_on_group(&mut self) {
        let group = self.rng.random_range(0..GROUPS);
        match self.rng.random_range(0..10) {
            0..3 => self.replace(group).await,
            3 => self.replace_incompletely(group).await,
            4 => self.replace_again().await,
            _ => self.read_group(group).await,
        }
    }

    /// Reads every group. Returns the number of groups.
    pub(super) async fn read_all_groups(&mut self) -> usize {
        if self.work.groups.is_none() {
            return 0;
        }
        for group in 0..GROUPS {
            self.read_group(group).await;
        }
        GROUPS as usize
    }

    /// Returns the generation of each group, given all records of a restored collection. Reports incomplete
    /// and mixed groups.
    pub fn restored_groups(&self, records: &[v1::Record]) -> Vec<RestoredKey> {
        let mut restored = Vec::new();
        for group in 0..GROUPS {
            let is_member = |record: &&v1::Record| int_of(record, "of") == Some(group as i64);
            let members: Vec<v1::Record> = records.iter().filter(is_member).cloned().collect();
            match single_generation(group, &self.count_generations(group, &members)) {
                Ok(value) => restored.push(RestoredKey { key: FIRST_GROUP_KEY + group, value, base: None }),
                Err(reason) => self.report_invalid_answer(format!("restored group {group}: {reason}")),
            }
        }
        restored
    }

    fn replacement(&mut self, group: u64) -> (u64, Vec<v1::ReplaceRequest>) {
        let request = self.request_id();
        let generation = self.next_value();
        let first = v1::ReplaceRequest {
            collection: self.work.groups.clone().unwrap_or_default(),
            filter: Some(group_filter(group)),
            request,
            records: Vec::new(),
            ..Default::default()
        };
        let records = records_of_generation(group, generation);
        let part =
            |records: &[v1::Record]| v1::ReplaceRequest { records: records.to_vec(), ..Default::default() };
        (generation, std::iter::once(first).chain(records.chunks(MESSAGE_RECORDS).map(part)).collect())
    }

    async fn replace(&mut self, group: u64) {
        let (generation, messages) = self.replacement(group);
        self.last_replacement = Some(messages.clone());
        let invoked = self.recorder.now();
        let result = self.api().replace(stream::iter(messages)).await;
        if let Ok(response) = &result
            && response.written != records_of_generation(group, generation).len() as u64
        {
            self.report_invalid_answer(format!(
                "wrong number of written records for generation {generation:x}: {}",
                response.written
            ));
        }
        let touched = vec![KeyEffect::of(FIRST_GROUP_KEY + group, OperationKind::Upsert(generation))];
        let result = match result {
            Ok(_) => Ok(CallAnswer { coverage: vec![], touched }),
            Err(status) => {
                if outcome(&status) == Outcome::Failed {
                    self.last_replacement = None;
                }
                Err((status, touched))
            }
        };
        self.record_call("replace", invoked, None, vec![], result);
    }

    /// Sends a stream that never ends. No read may return its records.
    async fn replace_incompletely(&mut self, group: u64) {
        let (_, messages) = self.replacement(group);
        let endless = stream::iter(messages).chain(stream::pending());
        let result = tokio::time::timeout(CANCEL_AFTER, self.api().replace(endless)).await;
        if let Ok(Ok(response)) = result {
            self.report_invalid_answer(format!(
                "a replacement was acknowledged before its stream ended: {response:?}"
            ));
        }
    }

    /// Repeats the last replacement with the same request id. It must change nothing.
    async fn replace_again(&mut self) {
        if let Some(messages) = self.last_replacement.clone() {
            // The response contains nothing to verify.
            let _ = self.api().replace(stream::iter(messages)).await;
        }
    }

    /// Reads a group with an aggregation, a scan or a get.
    async fn read_group(&mut self, group: u64) {
        let method = self.rng.random_range(0..3);
        let invoked = self.recorder.now();
        let counts = match method {
            0 => self.generations_by_aggregation(group).await,
            1 => self.generations_by_scan(group).await,
            _ => self.generations_by_get(group).await,
        };
        let result = match counts.map(|counts| single_generation(group, &counts)) {
            Ok(Ok(value)) => {
                let kind = OperationKind::Read(value, Freshness::Linearizable);
                Ok(CallAnswer {
                    coverage: vec![],
                    touched: vec![KeyEffect::of(FIRST_GROUP_KEY + group, kind)],
                })
            }
            Ok(Err(reason)) => {
                let method = ["an aggregation", "a scan", "a get"][method];
                self.report_invalid_answer(format!("{method} of group {group} at {invoked}: {reason}"));
                Ok(CallAnswer { coverage: vec![], touched: vec![] })
            }
            Err(status) => Err((status, vec![])),
        };
        self.record_call("read-group", invoked, Some(Freshness::Linearizable), vec![], result);
    }

    async fn generations_by_aggregation(&self, group: u64) -> Result<BTreeMap<u64, u64>, Status> {
        let terms = v1::Aggregation {
            field: "generation".into(),
            kind: Some(Kind::Terms(Terms { size: 100, ..Terms::default() })),
            ..Default::default()
        };
        let request = v1::AggregateRequest {
            collection: self.work.groups.clone().unwrap_or_default(),
            filter: Some(group_filter(group)),
            aggregations: [("generations".to_owned(), terms)].into(),
            read: None,
        };
        let response = self.api().aggregate(request).await?;
        let buckets = match response.results.get("generations").map(|result| &result.kind) {
            Some(Some(ResultKind::Buckets(buckets))) => buckets.buckets.as_slice(),
            _ => &[],
        };
        let value = |bucket: &v1::aggregation_result::Bucket| match bucket.value.as_ref()?.kind {
            Some(v1::value::Kind::Integer(number)) => u64::try_from(number).ok(),
            _ => None,
        };
        Ok(buckets.iter().map(|bucket| (value(bucket).unwrap_or(0), bucket.count)).collect())
    }

    /// Reads the whole group in pages. All of them show the state of the first one, unless a page reports
    /// that it is lost.
    async fn generations_by_scan(&self, group: u64) -> Result<BTreeMap<u64, u64>, Status> {
        let mut request = v1::ScanRequest {
            collection: self.work.groups.clone().unwrap_or_default(),
            filter: Some(group_filter(group)),
            limit: PAGE_RECORDS,
            with_payload: true,
            ..Default::default()
        };
        let mut records = Vec::new();
        loop {
            let page = self.api().scan(request.clone()).await?;
            if page.state_changed {
                return Err(Status::aborted("the state of the first page is lost"));
            }
            records.extend(page.records);
            if page.next.is_empty() {
                return Ok(self.count_generations(group, &records));
            }
            request.next = page.next;
        }
    }

    async fn generations_by_get(&self, group: u64) -> Result<BTreeMap<u64, u64>, Status> {
        let request = v1::GetRequest {
            collection: self.work.groups.clone().unwrap_or_default(),
            keys: (0..GROUP_RECORDS_MAX).map(|n| member_key(group, n)).collect(),
            with_payload: true,
            ..Default::default()
        };
        Ok(self.count_generations(group, &self.api().get(request).await?.records))
    }

    /// Returns the number of records per generation. Reports records that do not belong to their generation.
    fn count_generations(&self, group: u64, records: &[v1::Record]) -> BTreeMap<u64, u64> {
        let mut counts = BTreeMap::new();
        for record in records {
            let generation = int_of(record, "generation").unwrap_or(0) as u64;
            *counts.entry(generation).or_default() += 1;
            let is_same = |member: &v1::Record| member.key == record.key && member.payload == record.payload;
            if !records_of_generation(group, generation).iter().any(is_same) {
                self.report_invalid_answer(format!(
                    "generation {generation:x} of group {group} does not contain this record: {record:?}"
                ));
            }
        }
        counts
    }
}

fn group_filter(group: Key) -> v1::Filter {
    api::equal("of", api::int(group as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_and_mixed_generations_are_rejected() {
        let full = records_of_generation(1, 7).len() as u64;
        let generation_of = |counts: &[(u64, u64)]| single_generation(1, &counts.iter().copied().collect());
        assert_eq!(generation_of(&[]), Ok(None));
        assert_eq!(generation_of(&[(7, full)]), Ok(Some(7)));
        assert!(generation_of(&[(7, full - 1)]).unwrap_err().contains("another number"));
        assert!(generation_of(&[(7, full), (8, 1)]).unwrap_err().contains("more than one generation"));
        assert!((1..1_000).all(|generation| !records_of_generation(0, generation).is_empty()));
    }
}
