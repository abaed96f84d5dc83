//! Gives `migrate` of the Python package the first copy of a sync, from one snapshot and without a slot.
//!
//! The first line of the output is the schema. Each line `[CURSOR, LIMIT]` of the input requests one page.

use std::io::Write as _;

use anyhow::anyhow;
use flotilla_client::Key;
use flotilla_postgres::{Connection, Table, TableReader};
use flotilla_proto::v1;
use serde_json::{Map, Value, json};

use crate::json::record_to;
use crate::terminal;

pub(super) async fn serve(source: &str, table: String, key: Option<String>) -> anyhow::Result<()> {
    let mut connection = Connection::open(source).await?;
    // Like a poll, a single copy can read any view.
    let options = v1::SyncTable { table, key: Vec::from_iter(key), every_seconds: 1, ..Default::default() };
    let mut reader = TableReader::new(Table::describe(&mut connection, &options, "").await?)?;
    if options.key.is_empty() {
        // The pages would skip rows if the key that a view has inherited were repeated.
        reader.table.check_before_copy(&mut connection).await?;
    }
    connection.begin_snapshot().await?;
    writeln!(terminal::stdout(), "{}", schema(&reader.table, reader.count(&mut connection).await?))?;
    for line in std::io::stdin().lines() {
        let (cursor, limit): (Option<String>, usize) = serde_json::from_str(&line?)?;
        let mut cursor = cursor.map(Key::from);
        reader.rows_max = limit.max(1);
        let rows = reader.page(&mut connection, &mut cursor).await?;
        let next = cursor.filter(|_| rows.is_some()).map(|key| key.to_string());
        let mut records = Vec::new();
        for row in rows.unwrap_or_default() {
            let cells = row.cells.map_err(|reason| anyhow!("record {}: {reason}", row.key))?;
            records.push(record_to(&reader.record(&row.key, cells)));
        }
        writeln!(terminal::stdout(), "{}", json!({"records": records, "next": next}))?;
    }
    Ok(())
}

fn schema(table: &Table, rows: u64) -> Value {
    let vectors = table.columns.iter().filter_map(|column| {
        let form = column.form?;
        let vector = json!({
            "kind": form.name(), "datatype": form.datatype().to_string(), "dims": (column.dims > 0).then_some(column.dims),
            "distance": column.distance().map(|distance| distance.to_string()), "metrics": column.metrics,
        });
        Some((column.name.clone(), vector))
    });
    let fields = table.fields.iter().map(|(path, kind)| (path.clone(), json!(kind.name())));
    json!({"vectors": Map::from_iter(vectors), "fields": Map::from_iter(fields), "notes": table.notes, "rows": rows})
}
