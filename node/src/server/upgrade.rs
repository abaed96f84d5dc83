//! Keeps a node from upgrading its data folder while older nodes still run, which it cannot call. Until then,
//! the older program still opens the folder, so a mistaken rolling upgrade can be reverted.

use std::path::Path;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_log::Lanes;
use flotilla_meta::stopped;
use flotilla_proto::access::older_peer;
use flotilla_proto::peer::StatusRequest;
use flotilla_proto::peer::peer_client::PeerClient;
use flotilla_raft::peers::{Peers, endpoint};
use flotilla_storage::Fault;
use futures::future::join_all;

use super::ClusterOptions;
use super::join::{join_fault, member_fault};

/// A node that is silent for this time counts as stopped.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_secs(1);

/// Returns when no member and no seed responds as an older version.
///
/// # Errors
/// If an older node still runs after [`ClusterOptions::join_timeout`], or if a node without `options`
/// has the folder of a member.
pub(super) async fn wait_for_older_nodes(
    folder: &Path,
    lanes: &Lanes,
    peers: &Peers,
    options: Option<&ClusterOptions>,
) -> Result<(), Fault> {
    let (log, catalogue) = stopped::read(&folder.join("meta"), lanes).await?;
    let Some(options) = options else {
        let is_alone = log.nodes().into_iter().all(|node| node == peers.node());
        return if is_alone { Ok(()) } else { Err(member_fault()) };
    };
    let others = catalogue.map.nodes.iter().filter(|node| node.id != peers.node());
    let mut addresses: Vec<String> = others.map(|node| peers.peer_address(node)).collect();
    addresses.extend(options.seeds.iter().cloned());
    let started = clock::now();
    let mut is_logged = false;
    loop {
        let reasons = join_all(addresses.iter().map(|address| find_older_node(address, options))).await;
        let Some(reason) = reasons.into_iter().flatten().next() else { return Ok(()) };
        if started.elapsed() >= options.join_timeout {
            return Err(join_fault(reason));
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::error!(reason, "this node waits, and has not upgraded its data folder");
        }
        clock::sleep(PAUSE).await;
    }
}

async fn find_older_node(address: &str, options: &ClusterOptions) -> Option<String> {
    let mut client = PeerClient::new(options.trust.connect_lazy(&endpoint(address, &options.trust).ok()?));
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.status(StatusRequest::default())).await;
    older_peer(&response.ok()?.err()?).map(|reason| format!("{address}: {reason}"))
}
