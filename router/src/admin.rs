//! Operations on collections, backups and the cluster.

pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod collections;
pub(crate) mod compaction;
pub(crate) mod status;
pub(crate) mod usage;
