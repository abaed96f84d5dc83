use super::*;
use crate::{
    Claim, ClaimPolicy, ClusterSize, DatabaseState, Member, MemberState, Recommendation, ScalingStatus,
    ShardPod, ShardSet,
};

const GIB: u64 = 1 << 30;

fn spec(size: ClusterSize) -> Spec {
    Spec { size, claim_policy: ClaimPolicy::Delete, volume_bytes_max: 0 }
}

fn fixed(nodes: u32) -> Spec {
    spec(ClusterSize::Fixed(nodes))
}

fn automatic(min: u32, max: u32) -> Spec {
    spec(ClusterSize::Automatic { min, max })
}

/// A cluster with ready pods. The ids of the nodes begin at 100.
fn healthy(nodes: u32) -> Observation {
    let pod = |ordinal| ShardPod { ordinal, is_started: true, is_ready: true, ..ShardPod::default() };
    let claim = |ordinal| Claim {
        ordinal,
        requested_bytes: 2 * GIB,
        capacity_bytes: Some(2 * GIB),
        is_obsolete: false,
    };
    let member =
        |ordinal| Member { node: u64::from(ordinal) + 100, ordinal, responds: true, ..Member::default() };
    Observation {
        set: ShardSet { replicas: nodes, volume_bytes: 2 * GIB, ..ShardSet::default() },
        pods: (0..nodes).map(pod).collect(),
        claims: (0..nodes).map(claim).collect(),
        database: Some(DatabaseState {
            members: (0..nodes).map(member).collect(),
            replication_factor_max: 3,
            has_leader: true,
            status: Some(ScalingStatus::default()),
        }),
        ..Observation::default()
    }
}

fn outdated(nodes: u32) -> Observation {
    let mut cluster = healthy(nodes);
    cluster.pods.iter_mut().for_each(|pod| pod.is_outdated = true);
    cluster
}

impl Observation {
    fn database_mut(&mut self) -> &mut DatabaseState {
        self.database.as_mut().unwrap()
    }

    fn status_mut(&mut self) -> &mut ScalingStatus {
        self.database_mut().status.as_mut().unwrap()
    }

    fn recommend(&mut self, nodes: u32, is_low_load: bool) {
        self.status_mut().recommendation =
            Some(Recommendation { nodes, is_low_load, note: "load".to_owned() });
    }

    /// Returns the step, or the reason to wait.
    fn next(&self, spec: &Spec) -> Result<Step, Reason> {
        let decision = decide(self, spec);
        decision.step.ok_or(decision.reason)
    }
}

#[test]
fn scale_in_drains_before_it_removes_pod_claim_and_member() {
    let mut cluster = healthy(4);
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::Drain(3)));
    cluster.status_mut().drain_target = Some(3);
    cluster.database_mut().members[3].state = MemberState::Draining;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::Draining));
    cluster.database_mut().members[3].state = MemberState::Released;
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::SetReplicas(3)));
    cluster.set.replicas = 3;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::ScalingIn), "the pod still runs");
    cluster.pods.pop();
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::DeleteClaim(3)));
    assert_eq!(cluster.next(&fixed(4)), Ok(Step::DeleteClaim(3)), "the scale-in ends first");
    let retaining = Spec { claim_policy: ClaimPolicy::Retain, ..fixed(3) };
    assert_eq!(cluster.next(&retaining), Ok(Step::RemoveMember(103)));
    cluster.claims.pop();
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::RemoveMember(103)));
    assert_eq!(healthy(3).next(&fixed(3)), Err(Reason::Steady));
}

#[test]
fn rising_target_cancels_the_drain() {
    let mut cluster = healthy(4);
    cluster.status_mut().drain_target = Some(3);
    cluster.database_mut().members[3].state = MemberState::Draining;
    assert_eq!(cluster.next(&fixed(4)), Ok(Step::Drain(4)));
    assert_eq!(
        cluster.next(&automatic(3, 9)),
        Err(Reason::Draining),
        "a new meta leader has no recommendation"
    );
    cluster.recommend(5, false);
    assert_eq!(cluster.next(&automatic(3, 9)), Ok(Step::Drain(5)));
}

#[test]
fn members_with_data_get_their_pods_back() {
    let mut cluster = healthy(5);
    cluster.set.replicas = 1;
    cluster.pods.truncate(1);
    cluster.database_mut().members[4].state = MemberState::Draining;
    assert_eq!(cluster.next(&fixed(1)), Ok(Step::SetReplicas(5)));
    cluster.database_mut().status = None;
    assert_eq!(cluster.next(&fixed(1)), Ok(Step::SetReplicas(4)), "the last node may be released");
    cluster.set.replicas = 4;
    assert_eq!(cluster.next(&fixed(4)), Err(Reason::Waiting), "its claim stays");
}

#[test]
fn recommendation_applies_within_the_limits() {
    for (nodes, is_low_load, expected) in [
        (5, false, Ok(Step::SetReplicas(5))),
        (9, false, Ok(Step::SetReplicas(6))),
        (3, false, Err(Reason::Steady)),
        (3, true, Ok(Step::Drain(3))),
        (1, true, Ok(Step::Drain(3))),
    ] {
        let mut cluster = healthy(4);
        cluster.recommend(nodes, is_low_load);
        assert_eq!(cluster.next(&automatic(3, 6)), expected, "{nodes}, {is_low_load}");
        assert_eq!(cluster.next(&fixed(4)), Err(Reason::Steady));
    }
    assert_eq!(healthy(4).next(&automatic(5, 6)), Ok(Step::SetReplicas(5)));
    assert_eq!(healthy(4).next(&automatic(3, 3)), Ok(Step::Drain(3)));
}

#[test]
fn bad_input_never_causes_a_scale_in() {
    let mut low_load = healthy(5);
    low_load.recommend(4, true);
    assert_eq!(low_load.next(&automatic(3, 9)), Ok(Step::Drain(4)));
    assert_eq!(low_load.next(&automatic(4, 3)), Err(Reason::InvalidLimits));
    assert_eq!(low_load.next(&automatic(0, 3)), Err(Reason::InvalidLimits));
    assert_eq!(low_load.next(&fixed(2)), Err(Reason::InvalidLimits), "a collection has 3 replicas");

    let mut cluster =
        Observation { metrics_error: Some("no route to Prometheus".to_owned()), ..low_load.clone() };
    assert_eq!(decide(&cluster, &automatic(3, 9)).explanation, "not scaling: no route to Prometheus");
    assert_eq!(cluster.next(&automatic(3, 4)), Err(Reason::MetricsUnavailable));
    cluster.recommend(7, false);
    assert_eq!(cluster.next(&automatic(3, 9)), Err(Reason::MetricsUnavailable));
    assert_eq!(cluster.next(&automatic(6, 9)), Ok(Step::SetReplicas(6)), "the minimum needs no metrics");

    let cluster = Observation { missing_rights: vec!["delete pods".to_owned()], ..low_load.clone() };
    assert_eq!(cluster.next(&automatic(3, 9)), Err(Reason::MissingRights));
    low_load.status_mut().scale_in_blocked_by = "bulk".to_owned();
    assert_eq!(low_load.next(&automatic(3, 9)), Err(Reason::Steady));
    low_load.database_mut().status = None;
    assert_eq!(low_load.next(&fixed(3)), Err(Reason::Waiting));
    low_load.database = None;
    assert_eq!(low_load.next(&fixed(3)), Err(Reason::Waiting));
}

#[test]
fn pending_pods_that_never_joined_are_scaled_away() {
    let mut cluster = healthy(3);
    cluster.set.replicas = 5;
    cluster.pods.extend([3, 4].map(|ordinal| ShardPod { ordinal, ..ShardPod::default() }));
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::SetReplicas(3)));
    assert_eq!(cluster.next(&automatic(3, 9)), Err(Reason::Waiting));
}

#[test]
fn failed_installation_restarts_the_first_pod_and_shrinks() {
    let pods = (0..5).map(|ordinal| ShardPod { ordinal, predates_operator: true, ..ShardPod::default() });
    let mut cluster = Observation { pods: pods.collect(), database: None, ..healthy(5) };
    assert_eq!(cluster.next(&fixed(5)), Err(Reason::Waiting));
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::RestartPod(0)));
    cluster.pods[0].is_terminating = true;
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::SetReplicas(3)));
}

#[test]
fn rollout_restarts_one_pod_with_the_permission_of_the_database() {
    let mut cluster = outdated(3);
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::RestartPod(2)));
    cluster.pods[2].is_terminating = true;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::RolloutWaiting));
    cluster.pods.pop();
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::RolloutWaiting));
    cluster.pods.push(healthy(3).pods[2].clone());
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::RestartPod(1)));

    let faults: [fn(&mut Observation); 4] = [
        |cluster| cluster.database_mut().members[1].stop_blocked_by = "a replica is behind".to_owned(),
        |cluster| cluster.database_mut().members[1].responds = false,
        |cluster| cluster.database_mut().status = None,
        |cluster| cluster.database = None,
    ];
    for fault in faults {
        let mut cluster = cluster.clone();
        fault(&mut cluster);
        assert_eq!(cluster.next(&fixed(3)), Err(Reason::RolloutWaiting), "{cluster:?}");
    }
    cluster.set.is_status_stale = true;
    assert_eq!(decide(&cluster, &fixed(3)).step, None);
}

#[test]
fn template_of_another_revision_restarts_no_pod() {
    let mut cluster = outdated(3);
    cluster.set.has_other_revision = true;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::RolloutWaiting));

    let mut cluster = healthy(3);
    assert!(is_rolled_out(&cluster, &fixed(3)));
    cluster.set.has_other_revision = true;
    assert!(!is_rolled_out(&cluster, &fixed(3)));
}

#[test]
fn dead_node_restarts_first_and_then_blocks_the_rollout() {
    let mut cluster = outdated(3);
    cluster.pods[0].is_ready = false;
    cluster.database_mut().members[0].responds = false;
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::RestartPod(0)));
    cluster.pods[0].is_outdated = false;
    assert_eq!(decide(&cluster, &fixed(3)).explanation, "not restarting shard 2 yet: shard 0 is not ready");

    cluster.pods[1].is_ready = false;
    cluster.database_mut().members[1].stop_blocked_by = "the quorum needs it".to_owned();
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::RolloutWaiting), "an unready node still votes");
    cluster.pods[2].is_ready = false;
    cluster.database_mut().status = None;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::RolloutWaiting), "only the map of the router lags");
    cluster.database_mut().has_leader = false;
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::RestartPod(1)), "only the new template can end an outage");
}

#[test]
fn operator_only_waits_while_an_upgrade_stops_all_pods() {
    let mut stopping = Observation { database: None, ..healthy(5) };
    stopping.pods.iter_mut().for_each(|pod| pod.is_terminating = true);
    let stopped = Observation { pods: Vec::new(), ..stopping.clone() };
    let pods = (0..5).map(|ordinal| ShardPod { ordinal, ..ShardPod::default() }).collect();
    let starting = Observation { pods, ..stopped.clone() };
    for cluster in [stopping, stopped, starting] {
        for spec in [fixed(5), automatic(3, 9)] {
            assert_eq!(cluster.next(&spec), Err(Reason::Waiting), "{cluster:?}");
            assert!(!is_rolled_out(&cluster, &spec));
        }
    }
}

#[test]
fn rollout_continues_without_metrics() {
    let cluster = Observation { metrics_error: Some("stale".to_owned()), ..outdated(3) };
    assert_eq!(cluster.next(&automatic(3, 9)), Ok(Step::RestartPod(2)));
}

#[test]
fn rollout_ends_when_all_required_pods_are_new_and_ready() {
    assert!(is_rolled_out(&healthy(3), &fixed(3)));
    assert!(!is_rolled_out(&healthy(1), &automatic(3, 9)));
    assert!(!is_rolled_out(&outdated(3), &fixed(3)));
    let mut cluster = healthy(3);
    cluster.pods[0].is_ready = false;
    assert!(!is_rolled_out(&cluster, &fixed(3)));
}

#[test]
fn volumes_grow_to_the_template_and_when_they_fill() {
    let growing = Spec { volume_bytes_max: 4 * GIB, ..fixed(3) };
    let mut cluster = healthy(3);
    cluster.database_mut().members[1].disk_used_bytes = 2 * GIB * 69 / 100;
    assert_eq!(cluster.next(&growing), Err(Reason::Steady));
    cluster.database_mut().members[1].disk_used_bytes = 2 * GIB * 71 / 100;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::Steady));
    assert_eq!(cluster.next(&growing), Ok(Step::GrowClaim { ordinal: 1, bytes: 3 * GIB }));
    cluster.claims[1].requested_bytes = 3 * GIB;
    assert_eq!(cluster.next(&growing), Err(Reason::Steady), "the expansion is running");
    cluster.database_mut().members[1].disk_used_bytes = 3 * GIB;
    assert_eq!(cluster.next(&growing), Ok(Step::GrowClaim { ordinal: 1, bytes: 4 * GIB }));
    cluster.claims[1].requested_bytes = 4 * GIB;
    assert_eq!(cluster.next(&growing), Err(Reason::Steady), "the volume has the maximum size");
    cluster.set.volume_bytes = 8 * GIB;
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::GrowClaim { ordinal: 0, bytes: 8 * GIB }));
}

#[test]
fn only_claims_without_a_volume_are_replaced() {
    let mut cluster = healthy(3);
    cluster.claims[2].is_obsolete = true;
    assert_eq!(cluster.next(&fixed(3)), Err(Reason::Steady));
    cluster.claims[2].capacity_bytes = None;
    assert_eq!(cluster.next(&fixed(3)), Ok(Step::DeleteClaim(2)));
}
