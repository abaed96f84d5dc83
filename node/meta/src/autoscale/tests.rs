//! Compares the decisions over one simulated day with a golden file, and checks general properties with
//! random loads.

use std::fmt::Write as _;

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::*;

const GIB: u64 = 1 << 30;
/// Seconds between two observations.
const STEP: u64 = 30;
const DAY: u64 = 24 * 3_600;
/// Queries per second that one core can answer.
const QPS_PER_CPU: f64 = 1_000.0;
const CPUS: f64 = 8.0;

/// A cluster that follows the recommendations: a new node takes 3 minutes, draining one takes 20 minutes.
struct SimulatedDay {
    noise: SmallRng,
    members: u32,
    change: Option<(u64, u32)>,
    records: u64,
}

fn clock(second: u64) -> String {
    format!("{:02}:{:02}:{:02}", second / 3_600, second / 60 % 60, second % 60)
}

/// Queries per second: low at night, a ramp from 06:00 to 09:00, a peak from 12:00 to 13:00, a decline from
/// 17:00 to 21:00.
fn demand(hour: f64) -> f64 {
    let ramp = |from: f64, to: f64| ((hour - from) / (to - from)).clamp(0.0, 1.0);
    let day = 2_000.0 + 12_000.0 * (ramp(6.0, 9.0) - ramp(17.0, 21.0));
    if (12.0..13.0).contains(&hour) { day + 16_000.0 } else { day }
}

impl SimulatedDay {
    fn observation(&mut self, second: u64) -> ClusterObservation {
        let hour = second as f64 / 3_600.0;
        let is_bulk = (2.0..3.0).contains(&hour);
        if is_bulk {
            self.records += 6_000 * STEP;
        }
        // One node fails from 14:30 to 15:00.
        let alive = if (14.5..15.0).contains(&hour) { self.members - 1 } else { self.members };
        let qps = demand(hour) * self.noise.random_range(0.95..1.05);
        let busy = qps / QPS_PER_CPU / f64::from(alive) + if is_bulk { 5.0 } else { 0.2 };
        let load = busy / CPUS;
        let p99 = Duration::from_secs_f64(0.004 / (1.0 - load.min(0.97)));
        let stored = self.records * 150 * 2 / u64::from(self.members);
        let figures = LoadReport {
            memory_used: GIB + stored,
            memory_limit: 16 * GIB,
            disk_used: 5 * GIB + stored * 3,
            disk_whole: 100 * GIB,
            cpu_used: busy.min(CPUS),
            cpus: CPUS,
            p99: Some(p99),
            queued: ((load - 1.0).max(0.0) * 1_000.0) as u64,
        };
        ClusterObservation {
            limits: None,
            metrics_error: None,
            at: Duration::from_secs(second),
            members: self.members,
            figures: vec![figures; alive as usize],
            records: self.records,
            waiting_vectors: if is_bulk { 1_000_000 } else { 0 },
            replicas: 64,
            replicas_per_partition_max: 2,
            is_moving: self.change.is_some(),
        }
    }

    fn follow(&mut self, second: u64, target: u32) {
        if let Some((_, members)) = self.change.filter(|(at, _)| *at <= second) {
            self.members = members;
            self.change = None;
        } else if self.change.is_none() && target != self.members {
            let duration = if target > self.members { 180 } else { 1_200 };
            self.change = Some((second + duration, target));
        }
    }
}

/// Simulates a day and returns a line for each change of the decision.
fn simulate_day(seed: u64) -> String {
    let mut day =
        SimulatedDay { noise: SmallRng::seed_from_u64(seed), members: 3, change: None, records: 6_000_000 };
    let mut autoscaler = Autoscaler::new(Options::default());
    let mut last = None;
    let mut text = String::new();
    for second in (0..DAY).step_by(STEP as usize) {
        let decision = autoscaler.observe(&day.observation(second));
        day.follow(second, decision.nodes);
        if last.as_ref() != Some(&decision) {
            let blocker = decision.scale_in_blocker.map_or("-", ScaleInBlocker::word);
            let nodes = decision.nodes;
            let reason = decision.reason.word();
            let members = day.members;
            writeln!(
                text,
                "{} nodes {members} desired {nodes} {reason:<9} blocked by {blocker:<11} {}",
                clock(second),
                decision.note
            )
            .unwrap();
            last = Some(decision);
        }
    }
    text
}

#[test]
fn decisions_match_the_golden_file() {
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/src/meta/autoscale/day.txt");
    let actual = simulate_day(7);
    if std::env::var_os("FLOTILLA_GOLDEN").is_some() {
        std::fs::write(golden, &actual).unwrap();
    }
    assert_eq!(
        actual,
        include_str!("day.txt"),
        "run again with FLOTILLA_GOLDEN=1 to rewrite the file, then review it"
    );
}

fn steady(members: u32, share: f64) -> ClusterObservation {
    let figures = LoadReport {
        memory_used: (share * 100.0) as u64 * GIB,
        memory_limit: 100 * GIB,
        cpu_used: share * 8.0,
        cpus: 8.0,
        ..LoadReport::default()
    };
    ClusterObservation {
        members,
        figures: vec![figures; members as usize],
        replicas_per_partition_max: 1,
        ..ClusterObservation::default()
    }
}

/// Repeats an observation for `seconds` and returns the last decision.
fn repeat_observation(
    autoscaler: &mut Autoscaler,
    observation: &mut ClusterObservation,
    seconds: u64,
) -> ScaleDecision {
    let mut decision = autoscaler.observe(observation);
    for _ in 0..seconds.div_ceil(10) {
        observation.at += Duration::from_secs(10);
        decision = autoscaler.observe(observation);
    }
    decision
}

#[test]
fn each_shortage_has_its_reason() {
    let after = |observation: ClusterObservation| {
        let mut observation = observation;
        let decision = repeat_observation(&mut Autoscaler::new(Options::default()), &mut observation, 200);
        (decision.nodes, decision.reason)
    };
    let with = |share: f64, change: &dyn Fn(&mut LoadReport)| {
        let mut observation = steady(4, share);
        observation.figures.iter_mut().for_each(change);
        observation
    };
    assert_eq!(after(steady(4, 0.5)), (4, ScaleReason::Members));
    assert_eq!(after(with(0.5, &|node| node.cpu_used = 6.0)), (5, ScaleReason::Cpu));
    assert_eq!(
        after(with(0.1, &|node| node.memory_used = 70 * GIB)),
        (5, ScaleReason::Memory),
        "one node may fail"
    );
    assert_eq!(
        after(with(0.1, &|node| (node.disk_used, node.disk_whole) = (85, 100))),
        (5, ScaleReason::Disk)
    );
    assert_eq!(
        after(with(0.5, &|node| node.p99 = Some(Duration::from_millis(51)))),
        (5, ScaleReason::Latency)
    );
    assert_eq!(after(with(0.5, &|node| node.queued = 101)), (5, ScaleReason::Queue));
    assert_eq!(after(ClusterObservation { replicas: 300, ..steady(4, 0.5) }), (5, ScaleReason::Replicas));
    assert_eq!(
        after(ClusterObservation { replicas_per_partition_max: 5, ..steady(4, 0.5) }),
        (5, ScaleReason::Replicas)
    );
    let many = with(0.5, &|node| node.cpu_used = 16.0);
    assert_eq!(after(many.clone()), (12, ScaleReason::Cpu), "all missing nodes at once");
    assert_eq!(
        after(ClusterObservation { waiting_vectors: 1_000_000, ..many }),
        (4, ScaleReason::Members),
        "a bulk load"
    );
}

#[test]
fn scale_in_requires_spare_capacity_and_no_blocker() {
    let after = |observation: ClusterObservation| {
        let mut observation = observation;
        repeat_observation(&mut Autoscaler::new(Options::default()), &mut observation, 1_900)
    };
    let calm = after(steady(4, 0.1));
    assert_eq!((calm.nodes, calm.reason, calm.scale_in_blocker), (3, ScaleReason::LowLoad, None));
    let nodes_and_blocker = |observation: ClusterObservation| {
        let decision = after(observation);
        (decision.nodes, decision.scale_in_blocker)
    };
    assert_eq!(
        nodes_and_blocker(ClusterObservation { is_moving: true, ..steady(4, 0.1) }),
        (4, Some(ScaleInBlocker::Moves))
    );
    assert_eq!(
        nodes_and_blocker(ClusterObservation { waiting_vectors: 1_000_000, ..steady(4, 0.1) }),
        (4, Some(ScaleInBlocker::BulkLoad))
    );
    assert_eq!(
        nodes_and_blocker(ClusterObservation { members: 5, ..steady(4, 0.1) }),
        (5, Some(ScaleInBlocker::UnreachableNode))
    );
    assert_eq!(
        nodes_and_blocker(ClusterObservation { replicas_per_partition_max: 4, ..steady(4, 0.1) }),
        (4, None),
        "each replica needs its own node"
    );
    assert_eq!(nodes_and_blocker(steady(1, 0.0)), (1, None));
    assert_eq!(nodes_and_blocker(steady(2, 0.29)).0, 1, "a single node has no other node that could fail");
    let mut full = steady(3, 0.1);
    full.figures.iter_mut().for_each(|node| node.memory_used = 60 * GIB);
    assert_eq!(nodes_and_blocker(full).0, 3, "two nodes could not tolerate a failure");
}

#[test]
fn changes_by_hand_are_adopted_and_gaps_reset_history() {
    let mut autoscaler = Autoscaler::new(Options::default());
    assert_eq!(autoscaler.observe(&steady(3, 0.5)).nodes, 3);
    assert_eq!(autoscaler.observe(&steady(6, 0.5)).nodes, 6);
    let busy = |seconds| ClusterObservation { at: Duration::from_secs(seconds), ..steady(6, 0.75) };
    autoscaler.observe(&busy(10));
    assert_eq!(autoscaler.observe(&busy(1_000)).nodes, 6, "the gap between the observations is too long");
    assert_eq!(autoscaler.observe(&busy(1_170)).nodes, 6);
    assert_eq!(autoscaler.observe(&busy(1_180)).nodes, 7);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// For any load: limits hold, scaling in removes one node at a time, and changes keep their minimum
    /// distance.
    #[test]
    fn decisions_stay_in_bounds_without_flapping(
        shares in prop::collection::vec((0.0..1.2_f64, 0..120_u64, 0..200_u64, any::<bool>(), 1..5_u32), 1..40),
        replication in 1..4_u32,
        nodes_min in 1..4_u32,
        seed in any::<u64>(),
    ) {
        let options = Options { nodes_min, nodes_max: 12, ..Options::default() };
        let mut autoscaler = Autoscaler::new(options);
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut now = 0_u64;
        let mut members = 3_u32.max(replication).max(nodes_min);
        let mut last: Option<(u64, bool)> = None;
        let mut before = members;
        for (share, p99, queued, is_moving, spans) in shares {
            for _ in 0..spans * 60 {
                now += 10;
                let mut observation = steady(members, share * f64::from(rng.random_range(90..110_u32)) / 100.0);
                let p99 = Some(Duration::from_millis(p99));
                observation.figures.iter_mut().for_each(|node| (node.p99, node.queued) = (p99, queued));
                observation = ClusterObservation {
                    at: Duration::from_secs(now),
                    replicas_per_partition_max: replication,
                    is_moving,
                    ..observation
                };
                let nodes = autoscaler.observe(&observation).nodes;
                prop_assert!(nodes >= replication.max(nodes_min) && nodes <= 12, "{nodes} nodes");
                if nodes != before {
                    let is_up = nodes > before;
                    prop_assert!(is_up || before - nodes == 1, "{before} to {nodes}");
                    let interval_min = if is_up { options.up_after } else { options.down_after };
                    if let Some((changed_at, _)) = last {
                        prop_assert!(Duration::from_secs(now - changed_at) >= interval_min, "again after {} s", now - changed_at);
                    }
                    last = Some((now, is_up));
                    before = nodes;
                }
                // The cluster follows the recommendation with a random delay.
                if rng.random_range(0..20_u32) == 0 {
                    members = nodes;
                }
            }
        }
    }
}
