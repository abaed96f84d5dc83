//! The [`Client`] type: its connections, options and retries.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::is_not_sent;
use flotilla_proto::convert::map_from_wire;
use flotilla_proto::passed::records_client::RecordsClient as PassingClient;
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_client::ClusterClient;
use flotilla_proto::v1::collections_client::CollectionsClient;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_proto::v1::search_client::SearchClient;
use flotilla_security::AuthenticatedChannel;
use flotilla_trace::Hop;
use futures::future::Either;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::credentials::Credentials;
use crate::error::is_unknown;
use crate::hosts::{HostChannels, Hosts};
use crate::pipeline::{PipelinedRead, ReadPipelines};
use crate::request_id::{RequestIdPool, ReservedRequestId};
use crate::session::Session;
use crate::{Error, ErrorKind, ReadOptions, ReadPreference, Result, Tokens};

const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Creates the `send` argument of a call: a closure that calls `$method` on the gRPC client
/// `$service(channel)`.
macro_rules! rpc {
    ($service:path, $method:ident) => {
        |channel, request| async move { $service(channel).$method(request).await }
    };
}
pub(crate) use rpc;

/// Options of a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Timeout of a call including all retries. Default: 30 s.
    pub timeout: Duration,
    /// Timeout of one attempt, after which the client retries the call. With several addresses, an attempt
    /// also gets at most half of the remaining time. Default: 10 s. See also [`Client::with_long_timeout`].
    pub try_timeout: Duration,
    /// Default read options, used where a read does not set its own. Default: master, linearizable, no
    /// partial answers.
    pub read: ReadOptions,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            timeout: Duration::from_secs(30),
            try_timeout: Duration::from_secs(10),
            read: ReadOptions::default(),
        }
    }
}

/// A client. Clones share its connections and its client ids; cloning is cheap.
#[derive(Clone, Debug)]
pub struct Client {
    channels: Arc<HostChannels>,
    pub(crate) options: Options,
    request_ids: Arc<RequestIdPool>,
    session: Option<Arc<Session>>,
    owned_server: Option<Arc<dyn OwnedServer>>,
    /// Streams for pipelined reads; `None` sends each read as a separate call.
    pipelines: Option<Arc<ReadPipelines>>,
    /// Parent trace set by [`Client::with_traceparent`].
    trace: Option<Hop>,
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
        Client::connect_hosts(&hosts, ReadPreference::Master).await
    }

    /// Connects to several routers. Each call first uses a router with the matching role and fails over to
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
    /// let client = Client::connect_with(&hosts, ReadPreference::Master, &credentials).await?;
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
            trace: None,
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
        match &self.owned_server {
            Some(server) => server.close().await,
            None => Ok(()),
        }
    }

    /// Replaces the options.
    pub fn with_options(mut self, options: Options) -> Client {
        self.options = options;
        self
    }

    /// Sets the timeout of each call, and lets one attempt use all of it. For calls that a retry would start
    /// again, such as those that wait for a model.
    pub fn with_long_timeout(mut self, timeout: Duration) -> Client {
        self.options.timeout = timeout;
        self.options.try_timeout = timeout;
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

    /// Runs a call within the parent trace, if one is set.
    fn with_trace<F: Future>(&self, call: F) -> impl Future<Output = F::Output> + use<F> {
        match &self.trace {
            Some(trace) => Either::Left(trace.clone().instrument(call)),
            None => Either::Right(call),
        }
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

    /// Returns the connection to the preferred router, for calls with encoded messages. It sends the
    /// credentials, and retries nothing.
    pub fn channel(&self) -> AuthenticatedChannel {
        let hosts = self.channels.order(ReadPreference::Master);
        self.channels.channel(hosts.first().copied().unwrap_or_default())
    }

    pub(crate) fn collections(channel: AuthenticatedChannel) -> CollectionsClient<AuthenticatedChannel> {
        CollectionsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn records(channel: AuthenticatedChannel) -> RecordsClient<AuthenticatedChannel> {
        RecordsClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Like `records`, but for records that are already encoded.
    pub(crate) fn encoded_records(channel: AuthenticatedChannel) -> PassingClient<AuthenticatedChannel> {
        PassingClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn searching(channel: AuthenticatedChannel) -> SearchClient<AuthenticatedChannel> {
        SearchClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn cluster(channel: AuthenticatedChannel) -> ClusterClient<AuthenticatedChannel> {
        ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Reserves the request id of the next write until the returned guard is dropped.
    pub(crate) fn reserve_request_id(&self) -> ReservedRequestId<'_> {
        self.request_ids.reserve()
    }

    /// Completes the options of a read with the client's defaults and, in a session, the commit tokens of
    /// `collection`.
    pub(crate) fn resolve_read(&self, collection: &str, read: ReadOptions) -> ReadOptions {
        let read = read.or(&self.options.read);
        match &self.session {
            Some(session) => read.after(&session.tokens(collection)),
            None => read,
        }
    }

    /// Stores the commit tokens of an acknowledged write in the session.
    pub(crate) fn record_write(&self, collection: &str, tokens: &Tokens) {
        if let Some(session) = &self.session {
            session.record_write(collection, tokens);
        }
    }

    /// Sends a call with the whole timeout. Tries another host only if the call never left this process.
    pub(crate) async fn call_once<M, T, F>(
        &self,
        message: M,
        send: impl Fn(AuthenticatedChannel, Request<M>) -> F,
    ) -> Result<T>
    where
        M: Clone,
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let mut request = Request::new(message);
        request.set_timeout(self.options.timeout);
        let (metadata, extensions, message) = request.into_parts();
        let call = self.call_first_reachable(ReadPreference::Master, |channel| {
            send(channel, Request::from_parts(metadata.clone(), extensions.clone(), message.clone()))
        });
        Ok(call.await?.into_inner())
    }

    /// Sends a stream of messages to the first reachable host.
    pub(crate) async fn call_with_stream<M: 'static, T, F>(
        &self,
        messages: impl Stream<Item = M> + Send + 'static,
        send: impl Fn(AuthenticatedChannel, MessageStream<M>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let messages = Arc::new(Mutex::new(messages.boxed()));
        let call = self.call_first_reachable(ReadPreference::Master, |channel| {
            send(channel, MessageStream(messages.clone()))
        });
        Ok(call.await?.into_inner())
    }

    /// Starts a call, usually a stream, at the first reachable host.
    pub(crate) async fn call_first_reachable<T, F>(
        &self,
        preference: ReadPreference,
        send: impl Fn(AuthenticatedChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        let order = self.channels.order(preference);
        for host in &order {
            match self.with_trace(send(self.channels.channel(*host))).await {
                Err(status) if is_not_sent(&status) && Some(host) != order.last() => {
                    self.channels.record_failure(*host);
                }
                Ok(response) => return Ok(response),
                Err(status) => {
                    return Err(self.channels.rejection(&status).await.unwrap_or_else(|| status.into()));
                }
            }
        }
        Err(Error::new(ErrorKind::FixRequest, "no router address given: add one to `hosts`"))
    }

    /// Sends `message` and retries while the outcome is unknown and time remains. Only for idempotent calls.
    pub(crate) async fn call_with_retries<M, T, F>(
        &self,
        message: M,
        preference: ReadPreference,
        send: impl Fn(AuthenticatedChannel, Request<M>) -> F,
    ) -> Result<T>
    where
        M: Clone,
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        self.call_despite_overload(message, preference, |_| false, send).await
    }

    /// Like `call_with_retries`, but also repeats the call while the server is overloaded and `waits` returns
    /// true for its error.
    pub(crate) async fn call_despite_overload<M, T, F>(
        &self,
        message: M,
        preference: ReadPreference,
        waits: impl Fn(&Error) -> bool,
        send: impl Fn(AuthenticatedChannel, Request<M>) -> F,
    ) -> Result<T>
    where
        M: Clone,
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        loop {
            let call = self.retry_hosts(preference, |host, time| {
                let mut request = Request::new(message.clone());
                request.set_timeout(time);
                let response = self.with_trace(send(self.channels.channel(host), request));
                async move { response.await.map(Response::into_inner) }
            });
            let error = match call.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            match error.kind() {
                ErrorKind::Wait(pause) if waits(&error) => tokio::time::sleep(*pause).await,
                _ => return Err(error),
            }
        }
    }

    /// Like `call_with_retries`, for reads. Uses the shared stream if the client is pipelined and the call is
    /// not traced.
    pub(crate) async fn call_read<Q: PipelinedRead>(
        &self,
        read: Q,
        preference: ReadPreference,
    ) -> Result<Q::Response> {
        let is_traced = self.trace.is_some() || flotilla_trace::is_traced();
        let Some(pipelines) = self.pipelines.as_ref().filter(|_| !is_traced) else {
            return self
                .call_with_retries(read, preference, |channel, request| Q::call(request, channel))
                .await;
        };
        self.retry_hosts(preference, |host, time| {
            pipelines.send_read(host, self.channels.channel(host), read.clone(), time)
        })
        .await
    }

    /// Tries all hosts in the order of `preference`, with backoff between rounds, until one responds or the
    /// timeout expires.
    async fn retry_hosts<T, F>(
        &self,
        preference: ReadPreference,
        call_host: impl Fn(usize, Duration) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        let deadline = Instant::now() + self.options.timeout;
        let mut backoff = RETRY_BACKOFF.0;
        loop {
            let mut last = None;
            for host in self.channels.order(preference) {
                let started = Instant::now();
                let remaining = deadline.saturating_duration_since(started);
                if remaining.is_zero() && last.is_some() {
                    break;
                }
                let time_limit = if self.channels.len() > 1 { remaining / 2 } else { remaining };
                match call_host(host, time_limit.min(self.options.try_timeout)).await {
                    Ok(response) => {
                        self.channels.record_success(host, started.elapsed());
                        return Ok(response);
                    }
                    Err(status) if is_unknown(&status) => {
                        self.channels.record_failure(host);
                        last = Some(status);
                    }
                    Err(status) => return Err(status.into()),
                }
            }
            let Some(status) = last else {
                return Err(Error::new(ErrorKind::FixRequest, "no router address given: add one to `hosts`"));
            };
            if let Ok(Some(error)) = tokio::time::timeout_at(deadline, self.channels.rejection(&status)).await
            {
                return Err(error);
            }
            let delay = jitter(backoff);
            if deadline.saturating_duration_since(Instant::now()) <= delay {
                return Err(status.into());
            }
            tokio::time::sleep(delay).await;
            backoff = (backoff * 2).min(RETRY_BACKOFF.1);
        }
    }

    /// Returns the placement map and the server version.
    pub async fn describe(&self) -> Result<(PlacementMap, String)> {
        let message = v1::DescribeRequest {};
        let response =
            self.call_with_retries(message, ReadPreference::Master, rpc!(Client::cluster, describe)).await?;
        let map =
            response.placement.ok_or_else(|| Error::invalid_response("the placement map is missing"))?;
        Ok((map_from_wire(map).map_err(Error::invalid_response)?, response.version))
    }

    /// Streams the placement map if it is newer than `after_epoch` (0: always), then every newer one.
    pub async fn watch(
        &self,
        after_epoch: u64,
    ) -> Result<impl Stream<Item = Result<PlacementMap>> + Send + 'static + use<>> {
        let call = self.call_first_reachable(ReadPreference::Master, |channel| async move {
            Client::cluster(channel).watch(v1::WatchRequest { after_epoch }).await
        });
        let maps = call.await?.into_inner();
        Ok(maps
            .map_err(Error::from)
            .and_then(|map| std::future::ready(map_from_wire(map).map_err(Error::invalid_response))))
    }

    /// Returns whether the server is ready to serve.
    pub async fn health(&self) -> Result<bool> {
        let response = self.call_once(HealthCheckRequest::default(), rpc!(HealthClient::new, check)).await?;
        Ok(response.status() == ServingStatus::Serving)
    }
}

/// The messages of a call, shared by its attempts. An attempt without a connection reads none, so the next
/// host receives all.
pub(crate) struct MessageStream<M>(Arc<Mutex<BoxStream<'static, M>>>);

impl<M> Stream for MessageStream<M> {
    type Item = M;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).poll_next_unpin(context)
    }
}

/// Returns a random duration between half of `backoff` and `backoff`, so that clients do not retry all at
/// once.
fn jitter(backoff: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX);
    backoff / 2 + (backoff / 2).mul_f64(f64::from(random) / f64::from(u32::MAX))
}
