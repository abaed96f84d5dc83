//! Cluster operations: plan, apply and monitor replica moves, scale, and compare replicas.

use flotilla_proto::v1;
use futures::{Stream, TryStreamExt as _};

use crate::collections::LIST_PAGE_SIZE;
use crate::services::{self, rpc};
use crate::{Client, Error, Result};

impl Client {
    /// Returns the moves that a goal requires, without applying them.
    pub async fn plan(&self, goal: v1::PlanRequest) -> Result<v1::PlanResponse> {
        self.call(goal, rpc!(services::cluster, plan)).await
    }

    /// Queues the moves of the plan that was made at `epoch` (0: of a new plan) and returns their ids.
    pub async fn apply(&self, goal: v1::PlanRequest, epoch: u64) -> Result<Vec<u64>> {
        let message = v1::ApplyRequest { plan: Some(goal), epoch };
        Ok(self.call_once(message, rpc!(services::cluster, apply)).await?.moves)
    }

    /// Returns the queued, running and recently finished moves.
    pub async fn moves(&self) -> Result<v1::MovesResponse> {
        self.call(v1::MovesRequest {}, rpc!(services::cluster, moves)).await
    }

    /// Pauses or resumes moves, aborts one (0: all), or limits the copy rate.
    pub async fn control(&self, message: v1::ControlRequest) -> Result<()> {
        self.call_once(message, rpc!(services::cluster, control)).await.map(drop)
    }

    /// Returns the current, desired and minimum number of shard nodes.
    pub async fn status(&self) -> Result<v1::StatusResponse> {
        self.call(v1::StatusRequest {}, rpc!(services::cluster, status)).await
    }

    /// Like [`Client::status`], for an operator. Its limits and metrics determine the desired number for the
    /// next minute.
    pub async fn operate(&self, message: v1::OperateRequest) -> Result<v1::StatusResponse> {
        self.call(message, rpc!(services::cluster, operate)).await
    }

    /// Returns which nodes respond, their leaderships, their replicas that are behind, and whether they may
    /// restart.
    pub async fn nodes(&self) -> Result<v1::NodesResponse> {
        self.call(v1::NodesRequest {}, rpc!(services::cluster, nodes)).await
    }

    /// Returns problems with their remedies, nodes, moves, backups, traffic and slow queries. Needs no
    /// quorum.
    pub async fn summary(&self) -> Result<v1::SummaryResponse> {
        self.call(v1::SummaryRequest {}, rpc!(services::cluster, summary)).await
    }

    /// Returns the replicas of all partitions of a collection, or those of one partition with their segments.
    pub async fn partitions(&self, message: v1::PartitionsRequest) -> Result<v1::PartitionsResponse> {
        self.call(message, rpc!(services::cluster, partitions)).await
    }

    /// Requests a number of shard nodes; nodes with higher ordinals are drained. `None` cancels an earlier
    /// request.
    pub async fn scale(&self, to: Option<u32>) -> Result<v1::StatusResponse> {
        let response = self.call_once(v1::ScaleRequest { to }, rpc!(services::cluster, scale)).await?;
        Ok(response.status.unwrap_or_default())
    }

    /// Returns the name, the rights and the expiry of this client's credentials.
    pub async fn identify(&self) -> Result<v1::IdentifyResponse> {
        self.call(v1::IdentifyRequest {}, rpc!(services::cluster, identify)).await
    }

    /// Returns the usage and limits of tenants: by default the caller's tenant, or all tenants for an
    /// operator.
    pub async fn usage(&self, tenant: Option<&str>) -> Result<Vec<v1::TenantUsage>> {
        let tenant = tenant.unwrap_or_default().to_owned();
        let mut message = v1::UsageRequest { tenant, page_size: LIST_PAGE_SIZE, after: String::new() };
        let mut tenants = Vec::new();
        loop {
            let page = self.call(message.clone(), rpc!(services::cluster, usage)).await?;
            tenants.extend(page.tenants);
            if page.next_after.is_empty() {
                return Ok(tenants);
            }
            message.after = page.next_after;
        }
    }

    /// Returns the running requests of all routers that the caller may see, oldest first.
    pub async fn list_requests(&self) -> Result<v1::ListRequestsResponse> {
        self.call(v1::ListRequestsRequest {}, rpc!(services::cluster, list_requests)).await
    }

    /// Stops a request of [`Client::list_requests`] within about a second. Returns whether it was still
    /// running.
    pub async fn cancel_request(&self, id: &str) -> Result<bool> {
        let message = v1::CancelRequestRequest { id: id.to_owned() };
        Ok(self.call_once(message, rpc!(services::cluster, cancel_request)).await?.was_running)
    }

    /// Compares the replicas of each partition at the same log index, for one collection or, with `None`, for
    /// all. `deep` reads every record. The stream contains one response per collection and must end within
    /// [`crate::Options::timeout`].
    pub async fn verify(
        &self,
        collection: Option<&str>,
        deep: bool,
    ) -> Result<impl Stream<Item = Result<v1::VerifyResponse>> + Send + 'static + use<>> {
        let message = v1::VerifyRequest { collection: collection.unwrap_or_default().to_owned(), deep };
        Ok(self.call_once(message, rpc!(services::cluster, verify)).await?.map_err(Error::from))
    }
}
