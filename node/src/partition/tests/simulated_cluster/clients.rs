//! The clients of the simulated cluster: they write, repeat requests, and maintain a model of the expected
//! records.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::filter::{Bounds, Filter};
use flotilla_model::placement::PlacementMap;
use flotilla_model::record::{Key, Record, Value};

use super::super::super::WriteOperation;
use super::super::super::admit::{admit, pending_import_end};
use super::{KEYS, SimulatedCluster, expires_at_ms, key, record};
use crate::machine::command::{Operation, UpsertConditions, WriteCondition};
use crate::machine::{RejectedRecord, Rejection, Reply, RequestId};
use crate::worker::expiry;

/// A write that a client sends until every partition has acknowledged it.
#[derive(Clone)]
pub struct PendingWrite {
    request: RequestId,
    records: Vec<(Key, i64)>,
    deleted_keys: Vec<Key>,
    /// Deletes all records with a lower number.
    below: Option<i64>,
    /// Condition for each of the records.
    expect: Option<WriteCondition>,
    /// Keys with a final result.
    done: BTreeSet<Key>,
    /// Those keys in `done` that the write did not change, because its condition was not met.
    rejected: BTreeSet<Key>,
}

impl SimulatedCluster {
    pub(super) fn write(&self) {
        let mut pending = PendingWrite {
            request: RequestId::new(1 + self.random_below(3), 0),
            records: vec![],
            deleted_keys: vec![],
            below: None,
            expect: None,
            done: BTreeSet::new(),
            rejected: BTreeSet::new(),
        };
        pending.request.serial = {
            let mut serials = self.serials.lock();
            *serials += 1;
            *serials
        };
        pending.request.content_hash = pending.request.serial;
        let count = 1 + self.random_below(6);
        match self.random_below(8) {
            0 => pending.below = Some(self.random_below(120) as i64),
            1 | 2 => pending.deleted_keys = (0..count).map(|_| key(self.random_below(KEYS))).collect(),
            _ => {
                let entry = |_| (key(self.random_below(KEYS)), self.random_below(1_000) as i64);
                let records: BTreeMap<Key, i64> = (0..count).map(entry).collect();
                pending.records = records.into_iter().collect();
                pending.expect = [None, Some(WriteCondition::Absent), Some(WriteCondition::Present)]
                    [self.random_below(3) as usize];
            }
        }
        self.send_or_queue(pending);
    }

    /// Deletes expired records at one partition, like the worker of its leader.
    pub(super) fn expire(&self) {
        let index = self.random_below(3) as usize;
        let now_ms = self.random_below(1_000);
        let partition = &mut self.partitions.lock()[index];
        let Some(body) = expiry::expiry_command(&partition.running().store, now_ms, 4).unwrap() else {
            return;
        };
        let Operation::Expire { keys, .. } = &body else { panic!("{body:?}") };
        let keys: Vec<Key> = keys.iter().filter_map(|key| Key::from_bytes(key)).collect();
        let reply = partition.propose(None, body);
        let Reply::Written { affected, .. } = reply else { panic!("{reply:?}") };
        assert_eq!(affected, keys.len() as u64, "every expired record is deleted");
        for key in keys {
            let n = self.model.lock().remove(&key);
            let expires_at = n.and_then(expires_at_ms).expect("the record existed and had an expiry time");
            assert!(expires_at <= now_ms, "{key} was deleted before it expired");
        }
    }

    /// Sends the waiting writes again.
    pub fn resend_waiting(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.into_iter().for_each(|pending| self.send_or_queue(pending));
    }

    pub fn is_anyone_waiting(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// A client that did not receive the reply repeats the whole request. This must not change anything.
    pub(super) fn repeat_acknowledged_write(&self) {
        let acknowledged = self.acknowledged.lock();
        if acknowledged.is_empty() {
            return;
        }
        let last = acknowledged.len();
        let pending = acknowledged[last - 1 - self.random_below(last.min(40) as u64) as usize].clone();
        drop(acknowledged);
        let all_keys: BTreeSet<Key> = (0..KEYS).map(key).collect();
        self.send_or_queue(PendingWrite { done: all_keys, ..pending });
    }

    /// Sends a write with the newest or an older placement map. If a partition rejects it, the write waits.
    fn send_or_queue(&self, mut pending: PendingWrite) {
        let caller = self.router_map();
        for index in 0..3 {
            if !self.send(&caller, index, &mut pending) {
                self.waiting.lock().push(pending);
                return;
            }
        }
        if self.one_in(10) {
            // The reply was lost.
            self.waiting.lock().push(pending);
        } else {
            self.acknowledged.lock().push(pending);
        }
    }

    /// Sends the part of a write that belongs to one partition. Returns false if the partition rejects it.
    fn send(&self, caller: &PlacementMap, index: usize, pending: &mut PendingWrite) -> bool {
        let newest = self.map.lock().clone();
        let partition = &mut self.partitions.lock()[index];
        let placement = caller.collections.first().unwrap();
        let area = placement.owned_keys(partition.id);
        let is_owned = |key: &Key| area.contains(&key.to_bytes());
        let write = if let Some(below) = pending.below {
            let bounds = Bounds { lt: Some(Value::Int(below)), ..Bounds::default() };
            WriteOperation::DeleteFilter(Filter::Range("n".into(), bounds))
        } else if pending.records.is_empty() {
            let keys: Vec<Key> = pending.deleted_keys.iter().filter(|key| is_owned(key)).cloned().collect();
            if keys.is_empty() {
                return true;
            }
            WriteOperation::Delete(keys)
        } else {
            let owned_records = pending.records.iter().filter(|(key, _)| is_owned(key));
            let record = |(key, n): &(Key, i64)| record(key.clone(), *n);
            let records: Vec<Record> = owned_records.map(record).collect();
            if records.is_empty() {
                return true;
            }
            let conditions = pending
                .expect
                .map(|expect| UpsertConditions { by_row: vec![expect; records.len()], ..Default::default() });
            WriteOperation::Upsert(records.into(), conditions)
        };
        let Ok(ownership) = partition.owned(caller, &newest) else { return false };
        if let Some(step) = pending_import_end(&partition.published_state().moves(), &ownership) {
            partition.propose(None, Operation::Move(step));
        }
        let moves = partition.published_state().moves();
        let Ok(body) = admit(&partition.spec, &moves, &ownership, write) else { return false };
        match partition.propose(Some(pending.request), body) {
            Reply::Written { affected, .. } => {
                self.update_model(pending, &is_owned, affected, &[]);
                true
            }
            Reply::PerRecord { affected, rejected, .. } => {
                self.update_model(pending, &is_owned, affected, &rejected);
                true
            }
            Reply::Rejected(Rejection::Moved) => false,
            other => panic!("{other:?}"),
        }
    }

    /// Updates the model after a partition has acknowledged its part of the write.
    fn update_model(
        &self,
        pending: &mut PendingWrite,
        is_owned: &dyn Fn(&Key) -> bool,
        affected: u64,
        rejected: &[(u32, RejectedRecord)],
    ) {
        let mut model = self.model.lock();
        for (key, n) in pending.records.iter().filter(|(key, _)| is_owned(key)) {
            if !pending.done.insert(key.clone()) {
                continue;
            }
            let present = model.contains_key(key).then_some(1);
            if pending.expect.is_none_or(|expect| expect.holds(present)) {
                model.insert(key.clone(), *n);
            } else {
                pending.rejected.insert(key.clone());
            }
        }
        let total = pending.records.iter().filter(|(key, _)| is_owned(key)).count();
        if total > 0 {
            let expected: Vec<&Key> = pending.rejected.iter().filter(|key| is_owned(key)).collect();
            let reported: BTreeSet<Key> =
                rejected.iter().filter_map(|(_, r)| Key::from_bytes(&r.key)).collect();
            assert_eq!(reported.iter().collect::<Vec<_>>(), expected, "the rejected records");
            assert_eq!(affected, (total - expected.len()) as u64, "all others were written");
        }
        for key in pending.deleted_keys.iter().filter(|key| is_owned(key)) {
            if pending.done.insert(key.clone()) {
                model.remove(key);
            }
        }
        if let Some(below) = pending.below {
            for key in (0..KEYS).map(key).filter(|key| is_owned(key)) {
                if pending.done.insert(key.clone()) && model.get(&key).is_some_and(|n| *n < below) {
                    model.remove(&key);
                }
            }
        }
    }
}
