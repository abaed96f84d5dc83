//! The public gRPC services, one file each. Every method passes its request on to the module of its operation.

mod backups;
mod cluster;
mod collections;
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
/// [`AuthorizedCall`](flotilla_proto::access::AuthorizedCall) in its extensions has the rights and the tenant of that caller. Without
/// one, it has all rights. Calls with the same [`RequestSteps`](crate::RequestSteps) are admitted together, and use the same collections.
#[derive(Clone, Debug)]
pub struct PublicApi(pub(crate) Arc<Router>);

impl PublicApi {
    /// Returns the schema and the partitions of a collection from the placement map. Calls no node, and does not count as a request
    /// of the caller's tenant.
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
