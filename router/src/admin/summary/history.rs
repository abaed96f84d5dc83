//! Merges the copies of the traffic history. Each node lacks the time in which it was down or had no vote.

use std::collections::BTreeMap;

use flotilla_proto::access::Right;
use flotilla_proto::traffic::{HISTORY_MS, SLOW_QUERIES_MAX, STEP_MS};
use flotilla_proto::v1;

use crate::nodes::reports::NodeReports;
use crate::nodes::traffic::DELIVERY_MS;
use crate::request::scope::Scope;

/// Returns all complete steps, including those without requests. Omits the time before the start of the
/// nodes.
pub(super) fn traffic(reports: &NodeReports, now_ms: u64) -> Vec<v1::TrafficSample> {
    let uptimes = reports.all().filter_map(|report| Some(report.resources.as_ref()?.uptime_seconds));
    let Some(uptime_seconds) = uptimes.max() else { return Vec::new() };
    let end_ms = now_ms.saturating_sub(DELIVERY_MS);
    let start_ms =
        end_ms.saturating_sub(uptime_seconds.saturating_add(1).saturating_mul(1_000).min(HISTORY_MS));
    let idle = Some(v1::RequestRate::default());
    let mut steps: BTreeMap<u64, v1::TrafficSample> = (start_ms / STEP_MS + 1..=end_ms / STEP_MS)
        .map(|step| (step, v1::TrafficSample { time_ms: step * STEP_MS, reads: idle, writes: idle }))
        .collect();
    for sample in reports.all().flat_map(|report| &report.traffic) {
        if let Some(step) = steps.get_mut(&(sample.time_ms / STEP_MS))
            && total_rate(sample) > total_rate(step)
        {
            *step = *sample;
        }
    }
    steps.into_values().collect()
}

fn total_rate(sample: &v1::TrafficSample) -> f64 {
    sample.reads.iter().chain(&sample.writes).map(|rate| rate.per_second).sum()
}

/// Returns the slow queries that the caller may see, newest first.
pub(super) fn slow_queries(reports: &NodeReports, scope: &Scope) -> Vec<v1::SlowQuery> {
    let distinct: BTreeMap<_, _> = reports
        .all()
        .flat_map(|report| &report.slow_queries)
        .filter(|query| {
            if query.collection.is_empty() { scope.can_see_all() } else { scope.can_see(&query.collection) }
        })
        .map(|query| ((query.time_ms, query.duration_ms, &query.collection, &query.filter), query))
        .collect();
    let mut queries: Vec<_> = distinct.into_values().rev().take(SLOW_QUERIES_MAX).cloned().collect();
    for query in &mut queries {
        // The filters of other callers can contain personal data.
        if !scope.has_right_on(Right::Admin, &query.collection) {
            query.filter.clear();
        }
        if !scope.can_see_request(&query.caller, &query.tenant, &query.collection) {
            query.caller.clear();
            query.tenant.clear();
        }
        query.collection = scope.local_name(&query.collection).to_owned();
    }
    queries
}
