//! The results of the meta leader's surveys, and the last call of an operator. Only the leader has them, in
//! memory.

use std::time::Duration;

use flotilla_env::clock::Instant;
use flotilla_proto::v1;

use super::autoscale::ScaleDecision;

/// How long the request of an operator applies.
const OPERATOR_REQUEST_AGE_MAX: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug, Default)]
pub struct LeaderReport {
    /// The recommended number of shard nodes; `None` before the first survey.
    pub recommendation: Option<ScaleDecision>,
    /// Why the replicas of a silent node stay for now.
    pub healing_note: String,
    /// The loads that the shard nodes with an ordinal have reported.
    pub loads: Vec<v1::ShardLoad>,
    /// The last request of an operator, with its time.
    pub operator: Option<(Instant, v1::OperateRequest)>,
}

impl LeaderReport {
    /// Returns the request of an operator that has called recently.
    pub fn operator_request(&self) -> Option<&v1::OperateRequest> {
        let (called_at, request) = self.operator.as_ref()?;
        (called_at.elapsed() < OPERATOR_REQUEST_AGE_MAX).then_some(request)
    }
}
