//! Reads records from JSON: one object per line, or an array of objects.
//!
//! The first record of an exported file also contains the schema of its collection, see
//! [`JsonlRecordReader::collection`]. Documents that contain several records are converted to rows, see
//! [`json_layout`].

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::bail;
use flotilla_model::record::Record;
use serde_json::{Map, Value as Json};

use super::encoding::Input;
use super::field_paths::without_final_dots;
use super::format::Layout;
use super::json_layout::{self, wrapped_rows};
use super::json_values::JsonValues;
use super::read_options::ReadOptions;
use super::row::{InvalidRow, RowResult};
use crate::json;

/// Name of the schema in the first record of an exported file.
pub const COLLECTION: &str = "collection";

/// An object of the file, or an invalid row.
type ObjectResult = Result<Map<String, Json>, InvalidRow>;

/// Streaming JSON reader.
pub struct JsonlRecordReader {
    pub(super) values: JsonValues,
    options: Arc<ReadOptions>,
    /// The layout of the input.
    pub layout: Layout,
    /// The rows of the last value that were not returned yet.
    pending: VecDeque<ObjectResult>,
    /// The schema of the collection, if the file is an export.
    pub collection: Option<Json>,
}

impl JsonlRecordReader {
    /// Reads the first value, which determines the layout.
    ///
    /// # Errors
    /// Returns read errors, and an error that names the options if the layout is ambiguous.
    pub fn open(mut file: Input, options: Arc<ReadOptions>) -> anyhow::Result<JsonlRecordReader> {
        let form = &options.form;
        let is_detected = form.layout.is_none() && form.records_field.is_none() && !form.whole_records;
        let may_be_wrapped = is_detected || form.records_field.as_deref() == Some("rows");
        let is_wrapped = may_be_wrapped && wrapped_rows::is_next(&mut file)?;
        let mut reader = JsonlRecordReader {
            values: JsonValues::new(file, is_wrapped),
            layout: form.layout.unwrap_or(Layout::Records),
            options,
            pending: VecDeque::new(),
            collection: None,
        };
        if !reader.values.advance()? {
            return Ok(reader);
        }
        let mut first = json::exact_from(reader.values.text());
        if let Ok(Json::Object(fields)) = &mut first
            && is_exported(fields)
        {
            reader.collection = fields.remove(COLLECTION);
            // An export without records contains only the schema.
            if fields.is_empty() {
                return Ok(reader);
            }
        }
        if let Ok(first) = &first
            && is_detected
            && !is_wrapped
        {
            reader.layout = reader.detect_layout(first)?;
        }
        reader.layout.check(&reader.options)?;
        reader.add_rows(first)?;
        Ok(reader)
    }

    fn detect_layout(&mut self, first: &Json) -> anyhow::Result<Layout> {
        let object = match first {
            Json::Object(object) if !is_whole_record(object) => object,
            Json::Array(items) if !items.is_empty() && items.iter().all(Json::is_object) => {
                bail!(
                    "the input contains lists of objects: set --layout qdrant for the result of scroll(), or write one list"
                )
            }
            Json::Array(_) => bail!(
                "the rows are lists without field names: set --layout values to number the fields, or write objects, for example \
                 with `orient=\"records\"` in pandas"
            ),
            _ => return Ok(Layout::Records),
        };
        if let Some(layout) = Layout::recognize(object, &self.options)? {
            return Ok(layout);
        }
        match Layout::of_only_object(object) {
            // Standard input can be slow, so the reader waits for a second value only if it changes the
            // result.
            Ok(Layout::Records) => Ok(Layout::Records),
            layout if self.values.is_at_end()? => layout,
            _ => Ok(Layout::Records),
        }
    }

    /// Returns whether a value of the input can contain several rows.
    fn has_documents(&self) -> bool {
        self.layout.has_documents() || self.records_field().is_some()
    }

    /// Returns the field of each value that contains the rows.
    fn records_field(&self) -> Option<&str> {
        self.options.form.records_field.as_deref().filter(|_| !self.values.is_wrapped)
    }

    /// Converts the last value to rows. An invalid document is an error, because it can contain any number of
    /// rows.
    fn add_rows(&mut self, value: Result<Json, String>) -> anyhow::Result<()> {
        let value = value.map_err(|reason| match str::from_utf8(self.values.text()) {
            Ok(_) => reason,
            Err(_) => format!("{reason}; the text is not UTF-8: set --encoding, for example to windows-1252"),
        });
        let rows = value.and_then(|value| match self.records_field() {
            Some(path) => json_layout::list_at(value, path),
            None => self.layout.rows(value, self.values.text(), &self.options),
        });
        match rows {
            Ok(rows) => {
                for row in rows {
                    self.pending.push_back(match row {
                        Json::Object(fields) => Ok(fields),
                        _ => Err(self.invalid_row("not a JSON object")),
                    });
                }
            }
            Err(reason) if self.has_documents() => bail!("line {}: {reason}", self.values.row_line),
            Err(reason) => self.pending.push_back(Err(InvalidRow::new(reason, self.values.text()))),
        }
        Ok(())
    }

    /// Returns the line at which the last row started, from 1. Returns `None` if the row is a part of a
    /// document.
    pub fn line(&self) -> Option<u64> {
        (!self.has_documents()).then_some(self.values.row_line)
    }

    /// Returns the names in the next row, in the order of the file.
    pub fn column_names(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.pending.iter().take(1).flatten().flat_map(Map::keys).cloned().collect();
        let position =
            |name: &String| memchr::memmem::find(self.values.text(), format!("\"{name}\"").as_bytes());
        names.sort_by_cached_key(|name| position(name).unwrap_or(usize::MAX));
        names
    }

    /// Counts the remaining rows by reading the file to its end.
    pub fn count(mut self) -> anyhow::Result<u64> {
        let mut rows = self.pending.len() as u64;
        while self.values.advance()? {
            if self.has_documents() {
                self.pending.clear();
                self.add_rows(json::exact_from(self.values.text()))?;
                rows += self.pending.len() as u64;
            } else {
                rows += 1;
            }
        }
        Ok(rows)
    }

    /// Returns whether the next row has the form of a whole record. A part of an exported file may lack the
    /// schema.
    pub fn starts_with_whole_record(&self) -> bool {
        matches!(self.pending.front(), Some(Ok(fields)) if is_whole_record(fields))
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
        while self.pending.is_empty() && self.values.advance()? {
            self.add_rows(json::exact_from(self.values.text()))?;
        }
        Ok(self.pending.pop_front())
    }

    fn invalid_row(&self, reason: impl Into<String>) -> InvalidRow {
        InvalidRow::new(reason, if self.has_documents() { b"" } else { self.values.text() })
    }
}

fn is_whole_record(fields: &Map<String, Json>) -> bool {
    fields.contains_key("key")
        && fields.get("payload").is_some_and(Json::is_object)
        && fields.keys().all(|name| json::RECORD_PARTS.contains(&name.as_str()))
}

/// Returns whether a record contains the schema of an exported collection. Other files may have a field of
/// the same name.
fn is_exported(fields: &Map<String, Json>) -> bool {
    let collection = fields.get(COLLECTION).and_then(Json::as_object);
    let is_schema = collection.is_some_and(|schema| {
        ["name", "vectors", "fields", "partitions"].iter().all(|part| schema.contains_key(*part))
    });
    is_schema && (fields.len() == 1 || fields.contains_key("key") && fields.contains_key("payload"))
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Cursor, Read as _};

    use flotilla_model::record::{Payload, Value};

    use super::*;

    fn try_open(text: &str) -> anyhow::Result<JsonlRecordReader> {
        let bytes = Cursor::new(text.as_bytes().to_vec());
        JsonlRecordReader::open(BufReader::new(Box::new(bytes)), Arc::default())
    }

    fn open(text: &str) -> JsonlRecordReader {
        try_open(text).unwrap()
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
            (file.line().unwrap(), invalid.reason, invalid.text)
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
                file.line().unwrap(),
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
            let error = try_open(truncated).and_then(JsonlRecordReader::count).unwrap_err().to_string();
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
                let mut file =
                    JsonlRecordReader::open(BufReader::new(Box::new(start.chain(rest))), Arc::default())
                        .unwrap();
                for line in lines {
                    assert_eq!(file.next_row().unwrap().unwrap().unwrap()["a"], Value::Int(1), "{split}");
                    assert_eq!(file.line().unwrap(), line, "{split}");
                }
                assert!(file.next_row().unwrap().is_none());
            }
        }
        assert_eq!(rows("{").len(), 1);
    }

    #[test]
    fn names_lose_final_dots() {
        assert_eq!(
            rows("{\"Nr.\": 1, \"a\": {\"b..\": [{\"c.\": 2}]}, \".\": 3}\n{}")[..1],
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
        assert_eq!(file.collection.as_ref().unwrap().to_string().len(), schema.len());
        for _ in 0..2 {
            assert_eq!(file.next_record().unwrap(), Some(Ok(Record::new(1).field("a", 1))));
        }
        assert_eq!(file.next_record().unwrap(), None);
        let empty = format!("{{\"collection\":{schema}}}\n");
        assert_eq!(open(&empty).count().unwrap(), 0);
        for text in [r#"{"collection":{"name":"Winter"},"key":1,"payload":{}}"#, "{\"a\":1}", "nonsense", ""]
        {
            let mut file = open(text);
            assert_eq!(file.collection.as_ref(), None);
            assert_eq!(file.next_row().unwrap().is_some(), !text.is_empty());
        }
    }
}
