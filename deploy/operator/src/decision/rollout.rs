//! Restarts of outdated pods. The StatefulSet has the update strategy `OnDelete`, so Kubernetes restarts none
//! itself.
//!
//! Invariant: a ready pod restarts only while all pods are ready, and with the permission of the database.

use super::{Decision, Reason, Step};
use crate::{Observation, ShardPod};

pub(super) fn propose(observation: &Observation) -> Option<Decision> {
    if observation.set.is_status_stale {
        return None;
    }
    // The start of the operator's own pod shows that the image of its revision works. Another template may
    // have a missing image.
    if observation.set.has_other_revision {
        let explanation =
            "not restarting pods: the StatefulSet and the operator belong to different Helm revisions";
        return Some(Decision::wait(Reason::RolloutWaiting, explanation.to_owned()));
    }
    let candidates: Vec<_> = outdated_pods(observation).filter(|pod| !pod.is_terminating).collect();
    // The new template may be the repair, so broken pods do not wait for a healthy cluster.
    if let Some(pod) = candidates.iter().find(|pod| !pod.is_ready && is_dispensable(observation, pod)) {
        let explanation = format!("restarting shard {}: it is outdated and not ready", pod.ordinal);
        return Some(Decision::act(Step::RestartPod(pod.ordinal), Reason::Restarting, explanation));
    }
    let ordinal = candidates.iter().map(|pod| pod.ordinal).max()?;
    let obstacle = unavailable_pod(observation).or_else(|| {
        let member = observation.member(ordinal)?;
        (!member.stop_blocked_by.is_empty()).then(|| member.stop_blocked_by.clone())
    });
    if let Some(obstacle) = obstacle {
        let explanation = format!("not restarting shard {ordinal} yet: {obstacle}");
        return Some(Decision::wait(Reason::RolloutWaiting, explanation));
    }
    let explanation = format!("restarting shard {ordinal}: it is outdated, and its data is fully replicated");
    Some(Decision::act(Step::RestartPod(ordinal), Reason::Restarting, explanation))
}

pub(super) fn outdated_pods(observation: &Observation) -> impl Iterator<Item = &ShardPod> {
    observation.pods.iter().filter(|pod| pod.is_outdated && pod.ordinal < observation.set.replicas)
}

/// Whether no quorum depends on a pod that is not ready. Such a pod may still vote.
fn is_dispensable(observation: &Observation, pod: &ShardPod) -> bool {
    let has_status = observation.status().is_some();
    let has_leader = observation.database.as_ref().is_some_and(|database| database.has_leader);
    let is_outage = !has_leader && observation.pods.iter().all(|pod| !pod.is_ready);
    match observation.member(pod.ordinal) {
        _ if is_outage => true,
        // The map of the router lags, so it can lack the votes of the pod.
        _ if has_leader && !has_status => false,
        Some(member) if member.responds => member.stop_blocked_by.is_empty(),
        // Without a status, the silence may be a fault of the operator's own network.
        _ => has_status || !pod.is_started,
    }
}

/// Describes the first pod that is not a ready and responding member.
pub(super) fn unavailable_pod(observation: &Observation) -> Option<String> {
    let mut ordinals = 0..observation.set.replicas;
    if let Some(ordinal) = ordinals.clone().find(|ordinal| !is_ready(observation, *ordinal)) {
        return Some(format!("shard {ordinal} is not ready"));
    }
    if observation.status().is_none() {
        return Some("the database does not answer".to_owned());
    }
    let silent =
        ordinals.find(|ordinal| !observation.member(*ordinal).is_some_and(|member| member.responds))?;
    Some(format!("shard {silent} does not respond"))
}

fn is_ready(observation: &Observation, ordinal: u32) -> bool {
    observation.pod(ordinal).is_some_and(|pod| pod.is_ready && !pod.is_terminating)
}
