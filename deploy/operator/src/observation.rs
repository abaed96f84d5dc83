//! The input of a decision: the state of Kubernetes and of the database, in plain types.

/// The state at the start of a round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// The StatefulSet of the shard nodes.
    pub set: ShardSet,
    /// Its pods, including those that are stopping.
    pub pods: Vec<ShardPod>,
    /// Its volume claims, except those that are being deleted.
    pub claims: Vec<Claim>,
    /// `None` if no node has sent a placement map: the cluster does not exist yet, or all nodes are down.
    pub database: Option<DatabaseState>,
    /// Why Prometheus has no usable values.
    pub metrics_error: Option<String>,
    /// Permissions that the service account lacks, such as `delete pods`.
    pub missing_rights: Vec<String>,
}

impl Observation {
    pub(crate) fn pod(&self, ordinal: u32) -> Option<&ShardPod> {
        self.pods.iter().find(|pod| pod.ordinal == ordinal)
    }

    pub(crate) fn members(&self) -> &[Member] {
        self.database.as_ref().map_or(&[], |database| &database.members)
    }

    pub(crate) fn member(&self, ordinal: u32) -> Option<&Member> {
        self.members().iter().find(|member| member.ordinal == ordinal)
    }

    pub(crate) fn status(&self) -> Option<&ScalingStatus> {
        self.database.as_ref()?.status.as_ref()
    }
}

/// The StatefulSet of the shard nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardSet {
    /// Requested number of pods.
    pub replicas: u32,
    /// Size in the claim template.
    pub volume_bytes: u64,
    /// Whether Kubernetes has not processed the latest change yet. [`ShardPod::is_outdated`] is then
    /// unreliable.
    pub is_status_stale: bool,
    /// Whether the pod template belongs to another Helm revision than the operator, for example after a
    /// rejected rollback.
    pub has_other_revision: bool,
}

/// A pod of the StatefulSet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardPod {
    /// The number at the end of its name.
    pub ordinal: u32,
    /// Whether its container has passed the startup probe. A node passes it only as a member of a cluster.
    pub is_started: bool,
    /// Whether it passes the readiness probe.
    pub is_ready: bool,
    /// Whether it has been deleted and is stopping.
    pub is_terminating: bool,
    /// Whether it was created from an earlier pod template.
    pub is_outdated: bool,
    /// Whether it existed before this operator process. It may then have read the seeds of an earlier
    /// [`crate::Spec`].
    pub predates_operator: bool,
}

/// The volume claim of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Ordinal of the pod.
    pub ordinal: u32,
    /// Requested size.
    pub requested_bytes: u64,
    /// Size of its volume; `None` while it has none.
    pub capacity_bytes: Option<u64>,
    /// Whether it was created from an earlier claim template, and refers to no volume and no source of data.
    pub is_obsolete: bool,
}

/// The cluster, as the router of the operator sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseState {
    /// The shard nodes that have an ordinal.
    pub members: Vec<Member>,
    /// Largest number of replicas that a collection requires.
    pub replication_factor_max: u32,
    /// Whether the leader of the meta group has answered.
    pub has_leader: bool,
    /// `None` without that answer, or if the map of the router is older. `members` may then be stale.
    pub status: Option<ScalingStatus>,
}

/// A shard node in the placement map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Id of the node.
    pub node: u64,
    /// Ordinal of its pod.
    pub ordinal: u32,
    /// Progress of its drain.
    pub state: MemberState,
    /// Whether it has answered in this round.
    pub responds: bool,
    /// Why it must not be restarted now; empty if it may.
    pub stop_blocked_by: String,
    /// Size of its replicas; 0 if unknown.
    pub disk_used_bytes: u64,
}

/// Progress of the drain of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberState {
    /// It accepts replicas.
    #[default]
    Active,
    /// Its replicas move to other nodes.
    Draining,
    /// It can stop for good without data loss.
    Released,
}

/// The answer of the leader of the meta group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScalingStatus {
    /// Number of nodes that the running drain keeps.
    pub drain_target: Option<u32>,
    /// `None` if the database has no reason to change the number of nodes.
    pub recommendation: Option<Recommendation>,
    /// Why no scale-in may start now; empty if one may.
    pub scale_in_blocked_by: String,
}

/// A number of shard nodes that the database recommends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recommendation {
    /// The number.
    pub nodes: u32,
    /// Whether the reason is low load. No other reason lowers the number of nodes.
    pub is_low_load: bool,
    /// The reason as a sentence.
    pub note: String,
}
