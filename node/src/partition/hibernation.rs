//! Hibernation of idle partitions: sends the announcements of all groups that this node leads, and answers
//! those of other nodes.
//!
//! Each node receives one message per heartbeat interval, for all groups together, and none if no group is
//! idle. `node/raft/src/hibernation.rs` describes the protocol of a group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_proto::peer;
use flotilla_raft::ElectionNeed;
use flotilla_raft::peers::Peers;
use futures::future::join_all;

use super::Replica;
use super::elections::{Candidate, ElectionQueue};
use super::registry::Registry;

/// Number of heartbeat intervals that a replica has for its election: enough for two rounds of votes.
const ELECTION_TURN_INTERVALS: u32 = 8;

/// An idle group that this node leads.
struct Announcement {
    replica: Arc<Replica>,
    group: peer::IdleGroup,
    /// The members that have answered, and whether they have accepted it.
    answers: Vec<(NodeId, bool)>,
}

impl Registry {
    /// Returns for each group whether its replica on this node accepts the hibernation. `from` is the leader
    /// of the groups.
    pub fn accept_hibernation(&self, from: NodeId, groups: &[peer::IdleGroup]) -> Vec<bool> {
        let replicas = self.serving_by_id();
        let answers = groups.iter().map(|group| {
            replicas.get(&PartitionId(group.partition)).is_some_and(|replica| {
                replica.group().accept_hibernation(from, group, replica.take_was_used())
            })
        });
        answers.collect()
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
        clock::sleep(heartbeat / 2).await;
    }
}

async fn repeat_announcements(registry: &Registry, peers: &Peers, interval: Duration) {
    loop {
        let next = (clock::now() + interval).to_tokio();
        announce_idle_groups(registry.serving(), peers, interval * 2).await;
        tokio::time::sleep_until(next).await;
    }
}

async fn announce_idle_groups(replicas: Vec<Arc<Replica>>, peers: &Peers, timeout: Duration) {
    let mut announcements: Vec<Announcement> = Vec::new();
    // For each node, the indexes of its announcements.
    let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for replica in replicas {
        let Some((group, receivers)) = replica.group().announce_idle(|| replica.take_was_used()) else {
            continue;
        };
        for node in receivers {
            by_node.entry(node).or_default().push(announcements.len());
        }
        announcements.push(Announcement { replica, group, answers: Vec::new() });
    }
    by_node.retain(|node, _| !peers.contacts().is_silent(*node));
    let mut requests = Vec::new();
    for (node, indexes) in by_node {
        let groups: Vec<peer::IdleGroup> = indexes.iter().map(|index| announcements[*index].group).collect();
        requests.push(async move {
            let answers = tokio::time::timeout(timeout, request_hibernation(peers, node, groups)).await;
            (node, indexes, answers.ok().and_then(Result::ok).unwrap_or_default())
        });
    }
    for (node, indexes, accepted) in join_all(requests).await {
        for (index, is_accepted) in indexes.into_iter().zip(accepted) {
            announcements[index].answers.push((node, is_accepted));
        }
    }
    for Announcement { replica, group, answers } in &announcements {
        replica.group().finish_announcement(group, |node| {
            answers.iter().find(|(other, _)| *other == node).map(|(_, is_accepted)| *is_accepted)
        });
    }
}

async fn request_hibernation(
    peers: &Peers,
    node: NodeId,
    groups: Vec<peer::IdleGroup>,
) -> Result<Vec<bool>, tonic::Status> {
    let request = peer::HibernateRequest { to: Some(peers.recipient(node, META_GROUP)), groups };
    Ok(peers.peer(node)?.hibernate(request).await?.into_inner().accepted)
}
