//! Reads the definition of a table or a view from the catalog, and derives the schema of its collection.

mod condition;
mod indexes;

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use flotilla_client::FieldType;
use flotilla_model::record::Vector;
use flotilla_model::schema::VectorForm;
use flotilla_proto::v1;
use itertools::Itertools as _;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use crate::connection::{Connection, has_sqlstate};
use crate::values::{ValueType, parse_vector, vector_form};

/// The SQLSTATE of a missing right.
pub(crate) const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// The selected part of a table.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Table {
    pub(crate) oid: u32,
    /// With its schema, quoted for SQL.
    pub name: String,
    /// Without its schema and without quotes.
    pub short_name: String,
    /// Also identifies the database and its server, which a standby shares with its primary.
    pub origin: String,
    pub(crate) estimated_rows: u64,
    /// The role of the connection, quoted for SQL.
    pub(crate) role: String,
    key_names: Vec<String>,
    /// Empty if the table has none.
    pub(crate) key: Vec<Column>,
    /// In the order of the table.
    pub columns: Vec<Column>,
    /// The types of the indexed fields, by path.
    pub fields: BTreeMap<String, FieldType>,
    /// Sentences about omitted and converted parts.
    pub notes: Vec<String>,
    pub(crate) condition: String,
    /// Waits for a running change of the definition, and returns the fingerprint.
    pub(crate) fingerprint_sql: String,
    pub(crate) fingerprint: String,
}

/// A column, and its vector if it becomes one.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Column {
    /// Without quotes.
    pub name: String,
    pub(crate) sql_type: String,
    type_name: String,
    pub(crate) is_array: bool,
    is_readable: bool,
    /// The expression of a generated column.
    pub(crate) generation: Option<String>,
    /// `None` for a field of the payload.
    pub form: Option<VectorForm>,
    /// 0 for a sparse vector, and for one with neither a size nor a value.
    pub dims: u32,
    /// Whether `dims` is that of an arbitrary row.
    pub(crate) has_sampled_dims: bool,
    /// Those of its indexes, such as `l2`.
    pub metrics: Vec<String>,
}

impl Column {
    pub(crate) fn value_type(&self) -> ValueType {
        ValueType::from_name(&self.type_name)
    }

    pub(crate) fn quoted(&self) -> String {
        escape_identifier(&self.name)
    }

    fn note(&self) -> Option<String> {
        let Column { name, type_name, .. } = self;
        Some(match (self.form, self.value_type()) {
            (Some(VectorForm::Sparse), _) => {
                format!("the indices of the vector '{name}' start at 0, not at 1 as in SQL")
            }
            (None, ValueType::Json) if !type_name.starts_with("json") => {
                format!("the column '{name}' of the type {type_name} is stored as by to_json()")
            }
            _ => return None,
        })
    }
}

impl Table {
    /// `publication` is empty without a sync. `key` names a unique column instead of the table's own key.
    ///
    /// # Errors
    /// If the table, a column or a right is missing, or if the condition is invalid.
    pub async fn describe(
        connection: &mut Connection,
        options: &v1::SyncTable,
        publication: &str,
        key: Option<&str>,
    ) -> anyhow::Result<Table> {
        let mut table = Table::find(connection, &options.table).await?;
        // A change after the fingerprint fails the first read, so the parts below need no common snapshot.
        let execute =
            format!("execute fingerprint({}, {})", escape_literal(&table.name), escape_literal(publication));
        table.fingerprint = connection.query_text(&execute).await?.unwrap_or_default();
        table.fingerprint_sql = format!("select from {} limit 0; {execute}", table.name);
        table.oid = Table::find(connection, &table.name).await?.oid;
        let sql = include_str!("table/columns.sql").replace("$1", &format!("{}::oid", table.oid));
        table.columns = connection.query_as(&sql).await?;
        for column in &mut table.columns {
            column.form = vector_form(&column.type_name, column.is_array);
        }
        table.key_names = match key {
            Some(name) => vec![name.to_owned()],
            None => table.read_key_names(connection).await?,
        };
        table.key = table.key_names.iter().map(|name| table.column("key", name).cloned()).try_collect()?;
        table.read_indexes(connection).await?;
        table.select_columns(&options.columns)?;
        table.select_rows(connection, &options.condition).await?;
        table.sample_dims(connection).await?;
        Ok(table)
    }

    async fn find(connection: &mut Connection, name: &str) -> anyhow::Result<Table> {
        let name = escape_literal(name);
        let sql = format!(
            "select oid::int8, format('%s.%I', relnamespace::regnamespace, relname) as name, relname as short_name,
                quote_ident(current_user) as role, format('%I.%s.%I on server %s', current_database(),
                    relnamespace::regnamespace, relname, (pg_control_system()).system_identifier) as origin,
                (select coalesce(sum(greatest(reltuples, 0)), 0)::int8 from pg_class
                    where relkind <> 'p' and (oid = c.oid or oid in (select relid from pg_partition_tree(c.oid))))
                as estimated_rows
            from pg_class c where oid = {name}::regclass"
        );
        match connection.query_as(&sql).await {
            Err(error) if has_sqlstate(&error, INSUFFICIENT_PRIVILEGE) => {
                let sql = format!(
                    "select format('GRANT USAGE ON SCHEMA %I TO %I;', (parse_ident({name}))[1], current_user)"
                );
                anyhow::bail!("{error}. Run:\n  {}", connection.query_text(&sql).await?.unwrap_or_default())
            }
            tables => tables?.pop().context("the table does not exist"),
        }
    }

    /// The stream contains only the columns of the replica identity, so its index overrides the primary key.
    async fn read_key_names(&self, connection: &mut Connection) -> anyhow::Result<Vec<String>> {
        let sql = format!(
            "select attname from (select * from pg_index where indrelid = {} and (indisprimary or indisreplident)
                order by indisreplident desc limit 1) chosen, generate_series(0, indnkeyatts - 1) n, pg_attribute
            where attrelid = indrelid and attnum = indkey[n] order by n",
            self.oid
        );
        connection.query(&sql).await?.iter().map(|row| Ok(row.text(0)?.to_owned())).collect()
    }

    /// Returns the column with this name, or that contains this dotted path. `option` starts the error.
    pub fn column(&self, option: &str, path: &str) -> anyhow::Result<&Column> {
        let mut names = [path].into_iter().chain(path.split('.').take(1));
        names.find_map(|name| self.columns.iter().find(|column| column.name == name)).with_context(|| {
            let names = self.columns.iter().map(|column| &column.name).join(", ");
            format!("{option}: must be a column of {} from {names}; got `{path}`", self.name)
        })
    }

    fn select_columns(&mut self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            ensure!(
                self.column("columns", name)?.name == *name,
                "columns: `{name}` is only a part of a column"
            );
        }
        self.columns
            .retain(|column| names.is_empty() || names.iter().chain(&self.key_names).contains(&column.name));
        let Table { name, role, .. } = &self;
        ensure!(
            self.columns.iter().all(|column| column.is_readable),
            "{role} may not read {name}. Run:\n  GRANT SELECT ON {name} TO {role};"
        );
        let mut fields = std::mem::take(&mut self.fields);
        fields.retain(|path, _| self.column("", path).is_ok());
        for column in &self.columns {
            // Without a declaration, they would compare as text.
            if let Some(kind @ (FieldType::Datetime | FieldType::Uuid)) = column.value_type().field_type() {
                fields.insert(column.name.clone(), kind);
            }
            self.notes.extend(column.note());
        }
        self.fields = fields;
        Ok(())
    }

    async fn select_rows(&mut self, connection: &mut Connection, condition: &str) -> anyhow::Result<()> {
        // The line break ends a comment.
        self.condition = if condition.is_empty() { "true".to_owned() } else { format!("({condition}\n)") };
        let Table { name, role, oid, .. } = &self;
        let is_restricted =
            connection.query_text(&format!("select 1 where row_security_active({oid}::oid)")).await?;
        ensure!(
            is_restricted.is_none(),
            "row-level security can hide rows of {name}. Run:\n  ALTER ROLE {role} BYPASSRLS;"
        );
        if !condition.is_empty() {
            condition::check(connection, name, condition).await.context("where")?;
        }
        Ok(())
    }

    async fn sample_dims(&mut self, connection: &mut Connection) -> anyhow::Result<()> {
        for column in &mut self.columns {
            match column.form {
                Some(VectorForm::Sparse) => column.dims = 0,
                Some(form) if column.dims == 0 => {
                    let name = column.quoted();
                    let sql = format!(
                        "select {name} from {} where {} and {name}::text ~ '^({{\"?)?[[0-9]' and {name}::text !~ 'NULL|=' limit 1",
                        self.name, self.condition
                    );
                    column.dims =
                        match connection.query_text(&sql).await?.and_then(|text| parse_vector(form, &text)) {
                            Some(Vector::Multi(members)) => members.first().map_or(0, Vec::len) as u32,
                            vector => vector.map_or(0, |vector| vector.value_count()) as u32,
                        };
                    column.has_sampled_dims = true;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
