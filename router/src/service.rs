//! The public gRPC services, one file each. Every method passes its request on to the module of its
//! operation.

mod backups;
mod cluster;
mod collections;
pub mod documents;
mod pipeline;
mod records;
mod search;
pub mod server;

use std::sync::Arc;

use flotilla_proto::v1;
use tonic::{Request, Status};

use crate::Router;
use crate::nodes::placement::PinnedPlacement;

/// Implements the public services.
///
/// Other APIs of the same port call its methods directly, without messages. A request with an
/// [`AuthorizedCall`](flotilla_proto::access::AuthorizedCall) in its extensions has the rights and the tenant
/// of that caller. Without one, it has all rights. Calls with the same [`RequestSteps`](crate::RequestSteps)
/// are admitted together, and use the same collections.
#[derive(Clone, Debug)]
pub struct PublicApi(pub(crate) Arc<Router>);

impl PublicApi {
    /// Returns the highest memory use among the nodes with replicas of a collection, in percent of the node's
    /// limit. Ignores nodes that do not answer.
    pub async fn memory_percent(&self, collection: &PinnedPlacement) -> u64 {
        let Some(map) = self.0.placement.map() else { return 0 };
        let reports = self.0.reports.nodes(&map, self.0.deadline(&Default::default())).await;
        let nodes = collection.partitions.iter().flat_map(|partition| partition.replica_nodes());
        let percents = nodes.filter_map(|node| {
            let resources = reports.of(node).ok()?.resources.as_ref()?;
            resources.memory_bytes.saturating_mul(100).checked_div(resources.memory_limit_bytes)
        });
        percents.max().unwrap_or(0)
    }

    /// Returns the schema and the partitions of a collection from the placement map. Calls no node, and does
    /// not count as a request of the caller's tenant.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if the caller may not access the collection, and `NOT_FOUND` if it does not exist.
    pub async fn collection(
        &self,
        request: Request<v1::GetCollectionRequest>,
    ) -> Result<PinnedPlacement, Status> {
        let scope = self.0.scope(&request)?;
        let deadline = self.0.deadline(request.metadata());
        let mut message = request.into_inner();
        scope.authorize(&mut message)?;
        let placement = async {
            self.0.bind(&scope, &mut message, deadline).await?;
            self.0.placement.pinned(&message.name, deadline).await
        };
        placement.await.map_err(|status| scope.localize_status(status))
    }
}
