//! The work that reads a whole table: the first copy, repairs, scheduled comparisons, and polls.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use flotilla_client::Key;
use flotilla_proto::syncs::parse_lsn;
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use itertools::Itertools as _;
use tokio::time::{Instant, sleep};

use super::{QUIET_INTERVAL, Worker};
use crate::comparison::{Comparison, DifferenceKind};
use crate::session::{LongTask, REPORT_INTERVAL};

impl Worker<'_> {
    /// Copies or repairs the table whenever its status requires that.
    pub(super) async fn maintain(&self) -> anyhow::Result<()> {
        loop {
            match self.read(v1::SyncTableStatus::phase) {
                Phase::Following => {
                    sleep(QUIET_INTERVAL).await;
                    continue;
                }
                Phase::Copying => self.copy().await?,
                Phase::Repairing => {
                    self.update(|status| status.fingerprint.clone_from(&self.fingerprint));
                    self.await_writers().await?;
                    let _permit = self.permit(LongTask::Repair).await?;
                    self.repair(false).await?;
                }
            }
            self.update(|status| {
                status.set_phase(if status.fingerprint.is_empty() {
                    Phase::Repairing
                } else {
                    Phase::Following
                });
                status.copy_cursor.clear();
                status.verified_ms = now_ms();
            });
            self.queue.changes.has_news.notify_one();
        }
    }

    /// Waits for the transactions that write to the tables now. They can have changes from before these were
    /// published, which the stream omits.
    async fn await_writers(&self) -> anyhow::Result<()> {
        let sql = format!(
            "select string_agg(own.transactionid::text, ',') from pg_locks held join pg_locks own using (virtualtransaction)
            where held.mode = 'RowExclusiveLock' and own.locktype = 'transactionid' and own.mode = 'ExclusiveLock'
                and held.relation in (select coalesce(relid, id) from unnest('{{{}}}'::oid[]) id
                    left join pg_partition_tree(id) on true)",
            self.mirror.reader.table.dependencies.iter().map(|dependency| dependency.oid).join(",")
        );
        let ids = self.session.pool.query_text(&sql).await?.unwrap_or_default();
        self.await_visibility(&ids.split(',').flat_map(str::parse).collect_vec()).await
    }

    async fn copy(&self) -> anyhow::Result<()> {
        let mirror = &self.mirror;
        let key = &mirror.reader.table.key;
        let columns = key.iter().map(|column| format!("{} {}", column.name, column.sql_type)).join(", ");
        let mut cursor = self.read(|status| match &status.copy_cursor[..] {
            [saved, key] if *saved == columns => Some(Key::from(key.as_str())),
            _ => None,
        });
        self.await_writers().await?;
        loop {
            let _permit = self.permit(LongTask::Copy).await?;
            let copy_page = self.write_batch(async |connection| {
                let Some(rows) = mirror.reader.page(connection, &mut cursor).await? else { return Ok(None) };
                let count = rows.len() as u64;
                rows.iter().for_each(|row| _ = self.record_write(&row.key));
                self.list_rejections(&[], mirror.copy(rows).await?);
                Ok(Some(count))
            });
            let Some(count) = copy_page.await? else { return Ok(()) };
            self.update(|status| {
                status.copied_rows += count;
                status.copy_cursor =
                    [columns.clone()].into_iter().chain(cursor.as_ref().map(Key::to_string)).collect();
            });
        }
    }

    /// Writes only the rows that differ, and returns their number. Lists the rejected ones again.
    async fn repair(&self, is_following: bool) -> anyhow::Result<u64> {
        let mut comparison =
            Comparison::start(&self.mirror, self.session.pool.take().await?, is_following).await?;
        self.update(|status| {
            status.unlisted_rejections = 0;
            // After an interruption, the next comparison must complete the list.
            status.verified_ms = 0;
        });
        let listed = self.retry_rejected().await?;
        let mut count = 0;
        while let Some(differences) = comparison.next().await? {
            let mut keys = Vec::new();
            for difference in differences {
                let is_rejected = matches!(difference.kind, DifferenceKind::Rejected(_))
                    || listed.contains(&difference.key);
                count += u64::from(!is_rejected);
                keys.push(difference.key);
            }
            self.refresh(&keys, &HashMap::new()).await?;
        }
        Ok(count)
    }

    /// Returns the keys that were listed.
    async fn retry_rejected(&self) -> anyhow::Result<Vec<Key>> {
        let keys =
            self.read(|status| status.rejected.keys().map(|key| Key::from(key.as_str())).collect_vec());
        self.refresh(&keys, &HashMap::new()).await?;
        Ok(keys)
    }

    pub(super) async fn verify_on_schedule(&self) -> anyhow::Result<()> {
        // The collection can have a new schema.
        self.retry_rejected().await?;
        loop {
            sleep(REPORT_INTERVAL).await;
            if !self.needs_verification() {
                continue;
            }
            let _permit = self.permit(LongTask::Verification).await?;
            let count = self.repair(true).await?;
            if count > 0 {
                tracing::warn!(
                    sync = self.session.name,
                    collection = self.mirror.spec.name,
                    count,
                    "repaired records that differed from their rows"
                );
            }
            self.update(|status| {
                status.differing_rows = count;
                status.verified_ms = now_ms();
            });
        }
    }

    /// Whether the table needs a comparison although it follows the stream.
    fn needs_verification(&self) -> bool {
        let interval_ms = self.session.spec.borrow().verify_seconds.saturating_mul(1_000);
        self.read(|status| {
            let is_old = interval_ms > 0 && now_ms().saturating_sub(status.verified_ms) >= interval_ms;
            let has_stale_list =
                status.verified_ms == 0 || status.rejected.is_empty() && status.unlisted_rejections > 0;
            status.phase() == Phase::Following && (is_old || has_stale_list)
        })
    }

    /// Reads all rows at intervals, and writes the differences.
    pub(super) async fn poll(&self, interval: Duration) -> anyhow::Result<()> {
        // The position can be from a former primary.
        self.update(|status| status.position = 0);
        loop {
            let permit = self.permit(LongTask::Poll).await?;
            let started = Instant::now();
            let position = self.position_before_poll().await?;
            let mut comparison =
                Comparison::start(&self.mirror, self.session.pool.take().await?, false).await?;
            self.update(|status| {
                status.rejected.clear();
                status.unlisted_rejections = 0;
            });
            while let Some((keys, rows)) = comparison.next_held_rows().await? {
                self.list_rejections(&[], self.mirror.write_changes(&keys, rows).await?);
            }
            self.update(|status| {
                status.set_phase(Phase::Following);
                status.fingerprint.clone_from(&self.fingerprint);
                status.position = position;
                status.copied_rows = comparison.rows;
                status.verified_ms = now_ms();
            });
            drop((comparison, permit));
            sleep(interval.saturating_sub(started.elapsed())).await;
        }
    }

    /// A client that has received this position or an earlier one has finished its commit before now. On a
    /// primary, the present position would not show that: a commit is in the WAL before it is visible.
    async fn position_before_poll(&self) -> anyhow::Result<u64> {
        let pool = &self.session.pool;
        let position =
            match pool.query_text("select pg_last_wal_replay_lsn() where pg_is_in_recovery()").await? {
                None => Some(pool.run(async |connection| connection.flushed_position().await).await?),
                replayed => replayed,
            };
        Ok(position.as_deref().and_then(parse_lsn).unwrap_or(0))
    }
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
