//! Finds the tables of whole schemas, and gives each one a collection. The publication gets them one by one,
//! after their checks: as a part of a published schema, a new table without a key could not be updated.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{CollectionChange, ErrorKind};
use flotilla_formats::shell;
use flotilla_proto::syncs::SYNC_TABLES_MAX;
use flotilla_proto::v1;
use itertools::Itertools as _;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use tokio::time::Instant;

use crate::collections::{create_collection, is_copy_of, stored_name};
use crate::connection::Connection;
use crate::plan::TablePlan;
use crate::session::{Session, ends_session, error_text};
use crate::table::Table;

/// An omitted table is checked again after a change of its definition, and otherwise after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const LOCK_WAIT: Duration = Duration::from_secs(1);
const LISTED_TABLES_MAX: usize = 100;

/// A table of a schema.
#[derive(Debug, Deserialize)]
struct FoundTable {
    name: String,
    short_name: String,
    is_in_extension: bool,
    /// Changes with its rights, its indexes and its publications.
    version: String,
}

/// Returns the quoted name of the schema in an argument such as `public.*`, or `None` for a table.
///
/// # Errors
/// If the schema does not exist.
pub async fn find_schema(connection: &mut Connection, argument: &str) -> anyhow::Result<Option<String>> {
    let Some(name) = argument.strip_suffix(".*") else { return Ok(None) };
    connection.query_text(&format!("select {}::regnamespace", escape_literal(name))).await
}

struct Omission {
    reason: String,
    version: String,
    checked_at: Instant,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Discovery {
    omitted: BTreeMap<String, Omission>,
}

impl Discovery {
    /// Returns the options and the plans of the tables that the spec lacks, and lists the omitted ones.
    pub async fn find_tables(
        &mut self,
        session: &Session<'_>,
    ) -> anyhow::Result<Vec<(v1::SyncTable, TablePlan)>> {
        let spec = session.spec.borrow().clone();
        let mut former = std::mem::take(&mut self.omitted);
        let mut added: Vec<(v1::SyncTable, TablePlan)> = Vec::new();
        for schema in &spec.schemas {
            let sql = include_str!("discovery.sql").replace("$1", &escape_literal(&schema.schema));
            let mut tables: Vec<FoundTable> =
                session.pool.run(async |connection| connection.query_as(&sql).await).await?;
            tables.retain(|table| {
                !schema.excluded_tables.contains(&table.name)
                    && spec.tables.iter().all(|known| known.table != table.name)
            });
            for table in tables {
                let is_current = |omission: &Omission| {
                    omission.version == table.version && omission.checked_at.elapsed() < RETRY_INTERVAL
                };
                let omission = former.remove(&table.name);
                if omission.as_ref().is_some_and(is_current) {
                    self.omitted.extend(omission.map(|omission| (table.name, omission)));
                    continue;
                }
                let options = v1::SyncTable {
                    table: table.name.clone(),
                    collection: stored_name(&table.short_name),
                    every_seconds: schema.every_seconds,
                    ..Default::default()
                };
                let others = spec.tables.iter().chain(added.iter().map(|(options, _)| options)).collect_vec();
                match prepare_table(session, &table, &options, &others).await {
                    Ok(plan) => added.push((options, plan)),
                    Err(error) if ends_session(&error) => return Err(error),
                    Err(error) => {
                        let reason = error_text(&error);
                        if omission.is_none_or(|omission| omission.reason != reason) {
                            tracing::warn!(sync = session.name, "omitted {}: {reason}", table.name);
                        }
                        let omission =
                            Omission { reason, version: table.version, checked_at: Instant::now() };
                        self.omitted.insert(table.name, omission);
                    }
                }
            }
        }
        let listed = self.omitted.iter().take(LISTED_TABLES_MAX);
        let listed = listed.map(|(name, omission)| (name.clone(), omission.reason.clone())).collect();
        session.status.send_modify(|status| status.omitted = listed);
        Ok(added)
    }
}

async fn prepare_table(
    session: &Session<'_>,
    found: &FoundTable,
    options: &v1::SyncTable,
    others: &[&v1::SyncTable],
) -> anyhow::Result<TablePlan> {
    ensure!(!found.is_in_extension, "it belongs to an extension");
    ensure!(others.len() < SYNC_TABLES_MAX, "the sync has {SYNC_TABLES_MAX} tables already");
    let name = &options.collection;
    let client = session.client;
    let selection = format!("--name {} {}", session.name, shell::option("--table", &found.name));
    let advice = format!("add it with {selection} --collection NAME");
    let syncs = client.list_syncs("").await?;
    let mut used = syncs
        .iter()
        .flat_map(v1::TableSync::collections)
        .chain(others.iter().map(|other| &*other.collection));
    ensure!(!used.contains(name.as_str()), "collection `{name}` follows a table already: {advice}");
    let add = session.pool.run_within(LOCK_WAIT, async |connection| {
        let table = Table::describe(connection, options, "").await?;
        ensure!(
            !table.key.is_empty(),
            "it has no primary key: add one, or pass {selection} with --key and --every"
        );
        let exists = match client.get_collection(name).await {
            Ok((collection, _)) if is_copy_of(&collection.spec, name, &table) => true,
            // Even an empty one can belong to an application.
            Ok(_) => bail!("collection `{name}` exists: {advice}"),
            Err(error) if *error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(error.into()),
        };
        if options.every_seconds == 0 {
            session.publication.publish(connection, &table.dependencies).await?;
        }
        if !exists {
            let created = create_collection(client, &table, options, CollectionChange::default()).await;
            for note in created.with_context(|| format!("cannot create collection `{name}`"))? {
                tracing::info!(sync = session.name, collection = name, "{note}");
            }
        }
        TablePlan::new(session, connection, options).await
    });
    add.await
}
