//! Starts the operations. Each waits until the cluster can survive it: two lost replicas of one partition are
//! no bug.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_test_env::{DiskImage, PowerCut};

use super::old_copy::{OldCopy, OldCopyProgress};
use super::plan::{HEAL_AFTER, Operation, OperationKind};
use super::{Hosts, SelfRunning, operator};
use crate::plan::NODES_MIN;

/// Longer than [`HEAL_AFTER`] plus the pause between two surveys, so that only the brake prevents the
/// healing.
const SILENCE: Duration = HEAL_AFTER.saturating_add(Duration::from_secs(3));
/// Shorter than the time after which a node without a leader is not ready.
const ISOLATION: Duration = Duration::from_millis(4_500);
/// Time after which the other members have noticed an isolated node.
const ISOLATION_NOTICED_AFTER: Duration = Duration::from_millis(1_800);

impl SelfRunning<'_> {
    /// Continues the running operations, and starts at most one more.
    pub(super) fn continue_operations(&mut self, hosts: &mut Hosts<'_, '_, '_>) {
        if self.operator_restart.take_if(|due| *due <= hosts.now).is_some() {
            hosts.sim.bounce(operator::HOST);
        }
        self.recovering.take_if(|index| self.members.is_ready(*index));
        if let Some(old_copy) = &mut self.old_copy {
            let operation = old_copy.operation;
            match old_copy.step(hosts, self.members) {
                OldCopyProgress::Running => {}
                OldCopyProgress::Restored(index) => {
                    self.recovering = Some(index);
                    self.count(operation.kind);
                }
                OldCopyProgress::Ended => self.old_copy = None,
            }
            return;
        }
        for position in 0..self.pending.len() {
            let operation = self.pending[position];
            if operation.at <= hosts.now && self.start(hosts, operation).is_some() {
                tracing::info!(?operation, "operation starts");
                self.pending.remove(position);
                if self.old_copy.is_none() {
                    self.count(operation.kind);
                }
                return;
            }
        }
    }

    fn count(&mut self, kind: OperationKind) {
        *self.operations.entry(format!("{kind:?}")).or_default() += 1;
    }

    /// Starts an operation. Returns `None` if its precondition does not hold yet.
    fn start(&mut self, hosts: &mut Hosts<'_, '_, '_>, operation: Operation) -> Option<()> {
        let Operation { kind, selector, .. } = operation;
        let shard_hosts = self.shard_hosts(hosts.injector);
        let index = shard_hosts[selector % shard_hosts.len()];
        // Independent of the host.
        let variant = selector / 60;
        match kind {
            OperationKind::LoseNode => {
                (shard_hosts.len() > self.replication_factor().max(NODES_MIN as usize)).then_some(())?;
                self.record_loss(index, hosts.now)?;
                self.stop_for_good(hosts, index, variant.is_multiple_of(2));
            }
            OperationKind::LoseReadReplica => {
                let index = self.plan.shard_hosts();
                self.members.running().get(&index)?;
                self.stop_for_good(hosts, index, variant.is_multiple_of(2));
            }
            OperationKind::SilenceNodes => {
                let pair = [index, shard_hosts[(selector + 1) % shard_hosts.len()]];
                pair.iter().all(|index| !hosts.injector.is_down(*index)).then_some(())?;
                for index in pair {
                    hosts.injector.cut_power(hosts.sim, hosts.now, index, PowerCut::Clean, SILENCE);
                }
            }
            OperationKind::EmptyDisk => {
                self.record_loss(index, hosts.now)?;
                let duration = Duration::from_millis(variant as u64 % 4_000);
                hosts.injector.replace_disk(hosts.sim, hosts.now, index, DiskImage::default(), duration);
            }
            OperationKind::OldCopy | OperationKind::OldCopyInOutage => {
                self.survives_loss().then_some(())?;
                self.old_copy = Some(OldCopy::begin(hosts, self.members, operation)?);
            }
            OperationKind::AddNode => {
                let is_new = |index: &usize| self.members.disks[*index].files().is_empty();
                let mut absent = (0..self.plan.shard_hosts()).filter(|index| !shard_hosts.contains(index));
                hosts.injector.add_host(hosts.sim, absent.find(is_new)?);
            }
            OperationKind::SetReplicas => self.set_replicas(shard_hosts.len(), variant, hosts.now)?,
            OperationKind::ScaleOut => self.set.as_ref()?.lock().request_more(variant)?,
            OperationKind::ScaleDown => self.set.as_ref()?.lock().request_fewer(variant)?,
            OperationKind::Rollout => self.set.as_ref()?.lock().change_template(),
            OperationKind::RolloutInOutage => {
                let index = self.follower_beside_last_pod(&shard_hosts, selector)?;
                hosts.injector.isolate(hosts.sim, index, hosts.now + ISOLATION);
                let at = hosts.now + ISOLATION_NOTICED_AFTER;
                self.pending.push(Operation { kind: OperationKind::Rollout, at, selector });
            }
            OperationKind::KillOperator => {
                let is_acting =
                    self.set.as_ref()?.lock().acted_at.is_some_and(|at| hosts.now - at < operator::STEP_TIME);
                (is_acting && self.operator_restart.is_none()).then_some(())?;
                hosts.sim.crash(operator::HOST);
                self.operator_restart = Some(hosts.now + Duration::from_millis(variant as u64 % 2_000));
            }
        }
        Some(())
    }

    /// Returns the host of a node that votes with the pod that restarts first, if all nodes are ready. The
    /// node must lead no group, because an isolated leader is unready at once. Otherwise it transfers its
    /// leaderships now.
    fn follower_beside_last_pod(&self, shard_hosts: &[usize], selector: usize) -> Option<usize> {
        shard_hosts.iter().all(|index| self.members.is_ready(*index)).then_some(())?;
        let running = self.members.running();
        let last = running.get(shard_hosts.last()?)?.id();
        let voters = self.oracle.configurations().find(|voters| voters.contains(&last));
        let is_candidate = |node: NodeId| node != last && voters.is_none_or(|voters| voters.contains(&node));
        let candidates: Vec<_> = running.iter().filter(|(_, node)| is_candidate(node.id())).collect();
        let (index, node) = candidates[selector.checked_rem(candidates.len())?];
        if !node.led_groups().is_empty() {
            self.members.registry.transfer_leaderships(&self.members.names[*index]);
            return None;
        }
        Some(*index)
    }

    /// Whether each group has three voters or more, and all of them have their data.
    fn survives_loss(&self) -> bool {
        let Some(map) = self.members.map() else { return false };
        let mut assigned = map.partitions().flat_map(|(_, partition)| partition.replica_nodes());
        !self.had_few_replicas
            && self.recovering.is_none()
            && self.oracle.are_voters_committed()
            && !assigned.any(|node| self.lost.contains(&node))
            && self.oracle.configurations().all(|voters| voters.len() >= 3 && voters.is_disjoint(&self.lost))
    }

    /// Records that the node on this host loses its data, if it runs and the cluster survives that.
    fn record_loss(&mut self, index: usize, now: Duration) -> Option<()> {
        let node: NodeId = self.members.running().get(&index)?.id();
        self.survives_loss().then_some(())?;
        self.lost.insert(node);
        self.lost_at = Some(now);
        Some(())
    }

    fn stop_for_good(&self, hosts: &mut Hosts<'_, '_, '_>, index: usize, drops_packets: bool) {
        let name = &self.members.names[index];
        let routers = (1..=self.plan.routers).map(|n| format!("router{n}"));
        let others = self.members.names.iter().filter(|other| *other != name).cloned().chain(routers);
        for other in others.filter(|_| drops_packets) {
            hosts.sim.hold(name.as_str(), other);
        }
        hosts.injector.remove_host(hosts.sim, index);
    }

    fn set_replicas(&mut self, nodes: usize, variant: usize, now: Duration) -> Option<()> {
        // The operator may lower the number of nodes to three.
        let factor_max = if self.set.is_some() { NODES_MIN as usize } else { nodes };
        let mut factors = vec![1, 2, 3, 5];
        factors.retain(|factor| *factor <= factor_max && *factor != self.replication_factor());
        let factor = factors[variant % factors.len()];
        if factor < 3 {
            // Otherwise the cluster could keep the lost replica, because it has not noticed the loss yet.
            let is_loss_noticed = self.lost_at.is_none_or(|at| now - at >= HEAL_AFTER);
            (is_loss_noticed && self.recovering.is_none()).then_some(())?;
            self.had_few_replicas = true;
        }
        self.state.replication_factor.store(factor as u32, Ordering::SeqCst);
        Some(())
    }
}
