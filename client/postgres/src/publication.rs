//! The objects of a sync in PostgreSQL, and the checks that keep them from harming it.
//!
//! The publication has neither a row filter nor a list of columns, because both can make an `UPDATE` of the
//! application fail.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_proto::syncs::{format_lsn, parse_lsn};
use flotilla_proto::v1;
use itertools::Itertools as _;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::connection::{Connection, has_sqlstate};
use crate::dependency::Dependency;
use crate::table::{IDENTITY_INDEX_PREFIX, INSUFFICIENT_PRIVILEGE, TableChanged};

const READ_ONLY: &str = "25006";
const DUPLICATE_OBJECT: &str = "42710";
const VERSION_MIN: u32 = 15;
/// From this version on, an `UPDATE` fails if the replica identity has an unpublished generated column.
const GENERATED_COLUMNS_VERSION: u32 = 18;
const REMOVAL_ATTEMPTS: usize = 100;
const REMOVAL_PAUSE: Duration = Duration::from_millis(100);

/// The publication and the slot of a sync. Both names need no quotes.
#[derive(Debug)]
pub struct Publication {
    /// Depends only on the name of the sync, so that the owner of the tables can create it in advance.
    pub name: String,
    slot: String,
    /// False if all tables are polled.
    pub is_needed: bool,
}

#[derive(Deserialize)]
struct ServerSettings {
    version: u32,
    role: String,
    is_logical: bool,
    is_standby: bool,
    may_replicate: bool,
    slots_max: u32,
    has_free_slot: bool,
    has_wal_limit: bool,
    standby_names: String,
    unused_slots: Vec<String>,
}

/// A table or one of its partitions.
#[derive(Deserialize)]
struct Relation {
    name: String,
    kind: char,
    is_logged: bool,
    has_children: bool,
    has_full_identity: bool,
    has_stored_column: bool,
    has_virtual_column: bool,
    has_primary_key: bool,
    has_published_parent: bool,
    generated: Vec<String>,
    identity: Vec<String>,
}

#[derive(Deserialize)]
struct PublicationState {
    has_all_changes: bool,
    has_generated_columns: bool,
    has_all_tables: bool,
    /// Whether the role may change it.
    is_own: bool,
    tables: Vec<PublishedTable>,
}

#[derive(Deserialize)]
struct PublishedTable {
    oid: u32,
    name: String,
    /// Whether it has a row filter or a list of columns.
    is_partial: bool,
    lacks_identity: bool,
}

impl Publication {
    /// Requires a checked name and a checked spec.
    pub fn new(sync: &str, spec: &v1::SyncSpec) -> Publication {
        Publication {
            name: format!("flotilla_{sync}"),
            slot: spec.slot.clone(),
            is_needed: spec.needs_slot(),
        }
    }

    async fn settings(&self, connection: &mut Connection) -> anyhow::Result<ServerSettings> {
        let sql = include_str!("publication/settings.sql").replace("$1", &escape_literal(&self.slot));
        connection.query_as(&sql).await?.pop().context("the role does not exist")
    }

    /// Returns warnings. The error contains all statements that are missing.
    pub async fn check_server(&self, connection: &mut Connection) -> anyhow::Result<Vec<String>> {
        let settings = self.settings(connection).await?;
        let ServerSettings { version, role, slots_max, standby_names, .. } = &settings;
        ensure!(*version >= VERSION_MIN, "a sync requires PostgreSQL {VERSION_MIN} or later, got {version}");
        if !self.is_needed {
            return Ok(Vec::new());
        }
        ensure!(
            !settings.is_standby,
            "the server is a standby: connect to the primary, or pass --every DURATION"
        );
        let mut standbys = standby_names.split(['(', ')', ',', ' ', '"']);
        let missing = [
            (!settings.is_logical).then(|| "ALTER SYSTEM SET wal_level = logical;  -- then restart".to_owned()),
            (!settings.has_free_slot).then(|| format!("ALTER SYSTEM SET max_replication_slots = {};  -- then restart", slots_max + 1)),
            (!settings.may_replicate).then(|| format!("ALTER ROLE {role} REPLICATION;")),
            standbys.any(|name| name == "*" || name.eq_ignore_ascii_case("flotilla")).then(|| {
                format!("ALTER SYSTEM SET synchronous_standby_names = 'YOUR_STANDBYS';  -- with '{standby_names}', commits would wait for the sync")
            }),
        ];
        let missing = missing.iter().flatten().join("\n  ");
        ensure!(missing.is_empty(), "PostgreSQL is not ready for a sync without --every. Run:\n  {missing}");
        let unused = settings.unused_slots.iter().map(|slot| {
            format!("the slot of another sync is not in use, and keeps WAL. If `flotilla sync remove` cannot reach that sync, run:\n  SELECT pg_drop_replication_slot('{slot}');")
        });
        let unlimited = "a stopped sync can fill the disk of PostgreSQL with WAL. To limit that, run:\n  \
            ALTER SYSTEM SET max_slot_wal_keep_size = '10GB';\n  SELECT pg_reload_conf();";
        Ok(unused.chain((!settings.has_wal_limit).then(|| unlimited.to_owned())).collect())
    }

    async fn state(&self, connection: &mut Connection) -> anyhow::Result<Option<PublicationState>> {
        let sql = include_str!("publication/state.sql").replace("$1", &escape_literal(&self.name));
        Ok(connection.query_as(&sql).await?.pop())
    }

    /// Returns 0 if the publication does not exist.
    pub(crate) async fn oid(&self, connection: &mut Connection) -> anyhow::Result<u32> {
        let sql = format!("select oid from pg_publication where pubname = '{}'", self.name);
        Ok(connection.query_text(&sql).await?.map_or(Ok(0), |oid| oid.parse())?)
    }

    /// Checks the tables, and adds the missing ones to the publication. Returns whether it has changed.
    pub async fn publish(&self, connection: &mut Connection, tables: &[Dependency]) -> anyhow::Result<bool> {
        let name = &self.name;
        let version = self.settings(connection).await?.version;
        let state = self.state(connection).await?;
        let published =
            |oid: u32| state.iter().flat_map(|state| &state.tables).find(|table| table.oid == oid);
        let mut needs_generated_columns = false;
        let mut problems = Vec::new();
        for table in tables {
            let sql = include_str!("publication/relations.sql")
                .replace("$1", &format!("{}::oid", table.oid))
                .replace("$2", &escape_literal(name));
            let relations: Vec<Relation> = connection.query_as(&sql).await?;
            problems.extend(relations.iter().filter_map(|relation| relation.problem(table)));
            needs_generated_columns |= version >= GENERATED_COLUMNS_VERSION
                && relations.iter().any(|relation| relation.has_full_identity && relation.has_stored_column);
            let blocks_updates = relations.iter().any(Relation::blocks_updates);
            if blocks_updates && published(table.oid).is_some() {
                let sql = format!("ALTER PUBLICATION {name} DROP TABLE ONLY {};", table.name);
                if connection.query(&sql).await.is_err() && self.is_published(connection, table.oid).await? {
                    problems.push(format!("If its updates fail until then, run:\n  {sql}"));
                }
            }
        }
        // The later lines are comments, so that the text after the first line is valid SQL.
        ensure!(problems.is_empty(), problems.iter().unique().join("\n  -- "));
        let mut options = "publish = 'insert, update, delete', publish_via_partition_root = true".to_owned();
        if version >= GENERATED_COLUMNS_VERSION {
            options += ", publish_generated_columns = stored";
        }
        let mut statements = match &state {
            None => vec![format!("CREATE PUBLICATION {name} WITH ({options});")],
            Some(state)
                if state.has_all_changes && (state.has_generated_columns || !needs_generated_columns) =>
            {
                Vec::new()
            }
            Some(_) => vec![format!("ALTER PUBLICATION {name} SET ({options});")],
        };
        let has_all_tables = state.as_ref().is_some_and(|state| state.has_all_tables);
        for table in tables.iter().unique_by(|table| table.oid).filter(|_| !has_all_tables) {
            let add = format!("ALTER PUBLICATION {name} ADD TABLE {};", table.name);
            statements.push(match published(table.oid) {
                Some(PublishedTable { is_partial: false, .. }) => continue,
                Some(_) => format!("ALTER PUBLICATION {name} DROP TABLE {};\n  {add}", table.name),
                None => add,
            });
        }
        match run_as_owner(connection, &statements).await {
            // Several views can have the same table.
            Err(error) if has_sqlstate(&error, DUPLICATE_OBJECT) => {
                bail!(TableChanged("the publication".to_owned()))
            }
            result => result.and(Ok(!statements.is_empty())),
        }
    }

    async fn is_published(&self, connection: &mut Connection, oid: u32) -> anyhow::Result<bool> {
        Ok(self.state(connection).await?.iter().flat_map(|state| &state.tables).any(|table| table.oid == oid))
    }

    /// Removes the tables that cannot be updated while they are published, and then the `unused` ones. Does
    /// nothing without the right. Returns the first error after it has tried all tables.
    pub(crate) async fn prune(
        &self,
        connection: &mut Connection,
        unused: &BTreeSet<u32>,
    ) -> anyhow::Result<()> {
        let Some(state) = self.state(connection).await?.filter(|state| state.is_own) else { return Ok(()) };
        let mut result = Ok(());
        for table in state.tables.iter().sorted_by_key(|table| !table.lacks_identity) {
            if table.lacks_identity || unused.contains(&table.oid) && !self.is_shared(connection).await? {
                let sql = format!("ALTER PUBLICATION {} DROP TABLE ONLY {};", self.name, table.name);
                result = result.and(run_as_owner(connection, &[sql]).await);
            }
        }
        result
    }

    /// Takes the lock that only one runner can have, until its connection ends.
    pub(crate) async fn try_lock(&self, connection: &mut Connection) -> anyhow::Result<bool> {
        let sql = format!("select where pg_try_advisory_lock({})", self.lock_id());
        Ok(!connection.query(&sql).await?.is_empty())
    }

    fn lock_id(&self) -> u64 {
        xxh3_64(self.slot.as_bytes()) >> 1
    }

    /// Returns a value of the slot's row, if the slot exists.
    async fn slot_value(&self, connection: &mut Connection, sql: &str) -> anyhow::Result<Option<String>> {
        connection
            .query_text(&format!(
                "select {sql} from pg_replication_slots s where slot_name = '{}'",
                self.slot
            ))
            .await
    }

    pub(crate) async fn retained_wal_bytes(&self, connection: &mut Connection) -> anyhow::Result<u64> {
        let sql = "case when not pg_is_in_recovery() then pg_current_wal_lsn() - restart_lsn end";
        let bytes = self.slot_value(connection, sql).await?;
        Ok(bytes.and_then(|bytes| bytes.parse().ok()).unwrap_or(0))
    }

    /// Starts the stream, with a new slot if the former one is unusable. Returns its first position.
    /// `saved_position` is `None` for a new publication.
    pub(crate) async fn start_stream(
        &self,
        replication: &mut Connection,
        saved_position: Option<u64>,
    ) -> anyhow::Result<u64> {
        let Publication { name, slot, .. } = self;
        let is_valid = "wal_status <> 'lost' and to_jsonb(s) ->> 'invalidation_reason' is null and database = current_database()";
        // PostgreSQL cannot decode the changes from before the publication.
        if saved_position.is_none() || self.slot_value(replication, is_valid).await?.as_deref() != Some("t") {
            self.slot_value(replication, "pg_drop_replication_slot(slot_name)").await?;
            let sql = format!("CREATE_REPLICATION_SLOT \"{slot}\" LOGICAL pgoutput NOEXPORT_SNAPSHOT");
            replication
                .query(&sql)
                .await
                .context("cannot create the slot, which waits for all running transactions")?;
        }
        // The saved position can be from another server, and then all tables are repaired.
        let start = format!(
            "greatest(confirmed_flush_lsn, least('{}', pg_current_wal_flush_lsn()))",
            format_lsn(saved_position.unwrap_or(0))
        );
        let position = self.slot_value(replication, &start).await?.context("the slot was dropped")?;
        // With protocol version 1, PostgreSQL keeps a large transaction on its disk until the commit.
        let sql = format!(
            "START_REPLICATION SLOT \"{slot}\" LOGICAL {position} (proto_version '1', publication_names '{name}')"
        );
        replication.query(&sql).await?;
        parse_lsn(&position).context("the slot has no position")
    }

    /// Drops the slot and the publication of a sync that only polls now. Requires the lock.
    pub(crate) async fn release(&self, connection: &mut Connection) -> anyhow::Result<()> {
        self.slot_value(connection, "pg_drop_replication_slot(slot_name)").await?;
        if let Err(error) = self.withdraw(connection, None).await {
            tracing::warn!("the publication remains: {error:#}");
        }
        Ok(())
    }

    /// Disconnects the runner, and drops the slot.
    pub async fn drop_slot(&self, connection: &mut Connection) -> anyhow::Result<()> {
        for _ in 0..REMOVAL_ATTEMPTS {
            if self.try_lock(connection).await?
                && self.slot_value(connection, "active").await?.as_deref() != Some("t")
            {
                return self.slot_value(connection, "pg_drop_replication_slot(slot_name)").await.map(drop);
            }
            let sql = format!(
                "select pg_terminate_backend(pid) from pg_locks
                where locktype = 'advisory' and classid::int8 << 32 | objid::int8 = {} and pid <> pg_backend_pid()",
                self.lock_id()
            );
            connection.query(&sql).await?;
            tokio::time::sleep(REMOVAL_PAUSE).await;
        }
        bail!("another program uses the slot `{}`", self.slot)
    }

    /// Removes all tables but the `needed` ones from the publication, or else drops it. Keeps it for the sync
    /// of another cluster.
    pub async fn withdraw(
        &self,
        connection: &mut Connection,
        needed: Option<&[Dependency]>,
    ) -> anyhow::Result<()> {
        let name = &self.name;
        let Some(state) = self.state(connection).await? else { return Ok(()) };
        let statements = match needed {
            _ if self.is_shared(connection).await? => return Ok(()),
            None => vec![format!("DROP PUBLICATION IF EXISTS {name};")],
            Some(needed) => {
                let unused =
                    state.tables.iter().filter(|table| needed.iter().all(|other| other.oid != table.oid));
                unused
                    .map(|table| format!("ALTER PUBLICATION {name} DROP TABLE ONLY {};", table.name))
                    .collect()
            }
        };
        run_as_owner(connection, &statements).await
    }

    /// Whether another cluster has a sync with the same name.
    async fn is_shared(&self, connection: &mut Connection) -> anyhow::Result<bool> {
        let Publication { name, slot, .. } = self;
        let others = format!(
            "select from pg_replication_slots
            where slot_name ~ '^{name}_[0-9a-f]+$' and slot_name <> '{slot}' and database = current_database()"
        );
        Ok(!connection.query(&others).await?.is_empty())
    }
}

/// Each statement has its own transaction. With the lock of one table, the wait for another one could cause a
/// deadlock with a migration.
async fn run_as_owner(connection: &mut Connection, statements: &[String]) -> anyhow::Result<()> {
    for (index, sql) in statements.iter().enumerate() {
        // Only a wait of more than 1 s interrupts an automatic vacuum. The lock blocks neither reads nor
        // writes.
        match connection.query(&format!("set local lock_timeout = '2s'; {sql}")).await {
            Err(error) if has_sqlstate(&error, INSUFFICIENT_PRIVILEGE) || has_sqlstate(&error, READ_ONLY) => {
                bail!("{error}. Run as the owner:\n  {}", statements[index..].join("\n  "))
            }
            result => result?,
        };
    }
    Ok(())
}

impl Relation {
    /// Whether PostgreSQL refuses its updates while it is published.
    fn blocks_updates(&self) -> bool {
        self.kind == 'r'
            && if self.has_full_identity { self.has_virtual_column } else { self.identity.is_empty() }
    }

    /// Returns why the stream would lack the columns of `table`, or why its updates would fail.
    fn problem(&self, table: &Dependency) -> Option<String> {
        let name = &self.name;
        let missing =
            table.columns.iter().find(|column| !self.has_full_identity && !self.identity.contains(column));
        Some(if !matches!(self.kind, 'r' | 'p') {
            format!("{name} is not a table, so PostgreSQL sends no changes for it: pass --every DURATION")
        } else if self.has_children {
            format!("other tables inherit from {name}: follow each of them instead, or pass --every DURATION")
        } else if self.has_published_parent {
            format!("{name} is a partition of another published table: give it a sync with another --name")
        } else if !self.is_logged {
            format!("{name} writes no WAL. Run:\n  ALTER TABLE {name} SET LOGGED;")
        } else if table.columns.is_empty() {
            format!(
                "{name} has no primary key. Pass --key and --every, or run with unique columns:\n  ALTER TABLE {name} ADD PRIMARY KEY (...);"
            )
        } else if self.kind == 'p' && !self.has_primary_key && (self.has_full_identity || missing.is_some()) {
            format!(
                "{name} has no primary key, so the updates of a new partition would fail. Pass --every, or run with unique columns:\n  ALTER TABLE {name} ADD PRIMARY KEY (...);"
            )
        } else if let Some(column) = table.columns.iter().find(|column| self.generated.contains(column)) {
            format!(
                "the key or join column `{column}` is generated. Pass --every, or run with a unique index on other columns:\n  ALTER TABLE {name} REPLICA IDENTITY USING INDEX ...;"
            )
        } else if self.has_full_identity && self.has_virtual_column {
            format!(
                "the replica identity of {name} contains a virtual column. Run:\n  ALTER TABLE {name} REPLICA IDENTITY DEFAULT;"
            )
        } else if self.has_virtual_column {
            // A full identity would make its updates fail.
            let missing = missing?;
            let mut columns =
                table.columns.iter().chain(&self.identity).unique().map(|name| escape_identifier(name));
            let index = format!("{IDENTITY_INDEX_PREFIX}{:08x}", xxh3_64(name.as_bytes()) as u32);
            format!(
                "the replica identity of {name} lacks the column `{missing}`. Run, if these columns are NOT NULL:\n  \
                 CREATE UNIQUE INDEX {index} ON {name} ({});\n  ALTER TABLE {name} REPLICA IDENTITY USING INDEX {index};",
                columns.join(", ")
            )
        } else {
            format!(
                "the replica identity of {name} lacks the column `{}`. Run:\n  ALTER TABLE {name} REPLICA IDENTITY FULL;",
                missing?
            )
        })
    }
}
