//! Operations on collections, backups and the cluster.

pub(crate) mod backups;
pub(crate) mod branches;
pub(crate) mod cluster;
pub(crate) mod collections;
pub(crate) mod compaction;
mod existing;
pub(crate) mod history;
pub(crate) mod identity;
pub(crate) mod keys;
pub(crate) mod lineage;
mod model_change;
pub(crate) mod moments;
pub(crate) mod partitions;
pub(crate) mod requests;
pub(crate) mod snapshots;
pub(crate) mod status;
pub(crate) mod summary;
pub(crate) mod syncs;
pub(crate) mod usage;
