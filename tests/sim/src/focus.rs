//! Runs that aim at one narrow window of time, which random storms rarely hit.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::SmallRng;

use crate::plan::{Fault, FaultKind, Plan, SELF_RUNNING_SEEDS};
use crate::self_running::plan::OperationKind;

const SEEDS_PER_FOCUS: u64 = 1_000;

/// The value is the first seed, in thousands.
#[derive(Clone, Copy, Debug)]
pub enum Focus {
    /// Many reads wait for the read indexes of followers, while links and nodes fail. Odd seeds also
    /// add and drop learners, during moves.
    FollowerReads = 36,
    /// An import crosses a slow link, while parts of the nodes are slow.
    SlowImport,
    /// Slow nodes, and leaders that wake from a suspension.
    Suspensions,
    /// A clock is wrong for a while, and an undo follows.
    WrongClocks,
    /// Nodes return before the others elect a new leader, while clients retry their calls.
    Restarts = 41,
    /// Bits flip in the middle of a log.
    DamagedLog,
    /// Writes wait for slow disks while their slots are handed over.
    Growth,
    /// The cut of a backup reaches the nodes at different times.
    SlowCuts,
    /// A replica falls behind while its leader replaces the objects that it uses.
    LaggingObjects,
    /// A single node closes its empty replicas between two calls, and opens them again.
    IdleReplicas,
    /// After a blackout, slow disks delay the first commit of a leader that already has a lease.
    NewLeaders,
    /// Self-running clusters that begin with this operation.
    OldCopyInOutage,
    RolloutInOutage,
}

impl Focus {
    const ALL: [Focus; 13] = [
        Focus::FollowerReads,
        Focus::SlowImport,
        Focus::Suspensions,
        Focus::WrongClocks,
        Focus::Restarts,
        Focus::DamagedLog,
        Focus::Growth,
        Focus::SlowCuts,
        Focus::LaggingObjects,
        Focus::IdleReplicas,
        Focus::NewLeaders,
        Focus::OldCopyInOutage,
        Focus::RolloutInOutage,
    ];

    pub const fn first_seed(self) -> u64 {
        self as u64 * SEEDS_PER_FOCUS
    }

    pub fn of(seed: u64) -> Option<Focus> {
        Focus::ALL.into_iter().find(|focus| *focus as u64 == seed / SEEDS_PER_FOCUS)
    }

    pub fn plan(self, seed: u64, rng: &mut SmallRng) -> Plan {
        let mut plan = Plan { storm: Duration::from_millis(1_500), ..Plan::without_faults(seed, 3) };
        let mut add = |count: usize, kind, at_ms: Range<u64>, duration_ms: Range<u64>| {
            plan.faults.extend((0..count).map(|_| Fault {
                kind,
                at: Duration::from_millis(rng.random_range(at_ms.clone())),
                duration: Duration::from_millis(rng.random_range(duration_ms.clone())),
                selector: rng.random_range(0..usize::MAX),
            }));
        };
        match self {
            Focus::FollowerReads => {
                for kind in [FaultKind::SlowLink, FaultKind::Pause, FaultKind::Isolate] {
                    add(1, kind, 200..1_400, 50..400);
                }
                // A read index then arrives after later writes, which the other follower has confirmed.
                add(1, FaultKind::Latency, 0..100, 1_400..1_500);
                add(2, FaultKind::Hold, 200..1_400, 150..350);
                plan.keys = 4;
                if !seed.is_multiple_of(2) {
                    add(12, FaultKind::ToggleLearners, 0..3_000, 1..2);
                    for kind in [
                        FaultKind::MoveReplica,
                        FaultKind::AddPartitions,
                        FaultKind::TransferLeadership,
                        FaultKind::PowerCut,
                    ] {
                        add(1, kind, 500..3_000, 50..400);
                    }
                    plan = Plan {
                        nodes: 5,
                        partitions: 2,
                        keys: 16,
                        storm: Duration::from_millis(3_500),
                        ..plan
                    };
                }
                plan.clients = 12;
                plan.pause = Duration::from_millis(5);
                plan.latency = Duration::from_millis(10);
            }
            Focus::SlowImport => {
                let kind = [FaultKind::SlowLink, FaultKind::SlowCpu, FaultKind::SlowDisk][seed as usize % 3];
                add(1, kind, 200..1_000, 4_000..9_000);
                plan = Plan {
                    clients: 1,
                    pause: Duration::from_millis(100),
                    storm: Duration::from_secs(15),
                    ..plan
                };
            }
            Focus::Suspensions => {
                add(3, FaultKind::Suspend, 200..3_000, 200..800);
                add(1, FaultKind::SlowLink, 200..2_000, 500..2_000);
                add(1, FaultKind::SlowCpu, 200..2_000, 500..2_000);
                plan = Plan { partitions: 3, storm: Duration::from_millis(3_500), ..plan };
            }
            Focus::WrongClocks => {
                add(
                    1,
                    FaultKind::ClockJump,
                    3_500..4_500,
                    if seed % 4 < 2 { 300..2_500 } else { 3_500..4_500 },
                );
                let nodes = if seed.is_multiple_of(2) { 1 } else { 3 };
                plan = Plan {
                    nodes,
                    clients: 1,
                    pause: Duration::from_millis(100),
                    storm: Duration::from_secs(13),
                    ..plan
                };
            }
            Focus::Restarts => {
                add(8, FaultKind::PowerCut, 200..1_400, 1..30);
                add(3, FaultKind::SlowDisk, 200..1_400, 50..300);
                plan.clients = 8;
                plan.pause = Duration::from_millis(15);
            }
            Focus::DamagedLog => add(3, FaultKind::BitRot, 400..1_200, 50..200),
            Focus::Growth => {
                add(1, FaultKind::AddPartitions, 100..200, 1..2);
                plan.clients = 8;
                plan.pause = Duration::from_millis(5);
                plan.latency = Duration::from_millis(10);
            }
            Focus::IdleReplicas => {
                add(1, FaultKind::TornPowerCut, 1_000..9_000, 50..500);
                let storm = Duration::from_secs(10);
                plan = Plan { nodes: 1, partitions: 12, keys: 8, clients: 2, has_rests: true, storm, ..plan };
                plan.node_settings.hibernate_after_ms = 50;
            }
            Focus::NewLeaders => {
                // The selector of a slow disk is both the member and the duration of a sync.
                let first: usize = rng.random_range(100..300);
                let at = Duration::from_millis(rng.random_range(400..700));
                let fault = |kind, member: usize| Fault {
                    kind,
                    at,
                    duration: Duration::from_secs(3),
                    selector: first + member,
                };
                let third = if rng.random() { FaultKind::Isolate } else { FaultKind::SlowDisk };
                plan.faults =
                    vec![fault(FaultKind::Blackout, 0), fault(FaultKind::SlowDisk, 0), fault(third, 1)];
                plan = Plan {
                    partitions: 3,
                    clients: 16,
                    pause: Duration::from_millis(150),
                    storm: Duration::from_secs(3),
                    ..plan
                };
            }
            Focus::OldCopyInOutage => return self_running(seed, OperationKind::OldCopyInOutage),
            Focus::RolloutInOutage => return self_running(seed, OperationKind::RolloutInOutage),
            Focus::SlowCuts => {
                plan.has_backups = true;
                plan.clients = 1;
                plan.latency = Duration::from_millis(10);
            }
            Focus::LaggingObjects => {
                add(1, FaultKind::Pause, 800..1_400, 3_000..4_000);
                plan.storm = Duration::from_secs(4);
                plan.node_settings.objects = Some(false);
            }
        }
        plan.faults.sort_by_key(|fault| fault.at);
        plan
    }
}

/// Varies one of the plans of self-running clusters that begin with this operation.
fn self_running(seed: u64, first: OperationKind) -> Plan {
    let mut plans = SELF_RUNNING_SEEDS
        .cycle()
        .map(Plan::from_seed)
        .filter(|plan| plan.self_running.as_ref().is_some_and(|own| own.operations[0].kind == first));
    let plan = plans.nth((seed % SEEDS_PER_FOCUS) as usize);
    Plan { seed, ..plan.unwrap_or_else(|| unreachable!("the plans repeat endlessly")) }
}
