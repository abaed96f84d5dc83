//! Predicts the effect of a request for a number of shard nodes, on a copy of the catalogue.

use flotilla_model::ids::NodeId;
use flotilla_proto::api_error::ApiError;

use super::{Goal, Plan, PlanInput, plan_behind};
use crate::catalogue::Catalogue;
use crate::catalogue::moves::{Move, MoveState};

/// Reason of the moves that a scale-in request creates.
pub const SCALE_REASON: &str = "scale";

/// The effect of a request for a number of shard nodes.
#[derive(Debug)]
pub struct ScalePlan {
    /// Nodes that the request drains.
    pub leaving: Vec<NodeId>,
    /// Nodes that an earlier request drains, and that become active again.
    pub returning: Vec<NodeId>,
    /// The moves that empty all leaving nodes.
    pub plan: Plan,
}

/// Plans a request for `target` shard nodes.
///
/// # Errors
/// The reason why the cluster would reject the request.
pub fn plan_scale(mut catalogue: Catalogue, target: u32, input: &PlanInput) -> Result<ScalePlan, ApiError> {
    let earlier = catalogue.scaling.leaving.clone();
    catalogue.scale(Some(target))?;
    let leaving = &catalogue.scaling.leaving;
    let mut open: Vec<Move> = catalogue.moves.open().cloned().collect();
    let mut plan = Plan::default();
    for node in leaving {
        let drain = plan_behind(&open, catalogue.map.share(), &Goal::Drain(*node), input)?;
        for mut planned in drain.moves {
            SCALE_REASON.clone_into(&mut planned.reason);
            plan.moves.push(planned.clone());
            // Two leaving replicas of one partition need different targets.
            open.push(Move { id: 0, planned, state: MoveState::Queued, permille: 0, note: String::new() });
        }
        plan.warnings.extend(drain.warnings);
        plan.open_moves.extend(drain.open_moves);
        plan.without_target += drain.without_target;
        plan.without_quorum += drain.without_quorum;
    }
    Ok(ScalePlan {
        leaving: leaving.iter().copied().collect(),
        returning: earlier.difference(leaving).copied().collect(),
        plan,
    })
}
