//! Writes to named records: upserts, conditional upserts, patches, and repeats of these.
//!
//! A condition on a version uses a version that this client has read or written. It may be outdated, so both
//! results are legal, and the response reports the result of each record. A write that is repeated with the
//! same request id returns the first response and changes nothing. If the first response arrived, the client
//! compares both.

use std::collections::BTreeMap;

use flotilla_proto::v1;
use flotilla_proto::v1::patch_request::Target;
use rand::RngExt as _;
use tonic::Status;

use super::{
    CallAnswer, Client, DIMS, KeyEffect, SECOND, coverage_indexes, filter_by_keys, note, outcome,
    patched_record, record, wire_key,
};
use crate::api::{self, int_of, vector_of};
use crate::history::{Key, Operation, OperationKind, Outcome, Precondition};
use crate::seed::unit_vector;

/// Some patches increment a field of their own with this prefix. One that is applied twice leaves a 2.
const COUNTER_PREFIX: &str = "count-";

/// A write request that names its records.
#[derive(Clone, Debug)]
pub(super) enum WriteRequest {
    Upsert(v1::UpsertRequest),
    /// An upsert sent as a stream of one batch.
    Stream(v1::UpsertRequest),
    Patch(v1::PatchRequest),
    /// A patch of all records that a filter matches. The filter matches only this key.
    PatchMatching(v1::PatchRequest, Key),
}

/// The response to a write.
#[derive(Clone, Debug, PartialEq)]
struct WriteResult {
    written: u64,
    conflicts: Vec<v1::Conflict>,
}

/// A write that was sent, with its response if one arrived.
#[derive(Clone, Debug)]
pub(super) struct SentWrite {
    write: WriteRequest,
    result: Option<WriteResult>,
}

/// The intended effect of a write on one key, and its condition.
#[derive(Clone, Copy, Debug)]
pub(super) struct IntendedWrite {
    key: Key,
    /// The effect if the condition holds.
    kind: OperationKind,
    /// The condition, or `None` if the write is unconditional.
    expect: Option<Precondition>,
    /// The version that the request contains.
    version: Option<u64>,
}

impl IntendedWrite {
    pub(super) fn of(key: Key, kind: OperationKind) -> IntendedWrite {
        IntendedWrite { key, kind, expect: None, version: None }
    }

    /// Returns the actual effect. `conflict` is the conflict that the response reports for this key, if any.
    fn effect(&self, conflict: Option<&v1::Conflict>) -> KeyEffect {
        let (Some(expect), Some(conflict)) = (self.expect, conflict) else {
            return KeyEffect::of(self.key, self.kind);
        };
        let existed = conflict.version != 0;
        let version = existed.then_some(conflict.version);
        KeyEffect { version, ..KeyEffect::of(self.key, OperationKind::ConditionFailed { expect, existed }) }
    }

    /// Returns whether the server may refuse the write because the record has this version. Version 0 means
    /// that the record does not exist.
    fn may_conflict_with(&self, version: u64) -> bool {
        match (self.expect, self.version) {
            (None, _) => false,
            (Some(Precondition::Absent), _) => version != 0,
            (Some(Precondition::Present), _) => version == 0,
            (Some(Precondition::Value(_)), wanted) => wanted != Some(version),
        }
    }
}

impl Client {
    /// Upserts with a random mode: insert only, update only, or if the version matches.
    pub(super) async fn upsert_if(&mut self) {
        let mode = [
            v1::WriteMode::InsertOnly,
            v1::WriteMode::UpdateOnly,
            v1::WriteMode::IfVersion,
            v1::WriteMode::IfVersion,
        ][self.rng.random_range(0..4)];
        let keys = self.keys();
        if mode == v1::WriteMode::IfVersion && self.rng.random() {
            self.get(keys.first().copied()).await;
        }
        let request = self.request_id();
        let value = self.next_value();
        let intended = |key: &Key| {
            let (expect, version) = match mode {
                v1::WriteMode::UpdateOnly => (Precondition::Present, None),
                v1::WriteMode::IfVersion => self.known_condition(*key),
                _ => (Precondition::Absent, None),
            };
            IntendedWrite {
                expect: Some(expect),
                version,
                ..IntendedWrite::of(*key, OperationKind::UpsertIf(value, expect))
            }
        };
        let intended_writes: Vec<IntendedWrite> = keys.iter().map(intended).collect();
        let records = intended_writes
            .iter()
            .map(|intended| v1::Record {
                version: intended.version.unwrap_or(0),
                ..record(intended.key, value)
            })
            .collect();
        let collection = self.work.collection.clone();
        let mut request =
            v1::UpsertRequest { collection, records, request, mode: mode.into(), ..Default::default() };
        self.set_expiry_times(&mut request, &keys, value);
        self.send_and_record("upsert-if", WriteRequest::Upsert(request), intended_writes).await;
    }

    /// Patches the values of records, selected by key or by a filter.
    pub(super) async fn patch(&mut self) {
        let keys = self.keys();
        let variant = self.rng.random_range(0..8);
        let request = self.request_id();
        let value = self.next_value();
        let set: BTreeMap<String, v1::Value> =
            [("value".to_owned(), api::int(value as i64)), ("note".to_owned(), note(value))].into();
        let second = (variant >= 4).then_some(SECOND.to_owned());
        let intended = |key: &Key| {
            let (expect, version) = match self.known_condition(*key) {
                condition @ (Precondition::Value(_), _) if variant < 2 => condition,
                _ => (Precondition::Present, None),
            };
            IntendedWrite {
                expect: Some(expect),
                version,
                ..IntendedWrite::of(*key, OperationKind::Patch(value, expect))
            }
        };
        let mut intended_writes: Vec<IntendedWrite> = keys.iter().map(intended).collect();
        let counter = (variant % 2 == 1).then(|| format!("{COUNTER_PREFIX}{value:x}"));
        let patch = |intended: &IntendedWrite| v1::Patch {
            key: Some(wire_key(intended.key)),
            set: set.clone().into_iter().chain(second.clone().zip(Some(api::int(value as i64)))).collect(),
            vectors: second
                .clone()
                .zip(Some(v1::Vector { values: unit_vector(value, DIMS), ..Default::default() }))
                .into_iter()
                .collect(),
            if_version: intended.version,
            increment: counter.iter().map(|name| (name.clone(), api::int(1))).collect(),
            ..Default::default()
        };
        let is_matching = variant == 2;
        let target = if is_matching {
            // For a single record the response shows whether it was patched.
            intended_writes.truncate(1);
            let filter = Some(filter_by_keys(&keys[..1]));
            Target::Matching(v1::PatchMatching { filter, set, ..Default::default() })
        } else {
            Target::Patches(v1::PatchList {
                patches: intended_writes.iter().map(patch).collect(),
                ..Default::default()
            })
        };
        let collection = self.work.collection.clone();
        let request =
            v1::PatchRequest { undo_step: 0, sync_term: 0, collection, target: Some(target), request };
        let write = if is_matching {
            WriteRequest::PatchMatching(request, keys[0])
        } else {
            WriteRequest::Patch(request)
        };
        self.send_and_record("patch", write, intended_writes).await;
    }

    /// Returns the value and the base of a record. Reports the record if no write can have created it.
    pub(super) fn check_record(&self, key: Key, found: &v1::Record) -> (u64, u64) {
        let number = |field| int_of(found, field).unwrap_or(0) as u64;
        let value = number("value");
        let base = number("base");
        let mut written = patched_record(key, base, value);
        let counters = found.payload.keys().filter(|name| name.starts_with(COUNTER_PREFIX));
        written.payload.extend(counters.map(|name| (name.clone(), api::int(1))));
        let is_close = |(a, b): (&f32, &f32)| (a - b).abs() < 1e-4;
        let seed = int_of(found, SECOND);
        written.payload.extend(seed.map(|seed| (SECOND.to_owned(), api::int(seed))));
        let second = seed.map_or_default(|seed| unit_vector(seed as u64, DIMS));
        let found_second = found.vectors.get(SECOND).map_or(&[][..], |vector| &vector.values);
        let is_same_vector = [(vector_of(found), vector_of(&written)), (found_second, &second)]
            .into_iter()
            .all(|(actual, expected)| {
                actual.len() == expected.len() && actual.iter().zip(expected).all(is_close)
            });
        let expires = self.time_to_live(key, base).is_some();
        if found.payload != written.payload || !is_same_vector || found.expires_at_ms.is_some() != expires {
            self.report_invalid_answer(format!(
                "key {key}: no write of {base:x} and {value:x} creates this: {found:?}"
            ));
        }
        (value, base)
    }

    /// Repeats the last write, like a client that did not receive the response. The repeat must change
    /// nothing and return the same response. The history does not contain it, because it has no effect of its
    /// own.
    pub(super) async fn repeat(&mut self) {
        let Some(SentWrite { write, result }) = self.last_write.clone() else { return };
        let Ok((second, _)) = self.send(write.clone()).await else { return };
        if let Some(first) = result.filter(|first| *first != second) {
            self.report_invalid_answer(format!(
                "a repeated write returned another response: {write:?}: {first:?}, then {second:?}"
            ));
        }
    }

    /// Sends a write and records its effect on each key.
    pub(super) async fn send_and_record(
        &mut self,
        verb: &'static str,
        write: WriteRequest,
        intended_writes: Vec<IntendedWrite>,
    ) {
        let invoked = self.recorder.now();
        let response = self.send(write.clone()).await;
        let result = response.as_ref().ok().map(|(result, _)| result.clone());
        let is_refused = response.as_ref().is_err_and(|status| outcome(status) == Outcome::Failed);
        self.last_write = (!is_refused).then_some(SentWrite { write, result });
        let response = match response {
            Ok((result, coverage)) => {
                Ok(CallAnswer { coverage, touched: self.effects(verb, &intended_writes, &result) })
            }
            Err(status) => {
                Err((status, intended_writes.iter().map(|intended| intended.effect(None)).collect()))
            }
        };
        self.record_call(verb, invoked, None, vec![], response);
    }

    async fn send(&self, write: WriteRequest) -> Result<(WriteResult, Vec<v1::PartitionIndex>), Status> {
        Ok(match write {
            WriteRequest::Upsert(request) => {
                let response = self.api().upsert(request).await?;
                (
                    WriteResult { written: response.upserted, conflicts: response.conflicts },
                    coverage_indexes(response.coverage),
                )
            }
            WriteRequest::Stream(request) => {
                let response = self.api().upsert_stream(vec![request]).await?;
                (
                    WriteResult { written: response.upserted, conflicts: Vec::new() },
                    coverage_indexes(response.coverage),
                )
            }
            WriteRequest::Patch(request) => {
                let response = self.api().patch(request).await?;
                (
                    WriteResult { written: response.patched, conflicts: response.conflicts },
                    coverage_indexes(response.coverage),
                )
            }
            WriteRequest::PatchMatching(request, key) => {
                let response = self.api().patch(request).await?;
                // The response does not list a record that the filter did not match.
                let missed = v1::Conflict { key: Some(wire_key(key)), ..Default::default() };
                let missed = (response.patched == 0).then_some(missed);
                let conflicts = response.conflicts.into_iter().chain(missed).collect();
                (WriteResult { written: response.patched, conflicts }, coverage_indexes(response.coverage))
            }
        })
    }

    /// Returns the effect on each key. Reports responses that list wrong keys, or conflicts that contradict
    /// the condition.
    fn effects(&self, verb: &str, intended_writes: &[IntendedWrite], result: &WriteResult) -> Vec<KeyEffect> {
        let conflict_at =
            |index: usize| result.conflicts.iter().find(|conflict| conflict.index as usize == index);
        let is_invalid = |conflict: &v1::Conflict| {
            intended_writes.get(conflict.index as usize).is_none_or(|intended| {
                conflict.key != Some(wire_key(intended.key)) || !intended.may_conflict_with(conflict.version)
            })
        };
        let is_wrong_count = result.written + result.conflicts.len() as u64 != intended_writes.len() as u64;
        if is_wrong_count || result.conflicts.iter().any(is_invalid) {
            self.report_invalid_answer(format!(
                "{verb}: the response {result:?} does not fit {intended_writes:?}"
            ));
        }
        intended_writes
            .iter()
            .enumerate()
            .map(|(index, intended)| intended.effect(conflict_at(index)))
            .collect()
    }

    /// Returns a value that no other call writes. All keys of a call share it, because checkers only need
    /// unique values per key.
    pub(super) fn next_value(&self) -> u64 {
        self.id << 32 | self.serial
    }

    /// Returns the condition for a key according to the last known version, and that version.
    fn known_condition(&self, key: Key) -> (Precondition, Option<u64>) {
        match self.known_versions.get(&key) {
            Some((value, version)) => (Precondition::Value(*value), Some(*version)),
            None => (Precondition::Absent, None),
        }
    }

    /// Stores the versions that were written and read, if the partition of the version is known.
    pub(super) fn store_versions(&mut self, operations: &[Operation]) {
        for operation in operations.iter().filter(|operation| operation.outcome == Outcome::Done) {
            let Some(position) = operation.position else { continue };
            let (value, version) = match operation.kind {
                OperationKind::Read(value, _) => (value, operation.version),
                kind => (kind.written_value(), Some(position.index)),
            };
            match (value, version, operation.kind) {
                (Some(value), Some(version), _) => {
                    self.known_versions.insert(operation.key, (value, version));
                }
                (None, _, OperationKind::ConditionFailed { existed: true, .. }) => {}
                (None, ..) => drop(self.known_versions.remove(&operation.key)),
                (Some(_), None, _) => {}
            }
        }
    }
}
