//! Reads the rows of a table as records: in pages, or by key. Each read is one short transaction, unless the
//! connection holds a snapshot.

use std::cell::Cell;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{Key, Record, Value};
use flotilla_model::limits::BATCH_MAX;
use itertools::Itertools as _;
use postgres_protocol::escape::escape_literal;

use crate::connection::{Connection, LOCK_NOT_AVAILABLE, RESULT_BYTES_MAX, TextRow, TooLarge, has_sqlstate};
use crate::keys::{join_key, split_key};
use crate::table::{Column, Table};
use crate::values::{ValueType, parse_vector};

/// The class of the SQLSTATEs of invalid values.
const DATA_EXCEPTION: &str = "22";
const FIRST_BATCH_ROWS: usize = 64;

/// The table differs from its description.
#[derive(Debug, thiserror::Error)]
#[error("{0} or its schema has changed meanwhile")]
pub(crate) struct TableChanged(pub String);

/// A row of the table.
#[derive(Debug)]
pub struct SourceRow {
    /// A UUID has the notation of the table.
    pub key: Key,
    /// The record, or the reason why the row has none.
    pub record: Result<Record, String>,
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
    /// The key, followed by all columns.
    row_sql: String,
}

impl TableReader {
    /// # Errors
    /// If the table has no key.
    pub fn new(table: Table) -> anyhow::Result<TableReader> {
        ensure!(
            !table.key.is_empty(),
            "key: must name a unique column, because {} has no primary key",
            table.name
        );
        let key_sql = table.key.iter().map(|column| format!("{}.{}", table.name, column.quoted())).join(", ");
        let mut values = table.columns.iter().map(|column| {
            if is_read_as_json(column) { format!("to_json({})", column.quoted()) } else { column.quoted() }
        });
        let row_sql = format!("{key_sql}, {}", values.join(", "));
        Ok(TableReader {
            table,
            rows_max: BATCH_MAX,
            batch_rows: Cell::new(FIRST_BATCH_ROWS),
            key_sql,
            row_sql,
        })
    }

    /// Returns the number of selected rows.
    pub async fn count(&self, connection: &mut Connection) -> anyhow::Result<u64> {
        let rows = self.select(connection, "count(*)", &self.table.condition).await?;
        Ok(rows.first().context("the count is missing")?.text(0)?.parse()?)
    }

    /// Returns the next rows in the order of the table's key, and advances `cursor` to the last one. Returns
    /// `None` at the end.
    pub async fn page(
        &self,
        connection: &mut Connection,
        cursor: &mut Option<Key>,
    ) -> anyhow::Result<Option<Vec<SourceRow>>> {
        match self.read_rows(connection, &self.page_sql(cursor.as_ref(), self.batch_rows())).await {
            Err(error) if is_caused_by_row(&error) => {
                let keys = self.key_page(connection, cursor.as_ref()).await?;
                let (read, rows) = self.lookup(connection, &mut &keys[..]).await?;
                Ok(read.last().map(|last| *cursor = Some(last.clone())).and(Some(rows)))
            }
            Err(error) => Err(error),
            Ok(rows) => Ok(rows.last().map(|last| *cursor = Some(last.key.clone())).and(Some(rows))),
        }
    }

    /// Ignores the condition, which can fail for a row.
    pub(crate) async fn key_page(
        &self,
        connection: &mut Connection,
        after: Option<&Key>,
    ) -> anyhow::Result<Vec<Key>> {
        let rows = self.select(connection, &self.key_sql, &self.page_sql(after, BATCH_MAX)).await?;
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
            let condition = self.lookup_sql(batch);
            let rows = match (self.read_rows(connection, &condition).await, batch) {
                (Ok(rows), _) => rows,
                (Err(error), _) if !is_caused_by_row(&error) => {
                    return Err(error);
                }
                (Err(error), []) => return Err(error),
                (Err(error), [key]) => {
                    // Either the row causes the error, or its key does not have the type of the column.
                    match connection
                        .query(&format!("select from {} where {condition}", self.table.name))
                        .await
                    {
                        Err(cause) if !has_sqlstate(&cause, DATA_EXCEPTION) => return Err(cause),
                        Ok(rows) if !rows.is_empty() => {
                            vec![SourceRow { key: key.clone(), record: Err(error.to_string()) }]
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
        let order = self
            .table
            .key
            .iter()
            .map(|column| format!("{}.{} using <", self.table.name, column.quoted()))
            .join(", ");
        format!("({}) {start} order by {order} limit {rows}", self.key_sql)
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

    fn lookup_sql(&self, keys: &[Key]) -> String {
        let list = match &self.table.key[..] {
            // A number of 32 digits is also a notation of a UUID.
            [column] if matches!(column.value_type(), ValueType::Text | ValueType::Numeric) => keys
                .iter()
                .flat_map(Key::notations)
                .filter_map(|key| literal(column, &key.to_string()))
                .join(","),
            [column] if column.value_type() != ValueType::Json => {
                keys.iter().filter_map(|key| literal(column, &key.to_string())).join(",")
            }
            _ => keys.iter().filter_map(|key| self.typed_values(key)).join(","),
        };
        let keyword = if self.table.key.len() > 1 { "values " } else { "" };
        if list.is_empty() { "false".to_owned() } else { format!("({}) in ({keyword}{list})", self.key_sql) }
    }

    async fn read_rows(&self, connection: &mut Connection, rest: &str) -> anyhow::Result<Vec<SourceRow>> {
        let rows =
            self.select(connection, &self.row_sql, &format!("{} and {rest}", self.table.condition)).await?;
        let row_bytes = rows.iter().map(TextRow::bytes).sum::<usize>() / rows.len().max(1);
        self.batch_rows.set((RESULT_BYTES_MAX / 4 / row_bytes.max(1)).clamp(1, 2 * self.batch_rows()));
        let rows = rows.iter().map(|row| {
            let cells = row.cells()?;
            let (key, values) =
                cells.split_at_checked(self.table.key.len()).context("a row lacks its key")?;
            let key = key_of(key);
            Ok(SourceRow { record: self.record(key.canonical(), values), key })
        });
        rows.collect()
    }

    fn record(&self, key: Key, values: &[Option<&str>]) -> Result<Record, String> {
        let mut record = Record::new(key);
        for (column, text) in self.table.columns.iter().zip(values) {
            let name = column.name.clone();
            let value = match (column.form, text) {
                (Some(_), None) => continue,
                (Some(form), Some(text)) => {
                    let vector = parse_vector(form, text)
                        .ok_or_else(|| format!("{name}: must be a flat array without NULL"))?;
                    record.vectors.insert(name, vector);
                    continue;
                }
                (None, None) => Value::Null,
                (None, Some(text)) => {
                    self.value(column, text).map_err(|reason| format!("{name}: {reason}"))?
                }
            };
            record.payload.insert(name, value);
        }
        Ok(record)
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

    /// `rest` follows the word `where`.
    async fn select(
        &self,
        connection: &mut Connection,
        columns: &str,
        rest: &str,
    ) -> anyhow::Result<Vec<TextRow>> {
        let Table { name, fingerprint_sql, .. } = &self.table;
        let sql = format!(
            "set transaction read only; {fingerprint_sql}; select {columns} from {name} where {rest}"
        );
        match connection.query(&sql).await {
            // The statement can name a dropped column, or have a key of a former type.
            Err(error) if has_sqlstate(&error, "") => Err(self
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
    error.is::<TooLarge>() || has_sqlstate(error, DATA_EXCEPTION)
}

fn is_read_as_json(column: &Column) -> bool {
    column.form.is_none() && (column.is_array || column.value_type() == ValueType::Json)
}

fn key_of(cells: &[Option<&str>]) -> Key {
    join_key(&cells.iter().map(|cell| cell.unwrap_or_default()).collect_vec())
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
