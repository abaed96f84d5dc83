//! `flotilla aggregate`: computes metrics over records and over groups of records.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::str::FromStr;
use std::time::Instant;

use anyhow::ensure;
use clap::Args;
use flotilla_client::{Aggregate, AggregateResult, Aggregation, AggregationResult, Unit};
use flotilla_model::filter::Filter;
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::record::Value;

use crate::output::{self, OutputFormat};
use crate::read_args::{self, ReadArgs};
use crate::table::{Align, Table};
use crate::target::{self, Target};
use crate::{field_arg, filter_arg, json};

mod group_metric;
mod json_output;
mod omitted_records;
mod similar_field;

use group_metric::{GroupOrder, Having};
use json_output::document;
use omitted_records::OmittedRecords;
use similar_field::with_similar_field;

/// Maximum number of nested groupings.
const LEVELS_MAX: usize = 2;
/// Default number of groups in a terminal.
const TERMINAL_LIMIT: u32 = 10;
const CELL_WIDTH: usize = 36;
/// Maximum number of decimal places of a metric in a table.
const PLACES_MAX: usize = 4;
/// Aggregation name of a grouping in the request.
const GROUPS_NAME: &str = "groups";

/// Arguments of `flotilla aggregate`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla aggregate --collection vms --by owner --avg cpu --sum memory_gb
  flotilla aggregate --collection vms --filter 'power_state = \"on\"' --stats cpu --percentiles memory_gb
  flotilla aggregate --collection vms --by name:prefix=1 --avg cpu --order value --limit 30
  flotilla aggregate --collection vms --by cpu:every=16 --by owner --distinct cluster
  flotilla aggregate --collection vms --by created:month --time-zone Europe/Berlin
  flotilla aggregate --collection sales --by shop --order sum:price --limit 5         the five shops with the most revenue
  flotilla aggregate --collection sales --by shop --having 'sum:price > 1000' --having 'count >= 10'

A grouping is FIELD (one group per value, largest first), FIELD:prefix=N (text by its first N characters), FIELD:every=N
(numbers in steps of N), or FIELD:day, :week, :month, :quarter or :year (fields declared as datetime). A second --by
creates groups within each group. Metrics are computed for each group or, without --by, over all matching records.

--order and --having take a metric as METRIC:FIELD. METRIC is count, sum, avg, min, max, distinct, or a percentile such as p95.
--order applies to each --by, and --having to the last one.")]
pub struct AggregateArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    read: ReadArgs,
    /// Collection to read
    #[arg(long, value_name = "NAME")]
    collection: String,
    /// Only records that match this filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Group by this field; can be used twice
    #[arg(long, value_name = "GROUPING")]
    by: Vec<Grouping>,
    /// Maximum number of groups, 1 to 10,000. For every=N and dates, it applies only with --order count or METRIC:FIELD
    /// [default: 10 in a terminal; 10,000 if the output is a file or a pipe]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: Option<u32>,
    /// Order of the groups: count (largest group first), value (smallest value first), or METRIC:FIELD such as sum:price
    /// (largest result first) [default: count; value for every=N and dates]
    #[arg(long, value_name = "ORDER", requires = "by")]
    order: Option<GroupOrder>,
    /// With --order count or METRIC:FIELD: smallest first
    #[arg(long, requires = "order")]
    ascending: bool,
    /// Only groups that meet this condition, such as 'sum:price > 1000' or 'count >= 10'; repeatable
    #[arg(long, value_name = "CONDITION", allow_hyphen_values = true, requires = "by")]
    having: Vec<Having>,
    /// For every=N and dates: include empty groups between others
    #[arg(long)]
    with_empty: bool,
    /// For dates: the time zone in which days start, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "NAME")]
    time_zone: Option<String>,
    #[command(flatten)]
    metrics: MetricArgs,
    /// Count distinct values exactly, up to 1,000,000, instead of estimating counts above 4,096
    #[arg(long)]
    exact_distinct: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

/// The metrics. Each option can be repeated for several fields.
#[derive(Args, Debug)]
struct MetricArgs {
    /// Sum of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    sum: Vec<String>,
    /// Mean of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    avg: Vec<String>,
    /// Minimum of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    min: Vec<String>,
    /// Maximum of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    max: Vec<String>,
    /// Count, sum, mean, minimum and maximum of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    stats: Vec<String>,
    /// Percentiles of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    percentiles: Vec<String>,
    /// Number of distinct values of a field
    #[arg(long, value_name = "FIELD", value_parser = field_arg::parse)]
    distinct: Vec<String>,
}

/// The group values and count of a row, and its named metrics.
type GroupRow = (Vec<String>, Vec<(String, String)>);

/// A --by argument.
#[derive(Clone, Debug, PartialEq)]
struct Grouping {
    field: String,
    kind: GroupingKind,
}

#[derive(Clone, Debug, PartialEq)]
enum GroupingKind {
    Values,
    Prefix(u32),
    Every(f64),
    Date(Unit),
}

impl FromStr for Grouping {
    type Err = anyhow::Error;

    fn from_str(word: &str) -> anyhow::Result<Grouping> {
        // A name in backquotes can contain a colon.
        let (field, kind) = match word.rsplit_once(':').filter(|_| !word.ends_with('`')) {
            None => (word, GroupingKind::Values),
            Some((field, kind)) => (field, parse_grouping_kind(kind)?),
        };
        ensure!(!field.is_empty(), "`{word}` contains no field name");
        Ok(Grouping { field: field_arg::parse(field).map_err(anyhow::Error::msg)?, kind })
    }
}

fn parse_grouping_kind(word: &str) -> anyhow::Result<GroupingKind> {
    Ok(match (word, word.split_once('=')) {
        ("day", _) => GroupingKind::Date(Unit::Day),
        ("week", _) => GroupingKind::Date(Unit::Week),
        ("month", _) => GroupingKind::Date(Unit::Month),
        ("quarter", _) => GroupingKind::Date(Unit::Quarter),
        ("year", _) => GroupingKind::Date(Unit::Year),
        (_, Some(("prefix", chars))) => match chars.parse() {
            Ok(chars @ 1..) => GroupingKind::Prefix(chars),
            _ => anyhow::bail!("prefix={chars}: expected a positive integer"),
        },
        (_, Some(("every", step))) => match step.parse() {
            Ok(step) if step > 0.0 && f64::is_finite(step) => GroupingKind::Every(step),
            _ => anyhow::bail!("every={step}: expected a positive number"),
        },
        _ => anyhow::bail!("`{word}`: expected prefix=N, every=N, day, week, month, quarter or year"),
    })
}

impl AggregateArgs {
    /// Runs the aggregation and prints the result.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(0, self.aggregate())
    }

    fn limit(&self) -> u32 {
        self.limit.unwrap_or(TERMINAL_LIMIT)
    }

    async fn aggregate(mut self) -> anyhow::Result<()> {
        if output::is_redirected() {
            self.limit.get_or_insert(LIMIT_MAX);
        }
        ensure!(self.by.len() <= LEVELS_MAX, "--by: at most {LEVELS_MAX} groupings, got {}", self.by.len());
        let has_empty_groups =
            |by: &Grouping| matches!(by.kind, GroupingKind::Every(_) | GroupingKind::Date(_));
        ensure!(
            !self.with_empty || self.by.iter().any(has_empty_groups),
            "--with-empty requires a --by with every=N or a date such as FIELD:month"
        );
        ensure!(
            self.time_zone.is_none() || self.by.iter().any(|by| matches!(by.kind, GroupingKind::Date(_))),
            "--time-zone requires a --by with a date such as FIELD:month"
        );
        let client = self.read.client(&self.target).await?;
        let started = Instant::now();
        let result = match client.aggregate(&self.collection, self.request()).await {
            Ok(result) => result,
            Err(error) => return Err(with_similar_field(&client, &self.collection, &self.by, error).await),
        };
        let ms = (started.elapsed().as_secs_f64() * 1e6).round() / 1e3;
        read_args::print_missing(&result.coverage);
        if self.output == OutputFormat::Json
            && result.results.values().any(|groups| self.omits_groups(groups))
        {
            eprintln!("the result has more than {} groups, and omits the others; see --limit", self.limit());
        }
        let mut out = std::io::stdout().lock();
        match self.output {
            OutputFormat::Json => writeln!(out, "{}", document(&result, ms))?,
            OutputFormat::Table => out.write_all(self.table(&result, ms).as_bytes())?,
        }
        Ok(())
    }

    /// Returns whether the limit has removed groups or subgroups.
    fn omits_groups(&self, result: &AggregationResult) -> bool {
        let AggregationResult::Buckets { buckets, other_count, .. } = result else { return false };
        let mut inner = buckets.iter().flat_map(|bucket| bucket.results.values());
        *other_count > 0 && buckets.len() >= self.limit() as usize
            || inner.any(|groups| self.omits_groups(groups))
    }

    /// Returns the table without the timing line, for golden scripts.
    #[cfg(test)]
    pub(crate) async fn lines(
        client: &flotilla_client::Client,
        arguments: &[String],
    ) -> anyhow::Result<Vec<String>> {
        let args: AggregateArgs = crate::tests::parsed(arguments)?;
        let result = client.aggregate(&args.collection, args.request()).await?;
        let table = args.table(&result, 0.0);
        let lines = table.lines().filter(|line| !line.contains(" records match; "));
        Ok(lines.map(|line| line.trim_end().to_owned()).collect())
    }

    fn request(&self) -> Aggregate {
        let mut request = Aggregate::new();
        if let Some(filter) = &self.filter {
            request = request.filter(filter.clone());
        }
        let metrics = self.metrics();
        let Some((outer, inner)) = self.by.split_first() else {
            let count = ("records".to_owned(), Aggregation::count(""));
            return metrics
                .into_iter()
                .chain([count])
                .fold(request, |request, (name, aggregation)| request.with(&name, aggregation));
        };
        let group = self.grouping(outer, &metrics);
        let select = |group| self.having.iter().fold(group, |group, condition| condition.apply(group));
        request.with(
            GROUPS_NAME,
            match inner.first() {
                Some(inner) => group.with(GROUPS_NAME, select(self.grouping(inner, &metrics))),
                None => select(group),
            },
        )
    }

    /// Returns the metrics to show, including those that order and select groups.
    fn metrics(&self) -> Vec<(String, Aggregation)> {
        let mut metrics = self.metrics.all();
        let order = match &self.order {
            Some(GroupOrder::Metric(metric)) => Some(metric),
            _ => None,
        };
        for metric in order.into_iter().chain(self.having.iter().filter_map(|having| having.metric.as_ref()))
        {
            let name = metric.name();
            if metrics.iter().all(|(other, _)| *other != name) {
                metrics.push((name, metric.aggregation()));
            }
        }
        if self.exact_distinct {
            return metrics.into_iter().map(|(name, metric)| (name, metric.exact())).collect();
        }
        metrics
    }

    fn grouping(&self, by: &Grouping, metrics: &[(String, Aggregation)]) -> Aggregation {
        let field = by.field.as_str();
        let group = match by.kind {
            GroupingKind::Values => Aggregation::terms(field).size(self.limit()),
            GroupingKind::Prefix(chars) => Aggregation::terms(field).size(self.limit()).prefix(chars),
            GroupingKind::Every(step) => self.with_empty_buckets(Aggregation::histogram(field, step)),
            GroupingKind::Date(unit) => {
                let time_zone = self.time_zone.as_deref().unwrap_or_default();
                self.with_empty_buckets(Aggregation::by_date(field, unit).time_zone(time_zone))
            }
        };
        let group =
            metrics.iter().fold(group, |group, (name, aggregation)| group.with(name, aggregation.clone()));
        let metric = match &self.order {
            None => return group,
            Some(GroupOrder::Value) => return group.order_by_value(),
            Some(GroupOrder::Count) => String::new(),
            Some(GroupOrder::Metric(metric)) => metric.name(),
        };
        let group =
            if self.ascending { group.order_by_smallest(&metric) } else { group.order_by_largest(&metric) };
        group.size(self.limit())
    }

    fn with_empty_buckets(&self, histogram: Aggregation) -> Aggregation {
        if self.with_empty { histogram.with_empty() } else { histogram }
    }

    fn table(&self, result: &AggregateResult, ms: f64) -> String {
        let mut columns: Vec<(String, Align)> =
            self.by.iter().map(|by| (by.field.clone(), Align::Left)).collect();
        columns.push(("records".to_owned(), Align::Right));
        let mut rows: Vec<GroupRow> = Vec::new();
        let mut omitted = [OmittedRecords::default(); LEVELS_MAX];
        match result.results.get(GROUPS_NAME) {
            Some(groups) => {
                flatten(groups, result.count, self.limit() as usize, &mut Vec::new(), &mut rows, &mut omitted)
            }
            None => rows.push((vec![result.count.to_string()], metric_cells(&result.results))),
        }
        let mut names: Vec<String> = Vec::new();
        for (name, _) in rows.iter().flat_map(|(_, cells)| cells) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        columns.extend(names.iter().map(|name| (name.clone(), Align::Right)));
        let columns: Vec<_> =
            columns.iter().map(|(name, align)| (name.as_str(), *align, CELL_WIDTH)).collect();
        let mut table = Table::new(&columns);
        for (head, cells) in rows {
            let by_name: BTreeMap<String, String> = cells.into_iter().collect();
            let rest = names.iter().map(|name| by_name.get(name).cloned().unwrap_or_default());
            table.row(head.into_iter().chain(rest));
        }
        let mut text = table.render();
        let coverage = output::format_coverage(&result.coverage);
        text.push_str(&format!("  {} records match; {coverage}; {ms} ms\n", result.count));
        let [outer, inner] = omitted;
        for ((omitted, by), scope) in
            [outer, inner.within(outer)].into_iter().zip(&self.by).zip(["", " of these groups"])
        {
            omitted.notes(by, scope).iter().for_each(|note| text.push_str(&format!("  {note}\n")));
        }
        text
    }
}

impl MetricArgs {
    fn all(&self) -> Vec<(String, Aggregation)> {
        let default_percentiles = |field: &str| Aggregation::percentiles(field, &[]);
        type Make<'a> = &'a dyn Fn(&str) -> Aggregation;
        let kinds: [(&str, &[String], Make<'_>); 7] = [
            ("sum", &self.sum, &Aggregation::sum),
            ("avg", &self.avg, &Aggregation::avg),
            ("min", &self.min, &Aggregation::min),
            ("max", &self.max, &Aggregation::max),
            ("stats", &self.stats, &Aggregation::stats),
            ("percentiles", &self.percentiles, &default_percentiles),
            ("distinct", &self.distinct, &Aggregation::cardinality),
        ];
        let metrics_of_kind = |(kind, fields, build): (&str, &[String], Make<'_>)| {
            fields.iter().map(|field| (format!("{kind}({field})"), build(field))).collect::<Vec<_>>()
        };
        kinds.into_iter().flat_map(metrics_of_kind).collect()
    }
}

/// Converts nested groups to rows, and adds the omitted records of each level. The groups divide `records` records.
fn flatten(
    groups: &AggregationResult,
    records: u64,
    limit: usize,
    parents: &mut Vec<String>,
    rows: &mut Vec<GroupRow>,
    omitted: &mut [OmittedRecords; LEVELS_MAX],
) {
    let AggregationResult::Buckets { buckets, .. } = groups else { return };
    if let Some(omitted) = omitted.get_mut(parents.len()) {
        omitted.add(groups, records, limit);
    }
    for bucket in buckets {
        parents.push(format_group(&bucket.value));
        match bucket.results.get(GROUPS_NAME) {
            Some(inner) => flatten(inner, bucket.count, limit, parents, rows, omitted),
            None => {
                let head = parents.iter().cloned().chain([bucket.count.to_string()]);
                rows.push((head.collect(), metric_cells(&bucket.results)));
            }
        }
        parents.pop();
    }
}

/// Converts metrics to named cells.
fn metric_cells(results: &BTreeMap<String, AggregationResult>) -> Vec<(String, String)> {
    let mut cells = Vec::new();
    for (name, metric) in results.iter().filter(|(name, _)| *name != "records") {
        match metric {
            AggregationResult::Value(value) => cells.push((name.clone(), format_value(value))),
            AggregationResult::Cardinality { value, relative_error } => {
                let approximate = if *relative_error > 0.0 { "~" } else { "" };
                cells.push((name.clone(), format!("{approximate}{value}")));
            }
            AggregationResult::Stats { count, sum, avg, min, max } => {
                let field = name.trim_start_matches("stats");
                cells.push((format!("count{field}"), count.to_string()));
                for (kind, value) in [("sum", sum), ("avg", avg), ("min", min), ("max", max)] {
                    cells.push((
                        format!("{kind}{field}"),
                        value.as_ref().map(format_value).unwrap_or_default(),
                    ));
                }
            }
            AggregationResult::Percentiles { values, relative_error } => {
                let field = name.find('(').map_or("", |start| &name[start..]);
                let approximate = if *relative_error > 0.0 { "~" } else { "" };
                let cell = |(percent, value): &(f64, f64)| {
                    (
                        format!("p{percent}{field}"),
                        format!("{approximate}{}", format_value(&Value::Float(*value))),
                    )
                };
                cells.extend(values.iter().map(cell));
            }
            AggregationResult::Buckets { .. } => {}
        }
    }
    cells
}

/// Formats the value of a group. Floats are exact, so that different groups have different labels.
fn format_group(value: &Value) -> String {
    match value {
        Value::Float(_) => {
            let text = json::value_to(value).to_string();
            text.strip_suffix(".0").unwrap_or(&text).to_owned()
        }
        other => format_value(other),
    }
}

/// Formats a value for a table. Floats have up to four decimal places, and smaller ones up to four digits. A float with few places
/// keeps the digits of its shortest decimal, since the exact value of 1234567890123.41 has other ones.
fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "–".to_owned(),
        Value::Text(text) => text.clone(),
        Value::Float(float) if *float != 0.0 && float.abs() < 0.001 => {
            format_group(&format!("{float:.3e}").parse().unwrap_or(*float).into())
        }
        Value::Float(float) if float.abs() < 1e15 => {
            let shortest = float.to_string();
            let places = shortest.split_once('.').map_or(0, |(_, fraction)| fraction.len());
            if places <= PLACES_MAX {
                return shortest;
            }
            format!("{float:.PLACES_MAX$}").trim_end_matches('0').trim_end_matches('.').to_owned()
        }
        other => json::value_to(other).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_client::Bucket;

    use super::*;

    #[test]
    fn groupings_are_parsed() {
        let parse = |word: &str| word.parse::<Grouping>();
        assert_eq!(parse("a.b").unwrap(), Grouping { field: "a.b".into(), kind: GroupingKind::Values });
        assert_eq!(parse("a:prefix=2").unwrap().kind, GroupingKind::Prefix(2));
        assert_eq!(parse("a:every=0.5").unwrap().kind, GroupingKind::Every(0.5));
        assert_eq!(parse("a:week").unwrap().kind, GroupingKind::Date(Unit::Week));
        for invalid in ["", ":day", "a:prefix=0", "a:every=0", "a:every=NaN", "a:every=inf", "a:decade", "a:"]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn groups_have_exact_labels() {
        let labels = [0.0, 0.00002, -0.3, 100.0, 0.1234567].map(|float: f64| format_group(&float.into()));
        assert_eq!(labels, ["0", "0.00002", "-0.3", "100", "0.1234567"]);
        assert_eq!(format_group(&"a.0".into()), "a.0");
        let cells =
            [0.0, 0.001, 12.345_678, 0.000_123_456, -1e-300].map(|cell: f64| format_value(&cell.into()));
        assert_eq!(cells, ["0", "0.001", "12.3457", "0.0001235", "-1e-300"]);
        let cells = [1_234_567_890_123.41, -99_999_999_999_999.98, 100.0, 99.999_99]
            .map(|cell: f64| format_value(&cell.into()));
        assert_eq!(cells, ["1234567890123.41", "-99999999999999.98", "100", "100"]);
    }

    #[test]
    fn nested_groups_become_rows() {
        let bucket = |value: &str, count, results| Bucket { value: value.into(), count, results };
        let metric = |value: f64| [("avg(cpu)".to_owned(), AggregationResult::Value(value.into()))].into();
        let buckets = |buckets| AggregationResult::Buckets {
            buckets,
            other_count: 7,
            count_error_max: 0,
            missing_count: 4,
        };
        let inner = buckets(vec![bucket("on", 2, metric(1.25)), bucket("off", 1, metric(3.0))]);
        let outer = buckets(vec![bucket("a", 14, [(GROUPS_NAME.to_owned(), inner)].into())]);
        let (mut rows, mut omitted) = (Vec::new(), [OmittedRecords::default(); LEVELS_MAX]);
        flatten(&outer, 25, 2, &mut Vec::new(), &mut rows, &mut omitted);
        let cells = |row: &[&str]| row.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        assert_eq!(rows[0], (cells(&["a", "on", "2"]), vec![("avg(cpu)".to_owned(), "1.25".to_owned())]));
        assert_eq!(rows[1].0, cells(&["a", "off", "1"]));
        let expected = [
            "7 records of these groups are in subgroups not shown; increase --limit",
            "4 records of these groups have no number in `cpu` to group by in steps of 2",
        ];
        assert_eq!(omitted[1].notes(&"cpu:every=2".parse().unwrap(), " of these groups"), expected);
        let notes = omitted[0].notes(&"state".parse().unwrap(), "");
        assert_eq!(notes[0], "4 records have no value in `state` to group by");
        assert!(notes[1].contains("7 records have a text of more than 1024 bytes in `state`"), "{notes:?}");
    }
}
