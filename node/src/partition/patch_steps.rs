//! Patches by filter of any size.
//!
//! A delete by filter is one command, because it only marks rows. A patch writes each record again, and all
//! rows of a command stay in memory until they are sealed. So the leader splits a large patch: it finds the
//! matching keys once, and proposes them in steps. Each step tests the filter again, and waits for background
//! work like any other write.
//!
//! Only the last step stores a result for deduplication. A retry of an unfinished patch therefore starts
//! again.

use flotilla_model::filter::CompiledFilter;
use flotilla_model::limits::{BATCH_MAX, CONFLICTS_MAX};
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::SegmentView;

use super::{Replica, admit};
use crate::machine::command::{FilterPatch, Operation, PatchStep, PatchTarget, PayloadRules};
use crate::machine::timeline::Stamp;
use crate::machine::{Rejection, Reply, RequestId};

impl Replica {
    /// Proposes a patch as one command, or in steps if it exceeds the limits of one command.
    pub(super) async fn patch_by_filter(
        &self,
        request: Option<RequestId>,
        patch: FilterPatch,
        rules: PayloadRules,
        stamp: Option<Stamp>,
    ) -> Result<Reply, ApiError> {
        let operation = |step| Operation::Patch(PatchTarget::Matching(patch.clone(), step), rules.clone());
        match self.propose_stamped(request, operation(None), stamp.clone()).await? {
            // The patch is too large for one command, which has changed nothing.
            Reply::Rejected(Rejection::LimitExceeded { .. }) => {}
            reply => return Ok(reply),
        }
        let keys = self.keys_to_patch(&patch, &rules).await?;
        let mut remaining = keys.as_slice();
        let mut step_keys_max = BATCH_MAX;
        let mut affected_total = 0;
        let mut rejected_total = 0;
        let mut listed = Vec::new();
        while !remaining.is_empty() {
            self.wait_for_next_step().await?;
            let (step_keys, rest) = remaining.split_at(step_keys_max.min(remaining.len()));
            let step = operation(Some(PatchStep::Change(step_keys.to_vec())));
            let step = admit::apply_tenant_limits(step, &self.ownership())?;
            match self.propose_stamped(request, step, stamp.clone()).await? {
                Reply::PerRecord { affected, rejected, unlisted, .. } => {
                    affected_total += affected;
                    rejected_total += rejected.len() as u64 + unlisted;
                    listed.extend(rejected.into_iter().take(CONFLICTS_MAX - listed.len()));
                    remaining = rest;
                }
                // The records are too large together, and the step has changed nothing.
                Reply::Rejected(Rejection::LimitExceeded { .. }) if step_keys.len() > 1 => {
                    step_keys_max = step_keys.len() / 2;
                }
                other => return Ok(other),
            }
        }
        let finish = PatchStep::Finish { affected: affected_total, rejected: rejected_total };
        let mut reply = self.propose_stamped(request, operation(Some(finish)), stamp.clone()).await?;
        // The stored result contains only the number of the rejected records.
        if let Reply::PerRecord { rejected, unlisted, .. } = &mut reply {
            listed.truncate((CONFLICTS_MAX.saturating_sub(rejected.len()) as u64).min(*unlisted) as usize);
            *unlisted -= listed.len() as u64;
            rejected.extend(listed);
        }
        Ok(reply)
    }

    /// Returns the sorted keys of the matching records. The state includes all writes before the rejected
    /// command.
    async fn keys_to_patch(&self, patch: &FilterPatch, rules: &PayloadRules) -> Result<Vec<Key>, ApiError> {
        let PayloadRules { fields, lenient_fields, strict, .. } = rules.clone();
        let spec = CollectionSpec { fields, lenient_fields, strict, ..(*self.store.spec()).clone() };
        flotilla_port::schedule::prepare(usize::MAX).await;
        let filter = CompiledFilter::new(&patch.filter, &spec)?;
        let view = self.store.view();
        self.compute(move || {
            let segments: Vec<&dyn SegmentView> = view.segments().collect();
            flotilla_query::matching_keys(&segments, &filter)
        })
        .await
    }

    /// Checks the memory and disk limits of the node. Waits for background work until the timeout of the
    /// call, because a retry would repeat the finished steps.
    async fn wait_for_next_step(&self) -> Result<(), ApiError> {
        while self.worker.wait_while_behind().await.is_err() {
            self.check_serving()?;
        }
        self.shared.resources.check_write_capacity()
    }
}
