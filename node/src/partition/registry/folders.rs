//! Selects the folders of the replicas.
//!
//! ```text
//! <data>/partitions/17         a partition
//! <data>/tenants/acme/18       a partition of a tenant with separate storage
//! <data>/tenants/acme/18.old   temporary states have a suffix: see `snapshot_receiver`, and `.dropped` for a
//!                              folder that is being removed
//! ```
//!
//! The collection's tenant determines where a new folder is created. An existing folder stays where it is,
//! even if the configuration changes later. The name of a tenant becomes a folder name, so it is validated
//! first ([`check_tenant`](flotilla_model::tenant::check_tenant)).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flotilla_env::{fs, names};
use flotilla_model::ids::PartitionId;
use flotilla_model::tenant::{Isolation, Tenancy, check_tenant};
use flotilla_raft::snapshot_receiver;
use parking_lot::RwLock;

/// Suffix of a folder that is being removed.
const REMOVAL_SUFFIX: &str = ".dropped";

/// Returns the name of a folder during its removal.
pub(super) fn removal_name(folder: &Path) -> PathBuf {
    let mut name = folder.as_os_str().to_owned();
    name.push(REMOVAL_SUFFIX);
    PathBuf::from(name)
}

/// Renames a folder to mark it for removal, if it exists. The rename is durable.
pub(super) fn rename_for_removal(folder: &Path) -> std::io::Result<()> {
    if !fs::exists(folder)? {
        return Ok(());
    }
    let dropped = removal_name(folder);
    if fs::exists(&dropped)? {
        fs::remove_dir_all(&dropped)?;
    }
    fs::rename(folder, &dropped)?;
    folder.parent().map_or(Ok(()), fs::sync_dir)
}

/// Returns the partition that a folder belongs to. The folder name may have a suffix.
fn partition_of_name(name: &str) -> Option<PartitionId> {
    name.split('.').next()?.parse().ok().map(PartitionId)
}

pub(in crate::partition) struct ReplicaFolders {
    partitions: PathBuf,
    tenants: PathBuf,
    /// Folders of partitions in separate tenant storage. All others are in `partitions`.
    tenant_folders: RwLock<BTreeMap<PartitionId, PathBuf>>,
    /// Partitions that had a folder with a suffix at the start, after an interrupted replacement or removal,
    /// and were not removed since.
    interrupted: RwLock<BTreeSet<PartitionId>>,
}

impl ReplicaFolders {
    /// Reads the existing folders from the disk.
    pub fn new(partitions: PathBuf) -> ReplicaFolders {
        let tenants = partitions.with_file_name("tenants");
        let mut tenant_folders = BTreeMap::new();
        let mut interrupted = BTreeSet::new();
        list_partitions(&partitions, &mut interrupted);
        for tenant in fs::read_dir(&tenants).unwrap_or_default() {
            let tenant_folder = tenants.join(&tenant);
            for id in list_partitions(&tenant_folder, &mut interrupted) {
                tenant_folders.insert(id, tenant_folder.join(id.to_string()));
            }
        }
        let interrupted = RwLock::new(interrupted);
        ReplicaFolders { partitions, tenants, tenant_folders: RwLock::new(tenant_folders), interrupted }
    }

    pub fn of(&self, id: PartitionId) -> PathBuf {
        let tenant_folder = self.tenant_folders.read().get(&id).cloned();
        tenant_folder.unwrap_or_else(|| self.partitions.join(id.to_string()))
    }

    /// Returns the folder for a partition that is about to be opened. New partitions can get separate
    /// storage.
    pub fn assign(&self, id: PartitionId, tenancy: Option<&Tenancy>) -> PathBuf {
        let tenancy = tenancy.filter(|tenancy| tenancy.isolation == Isolation::Storage);
        if let Some(tenancy) = tenancy.filter(|tenancy| check_tenant("tenant", &tenancy.tenant).is_ok())
            && !self.is_on_disk(id)
        {
            // No tenant has this prefix.
            let prefix = if names::is_portable(&tenancy.tenant) { "" } else { "_" };
            let folder = self.tenants.join(format!("{prefix}{}", tenancy.tenant)).join(id.to_string());
            self.tenant_folders.write().insert(id, folder);
        }
        self.of(id)
    }

    /// Removes the Raft snapshots that an earlier process was sending.
    pub fn remove_abandoned_links(&self) {
        let interrupted = self.interrupted.read().clone();
        for id in interrupted {
            if let Err(error) = snapshot_receiver::remove_links(&self.of(id)) {
                tracing::warn!(partition = id.0, %error, "could not remove an abandoned Raft snapshot");
            }
        }
    }

    /// Whether the partition may have a folder with a suffix.
    pub fn is_interrupted(&self, id: PartitionId) -> bool {
        self.interrupted.read().contains(&id)
    }

    /// Records that the removal of a partition's files has failed.
    pub fn mark_interrupted(&self, id: PartitionId) {
        self.interrupted.write().insert(id);
    }

    /// Records that all files of the partition were removed. If it is created again, its tenant determines
    /// the folder.
    pub fn mark_removed(&self, id: PartitionId) {
        self.interrupted.write().remove(&id);
    }

    /// Whether the partition has a folder. Does not list the folders, because the start calls this for
    /// thousands of partitions.
    fn is_on_disk(&self, id: PartitionId) -> bool {
        let tenant_folder = self.tenant_folders.read().get(&id).cloned();
        self.interrupted.read().contains(&id)
            || tenant_folder.as_deref().is_some_and(exists_under_any_name)
            || exists_under_any_name(&self.partitions.join(id.to_string()))
    }

    /// Returns the partitions that have a folder here, including folders with a suffix. After a power
    /// failure, such a folder can be the only remainder of an incomplete removal.
    pub fn on_disk(&self) -> BTreeSet<PartitionId> {
        self.names().iter().filter_map(|name| partition_of_name(name)).collect()
    }

    /// Returns the partitions that have a folder with a suffix, such as a Raft snapshot that is being sent or
    /// received.
    pub fn with_temporary_folders(&self) -> BTreeSet<PartitionId> {
        self.names()
            .iter()
            .filter(|name| name.contains('.'))
            .filter_map(|name| partition_of_name(name))
            .collect()
    }

    fn names(&self) -> Vec<String> {
        let tenants = fs::read_dir(&self.tenants).unwrap_or_default();
        let tenants = tenants.into_iter().map(|tenant| self.tenants.join(tenant));
        let parents = [self.partitions.clone()].into_iter().chain(tenants);
        parents.flat_map(|folder| fs::read_dir(&folder).unwrap_or_default()).collect()
    }
}

fn exists_under_any_name(folder: &Path) -> bool {
    fs::exists(folder).unwrap_or(false) || fs::exists(&removal_name(folder)).unwrap_or(false)
}

/// Returns the partitions in `folder`. Adds those whose name has a suffix to `interrupted`.
fn list_partitions(folder: &Path, interrupted: &mut BTreeSet<PartitionId>) -> Vec<PartitionId> {
    let names = fs::read_dir(folder).unwrap_or_default();
    let with_suffix = names.iter().filter(|name| name.contains('.'));
    interrupted.extend(with_suffix.filter_map(|name| partition_of_name(name)));
    names.iter().filter_map(|name| partition_of_name(name)).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::tenant::TenantClass;

    use super::*;

    fn tenancy(tenant: &str, isolation: Isolation) -> Tenancy {
        let limits = TenantClass::Default.limits();
        Tenancy { tenant: tenant.into(), class: TenantClass::Default, isolation, limits, is_full: false }
    }

    #[test]
    fn existing_folder_stays_after_tenant_change() {
        let data = tempfile::tempdir().unwrap();
        let open = || ReplicaFolders::new(data.path().join("partitions"));
        let separate = tenancy("acme", Isolation::Storage);
        let first = open().assign(PartitionId(1), Some(&separate));
        assert_eq!(first, data.path().join("tenants/acme/1"));
        std::fs::create_dir_all(&first).unwrap();
        let shared = open().assign(PartitionId(2), Some(&tenancy("acme", Isolation::Collection)));
        assert_eq!(shared, data.path().join("partitions/2"));
        std::fs::create_dir_all(&shared).unwrap();

        let folders = open();
        assert_eq!(folders.of(PartitionId(1)), first);
        assert_eq!(folders.assign(PartitionId(1), None), first);
        assert_eq!(folders.assign(PartitionId(2), Some(&separate)), shared);
        assert_eq!(folders.on_disk(), [PartitionId(1), PartitionId(2)].into());
        // The folder also stays while its removal is incomplete.
        std::fs::rename(&shared, removal_name(&shared)).unwrap();
        assert_eq!(folders.assign(PartitionId(2), Some(&separate)), shared);
        std::fs::rename(removal_name(&shared), &shared).unwrap();
        // During the replacement of its state or its removal, the partition keeps its folder.
        std::fs::rename(&first, data.path().join("tenants/acme/1.old")).unwrap();
        assert_eq!(open().of(PartitionId(1)), first);
        std::fs::rename(data.path().join("tenants/acme/1.old"), removal_name(&first)).unwrap();
        assert_eq!((open().of(PartitionId(1)), open().on_disk().len()), (first.clone(), 2));
        std::fs::rename(removal_name(&first), data.path().join("tenants/acme/1.out-00ff")).unwrap();
        assert_eq!(
            open().on_disk(),
            [PartitionId(1), PartitionId(2)].into(),
            "folders with a suffix must be removed, too"
        );
    }

    #[test]
    fn name_that_windows_reserves_gets_a_prefix() {
        let data = tempfile::tempdir().unwrap();
        let folders = ReplicaFolders::new(data.path().join("partitions"));
        let folder = folders.assign(PartitionId(1), Some(&tenancy("con", Isolation::Storage)));
        assert_eq!(folder, data.path().join("tenants/_con/1"));
    }

    #[test]
    fn invalid_tenant_name_gets_no_folder() {
        let data = tempfile::tempdir().unwrap();
        let folders = ReplicaFolders::new(data.path().join("partitions"));
        for invalid in ["", "..", "a/b", "/etc"] {
            let folder = folders.assign(PartitionId(1), Some(&tenancy(invalid, Isolation::Storage)));
            assert_eq!(folder, data.path().join("partitions/1"), "{invalid}");
        }
    }
}
