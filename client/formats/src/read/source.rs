//! Opens one source of an import: a file or standard input, in one of several formats, and possibly
//! compressed.
//!
//! Files are read several times: all rows are counted and the CSV column types inferred before anything is
//! written. Standard input can only be read once, so its types are inferred from the first [`SAMPLE_ROWS`]
//! rows, which are buffered. Later rows that do not fit these types are rejected.
//!
//! The delimiter, the encoding and the decimal mark of a CSV file are detected, unless an option sets them.
//! Unusual ones are printed to stderr.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::ValueEnum as _;
use flotilla_model::record::Payload;
use flotilla_model::schema::FieldType;

use super::compression::{decompressed, is_compressed, uncompressed_name};
use super::csv::{ColumnTypes, CsvRecordReader, delimiter_name, detect_delimiter};
use super::encoding::{self, Input, new_input};
use super::folder::RecordFile;
use super::format::{Format, Layout, is_workbook};
use super::jsonl::JsonlRecordReader;
use super::parquet::ParquetRecordReader;
use super::read_options::ReadOptions;
use super::row_source::RowSource;
#[cfg(feature = "workbooks")]
use super::sheet::to_csv;
use crate::files;
use crate::text::{Encoding, UTF_8};

/// The path that means standard input.
pub const STANDARD_INPUT: &str = "-";
/// Number of rows used to infer types from standard input.
pub const SAMPLE_ROWS: usize = 10_000;
/// Number of bytes at the start of a CSV file that determine its delimiter.
const START_BYTES: u64 = 64 << 10;

/// A records file or standard input.
#[derive(Clone, Debug)]
pub struct ImportSource {
    /// `None` means standard input.
    pub(super) path: Option<PathBuf>,
    /// An uploaded file, or the CSV of a sheet. It replaces the file at the path.
    memory: Option<Bytes>,
    /// The fields that the names of its folders add to each record.
    pub(super) folder_fields: Payload,
    pub(super) format: Format,
    /// The options of the import.
    pub(super) options: Arc<ReadOptions>,
    /// Options of the user, and detected values after [`ImportSource::prescan`].
    delimiter: Option<u8>,
    encoding: Option<&'static Encoding>,
    /// Unless it is UTF-8.
    pub(super) guessed_encoding: Option<&'static Encoding>,
    /// The types of the CSV columns.
    pub(super) column_types: ColumnTypes,
    /// The number of rows after [`ImportSource::prescan`]. `None` for standard input.
    pub(super) rows: Option<u64>,
    /// Whether [`ImportSource::prescan`] has found records with their own keys and vectors.
    pub(super) has_whole_records: bool,
}

impl ImportSource {
    /// Checks that a file can be read with these options. The path `-` is standard input.
    pub fn new(file: RecordFile, options: Arc<ReadOptions>) -> anyhow::Result<ImportSource> {
        let path = Some(file.path).filter(|path| path != Path::new(STANDARD_INPUT) || file.content.is_some());
        let on_disk = path.as_deref().filter(|_| file.content.is_none());
        if let Some(path) = on_disk.filter(|path| files::is_stream(path)) {
            bail!(
                "{} is not a file but a stream, which can be read only once: redirect it to standard input and set --records -",
                path.display()
            );
        }
        let format = match (options.form.format, &path) {
            (Some(format), _) => format,
            (None, Some(path)) => Format::of_input(path)?,
            (None, None) => Format::Jsonl,
        };
        ensure!(
            path.is_some() || format != Format::Parquet,
            "Parquet cannot be read from standard input, since its index is at the end of the file; set --records to a file"
        );
        options.form.check(format)?;
        if let Some(path) = on_disk {
            let file = files::open(path)?;
            ensure!(
                format != Format::Parquet || !is_compressed(file)?,
                "{}: unpack the file first; Parquet needs random access, and compresses its columns itself",
                path.display()
            );
        }
        Ok(ImportSource {
            path,
            memory: file.content,
            guessed_encoding: None,
            folder_fields: file.fields,
            format,
            delimiter: options.form.delimiter,
            encoding: options.form.encoding,
            options,
            column_types: ColumnTypes::default(),
            rows: None,
            has_whole_records: false,
        })
    }

    /// Returns the name for error messages.
    pub fn name(&self) -> String {
        self.path.as_ref().map_or("standard input".to_owned(), |path| path.display().to_string())
    }

    /// Returns the format options as text. With other options, the same file could have other rows.
    pub fn format_key(&self) -> String {
        let format = self.format.to_possible_value();
        let format = format.as_ref().map_or("", |value| value.get_name());
        let delimiter = self.delimiter.map(|byte| char::from(byte).escape_default().to_string());
        let encoding = self.encoding.map_or("", Encoding::name);
        let delimiter = delimiter.unwrap_or_default();
        let form = &self.options.form;
        let conversions = form.conversion_key();
        format!("{format} {delimiter} {:?} {encoding} {}{conversions}", form.decimal, form.whole_records)
    }

    /// Reads a file once to count its rows and to infer CSV column types. `declared` types override inferred
    /// ones.
    pub fn prescan(&mut self, declared: &BTreeMap<String, FieldType>) -> anyhow::Result<()> {
        self.column_types = ColumnTypes::new(declared, &self.options.form.csv_options());
        if self.path.is_some() {
            self.rows = Some(self.count().with_context(|| self.name())?);
        }
        Ok(())
    }

    fn count(&mut self) -> anyhow::Result<u64> {
        if self.format == Format::Csv {
            return self.prescan_csv();
        }
        let rows = self.open_rows()?;
        self.has_whole_records = rows.has_whole_records();
        self.print_layout(&rows);
        if let RowSource::Parquet(file) = &rows {
            self.print_notes(file.notes());
        }
        rows.count()
    }

    /// Prints the layout of JSON if it is unusual and was not set by the user.
    fn print_layout(&self, rows: &RowSource) {
        if let RowSource::Jsonl(file) = rows
            && file.layout != Layout::Records
            && self.options.form.layout.is_none()
        {
            let layout = file.layout.name();
            eprintln!("{}: detected layout `{layout}`; --layout selects another one", self.name());
        }
    }

    fn prescan_csv(&mut self) -> anyhow::Result<u64> {
        let form = &self.options.form;
        if form.format.is_none() && self.path.as_deref().is_some_and(is_workbook) {
            let mut workbook = Vec::new();
            self.bytes()?.read_to_end(&mut workbook)?;
            let (csv, notes) = to_csv(workbook.into(), form.sheet.as_deref())?;
            self.print_notes(&notes);
            (self.memory, self.delimiter, self.encoding) = (Some(csv), Some(b','), Some(UTF_8));
            self.column_types.is_sheet = true;
        }
        ensure!(self.column_types.is_sheet || form.sheet.is_none(), "--sheet requires a workbook");
        if self.encoding.is_none() && self.marked_encoding()?.is_none() {
            self.encoding = Some(encoding::guessed(self.content()?)?);
            self.guessed_encoding = self.encoding.filter(|encoding| *encoding != UTF_8);
        }
        let mut start = Vec::new();
        self.file()?.take(START_BYTES).read_to_end(&mut start)?;
        let delimiter = self.delimiter_of(&start)?;
        let input = self.file()?;
        let rows = self.column_types.infer(input, delimiter)?;
        let encoding = self.encoding.or(self.marked_encoding()?);
        self.print_notation(delimiter, encoding, self.column_types.has_decimal_comma());
        self.print_notes(&self.column_types.notes);
        self.delimiter = Some(delimiter);
        Ok(rows)
    }

    /// Returns the delimiter of a CSV file with this start in UTF-8.
    fn delimiter_of(&self, start: &[u8]) -> anyhow::Result<u8> {
        self.delimiter.map_or_else(|| detect_delimiter(start, self.default_delimiter()), Ok)
    }

    fn default_delimiter(&self) -> u8 {
        self.path.as_ref().map_or(b',', |path| crate::csv::default_delimiter(&uncompressed_name(path)))
    }

    /// Prints the properties of a CSV file that differ from the defaults and were not set by the user.
    fn print_notation(&self, delimiter: u8, encoding: Option<&'static Encoding>, has_decimal_comma: bool) {
        let mut found = Vec::new();
        if self.delimiter.is_none() && delimiter != self.default_delimiter() {
            found.push(format!("delimiter {}", delimiter_name(delimiter)));
        }
        if let Some(encoding) =
            encoding.filter(|encoding| *encoding != UTF_8 && self.options.form.encoding.is_none())
        {
            found.push(format!("encoding {}", encoding.name()));
        }
        if self.options.form.decimal.is_none() && has_decimal_comma {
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
    pub(super) fn open(&self) -> anyhow::Result<RowSource> {
        self.open_rows().with_context(|| self.name())
    }

    fn open_rows(&self) -> anyhow::Result<RowSource> {
        let options = Arc::clone(&self.options);
        Ok(match (self.format, &self.path) {
            (Format::Jsonl, Some(_)) => {
                RowSource::Jsonl(Box::new(JsonlRecordReader::open(self.file()?, options)?))
            }
            (Format::Jsonl, None) => {
                let rows = RowSource::Jsonl(Box::new(JsonlRecordReader::open(self.stdin()?.0, options)?));
                self.print_layout(&rows);
                rows
            }
            (Format::Parquet, Some(path)) => RowSource::Parquet(Box::new(match self.memory.clone() {
                Some(content) => ParquetRecordReader::in_memory(content, &options)?,
                None => ParquetRecordReader::open(path, &options)?,
            })),
            (Format::Parquet, None) => bail!("Parquet cannot be read from standard input"),
            (Format::Csv, Some(_)) => {
                let delimiter = self.delimiter.unwrap_or_else(|| self.default_delimiter());
                let file = CsvRecordReader::open(self.file()?, delimiter, self.column_types.clone(), 0)?;
                RowSource::Csv(Box::new(file))
            }
            (Format::Csv, None) => {
                let (input, start, encoding) = self.stdin()?;
                let delimiter = self.delimiter_of(&start)?;
                let file = CsvRecordReader::open(input, delimiter, self.column_types.clone(), SAMPLE_ROWS)?;
                self.print_notation(delimiter, Some(encoding), file.has_decimal_comma());
                self.print_notes(&file.notes);
                RowSource::Csv(Box::new(file))
            }
        })
    }

    /// Opens the uncompressed bytes.
    pub fn content(&self) -> anyhow::Result<Box<dyn Read + Send>> {
        Ok(decompressed(self.bytes()?)?)
    }

    fn bytes(&self) -> anyhow::Result<Box<dyn Read + Send>> {
        Ok(match (&self.memory, &self.path) {
            (Some(content), _) => Box::new(Cursor::new(content.clone())),
            (None, Some(path)) => Box::new(files::open(path)?),
            (None, None) => Box::new(std::io::stdin()),
        })
    }

    fn marked_encoding(&self) -> anyhow::Result<Option<&'static Encoding>> {
        let mut start = Vec::new();
        self.content()?.take(3).read_to_end(&mut start)?;
        Ok(encoding::marked(&start))
    }

    /// Opens a text file and converts it to UTF-8.
    fn file(&self) -> anyhow::Result<Input> {
        Ok(new_input(self.content()?, self.encoding.or(self.marked_encoding()?).unwrap_or(UTF_8)))
    }

    /// Opens standard input and converts it to UTF-8. Also returns its start, which determines the delimiter
    /// of CSV, and its encoding.
    fn stdin(&self) -> anyhow::Result<(Input, Vec<u8>, &'static Encoding)> {
        let mut bytes = Vec::new();
        // JSON only needs the byte order mark, and may come from a slow source.
        let length = if self.format == Format::Csv { START_BYTES } else { 3 };
        let mut content = self.content()?;
        (&mut content).take(length).read_to_end(&mut bytes)?;
        let encoding = match self.encoding.or(encoding::marked(&bytes)) {
            None if self.format == Format::Csv => encoding::guessed(&bytes[..])?,
            known => known.unwrap_or(UTF_8),
        };
        let start = encoding.decode(&bytes).0.into_owned().into_bytes();
        Ok((new_input(Cursor::new(bytes).chain(content), encoding), start, encoding))
    }
}

#[cfg(not(feature = "workbooks"))]
fn to_csv(_: Bytes, _: Option<&str>) -> anyhow::Result<(Bytes, Vec<String>)> {
    bail!("this program reads no workbooks: save the sheet as CSV, or build with `--features documents`")
}
