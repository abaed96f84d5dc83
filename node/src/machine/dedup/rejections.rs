//! Stores the rejected records of requests that were decided record by record, so that a repeated request
//! returns them again.
//!
//! The window stores the number of written records with each request ([`super`]). Most requests have no
//! rejected records, so their lists are stored separately here, with at most [`BYTES_MAX`] per window. If a
//! window exceeds this size, it evicts the oldest list by log index. It still marks the request, so that the
//! reply never claims that all records were written.
//!
//! An erasure replaces the stored keys by their hashes. They suffice for a retry, which contains the keys.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::history::key_hash;
use flotilla_model::ids::LogIndex;
use flotilla_model::stored::closed;
use flotilla_raft::machine::RejectedRecord;
use serde::{Deserialize, Serialize};

use crate::machine::request_id::RequestId;

const BYTES_MAX: usize = 2 << 20;
/// Approximate size of a list entry in bytes, without its texts.
const ENTRY_BYTES: usize = 64;
/// The lists use at most this fraction (1/n) of the memory. The manifests contain further copies of them.
const MEMORY_DIVISOR: u64 = 32;
/// The first byte of a hashed key. No encoded key starts with it.
const HASH_TAG: u8 = u8::MAX;

/// Returns the form of an encoded key after an erasure.
pub fn hashed_key(key: &[u8]) -> Vec<u8> {
    [&[HASH_TAG][..], &key_hash(key).to_be_bytes()].concat()
}

/// Whether an erasure has removed the key of this record.
pub fn is_hashed(rejected: &RejectedRecord) -> bool {
    rejected.key.first() == Some(&HASH_TAG)
}

/// Returns the limit of a window for this number of bytes per replica, if it is below [`BYTES_MAX`].
pub fn rejection_bytes_max(replica_memory: u64) -> Option<usize> {
    usize::try_from(replica_memory / MEMORY_DIVISOR).ok().filter(|bytes| *bytes < BYTES_MAX)
}

fn bytes_of(rejected: &RejectedRecord) -> usize {
    rejected.key.len() + rejected.reason.len() + ENTRY_BYTES
}

/// The rejected records of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedRecords {
    /// Rejected records with their keys and reasons.
    pub listed: Vec<RejectedRecord>,
    /// Number of further rejected records.
    pub unlisted: u64,
}

impl RejectedRecords {
    fn bytes(&self) -> usize {
        self.listed.iter().map(bytes_of).sum::<usize>() + ENTRY_BYTES
    }

    /// Whether no record was rejected.
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.unlisted == 0
    }
}

/// A request with its rejected records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRejections {
    client: u64,
    serial: u64,
    index: LogIndex,
    /// `None` if the list was evicted.
    pub(super) rejected: Option<RejectedRecords>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<RequestRejections>", into = "Vec<RequestRejections>")]
pub(crate) struct RejectionLists {
    /// (client, serial) -> (log index of the reply, rejected records). `None` if the list was evicted.
    lists: BTreeMap<(u64, u64), (LogIndex, Option<RejectedRecords>)>,
    /// The lists that are still stored, by log index.
    by_index: BTreeSet<(LogIndex, (u64, u64))>,
    bytes: usize,
}
closed!(RejectionLists);

/// Used for requests without rejected records.
static NO_REJECTIONS: RejectedRecords = RejectedRecords { listed: Vec::new(), unlisted: 0 };

impl RejectionLists {
    /// Returns the rejected records of this request, which can be empty; `None` if they were evicted.
    pub fn get(&self, request: RequestId) -> Option<&RejectedRecords> {
        match self.lists.get(&(request.client, request.serial)) {
            None => Some(&NO_REJECTIONS),
            Some((_, rejected)) => rejected.as_ref(),
        }
    }

    /// Stores the rejected records of a request that was answered at `index`.
    pub fn insert(&mut self, request: RequestId, index: LogIndex, rejected: Option<RejectedRecords>) {
        let client = request.client;
        let serial = request.serial;
        // A repeated import replaces the list, which must not count twice.
        self.forget(client, serial);
        if let Some(list) = &rejected {
            self.bytes += list.bytes();
            self.by_index.insert((index, (client, serial)));
        }
        self.lists.insert((client, serial), (index, rejected));
        self.shrink_to(BYTES_MAX);
    }

    pub fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.by_index.pop_first()
        {
            // The entry stays as a mark: without it, a retry would report that no record was rejected.
            let list = self.lists.get_mut(&oldest).and_then(|(_, list)| list.take());
            debug_assert!(list.is_some(), "the eviction order contains only stored lists");
            self.bytes -= list.map_or(0, |list| list.bytes()).min(self.bytes);
        }
    }

    /// Iterates over the lists that contain keys, up to a log index.
    pub fn with_keys(
        &self,
        until: LogIndex,
    ) -> impl Iterator<Item = (RequestId, LogIndex, &RejectedRecords)> {
        self.lists.iter().filter_map(move |((client, serial), (index, list))| {
            let list = list.as_ref().filter(|list| *index <= until && !list.listed.iter().all(is_hashed))?;
            Some((RequestId::new(*client, *serial), *index, list))
        })
    }

    /// Removes the keys and the values from these lists.
    pub fn erase(&mut self, until: LogIndex) {
        let lists = self.with_keys(until).map(|(request, index, list)| (request, index, list.clone()));
        for (request, index, mut list) in Vec::from_iter(lists) {
            for rejected in &mut list.listed {
                rejected.key = hashed_key(&rejected.key);
                // Only the reasons of conditions have this start, and they contain no value.
                if !rejected.reason.starts_with("the record ") {
                    rejected.reason = "the patch does not fit the record".to_owned();
                }
            }
            self.insert(request, index, Some(list));
        }
    }

    pub fn forget(&mut self, client: u64, serial: u64) {
        if let Some((index, Some(list))) = self.lists.remove(&(client, serial)) {
            self.by_index.remove(&(index, (client, serial)));
            debug_assert!(list.bytes() <= self.bytes, "the total size includes each stored list");
            self.bytes -= list.bytes().min(self.bytes);
        }
    }

    pub fn forget_client(&mut self, client: u64) {
        let requests = self.lists.range((client, 0)..=(client, u64::MAX));
        let serials: Vec<u64> = requests.map(|((_, serial), _)| *serial).collect();
        serials.into_iter().for_each(|serial| self.forget(client, serial));
    }

    /// Returns all lists, to transfer them with slots.
    pub fn export(&self) -> Vec<RequestRejections> {
        let entries = self.lists.iter().map(|((client, serial), (index, rejected))| RequestRejections {
            client: *client,
            serial: *serial,
            index: *index,
            rejected: rejected.clone(),
        });
        entries.collect()
    }
}

impl From<RejectionLists> for Vec<RequestRejections> {
    fn from(lists: RejectionLists) -> Vec<RequestRejections> {
        lists.export()
    }
}

impl From<Vec<RequestRejections>> for RejectionLists {
    fn from(entries: Vec<RequestRejections>) -> RejectionLists {
        let mut lists = RejectionLists::default();
        entries.into_iter().for_each(|entry| lists.insert(entry.request(), entry.index, entry.rejected));
        lists
    }
}

impl RequestRejections {
    pub(super) fn request(&self) -> RequestId {
        RequestId::new(self.client, self.serial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(key: u8, bytes: usize) -> RejectedRecords {
        let one = RejectedRecord { key: vec![key; bytes], occurrence: 0, version: 3, reason: String::new() };
        RejectedRecords { listed: vec![one], unlisted: 0 }
    }

    fn id(client: u64, serial: u64) -> RequestId {
        RequestId::new(client, serial)
    }

    #[test]
    fn oldest_list_is_evicted_and_marked() {
        let mut lists = RejectionLists::default();
        let third = BYTES_MAX / 3;
        for serial in 1..=4 {
            lists.insert(id(1, serial), 10 + serial, Some(rejected(serial as u8, third)));
        }
        assert!(lists.bytes <= BYTES_MAX);
        assert_eq!(lists.get(id(1, 1)), None);
        assert_eq!(lists.get(id(1, 2)), None);
        assert_eq!(lists.get(id(1, 4)), Some(&rejected(4, third)));
        assert_eq!(lists.get(id(1, 5)), Some(&NO_REJECTIONS));
        let again = RejectionLists::from(lists.export());
        assert_eq!(again, lists);
        lists.forget(1, 4);
        lists.forget_client(1);
        assert_eq!(lists, RejectionLists::default());
    }
}
