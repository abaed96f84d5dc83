//! Keeps reads and writes consistent with replacements. Each committed replacement begins a new generation of
//! its collection.
//!
//! A request fixes one epoch of its collection, and thereby one generation. All partitions must answer from
//! that generation. A partition that is behind first applies the replacements that the placement map contains
//! as committed: the leader proposes them, and other replicas wait for them. A partition that is ahead
//! rejects the request as stale, and the router repeats it on all partitions with the newer map.
//!
//! Before a write, a partition catches up in the same way, so that the write is ordered after these
//! replacements.

use std::time::Duration;

use flotilla_model::placement::CommittedReplacement;
use flotilla_proto::api_error::ApiError;

use super::{Ownership, Replica};
use crate::machine::RequestId;
use crate::machine::command::Operation;
use crate::machine::replacements::ReplacementStep;

impl Replica {
    /// Waits until this replica has applied the replacements committed in the caller's map. The leader
    /// proposes them first.
    pub(super) async fn wait_for_generation(
        &self,
        ownership: &Ownership,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        let required = ownership.replaces.generation;
        let mut state = self.published_state.replaces.subscribe();
        if self.group.is_leader() {
            self.apply_committed_replacements(ownership).await?;
        }
        let reached =
            tokio::time::timeout(timeout, state.wait_for(|state| state.generation >= required)).await;
        match reached {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ApiError::Unavailable("the replica is closing".to_owned())),
            Err(_) => Err(ApiError::Unavailable(format!(
                "partition {} has not reached generation {required} on this node yet; retry",
                self.id
            ))),
        }
    }

    /// Proposes the replacements that the caller's map contains as committed, in their order. Requires
    /// leadership.
    pub(crate) async fn apply_committed_replacements(&self, ownership: &Ownership) -> Result<(), ApiError> {
        let required = ownership.replaces.generation;
        let _settling = self.settling.lock().await;
        for CommittedReplacement { generation, id, .. } in ownership.replaces.committed.iter().copied() {
            let is_due = {
                let state = self.published_state.replaces.borrow();
                let is_staged = state.staged.iter().any(|(staged, ..)| *staged == id);
                generation > state.generation && (is_staged || generation == required)
            };
            if is_due {
                self.check_serving()?;
                let body = Operation::Replace(ReplacementStep::Settle { id, generation });
                let stamp = self.stamp(&body, Some(RequestId::new(id.0, id.1)), ownership);
                self.step_result(self.propose_stamped(None, body, Some(stamp)).await?)?;
            }
        }
        Ok(())
    }
}
