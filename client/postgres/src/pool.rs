//! The connections that the tables of a sync share.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::ensure;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::connection::{Connection, LOCK_WAIT_MAX, Purpose, has_sqlstate, waits_for_lock};

/// Also limits the batches of rows in memory.
const CONNECTIONS_MAX: usize = 8;
/// The SQLSTATEs of PostgreSQL, PgBouncer and Supavisor at their limits.
const TOO_MANY_CONNECTIONS: [&str; 3] = ["53300", "08P01", "XX000"];
/// A full pooler lets a new connection wait. After this time, one that has become idle replaces it.
const OPEN_WAIT: Duration = Duration::from_secs(2);
/// The pool then opens no connection for this time.
const FULL_PAUSE: Duration = Duration::from_secs(10);
/// The application and the commands can need the place of an unused connection.
const IDLE_MAX: Duration = Duration::from_secs(10);
const CONNECTION_PAUSE: Duration = Duration::from_millis(100);
const START_TIME_SQL: &str = "select pg_postmaster_start_time()";

/// A new connection has reached another process of PostgreSQL than the first one.
#[derive(Debug, thiserror::Error)]
#[error("PostgreSQL has restarted, or the address leads to several servers: connect directly to one")]
pub(crate) struct OtherServer;

fn is_at_limit(error: &anyhow::Error) -> bool {
    TOO_MANY_CONNECTIONS.iter().any(|code| has_sqlstate(error, code))
}

/// See the module. It opens connections when they are needed.
pub(crate) struct Pool {
    url: String,
    server_start: Option<String>,
    /// With the time of the last use.
    idle: RefCell<Vec<(Connection, Instant)>>,
    permits: Semaphore,
    full_until: Cell<Instant>,
}

impl Pool {
    /// All connections will lead to the same server as `other`.
    pub async fn new(url: &str, other: &mut Connection) -> anyhow::Result<Pool> {
        Ok(Pool {
            url: url.to_owned(),
            server_start: other.query_text(START_TIME_SQL).await?,
            idle: RefCell::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
            full_until: Cell::new(Instant::now()),
        })
    }

    /// Returns a connection that leaves the pool.
    pub async fn take(&self) -> anyhow::Result<Connection> {
        let (mut connection, was_idle) = self.idle_or_new().await?;
        if was_idle && connection.query("close all").await.is_err() {
            return self.open().await;
        }
        connection.lock_wait = LOCK_WAIT_MAX;
        Ok(connection)
    }

    /// At the limit of the role, the server or a pooler, waits for a connection that is in use. Returns true
    /// for an old one.
    async fn idle_or_new(&self) -> anyhow::Result<(Connection, bool)> {
        let started = Instant::now();
        loop {
            if let Some((connection, _)) = self.idle.borrow_mut().pop() {
                return Ok((connection, true));
            }
            if Instant::now() >= self.full_until.get() {
                tokio::select! {
                    opened = Box::pin(self.open()) => match opened {
                        Err(error) if is_at_limit(&error) && started.elapsed() < LOCK_WAIT_MAX => {}
                        connection => return Ok((connection?, false)),
                    },
                    () = self.await_idle() => self.full_until.set(Instant::now() + FULL_PAUSE),
                }
            }
            tokio::time::sleep(CONNECTION_PAUSE).await;
        }
    }

    async fn await_idle(&self) {
        tokio::time::sleep(OPEN_WAIT).await;
        while self.idle.borrow().is_empty() {
            tokio::time::sleep(CONNECTION_PAUSE).await;
        }
    }

    async fn open(&self) -> anyhow::Result<Connection> {
        let mut connection = Connection::open_as(&self.url, Purpose::Further).await?;
        ensure!(connection.query_text(START_TIME_SQL).await? == self.server_start, OtherServer);
        Ok(connection)
    }

    /// Repeats `work` while a table is locked. Other tables can use the connection in between.
    pub async fn run<T>(
        &self,
        work: impl AsyncFnMut(&mut Connection) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.run_within(LOCK_WAIT_MAX, work).await
    }

    /// Like [`Pool::run`], with another limit for the wait.
    pub async fn run_within<T>(
        &self,
        lock_wait: Duration,
        mut work: impl AsyncFnMut(&mut Connection) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        loop {
            let permit = self.permits.acquire().await?;
            let (mut connection, was_idle) = self.idle_or_new().await?;
            connection.lock_wait = Duration::ZERO;
            let result = work(&mut connection).await;
            if !connection.is_broken {
                let mut idle = self.idle.borrow_mut();
                idle.retain(|(_, used_at)| used_at.elapsed() < IDLE_MAX);
                idle.push((connection, Instant::now()));
            } else if was_idle {
                // Servers and firewalls close idle connections.
                continue;
            }
            drop(permit);
            if !waits_for_lock(result.as_ref().err(), started, lock_wait).await {
                return result;
            }
        }
    }

    /// See [`Connection::query_text`].
    pub async fn query_text(&self, sql: &str) -> anyhow::Result<Option<String>> {
        self.run(async |connection| connection.query_text(sql).await).await
    }
}
