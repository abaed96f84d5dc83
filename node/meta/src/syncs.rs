//! The syncs from PostgreSQL. The map contains their definitions and their checkpoints. A runner also reports
//! each new position, which only the leader keeps, in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::clock;
use flotilla_model::Violation;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::syncs::{
    SYNC_BYTES_MAX, SYNC_ENTRY_PREFIX, SYNC_NAME_BYTES_MAX, SYNC_TABLES_MAX, SYNCS_MAX, check_slot_name,
    stored_syncs,
};
use flotilla_proto::v1::update_sync_request::Action;
use flotilla_proto::{shard, v1};
use prost::Message as _;
use tokio::sync::{Mutex, watch};

use crate::MetaGroup;
use crate::catalogue::Change;

/// A runner counts as stopped after this time without a report.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// A longer wait would not notice a new leader.
const POSITION_WAIT: Duration = Duration::from_millis(500);

/// The state of the leader.
#[derive(Debug, Default)]
pub(crate) struct SyncReports {
    by_name: watch::Sender<BTreeMap<String, RunnerReport>>,
    /// Held from the checks of a change until the map contains it.
    changing: Mutex<()>,
}

#[derive(Debug)]
struct RunnerReport {
    term: u64,
    status: v1::SyncStatus,
    received_at: clock::Instant,
}

impl MetaGroup {
    /// Returns the syncs with their newest status. Only the result of the leader is current.
    pub fn syncs(&self) -> Vec<v1::TableSync> {
        stored_syncs(&self.map()).map(|sync| self.with_report(sync)).collect()
    }

    fn with_report(&self, mut sync: v1::TableSync) -> v1::TableSync {
        if let Some(report) = self.sync_reports.by_name.borrow().get(&sync.name)
            && report.term == sync.term
            && report.received_at.elapsed() < SILENCE_MAX
        {
            let running = report.status.error.is_empty();
            sync.status = Some(v1::SyncStatus { running, ..report.status.clone() });
        }
        sync
    }

    /// See `Cluster.UpdateSync`. Returns the term.
    pub async fn update_sync(&self, action: Action, sent: v1::TableSync) -> Result<u64, ApiError> {
        check_slot_name("sync.name", &sent.name, SYNC_NAME_BYTES_MAX)?;
        check_max("sync", "bytes", SYNC_BYTES_MAX, sent.encoded_len())?;
        self.check_leader()?;
        let mut _changing = None;
        if action != Action::Report {
            _changing = Some(self.sync_reports.changing.lock().await);
            self.read_fence().await?;
        }
        let map = self.map();
        let mut sync = match stored_sync(&map, &sent.name) {
            None if action != Action::Define => return Err(ApiError::NotFound("sync", sent.name)),
            stored => stored.unwrap_or(v1::TableSync { name: sent.name, ..Default::default() }),
        };
        if sync.term != sent.term {
            return Err(superseded(&sync.name));
        }
        match action {
            Action::Unspecified => return Err(Violation::new("action", "is missing").into()),
            Action::Define => {
                let spec = sent.spec.unwrap_or_default();
                sync = self.with_report(sync);
                define(&map, &mut sync, spec)?;
            }
            Action::Remove => {}
            Action::Claim | Action::Save | Action::Report => {
                let status = v1::SyncStatus { running: false, ..sent.status.unwrap_or_default() };
                check_collection_ids(&map, &status)?;
                sync.status = Some(status);
                if let Some(spec) = sent.spec.filter(|_| action == Action::Claim) {
                    add_tables(&map, &mut sync, spec.tables)?;
                }
            }
        }
        if matches!(action, Action::Define | Action::Claim) {
            // Unlike a counter, the epoch does not start again after a removal.
            sync.term = map.epoch.0 + 1;
        }
        if let Some(status) = sync.status.as_mut().filter(|_| action == Action::Claim) {
            for table in status.tables.iter_mut().filter(|table| table.needs_term()) {
                table.term = sync.term;
            }
        }
        if action != Action::Report {
            let name = format!("{SYNC_ENTRY_PREFIX}{}", sync.name);
            let value = (action != Action::Remove).then(|| Bytes::from(sync.encode_to_vec()));
            let expected = map.entries.get(&name).cloned();
            let change =
                Change::SwapEntry { name: name.clone(), expected, value: value.clone().unwrap_or_default() };
            self.change_map(change).await?;
            if self.map().entries.get(&name) != value.as_ref() {
                return Err(superseded(&sync.name));
            }
        }
        let v1::TableSync { name, status, term, .. } = sync;
        self.sync_reports.by_name.send_modify(|reports| {
            match status.filter(|_| !matches!(action, Action::Define | Action::Remove)) {
                Some(status) => {
                    reports.insert(name, RunnerReport { term, status, received_at: clock::now() })
                }
                None => reports.remove(&name),
            };
        });
        Ok(term)
    }

    /// See `Meta.AwaitPosition`.
    pub async fn await_position(&self, wanted: shard::SyncPosition) -> Result<shard::SyncPosition, ApiError> {
        self.check_leader()?;
        let mut reports = self.sync_reports.by_name.subscribe();
        let deadline = (clock::now() + POSITION_WAIT).to_tokio();
        loop {
            let sync = self.with_report(stored_sync(&self.map(), &wanted.sync).unwrap_or_default());
            let table =
                sync.table_statuses().iter().find(|table| table.collection_id == wanted.collection_id);
            // After a failover, PostgreSQL can use the positions of lost commits again.
            let is_running = sync.status.as_ref().is_some_and(|status| status.running);
            let position = table.filter(|_| is_running).map_or(0, |table| table.position);
            drop(sync);
            if position >= wanted.position
                || tokio::time::timeout_at(deadline, reports.changed()).await.is_err()
            {
                return Ok(shard::SyncPosition { position, ..wanted });
            }
        }
    }
}

fn stored_sync(map: &PlacementMap, name: &str) -> Option<v1::TableSync> {
    v1::TableSync::decode(&map.entries.get(&format!("{SYNC_ENTRY_PREFIX}{name}"))?[..]).ok()
}

fn superseded(name: &str) -> ApiError {
    ApiError::FailedPrecondition(format!("sync `{name}` has a newer definition, or another runner"))
}

fn define(map: &PlacementMap, sync: &mut v1::TableSync, spec: v1::SyncSpec) -> Result<(), Violation> {
    spec.check()?;
    sync.spec = Some(spec);
    if let Some(status) = &mut sync.status {
        status.error.clear();
        status.running = false;
        for table in &mut status.tables {
            // The collections can differ from the new definition.
            table.position = 0;
            table.term = 0;
            table.error.clear();
        }
    }
    check_collections(map, sync)
}

/// Adds the tables that a runner has found in its schemas. It cannot change the other ones.
fn add_tables(
    map: &PlacementMap,
    sync: &mut v1::TableSync,
    sent: Vec<v1::SyncTable>,
) -> Result<(), Violation> {
    let tables = &mut sync.spec.get_or_insert_default().tables;
    check_max("tables", "tables", SYNC_TABLES_MAX, sent.len())?;
    tables.extend(sent.into_iter().skip(tables.len()));
    check_collections(map, sync)
}

fn check_collections(map: &PlacementMap, sync: &v1::TableSync) -> Result<(), Violation> {
    let others: Vec<_> = stored_syncs(map).filter(|other| other.name != sync.name).collect();
    check_max("sync", "syncs", SYNCS_MAX, others.len() + 1)?;
    let mut used: BTreeSet<&str> = others.iter().flat_map(v1::TableSync::collections).collect();
    match sync.collections().find(|name| !used.insert(name)) {
        Some(name) => {
            Err(Violation::new("tables", format!("collection `{name:.300}` already follows a table")))
        }
        None => Ok(()),
    }
}

/// Lets a runner notice an undo, a promotion or a restore, even if it has nothing to write.
fn check_collection_ids(map: &PlacementMap, status: &v1::SyncStatus) -> Result<(), ApiError> {
    let replaced = status.tables.iter().filter(|table| table.error.is_empty()).find(|table| {
        map.collection(&table.collection).is_none_or(|found| found.id.to_string() != table.collection_id)
    });
    match replaced {
        Some(table) if status.error.is_empty() => Err(ApiError::FailedPrecondition(format!(
            "collection `{:.300}` was deleted or replaced",
            table.collection
        ))),
        _ => Ok(()),
    }
}
