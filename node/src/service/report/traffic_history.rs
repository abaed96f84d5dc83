//! The recent requests of all routers. The history is only in memory: the other voters have a copy.

use std::collections::{BTreeMap, VecDeque};

use flotilla_proto::shard::{RecordTrafficRequest, RequestCounts};
use flotilla_proto::traffic::{HISTORY_MS, SLOW_QUERIES_MAX, STEP_MS};
use flotilla_proto::v1;

#[derive(Default)]
pub(super) struct TrafficHistory {
    /// By the end of the step. Steps without requests are absent.
    steps: BTreeMap<u64, StepCounts>,
    slow_queries: VecDeque<v1::SlowQuery>,
}

#[derive(Default)]
struct StepCounts {
    reads: RequestCounts,
    writes: RequestCounts,
}

impl TrafficHistory {
    pub fn record(&mut self, request: RecordTrafficRequest, now_ms: u64) {
        let step = self.steps.entry(request.time_ms / STEP_MS * STEP_MS).or_default();
        step.reads.add(&request.reads.unwrap_or_default());
        step.writes.add(&request.writes.unwrap_or_default());
        // Also bounds the history if the clock of a router is ahead. Summaries end a few steps before now.
        self.steps.retain(|time_ms, _| time_ms.abs_diff(now_ms) <= HISTORY_MS + 2 * STEP_MS);
        for query in request.slow_queries {
            self.slow_queries.truncate(SLOW_QUERIES_MAX - 1);
            self.slow_queries.push_front(query);
        }
    }

    pub fn samples(&self) -> Vec<v1::TrafficSample> {
        let samples = self.steps.iter().map(|(time_ms, step)| v1::TrafficSample {
            time_ms: *time_ms,
            reads: Some(step.reads.rate()),
            writes: Some(step.writes.rate()),
        });
        samples.collect()
    }

    pub fn slow_queries(&self) -> Vec<v1::SlowQuery> {
        self.slow_queries.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_adds_up_routers_and_is_bounded() {
        let mut history = TrafficHistory::default();
        for now_ms in (1..1_000).map(|step| step * STEP_MS) {
            for time_ms in [now_ms, now_ms, u64::MAX - now_ms] {
                let reads = Some(RequestCounts { by_latency: vec![3], errors: 0 });
                let slow_queries = vec![v1::SlowQuery::default()];
                history.record(
                    RecordTrafficRequest { time_ms, reads, slow_queries, ..Default::default() },
                    now_ms,
                );
            }
        }
        assert_eq!(history.samples().len(), 153);
        assert!(history.samples().iter().all(|sample| sample.reads.unwrap().per_second == 3.0));
        assert_eq!(history.slow_queries().len(), SLOW_QUERIES_MAX);
    }
}
