//! Splits a JSON input into the texts of its values, without parsing them.
//!
//! In JSON Lines, blank lines are skipped. If the input starts with `[`, or with a `{` alone on its line, it
//! contains values over several lines. A byte order mark is skipped.

use std::io::BufRead;

use anyhow::ensure;

use super::encoding::Input;
use super::json_layout::wrapped_rows;
use crate::csv::read_line;

/// Maximum length of an object in bytes. Vectors take several times their binary size as text.
const OBJECT_BYTES_MAX: usize = 128 << 20;
const NOT_WRAPPED: &str = "the input starts with {\"rows\": [...]}, but also contains other fields; remove them, or set --layout \
                           records if each object is one record";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// How the file separates its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectSeparator {
    /// One object per line.
    Line,
    /// Commas or white space, in an array or not.
    Comma,
}

/// Streaming reader for the texts of JSON values.
pub struct JsonValues {
    file: Input,
    separator: Option<ObjectSeparator>,
    /// Whether the values are in `{"rows": [...]}`.
    pub is_wrapped: bool,
    /// Whether the file is an array whose end was not read yet.
    is_array_open: bool,
    /// Text of the last value.
    text: Vec<u8>,
    /// Number of complete lines read so far.
    lines: u64,
    /// The line at which the last value started, from 1.
    pub row_line: u64,
    /// Maximum length of a value in bytes.
    bytes_max: usize,
}

impl JsonValues {
    /// Starts to read an input. `is_wrapped` means that the values are in `{"rows": [...]}`.
    pub fn new(file: Input, is_wrapped: bool) -> JsonValues {
        JsonValues {
            file,
            separator: None,
            is_wrapped,
            is_array_open: false,
            text: Vec::new(),
            lines: 0,
            row_line: 0,
            bytes_max: OBJECT_BYTES_MAX,
        }
    }

    /// Returns the text of the last value.
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Returns whether no text follows the last value. The end of an array is text.
    pub fn is_at_end(&mut self) -> anyhow::Result<bool> {
        Ok(self.peek()?.is_none())
    }

    /// Reads the text of the next value. Returns false at the end of the file.
    pub fn advance(&mut self) -> anyhow::Result<bool> {
        self.text.clear();
        let separator = self.separator.map_or_else(|| self.detect_separator(), Ok)?;
        self.separator = Some(separator);
        match separator {
            ObjectSeparator::Line => self.next_line(),
            ObjectSeparator::Comma if self.is_wrapped => self.next_wrapped_value(),
            ObjectSeparator::Comma => self.next_value(),
        }
    }

    /// Skips white space and returns the next byte.
    fn peek(&mut self) -> anyhow::Result<Option<u8>> {
        loop {
            match self.file.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.lines += u64::from(byte == b'\n'),
                next => return Ok(next),
            }
            self.file.consume(1);
        }
    }

    fn open_wrapper(&mut self) -> anyhow::Result<()> {
        for byte in wrapped_rows::START {
            ensure!(self.peek()? == Some(*byte), "line {}: {NOT_WRAPPED}", self.lines + 1);
            self.file.consume(1);
        }
        self.is_array_open = true;
        Ok(())
    }

    /// Reads the next row of one or several documents `{"rows": [...]}`.
    fn next_wrapped_value(&mut self) -> anyhow::Result<bool> {
        while self.next_value()? {
            if self.is_array_open {
                return Ok(true);
            }
            ensure!(self.text == b"}", "line {}: {NOT_WRAPPED}", self.row_line);
            self.text.clear();
            if !self.is_at_end()? {
                self.open_wrapper()?;
            }
        }
        Ok(false)
    }

    /// Skips the start of the file up to the first object, including the bracket of an array. If the file
    /// starts with an object, `text` contains its first characters afterwards.
    fn detect_separator(&mut self) -> anyhow::Result<ObjectSeparator> {
        if self.file.fill_buf()?.starts_with(BYTE_ORDER_MARK) {
            self.file.consume(BYTE_ORDER_MARK.len());
        }
        if self.is_wrapped {
            self.open_wrapper()?;
            return Ok(ObjectSeparator::Comma);
        }
        match self.peek()? {
            Some(b'[') => {
                self.file.consume(1);
                self.is_array_open = true;
                Ok(ObjectSeparator::Comma)
            }
            Some(b'{') => self.start_object(),
            _ => Ok(ObjectSeparator::Line),
        }
    }

    /// Moves a `{` and the white space after it to `text`. The objects extend over several lines if the rest
    /// of the line is empty.
    fn start_object(&mut self) -> anyhow::Result<ObjectSeparator> {
        self.row_line = self.lines + 1;
        loop {
            // The buffer can end before the line.
            match self.file.fill_buf()?.first().copied() {
                Some(b'\n' | b'\r') => return Ok(ObjectSeparator::Comma),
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
            if !read_line(&mut self.file, &mut self.text, self.bytes_max)? && self.text.is_empty() {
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
        let mut depth = usize::from(!self.text.is_empty());
        let mut is_string = false;
        let mut is_escaped = false;
        loop {
            let buffer = self.file.fill_buf()?;
            if buffer.is_empty() {
                let is_complete = !self.text.is_empty() || !self.is_array_open;
                ensure!(is_complete, "the file is truncated: its JSON array has no closing `]`");
                return Ok(!self.text.is_empty());
            }
            let mut used = 0;
            let mut is_complete = false;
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
        let JsonValues { row_line, bytes_max, .. } = self;
        ensure!(
            self.text.len() <= *bytes_max,
            "the object at line {row_line} is longer than {bytes_max} bytes; if it contains many records, write them as JSON Lines or Parquet"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Read as _};

    use super::*;

    #[test]
    fn endless_object_is_rejected_early() {
        for start in ["x", "[\""] {
            let endless = start.as_bytes().chain(std::io::repeat(b'x'));
            let mut values = JsonValues::new(BufReader::new(Box::new(endless)), false);
            values.bytes_max = 100_000;
            let error = values.advance().unwrap_err().to_string();
            assert!(error.starts_with("the object at line 1 is longer than 100000 bytes"), "{error}");
        }
    }
}
