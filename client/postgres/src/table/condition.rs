//! Checks that a condition depends only on its row. The stream names only written rows, so a sync would miss
//! a row that starts or ceases to match for another reason.

use anyhow::{Context as _, bail, ensure};
use itertools::Itertools as _;

use crate::connection::{Connection, has_sqlstate};

const INVALID_DATETIME_FORMAT: &str = "22007";
/// PostgreSQL converts these texts to constants whenever it parses a query.
const RELATIVE_TIMES: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];
/// The OIDs of `date`, `time`, `timestamp`, `timestamptz` and `timetz`.
const TIME_TYPES: [&str; 5] = ["1082", "1083", "1114", "1184", "1266"];

/// `table` is quoted for SQL.
pub(super) async fn check(connection: &mut Connection, table: &str, condition: &str) -> anyhow::Result<()> {
    ensure!(!condition.contains(';'), "must be one condition without `;`; write that as chr(59)");
    if let Some(part) = find_outside_input(connection, table, condition).await? {
        bail!(
            "must depend only on the row, but contains {part}, which can change without a write to the row. \
             Store the result in a column, or copy all rows and filter the searches"
        );
    }
    Ok(())
}

/// Describes a part of the condition that the row does not determine.
async fn find_outside_input(
    connection: &mut Connection,
    table: &str,
    condition: &str,
) -> anyhow::Result<Option<String>> {
    // Unlike the text, the tree contains the functions behind operators, casts and overloaded names.
    let tree = connection.parse_tree(&probe_sql(table, condition)).await?;
    let mut functions: Vec<u32> = Vec::new();
    let mut has_cast_to_time = false;
    for (label, value) in tree.split_whitespace().tuple_windows() {
        match label.trim_start_matches('(') {
            "{SUBLINK" => return Ok(Some("a subquery".to_owned())),
            "{SQLVALUEFUNCTION" => return Ok(Some("the current time, role or schema".to_owned())),
            ":varattno" if value.starts_with('-') => return Ok(Some("a system column".to_owned())),
            ":funcid" | ":opfuncid" => functions.push(value.parse().context("invalid parse tree")?),
            ":resulttype" => has_cast_to_time |= TIME_TYPES.contains(&value),
            _ => {}
        }
    }
    let sql = include_str!("functions.sql").replace("$1", &format!("'{{{}}}'", functions.iter().join(",")));
    if let Some(function) = connection.query_text(&sql).await? {
        return Ok(Some(format!("the function {function}")));
    }
    let lowercase = condition.to_ascii_lowercase();
    for word in RELATIVE_TIMES {
        // PostgreSQL converts `'now'::text::date` only when it reads a row.
        if has_cast_to_time && lowercase.contains(&format!("'{word}'")) {
            return Ok(Some(format!("the time '{word}'")));
        }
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
