//! Sends the API keys and the settings of a router to the shard nodes. One of them writes the automatic
//! backups, and it has no other access to these files.
//!
//! A router sends them once to each node, and again after each change. So routers with different files do not
//! replace each other's repeatedly: a node has the files of the router that has started or changed last.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::NodeKind;
use flotilla_proto::shard::RouterFilesRequest;
use flotilla_security::credentials::Keys;
use flotilla_security::reload::{RELOAD_INTERVAL, read_bounded};
use futures::FutureExt;

use super::forward;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::run_all;
use crate::nodes::node_client::rpc;
use crate::{Router, ServerFiles};

const SEND_TIMEOUT: Duration = Duration::from_secs(5);

impl Router {
    /// Keeps the copies of this router's files on the shard nodes up to date. Never returns.
    pub async fn share_server_files(self: Arc<Router>) {
        let mut files =
            RouterFilesRequest { settings: self.server_files.settings.clone(), ..Default::default() };
        let mut informed = BTreeSet::new();
        loop {
            let own_files = self.server_files.clone();
            let known = files.api_keys.clone();
            let changed = tokio::task::spawn_blocking(move || changed_keys(&own_files, known.as_deref()));
            if let Ok(Some(keys)) = changed.await {
                files.api_keys = Some(keys);
                informed.clear();
            }
            send_to_others(&self, &files, &mut informed).await;
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }
}

/// Returns the content of the key file if it differs from `known`. Ignores an invalid file, as the
/// authentication does.
fn changed_keys(files: &ServerFiles, known: Option<&str>) -> Option<String> {
    let content = String::from_utf8(read_bounded(files.api_keys_file.as_deref()?).ok()?).ok()?;
    (Some(content.as_str()) != known && Keys::parse(content.as_bytes()).is_ok()).then_some(content)
}

/// Sends the files to the shard nodes that are not in `informed`, and adds those that have stored them.
async fn send_to_others(router: &Router, files: &RouterFilesRequest, informed: &mut BTreeSet<NodeId>) {
    let Some(map) = router.placement.map() else { return };
    informed.retain(|node| map.node(*node).is_some());
    let others = map.nodes.iter().filter(|node| node.role == NodeKind::Shard && !informed.contains(&node.id));
    let calls = others.map(|node| send_to_node(router, files, node.id).boxed()).collect();
    informed.extend(run_all(calls).await.into_iter().flatten());
}

/// Returns the node if it has stored the files.
async fn send_to_node(router: &Router, files: &RouterFilesRequest, node: NodeId) -> Option<NodeId> {
    let deadline = Deadline::after(SEND_TIMEOUT);
    let message = RouterFilesRequest { node: node.0, ..files.clone() };
    let stored = deadline.enforce(forward(router, node.0, message, deadline, rpc!(store_router_files))).await;
    if let Err(status) = &stored {
        tracing::debug!(
            node = node.0,
            error = status.message(),
            "a node has not stored the files for backups"
        );
    }
    stored.is_ok().then_some(node)
}
