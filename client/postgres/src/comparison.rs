//! Finds the keys at which a table and its collection differ, while both change.
//!
//! 1. Each side is read once, and the hashes of its records are summed by range. The ranges are those of the
//!    hashes of the keys, because the two sides sort keys differently.
//! 2. The records in the ranges with different sums are compared one by one.
//! 3. A difference can be a write that is under way. It is confirmed if it remains, with the same version of
//!    the record, after the sync has passed the position at which it was seen.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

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
/// The memory for the keys of one [`HeldPass`].
const UNSEEN_BYTES_MAX: usize = 16 << 20;
/// The time that the sync may need to reach a position.
const POSITION_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest time for which the snapshot delays a statement that needs the whole table.
const YIELD_INTERVAL: Duration = Duration::from_millis(200);
/// In the first reading, the record can also be newer than the row.
const CONFIRMATIONS: usize = 2;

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
    Collection(String),
    Held(HeldPass),
    Done,
}

/// One reading of the stored rows of a polled table. A lookup by key could evaluate its whole view again, so
/// this also finds the records without a row.
struct HeldPass {
    /// The number of rows that it has read.
    read: u64,
    /// Some keys of the collection that these rows lack.
    unseen: HashSet<Key>,
    /// The start of the keys for the next pass.
    next: Option<String>,
    is_first: bool,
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
        }
        if comparison.ranges.iter().any(|range| range.records != 0) {
            comparison.listing = if mirror.reader.table.is_polled {
                comparison.begin_pass(String::new()).await?
            } else {
                Listing::Table(None)
            };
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
        if let Some((keys, rows)) = self.next_held_rows().await? {
            return Ok(Some(Vec::from_iter(self.compare_rows(&keys, rows).await?)));
        }
        let is_table = matches!(self.listing, Listing::Table(_));
        let Some(keys) = self.next_keys().await? else { return Ok(None) };
        let mut differences = self.compare(&keys).await?;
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

    /// Returns further keys of one side in the ranges that differ.
    async fn next_keys(&mut self) -> anyhow::Result<Option<Vec<Key>>> {
        let mut keys = Vec::new();
        let side = std::mem::discriminant(&self.listing);
        while keys.len() < BATCH_MAX && std::mem::discriminant(&self.listing) == side {
            self.listing = match &self.listing {
                Listing::Table(after) => {
                    let page = self.mirror.reader.key_page(&mut self.connection, after.as_ref()).await?;
                    keys.extend(page.iter().filter(|key| self.ranges[range_of(key)].records != 0).cloned());
                    match page.last() {
                        Some(last) => Listing::Table(Some(last.clone())),
                        None if self.has_other_keys() => Listing::Collection(String::new()),
                        None => Listing::Done,
                    }
                }
                Listing::Collection(token) => {
                    let (page, next) = self.collection_page(&token.clone()).await?;
                    keys.extend(page);
                    next.map_or(Listing::Done, Listing::Collection)
                }
                Listing::Held(_) | Listing::Done => return Ok(None),
            };
        }
        Ok(Some(keys))
    }

    fn has_other_keys(&self) -> bool {
        self.ranges.iter().any(|range| range.keys != 0)
    }

    /// Returns the keys of records that may have no row, and the token of the next page.
    async fn collection_page(&mut self, token: &str) -> anyhow::Result<(Vec<Key>, Option<String>)> {
        let page = self.mirror.client.scan(&self.mirror.spec.name, scan(RecordParts::KEY, token)).await?;
        let keys = page.records.into_iter().map(|record| record.key);
        Ok((keys.filter(|key| self.ranges[range_of(key)].keys != 0).collect(), page.next))
    }

    async fn begin_pass(&mut self, token: String) -> anyhow::Result<Listing> {
        let is_first = token.is_empty();
        let mut next = self.has_other_keys().then_some(token);
        let mut unseen = HashSet::new();
        let mut bytes = 0;
        while let Some(token) = next.take_if(|_| bytes < UNSEEN_BYTES_MAX) {
            let keys;
            (keys, next) = self.collection_page(&token).await?;
            bytes += keys.iter().map(|key| 2 * size_of::<Key>() + key.to_bytes().len()).sum::<usize>();
            unseen.extend(keys.iter().map(Key::canonical));
        }
        Ok(Listing::Held(HeldPass { read: 0, unseen, next, is_first }))
    }

    /// For a polled table, returns further keys that may differ, and those of their rows that exist.
    pub(crate) async fn next_held_rows(&mut self) -> anyhow::Result<Option<(Vec<Key>, CheckedRows)>> {
        while let Listing::Held(pass) = &mut self.listing {
            if let Some(mut rows) = self.mirror.reader.held_page(&mut self.connection, pass.read).await? {
                pass.read += rows.len() as u64;
                rows.iter().for_each(|row| _ = pass.unseen.remove(&row.key.canonical()));
                rows.retain(|row| pass.is_first && self.ranges[range_of(&row.key)].records != 0);
                let rows = self.mirror.check_rows(rows)?;
                return Ok(Some((rows.keys().cloned().collect(), rows)));
            }
            if !pass.unseen.is_empty() {
                return Ok(Some((
                    pass.unseen.extract_if(|_| true).take(BATCH_MAX).collect(),
                    CheckedRows::new(),
                )));
            }
            self.listing = match pass.next.take() {
                Some(token) => self.begin_pass(token).await?,
                None => Listing::Done,
            };
        }
        Ok(None)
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
        let position = connection.flushed_position().await?;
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
