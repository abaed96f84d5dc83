//! Opens a connection: TLS, the authentication, and settings that the server confirms.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use flotilla_platform::socket::connect_unix;
use itertools::Itertools as _;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::escape::escape_literal;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Connection, LOCK_WAIT_MAX, Purpose, Received, ServerError, Socket, has_sqlstate};
use crate::address::Address;
use crate::tls;

const CONNECT_SECONDS_DEFAULT: u64 = 10;
/// In a busy pool, a connection can get the same process a few times by chance.
const SESSION_CHECKS: usize = 8;
/// The part of an unknown answer that an error contains.
const ANSWER_BYTES: usize = 100;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Among other causes, pg_hba.conf has no line for a connection with or without TLS.
const NOT_AUTHORIZED: &str = "28000";
const PROTOCOL_VIOLATION: &str = "08P01";
/// A standby refuses each query at the level `serializable`, which can be the default of the role.
const READ_COMMITTED: &str = "set transaction isolation level read committed";
const NO_REPLICATION: &str = "the address leads to a pooler without replication: connect to PostgreSQL directly, \
    use PgBouncer 1.23 or later, or pass --every DURATION";

/// Override the defaults of the server, the database and the role. Proxies drop or refuse them in the first
/// message, so a query sets them.
const SETTINGS: [(&str, &str); 15] = [
    // A value has one text, in queries and in the stream.
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("extra_float_digits", "3"),
    // A policy that hides rows causes an error.
    ("row_security", "off"),
    // A limit would hide rows from a condition.
    ("gin_fuzzy_search_limit", "0"),
    ("default_transaction_isolation", "read committed"),
    ("plan_cache_mode", "force_generic_plan"),
    ("jit", "off"),
    // Each cursor is read to its end.
    ("cursor_tuple_fraction", "1"),
    ("statement_timeout", "0"),
    // A query can hold the lock of one partition and wait for another. It must give up before the application
    // looks for a deadlock.
    ("lock_timeout", "100ms"),
    // A frozen process loses its locks and its slot.
    ("idle_in_transaction_session_timeout", "10min"),
    ("wal_sender_timeout", "30s"),
];
const REPLICATION_SETTINGS: [(&str, &str); 2] = [("idle_session_timeout", "60s"), ("lock_timeout", "30s")];

impl Connection {
    /// Connects to a URL such as `postgres://USER@HOST/DATABASE`.
    pub async fn open(url: &str) -> anyhow::Result<Connection> {
        Connection::open_as(url, Purpose::First).await
    }

    pub(crate) async fn open_as(url: &str, purpose: Purpose) -> anyhow::Result<Connection> {
        let mut connection = Connection::start(url, purpose).await?;
        // A key with the type of an extension, such as `citext`, needs the operators of its index.
        let sql =
            "select set_config('search_path', concat_ws(',', nullif(current_setting('search_path'), ''),
            string_agg(distinct opcnamespace::regnamespace::text, ',')), false)
            from pg_opclass where opcnamespace <> 'pg_catalog'::regnamespace";
        // The limit would end a long snapshot. It exists since PostgreSQL 17.
        let timeout =
            "select set_config(name, '0', false) from pg_settings where name = 'transaction_timeout'";
        connection.query(&format!("{sql}; {timeout}")).await?;
        connection.query(include_str!("../table/fingerprint.sql")).await?;
        Ok(connection)
    }

    /// Connects for replication.
    pub async fn open_for_replication(url: &str) -> anyhow::Result<Connection> {
        let mut connection = Connection::start(url, Purpose::Replication).await?;
        // Such a database can contain any bytes, and their conversion would fail the stream forever.
        let sql = "select set_config('client_encoding', 'SQL_ASCII', false) where getdatabaseencoding() = 'SQL_ASCII'";
        connection.query(sql).await?;
        Ok(connection)
    }

    async fn start(url: &str, purpose: Purpose) -> anyhow::Result<Connection> {
        let is_replication = purpose == Purpose::Replication;
        let address = Address::parse(url)?;
        let seconds = match address.get("connect_timeout") {
            "" => CONNECT_SECONDS_DEFAULT,
            text => text.parse().context("source: connect_timeout must be a number of seconds")?,
        };
        let timeout = if seconds == 0 { Duration::MAX } else { Duration::from_secs(seconds) };
        let started = tokio::time::timeout(timeout, async {
            let mut connection = match Connection::log_in(&address, is_replication).await {
                Err(error) if is_replication && has_sqlstate(&error, PROTOCOL_VIOLATION) => {
                    return Err(error.context(NO_REPLICATION));
                }
                connection => connection?,
            };
            if is_replication {
                let sql = "select backend_type from pg_stat_activity where pid = pg_backend_pid()";
                let kind = connection.query_text(&format!("{READ_COMMITTED}; {sql}")).await?;
                ensure!(kind.as_deref() == Some("walsender"), NO_REPLICATION);
            } else if purpose == Purpose::First {
                connection.require_own_session(&address).await?;
            }
            connection.apply_settings(&address, is_replication).await?;
            anyhow::Ok(connection)
        });
        Box::pin(started)
            .await
            .context("no response from the server, or no free connection in its pooler")
            .flatten()
            .with_context(|| format!("cannot connect to {url}"))
    }

    /// A pooler in transaction mode would lose the settings and the locks, and pass them to other programs.
    async fn require_own_session(&mut self, address: &Address) -> anyhow::Result<()> {
        let sql = format!("{READ_COMMITTED}; select pg_backend_pid()");
        let first = self.query_text(&sql).await?;
        if first == Some(self.process_id.to_string()) {
            return Ok(());
        }
        // Such a pooler gives the idle process to the next client, or uses its processes in turns.
        let mut other = Connection::log_in(address, false).await?;
        let second = other.query_text(&sql).await?;
        for _ in 0..SESSION_CHECKS {
            let own = [self.query_text(&sql).await?, self.query_text(&sql).await?];
            ensure!(
                own.iter().all(|id| *id == first)
                    && first != second
                    && other.query_text(&sql).await? == second,
                "the address leads to a pooler in transaction mode: connect directly, or in session mode. With \
                 Neon, remove `-pooler` from the host. With Supabase, use the port 5432"
            );
        }
        Ok(())
    }

    /// Applies the settings of `options` and Flotilla's, which win, and reads them in a second transaction.
    async fn apply_settings(&mut self, address: &Address, is_replication: bool) -> anyhow::Result<()> {
        let (options, _) = address.options();
        let first = [("application_name", "flotilla"), ("client_encoding", "UTF8")];
        let last = REPLICATION_SETTINGS.into_iter().filter(|_| is_replication);
        let options = options.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let settings = options.chain(first).chain(SETTINGS).chain(last);
        let settings = settings.rev().unique_by(|(name, _)| name.to_lowercase());
        let (changes, reads): (Vec<_>, Vec<_>) = settings
            .map(|(name, value)| {
                let [name, value] = [name, value].map(escape_literal);
                (format!("set_config({name}, {value}, false)"), format!("current_setting({name})"))
            })
            .unzip();
        let changed =
            self.query_text(&format!("{READ_COMMITTED}; select row({})", changes.join(", "))).await?;
        let read = self.query_text(&format!("select row({})", reads.join(", "))).await?;
        ensure!(
            changed.is_some() && changed == read,
            "the session has lost its settings: connect to PostgreSQL directly, or by a pooler in session mode"
        );
        Ok(())
    }

    async fn log_in(address: &Address, is_replication: bool) -> anyhow::Result<Connection> {
        let mode = address.get("sslmode");
        let (_, options) = address.options();
        let parameters = [
            ("user", address.get("user")),
            ("database", address.get("dbname")),
            ("application_name", "flotilla"),
            ("options", &options),
            ("replication", if is_replication { "database" } else { "" }),
        ];
        let attempt = async |offers_tls| {
            let (socket, end_point) = open_socket(address, offers_tls).await?;
            let mut connection = Connection {
                socket,
                input: BytesMut::new(),
                output: BytesMut::new(),
                skipped_bytes: 0,
                process_id: 0,
                is_aborted: false,
                parse_tree: None,
                lock_wait: LOCK_WAIT_MAX,
                is_broken: false,
            };
            let parameters: Vec<_> = parameters.into_iter().filter(|(_, value)| !value.is_empty()).collect();
            frontend::startup_message(parameters, &mut connection.output)?;
            connection.authenticate(address, end_point).await?;
            anyhow::Ok(connection)
        };
        match attempt(mode != "disable").await {
            Err(error) if matches!(mode, "allow" | "prefer") && has_sqlstate(&error, NOT_AUTHORIZED) => {
                attempt(false).await.or(Err(error))
            }
            result => result,
        }
    }

    /// `end_point` is the data for a channel binding, if the connection has any.
    async fn authenticate(&mut self, address: &Address, end_point: Option<Vec<u8>>) -> anyhow::Result<()> {
        let mut end_point = end_point.filter(|_| address.get("channel_binding") != "disable");
        let mut scram = None;
        let mut was_asked = false;
        self.flush().await?;
        self.socket.read_buf(&mut self.input).await.context("cannot read from PostgreSQL")?;
        // A request for authentication, or an error. Its length starts with a zero.
        if !matches!(self.input[..], [] | [b'R' | b'E'] | [b'R' | b'E', 0, ..]) {
            bail!(not_postgres(&self.input));
        }
        loop {
            self.flush().await?;
            let Received::Message(message) = self.receive().await? else {
                bail!("the server is not PostgreSQL")
            };
            match (message, &mut scram) {
                (Message::AuthenticationCleartextPassword, None) => {
                    address.check_authentication("password", false)?;
                    frontend::password_message(address.password()?.as_bytes(), &mut self.output)?;
                }
                (Message::AuthenticationMd5Password(body), None) => {
                    address.check_authentication("md5", false)?;
                    let hash =
                        md5_hash(address.get("user").as_bytes(), address.password()?.as_bytes(), body.salt());
                    frontend::password_message(hash.as_bytes(), &mut self.output)?;
                }
                (Message::AuthenticationSasl(body), None) => {
                    let can_bind = body.mechanisms().any(|name| Ok(name == SCRAM_SHA_256_PLUS))?;
                    let (mechanism, binding) = match end_point.take() {
                        Some(data) if can_bind => {
                            (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(data))
                        }
                        // The server then notices if its offer was removed on the way.
                        Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
                        None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
                    };
                    address.check_authentication("scram-sha-256", mechanism == SCRAM_SHA_256_PLUS)?;
                    let exchange = ScramSha256::new(address.password()?.as_bytes(), binding);
                    frontend::sasl_initial_response(mechanism, exchange.message(), &mut self.output)?;
                    scram = Some(exchange);
                }
                (Message::AuthenticationSaslContinue(body), Some(exchange)) => {
                    exchange.update(body.data())?;
                    frontend::sasl_response(exchange.message(), &mut self.output)?;
                }
                (Message::AuthenticationSaslFinal(body), Some(exchange)) => {
                    exchange.finish(body.data())?;
                    scram = None;
                }
                (Message::AuthenticationOk, None) => {
                    if !was_asked {
                        address.check_authentication("none", false)?;
                    }
                    return self.read_result().await.map(drop);
                }
                (Message::ErrorResponse(body), _) => bail!(ServerError::from(body)),
                _ => bail!("the server requires another authentication than a password or a certificate"),
            }
            was_asked = true;
        }
    }
}

fn not_postgres(answer: &[u8]) -> String {
    let start = String::from_utf8_lossy(&answer[..answer.len().min(ANSWER_BYTES)]);
    format!("the server is not PostgreSQL, or refuses all connections; it has answered {start:?}")
}

/// Also returns the data for a channel binding.
async fn open_socket(
    address: &Address,
    offers_tls: bool,
) -> anyhow::Result<(Box<dyn Socket>, Option<Vec<u8>>)> {
    let host = address.get("host");
    let target = Some(address.get("hostaddr")).filter(|ip| !ip.is_empty()).unwrap_or(host);
    let port: u16 = address.get("port").parse().context("the port must be 1 to 65535")?;
    if target.starts_with('/') {
        return Ok((Box::new(connect_unix(format!("{host}/.s.PGSQL.{port}").as_ref()).await?), None));
    }
    let mut socket = TcpStream::connect((target, port)).await?;
    socket.set_nodelay(true)?;
    let keepalive =
        socket2::TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
    socket2::SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    if offers_tls {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write_all(&request).await?;
        let mut answer = Vec::with_capacity(ANSWER_BYTES);
        socket.read_buf(&mut answer).await?;
        ensure!(answer == b"S" || answer == b"N", not_postgres(&answer));
        if answer == b"S" {
            let connector = tokio_rustls::TlsConnector::from(tls::client_config(address)?);
            let stream = connector.connect(host.to_owned().try_into()?, socket).await.context(tls::REMEDY)?;
            let end_point =
                stream.get_ref().1.peer_certificates().and_then(|chain| tls::end_point(chain.first()?));
            return Ok((Box::new(stream), end_point));
        }
        let mode = address.get("sslmode");
        ensure!(
            matches!(mode, "allow" | "prefer"),
            "the server offers no TLS, and sslmode or PGSSLMODE is `{mode}`: set ssl = on in PostgreSQL"
        );
    }
    Ok((Box::new(socket), None))
}
