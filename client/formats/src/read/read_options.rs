//! The options of `flotilla import` that determine how an input becomes rows.

use anyhow::ensure;
use clap::Args;

use super::csv::{CsvOptions, DateOrder, DecimalMark, decimal_mark};
use super::encoding;
use super::field_paths::field_name;
use super::format::{Format, Layout};
use super::vector_encoding::VectorEncoding;
use crate::csv::{self, Quoting};
use crate::text::Encoding;

/// Format options of the records.
#[derive(Args, Clone, Debug, Default)]
pub struct FormatArgs {
    /// Format of the records; in a folder, it selects the files [default: from the file extension; jsonl for
    /// standard input]
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// CSV delimiter: a character or `tab` [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = csv::delimiter)]
    pub delimiter: Option<u8>,
    /// Meaning of quotes in CSV [default: standard; with tabs between the cells, an ambiguous quote is an
    /// error]
    #[arg(long, value_enum)]
    pub quotes: Option<Quoting>,
    /// Decimal mark of numbers in CSV: `.` or `,`. The other one then separates thousands [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = decimal_mark)]
    pub decimal: Option<DecimalMark>,
    /// Text that means a missing value in the number, boolean and datetime columns of CSV, such as `k.A.`;
    /// can be repeated. Empty cells, `-`, `NA`, `N/A`, `NaN`, `NULL` and `None` are always missing values
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub missing: Vec<String>,
    /// Order in dates such as 2/3/2026 [default: that which other dates of the file prove]
    #[arg(long, value_enum)]
    pub date_order: Option<DateOrder>,
    /// Line with the column names, or 0 to name the columns column_1, column_2 and so on [default: detected]
    #[arg(long, value_name = "N")]
    pub header_line: Option<u64>,
    /// Import a last row with a label such as `Total` too
    #[arg(long)]
    pub keep_total: bool,
    /// Sheet of a workbook [default: the one with the most values]
    #[arg(long, value_name = "NAME")]
    pub sheet: Option<String>,
    /// Encoding of CSV and JSON: any standard label, such as windows-1251 [default: guessed; UTF-8 for JSON]
    #[arg(long, value_name = "LABEL", value_parser = encoding::label)]
    pub encoding: Option<&'static Encoding>,
    /// Arrangement of the records in JSON [default: detected]
    #[arg(long, value_enum)]
    pub layout: Option<Layout>,
    /// Field of a JSON document that contains the list of records, such as `data` or `hits.hits`
    #[arg(long, value_name = "FIELD", conflicts_with = "layout")]
    pub records_field: Option<String>,
    /// Each line is a whole record: {"key": .., "payload": {..}, "vectors": {..}}. Files written by
    /// `flotilla export` are recognized without this option
    #[arg(long, conflicts_with_all = ["key", "vectors", "vector_field", "layout"])]
    pub whole_records: bool,
    /// Omit this field or column, such as one with images; can be repeated
    #[arg(long = "skip-field", value_name = "FIELD", value_parser = field)]
    pub skipped_fields: Vec<String>,
    /// Field or column whose text is JSON: store the parsed value; can be repeated
    #[arg(long = "json-field", value_name = "FIELD", value_parser = field)]
    pub json_fields: Vec<String>,
    /// Meaning of the bytes in vectors that the file stores as bytes, as Milvus does
    #[arg(long, value_enum, value_name = "ENCODING")]
    pub vector_encoding: Option<VectorEncoding>,
}

impl FormatArgs {
    pub(super) fn csv_options(&self) -> CsvOptions {
        let FormatArgs { quotes, decimal, date_order, header_line, keep_total, .. } = *self;
        CsvOptions { quotes, decimal, missing: self.missing.clone(), date_order, header_line, keep_total }
    }

    /// Rejects options that do not apply to a format.
    pub fn check(&self, format: Format) -> anyhow::Result<()> {
        ensure!(!self.whole_records || format != Format::Csv, "--whole-records requires JSON Lines");
        ensure!(
            format == Format::Csv
                || self.delimiter.is_none() && self.decimal.is_none() && self.missing.is_empty(),
            "--delimiter, --decimal and --missing require CSV"
        );
        ensure!(format == Format::Csv || self.quotes.is_none(), "--quotes requires CSV");
        ensure!(
            format == Format::Csv
                || self.date_order.is_none() && self.header_line.is_none() && !self.keep_total,
            "--date-order, --header-line and --keep-total require CSV or a workbook"
        );
        ensure!(format != Format::Parquet || self.encoding.is_none(), "--encoding requires CSV or JSON");
        ensure!(
            format == Format::Jsonl || self.layout.is_none() && self.records_field.is_none(),
            "--layout and --records-field require JSON"
        );
        Ok(())
    }

    /// Returns the options that select and convert rows and fields, as text for a progress file. Omits
    /// options that are not set.
    pub fn conversion_key(&self) -> String {
        let mut words = self.missing.clone();
        words.extend(self.quotes.map(|quotes| format!("--quotes={quotes:?}")));
        words.extend(self.date_order.map(|order| format!("--date-order={order:?}")));
        words.extend(self.header_line.map(|line| format!("--header-line={line}")));
        words.extend(self.sheet.iter().map(|name| format!("--sheet={name}")));
        words.extend(self.layout.map(|layout| format!("--layout={layout:?}")));
        words.extend(self.records_field.iter().map(|field| format!("--records-field={field}")));
        words.extend(self.skipped_fields.iter().map(|field| format!("--skip-field={field}")));
        words.extend(self.json_fields.iter().map(|field| format!("--json-field={field}")));
        words.iter().flat_map(|word| [" ", word]).collect()
    }
}

/// The format options, and the fields that other options name.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// The options that select the format and convert the fields.
    pub form: FormatArgs,
    /// The field with the keys.
    pub key: Option<String>,
    /// The field with the vectors.
    pub vector_field: Option<String>,
    /// The name that the collection has for vectors without a name.
    pub vector_name: String,
}

impl ReadOptions {
    /// Returns whether the options select no keys and vectors, or only those in these fields.
    pub fn selects_only(&self, keys: &[&str], vectors: &[&str]) -> bool {
        self.key.as_deref().is_none_or(|key| keys.contains(&key))
            && self.vector_field.as_deref().is_none_or(|field| vectors.contains(&field))
    }

    /// Returns the `--skip-field` that omits the field at this path, or one of its parents.
    pub fn skipping(&self, path: &str) -> Option<&String> {
        self.form.skipped_fields.iter().find(|parent| {
            path.strip_prefix(parent.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        })
    }
}

/// Parses the name of a field. As in the file, dots at its end are removed.
pub fn field(name: &str) -> Result<String, !> {
    Ok(field_name(name).to_owned())
}
