//! The [`Router`]: its components and the steps that every request passes.

mod options;

use std::collections::BTreeSet;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::history::split_moment;
use flotilla_model::ids::CollectionId;
use flotilla_model::restriction::Restriction;
use flotilla_models::Models;
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_port::poll_clock::recent_time;
use flotilla_port::{PortLimits, Ports};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1::Coverage;
use flotilla_trace::MetricsPage;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

pub use self::options::{Options, SnapshotCatalogue, SnapshotContents};
use crate::nodes::cluster_identity::ClusterIdentity;
use crate::nodes::coverage::CoverageBuilder;
use crate::nodes::deadline::{Deadline, with_unknown_outcome};
use crate::nodes::fanout::Fanout;
use crate::nodes::metrics::Metrics;
use crate::nodes::node_channel::NodeChannel;
use crate::nodes::node_monitor::NodeMonitor;
use crate::nodes::placement::{PinnedPlacement, Placement};
use crate::nodes::pool::Pool;
use crate::nodes::random::RandomSource;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::reports::ReportCollector;
use crate::nodes::running_requests::RunningRequests;
use crate::nodes::task::AbortOnDrop;
use crate::nodes::traffic::Traffic;
use crate::request::admission::forecast::{ForecastEntry, Forecasts};
use crate::request::admission::{Admission, Arrival, Class, Limits, Permit};
use crate::request::model_budget::{Payer, paid_by};
use crate::request::request_ids::RequestIds;
use crate::request::scope::{RequestTarget, Scope, ScopedRequest, ScopedResponse};
use crate::request::server_files::ServerFiles;
use crate::request::slow_queries::{ObservedQuery, SlowQueries};
use crate::request::tenant::Tenants;
use crate::request::tenant::tenant_metrics::TenantMetrics;
use crate::request::unknown_fields::{FieldChecker, RequestFields, UncheckedFields};

/// A decoded request, and the memory of its parsed filters. Keep the memory until the request ends.
pub(crate) type Decoded<R> = Result<(R, Option<Reservation>), Status>;

/// Decodes a message, and applies the restriction of its caller.
type Decoder<M, R> = fn(M, Option<&Arc<Restriction>>) -> Decoded<R>;

/// One kind of request: its admission class, its name in metrics, and whether it changes anything.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    class: Class,
    name: &'static str,
    is_write: bool,
    /// Whether it runs within the permit of another step.
    shares_permit: bool,
}

impl Operation {
    /// An operation that reads the state of the cluster or of its collections.
    pub(crate) fn system(name: &'static str) -> Operation {
        Operation { class: Class::System, name, is_write: false, shares_permit: false }
    }

    /// An operation that changes the cluster or its collections.
    pub(crate) fn change(name: &'static str) -> Operation {
        Operation { class: Class::System, name, is_write: true, shares_permit: false }
    }

    /// An operation that moves the data of a backup, or waits for background work.
    pub(crate) fn background(name: &'static str) -> Operation {
        Operation { class: Class::Background, name, is_write: false, shares_permit: false }
    }

    /// An operation that reads records.
    pub(crate) fn read(name: &'static str) -> Operation {
        Operation { class: Class::Read, name, is_write: false, shares_permit: false }
    }

    /// The same operation as a step that ends before another one, which has a permit for both.
    pub(crate) fn within_permit(self) -> Operation {
        Operation { shares_permit: true, ..self }
    }

    /// An operation that writes records.
    pub(crate) fn write(name: &'static str) -> Operation {
        Operation { class: Class::Write, name, is_write: true, shares_permit: false }
    }
}

/// The router. [`crate::service::server::serve`] serves it on a port, [`crate::service::server::in_process`]
/// within this process.
#[derive(Debug)]
pub struct Router {
    pub(crate) placement: Arc<Placement>,
    pub(crate) fanout: Fanout,
    pub(crate) admission: Admission,
    forecasts: Forecasts,
    pub(crate) ports: Ports,
    pub(crate) metrics: Metrics,
    pub(crate) tenants: Tenants,
    pub(crate) ids: RequestIds,
    pub(crate) random: Arc<RandomSource>,
    pub(crate) server_files: ServerFiles,
    pub(crate) models: Models,
    pub(crate) snapshots: Option<Arc<dyn SnapshotCatalogue>>,
    pub(crate) fields: FieldChecker,
    pub(crate) moments: super::moment_queue::MomentQueue,
    /// The collections with duplicate keys that the log already mentions.
    pub(crate) logged_duplicates: parking_lot::Mutex<BTreeSet<CollectionId>>,
    pub(crate) slow_queries: SlowQueries,
    deadline_default: Duration,
    is_draining: watch::Sender<bool>,
    pub(crate) monitor: Arc<NodeMonitor>,
    pub(crate) reports: ReportCollector,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) running: Arc<RunningRequests>,
    _tasks: [AbortOnDrop<()>; 4],
}

struct AdmittedRequest<'a> {
    permit: Option<Permit<'a>>,
    forecast: Option<ForecastEntry<'a>>,
    query: ObservedQuery<'a>,
    /// The collection of a read or a write.
    collection: Option<String>,
}

impl Router {
    /// Creates a router and starts the task that follows the placement map. The router is ready when the
    /// first node has sent a map. Must be called within a tokio runtime. `inproc` connects to the node of
    /// this process; the metrics are registered in `page`.
    ///
    /// # Errors
    /// If `page` already contains a router's metrics.
    pub fn start(
        options: Options,
        inproc: Option<NodeChannel>,
        page: impl Into<MetricsPage>,
    ) -> Result<Arc<Router>, prometheus::Error> {
        let ports = Ports::new(options.bounds.clone())?;
        ports.budget().set_process_limit(options.memory_bytes);
        let page = page.into();
        ports.collectors().into_iter().try_for_each(|collector| page.register(collector))?;
        let tenant_metrics = TenantMetrics::new(page.registry())?;
        let metrics = Metrics::new(page)?;
        let pool = Arc::new(Pool::new(inproc, options.trust.clone()));
        let random = Arc::new(RandomSource::new(options.seed));
        let cluster = Arc::new(ClusterIdentity::new(pool.clone()));
        let placement =
            Arc::new(Placement::new(pool.clone(), cluster.clone(), options.nodes.clone(), random.clone()));
        let monitor = Arc::new(NodeMonitor::new(pool.clone(), cluster, placement.clone()));
        let Options { limits, deadline_default, deadline_max, .. } = options;
        let traffic = Arc::new(Traffic::default());
        let running = Arc::new(RunningRequests::new(ports.budget().running.clone()));
        let tasks = [
            tokio::spawn(traffic.clone().publish(pool.clone(), placement.clone())),
            tokio::spawn(placement.clone().follow()),
            tokio::spawn(monitor.clone().run()),
            tokio::spawn(running.clone().exchange(pool.clone(), placement.clone())),
        ];
        Ok(Arc::new(Router {
            _tasks: tasks.map(AbortOnDrop),
            reports: ReportCollector::new(pool.clone(), monitor.clone()),
            fanout: Fanout::new(
                pool,
                placement.clone(),
                monitor.clone(),
                metrics.clone(),
                random.clone(),
                options.attempt_timeout,
                options.zone.clone(),
            ),
            ids: RequestIds::new(random.clone()),
            random,
            server_files: options.server_files,
            models: options.models,
            snapshots: options.snapshots,
            fields: FieldChecker::default(),
            moments: Default::default(),
            logged_duplicates: parking_lot::Mutex::default(),
            slow_queries: SlowQueries::new(options.slow_query, traffic.clone()),
            traffic,
            running,
            monitor,
            placement,
            admission: Admission::new(limits, deadline_default, deadline_max, metrics.queues.clone()),
            forecasts: Forecasts::default(),
            ports,
            metrics,
            tenants: Tenants::new(options.hub, tenant_metrics),
            deadline_default,
            is_draining: watch::Sender::new(false),
        }))
    }

    /// The router's copy of the placement map.
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// Replaces the limits on requests and connections.
    pub fn set_limits(&self, limits: Limits, bounds: PortLimits) {
        self.admission.set_limits(limits);
        self.ports.set(bounds);
    }

    /// Sets the time after which a request is logged as slow; zero disables this.
    pub fn set_slow_query(&self, time: Duration) {
        self.slow_queries.set_threshold(time);
    }

    /// Waits until the router has a placement map.
    ///
    /// # Errors
    /// `UNAVAILABLE` if no map arrives within `time`.
    pub async fn ready(&self, time: Duration) -> Result<(), Status> {
        self.placement.wait_for_first_map(Deadline::after(time)).await.map(drop)
    }

    /// Ends open streams, which would otherwise keep the server running.
    pub(crate) fn drain(&self) {
        self.is_draining.send_replace(true);
    }

    /// Receives `true` when the router shuts down.
    pub(crate) fn draining(&self) -> watch::Receiver<bool> {
        self.is_draining.subscribe()
    }

    /// Identifies the caller of a request.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if the caller needs a tenant and has none.
    pub(crate) fn scope<M>(&self, request: &Request<M>) -> Result<Scope, Status> {
        Scope::new(request.extensions(), self.tenants.settings.as_ref())
    }

    /// Counts a request against the rate limit of its tenant.
    pub(crate) async fn enter_tenant(&self, scope: &Scope, deadline: Deadline) -> Result<(), Status> {
        self.tenants.count_request(Arrival::New, scope.member(), &self.fanout, deadline).await
    }

    /// Counts a call against the rate limit of its tenant, and waits for its permit. Limits reject only a
    /// new request, not its further steps.
    async fn admit(
        &self,
        scope: &Scope,
        operation: Operation,
        collection: Option<&str>,
        deadline: Deadline,
    ) -> Result<(Option<Permit<'_>>, Option<ForecastEntry<'_>>), Status> {
        let acquire = |arrival| async move {
            if let member @ Some(_) = scope.member() {
                self.tenants.count_request(arrival, member, &self.fanout, deadline).await?;
            }
            if operation.shares_permit {
                return Ok((None, None));
            }
            let forecast = collection.map(|collection| {
                let kind = (RequestAccount::current_owner(), operation.name, collection);
                self.forecasts.start(kind, deadline.remaining(), arrival == Arrival::New)
            });
            let forecast = forecast.transpose()?;
            Ok((Some(self.admission.acquire_as(arrival, operation.class, deadline).await?), forecast))
        };
        let Some(steps) = scope.steps() else { return acquire(Arrival::New).await };
        // The other steps wait for the result of the first one, and then continue together.
        let mut first_permit = None;
        let admission = steps.admission.get_or_init(|| {
            Box::pin(async {
                first_permit = Some(acquire(Arrival::New).await?);
                Ok(())
            })
        });
        admission.await.clone()?;
        match first_permit {
            Some(permit) => Ok(permit),
            None => acquire(Arrival::Admitted).await,
        }
    }

    /// Binds a step to the collection that its name had at the start of the request. Does nothing for a
    /// single call.
    pub(crate) async fn bind(
        &self,
        scope: &Scope,
        message: &mut dyn ScopedRequest,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let Some(steps) = scope.steps().filter(|_| message.resolves_alias()) else { return Ok(()) };
        let Some(name) = message.collection_name_mut() else { return Ok(()) };
        match self.placement.map() {
            Some(map) => steps.bind(name, &map),
            None => steps.bind(name, &Box::pin(self.placement.wait_for_map(deadline)).await?),
        }
    }

    /// Rewrites a status for the caller (collection names without the tenant) and counts refusals caused by a
    /// tenant's limit.
    pub(crate) fn status_for_caller(&self, scope: &Scope, status: Status) -> Status {
        self.tenants.record_rejection(scope.member(), &status);
        scope.localize_status(status)
    }

    /// Converts the coverage of a response to the read `operation` to its wire form.
    ///
    /// # Errors
    /// If no partition answered.
    pub(crate) fn finish_coverage(
        &self,
        operation: &'static str,
        coverage: CoverageBuilder,
    ) -> Result<Coverage, Status> {
        let is_partial = coverage.is_partial();
        let coverage = coverage.finish()?;
        if is_partial {
            self.metrics.partial_responses.with_label_values(&[operation]).inc();
        }
        Ok(coverage)
    }

    /// Returns a warning for each of `fields` that neither the schema nor any record has, and for implausible
    /// conditions.
    pub(crate) async fn field_warnings(
        &self,
        placement: &PinnedPlacement,
        options: &ReadOptions,
        deadline: Deadline,
        fields: &RequestFields<'_>,
    ) -> Vec<String> {
        // The names of the fields in other records are data, too.
        let UncheckedFields { to_search, mut warnings } = match options.restriction {
            None => self.fields.unchecked(placement, fields),
            Some(_) => UncheckedFields::default(),
        };
        if !to_search.is_empty() {
            // Boxed, because most requests need no calls.
            let search = Box::pin(self.fields.search(&self.fanout, placement, options, deadline, to_search));
            warnings.extend(search.await);
        }
        warnings.extend(fields.datetime_warning(&placement.spec));
        warnings.extend(fields.pattern_warning());
        warnings
    }

    /// Counts one message of a stream as a request of its tenant. The rate limit can reject the first
    /// message, and delays the others.
    pub(crate) async fn count_message(&self, scope: &Scope, arrival: Arrival) -> Result<(), Status> {
        match arrival {
            Arrival::New => {
                let deadline = Deadline::after(self.deadline_default);
                self.tenants.count_request(arrival, scope.member(), &self.fanout, deadline).await
            }
            Arrival::Admitted => {
                self.tenants.count_message(scope.member(), &self.fanout, self.deadline_default).await
            }
        }
    }

    /// Runs a request that needs no decoding: see [`Router::run_as`].
    pub(crate) async fn run<'a, M: ScopedRequest, T: ScopedResponse, F>(
        &'a self,
        operation: Operation,
        request: Request<M>,
        work: impl FnOnce(&'a Router, M, Deadline) -> F + Send,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let deadline = self.deadline(request.metadata());
        let scope = self.identify(operation, request.extensions()).await?;
        let unchanged: Decoder<M, M> = |message, _| Ok((message, None));
        self.run_as(operation, &scope, request.into_inner(), deadline, unchanged, work)
            .await
            .map(Response::new)
    }

    /// Like [`Router::scope`], but counts a rejection in the metrics of the operation.
    pub(crate) async fn identify(
        &self,
        operation: Operation,
        extensions: &Extensions,
    ) -> Result<Scope, Status> {
        match Scope::new(extensions, self.tenants.settings.as_ref()) {
            Ok(scope) => Ok(scope),
            rejection => self.metrics.measure(operation.name, std::future::ready(rejection)).await,
        }
    }

    /// Runs one request: checks the caller's rights, waits for admission, decodes the message, enforces the
    /// deadline and records metrics.
    pub(crate) async fn run_as<'a, M: ScopedRequest, R: ScopedRequest, T: ScopedResponse, F>(
        &'a self,
        operation: Operation,
        scope: &Scope,
        mut message: M,
        deadline: Deadline,
        decode: Decoder<M, R>,
        work: impl FnOnce(&'a Router, R, Deadline) -> F + Send,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let Operation { class, is_write, .. } = operation;
        let started = recent_time();
        let audited_collection = scope.audited_collection(&message);
        let mut response = None;
        let steps = async {
            let mut admitted = self.begin(operation, scope, &mut message, started, deadline).await?;
            let (mut request, _memory) =
                admitted.query.check(decode(message, scope.restriction())).map_err(|status| {
                    self.rejection(admitted.collection.as_deref().filter(|_| is_write), status)
                })?;
            self.prepare(&mut admitted, class, scope, &mut request, deadline).await?;
            // Boxed: each future around it would otherwise copy it once or twice.
            let mut result = deadline.enforce(Box::pin(work(self, request, deadline))).await;
            admitted.query.finish(&mut result);
            response =
                Some(result.map_err(|status| if is_write { self.write_error(status) } else { status })?);
            admitted.collection.map_or(Ok(()), |collection| self.finish_on(collection, class, scope, started))
        };
        self.record_outcome(operation, scope, started, audited_collection, pin!(steps)).await?;
        response
            .map(|response| scope.localize_response(response))
            .ok_or_else(|| Status::internal("no response"))
    }

    /// The steps before the decoding. Like [`Router::prepare`], they are compiled once for all methods.
    async fn begin(
        &self,
        operation: Operation,
        scope: &Scope,
        message: &mut dyn ScopedRequest,
        started: Instant,
        deadline: Deadline,
    ) -> Result<AdmittedRequest<'_>, Status> {
        scope.authorize(message)?;
        let collection = match (operation.class, message.target()) {
            (Class::Read | Class::Write, RequestTarget::Collection(name)) => Some(name.to_owned()),
            _ => None,
        };
        let mut query = self.slow_queries.observe(scope.label_request(operation.name, message), started);
        let (permit, forecast) =
            query.check(self.admit(scope, operation, collection.as_deref(), deadline).await)?;
        RequestAccount::set_stage("decode");
        Ok(AdmittedRequest { permit, forecast, query, collection })
    }

    /// The steps between the decoding and the work.
    async fn prepare<'a>(
        &'a self,
        admitted: &mut AdmittedRequest<'a>,
        class: Class,
        scope: &Scope,
        request: &mut dyn ScopedRequest,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let AdmittedRequest { permit, forecast, query, .. } = admitted;
        query.set_request(request);
        RequestAccount::set_stage("execute");
        query.check(self.bind(scope, request, deadline).await)?;
        query.check(self.create_if_missing(scope, request, deadline).await)?;
        if let Some((name, position)) = request.awaited_position() {
            // Other requests must not wait for a sync that lags.
            *permit = None;
            *forecast = None;
            query.check(Box::pin(self.await_position(name, position, deadline)).await)?;
            *permit = Some(query.check(self.admission.acquire_as(Arrival::Admitted, class, deadline).await)?);
        }
        Ok(())
    }

    /// Returns the error for an invalid message. A write reports a missing collection first.
    fn rejection(&self, written: Option<&str>, status: Status) -> Status {
        match written.zip(self.placement.map()) {
            Some((name, map)) if map.resolve(name).is_none() && map.template_of(name).is_none() => {
                ApiError::NotFound("collection", name.to_owned()).into()
            }
            _ => status,
        }
    }

    /// Ends a successful read or write.
    fn finish_on(
        &self,
        mut collection: String,
        class: Class,
        scope: &Scope,
        started: Instant,
    ) -> Result<(), Status> {
        self.metrics.record_collection(split_moment(&collection).0, class.name(), recent_time() - started);
        // A read restarts by name, so it may have read a new collection with the same name.
        if class == Class::Read
            && let Some(steps) = scope.steps()
            && let Some(map) = self.placement.map()
        {
            steps.bind(&mut collection, &map)?;
        }
        Ok(())
    }

    /// Runs a request, and records it in the metrics and in the audit log. Not generic, so that all methods
    /// share its code.
    async fn record_outcome(
        &self,
        operation: Operation,
        scope: &Scope,
        started: Instant,
        audited_collection: Option<String>,
        request: Pin<&mut (dyn Future<Output = Result<(), Status>> + Send + '_)>,
    ) -> Result<(), Status> {
        let payer = (scope.member().is_some() || self.models.list().next().is_some())
            .then(|| Payer::Request(scope.for_steps()));
        let result = self.metrics.measure(operation.name, paid_by(payer, request)).await;
        let result = result.map_err(|status| self.status_for_caller(scope, status));
        match operation.class {
            Class::Read => self.traffic.reads.record(recent_time() - started, &result),
            Class::Write => self.traffic.writes.record(recent_time() - started, &result),
            Class::System | Class::Background => {}
        }
        let code = result.as_ref().err().map_or(Code::Ok, Status::code);
        scope.audit_outcome(audited_collection.as_deref(), code);
        result
    }

    /// Admits and runs one part of a stream, with the default deadline.
    pub(crate) async fn run_part<T, F>(&self, work: impl FnOnce(Deadline) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.run_part_until(Deadline::after(self.deadline_default), work).await
    }

    /// Admits and runs one part of a stream, with the given deadline.
    pub(crate) async fn run_part_until<T, F>(
        &self,
        deadline: Deadline,
        work: impl FnOnce(Deadline) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let query = self.slow_queries.observe_part();
        let result = self.run_unobserved_part(deadline, work).await;
        query.finish_with(result.as_ref().map(|_| None));
        result
    }

    /// Like [`Router::run_part_until`], for a caller that logs a slow part itself.
    pub(crate) async fn run_unobserved_part<T, F: Future<Output = Result<T, Status>>>(
        &self,
        deadline: Deadline,
        work: impl FnOnce(Deadline) -> F,
    ) -> Result<T, Status> {
        let _permit = self.admission.acquire(Class::Background, deadline).await?;
        RequestAccount::set_stage("execute");
        deadline.enforce(work(deadline)).await
    }

    /// Runs a whole stream of writes and records its metrics. Enforces the caller's deadline, if there is
    /// one. The parts of the stream are admitted one by one.
    pub(crate) async fn run_stream<T>(
        &self,
        operation: &'static str,
        metadata: &MetadataMap,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let measured = self.metrics.measure(operation, async {
            let result = match self.admission.requested(metadata) {
                Some(deadline) => deadline.enforce(work).await,
                None => work.await,
            };
            result.map_err(|status| self.write_error(status))
        });
        measured.await.map(Response::new)
    }

    /// Returns the error of a write for the caller. Before the first placement map, the router has sent no
    /// write to a node.
    fn write_error(&self, status: Status) -> Status {
        if self.placement.map().is_some() { with_unknown_outcome(status) } else { status }
    }

    /// The deadline of a request: the caller's `grpc-timeout`, or the default.
    pub(crate) fn deadline(&self, metadata: &MetadataMap) -> Deadline {
        self.admission.deadline(metadata)
    }
}
