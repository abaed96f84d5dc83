//! Health and latency of the nodes, as this router measures them.
//!
//! After [`FAILURES_MAX`] failures in a row (broken connections or timeouts) a node's **circuit** opens for a
//! short time, with jitter. The time grows with each further failure. The router calls a node with an open
//! circuit last. When the time is over, one call at a time may probe the node, and any response closes the
//! circuit. A circuit never causes a refusal: it only orders the replicas.
//!
//! The latency is an exponentially smoothed average. It decays with age, so that the router tries a slow node
//! again later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::nodes::metrics::Metrics;
use crate::nodes::random::RandomSource;

/// Consecutive failures that open a circuit.
pub(crate) const FAILURES_MAX: u32 = 3;
/// How long a circuit stays open: the first time, and at most.
const OPEN_DURATION: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// A probe without a response after this time counts as lost.
const PROBE_MAX: Duration = Duration::from_secs(2);
/// Weight of the newest latency in the smoothed average.
const SMOOTHING_FACTOR: f64 = 0.2;
/// Half-life of a measured latency.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Maximum number of nodes with stored measurements.
const NODES_MAX: usize = 4_096;

/// Health and latency of all nodes.
#[derive(Debug)]
pub(crate) struct Health {
    nodes: Mutex<HashMap<NodeId, Circuit>>,
    random: Arc<RandomSource>,
    metrics: Metrics,
}

impl Health {
    /// Creates an empty state: every node counts as healthy.
    pub(crate) fn new(random: Arc<RandomSource>, metrics: Metrics) -> Health {
        Health { nodes: Mutex::default(), random, metrics }
    }

    /// Whether `node` has a closed circuit, or may be probed now.
    pub(crate) fn is_available(&self, node: NodeId, now: Instant) -> bool {
        self.nodes.lock().get(&node).is_none_or(|circuit| circuit.allows_call(now))
    }

    /// Records the start of a call to `node`. After the open time of a circuit this call is the probe.
    pub(crate) fn record_call(&self, node: NodeId, now: Instant) {
        if let Some(circuit) = self.nodes.lock().get_mut(&node) {
            circuit.on_call(now);
        }
    }

    /// Records a response from `node` after `time`. A refusal has no `time`, because it does not measure the
    /// latency.
    pub(crate) fn record_response(&self, node: NodeId, time: Option<Duration>, now: Instant) {
        self.with(node, |circuit| circuit.on_response(time, now));
    }

    /// Records a failed connection to `node`, or a timeout.
    pub(crate) fn record_failure(&self, node: NodeId, now: Instant) {
        if self.with(node, |circuit| circuit.on_failure(now, &self.random)) {
            self.metrics.circuit_opens.inc();
            tracing::warn!(node = node.0, "node does not respond: it is called last for a while");
        }
    }

    /// Returns the smoothed latency of `node`, or zero without measurements.
    pub(crate) fn latency(&self, node: NodeId, now: Instant) -> Duration {
        self.nodes.lock().get(&node).map_or(Duration::ZERO, |circuit| circuit.latency(now))
    }

    /// Whether a call to `node` has succeeded after this time.
    pub(crate) fn has_served_since(&self, node: NodeId, time: Instant) -> bool {
        self.nodes.lock().get(&node).and_then(|circuit| circuit.latency).is_some_and(|(_, at)| at > time)
    }

    fn with<T>(&self, node: NodeId, change: impl FnOnce(&mut Circuit) -> T) -> T {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= NODES_MAX && !nodes.contains_key(&node) {
            nodes.clear();
        }
        change(nodes.entry(node).or_default())
    }
}

/// The state of one node. Pure: the caller passes in the time and the random numbers.
#[derive(Debug, Default)]
struct Circuit {
    failures: u32,
    opened: u32,
    open_until: Option<Instant>,
    probe: Option<Instant>,
    latency: Option<(f64, Instant)>,
}

impl Circuit {
    fn allows_call(&self, now: Instant) -> bool {
        let Some(until) = self.open_until else { return true };
        let is_probed = self.probe.is_some_and(|since| now.saturating_duration_since(since) < PROBE_MAX);
        now >= until && !is_probed
    }

    fn on_call(&mut self, now: Instant) {
        if self.open_until.is_some() && self.allows_call(now) {
            self.probe = Some(now);
        }
    }

    fn on_response(&mut self, time: Option<Duration>, now: Instant) {
        *self = Circuit { latency: self.latency, ..Circuit::default() };
        if let Some(time) = time {
            let new = time.as_secs_f64();
            let smooth = self.latency.map_or(new, |(old, _)| old + (new - old) * SMOOTHING_FACTOR);
            self.latency = Some((smooth, now));
        }
    }

    /// Records a failure. Returns whether it opened the circuit.
    fn on_failure(&mut self, now: Instant, random: &RandomSource) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.probe = None;
        let is_open = self.open_until.is_some_and(|until| now < until);
        if self.failures < FAILURES_MAX || is_open {
            return false;
        }
        let open_time = OPEN_DURATION.0.saturating_mul(1 << self.opened.min(10)).min(OPEN_DURATION.1);
        self.opened += 1;
        self.open_until = Some(now + random.jitter(open_time));
        true
    }

    fn latency(&self, now: Instant) -> Duration {
        let Some((smooth, since)) = self.latency else { return Duration::ZERO };
        let age = now.saturating_duration_since(since).as_secs_f64() / HALF_LIFE.as_secs_f64();
        Duration::from_secs_f64(smooth * 0.5f64.powf(age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, millis: u64) -> Instant {
        start + Duration::from_millis(millis)
    }

    #[test]
    fn circuit_opens_after_consecutive_failures() {
        let start = Instant::now();
        let random = RandomSource::new(Some(1));
        let mut circuit = Circuit::default();
        assert!(!circuit.on_failure(start, &random) && !circuit.on_failure(start, &random));
        circuit.on_response(None, start);
        assert!(!circuit.on_failure(start, &random) && !circuit.on_failure(start, &random));
        assert!(circuit.allows_call(start));
        assert!(circuit.on_failure(start, &random));
        assert!(
            !circuit.allows_call(start) && !circuit.on_failure(start, &random),
            "the circuit is already open"
        );
        circuit.on_response(None, start);
        assert!(circuit.allows_call(start));
    }

    #[test]
    fn failed_probe_extends_open_time() {
        let start = Instant::now();
        let random = RandomSource::new(Some(1));
        let mut circuit = Circuit::default();
        let mut now = start;
        let mut spans = Vec::new();
        for _ in 0..FAILURES_MAX {
            circuit.on_failure(now, &random);
        }
        for _ in 0..8 {
            let until = circuit.open_until.unwrap();
            spans.push(until - now);
            assert!(!circuit.allows_call(until - Duration::from_millis(1)));
            now = until;
            assert!(circuit.allows_call(now));
            circuit.on_call(now);
            assert!(!circuit.allows_call(now), "one probe at a time");
            assert!(circuit.allows_call(now + PROBE_MAX), "a lost probe does not block the next one");
            assert!(circuit.on_failure(now, &random));
        }
        assert!(spans[0] >= OPEN_DURATION.0 / 2 && spans[0] <= OPEN_DURATION.0);
        assert!(spans[7] > OPEN_DURATION.1 / 2 - Duration::from_millis(1) && spans[7] <= OPEN_DURATION.1);
    }

    #[test]
    fn latency_is_smoothed_and_decays() {
        let start = Instant::now();
        let mut circuit = Circuit::default();
        assert_eq!(circuit.latency(start), Duration::ZERO);
        let millis = Duration::from_millis;
        circuit.on_response(Some(millis(100)), start);
        circuit.on_response(Some(millis(200)), start);
        circuit.on_response(None, start);
        assert_eq!(circuit.latency(start), millis(120));
        assert_eq!(circuit.latency(after(start, 10_000)), millis(60));
        assert!(circuit.latency(after(start, 200_000)) < millis(1));
    }
}
