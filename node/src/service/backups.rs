//! gRPC service for backups and restores: cuts of partitions, and the staging of restored ones.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs, task};
use flotilla_meta::catalogue::restore::RestoredCollection;
use flotilla_meta::catalogue::{Change, Owner};
use flotilla_model::Violation;
use flotilla_model::ids::{Epoch, NodeId, PartitionId};
use flotilla_model::limits::{ALIASES_MAX, PARTITIONS_MAX};
use flotilla_model::placement::AliasChange;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{
    alias_change_to_wire, alias_changes_from_wire, base_state_from_wire, columns_to_wire, content_to_wire,
    schema_from_wire, tenancy_from_wire,
};
use flotilla_proto::server_files::{API_KEYS_FILE, ROUTER_SETTINGS_FILE, ROUTERS_FOLDER};
use flotilla_proto::shard::{self, backups_server};
use flotilla_proto::v1::stage_request::Step;
use flotilla_proto::v1::{self};
use flotilla_storage::backup::Export;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use super::{RpcResult, ShardService, parse_id, respond, time_left, with_timeout};
use crate::partition::backup_runner::BackupRunner;
use crate::partition::cuts::ExportKind;
use crate::partition::freshness::{Consistency, ReadFreshness};
use crate::partition::staging::{StagedId, StagingStep};
use crate::partition::{Ownership, ReadTerms};

/// Longest pause of writes for a cut, in milliseconds.
const PAUSE_MS_MAX: u64 = 10_000;
/// Maximum size of one read, in bytes.
const READ_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a router's file, in bytes. Routers read no larger key file.
const ROUTER_FILE_BYTES_MAX: usize = 4 << 20;

/// The service: see the module.
pub struct BackupService {
    shard: ShardService,

    /// The folder for the files of the routers. The lock orders the writes of several routers.
    routers_folder: Arc<Mutex<PathBuf>>,
}

impl BackupService {
    pub fn new(shard: ShardService, data_dir: &Path) -> BackupService {
        BackupService { shard, routers_folder: Arc::new(Mutex::new(data_dir.join(ROUTERS_FOLDER))) }
    }

    /// Rejects a call for another node, which had this node's address before.
    fn check_node(&self, node: u64) -> Result<(), ApiError> {
        match self.shard.registry.node() {
            own if own.0 == node => Ok(()),
            own => Err(ApiError::Aborted(format!("the call is for node {node}, but this is node {own}"))),
        }
    }

    /// Returns the vector columns of the collection if the partition has never had a record, so that a cut
    /// need not open it.
    fn columns_of_unused(&self, target: Option<&shard::Target>) -> Option<Vec<v1::VectorColumn>> {
        let target = target.filter(|target| self.shard.registry.is_unused(PartitionId(target.partition)))?;
        let map = self.shard.meta.map();
        let placement = map.collection_by_id(target.collection_id.parse().ok()?)?;
        (placement.epoch == Epoch(target.epoch)).then(|| columns_to_wire(&placement.spec.vector_slots))
    }

    fn runner(&self) -> Result<Arc<dyn BackupRunner>, ApiError> {
        let Some(runner) = self.shard.registry.backup_runner.get() else {
            return Err(ApiError::FailedPrecondition(format!(
                "backup.to is not set on node {}",
                self.shard.registry.node()
            )));
        };
        runner.upgrade().ok_or_else(|| ApiError::Unavailable("the node is stopping".to_owned()))
    }

    async fn export(&self, request: &v1::DescribeCutRequest) -> Result<Arc<Export>, ApiError> {
        self.check_node(request.node)?;
        let state = request.base_state.as_ref().map(base_state_from_wire).transpose()?;
        let cuts = &self.shard.registry.cuts;
        cuts.export(request.cut, PartitionId(request.partition), export_kind(request), state).await
    }

    /// Runs a read of a cut. If it meets a damaged file, repairs or quarantines the replica, so that the next
    /// cut succeeds.
    async fn read_or_repair<T>(
        &self,
        partition: u64,
        timeout: Duration,
        read: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, Status> {
        with_timeout(timeout, async {
            let damage = match read.await {
                Err(ApiError::DataLoss(damage)) => damage,
                result => return result,
            };
            let checked = match self.shard.registry.replica(PartitionId(partition), Epoch(0), timeout).await {
                Ok(Some(replica)) => replica.check_files().await,
                other => other.map(drop),
            };
            Err(ApiError::Aborted(match checked {
                Ok(()) => format!(
                    "{damage}; the node has checked its files, and a new backup does not need this one"
                ),
                Err(error) => format!("cannot read the cut: {error}"),
            }))
        })
        .await
    }

    async fn commit_restore(
        &self,
        request: v1::CommitRestoreRequest,
        timeout: Duration,
    ) -> Result<Vec<String>, ApiError> {
        let schema = request.schema.unwrap_or_default();
        let (spec, slots) = schema_from_wire(&schema)?;
        if request.nodes.len() != spec.partitions as usize {
            let reason = format!("expected {} nodes, got {}", spec.partitions, request.nodes.len());
            return Err(Violation::new("nodes", reason).into());
        }
        check_max("schema.aliases", "aliases", ALIASES_MAX, schema.aliases.len())?;
        let name = spec.name.clone();
        // Validates the names.
        for alias in &schema.aliases {
            let change = AliasChange::Set { alias: alias.clone(), collection: name.clone() };
            alias_changes_from_wire(vec![alias_change_to_wire(change)])?;
        }
        let owner = schema.tenancy.map(tenancy_from_wire).transpose()?;
        let restored = RestoredCollection {
            id: parse_id("collection_id", &request.collection_id)?,
            spec,
            slots,
            nodes: request.nodes.into_iter().map(NodeId).collect(),
            owner: owner.map(Owner::from),
            aliases: schema.aliases.clone(),
        };
        let change = match request.replaced_id.as_str() {
            "" => Change::Restore(restored),
            id => Change::RestoreOver(restored, parse_id("replaced_id", id)?),
        };
        // The retries end before the deadline, so that the caller receives the reason of a rejection.
        let committed = async {
            self.shard.meta.submit(change, timeout / 2).await?;
            self.shard.meta.read_map(timeout).await
        };
        let map = committed.await.map_err(|error| match error {
            // The caller cannot choose another node, but it can repeat the call.
            ApiError::NotLeader { .. } => {
                ApiError::Unavailable("the meta group has no stable leader".to_owned())
            }
            error => error,
        })?;
        self.shard.registry.wait_for_epoch(map.epoch, timeout).await?;
        Ok(schema.aliases.into_iter().filter(|alias| map.aliases.get(alias) != Some(&name)).collect())
    }
}

fn write_router_files(folder: &Path, files: &shard::RouterFilesRequest) -> std::io::Result<()> {
    fs::make_dir(folder)?;
    // New keys start a backup, which must also find the settings.
    fs::write_atomic(&folder.join(ROUTER_SETTINGS_FILE), files.settings.as_bytes())?;
    if let Some(keys) = &files.api_keys {
        fs::write_atomic(&folder.join(API_KEYS_FILE), keys.as_bytes())?;
    }
    Ok(())
}

fn linearizable(timeout: Duration, ownership: &Ownership) -> ReadTerms<'_> {
    let fresh = ReadFreshness { consistency: Consistency::Linearizable, log_index_min: 0, timeout };
    ReadTerms { at: 0, fresh, ownership }
}

fn export_kind(request: &v1::DescribeCutRequest) -> ExportKind {
    request.base.map_or(ExportKind::Complete, |base| ExportKind::Since((base != 0).then_some(base)))
}

#[flotilla_proto::async_service]
impl backups_server::Backups for BackupService {
    async fn pin(&self, request: Request<shard::PinRequest>) -> RpcResult<shard::PinResponse> {
        let timeout = time_left(&request);
        let shard::PinRequest { target, cut, pause_ms } = request.into_inner();
        if pause_ms > PAUSE_MS_MAX {
            return Err(invalid(Violation::range("pause_ms", 0, PAUSE_MS_MAX, pause_ms)));
        }
        let pinned = with_timeout(timeout, async {
            if let Some(columns) = self.columns_of_unused(target.as_ref()) {
                return Ok(shard::PinResponse {
                    time_ms: clock::unix_millis(),
                    columns,
                    ..Default::default()
                });
            }
            let partition = PartitionId(target.as_ref().map_or(0, |target| target.partition));
            self.shard.registry.wait_for_room(partition, timeout / 2).await;
            let (replica, ownership) = self.shard.target(target, timeout).await?;
            let read_terms = linearizable(timeout, &ownership);
            let pause = Duration::from_millis(pause_ms);
            self.shard.registry.cuts.pin(cut, &replica, read_terms, pause).await
        });
        pinned.await.map(Response::new)
    }

    async fn pin_idle(&self, request: Request<shard::PinIdleRequest>) -> RpcResult<shard::PinIdleResponse> {
        let shard::PinIdleRequest { cut, targets } = request.into_inner();
        let replicas = self.shard.registry.serving_by_id();
        let map = self.shard.meta.map();
        let mut pins = BTreeMap::new();
        for target in targets {
            let Some(replica) = replicas.get(&PartitionId(target.partition)) else { continue };
            let spec = replica.spec();
            let is_current = map.collection(&spec.name).is_some_and(|placement| {
                placement.epoch == Epoch(target.epoch)
                    && placement.slot_move.is_none()
                    && placement.spec == *spec
            });
            if is_current
                && parse_id("collection_id", &target.collection_id).map_err(invalid)? == replica.collection()
                && let Some(pin) = self.shard.registry.cuts.pin_idle(cut, replica, Epoch(target.epoch))?
            {
                pins.insert(target.partition, pin);
            }
        }
        Ok(Response::new(shard::PinIdleResponse { pins }))
    }

    async fn log_ends(&self, request: Request<shard::LogEndsRequest>) -> RpcResult<shard::LogEndsResponse> {
        let replicas = self.shard.registry.serving_by_id();
        let map = self.shard.meta.map();
        let shard::LogEndsRequest { partitions, epoch } = request.into_inner();
        let registry = &self.shard.registry;
        let with_fingerprints = epoch > 0 && registry.has_applied(Epoch(epoch));
        let mut response = shard::LogEndsResponse { node: registry.node().0, ..Default::default() };
        for id in partitions.into_iter().map(PartitionId) {
            let Some((_, partition)) = map.partition(id) else { continue };
            if let Some(replica) = replicas.get(&id) {
                let end = replica.group().last_index_among(&partition.replicas);
                response.log_indexes.extend(end.map(|end| (id.0, end)));
            } else if let Some(note) = registry.current_note(partition) {
                response.log_indexes.insert(id.0, note.position.log_index);
                response.fingerprints.extend(with_fingerprints.then_some((id.0, note.fingerprint)));
            }
        }
        Ok(Response::new(response))
    }

    async fn confirm(&self, request: Request<shard::ConfirmRequest>) -> RpcResult<shard::ConfirmResponse> {
        let timeout = time_left(&request);
        let shard::ConfirmRequest { target, cut, log_index } = request.into_inner();
        let is_unchanged = with_timeout(timeout, async {
            if log_index == 0 && self.columns_of_unused(target.as_ref()).is_some() {
                return Ok(true);
            }
            let (replica, ownership) = self.shard.target(target, timeout).await?;
            let read_terms = linearizable(timeout, &ownership);
            self.shard.registry.cuts.confirm(cut, &replica, read_terms, log_index).await
        })
        .await?;
        Ok(Response::new(shard::ConfirmResponse { is_unchanged }))
    }

    async fn keep(&self, request: Request<v1::KeepCutRequest>) -> RpcResult<v1::KeepCutResponse> {
        let v1::KeepCutRequest { node, cut, release } = request.into_inner();
        self.check_node(node)?;
        if release {
            self.shard.registry.cuts.release(cut);
        } else {
            self.shard.registry.cuts.renew(cut)?;
        }
        Ok(Response::new(v1::KeepCutResponse {}))
    }

    async fn describe(&self, request: Request<v1::DescribeCutRequest>) -> RpcResult<v1::PartitionContent> {
        let timeout = time_left(&request);
        let request = request.into_inner();
        let content = self.read_or_repair(request.partition, timeout, self.export(&request)).await?.content();
        let store = self.shard.registry.work_permits().objects.as_ref().and_then(|tier| tier.connected_url());
        Ok(Response::new(content_to_wire(content, &store.unwrap_or_default())))
    }

    async fn read(&self, request: Request<v1::ReadCutRequest>) -> RpcResult<v1::ReadCutResponse> {
        let timeout = time_left(&request);
        let v1::ReadCutRequest { content, blob, offset, bytes } = request.into_inner();
        let content = content.ok_or_else(|| Violation::new("content", "is missing")).map_err(invalid)?;
        check_max("bytes", "bytes", READ_BYTES_MAX, bytes as usize).map_err(invalid)?;
        let cuts = &self.shard.registry.cuts;
        let kind = export_kind(&content);
        let data = self
            .read_or_repair(content.partition, timeout, async {
                let export = self.export(&content).await?;
                cuts.compute(kind, move || export.read(blob as usize, offset, bytes as usize)).await
            })
            .await?;
        let data = data.ok_or_else(|| {
            Violation::new("offset", format!("blob {blob} has no {bytes} bytes at offset {offset}"))
        });
        Ok(Response::new(v1::ReadCutResponse { data: data.map_err(invalid)?.into() }))
    }

    async fn stage(&self, request: Request<v1::StageRequest>) -> RpcResult<v1::StageResponse> {
        let timeout = time_left(&request);
        let request = request.into_inner();
        let id = StagedId {
            collection: parse_id("collection_id", &request.collection_id).map_err(invalid)?,
            ordinal: request.ordinal,
        };
        if id.ordinal >= PARTITIONS_MAX {
            return Err(invalid(Violation::range("ordinal", 0, PARTITIONS_MAX - 1, id.ordinal)));
        }
        self.check_node(request.node)?;
        let step = match request.step.ok_or_else(|| Violation::new("step", "is missing")).map_err(invalid)? {
            Step::Begin(schema) => {
                StagingStep::Begin(Arc::new(schema_from_wire(&schema).map_err(invalid)?.0))
            }
            Step::Write(files) => StagingStep::Write(files.pieces),
            Step::Apply(changes) => StagingStep::Apply(changes),
            Step::KeptKeys(kept) => StagingStep::KeptKeys(kept),
            Step::Finish(_) => StagingStep::Finish,
            Step::Discard(_) => StagingStep::Discard,
        };
        if matches!(step, StagingStep::Write(_) | StagingStep::Apply(_)) {
            self.shard.registry.resources().check_write_capacity()?;
        }
        let response = with_timeout(timeout, async {
            // The registry may be about to open the finished folder.
            if matches!(step, StagingStep::Discard)
                && self.shard.meta.read_map(timeout).await?.collection_by_id(id.collection).is_some()
            {
                return Err(ApiError::AlreadyExists("collection", request.collection_id));
            }
            self.shard.registry.staging.step(id, step).await
        });
        Ok(Response::new(response.await?))
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRestoreRequest>,
    ) -> RpcResult<v1::CommitRestoreResponse> {
        let timeout = time_left(&request);
        let skipped_aliases =
            with_timeout(timeout, self.commit_restore(request.into_inner(), timeout)).await?;
        Ok(Response::new(v1::CommitRestoreResponse { skipped_aliases }))
    }

    async fn list(&self, request: Request<v1::ListBackupsRequest>) -> RpcResult<v1::ListBackupsResponse> {
        respond(time_left(&request), self.runner()?.list(request.into_inner())).await
    }

    async fn start_job(
        &self,
        request: Request<shard::StartJobRequest>,
    ) -> RpcResult<v1::StartBackupJobResponse> {
        respond(time_left(&request), self.runner()?.start_job(request.into_inner())).await
    }

    async fn jobs(&self, _: Request<v1::BackupJobsRequest>) -> RpcResult<shard::NodeJobsResponse> {
        let runner = self.shard.registry.backup_runner();
        Ok(Response::new(shard::NodeJobsResponse {
            has_repository: runner.is_some(),
            leads_cluster: self.shard.meta.group().is_leader(),
            jobs: runner.map(|runner| runner.jobs()).unwrap_or_default(),
        }))
    }

    async fn store_router_files(
        &self,
        request: Request<shard::RouterFilesRequest>,
    ) -> RpcResult<shard::RouterFilesResponse> {
        let files = request.into_inner();
        self.check_node(files.node)?;
        check_max("settings", "bytes", ROUTER_FILE_BYTES_MAX, files.settings.len()).map_err(invalid)?;
        check_max("api_keys", "bytes", ROUTER_FILE_BYTES_MAX, files.api_keys.as_ref().map_or(0, String::len))
            .map_err(invalid)?;
        let folder = self.routers_folder.clone();
        let written = task::spawn_cpu(move || write_router_files(&folder.lock(), &files)).await;
        written.unwrap_or_else(|lost| Err(std::io::Error::other(lost.to_string()))).map_err(|error| {
            ApiError::Unavailable(format!("cannot store the files of the router: {error}"))
        })?;
        Ok(Response::new(shard::RouterFilesResponse {}))
    }
}
