//! The number of shard nodes.
//!
//! Invariant: the pod of a member stops for good, and its claim is deleted, only after the database has
//! released the member.

use super::{Decision, Reason, Step};
use crate::{ClaimPolicy, ClusterSize, Member, MemberState, Observation, Spec};

/// The number of nodes that the cluster should have.
struct Target {
    nodes: u32,
    cause: String,
}

pub(super) fn propose(observation: &Observation, spec: &Spec) -> Option<Decision> {
    let replicas = observation.set.replicas;
    let required = required_replicas(observation);
    if required > replicas {
        let explanation =
            format!("scaling from {replicas} to {required} pods: shard {} is not drained", required - 1);
        return Some(Decision::act(Step::SetReplicas(required), Reason::ScalingOut, explanation));
    }
    let Some((min, max)) = spec.size.limits() else {
        let (min, max) = spec.size.unchecked_limits();
        let explanation = format!(
            "not scaling: the minimum number of shard nodes must be between 1 and the maximum ({max}), got {min}"
        );
        return Some(Decision::wait(Reason::InvalidLimits, explanation));
    };
    // A scale-in ends before an ordinal is used again, so a new pod never starts on a claim that is about to
    // be deleted.
    if let Some(member) = observation.members().iter().find(|member| is_scaled_away(member, replicas)) {
        return Some(clean_up(observation, member, spec.claim_policy));
    }
    let target = match spec.size {
        ClusterSize::Fixed(nodes) => Target { nodes, cause: format!("the configured number is {nodes}") },
        ClusterSize::Automatic { .. } => automatic_target(observation, min, max),
    };
    if let Some(decision) = scale_out(observation, &target) {
        return Some(decision);
    }
    if let (ClusterSize::Automatic { .. }, Some(error)) = (spec.size, &observation.metrics_error)
        && observation.database.is_some()
    {
        return Some(Decision::wait(Reason::MetricsUnavailable, format!("not scaling: {error}")));
    }
    (target.nodes < replicas).then(|| scale_in(observation, &target))
}

/// Returns the number of pods that includes each member with data.
fn required_replicas(observation: &Observation) -> u32 {
    // Without a status, a released node looks like a draining one.
    let has_status = observation.status().is_some();
    let members = observation.members().iter().filter(|member| match member.state {
        MemberState::Active => true,
        MemberState::Draining => has_status,
        MemberState::Released => false,
    });
    members.map(|member| member.ordinal.saturating_add(1)).max().unwrap_or(0)
}

fn is_scaled_away(member: &Member, replicas: u32) -> bool {
    member.state != MemberState::Active && member.ordinal >= replicas
}

/// Removes the claim, and then the member. The member is the only record that the claim contains no data.
fn clean_up(observation: &Observation, member: &Member, claim_policy: ClaimPolicy) -> Decision {
    let ordinal = member.ordinal;
    if member.state != MemberState::Released {
        let explanation = format!("waiting for the database to confirm that shard {ordinal} is drained");
        return Decision::wait(Reason::Waiting, explanation);
    }
    if observation.pod(ordinal).is_some() {
        return Decision::wait(Reason::ScalingIn, format!("waiting for the drained shard {ordinal} to stop"));
    }
    if claim_policy == ClaimPolicy::Delete && observation.claims.iter().any(|claim| claim.ordinal == ordinal)
    {
        let explanation = format!("deleting the claim of the drained shard {ordinal}");
        return Decision::act(Step::DeleteClaim(ordinal), Reason::ScalingIn, explanation);
    }
    let explanation = format!("removing the drained shard {ordinal} (node {}) from the cluster", member.node);
    Decision::act(Step::RemoveMember(member.node), Reason::ScalingIn, explanation)
}

fn automatic_target(observation: &Observation, min: u32, max: u32) -> Target {
    let status = observation.status();
    let mut target = match status.and_then(|status| status.drain_target) {
        Some(nodes) => Target { nodes, cause: format!("the database was asked to keep {nodes}") },
        None => Target { nodes: observation.set.replicas, cause: String::new() },
    };
    if let Some(status) = status.filter(|_| observation.metrics_error.is_none())
        && let Some(recommendation) = &status.recommendation
    {
        let applies = if recommendation.is_low_load {
            recommendation.nodes < target.nodes && status.scale_in_blocked_by.is_empty()
        } else {
            recommendation.nodes > target.nodes
        };
        if applies {
            target = Target { nodes: recommendation.nodes, cause: recommendation.note.clone() };
        }
    }
    if target.nodes < min {
        Target { nodes: min, cause: format!("the minimum is {min}") }
    } else if target.nodes > max {
        Target { nodes: max, cause: format!("the maximum is {max}") }
    } else {
        target
    }
}

fn scale_out(observation: &Observation, target: &Target) -> Option<Decision> {
    let Target { nodes, cause } = target;
    let replicas = observation.set.replicas;
    if observation.status().and_then(|status| status.drain_target).is_some_and(|kept| kept < *nodes) {
        let explanation = format!("cancelling the drain of the shards below {nodes}: {cause}");
        return Some(Decision::act(Step::Drain(*nodes), Reason::ScalingOut, explanation));
    }
    (*nodes > replicas).then(|| {
        let explanation = format!("scaling from {replicas} to {nodes} shard nodes: {cause}");
        Decision::act(Step::SetReplicas(*nodes), Reason::ScalingOut, explanation)
    })
}

fn scale_in(observation: &Observation, target: &Target) -> Decision {
    let Target { nodes, cause } = target;
    let Some(database) = &observation.database else { return shrink_new_cluster(observation, target) };
    if database.status.is_none() {
        return wait_for_database(*nodes);
    }
    let leaving: Vec<&Member> = database.members.iter().filter(|member| member.ordinal >= *nodes).collect();
    if leaving.iter().any(|member| member.state == MemberState::Active) {
        let factor = database.replication_factor_max;
        if *nodes < factor {
            let explanation = format!(
                "not scaling in: {cause}, but a collection has {factor} replicas, each on its own shard node"
            );
            return Decision::wait(Reason::InvalidLimits, explanation);
        }
        let explanation = format!("draining the shards from {nodes} on: {cause}");
        return Decision::act(Step::Drain(*nodes), Reason::Draining, explanation);
    }
    if let Some(member) = leaving.iter().find(|member| member.state == MemberState::Draining) {
        let explanation =
            format!("waiting for the replicas of shard {} to move to other nodes", member.ordinal);
        return Decision::wait(Reason::Draining, explanation);
    }
    let replicas = observation.set.replicas;
    let explanation = format!("scaling from {replicas} to {nodes} shard nodes: the others store no data");
    Decision::act(Step::SetReplicas(*nodes), Reason::ScalingIn, explanation)
}

/// Lowers the number of pods of an installation that has never formed a cluster, for example because some
/// pods stay pending. If a cluster exists after all, no claim is deleted, and its members get their pods back
/// as soon as one node answers.
fn shrink_new_cluster(observation: &Observation, target: &Target) -> Decision {
    let Target { nodes, cause } = target;
    if observation.pods.iter().any(|pod| pod.is_started) {
        return wait_for_database(*nodes);
    }
    // The first pod creates the cluster only after all seeds have answered, and it reads them at its start.
    if observation.pod(0).is_some_and(|pod| pod.predates_operator && !pod.is_terminating) {
        let explanation = format!("restarting shard 0, so that it creates a cluster of {nodes} nodes");
        return Decision::act(Step::RestartPod(0), Reason::Restarting, explanation);
    }
    let replicas = observation.set.replicas;
    let explanation = format!("scaling from {replicas} to {nodes} pods, none of which has started: {cause}");
    Decision::act(Step::SetReplicas(*nodes), Reason::ScalingIn, explanation)
}

fn wait_for_database(nodes: u32) -> Decision {
    let explanation = format!("not scaling to {nodes} shard nodes yet: the database does not answer");
    Decision::wait(Reason::Waiting, explanation)
}
