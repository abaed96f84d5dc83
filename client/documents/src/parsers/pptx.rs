//! Converts PowerPoint slides (ECMA-376) with their notes. Each slide is a page, also a hidden one.
//!
//! `office_oxide` would write the fraction 3½ as `312`, and the text of hidden shapes.

use anyhow::Context as _;
use roxmltree::{Document as Xml, Node};

use super::archive::{Archive, Element as _, is_on};
use super::equation;
use super::markdown_writer::{Gap, MarkdownWriter, Script, Style};
use super::number_format::display_number;
use super::symbols::{in_font, item_number};
use super::table::{Span, flatten, grid_to_text};
use crate::Document;

const LEVELS: usize = 9;
/// A chart can declare any number of points.
const CHART_POINTS_MAX: usize = 10_000;

pub fn parse(bytes: &[u8]) -> anyhow::Result<Document> {
    const PRESENTATION: &str = "ppt/presentation.xml";
    let mut archive = Archive::new(bytes)?;
    let presentation = archive.text(PRESENTATION)?;
    let presentation = Xml::parse(&presentation)?;
    let slides = archive.links(PRESENTATION)?;
    let size = presentation.root().find("sldSz");
    let mut writer = MarkdownWriter::default();
    for entry in presentation.root().find("sldIdLst").iter().flat_map(|list| list.all("sldId")) {
        // The other attribute with this name is a number.
        let id = entry.attributes().find(|id| id.name() == "id" && id.namespace().is_some());
        let link = slides.iter().find(|link| Some(link.id.as_str()) == id.map(|id| id.value()));
        let name = &link.context("a slide is missing")?.target;
        let slide = archive.text(name)?;
        let slide = Xml::parse(&slide)?;
        if !matches!(slide.root_element().get("show"), Some("0" | "false")) {
            let shapes = slide.root().find("spTree").into_iter().flat_map(|tree| tree.children());
            shapes.filter(|shape| !is_outside(*shape, size)).for_each(|shape| write(shape, &mut writer));
            let links = archive.links(name)?;
            for kind in ["/diagramData", "/chart", "/notesSlide"] {
                for link in links.iter().filter(|link| link.kind.ends_with(kind)) {
                    write(Xml::parse(&archive.text(&link.target)?)?.root(), &mut writer);
                }
            }
        }
        writer.end_page();
    }
    archive.document("docProps/core.xml", writer.into_text())
}

fn is_outside(shape: Node, slide_size: Option<Node>) -> bool {
    let place = shape.find("xfrm").filter(|place| place.get("rot").is_none());
    [("x", "cx"), ("y", "cy")].iter().any(|(start, length)| {
        let get = |node: Option<Node>, name| node?.get(name)?.parse::<f64>().ok();
        let [offset, extent] = ["off", "ext"].map(|name| place?.child(name));
        let values = (get(offset, start), get(extent, length), get(slide_size, length));
        matches!(values, (Some(start), Some(length), Some(end)) if start > end || start + length < 0.0)
    })
}

/// Writes the shapes of DrawingML.
pub fn write(node: Node, writer: &mut MarkdownWriter) {
    let properties = node.first_element_child().filter(|first| first.name().starts_with("nv"));
    let role = properties.and_then(|properties| properties.find("ph")?.get("type"));
    match node.name() {
        _ if properties.is_some_and(|own| is_on(own.child("cNvPr").and_then(|own| own.get("hidden")))) => {}
        _ if matches!(role, Some("sldNum" | "ftr" | "hdr" | "dt")) => {}
        "Fallback" | "timing" => {}
        "sp" if matches!(role, Some("title" | "ctrTitle")) => {
            writer.start_heading(1);
            for paragraph in node.descendants().filter(|node| node.name() == "p") {
                write_runs(paragraph, writer);
                writer.gap(Gap::Space);
            }
            writer.end(Gap::Paragraph);
        }
        "tbl" => {
            writer.start_table();
            for row in node.all("tr") {
                writer.start_row();
                for cell in row.all("tc").filter(|cell| !is_on(cell.get("hMerge").or(cell.get("vMerge")))) {
                    let [columns, rows] = ["gridSpan", "rowSpan"].map(|name| cell.number(name).unwrap_or(1));
                    writer.start_cell(Span { columns, rows });
                    write(cell, writer);
                }
            }
            writer.end_table();
        }
        _ if node.child("p").is_some() => write_paragraphs(node, writer),
        _ if node.child("ser").is_some() => write_chart(node, writer),
        _ => node.children().for_each(|child| write(child, writer)),
    }
}

fn write_paragraphs(body: Node, writer: &mut MarkdownWriter) {
    // By level: the first number of the open list, and its number of items.
    let mut lists = [(0, 0); LEVELS];
    for paragraph in
        body.all("p").filter(|own| own.all("r").chain(own.all("m")).chain(own.all("fld")).count() > 0)
    {
        let properties = paragraph.child("pPr");
        let level = properties.and_then(|own| own.number("lvl")).unwrap_or(0).min(LEVELS - 1);
        lists[level + 1..].fill((0, 0));
        if let Some(format) = properties.and_then(|own| own.child("buAutoNum")) {
            let first = format.number("startAt").unwrap_or(1);
            lists[level] = (first, if lists[level].0 == first { lists[level].1 + 1 } else { 1 });
            let examples = [("alphaLc", "a"), ("alphaUc", "A"), ("romanLc", "i"), ("romanUc", "I")];
            let kind = format.get("type").unwrap_or_default();
            let example =
                examples.iter().find(|(name, _)| kind.starts_with(name)).map_or("1", |found| found.1);
            writer.start_item(&(item_number(first.saturating_add(lists[level].1 - 1), example) + "."));
        } else {
            lists[level] = (0, 0);
        }
        write_runs(paragraph, writer);
        writer.end(Gap::Line);
    }
    writer.gap(Gap::Paragraph);
}

fn write_runs(paragraph: Node, writer: &mut MarkdownWriter) {
    for run in paragraph.children() {
        let properties = run.child("rPr");
        let get = |name| properties.and_then(|properties| properties.get(name));
        match run.name() {
            "br" => writer.gap(Gap::Line),
            "m" => writer.words(equation::to_text(run).trim()),
            "r" | "fld" => {
                let script = match get("baseline").and_then(|shift| shift.trim_end_matches('%').parse().ok())
                {
                    Some(1..) => Script::Raised,
                    Some(..=-1) => Script::Lowered,
                    _ => Script::Normal,
                };
                let is_struck = get("strike").is_some_and(|line| line != "noStrike");
                let text = run.child("t").and_then(|text| text.text()).unwrap_or_default();
                let font =
                    |name| properties.and_then(|own| own.child(name)?.get("typeface")).unwrap_or_default();
                // The font for symbols applies only to the private range.
                let characters = text.split_inclusive(|_| true).map(|character| {
                    in_font(font(if character.starts_with(is_private) { "sym" } else { "latin" }), character)
                });
                writer.styled(&characters.collect::<String>(), Style { script, is_struck });
            }
            _ => {}
        }
    }
}

/// Writes the values that the file has stored for a chart: one column for each series.
fn write_chart(chart: Node, writer: &mut MarkdownWriter) {
    let mut rows: Vec<Vec<String>> = Vec::new();
    let width = chart.all("ser").count() + 1;
    for (series, column) in chart.all("ser").zip(1..) {
        for (part, first_row, column) in
            [("tx", 0, column), ("cat", 1, 0), ("xVal", 1, 0), ("val", 1, column), ("yVal", 1, column)]
        {
            for point in
                series.all(part).flat_map(|part| part.descendants()).filter(|node| node.name() == "pt")
            {
                let row = first_row + point.number("idx").unwrap_or(0).min(CHART_POINTS_MAX);
                rows.resize(rows.len().max(row + 1), vec![String::new(); width]);
                let value = point.child("v").and_then(|value| value.text()).unwrap_or_default();
                let code = point.parent().and_then(|list| list.child("formatCode")?.text());
                let shown =
                    code.and_then(|code| Some(display_number(value.parse().ok()?, 0, Some(code), false)));
                rows[row][column] = flatten(shown.as_deref().unwrap_or(value));
            }
        }
    }
    writer.block(&grid_to_text(&rows));
}

fn is_private(character: char) -> bool {
    matches!(character, '\u{f020}'..='\u{f0ff}')
}
