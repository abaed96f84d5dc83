//! A model of a StatefulSet with the update strategy `OnDelete`. The pod with ordinal `n` is the host with
//! index `n`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_operator::{Claim, ClusterSize, Decision, Observation, Reason, ShardPod, ShardSet, Spec, Step};
use flotilla_proto::v1;
use flotilla_proto::v1::operate_request::Metrics;
use flotilla_test_env::DiskImage;

use super::plan::NODES_MAX;
use super::quorum::QuorumOracle;
use super::{DecisionKind, Hosts, Members};
use crate::plan::NODES_MIN;

/// Time in which a deleted pod transfers its leaderships. Then its process is killed.
const TERMINATION_TIME: Duration = Duration::from_millis(300);
const VOLUME_BYTES: u64 = 1 << 40;

/// The CPU usage that the monitoring system reports for each pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CpuLoad {
    Low,
    Medium,
    High,
}

impl CpuLoad {
    fn cores(self) -> f64 {
        match self {
            CpuLoad::Low => 0.05,
            CpuLoad::Medium => 0.5,
            CpuLoad::High => 0.95,
        }
    }
}

#[derive(Debug, Default)]
struct Pod {
    revision: u32,
    is_started: bool,
    is_ready: bool,
    /// When the process of a deleted pod ends.
    stops_at: Option<Duration>,
}

/// The objects in Kubernetes, and the settings of the operator.
#[derive(Debug)]
pub(super) struct StatefulSet {
    spec: Spec,
    load: CpuLoad,
    replicas: u32,
    /// Revision of the pod template.
    revision: u32,
    pods: BTreeMap<u32, Pod>,
    claims: BTreeSet<u32>,
    now: Duration,
    round_began_at: Duration,
    /// The step that the operator has just sent.
    submitted: Option<Step>,
    /// The time of the operator's last step.
    pub acted_at: Option<Duration>,
    last_decision: Option<Decision>,
}

impl StatefulSet {
    /// Returns a set with this number of running pods.
    pub fn new(spec: Spec, nodes: usize) -> StatefulSet {
        let replicas = nodes as u32;
        StatefulSet {
            spec,
            load: CpuLoad::Medium,
            replicas,
            revision: 0,
            pods: (0..replicas).map(|ordinal| (ordinal, Pod::default())).collect(),
            claims: (0..replicas).collect(),
            now: Duration::ZERO,
            round_began_at: Duration::ZERO,
            submitted: None,
            acted_at: None,
            last_decision: None,
        }
    }

    /// Returns the number of nodes that the settings and the load require; `None` if every number within the
    /// limits does.
    fn desired_nodes(&self) -> Option<u32> {
        match (self.spec.size, self.load) {
            (ClusterSize::Fixed(nodes), _) => Some(nodes),
            (ClusterSize::Automatic { min, .. }, CpuLoad::Low) => Some(min),
            (ClusterSize::Automatic { max, .. }, CpuLoad::High) => Some(max),
            (ClusterSize::Automatic { .. }, CpuLoad::Medium) => None,
        }
    }

    /// Raises the configured number or the load. Returns `None` at the maximum.
    pub fn request_more(&mut self, selector: usize) -> Option<()> {
        let nodes = self.desired_nodes().unwrap_or(self.replicas);
        let added = 1 + (selector as u32).checked_rem(NODES_MAX - nodes)?;
        self.request(nodes + added, CpuLoad::High);
        Some(())
    }

    /// Lowers the configured number or the load. Returns `None` at the minimum.
    pub fn request_fewer(&mut self, selector: usize) -> Option<()> {
        let nodes = self.desired_nodes().unwrap_or(self.replicas);
        let removed = 1 + (selector as u32).checked_rem(nodes - NODES_MIN)?;
        self.request(nodes - removed, CpuLoad::Low);
        Some(())
    }

    fn request(&mut self, nodes: u32, load: CpuLoad) {
        match &mut self.spec.size {
            ClusterSize::Fixed(configured) => *configured = nodes,
            ClusterSize::Automatic { .. } => self.load = load,
        }
    }

    pub fn change_template(&mut self) {
        self.revision += 1;
    }

    /// Returns the objects, the settings and the request to the database for a round of the operator.
    pub fn begin_round(&mut self) -> (Observation, Spec, v1::OperateRequest) {
        self.round_began_at = self.now;
        let pods = self.pods.iter().map(|(ordinal, pod)| ShardPod {
            ordinal: *ordinal,
            is_started: pod.is_started,
            is_ready: pod.is_ready,
            is_terminating: pod.stops_at.is_some(),
            is_outdated: pod.revision != self.revision,
            ..Default::default()
        });
        let claims = self.claims.iter().map(|ordinal| Claim {
            ordinal: *ordinal,
            requested_bytes: VOLUME_BYTES,
            capacity_bytes: Some(VOLUME_BYTES),
            ..Default::default()
        });
        let observation = Observation {
            set: ShardSet { replicas: self.replicas, volume_bytes: VOLUME_BYTES, ..Default::default() },
            pods: pods.collect(),
            claims: claims.collect(),
            ..Default::default()
        };
        let loads = self.pods.keys().map(|ordinal| v1::ShardLoad {
            ordinal: *ordinal,
            cpu_used: self.load.cores(),
            cpus: 1.0,
            ..Default::default()
        });
        let (nodes_min, nodes_max) = self.spec.size.limits().unwrap_or_default();
        let metrics = Some(Metrics::Loads(v1::ShardLoads { loads: loads.collect() }));
        (
            observation,
            self.spec.clone(),
            v1::OperateRequest { nodes_min, nodes_max, metrics, ..Default::default() },
        )
    }

    /// Accepts the result of a round. The next tick carries out its step, also if the operator has died.
    pub fn submit(&mut self, decision: &Decision) {
        if self.last_decision.as_ref() != Some(decision) {
            tracing::info!(?decision, "the operator decides");
        }
        if decision.step.is_some() {
            self.submitted = decision.step;
            self.acted_at = Some(self.now);
        }
        self.last_decision = Some(decision.clone());
    }

    /// Does the work of the controller and the kubelet for one tick.
    ///
    /// # Errors
    /// If a step of the operator violates an invariant.
    pub fn reconcile(
        &mut self,
        hosts: &mut Hosts<'_, '_, '_>,
        members: Members<'_>,
        oracle: &mut QuorumOracle,
    ) -> Result<(), String> {
        self.now = hosts.now;
        if let Some(step) = self.submitted.take() {
            self.execute(step, members, oracle)?;
        }
        for (ordinal, _) in self.pods.extract_if(.., |_, pod| pod.stops_at.is_some_and(|at| at <= hosts.now))
        {
            hosts.injector.remove_host(hosts.sim, ordinal as usize);
        }
        for ordinal in 0..self.replicas {
            let pod = self.pods.entry(ordinal).or_insert_with(|| {
                hosts.injector.add_host(hosts.sim, ordinal as usize);
                self.claims.insert(ordinal);
                Pod { revision: self.revision, ..Pod::default() }
            });
            pod.is_started = members.registry.has_started(&members.names[ordinal as usize]);
            pod.is_ready = members.is_ready(ordinal as usize);
        }
        Ok(())
    }

    fn execute(&mut self, step: Step, members: Members<'_>, oracle: &mut QuorumOracle) -> Result<(), String> {
        match step {
            Step::SetReplicas(replicas) => {
                for ordinal in replicas..std::mem::replace(&mut self.replicas, replicas) {
                    self.delete_pod(ordinal, DecisionKind::PodRemoval, members, oracle)?;
                }
            }
            Step::RestartPod(ordinal) => {
                self.delete_pod(ordinal, DecisionKind::PodRestart, members, oracle)?
            }
            Step::DeleteClaim(ordinal) => {
                if self.pods.contains_key(&ordinal) {
                    return Err(format!("the operator deletes the claim of the existing pod {ordinal}"));
                }
                self.claims.remove(&ordinal);
                members.disks[ordinal as usize].restore(DiskImage::default());
            }
            // Volumes never fill up here, and the operator sends the other steps to the database.
            Step::GrowClaim { .. } | Step::Drain(_) | Step::RemoveMember(_) => {}
        }
        Ok(())
    }

    fn delete_pod(
        &mut self,
        ordinal: u32,
        kind: DecisionKind,
        members: Members<'_>,
        oracle: &mut QuorumOracle,
    ) -> Result<(), String> {
        let Some(pod) = self.pods.get_mut(&ordinal).filter(|pod| pod.stops_at.is_none()) else {
            return Ok(());
        };
        pod.stops_at = Some(self.now + TERMINATION_TIME);
        members.registry.transfer_leaderships(&members.names[ordinal as usize]);
        let Some(node) = members.running().remove(&(ordinal as usize)) else { return Ok(()) };
        node.announce_stop();
        oracle.check_stop(kind, node.id(), self.round_began_at, self.now + TERMINATION_TIME)
    }

    /// Checks that the operator has finished its work.
    ///
    /// # Errors
    /// Returns the remaining work.
    pub fn check_steady(&self) -> Result<(), String> {
        let is_steady = self.last_decision.as_ref().is_some_and(|decision| decision.reason == Reason::Steady);
        let is_current = |pod: &Pod| pod.revision == self.revision && pod.stops_at.is_none();
        let desired = self.desired_nodes().unwrap_or(self.replicas);
        if is_steady && self.replicas == desired && self.pods.values().all(is_current) {
            return Ok(());
        }
        Err(format!(
            "the operator has {} of {desired} pods, and decides {:?}",
            self.replicas, self.last_decision
        ))
    }
}
