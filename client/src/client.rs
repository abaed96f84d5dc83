//! The [`Client`] type: its connections, options and retries.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_model::placement::PlacementMap;
use flotilla_proto::convert::MapReceiver;
use flotilla_proto::v1;
use flotilla_security::AuthenticatedChannel;
use flotilla_trace::Hop;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::attempts::CallAttempts;
use crate::credentials::Credentials;
use crate::error::TICKET;
use crate::hosts::{HostChannels, Hosts};
use crate::pipeline::{PipelinedRead, ReadPipelines};
use crate::request_id::RequestIdPool;
use crate::services::{self, Rpc, rpc};
use crate::session::Session;
use crate::window::{CallWindow, MethodWindows};
use crate::{Error, ErrorKind, ReadOptions, ReadPreference, Result, Tokens};

/// A bulk write stops after this number of timeouts without an acknowledged batch.
const IDLE_TIMEOUTS_MAX: u32 = 4;
/// The pause before a bulk write repeats a batch after the loss of a quorum.
const QUORUM_PAUSE: Duration = Duration::from_secs(1);

/// Options of a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Timeout of a call including all retries. Default: 30 s.
    pub timeout: Duration,
    /// With several addresses, a call leaves a server that shows no sign of life for this time, or for a
    /// third of `timeout`. It waits for a server that is only slow. Default: 10 s.
    pub try_timeout: Duration,
    /// Default read options, used where a read does not set its own. Default: balanced, linearizable, no
    /// partial answers.
    pub read: ReadOptions,
}

impl Default for Options {
    fn default() -> Options {
        let read = ReadOptions::default();
        Options { timeout: Duration::from_secs(30), try_timeout: Duration::from_secs(10), read }
    }
}

/// A client. Clones share its connections and its client ids; cloning is cheap.
#[derive(Clone, Debug)]
pub struct Client {
    channels: Arc<HostChannels>,
    pub(crate) options: Options,
    pub(crate) request_ids: Arc<RequestIdPool>,
    session: Option<Arc<Session>>,
    owned_server: Option<Arc<dyn OwnedServer>>,
    /// Streams for pipelined reads; `None` sends each read as a separate call.
    pipelines: Option<Arc<ReadPipelines>>,
    windows: Arc<MethodWindows>,
    /// Set by [`Client::bulk`].
    bulk: Option<Arc<CallWindow>>,
    /// Parent trace set by [`Client::with_traceparent`].
    trace: Option<Hop>,
    /// Only in the retry after the pause of a model.
    ticket: Option<Box<str>>,
    pub(crate) deletes_permanently: bool,
    pub(crate) sync_term: u64,
    pub(crate) undo_step: u64,
    pub(crate) defers_embedding: bool,
}

/// A server that runs in this process and is owned by its clients. It may stop when the last client is
/// dropped.
pub trait OwnedServer: std::fmt::Debug + Send + Sync {
    /// Stops the server: waits for running calls and returns once all resources are closed. Idempotent.
    fn close(&self) -> futures::future::BoxFuture<'_, Result<()>>;
}

impl Client {
    /// Connects to a router, such as `http://localhost:15010`. The client reconnects automatically.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), flotilla_client::Error> {
    /// let client = flotilla_client::Client::connect("http://localhost:15010").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::FixRequest`] if `url` is invalid, and [`ErrorKind::Retry`] if the connection
    /// fails.
    pub async fn connect(url: &str) -> Result<Client> {
        let hosts = Hosts { master: vec![url.to_owned()], replicas: Vec::new() };
        Client::connect_hosts(&hosts, ReadPreference::Balanced).await
    }

    /// Connects to several routers. Those with the matching role take turns, and a call fails over to
    /// the others. `preference` is the default for reads that do not set one.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), flotilla_client::Error> {
    /// use flotilla_client::{Client, Hosts, ReadPreference};
    /// let hosts = Hosts {
    ///     master: vec!["http://router-0:15010".into(), "http://router-1:15010".into()],
    ///     replicas: vec!["http://replicas:15010".into()],
    /// };
    /// let client = Client::connect_hosts(&hosts, ReadPreference::Replica).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::FixRequest`] if an address is invalid or `hosts` is empty, and
    /// [`ErrorKind::Retry`] if no router is reachable.
    pub async fn connect_hosts(hosts: &Hosts, preference: ReadPreference) -> Result<Client> {
        Client::connect_with(hosts, preference, &Credentials::default()).await
    }

    /// Like [`Client::connect_hosts`], for routers that require authentication or use `https://`.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), flotilla_client::Error> {
    /// use flotilla_client::{Client, Credentials, Hosts, ReadPreference, Secret};
    /// let hosts = Hosts { master: vec!["https://router-0:15010".into()], replicas: Vec::new() };
    /// let key = std::env::var("FLOTILLA_API_KEY").ok().map(Secret::new);
    /// let credentials =
    ///     Credentials { api_key: key, ca_file: Some("ca.pem".into()), ..Credentials::default() };
    /// let client = Client::connect_with(&hosts, ReadPreference::Balanced, &credentials).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Client::connect_hosts`], and [`ErrorKind::FixRequest`] if a certificate or key
    /// file cannot be read.
    pub async fn connect_with(
        hosts: &Hosts,
        preference: ReadPreference,
        credentials: &Credentials,
    ) -> Result<Client> {
        let mut client = Client::from_channels(HostChannels::connect(hosts, &credentials.read()?).await?);
        client.options.read = ReadOptions::new().preference(preference);
        Ok(client)
    }

    /// Creates a client from an existing channel, such as one to a server in this process.
    pub fn from_channel(channel: Channel) -> Client {
        Client::from_channels(HostChannels::single(channel.into()))
    }

    fn from_channels(channels: HostChannels) -> Client {
        Client {
            channels: Arc::new(channels),
            options: Options::default(),
            request_ids: Arc::default(),
            session: None,
            owned_server: None,
            pipelines: None,
            windows: Arc::default(),
            bulk: None,
            trace: None,
            ticket: None,
            deletes_permanently: false,
            sync_term: 0,
            undo_step: 0,
            defers_embedding: false,
        }
    }

    /// Makes this client and its clones the owners of `server`.
    pub fn with_owned_server(mut self, server: Arc<dyn OwnedServer>) -> Client {
        self.owned_server = Some(server);
        self
    }

    /// Stops the server if this client owns it (see [`Client::with_owned_server`]). Clones stop working too,
    /// and the database folder can be opened again. Does nothing for a remote router.
    ///
    /// # Errors
    /// Returns an error if a part of the server had already stopped on its own.
    pub async fn close(self) -> Result<()> {
        let Some(server) = &self.owned_server else { return Ok(()) };
        server.close().await
    }

    /// Replaces the options.
    pub fn with_options(mut self, options: Options) -> Client {
        self.options = options;
        self
    }

    /// Selects whether deletes of records and of collections also erase the history, so that no undo can
    /// restore them. That requires the admin role.
    pub fn with_permanent_deletes(mut self, is_permanent: bool) -> Client {
        self.deletes_permanently = is_permanent;
        self
    }

    /// Raises the timeout of each call to at least this time, for example for calls that wait for a model.
    pub fn with_long_timeout(mut self, timeout: Duration) -> Client {
        self.options.timeout = self.options.timeout.max(timeout);
        self
    }

    /// Sets the default read options.
    pub fn with_read(mut self, read: ReadOptions) -> Client {
        self.options.read = read;
        self
    }

    /// Makes all calls part of the trace in a W3C `traceparent` header. By default, calls belong to the
    /// current OpenTelemetry context (`Context::current()`), if there is one.
    ///
    /// # Errors
    /// Returns [`ErrorKind::FixRequest`] if `traceparent` is invalid.
    pub fn with_traceparent(mut self, traceparent: &str) -> Result<Client> {
        let trace = Hop::from_traceparent(traceparent);
        self.trace = Some(trace.ok_or_else(|| {
            let message = format!(
                "invalid W3C traceparent `{traceparent}`: use `00-<trace id>-<span id>-<flags>` in hex"
            );
            Error::new(ErrorKind::FixRequest, message)
        })?);
        Ok(self)
    }

    /// Returns a client that remembers the commit tokens of its writes. Reads by it and its clones see these
    /// writes on any replica. The original client is unchanged.
    pub fn session(&self) -> Client {
        Client { session: Some(Arc::default()), ..self.clone() }
    }

    /// Returns a client that sends its reads, and those of its clones, over one shared stream per router
    /// instead of as separate calls. This reduces server load and latency for small reads. Responses arrive
    /// in request order and the server processes 16 reads at once, so a short read waits for long ones before
    /// it. Use a separate client for long reads.
    pub fn pipelined(&self) -> Client {
        Client { pipelines: Some(Arc::default()), ..self.clone() }
    }

    /// Returns a client for the batches of a large write. At most `concurrency_max` of its upserts and
    /// patches run at once, and fewer while the server is slow. It repeats a batch after a timeout, unchanged
    /// and with more time, until the server has acknowledged nothing for four timeouts.
    pub fn bulk(&self, concurrency_max: usize) -> Client {
        let limit_max = concurrency_max.max(1) as f64;
        Client { bulk: Some(Arc::new(CallWindow::new(limit_max.min(2.0), limit_max))), ..self.clone() }
    }

    /// Returns the number of records for the next batch of a [`Client::bulk`]: `size_max`, or fewer while
    /// even single batches are slow.
    pub fn batch_size(&self, size_max: usize) -> usize {
        self.bulk.as_ref().map_or(size_max, |window| window.batch_size(size_max))
    }

    /// Returns the connection to the preferred router, for calls with encoded messages. It sends the
    /// credentials, and retries nothing.
    pub fn channel(&self) -> AuthenticatedChannel {
        let hosts = self.channels.order(ReadPreference::Master);
        self.channels.channel(hosts.first().copied().unwrap_or_default())
    }

    /// Completes the options of a read with the client's defaults and, in a session, the commit tokens of
    /// `collection`.
    pub(crate) fn resolve_read(&self, collection: &str, read: ReadOptions) -> ReadOptions {
        let read = read.or(&self.options.read);
        let Some(session) = &self.session else { return read };
        read.after(&session.tokens(collection))
    }

    /// Returns the warnings and the commit tokens of an acknowledged write, and stores the tokens in the
    /// session.
    pub(crate) fn finish_write(
        &self,
        collection: &str,
        coverage: Option<v1::Coverage>,
    ) -> (Vec<String>, Tokens) {
        let coverage = coverage.unwrap_or_default();
        let tokens = Tokens::from(&coverage);
        if let Some(session) = &self.session {
            session.record_write(collection, &tokens);
        }
        (coverage.warnings, tokens)
    }

    /// Sends a call with the whole timeout. Tries another host only if the call never left this process.
    pub(crate) async fn call_once<M: Clone, T>(&self, message: M, send: Rpc<M, T>) -> Result<T> {
        self.call_first_reachable(message, ReadPreference::Master, Some(self.options.timeout), send).await
    }

    /// Sends a stream of messages to the first reachable host.
    pub(crate) async fn call_with_stream<M: Clone + 'static, T>(
        &self,
        messages: impl Stream<Item = M> + Send + 'static,
        send: Rpc<MessageStream<M>, T>,
    ) -> Result<T> {
        let messages = MessageStream(Arc::new(Mutex::new(messages.boxed())));
        self.call_first_reachable(messages, ReadPreference::Master, None, send).await
    }

    /// Starts a call, usually a stream, at the first reachable host.
    pub(crate) async fn call_first_reachable<M: Clone, T>(
        &self,
        message: M,
        preference: ReadPreference,
        timeout: Option<Duration>,
        send: Rpc<M, T>,
    ) -> Result<T> {
        let mut attempts = self.attempts(preference);
        loop {
            match self.send_to(attempts.host(), message.clone(), timeout, send).await {
                Ok(response) => return Ok(response),
                Err(status) => attempts.skip_unreachable(status).await?,
            }
        }
    }

    /// Sends `message` and retries while the outcome is unknown and time remains. Only for idempotent calls.
    pub(crate) async fn call<M: Clone, T>(&self, message: M, send: Rpc<M, T>) -> Result<T> {
        self.call_preferred(&message, ReadPreference::Master, send).await
    }

    /// Like `call`, but tries the hosts in the order of `preference`.
    pub(crate) async fn call_preferred<M: Clone, T>(
        &self,
        message: &M,
        preference: ReadPreference,
        send: Rpc<M, T>,
    ) -> Result<T> {
        self.send_until_answered(message, &mut self.attempts(preference), send).await
    }

    /// Like `call_preferred`, but holds the call back while similar ones overload the server.
    async fn call_in_window<M: Clone, T>(
        &self,
        collection: &str,
        message: &M,
        preference: ReadPreference,
        send: Rpc<M, T>,
    ) -> Result<T> {
        let call = self.windows.enter((std::any::type_name::<M>(), collection), self.options.timeout).await?;
        let result = self.call_preferred(message, preference, send).await;
        call.finish_single(result.as_ref().err(), self.options.timeout);
        result
    }

    async fn send_until_answered<M: Clone, T>(
        &self,
        message: &M,
        attempts: &mut CallAttempts<'_>,
        send: Rpc<M, T>,
    ) -> Result<T> {
        loop {
            let attempt = self.send_to(attempts.host(), message.clone(), Some(attempts.timeout()), send);
            match attempts.watch(attempt).await {
                Ok(response) => return Ok(attempts.succeed(response)),
                Err(status) => attempts.retry(status).await?,
            }
        }
    }

    /// Like `call`, but also repeats the call while the server is overloaded and `waits` returns
    /// true for its error.
    pub(crate) async fn call_despite_overload<M: Clone, T>(
        &self,
        collection: &str,
        message: M,
        waits: impl Fn(&Error) -> bool,
        send: Rpc<M, T>,
    ) -> Result<T> {
        let timeout = self.options.timeout;
        let began = Instant::now();
        let mut batch_timeout = timeout;
        let mut refused_by = None;
        let mut resumed = None;
        loop {
            let client = resumed.as_deref().unwrap_or(self);
            let result = match &self.bulk {
                None => client.call_in_window(collection, &message, ReadPreference::Master, send).await,
                Some(window) => {
                    let call = window.enter().await;
                    let mut attempts = CallAttempts::new(
                        &self.channels,
                        ReadPreference::Master,
                        batch_timeout,
                        self.options.try_timeout,
                    );
                    attempts.prefer(refused_by);
                    let result = client.send_until_answered(&message, &mut attempts, send).await;
                    let is_refused = matches!(result.as_ref().map_err(Error::kind), Err(ErrorKind::Wait(_)));
                    refused_by = is_refused.then(|| attempts.host());
                    call.finish_batch(result.as_ref().err(), timeout);
                    result
                }
            };
            let Err(error) = result else { return result };
            resumed =
                error.ticket.clone().map(|ticket| Box::new(Client { ticket: Some(ticket), ..self.clone() }));
            let succeeded_at = self.bulk.as_ref().map(|window| window.succeeded_at());
            let idle = succeeded_at.map(|at| at.unwrap_or(began).max(began).elapsed());
            let has_begun = succeeded_at.flatten().is_some();
            match error.kind() {
                ErrorKind::Wait(pause) if waits(&error) => tokio::time::sleep(*pause).await,
                _ if error.is_timeout && idle.is_some_and(|idle| idle < IDLE_TIMEOUTS_MAX * timeout) => {
                    batch_timeout = (2 * batch_timeout).min(IDLE_TIMEOUTS_MAX * timeout);
                }
                // Nodes that stall for a few seconds, for example on a busy disk, look like lost ones.
                _ if error.is_quorum_lost && has_begun && idle.is_some_and(|idle| idle < timeout) => {
                    tokio::time::sleep(QUORUM_PAUSE).await;
                }
                _ => return Err(error),
            }
        }
    }

    /// Like `call`, for reads. Uses the shared stream if the client is pipelined and the call is
    /// not traced.
    pub(crate) async fn call_read<Q: PipelinedRead>(
        &self,
        read: Q,
        preference: ReadPreference,
    ) -> Result<Q::Response> {
        let is_traced = self.trace.is_some() || flotilla_trace::is_traced();
        let Some(pipelines) = self.pipelines.as_ref().filter(|_| !is_traced) else {
            return self.call_in_window(read.collection(), &read, preference, Q::SEND).await;
        };
        let mut attempts = self.attempts(preference);
        loop {
            let host = attempts.host();
            let channel = self.channels.channel(host);
            match attempts.watch(pipelines.send_read(host, channel, read.clone(), attempts.timeout())).await {
                Ok(response) => return Ok(attempts.succeed(response)),
                Err(status) => attempts.retry(status).await?,
            }
        }
    }

    fn attempts(&self, preference: ReadPreference) -> CallAttempts<'_> {
        CallAttempts::new(&self.channels, preference, self.options.timeout, self.options.try_timeout)
    }

    /// Sends a call once, within the parent trace if one is set.
    async fn send_to<M, T>(
        &self,
        host: usize,
        message: M,
        timeout: Option<Duration>,
        send: Rpc<M, T>,
    ) -> tonic::Result<T> {
        let mut request = Request::new(message);
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        if let Some(ticket) = self.ticket.as_ref().and_then(|ticket| ticket.parse().ok()) {
            request.metadata_mut().insert(TICKET, ticket);
        }
        let call = send(self.channels.channel(host), request);
        let response = match &self.trace {
            Some(trace) => trace.clone().instrument(call).await,
            None => call.await,
        };
        response.map(Response::into_inner)
    }

    /// Returns the placement map and the server version.
    pub async fn describe(&self) -> Result<(PlacementMap, String)> {
        let (map, response) = self.request_map(v1::DescribeRequest::default()).await?;
        Ok((map, response.version))
    }

    /// Returns the placement map, also with the deleted collections and the named moments.
    pub async fn describe_with_hidden(&self) -> Result<PlacementMap> {
        Ok(self.request_map(v1::DescribeRequest { with_hidden: true, ..Default::default() }).await?.0)
    }

    /// Returns a placement map with the nodes, and with the collections that have these names or aliases.
    pub async fn describe_only(&self, collections: Vec<String>) -> Result<PlacementMap> {
        let without_collections = collections.is_empty();
        Ok(self
            .request_map(v1::DescribeRequest { without_collections, collections, ..Default::default() })
            .await?
            .0)
    }

    /// Returns the highest replication factor of all collections; 0 if none has set one. Requires the right
    /// to read all of them.
    pub async fn replication_factor_max(&self) -> Result<u32> {
        let (_, response) =
            self.request_map(v1::DescribeRequest { without_collections: true, ..Default::default() }).await?;
        Ok(response.replication_factor_max)
    }

    async fn request_map(
        &self,
        message: v1::DescribeRequest,
    ) -> Result<(PlacementMap, v1::DescribeResponse)> {
        let message = v1::DescribeRequest { accepts_parts: true, ..message };
        let mut response = self.call(message, rpc!(services::cluster, describe)).await?;
        let map = response.placement.take();
        let map = map.ok_or_else(|| Error::invalid_response("the placement map is missing"))?;
        let before = map.epoch.saturating_sub(1);
        if let Some(map) = MapReceiver::default().receive(map).map_err(Error::invalid_response)? {
            return Ok((map, response));
        }
        // The map needs several messages.
        let mut maps = Box::pin(self.watch(before).await?);
        match tokio::time::timeout(self.options.timeout, maps.next()).await {
            Ok(Some(map)) => Ok((map?, response)),
            Ok(None) | Err(_) => {
                Err(Error::new(ErrorKind::Retry, "the placement map did not arrive completely"))
            }
        }
    }

    /// Streams the placement map if it is newer than `after_epoch` (0: always), then every newer one.
    pub async fn watch(
        &self,
        after_epoch: u64,
    ) -> Result<impl Stream<Item = Result<PlacementMap>> + Send + 'static + use<>> {
        let message = v1::WatchRequest { after_epoch, accepts_parts: true, ..Default::default() };
        let maps = self
            .call_first_reachable(message, ReadPreference::Master, None, rpc!(services::cluster, watch))
            .await?;
        let mut receiver = MapReceiver::default();
        let maps = maps.map(move |part| receiver.receive(part?).map_err(Error::invalid_response));
        Ok(maps.filter_map(|map| std::future::ready(map.transpose())))
    }

    /// Returns whether the server is ready to serve.
    pub async fn health(&self) -> Result<bool> {
        let response = self.call_once(HealthCheckRequest::default(), rpc!(HealthClient::new, check)).await?;
        Ok(response.status() == ServingStatus::Serving)
    }
}

/// The messages of a call, shared by its attempts. An attempt without a connection reads none, so the next
/// host receives all.
#[derive(Clone)]
pub(crate) struct MessageStream<M>(Arc<Mutex<BoxStream<'static, M>>>);

impl<M> Stream for MessageStream<M> {
    type Item = M;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).poll_next_unpin(context)
    }
}
