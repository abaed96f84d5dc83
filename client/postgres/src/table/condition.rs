//! The checks of a condition that its parse tree does not allow.

use anyhow::ensure;

use super::joins::RELATIVE_TIMES;
use crate::connection::{Connection, has_sqlstate};

const INVALID_DATETIME_FORMAT: &str = "22007";

/// Checks that the text is one valid expression. `table` is quoted for SQL.
pub(super) async fn check(connection: &mut Connection, table: &str, condition: &str) -> anyhow::Result<()> {
    ensure!(!condition.contains(';'), "must be one condition without `;`; write that as chr(59)");
    connection.query(&probe_sql(table, condition)).await.map(drop)
}

/// Describes a time such as `'today'`, which PostgreSQL converts to a constant whenever it parses a query.
pub(super) async fn find_relative_time(
    connection: &mut Connection,
    table: &str,
    condition: &str,
) -> anyhow::Result<Option<String>> {
    let lowercase = condition.to_ascii_lowercase();
    for word in RELATIVE_TIMES {
        for (start, _) in lowercase.match_indices(word) {
            // The word can also be an ordinary text or a name. Only as a time does a typo cause this error.
            let misspelled = format!("{}x{}", &condition[..start], &condition[start..]);
            match connection.query(&probe_sql(table, &misspelled)).await {
                Err(error) if has_sqlstate(&error, INVALID_DATETIME_FORMAT) => {
                    return Ok(Some(format!("the time '{word}'")));
                }
                Err(error) if !has_sqlstate(&error, "") => return Err(error),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// Only a single expression is valid within both kinds of brackets, unlike `a) or (b`.
fn probe_sql(table: &str, condition: &str) -> String {
    format!(
        "set transaction read only; select array[{condition}\n] from {table} where ({condition}\n) limit 0"
    )
}
