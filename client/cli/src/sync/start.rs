//! Checks the source, creates the collections, defines the sync, and runs it unless the server does.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{Client, CollectionChange, ErrorKind};
use flotilla_postgres::{
    Connection, Publication, Runner, SOURCE_ANNOTATION, Table, complete_url, create_collection, find_schema,
    find_sync, is_copy_of, schema_change, stored_name,
};
use flotilla_proto::syncs::{SYNC_NAME_BYTES_MAX, check_slot_name};
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use flotilla_proto::v1::update_sync_request::Action;
use itertools::Itertools as _;
use serde_json::json;
use tokio::sync::watch;

use super::restore::new_slot_name;
use super::{SyncStartArgs, status};
use crate::output::{self, OutputFormat, one_line};
use crate::progress::Progress;
use crate::target::Target;
use crate::{field_arg, models};

const VERIFY_SECONDS_DEFAULT: u64 = 86_400;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A new slot can wait for 30 s before its runner reports that.
const START_TIMEOUT: Duration = Duration::from_secs(45);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl SyncStartArgs {
    pub(super) async fn run(self, target: &Target, format: OutputFormat) -> anyhow::Result<()> {
        ensure!(
            self.collection.given().is_none() || self.tables.len() == 1,
            "--collection requires a single --table"
        );
        let source = self.source.clone().unwrap_or_default();
        // The server lacks the variables of this command.
        let source = if self.store { complete_url(&source)? } else { source };
        let mut connection = Connection::open(&source).await?;
        let mut tables = Vec::new();
        let mut options = Vec::new();
        let mut schemas = Vec::new();
        for name in &self.tables {
            if let Some(schema) = find_schema(&mut connection, name).await? {
                self.check_schema_options()?;
                schemas.push(schema);
                continue;
            }
            let (table, table_options) = self.describe(&mut connection, name).await?;
            tables.push(table);
            options.push(table_options);
        }
        let client = target.client_with_models(self.embedding.models()).await?;
        let (sync, spec) = self.definition(&client, source, &options, &schemas).await?;
        let name = sync.name.clone();
        let publication = Publication::new(&name, &spec);
        let mut warnings = publication.check_server(&mut connection).await?;
        if publication.is_needed {
            Connection::open_for_replication(&spec.source).await?;
        }
        for (table, options) in tables.iter().zip(&options) {
            // A sync that exists must be able to continue. It rejects the rows with a repeated key.
            if !sync.spec.as_ref().is_some_and(|spec| spec.tables.contains(options)) {
                warnings.extend(table.check_before_copy(&mut connection).await?);
            }
        }
        if self.every.is_some() {
            tables.iter().try_for_each(Table::require_key)?;
        } else {
            let dependencies = tables.iter().flat_map(|table| table.dependencies.clone()).collect_vec();
            publication.publish(&mut connection, &dependencies).await?;
        }
        let is_new = sync.spec.is_none();
        let defined = async {
            for (table, options) in tables.iter().zip(&options) {
                self.prepare_collection(&client, table, options).await?;
            }
            // A second instance must not interrupt the first one.
            if self.store || sync.spec.as_ref() != Some(&spec) {
                status::update_from(&client, sync, Action::Define, &spec).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = defined.await {
            if is_new && find_sync(&client, &name).await?.is_none() {
                // The first error is the useful one.
                let _ = publication.withdraw(&mut connection, None).await;
            }
            return Err(error);
        }
        drop(connection);
        warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        if self.store && target.data.is_some() && publication.is_needed {
            eprintln!(
                "warning: the sync runs only while a program has the folder open; PostgreSQL keeps its WAL in between"
            );
        }
        if self.store {
            let started = tokio::time::timeout(START_TIMEOUT, await_start(&client, &name, format)).await;
            return started
                .context("no node has started it")
                .flatten()
                .with_context(|| format!("sync `{name}` is stored, and the server keeps trying"));
        }
        follow(client, name, publication.is_needed).await
    }

    fn check_schema_options(&self) -> anyhow::Result<()> {
        let has_table_options = self.collection.given().is_some()
            || self.condition.is_some()
            || self.overwrite
            || self.columns.len() + self.key.len() + self.fields.len() + self.distances.len() > 0
            || !self.embedding.fields().is_empty();
        ensure!(
            !has_table_options,
            "a whole schema accepts no options for a table: repeat the command with the same --name for such a table"
        );
        Ok(())
    }

    fn every_seconds(&self) -> u64 {
        self.every.map_or(0, |interval| interval.as_secs())
    }

    async fn describe(
        &self,
        connection: &mut Connection,
        name: &str,
    ) -> anyhow::Result<(Table, v1::SyncTable)> {
        let mut options = v1::SyncTable {
            table: name.to_owned(),
            columns: field_arg::all(&self.columns),
            condition: self.condition.clone().unwrap_or_default(),
            key: field_arg::all(&self.key),
            every_seconds: self.every_seconds(),
            fields: self.fields.iter().map(|(path, kind)| (path.clone(), kind.name())).collect(),
            ..Default::default()
        };
        let table = Table::describe(connection, &options, "").await?;
        options.table.clone_from(&table.name);
        options.collection =
            self.collection.given().map_or_else(|| stored_name(&table.short_name), str::to_owned);
        options.fields.keys().try_for_each(|path| table.column("--field", path).map(drop))?;
        self.embedding.fields().iter().try_for_each(|path| table.column("--embed", path).map(drop))?;
        for argument in &self.distances {
            let (column, distance) = argument
                .rsplit_once(':')
                .with_context(|| format!("--distance: must be COLUMN:DISTANCE, got `{argument}`"))?;
            ensure!(
                table.column("--distance", column)?.form.is_some(),
                "--distance: `{column}` is not a vector"
            );
            options.distances.insert(column.to_owned(), distance.to_owned());
        }
        Ok((table, options))
    }

    /// Returns the present sync or an empty one, and its new spec. That keeps the tables of earlier commands.
    async fn definition(
        &self,
        client: &Client,
        source: String,
        tables: &[v1::SyncTable],
        schemas: &[String],
    ) -> anyhow::Result<(v1::TableSync, v1::SyncSpec)> {
        if let Some(name) = tables.iter().map(|table| &table.collection).duplicates().next() {
            bail!(
                "two tables would have the collection `{name}`: add one of them with --name and --collection"
            );
        }
        let first = schemas.first().or(tables.first().map(|table| &table.collection));
        let default =
            stored_name(first.map_or("", |name| name.trim_matches('"'))).to_lowercase().replace('-', "_");
        let name = self.name.clone().unwrap_or_else(|| format!("{default:.SYNC_NAME_BYTES_MAX$}"));
        check_slot_name("--name", &name, SYNC_NAME_BYTES_MAX)?;
        let mut sync = v1::TableSync { name: name.clone(), ..Default::default() };
        for other in client.list_syncs("").await? {
            if other.name == name {
                sync = other;
            } else if let Some(table) =
                tables.iter().find(|table| other.collections().contains(table.collection.as_str()))
            {
                bail!(
                    "collection `{}` belongs to another sync: pass --name {}",
                    table.collection,
                    other.name
                );
            }
        }
        let mut spec = sync.spec.clone().unwrap_or_else(|| v1::SyncSpec {
            source: source.clone(),
            slot: new_slot_name(&name),
            verify_seconds: VERIFY_SECONDS_DEFAULT,
            ..Default::default()
        });
        ensure!(self.store || !spec.stored, "the server runs sync `{name}`: pass --store to change it");
        let is_same_source =
            spec.source == source || complete_url(&spec.source).is_ok_and(|url| url == source);
        ensure!(
            is_same_source || self.name.is_some(),
            "sync `{name}` follows {}: pass --name {name} to change its address, or another --collection",
            spec.source
        );
        if !is_same_source {
            eprintln!(
                "warning: if {} is another database, run there:\n  SELECT pg_drop_replication_slot('{}');",
                spec.source, spec.slot
            );
        }
        for (old, new) in spec.tables.iter().cartesian_product(tables) {
            ensure!(
                old.collection != new.collection || old.table == new.table || self.overwrite,
                "collection `{}` follows {}: pass another --collection, or --overwrite",
                old.collection,
                old.table
            );
        }
        self.add_to_spec(&mut spec, tables, schemas);
        let verify_seconds = self.verify_every.map_or(spec.verify_seconds, |interval| interval.as_secs());
        let spec = v1::SyncSpec { source, stored: self.store, verify_seconds, removing: false, ..spec };
        spec.check()?;
        Ok((sync, spec))
    }

    /// Keeps the order, so that a repeated command changes nothing.
    fn add_to_spec(&self, spec: &mut v1::SyncSpec, tables: &[v1::SyncTable], schemas: &[String]) {
        let every_seconds = self.every_seconds();
        for name in schemas {
            let Some(schema) = spec.schemas.iter_mut().find(|schema| schema.schema == *name) else {
                spec.schemas.push(v1::SyncSchema {
                    schema: name.clone(),
                    every_seconds,
                    ..Default::default()
                });
                continue;
            };
            for table in spec.tables.iter_mut().filter(|table| status::is_in_schema(&table.table, schema)) {
                if table.every_seconds == schema.every_seconds {
                    table.every_seconds = every_seconds;
                }
            }
            schema.every_seconds = every_seconds;
        }
        for new in tables {
            match spec.tables.iter_mut().find(|old| old.collection == new.collection) {
                Some(old) => old.clone_from(new),
                None => spec.tables.push(new.clone()),
            }
        }
    }

    /// The runner adapts the other parts of an existing collection.
    async fn prepare_collection(
        &self,
        client: &Client,
        table: &Table,
        options: &v1::SyncTable,
    ) -> anyhow::Result<()> {
        let name = &options.collection;
        let mut change = CollectionChange::default();
        change.embeddings = self.embedding.declare(&self.vector_name, &mut change.add_vectors);
        change.annotations.insert(SOURCE_ANNOTATION.to_owned(), table.origin.clone());
        let client = models::client_for(client, &change.embeddings);
        let spec = match client.get_or_create_collection(name).await {
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                let notes = create_collection(&client, table, options, change).await?;
                eprintln!("created collection {name} for {}", table.name);
                notes.iter().for_each(|note| eprintln!("note: {note}"));
                return Ok(());
            }
            found => found?.0.spec,
        };
        ensure!(spec.name == *name, "`{name}` is an alias: pass --collection {}", spec.name);
        schema_change(table, options, &spec)?;
        let is_own = is_copy_of(&spec, name, table);
        ensure!(
            is_own || self.overwrite || client.count(name, None).await?.count == 0,
            "collection `{name}` has records from another source: pass another --collection, or --overwrite"
        );
        if let Some((old, new)) =
            spec.embeddings.get(&self.vector_name).zip(change.embeddings.get(&self.vector_name))
        {
            ensure!(
                old.model == new.model && old.fields == new.fields,
                "collection `{name}` embeds {} with `{}`: omit --embed, and change that with `flotilla collections update`",
                old.fields.join(","),
                old.model
            );
            change.embeddings.clear();
            change.add_vectors.clear();
        }
        if !is_own || !change.embeddings.is_empty() {
            client.update_collection(name, &change).await?;
        }
        Ok(())
    }
}

async fn await_start(client: &Client, name: &str, format: OutputFormat) -> anyhow::Result<()> {
    loop {
        let status = status::get(client, name).await?.status.unwrap_or_default();
        ensure!(status.error.is_empty(), status.error);
        if status.running {
            status::problems(&status).iter().for_each(|problem| eprintln!("warning: {problem}"));
            let text = format!("{} runs sync {name}: see `flotilla sync status`", status.runner);
            return output::print(format, &text, &json!({"stored": name, "runner": status.runner}));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn follow(client: Client, name: String, has_slot: bool) -> anyhow::Result<()> {
    let runner = Runner::new(client, name.clone(), None);
    tokio::select! {
        () = runner.run() => eprintln!("sync {name} was removed, or is stored in the server now"),
        () = show_progress(runner.status()) => {}
        signal = tokio::signal::ctrl_c() => {
            signal?;
            let _ = tokio::time::timeout(STOP_TIMEOUT, runner.save_error("its command was interrupted")).await;
            if has_slot {
                eprintln!("PostgreSQL keeps its WAL until you repeat this command, or run `flotilla sync remove {name}`");
            }
        }
    }
    Ok(())
}

async fn show_progress(mut statuses: watch::Receiver<v1::SyncStatus>) {
    let mut shown: BTreeMap<String, v1::SyncTableStatus> = BTreeMap::new();
    let mut bars = BTreeMap::new();
    while statuses.changed().await.is_ok() {
        for table in &statuses.borrow().tables {
            let name = &table.collection;
            let former = shown.insert(name.clone(), table.clone());
            if table.phase() == Phase::Copying && table.copied_rows > 0 {
                let total = Some(table.estimated_rows).filter(|rows| *rows > 0);
                bars.entry(name.clone()).or_insert_with(|| Progress::new(name, total)).set(table.copied_rows);
            } else if former.as_ref().is_none_or(|former| former.phase != table.phase) {
                if let Some(bar) = bars.remove(name) {
                    bar.set_total(table.copied_rows);
                    bar.set(table.copied_rows);
                    bar.finish();
                }
                eprintln!("{name}: {}", status::phase_name(table.phase()));
            }
            let known = former.unwrap_or_default().rejected;
            for (key, reason) in table.rejected.iter().filter(|(key, _)| !known.contains_key(*key)) {
                eprintln!("{}", one_line(&format!("{name}: {key}: rejected: {reason}")));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
