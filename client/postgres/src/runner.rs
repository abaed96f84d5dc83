//! Starts the sessions of a sync, and decides which tables need a copy or a repair.
//!
//! A lock in PostgreSQL selects one of several runners. A runner can lose it unnoticed, so each session also
//! claims a new term, and the cluster rejects the writes and the checkpoints of all earlier ones.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use flotilla_client::{Client, Collection, CollectionChange};
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use flotilla_proto::v1::update_sync_request::Action;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::connection::Connection;
use crate::mirror::{Mirror, schema_change};
use crate::publication::Publication;
use crate::reader::TableChanged;
use crate::session::{FollowedTable, Session, require_repair};
use crate::table::Table;

const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The lock of an ended session can last for a moment.
const LOCK_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
#[error("another process runs this sync; waiting to take over")]
struct OtherRunner;

/// Returns the sync with this name.
pub async fn find_sync(client: &Client, name: &str) -> anyhow::Result<Option<v1::TableSync>> {
    Ok(client.list_syncs(name).await?.into_iter().find(|sync| sync.name == name))
}

/// Runs one sync. It converts rows between its waits, so give it a thread of its own.
#[derive(Debug)]
pub struct Runner {
    client: Client,
    name: String,
    /// The node that runs a stored sync.
    node: Option<u64>,
    /// The last claimed one.
    term: Cell<u64>,
    status: watch::Sender<v1::SyncStatus>,
}

impl Runner {
    /// With a `node`, the runner accepts only a stored sync, and otherwise only one that is not stored.
    pub fn new(client: Client, name: String, node: Option<u64>) -> Runner {
        Runner { client, name, node, term: Cell::new(0), status: watch::Sender::default() }
    }

    /// Receives the progress of this runner.
    pub fn status(&self) -> watch::Receiver<v1::SyncStatus> {
        self.status.subscribe()
    }

    /// Retries after all errors. Returns when the sync is removed, or belongs to the other kind of runner.
    pub async fn run(&self) {
        let mut pause = PAUSE_MIN;
        let mut logged = String::new();
        loop {
            let started = Instant::now();
            let term = self.term.get();
            let Err(error) = Box::pin(self.run_session()).await else { return };
            let has_worked =
                self.term.get() != term && (started.elapsed() > PAUSE_MAX || error.is::<TableChanged>());
            pause =
                if has_worked || error.is::<OtherRunner>() { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
            let text = format!("{error:#}");
            if error.is::<TableChanged>() {
                tracing::info!(sync = self.name, "{text}");
            } else if has_worked || logged != text {
                tracing::warn!(sync = self.name, "{text}");
            }
            if !error.is::<TableChanged>() && !error.is::<OtherRunner>() {
                // If the cluster is unreachable, the missing reports show that the sync has stopped.
                let _ = self.save_error(&text).await;
            }
            logged = text;
            tokio::time::sleep(pause).await;
        }
    }

    /// Stores why the sync does not run, unless it has another runner.
    pub async fn save_error(&self, error: &str) -> anyhow::Result<()> {
        let Some(mut sync) = find_sync(&self.client, &self.name).await? else { return Ok(()) };
        let status = sync.status.get_or_insert_default();
        // A new definition ends the session with an error, too.
        let is_own = match self.term.take() {
            0 => !status.running,
            term => term == sync.term,
        };
        if is_own {
            let error = format!("{error:.2000}");
            let action = if status.error == error { Action::Report } else { Action::Save };
            status.error = error;
            status.retained_wal_bytes = self.status.borrow().retained_wal_bytes;
            self.client.update_sync(action, sync).await?;
        }
        Ok(())
    }

    async fn definition(&self) -> anyhow::Result<Option<v1::TableSync>> {
        let is_own = |spec: &v1::SyncSpec| !spec.removing && spec.stored == self.node.is_some();
        Ok(find_sync(&self.client, &self.name).await?.filter(|sync| sync.spec.as_ref().is_some_and(is_own)))
    }

    async fn run_session(&self) -> anyhow::Result<()> {
        let Some(spec) = self.definition().await?.and_then(|sync| sync.spec) else { return Ok(()) };
        let publication = Publication::new(&self.name, &spec);
        let mut connection = Connection::open(&spec.source).await?;
        publication.check_server(&mut connection).await?;
        let retained_wal_bytes = publication.retained_wal_bytes(&mut connection).await?;
        self.status.send_modify(|status| status.retained_wal_bytes = retained_wal_bytes);
        let mut replication = open_with_lock(&spec.source, &publication).await?;
        // A removal needs the lock too, so no slot is created after it.
        let Some(sync) = self.definition().await? else { return Ok(()) };
        ensure!(sync.spec.as_ref() == Some(&spec), TableChanged("the sync".to_owned()));
        let former = sync.status.clone().unwrap_or_default();

        let tables = describe_tables(&mut connection, &spec, &publication).await?;
        let publication_oid = publication.publish(&mut connection, &tables).await?;
        for table in &tables {
            // Publishing changes the fingerprint. The session must have the one that the checks have seen.
            let fingerprint = connection.query_text(&table.fingerprint_sql).await?;
            ensure!(fingerprint.as_ref() == Some(&table.fingerprint), TableChanged(table.name.clone()));
        }
        let server = identify_server(&mut connection, &mut replication).await?;
        let saved_position = (publication_oid == former.publication_oid).then_some(former.position);
        let position = publication.start_stream(&mut replication, saved_position).await?;

        let runner = self
            .node
            .map_or_else(|| format!("process {}", std::process::id()), |node| format!("node {node}"));
        let mut status =
            v1::SyncStatus { runner, position, retained_wal_bytes, publication_oid, ..Default::default() };
        let mut plans = Vec::new();
        for (table, options) in tables.into_iter().zip(&spec.tables) {
            let plan =
                TablePlan::new(&self.client, table, options, &format!("{server} {}", spec.repairs)).await?;
            status.tables.push(plan.status(&self.client, &former, position).await?);
            plans.push(plan);
        }
        let term = self
            .client
            .update_sync(Action::Claim, v1::TableSync { status: Some(status.clone()), ..sync })
            .await?;
        self.term.set(term);
        self.status.send_replace(status);

        let mut tables = Vec::new();
        for plan in plans {
            tables.push(plan.apply(self.client.clone().with_sync_term(term), tables.len()).await?);
        }
        let session = Session {
            client: &self.client,
            name: &self.name,
            term,
            spec: &spec,
            publication: &publication,
            status: &self.status,
            tables,
            connection: connection.into(),
            queue: Default::default(),
            committed_at: Cell::default(),
        };
        session.run(replication).await
    }
}

async fn open_with_lock(source: &str, publication: &Publication) -> anyhow::Result<Connection> {
    let mut replication = Connection::open_for_replication(source).await?;
    let started = Instant::now();
    while !publication.try_lock(&mut replication).await? {
        ensure!(started.elapsed() < LOCK_WAIT, OtherRunner);
        tokio::time::sleep(PAUSE_MIN + started.elapsed() / 2).await;
    }
    Ok(replication)
}

async fn describe_tables(
    connection: &mut Connection,
    spec: &v1::SyncSpec,
    publication: &Publication,
) -> anyhow::Result<Vec<Table>> {
    let mut tables = Vec::new();
    for options in &spec.tables {
        tables.push(Table::describe(connection, options, &publication.name, None).await?);
    }
    Ok(tables)
}

/// Returns a text that changes with each failover and each crash. Both can lose commits that the runner has
/// read. The recovery from a crash resets the statistics.
async fn identify_server(
    connection: &mut Connection,
    replication: &mut Connection,
) -> anyhow::Result<String> {
    let sql = "select pg_postmaster_start_time()";
    let is_same = connection.query_text(sql).await? == replication.query_text(sql).await?;
    ensure!(is_same, "the address leads to several servers: connect directly to the primary");
    let system = replication.query("IDENTIFY_SYSTEM").await?.pop().context("the server has no identity")?;
    let reset_at = connection.query_text("select stats_reset from pg_stat_archiver").await?;
    Ok(format!("{} {} {}", system.text(0)?, system.text(1)?, reset_at.unwrap_or_default()))
}

/// A table before the claim.
struct TablePlan {
    table: Table,
    collection: Collection,
    change: CollectionChange,
    fingerprint: String,
}

impl TablePlan {
    /// Another `context` requires a repair.
    async fn new(
        client: &Client,
        table: Table,
        options: &v1::SyncTable,
        context: &str,
    ) -> anyhow::Result<TablePlan> {
        let collection = Mirror::find_collection(client, &options.collection, &table).await?;
        let change = schema_change(&table, options, &collection.spec)?;
        let parts = [context.as_bytes(), table.fingerprint.as_bytes(), &options.encode_to_vec()].concat();
        Ok(TablePlan { table, collection, change, fingerprint: format!("{:016x}", xxh3_64(&parts)) })
    }

    /// Continues the `former` status for a stream that starts at `position`.
    async fn status(
        &self,
        client: &Client,
        former: &v1::SyncStatus,
        position: u64,
    ) -> anyhow::Result<v1::SyncTableStatus> {
        let collection = self.collection.spec.name.clone();
        let collection_id = self.collection.id.to_string();
        let mut status = v1::SyncTableStatus { fingerprint: self.fingerprint.clone(), ..Default::default() };
        if let Some(saved) = former.tables.iter().find(|saved| saved.collection_id == collection_id) {
            status.clone_from(saved);
            // Only saved positions are confirmed. So another one shows a new slot, or another consumer.
            let has_gap = position != former.position;
            if has_gap || saved.fingerprint != self.fingerprint || !self.change.add_vectors.is_empty() {
                require_repair(&mut status);
            }
        } else if client.count(&collection, None).await?.count > 0 {
            status.set_phase(Phase::Repairing);
        }
        Ok(v1::SyncTableStatus {
            collection,
            collection_id,
            estimated_rows: self.table.estimated_rows,
            ..status
        })
    }

    /// Changes the schema. The claim must have saved the repair that this requires.
    async fn apply(self, client: Client, ordinal: usize) -> anyhow::Result<FollowedTable> {
        let TablePlan { table, mut collection, change, fingerprint } = self;
        if change.add_vectors.len() + change.drop_vectors.len() + change.add_fields.len() > 0 {
            collection = client.update_collection(&collection.spec.name, &change).await?;
        }
        Ok(FollowedTable { ordinal, mirror: Mirror::new(client, table, collection.spec)?, fingerprint })
    }
}
