//! Applies the changes that affect many rows, one batch at a time, between the rounds of the other changes.
//!
//! Usually PostgreSQL stores the affected keys, and each batch reads its present rows. For a large part of a
//! view, one query with hash joins is several times cheaper. Its stored rows grow old, so a key that another
//! batch has written since is read again.

use std::collections::HashMap;

use anyhow::ensure;
use flotilla_client::Key;
use flotilla_model::limits::BATCH_MAX;
use itertools::Itertools as _;

use super::Worker;
use crate::changes::Lookup;
use crate::connection::{Connection, has_sqlstate};
use crate::dependency::KeyLookup;
use crate::keys::KeyFilter;
use crate::reader::SourceRow;
use crate::session::LongTask;

/// PostgreSQL stores the rows of a change that affects at least 1/4 of all rows.
const HELD_ROWS_DIVISOR: u64 = 4;
/// Limits the temporary file with these rows.
const HELD_ROWS_MAX: u64 = 1_000_000;

#[derive(Debug, thiserror::Error)]
#[error("a row is too large")]
struct UnknownKey;

impl Worker<'_> {
    /// Returns only after an error.
    pub(super) async fn apply_large_changes(&self) -> anyhow::Result<()> {
        let backlog = &self.queue.large_changes;
        loop {
            let Some(changes) = backlog.next() else {
                backlog.has_news.notified().await;
                continue;
            };
            self.session.stream.has_room.notify_one();
            let _permit = self.permit(LongTask::LargeChange).await?;
            for (index, dependency) in self.mirror.reader.table.dependencies.iter().enumerate() {
                let Some((lookup, values)) = dependency.lookup.as_ref().zip(changes.values.get(&index))
                else {
                    continue;
                };
                let values = values.iter().unique().cloned().collect_vec();
                match self
                    .session
                    .pool
                    .run(async |connection| self.reread(connection, lookup, &values).await)
                    .await
                {
                    Ok(horizon) => {
                        self.queue.add_lookup(Lookup { start: changes.start, horizon, depth: lookup.depth })
                    }
                    Err(error) => return Err(self.explain(error).await),
                }
            }
            backlog.finish();
            self.queue.changes.has_news.notify_one();
        }
    }

    /// Returns the horizon of the lookup.
    async fn reread(
        &self,
        connection: &mut Connection,
        lookup: &KeyLookup,
        values: &[Key],
    ) -> anyhow::Result<u64> {
        connection.query("close all").await?;
        let table = &self.mirror.reader.table;
        // The text of vectors costs far more than their lookups.
        if table.columns.iter().all(|column| column.form.is_none()) {
            let count = lookup.count(connection, values).await?;
            if (table.estimated_rows / HELD_ROWS_DIVISOR..=HELD_ROWS_MAX).contains(&count) {
                self.written_keys.replace(Some(KeyFilter::default()));
                let result = self.write_held_rows(connection, &lookup.distinct_keys_sql(values)).await;
                self.written_keys.take();
                match result {
                    // The reads by key can reject a single row, and need less space.
                    Err(error) if error.is::<UnknownKey>() || has_sqlstate(&error, "") => {}
                    result => return result,
                }
            }
        }
        let horizon = lookup.hold(connection, values).await?;
        while let Some(keys) = KeyLookup::fetch(connection, BATCH_MAX).await? {
            self.refresh(&keys, &HashMap::new()).await?;
            self.queue.large_changes.record_progress();
        }
        connection.query("close all").await?;
        Ok(horizon)
    }

    async fn write_held_rows(&self, connection: &mut Connection, keys_sql: &str) -> anyhow::Result<u64> {
        let mirror = &self.mirror;
        mirror.reader.hold_keys(connection, keys_sql).await?;
        let horizon = KeyLookup::horizon(connection).await?;
        let mut offset = 0;
        let mut stale_keys = Vec::new();
        while let Some(rows) = mirror.reader.held_page(connection, offset).await? {
            offset += rows.len() as u64;
            let writing = self.writing.lock().await;
            let mut current = Vec::new();
            for SourceRow { key, cells } in rows {
                ensure!(cells.is_ok() || key != Key::from(""), UnknownKey);
                // This also finds a key that the view repeats.
                if self.record_write(&key) && cells.is_ok() {
                    current.push(SourceRow { key, cells });
                } else {
                    stale_keys.push(key);
                }
            }
            let keys = current.iter().map(|row| row.key.clone()).collect_vec();
            self.list_rejections(&keys, mirror.write_changes(&keys, mirror.check_rows(current)?).await?);
            drop(writing);
            if stale_keys.len() >= BATCH_MAX {
                self.refresh(&std::mem::take(&mut stale_keys), &HashMap::new()).await?;
            }
            self.queue.large_changes.record_progress();
        }
        self.refresh(&stale_keys, &HashMap::new()).await?;
        connection.query("close all").await?;
        Ok(horizon)
    }
}
