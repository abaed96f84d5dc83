//! Chooses the next step. Scaling, rollouts and volumes each propose one, so a goal that waits does not delay
//! the others.

mod rollout;
mod scaling;
#[cfg(test)]
mod tests;
mod volumes;

use crate::{Observation, Spec};

/// A change of Kubernetes or of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Sets `replicas` of the StatefulSet.
    SetReplicas(u32),
    /// Calls `Cluster.Scale`: the nodes from this ordinal on drain, and those below it stop draining.
    Drain(u32),
    /// Deletes the volume claim with this ordinal.
    DeleteClaim(u32),
    /// Removes the node with this id from the placement map.
    RemoveMember(u64),
    /// Deletes the pod with this ordinal. Kubernetes creates it again from the present template.
    RestartPod(u32),
    /// Raises the size that a claim requests.
    GrowClaim {
        /// Ordinal of the claim.
        ordinal: u32,
        /// New size.
        bytes: u64,
    },
}

/// The kind of a decision. The name of the variant is the reason of the Kubernetes event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The cluster matches the spec.
    Steady,
    /// A pod or the database is not ready.
    Waiting,
    /// The number of pods rises, or a drain is cancelled.
    ScalingOut,
    /// Replicas move away from the highest ordinals.
    Draining,
    /// The pods, claims and members of drained nodes are removed.
    ScalingIn,
    /// A pod restarts.
    Restarting,
    /// An outdated pod must not restart yet.
    RolloutWaiting,
    /// A claim grows.
    GrowingVolume,
    /// A claim without a volume is created again.
    ReplacingClaim,
    /// No number of nodes satisfies the limits and the replication factor.
    InvalidLimits,
    /// Prometheus is unreachable, or its values are missing or stale.
    MetricsUnavailable,
    /// The service account lacks a permission.
    MissingRights,
    /// Kubernetes or the database keeps rejecting a call.
    Failed,
}

impl Reason {
    /// Whether a person must correct something.
    pub fn is_warning(self) -> bool {
        matches!(
            self,
            Reason::InvalidLimits | Reason::MetricsUnavailable | Reason::MissingRights | Reason::Failed
        )
    }
}

/// The result of a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// `None`: wait for the next round.
    pub step: Option<Step>,
    /// Kind of the decision.
    pub reason: Reason,
    /// A sentence for the event and for `flotilla ctl status`.
    pub explanation: String,
}

impl Decision {
    fn act(step: Step, reason: Reason, explanation: String) -> Decision {
        Decision { step: Some(step), reason, explanation }
    }

    pub(crate) fn wait(reason: Reason, explanation: String) -> Decision {
        Decision { step: None, reason, explanation }
    }
}

/// Returns the next step and its explanation.
pub fn decide(observation: &Observation, spec: &Spec) -> Decision {
    if !observation.missing_rights.is_empty() {
        let rights = observation.missing_rights.join(", ");
        let explanation = format!("not acting: the service account lacks the permission to {rights}");
        return Decision::wait(Reason::MissingRights, explanation);
    }
    let proposals = [
        volumes::replace(observation),
        scaling::propose(observation, spec),
        rollout::propose(observation),
        // Last, because a storage class may reject this step in every round.
        volumes::grow(observation, spec),
    ];
    // The first step, or else the first warning, or else the first reason to wait.
    let most_urgent = proposals
        .into_iter()
        .flatten()
        .min_by_key(|proposal| (proposal.step.is_none(), !proposal.reason.is_warning()));
    let steady = format!("all shard nodes ({}) are ready and up to date", observation.set.replicas);
    most_urgent.unwrap_or_else(|| match rollout::unavailable_pod(observation) {
        Some(problem) => Decision::wait(Reason::Waiting, format!("waiting: {problem}")),
        None => Decision::wait(Reason::Steady, steady),
    })
}

/// Whether at least the minimum number of pods exists, and all of them are up to date, ready and members of
/// the cluster.
pub fn is_rolled_out(observation: &Observation, spec: &Spec) -> bool {
    spec.size.limits().is_some_and(|(min, _)| observation.set.replicas >= min)
        && !observation.set.is_status_stale
        && !observation.set.has_other_revision
        && rollout::outdated_pods(observation).next().is_none()
        && rollout::unavailable_pod(observation).is_none()
}
