//! Writes rejected rows to a JSON Lines file with their line, row number, reason and content.
//!
//! `record` contains the fields of the row, the whole record with --whole-records, or the raw text if the row
//! could not be parsed. The import stops at a maximum number of rows, since many rejected rows usually have a
//! common cause.

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use serde_json::Value as Json;

use super::batch::{RejectedRow, RowContent};
use crate::{files, json};

/// A JSON Lines file with the rejected rows of an import, up to a maximum number of rows.
pub struct RejectsFile {
    /// `None` is standard error.
    file: Option<files::File>,
    count: u64,
    max: u64,
    is_synced: bool,
}

impl RejectsFile {
    /// Creates or truncates the file, for at most `max` rows. The path `-` is standard error.
    pub fn create(path: &Path, max: u64) -> anyhow::Result<RejectsFile> {
        let file = (path != "-").then(|| files::create(path)).transpose()?;
        Ok(RejectsFile { file, count: 0, max, is_synced: true })
    }

    /// Appends to a file that already contains `count` rows.
    pub fn append(path: &Path, max: u64, count: u64) -> anyhow::Result<RejectsFile> {
        let file = (path != "-").then(|| files::append(path)).transpose()?;
        Ok(RejectsFile { file, count, max, is_synced: true })
    }

    /// Adds a row.
    ///
    /// # Errors
    /// Returns write errors, and an error if the file already contains the maximum number of rows.
    pub fn add(&mut self, reject: &RejectedRow) -> anyhow::Result<()> {
        let RejectedRow { place: position, reason, .. } = reject;
        if self.count >= self.max {
            bail!("more than {} rows were rejected (--rejects-max); {position}: {reason}", self.max);
        }
        let record = match &reject.content {
            RowContent::Text(text) if text.is_empty() => Json::Null,
            RowContent::Text(text) => text.as_str().into(),
            RowContent::Fields(payload) => json::payload_to(payload),
            RowContent::Whole(record) => json::record_to(record),
        };
        let mut line = serde_json::json!({"line": position.line, "row": position.row_in_file(), "reason": reason, "record": record});
        if let Some(file) = &position.file {
            line["file"] = file.name.as_str().into();
        }
        self.count += 1;
        self.is_synced = false;
        let Some(file) = &mut self.file else {
            eprintln!("{line}");
            return Ok(());
        };
        file.write_all(format!("{line}\n").as_bytes()).context("writing the rejects file")
    }

    /// Syncs the file to disk and returns its number of rows.
    pub fn sync(&mut self) -> anyhow::Result<u64> {
        if let Some(file) = self.file.as_ref().filter(|_| !self.is_synced) {
            file.sync_all()?;
            self.is_synced = true;
        }
        Ok(self.count)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_formats::read::row::RowPosition;
    use flotilla_model::record::{Payload, Record};

    use super::*;

    fn reject(row: u64, line: Option<u64>, content: RowContent) -> RejectedRow {
        RejectedRow { place: RowPosition { row, line, file: None }, reason: "invalid".to_owned(), content }
    }

    #[test]
    fn rejects_file_has_limit_and_can_be_continued() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("r.jsonl");
        let mut rejects = RejectsFile::create(&path, 2).unwrap();
        rejects.add(&reject(0, Some(1), RowContent::Text("[1".to_owned()))).unwrap();
        assert_eq!(rejects.sync().unwrap(), 1);
        let mut rejects = RejectsFile::append(&path, 3, 1).unwrap();
        rejects.add(&reject(4, None, RowContent::Fields(Payload::from([("a".into(), 1.into())])))).unwrap();
        rejects.add(&reject(5, Some(7), RowContent::Whole(Box::new(Record::new(3))))).unwrap();
        let error =
            rejects.add(&reject(6, Some(8), RowContent::Text(String::new()))).unwrap_err().to_string();
        assert_eq!(error, "more than 3 rows were rejected (--rejects-max); line 8: invalid");
        let text = std::fs::read_to_string(&path).unwrap();
        let expected = [
            r#"{"line":1,"reason":"invalid","record":"[1","row":0}"#,
            r#"{"line":null,"reason":"invalid","record":{"a":1},"row":4}"#,
            r#"{"line":7,"reason":"invalid","record":{"key":3,"payload":{},"version":0},"row":5}"#,
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
