//! Opens the input of an import: a file or standard input, in one of several formats.
//!
//! Files are read several times: all rows are counted and the CSV column types inferred before anything is written. Standard
//! input can only be read once, so its types are inferred from the first [`SAMPLE_ROWS`] rows, which are buffered. Later
//! rows that do not fit these types are rejected.
//!
//! The delimiter, the encoding and the decimal mark of a CSV file are detected, unless an option sets them. Unusual ones are
//! printed to stderr.

use std::collections::BTreeMap;
use std::io::{BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use flotilla_proto::schema::FieldType;

use super::csv::{
    ColumnTypes, CsvRecordReader, DecimalMark, MissingWords, decimal_mark, delimiter_name, detect_delimiter,
};
use super::encoding::{Encoding, Utf8Converter};
use super::jsonl::JsonlRecordReader;
use super::parquet::ParquetRecordReader;
use super::records::{Records, RowSource};
use crate::csv;
use crate::files;

/// Number of rows used to infer types from standard input.
pub const SAMPLE_ROWS: usize = 10_000;
const BUFFER_BYTES: usize = 1 << 18;
/// Number of bytes at the start of a CSV file that determine its delimiter.
const START_BYTES: u64 = 64 << 10;

/// Format of the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// JSON Lines: one object per line, or a JSON array of objects
    Jsonl,
    /// CSV with a header row (RFC 4180)
    Csv,
    /// Apache Parquet
    Parquet,
}

impl Format {
    /// Determines the format from the file extension.
    pub fn of(path: &Path) -> anyhow::Result<Format> {
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("jsonl" | "ndjson" | "json") => Ok(Format::Jsonl),
            Some("csv" | "tsv") => Ok(Format::Csv),
            Some("parquet") => Ok(Format::Parquet),
            _ => bail!(
                "{}: unknown file extension; use .jsonl, .json, .csv, .tsv or .parquet, or set --format",
                path.display()
            ),
        }
    }
}

/// Format options of the records.
#[derive(Args, Debug, Default)]
pub struct FormatArgs {
    /// Format of the records [default: from the file extension; jsonl for standard input]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// CSV delimiter: a character or `tab` [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = csv::delimiter)]
    delimiter: Option<u8>,
    /// Decimal mark of numbers in CSV: `.` or `,`. The other one then separates thousands [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = decimal_mark)]
    decimal: Option<DecimalMark>,
    /// Text that means a missing value in the number, boolean and datetime columns of CSV, such as `k.A.`; can be repeated. Empty
    /// cells, `-`, `NA`, `N/A`, `NaN`, `NULL` and `None` are always missing values
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    missing: Vec<String>,
    /// Encoding of CSV and JSON [default: detected]
    #[arg(long, value_enum)]
    encoding: Option<Encoding>,
    /// Each line is a whole record: {"key": .., "payload": {..}, "vectors": {..}}. Files written by `flotilla export` are
    /// recognized without this option
    #[arg(long, conflicts_with_all = ["key", "vectors", "vector_field"])]
    pub whole_records: bool,
}

/// A records file or standard input.
#[derive(Debug)]
pub struct ImportSource {
    /// `None` means standard input.
    path: Option<PathBuf>,
    format: Format,
    /// Options of the user, and detected values after [`ImportSource::prescan`].
    delimiter: Option<u8>,
    decimal: Option<DecimalMark>,
    encoding: Option<Encoding>,
    /// Words for missing values that the user adds.
    missing: Vec<String>,
    column_types: ColumnTypes,
    whole: bool,
}

impl ImportSource {
    /// Opens the file at `path`, or standard input if it is `-`.
    pub fn new(path: &Path, args: &FormatArgs) -> anyhow::Result<ImportSource> {
        let path = (path != Path::new("-")).then(|| path.to_owned());
        if let Some(path) = path.as_deref().filter(|path| files::is_stream(path)) {
            bail!(
                "{} is not a file but a stream, which can be read only once: redirect it to standard input and set --records -",
                path.display()
            );
        }
        let format = match (args.format, &path) {
            (Some(format), _) => format,
            (None, Some(path)) => Format::of(path)?,
            (None, None) => Format::Jsonl,
        };
        if path.is_none() && format == Format::Parquet {
            bail!(
                "Parquet cannot be read from standard input, since its index is at the end of the file; set --records to a file"
            );
        }
        if args.whole_records && format == Format::Csv {
            bail!("--whole-records requires JSON Lines");
        }
        if format != Format::Csv
            && (args.delimiter.is_some() || args.decimal.is_some() || !args.missing.is_empty())
        {
            bail!("--delimiter, --decimal and --missing require CSV");
        }
        if format == Format::Parquet && args.encoding.is_some() {
            bail!("--encoding requires CSV or JSON");
        }
        Ok(ImportSource {
            path,
            format,
            delimiter: args.delimiter,
            decimal: args.decimal,
            encoding: args.encoding,
            missing: args.missing.clone(),
            column_types: ColumnTypes::default(),
            whole: args.whole_records,
        })
    }

    /// Opens the file at `path`. Its extension determines the format.
    pub fn of(path: &Path) -> anyhow::Result<ImportSource> {
        ImportSource::new(path, &FormatArgs::default())
    }

    /// Returns the name for error messages.
    pub fn name(&self) -> String {
        self.path.as_ref().map_or("standard input".to_owned(), |path| path.display().to_string())
    }

    /// Returns whether the format is CSV.
    pub fn is_csv(&self) -> bool {
        self.format == Format::Csv
    }

    /// Returns the file path, or `None` for standard input.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns the format options as text. With other options, the same file could have other rows.
    pub fn format_key(&self) -> String {
        let format = self.format.to_possible_value();
        let format = format.as_ref().map_or("", |value| value.get_name());
        let delimiter = self.delimiter.map(|byte| char::from(byte).escape_default().to_string());
        let encoding = self.encoding.map_or("", Encoding::name);
        let delimiter = delimiter.unwrap_or_default();
        let mut key = format!("{format} {delimiter} {:?} {encoding} {}", self.decimal, self.whole);
        for word in &self.missing {
            key.push(' ');
            key.push_str(word);
        }
        key
    }

    /// Reads the file once to count its rows and to infer CSV column types. `declared` types override inferred ones.
    /// Returns `None` for standard input.
    pub fn prescan(&mut self, declared: &BTreeMap<String, FieldType>) -> anyhow::Result<Option<u64>> {
        let missing = MissingWords::new(self.missing.clone());
        self.column_types = ColumnTypes::declared(declared).with_missing(missing);
        let Some(path) = self.path.clone() else { return Ok(None) };
        let rows = match self.format {
            Format::Jsonl => self.file(&path).and_then(|file| JsonlRecordReader::new(file).count()),
            Format::Parquet => ParquetRecordReader::open(&path).map(|file| file.count()),
            Format::Csv => self.prescan_csv(&path),
        };
        rows.with_context(|| self.name()).map(Some)
    }

    fn prescan_csv(&mut self, path: &Path) -> anyhow::Result<u64> {
        let detected = match self.encoding {
            Some(_) => None,
            None => Some(Encoding::detect(files::open(path)?)?),
        };
        self.encoding = self.encoding.or(detected);
        let mut start = Vec::new();
        self.file(path)?.take(START_BYTES).read_to_end(&mut start)?;
        let delimiter = self.delimiter_of(&start)?;
        self.column_types = std::mem::take(&mut self.column_types).with_decimal(self.decimal_with(delimiter));
        let input = self.file(path)?;
        let rows = self.column_types.infer(input, delimiter)?;
        self.print_notation(delimiter, detected, self.column_types.has_decimal_comma());
        self.print_notes(self.column_types.notes());
        self.delimiter = Some(delimiter);
        Ok(rows)
    }

    /// Returns the delimiter of a CSV file with this start in UTF-8.
    fn delimiter_of(&self, start: &[u8]) -> anyhow::Result<u8> {
        self.delimiter.map_or_else(|| detect_delimiter(start, self.default_delimiter()), Ok)
    }

    fn default_delimiter(&self) -> u8 {
        let extension = self.path.as_ref().and_then(|path| path.extension());
        if extension.is_some_and(|extension| extension == "tsv") { b'\t' } else { b',' }
    }

    /// Returns the decimal mark, or `None` to detect it. With commas between the cells, a quoted `"1,22"` could also be a list.
    fn decimal_with(&self, delimiter: u8) -> Option<DecimalMark> {
        self.decimal.or_else(|| (delimiter == b',').then_some(DecimalMark::Point))
    }

    /// Prints the properties of a CSV file that differ from the defaults and were not set by the user.
    fn print_notation(&self, delimiter: u8, encoding: Option<Encoding>, has_decimal_comma: bool) {
        let mut found = Vec::new();
        if self.delimiter.is_none() && delimiter != self.default_delimiter() {
            found.push(format!("delimiter {}", delimiter_name(delimiter)));
        }
        if let Some(encoding) = encoding.filter(|encoding| *encoding != Encoding::Utf8) {
            found.push(format!("encoding {}", encoding.name()));
        }
        if self.decimal.is_none() && has_decimal_comma {
            found.push("decimal commas".to_owned());
        }
        if !found.is_empty() {
            eprintln!("{}: detected {}", self.name(), found.join(", "));
        }
    }

    fn print_notes(&self, notes: &[String]) {
        notes.iter().for_each(|note| eprintln!("{}: {note}", self.name()));
    }

    /// Opens the records from the start. Uses the CSV column types inferred by [`ImportSource::prescan`].
    pub fn open(&self) -> anyhow::Result<Records> {
        self.rows().with_context(|| self.name())
    }

    fn rows(&self) -> anyhow::Result<Records> {
        Ok(match (self.format, &self.path) {
            (Format::Jsonl, path) => {
                let input = match path {
                    Some(path) => self.file(path)?,
                    None => self.stdin()?.0,
                };
                let mut file = JsonlRecordReader::new(input);
                let collection = file.take_collection()?;
                Records::new(RowSource::Jsonl(file)).exported_from(collection)
            }
            (Format::Parquet, Some(path)) => {
                let file = ParquetRecordReader::open(path)?;
                let collection = file.collection().cloned();
                Records::new(RowSource::Parquet(Box::new(file))).exported_from(collection)
            }
            (Format::Parquet, None) => bail!("Parquet cannot be read from standard input"),
            (Format::Csv, Some(path)) => {
                let delimiter = self.delimiter.unwrap_or_else(|| self.default_delimiter());
                let file = CsvRecordReader::open(self.file(path)?, delimiter, self.column_types.clone(), 0)?;
                Records::new(RowSource::Csv(Box::new(file)))
            }
            (Format::Csv, None) => {
                let (input, start, encoding) = self.stdin()?;
                let delimiter = self.delimiter_of(&start)?;
                let column_types = self.column_types.clone().with_decimal(self.decimal_with(delimiter));
                let file = CsvRecordReader::open(input, delimiter, column_types, SAMPLE_ROWS)?;
                self.print_notation(delimiter, encoding, file.has_decimal_comma());
                self.print_notes(file.notes());
                Records::new(RowSource::Csv(Box::new(file)))
            }
        })
    }

    /// Opens a text file and converts it to UTF-8.
    fn file(&self, path: &Path) -> anyhow::Result<Input> {
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => Encoding::marked(files::open(path)?)?,
        };
        Ok(new_input(Utf8Converter::new(files::open(path)?, encoding)))
    }

    /// Opens standard input and converts it to UTF-8. For CSV, also returns its start, which determines the delimiter, and the
    /// encoding if it was detected.
    fn stdin(&self) -> anyhow::Result<(Input, Vec<u8>, Option<Encoding>)> {
        let (mut bytes, mut start) = (Vec::new(), Vec::new());
        // JSON only needs the byte order mark, and may come from a slow source.
        let length = if self.format == Format::Csv { START_BYTES } else { 3 };
        std::io::stdin().take(length).read_to_end(&mut bytes)?;
        let detected = match self.format {
            Format::Csv if bytes.len() as u64 == length => Encoding::detect_start(&bytes)?,
            Format::Csv => Encoding::detect(&bytes[..])?,
            Format::Jsonl | Format::Parquet => Encoding::marked(&bytes[..])?,
        };
        let encoding = self.encoding.unwrap_or(detected);
        Utf8Converter::new(&bytes[..], encoding).read_to_end(&mut start)?;
        let source = Cursor::new(bytes).chain(std::io::stdin());
        let detected = self.encoding.is_none().then_some(encoding);
        Ok((new_input(Utf8Converter::new(source, encoding)), start, detected))
    }
}

/// An open input.
pub type Input = BufReader<Box<dyn Read + Send>>;

fn new_input(source: impl Read + Send + 'static) -> Input {
    BufReader::with_capacity(BUFFER_BYTES, Box::new(source))
}
