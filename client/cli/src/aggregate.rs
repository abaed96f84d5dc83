//! `flotilla aggregate`: computes metrics over records and over groups of records.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::str::FromStr;
use std::time::Instant;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use flotilla_client::{Aggregate, AggregateResult, Aggregation, AggregationResult, Unit};
use flotilla_formats::csv::CsvWriter;
use flotilla_model::filter::Filter;
use flotilla_model::limits::LIMIT_MAX;

use crate::collection_name::SourceCollection;
use crate::read_args::{self, ReadArgs};
use crate::table::{Align, Table};
use crate::{field_arg, filter_arg, output, terminal};

mod csv_output;
pub(crate) mod facets;
mod group_metric;
pub(crate) mod json_output;
mod omitted_records;
mod result_cell;
mod similar_field;

use group_metric::{GroupOrder, Having};
use itertools::Itertools as _;
use json_output::document;
use omitted_records::OmittedRecords;
use result_cell::{ResultCell, metric_cells};
use similar_field::with_similar_field;

/// Maximum number of nested groupings.
const LEVELS_MAX: usize = 2;
/// Default number of groups in a terminal.
const TERMINAL_LIMIT: u32 = 10;
const CELL_WIDTH: usize = 36;
/// Aggregation name of a grouping in the request.
const GROUPS_NAME: &str = "groups";

/// Arguments of `flotilla aggregate`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla aggregate vms --by owner --avg cpu --sum memory_gb
  flotilla aggregate vms --filter 'power_state = \"on\"' --stats cpu --percentiles memory_gb
  flotilla aggregate vms --by name:prefix=1 --avg cpu --order value --limit 30
  flotilla aggregate vms --by cpu:every=16 --by owner --distinct cluster
  flotilla aggregate vms --by created:month --time-zone Europe/Berlin
  flotilla aggregate sales --by shop --order sum:price --limit 5         the five shops with the most revenue
  flotilla aggregate sales --by shop --having 'sum:price > 1000' --having 'count >= 10'
  flotilla aggregate sales --by shop --sum price --output csv > shops.csv

A grouping is FIELD (one group per value, largest first), FIELD:prefix=N (text by its first N characters), FIELD:every=N
(numbers in steps of N), or FIELD:day, :week, :month, :quarter or :year (fields declared as datetime). A second --by
creates groups within each group. Metrics are computed for each group or, without --by, over all matching records.

--order and --having take a metric as METRIC:FIELD. METRIC is count, sum, avg, min, max, distinct, or a percentile such as p95.
--order applies to each --by, and --having to the last one.")]
pub struct AggregateArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    /// Only records that match this filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    #[command(flatten)]
    aggregations: AggregationArgs,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: AggregateFormat,
    #[command(flatten)]
    csv: CsvWriter,
}

/// The groups and metrics to compute.
#[derive(Args, Debug, Default)]
struct AggregationArgs {
    /// Group by this field; can be used twice
    #[arg(long, value_name = "GROUPING")]
    by: Vec<Grouping>,
    /// Maximum number of groups, 1 to 10,000. For every=N and dates, it applies only with --order count or
    /// METRIC:FIELD [default: 10 in a terminal; 10,000 if the output is a file or a pipe]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: Option<u32>,
    /// Order of the groups: count (largest group first), value (smallest value first), or METRIC:FIELD such
    /// as sum:price (largest result first) [default: count; value for every=N and dates]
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
}

/// Output format
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum AggregateFormat {
    /// Aligned columns
    Table,
    /// One JSON document
    Json,
    /// The rows of the table with a header and all digits; notes go to standard error
    Csv,
}

/// The metrics. Each option can be repeated for several fields.
#[derive(Args, Clone, Debug, Default)]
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
type GroupRow = (Vec<ResultCell>, Vec<(String, ResultCell)>);

/// A result as rows, for a table or for CSV.
struct ResultRows {
    columns: Vec<String>,
    cells: Vec<Vec<ResultCell>>,
    /// Sentences about the records that the rows do not count.
    notes: Vec<String>,
}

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
    pub async fn run(mut self) -> anyhow::Result<()> {
        if output::is_redirected() {
            self.aggregations.limit.get_or_insert(LIMIT_MAX);
        }
        let aggregations = &self.aggregations;
        aggregations.check()?;
        let client = self.read.connect(&mut self.collection).await?;
        let started = Instant::now();
        let result = match client.aggregate(self.collection.get(), self.request()).await {
            Ok(result) => result,
            Err(error) => {
                return Err(with_similar_field(&client, self.collection.get(), &aggregations.by, error).await);
            }
        };
        let ms = (started.elapsed().as_secs_f64() * 1e6).round() / 1e3;
        read_args::print_missing(&result.coverage);
        if self.output == AggregateFormat::Json
            && result.results.values().any(|groups| aggregations.omits_groups(groups))
        {
            let limit = aggregations.limit();
            eprintln!("the result has more than {limit} groups, and omits the others; see --limit");
        }
        let mut out = terminal::stdout();
        match self.output {
            AggregateFormat::Json => writeln!(out, "{}", document(&result, ms))?,
            AggregateFormat::Table => out.write_all(self.table(&result, ms).as_bytes())?,
            AggregateFormat::Csv => {
                let rows = aggregations.rows(&result);
                terminal::file_stdout()
                    .write_all(csv_output::document(self.csv, &rows.columns, &rows.cells).as_bytes())?;
                let estimates = csv_output::estimate_notes(&rows.columns, &rows.cells);
                rows.notes.iter().chain(&estimates).for_each(|note| eprintln!("{note}"));
            }
        }
        Ok(())
    }

    /// Returns the table without the timing line, for golden scripts.
    #[cfg(test)]
    pub(crate) async fn lines(
        client: &flotilla_client::Client,
        arguments: &[String],
    ) -> anyhow::Result<Vec<String>> {
        let args: AggregateArgs = crate::tests::parsed(arguments)?;
        let result = client.aggregate(args.collection.get(), args.request()).await?;
        let table = args.table(&result, 0.0);
        let lines = table.lines().filter(|line| !line.contains(" records match; "));
        Ok(lines.map(|line| line.trim_end().to_owned()).collect())
    }

    fn request(&self) -> Aggregate {
        let request = self.filter.iter().cloned().fold(Aggregate::new(), Aggregate::filter);
        let aggregations = self.aggregations.by_name().into_iter();
        aggregations.fold(request, |request, (name, aggregation)| request.with(&name, aggregation))
    }

    fn table(&self, result: &AggregateResult, ms: f64) -> String {
        let rows = self.aggregations.rows(result);
        let mut text = self.aggregations.table(&rows);
        let coverage = output::format_coverage(&result.coverage);
        text.push_str(&format!("  {} records match; {coverage}; {ms} ms\n", result.count));
        rows.notes.iter().for_each(|note| text.push_str(&format!("  {note}\n")));
        text
    }
}

impl AggregationArgs {
    fn limit(&self) -> u32 {
        self.limit.unwrap_or(TERMINAL_LIMIT)
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.by.len() <= LEVELS_MAX, "--by: at most {LEVELS_MAX} groupings, got {}", self.by.len());
        let has_steps =
            self.by.iter().any(|by| matches!(by.kind, GroupingKind::Every(_) | GroupingKind::Date(_)));
        ensure!(
            !self.with_empty || has_steps,
            "--with-empty requires a --by with every=N or a date such as FIELD:month"
        );
        ensure!(
            self.time_zone.is_none() || self.by.iter().any(|by| matches!(by.kind, GroupingKind::Date(_))),
            "--time-zone requires a --by with a date such as FIELD:month"
        );
        Ok(())
    }

    /// Returns whether the limit has removed groups or subgroups.
    fn omits_groups(&self, result: &AggregationResult) -> bool {
        let AggregationResult::Buckets { buckets, other_count, .. } = result else { return false };
        let mut inner = buckets.iter().flat_map(|bucket| bucket.results.values());
        *other_count > 0 && buckets.len() >= self.limit() as usize
            || inner.any(|groups| self.omits_groups(groups))
    }

    /// Returns the aggregations of the request.
    fn by_name(&self) -> Vec<(String, Aggregation)> {
        let mut metrics = self.metrics();
        let Some((outer, inner)) = self.by.split_first() else {
            metrics.push(("records".to_owned(), Aggregation::count("")));
            return metrics;
        };
        let group = self.grouping(outer, &metrics);
        let group = match inner.first() {
            Some(inner) => group.with(GROUPS_NAME, self.with_conditions(self.grouping(inner, &metrics))),
            None => self.with_conditions(group),
        };
        vec![(GROUPS_NAME.to_owned(), group)]
    }

    fn with_conditions(&self, group: Aggregation) -> Aggregation {
        self.having.iter().fold(group, |group, condition| condition.apply(group))
    }

    /// Returns the metrics to show, including those that order and select groups.
    fn metrics(&self) -> Vec<(String, Aggregation)> {
        let mut metrics = self.metrics.all();
        let order = if let Some(GroupOrder::Metric(metric)) = &self.order { Some(metric) } else { None };
        let conditions = self.having.iter().filter_map(|having| having.metric.as_ref());
        for metric in order.into_iter().chain(conditions) {
            if metrics.iter().all(|(other, _)| *other != metric.name) {
                metrics.push((metric.name.clone(), metric.aggregation.clone()));
            }
        }
        if self.exact_distinct {
            return metrics.into_iter().map(|(name, metric)| (name, metric.exact())).collect();
        }
        metrics
    }

    fn grouping(&self, grouping: &Grouping, metrics: &[(String, Aggregation)]) -> Aggregation {
        let field = grouping.field.as_str();
        let group = match grouping.kind {
            GroupingKind::Values => Aggregation::terms(field).size(self.limit()),
            GroupingKind::Prefix(chars) => Aggregation::terms(field).size(self.limit()).prefix(chars),
            GroupingKind::Every(step) => Aggregation::histogram(field, step),
            GroupingKind::Date(unit) => {
                let time_zone = self.time_zone.as_deref().unwrap_or_default();
                Aggregation::by_date(field, unit).time_zone(time_zone)
            }
        };
        let group = if self.with_empty { group.with_empty() } else { group };
        let group =
            metrics.iter().fold(group, |group, (name, aggregation)| group.with(name, aggregation.clone()));
        let metric = match &self.order {
            None => return group,
            Some(GroupOrder::Value) => return group.order_by_value(),
            Some(GroupOrder::Count) => String::new(),
            Some(GroupOrder::Metric(metric)) => metric.name.clone(),
        };
        let group =
            if self.ascending { group.order_by_smallest(&metric) } else { group.order_by_largest(&metric) };
        group.size(self.limit())
    }

    fn rows(&self, result: &AggregateResult) -> ResultRows {
        let mut rows: Vec<GroupRow> = Vec::new();
        let mut omitted = [OmittedRecords::default(); LEVELS_MAX];
        match result.results.get(GROUPS_NAME) {
            Some(groups) => {
                flatten(groups, result.count, self.limit() as usize, &mut Vec::new(), &mut rows, &mut omitted)
            }
            None => rows.push((vec![ResultCell::count(result.count)], metric_cells(&result.results))),
        }
        let names =
            rows.iter().flat_map(|(_, cells)| cells).map(|(name, _)| name.clone()).unique().collect_vec();
        let mut cells = Vec::with_capacity(rows.len());
        for (mut row, metrics) in rows {
            let by_name: BTreeMap<String, ResultCell> = metrics.into_iter().collect();
            row.extend(names.iter().map(|name| by_name.get(name).cloned().unwrap_or(ResultCell::Empty)));
            cells.push(row);
        }
        let [outer, inner] = omitted;
        let levels = [outer, inner.within(outer)].into_iter().zip(&self.by).zip(["", " of these groups"]);
        let notes = levels.flat_map(|((omitted, by), scope)| omitted.notes(by, scope)).collect();
        let groupings = self.by.iter().map(|by| by.field.clone());
        ResultRows { columns: groupings.chain(["records".to_owned()]).chain(names).collect(), cells, notes }
    }

    fn table(&self, rows: &ResultRows) -> String {
        let alignments = self.by.iter().map(|_| Align::Left).chain(std::iter::repeat(Align::Right));
        let columns =
            rows.columns.iter().zip(alignments).map(|(name, align)| (name.as_str(), align, CELL_WIDTH));
        let mut table = Table::new(&columns.collect::<Vec<_>>());
        for cells in &rows.cells {
            table.row(cells.iter().map(ResultCell::table_text));
        }
        table.render()
    }
}

impl MetricArgs {
    fn all(&self) -> Vec<(String, Aggregation)> {
        type Make<'a> = &'a dyn Fn(&str) -> Aggregation;
        let kinds: [(&str, &[String], Make<'_>); 7] = [
            ("sum", &self.sum, &Aggregation::sum),
            ("avg", &self.avg, &Aggregation::avg),
            ("min", &self.min, &Aggregation::min),
            ("max", &self.max, &Aggregation::max),
            ("stats", &self.stats, &Aggregation::stats),
            ("percentiles", &self.percentiles, &|field| Aggregation::percentiles(field, &[])),
            ("distinct", &self.distinct, &Aggregation::cardinality),
        ];
        let mut metrics = Vec::new();
        for (kind, fields, build) in kinds {
            metrics.extend(fields.iter().map(|field| (format!("{kind}({field})"), build(field))));
        }
        metrics
    }
}

/// Converts nested groups to rows, and adds the omitted records of each level. The groups divide `records`
/// records.
fn flatten(
    groups: &AggregationResult,
    records: u64,
    limit: usize,
    parents: &mut Vec<ResultCell>,
    rows: &mut Vec<GroupRow>,
    omitted: &mut [OmittedRecords; LEVELS_MAX],
) {
    let AggregationResult::Buckets { buckets, .. } = groups else { return };
    if let Some(omitted) = omitted.get_mut(parents.len()) {
        omitted.add(groups, records, limit);
    }
    for bucket in buckets {
        parents.push(ResultCell::Group(bucket.value.clone()));
        match bucket.results.get(GROUPS_NAME) {
            Some(inner) => flatten(inner, bucket.count, limit, parents, rows, omitted),
            None => {
                let head = parents.iter().cloned().chain([ResultCell::count(bucket.count)]);
                rows.push((head.collect(), metric_cells(&bucket.results)));
            }
        }
        parents.pop();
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
        let mut rows = Vec::new();
        let mut omitted = [OmittedRecords::default(); LEVELS_MAX];
        flatten(&outer, 25, 2, &mut Vec::new(), &mut rows, &mut omitted);
        let heads: Vec<Vec<String>> =
            rows.iter().map(|row| row.0.iter().map(ResultCell::table_text).collect()).collect();
        assert_eq!(heads, [["a", "on", "2"], ["a", "off", "1"]]);
        assert_eq!(rows[0].1, [("avg(cpu)".to_owned(), ResultCell::Metric(1.25.into()))]);
        let expected = [
            "7 records of these groups are in subgroups not shown; increase --limit",
            "4 records of these groups have no number in `cpu` to group by in steps of 2",
        ];
        assert_eq!(omitted[1].notes(&"cpu:every=2".parse().unwrap(), " of these groups"), expected);
        let notes = omitted[0].notes(&"state".parse().unwrap(), "");
        assert_eq!(notes[0], "4 records have no value in `state` to group by");
        assert!(notes[1].contains("7 records have a text of more than 1024 bytes in `state`"), "{notes:?}");
    }

    #[test]
    fn csv_has_all_digits_and_no_marks() {
        let arguments = ["--collection", "c", "--by", "shop", "--output", "csv"].map(str::to_owned);
        let args: AggregateArgs = crate::tests::parsed(&arguments).unwrap();
        let shops = [("a, \"b\"", 0.123_456_789.into(), 0.008), ("", flotilla_client::Value::Null, 0.0)];
        let buckets = shops.map(|(shop, mean, relative_error)| {
            let distinct = AggregationResult::Cardinality { value: 5_000, relative_error };
            let results =
                [("avg(x)".into(), AggregationResult::Value(mean)), ("distinct(y)".into(), distinct)];
            Bucket { value: shop.into(), count: 2, results: results.into() }
        });
        let groups = AggregationResult::Buckets {
            buckets: buckets.into(),
            other_count: 0,
            count_error_max: 0,
            missing_count: 3,
        };
        let results = [(GROUPS_NAME.to_owned(), groups)].into();
        let rows =
            args.aggregations.rows(&AggregateResult { count: 7, results, coverage: Default::default() });
        let expected = "shop,records,avg(x),distinct(y)\n\"a, \"\"b\"\"\",2,0.123456789,5000\n\"\",2,,5000\n";
        assert_eq!(csv_output::document(CsvWriter::default(), &rows.columns, &rows.cells), expected);
        assert_eq!(rows.notes, ["3 records have no value in `shop` to group by"]);
        assert_eq!(
            csv_output::estimate_notes(&rows.columns, &rows.cells),
            ["the column distinct(y) contains estimates"]
        );
    }
}
