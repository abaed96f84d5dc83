//! Reads records from JSON: one object per line, or an array of objects.
//!
//! In JSON Lines, blank lines are skipped and do not count as rows. If the file starts with `[`, or with a `{` alone on its line,
//! it contains objects over several lines. A byte order mark is skipped.
//!
//! The first record of an exported file also contains the schema of its collection, see [`JsonlRecordReader::take_collection`].

use std::io::{BufRead, Read as _};

use anyhow::ensure;
use flotilla_proto::record::Record;
use serde_json::{Map, Value as Json};

use super::records::{InvalidRow, RowResult, without_final_dots};
use super::source::Input;
use crate::json;

/// Maximum length of an object in bytes. Vectors take several times their binary size as text.
const OBJECT_BYTES_MAX: usize = 128 << 20;
/// Name of the schema in the first record of an exported file.
pub const COLLECTION: &str = "collection";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// How the file separates its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectSeparator {
    /// One object per line.
    Line,
    /// Commas or white space, in an array or not.
    Comma,
}

/// An object of the file, or an invalid row.
type ObjectResult = Result<Map<String, Json>, InvalidRow>;

/// Streaming JSON reader.
pub struct JsonlRecordReader {
    file: Input,
    separator: Option<ObjectSeparator>,
    /// Whether the file is an array whose end was not read yet.
    is_array_open: bool,
    /// Text of the last object.
    text: Vec<u8>,
    /// Number of complete lines read so far.
    lines: u64,
    /// Line at which the last object started, from 1.
    row_line: u64,
    /// The first object, if it was read ahead.
    first: Option<ObjectResult>,
    /// Maximum length of an object in bytes.
    bytes_max: usize,
}

impl JsonlRecordReader {
    pub fn new(file: Input) -> JsonlRecordReader {
        let (text, bytes_max) = (Vec::new(), OBJECT_BYTES_MAX);
        JsonlRecordReader {
            file,
            separator: None,
            is_array_open: false,
            text,
            lines: 0,
            row_line: 0,
            first: None,
            bytes_max,
        }
    }

    /// Returns the line number at which the last row started, from 1.
    pub fn line(&self) -> u64 {
        self.row_line
    }

    /// Counts the remaining rows by reading the file to its end.
    pub fn count(mut self) -> anyhow::Result<u64> {
        self.take_collection()?;
        let mut rows = u64::from(self.first.is_some());
        while self.next_text()? {
            rows += 1;
        }
        Ok(rows)
    }

    /// Removes the schema from the first record and returns it. Returns `None` if the file is not an export. An export without
    /// records contains only the schema.
    pub fn take_collection(&mut self) -> anyhow::Result<Option<Json>> {
        let mut first = self.next_object()?;
        let collection = match &mut first {
            Some(Ok(fields)) if is_exported(fields) => fields.remove(COLLECTION),
            _ => None,
        };
        let is_empty = collection.is_some() && matches!(&first, Some(Ok(fields)) if fields.is_empty());
        self.first = first.filter(|_| !is_empty);
        Ok(collection)
    }

    /// Returns whether the first record has the form of a whole record. A part of an exported file may lack the schema.
    /// [`JsonlRecordReader::take_collection`] must have read the record.
    pub fn starts_with_whole_record(&self) -> bool {
        let Some(Ok(fields)) = &self.first else { return false };
        let is_part = |name: &String| json::RECORD_PARTS.contains(&name.as_str());
        fields.contains_key("key")
            && fields.get("payload").is_some_and(Json::is_object)
            && fields.keys().all(is_part)
    }

    /// Returns the next row, or `None` at the end.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let Some(row) = self.next_object()? else { return Ok(None) };
        let payload = row.and_then(|fields| {
            without_final_dots(json::payload_from(fields)).map_err(|reason| self.invalid_row(reason))
        });
        Ok(Some(payload))
    }

    /// Returns the next row as a whole record, or `None` at the end.
    pub fn next_record(&mut self) -> anyhow::Result<Option<Result<Record, InvalidRow>>> {
        let Some(row) = self.next_object()? else { return Ok(None) };
        let record = row.and_then(|mut fields| {
            // Concatenated exports contain several schemas.
            if is_exported(&fields) {
                fields.remove(COLLECTION);
            }
            json::record_from(fields).map_err(|reason| self.invalid_row(reason))
        });
        Ok(Some(record))
    }

    fn next_object(&mut self) -> anyhow::Result<Option<ObjectResult>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        if !self.next_text()? {
            return Ok(None);
        }
        Ok(Some(json::object_from(&self.text).map_err(|reason| self.invalid_row(reason))))
    }

    fn invalid_row(&self, reason: impl Into<String>) -> InvalidRow {
        InvalidRow::new(reason, &self.text)
    }

    /// Reads the text of the next object. Returns false at the end of the file.
    fn next_text(&mut self) -> anyhow::Result<bool> {
        self.text.clear();
        if self.separator.is_none() {
            self.separator = Some(self.detect_separator()?);
        }
        match self.separator.unwrap_or(ObjectSeparator::Line) {
            ObjectSeparator::Line => self.next_line(),
            ObjectSeparator::Comma => self.next_value(),
        }
    }

    /// Skips the start of the file up to the first object, including the bracket of an array. If the file starts with an object,
    /// `text` contains its first characters afterwards.
    fn detect_separator(&mut self) -> anyhow::Result<ObjectSeparator> {
        if self.file.fill_buf()?.starts_with(BYTE_ORDER_MARK) {
            self.file.consume(BYTE_ORDER_MARK.len());
        }
        loop {
            let buffer = self.file.fill_buf()?;
            let Some(byte) = buffer.first().copied() else { return Ok(ObjectSeparator::Line) };
            match byte {
                b'[' => {
                    self.file.consume(1);
                    self.is_array_open = true;
                    return Ok(ObjectSeparator::Comma);
                }
                b'{' => return self.start_object(),
                byte if byte.is_ascii_whitespace() => {
                    self.lines += u64::from(byte == b'\n');
                    self.file.consume(1);
                }
                _ => return Ok(ObjectSeparator::Line),
            }
        }
    }

    /// Moves a `{` and the white space after it to `text`. The objects extend over several lines if the rest of the line is empty.
    fn start_object(&mut self) -> anyhow::Result<ObjectSeparator> {
        self.row_line = self.lines + 1;
        loop {
            // The buffer can end before the line.
            match self.file.fill_buf()?.first().copied() {
                Some(b'\n') => return Ok(ObjectSeparator::Comma),
                Some(byte) if self.text.is_empty() || byte.is_ascii_whitespace() => self.text.push(byte),
                _ => return Ok(ObjectSeparator::Line),
            }
            self.file.consume(1);
            self.check_length()?;
        }
    }

    fn next_line(&mut self) -> anyhow::Result<bool> {
        loop {
            self.row_line = self.lines + 1;
            let mut limited = (&mut self.file).take(self.bytes_max as u64 + 1);
            if limited.read_until(b'\n', &mut self.text)? == 0 && self.text.is_empty() {
                return Ok(false);
            }
            self.check_length()?;
            self.lines += 1;
            if !self.text.trim_ascii().is_empty() {
                return Ok(true);
            }
            self.text.clear();
        }
    }

    /// Reads the next value of an array, without checking its syntax.
    fn next_value(&mut self) -> anyhow::Result<bool> {
        // The first object can already be open.
        let (mut depth, mut is_string, mut is_escaped) = (usize::from(!self.text.is_empty()), false, false);
        loop {
            let buffer = self.file.fill_buf()?;
            if buffer.is_empty() {
                let is_complete = !self.text.is_empty() || !self.is_array_open;
                ensure!(is_complete, "the file is truncated: its JSON array has no closing `]`");
                return Ok(!self.text.is_empty());
            }
            let (mut used, mut is_complete) = (0, false);
            for byte in buffer.iter().copied() {
                let is_separator =
                    !is_string && depth == 0 && (b",]".contains(&byte) || byte.is_ascii_whitespace());
                if is_separator && !self.text.is_empty() {
                    is_complete = true;
                    break;
                }
                used += 1;
                self.lines += u64::from(byte == b'\n');
                if is_separator {
                    self.is_array_open &= byte != b']';
                    continue;
                }
                if self.text.is_empty() {
                    self.row_line = self.lines + 1;
                }
                self.text.push(byte);
                match byte {
                    _ if is_escaped => is_escaped = false,
                    b'\\' if is_string => is_escaped = true,
                    b'"' => is_string = !is_string,
                    b'{' | b'[' if !is_string => depth += 1,
                    b'}' | b']' if !is_string => {
                        depth = depth.saturating_sub(1);
                        is_complete = depth == 0;
                    }
                    _ => {}
                }
                if is_complete {
                    break;
                }
            }
            self.file.consume(used);
            self.check_length()?;
            if is_complete {
                return Ok(true);
            }
        }
    }

    fn check_length(&self) -> anyhow::Result<()> {
        if self.text.len() > self.bytes_max {
            anyhow::bail!("the object at line {} is longer than {} bytes", self.row_line, self.bytes_max);
        }
        Ok(())
    }
}

/// Returns whether a record contains the schema of an exported collection. Other files may have a field of the same name.
fn is_exported(fields: &Map<String, Json>) -> bool {
    let collection = fields.get(COLLECTION).and_then(Json::as_object);
    let is_schema = collection.is_some_and(|schema| {
        ["name", "vectors", "fields", "partitions"].iter().all(|part| schema.contains_key(*part))
    });
    is_schema && (fields.len() == 1 || fields.contains_key("key") && fields.contains_key("payload"))
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Cursor};

    use flotilla_proto::record::{Payload, Value};

    use super::*;

    fn open(text: &str) -> JsonlRecordReader {
        let bytes = Cursor::new(text.as_bytes().to_vec());
        JsonlRecordReader::new(BufReader::new(Box::new(bytes)))
    }

    #[test]
    fn blank_lines_are_skipped() {
        let text = "{\"a\": 1, \"b\": {\"c\": [1.5, null]}}\n\n  \r\n{}\r\n{\"last\": true}";
        assert_eq!(open(text).count().unwrap(), 3);
        let mut file = open(text);
        let row = file.next_row().unwrap().unwrap().unwrap();
        assert_eq!(row["a"], Value::Int(1));
        assert_eq!(file.next_row().unwrap().unwrap().unwrap(), Payload::new());
        assert_eq!(file.next_row().unwrap().unwrap().unwrap()["last"], Value::Bool(true));
        assert!(file.next_row().unwrap().is_none());
    }

    #[test]
    fn reading_continues_after_invalid_line() {
        let mut file = open("{\"a\": 1}\n\n[1]\n{\"a\": }\n{\"a\": 2}\n");
        file.next_row().unwrap();
        let mut next_invalid = || {
            let invalid = file.next_row().unwrap().unwrap().unwrap_err();
            (file.line(), invalid.reason, invalid.text)
        };
        assert_eq!(next_invalid(), (3, "not a JSON object".to_owned(), "[1]".to_owned()));
        assert_eq!(next_invalid(), (4, "column 7: invalid JSON".to_owned(), "{\"a\": }".to_owned()));
        assert!(file.next_row().unwrap().unwrap().is_ok());
    }

    /// Returns the line and the content of each row, or the reason why it is invalid.
    fn rows(text: &str) -> Vec<(u64, String)> {
        let mut file = open(text);
        let mut rows = Vec::new();
        while let Some(row) = file.next_row().unwrap() {
            rows.push((
                file.line(),
                row.map_or_else(|invalid| invalid.reason, |row| json::payload_to(&row).to_string()),
            ));
        }
        assert_eq!(open(text).count().unwrap(), rows.len() as u64);
        rows
    }

    #[test]
    fn arrays_and_objects_over_several_lines_are_read() {
        let row = |line: u64, text: &str| (line, text.to_owned());
        let escaped = r#"{"a":"]},\"{"}"#;
        for text in [
            format!("[{escaped},\n{{\"b\": [1, {{}}]}}\n]\n"),
            format!("\u{feff}[{escaped}\n , {{\"b\"\n: [1,{{}}]}}]"),
        ] {
            assert_eq!(rows(&text), [row(1, escaped), row(2, r#"{"b":[1,{}]}"#)], "{text}");
        }
        assert_eq!(
            rows("\n{\n  \"a\": 1\n}\n{\n  \"a\": 2\n}\n"),
            [row(2, r#"{"a":1}"#), row(5, r#"{"a":2}"#)]
        );
        assert_eq!(rows("\u{feff}{\"a\": 1}\r\n"), [row(1, r#"{"a":1}"#)]);
        assert!(rows("[]").is_empty() && rows("").is_empty() && rows("\u{feff}").is_empty());
        let invalid = "column 7: invalid JSON";
        assert_eq!(
            rows("[7, \"x, ]\", {\"a\": }, {\"a\": 1}, {\"a\"}]"),
            [
                row(1, "not a JSON object"),
                row(1, "not a JSON object"),
                row(1, invalid),
                row(1, r#"{"a":1}"#),
                row(1, "column 5: invalid JSON")
            ]
        );
        for truncated in ["[", "[{\"a\": 1}", "[{\"a\": 1},\n"] {
            let error = open(truncated).count().unwrap_err().to_string();
            assert_eq!(error, "the file is truncated: its JSON array has no closing `]`");
        }
    }

    #[test]
    fn separator_does_not_depend_on_the_buffer() {
        for (text, lines) in
            [("\n\n{ \n\"a\": 1\n}\n{\n\"a\": 1}", [3, 6]), ("\r\n{ \"a\": 1}\n\n{\"a\": 1}\n", [2, 4])]
        {
            for split in 0..text.len() {
                // The buffer first contains only the part before `split`.
                let (start, rest) = text.as_bytes().split_at(split);
                let mut file = JsonlRecordReader::new(BufReader::new(Box::new(start.chain(rest))));
                for line in lines {
                    assert_eq!(file.next_row().unwrap().unwrap().unwrap()["a"], Value::Int(1), "{split}");
                    assert_eq!(file.line(), line, "{split}");
                }
                assert!(file.next_row().unwrap().is_none());
            }
        }
        assert_eq!(rows("{").len(), 1);
    }

    #[test]
    fn names_lose_final_dots() {
        assert_eq!(
            rows("{\"Nr.\": 1, \"a\": {\"b..\": [{\"c.\": 2}]}, \".\": 3}"),
            [(1, r#"{".":3,"Nr":1,"a":{"b":[{"c":2}]}}"#.to_owned())]
        );
        let invalid = rows("{\"Nr\": 1, \"Nr.\": 2}");
        assert!(
            invalid[0].1.starts_with("the fields `Nr` and `Nr.` would have the same name"),
            "{invalid:?}"
        );
    }

    #[test]
    fn schema_of_exported_file_is_found() {
        let schema = r#"{"name":"c","vectors":{},"fields":{},"partitions":1}"#;
        let record = format!(r#"{{"collection":{schema},"key":1,"payload":{{"a":1}}}}"#);
        let mut file = open(&format!("{record}\n{record}\n"));
        assert_eq!(file.take_collection().unwrap().unwrap().to_string().len(), schema.len());
        for _ in 0..2 {
            assert_eq!(file.next_record().unwrap(), Some(Ok(Record::new(1).field("a", 1))));
        }
        assert_eq!(file.next_record().unwrap(), None);
        let empty = format!("{{\"collection\":{schema}}}\n");
        assert_eq!(open(&empty).count().unwrap(), 0);
        for text in [r#"{"collection":{"name":"Winter"},"key":1,"payload":{}}"#, "{\"a\":1}", "nonsense", ""]
        {
            let mut file = open(text);
            assert_eq!(file.take_collection().unwrap(), None);
            assert_eq!(file.next_row().unwrap().is_some(), !text.is_empty());
        }
    }

    #[test]
    fn endless_object_is_rejected_early() {
        for start in ["x", "[\""] {
            let endless = start.as_bytes().chain(std::io::repeat(b'x'));
            let mut file = JsonlRecordReader::new(BufReader::new(Box::new(endless)));
            file.bytes_max = 100_000;
            let error = file.next_row().unwrap_err().to_string();
            assert!(error.starts_with("the object at line 1 is longer than 100000 bytes"), "{error}");
        }
    }
}
