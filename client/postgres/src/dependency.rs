//! A table that a collection depends on, and the way from a changed row of it to the affected keys.

use anyhow::Context as _;
use flotilla_client::Key;
use flotilla_proto::syncs::parse_lsn;
use itertools::Itertools as _;
use postgres_protocol::escape::escape_literal;

use crate::connection::{Connection, TextRow};
use crate::keys::{key_of, split_key};

/// A table that a view uses twice has two of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Dependency {
    pub(crate) oid: u32,
    /// With its schema, quoted for SQL.
    pub(crate) name: String,
    /// Their old and their new values select the affected keys, so the replica identity must contain them.
    pub(crate) columns: Vec<String>,
    /// `None` if a change of any column counts.
    pub(crate) used_columns: Option<Vec<String>>,
    /// `None` if the values of `columns` are the key.
    pub(crate) lookup: Option<KeyLookup>,
}

/// Joins the tables between a dependency and the key.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct KeyLookup {
    /// The part of the query between `select` and `in`.
    pub sql: String,
    /// Those of the values.
    pub types: Vec<String>,
    /// The number of tables in the query.
    pub depth: usize,
}

/// All commits that an earlier statement has seen lie before this position.
const HORIZON_SQL: &str = "select pg_current_wal_insert_lsn()";

impl KeyLookup {
    /// Returns the keys with repetitions, and a position after all commits that the lookup has seen. Returns
    /// `None` for more than `keys_max` keys.
    pub async fn find(
        &self,
        connection: &mut Connection,
        values: &[Key],
        keys_max: usize,
    ) -> anyhow::Result<Option<(Vec<Key>, u64)>> {
        let sql = format!("select {} limit {}; {HORIZON_SQL}", self.query(values), keys_max + 1);
        let mut rows = connection.query(&sql).await?;
        let horizon = horizon_in(rows.pop())?;
        Ok((rows.len() <= keys_max).then_some((keys_in(&rows)?, horizon)))
    }

    /// Includes repetitions.
    pub async fn count(&self, connection: &mut Connection, values: &[Key]) -> anyhow::Result<u64> {
        let count = connection
            .query_text(&format!("select count(*) from (select {}) keys", self.query(values)))
            .await?;
        Ok(count.unwrap_or_default().parse()?)
    }

    pub fn distinct_keys_sql(&self, values: &[Key]) -> String {
        format!("select distinct {}", self.query(values))
    }

    /// Stores any number of keys in PostgreSQL for [`KeyLookup::fetch`], without keeping a snapshot or a
    /// lock. Returns the position, like [`KeyLookup::find`].
    pub async fn hold(&self, connection: &mut Connection, values: &[Key]) -> anyhow::Result<u64> {
        let select = self.distinct_keys_sql(values);
        connection.query(&format!("declare keys no scroll cursor with hold for {select} order by 1")).await?;
        KeyLookup::horizon(connection).await
    }

    /// Returns `None` at the end.
    pub async fn fetch(connection: &mut Connection, count: usize) -> anyhow::Result<Option<Vec<Key>>> {
        let keys = keys_in(&connection.query(&format!("fetch {count} from keys")).await?)?;
        Ok(Some(keys).filter(|keys| !keys.is_empty()))
    }

    pub async fn horizon(connection: &mut Connection) -> anyhow::Result<u64> {
        horizon_in(connection.query(HORIZON_SQL).await?.pop())
    }

    fn query(&self, values: &[Key]) -> String {
        let mut rows = values.iter().map(|value| {
            let texts = split_key(value, self.types.len());
            let mut casts =
                texts.iter().zip(&self.types).map(|(text, kind)| format!("{}::{kind}", escape_literal(text)));
            format!("({})", casts.join(","))
        });
        let keyword = if self.types.len() > 1 { "values " } else { "" };
        format!("{} in ({keyword}{})", self.sql, rows.join(","))
    }
}

fn keys_in(rows: &[TextRow]) -> anyhow::Result<Vec<Key>> {
    rows.iter().map(|row| Ok(key_of(&row.cells()?))).collect()
}

fn horizon_in(row: Option<TextRow>) -> anyhow::Result<u64> {
    row.and_then(|row| parse_lsn(row.text(0).ok()?)).context("the position is missing")
}
