//! The objects of a sync in PostgreSQL, and the checks that keep them from harming it.
//!
//! The publication has neither a row filter nor a list of columns, because both can make an `UPDATE` of the
//! application fail.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_proto::syncs::{format_lsn, parse_lsn};
use flotilla_proto::v1;
use itertools::Itertools as _;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::connection::{Connection, has_sqlstate};
use crate::table::{INSUFFICIENT_PRIVILEGE, Table};

const READ_ONLY: &str = "25006";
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
    identity: Vec<String>,
}

#[derive(Deserialize)]
struct PublicationState {
    oid: u32,
    has_all_changes: bool,
    has_generated_columns: bool,
    tables: Vec<u32>,
    partial_tables: Vec<u32>,
}

impl Publication {
    /// Requires a checked name and a checked spec.
    pub fn new(sync: &str, spec: &v1::SyncSpec) -> Publication {
        Publication { name: format!("flotilla_{sync}"), slot: spec.slot.clone() }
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
        ensure!(!settings.is_standby, "the server is a standby: connect to the primary");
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
        ensure!(missing.is_empty(), "PostgreSQL is not ready for a sync. Run:\n  {missing}");
        let unused = settings.unused_slots.iter().map(|slot| {
            format!("the slot of another sync is not in use, and keeps WAL. If that sync is gone, run:\n  SELECT pg_drop_replication_slot('{slot}');")
        });
        let unlimited = "a stopped sync can fill the disk of PostgreSQL with WAL. To limit that, run:\n  \
            ALTER SYSTEM SET max_slot_wal_keep_size = '10GB';\n  SELECT pg_reload_conf();";
        Ok(unused.chain((!settings.has_wal_limit).then(|| unlimited.to_owned())).collect())
    }

    async fn state(&self, connection: &mut Connection) -> anyhow::Result<Option<PublicationState>> {
        let sql = include_str!("publication/state.sql").replace("$1", &escape_literal(&self.name));
        Ok(connection.query_as(&sql).await?.pop())
    }

    /// Checks the tables, and adds the missing ones to the publication. Returns its OID.
    pub async fn publish(&self, connection: &mut Connection, tables: &[Table]) -> anyhow::Result<u32> {
        let name = &self.name;
        let version = self.settings(connection).await?.version;
        let state = self.state(connection).await?;
        let is_published =
            |table: &Table| state.as_ref().is_some_and(|state| state.tables.contains(&table.oid));
        let mut needs_generated_columns = false;
        for table in tables {
            let sql = include_str!("publication/relations.sql").replace("$1", &format!("{}::oid", table.oid));
            let relations: Vec<Relation> = connection.query_as(&sql).await?;
            if let Some(problem) = relations.iter().find_map(|relation| relation.problem(table)) {
                if is_published(table) {
                    // The table has lost its identity, so its updates fail while it is published.
                    let sql = format!("ALTER PUBLICATION {name} DROP TABLE ONLY {};", table.name);
                    ensure!(
                        connection.query(&sql).await.is_ok(),
                        "{problem}\nIf its updates fail until then, run:\n  {sql}"
                    );
                }
                bail!(problem);
            }
            needs_generated_columns |= version >= GENERATED_COLUMNS_VERSION
                && relations.iter().any(|relation| relation.has_full_identity && relation.has_stored_column);
        }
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
        for table in tables.iter().unique_by(|table| table.oid) {
            if state.as_ref().is_some_and(|state| state.partial_tables.contains(&table.oid)) {
                statements.push(format!("ALTER PUBLICATION {name} DROP TABLE {};", table.name));
            } else if is_published(table) {
                continue;
            }
            statements.push(format!("ALTER PUBLICATION {name} ADD TABLE {};", table.name));
        }
        run_as_owner(connection, &statements.join("\n  ")).await?;
        let state = self.state(connection).await?.context("the publication was dropped")?;
        match tables.iter().find(|table| !state.tables.contains(&table.oid)) {
            Some(table) => bail!(
                "{} is a partition of another published table: give it a sync with another --name",
                table.name
            ),
            None => Ok(state.oid),
        }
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
        let bytes = self.slot_value(connection, "pg_current_wal_lsn() - restart_lsn").await?;
        Ok(bytes.and_then(|bytes| bytes.parse().ok()).unwrap_or(0))
    }

    /// Starts the stream, with a new slot if the former one is unusable. Returns its first position.
    /// `saved_position` is `None` for a new publication.
    pub(crate) async fn start_stream(
        &self,
        replication: &mut Connection,
        saved_position: Option<u64>,
    ) -> anyhow::Result<u64> {
        let Publication { name, slot } = self;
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

    /// Removes a table from the publication, or else drops it. Keeps it for the sync of another cluster.
    pub async fn withdraw(&self, connection: &mut Connection, table: Option<&str>) -> anyhow::Result<()> {
        let Publication { name, slot } = self;
        let others = format!(
            "select from pg_replication_slots
            where slot_name ~ '^{name}_[0-9a-f]+$' and slot_name <> '{slot}' and database = current_database()"
        );
        match table {
            _ if !connection.query(&others).await?.is_empty() => Ok(()),
            Some(table) => {
                run_as_owner(connection, &format!("ALTER PUBLICATION {name} DROP TABLE {table};")).await
            }
            None => run_as_owner(connection, &format!("DROP PUBLICATION IF EXISTS {name};")).await,
        }
    }
}

async fn run_as_owner(connection: &mut Connection, sql: &str) -> anyhow::Result<()> {
    // Only a longer wait interrupts an automatic vacuum. The lock blocks neither reads nor writes.
    match connection.query(&format!("set local lock_timeout = '30s'; {sql}")).await {
        Err(error) if has_sqlstate(&error, INSUFFICIENT_PRIVILEGE) || has_sqlstate(&error, READ_ONLY) => {
            bail!("{error}. Run as the owner:\n  {sql}")
        }
        result => result.map(drop),
    }
}

impl Relation {
    /// Returns why the stream would lack keys of `table`, or why its updates would fail.
    fn problem(&self, table: &Table) -> Option<String> {
        let name = &self.name;
        Some(if !matches!(self.kind, 'r' | 'p') {
            format!(
                "{name} is not a table, so PostgreSQL sends no changes for it; `migrate` can copy it once"
            )
        } else if self.has_children {
            format!("other tables inherit from {name}: follow each of them instead")
        } else if !self.is_logged {
            format!("{name} writes no WAL. Run:\n  ALTER TABLE {name} SET LOGGED;")
        } else if table.key.is_empty() {
            format!(
                "{name} has no primary key. Run with unique columns:\n  ALTER TABLE {name} ADD PRIMARY KEY (...);"
            )
        } else if let Some(column) = table.key.iter().find(|column| column.generation.is_some()) {
            format!(
                "the key column `{}` is generated. Run with a unique index on other columns:\n  ALTER TABLE {name} REPLICA IDENTITY USING INDEX ...;",
                column.name
            )
        } else if self.has_full_identity && self.has_virtual_column {
            format!(
                "the replica identity of {name} contains a virtual column. Run:\n  ALTER TABLE {name} REPLICA IDENTITY DEFAULT;"
            )
        } else if !self.has_full_identity
            && table.key.iter().any(|column| !self.identity.contains(&column.name))
        {
            format!(
                "the replica identity of {name} lacks its key. Run:\n  ALTER TABLE {name} REPLICA IDENTITY FULL;"
            )
        } else {
            return None;
        })
    }
}
