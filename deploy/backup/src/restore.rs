//! Restores collections. Each one appears whole, after its content digest has been checked.
//!
//! If the partitions stay the same, their files are copied with the indexes. Otherwise this process opens
//! each stored partition in a temporary folder, and sends its records to their new partitions, which build
//! their indexes afterwards. In both cases, the pages of the backup and of the markers follow.

pub(crate) mod download;
pub(crate) mod replace;
mod staged_collection;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_env::clock;
use flotilla_model::Violation;
use flotilla_model::ids::KeyRule;
use flotilla_model::limits::REPLICATION_FACTOR_DEFAULT;
use flotilla_model::placement::{PlacementMap, initial_slots};
use flotilla_model::schema::CollectionSpec;
use flotilla_model::template::is_template;
use flotilla_model::tenant::{qualified_name, split_qualified_name};
use flotilla_proto::convert::{schema_from_wire, schema_to_wire};
use flotilla_proto::v1::blob::Kind;
use flotilla_proto::v1::{self};
use flotilla_storage::backup::{ChangePage, KeptKeys};
use futures::{StreamExt as _, TryStreamExt as _};
use xxhash_rust::xxh3::xxh3_128;

use self::download::{LocalPartition, read_pages};
use self::staged_collection::{RestoreTarget, StagedCollection};
use crate::connection::{ATTEMPTS_MAX, is_transient};
use crate::manifest::{is_same_collection, name_of};
use crate::{Connection, Manifest, Repository, RestorePoint, TransferProgress, collection_totals};

/// Collections are restored in groups with this many partitions, and each group reads the markers once.
const GROUP_PARTITIONS: usize = 32;
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time without a new replica after which the wait for replicas fails.
const REPLICA_STALL_MAX: Duration = Duration::from_secs(3_600);

/// Settings of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Names or aliases of the collections. Empty: all.
    pub collections: Vec<String>,
    /// Another name for the collection, which then has no aliases. Requires a single collection.
    pub name: Option<String>,
    /// Number of partitions of each collection. `None`: as in the backup.
    pub partitions: Option<u32>,
    /// Number of replicas of each partition. `None`: as in the backup, or the default if the cluster has too
    /// few nodes for it.
    pub replication_factor: Option<u32>,
    /// A private folder with space for the largest partition. Only required if the partitions change.
    pub scratch: Option<PathBuf>,
}

/// A restored collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Its name in the cluster.
    pub name: String,
    /// Number of records.
    pub records: u64,
    /// The content digest of the records, as 32 hexadecimal digits. `None` if the marker has none.
    pub digest: Option<String>,
    /// Number of partitions.
    pub partitions: u32,
    /// Whether an earlier run of the same restore has created the collection. It may have changed since.
    pub has_existed: bool,
    /// The time of the restored state in milliseconds since 1970, if the collection was not available at the
    /// time of the others.
    pub earlier_state_ms: Option<u64>,
    /// Differences from the backup, as sentences.
    pub warnings: Vec<String>,
}

/// Number of ids that the restores of one state under one name choose from.
const IDS_MAX: u128 = 4_096;

/// Another collection or an alias has the name of a collection to restore.
#[derive(Debug, thiserror::Error)]
#[error("`{0}` already exists: restore it under another name with --as, or delete it first")]
pub(crate) struct NameInUse(pub String);

/// Restores the collections of `point`. Call it again with the same arguments to continue after an
/// interruption.
///
/// # Errors
/// Before any change, if a name is in use or an option is invalid. Later, if an object is damaged or the
/// server fails. Collections that were complete by then stay.
pub async fn restore(
    server: &Connection,
    repository: &Repository,
    point: &RestorePoint,
    options: &RestoreOptions,
    progress: &TransferProgress,
) -> anyhow::Result<Vec<Restored>> {
    let base = repository.read_manifest(&format!("backups/{}", point.backup)).await?;
    let last = point.manifest(repository).await?;
    let run = RestoreRun { server, repository, point, base: &base, options, progress };
    let mut results = BTreeMap::new();
    let mut attempts = 0;
    loop {
        let mut targets = Vec::new();
        for (target, restored) in plan_all(server, &last, options).await? {
            if !restored.has_existed {
                targets.push(target);
            }
            results.entry(restored.name.clone()).or_insert(restored);
        }
        attempts += 1;
        match run.restore_all(&targets, &mut results).await {
            Err(error) if is_transient(&error) && attempts < ATTEMPTS_MAX => {
                tracing::warn!("continuing the restore: {error:#}")
            }
            result => return result.map(|()| results.into_values().collect()),
        }
    }
}

/// Plans the restore of each selected collection. Changes nothing.
pub(crate) async fn plan_all(
    server: &Connection,
    manifest: &Manifest,
    options: &RestoreOptions,
) -> anyhow::Result<Vec<(RestoreTarget, Restored)>> {
    let sources = select(manifest, options)?;
    let map = server.short.describe_with_hidden().await?;
    let responding = responding_nodes(server).await?;
    sources.into_iter().map(|source| plan(source, &manifest.cut, options, &map, &responding)).collect()
}

async fn responding_nodes(server: &Connection) -> anyhow::Result<BTreeSet<u64>> {
    let nodes = server.short.nodes().await?.nodes;
    Ok(nodes.iter().filter(|node| node.responds).map(|node| node.node).collect())
}

fn select<'a>(
    manifest: &'a Manifest,
    options: &RestoreOptions,
) -> anyhow::Result<Vec<&'a v1::CutCollection>> {
    let all = &manifest.cut.collections;
    for omitted in manifest.cut.omitted.iter().filter(|omitted| omitted.state_ms == 0) {
        let v1::OmittedCollection { name, aliases, reason, .. } = omitted;
        let is_selected = options.collections.iter().any(|other| other == name || aliases.contains(other));
        ensure!(!is_selected, "the backup has no state of `{name}` at this time, because {reason}");
    }
    ensure!(!all.is_empty(), "the backup has no collections at this time; see `flotilla backup list`");
    if let Some(name) = options.collections.iter().find(|name| !all.iter().any(|c| has_name(c, name))) {
        let names: Vec<&str> = all.iter().map(name_of).take(20).collect();
        let reason =
            format!("the backup has no collection `{name}` at this time; it has: {}", names.join(", "));
        bail!(Violation::new("collections", reason));
    }
    let names = &options.collections;
    let selected: Vec<_> =
        all.iter().filter(|c| names.is_empty() || names.iter().any(|name| has_name(c, name))).collect();
    ensure!(
        options.name.is_none() || selected.len() == 1,
        "--as requires one collection, got {}: select it with --collection",
        selected.len()
    );
    Ok(selected)
}

fn has_name(collection: &v1::CutCollection, name: &String) -> bool {
    name_of(collection) == name || collection.schema.iter().any(|schema| schema.aliases.contains(name))
}

/// Returns the ids that the restores of one state under one name choose from. They also prove later that a
/// cluster has restored this state.
pub(crate) fn restored_ids(
    cut: u64,
    source: &v1::CutCollection,
    name: &str,
    partitions: u32,
) -> impl Iterator<Item = uuid::Uuid> + use<> {
    // The restored records have the keys of the source, so the collection needs its rule.
    let key_rule = source.id.parse().map_or(KeyRule::AnyNotation, KeyRule::of);
    let first_id = xxh3_128(format!("{cut} {} {name} {partitions}", source.id).as_bytes());
    (0..IDS_MAX).map(move |n| key_rule.collection_id(uuid::Uuid::from_u128(first_id ^ n)))
}

/// Decides the name, the partitions and the nodes of a collection.
fn plan(
    source: &v1::CutCollection,
    cut: &v1::ConsistentCut,
    options: &RestoreOptions,
    map: &PlacementMap,
    responding: &BTreeSet<u64>,
) -> anyhow::Result<(RestoreTarget, Restored)> {
    let stored = source.schema.clone().unwrap_or_default();
    let (mut spec, mut slots) = schema_from_wire(&stored)?;
    if let Some(name) = &options.name {
        ensure!(
            is_template(&spec.name) || !is_template(name),
            "--as: `{name}` is a template, which has no records"
        );
        // A collection of a tenant stays in the tenant's namespace.
        let tenant = split_qualified_name(&spec.name).0.filter(|_| split_qualified_name(name).0.is_none());
        spec.name = tenant.map_or_else(|| name.clone(), |tenant| qualified_name(tenant, name));
    }
    let shard_nodes: Vec<u64> =
        map.nodes.iter().filter(|node| node.accepts_replicas()).map(|node| node.id.0).collect();
    let count = shard_nodes.len();
    let mut warnings = Vec::new();
    if let Some(factor) = options.replication_factor {
        ensure!(
            factor as usize <= count,
            "--replicas: must be at most {count}, the number of shard nodes, got {factor}"
        );
        spec.replication_factor = factor;
    } else if spec.replication_factor as usize > count {
        let factor = std::mem::take(&mut spec.replication_factor);
        warnings.push(format!("the cluster has too few nodes for the replication factor {factor}, so the collection has the default"));
    }
    let partitions = options.partitions.filter(|partitions| *partitions != spec.partitions);
    spec.partitions = partitions.unwrap_or(spec.partitions);
    spec.check()?;
    if partitions.is_some() {
        slots = initial_slots(&spec).to_vec();
    }
    let existing = map.resolve(&spec.name).map(|collection| collection.id);
    // An earlier result of this restore can be renamed, or in the history.
    let mut ids = restored_ids(cut.id, source, &spec.name, spec.partitions);
    let id =
        ids.find(|id| existing.map_or_else(|| map.collection_by_id(*id).is_none(), |other| other == *id));
    let id = id.ok_or_else(|| NameInUse(spec.name.clone()))?;
    let available: Vec<u64> = shard_nodes.into_iter().filter(|node| responding.contains(node)).collect();
    ensure!(!available.is_empty(), "no shard node responds");
    let first = (id.as_u128() % available.len() as u128) as usize;
    let nodes = available.iter().cycle().skip(first).take(spec.partitions as usize).copied().collect();
    let aliases = if spec.name == name_of(source) { stored.aliases } else { Vec::new() };
    let schema = v1::CollectionSchema { tenancy: stored.tenancy, aliases, ..schema_to_wire(&spec, &slots) };
    let (records, digest) = collection_totals(source)?;
    if digest.is_none() {
        warnings.push(
            "the marker has no content digest, so only the checksums and the number of records were checked"
                .to_owned(),
        );
    }
    let name = spec.name.clone();
    let partitions = spec.partitions;
    let has_existed = existing.is_some();
    let omitted = cut.omitted.iter().find(|omitted| omitted.id == source.id);
    let earlier_state_ms = omitted.map(|omitted| omitted.state_ms);
    let expected = (records, digest.clone());
    let restored = Restored { name, records, digest, partitions, has_existed, earlier_state_ms, warnings };
    Ok((RestoreTarget { id, source: source.clone(), schema, spec, nodes, expected }, restored))
}

struct RestoreRun<'a> {
    server: &'a Connection,
    repository: &'a Repository,
    point: &'a RestorePoint,
    base: &'a Manifest,
    options: &'a RestoreOptions,
    progress: &'a TransferProgress,
}

impl RestoreRun<'_> {
    async fn restore_all(
        &self,
        targets: &[RestoreTarget],
        results: &mut BTreeMap<String, Restored>,
    ) -> anyhow::Result<()> {
        let stored = targets
            .iter()
            .flat_map(|target| source_in(self.base, target))
            .flat_map(|c| self.base.partitions_of(c));
        self.progress.expect_more(stored.flat_map(|stored| stored.blobs()).map(|blob| blob.bytes).sum());
        // Without markers, each collection is available as early as possible.
        let group_partitions = if self.point.markers.is_empty() { 0 } else { GROUP_PARTITIONS };
        let mut rest = targets;
        while !rest.is_empty() {
            let mut partitions = 0;
            let fitting = rest.iter().take_while(|target| {
                partitions += target.nodes.len();
                partitions <= group_partitions
            });
            let group;
            (group, rest) = rest.split_at(fitting.count().max(1));
            let nodes = group.iter().flat_map(|target| target.nodes.iter().copied()).collect();
            tokio::select! {
                biased;
                result = self.restore_group(group, results) => result?,
                error = self.server.watch_nodes(&nodes, 0) => return Err(error.into()),
            }
        }
        Ok(())
    }

    async fn restore_group(
        &self,
        group: &[RestoreTarget],
        results: &mut BTreeMap<String, Restored>,
    ) -> anyhow::Result<()> {
        let mut staged = Vec::new();
        for target in group {
            staged.push(self.stage_backup(target).await.with_context(|| failure_context(target))?);
        }
        let names: Vec<String> = self.point.markers.iter().map(|marker| marker.object()).collect();
        let mut markers = futures::stream::iter(names)
            .map(|name| async move { self.repository.read_manifest(&name).await })
            .buffered(self.repository.parallelism);
        while let Some(marker) = markers.try_next().await? {
            for collection in &mut staged {
                self.stage_pages(&marker, collection)
                    .await
                    .with_context(|| failure_context(collection.target))?;
            }
        }
        for collection in staged {
            let target = collection.target;
            let collection = collection.finish().await.with_context(|| failure_context(target))?;
            let skipped = collection.commit(None).await.with_context(|| failure_context(target))?;
            let warnings = skipped
                .iter()
                .map(|alias| format!("the alias `{alias}` was not restored, because its name is in use"));
            results.entry(target.spec.name.clone()).and_modify(|restored| restored.warnings.extend(warnings));
        }
        Ok(())
    }

    async fn stage_backup<'a>(&'a self, target: &'a RestoreTarget) -> anyhow::Result<StagedCollection<'a>> {
        let mut staged = StagedCollection::begin(self.server, target).await?;
        // A collection that was created after the backup consists only of changes.
        let Some(source) = source_in(self.base, target) else { return Ok(staged) };
        let has_same_partitions = source.schema.as_ref().map(layout) == Some(layout(&target.schema));
        for (ordinal, stored) in self.base.partitions_of(source).into_iter().enumerate() {
            if has_same_partitions {
                staged.copy_files(ordinal, self.repository, stored, self.progress).await?;
                continue;
            }
            let scratch = self.options.scratch.as_deref();
            let scratch = scratch.context("other partitions require a temporary folder: set TMPDIR")?;
            let mut local = LocalPartition::download(self.repository, stored, scratch, self.progress).await?;
            while let Some(page) = local.next_page().await? {
                staged.apply(page).await?;
            }
        }
        self.stage_pages(self.base, &mut staged).await?;
        staged.flush().await?;
        Ok(staged)
    }

    /// Applies the deletions of all partitions first: a key that has moved is deleted in one partition and
    /// written in another.
    async fn stage_pages(
        &self,
        manifest: &Manifest,
        staged: &mut StagedCollection<'_>,
    ) -> anyhow::Result<()> {
        let Some(source) = source_in(manifest, staged.target) else { return Ok(()) };
        for kind in [Kind::DeletedKeys, Kind::KeptKeys, Kind::WrittenRows] {
            for stored in manifest.partitions_of(source) {
                let mut pages = read_pages(self.repository, stored, kind, self.progress);
                while let Some(page) = pages.try_next().await? {
                    match kind {
                        Kind::KeptKeys => staged.keep(KeptKeys::decode(&page)?).await?,
                        _ => staged.apply(ChangePage::decode(&page)?).await?,
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns the parts of a schema that determine the partition of a key.
fn layout(schema: &v1::CollectionSchema) -> (Option<Vec<u16>>, u32, Vec<v1::Key>) {
    let spec = schema.spec.clone().unwrap_or_default();
    (schema_from_wire(schema).ok().map(|(_, slots)| slots), spec.partitions, spec.split_points)
}

fn failure_context(target: &RestoreTarget) -> String {
    format!("cannot restore `{}`", target.spec.name)
}

fn source_in<'a>(manifest: &'a Manifest, target: &RestoreTarget) -> Option<&'a v1::CutCollection> {
    // The collections are sorted by name, unless a restore has renamed one.
    let all = &manifest.cut.collections;
    let (before, rest) = all.split_at(all.partition_point(|other| name_of(other) < name_of(&target.source)));
    rest.iter().chain(before).find(|collection| is_same_collection(collection, &target.source))
}

/// Waits until the partitions of the restored collections have all replicas that the cluster has nodes for.
/// Passes the present and the final number of replicas to `report` while some are missing. Fails if no
/// replica is added for the timeout of `server` while a node does not respond.
pub async fn wait_for_replicas(
    server: &Connection,
    restored: &[Restored],
    report: impl Fn(u64, u64),
) -> anyhow::Result<()> {
    let mut last = 0;
    let mut changed_at = clock::now();
    loop {
        let (map, _) = server.short.describe().await?;
        let nodes = map.nodes.iter().filter(|node| node.accepts_replicas()).count() as u64;
        let mut present = 0;
        let mut wanted = 0;
        for collection in restored.iter().filter_map(|restored| map.collection(&restored.name)) {
            let factor = u64::from(replica_count(&collection.spec));
            for partition in collection.partitions.iter().filter(|_| factor <= nodes) {
                present += factor.min(partition.replicas.len() as u64);
                wanted += factor;
            }
        }
        if present == wanted {
            return Ok(());
        }
        if present != last {
            last = present;
            changed_at = clock::now();
        }
        ensure!(
            changed_at.elapsed() < REPLICA_STALL_MAX,
            "the data is restored, but {} replicas are missing; see `flotilla ctl moves`",
            wanted - present
        );
        let statuses = server.short.nodes().await?.nodes;
        let silent = statuses.iter().find(|node| !node.responds);
        if let Some(node) = silent.filter(|_| changed_at.elapsed() >= server.timeout) {
            bail!(
                "the data is restored, but {} replicas are missing, and node {} does not respond. Start it again, or delete the \
                 collections and repeat the restore",
                wanted - present,
                node.node
            );
        }
        report(present, wanted);
        clock::sleep(REPLICA_POLL_INTERVAL).await;
    }
}

fn replica_count(spec: &CollectionSpec) -> u32 {
    if spec.replication_factor == 0 { REPLICATION_FACTOR_DEFAULT } else { spec.replication_factor }
}
