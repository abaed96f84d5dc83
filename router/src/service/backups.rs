//! `flotilla.v1.Backups`.

use flotilla_proto::access::{AuthorizedCall, Right};
use flotilla_proto::shard::StartJobRequest;
use flotilla_proto::shard::start_job_request::Work;
use flotilla_proto::v1;
use flotilla_proto::v1::backups_server::Backups;
use tonic::Request;

use super::{PublicApi, Reply};
use crate::admin::backups::{self, jobs};
use crate::nodes::node_client::rpc;
use crate::request::router::Operation;
use crate::request::scope::ScopedRequest;
use crate::request::scope::check_writable;

/// Forwards a request to the method of the same name of a node.
macro_rules! forward {
    ($api:ident . $method:ident ($request:ident), $name:literal, $node:expr) => {{
        let node = $node;
        $api.0
            .run(Operation::background($name), $request, |_, message, deadline| {
                backups::forward(&$api.0, node, message, deadline, rpc!($method))
            })
            .await
    }};
}

impl PublicApi {
    async fn start_job<M: ScopedRequest>(
        &self,
        mut request: Request<M>,
        is_dry_run: bool,
        work: fn(M) -> Work,
    ) -> Reply<v1::StartBackupJobResponse> {
        let mut caller = String::new();
        if let Some(call) = request.extensions_mut().get_mut::<AuthorizedCall>() {
            caller.clone_from(&call.caller.name);
            // In the audit log, a plan must not look like a job.
            if is_dry_run {
                call.method = "flotilla.v1.Backups (plan)";
            }
        }
        let operation =
            if is_dry_run { Operation::background("backup_plan") } else { Operation::change("backup_start") };
        let response = self.0.run(operation, request, |_, message, deadline| {
            jobs::start(&self.0, StartJobRequest { caller, work: Some(work(message)) }, deadline)
        });
        response.await
    }
}

#[flotilla_proto::async_service]
impl Backups for PublicApi {
    async fn list(&self, request: Request<v1::ListBackupsRequest>) -> Reply<v1::ListBackupsResponse> {
        self.0.run(Operation::background("backup_list"), request, jobs::list).await
    }

    async fn create(&self, request: Request<v1::CreateBackupRequest>) -> Reply<v1::StartBackupJobResponse> {
        let is_dry_run = request.get_ref().dry_run;
        self.start_job(request, is_dry_run, Work::Create).await
    }

    async fn restore(&self, request: Request<v1::RestoreBackupRequest>) -> Reply<v1::StartBackupJobResponse> {
        let is_dry_run = request.get_ref().dry_run;
        self.start_job(request, is_dry_run, Work::Restore).await
    }

    async fn jobs(&self, request: Request<v1::BackupJobsRequest>) -> Reply<v1::BackupJobsResponse> {
        self.0
            .run(Operation::system("backup_jobs"), request, |_, _, deadline| jobs::jobs(&self.0, deadline))
            .await
    }

    async fn cut(&self, request: Request<v1::CutRequest>) -> Reply<v1::ConsistentCut> {
        self.0.run(Operation::system("backup_cut"), request, backups::cut).await
    }

    async fn keep(&self, request: Request<v1::KeepCutRequest>) -> Reply<v1::KeepCutResponse> {
        forward!(self.keep(request), "backup_keep", request.get_ref().node)
    }

    async fn describe(&self, request: Request<v1::DescribeCutRequest>) -> Reply<v1::PartitionContent> {
        forward!(self.describe(request), "backup_describe", request.get_ref().node)
    }

    async fn read(&self, request: Request<v1::ReadCutRequest>) -> Reply<v1::ReadCutResponse> {
        forward!(
            self.read(request),
            "backup_read",
            request.get_ref().content.as_ref().map_or(0, |content| content.node)
        )
    }

    async fn stage(&self, request: Request<v1::StageRequest>) -> Reply<v1::StageResponse> {
        forward!(self.stage(request), "restore_stage", request.get_ref().node)
    }

    async fn commit(
        &self,
        mut request: Request<v1::CommitRestoreRequest>,
    ) -> Reply<v1::CommitRestoreResponse> {
        // The role `backup` must not delete data.
        if !request.get_ref().replaced_id.is_empty()
            && let Some(call) = request.extensions_mut().get_mut::<AuthorizedCall>()
        {
            call.right = Right::Admin;
        }
        let spec = request.get_ref().schema.as_ref().and_then(|schema| schema.spec.as_ref());
        check_writable("schema.spec.name", spec.map_or("", |spec| &spec.name))?;
        let node = request.get_ref().nodes.first().copied().unwrap_or_default();
        let response =
            self.0.run(Operation::change("restore_commit"), request, |_, message, deadline| async move {
                crate::admin::branches::restore_over(&self.0, &message, deadline).await?;
                let response = backups::forward(&self.0, node, message, deadline, rpc!(commit)).await?;
                // The caller's next request must find the collection.
                self.0.placement.refresh(deadline).await?;
                Ok(response)
            });
        response.await
    }
}
