//! Artificial bugs for the simulator to detect: see `flotilla_env::planted`.

use bytes::Bytes;
use flotilla_env::planted::{self, Bug};
use flotilla_env::task;
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;

use super::{ReadTerms, Replica};
use crate::machine::Reply;

impl Replica {
    /// Proposes a command and waits until it is committed and applied, unless the bug is active.
    pub(super) async fn replicate(&self, command: Bytes, affected: u64) -> Result<Reply, ApiError> {
        if planted::has(Bug::AckBeforeCommit) && self.group.is_leader() {
            let (group, log_index) = (self.group.clone(), self.group.applied() + 1);
            task::spawn(async move { group.propose(command).await });
            return Ok(Reply::Written { affected, inserted: 0, log_index });
        }
        self.group.propose(command).await
    }

    /// Returns whether the partition is still at this log index, or `true` if the bug is active.
    pub(super) async fn is_still_at(
        &self,
        log_index: LogIndex,
        terms: ReadTerms<'_>,
    ) -> Result<bool, ApiError> {
        Ok(planted::has(Bug::CutUnconfirmed) || self.view_for(terms).await?.at == log_index)
    }
}
