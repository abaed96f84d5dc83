//! Access rights: the right that each gRPC method requires.
//!
//! [`RULES`] contains one row for every method. [`authorize`] checks each call against it before the message
//! is decoded. It rejects the call with `UNIMPLEMENTED` if the method has no row, and with
//! `PERMISSION_DENIED` if the caller lacks the right. The port limits the rights of all callers:
//! [`Rights::DATA`] on a data port, [`Rights::PEER`] on a peer port. With an [`Authenticator`], a caller also
//! needs a grant for the right, and the gate rejects calls without valid credentials with `UNAUTHENTICATED`.
//! The collection is part of the message, so the handler of the method checks it, with [`AuthorizedCall`].
//!
//! A test compares the table with the descriptors of the services.

mod caller;
mod gate;
#[cfg(test)]
mod tests;

pub use self::caller::{Caller, Collections, Grant, Role};
pub use self::gate::{AuditRecord, Authenticator, AuthorizedCall, Gate, authorize, is_grpc_call};
use crate::api_error::ApiError;

/// A right that a method requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Nothing. For health checks and reflection.
    Open,
    /// Read the page `/metrics` and the own identity.
    Monitor,
    /// Read records, collections and the placement map.
    Read,
    /// Change records.
    Write,
    /// Change collections and the cluster, and run expensive checks.
    Admin,
    /// Copy all data, and create collections from backups.
    Backup,
    /// Internal calls between nodes.
    Peer,
}

use Right::{Admin, Backup, Monitor, Open, Peer, Read, Write};

/// Each method and the right that it requires, sorted by name.
pub const RULES: &[(&str, Right)] = &[
    ("flotilla.peer.v2.Builder/Build", Peer),
    ("flotilla.peer.v2.Peer/Contact", Peer),
    ("flotilla.peer.v2.Peer/Digest", Peer),
    ("flotilla.peer.v2.Peer/HeldObjects", Peer),
    ("flotilla.peer.v2.Peer/Hibernate", Peer),
    ("flotilla.peer.v2.Peer/Join", Peer),
    ("flotilla.peer.v2.Peer/ReadIndexes", Peer),
    ("flotilla.peer.v2.Peer/ReadSegment", Peer),
    ("flotilla.peer.v2.Peer/Status", Peer),
    ("flotilla.peer.v2.Peer/Submit", Peer),
    ("flotilla.peer.v2.Raft/Append", Peer),
    ("flotilla.peer.v2.Raft/Leave", Peer),
    ("flotilla.peer.v2.Raft/Offer", Peer),
    ("flotilla.peer.v2.Raft/PreVote", Peer),
    ("flotilla.peer.v2.Raft/Send", Peer),
    ("flotilla.peer.v2.Raft/Transfer", Peer),
    ("flotilla.peer.v2.Raft/Vote", Peer),
    ("flotilla.shard.v2.Backups/Commit", Backup),
    ("flotilla.shard.v2.Backups/Confirm", Backup),
    ("flotilla.shard.v2.Backups/Describe", Backup),
    ("flotilla.shard.v2.Backups/Jobs", Backup),
    ("flotilla.shard.v2.Backups/Keep", Backup),
    ("flotilla.shard.v2.Backups/List", Backup),
    ("flotilla.shard.v2.Backups/LogEnds", Backup),
    ("flotilla.shard.v2.Backups/Pin", Backup),
    ("flotilla.shard.v2.Backups/PinIdle", Backup),
    ("flotilla.shard.v2.Backups/Read", Backup),
    ("flotilla.shard.v2.Backups/Stage", Backup),
    ("flotilla.shard.v2.Backups/StartJob", Backup),
    ("flotilla.shard.v2.Backups/StoreRouterFiles", Admin),
    ("flotilla.shard.v2.Meta/Apply", Admin),
    ("flotilla.shard.v2.Meta/AwaitPosition", Read),
    ("flotilla.shard.v2.Meta/CommitBranch", Admin),
    ("flotilla.shard.v2.Meta/Compact", Admin),
    ("flotilla.shard.v2.Meta/CompleteFill", Admin),
    ("flotilla.shard.v2.Meta/Control", Admin),
    ("flotilla.shard.v2.Meta/Create", Admin),
    ("flotilla.shard.v2.Meta/Delete", Admin),
    ("flotilla.shard.v2.Meta/Describe", Read),
    ("flotilla.shard.v2.Meta/Lease", Read),
    ("flotilla.shard.v2.Meta/ListSyncs", Admin),
    ("flotilla.shard.v2.Meta/Moves", Read),
    ("flotilla.shard.v2.Meta/Node", Read),
    ("flotilla.shard.v2.Meta/Operate", Admin),
    ("flotilla.shard.v2.Meta/Plan", Admin),
    ("flotilla.shard.v2.Meta/RecordTraffic", Admin),
    ("flotilla.shard.v2.Meta/Replace", Write),
    ("flotilla.shard.v2.Meta/Report", Admin),
    ("flotilla.shard.v2.Meta/Scale", Admin),
    ("flotilla.shard.v2.Meta/SetName", Admin),
    ("flotilla.shard.v2.Meta/Status", Read),
    ("flotilla.shard.v2.Meta/Update", Admin),
    ("flotilla.shard.v2.Meta/UpdateAliases", Admin),
    ("flotilla.shard.v2.Meta/UpdateKey", Admin),
    ("flotilla.shard.v2.Meta/UpdateSync", Admin),
    ("flotilla.shard.v2.Meta/Watch", Read),
    ("flotilla.shard.v2.Shard/Aggregate", Read),
    ("flotilla.shard.v2.Shard/Count", Read),
    ("flotilla.shard.v2.Shard/Digests", Admin),
    ("flotilla.shard.v2.Shard/Fork", Admin),
    ("flotilla.shard.v2.Shard/Get", Read),
    ("flotilla.shard.v2.Shard/Import", Write),
    ("flotilla.shard.v2.Shard/Neighbors", Read),
    ("flotilla.shard.v2.Shard/Scan", Read),
    ("flotilla.shard.v2.Shard/Search", Read),
    ("flotilla.shard.v2.Shard/SearchBatch", Read),
    ("flotilla.shard.v2.Shard/Status", Read),
    ("flotilla.shard.v2.Shard/TextStats", Read),
    ("flotilla.shard.v2.Shard/Timeline", Read),
    ("flotilla.shard.v2.Shard/UnknownFields", Read),
    ("flotilla.shard.v2.Shard/Write", Write),
    ("flotilla.shard.v2.Writes/Apply", Write),
    ("flotilla.v1.Backups/Commit", Backup),
    ("flotilla.v1.Backups/Create", Backup),
    ("flotilla.v1.Backups/Cut", Backup),
    ("flotilla.v1.Backups/Describe", Backup),
    ("flotilla.v1.Backups/Jobs", Backup),
    ("flotilla.v1.Backups/Keep", Backup),
    ("flotilla.v1.Backups/List", Backup),
    ("flotilla.v1.Backups/Read", Backup),
    ("flotilla.v1.Backups/Restore", Backup),
    ("flotilla.v1.Backups/Stage", Backup),
    ("flotilla.v1.Cluster/Apply", Admin),
    ("flotilla.v1.Cluster/CancelRequest", Admin),
    ("flotilla.v1.Cluster/Control", Admin),
    ("flotilla.v1.Cluster/CreateKey", Admin),
    ("flotilla.v1.Cluster/Describe", Read),
    ("flotilla.v1.Cluster/Identify", Monitor),
    ("flotilla.v1.Cluster/ListKeys", Admin),
    ("flotilla.v1.Cluster/ListRequests", Read),
    ("flotilla.v1.Cluster/ListSyncs", Admin),
    ("flotilla.v1.Cluster/Moves", Read),
    ("flotilla.v1.Cluster/Nodes", Read),
    ("flotilla.v1.Cluster/Operate", Admin),
    ("flotilla.v1.Cluster/Partitions", Read),
    ("flotilla.v1.Cluster/Plan", Admin),
    ("flotilla.v1.Cluster/RevokeKey", Admin),
    ("flotilla.v1.Cluster/Scale", Admin),
    ("flotilla.v1.Cluster/Status", Read),
    ("flotilla.v1.Cluster/Summary", Read),
    ("flotilla.v1.Cluster/UpdateSync", Admin),
    ("flotilla.v1.Cluster/Usage", Read),
    ("flotilla.v1.Cluster/Verify", Admin),
    ("flotilla.v1.Cluster/Watch", Read),
    ("flotilla.v1.Collections/Analyze", Read),
    ("flotilla.v1.Collections/Branch", Admin),
    ("flotilla.v1.Collections/Changes", Read),
    ("flotilla.v1.Collections/Compact", Admin),
    ("flotilla.v1.Collections/Create", Admin),
    ("flotilla.v1.Collections/Delete", Admin),
    ("flotilla.v1.Collections/Get", Read),
    ("flotilla.v1.Collections/History", Read),
    ("flotilla.v1.Collections/List", Read),
    ("flotilla.v1.Collections/ListModels", Read),
    ("flotilla.v1.Collections/Promote", Admin),
    ("flotilla.v1.Collections/Rename", Admin),
    ("flotilla.v1.Collections/Undo", Admin),
    ("flotilla.v1.Collections/Update", Admin),
    ("flotilla.v1.Collections/UpdateAliases", Admin),
    ("flotilla.v1.Records/Aggregate", Read),
    ("flotilla.v1.Records/Count", Read),
    ("flotilla.v1.Records/Delete", Write),
    ("flotilla.v1.Records/Get", Read),
    ("flotilla.v1.Records/Patch", Write),
    ("flotilla.v1.Records/Pipeline", Read),
    ("flotilla.v1.Records/PlanScan", Read),
    ("flotilla.v1.Records/Replace", Write),
    ("flotilla.v1.Records/Scan", Read),
    ("flotilla.v1.Records/ScanStream", Read),
    ("flotilla.v1.Records/Upsert", Write),
    ("flotilla.v1.Records/UpsertStream", Write),
    ("flotilla.v1.Search/Neighbors", Read),
    ("flotilla.v1.Search/Query", Read),
    ("flotilla.v1.Search/Search", Read),
    ("flotilla.v1.Search/SearchBatch", Read),
    // Standard services that the server also provides.
    ("grpc.health.v1.Health/Check", Open),
    ("grpc.health.v1.Health/Watch", Open),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Open),
    ("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Open),
];

/// The only methods for a caller with a row filter or hidden fields. Each one needs cases in
/// `tests/clients/test_row_filters.py`.
const RESTRICTED_METHODS: &[&str] = &[
    "flotilla.v1.Cluster/Identify",
    "flotilla.v1.Collections/Analyze",
    "flotilla.v1.Collections/Get",
    "flotilla.v1.Collections/List",
    "flotilla.v1.Collections/ListModels",
    "flotilla.v1.Records/Aggregate",
    "flotilla.v1.Records/Count",
    "flotilla.v1.Records/Delete",
    "flotilla.v1.Records/Get",
    "flotilla.v1.Records/Patch",
    "flotilla.v1.Records/Pipeline",
    "flotilla.v1.Records/PlanScan",
    "flotilla.v1.Records/Scan",
    "flotilla.v1.Records/ScanStream",
    "flotilla.v1.Records/Upsert",
    "flotilla.v1.Records/UpsertStream",
    "flotilla.v1.Search/Neighbors",
    "flotilla.v1.Search/Query",
    "flotilla.v1.Search/Search",
    "flotilla.v1.Search/SearchBatch",
];

/// The rights of a role or a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights(&'static [Right]);

impl Rights {
    /// All rights that a data port grants.
    pub const DATA: Rights = Rights(&[Monitor, Read, Write, Admin, Backup]);
    /// All rights that a peer port grants.
    pub const PEER: Rights = Rights(&[Peer]);
    /// The rights of nodes and routers among each other.
    pub const CLUSTER: Rights = Rights(&[Monitor, Read, Write, Admin, Backup, Peer]);

    /// Returns whether the set contains `right`. Always true for [`Right::Open`].
    pub fn include(self, right: Right) -> bool {
        right == Open || self.0.contains(&right)
    }
}

/// Returns the row of a method.
///
/// # Errors
/// [`ApiError::Unimplemented`] if the method has no row. [`ApiError::PermissionDenied`] if it requires a
/// right that `port` does not grant.
pub fn check_port(method: &str, port: Rights) -> Result<(&'static str, Right), ApiError> {
    let row = RULES.binary_search_by(|(name, _)| (*name).cmp(method)).ok().and_then(|row| RULES.get(row));
    match row {
        Some(row) if port.include(row.1) => Ok(*row),
        Some((_, Peer)) => Err(ApiError::PermissionDenied(
            "this port does not serve other nodes: they use the peer port of a node, 15003 by default"
                .to_owned(),
        )),
        Some(_) => Err(ApiError::PermissionDenied(
            "this is the port for other nodes: clients use the port of a router or of `flotilla up`"
                .to_owned(),
        )),
        None if OLDER_PACKAGES.iter().any(|package| method.starts_with(package)) => {
            let reason = format!("the caller runs an older version than this node: {UPGRADE_STEP}");
            Err(flotilla_model::Violation::new("version", reason).into())
        }
        None => Err(ApiError::Unimplemented(format!("the method `{method}` does not exist"))),
    }
}

/// The internal protocols of formats up to 19.
const OLDER_PACKAGES: [&str; 2] = ["flotilla.peer.v1.", "flotilla.shard.v1."];
const UPGRADE_STEP: &str = "stop all nodes and routers, and then start them with the new version";

/// Returns the reason and the remedy if an internal call has failed because it has reached an older node.
pub fn older_peer(status: &tonic::Status) -> Option<String> {
    (status.code() == tonic::Code::Unimplemented && crate::api_error::is_from_server(status))
        .then(|| format!("the node runs an older version: {UPGRADE_STEP}"))
}
