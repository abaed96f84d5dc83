//! The slow-query log: one line for each read, and for each write with a filter, that exceeds a time limit.
//!
//! A line contains the filter, which can contain personal data. It contains no vectors, records or
//! credentials. In each [`INTERVAL`], the first [`LINES_MAX`] slow requests are logged. A last line then
//! contains the number of the others. The logged requests also appear in the summary of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_model::filter::{Filter, text};
use flotilla_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::nodes::deadline::now_ms;
use crate::nodes::traffic::Traffic;
use crate::request::scope::{Outcome, RequestTarget, ScopedRequest, ScopedResponse};

/// Maximum number of lines in an [`INTERVAL`].
const LINES_MAX: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of a filter in a line, in characters.
const FILTER_CHARS_MAX: usize = 500;

/// Logs slow requests.
#[derive(Debug)]
pub(crate) struct SlowQueries {
    /// In milliseconds; 0 disables the log.
    threshold: AtomicU64,
    lines: Arc<Mutex<LineCounter>>,
    traffic: Arc<Traffic>,
}

/// A running request, with the parts that its log line contains.
#[derive(Debug)]
pub(crate) struct ObservedQuery {
    operation: &'static str,
    collection: String,
    filter: Option<Arc<Filter>>,
    threshold: Duration,
    /// Whether only the log needs the execution plan, and not the caller.
    hides_plan: bool,
}

impl SlowQueries {
    /// Creates a log of requests that take longer than `threshold`. Zero disables it.
    pub(crate) fn new(threshold: Duration, traffic: Arc<Traffic>) -> SlowQueries {
        SlowQueries { threshold: AtomicU64::new(millis(threshold)), lines: Arc::default(), traffic }
    }

    pub(crate) fn threshold_ms(&self) -> u64 {
        self.threshold.load(Ordering::Relaxed)
    }

    /// Changes the threshold for new requests.
    pub(crate) fn set_threshold(&self, threshold: Duration) {
        self.threshold.store(millis(threshold), Ordering::Relaxed);
    }

    /// Prepares the log line of a request. Requests the execution plan of a search. Returns `None` if the log
    /// is disabled, and for writes without a filter.
    pub(crate) fn observe(
        &self,
        operation: &'static str,
        is_read: bool,
        message: &mut dyn ScopedRequest,
    ) -> Option<ObservedQuery> {
        let threshold = Duration::from_millis(self.threshold_ms());
        if threshold.is_zero() || !(is_read || message.filter().is_some()) {
            return None;
        }
        let RequestTarget::Collection(collection) = message.target() else { return None };
        let collection = collection.to_owned();
        let filter = message.filter().cloned();
        let hides_plan = message.explain_mut().is_some_and(|explain| !std::mem::replace(explain, true));
        Some(ObservedQuery { operation, collection, filter, threshold, hides_plan })
    }

    /// Logs the request if it was slow. Removes the execution plan from the response if the caller did not
    /// request it.
    pub(crate) fn finish<T: ScopedResponse>(
        &self,
        query: ObservedQuery,
        time: Duration,
        result: &mut Result<T, Status>,
    ) {
        if time > query.threshold && self.admit_line() {
            self.traffic.record_slow_query(query.log(time, result.as_ref().map(T::outcome)));
        }
        if let (true, Ok(response)) = (query.hides_plan, result) {
            response.remove_plan();
        }
    }

    /// Returns whether the log may contain another line now. Otherwise, the request is counted for the line
    /// at the end of the interval.
    fn admit_line(&self) -> bool {
        let admission = self.lines.lock().admit(Instant::now());
        if let LineAdmission::FirstOmitted(interval_end) = admission {
            let lines = self.lines.clone();
            tokio::spawn(async move {
                tokio::time::sleep_until(interval_end).await;
                let omitted = std::mem::take(&mut lines.lock().omitted);
                tracing::warn!(omitted, "more slow queries were not logged");
            });
        }
        admission == LineAdmission::Write
    }
}

impl ObservedQuery {
    /// Writes the line, and returns the entry for the summary.
    fn log(&self, time: Duration, result: Result<Outcome<'_>, &Status>) -> v1::SlowQuery {
        let filter = self.filter.as_deref().map(filter_text);
        let code = result.err().map_or(Code::Ok, Status::code);
        let outcome = result.unwrap_or_default();
        let plan = PlanSummary::new(outcome.plans);
        tracing::warn!(
            operation = self.operation,
            collection = self.collection,
            filter,
            time_ms = millis(time),
            code = ?code,
            records = outcome.records,
            partitions = outcome.coverage.map(|coverage| coverage.partitions_total),
            answered = outcome.coverage.map(|coverage| coverage.partitions_answered),
            plan = plan.as_ref().map(|plan| plan.methods.as_str()),
            matches = plan.as_ref().and_then(|plan| plan.matches),
            node_ms = plan.as_ref().map(|plan| plan.node_ms),
            wait_ms = plan.as_ref().map(|plan| plan.wait_ms),
            embed_ms = stage_ms(outcome.stages, "embed"),
            rerank_ms = stage_ms(outcome.stages, "rerank"),
            "slow query"
        );
        v1::SlowQuery {
            time_ms: now_ms(),
            operation: self.operation.to_owned(),
            // The name in a failed request can have any length.
            collection: self.collection.chars().take(FILTER_CHARS_MAX).collect(),
            duration_ms: millis(time),
            code: format!("{code:?}"),
            filter: filter.unwrap_or_default(),
            plan: plan.map(|plan| plan.methods).unwrap_or_default(),
        }
    }
}

/// The execution plans of all partitions.
#[derive(Debug, PartialEq, Eq)]
struct PlanSummary {
    /// The methods of all segments, each once.
    methods: String,
    /// Number of records that match the filter.
    matches: Option<u64>,
    /// Search time on the slowest node.
    node_ms: u64,
    /// Longest wait on a node before the search.
    wait_ms: u64,
}

impl PlanSummary {
    fn new(plans: &[v1::PartitionPlan]) -> Option<PlanSummary> {
        let methods: BTreeSet<&str> =
            plans.iter().flat_map(|plan| plan.plan.split(',')).filter(|name| !name.is_empty()).collect();
        Some(PlanSummary {
            node_ms: plans.iter().map(|plan| plan.micros).max()? / 1_000,
            wait_ms: plans.iter().map(|plan| plan.waited_micros).max()? / 1_000,
            matches: plans.iter().map(|plan| plan.matches).sum(),
            methods: methods.into_iter().collect::<Vec<_>>().join(","),
        })
    }
}

/// Returns the time of the slowest stage of this kind, including its inputs.
fn stage_ms(stages: &[v1::StagePlan], kind: &str) -> Option<u64> {
    stages.iter().filter(|stage| stage.kind == kind).map(|stage| stage.micros / 1_000).max()
}

/// Formats a filter, shortened to [`FILTER_CHARS_MAX`].
fn filter_text(filter: &Filter) -> String {
    let mut text = text::print(filter);
    if let Some((end, _)) = text.char_indices().nth(FILTER_CHARS_MAX) {
        text.truncate(end);
        text.push_str("...");
    }
    text
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Counts the lines of the current interval.
#[derive(Debug, Default)]
struct LineCounter {
    interval_end: Option<Instant>,
    written: u32,
    /// Slow requests without a line that were not reported yet.
    omitted: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineAdmission {
    Write,
    /// The first request without a line. Contains the time for the report.
    FirstOmitted(Instant),
    Omitted,
}

impl LineCounter {
    fn admit(&mut self, now: Instant) -> LineAdmission {
        let current = self.interval_end.filter(|end| now < *end);
        let interval_end = current.unwrap_or(now + INTERVAL);
        if current.is_none() {
            self.interval_end = Some(interval_end);
            self.written = 0;
        }
        if self.written < LINES_MAX {
            self.written += 1;
            return LineAdmission::Write;
        }
        self.omitted += 1;
        if self.omitted == 1 { LineAdmission::FirstOmitted(interval_end) } else { LineAdmission::Omitted }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::action::Change;
    use flotilla_proto::passed;

    use super::*;
    use crate::request::record_request::Action;
    use crate::{RecordRequest, Write};

    struct Explain(bool);

    impl Action for Explain {
        fn explain_mut(&mut self) -> Option<&mut bool> {
            Some(&mut self.0)
        }
    }

    fn search() -> RecordRequest<Explain> {
        RecordRequest::new("docs", Some(Filter::Equal("owner".into(), "ann".into()).into()), Explain(false))
    }

    #[test]
    fn only_reads_and_writes_with_filter_are_observed() {
        let log = SlowQueries::new(Duration::ZERO, Arc::default());
        assert!(log.observe("search", true, &mut search()).is_none());
        log.set_threshold(Duration::from_millis(5));
        let observed = log.observe("search", true, &mut search()).unwrap();
        assert_eq!((observed.collection.as_str(), observed.operation), ("docs", "search"));
        assert_eq!(observed.filter.as_deref().map(filter_text).unwrap(), "owner = \"ann\"");
        assert!(log.observe("get", true, &mut v1::GetRequest::default()).is_some());
        let mut delete = RecordRequest::new("docs", None, Write::new(Change::DeleteMatching));
        assert!(log.observe("delete", false, &mut delete).is_none());
        delete.filter = search().filter;
        assert!(log.observe("delete", false, &mut delete).is_some());
    }

    #[test]
    fn response_contains_plan_only_on_request() {
        let log = SlowQueries::new(Duration::from_secs(1), Arc::default());
        for explain in [false, true] {
            let mut request = RecordRequest { action: Explain(explain), ..search() };
            let query = log.observe("search", true, &mut request).unwrap();
            assert!(request.action.0);
            let plans = vec![v1::PartitionPlan::default()];
            let mut result = Ok(passed::SearchResponse { plans, ..Default::default() });
            log.finish(query, Duration::ZERO, &mut result);
            assert_eq!(result.unwrap().plans.len(), usize::from(explain));
        }
    }

    #[test]
    fn plans_are_summed_up() {
        let plan = |methods: &str, matches, micros| v1::PartitionPlan {
            plan: methods.to_owned(),
            matches,
            micros,
            ..Default::default()
        };
        let summary = PlanSummary::new(&[plan("graph,exact", Some(3), 7_000), plan("exact", Some(4), 9_500)]);
        let expected =
            PlanSummary { methods: "exact,graph".to_owned(), matches: Some(7), node_ms: 9, wait_ms: 0 };
        assert_eq!(summary, Some(expected));
        assert_eq!(PlanSummary::new(&[plan("graph", None, 0)]).unwrap().matches, None);
        assert_eq!(PlanSummary::new(&[]), None);
    }

    #[test]
    fn long_filter_is_shortened() {
        let filter = Filter::Equal("a".into(), "ä".repeat(1_000).into());
        let text = filter_text(&filter);
        assert_eq!(text.chars().count(), FILTER_CHARS_MAX + 3);
        assert!(text.starts_with("a = \"ää") && text.ends_with("ä..."), "{text}");
    }

    #[test]
    fn lines_are_limited_per_interval() {
        let mut lines = LineCounter::default();
        let start = Instant::now();
        let end = start + INTERVAL;
        for _ in 0..LINES_MAX {
            assert_eq!(lines.admit(start), LineAdmission::Write);
        }
        assert_eq!(lines.admit(start), LineAdmission::FirstOmitted(end));
        assert_eq!(lines.admit(start), LineAdmission::Omitted);
        assert_eq!(lines.admit(end), LineAdmission::Write);
        assert_eq!(lines.omitted, 2);
    }
}
