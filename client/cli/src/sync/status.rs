//! `flotilla sync status`.

use anyhow::Context as _;
use flotilla_client::Client;
use flotilla_proto::syncs::format_lsn;
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use flotilla_proto::v1::update_sync_request::Action;
use itertools::Itertools as _;
use serde_json::json;

use crate::output::{self, OutputFormat, one_line, or_dash, size_text, thousands, time_text};
use crate::table::ItemTable;

const UPDATE_ATTEMPTS_MAX: usize = 20;

/// Fails if the sync does not exist.
pub(super) async fn get(client: &Client, name: &str) -> anyhow::Result<v1::TableSync> {
    let found = client.list_syncs(name).await?.into_iter().find(|sync| sync.name == name);
    found.with_context(|| format!("sync `{name}` does not exist; `flotilla sync status` lists all"))
}

/// Applies an action with a new spec to the present sync.
pub(super) async fn update(
    client: &Client,
    name: &str,
    action: Action,
    spec: &v1::SyncSpec,
) -> anyhow::Result<()> {
    update_from(client, get(client, name).await?, action, spec).await
}

/// Like [`update`], but fails if the spec differs from that of `known`. A runner begins a term whenever a
/// table starts again, which is no conflict.
pub(super) async fn update_from(
    client: &Client,
    mut known: v1::TableSync,
    action: Action,
    spec: &v1::SyncSpec,
) -> anyhow::Result<()> {
    for attempt in 1.. {
        let sync = v1::TableSync { spec: Some(spec.clone()), status: None, ..known.clone() };
        let Err(error) = client.update_sync(action, sync).await else { break };
        let is_new_term = |present: &v1::TableSync| present.term != known.term && present.spec == known.spec;
        match get(client, &known.name).await {
            Ok(present) if is_new_term(&present) && attempt < UPDATE_ATTEMPTS_MAX => known = present,
            _ => return Err(error.into()),
        }
    }
    Ok(())
}

/// `table` has its schema, and is quoted as by PostgreSQL.
pub(super) fn is_in_schema(table: &str, schema: &v1::SyncSchema) -> bool {
    table.strip_prefix(&schema.schema).is_some_and(|rest| rest.starts_with('.'))
}

/// Describes the tables that have an error, and those without a collection.
pub(super) fn problems(status: &v1::SyncStatus) -> Vec<String> {
    let stopped = status.tables.iter().filter(|table| !table.error.is_empty() && table.error != status.error);
    let stopped = stopped.map(|table| format!("{}: stopped: {}", table.collection, table.error));
    stopped
        .chain(status.omitted.iter().map(|(table, reason)| format!("{table}: omitted: {reason}")))
        .collect()
}

pub(super) async fn print(client: &Client, name: Option<String>, format: OutputFormat) -> anyhow::Result<()> {
    let syncs = match name {
        Some(name) => vec![get(client, &name).await?],
        None => client.list_syncs("").await?,
    };
    let text = if syncs.is_empty() { "no syncs\n".to_owned() } else { syncs.iter().map(describe).join("\n") };
    output::print_lines(format, &text, &json!({"syncs": syncs.iter().map(to_json).collect_vec()}))
}

pub(super) fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Copying => "copying",
        Phase::Repairing => "repairing",
        Phase::Following => "following",
    }
}

fn describe(sync: &v1::TableSync) -> String {
    let spec = sync.spec.clone().unwrap_or_default();
    let status = sync.status.clone().unwrap_or_default();
    let state = match status.error.as_str() {
        _ if spec.removing => "half removed: repeat `flotilla sync remove`".to_owned(),
        _ if status.running => format!("running on {}, {} ms behind", status.runner, status.lag_ms),
        "" => "stopped".to_owned(),
        error => format!("stopped: {error}"),
    };
    let tables = ItemTable::new(&status.tables)
        .left("collection", 60, |table| &table.collection)
        .left("phase", 10, |table| if table.error.is_empty() { phase_name(table.phase()) } else { "stopped" })
        .right("copied", 20, |table| thousands(table.copied_rows))
        .left("position", 20, |table| or_dash((table.position > 0).then(|| format_lsn(table.position))))
        .left("last full read", 30, |table| {
            or_dash((table.verified_ms > 0).then(|| time_text(table.verified_ms)))
        })
        .right("repaired", 20, |table| thousands(table.differing_rows))
        .right("rejected", 20, |table| thousands(table.rejected_rows()));
    let wal = size_text(status.retained_wal_bytes);
    let slot = if spec.needs_slot() {
        format!("slot {} with {wal} of WAL", spec.slot)
    } else {
        "no slot".to_owned()
    };
    let mut text = format!("{}: {state}\n  {}, {slot}\n{}", sync.name, spec.source, tables.render());
    for problem in problems(&status) {
        text += &format!("  {}\n", problem.lines().map(one_line).join("\n  "));
    }
    for table in &status.tables {
        for (key, reason) in &table.rejected {
            text += &format!("  {}\n", one_line(&format!("{}: {key}: rejected: {reason}", table.collection)));
        }
    }
    text
}

fn to_json(sync: &v1::TableSync) -> serde_json::Value {
    let spec = sync.spec.clone().unwrap_or_default();
    let status = sync.status.clone().unwrap_or_default();
    let tables = status.tables.iter().map(|table| {
        json!({
            "collection": table.collection, "phase": phase_name(table.phase()), "position": format_lsn(table.position),
            "copied_rows": table.copied_rows, "verified_ms": table.verified_ms, "differing_rows": table.differing_rows,
            "rejected_rows": table.rejected_rows(), "rejected": table.rejected, "error": table.error,
        })
    });
    json!({
        "name": sync.name, "source": spec.source, "slot": spec.slot, "stored": spec.stored, "running": status.running,
        "runner": status.runner, "error": status.error, "lag_ms": status.lag_ms,
        "retained_wal_bytes": status.retained_wal_bytes, "tables": tables.collect_vec(), "omitted": status.omitted,
    })
}
