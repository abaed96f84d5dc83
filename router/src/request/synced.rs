//! The conditions of requests for a collection that follows a table of PostgreSQL.

use std::time::Duration;

use flotilla_proto::api_error::ApiError;
use flotilla_proto::syncs::{format_lsn, sync_of};
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::nodes::placement::PinnedPlacement;

/// The time in which a new sync reaches the maps of all routers.
const MAP_WAIT: Duration = Duration::from_millis(500);

impl Router {
    /// Waits until a collection contains all commits of PostgreSQL up to a log sequence number.
    pub(crate) async fn await_position(
        &self,
        name: &str,
        position: u64,
        deadline: Deadline,
    ) -> Result<(), Status> {
        loop {
            let placement = self.placement.pinned(name, deadline).await?;
            let has_sync = |map: &_| sync_of(map, &placement).is_some();
            let _ = self.placement.wait_and_refresh(deadline.capped(MAP_WAIT), has_sync).await;
            let Some(sync) = self.placement.map().and_then(|map| Some(sync_of(&map, &placement)?.name))
            else {
                let reason = format!("read.postgres_lsn: collection `{name}` does not follow a table");
                return Err(ApiError::FailedPrecondition(reason).into());
            };
            let wanted = shard::SyncPosition { sync, collection_id: placement.id.to_string(), position };
            let call = self.fanout.meta(deadline, ResendPolicy::Always, wanted, rpc!(await_position));
            match deadline.enforce(call).await {
                Ok(reached) if reached.position >= position => return Ok(()),
                Ok(_) => {}
                Err(status) if deadline.remaining() > MAP_WAIT => return Err(status),
                Err(_) => {
                    return Err(ApiError::DeadlineExceeded(format!(
                        "collection `{name}` has not reached the position {} in time: see `flotilla sync status`",
                        format_lsn(position)
                    ))
                    .into());
                }
            }
        }
    }

    /// Rejects the write of a former runner.
    ///
    /// Each claim ends the epoch of a collection after it has changed its term. So if a partition accepts
    /// this placement after a claim, the map of the same epoch contains the new term.
    pub(crate) async fn check_sync_term(
        &self,
        placement: &PinnedPlacement,
        term: u64,
        deadline: Deadline,
    ) -> Result<(), Status> {
        self.placement.wait_for(placement.epoch, deadline).await?;
        let sync = self.placement.map().and_then(|map| sync_of(&map, placement)).unwrap_or_default();
        let id = placement.id.to_string();
        let name = &placement.spec.name;
        let table = sync.table_statuses().iter().find(|table| table.collection == *name);
        let has_term =
            |table: &&v1::SyncTableStatus| term == if table.term == 0 { sync.term } else { table.term };
        let reason = match table.filter(has_term) {
            Some(table) if table.collection_id == id => return Ok(()),
            Some(_) => format!("collection `{name}` was deleted or replaced"),
            // A runner recognizes this start, and then stops all of its tables.
            None => format!("sync_term: collection `{name}` is not in term {term} of a sync"),
        };
        Err(ApiError::FailedPrecondition(reason).into())
    }
}
