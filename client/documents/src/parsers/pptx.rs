//! Converts PowerPoint slides (ECMA-376) with their notes. Each slide is a page, also a hidden one.
//!
//! `office_oxide` would write the fraction 3½ as `312`, and the text of hidden shapes.

use anyhow::Context as _;
use roxmltree::{Document as Xml, Node};

use super::archive::{Archive, Element as _, is_on};
use super::color::{self, BLACK, Rgb, WHITE, look_equal};
use super::equation;
use super::markdown_writer::{Gap, MarkdownWriter, Script, Style};
use super::number_format::display_number;
use super::reading_order::{self, Place, covered};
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
    let size =
        presentation.root().find("sldSz").and_then(|size| Some([size.number("cx")?, size.number("cy")?]));
    let mut writer = MarkdownWriter::default();
    for entry in presentation.root().find("sldIdLst").iter().flat_map(|list| list.all("sldId")) {
        // The other attribute with this name is a number.
        let id = entry.attributes().find(|id| id.name() == "id" && id.namespace().is_some());
        let link = slides.iter().find(|link| Some(link.id.as_str()) == id.map(|id| id.value()));
        let name = &link.context("a slide is missing")?.target;
        let slide = archive.text(name)?;
        let slide = Xml::parse(&slide)?;
        if !matches!(slide.root_element().get("show"), Some("0" | "false")) {
            let mut base = name.clone();
            let mut files = Vec::new();
            for kind in ["/slideLayout", "/slideMaster", "/theme"] {
                let link = archive.links(&base)?.into_iter().find(|link| link.kind.ends_with(kind));
                base = link.map(|link| link.target).unwrap_or_default();
                files.push(archive.optional(&base)?);
            }
            let files = files.iter().map(|xml| Xml::parse(xml)).collect::<Result<Vec<_>, _>>()?;
            let layers = [&slide].into_iter().chain(&files).map(Xml::root).collect();
            let shown = Slide { layers, area: size.map(|size| size.map(|length| [0.0, length as f64])) };
            shown.write(slide.root(), None, &mut writer);
            let links = archive.links(name)?;
            for kind in ["/diagramData", "/chart", "/notesSlide"] {
                for link in links.iter().filter(|link| link.kind.ends_with(kind)) {
                    Slide::default().write(
                        Xml::parse(&archive.text(&link.target)?)?.root(),
                        None,
                        &mut writer,
                    );
                }
            }
        }
        writer.end_page();
    }
    archive.document("docProps/core.xml", writer.into_text())
}

/// The surroundings of shapes. The default is unknown.
#[derive(Default)]
pub struct Slide<'a> {
    /// The slide, its layout, its master and its theme.
    layers: Vec<Node<'a, 'a>>,
    area: Option<Place>,
}

/// Returns a color such as `lt1` or `accent2`.
pub fn theme_color(theme: Node, name: &str) -> Option<Rgb> {
    let own = theme.find("clrScheme")?.child(name)?.first_element_child()?;
    color::parse(own.get("lastClr").or(own.get("val"))?)
}

/// Returns the `ph` of a placeholder.
fn placeholder<'a>(shape: Node<'a, 'a>) -> Option<Node<'a, 'a>> {
    shape.first_element_child().filter(|first| first.name().starts_with("nv"))?.find("ph")
}

fn is_title(shape: Node) -> bool {
    matches!(placeholder(shape).and_then(|own| own.get("type")), Some("title" | "ctrTitle"))
}

impl<'a> Slide<'a> {
    /// Iterates over a shape and the placeholders from which it inherits.
    fn with_bases(&self, shape: Node<'a, 'a>) -> impl Iterator<Item = Node<'a, 'a>> {
        let bases = self.layers.iter().skip(1).zip(["idx", "type"]).filter_map(move |(layer, name)| {
            let key = |shape| Some(placeholder(shape)?.get(name).unwrap_or("body"));
            let own = key(shape)?;
            layer.find("spTree")?.children().find(|base| key(*base) == Some(own))
        });
        [shape].into_iter().chain(bases)
    }

    fn place(&self, shape: Node<'a, 'a>) -> Option<Place> {
        let frame = self.with_bases(shape).find_map(|own| own.find("xfrm"))?;
        let get = |node, name| frame.child(node)?.get(name)?.parse::<f64>().ok();
        let interval = |start, length| Some([get("off", start)?, get("off", start)? + get("ext", length)?]);
        Some([interval("x", "cx")?, interval("y", "cy")?])
    }

    /// Returns the color in an element such as `solidFill`, unless it is a variation.
    fn color(&self, parent: Node) -> Option<Rgb> {
        let own = parent.first_element_child()?;
        let name = own.get("lastClr").or(own.get("val")).filter(|_| own.first_element_child().is_none())?;
        if own.name() != "schemeClr" {
            return color::parse(name);
        }
        let map =
            self.layers.iter().find_map(|layer| layer.find("overrideClrMapping").or(layer.find("clrMap")));
        theme_color(*self.layers.last()?, map?.get(name).unwrap_or(name))
    }

    /// Returns `None` for a transparent shape, and `Some(None)` for an unknown color.
    fn fill(&self, shape: Node<'a, 'a>) -> Option<Option<Rgb>> {
        let properties = self.with_bases(shape).filter_map(|own| own.child("spPr"));
        match properties.flat_map(|own| own.children()).find(|own| own.name().ends_with("Fill")) {
            _ if shape.name() != "sp" => {
                shape.find("xfrm").filter(|_| shape.name() != "grpSpPr").map(|_| None)
            }
            Some(fill) if fill.name() == "solidFill" => Some(self.color(fill)),
            Some(fill) => (fill.name() != "noFill").then_some(None),
            None => shape.child("style").map(|_| None),
        }
    }

    /// Returns the color behind the text of a shape.
    fn background(&self, shape: Node<'a, 'a>) -> Option<Rgb> {
        if let Some(fill) = self.fill(shape) {
            return fill;
        }
        let place =
            self.place(shape).filter(|_| shape.parent().is_some_and(|tree| tree.name() == "spTree"))?;
        let trees = self.layers.get(1..)?.iter().filter_map(|layer| layer.find("spTree"));
        let below = shape.prev_siblings().chain(trees.flat_map(|tree| tree.children().rev()));
        for (fill, other) in below.filter_map(|other| Some((self.fill(other)?, self.place(other)?))) {
            match covered(place, other) {
                0.0 => {}
                share => return fill.filter(|_| share > 0.99),
            }
        }
        let Some(page) = self.layers.iter().find_map(|layer| layer.find("bg")) else { return Some(WHITE) };
        // The other styles of a theme can be gradients or pictures.
        let style = page.child("bgRef").filter(|style| style.number("idx") == Some(1_001));
        self.color(style.or(page.child("bgPr").and_then(|own| own.child("solidFill")))?)
    }

    /// Whether a shape is beside the slide, or below an opaque rectangle that no animation removes.
    fn is_concealed(&self, shape: Node<'a, 'a>) -> bool {
        let is_straight = |own: &Node| own.find("xfrm").is_none_or(|frame| frame.get("rot").is_none());
        let Some(place) = self.place(shape).filter(|_| is_straight(&shape)) else { return false };
        let area = self.area.filter(|_| shape.parent().is_some_and(|tree| tree.name() == "spTree"));
        let covers = |other: Node<'a, 'a>| {
            other.find("prstGeom").is_some_and(|form| form.get("prst") == Some("rect"))
                && self.place(other).is_some_and(|other| covered(place, other) > 0.99)
                && self.fill(other).flatten().is_some()
                && shape.document().root().find("spTgt").is_none()
        };
        area.is_some_and(|area| (0..2).any(|axis| place[axis][0] > area[axis][1] || place[axis][1] < 0.0))
            || shape.next_siblings().skip(1).filter(is_straight).any(covers)
    }

    /// Writes the shapes of DrawingML.
    pub fn write(&self, node: Node<'a, 'a>, background: Option<Rgb>, writer: &mut MarkdownWriter) {
        let properties = node.first_element_child().filter(|first| first.name().starts_with("nv"));
        let background = if node.name() == "sp" { self.background(node) } else { background };
        match node.name() {
            _ if properties
                .is_some_and(|own| is_on(own.child("cNvPr").and_then(|own| own.get("hidden")))) => {}
            _ if matches!(
                placeholder(node).and_then(|own| own.get("type")),
                Some("sldNum" | "ftr" | "hdr" | "dt")
            ) => {}
            "Fallback" | "timing" => {}
            "spTree" | "grpSp" => {
                let shapes =
                    node.children().filter(|shape| shape.find("t").is_some() && !self.is_concealed(*shape));
                let (titles, others): (Vec<_>, Vec<_>) = shapes.partition(|shape| is_title(*shape));
                let others =
                    reading_order::sorted(others.into_iter().map(|shape| (self.place(shape), shape)));
                titles.into_iter().chain(others).for_each(|shape| self.write(shape, None, writer));
            }
            "sp" if is_title(node) => {
                writer.start_heading(1);
                for paragraph in node.descendants().filter(|node| node.name() == "p") {
                    self.write_runs(paragraph, background, writer);
                    writer.gap(Gap::Space);
                }
                writer.end(Gap::Paragraph);
            }
            "tbl" => {
                writer.start_table();
                for row in node.all("tr") {
                    writer.start_row();
                    for cell in row.all("tc").filter(|cell| !is_on(cell.get("hMerge").or(cell.get("vMerge"))))
                    {
                        let [columns, rows] =
                            ["gridSpan", "rowSpan"].map(|name| cell.number(name).unwrap_or(1));
                        writer.start_cell(Span { columns, rows });
                        let fill = cell.child("tcPr").and_then(|own| self.color(own.child("solidFill")?));
                        self.write(cell, fill, writer);
                    }
                }
                writer.end_table();
            }
            _ if node.child("p").is_some() => self.write_paragraphs(node, background, writer),
            _ if node.child("ser").is_some() => write_chart(node, writer),
            _ => node.children().for_each(|child| self.write(child, background, writer)),
        }
    }

    fn write_paragraphs(&self, body: Node, background: Option<Rgb>, writer: &mut MarkdownWriter) {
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
            self.write_runs(paragraph, background, writer);
            writer.end(Gap::Line);
        }
        writer.gap(Gap::Paragraph);
    }

    fn write_runs(&self, paragraph: Node, background: Option<Rgb>, writer: &mut MarkdownWriter) {
        for run in paragraph.children() {
            let properties = run.child("rPr");
            let get = |name| properties.and_then(|properties| properties.get(name));
            // A run with a highlight and without a color mostly inherits black.
            let [color, highlight] =
                ["solidFill", "highlight"].map(|name| properties?.child(name).map(|own| self.color(own)));
            match run.name() {
                _ if look_equal(
                    color.unwrap_or(highlight.and(Some(BLACK))),
                    highlight.unwrap_or(background),
                ) => {}
                "br" => writer.gap(Gap::Line),
                "m" => writer.words(equation::to_text(run).trim()),
                "r" | "fld" => {
                    let script =
                        match get("baseline").and_then(|shift| shift.trim_end_matches('%').parse().ok()) {
                            Some(1..) => Script::Raised,
                            Some(..=-1) => Script::Lowered,
                            _ => Script::Normal,
                        };
                    let is_struck = get("strike").is_some_and(|line| line != "noStrike");
                    let text = run.child("t").and_then(|text| text.text()).unwrap_or_default();
                    let font = |name| {
                        properties.and_then(|own| own.child(name)?.get("typeface")).unwrap_or_default()
                    };
                    // The font for symbols applies only to the private range.
                    let characters = text.split_inclusive(|_| true).map(|character| {
                        in_font(
                            font(if character.starts_with(is_private) { "sym" } else { "latin" }),
                            character,
                        )
                    });
                    writer.styled(&characters.collect::<String>(), Style { script, is_struck });
                }
                _ => {}
            }
        }
    }
}

/// Writes the values that the file has stored for a chart: one column for each series.
fn write_chart(chart: Node, writer: &mut MarkdownWriter) {
    let mut rows: Vec<Vec<String>> = Vec::new();
    let width = chart.all("ser").count() + 1;
    for (series, column) in chart.all("ser").zip(1..) {
        // The innermost level of the categories is first. A label of another one applies until its next one.
        let levels =
            series.all("cat").flat_map(|part| part.descendants()).filter(|node| node.name() == "lvl");
        let outer_levels = Vec::from_iter(levels.skip(1));
        for (part, first_row, column) in
            [("tx", 0, column), ("cat", 1, 0), ("xVal", 1, 0), ("val", 1, column), ("yVal", 1, column)]
        {
            let points =
                series.all(part).flat_map(|part| part.descendants()).filter(|node| node.name() == "pt");
            for point in
                points.filter(|point| point.parent().is_some_and(|list| !outer_levels.contains(&list)))
            {
                let index = point.number("idx").unwrap_or(0).min(CHART_POINTS_MAX);
                let row = first_row + index;
                rows.resize(rows.len().max(row + 1), vec![String::new(); width]);
                let value = point.child("v").and_then(|value| value.text()).unwrap_or_default();
                let code = point.parent().and_then(|list| list.child("formatCode")?.text());
                let shown =
                    code.and_then(|code| Some(display_number(value.parse().ok()?, 0, Some(code), false)));
                let groups = outer_levels.iter().rev().filter(|_| part == "cat").filter_map(|level| {
                    level
                        .all("pt")
                        .filter(|label| label.number("idx") <= Some(index))
                        .last()?
                        .child("v")?
                        .text()
                });
                rows[row][column] =
                    flatten(&Vec::from_iter(groups.chain([shown.as_deref().unwrap_or(value)])).join(" "));
            }
        }
    }
    writer.block(&grid_to_text(&rows));
}

fn is_private(character: char) -> bool {
    matches!(character, '\u{f020}'..='\u{f0ff}')
}
