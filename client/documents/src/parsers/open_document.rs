//! Converts texts, sheets and slides in OpenDocument 1.3 (OASIS).

use std::collections::HashMap;

use anyhow::ensure;
use roxmltree::{Document as Xml, Node};

use super::archive::{Archive, Element as _, resolve};
use super::color::{self, BLACK, Rgb, WHITE, look_equal};
use super::equation;
use super::markdown_writer::{Gap, MarkdownWriter, Script, Style};
use super::reading_order::{self, Place};
use super::sheet::Sheet;
use super::symbols::{in_font, item_number};
use super::table::Span;
use crate::Document;

const LEVELS: usize = 10;
const STYLE_DEPTH_MAX: usize = 16;
/// A sheet repeats its last cell up to its end.
const COLUMNS_MAX: usize = 16_384;

pub fn parse(bytes: &[u8]) -> anyhow::Result<Document> {
    let mut archive = Archive::new(bytes)?;
    ensure!(!archive.optional("META-INF/manifest.xml")?.contains("encryption-data"), "it has a password");
    let files = [archive.optional("styles.xml")?, archive.text("content.xml")?];
    let [styles, content] = [Xml::parse(&files[0])?, Xml::parse(&files[1])?];
    let is_text = content.root_element().all("body").any(|body| body.child("text").is_some());
    let is_behind = |node: Node| {
        node.get("anchor-type").is_some_and(|anchor| anchor != "as-char")
            || matches!(node.name(), "custom-shape" | "rect" | "path" | "polygon" | "image") && !is_text
            || node.name() == "conditional-format"
            || matches!(node.name(), "page-layout-properties" | "drawing-page-properties")
                && node.get("fill-color").filter(|_| node.get("fill") == Some("solid")) != Some("#ffffff")
                && (node.get("fill").or(node.get("background-color")))
                    .is_some_and(|fill| !matches!(fill, "none" | "transparent" | "#ffffff"))
    };
    let paper = (!styles.descendants().chain(content.descendants()).any(is_behind)).then_some(WHITE);
    let page = Context { background: paper, ..Context::default() };
    let mut reader = OpenDocument {
        archive,
        body: MarkdownWriter::default(),
        styles: HashMap::new(),
        counters: HashMap::new(),
        last_lists: HashMap::new(),
        notes: Vec::new(),
    };
    let sections = [&styles, &content].into_iter().flat_map(|file| file.root_element().children());
    for node in sections.filter(|node| node.name().ends_with("styles")).flat_map(|node| node.children()) {
        let name = if node.name() == "outline-style" { Some("") } else { node.get("name") };
        reader.styles.extend(name.map(|name| ((node.name(), name), node)));
    }
    let controls =
        content.descendants().filter(|node| node.name() == "form").flat_map(|form| form.children());
    reader.styles.extend(controls.filter_map(|control| Some((("control", control.get("id")?), control))));
    content.root_element().all("body").for_each(|body| reader.read(body, page));
    for note in std::mem::take(&mut reader.notes) {
        reader.body.start_item(&format!("{}:", note_mark(note)));
        note.all("note-body").for_each(|body| reader.read(body, page));
    }
    let mut blocks = vec![std::mem::take(&mut reader.body).into_text()];
    // The headers and footers of a text appear once, after it.
    let pages = styles.descendants().filter(|node| is_text && node.name() == "master-page");
    for margin in pages.flat_map(|page| page.children()) {
        reader.read(margin, page);
        let text = std::mem::take(&mut reader.body).into_text();
        if text.contains(char::is_alphabetic) && !blocks.contains(&text) {
            blocks.push(text);
        }
    }
    reader.archive.document("meta.xml", blocks.join("\n\n"))
}

/// The properties that an element inherits.
#[derive(Clone, Copy, Default)]
struct Context<'a> {
    style: Style,
    font: &'a str,
    color: Option<Rgb>,
    background: Option<Rgb>,
    /// The outermost list, its style, and the number of open lists.
    list: Option<(usize, Option<Node<'a, 'a>>, usize)>,
}

struct OpenDocument<'a> {
    archive: Archive<'a>,
    body: MarkdownWriter,
    /// By the name of the element and that of the style. Also the controls of forms, by their id.
    styles: HashMap<(&'a str, &'a str), Node<'a, 'a>>,
    /// The last number of each level, by list. List 0 numbers the headings.
    counters: HashMap<usize, [Option<usize>; LEVELS]>,
    /// The lists that others can continue, by their id and by the name of their style.
    last_lists: HashMap<&'a str, usize>,
    notes: Vec<Node<'a, 'a>>,
}

impl<'a> OpenDocument<'a> {
    /// Returns an attribute of the style of an element.
    fn property(&self, node: Node<'a, 'a>, name: &str) -> Option<&'a str> {
        let style = |name: Option<&'a str>| self.styles.get(&("style", name?)).copied();
        let styles =
            std::iter::successors(style(node.get("style-name")), |own| style(own.get("parent-style-name")));
        styles.take(STYLE_DEPTH_MAX).flat_map(|style| style.descendants()).find_map(|part| part.get(name))
    }

    fn is_hidden(&self, node: Node<'a, 'a>) -> bool {
        matches!(node.get("display").or(self.property(node, "display")), Some("none" | "false"))
            || matches!(
                node.get("visibility").or(self.property(node, "visibility")),
                Some("collapse" | "filter" | "hidden")
            )
            || node.get("is-hidden") == Some("true")
            || node
                .children()
                .any(|field| field.name() == "hidden-paragraph" && field.get("is-hidden") == Some("true"))
            || matches!(node.get("class"), Some("page-number" | "footer" | "header" | "date-time"))
    }

    fn is_beside_slide(&self, shape: Node<'a, 'a>) -> bool {
        let layout = shape.parent().and_then(|page| {
            let master = self.styles.get(&("master-page", page.get("master-page-name")?))?;
            self.styles.get(&("page-layout", master.get("page-layout-name")?))?.first_element_child()
        });
        let size = ["page-width", "page-height"].map(|name| points(layout?, name));
        place(shape)
            .into_iter()
            .flatten()
            .zip(size)
            .any(|([start, end], size)| size.is_some_and(|size| start > size || end < 0.0))
    }

    fn read_children(&mut self, node: Node<'a, 'a>, context: Context<'a>) {
        node.children().for_each(|child| self.read(child, context));
    }

    fn with_style(&self, node: Node<'a, 'a>, mut context: Context<'a>) -> Context<'a> {
        if let Some(position) =
            self.property(node, "text-position").and_then(|text| text.split([' ', '%']).next())
        {
            context.style.script = match (position, position.parse::<f32>()) {
                ("super", _) | (_, Ok(15.0..)) => Script::Raised,
                ("sub", _) | (_, Ok(..=-5.0)) => Script::Lowered,
                _ => Script::Normal,
            };
        }
        if let Some(line) = self.property(node, "text-line-through-style") {
            context.style.is_struck = line != "none";
        }
        let is_automatic = self.property(node, "use-window-font-color") == Some("true");
        if let Some(own) = self.property(node, "color") {
            context.color = color::parse(own).filter(|_| !is_automatic);
        }
        let fill = match self.property(node, "fill") {
            Some("solid") => self
                .property(node, "fill-color")
                .filter(|_| self.property(node, "opacity").is_none())
                .or(Some("")),
            None if node.name() == "frame" => Some(""),
            other => other.filter(|fill| *fill != "none"),
        };
        if let Some(own) =
            self.property(node, "background-color").filter(|own| *own != "transparent").or(fill)
        {
            context.background = color::parse(own);
            // A black highlight marks a redaction, although some programs adapt the automatic color to it.
            context.color = context.color.or((node.name() == "span").then_some(BLACK));
        }
        let font = self.property(node, "font-name").or(self.property(node, "font-family"));
        // The names of variants end with a number.
        Context { font: font.map_or(context.font, |font| font.trim_end_matches(char::is_numeric)), ..context }
    }

    fn read(&mut self, node: Node<'a, 'a>, context: Context<'a>) {
        if node.is_text() {
            let text = node.text().filter(|_| !look_equal(context.color, context.background));
            return self.body.styled(&in_font(context.font, text.unwrap_or_default()), context.style);
        }
        let context = self.with_style(node, context);
        match node.name() {
            // A hidden slide keeps its number.
            "page" if self.is_hidden(node) => self.body.end_page(),
            _ if self.is_hidden(node) || self.is_beside_slide(node) => {}
            "page" => {
                let shapes = node.children().filter(|shape| shape.descendants().any(|part| part.is_text()));
                let (titles, others): (Vec<_>, Vec<_>) =
                    shapes.partition(|own| own.get("class") == Some("title"));
                let others = reading_order::sorted(others.into_iter().map(|shape| (place(shape), shape)));
                titles.into_iter().chain(others).for_each(|shape| self.read(shape, context));
                self.body.end_page();
            }
            "p" | "h" => self.read_paragraph(node, context),
            "list" => self.read_list(node, context),
            "table" if node.parent().is_some_and(|parent| parent.name() == "spreadsheet") => {
                self.read_sheet(node, context)
            }
            "table" => {
                self.body.start_table();
                // The template of a table on a slide can shade any of its cells.
                let background = context.background.filter(|_| node.get("template-name").is_none());
                self.read_children(node, Context { background, ..Context::default() });
                self.body.end_table();
            }
            "table-row" => {
                self.body.start_row();
                for cell in node.all("table-cell") {
                    for _ in 0..repetitions(cell, "columns").min(COLUMNS_MAX) {
                        self.body.start_cell(span(cell));
                        self.read_children(cell, self.with_style(cell, context));
                    }
                }
            }
            "s" | "tab" => self.body.gap(Gap::Space),
            "line-break" => self.body.gap(Gap::Line),
            "note" => {
                self.body.words(&note_mark(node));
                self.notes.push(node);
            }
            "control" => {
                let control = node.get("control").and_then(|id| self.styles.get(&("control", id)));
                self.body
                    .words(&format!(" {} ", control.map(|control| form_value(*control)).unwrap_or_default()));
            }
            "math" => self.body.words(equation::to_text(node).trim()),
            "object" if node.get("href").is_some() => self.read_object(node),
            "annotation"
            | "tracked-changes"
            | "table-of-content"
            | "alphabetical-index"
            | "hidden-text"
            | "desc"
            | "binary-data"
            | "ruby-text"
            | "script"
            | "forms"
            | "content-validations" => {}
            // In other namespaces, this is a field with the title of the document.
            "title" if node.parent().is_some_and(|parent| !matches!(parent.name(), "p" | "span")) => {}
            _ => self.read_children(node, context),
        }
    }

    fn read_paragraph(&mut self, node: Node<'a, 'a>, context: Context<'a>) {
        let is_title = node.ancestors().take(3).any(|frame| frame.get("class") == Some("title"))
            || node.get("style-name") == Some("Title");
        if node.name() == "h" || is_title {
            let level = node.number("outline-level").unwrap_or(1);
            self.body.start_heading(level);
            if context.list.is_none() && !is_title && node.get("is-list-header") != Some("true") {
                let outline = self.styles.get(&("outline-style", "")).copied();
                let label = self.next_label(0, outline, level, node.number("start-value"));
                self.body.start_item(&label);
            }
        }
        // A paragraph can be within a frame of another one.
        self.body.gap(Gap::Line);
        self.read_children(node, Context { list: None, ..context });
        self.body.end(Gap::Paragraph);
    }

    fn read_list(&mut self, node: Node<'a, 'a>, context: Context<'a>) {
        let name = node.get("style-name");
        let style = name.and_then(|name| self.styles.get(&("list-style", name)).copied());
        let (list, style, level) = match context.list {
            Some((list, outer, level)) => (list, style.or(outer), level + 1),
            None => {
                let continued = node
                    .get("continue-list")
                    .or(name.filter(|_| node.get("continue-numbering") == Some("true")));
                let list = continued
                    .and_then(|id| self.last_lists.get(id).copied())
                    .unwrap_or(node.id().get_usize());
                self.last_lists.extend([name, node.get("id")].into_iter().flatten().map(|id| (id, list)));
                (list, style, 1)
            }
        };
        for item in node.children() {
            let context = Context { list: Some((list, style, level)), ..context };
            let mut parts = item
                .children()
                .filter(Node::is_element)
                .filter(|part| part.name() != "soft-page-break")
                .peekable();
            if let Some(first) = parts.next_if(|first| item.name() == "list-item" && first.name() != "list") {
                let label = self.next_label(list, style, level, item.number("start-value"));
                if first.name() == "h" {
                    self.body.start_heading(first.number("outline-level").unwrap_or(1));
                }
                self.body.start_item(&label);
                if !self.is_hidden(first) {
                    self.read_children(first, Context { list: None, ..self.with_style(first, context) });
                }
                self.body.end(Gap::Paragraph);
            }
            parts.for_each(|part| self.read(part, context));
        }
    }

    /// Counts an item of a list, and returns its label. Levels start at 1.
    fn next_label(
        &mut self,
        list: usize,
        style: Option<Node<'a, 'a>>,
        level: usize,
        start: Option<usize>,
    ) -> String {
        let level = level.clamp(1, LEVELS);
        let format = |level| style?.children().find(|format| format.number("level") == Some(level));
        let first = |level| format(level).and_then(|format| format.number("start-value")).unwrap_or(1);
        let counters = self.counters.entry(list).or_default();
        counters[level - 1] =
            Some(start.or(counters[level - 1].map(|last| last.saturating_add(1))).unwrap_or(first(level)));
        counters[level..].fill(None);
        let Some(own) = format(level).filter(|own| own.get("num-format").is_some()) else {
            return "-".to_owned();
        };
        let shown = own.number("display-levels").unwrap_or(1).clamp(1, level);
        let numbers = (level + 1 - shown..=level).filter_map(|level| {
            let example = format(level)?.get("num-format").filter(|example| !example.is_empty())?;
            Some(item_number(*counters[level - 1].get_or_insert(first(level)), example))
        });
        let [prefix, suffix] = ["num-prefix", "num-suffix"].map(|name| own.get(name).unwrap_or_default());
        format!("{prefix}{}{suffix}", numbers.collect::<Vec<_>>().join(".")).trim().to_owned()
    }

    /// Reads an embedded equation, which is another file of the archive.
    fn read_object(&mut self, node: Node<'a, 'a>) {
        let name = resolve("", &format!("{}/content.xml", node.get("href").unwrap_or_default()));
        let xml = self.archive.text(&name).unwrap_or_default();
        if let Some(xml) = Xml::parse(&xml).ok().filter(|xml| xml.root_element().name() == "math") {
            self.body.words(equation::to_text(xml.root_element()).trim());
        }
    }

    fn read_sheet(&mut self, table: Node<'a, 'a>, context: Context<'a>) {
        let mut sheet = Sheet::default();
        let outer = std::mem::take(&mut self.body);
        let mut row = 0_usize;
        let mut columns = 0;
        for node in table.descendants() {
            if node.name() == "table-column" {
                let end = repetitions(node, "columns").saturating_add(columns).min(COLUMNS_MAX);
                sheet.hidden_columns.extend(self.is_hidden(node).then_some(columns..end));
                columns = end;
            } else if node.name() == "table-row" {
                let rows = row..row.saturating_add(repetitions(node, "rows"));
                row = rows.end;
                let mut column = 0;
                for cell in node
                    .children()
                    .filter(Node::is_element)
                    .filter(|_| !self.is_hidden(node))
                    .collect::<Vec<_>>()
                {
                    let start = column;
                    column = repetitions(cell, "columns").saturating_add(start).min(COLUMNS_MAX);
                    // The file contains each value as it is displayed.
                    let background = context.background.filter(|_| cell.get("style-name").is_some());
                    self.read(cell, Context { background, ..context });
                    let text = std::mem::take(&mut self.body).into_text();
                    if !text.is_empty() && cell.name() == "table-cell" {
                        for row in rows.clone() {
                            (start..column).for_each(|column| sheet.set(row, column, &text));
                        }
                        sheet.merge(rows.start, start, span(cell));
                    }
                    if let Some(note) = cell.child("annotation") {
                        note.all("p").for_each(|paragraph| self.read(paragraph, Context::default()));
                        sheet.add_note(rows.start, start, &std::mem::take(&mut self.body).into_text());
                    }
                }
            }
        }
        self.body = outer;
        sheet.write(table.get("name").unwrap_or_default(), &mut self.body);
        table.all("shapes").for_each(|shapes| self.read(shapes, Context::default()));
    }
}

fn points(node: Node, name: &str) -> Option<f64> {
    let (number, unit) = node.get(name)?.split_at_checked(node.get(name)?.len().checked_sub(2)?)?;
    let units = [("cm", 28.35), ("mm", 2.835), ("in", 72.0), ("pt", 1.0)];
    Some(number.parse::<f64>().ok()? * units.iter().find(|known| known.0 == unit)?.1)
}

/// A group has the place of its first shape.
fn place(shape: Node) -> Option<Place> {
    let shape = if shape.name() == "g" { shape.first_element_child()? } else { shape };
    let interval =
        |start, length| Some([points(shape, start)?, points(shape, start)? + points(shape, length)?]);
    Some([interval("x", "width")?, interval("y", "height")?])
}

fn form_value(control: Node) -> String {
    let get = |names: &[&str]| names.iter().find_map(|name| control.get(name)).unwrap_or_default();
    match control.name() {
        "checkbox" | "radio" => {
            let is_checked = matches!(get(&["current-state", "current-selected"]), "checked" | "true");
            format!("{} {}", if is_checked { "☒" } else { "☐" }, get(&["label"]))
        }
        "listbox" => {
            let selected =
                control.all("option").filter(|option| option.get("current-selected") == Some("true"));
            Vec::from_iter(selected.filter_map(|option| option.get("label"))).join(", ")
        }
        "password" | "hidden" | "button" => String::new(),
        _ => get(&["current-value", "value", "label"]).to_owned(),
    }
}

fn repetitions(node: Node, of: &str) -> usize {
    node.number(&format!("number-{of}-repeated")).unwrap_or(1)
}

fn span(cell: Node) -> Span {
    let [columns, rows] =
        ["number-columns-spanned", "number-rows-spanned"].map(|name| cell.number(name).unwrap_or(1));
    Span { columns, rows }
}

fn note_mark(note: Node) -> String {
    format!("[^{}]", note.child("note-citation").and_then(|mark| mark.text()).unwrap_or_default())
}
