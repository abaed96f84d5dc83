//! `flotilla sync verify`. Only the runner writes to the collections, so the command asks it for a repair.

use std::time::Duration;

use anyhow::{bail, ensure};
use flotilla_client::Client;
use flotilla_postgres::{Comparison, Connection, DifferenceKind, Mirror, Table, find_collection};
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use flotilla_proto::v1::update_sync_request::Action;
use serde_json::json;

use super::status;
use crate::json::key_to;
use crate::output::{self, OutputFormat, counted, one_line, thousands};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A runner needs a moment to continue after a new definition or a failure.
const STOPPED_POLLS_MAX: usize = 75;

pub(super) async fn run(
    client: &Client,
    name: &str,
    repairs: bool,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut differing = compare(client, name, format).await?;
    if differing > 0 && repairs {
        let mut spec = status::get(client, name).await?.spec.unwrap_or_default();
        spec.repairs = spec.repairs.wrapping_add(1);
        status::update(client, name, Action::Define, &spec).await?;
        output::print(
            format,
            &format!("repairing {}", counted(differing, "record")),
            &json!({"repairing": differing}),
        )?;
        differing = compare(client, name, format).await?;
    }
    ensure!(
        differing == 0,
        "found {}: `flotilla sync verify {name} --repair` writes the rows again",
        counted(differing, "difference")
    );
    Ok(())
}

/// Waits for the end of all copies and repairs. Some tables can still have errors.
async fn await_following(client: &Client, name: &str) -> anyhow::Result<v1::TableSync> {
    let mut stopped_polls = 0;
    loop {
        let sync = status::get(client, name).await?;
        let is_running = sync.status.as_ref().is_some_and(|status| status.running);
        let (stopped, working): (Vec<_>, Vec<_>) =
            sync.table_statuses().iter().partition(|table| !table.error.is_empty());
        stopped_polls += usize::from(!is_running || !stopped.is_empty());
        let has_waited = stopped_polls >= STOPPED_POLLS_MAX;
        ensure!(is_running || !has_waited, "sync `{name}` does not run: see `flotilla sync status`");
        let are_following = working.iter().all(|table| table.phase() == Phase::Following);
        if is_running && are_following && (stopped.is_empty() || has_waited) {
            return Ok(sync);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints each difference, and returns their number without the rejected rows.
async fn compare(client: &Client, name: &str, format: OutputFormat) -> anyhow::Result<u64> {
    let sync = await_following(client, name).await?;
    // A comparison waits for the runner.
    tokio::select! {
        differing = compare_tables(client, &sync, format) => differing,
        error = await_stop(client, &sync) => error,
    }
}

/// Fails when the sync, or one of the tables that had no error at the `start`, has stopped.
async fn await_stop(client: &Client, start: &v1::TableSync) -> anyhow::Result<u64> {
    let failed =
        |sync: &v1::TableSync| sync.table_statuses().iter().filter(|table| !table.error.is_empty()).count();
    let mut stopped_polls = 0;
    while stopped_polls < STOPPED_POLLS_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let sync = status::get(client, &start.name).await?;
        let is_working =
            sync.status.as_ref().is_some_and(|status| status.running) && failed(&sync) <= failed(start);
        stopped_polls = if is_working { 0 } else { stopped_polls + 1 };
    }
    bail!("sync `{}` or one of its tables does not run: see `flotilla sync status`", start.name)
}

async fn compare_tables(client: &Client, sync: &v1::TableSync, format: OutputFormat) -> anyhow::Result<u64> {
    let spec = sync.spec.clone().unwrap_or_default();
    let mut total = 0;
    let mut stopped = Vec::new();
    for (options, status) in spec.tables.iter().zip(sync.table_statuses()) {
        let name = &options.collection;
        let mut connection = Connection::open(&spec.source).await?;
        if !status.error.is_empty() {
            stopped.push(format!("{name} does not follow {}: {}", options.table, status.error));
            continue;
        }
        // The next poll can be hours away.
        let is_following = options.every_seconds == 0;
        if is_following {
            // The sync must first adapt the collection to a new definition of the table.
            Comparison::await_commits(&mut connection, client, name).await?;
        }
        let table = Table::describe(&mut connection, options, "").await?;
        let collection = find_collection(client, name, &table).await?;
        let mirror = Mirror::new(client.clone(), table, collection.spec)?;
        let mut comparison = Comparison::start(&mirror, connection, is_following).await?;
        let mut differing = 0;
        let mut rejected = 0;
        while let Some(differences) = comparison.next().await? {
            for difference in differences {
                // Only the runner receives the refusals of a model.
                let kind =
                    match (difference.kind, status.rejected.get(&difference.key.canonical().to_string())) {
                        (DifferenceKind::Missing, Some(reason)) => DifferenceKind::Rejected(reason.clone()),
                        (kind, _) => kind,
                    };
                let document = json!({"collection": name, "key": key_to(&difference.key), "difference": kind.to_string()});
                output::print(format, &one_line(&format!("{name}: {}: {kind}", difference.key)), &document)?;
                if matches!(kind, DifferenceKind::Rejected(_)) { rejected += 1 } else { differing += 1 }
            }
        }
        let position = comparison.position.unwrap_or_default();
        let moment = if is_following { format!(" at {position}") } else { String::new() };
        let text = format!(
            "{name}: {}{moment}, {} different, {} rejected",
            counted(comparison.rows, "row"),
            thousands(differing),
            thousands(rejected)
        );
        let document = json!({
            "collection": name, "rows": comparison.rows, "position": position, "different": differing, "rejected": rejected,
        });
        output::print(format, &text, &document)?;
        total += differing;
    }
    ensure!(stopped.is_empty(), stopped.join("\n"));
    Ok(total)
}
