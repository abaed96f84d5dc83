//! Restarts a node from an old copy of its disk.
//!
//! The node can detect this only if it reaches a member that has seen a later state of its folder: the
//! witness. So the copy is restored only if there is a witness, and ordinary faults pause until the node has
//! called it.

use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_test_env::{DiskImage, PowerCut};

use super::plan::{Operation, OperationKind};
use super::{Hosts, Members};

/// Time after which the mark of the node includes all records in the copy.
const SYNC_TIME: Duration = Duration::from_millis(200);
/// The operation is cancelled if the witness has seen no later mark within this time.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the other two replicas acknowledge writes without the witness.
const LAG: Duration = Duration::from_millis(1_500);
/// How long the only replica with all these writes is down.
const OUTAGE: Duration = Duration::from_millis(2_800);
/// Time for the start of the node and its first calls.
const DETECTION_TIME: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug)]
enum Stage {
    Copied,
    /// Waits until the witness has seen a mark above this one.
    Marked((u64, u64)),
    Witnessed,
    Restored,
}

/// The result of a step.
pub(super) enum OldCopyProgress {
    Running,
    /// The disk of this host has just been replaced.
    Restored(usize),
    Ended,
}

/// See the module.
pub(super) struct OldCopy {
    pub operation: Operation,
    node: NodeId,
    /// The hosts of three replicas of one partition.
    restored: usize,
    witness: usize,
    third: usize,
    image: DiskImage,
    stage: Stage,
    /// The earliest time of the next stage.
    due: Duration,
}

impl OldCopy {
    /// Ends the ordinary faults and copies the disk. Returns `None` unless three replicas of the selected
    /// partition run.
    pub fn begin(
        hosts: &mut Hosts<'_, '_, '_>,
        members: Members<'_>,
        operation: Operation,
    ) -> Option<OldCopy> {
        let map = members.map()?;
        let (_, partition) =
            map.partitions().nth(operation.selector / 60 % map.partitions().count().max(1))?;
        let mut holders: Vec<(usize, NodeId)> =
            members.running().into_iter().map(|(index, node)| (index, node.id())).collect();
        holders.retain(|(index, node)| partition.replicas.contains(node) && members.is_ready(*index));
        let first = operation.selector.checked_rem(holders.len())?;
        holders.rotate_left(first);
        let &[(restored, node), (witness, _), (third, _)] = holders.first_chunk()?;
        hosts.injector.end_all(hosts.sim, hosts.now);
        hosts.injector.pause(true);
        let image = members.disks[restored].image();
        let due = hosts.now + SYNC_TIME;
        Some(OldCopy { operation, node, restored, witness, third, image, stage: Stage::Copied, due })
    }

    pub fn step(&mut self, hosts: &mut Hosts<'_, '_, '_>, members: Members<'_>) -> OldCopyProgress {
        if hosts.now < self.due {
            return OldCopyProgress::Running;
        }
        let progress = self.advance(hosts, members).unwrap_or(OldCopyProgress::Ended);
        hosts.injector.pause(!matches!(progress, OldCopyProgress::Ended));
        progress
    }

    /// Returns `None` if the copy would not be detectable.
    fn advance(&mut self, hosts: &mut Hosts<'_, '_, '_>, members: Members<'_>) -> Option<OldCopyProgress> {
        let running = members.running();
        let has_outage = self.operation.kind == OperationKind::OldCopyInOutage;
        match self.stage {
            Stage::Copied => {
                self.stage =
                    Stage::Marked(running.get(&self.restored)?.folder_mark_of(self.node)?.position());
            }
            Stage::Marked(copied) => {
                let seen = running.get(&self.witness)?.folder_mark_of(self.node);
                if seen.is_none_or(|seen| seen.position() <= copied) {
                    return (hosts.now < self.due + WITNESS_TIMEOUT).then_some(OldCopyProgress::Running);
                }
                self.stage = Stage::Witnessed;
                self.due = hosts.now + LAG;
                if has_outage {
                    hosts.injector.isolate(hosts.sim, self.witness, self.due);
                }
            }
            Stage::Witnessed => {
                running.get(&self.witness)?;
                if has_outage {
                    hosts.injector.cut_power(hosts.sim, hosts.now, self.third, PowerCut::Clean, OUTAGE);
                }
                tracing::info!(member = members.names[self.restored], "restoring an old copy");
                let image = std::mem::take(&mut self.image);
                hosts.injector.replace_disk(
                    hosts.sim,
                    hosts.now,
                    self.restored,
                    image,
                    Duration::from_millis(50),
                );
                self.stage = Stage::Restored;
                self.due = hosts.now + DETECTION_TIME;
                return Some(OldCopyProgress::Restored(self.restored));
            }
            Stage::Restored => return Some(OldCopyProgress::Ended),
        }
        Some(OldCopyProgress::Running)
    }
}
