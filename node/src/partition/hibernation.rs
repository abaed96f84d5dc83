//! Hibernation of idle partitions: sends the announcements of all groups that this node leads, and answers
//! those of other nodes.
//!
//! Each node receives one message per heartbeat interval, for all groups together, and none if no group is
//! idle. `node/raft/src/hibernation.rs` describes the protocol of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_proto::peer;
use flotilla_raft::peers::Peers;
use flotilla_raft::{ElectionNeed, Group};
use futures::future::join_all;

use super::Replica;
use super::closing::ClosingState;
use super::elections::{Candidate, ElectionQueue};
use super::registry::Registry;

/// Number of heartbeat intervals that a replica has for its election: enough for two rounds of votes.
const ELECTION_TURN_INTERVALS: u32 = 8;

/// An idle group that this node leads.
struct Announcement {
    /// Not the replica, because a reference to it prevents its closing.
    raft: Arc<Group>,
    closing: Arc<ClosingState>,
    group: peer::IdleGroup,
    /// The other members that have not reported a closed replica.
    unclosed: Vec<NodeId>,
    /// The members that have answered, and whether they have accepted it.
    answers: Vec<(NodeId, bool)>,
}

impl Registry {
    /// Answers the announcements of the leader `from`, and opens the groups in which it misses a leader.
    pub fn accept_hibernation(
        &self,
        from: NodeId,
        request: &peer::HibernateRequest,
    ) -> peer::HibernateResponse {
        request.leaderless.iter().for_each(|id| self.open_for_work(PartitionId(*id)));
        let replicas = self.serving_by_id();
        let mut response = peer::HibernateResponse::default();
        for group in &request.groups {
            if let Some(replica) = replicas.get(&PartitionId(group.partition)) {
                let is_accepted = replica.group().accept_hibernation(from, group, replica.take_was_used());
                replica
                    .closing
                    .is_requested
                    .store(is_accepted && group.closing_digest.is_some(), Ordering::Relaxed);
                response.accepted.push(is_accepted);
            } else {
                let (is_accepted, is_closed) = self.answer_as_closed(from, group);
                response.accepted.push(is_accepted);
                response.closed.extend(is_closed.then_some(group.partition));
            }
        }
        response
    }
}

/// Announces the idle groups once per heartbeat interval, and updates the timers of all groups twice. Never
/// returns.
pub async fn run_hibernation(registry: Arc<Registry>, peers: Arc<Peers>, heartbeat: Duration) {
    // Separate loops: a node that does not answer must not delay the election of its successors.
    tokio::join!(update_timers(&registry, heartbeat), repeat_announcements(&registry, &peers, heartbeat));
}

async fn update_timers(registry: &Registry, heartbeat: Duration) {
    let mut elections = ElectionQueue::new(registry.node(), heartbeat * ELECTION_TURN_INTERVALS);
    loop {
        let mut without_leader = Vec::new();
        let mut candidates = Vec::new();
        for replica in registry.serving() {
            let need = replica.group().update_timer();
            if need != ElectionNeed::Unneeded {
                let has_quorum = need == ElectionNeed::Possible;
                candidates.push(Candidate { id: replica.id(), is_used: replica.was_used(), has_quorum });
                without_leader.push(replica);
            }
        }
        elections.update(&mut candidates, clock::now());
        for replica in without_leader {
            replica.group().defer_election(!elections.has_turn(replica.id()));
        }
        registry.wait_while_all_closed().await;
        clock::sleep(heartbeat / 2).await;
    }
}

async fn repeat_announcements(registry: &Registry, peers: &Peers, interval: Duration) {
    loop {
        registry.wait_while_all_closed().await;
        let next = (clock::now() + interval).to_tokio();
        announce_idle_groups(registry.serving(), peers, interval * 2).await;
        tokio::time::sleep_until(next).await;
    }
}

async fn announce_idle_groups(replicas: Vec<Arc<Replica>>, peers: &Peers, timeout: Duration) {
    let mut announcements: Vec<Announcement> = Vec::new();
    // For each node, the indexes of its announcements.
    let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    let mut leaderless = Vec::new();
    for replica in replicas {
        let raft = replica.group.clone();
        // Learners and incomplete replicas request no votes, so no other message would open their group.
        if raft.lacks_leader()
            || raft.time_since_leader().is_none() && !raft.is_leader() && replica.requests() > 0
        {
            leaderless.push(replica.id().0);
        }
        let Some((mut group, unclosed)) = raft.announce_idle(|| replica.take_was_used()) else { continue };
        let closing = replica.closing.clone();
        if group.is_hibernating && closing.is_requested.load(Ordering::Relaxed) {
            group.closing_digest = Some(replica.digest_hash());
        }
        for node in &unclosed {
            by_node.entry(*node).or_default().push(announcements.len());
        }
        announcements.push(Announcement { raft, closing, group, unclosed, answers: Vec::new() });
    }
    if !leaderless.is_empty() {
        for node in peers.nodes() {
            by_node.entry(node).or_default();
        }
    }
    by_node.retain(|node, _| !peers.contacts().is_silent(*node));
    let mut requests = Vec::new();
    for (node, indexes) in by_node {
        let request = peer::HibernateRequest {
            to: Some(peers.recipient(node, META_GROUP)),
            groups: indexes.iter().map(|index| announcements[*index].group).collect(),
            leaderless: leaderless.clone(),
        };
        requests.push(async move {
            let call = async { peers.peer(node).ok()?.hibernate(request).await.ok() };
            let response = tokio::time::timeout(timeout, call).await.ok().flatten();
            (node, indexes, response.map(tonic::Response::into_inner).unwrap_or_default())
        });
    }
    for (node, indexes, response) in join_all(requests).await {
        let closed: BTreeSet<u64> = response.closed.into_iter().collect();
        for (index, is_accepted) in indexes.into_iter().zip(response.accepted) {
            let announcement = &mut announcements[index];
            announcement.answers.push((node, is_accepted));
            if closed.contains(&announcement.group.partition) {
                announcement.unclosed.retain(|other| *other != node);
            }
        }
    }
    for Announcement { raft, closing, group, unclosed, answers } in announcements {
        raft.finish_announcement(&group, |node| {
            answers.iter().find(|(other, _)| *other == node).map(|(_, is_accepted)| *is_accepted)
        });
        let may_close = unclosed.iter().all(|node| peers.contacts().is_silent(*node));
        *closing.agreement.lock() = may_close.then_some((group.log_index, unclosed));
    }
}
