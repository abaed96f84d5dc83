//! Passes the calls for syncs from PostgreSQL to the meta group, and fences the writes of former runners.

use flotilla_model::Violation;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::invalid;
use flotilla_proto::syncs::{SYNC_BYTES_MAX, SYNC_NAME_BYTES_MAX, SYNC_TABLES_MAX};
use flotilla_proto::v1;
use flotilla_proto::v1::update_sync_request::Action;
use prost::Message as _;
use tonic::Status;

use super::branches;
use super::cluster::current_map;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;

/// Maximum number of options in all tables of a sync, and of keys in their statuses.
const ITEMS_MAX: usize = 10_000;

/// See `Cluster.ListSyncs`.
pub(crate) async fn list(
    router: &Router,
    request: v1::ListSyncsRequest,
    deadline: Deadline,
) -> Result<v1::ListSyncsResponse, Status> {
    check_max("name", "bytes", SYNC_NAME_BYTES_MAX, request.name.len()).map_err(invalid)?;
    router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(list_syncs)).await
}

/// See `Cluster.UpdateSync`.
pub(crate) async fn update(
    router: &Router,
    request: v1::UpdateSyncRequest,
    deadline: Deadline,
) -> Result<v1::UpdateSyncResponse, Status> {
    let tables = request.sync.as_ref().map_or(&[][..], v1::TableSync::table_statuses);
    request.sync.iter().try_for_each(check_size).map_err(invalid)?;
    if matches!(request.action(), Action::Save | Action::Report) {
        return router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(update_sync)).await;
    }
    let response =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request.clone(), rpc!(update_sync)).await?;
    current_map(router, deadline).await?;
    for table in tables.iter().filter(|table| request.action() == Action::Claim && table.needs_term()) {
        branches::end_epoch(router, &table.collection, deadline).await?;
    }
    Ok(response)
}

/// Each attempt copies the message, which can need far more memory than its encoding.
fn check_size(sync: &v1::TableSync) -> Result<(), Violation> {
    let tables = sync.spec.as_ref().map_or(&[][..], |spec| &spec.tables);
    let statuses = sync.table_statuses();
    check_max("sync.spec.tables", "tables", SYNC_TABLES_MAX, tables.len())?;
    check_max("sync.status.tables", "tables", SYNC_TABLES_MAX, statuses.len())?;
    let schemas = sync.spec.as_ref().map_or(&[][..], |spec| &spec.schemas);
    let options = tables
        .iter()
        .map(|table| table.columns.len() + table.fields.len() + table.distances.len() + table.key.len())
        .chain(schemas.iter().map(|schema| 1 + schema.excluded_tables.len()));
    check_max("sync.spec", "columns, fields, distances and schemas", ITEMS_MAX, options.sum())?;
    let omitted = sync.status.as_ref().map_or(0, |status| status.omitted.len());
    check_max("sync.status.omitted", "tables", ITEMS_MAX, omitted)?;
    let keys = statuses.iter().map(|table| table.rejected.len() + table.copy_cursor.len());
    check_max("sync.status.tables", "keys", ITEMS_MAX, keys.sum())?;
    check_max("sync", "bytes", SYNC_BYTES_MAX, sync.encoded_len())
}
