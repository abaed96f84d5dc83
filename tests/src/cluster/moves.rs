//! Operator actions: planning, applying and awaiting moves.

use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use tonic::Code;

use super::{Cluster, SETTLE_TIMEOUT};
use crate::wait::eventually;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// Plans and applies a goal. Returns the ids of the queued moves. Repeats both steps if the placement map
    /// changes in between.
    ///
    /// # Errors
    /// Returns an error if the server refuses the plan for another reason, or if the map keeps changing until
    /// the timeout.
    pub async fn apply(&self, goal: Goal) -> anyhow::Result<Vec<u64>> {
        let client = self.client().await?.with_deadline(CALL_TIMEOUT);
        let request = v1::PlanRequest { goal: Some(goal) };
        let applied = eventually(&format!("{request:?} is applied"), SETTLE_TIMEOUT, async || {
            let plan = match client.plan(request.clone()).await {
                Ok(plan) => plan,
                Err(error) => return Some(Err(error)),
            };
            let apply = v1::ApplyRequest { plan: Some(request.clone()), epoch: plan.epoch };
            match client.apply(apply).await {
                Err(error) if matches!(error.code(), Code::FailedPrecondition | Code::Aborted) => None,
                done => Some(done),
            }
        })
        .await?;
        Ok(applied.with_context(|| format!("{request:?}"))?.moves)
    }

    /// Waits until these moves are done.
    ///
    /// # Errors
    /// Returns an error, with the state of each move, if a move fails, is aborted, or exceeds the timeout.
    pub async fn wait_for_moves(&self, moves: &[u64]) -> anyhow::Result<()> {
        let client = self.client().await?.with_deadline(CALL_TIMEOUT);
        let mut last = String::new();
        let done = eventually("all moves are done", SETTLE_TIMEOUT, async || {
            let all_moves = client.moves(v1::MovesRequest {}).await.ok()?.moves;
            let ours: Vec<v1::Move> = all_moves.into_iter().filter(|m| moves.contains(&m.id)).collect();
            last = ours.iter().map(|m| format!("\n  {m:?}")).collect();
            if let Some(failed) = ours.iter().find(|m| has_failed(m)) {
                return Some(Err(anyhow::anyhow!("move {} failed: {}", failed.id, failed.note)));
            }
            let is_done = |id: &u64| ours.iter().any(|m| m.id == *id && m.state() == v1::MoveState::Done);
            moves.iter().all(is_done).then_some(Ok(()))
        })
        .await;
        match done {
            Ok(done) => done.context(last),
            Err(error) => bail!("{error:#}:{last}"),
        }
    }

    /// Applies a goal and waits for its moves. Returns the number of moves.
    ///
    /// # Errors
    /// Returns an error if the goal cannot be applied or a move fails.
    pub async fn apply_and_wait(&self, goal: Goal) -> anyhow::Result<usize> {
        let moves = self.apply(goal).await?;
        self.wait_for_moves(&moves).await?;
        Ok(moves.len())
    }
}

fn has_failed(m: &v1::Move) -> bool {
    matches!(m.state(), v1::MoveState::Failed | v1::MoveState::Aborted)
}
