//! Operations on collections, backups and the cluster.

pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod collections;
pub(crate) mod compaction;
pub(crate) mod identity;
pub(crate) mod keys;
mod model_change;
pub(crate) mod partitions;
pub(crate) mod requests;
pub(crate) mod status;
pub(crate) mod summary;
pub(crate) mod usage;
