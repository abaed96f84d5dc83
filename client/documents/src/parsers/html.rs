//! Converts HTML in one pass over its tokens. It builds no tree, so the depth of nesting costs little.

use std::collections::{HashMap, HashSet};

use encoding_rs::Encoding;
use html5gum::{DefaultEmitter, StartTag, State, Token, Tokenizer};

use super::equation;
use super::markdown_writer::{Gap, MarkdownWriter, Script, Style};
use super::symbols::{in_font, item_number};
use super::table::Span;
use crate::Document;

const VOID_ELEMENTS: [&str; 13] =
    ["area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr"];
/// An end tag closes at most this many elements.
const UNCLOSED_MAX: usize = 256;

/// Returns the encoding that the first 1,024 bytes name.
pub fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let head = String::from_utf8_lossy(&bytes[..bytes.len().min(1_024)]).to_ascii_lowercase();
    let (_, rest) = head.split_once("charset=")?;
    let label = rest.split(['"', '\'', ' ', ';', '/', '>']).find(|label| !label.is_empty())?;
    Encoding::for_label(label.as_bytes())
}

pub fn parse(html: &str, styles: StyleSheet) -> Document {
    let mut emitter = DefaultEmitter::default();
    emitter.naively_switch_states(true);
    let mut page = HtmlPage { styles, ..HtmlPage::default() };
    let mut tokens = Tokenizer::new_with_emitter(html, emitter);
    while let Some(Ok(token)) = tokens.next() {
        // In XHTML, no raw text follows `<script/>`.
        if matches!(&token, Token::StartTag(tag) if tag.self_closing) {
            tokens.set_state(State::Data);
        }
        page.read(token);
    }
    page.close_from(0);
    let mut document = Document::from_markdown(&page.title.into_text(), page.body.into_text());
    document.set_source(&page.author, &page.date);
    document
}

/// The CSS rules that select by names of elements, classes and ids, also of ancestors.
#[derive(Clone, Default)]
pub struct StyleSheet {
    /// By the last name of the selector.
    rules: HashMap<String, Vec<StyleRule>>,
    /// Other rules can show elements with these names, as in tabs and menus.
    switched: HashSet<String>,
}

#[derive(Clone)]
struct StyleRule {
    /// The names of each element, such as `td` and `.total`, from the outermost one.
    selector: Vec<Vec<String>>,
    declarations: String,
}

impl StyleSheet {
    pub fn read(&mut self, css: &str) {
        let mut depth = 0_usize;
        for rule in css.split('}') {
            depth += rule.matches('{').count();
            let (selectors, declarations) = rule.rsplit_once('{').unwrap_or_default();
            let shows = declarations.contains("display") && !declarations.contains("none");
            for text in selectors.rsplit("*/").next().unwrap_or_default().split(',') {
                let is_name = |character: char| character.is_alphanumeric() || "-_.#".contains(character);
                let names = |element: &str| {
                    element
                        .replace('.', " .")
                        .replace('#', " #")
                        .split_whitespace()
                        .map(String::from)
                        .collect()
                };
                let elements =
                    text.split(|character| !is_name(character)).filter(|element| !element.is_empty());
                let selector: Vec<Vec<String>> = elements.map(names).collect();
                let is_plain = depth == 1 && text.chars().all(|next| is_name(next) || next.is_whitespace());
                let Some(own) = selector.last() else { continue };
                if shows && (!is_plain || selector.concat().len() > 1) {
                    self.switched.extend(own.iter().filter(|name| name.starts_with(['.', '#'])).cloned());
                }
                if let Some(last) = own.last().filter(|_| is_plain).cloned() {
                    let rule = StyleRule { selector, declarations: declarations.to_owned() };
                    self.rules.entry(last).or_default().push(rule);
                }
            }
            depth = depth.saturating_sub(1);
        }
    }

    /// Returns the declarations for an element. Longer selectors are later, so that they override the others.
    fn declarations(&self, element: &OpenElement, ancestors: &[OpenElement]) -> String {
        let rules = element.names.iter().filter_map(|name| self.rules.get(name)).flatten();
        let mut rules = Vec::from_iter(rules.filter(|rule| {
            let has = |element: &OpenElement, names: &[String]| {
                names.iter().all(|name| element.names.contains(name))
            };
            let mut selector = rule.selector.iter().rev();
            let mut ancestors = ancestors.iter().rev().take(UNCLOSED_MAX);
            selector.next().is_some_and(|names| has(element, names))
                && selector.all(|names| ancestors.any(|ancestor| has(ancestor, names)))
        }));
        rules.sort_by_key(|rule| rule.selector.iter().map(Vec::len).sum::<usize>());
        rules.iter().flat_map(|rule| [&rule.declarations, ";"]).collect()
    }
}

/// An open element. All but the names, the list and `is_transparent` are inherited.
#[derive(Clone, Default)]
struct OpenElement {
    name: String,
    /// Its name, classes and id, as in a selector.
    names: Vec<String>,
    style: Style,
    font: String,
    /// Such a link makes a raised text the mark of a note.
    is_local_link: bool,
    is_omitted: bool,
    /// The element keeps its place, as in a table.
    is_invisible: bool,
    /// Pages also use this for the layout and for animations, so it hides only the element's own text.
    is_transparent: bool,
    list: Option<OrderedList>,
}

#[derive(Clone)]
struct OrderedList {
    /// A reversed list can start with its length, which is not known yet.
    next: Option<usize>,
    step: isize,
    /// The first number in its notation.
    example: String,
}

impl OpenElement {
    fn apply(&mut self, declarations: &str, can_hide: bool) {
        let was_omitted = self.is_omitted;
        // Scripts show such a page when it is complete.
        let can_hide = can_hide && !matches!(self.name.as_str(), "html" | "body");
        for (name, value) in declarations.split(';').filter_map(|declaration| declaration.split_once(':')) {
            let value = value.split(['!', ',']).next().unwrap_or_default().trim();
            match (name.trim().to_ascii_lowercase().as_str(), value.to_ascii_lowercase().as_str()) {
                ("display", shown) => self.is_omitted = was_omitted || can_hide && shown == "none",
                ("visibility", shown) => self.is_invisible = can_hide && shown == "hidden",
                ("opacity" | "font-size", "0" | "0px") => self.is_transparent = can_hide,
                ("list-style-type" | "list-style", notation) if let Some(list) = &mut self.list => {
                    let example = if notation.contains("roman") { "i" } else { "a" };
                    list.example = match notation.split('-').next() {
                        Some("lower") => example.to_owned(),
                        Some("upper") => example.to_uppercase(),
                        _ => "1".to_owned(),
                    };
                }
                ("vertical-align", "super") => self.style.script = Script::Raised,
                ("vertical-align", "sub") => self.style.script = Script::Lowered,
                ("text-decoration" | "text-decoration-line", lines) => {
                    self.style.is_struck |= lines.contains("line-through")
                }
                ("font-family", _) => value.clone_into(&mut self.font),
                _ => {}
            }
        }
    }
}

#[derive(Default)]
struct HtmlPage {
    title: MarkdownWriter,
    body: MarkdownWriter,
    author: String,
    date: String,
    styles: StyleSheet,
    open: Vec<OpenElement>,
    /// The content of the open element `pre`, or that of `math` as XML, and the position of this element.
    captured: Option<(String, usize)>,
}

impl HtmlPage {
    fn read(&mut self, token: Token) {
        match token {
            Token::StartTag(tag) => self.open(&tag),
            Token::EndTag(tag) => self.close(&String::from_utf8_lossy(&tag.name), &[]),
            Token::String(text) => {
                let text = String::from_utf8_lossy(&text);
                let outside = OpenElement::default();
                let parent = self.open.last().unwrap_or(&outside);
                match &mut self.captured {
                    _ if parent.name == "style" => self.styles.read(&text),
                    _ if parent.is_omitted || parent.is_invisible || parent.is_transparent => {}
                    Some((code, start)) if self.open[*start].name == "pre" => code.push_str(&text),
                    Some((xml, _)) => xml.push_str(&text.replace('&', "&amp;").replace('<', "&lt;")),
                    None if parent.name == "title" => self.title.words(&text),
                    None if parent.is_local_link && parent.style.script == Script::Raised => {
                        let mark = text.trim().trim_matches(['[', ']']);
                        self.body.words(&if mark.is_empty() { String::new() } else { format!("[^{mark}]") });
                    }
                    None => self.body.styled(&in_font(&parent.font, &text), parent.style),
                }
            }
            _ => {}
        }
    }

    fn open(&mut self, tag: &StartTag<()>) {
        let name = String::from_utf8_lossy(&tag.name).into_owned();
        // These elements need no end tag.
        let (ended, parents): (&[&str], &[&str]) = match name.as_str() {
            "td" | "th" => (&["td", "th"], &["table"]),
            "tr" => (&["tr"], &["table"]),
            "option" => (&["option"], &["select"]),
            "li" => (&["li"], &["ol", "ul", "table"]),
            "dd" | "dt" => (&["dd", "dt"], &["dl", "table"]),
            "p" | "div" | "ol" | "ul" | "table" | "h1" | "h2" | "h3" => (&["p"], &["div", "table", "li"]),
            _ => (&[], &[]),
        };
        ended.iter().for_each(|name| self.close(name, parents));
        let classes =
            attribute(tag, "class").unwrap_or_default().split_whitespace().map(|class| format!(".{class}"));
        let names =
            [name.clone()].into_iter().chain(classes).chain(attribute(tag, "id").map(|id| format!("#{id}")));
        let parent = self.open.last().cloned().unwrap_or_default();
        let mut element =
            OpenElement { name, names: names.collect(), list: None, is_transparent: false, ..parent };
        // The title of a drawing is a tooltip.
        element.is_omitted |=
            is_omitted(tag) || element.name == "title" && self.open.iter().any(|outer| outer.name == "svg");
        match element.name.as_str() {
            "sup" => element.style.script = Script::Raised,
            "a" => element.is_local_link = attribute(tag, "href").is_some_and(|target| target.contains('#')),
            "sub" => element.style.script = Script::Lowered,
            "s" | "del" | "strike" => element.style.is_struck = true,
            "font" => element.font = attribute(tag, "face").map_or(element.font, str::to_owned),
            "ol" => {
                let step = if attribute(tag, "reversed").is_some() { -1 } else { 1 };
                let next = number(tag, "start").or((step == 1).then_some(1));
                let example = attribute(tag, "type").unwrap_or("1").to_owned();
                element.list = Some(OrderedList { next, step, example });
            }
            _ => {}
        }
        if [attribute(tag, "epub:type"), attribute(tag, "role")]
            .iter()
            .flatten()
            .any(|role| role.ends_with("noteref"))
        {
            (element.is_local_link, element.style.script) = (true, Script::Raised);
        }
        let can_hide = !element.names.iter().any(|name| self.styles.switched.contains(name));
        element.apply(&self.styles.declarations(&element, &self.open), can_hide);
        element.apply(attribute(tag, "style").unwrap_or_default(), true);
        if !element.is_omitted {
            self.start(&element.name, tag);
        }
        let is_empty = tag.self_closing || VOID_ELEMENTS.contains(&element.name.as_str());
        self.open.push(element);
        if is_empty {
            self.close_from(self.open.len() - 1);
        }
    }

    /// Closes the innermost element with this name, unless one of `parents` is open within it.
    fn close(&mut self, name: &str, parents: &[&str]) {
        let inner = self.open.iter().enumerate().rev().take(UNCLOSED_MAX);
        let mut inner = inner.take_while(|(_, element)| !parents.contains(&element.name.as_str()));
        match inner.find(|(_, element)| element.name == name) {
            Some((position, _)) => self.close_from(position),
            None if parents.is_empty() && self.captured.is_none() => {
                self.body.gap(gap_around(name.as_bytes()))
            }
            None => {}
        }
    }

    fn close_from(&mut self, position: usize) {
        while self.open.len() > position
            && let Some(element) = self.open.pop()
        {
            if !element.is_omitted {
                self.end(&element.name);
            }
        }
    }

    fn start(&mut self, name: &str, tag: &StartTag<()>) {
        if let Some((text, start)) = &mut self.captured {
            match (self.open[*start].name.as_str(), name) {
                ("pre", "br") => text.push('\n'),
                ("pre", "sup") => text.push('^'),
                ("pre", _) => {}
                _ => text.extend(["<", name, ">"]),
            }
            return;
        }
        match name.as_bytes() {
            b"pre" => self.captured = Some((String::new(), self.open.len())),
            b"math" => self.captured = Some(("<math>".to_owned(), self.open.len())),
            [b'h', level @ b'1'..=b'6'] => self.body.start_heading(usize::from(level - b'0')),
            b"li" => {
                let label = self.open.last_mut().and_then(|parent| {
                    let list = parent.list.as_mut()?;
                    let own = number(tag, "value").or(list.next)?;
                    list.next = own.checked_add_signed(list.step);
                    Some(item_number(own, &list.example) + ".")
                });
                self.body.start_item(label.as_deref().unwrap_or("-"));
            }
            b"table" => self.body.start_table(),
            b"tr" => self.body.start_row(),
            b"td" | b"th" => {
                let [columns, rows] = ["colspan", "rowspan"].map(|name| number(tag, name).unwrap_or(1));
                self.body.start_cell(Span { columns, rows });
            }
            b"input" => {
                let value = match attribute(tag, "type").unwrap_or("text") {
                    "checkbox" | "radio" if attribute(tag, "checked").is_some() => "☒",
                    "checkbox" | "radio" => "☐",
                    "hidden" | "password" | "submit" | "button" | "reset" => "",
                    _ => attribute(tag, "value").unwrap_or_default(),
                };
                self.body.words(&format!(" {value} "));
            }
            b"meta" => {
                let content = attribute(tag, "content").unwrap_or_default();
                match attribute(tag, "name").unwrap_or_default() {
                    "author" => content.clone_into(&mut self.author),
                    "date" | "created" | "dcterms.date" => content.clone_into(&mut self.date),
                    _ => {}
                }
            }
            other => self.body.gap(gap_around(other)),
        }
    }

    fn end(&mut self, name: &str) {
        match (name.as_bytes(), self.captured.take_if(|(_, start)| *start == self.open.len())) {
            (b"pre", Some((code, _))) => self.body.code(&code),
            (_, Some((xml, _))) => match roxmltree::Document::parse(&(xml + "</math>")) {
                Ok(xml) => self.body.words(equation::to_text(xml.root()).trim()),
                Err(_) => self.body.words("\u{fffd}"),
            },
            _ if let Some((text, start)) = &mut self.captured => {
                if self.open[*start].name == "math" {
                    text.extend(["</", name, ">"]);
                }
            }
            ([b'h', b'1'..=b'6'], _) => self.body.end(Gap::Paragraph),
            (b"table", _) => self.body.end_table(),
            (b"li", _) => self.body.end(Gap::Line),
            (other, _) => self.body.gap(gap_around(other)),
        }
    }
}

fn attribute<'a>(tag: &'a StartTag<()>, name: &str) -> Option<&'a str> {
    std::str::from_utf8(tag.attributes.get(name.as_bytes())?).ok()
}

fn number(tag: &StartTag<()>, name: &str) -> Option<usize> {
    attribute(tag, name)?.trim().parse().ok()
}

fn gap_around(name: &[u8]) -> Gap {
    match name {
        b"address" | b"article" | b"aside" | b"blockquote" | b"details" | b"div" | b"dl" | b"figure"
        | b"footer" | b"form" | b"header" | b"hr" | b"main" | b"ol" | b"p" | b"section" | b"table"
        | b"ul" => Gap::Paragraph,
        b"br" | b"caption" | b"center" | b"dd" | b"dt" | b"figcaption" | b"summary" => Gap::Line,
        b"button" | b"img" | b"label" | b"option" | b"text" | b"textarea" => Gap::Space,
        _ => Gap::None,
    }
}

/// Detects scripts, navigation and hidden elements. The classes are those of DocBook and Sphinx.
fn is_omitted(tag: &StartTag<()>) -> bool {
    let is_navigation = matches!(attribute(tag, "role"), Some("navigation" | "doc-toc" | "doc-index"))
        || matches!(attribute(tag, "class"), Some("navheader" | "navfooter" | "headerlink" | "toc"));
    match tag.name.as_slice() {
        b"iframe" | b"nav" | b"noscript" | b"script" | b"style" | b"desc" | b"metadata" | b"template"
        | b"rt" | b"rp" => true,
        b"dialog" => attribute(tag, "open").is_none(),
        b"option" => attribute(tag, "selected").is_none(),
        _ => is_navigation || attribute(tag, "hidden").is_some_and(|value| value != "until-found"),
    }
}
