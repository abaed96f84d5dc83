//! `flotilla import --dry-run`: shows the collection schema and the invalid rows without writing anything.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::atomic::Ordering;

use anyhow::Context as _;
use flotilla_model::schema::{CollectionSpec, FieldType};
use itertools::Itertools as _;
use serde_json::json;

use super::batch::RejectedRow;
use super::preview::Columns;
use super::send::reject_invalid_records;
use super::{PreparedImport, derived_vectors};
use crate::output;
use crate::progress::Progress;
use crate::table::{Align, Table};
use crate::terminal;

/// Maximum number of invalid rows to show.
const SHOWN_MAX: usize = 10;

/// Formats the declared fields of a collection and their types as a table. Returns an empty text if there are
/// none.
pub fn fields_table(fields: &BTreeMap<String, FieldType>) -> String {
    if fields.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&[("field", Align::Left, 60), ("type", Align::Left, 40)]);
    fields.iter().for_each(|(path, kind)| table.row([path.clone(), kind.name()]));
    table.render()
}

/// Result of a dry run.
#[derive(Debug, Default)]
struct DryRunReport {
    rows: u64,
    rejected: u64,
    /// Number of records without a vector, if the collection has vectors.
    without_vector: u64,
    first: Vec<RejectedRow>,
}

/// Reads all batches, checks each record against the collection schema, and prints the result. For
/// the console, it is only JSON, and contains the columns.
pub(super) fn run(prepared: PreparedImport, is_new: bool, is_for_console: bool) -> anyhow::Result<()> {
    let PreparedImport { mut batches, spec, total, name, columns: order, .. } = prepared;
    let mut columns = Columns::default();
    let progress = Progress::new("dry run", total);
    let mut report = DryRunReport::default();
    while let Some(batch) = batches.next_batch().with_context(|| name.clone())? {
        progress.advance(batch.rows.end - batch.rows.start);
        for record in batch.records.iter().filter(|_| is_for_console) {
            columns.add(record, &spec);
        }
        report.add(reject_invalid_records(&spec, batch));
    }
    progress.finish();
    if derived_vectors::supplied(&spec).next().is_some() {
        report.without_vector = batches.without_vector.load(Ordering::Relaxed);
    }
    let mut out = terminal::stdout();
    if is_for_console {
        let rejects = report
            .first
            .iter()
            .map(|row| json!({"line": row.place.line, "row": row.place.row, "reason": row.reason}));
        let preview = json!({
            "columns": columns.to_json(&spec, &order),
            "records": report.rows - report.rejected,
            "rejected": report.rejected,
            "rejects": rejects.collect_vec(),
            "has_keys": batches.whole || batches.removes_key,
            "has_schema": batches.records.collection().is_some(),
            "vectors": spec.vectors.keys().collect_vec(),
            "without_vector": report.without_vector,
        });
        return Ok(writeln!(out, "{preview}")?);
    }
    Ok(out.write_all(report.to_text(&spec, is_new).as_bytes())?)
}

impl DryRunReport {
    fn add(&mut self, batch: super::batch::Batch) {
        self.rows += batch.rows.end - batch.rows.start;
        self.rejected += batch.rejects.len() as u64;
        let remaining = SHOWN_MAX.saturating_sub(self.first.len());
        self.first.extend(batch.rejects.into_iter().sorted_by_key(|reject| reject.place.row).take(remaining));
    }

    fn to_text(&self, spec: &CollectionSpec, is_new: bool) -> String {
        let state = if is_new { "would be created" } else { "already exists" };
        let fields = output::counted(spec.fields.len() as u64, "declared field");
        let mut text =
            format!("collection `{}` {state}: {fields}\n{}", spec.name, fields_table(&spec.fields));
        for (name, vector) in &spec.vectors {
            let content = match spec.embeddings.get(name) {
                Some(embedding) => {
                    format!("derived from {} by {}", embedding.fields.join(", "), embedding.model)
                }
                None => format!("{} dimensions", vector.dims),
            };
            text.push_str(&format!("vector `{name}`: {content}, {:?}, {:?}\n", vector.form, vector.distance));
        }
        for reject in &self.first {
            text.push_str(&format!("would be rejected, {}: {}\n", reject.place, reject.reason));
        }
        let mut line =
            json!({"dry_run": true, "records": self.rows - self.rejected, "rejected": self.rejected});
        if self.without_vector > 0 {
            line["without_vector"] = self.without_vector.into();
        }
        text.push_str(&format!("{line}\n"));
        text
    }
}

#[cfg(test)]
mod tests {

    use super::super::batches::Batches;
    use super::*;

    #[test]
    fn report_shows_schema_and_rejected_rows() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.csv");
        std::fs::write(&path, "id,cpu\n1,2\n2\n3,4\n").unwrap();
        let mut batches = Batches::new(
            flotilla_formats::read::input::open_records(&path).unwrap(),
            None,
            Some("id".into()),
            10,
        );
        let fields = [("cpu".to_owned(), FieldType::Integer)].into();
        let spec = CollectionSpec { name: "vms".into(), fields, ..CollectionSpec::default() };
        let mut report = DryRunReport::default();
        while let Some(batch) = batches.next_batch().unwrap() {
            report.add(reject_invalid_records(&spec, batch));
        }
        let expected = "collection `vms` would be created: 1 declared field\n  field  type\n  ─────  ───────\n  \
                        cpu    integer\nwould be rejected, line 3: 1 cells, but the header has 2\n\
                        {\"dry_run\":true,\"records\":2,\"rejected\":1}\n";
        assert_eq!(report.to_text(&spec, true), expected);
    }
}
