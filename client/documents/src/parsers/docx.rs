//! Converts a Word document (ECMA-376), as it appears with all changes accepted.

use std::collections::HashMap;

use roxmltree::{Document as Xml, Node};

use super::archive::{Archive, Element as _, is_on};
use super::color::{self, BLACK, Rgb, WHITE, look_equal};
use super::equation;
use super::markdown_writer::{Gap, MarkdownWriter, Script, Style};
use super::symbols::{in_font, item_number};
use super::table::Span;
use crate::Document;

const LEVELS: usize = 9;
/// Styles can be based on themselves.
const STYLE_DEPTH_MAX: usize = 16;

pub fn parse(bytes: &[u8]) -> anyhow::Result<Document> {
    let mut archive = Archive::new(bytes)?;
    // Word for the web uses the second name.
    let (name, body) = match archive.text("word/document.xml") {
        Ok(body) => ("word/document.xml", body),
        Err(error) => ("word/document2.xml", archive.text("word/document2.xml").or(Err(error))?),
    };
    let body = Xml::parse(&body)?;
    let has_even_pages = archive.optional("word/settings.xml")?.contains("evenAndOddHeaders");
    let is_shown = |margin: &Node| match margin.get("type") {
        Some("first") => body.descendants().any(|node| is_on(node.value("titlePg"))),
        kind => kind != Some("even") || has_even_pages,
    };
    let margins =
        body.descendants().filter(|node| matches!(node.name(), "headerReference" | "footerReference"));
    let margins = Vec::from_iter(margins.filter(is_shown).filter_map(|margin| margin.get("id")));
    let links = archive.links(name)?.into_iter().filter(|link| margins.contains(&link.id.as_str()));
    let names = ["styles", "numbering", "footnotes", "endnotes"].map(|name| format!("word/{name}.xml"));
    let names = names.into_iter().chain(links.map(|link| link.target));
    let files = names.map(|name| archive.optional(&name)).collect::<Result<Vec<_>, _>>()?;
    let files = files.iter().map(|xml| Xml::parse(xml)).collect::<Result<Vec<_>, _>>()?;
    let mut nodes = files[4..].iter().chain([&body]).flat_map(Xml::descendants);
    let has_background = nodes.any(|node| match node.name() {
        "background" => node.has_children() || !matches!(node.get("color"), Some("FFFFFF" | "auto")),
        name => {
            name == "pict" && node.ancestors().all(|outer| outer.name() != "Fallback")
                || is_on(node.get("behindDoc"))
        }
    });
    let mut word = WordDocument { has_background, ..WordDocument::default() };
    for node in files[..4].iter().flat_map(|file| file.root_element().children()) {
        let id = ["styleId", "numId", "abstractNumId", "id"].iter().find_map(|name| node.get(name));
        word.definitions.extend(id.map(|id| ((node.name(), id), node)));
    }
    word.read(body.root());
    for (label, note) in std::mem::take(&mut word.notes) {
        word.body.start_item(&format!("[^{label}]:"));
        word.read_children(note);
    }
    let mut blocks = vec![std::mem::take(&mut word.body).into_text()];
    // Headers and footers appear once, after the text.
    for margin in &files[4..] {
        word.read(margin.root());
        let text = std::mem::take(&mut word.body).into_text();
        if text.contains(char::is_alphabetic) && !blocks.contains(&text) {
            blocks.push(text);
        }
    }
    archive.document("docProps/core.xml", blocks.join("\n\n"))
}

#[derive(Default)]
struct WordDocument<'a> {
    body: MarkdownWriter,
    /// Whether a color or a picture can be behind any text.
    has_background: bool,
    /// Styles, lists and notes, by the name of their element and their id.
    definitions: HashMap<(&'a str, &'a str), Node<'a, 'a>>,
    /// The last number of each level, by the definition of the list.
    counters: HashMap<&'a str, [Option<usize>; LEVELS]>,
    /// The levels of lists that already have an item.
    started: Vec<(&'a str, usize)>,
    notes: Vec<(usize, Node<'a, 'a>)>,
}

impl<'a> WordDocument<'a> {
    fn definition(&self, kind: &'a str, id: Option<&'a str>) -> Option<Node<'a, 'a>> {
        self.definitions.get(&(kind, id?)).copied()
    }

    fn styles(&self, id: Option<&'a str>) -> impl Iterator<Item = Node<'a, 'a>> {
        let base = |style: &Node<'a, 'a>| self.definition("style", style.value("basedOn"));
        std::iter::successors(self.definition("style", id), base).take(STYLE_DEPTH_MAX)
    }

    fn read_children(&mut self, node: Node<'a, 'a>) {
        node.children().for_each(|child| self.read(child));
    }

    fn read(&mut self, node: Node<'a, 'a>) {
        match node.name() {
            "p" => self.read_paragraph(node),
            "r" => self.read_run(node),
            "tbl" => self.read_table(node),
            "oMath" | "oMathPara" => self.body.words(equation::to_text(node).trim()),
            "txbxContent" => {
                self.body.gap(Gap::Paragraph);
                self.read_children(node);
            }
            // The other choices are copies for older programs.
            "AlternateContent" => node.first_element_child().into_iter().for_each(|choice| self.read(choice)),
            "del" | "moveFrom" | "pPr" | "sdtPr" => {}
            _ => self.read_children(node),
        }
    }

    fn read_paragraph(&mut self, node: Node<'a, 'a>) {
        let own = node.child("pPr");
        let styles: Vec<Node> = self.styles(own.and_then(|own| own.value("pStyle"))).collect();
        // Word translates the ids of styles, but not their names.
        let name = styles.first().and_then(|style| style.value("name")).unwrap_or_default().to_lowercase();
        let numbered = |prefix: &str| name.strip_prefix(prefix).and_then(|level| level.parse::<usize>().ok());
        if numbered("toc ").or(numbered("index ")).is_some() {
            return;
        }
        let properties = own.into_iter().chain(styles.iter().filter_map(|style| style.child("pPr")));
        let outline = properties.clone().find_map(|properties| properties.child("outlineLvl")?.number("val"));
        let level = outline.filter(|level| *level < LEVELS).map(|level| level + 1);
        let level = numbered("heading ").or((name == "title").then_some(1)).or(level);
        level.into_iter().for_each(|level| self.body.start_heading(level));
        let list = |name| properties.clone().find_map(|properties| properties.child("numPr")?.value(name));
        let depth = list("ilvl").and_then(|depth| depth.parse().ok()).unwrap_or(0_usize).min(LEVELS - 1);
        let mark = own.and_then(|own| own.child("rPr"));
        let is_removed = mark.is_some_and(|mark| mark.child("del").is_some() || is_on(mark.value("vanish")));
        if let Some(label) = list("numId").filter(|_| !is_removed).and_then(|id| self.next_label(id, depth)) {
            self.body.start_item(&label);
        }
        self.read_children(node);
        self.body.end(Gap::Paragraph);
    }

    /// Counts an item of a list, and returns its label.
    fn next_label(&mut self, id: &'a str, depth: usize) -> Option<String> {
        let list = self.definition("num", Some(id))?;
        let mut definition = self.definition("abstractNum", list.value("abstractNumId"))?;
        if let Some(style) = self.definition("style", definition.value("numStyleLink")) {
            let linked = self.definition("num", style.find("numPr")?.value("numId"))?;
            definition = self.definition("abstractNum", linked.value("abstractNumId"))?;
        }
        let at = |parent: Node<'a, 'a>, name, depth| {
            parent.all(name).find(|node| node.number("ilvl") == Some(depth))
        };
        let level = |depth| {
            at(list, "lvlOverride", depth).and_then(|own| own.child("lvl")).or(at(definition, "lvl", depth))
        };
        let restart = |depth| at(list, "lvlOverride", depth)?.child("startOverride")?.number("val");
        let start =
            |depth| restart(depth).or_else(|| level(depth)?.child("start")?.number("val")).unwrap_or(1);
        // Lists with the same definition continue each other, unless they have their own start.
        let counters = self.counters.entry(definition.get("abstractNumId")?).or_default();
        if restart(depth).is_some() && !self.started.contains(&(id, depth)) {
            self.started.push((id, depth));
            counters[depth] = None;
        }
        counters[depth] = Some(counters[depth].map_or(start(depth), |last| last.saturating_add(1)));
        counters[depth + 1..].fill(None);
        let own = level(depth)?;
        if own.value("numFmt") == Some("bullet") {
            return Some("-".to_owned());
        }
        let mut label = own.value("lvlText")?.to_owned();
        for (depth, counter) in counters.iter_mut().enumerate().take(depth + 1) {
            let number = *counter.get_or_insert(start(depth));
            let format =
                level(depth).and_then(|level| level.value("numFmt")).filter(|_| own.child("isLgl").is_none());
            let text = match format {
                Some("none") => String::new(),
                Some("lowerLetter") => item_number(number, "a"),
                Some("upperLetter") => item_number(number, "A"),
                Some("lowerRoman") => item_number(number, "i"),
                Some("upperRoman") => item_number(number, "I"),
                Some("decimalZero") => item_number(number, "01"),
                _ => number.to_string(),
            };
            label = label.replace(&format!("%{}", depth + 1), &text);
        }
        Some(label.trim().to_owned())
    }

    fn read_run(&mut self, run: Node<'a, 'a>) {
        let own = run.child("rPr");
        let paragraph = run.ancestors().find(|node| node.name() == "p").and_then(|node| node.child("pPr"));
        let ids = [own.and_then(|own| own.value("rStyle")), paragraph.and_then(|own| own.value("pStyle"))];
        let styles = ids.into_iter().flat_map(|id| self.styles(id)).filter_map(|style| style.child("rPr"));
        let properties: Vec<Node> = own.into_iter().chain(styles).collect();
        let value = |name| properties.iter().find_map(|properties| properties.value(name));
        // Word adapts the automatic color to a shading, but not to a highlight.
        let highlight = value("highlight").filter(|name| *name != "none");
        let color =
            value("color").filter(|own| *own != "auto").map_or(highlight.and(Some(BLACK)), color::parse);
        let background = || highlight.map_or_else(|| self.background(run, &properties), color::parse);
        if is_on(value("vanish")) || color.is_some() && look_equal(color, background()) {
            return;
        }
        // In half points. Smaller shifts only align the text.
        let position = value("position").and_then(|position| position.parse::<i32>().ok());
        let script = match (value("vertAlign"), position) {
            (Some("superscript"), _) | (None, Some(6..)) => Script::Raised,
            (Some("subscript"), _) | (None, Some(..=-6)) => Script::Lowered,
            _ => Script::Normal,
        };
        let style = Style { script, is_struck: is_on(value("strike")) || is_on(value("dstrike")) };
        let font = properties.iter().find_map(|properties| properties.child("rFonts")?.get("ascii"));
        for node in run.children() {
            match node.name() {
                "t" => self
                    .body
                    .styled(&in_font(font.unwrap_or_default(), node.text().unwrap_or_default()), style),
                "sym" => self.body.styled(&equation::symbol(node), style),
                "noBreakHyphen" => self.body.styled("-", style),
                "tab" | "ptab" => self.body.gap(Gap::Space),
                "br" | "cr" => self.body.gap(Gap::Line),
                "footnoteReference" | "endnoteReference" => {
                    let note = self.definition(node.name().trim_end_matches("Reference"), node.get("id"));
                    let label = self.notes.len() + 1;
                    self.notes.extend(note.map(|note| (label, note)));
                    self.body.words(&format!("[^{label}]"));
                }
                "fldChar" => self.body.words(form_value(node).unwrap_or_default()),
                "ruby" => node.all("rubyBase").for_each(|base| self.read(base)),
                _ => self.read(node),
            }
        }
    }

    /// Returns the shading of a run with these properties, or that of the elements around it.
    fn background(&self, run: Node<'a, 'a>, properties: &[Node<'a, 'a>]) -> Option<Rgb> {
        let fill = |properties: Node| {
            let shading = properties.child("shd")?;
            match (shading.get("val"), shading.get("fill")) {
                (Some("nil"), _) | (Some("clear") | None, Some("auto") | None) => None,
                (Some("clear") | None, Some(fill)) => Some(color::parse(fill)),
                (pattern, _) => {
                    Some(shading.get("color").filter(|_| pattern == Some("solid")).and_then(color::parse))
                }
            }
        };
        let around = |node: Node<'a, 'a>| match node.name() {
            "p" => node.child("pPr").and_then(|own| {
                fill(own)
                    .or_else(|| self.styles(own.value("pStyle")).find_map(|style| fill(style.child("pPr")?)))
            }),
            "tc" => fill(node.child("tcPr")?),
            // The style of a table can shade any of its parts.
            "tbl" => node.child("tblPr").and_then(|own| {
                fill(own).or_else(|| {
                    self.styles(own.value("tblStyle")).find_map(|style| style.find("shd")).map(|_| None)
                })
            }),
            "txbxContent" => Some(None),
            _ => None,
        };
        let shading = properties.iter().copied().find_map(fill).or_else(|| run.ancestors().find_map(around));
        shading.unwrap_or((!self.has_background).then_some(WHITE))
    }

    fn read_table(&mut self, table: Node<'a, 'a>) {
        let is_present = |row: &Node| row.child("trPr").is_none_or(|own| own.child("del").is_none());
        // Each cell with its first column, its width, and whether it continues the one above.
        let rows = parts(table, "tr").into_iter().filter(is_present).map(|row| {
            let mut column =
                row.child("trPr").and_then(|own| own.child("gridBefore")?.number("val")).unwrap_or(0);
            let cells = parts(row, "tc").into_iter().map(|cell| {
                let own = cell.child("tcPr");
                let width = own.and_then(|own| own.child("gridSpan")?.number("val")).unwrap_or(1);
                let continues =
                    own.and_then(|own| own.value("vMerge")).is_some_and(|merge| merge != "restart");
                let start = column;
                column = column.saturating_add(width);
                (cell, start, width, continues)
            });
            cells.collect::<Vec<_>>()
        });
        let rows: Vec<_> = rows.collect();
        self.body.start_table();
        for (number, row) in rows.iter().enumerate() {
            self.body.start_row();
            if let Some((_, columns @ 1.., ..)) = row.first() {
                self.body.start_cell(Span { columns: *columns, rows: 1 });
            }
            for (cell, start, columns, _) in row.iter().filter(|(.., continues)| !continues || number == 0) {
                let below = rows[number + 1..].iter();
                let merged = below.take_while(|row| {
                    row.iter().any(|(_, other, _, continues)| other == start && *continues)
                });
                self.body.start_cell(Span { columns: *columns, rows: 1 + merged.count() });
                self.read_children(*cell);
            }
        }
        self.body.end_table();
    }
}

/// Returns the rows of a table or the cells of a row, which content controls can enclose.
fn parts<'a>(parent: Node<'a, 'a>, name: &str) -> Vec<Node<'a, 'a>> {
    let found = parent
        .children()
        .flat_map(|child| if child.name() == name { vec![child] } else { parts(child, name) });
    found.collect()
}

/// Returns the state of a check box or of a list in an older form. Other fields contain their result.
fn form_value<'a>(field: Node<'a, 'a>) -> Option<&'a str> {
    if let Some(check_box) = field.find("checkBox") {
        return Some(if is_on(check_box.value("checked").or(check_box.value("default"))) {
            "☒"
        } else {
            "☐"
        });
    }
    let list = field.find("ddList")?;
    list.all("listEntry")
        .nth(list.child("result").and_then(|result| result.number("val")).unwrap_or(0))?
        .get("val")
}
