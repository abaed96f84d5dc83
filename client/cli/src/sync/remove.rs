//! `flotilla sync remove`. The definition is removed last, so that an interrupted command can be repeated.

use anyhow::{Context as _, ensure};
use flotilla_client::Client;
use flotilla_postgres::{Connection, Publication, Table, is_missing_table};
use flotilla_proto::v1;
use flotilla_proto::v1::update_sync_request::Action;
use serde_json::json;

use super::status::{self, update};
use crate::output::{self, OutputFormat};

pub(super) async fn run(
    client: &Client,
    name: &str,
    collection: Option<&str>,
    is_forced: bool,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let known = status::get(client, name).await?;
    let mut spec = known.spec.clone().unwrap_or_default();
    let publication = Publication::new(name, &spec);
    let connection = match Connection::open(&spec.source).await {
        Err(error) if !is_forced => {
            return Err(error.context("the sync remains; --force removes it and leaves its slot"));
        }
        connection => connection,
    };
    if let Some(collection) = collection {
        let position = spec.tables.iter().position(|table| table.collection == collection);
        let removed = spec
            .tables
            .remove(position.with_context(|| format!("sync `{name}` has no collection `{collection}`"))?);
        ensure!(
            !spec.tables.is_empty() || !spec.schemas.is_empty(),
            "`{collection}` is the last collection of the sync: omit --collection"
        );
        for schema in spec.schemas.iter_mut().filter(|schema| status::is_in_schema(&removed.table, schema)) {
            if !schema.excluded_tables.contains(&removed.table) {
                schema.excluded_tables.push(removed.table.clone());
            }
        }
        status::update_from(client, known, Action::Define, &spec).await?;
        warn(async { withdraw_unused(&mut connection?, &publication, &spec).await }.await);
        let text = format!("collection {collection} does not follow {} any more", removed.table);
        return output::print(format, &text, &json!({"removed_table": removed.table}));
    }
    spec.removing = true;
    update(client, name, Action::Define, &spec).await?;
    let dropped = async {
        let mut connection = connection?;
        publication.drop_slot(&mut connection).await?;
        warn(publication.withdraw(&mut connection, None).await);
        anyhow::Ok(())
    };
    match dropped.await {
        Ok(()) => {}
        Err(error) if !is_forced => return Err(error),
        Err(error) => eprintln!(
            "warning: {error:#}. The slot keeps WAL until you run:\n  SELECT pg_drop_replication_slot('{}');\n  DROP PUBLICATION {};",
            spec.slot, publication.name
        ),
    }
    update(client, name, Action::Remove, &spec).await?;
    output::print(format, &format!("removed sync {name}; its collections remain"), &json!({"removed": name}))
}

/// Removes the tables from the publication that the remaining ones do not need.
async fn withdraw_unused(
    connection: &mut Connection,
    publication: &Publication,
    spec: &v1::SyncSpec,
) -> anyhow::Result<()> {
    let mut needed = Vec::new();
    for options in &spec.tables {
        match Table::describe(connection, options, "").await {
            Err(error) if is_missing_table(&error) => {}
            table => needed.extend(table?.dependencies),
        }
    }
    publication.withdraw(connection, Some(&needed)).await
}

/// A publication without a slot keeps no WAL.
fn warn(withdrawn: anyhow::Result<()>) {
    if let Err(error) = withdrawn {
        eprintln!("warning: the publication is unchanged: {error:#}");
    }
}
