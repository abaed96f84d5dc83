//! Joining a cluster: a new node receives its id from a member, and a known node announces its present
//! address.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::Violation;
use flotilla_model::ids::NodeId;
use flotilla_model::placement::{Node, PlacementMap};
use flotilla_model::ring::HASH_VERSION;
use flotilla_proto::access::{Rights, older_peer};
use flotilla_proto::api_error::{self, ApiError};
use flotilla_proto::convert::{map_from_wire, node_to_wire};
use flotilla_proto::peer;
use flotilla_proto::peer::peer_client::PeerClient;
use flotilla_proto::peer::peer_server::PeerServer;
use flotilla_raft::peers::{Peers, endpoint};
use flotilla_security::ClusterTrust;
use flotilla_storage::Fault;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::folder::Membership;
use super::{ClusterOptions, guarded};
use crate::service::former_process::{FORMER_PROCESS_FIELD, FORMER_PROCESS_TIMEOUT, check_former_process};
use crate::service::{JoiningPeerService, NodeHandles};

/// Timeout of a call to one member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
const PAUSE: Duration = Duration::from_millis(200);
/// Interval at which a node checks whether it was paused.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a leader of the meta group after which a node asks whether it is still a member.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(4);
/// Interval at which the only member of a cluster checks the cluster of its seeds.
const SEED_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of different reasons that a joining node logs.
const LOGGED_REASONS_MAX: usize = 16;
/// File name in the fault of a node that could not join its cluster.
const JOIN_FAULT_FILE: &str = "cluster";

/// Answer of a member.
pub(super) struct Joined {
    /// Cluster and node id, to be stored in the data folder.
    pub membership: Membership,
    /// Placement map at the time of the answer.
    pub map: PlacementMap,
}

/// Whether a new node with seeds may create a cluster. At most one node of a cluster may do so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Bootstrap {
    /// It only joins.
    #[default]
    Never,
    /// It creates a cluster once all seeds have answered that they belong to none. There is no timeout,
    /// because a silent seed may store the cluster of which this node has lost its part.
    AllSeedsNew,
}

/// The cluster of the seeds, as far as they have answered. The answers of several seeds together give the
/// greatest value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SeedCluster {
    /// All seeds answered that they belong to none.
    Absent,
    /// Some seeds did not answer, and the others belong to none.
    Unknown,
    /// A seed belongs to a cluster, but did not add the node.
    Present,
}

/// Why no member accepted the node.
#[derive(Debug)]
pub(super) enum JoinError {
    /// No member added the node: retry.
    NoAnswer(NoAnswer),
    /// A member rejected the node for good.
    Rejected(String),
    /// The node cannot join again: the cluster has removed it, or another process runs with a copy of its
    /// data folder.
    Removed(Violation),
}

/// The result of calls to members that did not add the node.
#[derive(Debug)]
pub(super) struct NoAnswer {
    /// The cluster of the called seeds.
    cluster: SeedCluster,
    /// Whether calls fail until an operator corrects the address of a seed, or the credentials of one side.
    is_permanent: bool,
    /// The reason of the last seed that belongs to a cluster, or else of the last one that did not answer. A
    /// permanent reason has priority.
    reason: String,
}

/// Why the cluster does not accept this member.
#[derive(Clone, Debug, Default)]
pub(super) struct JoinRejection {
    removal: watch::Sender<Option<Violation>>,
    rejection: watch::Sender<Option<String>>,
}

impl JoinRejection {
    /// Waits until this process must stop. Returns the reason as an error.
    pub async fn removed(&self) -> ApiError {
        let mut removal = self.removal.subscribe();
        // The sender exists as long as `self`, so the wait cannot fail.
        let reason = removal.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        ApiError::PermissionDenied(reason.map(|reason| reason.description).unwrap_or_default())
    }

    /// Whether a member has answered that the cluster has removed this node.
    pub fn is_removed(&self) -> bool {
        self.removal.borrow().as_ref().is_some_and(|reason| reason.field == "node.uuid")
    }

    /// Records the reason of a member that rejected this node, or `None` once a member accepts it.
    pub fn set_rejection(&self, reason: Option<String>) {
        self.rejection.send_replace(reason);
    }
}

impl super::Node {
    /// Returns why the present members reject this node, for example because they belong to another cluster.
    pub fn rejection(&self) -> Option<String> {
        self.join_rejection.rejection.borrow().clone()
    }
}

fn request(node: &Node, membership: Option<Membership>, boot: u64) -> peer::JoinRequest {
    peer::JoinRequest {
        node: Some(node_to_wire(node)),
        cluster: membership.map(|membership| membership.cluster.to_string()).unwrap_or_default(),
        hash_version: u32::from(HASH_VERSION),
        boot,
        command_set: flotilla_meta::COMMAND_SET,
    }
}

/// Calls these members (`host:port`) one after the other until one of the own cluster answers. Resolves each
/// address again. `boot` identifies this process, if the node is a member.
pub(super) async fn call_members(
    addresses: &[String],
    node: &Node,
    membership: Option<Membership>,
    boot: u64,
    trust: &ClusterTrust,
) -> Result<Joined, JoinError> {
    let reason = "the seeds belong to no cluster yet".to_owned();
    let mut no_answer = NoAnswer { cluster: SeedCluster::Absent, is_permanent: false, reason };
    let mut other_cluster = None;
    for address in addresses {
        let endpoint = match endpoint(address, trust) {
            Ok(endpoint) => endpoint,
            Err(e) => return Err(JoinError::Rejected(format!("seed `{address}` is not host:port: {e}"))),
        };
        let call = async {
            let mut client = PeerClient::new(trust.connect_lazy(&endpoint));
            let mut message = tonic::Request::new(request(node, membership, boot));
            message.set_timeout(RESPONSE_TIMEOUT);
            client.join(message).await
        };
        match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
            Ok(Ok(response)) if response.get_ref().cluster.is_empty() => {}
            Ok(Ok(response)) => return joined(response.into_inner()).map_err(JoinError::Rejected),
            Ok(Err(status)) if status.code() == Code::InvalidArgument => {
                let reason = format!("{address}: {}", status.message());
                if api_error::violation(&status).is_some_and(|violation| violation.field == "cluster") {
                    // Another cluster now uses this address. The other members may still accept the node.
                    other_cluster = Some(reason);
                    continue;
                }
                return Err(removal_reason(&status).map_or(JoinError::Rejected(reason), JoinError::Removed));
            }
            Ok(Err(status)) => {
                let found = if api_error::is_from_server(&status) {
                    SeedCluster::Present
                } else {
                    SeedCluster::Unknown
                };
                let is_denied = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
                let rejection =
                    trust.certificate_rejection(address, &status).await.or_else(|| older_peer(&status));
                let is_permanent = is_denied || rejection.is_some();
                let reason = rejection.unwrap_or_else(|| api_error::status_text(&status));
                no_answer.record(found, is_permanent, format!("{address}: {reason}"));
            }
            Err(_) => {
                let error = format!("{address}: no response within {} s", RESPONSE_TIMEOUT.as_secs());
                no_answer.record(SeedCluster::Unknown, false, error);
            }
        }
    }
    Err(other_cluster.map_or(JoinError::NoAnswer(no_answer), JoinError::Rejected))
}

impl NoAnswer {
    /// Keeps the most significant failure; of equal ones, the last.
    fn record(&mut self, cluster: SeedCluster, is_permanent: bool, reason: String) {
        if (cluster, is_permanent) >= (self.cluster, self.is_permanent) {
            *self = NoAnswer { cluster, is_permanent, reason };
        }
    }
}

/// Returns the reason if the cluster does not contain this node any more, or if another process runs as this
/// node.
fn removal_reason(status: &Status) -> Option<Violation> {
    let violation = api_error::violation(status)?;
    let is_final = matches!(violation.field.as_str(), "node.uuid" | "node.id" | FORMER_PROCESS_FIELD);
    is_final.then_some(violation)
}

fn joined(response: peer::JoinResponse) -> Result<Joined, String> {
    let cluster =
        response.cluster.parse().map_err(|_| format!("`{}` is not a cluster id", response.cluster))?;
    let map = map_from_wire(response.placement.unwrap_or_default()).map_err(|error| error.to_string())?;
    Ok(Joined { membership: Membership { cluster, id: NodeId(response.id) }, map })
}

/// Calls the seeds until one adds this node or the time is up. `None`: this node must create a cluster.
pub(super) async fn join_cluster(node: &Node, options: &ClusterOptions) -> Result<Option<Joined>, Fault> {
    let started = clock::now();
    let mut logged_reasons = BTreeSet::new();
    loop {
        let NoAnswer { cluster, is_permanent, reason } =
            match call_members(&options.seeds, node, None, 0, &options.trust).await {
                Ok(joined) => return Ok(Some(joined)),
                Err(
                    JoinError::Rejected(reason) | JoinError::Removed(Violation { description: reason, .. }),
                ) => {
                    return Err(join_fault(reason));
                }
                Err(JoinError::NoAnswer(no_answer)) => no_answer,
            };
        if options.bootstrap == Bootstrap::AllSeedsNew && cluster == SeedCluster::Absent {
            tracing::info!(reason, "no seed belongs to a cluster: this node creates one");
            return Ok(None);
        }
        let reason = format!("{}: {reason}", waiting_for(options.bootstrap, cluster));
        if started.elapsed() >= options.join_timeout {
            return Err(join_fault(format!("no member accepted this node: {reason}")));
        }
        // Once each, because the reasons can alternate.
        if logged_reasons.len() < LOGGED_REASONS_MAX && logged_reasons.insert(reason.clone()) {
            if is_permanent {
                tracing::error!(
                    reason,
                    "this node cannot join the cluster until the configuration is corrected"
                );
            } else {
                tracing::info!(reason, "this node has not joined a cluster yet: retrying");
            }
        }
        clock::sleep(PAUSE).await;
    }
}

/// Describes the condition for the next step of a node that has not joined yet.
fn waiting_for(bootstrap: Bootstrap, cluster: SeedCluster) -> &'static str {
    match (bootstrap, cluster) {
        (_, SeedCluster::Present) => "a seed belongs to a cluster, which has not added this node",
        (Bootstrap::Never, SeedCluster::Absent) => "another node must create the cluster",
        (Bootstrap::Never, _) => "no member has answered",
        _ => "this node creates a cluster only if no seed belongs to one, and a seed has not answered",
    }
}

/// Announces this node's address until its own map contains it. From then on the map is not older than the
/// process.
pub(super) async fn announce(
    handles: NodeHandles,
    member: Node,
    membership: Membership,
    seeds: Vec<String>,
    join_rejection: JoinRejection,
) {
    let NodeHandles { registry, meta, peers } = handles;
    let mut is_logged = false;
    let mut is_rejected = false;
    let boot = registry.quotas().boot();
    // The loop ends only if the cluster has removed or replaced this node.
    let removal = loop {
        let result = match meta.group().leader() {
            // The leader may have only the former address of this node, so members are also called directly.
            Some(_) => announce_to_leader(&meta, &peers, &member, boot).await,
            None => Err(ApiError::Unavailable("the meta group has no known leader".to_owned())),
        };
        let result = match result {
            Ok(()) => meta.read_epoch().await.map_err(|reason| reason.to_string()),
            Err(ApiError::Invalid(violation)) if violation.field == FORMER_PROCESS_FIELD => {
                break violation;
            }
            Err(error) => {
                let reason = error.to_string();
                let map = meta.map();
                let others = map.nodes.iter().filter(|node| node.id != member.id);
                let others =
                    others.map(|node| peers.peer_address(node)).filter(|address| !address.is_empty());
                let addresses: Vec<String> = seeds.iter().cloned().chain(others).collect();
                match call_members(&addresses, &member, Some(membership), boot, peers.trust()).await {
                    Ok(joined) => {
                        peers.update_addresses(&joined.map);
                        Ok(joined.map.epoch)
                    }
                    Err(JoinError::Removed(reason)) => break reason,
                    Err(
                        JoinError::Rejected(reason)
                        | JoinError::NoAnswer(NoAnswer { is_permanent: true, reason, .. }),
                    ) => {
                        if !std::mem::replace(&mut is_rejected, true) {
                            tracing::error!(reason, "the cluster does not accept this node");
                        }
                        join_rejection.set_rejection(Some(reason.clone()));
                        Err(reason)
                    }
                    Err(JoinError::NoAnswer(_)) => Err(reason),
                }
            }
        };
        match result {
            Ok(epoch) => {
                join_rejection.set_rejection(None);
                is_rejected = false;
                let mut maps = meta.watch();
                let id = member.id;
                // A removed node receives no further map.
                tokio::select! {
                    _ = maps.wait_for(|map| map.epoch >= epoch && map.node(id).is_some()) => {}
                    () = wait_for_silent_leader(&meta) => continue,
                }
                registry.mark_map_current();
                tokio::select! {
                    reason = wait_for_successor(maps, &member) => {
                        break Violation::new(FORMER_PROCESS_FIELD, reason);
                    }
                    // A second process can have joined meanwhile. The members then reject this one.
                    () = wait_for_pause() => is_logged = false,
                    () = wait_for_silent_leader(&meta) => {}
                    () = check_seeds(&meta, &seeds, &member, membership, boot, &peers, &join_rejection) => {}
                }
            }
            Err(reason) => {
                if !is_rejected && !std::mem::replace(&mut is_logged, true) {
                    tracing::info!(reason, "could not announce this node to the cluster yet: retrying");
                }
                clock::sleep(PAUSE).await;
            }
        }
    };
    join_rejection.removal.send_replace(Some(removal));
}

/// Calls the seeds as long as this node is the only member of its cluster, and never returns. If a seed
/// belongs to another cluster, this node has probably created a second one after it lost its data folder. It
/// is then not ready.
async fn check_seeds(
    meta: &MetaGroup,
    seeds: &[String],
    member: &Node,
    membership: Membership,
    boot: u64,
    peers: &Peers,
    join_rejection: &JoinRejection,
) {
    let others: Vec<String> = seeds.iter().filter(|seed| **seed != member.peer_address).cloned().collect();
    let mut is_rejected = false;
    while !others.is_empty() && meta.map().nodes.len() == 1 {
        match call_members(&others, member, Some(membership), boot, peers.trust()).await {
            // The node stays unready if the seeds stop later.
            Err(JoinError::Rejected(reason)) if !is_rejected => {
                is_rejected = true;
                tracing::error!(reason, "a seed belongs to another cluster: this node is not ready");
                join_rejection.set_rejection(Some(reason));
            }
            Err(JoinError::Rejected(_) | JoinError::NoAnswer(_)) => {}
            // The seed is another name of this node.
            Ok(_) | Err(JoinError::Removed(_)) => break,
        }
        clock::sleep(SEED_CHECK_INTERVAL).await;
    }
    join_rejection.set_rejection(None);
    std::future::pending().await
}

/// Waits until the map contains another address for this node. Then a second process with a copy of the data
/// folder has joined while this one was paused or cut off. Returns the reason to stop this process, because
/// both have the same votes and log. Call it only after the map contains the address of this process.
async fn wait_for_successor(mut maps: watch::Receiver<Arc<PlacementMap>>, member: &Node) -> String {
    let replaced =
        maps.wait_for(|map| map.node(member.id).is_some_and(|node| node.peer_address != member.peer_address));
    let address = replaced
        .await
        .ok()
        .map(|map| map.node(member.id).map(|node| node.peer_address.clone()).unwrap_or_default());
    let Some(address) = address else {
        // The node is stopping.
        return std::future::pending().await;
    };
    format!("another process runs as node {} at {address}, with a copy of this data folder", member.id)
}

/// Waits until this process has been paused for so long that another one with a copy of its data folder can
/// have joined.
async fn wait_for_pause() {
    loop {
        let begun = clock::now();
        clock::sleep(PAUSE_CHECK_INTERVAL).await;
        if begun.elapsed() >= PAUSE_CHECK_INTERVAL + FORMER_PROCESS_TIMEOUT {
            return;
        }
    }
}

/// Waits until no leader of the meta group has reached this node for [`LEADER_SILENCE_MAX`].
async fn wait_for_silent_leader(meta: &MetaGroup) {
    let mut reached_at = clock::now();
    while reached_at.elapsed() < LEADER_SILENCE_MAX {
        clock::sleep(PAUSE_CHECK_INTERVAL).await;
        if !meta.group().lacks_leader() {
            reached_at = clock::now();
        }
    }
}

/// Announces this node through the leader of the meta group.
async fn announce_to_leader(
    meta: &MetaGroup,
    peers: &Peers,
    member: &Node,
    boot: u64,
) -> Result<(), ApiError> {
    // The map in a copied data folder can be old.
    let map = tokio::time::timeout(PAUSE * 5, meta.read_map(PAUSE * 5)).await;
    let map =
        map.map_err(|_| ApiError::Unavailable("the leader of the meta group does not answer".to_owned()))??;
    check_former_process(&map, peers, member, boot).await?;
    if map.nodes.is_empty() {
        // A new cluster starts with the newest command set.
        meta.raise_command_set().await?;
    }
    meta.submit(Change::AddNode(member.clone()), PAUSE * 5).await.map(drop)
}

/// Services for other nodes until this node is open, with access control. They answer that this node belongs
/// to no cluster.
pub fn joining_peer_routes(trust: &ClusterTrust) -> Routes {
    let routes = Routes::new(PeerServer::new(JoiningPeerService));
    guarded(routes, Rights::PEER, trust.node_authenticator())
}

pub(super) fn join_fault(reason: String) -> Fault {
    Fault::Io { file: JOIN_FAULT_FILE.into(), reason, is_full: false }
}

/// The refusal of a member's folder by a node that runs alone.
pub(super) fn member_fault() -> Fault {
    join_fault("this folder belongs to a cluster: use `flotilla node`".to_owned())
}

/// Whether a node could not join its cluster. Its data folder itself is usable.
pub fn is_join_fault(fault: &Fault) -> bool {
    matches!(fault, Fault::Io { file, .. } if file.as_os_str() == JOIN_FAULT_FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_fault_differs_from_other_faults() {
        assert!(is_join_fault(&join_fault("no member answers".to_owned())));
        let full = Fault::Io { file: "/data/cluster".into(), reason: "disk full".to_owned(), is_full: true };
        assert!(!is_join_fault(&full));
    }

    #[test]
    fn member_outweighs_silent_seed_which_outweighs_new_one() {
        let absent = SeedCluster::Absent;
        let unknown = SeedCluster::Unknown;
        let present = SeedCluster::Present;
        assert_eq!((absent.max(unknown), unknown.max(absent)), (unknown, unknown));
        assert_eq!((unknown.max(present), present.max(absent)), (present, present));
    }
}
