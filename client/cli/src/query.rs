//! `flotilla query`: finds records by filter and shows them in a terminal or as JSON or CSV.
//!
//! Only the result goes to standard output; timing, missing partitions and `--explain` go to standard error.
//! JSON and CSV are streamed page by page. A table has a maximum size, since its alignment requires all rows.

use std::io::Write;
use std::pin::pin;
use std::time::Instant;

use anyhow::ensure;
use clap::error::ErrorKind;
use clap::{Arg, Args, ValueEnum};
use flotilla_client::{Client, Count, Coverage, Record, RecordParts, Scan};
use flotilla_formats::csv::{CsvWriter, EXPORTED_KEY};
use flotilla_formats::write::csv::check_fields;
use flotilla_model::filter::Filter;
use flotilla_model::limits::{LIMIT_MAX, PROJECTION_MAX};
use flotilla_model::record::Value;
use futures::StreamExt as _;
use serde_json::json;

use crate::cells::{cell, for_each_leaf, value_at};
use crate::collection_name::{GROUP_ID, NAME_ID, SourceCollection, is_filter, with_moment};
use crate::field_arg::{self, FieldList};
use crate::order_args::OrderArgs;
use crate::read_args::ReadArgs;
use crate::{filter_arg, json, output, terminal};

/// Maximum number of fields to show.
const FIELDS_SHOWN_MAX: usize = 256;
/// Default number of records in a terminal.
const TERMINAL_LIMIT: u32 = 100;

/// Arguments of `flotilla query`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla query vms 'power_state = \"on\" and cpu >= 8'
  flotilla query vms 'owner.team = \"core\"' --fields name,cpu,owner.team --limit 20
  flotilla query vms 'name ~ \"web*\"' --fields name,disks.gb --output csv > web.csv
  flotilla query vms 'not exists owner' --count
  flotilla query vms 'cpu >= 8' --order-by cpu --descending --limit 5
  flotilla query vms --limit 5 --output json --explain

See `flotilla search --help` for filters. Fields are dotted paths. If a path leads through a list, it shows all values it
reaches. Missing values are blank in tables and omitted in JSON. The records are sorted by key, or by --order-by.")]
// Both arguments are optional, so the first one can be the filter, also beside --collection.
#[command(mut_arg(NAME_ID, accept_filter), mut_group(GROUP_ID, |group| group.multiple(true)))]
pub struct QueryArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    /// Filter, such as 'cpu >= 8' [default: all records]
    #[arg(index = 2, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse, conflicts_with = "filter_option")]
    filter: Option<Filter>,
    /// Same as FILTER
    #[arg(long = "filter", value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter_option: Option<Filter>,
    /// Fields to show, separated by commas; a name with a comma is in backquotes [default: the first few for
    /// table, all for json, declared ones for csv]
    #[arg(long = "fields", value_name = "PATHS", conflicts_with = "count", value_parser = field_arg::list)]
    field_lists: Vec<FieldList>,
    /// Maximum number of records: up to 10,000 for table; 0 means unlimited for json and csv [default: 100 in
    /// a terminal; the maximum if the output is a file or a pipe]
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
    #[command(flatten)]
    order: OrderArgs,
    /// Output format; json prints one object per line
    #[arg(long, value_enum, default_value = "table")]
    output: QueryFormat,
    #[command(flatten)]
    csv: CsvWriter,
    /// Print the number of matching records instead of the records
    #[arg(long, conflicts_with_all = ["order_by", "descending"])]
    count: bool,
    /// Show on standard error which partitions responded, and at which log index
    #[arg(long)]
    explain: bool,
}

fn accept_filter(name: Arg) -> Arg {
    name.index(1).value_name("NAME|FILTER").allow_hyphen_values(true).value_parser(|argument: &str| {
        if is_filter(argument) {
            filter_arg::parse(argument).map(|_| argument.to_owned())
        } else {
            with_moment(argument)
        }
    })
}

/// Output format
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum QueryFormat {
    /// Aligned columns
    Table,
    /// One JSON object per line
    Json,
    /// CSV with a header row (RFC 4180)
    Csv,
}

/// Size and coverage of a result.
struct QuerySummary {
    rows: u64,
    coverage: Coverage,
    /// Records and fields that the result omits.
    notes: Vec<String>,
}

impl QueryArgs {
    /// Runs the query and prints the result.
    pub async fn run(mut self) -> anyhow::Result<()> {
        self.move_filter().unwrap_or_else(|error| terminal::exit_with(&error));
        if output::is_redirected() {
            self.limit.get_or_insert(if self.output == QueryFormat::Table { LIMIT_MAX } else { 0 });
        }
        let client = self.read.connect(&mut self.collection).await?;
        let out = if self.output == QueryFormat::Csv { terminal::file_stdout() } else { terminal::stdout() };
        let mut out = std::io::BufWriter::new(out);
        let started = Instant::now();
        let summary = self.execute(&client, &mut out).await?;
        out.flush()?;
        eprint!("{}", self.summary_lines(&summary, started.elapsed().as_secs_f64() * 1e3));
        Ok(())
    }

    /// Moves a filter from the place of NAME to its own.
    fn move_filter(&mut self) -> Result<(), clap::Error> {
        let Some(text) = self.collection.take_filter() else { return Ok(()) };
        let filter = match self.filter().next() {
            Some(_) => Err("the command accepts one collection and one filter".to_owned()),
            None => filter_arg::parse(&text),
        };
        self.filter = Some(filter.map_err(|problem| {
            clap::Error::raw(
                ErrorKind::ValueValidation,
                format!("invalid value '{text}' for '[FILTER]': {problem}\n"),
            )
        })?);
        Ok(())
    }

    fn limit(&self) -> u32 {
        self.limit.unwrap_or(TERMINAL_LIMIT)
    }

    fn fields(&self) -> Vec<String> {
        field_arg::all(&self.field_lists)
    }

    /// Runs the query and writes the result to `out`.
    async fn execute(&self, client: &Client, out: &mut impl Write) -> anyhow::Result<QuerySummary> {
        let fields = self.fields();
        let count = fields.len();
        ensure!(count <= FIELDS_SHOWN_MAX, "--fields: {count} fields, the limit is {FIELDS_SHOWN_MAX}");
        check_fields(&fields)?;
        match self.output {
            _ if self.count => self.count(client, out).await,
            QueryFormat::Table => self.table(client, out).await,
            QueryFormat::Json | QueryFormat::Csv => self.stream(client, out).await,
        }
    }

    fn filter(&self) -> impl Iterator<Item = &Filter> {
        self.filter.iter().chain(&self.filter_option)
    }

    async fn count(&self, client: &Client, out: &mut impl Write) -> anyhow::Result<QuerySummary> {
        let count = self.filter().fold(Count::new(), Count::filter);
        let result = client.count(self.collection.get(), count).await?;
        match self.output {
            QueryFormat::Table => writeln!(out, "{}", result.count)?,
            QueryFormat::Json => writeln!(out, "{}", json!({"count": result.count}))?,
            QueryFormat::Csv => writeln!(out, "count\n{}", result.count)?,
        }
        Ok(QuerySummary { rows: result.count, coverage: result.coverage, notes: Vec::new() })
    }

    async fn table(&self, client: &Client, out: &mut impl Write) -> anyhow::Result<QuerySummary> {
        ensure!(
            (1..=LIMIT_MAX).contains(&self.limit()),
            "--limit {}: a table has 1 to {LIMIT_MAX} rows; json and csv have no limit",
            self.limit()
        );
        let page = client.scan(self.collection.get(), self.scan()).await?;
        let rows = page.records.iter().map(|record| (record, None));
        let fields = self.fields();
        let fields: Vec<&str> = fields.iter().map(String::as_str).collect();
        out.write_all(output::records_table_with_placeholder(rows, &fields, "").as_bytes())?;
        let omitted = output::omitted_fields(page.records.iter()).filter(|_| fields.is_empty());
        let omitted = omitted.map(|fields| format!("{fields}; select fields with --fields"));
        let notes = limit_note(page.next.is_some()).into_iter().chain(omitted).collect();
        Ok(QuerySummary { rows: page.records.len() as u64, coverage: page.coverage, notes })
    }

    async fn stream(&self, client: &Client, out: &mut impl Write) -> anyhow::Result<QuerySummary> {
        let fields = self.columns(client).await?;
        let mut summary = QuerySummary { rows: 0, coverage: Coverage::default(), notes: Vec::new() };
        let mut has_next = false;
        let mut has_warned = false;
        let mut omitted = None;
        let has_default_columns = self.output == QueryFormat::Csv && self.field_lists.is_empty();
        if self.output == QueryFormat::Csv {
            let names = [&[EXPORTED_KEY.to_owned()], &fields[..]].concat();
            out.write_all(self.csv.header(&names, |_| false).as_bytes())?;
        }
        let mut pages = pin!(client.scan_pages(self.collection.get(), self.scan()).await?);
        while let Some(page) = pages.next().await {
            let page = page?;
            self.read.check_state(page.state_changed, &mut has_warned)?;
            for record in &page.records {
                out.write_all(self.line(record, &fields).as_bytes())?;
                if has_default_columns && omitted.is_none() {
                    omitted = field_without_column(record, &fields);
                }
            }
            has_next = page.next.is_some();
            summary.rows += page.records.len() as u64;
            // Only the first page contains warnings.
            let warnings = std::mem::take(&mut summary.coverage.warnings);
            summary.coverage = page.coverage;
            summary.coverage.warnings.extend(warnings);
        }
        let omitted = omitted.map(|path| {
            format!("undeclared fields such as `{path}` have no column; select columns with --fields")
        });
        summary.notes.extend(limit_note(has_next).into_iter().chain(omitted));
        Ok(summary)
    }

    /// Returns the CSV columns, or the selected JSON fields.
    async fn columns(&self, client: &Client) -> anyhow::Result<Vec<String>> {
        if self.output == QueryFormat::Json || !self.field_lists.is_empty() {
            return Ok(self.fields());
        }
        let spec = client.get_collection(self.collection.get()).await?.0.spec;
        Ok(spec.fields.into_keys().collect())
    }

    fn line(&self, record: &Record, fields: &[String]) -> String {
        if self.output == QueryFormat::Csv {
            let cells = fields.iter().map(|path| field_value(record, path).as_ref().and_then(cell));
            return self.csv.row([Some(record.key.to_string())].into_iter().chain(cells));
        }
        if fields.is_empty() {
            return format!("{}\n", json::record_to(record));
        }
        let mut line = json!({"key": json::key_to(&record.key)});
        for path in fields {
            if let Some(value) = field_value(record, path) {
                line[path.as_str()] = json::value_to(&value);
            }
        }
        format!("{line}\n")
    }

    fn scan(&self) -> Scan {
        let scan = Scan::new().limit(self.limit()).with(RecordParts::PAYLOAD);
        // Above the server's limit, the server returns all fields and the client selects them.
        let fields = self.fields();
        let scan = if fields.len() <= PROJECTION_MAX { scan.fields(fields) } else { scan };
        let scan = self.order.apply(scan);
        self.filter().fold(scan, |scan, filter| scan.filter(filter.clone()))
    }

    /// Formats the lines below the result: record count, timing and coverage.
    fn summary_lines(&self, summary: &QuerySummary, millis: f64) -> String {
        let rows = summary.rows;
        let result = if self.count { format!("{rows} counted") } else { output::counted(rows, "record") };
        let coverage = output::format_coverage(&summary.coverage);
        let mut text = output::warning_lines(&summary.coverage);
        text.push_str(&format!("{result} in {millis:.1} ms, {coverage}\n"));
        summary.notes.iter().for_each(|note| text.push_str(&format!("{note}\n")));
        if self.explain {
            text.push_str(&output::coverage_table(&summary.coverage));
        }
        text
    }
}

fn field_value(record: &Record, path: &str) -> Option<Value> {
    value_at(&record.payload, path).filter(|value| *value != Value::Null)
}

/// Describes the records beyond --limit, if there may be some.
fn limit_note(has_next: bool) -> Option<String> {
    has_next.then(|| "more records may match; increase --limit".to_owned())
}

/// Returns a field of the record that is in none of the columns.
fn field_without_column(record: &Record, columns: &[String]) -> Option<String> {
    let mut omitted = None;
    let each = &mut |path: &str, value: &Value| {
        if omitted.is_none() && *value != Value::Null && !has_column(columns, path) {
            omitted = Some(path.to_owned());
        }
    };
    // A name with a dot has the same column as a path.
    let _ = for_each_leaf(&record.payload, &|path| columns.iter().any(|column| column == path), each);
    omitted
}

fn has_column(columns: &[String], path: &str) -> bool {
    let mut suffixes = columns.iter().filter_map(|column| column.strip_prefix(path));
    suffixes.any(|rest| rest.is_empty() || rest.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use flotilla_model::schema::{CollectionSpec, FieldType};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: QueryArgs,
    }

    async fn run_query(client: &Client, args: &[&str]) -> anyhow::Result<(String, String)> {
        let words = ["query", "--collection", "c"];
        let mut args = Line::try_parse_from(words.iter().chain(args))?.args;
        args.move_filter()?;
        let mut out = Vec::new();
        let summary = args.execute(client, &mut out).await?;
        Ok((String::from_utf8(out)?, args.summary_lines(&summary, 1.25)))
    }

    async fn output_of(client: &Client, args: &[&str]) -> String {
        run_query(client, args).await.unwrap().0
    }

    #[test]
    fn collection_and_filter_are_both_optional() {
        let parse = |line: &str| {
            let mut args = Line::try_parse_from(["query"].into_iter().chain(line.split(' '))).ok()?.args;
            args.move_filter().ok()?;
            let filters = args.filter().count();
            Some((args.collection.get().to_owned(), filters))
        };
        for line in ["c a=1", "c --count -5<a<5", "c --filter a=1", "a=1 --collection c"] {
            assert_eq!(parse(line), Some(("c".to_owned(), 1)), "{line}");
        }
        assert_eq!(parse("c@kept"), Some(("c@kept".to_owned(), 0)));
        assert_eq!(parse("a=1"), Some((String::new(), 1)));
        for line in ["a==1", "a=1 b=2", "a=1 --filter b=2", "c --collection d", "c --limt 5"] {
            assert_eq!(parse(line), None, "{line}");
        }
    }

    #[test]
    fn names_with_dots_do_not_hide_omitted_fields() {
        let record = Record::new(1).field("a.b", 1).field("c", 2);
        assert_eq!(field_without_column(&record, &["a.b".to_owned()]).as_deref(), Some("c"));
        assert_eq!(field_without_column(&record, &["c".to_owned()]).as_deref(), Some("a.b"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn query_prints_table_json_and_csv() {
        let dir = tempfile::tempdir().unwrap();
        let client = flotilla::open(dir.path()).await.unwrap();
        let fields = [("cpu".to_owned(), FieldType::Integer), ("name".to_owned(), FieldType::Keyword)].into();
        let spec = CollectionSpec { name: "c".into(), fields, partitions: 2, ..CollectionSpec::default() };
        client.create_collection(&spec).await.unwrap();
        let disk = |gb: i64| Value::Map([("gb".to_owned(), gb.into())].into());
        let mut web = Record::new(1).field("name", "web, \"a\"").field("cpu", 8);
        web.payload.insert("disks".to_owned(), Value::List(vec![disk(10), disk(20)]));
        let empty = Record::new(3).field("cpu", 16).field("free", true);
        client
            .upsert("c", vec![web, Record::new(2).field("name", "db").field("cpu", 4), empty])
            .await
            .unwrap();

        let table = output_of(&client, &["cpu >= 8", "--fields", "name,cpu,disks.gb"]).await;
        let expected = "  key  name      cpu  disks.gb\n  ───  ────────  ───  ────────\n  1    web, \"a\"    8  10, 20\n  \
                        3               16\n";
        assert_eq!(table, expected);
        let csv = ["cpu >= 8", "--output", "csv"];
        assert_eq!(output_of(&client, &csv).await, "key,cpu,name\n1,8,\"web, \"\"a\"\"\"\n3,16,\n");
        let (_, summary) = run_query(&client, &csv).await.unwrap();
        assert!(summary.contains("\nundeclared fields such as `disks` have no column"), "{summary}");
        for format in ["table", "json"] {
            let (_, summary) = run_query(&client, &["--limit", "2", "--output", format]).await.unwrap();
            assert!(summary.ends_with("\nmore records may match; increase --limit\n"), "{summary}");
            let (_, summary) = run_query(&client, &["--output", format]).await.unwrap();
            assert!(!summary.contains("may match"), "{summary}");
        }
        let json = ["cpu >= 8", "--output", "json", "--fields", "disks.gb,free"];
        assert_eq!(
            output_of(&client, &json).await,
            "{\"disks.gb\":[10,20],\"key\":1}\n{\"free\":true,\"key\":3}\n"
        );
        let record = output_of(&client, &["name = 'db'", "--output", "json"]).await;
        assert!(record.starts_with(r#"{"key":2,"payload":{"cpu":4,"name":"db"},"version":"#), "{record}");
        assert_eq!(output_of(&client, &["--output", "json", "--limit", "2"]).await.lines().count(), 2);
        assert_eq!(output_of(&client, &["--output", "json", "--limit", "0"]).await.lines().count(), 3);
        assert_eq!(output_of(&client, &["cpu > 4", "--count"]).await, "2\n");
        assert_eq!(output_of(&client, &["--count", "--output", "json"]).await, "{\"count\":3}\n");
        for args in [&["-5 <= cpu < 8", "--count"][..], &["--count", "--filter", "-5 <= cpu < 8"]] {
            assert_eq!(output_of(&client, args).await, "1\n");
        }

        let (_, summary) = run_query(&client, &["--explain"]).await.unwrap();
        assert!(summary.starts_with("3 records in 1.2 ms, 2 of 2 partitions answered\n"), "{summary}");
        assert!(summary.contains("log index") && summary.lines().count() == 5, "{summary}");
        let error = run_query(&client, &["--limit", "0"]).await.unwrap_err().to_string();
        assert!(error.starts_with("--limit 0: a table has 1 to 10000 rows"), "{error}");
        let error = run_query(&client, &["--fields", "a..b"]).await.unwrap_err().to_string();
        assert_eq!(error, "--fields: `a..b` is not a dotted path: a step is empty");
        client.close().await.unwrap();
    }
}
