//! Decides whether this node is much slower than most others. It then hands over its leaderships, so that it
//! only follows, which delays no write.
//!
//! Each node measures its CPU, its disk and its network, and the [contacts](super::contacts) exchange the
//! results. Only a comparison counts: under overload all nodes are slow, and a new leader would not help.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_env::memory;
use flotilla_log::{Lanes, LogStats};
use flotilla_meta::MetaGroup;
use flotilla_model::ids::NodeId;
use flotilla_model::placement::NodeKind;
use flotilla_proto::peer::NodeSpeed;
use flotilla_raft::peers::Peers;

use crate::partition::registry::Registry;

/// No multiple of 100 ms, the period in which a CPU limit pauses a process.
const TICK: Duration = Duration::from_millis(470);
/// Weight of the newest measurement.
const SMOOTHING_FACTOR: f64 = 0.3;
/// A node is slow if the others are faster by this factor.
const SLOWDOWN_MIN: f64 = 4.0;
/// A process lacks CPU time if its timers are this late on average, in seconds.
const LATENESS_MIN: f64 = 0.015;
/// Nodes with less CPU time per second are too slow to relieve another one.
const CPUS_MIN: f64 = 0.1;
/// A machine is crowded if its threads get a smaller share of a processor.
const CROWDED_SHARE: f64 = 0.75;
/// Smaller differences between syncs and between round trips do not count, in microseconds.
const SYNC_MICROS_MIN: f64 = 10_000.0;
const ROUND_TRIP_MICROS_MIN: f64 = 5_000.0;
/// The same for the syncs of a process that lacks CPU time. Its pauses also prolong them.
const LATE_SYNC_MICROS_MIN: f64 = 200_000.0;
/// The number of round trips to each node that count.
const ROUND_TRIPS_MAX: usize = 12;
/// The number of ticks with a symptom must exceed that of the others by this number.
const EVIDENCE_MIN: u32 = 10;
/// A node stays slow for this time after its last symptom: the first time, and at most.
const HOLD: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(1_920));

/// Returns the CPU time per second that the process could get. On a crowded machine, the nodes with little
/// work are punctual, but they would get no more than a late one.
fn available_cpus(used: f64, limit: f64, is_late: bool, processor_share: f64) -> f64 {
    match processor_share {
        _ if is_late => used,
        ..CROWDED_SHARE => used.max(processor_share.min(limit)),
        _ => limit,
    }
}

/// Returns why `own` is much slower than most of the `others`. `is_late`: the process lacks CPU time.
fn find_symptom(own: &NodeSpeed, is_late: bool, is_copying: bool, others: &[NodeSpeed]) -> Option<String> {
    let most = |is_faster: &dyn Fn(&NodeSpeed) -> bool| {
        others.iter().filter(|other| is_faster(other)).count() * 2 > others.len()
    };
    let is_shorter =
        |other: u64, own: u64, margin: f64| other > 0 && own as f64 > other as f64 * SLOWDOWN_MIN + margin;
    let is_nearer = |other: &NodeSpeed| {
        !is_late && is_shorter(other.round_trip_micros, own.round_trip_micros, ROUND_TRIP_MICROS_MIN)
    };
    let sync_margin = if is_late { LATE_SYNC_MICROS_MIN } else { SYNC_MICROS_MIN };
    let has_more_cpus = |other: &NodeSpeed| other.cpus >= CPUS_MIN.max(own.cpus * SLOWDOWN_MIN);
    // The syncs of a node with much more data take longer on the same disk.
    let writes_as_much = |other: &NodeSpeed| other.log_bytes_per_second * 2 >= own.log_bytes_per_second;
    let symptom = if is_late && !is_copying && most(&has_more_cpus) {
        format!("its CPU is slow: it gets {:.2} cores", own.cpus)
    } else if most(&|other| {
        is_shorter(other.sync_micros, own.sync_micros, sync_margin) && writes_as_much(other)
    }) {
        format!("its disk is slow: a sync of the log takes {} ms", own.sync_micros / 1_000)
    } else if !is_copying && most(&is_nearer) {
        format!("its network is slow: a call to the nearest node takes {} ms", own.round_trip_micros / 1_000)
    } else {
        return None;
    };
    Some(symptom)
}

/// Turns symptoms into a state that does not flap.
#[derive(Debug, Default)]
struct SlowState {
    evidence: u32,
    /// Empty: the node is not slow.
    reason: String,
    /// The time of the last symptom of a slow node, and how long it counts.
    hold: Option<(Instant, Duration)>,
}

impl SlowState {
    fn update(&mut self, symptom: Option<String>, now: Instant) {
        let Some(symptom) = symptom else {
            self.evidence = self.evidence.saturating_sub(1);
            if self.hold.is_some_and(|(at, hold)| now - at > hold) {
                self.reason.clear();
            }
            return;
        };
        self.evidence = EVIDENCE_MIN.min(self.evidence + 1);
        if self.evidence < EVIDENCE_MIN {
            return;
        }
        // A follower can be free of the symptoms that return with the leaderships.
        let hold = match self.hold {
            Some((_, hold)) if !self.reason.is_empty() => hold,
            Some((at, hold)) if now - at < hold + HOLD.1 => HOLD.1.min(hold * 2),
            _ => HOLD.0,
        };
        self.hold = Some((now, hold));
        self.reason = symptom;
    }
}

/// The recent round trips to each other node, in microseconds.
#[derive(Debug, Default)]
struct RoundTrips(BTreeMap<NodeId, VecDeque<u64>>);

impl RoundTrips {
    /// Adds the latest ones, and returns the time that a third of the calls to the nearest node need. The
    /// queue of a slow link is empty between two bursts, so the minimum hides it. A mean would follow single
    /// pauses.
    fn update(&mut self, latest: &BTreeMap<NodeId, u64>) -> u64 {
        self.0.retain(|node, _| latest.contains_key(node));
        let typical = latest.iter().map(|(node, micros)| {
            let recent = self.0.entry(*node).or_insert_with(|| vec![0; ROUND_TRIPS_MAX].into());
            recent.pop_front();
            recent.push_back(*micros);
            *Vec::from(recent.clone()).select_nth_unstable(ROUND_TRIPS_MAX * 2 / 3).1
        });
        typical.min().unwrap_or(0)
    }
}

/// The counters of the process at one time.
struct SpeedSample {
    at: Instant,
    cpu_seconds: f64,
    log: LogStats,
}

impl SpeedSample {
    fn take(lanes: &Lanes) -> SpeedSample {
        SpeedSample { at: clock::now(), cpu_seconds: memory::cpu_seconds(), log: lanes.stats() }
    }
}

fn smooth(mean: &mut f64, value: f64) -> f64 {
    *mean += (value - *mean) * SMOOTHING_FACTOR;
    *mean
}

/// Whether this node sends a whole replica to another one. That loads its link and its CPU, and a new leader
/// would only start the copy again.
fn is_copying(registry: &Registry, peers: &Peers) -> bool {
    let answering = peers.contacts().conditions();
    registry.serving().iter().map(|replica| replica.group()).any(|group| {
        let lacks_all =
            |node| node != peers.node() && answering.contains_key(&node) && group.lag_of(node).is_none();
        group.is_leader() && group.replica_nodes().into_iter().any(lacks_all)
    })
}

/// Runs until the task is aborted.
pub(super) async fn run(registry: Arc<Registry>, peers: Arc<Peers>, meta: Arc<MetaGroup>, lanes: Arc<Lanes>) {
    let [mut lateness, mut used, mut syncs, mut sync_micros, mut bytes] = [0.0; 5];
    let mut round_trips = RoundTrips::default();
    let mut share = 1.0;
    let mut state = SlowState::default();
    let mut last = SpeedSample::take(&lanes);
    let mut limit = memory::cpu_limit();
    for tick in 1..u64::MAX {
        clock::sleep(TICK).await;
        let sample = SpeedSample::take(&lanes);
        let seconds = (sample.at - last.at).max(TICK).as_secs_f64();
        if tick.is_multiple_of(8) {
            limit = memory::cpu_limit();
        }
        // One long pause of the process must not count for many ticks.
        let is_late = smooth(&mut lateness, (seconds - TICK.as_secs_f64()).min(0.2)) > LATENESS_MIN;
        smooth(&mut used, (sample.cpu_seconds - last.cpu_seconds) / seconds);
        smooth(&mut syncs, (sample.log.syncs - last.log.syncs) as f64);
        smooth(&mut sync_micros, (sample.log.sync_micros - last.log.sync_micros) as f64);
        let mut others = peers.contacts().conditions();
        // Read replicas lead nothing, and they are often far away.
        let map = meta.map();
        let can_lead = |id: NodeId| map.node(id).is_some_and(|node| node.role != NodeKind::Replica);
        others.retain(|id, _| *id != peers.node() && can_lead(*id) && can_lead(peers.node()));
        let latest = others.iter().map(|(node, other)| (*node, other.round_trip_micros)).collect();
        let mut own = NodeSpeed {
            cpus: available_cpus(used, limit, is_late, smooth(&mut share, memory::processor_share())),
            sync_micros: if syncs < 0.1 { 0 } else { 1.max((sync_micros / syncs) as u64) },
            log_bytes_per_second: smooth(&mut bytes, (sample.log.bytes - last.log.bytes) as f64 / seconds)
                as u64,
            round_trip_micros: round_trips.update(&latest),
            slow_reason: String::new(),
        };
        let others: Vec<NodeSpeed> = others.into_values().map(|other| other.speed).collect();
        let slow_nodes = others.iter().filter(|other| !other.slow_reason.is_empty()).count();
        let is_minority = (slow_nodes + 1) * 2 <= others.len();
        tracing::trace!(?own, is_late, ?latest, ?others, "speed");
        let was_slow = !state.reason.is_empty();
        // Only a symptom justifies a look at all replicas.
        let symptom = |is_copying| find_symptom(&own, is_late, is_copying, &others);
        let symptom = symptom(false).and_then(|_| symptom(is_copying(&registry, &peers)));
        state.update(symptom.filter(|_| is_minority), sample.at);
        match (was_slow, state.reason.as_str()) {
            (true, "") => tracing::info!("this node is no longer slow"),
            (true, _) | (false, "") => {}
            (false, reason) => tracing::warn!(reason, "this node is slow: handing over its leaderships"),
        }
        own.slow_reason.clone_from(&state.reason);
        peers.contacts().update(peers.node(), |condition| condition.speed = own);
        last = sample;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy() -> NodeSpeed {
        NodeSpeed {
            cpus: 1.0,
            sync_micros: 2_000,
            log_bytes_per_second: 1_000,
            round_trip_micros: 300,
            slow_reason: String::new(),
        }
    }

    #[test]
    fn only_a_difference_from_most_nodes_is_a_symptom() {
        let cases = [
            (NodeSpeed { cpus: 0.1, ..healthy() }, true, "CPU"),
            (NodeSpeed { sync_micros: 20_000, ..healthy() }, false, "disk"),
            (NodeSpeed { round_trip_micros: 40_000, ..healthy() }, false, "network"),
        ];
        for (slow, is_late, part) in cases {
            let symptom = |own, others: &[NodeSpeed]| find_symptom(own, is_late, false, others);
            assert!(symptom(&slow, &[healthy(), healthy()]).unwrap().contains(part));
            assert_eq!(find_symptom(&slow, is_late, true, &[healthy(), healthy()]).is_some(), part == "disk");
            assert_eq!(symptom(&slow, &[healthy(), slow.clone()]), None);
            assert_eq!(symptom(&slow, &[NodeSpeed::default(), NodeSpeed::default()]), None);
            assert_eq!(find_symptom(&healthy(), is_late, false, &[slow.clone(), slow.clone()]), None);
        }
        let busy = NodeSpeed { sync_micros: 20_000, log_bytes_per_second: 10_000, ..healthy() };
        assert_eq!(find_symptom(&busy, false, false, &[healthy(), healthy()]), None);
    }

    #[test]
    fn process_that_lacks_cpu_time_notices_only_very_slow_syncs() {
        let symptom = |sync_micros| {
            find_symptom(&NodeSpeed { sync_micros, ..healthy() }, true, false, &[healthy(), healthy()])
        };
        assert_eq!(symptom(100_000), None);
        assert!(symptom(400_000).unwrap().contains("disk"));
    }

    #[test]
    fn busy_leader_is_not_slow_if_its_followers_are_as_crowded() {
        let is_slow = |used, processor_share| {
            let follower = NodeSpeed { cpus: available_cpus(0.05, 2.0, false, processor_share), ..healthy() };
            let leader = NodeSpeed { cpus: available_cpus(used, 2.0, true, 0.2), ..healthy() };
            find_symptom(&leader, true, false, &[follower.clone(), follower]).is_some()
        };
        assert_eq!([is_slow(0.3, 0.2), is_slow(0.3, 1.0), is_slow(0.03, 0.2)], [false, true, true]);
    }

    #[test]
    fn bursts_on_the_links_to_all_nodes_count_and_single_pauses_do_not() {
        let typical = |is_delayed: fn(u64, u64) -> bool| {
            let mut round_trips = RoundTrips::default();
            let latest =
                |tick| [1, 2].map(|node| (NodeId(node), if is_delayed(tick, node) { 23_000 } else { 300 }));
            (0..40).map(|tick| round_trips.update(&latest(tick).into())).max().unwrap()
        };
        assert_eq!(typical(|tick, node| (tick + node) % 2 == 0), 23_000);
        assert_eq!(typical(|tick, _| tick % 5 == 0), 300);
        assert_eq!(typical(|_, node| node == 1), 300);
    }

    #[test]
    fn slow_state_needs_lasting_symptoms_and_lasts_longer_after_a_relapse() {
        let mut state = SlowState::default();
        let mut now = clock::now();
        let mut is_slow_after = |ticks: u32, has_symptom: bool| {
            for _ in 0..ticks {
                now = now + Duration::from_secs(1);
                state.update(has_symptom.then(|| "slow".to_owned()), now);
            }
            !state.reason.is_empty()
        };
        assert!(!is_slow_after(9, true) && !is_slow_after(9, false) && !is_slow_after(9, true));
        assert!(is_slow_after(1, true) && is_slow_after(60, false) && !is_slow_after(1, false));
        assert!(is_slow_after(10, true) && is_slow_after(120, false) && !is_slow_after(1, false));
    }
}
