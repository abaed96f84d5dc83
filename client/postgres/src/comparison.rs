//! Finds the keys at which a table and its collection differ, while both change.
//!
//! 1. Each side is read once, and the hashes of its records are summed by range. The ranges are those of the
//!    hashes of the keys, because the two sides sort keys differently.
//! 2. The records in the ranges with different sums are compared one by one.
//! 3. A difference can be a write that is under way. It is confirmed if it remains, with the same version of
//!    the record, after the sync has passed the position at which it was seen.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_client::{Client, Get, Key, ReadOptions, Record, RecordParts, Scan};
use flotilla_model::limits::BATCH_MAX;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::connection::Connection;
use crate::keys::key_hash;
use crate::mirror::{CheckedRows, Mirror};
use crate::reader::SourceRow;

/// Their sums need 4 MiB.
const RANGES: usize = 1 << 18;
/// The time that the sync may need to reach a position.
const POSITION_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest time for which the snapshot delays a statement that needs the whole table.
const YIELD_INTERVAL: Duration = Duration::from_millis(200);
/// In the first reading, the record can also be newer than the row.
const CONFIRMATIONS: usize = 2;
/// Flushes the WAL, also that of asynchronous commits, and returns a position within it.
pub(crate) const FLUSH_SQL: &str =
    "set local synchronous_commit = local; select pg_logical_emit_message(true, 'flotilla', '')";

/// A key without an equal row and record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    /// A UUID can have the notation of the table.
    pub key: Key,
    /// The side that lacks it.
    pub kind: DifferenceKind,
    row_hash: Option<u64>,
    record_version: Option<u64>,
}

/// See [`Difference`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum DifferenceKind {
    /// The row has no record.
    Missing,
    /// The record has other values.
    Changed,
    /// The record has no row that can be stored.
    Surplus,
    /// The row has no record, because it cannot be stored.
    #[display("rejected: {_0}")]
    Rejected(String),
}

/// The hashes of the table minus those of the collection.
#[derive(Clone, Copy, Default)]
struct RangeSums {
    records: u64,
    keys: u64,
}

/// The side on which the second step lists keys, with the end of its last page.
enum Listing {
    Table(Option<Key>),
    /// For a polled table: the number of rows that were read from its stored result.
    Held(u64),
    Collection(String),
    Done,
}

/// Some keys in the ranges that differ.
pub(crate) enum Candidates {
    Keys(Vec<Key>),
    /// With the rows of the first step.
    Rows(CheckedRows),
}

/// See the module.
pub struct Comparison<'a> {
    mirror: &'a Mirror,
    connection: Connection,
    ranges: Vec<RangeSums>,
    listing: Listing,
    /// The position of the snapshot. `None` if the sync does not follow the table, so nothing is confirmed.
    pub position: Option<String>,
    /// Number of rows in the snapshot.
    pub rows: u64,
}

impl<'a> Comparison<'a> {
    /// Reads both sides. With `is_following`, it waits for the sync, and returns only confirmed differences.
    pub async fn start(
        mirror: &'a Mirror,
        connection: Connection,
        is_following: bool,
    ) -> anyhow::Result<Comparison<'a>> {
        let mut comparison = Comparison {
            mirror,
            connection,
            ranges: vec![RangeSums::default(); RANGES],
            listing: Listing::Done,
            position: None,
            rows: 0,
        };
        if is_following {
            comparison.await_sync().await?;
        }
        // Both sides keep the state of their first page.
        let mut stored = vec![RangeSums::default(); RANGES];
        tokio::try_join!(comparison.sum_table(), sum_collection(mirror, &mut stored))?;
        for (range, stored) in comparison.ranges.iter_mut().zip(stored) {
            range.records = range.records.wrapping_sub(stored.records);
            range.keys = range.keys.wrapping_sub(stored.keys);
            if range.records != 0 {
                let is_polled = mirror.reader.table.is_polled;
                comparison.listing = if is_polled { Listing::Held(0) } else { Listing::Table(None) };
            }
        }
        Ok(comparison)
    }

    async fn sum_table(&mut self) -> anyhow::Result<()> {
        let reader = &self.mirror.reader;
        if reader.table.is_polled {
            reader.hold(&mut self.connection).await?;
            while let Some(rows) = reader.held_page(&mut self.connection, self.rows).await? {
                self.add_rows(rows)?;
            }
            return Ok(());
        }
        self.connection.begin_snapshot().await?;
        let mut cursor = None;
        let mut checked_at = Instant::now();
        while let Some(rows) = reader.page(&mut self.connection, &mut cursor).await? {
            self.add_rows(rows)?;
            if checked_at.elapsed() > YIELD_INTERVAL {
                checked_at = Instant::now();
                // The queries of the application would queue behind a waiting `ALTER TABLE`.
                let sql = "select from pg_locks where not granted and pg_backend_pid() = any(pg_blocking_pids(pid))";
                if !self.connection.query(sql).await?.is_empty() {
                    self.connection.query("commit").await?;
                    self.connection.begin_snapshot().await?;
                }
            }
        }
        self.connection.query("commit").await.map(drop)
    }

    fn add_rows(&mut self, rows: Vec<SourceRow>) -> anyhow::Result<()> {
        self.rows += rows.len() as u64;
        for (key, record) in self.mirror.check_rows(rows)? {
            // A rejected row makes its range differ, so that the next step names it.
            add(&mut self.ranges, &key, record.map_or(1, |record| row_hash(self.mirror, record)));
        }
        Ok(())
    }

    /// Returns further differences, or `None` at the end.
    pub async fn next(&mut self) -> anyhow::Result<Option<Vec<Difference>>> {
        let is_table = matches!(self.listing, Listing::Table(_) | Listing::Held(_));
        let mut differences = match self.next_candidates().await? {
            None => return Ok(None),
            Some(Candidates::Keys(keys)) => self.compare(&keys).await?,
            Some(Candidates::Rows(rows)) => {
                self.compare_rows(&Vec::from_iter(rows.keys().cloned()), rows).await?
            }
        };
        // The listing of the table has returned the other keys.
        differences.retain(|difference| {
            is_table != (difference.kind == DifferenceKind::Surplus && difference.row_hash.is_none())
        });
        for _ in 0..CONFIRMATIONS {
            if self.position.is_some() && !differences.is_empty() {
                self.await_sync().await?;
                let keys: Vec<Key> = differences.iter().map(|difference| difference.key.clone()).collect();
                differences = &differences & &self.compare(&keys).await?;
            }
        }
        Ok(Some(Vec::from_iter(differences)))
    }

    /// Returns first those of the table, and then those of the collection.
    pub(crate) async fn next_candidates(&mut self) -> anyhow::Result<Option<Candidates>> {
        let mut keys = Vec::new();
        let side = std::mem::discriminant(&self.listing);
        while keys.len() < BATCH_MAX && std::mem::discriminant(&self.listing) == side {
            self.listing = match &self.listing {
                Listing::Table(after) => {
                    let page = self.mirror.reader.key_page(&mut self.connection, after.as_ref()).await?;
                    keys.extend(page.iter().filter(|key| self.ranges[range_of(key)].records != 0).cloned());
                    page.last()
                        .map_or_else(|| self.listing_after_table(), |last| Listing::Table(Some(last.clone())))
                }
                &Listing::Held(read) => match self.mirror.reader.held_page(&mut self.connection, read).await?
                {
                    Some(mut rows) => {
                        self.listing = Listing::Held(read + rows.len() as u64);
                        rows.retain(|row| self.ranges[range_of(&row.key)].records != 0);
                        return Ok(Some(Candidates::Rows(self.mirror.check_rows(rows)?)));
                    }
                    None => self.listing_after_table(),
                },
                Listing::Collection(next) => {
                    let page =
                        self.mirror.client.scan(&self.mirror.spec.name, scan(RecordParts::KEY, next)).await?;
                    let listed = page.records.into_iter().map(|record| record.key);
                    keys.extend(listed.filter(|key| self.ranges[range_of(key)].keys != 0));
                    page.next.map_or(Listing::Done, Listing::Collection)
                }
                Listing::Done => return Ok(None),
            };
        }
        Ok(Some(Candidates::Keys(keys)))
    }

    fn listing_after_table(&self) -> Listing {
        let has_other_keys = self.ranges.iter().any(|range| range.keys != 0);
        if has_other_keys { Listing::Collection(String::new()) } else { Listing::Done }
    }

    async fn compare(&mut self, mut keys: &[Key]) -> anyhow::Result<BTreeSet<Difference>> {
        let mut differences = BTreeSet::new();
        while !keys.is_empty() {
            let (batch, rows) = self.mirror.reader.lookup(&mut self.connection, &mut keys).await?;
            differences.extend(self.compare_rows(batch, self.mirror.check_rows(rows)?).await?);
        }
        Ok(differences)
    }

    /// `rows` are those of the `keys` that exist.
    async fn compare_rows(
        &mut self,
        keys: &[Key],
        mut rows: CheckedRows,
    ) -> anyhow::Result<BTreeSet<Difference>> {
        let mut differences = BTreeSet::new();
        let mut records = self.mirror.get(keys.iter(), self.mirror.compared_parts()).await?;
        for key in keys {
            let row =
                rows.remove(&key.canonical()).map(|row| row.map(|record| row_hash(self.mirror, record)));
            let row_hash = row.as_ref().map(|row| *row.as_ref().unwrap_or(&0));
            let record = records.remove(&key.canonical());
            let record_version = record.as_ref().map(|record| record.version);
            let kind = match (row, record.map(|record| record_hash(self.mirror, record))) {
                (Some(Ok(_)), None) => DifferenceKind::Missing,
                (Some(Ok(expected)), Some(found)) if expected != found => DifferenceKind::Changed,
                (Some(Err(reason)), None) => DifferenceKind::Rejected(reason),
                (Some(Err(_)) | None, Some(_)) => DifferenceKind::Surplus,
                (Some(Ok(_)), Some(_)) | (None, None) => continue,
            };
            differences.insert(Difference { key: key.clone(), kind, row_hash, record_version });
        }
        Ok(differences)
    }

    async fn await_sync(&mut self) -> anyhow::Result<()> {
        let position =
            Comparison::await_commits(&mut self.connection, &self.mirror.client, &self.mirror.spec.name)
                .await?;
        self.position.get_or_insert(position);
        Ok(())
    }

    /// Waits until a collection contains all visible commits, and returns their position.
    pub async fn await_commits(
        connection: &mut Connection,
        client: &Client,
        collection: &str,
    ) -> anyhow::Result<String> {
        let position = connection.query_text(FLUSH_SQL).await?.context("the position is missing")?;
        let get = Get::new([0]).with(RecordParts::KEY).read(ReadOptions::new().postgres_lsn(&position));
        client.clone().with_long_timeout(POSITION_TIMEOUT).get(collection, get).await?;
        Ok(position)
    }
}

async fn sum_collection(mirror: &Mirror, ranges: &mut [RangeSums]) -> anyhow::Result<()> {
    let mut next = Some(String::new());
    while let Some(token) = next {
        let page = mirror.client.scan(&mirror.spec.name, scan(mirror.compared_parts(), &token)).await?;
        for record in page.records {
            add(ranges, &record.key.clone(), record_hash(mirror, record));
        }
        next = page.next;
    }
    Ok(())
}

fn scan(parts: RecordParts, next: &str) -> Scan {
    Scan::new().with(parts).limit(BATCH_MAX as u32).after(next)
}

fn add(ranges: &mut [RangeSums], key: &Key, hash: u64) {
    let range = &mut ranges[range_of(key)];
    range.records = range.records.wrapping_add(hash);
    range.keys = range.keys.wrapping_add(key_hash(key));
}

fn range_of(key: &Key) -> usize {
    (key_hash(key) >> (u64::BITS - RANGES.ilog2())) as usize
}

fn row_hash(mirror: &Mirror, record: Record) -> u64 {
    xxh3_64(&mirror.row_bytes(record))
}

fn record_hash(mirror: &Mirror, record: Record) -> u64 {
    xxh3_64(&mirror.record_bytes(record))
}
