//! Keeps one collection equal to its table. After an error, it starts again while the other tables continue.
//!
//! Each batch holds a lock from its read until its write is committed, so a later write always contains a
//! later state.

mod large_changes;
mod maintenance;

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::ensure;
use flotilla_client::Key;
use flotilla_model::limits::{BATCH_MAX, KEY_BYTES_MAX};
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use itertools::Itertools as _;
use tokio::sync::{Mutex, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::changes::{Changes, Lookup, TableQueue};
use crate::connection::{
    Connection, DATA_EXCEPTION, FLUSH_SQL, LOCK_PAUSE_MAX, LOCK_WAIT_MAX, has_sqlstate, waits_for_lock,
};
use crate::keys::KeyFilter;
use crate::mirror::Mirror;
use crate::plan::TablePlan;
use crate::session::{LongTask, SAVE_INTERVAL, Session, ends_session, error_text, require_repair};
use crate::stream::are_visible;
use crate::table::TableChanged;

pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(50);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Commits within this time share their query and their write.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// A table without a change for this time is quiet.
const ACTIVE_TIME: Duration = Duration::from_secs(1);
/// The positions of this number of quiet tables advance in each of these intervals.
const QUIET_TABLES_MAX: usize = 10;
const QUIET_INTERVAL: Duration = Duration::from_millis(200);
/// The numbers of listed rows, and the sizes of their keys and reasons, keep a sync below its size limit.
const TABLE_REJECTIONS_MAX: usize = 100;
const SYNC_REJECTIONS_MAX: usize = 300;
const LISTED_BYTES_MAX: usize = KEY_BYTES_MAX;

/// Runs a table with its claimed plan, or after its first error. Returns only after an error of the session.
pub(crate) async fn run(
    session: &Session<'_>,
    table: usize,
    mut plan: anyhow::Result<TablePlan>,
) -> anyhow::Result<()> {
    let options = session.spec.borrow().tables[table].clone();
    let mut pause = PAUSE_MIN;
    let mut logged = String::new();
    loop {
        let started = Instant::now();
        let has_started = plan.is_ok();
        let Err(error) = async { Worker::new(session, table, plan?).await?.run(&options).await }.await else {
            return Ok(());
        };
        if ends_session(&error) {
            return Err(error);
        }
        let has_worked = has_started && (started.elapsed() > PAUSE_MAX || error.is::<TableChanged>());
        pause = if has_worked { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
        let text = error_text(&error);
        if error.is::<TableChanged>() {
            tracing::info!(sync = session.name, collection = options.collection, "{text}");
        } else {
            if has_worked || logged != text {
                tracing::warn!(sync = session.name, collection = options.collection, "{text}");
            }
            session.update(table, |status| status.error.clone_from(&text));
        }
        logged = text;
        sleep(pause).await;
        plan = restart(session, table, &options).await;
    }
}

async fn restart(session: &Session<'_>, table: usize, options: &v1::SyncTable) -> anyhow::Result<TablePlan> {
    let plan =
        session.pool.run(async |connection| TablePlan::new(session, connection, options).await).await?;
    let claim = session.claim(|status| {
        // The queue has kept the changes for the same definition.
        let has_gap =
            session.stream.subscribe(&session.queue(table), &plan.fingerprint, &plan.table.dependencies);
        status.tables[table] = plan.status(&status.tables[table], has_gap);
    });
    claim.await?;
    Ok(plan)
}

/// One attempt to follow a table, within one term.
struct Worker<'a> {
    session: &'a Session<'a>,
    /// The position of its status.
    table: usize,
    mirror: Mirror,
    fingerprint: String,
    queue: Rc<TableQueue>,
    writing: Mutex<()>,
    /// The keys that were written since a large change has read its rows.
    written_keys: RefCell<Option<KeyFilter>>,
}

/// Decides when the position of a table without changes advances, because each step needs a query.
struct CheckSchedule {
    active_until: Instant,
    checked_at: Instant,
}

impl CheckSchedule {
    fn is_due(&self, now: Instant, is_behind: bool, tables: usize) -> bool {
        let quiet_interval = QUIET_INTERVAL * tables.div_ceil(QUIET_TABLES_MAX) as u32;
        if is_behind {
            return now < self.active_until || now >= self.checked_at + quiet_interval;
        }
        // A change of the definition can become visible after the stream has passed its commit.
        now >= self.checked_at + 5 * quiet_interval
    }
}

impl<'a> Worker<'a> {
    async fn new(session: &'a Session<'a>, table: usize, plan: TablePlan) -> anyhow::Result<Worker<'a>> {
        let fingerprint = plan.fingerprint.clone();
        let term = session.read(table, |status| status.term);
        // Without a term, the cluster would accept the writes as those of any client.
        ensure!(term != 0, "the table has no term");
        let mirror = plan.apply(session, term).await?;
        Ok(Worker {
            session,
            table,
            mirror,
            fingerprint,
            queue: session.queue(table),
            writing: Mutex::new(()),
            written_keys: RefCell::default(),
        })
    }

    /// Returns only after an error.
    async fn run(&self, options: &v1::SyncTable) -> anyhow::Result<()> {
        if options.every_seconds > 0 {
            let interval = Duration::from_secs(options.every_seconds);
            return tokio::try_join!(Box::pin(self.poll(interval)), self.check_collection()).map(drop);
        }
        tokio::try_join!(
            Box::pin(self.follow()),
            Box::pin(self.apply_large_changes()),
            Box::pin(self.maintain()),
            Box::pin(self.verify_on_schedule()),
            self.check_collection()
        )
        .map(drop)
    }

    fn read<T>(&self, read: impl FnOnce(&v1::SyncTableStatus) -> T) -> T {
        self.session.read(self.table, read)
    }

    fn update(&self, change: impl FnOnce(&mut v1::SyncTableStatus)) {
        self.session.update(self.table, change);
    }

    async fn permit(&self, task: LongTask) -> anyhow::Result<SemaphorePermit<'_>> {
        Ok(self.session.long_tasks[task as usize].acquire().await?)
    }

    async fn check_collection(&self) -> anyhow::Result<()> {
        loop {
            self.mirror.check_schema().await?;
            let checked_at = Instant::now();
            while checked_at.elapsed() < SAVE_INTERVAL {
                let error = self.read(|status| status.error.clone());
                ensure!(error.is_empty(), error);
                sleep(QUIET_INTERVAL).await;
            }
        }
    }

    /// Applies the stream in rounds.
    async fn follow(&self) -> anyhow::Result<()> {
        let Session { stream, pool, .. } = self.session;
        let queue = &self.queue;
        let mut schedule =
            CheckSchedule { active_until: Instant::now() + ACTIVE_TIME, checked_at: Instant::now() };
        let mut flushed_horizon = 0;
        loop {
            let tables = stream.queues.borrow().len();
            queue.awaits_positions.set(schedule.is_due(Instant::now(), true, tables));
            let lacks_horizon = queue.horizon() > stream.position.get().max(flushed_horizon);
            let wait = if lacks_horizon { ROUND_INTERVAL } else { QUIET_INTERVAL };
            if timeout(wait, queue.changes.has_news.notified()).await.is_err() && lacks_horizon {
                // The stream ends where the WAL is flushed, and only a commit does that at once.
                flushed_horizon = queue.horizon();
                pool.query_text(FLUSH_SQL).await?;
            }
            let started = Instant::now();
            // The next read of the fingerprint covers this position.
            let received = stream.position.get();
            let mut is_checked = false;
            if let Some(changes) = queue.changes.next() {
                stream.has_room.notify_one();
                is_checked = self.apply(&changes).await?;
                queue.changes.finish();
                schedule.active_until = started + ACTIVE_TIME;
            }
            let position = queue.settled(stream.position.get()).min(received);
            if !is_checked {
                if !schedule.is_due(started, self.read(|status| status.position < position), tables) {
                    continue;
                }
                if !pool.run(async |connection| self.mirror.reader.check(connection).await).await? {
                    // PostgreSQL logs each failed attempt to lock the table.
                    schedule =
                        CheckSchedule { active_until: started, checked_at: started + LOCK_PAUSE_MAX / 4 };
                    continue;
                }
            }
            schedule.checked_at = started;
            if self.read(|status| status.phase() == Phase::Following && status.position < position) {
                self.update(|status| status.position = position);
            }
            if !queue.is_full() {
                sleep_until(started + ROUND_INTERVAL).await;
            }
        }
    }

    /// Rereads the affected rows, unless they are many. Returns whether it has read the fingerprint.
    async fn apply(&self, changes: &Changes) -> anyhow::Result<bool> {
        self.await_visibility(&changes.transactions).await?;
        if changes.is_incomplete {
            self.update(require_repair);
        }
        let mut keys = Vec::new();
        for (index, dependency) in self.mirror.reader.table.dependencies.iter().enumerate() {
            let values = changes.values.get(&index).into_iter().flatten().unique().cloned().collect_vec();
            let Some(lookup) = &dependency.lookup else {
                keys.extend(values);
                continue;
            };
            for values in values.chunks(BATCH_MAX) {
                let keys_max = self.mirror.reader.rows_max;
                match self
                    .session
                    .pool
                    .run(async |connection| lookup.find(connection, values, keys_max).await)
                    .await
                {
                    Ok(Some((found, horizon))) => {
                        keys.extend(found);
                        self.queue.add_lookup(Lookup { start: changes.start, horizon, depth: lookup.depth });
                    }
                    Ok(None) => self.queue.large_changes.add(changes.start, changes.committed_at, |large| {
                        large.values.entry(index).or_default().extend_from_slice(values);
                        large.weight += values.len();
                    }),
                    // The value is from a time when its column had another type.
                    Err(error) if has_sqlstate(&error, DATA_EXCEPTION) => self.update(require_repair),
                    Err(error) => return Err(self.explain(error).await),
                }
            }
        }
        let keys = keys.into_iter().unique().collect_vec();
        self.refresh(&keys, &changes.former_keys).await?;
        Ok(!keys.is_empty())
    }

    /// A lookup does not read the fingerprint, so a new definition can be the cause of its error.
    async fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let check = self.session.pool.run(async |connection| self.mirror.reader.check(connection).await);
        check.await.err().filter(|cause| cause.is::<TableChanged>() && !ends_session(&error)).unwrap_or(error)
    }

    /// A commit is in the stream before queries see it: for as long as it waits for a synchronous standby.
    async fn await_visibility(&self, transactions: &[u32]) -> anyhow::Result<()> {
        let started = Instant::now();
        while !transactions.is_empty() {
            let snapshot = self.session.pool.query_text("select pg_current_snapshot()").await?;
            if are_visible(&snapshot.unwrap_or_default(), transactions) {
                break;
            }
            sleep(started.elapsed().min(QUIET_INTERVAL)).await;
        }
        Ok(())
    }

    /// Makes the records of these keys equal to their present rows.
    async fn refresh(&self, mut keys: &[Key], former_keys: &HashMap<Key, Key>) -> anyhow::Result<()> {
        let mirror = &self.mirror;
        while !keys.is_empty() {
            let refresh = self.write_batch(async |connection| {
                let (batch, rows) = mirror.reader.lookup(connection, &mut keys).await?;
                batch
                    .iter()
                    .chain(rows.iter().map(|row| &row.key))
                    .for_each(|key| _ = self.record_write(key));
                let mut rows = mirror.check_rows(rows)?;
                mirror.keep_embeddings(&mut rows, former_keys).await?;
                self.list_rejections(batch, mirror.write_changes(batch, rows).await?);
                Ok(())
            });
            refresh.await?;
        }
        Ok(())
    }

    /// Runs a read with its write. If PostgreSQL has locked a table, other batches can run before the next
    /// attempt.
    async fn write_batch<T>(
        &self,
        mut work: impl AsyncFnMut(&mut Connection) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        loop {
            let writing = self.writing.lock().await;
            let result = self.session.pool.run_within(Duration::ZERO, &mut work).await;
            drop(writing);
            if !waits_for_lock(result.as_ref().err(), started, LOCK_WAIT_MAX).await {
                return result;
            }
        }
    }

    /// Returns false if the key may have been written since a large change has read its rows.
    fn record_write(&self, key: &Key) -> bool {
        self.written_keys.borrow_mut().as_mut().is_none_or(|keys| keys.insert(key))
    }

    fn list_rejections(&self, written: &[Key], rejected: Vec<(Key, String)>) {
        if rejected.is_empty() && self.read(|status| status.rejected.is_empty()) {
            return;
        }
        let listed_max =
            TABLE_REJECTIONS_MAX.min(SYNC_REJECTIONS_MAX / self.session.spec.borrow().tables.len());
        self.update(|status| {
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
}

fn shorten(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(LISTED_BYTES_MAX));
    text
}
