//! Identifies the cluster that the router follows, so that the router never uses nodes of another one.
//!
//! A node that has lost its data folder can have created a second, empty cluster at its old address. The
//! router therefore compares the cluster ids of all configured nodes before it follows the first map.
//! Afterwards, it uses only nodes of the same cluster.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::shard;
use parking_lot::Mutex;
use tonic::Status;

use crate::nodes::deadline::Deadline;
use crate::nodes::node_channel::INPROC;
use crate::nodes::pool::{Pool, foreign_node, is_simulated};

/// Timeout for the answer of one node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes that an error names.
const LISTED_NODES_MAX: usize = 8;

/// Why the router has no connection to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionFailure {
    /// Description for operators. Empty: no failure.
    pub reason: String,
    /// Whether the configured nodes belong to different clusters. Requests then fail without waiting.
    pub is_conflict: bool,
}

/// The cluster that the router follows.
#[derive(Debug)]
pub(crate) struct ClusterIdentity {
    pool: Arc<Pool>,
    followed: Mutex<Option<String>>,
}

impl ClusterIdentity {
    /// Creates the state of a router that follows no cluster yet.
    pub(crate) fn new(pool: Arc<Pool>) -> ClusterIdentity {
        ClusterIdentity { pool, followed: Mutex::default() }
    }

    /// Selects the cluster of the nodes at these addresses, unless the router follows one. Nodes that do not
    /// answer delay this by [`RESPONSE_TIMEOUT`] at most.
    ///
    /// # Errors
    /// If no node answers, or if the nodes belong to different clusters.
    pub(crate) async fn select(&self, addresses: &[String]) -> Result<(), ConnectionFailure> {
        let is_local = addresses.iter().any(|address| address == INPROC);
        if is_local || is_simulated() || self.followed.lock().is_some() {
            return Ok(());
        }
        let calls = addresses.iter().cloned().map(|address| async move {
            let answer = match self.request_state(&address).await {
                Ok(node) => Ok(node),
                Err(status) => Err(self.pool.describe_failure(&address, &status).await),
            };
            (address, answer)
        });
        let mut clusters = Vec::new();
        let mut errors = Vec::new();
        for (address, answer) in futures::future::join_all(calls).await {
            match answer {
                Ok(node) => clusters.push((address, node.cluster)),
                Err(error) => errors.push(error),
            }
        }
        if clusters.is_empty() {
            return Err(no_answer(&errors));
        }
        let first = clusters.first().map(|(_, cluster)| cluster.clone());
        if clusters.iter().any(|(_, cluster)| Some(cluster) != first.as_ref()) {
            return Err(conflict(&clusters));
        }
        *self.followed.lock() = first;
        Ok(())
    }

    /// Returns a failure if more than `members` nodes at these addresses belong to another cluster. They did
    /// not answer when the router started, and the followed cluster is probably a second, empty one.
    pub(crate) async fn find_larger_cluster(
        &self,
        addresses: &[String],
        members: usize,
    ) -> Option<ConnectionFailure> {
        let followed = self.followed.lock().clone()?;
        let answers =
            futures::future::join_all(addresses.iter().map(|address| self.request_state(address))).await;
        let clusters = addresses
            .iter()
            .zip(answers)
            .filter_map(|(address, answer)| Some((address.clone(), answer.ok()?.cluster)));
        let clusters: Vec<(String, String)> = clusters.collect();
        let foreign = clusters.iter().filter(|(_, cluster)| *cluster != followed).count();
        (foreign > members).then(|| ConnectionFailure {
            reason: format!(
                "this router has followed the cluster {followed}, but most of its nodes belong to another one: {}. Stop the node \
                 that has created a second cluster, and restart the router",
                list_clusters(&clusters)
            ),
            is_conflict: true,
        })
    }

    /// Checks that the node at this address belongs to the followed cluster.
    ///
    /// # Errors
    /// `UNAVAILABLE` if it belongs to another one, or the error of the call.
    pub(crate) async fn verify(&self, address: &str) -> Result<(), Status> {
        if self.followed.lock().is_none() {
            return Ok(());
        }
        let node = self.request_state(address).await?;
        if self.accepts(address, &node) { Ok(()) } else { Err(foreign_node(address)) }
    }

    /// Whether the node at this address, which sent this answer, belongs to the followed cluster. Otherwise
    /// the router does not send requests to this address until a node of the followed cluster answers there.
    pub(crate) fn accepts(&self, address: &str, node: &shard::NodeResponse) -> bool {
        let followed = self.followed.lock().clone();
        let is_foreign = followed.as_ref().is_some_and(|cluster| *cluster != node.cluster);
        if self.pool.set_foreign(address, is_foreign) && is_foreign {
            tracing::warn!(
                address,
                cluster = node.cluster,
                followed,
                "a node belongs to another cluster: the router does not use it"
            );
        }
        !is_foreign
    }

    /// Requests the state of a node, also if it belongs to another cluster.
    async fn request_state(&self, address: &str) -> Result<shard::NodeResponse, Status> {
        let mut meta = self.pool.meta(address)?;
        let call = meta.node(shard::NodeRequest::default());
        Ok(Deadline::after(RESPONSE_TIMEOUT).enforce(call).await?.into_inner())
    }
}

/// Returns the failure of a router whose nodes do not answer. `errors` contains one error per node.
pub(crate) fn no_answer(errors: &[String]) -> ConnectionFailure {
    let reason = match errors {
        [] => "the router has no node address: add one to `nodes`".to_owned(),
        errors => format!("no shard node answers the router: {}", join(errors)),
    };
    ConnectionFailure { reason, is_conflict: false }
}

fn conflict(clusters: &[(String, String)]) -> ConnectionFailure {
    let reason = format!(
        "the nodes of this router belong to different clusters: {}. Stop the node that has created a second cluster, or remove its \
         address from the nodes of the router",
        list_clusters(clusters)
    );
    ConnectionFailure { reason, is_conflict: true }
}

fn list_clusters(clusters: &[(String, String)]) -> String {
    let nodes: Vec<String> =
        clusters.iter().map(|(address, cluster)| format!("{address} to {cluster}")).collect();
    join(&nodes)
}

fn join(items: &[String]) -> String {
    let rest = if items.len() > LISTED_NODES_MAX { ", ..." } else { "" };
    let listed: Vec<&str> = items.iter().take(LISTED_NODES_MAX).map(String::as_str).collect();
    format!("{}{rest}", listed.join(", "))
}
