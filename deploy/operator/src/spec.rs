//! The state that the user has asked for.

/// The settings of the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    /// Number of shard nodes.
    pub size: ClusterSize,
    /// Applies to the claim of a drained node, after its pod has stopped.
    pub claim_policy: ClaimPolicy,
    /// Size up to which a filling volume grows. With 0, volumes grow only to the size in the claim template.
    pub volume_bytes_max: u64,
}

/// The number of shard nodes, or its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterSize {
    /// Exactly this number.
    Fixed(u32),
    /// The number that the database recommends.
    Automatic {
        /// Minimum, and the number of a new cluster.
        min: u32,
        /// Maximum.
        max: u32,
    },
}

impl ClusterSize {
    /// Returns the minimum and the maximum number of nodes, or `None` if no number satisfies them.
    pub fn limits(self) -> Option<(u32, u32)> {
        let (min, max) = self.unchecked_limits();
        (1 <= min && min <= max).then_some((min, max))
    }

    pub(crate) fn unchecked_limits(self) -> (u32, u32) {
        match self {
            ClusterSize::Fixed(nodes) => (nodes, nodes),
            ClusterSize::Automatic { min, max } => (min, max),
        }
    }
}

/// The fate of a volume claim after a scale-in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimPolicy {
    /// The claim stays. A later pod with the same ordinal empties the volume and joins as a new node.
    Retain,
    /// The operator deletes the claim.
    Delete,
}
