//! Passes the changes in the replication stream to the collections that depend on them, and confirms
//! positions. See "Streaming Replication Protocol" in the manual of PostgreSQL.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use flotilla_client::Key;
use pg_walstream::{ColumnInfo, LogicalReplicationMessage as Message, LogicalReplicationParser, TupleData};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use crate::changes::{Changes, TableQueue};
use crate::connection::Connection;
use crate::dependency::Dependency;
use crate::keys::join_key;

const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// The server counts as lost after this number of unanswered feedback messages.
const UNANSWERED_MAX: usize = 60;
/// Values of this size weigh as much as a message.
const WEIGHT_BYTES: usize = 256;

/// Connects the stream with the workers of the collections.
#[derive(Debug, Default)]
pub(crate) struct ChangeStream {
    /// In the order of the statuses.
    pub queues: RefCell<Vec<Rc<TableQueue>>>,
    /// The end of the last complete transaction, or a later position without changes.
    pub position: Cell<u64>,
    /// PostgreSQL may discard the WAL before this position.
    pub saved_position: Cell<u64>,
    pub has_room: Notify,
    has_new_dependencies: Cell<bool>,
}

impl ChangeStream {
    /// Lets a queue receive the changes for a table. Returns false if it has received them before.
    pub fn subscribe(&self, queue: &TableQueue, fingerprint: &str, dependencies: &[Dependency]) -> bool {
        let is_new = queue.fingerprint.replace(fingerprint.to_owned()) != fingerprint
            // A new index can select other links.
            || *queue.dependencies.borrow() != dependencies;
        if is_new {
            queue.discard();
            queue.dependencies.replace(dependencies.to_vec());
            self.has_new_dependencies.set(true);
            self.has_room.notify_one();
        }
        is_new
    }

    /// The collection needs a repair afterwards.
    pub fn unsubscribe(&self, queue: &TableQueue) {
        self.subscribe(queue, "", &[]);
    }

    /// Returns the position up to which no collection needs the stream any more.
    pub fn settled(&self) -> u64 {
        let received = self.position.get();
        self.queues.borrow().iter().map(|queue| queue.settled(received)).fold(received, u64::min)
    }

    pub fn first_commit(&self) -> Option<Instant> {
        self.queues.borrow().iter().filter_map(|queue| queue.first_commit()).min()
    }

    pub fn is_paused(&self) -> bool {
        self.queues.borrow().iter().any(|queue| queue.is_full())
    }

    fn advance(&self, position: u64) {
        if position > self.position.get() {
            self.position.set(position);
            for queue in self.queues.borrow().iter().filter(|queue| queue.awaits_positions.get()) {
                queue.changes.has_news.notify_one();
            }
        }
    }

    /// Returns only after an error.
    pub async fn receive(&self, mut connection: Connection) -> anyhow::Result<()> {
        let mut decoder = Decoder {
            stream: self,
            parser: LogicalReplicationParser::with_protocol_version(1),
            relations: HashMap::new(),
            transaction: None,
            full_queues: Vec::new(),
        };
        let mut feedback = tokio::time::interval(FEEDBACK_INTERVAL);
        feedback.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unanswered = 0;
        loop {
            let mut tick = pin!(feedback.tick());
            loop {
                decoder.full_queues.retain(|queue| queue.is_full());
                tokio::select! {
                    biased;
                    _ = &mut tick => break,
                    data = connection.receive_data(), if decoder.full_queues.is_empty() => {
                        decoder.add(data?)?;
                        unanswered = 0;
                    }
                    () = self.has_room.notified() => {}
                }
            }
            unanswered += usize::from(decoder.full_queues.is_empty());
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

struct Decoder<'a> {
    stream: &'a ChangeStream,
    parser: LogicalReplicationParser,
    /// By OID. PostgreSQL describes a table only once, so this includes those that no collection needs yet.
    relations: HashMap<u32, StreamedTable>,
    /// The id of the open transaction, and the time of its commit.
    transaction: Option<(u32, Instant)>,
    full_queues: Vec<Rc<TableQueue>>,
}

struct StreamedTable {
    columns: Vec<ColumnInfo>,
    /// Derived at the next change.
    routes: Option<Vec<Route>>,
}

/// A dependency with the positions of its columns in the tuples. `None` if they lack one.
struct Route {
    queue: Rc<TableQueue>,
    dependency: usize,
    columns: Option<Vec<usize>>,
    used_columns: Option<Vec<usize>>,
}

impl Decoder<'_> {
    fn add(&mut self, mut data: Bytes) -> anyhow::Result<()> {
        let tag = data.try_get_u8()?;
        let position = data.try_get_u64()?;
        if tag == b'k' {
            if self.transaction.is_none() {
                self.stream.advance(position);
            }
            return Ok(());
        }
        let _wal_end = data.try_get_u64()?;
        let sent_at_micros = data.try_get_i64()?;
        match self.parser.parse_wal_message_bytes(data.clone()).map(|parsed| parsed.message) {
            Ok(Message::Begin { xid, timestamp, .. }) => {
                // Both times are from the clock of the server.
                let age = Duration::from_micros(sent_at_micros.saturating_sub(timestamp).max(0) as u64);
                self.transaction = Some((xid, Instant::now().checked_sub(age).unwrap_or_else(Instant::now)));
            }
            Ok(Message::Commit { end_lsn, .. }) => {
                self.transaction = None;
                self.stream.advance(end_lsn);
            }
            Ok(Message::Relation { relation_id, columns, .. }) => {
                self.relations.insert(relation_id, StreamedTable { columns, routes: None });
            }
            Ok(
                Message::Insert { relation_id, tuple }
                | Message::Delete { relation_id, old_tuple: tuple, .. },
            ) => self.add_change(relation_id, &[&tuple])?,
            Ok(Message::Update { relation_id, old_tuple: None, new_tuple, .. }) => {
                self.add_change(relation_id, &[&new_tuple])?;
            }
            Ok(Message::Update { relation_id, old_tuple: Some(old_tuple), new_tuple, .. }) => {
                self.add_change(relation_id, &[&new_tuple, &old_tuple])?;
            }
            // The fingerprint of a table reveals a truncation.
            Ok(_) => {}
            // The connection has skipped the rest of a large row.
            Err(_) if matches!(data.try_get_u8()?, b'I' | b'U' | b'D') => {
                self.add_change(data.try_get_u32()?, &[])?
            }
            Err(error) => bail!("invalid message of PostgreSQL: {error}"),
        }
        Ok(())
    }

    /// `tuples` are the versions of a row, newest first.
    fn add_change(&mut self, oid: u32, tuples: &[&TupleData]) -> anyhow::Result<()> {
        let (id, committed_at) =
            self.transaction.context("PostgreSQL has sent a change outside a transaction")?;
        if self.stream.has_new_dependencies.take() {
            self.relations.values_mut().for_each(|table| table.routes = None);
        }
        let table =
            self.relations.get_mut(&oid).context("PostgreSQL has sent a change of an unknown table")?;
        for route in table.routes.get_or_insert_with(|| routes(self.stream, oid, &table.columns)) {
            if route.used_columns.as_ref().is_some_and(|used| are_unchanged(tuples, used)) {
                continue;
            }
            route.queue.changes.add(self.stream.position.get(), committed_at, |changes| {
                if changes.transactions.last() != Some(&id) {
                    changes.transactions.push(id);
                }
                changes.is_incomplete |= route.add_values(changes, tuples).is_none();
            });
            if route.queue.is_full() {
                self.full_queues.push(route.queue.clone());
            }
        }
        Ok(())
    }
}

fn routes(stream: &ChangeStream, oid: u32, sent: &[ColumnInfo]) -> Vec<Route> {
    // The old version of a row has only the columns of the replica identity.
    let positions = |names: &[String]| {
        names.iter().map(|name| sent.iter().position(|sent| *sent.name == **name && sent.is_key())).collect()
    };
    let mut routes = Vec::new();
    for queue in stream.queues.borrow().iter() {
        for (index, dependency) in queue.dependencies.borrow().iter().enumerate() {
            if dependency.oid == oid {
                routes.push(Route {
                    queue: queue.clone(),
                    dependency: index,
                    columns: positions(&dependency.columns),
                    used_columns: dependency.used_columns.as_deref().and_then(positions),
                });
            }
        }
    }
    routes
}

impl Route {
    /// Returns `None` if the tuples lack a value.
    fn add_values(&self, changes: &mut Changes, tuples: &[&TupleData]) -> Option<()> {
        changes.weight += 1;
        let columns = self.columns.as_ref()?;
        let new = values_in(tuples, columns, changes)?;
        let former = match tuples {
            [_, old] => values_in(&[old], columns, changes)?.filter(|former| Some(former) != new.as_ref()),
            _ => None,
        };
        // The first dependency is the root.
        if let (0, Some(key), Some(former)) = (self.dependency, &new, &former) {
            let first = changes.former_keys.remove(&former.canonical()).unwrap_or_else(|| former.canonical());
            changes.former_keys.insert(key.canonical(), first);
        }
        changes.values.entry(self.dependency).or_default().extend(new.into_iter().chain(former));
        Some(())
    }
}

/// Returns `Some(None)` for a NULL, which joins no row. A large unchanged value is only in the older tuple.
fn values_in(tuples: &[&TupleData], columns: &[usize], changes: &mut Changes) -> Option<Option<Key>> {
    let mut texts = Vec::new();
    for column in columns {
        let mut versions = tuples.iter().filter_map(|tuple| tuple.get_column(*column));
        let value = versions.find(|value| !value.is_unchanged())?;
        if value.is_null() {
            return Some(None);
        }
        changes.weight += value.as_bytes().len() / WEIGHT_BYTES;
        texts.push(str::from_utf8(value.as_bytes()).ok()?);
    }
    Some(Some(join_key(&texts)))
}

fn are_unchanged(tuples: &[&TupleData], columns: &[usize]) -> bool {
    let [new, old] = tuples else { return false };
    columns.iter().all(|column| {
        new.get_column(*column).zip(old.get_column(*column)).is_some_and(|(new, old)| {
            new.is_unchanged() || new.is_null() == old.is_null() && new.as_bytes() == old.as_bytes()
        })
    })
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
