//! The sizes of all partitions and tenants. Nodes report a closed replica only once, so the leader keeps the
//! sizes between its surveys.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, CollectionTable};

use crate::service::node_status::CollectedStatus;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ClusterSizes {
    /// The position in the closed replicas of each node.
    pub cursors: BTreeMap<NodeId, u64>,
    /// As in [`PlanInput`](flotilla_meta::plan::PlanInput).
    pub bytes: BTreeMap<PartitionId, u64>,
    /// Number of records of all partitions.
    pub records: u64,
    /// The stored bytes of each tenant that has any.
    pub tenant_bytes: BTreeMap<String, u64>,
    /// The tenants with a changed size or a changed collection. The reader clears it.
    pub changed_tenants: BTreeSet<String>,
    contents: BTreeMap<PartitionId, PartitionSize>,
    collections: CollectionTable,
}

#[derive(Clone, Copy, Debug, Default)]
struct PartitionSize {
    records: u64,
    stored_bytes: u64,
}

impl ClusterSizes {
    /// Adds the reported sizes, and removes those of deleted partitions.
    pub fn update(&mut self, collections: &CollectionTable, status: &CollectedStatus) {
        let former = std::mem::replace(&mut self.collections, collections.clone());
        for (old, new) in collections.changes_since(&former) {
            let tenancies = old.into_iter().chain(new).filter_map(|collection| collection.tenancy.as_ref());
            self.changed_tenants.extend(tenancies.map(|tenancy| tenancy.tenant.clone()));
            let Some(old) = old else { continue };
            for partition in old.partitions.iter().filter(|p| collections.by_partition(p.id).is_none()) {
                self.set(old, partition.id, PartitionSize::default());
                self.contents.remove(&partition.id);
                self.bytes.remove(&partition.id);
            }
        }
        self.cursors.extend(&status.closed_cursors);
        for (&id, &stored_bytes) in &status.stored_bytes {
            let Some(collection) = collections.by_partition(id) else { continue };
            let records = status.records.get(&id).copied().unwrap_or(0);
            self.set(collection, id, PartitionSize { records, stored_bytes });
            self.bytes.extend(status.plan_input.bytes.get_key_value(&id));
        }
    }

    fn set(&mut self, collection: &CollectionPlacement, id: PartitionId, size: PartitionSize) {
        let former = self.contents.insert(id, size).unwrap_or_default();
        self.records = self.records.saturating_sub(former.records).saturating_add(size.records);
        if let Some(tenancy) = &collection.tenancy
            && former.stored_bytes != size.stored_bytes
        {
            let others =
                self.tenant_bytes.remove(&tenancy.tenant).unwrap_or(0).saturating_sub(former.stored_bytes);
            if let bytes @ 1.. = others.saturating_add(size.stored_bytes) {
                self.tenant_bytes.insert(tenancy.tenant.clone(), bytes);
            }
            self.changed_tenants.insert(tenancy.tenant.clone());
        }
    }

    /// Returns all tenants that have reached their storage limit, if the map is wrong about a changed one.
    pub fn full_tenants(&self) -> Option<BTreeSet<String>> {
        let is_outdated = self.changed_tenants.iter().any(|tenant| {
            self.collections.tenancies(tenant).any(|(tenancy, _)| tenancy.is_full != self.is_full(tenant))
        });
        let full = self.collections.tenants().filter(|tenant| self.is_full(tenant));
        is_outdated.then(|| full.map(str::to_owned).collect())
    }

    fn is_full(&self, tenant: &str) -> bool {
        let stored = self.tenant_bytes.get(tenant).copied().unwrap_or(0);
        self.collections.tenancies(tenant).all(|(tenancy, _)| stored >= tenancy.limits.max_storage_bytes)
    }
}
