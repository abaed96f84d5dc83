//! The public gRPC services, one file each. Every method [decodes](decode) its request, and passes it to the
//! module of its operation.

mod backups;
mod cluster;
mod collections;
pub(crate) mod decode;
pub mod documents;
mod history;
mod paused_writes;
mod pipeline;
mod queries;
mod records;
mod search;
mod search_batch;
pub mod server;

use std::sync::Arc;

use flotilla_proto::v1;
use futures::future::BoxFuture;
use tonic::{Request, Response, Status};

use self::decode::{Decode, accept};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::placement::PinnedPlacement;
use crate::request::record_request::{Action, RecordRequest};
use crate::request::router::Operation;
use crate::request::scope::ScopedResponse;

type Reply<T> = Result<Response<T>, Status>;

/// Implements the public services.
///
/// Other APIs of the same port call its methods directly, without messages. A request with an
/// [`AuthorizedCall`](flotilla_proto::access::AuthorizedCall) in its extensions has the rights and the tenant
/// of that caller. Without one, it has all rights. Calls with the same [`RequestSteps`](crate::RequestSteps)
/// are admitted together, and use the same collections.
///
/// Methods that call nodes or models return boxed futures. An optimized crate compiles its own copy of each
/// `async fn` that it awaits, with all futures below it.
#[derive(Clone, Debug)]
pub struct PublicApi(pub(crate) Arc<Router>);

impl PublicApi {
    /// Decodes and runs a read or a write of records.
    async fn serve<'a, A: Action, T: ScopedResponse, F>(
        &'a self,
        operation: Operation,
        request: Request<impl Decode<A>>,
        work: impl FnOnce(&'a Router, RecordRequest<A>, Deadline) -> F + Send,
    ) -> Reply<T>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let deadline = self.0.deadline(request.metadata());
        let scope = self.0.identify(operation, request.extensions()).await?;
        paused_writes::check_ticket(&self.0, request.metadata())?;
        let result = self.0.run_as(operation, &scope, request.into_inner(), deadline, accept, work).await;
        result.map(Response::new).map_err(|status| paused_writes::add_ticket(&self.0, status))
    }

    /// Returns a new value for [`Write::undo_step`](crate::Write::undo_step).
    pub fn new_undo_step(&self) -> u64 {
        self.0.random.next_u64().max(1)
    }

    /// Returns the highest memory use among the nodes with replicas of a collection, in percent of the node's
    /// limit. Ignores nodes that do not answer.
    pub fn memory_percent<'a>(&'a self, collection: &'a PinnedPlacement) -> BoxFuture<'a, u64> {
        Box::pin(async move {
            let Some(map) = self.0.placement.map() else { return 0 };
            let reports = self.0.reports.nodes(&map, self.0.deadline(&Default::default())).await;
            let nodes = collection.partitions.iter().flat_map(|partition| partition.replica_nodes());
            let percents = nodes.filter_map(|node| {
                let resources = reports.of(node).ok()?.resources.as_ref()?;
                resources.memory_bytes.saturating_mul(100).checked_div(resources.memory_limit_bytes)
            });
            percents.max().unwrap_or(0)
        })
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
