//! Reads the rows of a table as records: in pages, or by key. Each read is one short transaction, unless the
//! connection holds a snapshot.

use std::cell::Cell;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{Key, Record, Value};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::Vector;
use itertools::Itertools as _;
use postgres_protocol::escape::{escape_identifier, escape_literal};

use crate::connection::{
    Connection, DATA_EXCEPTION, LOCK_NOT_AVAILABLE, RESULT_BYTES_MAX, TextRow, TooLarge, has_sqlstate,
};
use crate::keys::{key_of, split_key};
use crate::table::{Column, Table, TableChanged};
use crate::values::{ValueType, parse_vector};

/// The SQLSTATE of a subquery that returns several rows instead of one.
const CARDINALITY_VIOLATION: &str = "21000";
const FIRST_BATCH_ROWS: usize = 64;
pub(crate) const REPEATED_KEY: &str = "key: several rows have this key, or notations of this UUID";

/// A row of the table.
#[derive(Debug)]
pub struct SourceRow {
    /// A UUID has the notation of the table.
    pub key: Key,
    /// The content of each column, or the reason why the row has no record.
    pub cells: Result<Vec<SourceCell>, String>,
}

/// The content of a column in one row.
#[derive(Debug)]
pub enum SourceCell {
    /// Of a field.
    Value(Value),
    /// Of a vector, or `None` for NULL.
    Vector(Option<Vector>),
}

/// See the module. All reads fail if the table has changed since its description.
#[derive(Debug)]
pub struct TableReader {
    /// The description.
    pub table: Table,
    /// Maximum number of rows of one read.
    pub rows_max: usize,
    /// Follows the size of the rows.
    batch_rows: Cell<usize>,
    key_sql: String,
    /// A table with an index on the key. For a view, it is the root, which can have further keys.
    root_name: String,
    root_key: Vec<String>,
    /// The key, followed by all columns.
    row_sql: String,
}

impl TableReader {
    /// # Errors
    /// If the table has no key.
    pub fn new(table: Table) -> anyhow::Result<TableReader> {
        table.require_key()?;
        let key = table.key.iter().map(|column| format!("{}.{}", table.name, column.quoted())).collect_vec();
        let key_sql = key.join(", ");
        let (root_name, root_key) = match table.root_of_view() {
            Some(root) => {
                let casts = root.columns.iter().zip(&table.key).map(|(name, column)| {
                    format!("{}.{}::{}", root.name, escape_identifier(name), column.sql_type)
                });
                (root.name.clone(), casts.collect())
            }
            None => (table.name.clone(), key),
        };
        let mut values = table.columns.iter().map(|column| {
            if is_read_as_json(column) { format!("to_json({})", column.quoted()) } else { column.quoted() }
        });
        let row_sql = format!("{key_sql}, {}", values.join(", "));
        Ok(TableReader {
            table,
            rows_max: BATCH_MAX,
            batch_rows: Cell::new(FIRST_BATCH_ROWS),
            key_sql,
            root_name,
            root_key,
            row_sql,
        })
    }

    /// Returns the number of selected rows.
    pub async fn count(&self, connection: &mut Connection) -> anyhow::Result<u64> {
        let rows = self.query(connection, &self.select_sql("count(*)", "true")).await?;
        Ok(rows.first().context("the count is missing")?.text(0)?.parse()?)
    }

    /// Returns the next rows in the order of the table's key, and advances `cursor` to the last one. Returns
    /// `None` at the end.
    pub async fn page(
        &self,
        connection: &mut Connection,
        cursor: &mut Option<Key>,
    ) -> anyhow::Result<Option<Vec<SourceRow>>> {
        // For a range of keys, PostgreSQL can evaluate the subqueries of a view completely.
        if self.table.root_of_view().is_none() {
            let sql = self.select_sql(&self.row_sql, &self.page_sql(cursor.as_ref(), self.batch_rows()));
            match self.read_rows(connection, &sql).await {
                Err(error) if is_caused_by_row(&error) => {}
                Err(error) => return Err(error),
                Ok(rows) => {
                    return Ok(rows.last().map(|last| *cursor = Some(last.key.clone())).and(Some(rows)));
                }
            }
        }
        let keys = self.key_page(connection, cursor.as_ref()).await?;
        let (read, rows) = self.lookup(connection, &mut &keys[..]).await?;
        Ok(read.last().map(|last| *cursor = Some(last.clone())).and(Some(rows)))
    }

    /// Lets PostgreSQL store all rows for [`TableReader::held_page`], without keeping a snapshot or a lock.
    /// Unlike pages, this needs no index, and evaluates a view once.
    pub(crate) async fn hold(&self, connection: &mut Connection) -> anyhow::Result<()> {
        let TableReader { row_sql, key_sql, .. } = self;
        let columns =
            format!("{row_sql}, count(*) over (partition by {key_sql}) > 1, not ({key_sql}) is not null");
        self.hold_query(connection, &self.select_sql(&columns, "true")).await
    }

    /// Like [`TableReader::hold`], for the keys in the result of a query. A key without a row has no record.
    pub(crate) async fn hold_keys(&self, connection: &mut Connection, keys_sql: &str) -> anyhow::Result<()> {
        let key = (0..self.table.key.len()).map(|number| format!("k{number}")).join(", ");
        let values = (0..self.table.columns.len()).map(|number| format!("v{number}")).join(", ");
        let rows = self.select_sql(&format!("true, {}", self.row_sql), "true");
        let select = format!(
            "select {key}, {values}, false, is_found is null from ({keys_sql}) wanted({key})
            left join ({rows}) found(is_found, {key}, {values}) using ({key})"
        );
        self.hold_query(connection, &select).await
    }

    async fn hold_query(&self, connection: &mut Connection, select: &str) -> anyhow::Result<()> {
        self.query(connection, &format!("declare held scroll cursor with hold for {select}")).await.map(drop)
    }

    /// Returns the rows after the first `offset` ones, or `None` at the end.
    pub(crate) async fn held_page(
        &self,
        connection: &mut Connection,
        offset: u64,
    ) -> anyhow::Result<Option<Vec<SourceRow>>> {
        loop {
            let count = self.batch_rows();
            match connection.query(&format!("move absolute {offset} in held; fetch {count} from held")).await
            {
                Err(error) if error.is::<TooLarge>() && count > 1 => self.batch_rows.set(count.div_ceil(4)),
                Err(error) if error.is::<TooLarge>() => {
                    let cells = Err(format!("a row with an unknown key: {error}"));
                    return Ok(Some(vec![SourceRow { key: Key::from(""), cells }]));
                }
                rows => return Ok(Some(self.convert(&rows?)?).filter(|rows| !rows.is_empty())),
            }
        }
    }

    /// Ignores the condition, which can fail for a row.
    pub(crate) async fn key_page(
        &self,
        connection: &mut Connection,
        after: Option<&Key>,
    ) -> anyhow::Result<Vec<Key>> {
        let TableReader { root_name, root_key, .. } = self;
        let sql = format!(
            "select {} from {root_name} where {}",
            root_key.join(", "),
            self.page_sql(after, BATCH_MAX)
        );
        let rows = self.query(connection, &sql).await?;
        rows.iter().map(|row| Ok(key_of(&row.cells()?))).collect()
    }

    /// Removes a batch from the start of `keys`, and returns it with those of its rows that exist.
    pub(crate) async fn lookup<'a>(
        &self,
        connection: &mut Connection,
        keys: &mut &'a [Key],
    ) -> anyhow::Result<(&'a [Key], Vec<SourceRow>)> {
        loop {
            let (batch, rest) = keys.split_at(self.batch_rows().min(keys.len()));
            let rows = match (self.read_rows(connection, &self.lookup_sql(batch)).await, batch) {
                (Ok(rows), _) => rows,
                (Err(error), _) if !is_caused_by_row(&error) => {
                    return Err(error);
                }
                (Err(error), []) => return Err(error),
                (Err(error), [key]) => {
                    // Either the row causes the error, or its key does not have the type of the column.
                    let condition = self.key_condition(&self.root_key.join(", "), batch);
                    match connection.query(&format!("select from {} where {condition}", self.root_name)).await
                    {
                        Err(cause) if !has_sqlstate(&cause, DATA_EXCEPTION) => return Err(cause),
                        Ok(rows) if !rows.is_empty() => {
                            vec![SourceRow { key: key.clone(), cells: Err(error.to_string()) }]
                        }
                        _ => Vec::new(),
                    }
                }
                (Err(_), _) => {
                    self.batch_rows.set(batch.len().div_ceil(4));
                    continue;
                }
            };
            *keys = rest;
            return Ok((batch, rows));
        }
    }

    /// Only checks that the table is unchanged. Returns false at once if it is locked.
    pub(crate) async fn check(&self, connection: &mut Connection) -> anyhow::Result<bool> {
        match connection
            .query_once(&format!("set local lock_timeout = 10; {}", self.table.fingerprint_sql))
            .await
        {
            Err(error) if has_sqlstate(&error, LOCK_NOT_AVAILABLE) => Ok(false),
            rows => self.after_fingerprint(rows?).and(Ok(true)),
        }
    }

    fn batch_rows(&self) -> usize {
        self.batch_rows.get().min(self.rows_max)
    }

    fn page_sql(&self, after: Option<&Key>, rows: usize) -> String {
        let start = match after.and_then(|key| self.typed_values(key)) {
            Some(values) => format!("> {values}"),
            None => "is not null".to_owned(),
        };
        // The default order of a type can differ from that of the visible operators.
        let order = self.root_key.iter().map(|column| format!("{column} using <")).join(", ");
        format!("({}) {start} order by {order} limit {rows}", self.root_key.join(", "))
    }

    /// Returns `None` for a key that no row can have.
    fn typed_values(&self, key: &Key) -> Option<String> {
        let columns = &self.table.key;
        let values = Some(split_key(key, columns.len())).filter(|values| values.len() == columns.len())?;
        let casts = columns
            .iter()
            .zip(values)
            .map(|(column, value)| Some(format!("{}::{}", literal(column, &value)?, column.sql_type)));
        Some(format!("({})", casts.collect::<Option<Vec<_>>>()?.join(",")))
    }

    /// Returns the values that the rows of these keys can have, as SQL.
    fn key_values(&self, keys: &[Key]) -> Vec<String> {
        match &self.table.key[..] {
            // A number of 32 digits is also a notation of a UUID.
            [column] if matches!(column.value_type(), ValueType::Text | ValueType::Numeric) => keys
                .iter()
                .flat_map(Key::notations)
                .filter_map(|key| literal(column, &key.to_string()))
                .collect(),
            [column] if column.value_type() != ValueType::Json => {
                keys.iter().filter_map(|key| literal(column, &key.to_string())).collect()
            }
            _ => keys.iter().filter_map(|key| self.typed_values(key)).collect(),
        }
    }

    fn key_condition(&self, key_sql: &str, keys: &[Key]) -> String {
        let list = self.key_values(keys).join(",");
        let keyword = if self.table.key.len() > 1 { "values " } else { "" };
        if list.is_empty() { "false".to_owned() } else { format!("({key_sql}) in ({keyword}{list})") }
    }

    fn lookup_sql(&self, keys: &[Key]) -> String {
        let values = if self.table.has_grouped_link { self.key_values(keys) } else { Vec::new() };
        let list = match &self.table.key[..] {
            _ if values.is_empty() => {
                return self.select_sql(&self.row_sql, &self.key_condition(&self.key_sql, keys));
            }
            [column] => values.iter().map(|value| format!("({value}::{})", column.sql_type)).join(","),
            _ => values.join(","),
        };
        // PostgreSQL passes a single key through a join into a subquery with groups, but not a list of keys.
        let wanted =
            (1..=self.table.key.len()).map(|number| format!("flotilla_keys.column{number}")).join(", ");
        let select = self.select_sql(&self.row_sql, &format!("({}) = ({wanted}) offset 0", self.key_sql));
        format!(
            "select found.* from (select distinct * from (values {list}) list) flotilla_keys, lateral ({select}) found"
        )
    }

    /// `rest` follows the condition of the table.
    fn select_sql(&self, columns: &str, rest: &str) -> String {
        format!("select {columns} from {} where {} and {rest}", self.table.name, self.table.condition)
    }

    async fn read_rows(&self, connection: &mut Connection, sql: &str) -> anyhow::Result<Vec<SourceRow>> {
        self.convert(&self.query(connection, sql).await?)
    }

    fn convert(&self, rows: &[TextRow]) -> anyhow::Result<Vec<SourceRow>> {
        let row_bytes = rows.iter().map(TextRow::bytes).sum::<usize>() / rows.len().max(1);
        self.batch_rows.set((RESULT_BYTES_MAX / 4 / row_bytes.max(1)).clamp(1, 2 * self.batch_rows()));
        let rows = rows.iter().map(|row| {
            let cells = row.cells()?;
            let (key, values) =
                cells.split_at_checked(self.table.key.len()).context("a row lacks its key")?;
            let key = key_of(key);
            // Only a held row has these two marks.
            let cells = match values.get(self.table.columns.len()..) {
                Some([_, Some("t")]) => Err("key: is NULL".to_owned()),
                Some([Some("t"), _]) => Err(REPEATED_KEY.to_owned()),
                _ => self.cells(values),
            };
            Ok(SourceRow { key, cells })
        });
        rows.collect()
    }

    fn cells(&self, texts: &[Option<&str>]) -> Result<Vec<SourceCell>, String> {
        let cells = self.table.columns.iter().zip(texts).map(|(column, text)| {
            let name = &column.name;
            Ok(match (column.form, text) {
                (Some(_), None) => SourceCell::Vector(None),
                (Some(form), Some(text)) => SourceCell::Vector(Some(
                    parse_vector(form, text)
                        .ok_or_else(|| format!("{name}: must be a flat array without NULL"))?,
                )),
                (None, None) => SourceCell::Value(Value::Null),
                (None, Some(text)) => {
                    SourceCell::Value(self.value(column, text).map_err(|reason| format!("{name}: {reason}"))?)
                }
            })
        });
        cells.collect()
    }

    /// Returns the record of a row. Its vectors have the names of their columns.
    pub fn record(&self, key: &Key, cells: Vec<SourceCell>) -> Record {
        let mut record = Record::new(key.canonical());
        for (column, cell) in self.table.columns.iter().zip(cells) {
            match cell {
                SourceCell::Value(value) => drop(record.payload.insert(column.name.clone(), value)),
                SourceCell::Vector(vector) => {
                    record.vectors.extend(vector.map(|vector| (column.name.clone(), vector)))
                }
            }
        }
        record
    }

    fn value(&self, column: &Column, text: &str) -> anyhow::Result<Value> {
        let value_type = column.value_type();
        match value_type.inexact_number(text) {
            // A key is a name rather than an amount, and its column cannot be omitted.
            Some(_) if self.table.key.iter().any(|key| key.name == column.name) => Ok(text.into()),
            // As a text among numbers, it would be missing from ranges and sums without a report.
            Some(number) => {
                bail!(
                    "the number {number:.100} would be rounded; round it, convert it to text, or omit the column"
                )
            }
            None if is_read_as_json(column) => Ok(value_type.parse_json(text)?),
            None => Ok(value_type.parse(text)),
        }
    }

    /// Runs a statement after a check of the fingerprint.
    async fn query(&self, connection: &mut Connection, sql: &str) -> anyhow::Result<Vec<TextRow>> {
        let sql = format!("set transaction read only; {}; {sql}", self.table.fingerprint_sql);
        match connection.query(&sql).await {
            // The statement can name a dropped column, or have a key of a former type.
            Err(error) if has_sqlstate(&error, "") && !has_sqlstate(&error, LOCK_NOT_AVAILABLE) => Err(self
                .check(connection)
                .await
                .err()
                .filter(|cause| cause.is::<TableChanged>())
                .unwrap_or(error)),
            rows => self.after_fingerprint(rows?),
        }
    }

    fn after_fingerprint(&self, rows: Vec<TextRow>) -> anyhow::Result<Vec<TextRow>> {
        let mut rows = rows.into_iter();
        let fingerprint = rows.next().context("the fingerprint is missing")?;
        ensure!(fingerprint.text(0)? == self.table.fingerprint, TableChanged(self.table.name.clone()));
        Ok(rows.collect())
    }
}

fn is_caused_by_row(error: &anyhow::Error) -> bool {
    error.is::<TooLarge>()
        || has_sqlstate(error, DATA_EXCEPTION)
        || has_sqlstate(error, CARDINALITY_VIOLATION)
}

fn is_read_as_json(column: &Column) -> bool {
    column.form.is_none() && (column.is_array || column.value_type() == ValueType::Json)
}

/// Omits most values that the column cannot have, because each one would fail its batch.
fn literal(column: &Column, value: &str) -> Option<String> {
    let is_possible = match column.value_type() {
        ValueType::Integer if !column.is_array => value.parse::<i64>().is_ok(),
        ValueType::Numeric if !column.is_array => value.parse::<f64>().is_ok(),
        ValueType::Uuid if !column.is_array => Key::from(value).uuid().is_some(),
        _ => !value.contains('\0'),
    };
    is_possible.then(|| escape_literal(value))
}
