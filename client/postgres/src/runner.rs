//! Starts the sessions of a sync, and the workers of its tables.
//!
//! A lock in PostgreSQL selects one of several runners. A runner can lose it unnoticed, so each session also
//! claims a new term, and the cluster rejects the writes and the checkpoints of all earlier ones.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use flotilla_client::Client;
use flotilla_proto::v1;
use flotilla_proto::v1::update_sync_request::Action;
use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::Connection;
use crate::discovery::Discovery;
use crate::plan::TablePlan;
use crate::pool::Pool;
use crate::publication::Publication;
use crate::session::{Session, ends_session, error_text, long_task_limits, require_repair};
use crate::table::TableChanged;
use crate::worker::{self, PAUSE_MAX, PAUSE_MIN};

const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// A table that is locked for longer at the start misses changes, and gets a repair.
const TABLE_LOCK_WAIT: Duration = Duration::from_secs(3);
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
            let is_expected = error.is::<TableChanged>() || self.is_redefined().await;
            let has_worked = self.term.get() != term && (started.elapsed() > PAUSE_MAX || is_expected);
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

    /// A definition resets the terms of all tables.
    async fn is_redefined(&self) -> bool {
        let sync = find_sync(&self.client, &self.name).await.ok().flatten();
        sync.is_some_and(|sync| {
            sync.term != self.term.get() && sync.table_statuses().iter().all(|table| table.term == 0)
        })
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
        let mut locked = open_with_lock(&spec.source, &publication).await?;
        // A removal needs the lock too, so no slot is created after it.
        let Some(sync) = self.definition().await? else { return Ok(()) };
        ensure!(sync.spec.as_ref() == Some(&spec), TableChanged("the sync".to_owned()));
        let former = sync.status.unwrap_or_default();

        let mut server = String::new();
        let mut publication_oid = 0;
        if publication.is_needed {
            publication.publish(&mut connection, &[]).await?;
            publication_oid = publication.oid(&mut connection).await?;
            server = identify_server(&mut connection, &mut locked).await?;
        } else if former.publication_oid != 0 {
            publication.release(&mut connection).await?;
        }
        drop(connection);
        let runner = self
            .node
            .map_or_else(|| format!("process {}", std::process::id()), |node| format!("node {node}"));
        let tables = spec.tables.iter().map(|options| {
            let saved = former.tables.iter().find(|saved| saved.collection == options.collection);
            v1::SyncTableStatus {
                collection: options.collection.clone(),
                term: 0,
                ..saved.cloned().unwrap_or_default()
            }
        });
        let tables = tables.collect();
        self.status.send_replace(v1::SyncStatus {
            runner,
            retained_wal_bytes,
            publication_oid,
            tables,
            ..Default::default()
        });
        let session = Session {
            client: &self.client,
            name: &self.name,
            publication: &publication,
            status: &self.status,
            pool: Pool::new(&spec.source, &mut locked).await?,
            stream: Default::default(),
            generation: format!("{server} {}", spec.repairs),
            spec: spec.into(),
            term: sync.term.into(),
            claimed_term: &self.term,
            reported_at: Instant::now().into(),
            long_tasks: long_task_limits(),
        };
        let mut discovery = Discovery::default();
        let plans = start(&session, &mut discovery, &mut locked, &former).await?;
        run(&session, discovery, locked, plans).await
    }
}

/// Starts the stream, and claims all tables that can start. Returns the plan or the error of each table.
async fn start(
    session: &Session<'_>,
    discovery: &mut Discovery,
    locked: &mut Connection,
    former: &v1::SyncStatus,
) -> anyhow::Result<Vec<anyhow::Result<TablePlan>>> {
    let mut plans = Vec::new();
    let tables = session.spec.borrow().tables.clone();
    for options in &tables {
        let plan = session.pool.run_within(TABLE_LOCK_WAIT, async |connection| {
            TablePlan::new(session, connection, options).await
        });
        match plan.await {
            Err(error) if ends_session(&error) => return Err(error),
            plan => plans.push(plan),
        }
    }
    let found = discovery.find_tables(session).await?;
    let mut position = 0;
    if session.publication.is_needed {
        let is_same_publication = session.status.borrow().publication_oid == former.publication_oid;
        position =
            session.publication.start_stream(locked, is_same_publication.then_some(former.position)).await?;
        session.stream.position.set(position);
    }
    let claim = session.claim(|status| {
        for (plan, status) in plans.iter().zip(&mut status.tables) {
            let queue = Rc::default();
            match plan {
                Ok(plan) => {
                    session.stream.subscribe(&queue, &plan.fingerprint, &plan.table.dependencies);
                    // Only saved positions are confirmed. So another one shows a new slot, or another
                    // consumer.
                    *status = plan.status(status, position != former.position);
                }
                Err(error) => {
                    status.error = error_text(error);
                    require_repair(status);
                }
            }
            session.stream.queues.borrow_mut().push(queue);
        }
        found.iter().for_each(|(options, plan)| add_table(session, status, options, plan));
    });
    claim.await?;
    plans.extend(found.into_iter().map(|(_, plan)| Ok(plan)));
    Ok(plans)
}

fn add_table(session: &Session<'_>, status: &mut v1::SyncStatus, options: &v1::SyncTable, plan: &TablePlan) {
    let queue = Rc::default();
    session.stream.subscribe(&queue, &plan.fingerprint, &plan.table.dependencies);
    session.stream.queues.borrow_mut().push(queue);
    session.spec.borrow_mut().tables.push(options.clone());
    status.tables.push(plan.status(&v1::SyncTableStatus::default(), true));
}

/// Returns only after an error.
async fn run(
    session: &Session<'_>,
    mut discovery: Discovery,
    locked: Connection,
    plans: Vec<anyhow::Result<TablePlan>>,
) -> anyhow::Result<()> {
    let (sender, later_plans) = mpsc::unbounded();
    // The plans arrive in the order of the statuses.
    let plans = futures::stream::iter(plans).chain(later_plans).enumerate().map(Ok);
    let workers =
        plans.try_for_each_concurrent(None, |(table, plan)| Box::pin(worker::run(session, table, plan)));
    let discover = async {
        while !session.spec.borrow().schemas.is_empty() {
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
            for (options, plan) in discovery.find_tables(session).await? {
                session.claim(|status| add_table(session, status, &options, &plan)).await?;
                sender.unbounded_send(Ok(plan)).ok().context("the workers have ended")?;
            }
        }
        Ok(())
    };
    let source = async {
        if session.publication.is_needed {
            session.run_stream(locked).await
        } else {
            session.keep_alive(locked).await
        }
    };
    tokio::try_join!(Box::pin(source), session.report(), workers, Box::pin(discover)).map(drop)
}

async fn open_with_lock(source: &str, publication: &Publication) -> anyhow::Result<Connection> {
    let mut connection = if publication.is_needed {
        Connection::open_for_replication(source).await?
    } else {
        let mut connection = Connection::open(source).await?;
        // A frozen process loses its lock.
        connection.query("set idle_session_timeout = '60s'").await?;
        connection
    };
    let started = Instant::now();
    while !publication.try_lock(&mut connection).await? {
        ensure!(started.elapsed() < LOCK_WAIT, OtherRunner);
        tokio::time::sleep(PAUSE_MIN + started.elapsed() / 2).await;
    }
    Ok(connection)
}

/// Returns a text that changes with each failover and each crash. Both can lose commits that the runner has
/// read. The recovery from a crash resets the statistics.
async fn identify_server(
    connection: &mut Connection,
    replication: &mut Connection,
) -> anyhow::Result<String> {
    let system = replication.query("IDENTIFY_SYSTEM").await?.pop().context("the server has no identity")?;
    let reset_at = connection.query_text("select stats_reset from pg_stat_archiver").await?;
    Ok(format!("{} {} {}", system.text(0)?, system.text(1)?, reset_at.unwrap_or_default()))
}
