//! Derives the operations of a self-running cluster from a seed.

use std::time::Duration;

use flotilla_operator::{ClaimPolicy, ClusterSize, Spec};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use crate::plan::NODES_MIN;

/// Maximum number of shard nodes.
pub const NODES_MAX: u32 = 5;
/// Silence after which the cluster rebuilds the replicas of a node. Some ordinary faults last longer.
pub const HEAL_AFTER: Duration = Duration::from_secs(3);
/// How long the same nodes must answer before the cluster balances them.
pub const BALANCE_AFTER: Duration = Duration::from_secs(1);
/// How long a high or low load must last before the recommendation changes. Longer than the pause between two
/// surveys.
pub const SCALE_AFTER: Duration = Duration::from_secs(3);

/// An event that the cluster must handle by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// A shard node stops for good. Half of these hosts drop all packets, the others refuse connections.
    LoseNode,
    /// A read replica stops for good.
    LoseReadReplica,
    /// Two shard nodes stop at once, for longer than [`HEAL_AFTER`].
    SilenceNodes,
    /// A shard node restarts with an empty disk.
    EmptyDisk,
    /// A shard node restarts from an old copy of its disk.
    OldCopy,
    /// The same, while the second replica of a partition is down and the third one lags.
    OldCopyInOutage,
    /// A new shard node joins.
    AddNode,
    /// The collection gets another replication factor.
    SetReplicas,
    /// The user raises the number of pods, or the load rises.
    ScaleOut,
    /// The user lowers the number of pods, or the load falls.
    ScaleDown,
    /// The pod template changes.
    Rollout,
    /// The pod template changes while a node is cut off from the other members, but still ready.
    RolloutInOutage,
    /// The operator is killed during its next step.
    KillOperator,
}

const WITHOUT_OPERATOR: [OperationKind; 8] = [
    OperationKind::LoseNode,
    OperationKind::LoseReadReplica,
    OperationKind::SilenceNodes,
    OperationKind::EmptyDisk,
    OperationKind::OldCopy,
    OperationKind::OldCopyInOutage,
    OperationKind::AddNode,
    OperationKind::SetReplicas,
];

const WITH_OPERATOR: [OperationKind; 6] = [
    OperationKind::ScaleOut,
    OperationKind::ScaleDown,
    OperationKind::Rollout,
    OperationKind::RolloutInOutage,
    OperationKind::EmptyDisk,
    OperationKind::SetReplicas,
];

impl OperationKind {
    /// Returns all kinds, some of them twice.
    pub fn all() -> impl Iterator<Item = OperationKind> {
        WITHOUT_OPERATOR.into_iter().chain(WITH_OPERATOR).chain([OperationKind::KillOperator])
    }

    fn is_old_copy(self) -> bool {
        matches!(self, OperationKind::OldCopy | OperationKind::OldCopyInOutage)
    }
}

/// An operation with its earliest time.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub kind: OperationKind,
    /// Time since the start of the storm.
    pub at: Duration,
    /// A random number that selects the target and other details, modulo the number of choices.
    pub selector: usize,
}

/// The part of a plan that only self-running clusters have.
#[derive(Clone, Debug)]
pub struct SelfRunningPlan {
    /// Initial number of shard nodes.
    pub nodes: usize,
    /// The initial settings of the operator; `None` for a cluster without one.
    pub operator: Option<Spec>,
    pub operations: Vec<Operation>,
}

impl SelfRunningPlan {
    /// Consecutive seeds begin with different operations, so that a few of them cover all kinds.
    pub fn random(seed: u64, rng: &mut SmallRng, storm: Duration) -> SelfRunningPlan {
        let has_operator = seed % 2 == 1;
        let choices: &[OperationKind] = if has_operator { &WITH_OPERATOR } else { &WITHOUT_OPERATOR };
        let first = choices[(seed / 2) as usize % choices.len()];
        let mut kinds = vec![first];
        for _ in 0..rng.random_range(1..=3) {
            kinds.extend(choices.choose(rng));
        }
        // A node with an old copy waits for all other shard nodes, also for one that never returns.
        if first.is_old_copy() {
            kinds.retain(|kind| *kind != OperationKind::LoseNode);
        } else if kinds.contains(&OperationKind::LoseNode) {
            kinds.retain(|kind| !kind.is_old_copy());
        }
        if has_operator {
            kinds.extend(vec![OperationKind::KillOperator; rng.random_range(0..=2)]);
        }
        let nodes = match first {
            OperationKind::SilenceNodes => NODES_MAX,
            OperationKind::LoseNode | OperationKind::ScaleDown => rng.random_range(NODES_MIN + 1..=NODES_MAX),
            OperationKind::RolloutInOutage => NODES_MIN,
            OperationKind::AddNode | OperationKind::ScaleOut => rng.random_range(NODES_MIN..NODES_MAX),
            _ => rng.random_range(NODES_MIN..=NODES_MAX),
        };
        let latest_ms = storm.as_millis() as u64 - 2_000;
        let operations = kinds.into_iter().enumerate().map(|(position, kind)| Operation {
            kind,
            at: Duration::from_millis(rng.random_range(if position == 0 {
                300..1_500
            } else {
                1_500..latest_ms
            })),
            selector: rng.random_range(0..usize::MAX),
        });
        let operations = operations.collect();
        SelfRunningPlan {
            nodes: nodes as usize,
            operator: has_operator.then(|| operator_spec(rng, nodes)),
            operations,
        }
    }

    pub fn contains(&self, kind: OperationKind) -> bool {
        self.operations.iter().any(|operation| operation.kind == kind)
    }
}

fn operator_spec(rng: &mut SmallRng, nodes: u32) -> Spec {
    let automatic = ClusterSize::Automatic { min: NODES_MIN, max: NODES_MAX };
    Spec {
        size: if rng.random_bool(0.3) { automatic } else { ClusterSize::Fixed(nodes) },
        claim_policy: if rng.random() { ClaimPolicy::Delete } else { ClaimPolicy::Retain },
        volume_bytes_max: 0,
    }
}
