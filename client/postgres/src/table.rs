//! Reads the definition of a table or a view from the catalog, and derives the schema of its collection.

mod condition;
mod indexes;
mod joins;
mod lineage;
mod tree;

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::FieldType;
use flotilla_model::record::Vector;
use flotilla_model::schema::VectorForm;
use flotilla_proto::v1;
use itertools::Itertools as _;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use self::lineage::{Lineage, MissingIndex, not_followable, oid_array};
use crate::connection::{Connection, LOCK_NOT_AVAILABLE, has_sqlstate};
use crate::dependency::Dependency;
use crate::values::{ValueType, parse_vector, vector_form};

/// The SQLSTATE of a missing right.
pub(crate) const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Starts the name of an index that adds join columns to a replica identity.
pub(crate) const IDENTITY_INDEX_PREFIX: &str = "identity_for_flotilla_";

/// The table differs from its description.
#[derive(Debug, thiserror::Error)]
#[error("{0} or its schema has changed meanwhile")]
pub(crate) struct TableChanged(pub String);

/// The selected part of a table or a view.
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
    is_view: bool,
    /// Whether the sync reads it at intervals.
    pub(crate) is_polled: bool,
    /// The tables that the stream must contain. The first one has the key. Empty if the table is polled.
    #[serde(skip)]
    pub dependencies: Vec<Dependency>,
    /// Whether a join passes a subquery with groups.
    pub(crate) has_grouped_link: bool,
    #[serde(skip)]
    missing_indexes: Vec<MissingIndex>,
    /// Whether `key_names` is known to be unique and not NULL.
    has_primary_key: bool,
    #[serde(skip)]
    inputs: Inputs,
}

/// The other objects that the rows of a table depend on.
#[derive(Debug, Default, PartialEq)]
struct Inputs {
    /// Tables and views, quoted for SQL.
    relations: Vec<String>,
    functions: Vec<u32>,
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
    /// `publication` is empty without a sync.
    ///
    /// # Errors
    /// If the table, a column or a right is missing, or if the condition is invalid. Without
    /// `options.every_seconds`, also if the stream cannot name the rows that change.
    pub async fn describe(
        connection: &mut Connection,
        options: &v1::SyncTable,
        publication: &str,
    ) -> anyhow::Result<Table> {
        let mut inputs = Inputs::default();
        // The fingerprint must precede the description, which reveals the objects that it has to cover.
        for _ in 0..2 {
            let mut table = Table::describe_once(connection, options, publication, &inputs).await?;
            if table.inputs == inputs {
                table.sample_dims(connection).await?;
                return Ok(table);
            }
            inputs = table.inputs;
        }
        bail!(TableChanged(options.table.clone()))
    }

    async fn describe_once(
        connection: &mut Connection,
        options: &v1::SyncTable,
        publication: &str,
        inputs: &Inputs,
    ) -> anyhow::Result<Table> {
        let name = Table::find(connection, &options.table).await?.name;
        // A change after the fingerprint fails the first read, so the parts below need no common snapshot.
        let execute = format!(
            "execute fingerprint(array[{}], {}, {})",
            [&name].into_iter().chain(&inputs.relations).map(|name| escape_literal(name)).join(","),
            escape_literal(if options.every_seconds > 0 { "" } else { publication }),
            oid_array(inputs.functions.iter().copied())
        );
        let fingerprint = connection.query_text(&execute).await?.unwrap_or_default();
        let mut table = Table {
            fingerprint,
            is_polled: options.every_seconds > 0,
            ..Table::read(connection, &name).await?
        };
        table.select_rows(connection, &options.condition).await?;
        // This locks all tables of a view and of the condition.
        table.fingerprint_sql = format!("select from {name} where false and {}; {execute}", table.condition);
        table.key_names = options.key.clone();
        if table.key_names.is_empty() {
            table.key_names = table.read_key_names(connection).await?;
            table.has_primary_key = !table.is_view;
        }
        let has_options = !options.condition.is_empty() || !options.key.is_empty();
        if table.is_view || has_options && !table.is_polled {
            match table.read_lineage(connection, options).await {
                // A poll can do without it, and needs no right to the tables of a view.
                Err(error) if table.is_polled && !has_sqlstate(&error, LOCK_NOT_AVAILABLE) => {}
                result => result.with_context(|| format!("cannot follow {name}"))?,
            }
        }
        table.key = table.key_names.iter().map(|name| table.column("key", name).cloned()).try_collect()?;
        table.select_columns(&options.columns)?;
        if !table.is_polled && table.dependencies.is_empty() {
            table.dependencies = vec![Dependency {
                oid: table.oid,
                name,
                columns: table.key_names.clone(),
                ..Default::default()
            }];
        }
        Ok(table)
    }

    /// Reads the columns and the indexes.
    async fn read(connection: &mut Connection, name: &str) -> anyhow::Result<Table> {
        let mut table = Table::find(connection, name).await?;
        let sql = include_str!("table/columns.sql").replace("$1", &format!("{}::oid", table.oid));
        table.columns = connection.query_as(&sql).await?;
        for column in &mut table.columns {
            column.form = vector_form(&column.type_name, column.is_array);
        }
        table.read_indexes(connection).await?;
        Ok(table)
    }

    /// Finds the key of a view, and the dependencies unless the table is polled.
    async fn read_lineage(
        &mut self,
        connection: &mut Connection,
        options: &v1::SyncTable,
    ) -> anyhow::Result<()> {
        let outputs = self
            .columns
            .iter()
            .filter(|column| column.is_readable)
            .map(|column| column.name.clone())
            .collect_vec();
        ensure!(!outputs.is_empty(), self.missing_right());
        let list = outputs.iter().map(|name| escape_identifier(name)).join(", ");
        let select = format!("select {list} from {} where false and {}", self.name, self.condition);
        let lineage = Lineage::read(connection, &select).await?;
        if self.is_view {
            if self.key_names.is_empty() {
                self.key_names =
                    lineage.find_key().into_iter().flatten().map(|output| outputs[output].clone()).collect();
            }
            self.inherit_indexes(connection, &lineage, &outputs).await?;
        }
        if self.is_polled {
            return Ok(());
        }
        lineage.check_inputs()?;
        if let Some(time) = condition::find_relative_time(connection, &self.name, &options.condition).await? {
            return Err(not_followable(&time));
        }
        if self.key_names.is_empty() {
            // For a table, the checks of the publication explain this.
            ensure!(
                !self.is_view,
                "its key is not evident: pass --key with the columns that contain the key of its root table"
            );
            return Ok(());
        }
        let mut key = Vec::new();
        for name in &self.key_names {
            self.column("key", name)?;
            key.push(outputs.iter().position(|output| output == name).with_context(|| self.missing_right())?);
        }
        let derivation = lineage.derive(&key, &self.role)?;
        self.dependencies = derivation.dependencies;
        self.missing_indexes = derivation.missing_indexes;
        self.has_grouped_link = derivation.has_grouped_link;
        self.estimated_rows = Table::find(connection, &self.dependencies[0].name).await?.estimated_rows;
        self.inputs = Inputs {
            relations: lineage
                .relation_names()
                .filter(|name| *name != self.name)
                .map(str::to_owned)
                .collect(),
            functions: lineage.own_functions().collect(),
        };
        Ok(())
    }

    /// Gives each plain column of a view the distance or the field type that it has in its table.
    async fn inherit_indexes(
        &mut self,
        connection: &mut Connection,
        lineage: &Lineage,
        outputs: &[String],
    ) -> anyhow::Result<()> {
        let mut tables = BTreeMap::new();
        for column in &mut self.columns {
            let output = outputs.iter().position(|name| *name == column.name);
            let Some((table_name, name)) = output.and_then(|output| lineage.origin_of(output)) else {
                // Here, `dims` is the modifier with the scale.
                if column.value_type() == ValueType::Numeric && column.dims == 0 {
                    self.notes.push(format!(
                        "the column '{}' is a computed numeric. A row with more than 15 digits, as from avg() or a \
                         division, is rejected: round it, or cast it to float8",
                        column.name
                    ));
                }
                continue;
            };
            if !tables.contains_key(table_name) {
                tables.insert(table_name, Table::read(connection, table_name).await?);
            }
            let table = &tables[table_name];
            let origin = table.column("", name)?;
            if origin.form.is_some() {
                (column.form, column.dims) = (origin.form, origin.dims);
                column.metrics.clone_from(&origin.metrics);
            }
            for (path, kind) in &table.fields {
                if let Some(rest) =
                    path.strip_prefix(name).filter(|rest| rest.is_empty() || rest.starts_with('.'))
                {
                    self.fields.insert(format!("{}{rest}", column.name), kind.clone());
                }
            }
        }
        Ok(())
    }

    /// Whether the stream names a key only after a write to its row.
    pub(crate) fn is_plain(&self) -> bool {
        !self.is_view && self.dependencies.len() == 1
    }

    /// Returns the table that has the key of a view, unless the view is polled.
    pub(crate) fn root_of_view(&self) -> Option<&Dependency> {
        self.dependencies.first().filter(|_| self.is_view)
    }

    /// Fails if the table has no key.
    pub fn require_key(&self) -> anyhow::Result<()> {
        ensure!(
            !self.key.is_empty(),
            "key: must name a unique column, because {} has no primary key. Pass --key",
            self.name
        );
        Ok(())
    }

    /// Checks the indexes and the keys before a first copy, and returns warnings. This can read all rows.
    pub async fn check_before_copy(&self, connection: &mut Connection) -> anyhow::Result<Vec<String>> {
        let Table { name, condition, missing_indexes, .. } = self;
        let statements = missing_indexes.iter().map(|index| &index.sql).unique().join("\n  ");
        let advice = format!(
            "without further indexes, each change of {name} scans whole tables. Run:\n  {statements}"
        );
        ensure!(missing_indexes.iter().all(|index| index.is_small_table), advice);
        if !self.has_primary_key && !self.key.is_empty() {
            let key = self.key.iter().map(Column::quoted).join(", ");
            let sql = format!(
                "SELECT {key}, count(*) FROM {name} WHERE {} GROUP BY {key} HAVING count(*) > 1 OR NOT ({key}) IS NOT NULL",
                condition.trim_end()
            );
            if let Some(row) =
                connection.query(&format!("set transaction read only; {sql} limit 1")).await?.first()
            {
                let mut values =
                    row.cells()?.into_iter().take(self.key.len()).map(|value| value.unwrap_or("NULL"));
                bail!(
                    "key: must be unique and not NULL, but {} of {name} have {key} = {:.200}. Pass another --key, or \
                     combine or omit such rows. To list them, run:\n  {sql};",
                    match row.text(self.key.len())? {
                        "1" => "some rows".to_owned(),
                        count => format!("{count} rows"),
                    },
                    values.join(", ")
                );
            }
        }
        Ok(Vec::from_iter((!missing_indexes.is_empty()).then_some(advice)))
    }

    fn missing_right(&self) -> String {
        let Table { name, role, .. } = self;
        format!("{role} may not read {name}. Run:\n  GRANT SELECT ON {name} TO {role};")
    }

    async fn find(connection: &mut Connection, name: &str) -> anyhow::Result<Table> {
        let name = escape_literal(name);
        let sql = format!(
            "select oid::int8, format('%s.%I', relnamespace::regnamespace, relname) as name, relname as short_name,
                relkind = 'v' as is_view, quote_ident(current_user) as role, format('%I.%s.%I on server %s', current_database(),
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
    /// An index for a view contains that key. A materialized view can have only unique indexes.
    async fn read_key_names(&self, connection: &mut Connection) -> anyhow::Result<Vec<String>> {
        let sql = format!(
            "select attname from (select * from pg_index where indrelid = {} and (indisprimary or indisreplident
                    or indisunique and indpred is null and indexprs is null and (select relkind = 'm' from pg_class where oid = indrelid))
                order by indisreplident and indexrelid::regclass::text !~ '{IDENTITY_INDEX_PREFIX}' desc, indisprimary desc, indexrelid
                limit 1) chosen, generate_series(0, indnkeyatts - 1) n, pg_attribute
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
        ensure!(self.columns.iter().all(|column| column.is_readable), self.missing_right());
        let mut fields = std::mem::take(&mut self.fields);
        fields.retain(|path, _| self.column("", path).is_ok());
        for column in &self.columns {
            // Without a declaration, they would compare as text.
            if let Some(kind @ (FieldType::Datetime | FieldType::Uuid | FieldType::Geo)) =
                column.value_type().field_type()
            {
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
