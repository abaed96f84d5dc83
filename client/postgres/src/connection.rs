//! A connection for simple queries, or for replication. The crate `postgres-protocol` encodes the messages
//! and authenticates; `tokio-postgres`, which builds on it, cannot start replication.

mod startup;

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::message::backend::{DataRowBody, ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

/// Maximum size of a message, and of the result of a query. Its records must fit into one request.
pub(crate) const RESULT_BYTES_MAX: usize = 12 << 20;
/// The part of a larger message that identifies its table.
const HEAD_BYTES: usize = 64;
const READ_BYTES: usize = 64 << 10;
const SELECT_TREE_START: &[u8] = b"{QUERY :commandType 1 ";
const COPY_BOTH_TAG: u8 = b'W';
/// The class of the SQLSTATEs of invalid values.
pub(crate) const DATA_EXCEPTION: &str = "22";
const UNDEFINED_TABLE: &str = "42P01";
pub(crate) const LOCK_NOT_AVAILABLE: &str = "55P03";
/// After this time, the wait for a lock becomes the error of the sync.
pub(crate) const LOCK_WAIT_MAX: Duration = Duration::from_secs(30);
/// PostgreSQL logs each failed attempt.
pub(crate) const LOCK_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Flushes the WAL, also that of asynchronous commits.
pub(crate) const FLUSH_SQL: &str =
    "set local synchronous_commit = local; select pg_logical_emit_message(true, 'flotilla', '')";

/// An error response.
#[derive(Debug, Default, thiserror::Error)]
#[error("PostgreSQL: {message} [{code}]")]
struct ServerError {
    code: String,
    message: String,
}

impl From<ErrorResponseBody> for ServerError {
    fn from(body: ErrorResponseBody) -> ServerError {
        let mut error = ServerError::default();
        for field in body.fields().iterator().map_while(Result::ok) {
            match field.type_() {
                b'C' => error.code = String::from_utf8_lossy(field.value_bytes()).into_owned(),
                b'M' => error.message = String::from_utf8_lossy(field.value_bytes()).into_owned(),
                _ => {}
            }
        }
        error
    }
}

/// Whether the error is a response with an SQLSTATE that starts with `prefix`.
pub(crate) fn has_sqlstate(error: &anyhow::Error, prefix: &str) -> bool {
    error.downcast_ref::<ServerError>().is_some_and(|error| error.code.starts_with(prefix))
}

/// Whether the error is about a table or a view that does not exist.
pub fn is_missing_table(error: &anyhow::Error) -> bool {
    has_sqlstate(error, UNDEFINED_TABLE)
}

/// Pauses and returns true if a table was locked, unless the attempts since `started` have lasted `wait_max`.
pub(crate) async fn waits_for_lock(
    error: Option<&anyhow::Error>,
    started: Instant,
    wait_max: Duration,
) -> bool {
    let waits =
        error.is_some_and(|error| has_sqlstate(error, LOCK_NOT_AVAILABLE)) && started.elapsed() < wait_max;
    if waits {
        tokio::time::sleep(LOCK_PAUSE_MAX.min(started.elapsed() / 2)).await;
    }
    waits
}

/// The connection remains usable after this error.
#[derive(Debug, thiserror::Error)]
#[error("its text exceeds the limit of {RESULT_BYTES_MAX} bytes")]
pub(crate) struct TooLarge;

/// A row of a result.
pub(crate) struct TextRow(DataRowBody);

impl TextRow {
    /// Returns `None` for NULL.
    pub fn cells(&self) -> anyhow::Result<Vec<Option<&str>>> {
        let cells = self.0.ranges().iterator();
        cells
            .map(|range| Ok(range?.map(|range| str::from_utf8(&self.0.buffer()[range])).transpose()?))
            .collect()
    }

    /// Returns an empty text for NULL.
    pub fn text(&self, column: usize) -> anyhow::Result<&str> {
        Ok(self.cells()?.get(column).context("the result lacks a column")?.unwrap_or_default())
    }

    pub fn bytes(&self) -> usize {
        self.0.buffer().len()
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Needs a second connection for a moment, if it has to find the mode of a pooler.
    First,
    /// An earlier connection has checked the address.
    Further,
    Replication,
}

enum Received {
    Message(Message),
    CopyBoth,
    /// The start of the body of a message that is too large.
    Head(Bytes),
}

/// A session of PostgreSQL. It is unusable after a cancelled query.
pub struct Connection {
    socket: Box<dyn Socket>,
    input: BytesMut,
    output: BytesMut,
    /// The rest of a message that is too large.
    skipped_bytes: usize,
    /// The id of the process that the peer has named at the start. A proxy invents one.
    process_id: i32,
    /// Whether an error has aborted the open transaction.
    is_aborted: bool,
    /// That of the first `SELECT`. Later ones belong to the functions that it calls.
    parse_tree: Option<String>,
    /// How long a query is repeated while a table is locked.
    pub(crate) lock_wait: Duration,
    /// Whether the last query has ended without its result.
    pub(crate) is_broken: bool,
}

impl Connection {
    /// Runs statements in one transaction, and returns the rows of all of them.
    pub(crate) async fn query(&mut self, sql: &str) -> anyhow::Result<Vec<TextRow>> {
        let started = Instant::now();
        loop {
            let result = self.query_once(sql).await;
            if !waits_for_lock(result.as_ref().err(), started, self.lock_wait).await {
                return result;
            }
        }
    }

    /// Like [`Connection::query`], without a retry if a table is locked.
    pub(crate) async fn query_once(&mut self, sql: &str) -> anyhow::Result<Vec<TextRow>> {
        let result = self.exchange(sql).await;
        if self.is_aborted {
            // Keeps the snapshot, and releases the locks.
            self.exchange("rollback to snapshot").await?;
        }
        result
    }

    async fn exchange(&mut self, sql: &str) -> anyhow::Result<Vec<TextRow>> {
        frontend::query(sql, &mut self.output)?;
        self.is_broken = true;
        self.flush().await?;
        self.read_result().await
    }

    /// Returns the first value of a result, unless it has no row.
    pub(crate) async fn query_text(&mut self, sql: &str) -> anyhow::Result<Option<String>> {
        self.query(sql).await?.first().map(|row| Ok(row.text(0)?.to_owned())).transpose()
    }

    /// Converts the rows of a query by the names of their columns.
    pub(crate) async fn query_as<T: DeserializeOwned>(&mut self, sql: &str) -> anyhow::Result<Vec<T>> {
        let rows = self.query(&format!("select to_json(result) from ({sql}) result")).await?;
        rows.iter().map(|row| Ok(serde_json::from_str(row.text(0)?)?)).collect()
    }

    /// Runs a `SELECT`, and returns its parse tree. Unlike a temporary view, this needs no right.
    pub(crate) async fn parse_tree(&mut self, sql: &str) -> anyhow::Result<String> {
        self.parse_tree = None;
        let settings = "set local client_min_messages = log; set local debug_pretty_print = off";
        self.query(&format!("{settings}; set local debug_print_parse = on; {sql}")).await?;
        self.parse_tree.take().context("PostgreSQL has sent no parse tree")
    }

    /// Flushes the WAL, and returns a position that covers all visible commits. A client that asks for the
    /// position afterwards gets a later one.
    pub(crate) async fn flushed_position(&mut self) -> anyhow::Result<String> {
        // On Aurora, the result of this statement can be unrelated to the WAL.
        self.query(FLUSH_SQL).await?;
        self.query_text("select pg_current_wal_lsn() - 1").await?.context("the position is missing")
    }

    /// Makes all further reads return the present state.
    pub async fn begin_snapshot(&mut self) -> anyhow::Result<()> {
        self.query("begin isolation level repeatable read read only; select; savepoint snapshot")
            .await
            .map(drop)
    }

    async fn read_result(&mut self) -> anyhow::Result<Vec<TextRow>> {
        let mut result = Ok(Vec::new());
        let mut bytes = 0;
        loop {
            match self.receive().await {
                Ok(Received::Message(Message::DataRow(row)))
                    if bytes + row.buffer().len() <= RESULT_BYTES_MAX =>
                {
                    bytes += row.buffer().len() + size_of::<TextRow>();
                    if let Ok(rows) = &mut result {
                        rows.push(TextRow(row));
                    }
                }
                Ok(Received::Message(Message::DataRow(_)) | Received::Head(_)) => {
                    result = Err(TooLarge.into())
                }
                Ok(Received::Message(Message::ErrorResponse(body))) => {
                    result = Err(ServerError::from(body).into())
                }
                Ok(Received::Message(Message::ReadyForQuery(body))) => {
                    self.is_aborted = body.status() == b'E';
                    self.is_broken = false;
                    return result;
                }
                Ok(Received::Message(Message::NoticeResponse(body))) => {
                    if let Some(tree) =
                        body.fields().find(|field| Ok(field.value_bytes().starts_with(SELECT_TREE_START)))?
                    {
                        self.parse_tree
                            .get_or_insert_with(|| String::from_utf8_lossy(tree.value_bytes()).into_owned());
                    }
                }
                Ok(Received::Message(Message::BackendKeyData(body))) => self.process_id = body.process_id(),
                Ok(Received::CopyBoth) => return result,
                Ok(Received::Message(_)) => {}
                // After a fatal error, the server closes the connection.
                Err(error) => {
                    return Err(result
                        .err()
                        .filter(|cause: &anyhow::Error| !cause.is::<TooLarge>())
                        .unwrap_or(error));
                }
            }
        }
    }

    /// Returns a message of the replication stream, or the start of a large one. Can be cancelled.
    pub(crate) async fn receive_data(&mut self) -> anyhow::Result<Bytes> {
        loop {
            match self.receive().await? {
                Received::Message(Message::CopyData(body)) => return Ok(body.into_bytes()),
                Received::Head(head) => return Ok(head),
                Received::Message(Message::ErrorResponse(body)) => bail!(ServerError::from(body)),
                Received::Message(Message::NoticeResponse(_) | Message::ParameterStatus(_)) => {}
                _ => bail!("PostgreSQL has ended the stream"),
            }
        }
    }

    pub(crate) async fn send_data(&mut self, data: &[u8]) -> anyhow::Result<()> {
        frontend::CopyData::new(data)?.write(&mut self.output);
        self.flush().await
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        let written = self.socket.write_all_buf(&mut self.output).await;
        written.and(self.socket.flush().await).context("cannot send to PostgreSQL")
    }

    async fn receive(&mut self) -> anyhow::Result<Received> {
        loop {
            if let Some(received) = self.parse_input()? {
                return Ok(received);
            }
            if self.input.spare_capacity_mut().len() < READ_BYTES / 8 {
                self.input.reserve(READ_BYTES);
            }
            let bytes = self.socket.read_buf(&mut self.input).await.context("cannot read from PostgreSQL")?;
            ensure!(bytes > 0, "PostgreSQL has closed the connection");
        }
    }

    fn parse_input(&mut self) -> anyhow::Result<Option<Received>> {
        let skipped = self.skipped_bytes.min(self.input.len());
        self.input.advance(skipped);
        self.skipped_bytes -= skipped;
        let Some(header) = Header::parse(&self.input)? else { return Ok(None) };
        let bytes = header.len() as usize + 1;
        let received = match self.input.get(5..HEAD_BYTES) {
            _ if header.tag() == COPY_BOTH_TAG => Received::CopyBoth,
            _ if bytes <= RESULT_BYTES_MAX => {
                return Ok(Message::parse(&mut self.input)?.map(Received::Message));
            }
            Some(head) => Received::Head(Bytes::copy_from_slice(head)),
            None => return Ok(None),
        };
        self.skipped_bytes = bytes;
        Ok(Some(received))
    }
}
