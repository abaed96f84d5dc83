//! Converts workbooks of Excel 97 to 2003. `office_oxide` reads the values. It does not report the fonts and
//! the hidden rows, which decide what the values mean, so this module reads those records ([MS-XLS], section
//! 2.4).

use std::collections::HashMap;
use std::io::Cursor;
use std::ops::Range;

use office_oxide::cfb::CfbReader;
use office_oxide::xls::{CellValue, XlsDocument};

use super::color::{Rgb, WHITE, look_equal};
use super::markdown_writer::{MarkdownWriter, Script, Style};
use super::number_format::{HIDING_FORMAT, display_number};
use super::sheet::{Sheet, indexed_color};
use super::symbols::in_font;
use super::table::Span;
use crate::Document;

const BOF: usize = 0x809;
const EOF: usize = 0xa;
const CONTINUE: usize = 0x3c;
const FILE_PASS: usize = 0x2f;
const DATE_1904: usize = 0x22;
const FONT: usize = 0x31;
const FORMAT: usize = 0x41e;
const XF: usize = 0xe0;
const SST: usize = 0xfc;
const BOUND_SHEET: usize = 0x85;
const COL_INFO: usize = 0x7d;
const ROW: usize = 0x208;
const LABEL_SST: usize = 0xfd;
const CONDITIONAL_FORMAT: usize = 0x1b0;
const BIFF8: usize = 0x600;

#[derive(Default)]
struct Formats {
    starts_in_1904: bool,
    fonts: Vec<(String, Style, Option<Rgb>)>,
    numbers: HashMap<usize, String>,
    /// The font, the format of numbers and the background, by the format of a cell.
    cells: Vec<(usize, usize, Option<Rgb>)>,
    /// For each shared text: the UTF-16 offsets at which a font starts, and this font.
    runs: Vec<Vec<[usize; 2]>>,
    sheet_offsets: HashMap<String, usize>,
}

pub fn parse(bytes: &[u8]) -> anyhow::Result<Document> {
    let workbook = XlsDocument::from_reader(Cursor::new(bytes))?;
    anyhow::ensure!(!workbook.truncated(), "a part of its text cannot be read");
    let stream = CfbReader::new(Cursor::new(bytes)).and_then(|mut file| file.open_stream("Workbook"));
    let stream = stream.unwrap_or_default();
    let formats = Formats::read(&stream);
    let mut writer = MarkdownWriter::default();
    for source in workbook.sheets.iter().filter(|sheet| !sheet.hidden) {
        let mut sheet = Sheet::default();
        let mut has_colors = false;
        let mut shared = HashMap::new();
        let start = formats.sheet_offsets.get(&source.name).and_then(|offset| stream.get(*offset..));
        for (kind, data) in records(start.unwrap_or_default()) {
            match kind {
                ROW if number(data, 12..13) & 0x20 != 0 => drop(sheet.hidden_rows.insert(number(data, 0..2))),
                CONDITIONAL_FORMAT => has_colors = true,
                COL_INFO if number(data, 8..9) & 1 != 0 => {
                    sheet.hidden_columns.push(number(data, 0..2)..number(data, 2..4) + 1);
                }
                LABEL_SST => {
                    shared.insert((number(data, 0..2), number(data, 2..4)), number(data, 6..10));
                }
                _ => {}
            }
        }
        for (row, cells) in source.rows.iter().enumerate() {
            for (column, value) in cells.iter().enumerate() {
                let format =
                    source.xf.get(row).and_then(|row| formats.cells.get(usize::from(*row.get(column)?)));
                let text = match (value, format) {
                    (_, Some((_, id, _)))
                        if formats.numbers.get(id).is_some_and(|code| code == HIDING_FORMAT) =>
                    {
                        continue;
                    }
                    (CellValue::Number(value), Some((_, id, _))) => {
                        let code = formats.numbers.get(id).map(String::as_str);
                        display_number(*value, *id, code, formats.starts_in_1904).into()
                    }
                    _ => source.display_text(row, column).unwrap_or_default(),
                };
                let runs = shared.get(&(row, column)).and_then(|index| formats.runs.get(*index));
                let first = [0, format.map_or(0, |(font, ..)| *font)];
                let background = format.and_then(|(.., fill)| fill.filter(|_| !has_colors));
                sheet.set(
                    row,
                    column,
                    &formats.styled(&text, first, runs.map_or(&[], Vec::as_slice), background),
                );
            }
        }
        for &(top, bottom, left, right) in &source.merged_cells {
            let [rows, columns] = [top..=bottom, left..=right].map(Iterator::count);
            sheet.merge(top.into(), left.into(), Span { columns, rows });
        }
        for note in &source.comments {
            sheet.add_note(note.row.into(), note.col.into(), &note.text);
        }
        sheet.write(&source.name, &mut writer);
    }
    let mut document = Document { text: writer.into_text(), ..Document::default() };
    if let Some(properties) = workbook.summary_properties() {
        let [author, date] =
            [&properties.author, &properties.created].map(|text| text.as_deref().unwrap_or_default());
        document.set_source(author, date);
    }
    Ok(document)
}

impl Formats {
    /// Returns no formats for older versions, and for a file with the default password.
    fn read(stream: &[u8]) -> Formats {
        let mut formats = Formats::default();
        let mut records = records(stream).peekable();
        while let Some((kind, data)) = records.next() {
            match kind {
                BOF if number(data, 0..2) != BIFF8 => break,
                FILE_PASS => break,
                DATE_1904 => formats.starts_in_1904 = number(data, 0..2) == 1,
                FONT => {
                    let script =
                        [Script::Raised, Script::Lowered].get(number(data, 8..10).wrapping_sub(1)).copied();
                    let style =
                        Style { script: script.unwrap_or_default(), is_struck: number(data, 2..3) & 8 != 0 };
                    formats.fonts.push((text(data, 14..15), style, indexed_color(number(data, 4..6))));
                }
                FORMAT => drop(formats.numbers.insert(number(data, 0..2), text(data, 2..4))),
                XF => {
                    // By the pattern: none, or a solid one.
                    let fills = [Some(WHITE), indexed_color(number(data, 18..19) & 0x7f)];
                    let fill = fills.get(number(data, 17..18) >> 2).copied().flatten();
                    formats.cells.push((number(data, 0..2), number(data, 2..4), fill));
                }
                BOUND_SHEET => drop(formats.sheet_offsets.insert(text(data, 6..7), number(data, 0..4))),
                SST => {
                    let further =
                        std::iter::from_fn(|| Some(records.next_if(|(kind, _)| *kind == CONTINUE)?.1));
                    let mut table = SharedTexts { data: data.get(8..).unwrap_or_default(), further };
                    formats.runs = std::iter::from_fn(|| table.next_runs()).collect();
                }
                _ => {}
            }
        }
        formats
    }

    fn styled(&self, text: &str, first: [usize; 2], runs: &[[usize; 2]], background: Option<Rgb>) -> String {
        let units: Vec<u16> = text.encode_utf16().collect();
        let ends = runs.iter().map(|[start, _]| *start).chain([usize::MAX]);
        let mut writer = MarkdownWriter::default();
        for (&[start, font], end) in [&first].into_iter().chain(runs).zip(ends) {
            // No font has the number 4.
            let font = self.fonts.get(font - usize::from(font > 4));
            let (name, style, color) = font.cloned().unwrap_or_default();
            let part = String::from_utf16_lossy(units.get(start..end.min(units.len())).unwrap_or_default());
            if !look_equal(color, background) {
                writer.styled(&in_font(&name, &part), style);
            }
        }
        writer.into_text()
    }
}

/// The table of texts, which continues in further records at any byte.
struct SharedTexts<'a, I> {
    data: &'a [u8],
    further: I,
}

impl<'a, I: Iterator<Item = &'a [u8]>> SharedTexts<'a, I> {
    fn take(&mut self, len: usize) -> Option<usize> {
        (0..len).try_fold(0, |value, index| {
            while self.data.is_empty() {
                self.data = self.further.next()?;
            }
            Some(value | usize::from(*self.data.split_off_first()?) << (8 * (index % 4)))
        })
    }

    fn next_runs(&mut self) -> Option<Vec<[usize; 2]>> {
        let characters = self.take(2)?;
        let mut flags = self.take(1)?;
        let runs = self.take(if flags & 8 != 0 { 2 } else { 0 })?;
        let phonetic_bytes = self.take(flags & 4)?;
        for _ in 0..characters {
            // Each record repeats the size of the characters.
            if self.data.is_empty() {
                flags = self.take(1)?;
            }
            self.take(1 + (flags & 1))?;
        }
        let runs = (0..runs).map(|_| Some([self.take(2)?, self.take(2)?])).collect();
        self.take(phonetic_bytes)?;
        runs
    }
}

/// Iterates over the types and the contents of the records of a sheet, or of those before the first sheet.
fn records(mut stream: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    std::iter::from_fn(move || {
        let head = stream.split_off(..4)?;
        Some((number(head, 0..2), stream.split_off(..number(head, 2..4))?)).filter(|(kind, _)| *kind != EOF)
    })
}

/// Returns 0 beyond the end of the record.
fn number(data: &[u8], bytes: Range<usize>) -> usize {
    data.get(bytes).unwrap_or_default().iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte))
}

/// Reads the text that follows its `length` and a byte of flags.
fn text(data: &[u8], length: Range<usize>) -> String {
    let size = 1 + (number(data, length.end..length.end + 1) & 1);
    let units = data.get(length.end + 1..).unwrap_or_default().chunks_exact(size).take(number(data, length));
    String::from_utf16_lossy(&Vec::from_iter(units.map(|unit| number(unit, 0..size) as u16)))
}
