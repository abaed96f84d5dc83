//! Collects the changed keys from the replication stream, and confirms positions. See "Streaming Replication
//! Protocol" in the manual of PostgreSQL.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use flotilla_client::Key;
use pg_walstream::{LogicalReplicationMessage as Message, LogicalReplicationParser, TupleData};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use crate::connection::Connection;
use crate::keys::join_key;
use crate::table::Table;

/// The stream pauses while this number of messages waits, also within a transaction.
const WAITING_MESSAGES_MAX: usize = 20_000;
const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// The server counts as lost after this number of unanswered feedback messages.
const UNANSWERED_MAX: usize = 60;

/// The changes that wait for the next round.
#[derive(Debug, Default)]
pub(crate) struct ChangeBatch {
    /// By the OID of the table.
    pub tables: HashMap<u32, ChangedKeys>,
    /// The ids of their transactions.
    pub transactions: Vec<u32>,
    /// The end of the last complete transaction, or a later position without changes.
    pub position: u64,
    /// The commit of the first change.
    pub committed_at: Option<Instant>,
    messages: usize,
}

#[derive(Debug, Default)]
pub(crate) struct ChangedKeys {
    /// With repetitions. The new key of a row precedes its former one.
    pub keys: Vec<Key>,
    /// By the new key.
    pub former_keys: HashMap<Key, Key>,
    /// Whether a message was too large, or was from a time with other key columns.
    pub is_incomplete: bool,
}

/// Connects the stream with the rounds that apply it.
#[derive(Debug, Default)]
pub(crate) struct ChangeQueue {
    batch: RefCell<ChangeBatch>,
    pub has_news: Notify,
    has_room: Notify,
    /// PostgreSQL may discard the WAL before this position.
    pub saved_position: Cell<u64>,
}

impl ChangeQueue {
    pub fn take(&self) -> ChangeBatch {
        self.has_room.notify_one();
        self.batch.take()
    }

    pub fn first_commit(&self) -> Option<Instant> {
        self.batch.borrow().committed_at
    }

    pub fn is_full(&self) -> bool {
        self.batch.borrow().messages >= WAITING_MESSAGES_MAX
    }

    /// Returns only after an error.
    pub async fn receive(&self, mut connection: Connection, tables: Vec<&Table>) -> anyhow::Result<()> {
        let mut decoder = KeyDecoder {
            parser: LogicalReplicationParser::with_protocol_version(1),
            tables,
            key_columns: HashMap::new(),
            transaction: None,
        };
        let mut feedback = tokio::time::interval(FEEDBACK_INTERVAL);
        feedback.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unanswered = 0;
        loop {
            let mut tick = pin!(feedback.tick());
            loop {
                tokio::select! {
                    biased;
                    _ = &mut tick => break,
                    data = connection.receive_data(), if !self.is_full() => {
                        decoder.add(data?, &mut self.batch.borrow_mut())?;
                        self.has_news.notify_one();
                        unanswered = 0;
                    }
                    () = self.has_room.notified() => {}
                }
            }
            unanswered += usize::from(!self.is_full());
            ensure!(unanswered <= UNANSWERED_MAX, "PostgreSQL has sent nothing for {UNANSWERED_MAX} s");
            connection.send_data(&status_update(self.saved_position.get())).await?;
        }
    }
}

/// Confirms a position as written, flushed and applied, and requests a reply.
fn status_update(position: u64) -> Vec<u8> {
    let mut message = vec![b'r'];
    [position, position, position, 0].into_iter().for_each(|number| message.put_u64(number));
    message.push(1);
    message
}

struct KeyDecoder<'a> {
    parser: LogicalReplicationParser,
    tables: Vec<&'a Table>,
    /// The positions of the key in the tuples of each followed table; `None` if they lack a column.
    key_columns: HashMap<u32, Option<Vec<usize>>>,
    /// The id of the open transaction, and the time of its commit.
    transaction: Option<(u32, Instant)>,
}

impl KeyDecoder<'_> {
    fn add(&mut self, mut data: Bytes, batch: &mut ChangeBatch) -> anyhow::Result<()> {
        let tag = data.try_get_u8()?;
        let position = data.try_get_u64()?;
        if tag == b'k' {
            if self.transaction.is_none() {
                batch.position = batch.position.max(position);
            }
            return Ok(());
        }
        let _wal_end = data.try_get_u64()?;
        let sent_at_micros = data.try_get_i64()?;
        let parsed = self.parser.parse_wal_message_bytes(data.clone()).map(|parsed| parsed.message);
        match &parsed {
            Ok(Message::Begin { xid, timestamp, .. }) => {
                // Both times are from the clock of the server.
                let age = Duration::from_micros(sent_at_micros.saturating_sub(*timestamp).max(0) as u64);
                self.transaction = Some((*xid, Instant::now().checked_sub(age).unwrap_or_else(Instant::now)));
            }
            Ok(Message::Commit { end_lsn, .. }) => {
                self.transaction = None;
                batch.position = batch.position.max(*end_lsn);
            }
            Ok(Message::Relation { relation_id, columns, .. }) => {
                if let Some(table) = self.tables.iter().find(|table| table.oid == *relation_id) {
                    let positions = table
                        .key
                        .iter()
                        .map(|key| columns.iter().position(|sent| *sent.name == key.name && sent.is_key()));
                    self.key_columns.insert(*relation_id, positions.collect());
                }
            }
            Ok(
                Message::Insert { relation_id, tuple }
                | Message::Delete { relation_id, old_tuple: tuple, .. },
            ) => {
                self.add_change(batch, *relation_id, &[tuple])?;
            }
            Ok(Message::Update { relation_id, old_tuple, new_tuple, .. }) => {
                self.add_change(batch, *relation_id, &[new_tuple, old_tuple.as_ref().unwrap_or(new_tuple)])?;
            }
            // The fingerprint of a table reveals a truncation.
            Ok(_) => {}
            // The connection has skipped the rest of a large row.
            Err(_) if matches!(data.try_get_u8()?, b'I' | b'U' | b'D') => {
                self.add_change(batch, data.try_get_u32()?, &[])?
            }
            Err(error) => bail!("invalid message of PostgreSQL: {error}"),
        }
        Ok(())
    }

    /// `tuples` are the versions of a row, newest first.
    fn add_change(&self, batch: &mut ChangeBatch, table: u32, tuples: &[&TupleData]) -> anyhow::Result<()> {
        let Some(columns) = self.key_columns.get(&table) else { return Ok(()) };
        let (id, committed_at) =
            self.transaction.context("PostgreSQL has sent a change outside a transaction")?;
        if batch.transactions.last() != Some(&id) {
            batch.transactions.push(id);
        }
        batch.committed_at.get_or_insert(committed_at);
        batch.messages += 1;
        let changed = batch.tables.entry(table).or_default();
        let keys = columns
            .as_ref()
            .and_then(|columns| key_in(tuples, columns).zip(key_in(&[tuples.last()?], columns)));
        match keys {
            None => changed.is_incomplete = true,
            Some((key, former)) if key == former => changed.keys.push(key),
            Some((key, former)) => {
                let first =
                    changed.former_keys.remove(&former.canonical()).unwrap_or_else(|| former.canonical());
                changed.former_keys.insert(key.canonical(), first);
                changed.keys.extend([key, former]);
            }
        }
        Ok(())
    }
}

/// A large unchanged value is only in the older tuple.
fn key_in(tuples: &[&TupleData], columns: &[usize]) -> Option<Key> {
    let values = columns.iter().map(|column| {
        let value =
            tuples.iter().filter_map(|tuple| tuple.get_column(*column)).find(|value| value.is_text())?;
        str::from_utf8(value.as_bytes()).ok()
    });
    Some(join_key(&values.collect::<Option<Vec<_>>>()?))
}

/// Whether a result of `pg_current_snapshot()` contains these committed transactions. The stream has only the
/// lower 32 bits of their ids.
pub(crate) fn are_visible(snapshot: &str, transactions: &[u32]) -> bool {
    let ids: Vec<u32> =
        snapshot.split([':', ',']).filter_map(|id| Some(id.parse::<u64>().ok()? as u32)).collect();
    let [_, end, running @ ..] = &ids[..] else { return false };
    transactions.iter().all(|id| (id.wrapping_sub(*end) as i32) < 0 && !running.contains(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visibility_survives_the_wraparound_of_ids() {
        let snapshot = format!("{}:{}:{}", u32::MAX - 9, (1_u64 << 32) + 5, u32::MAX - 1);
        assert!(are_visible(&snapshot, &[u32::MAX, 4]));
        assert!(!are_visible(&snapshot, &[4, 5]));
        assert!(!are_visible(&snapshot, &[u32::MAX - 1]));
    }
}
