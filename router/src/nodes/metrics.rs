//! The router's metrics. The caller provides the registry, so an embedded node and its router share one
//! metrics page.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_port::poll_clock::{precise_time, recent_time};
use flotilla_trace::{LatencyHistograms, MetricsPage};
use futures::FutureExt as _;
use futures::future::Either;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts};
use tonic::Status;

use crate::nodes::node_wait;

/// Operations that may use any replica.
const READS: [&str; 4] = ["get", "search", "scan", "count"];

/// The shared label value of all collections beyond the first [`LABELLED_MAX`].
const OTHER: &str = "other";
/// Maximum number of collections with their own label value.
const LABELLED_MAX: usize = 100;

/// Gauges of the request queues, by class.
#[derive(Clone, Debug)]
pub struct QueueGauges {
    /// Requests that wait for a permit.
    pub waiting: IntGaugeVec,
    /// Requests that run.
    pub running: IntGaugeVec,
}

/// The names that have their own value of a label.
#[derive(Clone, Debug, Default)]
pub(crate) struct LabelValues(Arc<Mutex<BTreeSet<String>>>);

impl LabelValues {
    /// Returns `name` if it is one of the first `max` names.
    pub(crate) fn label<'a>(&self, name: &'a str, max: usize) -> Option<&'a str> {
        let mut names = self.0.lock();
        (names.contains(name) || (names.len() < max && names.insert(name.to_owned()))).then_some(name)
    }
}

/// The router's metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    pub(crate) page: MetricsPage,
    duration: LatencyHistograms,
    operations: IntCounterVec,
    search: LatencyHistograms,
    search_in_router: LatencyHistograms,
    collections: LatencyHistograms,
    labelled: LabelValues,
    /// Waiting and running requests.
    pub queues: QueueGauges,
    /// Retried calls to nodes.
    pub retries: IntCounter,
    /// Hedges: reads sent to a second replica because the first was slow, by operation.
    pub hedges: IntCounterVec,
    /// Hedges that answered before the first replica, by operation.
    pub hedges_won: IntCounterVec,
    /// How often a node's circuit was opened because it did not respond.
    pub circuit_opens: IntCounter,
    /// Responses without all partitions, by operation.
    pub partial_responses: IntCounterVec,
}

impl Metrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// If the page already contains one of the names.
    pub fn new(page: MetricsPage) -> Result<Metrics, prometheus::Error> {
        let metrics = Metrics {
            duration: LatencyHistograms::new(
                "flotilla_operation_duration_seconds",
                "Duration of an operation at the router",
                &["operation"],
            )?,
            operations: IntCounterVec::new(
                Opts::new("flotilla_operations_total", "Operations by gRPC status code"),
                &["operation", "code"],
            )?,
            search: LatencyHistograms::new(
                "flotilla_search_latency_seconds",
                "Duration of a search at the router, including failed searches",
                &[],
            )?,
            search_in_router: LatencyHistograms::new(
                "flotilla_router_search_seconds",
                "Duration of a search at the router without the time that it waits for shard nodes",
                &[],
            )?,
            collections: LatencyHistograms::new(
                "flotilla_collection_duration_seconds",
                "Duration of successful reads and writes, by collection; after the first 100 as `other`",
                &["collection", "class"],
            )?,
            labelled: LabelValues::default(),
            queues: QueueGauges {
                waiting: gauges_by_class("flotilla_request_queue_depth", "Requests that wait for a permit")?,
                running: gauges_by_class("flotilla_requests_running", "Requests that run at the router")?,
            },
            retries: IntCounter::new("flotilla_router_retries_total", "Retried calls to shard nodes")?,
            hedges: counters_by_operation(
                "flotilla_router_hedges_total",
                "Reads sent to a second replica because the first was slow",
            )?,
            hedges_won: counters_by_operation(
                "flotilla_router_hedges_won_total",
                "Hedges that answered before the first replica",
            )?,
            circuit_opens: IntCounter::new(
                "flotilla_router_circuit_opens_total",
                "How often a node was moved to the end of the order because it did not respond",
            )?,
            partial_responses: counters_by_operation(
                "flotilla_router_partial_responses_total",
                "Responses without all partitions, as allowed by the caller",
            )?,
            page,
        };
        let all: [Box<dyn Collector>; 8] = [
            Box::new(metrics.operations.clone()),
            Box::new(metrics.queues.waiting.clone()),
            Box::new(metrics.queues.running.clone()),
            Box::new(metrics.retries.clone()),
            Box::new(metrics.hedges.clone()),
            Box::new(metrics.hedges_won.clone()),
            Box::new(metrics.circuit_opens.clone()),
            Box::new(metrics.partial_responses.clone()),
        ];
        all.into_iter().try_for_each(|collector| metrics.page.register(collector))?;
        let timings = [&metrics.duration, &metrics.search, &metrics.search_in_router, &metrics.collections];
        timings.into_iter().try_for_each(|histograms| metrics.page.register_latencies(histograms))?;
        // Counters start at 0, because a rate over a missing series has no result.
        for counter in [&metrics.hedges, &metrics.hedges_won, &metrics.partial_responses] {
            READS.iter().for_each(|read| drop(counter.with_label_values(&[*read])));
        }
        Ok(metrics)
    }

    /// Runs `work` and records its duration and status code as `operation`.
    pub fn measure<T>(
        &self,
        operation: &'static str,
        work: impl Future<Output = Result<T, Status>>,
    ) -> impl Future<Output = Result<T, Status>> {
        let started = recent_time();
        let is_search = operation == "search";
        // Not an async function: its future would contain `work` twice, before and while it runs.
        let measured = work.inspect(move |result| {
            let duration = precise_time() - started;
            let seconds = duration.as_secs_f64();
            let code = result.as_ref().err().map(|status| format!("{:?}", status.code()));
            self.duration.observe(&[operation], seconds);
            self.operations.with_label_values(&[operation, code.as_deref().unwrap_or("Ok")]).inc();
            if is_search {
                self.search.observe(&[], seconds);
                let in_router = duration.saturating_sub(node_wait::total());
                self.search_in_router.observe(&[], in_router.as_secs_f64());
            }
        });
        // Only the metrics of searches need the time that the request waits for nodes.
        if is_search { Either::Left(node_wait::measure(measured)) } else { Either::Right(measured) }
    }

    /// Records the duration of a successful request on a collection.
    pub fn record_collection(&self, collection: &str, class: &'static str, time: Duration) {
        let label = self.labelled.label(collection, LABELLED_MAX).unwrap_or(OTHER);
        self.collections.observe(&[label, class], time.as_secs_f64());
    }
}

fn counters_by_operation(name: &str, help: &str) -> prometheus::Result<IntCounterVec> {
    IntCounterVec::new(Opts::new(name, help), &["operation"])
}

fn gauges_by_class(name: &str, help: &str) -> prometheus::Result<IntGaugeVec> {
    IntGaugeVec::new(Opts::new(name, help), &["class"])
}
