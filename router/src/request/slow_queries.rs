//! The slow-query log: one line for each request, or part of a stream, that exceeds a time limit.
//!
//! No erasure reaches a log, so a line contains the filter without its values, and no vectors, records or
//! credentials. In each [`INTERVAL`], the first [`LINES_MAX`] slow requests are logged. A last line then
//! contains the number of the others. The logged requests also appear in the summary of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_model::filter::{Filter, text};
use flotilla_port::budget::{RequestAccount, RequestLabel, TRANSFER_STAGE};
use flotilla_port::{poll_clock, schedule};
use flotilla_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::nodes::deadline::now_ms;
use crate::nodes::traffic::Traffic;
use crate::request::scope::{Outcome, ScopedRequest, ScopedResponse};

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

/// A running request, with the parts that its log line contains. Dropping it also writes the line, so that
/// the log contains the requests that are stopped or abandoned.
#[derive(Debug)]
pub(crate) struct ObservedQuery<'a> {
    log: &'a SlowQueries,
    label: Arc<RequestLabel>,
    account: Option<RequestAccount>,
    started: Instant,
    filter: Option<Arc<Filter>>,
    /// Zero if the log is disabled, and after the end of the request.
    threshold: Duration,
    /// Whether the caller needs the execution plan, and not only the log.
    is_explained: bool,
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

    /// Starts to observe the current request, before it waits for its admission.
    pub(crate) fn observe(&self, label: Arc<RequestLabel>, started: Instant) -> ObservedQuery<'_> {
        RequestAccount::set_stage("queue");
        let threshold = Duration::from_millis(self.threshold_ms());
        let account = RequestAccount::current();
        ObservedQuery { log: self, label, account, started, filter: None, threshold, is_explained: false }
    }

    /// Like [`SlowQueries::observe`], for the next part of the current stream.
    pub(crate) fn observe_part(&self) -> ObservedQuery<'_> {
        let progress = RequestAccount::current().and_then(|account| account.progress());
        self.observe(progress.map(|progress| progress.label).unwrap_or_default(), Instant::now())
    }

    /// Returns whether the log may contain another line now. Otherwise, the request is counted for the line
    /// at the end of the interval.
    fn admit_line(&self) -> bool {
        let admission = self.lines.lock().admit(Instant::now());
        if let LineAdmission::FirstOmitted(interval_end) = admission
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let lines = self.lines.clone();
            runtime.spawn(async move {
                tokio::time::sleep_until(interval_end).await;
                let omitted = std::mem::take(&mut lines.lock().omitted);
                tracing::warn!(omitted, "more slow queries were not logged");
            });
        }
        admission == LineAdmission::Write
    }
}

impl Drop for ObservedQuery<'_> {
    fn drop(&mut self) {
        self.end(Code::Cancelled, None);
    }
}

impl ObservedQuery<'_> {
    /// Keeps the filter of the decoded request. Requests the execution plan of a search.
    pub(crate) fn set_request(&mut self, request: &mut dyn ScopedRequest) {
        self.filter = request.filter().cloned();
        if let Some(explain) = request.explain_mut() {
            self.is_explained = *explain;
            *explain |= !self.threshold.is_zero();
        }
    }

    /// Ends the request if one of its first steps has failed.
    pub(crate) fn check<T>(&mut self, result: Result<T, Status>) -> Result<T, Status> {
        result.inspect_err(|status| self.end(status.code(), None))
    }

    /// Logs the request if it was slow. Completes the execution plan, or removes it if the caller did not
    /// request it.
    pub(crate) fn finish<T: ScopedResponse>(self, result: &mut Result<T, Status>) {
        let is_explained = self.is_explained;
        self.finish_with(result.as_ref().map(|response| Some(response.outcome())));
        match result {
            Ok(response) if is_explained => response.add_cost(),
            Ok(response) => response.remove_plan(),
            Err(_) => {}
        }
    }

    /// Like [`ObservedQuery::finish`], without a response.
    pub(crate) fn finish_with(mut self, result: Result<Option<Outcome<'_>>, &Status>) {
        // The log, the last stage and the forecast share this reading.
        poll_clock::precise_time();
        self.end(result.err().map_or(Code::Ok, Status::code), result.ok().flatten());
        RequestAccount::set_stage(TRANSFER_STAGE);
    }

    fn end(&mut self, code: Code, outcome: Option<Outcome<'_>>) {
        let threshold = std::mem::take(&mut self.threshold);
        if !threshold.is_zero()
            && poll_clock::recent_time() - self.started > threshold
            && self.log.admit_line()
        {
            self.log.traffic.record_slow_query(self.write_line(code, outcome.unwrap_or_default()));
        }
    }

    /// Returns the entry for the summary.
    fn write_line(&self, code: Code, outcome: Outcome<'_>) -> v1::SlowQuery {
        let time = self.started.elapsed();
        let label = &self.label;
        // The port drops an abandoned request outside of its account.
        let cost = self.account.clone().map(|account| account.enter(schedule::current_cost));
        let cost = cost.unwrap_or_default();
        let progress = self.account.as_ref().and_then(RequestAccount::progress);
        let stage = progress.map_or("", |progress| progress.longest_stage());
        let filter = self.filter.as_deref().map(filter_text);
        let plan = PlanSummary::new(outcome.plans);
        tracing::warn!(
            operation = label.operation,
            collection = label.collection,
            caller = Some(label.caller_name()).filter(|name| !name.is_empty()),
            tenant = Some(label.tenant()).filter(|name| !name.is_empty()),
            filter,
            time_ms = millis(time),
            code = ?code,
            stage,
            cpu_ms = millis(cost.cpu_time),
            memory_bytes = cost.memory_bytes,
            bytes_read = cost.bytes_read,
            model_tokens = cost.model_tokens,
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
            operation: label.operation.to_owned(),
            collection: label.collection.clone(),
            caller: label.caller_name().to_owned(),
            tenant: label.tenant().to_owned(),
            stage: stage.to_owned(),
            cost: Some(cost.into()),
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

/// Formats the first [`FILTER_CHARS_MAX`] characters of a filter, with `?` for each text and number.
fn filter_text(filter: &Filter) -> String {
    let printed = text::print_start(filter, FILTER_CHARS_MAX);
    let start = printed.strip_suffix("...");
    let mut chars = start.unwrap_or(&printed).chars().peekable();
    let mut shape = String::new();
    let mut is_in_name = false;
    while let Some(char) = chars.next() {
        is_in_name ^= char == '`';
        match char {
            '"' if !is_in_name => {
                while let Some(next) = chars.next().filter(|next| *next != '"') {
                    chars.next_if(|_| next == '\\');
                }
            }
            '-' | '0'..='9' if !is_in_name && (shape.is_empty() || shape.ends_with([' ', '('])) => {
                while chars.next_if(|next| !" ,)".contains(*next)).is_some() {}
            }
            _ => {
                shape.push(char);
                continue;
            }
        }
        shape.push('?');
    }
    shape + start.map_or("", |_| "...")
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
    use flotilla_proto::passed;

    use super::*;
    use crate::RecordRequest;
    use crate::request::record_request::Action;

    struct Explain(bool);

    impl Action for Explain {
        fn explain_mut(&mut self) -> Option<&mut bool> {
            Some(&mut self.0)
        }
    }

    fn search() -> RecordRequest<Explain> {
        RecordRequest::new("docs", Some(Filter::Equal("owner".into(), "ann".into()).into()), Explain(false))
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_request_is_logged_with_its_longest_stage() {
        let log = SlowQueries::new(Duration::ZERO, Arc::default());
        for (threshold_ms, is_logged) in [(0, false), (500, false), (5, true)] {
            log.set_threshold(Duration::from_millis(threshold_ms));
            let request = RequestAccount::new(Arc::default(), INTERVAL).scope(async {
                let label = RequestLabel { operation: "search", collection: "docs".into(), caller: None };
                RequestAccount::set_label(label.into());
                let mut query = log.observe_part();
                query.set_request(&mut search());
                for (stage, time_ms) in [("nearest", 10), ("model", 70), ("fetch", 1_000)] {
                    RequestAccount::set_stage(stage);
                    tokio::time::sleep(Duration::from_millis(time_ms)).await;
                }
            });
            tokio::time::timeout(Duration::from_millis(100), request).await.unwrap_err();
            let logged = log.traffic.take(0).unwrap_or_default().slow_queries;
            assert_eq!(logged.len(), usize::from(is_logged));
            for v1::SlowQuery { operation, collection, filter, code, stage, .. } in logged {
                let expected = ["search", "docs", "owner = ?", "Cancelled", "model"];
                assert_eq!([operation, collection, filter, code, stage], expected);
            }
        }
    }

    #[test]
    fn response_contains_plan_only_on_request() {
        let log = SlowQueries::new(Duration::from_secs(1), Arc::default());
        for explain in [false, true] {
            let mut request = RecordRequest { action: Explain(explain), ..search() };
            let mut query = log.observe_part();
            query.set_request(&mut request);
            assert!(request.action.0);
            let plans = vec![v1::PartitionPlan::default()];
            let mut result = Ok(passed::SearchResponse { plans, ..Default::default() });
            query.finish(&mut result);
            assert_eq!(result.as_ref().unwrap().cost.is_some(), explain);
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
    fn filter_has_no_values() {
        for (filter, expected) in [
            (r#"a1 = "x\"y\\" and `b "2` in (-1.5e-7, 2, "`")"#, r#"a1 = ? and `b "2` in (?, ?, ?)"#),
            (
                "3 < a.0 <= 4 or key = 7 or b ~ 'x*' or c = true",
                "? < a.0 <= ? or key = ? or b ~ ? or c = true",
            ),
            ("within(at, 52.5, 13.4, 100)", "within(at, ?, ?, ?)"),
            (&format!("a = '{}'", "ä".repeat(1_000)), "a = ?..."),
        ] {
            assert_eq!(filter_text(&text::parse(filter).unwrap()), expected);
        }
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
