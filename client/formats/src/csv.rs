//! Reads and writes comma-separated values (RFC 4180).
//!
//! A quoted cell may contain delimiters, line breaks and doubled quotes. The reader accepts LF, CRLF and CR,
//! any ASCII delimiter, a byte order mark, and a last line without a line break. It skips blank lines, and
//! spaces around a cell. Text after a closing quote is an error, since it would shift all following cells:
//! the reader returns the row as invalid, and continues with the next line. A row longer than
//! [`ROW_BYTES_MAX`] is a fatal error, usually caused by an unclosed quote.
//!
//! Many files with tabs have no quoting, so a cell can start with a quote that belongs to its text. Unless
//! the user selects a [`Quoting`], it is a fatal error if such a quote joins lines that are complete rows.
//!
//! Each cell records whether it was quoted, to distinguish empty text (`""`) from a missing value.
//!
//! Written texts are escaped if they look like a [`formula`]. The reader restores them in quoted cells, and
//! in all cells of an export, whose quotes a spreadsheet drops. Elsewhere, an apostrophe belongs to the text.
//!
//! This module does not handle headers and types; see `import::csv`.

use std::io::{self, BufRead};
use std::path::Path;

use anyhow::{bail, ensure};
use clap::{Args, ValueEnum};
use itertools::Itertools as _;
use smart_default::SmartDefault;

use crate::files;

mod formula;

/// Name of the first column of exported files, which contains the keys.
pub const EXPORTED_KEY: &str = "key";
/// Maximum size of a row in bytes.
pub const ROW_BYTES_MAX: usize = 16 << 20;
/// Maximum number of cells per row.
pub const CELLS_MAX: usize = 4_096;

const QUOTE: u8 = b'"';
const NOT_UTF8: &str = "is not valid UTF-8; set --encoding, for example to windows-1252";

/// Meaning of quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Quoting {
    /// Quotes enclose cells, which can then contain delimiters and line breaks (RFC 4180)
    Standard,
    /// Quotes are ordinary characters, and each line is a row
    None,
}

/// A cell of a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cell {
    /// Content without quotes.
    pub text: String,
    /// Whether the cell was quoted. An import skips rows in which all cells are empty and unquoted.
    pub is_quoted: bool,
}

/// Describes why a row is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsvRowError(pub String);

/// Streaming CSV reader.
pub struct CsvReader<R> {
    source: R,
    delimiter: u8,
    /// `None` means standard quoting that the user has not confirmed.
    quoting: Option<Quoting>,
    /// Number of delimiters in the first row.
    first_delimiters: Option<usize>,
    bytes: Vec<u8>,
    /// Number of lines read so far.
    lines: u64,
    /// Line at which the last row started.
    row_line: u64,
    /// Whether the first cell is [`EXPORTED_KEY`].
    is_export: bool,
}

/// Parses a delimiter from the command line: one ASCII character, or `tab`.
///
/// # Errors
/// Returns an error for anything else, and for quotes and line breaks.
pub fn delimiter(word: &str) -> Result<u8, String> {
    match word.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !matches!(byte, b'"' | b'\r' | b'\n' | 0) => Ok(*byte),
        _ => Err(format!("the delimiter must be `tab` or one ASCII character except a quote, got {word:?}")),
    }
}

impl<R: BufRead> CsvReader<R> {
    /// Creates a reader for cells that are separated by the byte `delimiter`.
    pub fn new(source: R, delimiter: u8) -> CsvReader<R> {
        CsvReader {
            source,
            delimiter,
            quoting: None,
            first_delimiters: None,
            bytes: Vec::new(),
            lines: 0,
            row_line: 0,
            is_export: false,
        }
    }

    /// Sets the meaning of quotes.
    pub fn with_quoting(self, quoting: Option<Quoting>) -> CsvReader<R> {
        CsvReader { quoting, ..self }
    }

    /// Returns the line at which the last row started, from 1.
    pub fn line(&self) -> u64 {
        self.row_line
    }

    /// Returns the raw bytes of the last row, as far as they were read.
    pub fn raw(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the next row, or `None` at the end. Reading can continue after [`CsvRowError`].
    ///
    /// # Errors
    /// Returns read errors, and an error if a row is too long.
    pub fn next_row(&mut self) -> anyhow::Result<Option<Result<Vec<Cell>, CsvRowError>>> {
        loop {
            self.bytes.clear();
            self.row_line = self.lines + 1;
            if !self.append_line()? {
                return Ok(None);
            }
            if self.lines == 1 && self.bytes.starts_with(b"\xef\xbb\xbf") {
                self.bytes.drain(..3);
            }
            if !self.is_row_end(0) {
                let cells = self.cells()?;
                self.check_joined_lines()?;
                return Ok(Some(cells));
            }
        }
    }

    /// Returns whether quotes may be ordinary characters.
    fn is_quoting_uncertain(&self) -> bool {
        self.quoting.is_none() && self.delimiter == b'\t'
    }

    /// Rejects a row of several lines if its first line and another one could be complete rows.
    fn check_joined_lines(&mut self) -> anyhow::Result<()> {
        if !self.is_quoting_uncertain() || self.first_delimiters.is_some() && self.lines == self.row_line {
            return Ok(());
        }
        let lines = self.bytes.split_inclusive(|byte| *byte == b'\n');
        let mut delimiters = lines.map(|line| line.iter().filter(|byte| **byte == self.delimiter).count());
        let first = delimiters.next().unwrap_or(0);
        let Some(expected) = self.first_delimiters else {
            self.first_delimiters = Some(first + delimiters.sum::<usize>());
            return Ok(());
        };
        ensure!(
            first != expected || delimiters.all(|count| count != expected),
            "a quote in line {} joins the lines up to {} into one row: set --quotes none if quotes are part of the text, or \
             --quotes standard if the cell has line breaks",
            self.row_line,
            self.lines
        );
        Ok(())
    }

    /// Describes a misplaced quote.
    fn quote_error(&self, problem: &str) -> String {
        let advice = "if quotes are part of the text, set --quotes none";
        if self.quoting.is_none() { format!("{problem}; {advice}") } else { problem.to_owned() }
    }

    /// Appends the next line to `bytes`. Returns false at the end of the source.
    fn append_line(&mut self) -> anyhow::Result<bool> {
        let has_line = read_line(&mut self.source, &mut self.bytes, ROW_BYTES_MAX)?;
        if self.bytes.len() > ROW_BYTES_MAX {
            bail!(
                "the row at line {} is longer than {ROW_BYTES_MAX} bytes; check for an unclosed quote, or set --quotes none",
                self.row_line
            );
        }
        self.lines += u64::from(has_line);
        Ok(has_line)
    }

    fn cells(&mut self) -> anyhow::Result<Result<Vec<Cell>, CsvRowError>> {
        let mut cells = Vec::new();
        let mut offset = 0;
        loop {
            let column = cells.len() + 1;
            if column > CELLS_MAX {
                return Ok(Err(CsvRowError(format!("more than {CELLS_MAX} cells"))));
            }
            self.skip_spaces(&mut offset);
            let is_quoted = self.quoting != Some(Quoting::None) && self.bytes.get(offset) == Some(&QUOTE);
            let text = if is_quoted { self.quoted(&mut offset)? } else { Ok(self.plain(&mut offset)) };
            match text.and_then(|bytes| String::from_utf8(bytes).map_err(|_| NOT_UTF8.to_owned())) {
                Ok(mut text) => {
                    self.is_export |= self.row_line == 1 && column == 1 && text == EXPORTED_KEY;
                    if is_quoted || self.is_export {
                        formula::restore(&mut text);
                    }
                    cells.push(Cell { text, is_quoted });
                }
                Err(reason) => return Ok(Err(CsvRowError(format!("cell {column} {reason}")))),
            }
            if self.bytes.get(offset) != Some(&self.delimiter) {
                return Ok(Ok(cells));
            }
            offset += 1;
        }
    }

    /// Reads an unquoted cell up to the next delimiter or the end of the line.
    fn plain(&self, offset: &mut usize) -> Vec<u8> {
        let rest = &self.bytes[*offset..];
        let mut text = &rest[..memchr::memchr3(self.delimiter, b'\r', b'\n', rest).unwrap_or(rest.len())];
        *offset += text.len();
        while let [start @ .., b' '] = text {
            text = start;
        }
        text.to_vec()
    }

    fn skip_spaces(&self, offset: &mut usize) {
        while self.bytes.get(*offset) == Some(&b' ') && self.delimiter != b' ' {
            *offset += 1;
        }
    }

    /// Reads a quoted cell, which may span several lines.
    fn quoted(&mut self, offset: &mut usize) -> anyhow::Result<Result<Vec<u8>, String>> {
        let mut cell = Vec::new();
        let mut position = *offset + 1;
        loop {
            let Some(len) = self.bytes[position..].iter().position(|byte| *byte == QUOTE) else {
                cell.extend_from_slice(&self.bytes[position..]);
                position = self.bytes.len();
                if !self.append_line()? {
                    return Ok(Err(self.quote_error("has an unclosed quote")));
                }
                continue;
            };
            cell.extend_from_slice(&self.bytes[position..position + len]);
            position += len + 1;
            if self.bytes.get(position) != Some(&QUOTE) {
                break;
            }
            cell.push(QUOTE);
            position += 1;
        }
        self.skip_spaces(&mut position);
        *offset = position;
        let is_complete = self.is_row_end(position) || self.bytes.get(position) == Some(&self.delimiter);
        Ok(if is_complete { Ok(cell) } else { Err(self.quote_error("has text after its closing quote")) })
    }

    /// Returns whether the row ends here.
    fn is_row_end(&self, offset: usize) -> bool {
        matches!(&self.bytes[offset.min(self.bytes.len())..], [] | [b'\r' | b'\n', ..])
    }
}

/// Appends a line with its LF, CRLF or CR, but stops once there are more than `bytes_max` bytes. Returns
/// false at the end of the source.
pub(crate) fn read_line(
    source: &mut impl BufRead,
    bytes: &mut Vec<u8>,
    bytes_max: usize,
) -> io::Result<bool> {
    let start = bytes.len();
    while bytes.len() <= bytes_max {
        let buffer = source.fill_buf()?;
        let end = memchr::memchr2(b'\r', b'\n', buffer);
        let len = end.map_or(buffer.len(), |end| end + 1);
        bytes.extend_from_slice(&buffer[..len]);
        source.consume(len);
        if end.is_some() && bytes.ends_with(b"\r") && source.fill_buf()?.starts_with(b"\n") {
            bytes.push(b'\n');
            source.consume(1);
        }
        if end.is_some() || len == 0 {
            break;
        }
    }
    Ok(bytes.len() > start)
}

/// Formats the rows of all CSV outputs.
#[derive(Args, Clone, Copy, Debug, SmartDefault)]
pub struct CsvWriter {
    /// For CSV: put no apostrophe before texts that a spreadsheet would run, such as =1+1
    #[arg(long)]
    keep_formulas: bool,
    #[arg(skip = ',')]
    #[default(',')]
    delimiter: char,
}

impl CsvWriter {
    /// Uses the delimiter that the extension of a file implies.
    pub fn for_file(self, path: &Path) -> CsvWriter {
        CsvWriter { delimiter: default_delimiter(path).into(), ..self }
    }

    /// Returns the row of the column names. Those for which `is_marked` holds are in quotes.
    pub fn header(self, names: &[String], is_marked: impl Fn(&str) -> bool) -> String {
        // In an export, quotes mark a text column, and an escaped name needs none.
        let is_export = names.first().is_some_and(|name| name == EXPORTED_KEY);
        let needs_mark = |name: &str| is_marked(name) || !is_export && self.escapes(name);
        self.line(names.iter().map(|name| self.cell(name.clone(), needs_mark(name))))
    }

    /// Returns a row with its line break. `None` becomes an empty cell.
    pub fn row(self, cells: impl Iterator<Item = Option<String>>) -> String {
        let cell = |text: String| {
            let is_escaped = self.escapes(&text);
            self.cell(text, is_escaped)
        };
        self.line(cells.map(|text| text.map(cell).unwrap_or_default()))
    }

    fn escapes(self, text: &str) -> bool {
        !self.keep_formulas && formula::needs_escape(text)
    }

    fn cell(self, text: String, is_quoted: bool) -> String {
        let text = if self.escapes(&text) { format!("'{text}") } else { text };
        if is_quoted || needs_quotes(&text, self.delimiter) || formula::follows_delimiter(&text) {
            format!("\"{}\"", text.replace('"', "\"\""))
        } else {
            text
        }
    }

    fn line(self, mut cells: impl Iterator<Item = String>) -> String {
        let line = cells.join(self.delimiter.encode_utf8(&mut [0; 4]));
        // A row with a single empty cell would be a blank line.
        if line.is_empty() { "\"\"\n".to_owned() } else { line + "\n" }
    }
}

/// Returns whether a cell without quotes would be read as another text.
pub fn needs_quotes(text: &str, delimiter: char) -> bool {
    text.is_empty()
        || text.contains(['"', '\n', '\r', delimiter])
        || text.starts_with('\u{feff}')
        || text.starts_with(char::is_whitespace)
        || text.ends_with(char::is_whitespace)
}

/// Returns the delimiter that the extension of a file implies.
pub fn default_delimiter(path: &Path) -> u8 {
    if matches!(files::extension(path).as_str(), "tsv" | "tab" | "txt") { b'\t' } else { b',' }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn rows(text: &[u8]) -> Vec<Result<Vec<String>, String>> {
        let mut reader = CsvReader::new(text, b',');
        let next = || reader.next_row().unwrap();
        let format_row = |row: Result<Vec<Cell>, CsvRowError>| {
            let cell = |cell: Cell| if cell.is_quoted { format!("<{}>", cell.text) } else { cell.text };
            row.map(|cells| cells.into_iter().map(cell).collect()).map_err(|error| error.0)
        };
        std::iter::from_fn(next).map(format_row).collect()
    }

    #[test]
    fn reads_rfc_4180() {
        let text = b"\xef\xbb\xbfa,b,c\r\n1,,\"\"\n\n\"x,\"\"y\"\"\",\"two\r\nlines\", z \nlast,\xc3\xa4,";
        let expected: [&[&str]; 4] =
            [&["a", "b", "c"], &["1", "", "<>"], &["<x,\"y\">", "<two\r\nlines>", "z"], &["last", "ä", ""]];
        assert_eq!(rows(text).into_iter().map(Result::unwrap).collect::<Vec<_>>(), expected);
        assert_eq!(rows(b"a, \"b, c\" \r1,2\r"), rows(b"a,\"b, c\"\n1,2"));
        assert!(rows(b"").is_empty() && rows(b"\n\r\n").is_empty());
    }

    #[test]
    fn reading_continues_after_invalid_row() {
        let text = b"a,b\"\n\"a\"b,c\nok\n\xff\n\"open,\nto the end";
        let advice = "if quotes are part of the text, set --quotes none";
        let expected = [
            Ok(vec!["a".to_owned(), "b\"".to_owned()]),
            Err(format!("cell 1 has text after its closing quote; {advice}")),
            Ok(vec!["ok".to_owned()]),
            Err(format!("cell 1 {NOT_UTF8}")),
            Err(format!("cell 1 has an unclosed quote; {advice}")),
        ];
        assert_eq!(rows(text), expected);
        let wide = ",".repeat(CELLS_MAX);
        assert!(rows(wide.as_bytes())[0].as_ref().unwrap_err().starts_with("more than 4096"));
    }

    #[test]
    fn endless_row_is_rejected_early() {
        let mut reader = CsvReader::new(std::io::BufReader::new(std::io::repeat(b'"').take(1 << 30)), b',');
        let error = reader.next_row().unwrap_err().to_string();
        assert!(error.starts_with("the row at line 1 is longer than 16777216"), "{error}");
    }

    #[test]
    fn rows_have_file_line_numbers() {
        let mut reader = CsvReader::new(&b"h\n\n\"a\nb\"\nc\n"[..], b',');
        let mut lines = Vec::new();
        while reader.next_row().unwrap().is_some() {
            lines.push(reader.line());
        }
        assert_eq!(lines, [1, 3, 5]);
    }

    #[test]
    fn written_rows_are_read_back() {
        let mut rng = StdRng::seed_from_u64(7);
        let letters =
            ['a', ',', '"', '\n', '\r', ';', ' ', 'é', '\u{feff}', '0', '\'', '=', '-', '+', '@', '\t'];
        for _ in 0..20_000 {
            let delimiter = [',', ';', '\t'][rng.random_range(0..3)];
            let cell = |rng: &mut StdRng| -> Option<String> {
                let len = rng.random_range(0..5);
                let text = (0..len).map(|_| letters[rng.random_range(0..letters.len())]).collect();
                rng.random_bool(0.8).then_some(text)
            };
            let row: Vec<Option<String>> = (0..rng.random_range(1..5)).map(|_| cell(&mut rng)).collect();
            let text = CsvWriter { delimiter, keep_formulas: false }.row(row.iter().cloned());
            let mut reader = CsvReader::new(text.as_bytes(), delimiter as u8);
            let parsed = reader.next_row().unwrap().unwrap().unwrap();
            let parsed = parsed.into_iter().map(|c| (c.is_quoted || !c.text.is_empty()).then_some(c.text));
            let expected = if row == [None] { vec![Some(String::new())] } else { row };
            assert_eq!(parsed.collect::<Vec<_>>(), expected, "{text:?}");
            assert_eq!(reader.next_row().unwrap(), None);
        }
    }

    #[test]
    fn formulas_are_escaped_and_numbers_are_not() {
        let texts = ["=1+1", "'=1", " @a", "-1+1", "-inf", "+49", "a;=1", "-5", "-1.5e-7", "'a", "a=1"];
        let row = |writer: CsvWriter| writer.row(texts.iter().map(|text| Some((*text).to_owned())));
        let expected = r#""'=1+1","''=1","' @a","'-1+1","'-inf","'+49","a;=1",-5,-1.5e-7,'a,a=1"#;
        assert_eq!(row(CsvWriter::default()).trim_end(), expected);
        assert!(row(CsvWriter { keep_formulas: true, delimiter: ',' }).starts_with("=1+1,'=1,"));
    }

    #[test]
    fn apostrophes_of_other_programs_remain() {
        assert_eq!(rows(b"id,a\n'=1,\"'a\"\n")[1], Ok(vec!["'=1".to_owned(), "<'a>".to_owned()]));
        assert_eq!(rows(b"key,a\n'=1,'a\n")[1], Ok(vec!["=1".to_owned(), "'a".to_owned()]));
    }

    #[test]
    fn delimiter_must_be_one_character() {
        assert_eq!((delimiter(";"), delimiter("tab")), (Ok(b';'), Ok(b'\t')));
        for invalid in ["", "ab", "\"", "\n", "ä"] {
            delimiter(invalid).unwrap_err();
        }
    }
}
