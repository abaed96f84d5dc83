//! `flotilla scan`: lists records in key order, page by page. Also contains `flotilla count`.

use std::io::Write as _;
use std::pin::pin;
use std::time::Instant;

use clap::Args;
use flotilla_client::{Client, Record, RecordParts, Scan};
use flotilla_model::filter::Filter;
use futures::StreamExt as _;
use serde_json::json;

use crate::collection_name::SourceCollection;
use crate::order_args::OrderArgs;
use crate::output::{self, OutputFormat};
use crate::read_args::{self, ReadArgs};
use crate::{filter_arg, json, terminal};

/// Default number of records in a page.
const PAGE_RECORDS: u32 = 100;

/// Arguments of `flotilla scan`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla scan vms --limit 20
  flotilla scan vms --filter 'owner = \"platform\" and cpu >= 16' --output table
  flotilla scan vms --all > vms.jsonl
  flotilla scan vms --limit 100 --next TOKEN
  flotilla scan vms --order-by cpu --descending --limit 10
  flotilla scan vms --order-by owner --order-by cpu:desc
  flotilla scan files --key-prefix file-17/ --output table

Prints one JSON object per record: key, version, payload. If there are more pages, standard error shows the --next option
for the next one. See `flotilla search --help` for filters.")]
pub struct ScanArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    /// Only records that match this filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Only records with this key prefix
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = clap::builder::NonEmptyStringValueParser::new(), conflicts_with_all = ["order_by", "descending"])]
    key_prefix: Option<String>,
    /// Page size, 1 to 10,000 [default: 100]
    #[arg(long, value_name = "N", conflicts_with = "all")]
    limit: Option<u32>,
    /// Token from the previous page
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    next: String,
    #[command(flatten)]
    order: OrderArgs,
    /// Read all pages. This is the default if the output is a file or a pipe, unless --limit or --next is set
    #[arg(long)]
    all: bool,
    /// Include vectors
    #[arg(long)]
    with_vectors: bool,
    /// Output format; json prints one object per line
    #[arg(long, value_enum, default_value = "json")]
    output: OutputFormat,
}

impl ScanArgs {
    /// Runs the scan and prints the records.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = self.read.connect(&mut self.collection).await?;
        if self.all || output::is_redirected() && self.limit.is_none() && self.next.is_empty() {
            return self.scan_all(&client).await;
        }
        let page = client
            .scan(self.collection.get(), self.request().limit(self.limit.unwrap_or(PAGE_RECORDS)))
            .await?;
        self.read.check_state(page.state_changed, &mut false)?;
        self.print(&page.records)?;
        read_args::print_missing(&page.coverage);
        if let Some(next) = page.next {
            eprintln!("next page: --next {next}");
        }
        Ok(())
    }

    async fn scan_all(&self, client: &Client) -> anyhow::Result<()> {
        let mut pages = pin!(client.scan_pages(self.collection.get(), self.request()).await?);
        let mut has_warned = false;
        while let Some(page) = pages.next().await {
            let page = page?;
            self.read.check_state(page.state_changed, &mut has_warned)?;
            self.print(&page.records)?;
            read_args::print_missing(&page.coverage);
        }
        Ok(())
    }

    fn request(&self) -> Scan {
        let parts = RecordParts { payload: true, vectors: self.with_vectors };
        let mut request = self.order.apply(Scan::new().after(self.next.clone()).with(parts));
        if let Some(prefix) = &self.key_prefix {
            request = request.key_prefix(prefix);
        }
        self.filter.iter().cloned().fold(request, Scan::filter)
    }

    fn print(&self, records: &[Record]) -> anyhow::Result<()> {
        let mut out = std::io::BufWriter::new(terminal::stdout());
        match self.output {
            OutputFormat::Table => {
                let rows = records.iter().map(|record| (record, None));
                out.write_all(output::records_table(rows, &[]).as_bytes())?;
                if let Some(omitted) = output::omitted_fields(records.iter()) {
                    eprintln!("{omitted}; --output json shows all");
                }
            }
            OutputFormat::Json => {
                for record in records {
                    writeln!(out, "{}", json::record_to(record))?;
                }
            }
        }
        Ok(out.flush()?)
    }
}

/// Arguments of `flotilla count`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla count vms
  flotilla count vms --filter 'power_state = \"on\" and tags in (\"pci\", \"gdpr\")'

Prints one JSON line, or only the number with --output table. See `flotilla search --help` for filters.")]
pub struct CountArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    /// Only records that match this filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// Output format
    #[arg(long, value_enum, default_value = "json")]
    output: OutputFormat,
}

impl CountArgs {
    /// Counts the records and prints the result.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = self.read.connect(&mut self.collection).await?;
        let started = Instant::now();
        let result = client.count(self.collection.get(), self.filter.as_ref()).await?;
        let ms = (started.elapsed().as_secs_f64() * 1e6).round() / 1e3;
        read_args::print_missing(&result.coverage);
        let mut document = json!({"count": result.count, "ms": ms});
        if !result.coverage.missing.is_empty() {
            document["coverage"] = output::coverage_json(&result.coverage);
        }
        output::print(self.output, &result.count.to_string(), &document)
    }
}
