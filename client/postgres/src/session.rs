//! The work of a runner within one term. Any error ends it, and so does a changed table.
//!
//! All parts run on one task. Each batch holds the connection from its read until its write is committed, so
//! a later write always contains a later state. The status is always a valid checkpoint.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use flotilla_client::{Client, ErrorKind, Key};
use flotilla_model::limits::KEY_BYTES_MAX;
use flotilla_proto::syncs::format_lsn;
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use flotilla_proto::v1::update_sync_request::Action;
use itertools::Itertools as _;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::comparison::{Comparison, DifferenceKind, FLUSH_SQL};
use crate::connection::{Connection, LOCK_PAUSE_MAX};
use crate::mirror::Mirror;
use crate::publication::Publication;
use crate::stream::{ChangeQueue, are_visible};

/// Commits within this time share their query and their write.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// A table without a change for this time is quiet.
const ACTIVE_TIME: Duration = Duration::from_secs(1);
/// The positions of this number of quiet tables advance in each of these intervals.
const QUIET_TABLES_MAX: usize = 10;
const QUIET_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Each save changes the placement map.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// The numbers of listed rows, and the sizes of their keys and reasons, keep a sync below its size limit.
const TABLE_REJECTIONS_MAX: usize = 100;
const SYNC_REJECTIONS_MAX: usize = 300;
const LISTED_BYTES_MAX: usize = KEY_BYTES_MAX;

/// See the module.
pub(crate) struct Session<'a> {
    pub client: &'a Client,
    pub name: &'a str,
    pub term: u64,
    pub spec: &'a v1::SyncSpec,
    pub publication: &'a Publication,
    pub status: &'a watch::Sender<v1::SyncStatus>,
    pub tables: Vec<FollowedTable>,
    pub connection: Mutex<Connection>,
    pub queue: ChangeQueue,
    /// The first commit in the running round.
    pub committed_at: Cell<Option<Instant>>,
}

pub(crate) struct FollowedTable {
    /// The position of its status.
    pub ordinal: usize,
    pub mirror: Mirror,
    /// Covers the table, the server and the options.
    pub fingerprint: String,
}

/// Decides when the position of a table without changes advances, because each step needs a query.
#[derive(Clone)]
struct CheckSchedule {
    quiet_interval: Duration,
    active_until: Instant,
    checked_at: Instant,
}

impl CheckSchedule {
    fn new(tables: usize) -> CheckSchedule {
        let quiet_interval = QUIET_INTERVAL * tables.div_ceil(QUIET_TABLES_MAX) as u32;
        CheckSchedule {
            quiet_interval,
            active_until: Instant::now() + ACTIVE_TIME,
            checked_at: Instant::now(),
        }
    }

    fn is_due(&self, now: Instant, is_behind: bool) -> bool {
        if is_behind {
            return now < self.active_until || now >= self.checked_at + self.quiet_interval;
        }
        // A change of the definition can become visible after the stream has passed its commit.
        now >= self.checked_at + 5 * self.quiet_interval
    }
}

/// Records that the collection can lack changes that the stream does not contain.
pub(crate) fn require_repair(status: &mut v1::SyncTableStatus) {
    status.fingerprint.clear();
    status.position = 0;
    if status.phase() == Phase::Following {
        status.set_phase(Phase::Repairing);
    }
}

impl Session<'_> {
    /// Returns only after an error.
    pub async fn run(&self, replication: Connection) -> anyhow::Result<()> {
        let tables = self.tables.iter().map(|table| &table.mirror.reader.table).collect();
        // The claim has saved it.
        self.queue.saved_position.set(self.status.borrow().position);
        let receive = self.queue.receive(replication, tables);
        tokio::try_join!(
            receive,
            self.follow(),
            Box::pin(self.maintain()),
            Box::pin(self.verify_on_schedule()),
            self.report(),
            self.monitor_source(),
            self.flush_source()
        )
        .map(drop)
    }

    fn read<T>(&self, table: &FollowedTable, read: impl FnOnce(&v1::SyncTableStatus) -> T) -> T {
        read(&self.status.borrow().tables[table.ordinal])
    }

    fn update(&self, table: &FollowedTable, change: impl FnOnce(&mut v1::SyncTableStatus)) {
        self.status.send_modify(|status| change(&mut status.tables[table.ordinal]));
    }

    /// Applies the stream in rounds.
    async fn follow(&self) -> anyhow::Result<()> {
        let mut schedules = vec![CheckSchedule::new(self.tables.len()); self.tables.len()];
        loop {
            let _ = timeout(QUIET_INTERVAL, self.queue.has_news.notified()).await;
            let started = Instant::now();
            let batch = self.queue.take();
            self.committed_at.set(batch.committed_at);
            let position = batch.position.max(self.status.borrow().position);
            self.await_visibility(&batch.transactions).await?;
            for (table, schedule) in self.tables.iter().zip(&mut schedules) {
                if let Some(changed) = batch.tables.get(&table.mirror.reader.table.oid) {
                    if changed.is_incomplete {
                        self.update(table, require_repair);
                    }
                    self.refresh(
                        table,
                        &changed.keys.iter().unique().cloned().collect_vec(),
                        &changed.former_keys,
                    )
                    .await?;
                    schedule.active_until = started + ACTIVE_TIME;
                } else if !schedule.is_due(started, self.read(table, |status| status.position < position)) {
                    continue;
                } else if !table.mirror.reader.check(&mut *self.connection.lock().await).await? {
                    // The other tables continue while this one is locked.
                    schedule.active_until = started;
                    schedule.checked_at = started + LOCK_PAUSE_MAX / 4;
                    continue;
                }
                schedule.checked_at = started;
                if self.read(table, |status| status.phase() == Phase::Following) {
                    self.update(table, |status| status.position = status.position.max(position));
                }
            }
            // No reader waits for this position, so the next report is early enough.
            self.status.send_if_modified(|status| {
                status.position = position;
                false
            });
            if !self.queue.is_full() {
                sleep_until(started + ROUND_INTERVAL).await;
            }
        }
    }

    /// A commit is in the stream before queries see it: for as long as it waits for a synchronous standby.
    async fn await_visibility(&self, transactions: &[u32]) -> anyhow::Result<()> {
        if transactions.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        loop {
            let snapshot = self.connection.lock().await.query_text("select pg_current_snapshot()").await?;
            if are_visible(&snapshot.unwrap_or_default(), transactions) {
                return Ok(());
            }
            sleep(started.elapsed().min(QUIET_INTERVAL)).await;
        }
    }

    /// Makes the records of these keys equal to their present rows.
    async fn refresh(
        &self,
        table: &FollowedTable,
        mut keys: &[Key],
        former_keys: &HashMap<Key, Key>,
    ) -> anyhow::Result<()> {
        let mirror = &table.mirror;
        while !keys.is_empty() {
            let mut connection = self.connection.lock().await;
            let (batch, rows) = mirror.reader.lookup(&mut connection, &mut keys).await?;
            let mut rows = mirror.check_rows(rows)?;
            mirror.keep_embeddings(&mut rows, former_keys).await?;
            let rejected = mirror.write(batch, rows).await?;
            self.list_rejections(table, batch, rejected);
        }
        Ok(())
    }

    fn list_rejections(&self, table: &FollowedTable, written: &[Key], rejected: Vec<(Key, String)>) {
        let listed_max = TABLE_REJECTIONS_MAX.min(SYNC_REJECTIONS_MAX / self.tables.len());
        if rejected.is_empty() && self.read(table, |status| status.rejected.is_empty()) {
            return;
        }
        self.update(table, |status| {
            for key in written {
                status.rejected.remove(&shorten(key.canonical().to_string()));
            }
            for (key, reason) in rejected {
                if status.rejected.len() < listed_max {
                    status.rejected.insert(shorten(key.to_string()), shorten(reason));
                } else {
                    status.unlisted_rejections += 1;
                }
            }
        });
    }

    /// Copies and repairs one table at a time.
    async fn maintain(&self) -> anyhow::Result<()> {
        let mut statuses = self.status.subscribe();
        let has_work =
            |status: &v1::SyncStatus| status.tables.iter().any(|table| table.phase() != Phase::Following);
        loop {
            drop(statuses.wait_for(has_work).await?);
            for table in &self.tables {
                match self.read(table, v1::SyncTableStatus::phase) {
                    Phase::Following => continue,
                    Phase::Copying => self.copy(table).await?,
                    Phase::Repairing => {
                        self.update(table, |status| status.fingerprint.clone_from(&table.fingerprint));
                        self.await_writers(table).await?;
                        self.repair(table, false).await?;
                    }
                }
                self.update(table, |status| {
                    status.set_phase(if status.fingerprint.is_empty() {
                        Phase::Repairing
                    } else {
                        Phase::Following
                    });
                    status.copy_cursor.clear();
                    status.verified_ms = now_ms();
                });
                self.queue.has_news.notify_one();
            }
        }
    }

    /// Waits for the transactions that write to the table now. They can have changes from before it was
    /// published, which the stream omits.
    async fn await_writers(&self, table: &FollowedTable) -> anyhow::Result<()> {
        let sql = format!(
            "select string_agg(own.transactionid::text, ',') from pg_locks held join pg_locks own using (virtualtransaction)
            where held.mode = 'RowExclusiveLock' and own.locktype = 'transactionid' and own.mode = 'ExclusiveLock'
                and (held.relation = {0} or held.relation in (select relid from pg_partition_tree({0}::oid)))",
            table.mirror.reader.table.oid
        );
        let ids = self.connection.lock().await.query_text(&sql).await?.unwrap_or_default();
        self.await_visibility(&ids.split(',').flat_map(str::parse).collect_vec()).await
    }

    async fn copy(&self, table: &FollowedTable) -> anyhow::Result<()> {
        let mirror = &table.mirror;
        let columns = mirror
            .reader
            .table
            .key
            .iter()
            .map(|column| format!("{} {}", column.name, column.sql_type))
            .join(", ");
        let mut cursor = self.read(table, |status| match &status.copy_cursor[..] {
            [saved, key] if *saved == columns => Some(Key::from(key.as_str())),
            _ => None,
        });
        self.await_writers(table).await?;
        loop {
            let mut connection = self.connection.lock().await;
            let Some(rows) = mirror.reader.page(&mut connection, &mut cursor).await? else { return Ok(()) };
            let count = rows.len() as u64;
            let rejected = mirror.write(&[], mirror.check_rows(rows)?).await?;
            self.list_rejections(table, &[], rejected);
            self.update(table, |status| {
                status.copied_rows += count;
                status.copy_cursor =
                    [columns.clone()].into_iter().chain(cursor.as_ref().map(Key::to_string)).collect();
            });
        }
    }

    /// Writes only the rows that differ, and returns their number. Lists the rejected ones again.
    async fn repair(&self, table: &FollowedTable, is_following: bool) -> anyhow::Result<u64> {
        let connection = Connection::open(&self.spec.source).await?;
        let mut comparison = Comparison::start(&table.mirror, connection, is_following).await?;
        self.update(table, |status| {
            status.unlisted_rejections = 0;
            // After an interruption, the next comparison must complete the list.
            status.verified_ms = 0;
        });
        let listed = self.retry_rejected(table).await?;
        let mut count = 0;
        while let Some(differences) = comparison.next().await? {
            let mut keys = Vec::new();
            for difference in differences {
                let is_rejected = matches!(difference.kind, DifferenceKind::Rejected(_))
                    || listed.contains(&difference.key);
                count += u64::from(!is_rejected);
                keys.push(difference.key);
            }
            self.refresh(table, &keys, &HashMap::new()).await?;
        }
        Ok(count)
    }

    /// Returns the keys that were listed.
    async fn retry_rejected(&self, table: &FollowedTable) -> anyhow::Result<Vec<Key>> {
        let keys = self
            .read(table, |status| status.rejected.keys().map(|key| Key::from(key.as_str())).collect_vec());
        self.refresh(table, &keys, &HashMap::new()).await?;
        Ok(keys)
    }

    async fn verify_on_schedule(&self) -> anyhow::Result<()> {
        for table in &self.tables {
            // The collection can have a new schema.
            self.retry_rejected(table).await?;
        }
        loop {
            sleep(REPORT_INTERVAL).await;
            let Some(table) = self.table_to_verify() else { continue };
            let count = self.repair(table, true).await?;
            if count > 0 {
                tracing::warn!(
                    sync = self.name,
                    collection = table.mirror.spec.name,
                    count,
                    "repaired records that differed from their rows"
                );
            }
            self.update(table, |status| {
                status.differing_rows = count;
                status.verified_ms = now_ms();
            });
        }
    }

    /// Returns the next table that needs a comparison although it follows the stream.
    fn table_to_verify(&self) -> Option<&FollowedTable> {
        let interval_ms = self.spec.verify_seconds.saturating_mul(1_000);
        let due = self.tables.iter().filter(|table| {
            self.read(table, |status| {
                let is_old = interval_ms > 0 && now_ms().saturating_sub(status.verified_ms) >= interval_ms;
                let has_stale_list =
                    status.verified_ms == 0 || status.rejected.is_empty() && status.unlisted_rejections > 0;
                status.phase() == Phase::Following && (is_old || has_stale_list)
            })
        });
        due.min_by_key(|table| self.read(table, |status| status.verified_ms))
    }

    /// Reports each change of the status, and saves it regularly.
    async fn report(&self) -> anyhow::Result<()> {
        let mut statuses = self.status.subscribe();
        let mut saved = statuses.borrow().clone();
        let mut saved_at = Instant::now();
        loop {
            let _ = timeout(REPORT_INTERVAL, statuses.changed()).await;
            let mut status = statuses.borrow_and_update().clone();
            status.lag_ms = self
                .committed_at
                .get()
                .or(self.queue.first_commit())
                .map_or(0, |time| time.elapsed().as_millis() as u64);
            let action = if status != saved && saved_at.elapsed() >= SAVE_INTERVAL {
                Action::Save
            } else {
                Action::Report
            };
            let sync = v1::TableSync {
                name: self.name.to_owned(),
                spec: None,
                status: Some(status.clone()),
                term: self.term,
            };
            match self.client.update_sync(action, sync).await {
                Ok(_) if action == Action::Save => {
                    self.queue.saved_position.set(status.position);
                    saved = status;
                    saved_at = Instant::now();
                }
                Ok(_) => {}
                // The writes can continue while the meta group elects a leader.
                Err(error) if *error.kind() == ErrorKind::Retry => sleep(QUIET_INTERVAL).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// A position of a reader can lie within a record, whose rest a quiet server flushes only after 15 s.
    async fn flush_source(&self) -> anyhow::Result<()> {
        loop {
            let position = self.status.borrow().position;
            sleep(REPORT_INTERVAL / 2).await;
            if self.status.borrow().position == position && self.committed_at.get().is_none() {
                let sql =
                    format!("{FLUSH_SQL} where pg_current_wal_insert_lsn() > '{}'", format_lsn(position));
                self.connection.lock().await.query(&sql).await?;
            }
        }
    }

    async fn monitor_source(&self) -> anyhow::Result<()> {
        loop {
            let mut connection = self.connection.lock().await;
            self.publication.check_server(&mut connection).await?;
            let bytes = self.publication.retained_wal_bytes(&mut connection).await?;
            drop(connection);
            self.status.send_modify(|status| status.retained_wal_bytes = bytes);
            for table in &self.tables {
                table.mirror.check_schema().await?;
            }
            sleep(SAVE_INTERVAL).await;
        }
    }
}

fn shorten(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(LISTED_BYTES_MAX));
    text
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
