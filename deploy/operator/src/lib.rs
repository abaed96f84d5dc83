//! The operator of the shard nodes on Kubernetes. It changes their number, restarts outdated pods and grows
//! volumes.
//!
//! Each round observes the StatefulSet and the database ([`Observation`]), compares them with the [`Spec`],
//! and takes at most one [`Step`]. [`decide`] is a pure function, and the operator stores nothing. Each step
//! is idempotent and changes the next observation, so a new process continues where the former one stopped.
//!
//! | goal | steps |
//! |---|---|
//! | more nodes | raise `replicas`; the database moves data to the new nodes |
//! | fewer nodes | drain, wait for the release, lower `replicas`, delete the claim, remove the member |
//! | new pod template | delete one pod at a time, when the database permits it |
//! | larger volumes | raise the request of each claim |
//!
//! The module `kubernetes` contains the loop. It needs the feature of the same name.

mod database;
mod decision;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
mod observation;
mod spec;

pub use database::{observe_database, remove_member};
pub use decision::{Decision, Reason, Step, decide, is_rolled_out};
pub use observation::{
    Claim, DatabaseState, Member, MemberState, Observation, Recommendation, ScalingStatus, ShardPod, ShardSet,
};
pub use spec::{ClaimPolicy, ClusterSize, Spec};
