//! Formats results as tables or JSON, including their coverage.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};

use clap::{Args, ValueEnum};
use flotilla_model::record::{Record, Value};
use flotilla_proto::v1::{Coverage, PartitionPlan, TextPlan};
use itertools::Itertools as _;
use serde_json::json;

use crate::cells::{cell, value_at};
use crate::datetime;
use crate::table::{Align, ItemTable, Table};
use crate::terminal;

/// Maximum number of payload columns next to key and score.
const COLUMNS_MAX: usize = 6;
const CELL_WIDTH: usize = 36;

/// Output format
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Aligned columns
    Table,
    /// One JSON document
    Json,
}

/// Format of the summary of commands without a table
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SummaryFormat {
    /// One JSON document on the last line
    Json,
}

/// The option `--output` of commands that always print a JSON summary. Scripts can thus use it with every
/// command.
#[derive(Args, Clone, Copy, Debug)]
pub struct SummaryArgs {
    /// Format of the summary
    #[arg(long, value_enum, default_value = "json")]
    pub output: SummaryFormat,
}

/// Prints the result of a command.
pub fn print(format: OutputFormat, text: &str, document: &serde_json::Value) -> anyhow::Result<()> {
    print_lines(format, &format!("{text}\n"), document)
}

/// Like [`print()`], for a text that ends with a line break, such as a table.
pub fn print_lines(format: OutputFormat, text: &str, document: &serde_json::Value) -> anyhow::Result<()> {
    let mut out = terminal::stdout();
    match format {
        OutputFormat::Table => out.write_all(text.as_bytes())?,
        OutputFormat::Json => writeln!(out, "{document}")?,
    }
    Ok(())
}

/// Formats an optional value for a table.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns the word that selects `value` on the command line.
pub fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Returns whether standard output is a file or a pipe. Limits that only keep a terminal readable do not
/// apply then.
pub fn is_redirected() -> bool {
    !std::io::stdout().is_terminal()
}

/// Formats a number with its noun in the singular or plural.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a number with commas between groups of three digits.
pub fn thousands(count: u64) -> String {
    indicatif::HumanCount(count).to_string()
}

/// Formats milliseconds since 1970 in UTC.
pub fn time_text(time_ms: u64) -> String {
    i64::try_from(time_ms).ok().and_then(|ms| datetime::rfc3339(ms.checked_mul(1_000)?)).unwrap_or_default()
}

/// Formats a size with a decimal unit.
pub fn size_text(bytes: u64) -> String {
    let unit = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")]
        .into_iter()
        .find(|(size, _)| bytes as f64 >= *size);
    unit.map_or_else(|| format!("{bytes} B"), |(size, unit)| format!("{:.1} {unit}", bytes as f64 / size))
}

/// Formats records and their optional scores as a table. If `fields` is empty, shows the first few payload
/// fields. Missing values appear as a dash.
pub fn records_table<'a>(
    rows: impl Iterator<Item = (&'a Record, Option<f32>)> + Clone,
    fields: &[&str],
) -> String {
    records_table_with_placeholder(rows, fields, "–")
}

/// Like [`records_table`], with another placeholder for missing values.
pub fn records_table_with_placeholder<'a>(
    rows: impl Iterator<Item = (&'a Record, Option<f32>)> + Clone,
    fields: &[&str],
    placeholder: &str,
) -> String {
    let fields = if fields.is_empty() { first_fields(rows.clone()) } else { fields.to_vec() };
    let has_scores = rows.clone().any(|(_, score)| score.is_some());
    let mut columns = vec![("key", Align::Left, CELL_WIDTH)];
    if has_scores {
        columns.insert(0, ("score", Align::Right, 12));
    }
    columns.extend(fields.iter().map(|field| (*field, alignment(rows.clone(), field), CELL_WIDTH)));
    let mut table = Table::new(&columns);
    for (record, score) in rows {
        let score = score.map(|score| format!("{score:.4}"));
        let key = record.key.to_string();
        let cells =
            fields.iter().map(|field| format_cell(value_at(&record.payload, field).as_ref(), placeholder));
        table.row(score.into_iter().chain([key]).chain(cells));
    }
    table.render()
}

fn first_fields<'a>(rows: impl Iterator<Item = (&'a Record, Option<f32>)>) -> Vec<&'a str> {
    let fields =
        rows.flat_map(|(record, _)| &record.payload).filter(|(_, value)| !matches!(value, Value::Map(_)));
    fields.map(|(name, _)| name.as_str()).unique().take(COLUMNS_MAX).collect()
}

/// Counts the fields that a table without selected fields omits. Returns `None` if it shows all.
pub fn omitted_fields<'a>(records: impl Iterator<Item = &'a Record> + Clone) -> Option<String> {
    let shown = first_fields(records.clone().map(|record| (record, None))).len();
    let names: BTreeSet<&String> = records.flat_map(|record| record.payload.keys()).collect();
    match names.len().saturating_sub(shown) {
        0 => None,
        1 => Some("1 field is not shown".to_owned()),
        count => Some(format!("{count} fields are not shown")),
    }
}

fn alignment<'a>(rows: impl Iterator<Item = (&'a Record, Option<f32>)>, field: &str) -> Align {
    let mut values = rows.filter_map(|(record, _)| value_at(&record.payload, field)).peekable();
    let is_numeric = values.peek().is_some()
        && values.all(|v| matches!(v, Value::Int(_) | Value::Unsigned(_) | Value::Float(_)));
    if is_numeric { Align::Right } else { Align::Left }
}

fn format_cell(value: Option<&Value>, placeholder: &str) -> String {
    match value {
        Some(Value::List(items)) => items.iter().map(|item| format_cell(Some(item), placeholder)).join(", "),
        other => other.and_then(cell).unwrap_or_else(|| placeholder.to_owned()),
    }
}

/// Formats how many partitions responded.
pub fn format_coverage(coverage: &Coverage) -> String {
    let missing = format_missing_partitions(coverage).map(|text| format!("; {text}")).unwrap_or_default();
    format!("{} of {} partitions answered{missing}", coverage.partitions_answered, coverage.partitions_total)
}

/// Returns the warnings of the server, each as a line that starts with `warning: `.
pub fn warning_lines(coverage: &Coverage) -> String {
    coverage.warnings.iter().map(|warning| format!("warning: {}\n", one_line(warning))).collect()
}

/// Lists the partitions that did not respond and why, or returns `None` if all did.
pub fn format_missing_partitions(coverage: &Coverage) -> Option<String> {
    let reasons =
        coverage.missing.iter().map(|m| format!("partition {} is missing: {}", m.partition, m.reason));
    (!coverage.missing.is_empty()).then(|| reasons.collect::<Vec<_>>().join("; "))
}

/// Converts the coverage to JSON.
pub fn coverage_json(coverage: &Coverage) -> serde_json::Value {
    let indexes = coverage
        .indexes
        .iter()
        .map(|index| json!({"partition": index.partition, "log_index": index.log_index}));
    let mut json = json!({
        "partitions_total": coverage.partitions_total,
        "partitions_answered": coverage.partitions_answered,
        "indexes": indexes.collect::<Vec<_>>(),
        "missing": coverage.missing.iter().map(|m| json!({"partition": m.partition, "reason": m.reason})).collect::<Vec<_>>(),
    });
    if !coverage.warnings.is_empty() {
        json["warnings"] = coverage.warnings.clone().into();
    }
    json
}

/// Lists the log index of each partition that responded, and the error of each partition that did not.
pub fn coverage_table(coverage: &Coverage) -> String {
    let mut columns = ["partition", "node", "log index"].map(|name| (name, Align::Right, 20)).to_vec();
    columns.push(("missing", Align::Left, 80));
    let mut table = Table::new(&columns);
    for index in &coverage.indexes {
        table.row([index.partition, index.node, index.log_index].map(|number| number.to_string()));
    }
    for missing in &coverage.missing {
        table.row([missing.partition.to_string(), String::new(), String::new(), missing.reason.clone()]);
    }
    table.render()
}

/// Formats the execution statistics of a search, one row per partition.
pub fn plans_table(plans: &[PartitionPlan]) -> String {
    let mut table = ItemTable::new(plans)
        .right("partition", 20, |plan| plan.partition)
        .left("plan", 60, |plan| &plan.plan)
        .right("segments", 12, |plan| plan.segments)
        .right("rounds", 12, |plan| plan.rounds)
        .right("ef", 12, |plan| plan.ef)
        .right("visited", 12, |plan| plan.visited)
        .right("distances", 12, |plan| plan.distances)
        .right("unindexed", 12, |plan| plan.unindexed)
        .right("matches", 12, |plan| plan.matches.map_or("–".to_owned(), |matches| matches.to_string()))
        .right("wait ms", 12, |plan| format_ms(plan.waited_micros))
        .right("ms", 12, |plan| format_ms(plan.micros))
        .right("cached", 12, |plan| if plan.cached { "yes" } else { "no" });
    if plans.iter().any(|plan| !plan.device.is_empty()) {
        table = table.left("device", 60, |plan| &plan.device);
    }
    table.render()
}

fn format_ms(micros: u64) -> String {
    format!("{:.3}", micros as f64 / 1e3)
}

/// Returns the plan of a partition as JSON.
pub fn plan_json(plan: &PartitionPlan) -> serde_json::Value {
    json!({
        "partition": plan.partition, "plan": plan.plan, "segments": plan.segments, "rounds": plan.rounds,
        "ef": plan.ef, "visited": plan.visited, "distances": plan.distances, "unindexed": plan.unindexed,
        "matches": plan.matches, "waited_ms": plan.waited_micros as f64 / 1e3,
        "ms": plan.micros as f64 / 1e3, "cached": plan.cached, "device": plan.device,
    })
}

/// Formats the word weights of a text query.
pub fn words_table(plan: &TextPlan) -> String {
    let table = ItemTable::new(&plan.words)
        .left("word", CELL_WIDTH, |word| &word.word)
        .right("variants", 12, |word| word.matching_words)
        .right("records", 20, |word| word.records)
        .right("weight", 12, |word| format!("{:.4}", word.weight));
    let note = if plan.truncated { "; some words have more variants than were searched" } else { "" };
    let summary = format!("{} records with {:.1} words on average{note}", plan.records, plan.mean_length);
    format!("{}{summary}\n", table.render())
}

/// Converts the word weights to JSON.
pub fn words_json(plan: &TextPlan) -> serde_json::Value {
    let words = plan.words.iter().map(|word| {
        json!({"word": word.word, "matching_words": word.matching_words, "records": word.records, "weight": word.weight})
    });
    json!({
        "records": plan.records,
        "mean_length": plan.mean_length,
        "truncated": plan.truncated,
        "words": words.collect::<Vec<_>>(),
    })
}

/// Replaces control characters, such as line breaks, with spaces.
pub fn one_line(text: &str) -> String {
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Payload;

    use super::*;

    #[test]
    fn records_table_shows_first_fields() {
        let inner = Value::Map(Payload::from([("gb".to_owned(), 5.into())]));
        let mut a = Record::new("a").field("name", "web").field("cpu", 8);
        a.payload.insert("disk".to_owned(), inner);
        let b = Record::new(7).field("cpu", 16);
        let rows = [(&a, Some(0.5_f32)), (&b, Some(0.25))];
        assert_eq!(
            records_table(rows.into_iter(), &[]),
            concat!(
                "   score  key  cpu  name\n",
                "  ──────  ───  ───  ────\n",
                "  0.5000  a      8  web\n",
                "  0.2500  7     16  –\n"
            )
        );
        assert_eq!(omitted_fields([&a, &b].into_iter()).as_deref(), Some("1 field is not shown"), "disk");
        assert_eq!(omitted_fields([&b].into_iter()), None);
        let nested = records_table(rows.map(|(record, _)| (record, None)).into_iter(), &["disk.gb"]);
        assert_eq!(nested, "  key  disk.gb\n  ───  ───────\n  a          5\n  7          –\n");
    }
}
