//! The plans of jobs. They run the first steps of a backup or a restore, and copy no data.

use flotilla_model::Violation;
use flotilla_proto::v1;

use super::WARNINGS_MAX;
use crate::connection::HeldCut;
use crate::create::StoredObjects;
use crate::manifest::name_of;
use crate::restore::plan_all;
use crate::{Connection, CreateOptions, Manifest, Omissions, Repository, RestoreOptions, Restored};

const COLLECTIONS_MAX: usize = 1_000;

pub(super) async fn plan_backup(
    server: &Connection,
    repository: &Repository,
    options: &CreateOptions,
) -> anyhow::Result<v1::BackupPlan> {
    let cut = HeldCut::take(server, options.cut_request()).await?;
    let mut manifest = cut.describe(None).await?;
    let stored = StoredObjects::list(repository, options).await?;
    stored.select_objects(&mut manifest);
    let missing = stored.missing(&cut, &manifest);
    let mut plan = v1::BackupPlan {
        transfer_bytes: missing.iter().map(|(_, chunk)| chunk.bytes).sum(),
        warnings: omission_warnings(&Omissions::of(&manifest.cut)),
        ..Default::default()
    };
    if !manifest.cut.next_page_after.is_empty() {
        let count = manifest.cut.collections.len();
        plan.warnings.push(format!(
            "the backup needs several cuts; this plan covers only the first {count} collections"
        ));
    }
    for collection in &manifest.cut.collections {
        add_collection(&mut plan, name_of(collection), collection);
    }
    Ok(plan)
}

pub(super) async fn plan_restore(
    server: &Connection,
    manifest: &Manifest,
    options: &RestoreOptions,
) -> anyhow::Result<v1::BackupPlan> {
    let count = match options.collections.len() {
        0 => manifest.cut.collections.len(),
        selected => selected,
    };
    if options.name.is_some() && count != 1 {
        return Err(Violation::new("name", format!("requires exactly 1 collection, got {count}")).into());
    }
    let mut plan = v1::BackupPlan::default();
    let mut results = Vec::new();
    for (target, restored) in plan_all(server, manifest, options).await? {
        if !restored.has_existed {
            add_collection(&mut plan, &restored.name, &target.source);
        }
        results.push(restored);
    }
    plan.transfer_bytes = plan.bytes;
    plan.warnings = restore_warnings(manifest, options, &results);
    Ok(plan)
}

fn add_collection(plan: &mut v1::BackupPlan, name: &str, source: &v1::CutCollection) {
    let contents = source.partitions.iter().flat_map(|partition| &partition.content);
    let collection = v1::PlannedCollection {
        name: name.to_owned(),
        records: contents.clone().map(|content| content.records).sum(),
        bytes: contents.flat_map(|content| &content.blobs).map(|blob| blob.bytes).sum(),
        partitions: source.partitions.len() as u32,
    };
    plan.collection_count += 1;
    plan.records += collection.records;
    plan.bytes += collection.bytes;
    if plan.collections.len() < COLLECTIONS_MAX {
        plan.collections.push(collection);
    }
}

pub(super) fn omission_warnings(omissions: &Omissions) -> Vec<String> {
    if omissions.is_empty() { Vec::new() } else { vec![format!("the backup is incomplete: {omissions}")] }
}

pub(super) fn restore_warnings(
    manifest: &Manifest,
    options: &RestoreOptions,
    results: &[Restored],
) -> Vec<String> {
    let mut warnings = Vec::new();
    if options.collections.is_empty() {
        warnings = omission_warnings(&Omissions::of(&manifest.cut));
    }
    for restored in results {
        let name = &restored.name;
        if restored.has_existed {
            warnings.push(format!(
                "`{name}` is skipped: an earlier job has restored it; delete it first to undo later writes"
            ));
        }
        if restored.earlier_state_ms.is_some() {
            warnings.push(format!("`{name}` was not available for this backup, so it has an earlier state"));
        }
        warnings.extend(restored.warnings.iter().map(|warning| format!("`{name}`: {warning}")));
    }
    warnings.truncate(WARNINGS_MAX);
    warnings
}
