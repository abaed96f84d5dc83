//! The state that the tables of a sync share, from the start of its stream to an error that concerns them
//! all.
//!
//! All parts run on one task. The status is always a valid checkpoint.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_client::{Client, ErrorKind};
use flotilla_proto::syncs::format_lsn;
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use flotilla_proto::v1::update_sync_request::Action;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::changes::TableQueue;
use crate::connection::{Connection, FLUSH_SQL, has_sqlstate};
use crate::pool::{OtherServer, Pool};
use crate::publication::Publication;
use crate::stream::ChangeStream;

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Each save changes the placement map.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Keeps a sync below its size limit if all tables have an error.
const ERROR_BYTES_MAX: usize = 800;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After these times, a comparison replaces the changes of a table. The first applies if they pause the
/// stream of other tables, the second if the table has an error.
const FULL_QUEUE_WAIT: Duration = Duration::from_secs(10);
const FAILED_TABLE_WAIT: Duration = Duration::from_secs(60);
/// The number of tables that can do each kind of long work at the same time.
const LONG_TASKS_MAX: usize = 2;

/// The context of an error that ends the session, although one table has met it.
#[derive(Debug, thiserror::Error)]
#[error("the sync starts again")]
pub(crate) struct SessionError;

/// Whether the other tables cannot continue after this error of a table.
pub(crate) fn ends_session(error: &anyhow::Error) -> bool {
    error.is::<SessionError>() || error.is::<OtherServer>() || error.to_string().starts_with("sync_term: ")
}

/// The kinds of long work. Each has its own limit, because some wait for others.
#[derive(Clone, Copy)]
pub(crate) enum LongTask {
    Copy,
    Repair,
    Verification,
    LargeChange,
    Poll,
}

/// See the module.
pub(crate) struct Session<'a> {
    pub client: &'a Client,
    pub name: &'a str,
    pub publication: &'a Publication,
    pub status: &'a watch::Sender<v1::SyncStatus>,
    pub pool: Pool,
    pub stream: ChangeStream,
    /// Gains the tables of its schemas.
    pub spec: RefCell<v1::SyncSpec>,
    /// Changes with each event after which all tables need a repair.
    pub generation: String,
    /// Held during each update of the sync.
    pub term: Mutex<u64>,
    /// The result of the last claim. It outlasts the session.
    pub claimed_term: &'a Cell<u64>,
    pub reported_at: Cell<Instant>,
    pub long_tasks: [Semaphore; 5],
}

pub(crate) fn long_task_limits() -> [Semaphore; 5] {
    std::array::from_fn(|_| Semaphore::new(LONG_TASKS_MAX))
}

/// Records that the collection can lack changes that the stream does not contain.
pub(crate) fn require_repair(status: &mut v1::SyncTableStatus) {
    status.fingerprint.clear();
    status.position = 0;
    if status.phase() == Phase::Following {
        status.set_phase(Phase::Repairing);
    }
}

/// Returns the text of an error for a status, which has a size limit.
pub(crate) fn error_text(error: &anyhow::Error) -> String {
    let mut text = format!("{error:#}");
    text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
    text
}

impl Session<'_> {
    /// `table` is the position of a table in the spec and in the status.
    pub fn read<T>(&self, table: usize, read: impl FnOnce(&v1::SyncTableStatus) -> T) -> T {
        read(&self.status.borrow().tables[table])
    }

    pub fn update(&self, table: usize, change: impl FnOnce(&mut v1::SyncTableStatus)) {
        self.status.send_modify(|status| change(&mut status.tables[table]));
    }

    pub fn queue(&self, table: usize) -> Rc<TableQueue> {
        self.stream.queues.borrow()[table].clone()
    }

    /// Applies a change to the status, and saves it. The tables without a term get a new one, so that the
    /// cluster rejects their earlier writes. The writes of the other tables continue.
    pub async fn claim(&self, change: impl FnOnce(&mut v1::SyncStatus)) -> anyhow::Result<()> {
        let mut term = self.term.lock().await;
        self.status.send_modify(change);
        let status = self.checkpoint();
        let claimed: Vec<bool> = status.tables.iter().map(v1::SyncTableStatus::needs_term).collect();
        let position = status.position;
        let spec = Some(self.spec.borrow().clone());
        let sync = v1::TableSync { name: self.name.to_owned(), spec, status: Some(status), term: *term };
        *term = self.client.update_sync(Action::Claim, sync).await.context(SessionError)?;
        self.claimed_term.set(*term);
        self.stream.saved_position.set(position);
        for table in (0..claimed.len()).filter(|table| claimed[*table]) {
            self.update(table, |status| status.term = *term);
        }
        Ok(())
    }

    fn checkpoint(&self) -> v1::SyncStatus {
        let mut status = self.status.borrow().clone();
        status.position = self.stream.settled().max(self.stream.saved_position.get());
        status.lag_ms = self.stream.first_commit().map_or(0, |time| time.elapsed().as_millis() as u64);
        if status.tables.iter().all(|table| !table.error.is_empty()) {
            status.error = status.tables.first().map(|table| table.error.clone()).unwrap_or_default();
        }
        status
    }

    /// Reports each change of the status, and saves it regularly.
    pub async fn report(&self) -> anyhow::Result<()> {
        let mut statuses = self.status.subscribe();
        let mut saved = self.checkpoint();
        let mut saved_at = Instant::now();
        loop {
            let _ = timeout(REPORT_INTERVAL, statuses.changed()).await;
            let term = self.term.lock().await;
            statuses.mark_unchanged();
            let status = self.checkpoint();
            let is_saved = saved_at.elapsed() >= SAVE_INTERVAL && status != saved;
            let action = if is_saved { Action::Save } else { Action::Report };
            let sync = v1::TableSync {
                name: self.name.to_owned(),
                spec: None,
                status: Some(status.clone()),
                term: *term,
            };
            match self.client.update_sync(action, sync).await {
                Ok(_) => self.reported_at.set(Instant::now()),
                // The writes can continue while the meta group elects a leader.
                Err(error) if *error.kind() == ErrorKind::Retry => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(error) => {
                    // The cluster names a collection that an undo has replaced. Its worker notices the error.
                    let text = error.to_string();
                    let replaced = status.tables.iter().position(|table| {
                        table.error.is_empty()
                            && text.starts_with(&format!("collection `{}` ", table.collection))
                    });
                    self.update(replaced.ok_or(error)?, |status| status.error = text);
                    continue;
                }
            }
            if is_saved {
                self.stream.saved_position.set(status.position);
                saved = status;
                saved_at = Instant::now();
            }
        }
    }

    /// Keeps the lock of a sync without a slot.
    pub async fn keep_alive(&self, mut connection: Connection) -> anyhow::Result<()> {
        loop {
            connection.query("select").await?;
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Runs the stream and its checks. Returns only after an error.
    pub async fn run_stream(&self, replication: Connection) -> anyhow::Result<()> {
        tokio::try_join!(
            self.stream.receive(replication),
            self.flush_source(),
            self.monitor_source(),
            self.prune_publication(),
            self.discard_stalled_changes()
        )
        .map(drop)
    }

    /// A position of a reader can lie within a record, whose rest a quiet server flushes only after 15 s.
    async fn flush_source(&self) -> anyhow::Result<()> {
        loop {
            let position = self.stream.position.get();
            sleep(REPORT_INTERVAL / 2).await;
            if self.stream.position.get() == position && !self.stream.is_paused() {
                let sql =
                    format!("{FLUSH_SQL} where pg_current_wal_insert_lsn() > '{}'", format_lsn(position));
                self.pool.query_text(&sql).await?;
            }
        }
    }

    async fn monitor_source(&self) -> anyhow::Result<()> {
        loop {
            let check = self.pool.run(async |connection| {
                self.publication.check_server(connection).await?;
                self.publication.retained_wal_bytes(connection).await
            });
            let bytes = check.await?;
            self.status.send_modify(|status| status.retained_wal_bytes = bytes);
            sleep(SAVE_INTERVAL).await;
        }
    }

    /// The updates of a published table fail once it loses its replica identity, even if no collection needs
    /// it.
    async fn prune_publication(&self) -> anyhow::Result<()> {
        let mut formerly_needed = BTreeSet::new();
        let mut logged = String::new();
        loop {
            let mut needed = BTreeSet::new();
            let mut is_known = true;
            for (queue, options) in self.stream.queues.borrow().iter().zip(&self.spec.borrow().tables) {
                is_known &= options.every_seconds > 0 || !queue.dependencies.borrow().is_empty();
                needed.extend(queue.dependencies.borrow().iter().map(|dependency| dependency.oid));
            }
            // Any other table can have been published for a later use.
            let unused =
                if is_known { &std::mem::take(&mut formerly_needed) - &needed } else { BTreeSet::new() };
            formerly_needed.extend(needed);
            let prune = self.pool.run_within(Duration::ZERO, async |connection| {
                self.publication.prune(connection, &unused).await
            });
            match prune.await {
                Err(error) if has_sqlstate(&error, "") => {
                    formerly_needed.extend(unused);
                    if std::mem::replace(&mut logged, error.to_string()) != logged {
                        tracing::warn!(
                            sync = self.name,
                            "cannot remove a table from the publication: {logged}"
                        );
                    }
                }
                result => result?,
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Keeps one table from holding back the stream and the slot.
    async fn discard_stalled_changes(&self) -> anyhow::Result<()> {
        loop {
            sleep(RETRY_PAUSE).await;
            // While the whole cluster is unavailable, all changes wait in the slot.
            if self.reported_at.get().elapsed() > 2 * REPORT_INTERVAL {
                continue;
            }
            let queues = self.stream.queues.borrow();
            for (table, queue) in queues.iter().enumerate() {
                let has_error = self.read(table, |status| !status.error.is_empty());
                if has_error && (queue.is_full() || queue.is_stalled(FAILED_TABLE_WAIT)) {
                    self.stream.unsubscribe(queue);
                } else if queues.len() == 1 || !queue.discard_overflow(FULL_QUEUE_WAIT) {
                    continue;
                }
                self.update(table, require_repair);
                self.stream.has_room.notify_one();
            }
        }
    }
}
