//! Decides the next membership change of a Raft group: of a partition, or of the meta group.
//!
//! ```text
//! add a voter:     add it as a learner -> wait until it catches up -> change the voters
//! remove a voter:  transfer the leadership, if it leads -> change the voters
//! ```
//!
//! Each step is computed from the target and the present membership. So a new leader continues where the
//! former one stopped, and the same steps undo an aborted move.
//!
//! All voters change in one step, by joint consensus. This step requires that a majority of the present
//! voters and a majority of the new ones respond. Without both, the group could not commit the change, and
//! would accept no other change either.
//!
//! A [slow](super::speed) leader of a group with its target members transfers the leadership.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::Partition;
use flotilla_proto::api_error::ApiError;
use flotilla_raft::{Group, Members};
use futures::future::join_all;

use super::contacts::contact;

/// Maximum log lag, in entries, of a learner that becomes a voter, and of a new leader.
pub(super) const LAG_MAX: u64 = 100;
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// The next step for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MembershipStep {
    /// The group has its target members.
    UpToDate,
    /// A condition is not met yet.
    Wait(String),
    AddLearner(NodeId),
    RemoveLearner(NodeId),
    SetVoters(BTreeSet<NodeId>),
    TransferLeadership(NodeId),
}

impl MembershipStep {
    /// Returns the next step of a group that this node leads. `target` contains the replicas that the group
    /// should have.
    pub fn decide(target: &Partition, group: &Group, members: &Members) -> MembershipStep {
        let observation = GroupObservation {
            node: group.node(),
            lag_of: &|node| group.lag_of(node),
            is_responsive: &|node| group.is_responsive(node),
        };
        let step = next_step(target, members, &observation);
        let contacts = group.peers().contacts();
        if step != MembershipStep::UpToDate || target.change.is_some() || !contacts.is_unfit(group.node()) {
            return step;
        }
        let is_ready = |node: &NodeId| !contacts.is_unfit(*node) && observation.obstacle(*node).is_none();
        target.replicas.iter().copied().find(is_ready).map_or(step, MembershipStep::TransferLeadership)
    }

    /// Performs the step, if it changes the group. With `keeps_removed`, removed voters stay in the group as
    /// learners.
    pub async fn perform(&self, group: &Group, keeps_removed: bool) -> Result<(), ApiError> {
        match self {
            MembershipStep::UpToDate | MembershipStep::Wait(_) => Ok(()),
            MembershipStep::AddLearner(node) => group.add_learner(*node).await,
            MembershipStep::RemoveLearner(node) => group.remove_learner(*node).await,
            MembershipStep::SetVoters(voters) => {
                check_staying_majority(group, voters).await?;
                group.set_voters(voters, keeps_removed).await
            }
            MembershipStep::TransferLeadership(node) => group.transfer_leadership(*node).await,
        }
    }
}

/// Asks the next voters whether they are stopping. A node may stop as long as it has no vote, and it still
/// responds for a while. Its vote could then be needed before it returns.
async fn check_staying_majority(group: &Group, voters: &BTreeSet<NodeId>) -> Result<(), ApiError> {
    let stays = voters.iter().map(async |node| {
        let answers = *node == group.node()
            || group.is_responsive(*node)
                && contact(group.peers(), *node, false, CONTACT_TIMEOUT).await.is_ok();
        answers && !group.peers().contacts().condition(*node).is_stopping
    });
    let staying = join_all(stays).await.into_iter().filter(|stays| *stays).count();
    if staying * 2 > voters.len() {
        return Ok(());
    }
    Err(ApiError::Unavailable(format!("only {staying} of {} next voters keep running", voters.len())))
}

/// Observations of the leader, besides the membership.
struct GroupObservation<'a> {
    node: NodeId,
    lag_of: &'a dyn Fn(NodeId) -> Option<u64>,
    is_responsive: &'a dyn Fn(NodeId) -> bool,
}

impl GroupObservation<'_> {
    fn count_responsive(&self, voters: &BTreeSet<NodeId>) -> usize {
        voters.iter().filter(|node| **node == self.node || (self.is_responsive)(**node)).count()
    }

    fn has_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        self.count_responsive(voters) * 2 > voters.len()
    }

    /// Returns why a node can neither vote nor lead yet, or `None` if it is up to date.
    fn obstacle(&self, node: NodeId) -> Option<String> {
        match (self.lag_of)(node) {
            None => Some(format!("waits for the first response of node {node}")),
            Some(lag) if lag >= LAG_MAX => Some(format!("node {node} lags by {lag} log entries")),
            Some(_) if !(self.is_responsive)(node) => Some(format!("node {node} does not answer")),
            Some(_) => None,
        }
    }

    /// Returns the change from the `present` to the `next` voters, if a majority of both responds.
    fn change_voters(&self, present: &BTreeSet<NodeId>, next: BTreeSet<NodeId>) -> MembershipStep {
        let lacking = [present, &next].into_iter().find(|voters| !self.has_majority(voters));
        match lacking {
            Some(voters) => MembershipStep::Wait(format!(
                "only {} of {} voters answer: too few to change them",
                self.count_responsive(voters),
                voters.len()
            )),
            None => MembershipStep::SetVoters(next),
        }
    }

    /// Returns how to end a joint membership: with one of its two configurations, preferably the target. The
    /// next steps then lead to the target.
    fn end_joint_membership(&self, members: &Members, target: &BTreeSet<NodeId>) -> MembershipStep {
        let newest_first = members.configurations.iter().rev();
        let remaining = newest_first.filter(|v| v.contains(&self.node) && self.has_majority(v));
        match remaining.min_by_key(|voters| *voters != target) {
            Some(voters) => MembershipStep::SetVoters(voters.clone()),
            None => MembershipStep::Wait("too few voters answer to complete their change".to_owned()),
        }
    }
}

/// Returns the next step. Pure function.
fn next_step(target: &Partition, members: &Members, observation: &GroupObservation<'_>) -> MembershipStep {
    let replicas = target.target_replicas();
    let voters = members.voters();
    let target_voters: BTreeSet<NodeId> = replicas.iter().copied().collect();
    if members.is_joint() {
        return observation.end_joint_membership(members, &target_voters);
    }
    let successor = replicas.iter().find(|node| {
        **node != observation.node && voters.contains(node) && observation.obstacle(**node).is_none()
    });
    // Never remove the leader from its group: openraft would elect another leader while this node's lease is
    // still valid.
    let transfer = match successor {
        Some(successor) => MembershipStep::TransferLeadership(*successor),
        None => MembershipStep::Wait("no replica can lead".into()),
    };
    if successor.is_some() && !target.replica_nodes().any(|node| node == observation.node) {
        // The map does not contain this node, because a move was aborted, so no caller would find this
        // leader.
        return transfer;
    }
    // Learners first, because they need not wait for other nodes.
    if let Some(added) = replicas.iter().chain(&target.learners).find(|node| !members.contains(**node)) {
        return MembershipStep::AddLearner(*added);
    }
    if let Some(removed) =
        members.learners.iter().find(|node| !replicas.contains(node) && !target.learners.contains(node))
    {
        return if *removed == observation.node { transfer } else { MembershipStep::RemoveLearner(*removed) };
    }
    if let Some(obstacle) = target_voters.difference(&voters).find_map(|node| observation.obstacle(*node)) {
        return MembershipStep::Wait(obstacle);
    }
    let is_leaving = !target_voters.contains(&observation.node);
    // The successor of a leaving leader removes it.
    let next = if is_leaving { &voters | &target_voters } else { target_voters };
    if next != voters {
        observation.change_voters(&voters, next)
    } else if is_leaving {
        transfer
    } else {
        MembershipStep::UpToDate
    }
}

#[cfg(test)]
mod tests;
