//! Converts Excel workbooks, with the values as they are displayed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::Context as _;
use roxmltree::{Document as Xml, Node};

use super::archive::{Archive, Element as _, is_on};
use super::color::{self, BLACK, Rgb, WHITE, look_equal};
use super::markdown_writer::{MarkdownWriter, Script, Style};
use super::number_format::{HIDING_FORMAT, display_number};
use super::pptx;
use super::symbols::in_font;
use super::table::{Span, flatten, numbered_rows_to_text, repeated};
use crate::Document;

/// The cells of a sheet. Rows and columns start at 0.
#[derive(Default)]
pub struct Sheet {
    rows: BTreeMap<usize, BTreeMap<usize, String>>,
    merged: Vec<(usize, usize, Span)>,
    pub hidden_columns: Vec<Range<usize>>,
    pub hidden_rows: BTreeSet<usize>,
}

impl Sheet {
    pub fn set(&mut self, row: usize, column: usize, text: &str) {
        if !text.trim().is_empty() {
            self.rows.entry(row).or_default().insert(column, flatten(text));
        }
    }

    /// Appends a note to the text of a cell.
    pub fn add_note(&mut self, row: usize, column: usize, note: &str) {
        let text = self.rows.get(&row).and_then(|cells| cells.get(&column)).map_or("", String::as_str);
        let text = format!("{text} [Note: {}]", flatten(note));
        self.rows.entry(row).or_default().insert(column, text.trim_start().to_owned());
    }

    pub fn merge(&mut self, row: usize, column: usize, span: Span) {
        if span.rows > 1 || span.columns > 1 {
            self.merged.push((row, column, span));
        }
    }

    /// Writes the name as a heading, and each row with its number.
    pub fn write(mut self, name: &str, writer: &mut MarkdownWriter) {
        self.rows.retain(|row, _| !self.hidden_rows.contains(row));
        let mut columns: Vec<usize> = self.rows.values().flat_map(BTreeMap::keys).copied().collect();
        columns.sort_unstable();
        columns.dedup();
        columns.retain(|column| !self.hidden_columns.iter().any(|hidden| hidden.contains(column)));
        for (row, first, span) in self.merged {
            let Some(text) = self.rows.get(&row).and_then(|cells| cells.get(&first)).cloned() else {
                continue;
            };
            for (number, cells) in self.rows.range_mut(row..row.saturating_add(span.rows)) {
                let covered = columns
                    .iter()
                    .filter(|column| (first..first.saturating_add(span.columns)).contains(column));
                for column in covered.filter(|column| (*number, **column) != (row, first)) {
                    cells.insert(*column, repeated(&text).to_owned());
                }
            }
        }
        let rows = self.rows.into_iter().map(|(number, mut cells)| {
            (
                number + 1,
                columns.iter().map(|column| cells.remove(column).unwrap_or_default()).collect::<Vec<_>>(),
            )
        });
        let rows: Vec<_> = rows.collect();
        if !rows.is_empty() {
            writer.heading(1, name);
            writer.block(&numbered_rows_to_text(
                rows.iter().map(|(number, cells)| (Some(*number), &cells[..])),
            ));
        }
    }
}

/// The reader of `office_oxide` does not report hidden rows and struck text.
pub fn parse_xlsx(bytes: &[u8]) -> anyhow::Result<Document> {
    const WORKBOOK: &str = "xl/workbook.xml";
    let mut archive = Archive::new(bytes)?;
    let workbook = archive.text(WORKBOOK)?;
    let workbook = Xml::parse(&workbook)?;
    let links = archive.links(WORKBOOK)?;
    let files = [archive.optional("xl/styles.xml")?, archive.optional("xl/sharedStrings.xml")?];
    let theme = archive.optional("xl/theme/theme1.xml")?;
    let theme = Xml::parse(&theme)?;
    let [styles, strings] = [Xml::parse(&files[0])?, Xml::parse(&files[1])?];
    let list = |name| {
        Vec::from_iter(
            styles.root().find(name).into_iter().flat_map(|list| list.children()).filter(Node::is_element),
        )
    };
    let formats = CellFormats {
        strings: strings.root_element().all("si").collect(),
        cells: list("cellXfs"),
        numbers: list("numFmts"),
        fonts: list("fonts"),
        fills: list("fills"),
        theme: theme.root(),
        is_computed: !is_on(workbook.root().find("calcPr").and_then(|own| own.get("fullCalcOnLoad"))),
        starts_in_1904: is_on(workbook.root().find("workbookPr").and_then(|own| own.get("date1904"))),
    };
    let mut writer = MarkdownWriter::default();
    let sheets = workbook.descendants().filter(|node| node.name() == "sheet");
    for entry in sheets.filter(|entry| matches!(entry.get("state"), None | Some("visible"))) {
        let link = links.iter().find(|link| Some(link.id.as_str()) == entry.get("id"));
        let name = &link.context("a sheet is missing")?.target;
        let xml = archive.text(name)?;
        let mut sheet = formats.read_sheet(Xml::parse(&xml)?.root());
        let parts = archive.links(name)?;
        for link in parts.iter().filter(|link| link.kind.ends_with("/comments")) {
            for note in Xml::parse(&archive.optional(&link.target)?)?.descendants() {
                let Some((row, column)) = note.get("ref").and_then(position) else { continue };
                let texts = note.descendants().filter(|part| part.name() == "t");
                sheet.add_note(
                    row,
                    column,
                    &unescape(&String::from_iter(texts.filter_map(|part| part.text()))),
                );
            }
        }
        sheet.write(entry.get("name").unwrap_or_default(), &mut writer);
        // Text boxes.
        for link in parts.iter().filter(|link| link.kind.ends_with("/drawing")) {
            pptx::Slide::default().write(
                Xml::parse(&archive.optional(&link.target)?)?.root(),
                None,
                &mut writer,
            );
        }
    }
    let mut document = archive.document("docProps/core.xml", writer.into_text())?;
    // The name of the first sheet is rarely a title.
    if document.text.starts_with(&format!("# {}\n", document.title)) {
        document.title.clear();
    }
    Ok(document)
}

struct CellFormats<'a> {
    strings: Vec<Node<'a, 'a>>,
    cells: Vec<Node<'a, 'a>>,
    numbers: Vec<Node<'a, 'a>>,
    fonts: Vec<Node<'a, 'a>>,
    fills: Vec<Node<'a, 'a>>,
    theme: Node<'a, 'a>,
    /// If not, the program that has written the file has stored 0 for each formula.
    is_computed: bool,
    starts_in_1904: bool,
}

impl CellFormats<'_> {
    fn read_sheet(&self, root: Node) -> Sheet {
        let mut sheet = Sheet::default();
        let mut next_row = 0;
        let mut parts = root.children().flat_map(|sheet| sheet.children());
        let has_colors =
            parts.any(|part| matches!(part.name(), "conditionalFormatting" | "picture" | "tableParts"));
        for node in root.descendants() {
            let is_hidden = is_on(node.get("hidden"));
            match node.name() {
                "col" if is_hidden => {
                    let [first, last] = ["min", "max"].map(|name| node.number(name).unwrap_or(0));
                    sheet.hidden_columns.push(first.saturating_sub(1)..last);
                }
                "row" => {
                    let row = node.number("r").map_or(next_row, |number| number.saturating_sub(1));
                    next_row = row + 1;
                    let mut column = 0;
                    sheet.hidden_rows.extend(is_hidden.then_some(row));
                    for cell in node.all("c") {
                        column = cell.get("r").and_then(position).map_or(column, |(_, column)| column);
                        sheet.set(row, column, &self.display(cell, has_colors));
                        column += 1;
                    }
                }
                "mergeCell" => {
                    if let Some((first, last)) = node.get("ref").and_then(|range| range.split_once(':'))
                        && let Some(((top, left), (bottom, right))) = position(first).zip(position(last))
                    {
                        sheet.merge(
                            top,
                            left,
                            Span { columns: (left..right + 1).len(), rows: (top..bottom + 1).len() },
                        );
                    }
                }
                _ => {}
            }
        }
        sheet
    }

    fn color(&self, color: Node) -> Option<Rgb> {
        match (color.get("rgb"), color.number("theme"), color.number("indexed")) {
            _ if color.get("tint").is_some_and(|tint| tint.parse() != Ok(0.0)) => None,
            // The first two digits are an opacity without an effect.
            (Some(digits), ..) => color::parse(digits.get(digits.len().saturating_sub(6)..)?),
            (_, Some(index), _) => pptx::theme_color(self.theme, ["lt1", "dk1", "lt2", "dk2"].get(index)?),
            (.., index) => indexed_color(index?),
        }
    }

    /// `has_colors`: whether rules of the sheet can override the colors of the cell.
    fn display(&self, cell: Node, has_colors: bool) -> String {
        let format = self.cells.get(cell.number("s").unwrap_or(0));
        let font = format.and_then(|format| self.fonts.get(format.number("fontId")?)).copied();
        let formula = cell.child("f");
        let value = cell.child("v").and_then(|value| value.text());
        let value = value.filter(|value| self.is_computed || formula.is_none() || *value != "0");
        let fill = format.and_then(|format| self.fills.get(format.number("fillId")?)?.first_element_child());
        let background = match fill.map(|fill| (fill.name(), fill.get("patternType"))) {
            _ if has_colors => None,
            None | Some(("patternFill", None | Some("none"))) => Some(WHITE),
            Some((_, pattern)) => {
                fill.filter(|_| pattern == Some("solid")).and_then(|own| self.color(own.child("fgColor")?))
            }
        };
        let mut writer = MarkdownWriter::default();
        let mut write = |text: &str, font: Option<Node>| {
            let color = font.and_then(|font| font.child("color")).map_or(Some(BLACK), |own| self.color(own));
            let text = if look_equal(color, background) { "" } else { text };
            let value = |name| font.and_then(|font| font.value(name));
            let script = match value("vertAlign") {
                Some("superscript") => Script::Raised,
                Some("subscript") => Script::Lowered,
                _ => Script::Normal,
            };
            let text = unescape(text);
            let name = value("rFont").or(value("name")).unwrap_or_default();
            writer.styled(&in_font(name, &text), Style { script, is_struck: is_on(value("strike")) });
        };
        let shared = value.and_then(|index| self.strings.get(index.parse::<usize>().ok()?));
        let id = format.and_then(|format| format.number("numFmtId")).unwrap_or(0);
        let own = self.numbers.iter().find(|format| format.number("numFmtId") == Some(id));
        let code = own.and_then(|format| format.get("formatCode"));
        match (cell.get("t").unwrap_or("n"), value) {
            _ if code == Some(HIDING_FORMAT) => {}
            ("s" | "inlineStr", _) => {
                // Phonetic hints have another name than the runs.
                for part in cell.child("is").iter().chain(shared).flat_map(Node::children) {
                    let text = if part.name() == "r" {
                        part.child("t")
                    } else {
                        Some(part).filter(|part| part.name() == "t")
                    };
                    write(text.and_then(|text| text.text()).unwrap_or_default(), part.child("rPr").or(font));
                }
            }
            ("b", Some(value)) => write(if value == "1" { "TRUE" } else { "FALSE" }, font),
            ("n", Some(value)) => {
                let shown = value.parse().map(|number| display_number(number, id, code, self.starts_in_1904));
                write(shown.as_deref().unwrap_or(value), font);
            }
            (_, Some(value)) => write(value, font),
            // The result of the formula is an empty text, or it is not computed.
            ("str", None) if self.is_computed => {}
            (_, None) => formula
                .and_then(|formula| formula.text())
                .into_iter()
                .for_each(|formula| write(&format!("={formula}"), font)),
        }
        writer.into_text()
    }
}

/// Knows only black and white of the standard palette.
pub fn indexed_color(index: usize) -> Option<Rgb> {
    matches!(index, 0 | 1 | 8 | 9).then_some(if index.is_multiple_of(2) { BLACK } else { WHITE })
}

/// Replaces notations such as `_x000D_`.
fn unescape(text: &str) -> String {
    let mut plain = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("_x") {
        let digits = after.get(..5).and_then(|code| code.strip_suffix('_'));
        let character = digits.and_then(|digits| char::from_u32(u32::from_str_radix(digits, 16).ok()?));
        plain.extend([before, &character.map_or("_x".to_owned(), |found| found.max(' ').into())]);
        rest = &after[if character.is_some() { 5 } else { 0 }..];
    }
    plain + rest
}

/// Returns the row and the column of a reference such as `B7`.
fn position(reference: &str) -> Option<(usize, usize)> {
    let (letters, digits) =
        reference.split_at(reference.find(|digit: char| digit.is_ascii_digit()).filter(|end| *end <= 3)?);
    let column = letters.bytes().fold(0_usize, |column, letter| 26 * column + usize::from(letter & 31));
    Some(((digits.parse::<u32>().ok()?.checked_sub(1)?) as usize, column.checked_sub(1)?))
}
