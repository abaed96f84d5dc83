//! Converts HTML in one pass over its tokens. It builds no tree, so the depth of nesting costs little.

use std::ops::Range;

use html5gum::{DefaultEmitter, State, Tokenizer};
use simplecss::{AttributeOperator, PseudoClass};

use super::color::{self, BLACK, Rgb, WHITE, look_equal};
use super::css::{Declaration, StyleSheet, is_for_screen};
use super::equation;
use super::markdown_writer::{Gap, MarkdownWriter, Script, Style};
use super::symbols::{in_font, item_number};
use super::table::Span;
use crate::Document;

const VOID_ELEMENTS: [&str; 13] =
    ["area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr"];
/// An end tag closes at most this many elements.
const UNCLOSED_MAX: usize = 256;

type Token = html5gum::Token<usize>;
type StartTag = html5gum::StartTag<usize>;

pub fn parse(html: &str) -> Document {
    let is_xml = html.starts_with("<?xml") || html.contains("xmlns=\"http://www.w3.org/1999/xhtml");
    parse_with_sheets(&if is_xml { without_cdata(html) } else { html.to_owned() }, &mut |_| None)
}

/// `sheet` returns the style sheet for a reference, if it is available.
pub fn parse_with_sheets(html: &str, sheet: &mut dyn FnMut(&str) -> Option<String>) -> Document {
    let (css, is_on_paper) = styles(html, sheet);
    let mut page = HtmlPage::new(&css, is_on_paper);
    tokens(html).for_each(|token| page.read(token));
    page.close_from(0);
    let mut document = Document::from_markdown(&page.title.into_text(), page.body.into_text());
    document.set_source(&page.author, &page.date);
    document
}

/// Returns the bytes of the comments and of the hidden elements. They can overlap.
pub fn hidden_ranges(html: &str) -> Vec<Range<usize>> {
    let (css, is_on_paper) = styles(html, &mut |_| None);
    let mut page = HtmlPage::new(&css, is_on_paper);
    let mut ranges = Vec::new();
    let mut start = None;
    for token in tokens(html) {
        let (span, is_end) = match &token {
            Token::StartTag(tag) => (tag.span, false),
            Token::EndTag(tag) => (tag.span, true),
            Token::Comment(comment) => {
                ranges.push(comment.span.start..comment.span.end);
                continue;
            }
            _ => continue,
        };
        page.read(token);
        if page.open.last().is_some_and(OpenElement::hides_text) {
            start.get_or_insert(span.start);
        } else if let Some(start) = start.take() {
            ranges.push(start..if is_end { span.end } else { span.start });
        }
    }
    ranges.extend(start.map(|start| start..html.len()));
    ranges
}

/// Converts the CDATA sections of XHTML, which are comments in HTML, to text.
pub fn without_cdata(xhtml: &str) -> String {
    let mut parts = xhtml.split("<![CDATA[");
    let mut html = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (text, rest) = part.split_once("]]>").unwrap_or(("", part));
        html.extend([&text.replace('&', "&amp;").replace('<', "&lt;"), rest]);
    }
    html
}

fn tokens(html: &str) -> impl Iterator<Item = Token> {
    let mut emitter = DefaultEmitter::new_with_span();
    emitter.naively_switch_states(true);
    let mut tokens = Tokenizer::new_with_emitter(html, emitter);
    std::iter::from_fn(move || {
        let token = tokens.next()?.ok()?;
        // In XHTML, no raw text follows `<script/>`.
        if matches!(&token, Token::StartTag(tag) if tag.self_closing) {
            tokens.set_state(State::Data);
        }
        Some(token)
    })
}

/// Returns the CSS of a page, and whether nothing else can be behind its text.
fn styles(html: &str, sheet: &mut dyn FnMut(&str) -> Option<String>) -> (String, bool) {
    let mut css = String::new();
    let mut is_on_paper = true;
    let mut is_in_style = false;
    for token in tokens(html) {
        match token {
            Token::StartTag(tag) if is_for_screen(attribute(&tag, "media").unwrap_or_default()) => {
                is_in_style = tag.name.as_slice() == b"style" && !tag.self_closing;
                is_on_paper &=
                    !matches!(tag.name.as_slice(), b"canvas" | b"img" | b"script" | b"svg" | b"video");
                if attribute(&tag, "rel") == Some("stylesheet") {
                    let linked = sheet(attribute(&tag, "href").unwrap_or_default());
                    is_on_paper &= linked.is_some();
                    css.extend(linked);
                }
            }
            Token::String(text) if is_in_style => css.push_str(&String::from_utf8_lossy(&text)),
            Token::EndTag(_) => is_in_style = false,
            _ => {}
        }
    }
    (css, is_on_paper)
}

/// An open element. All but the name, the tag, the list and `is_transparent` are inherited.
#[derive(Clone, Default)]
struct OpenElement {
    name: String,
    tag: StartTag,
    style: Style,
    font: String,
    color: Option<Rgb>,
    background: Option<Rgb>,
    /// Such a link makes a raised text the mark of a note.
    is_local_link: bool,
    is_omitted: bool,
    /// The element keeps its place, as in a table.
    is_invisible: bool,
    has_no_size: bool,
    /// Pages also use this for animations, so it hides only the element's own text and its inline elements.
    is_transparent: bool,
    list: Option<OrderedList>,
}

/// An element and its ancestors, for selectors. Its siblings are not known.
struct ElementPath<'a>(&'a OpenElement, &'a [OpenElement]);

impl simplecss::Element for ElementPath<'_> {
    fn parent_element(&self) -> Option<Self> {
        self.1.split_last().map(|(parent, outer)| ElementPath(parent, outer))
    }

    fn prev_sibling_element(&self) -> Option<Self> {
        None
    }

    fn has_local_name(&self, name: &str) -> bool {
        self.0.name.eq_ignore_ascii_case(name)
    }

    fn attribute_matches(&self, name: &str, operator: AttributeOperator) -> bool {
        attribute(&self.0.tag, name).is_some_and(|value| operator.matches(value))
    }

    fn pseudo_class_matches(&self, class: PseudoClass) -> bool {
        class == PseudoClass::Link
    }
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
    fn hides_text(&self) -> bool {
        let is_blank = self.is_invisible || self.is_transparent || self.has_no_size;
        self.is_omitted || is_blank || look_equal(self.color, self.background)
    }

    fn apply(&mut self, declarations: &[Declaration]) {
        let last = |name| declarations.iter().rfind(|own| own.name == name).map_or("", |own| &own.value[..]);
        let amount =
            |name| last(name).trim_end_matches(|sign: char| !sign.is_ascii_digit()).parse::<f32>().ok();
        // Scripts show such a page when it is complete.
        if !matches!(self.name.as_str(), "html" | "body") {
            self.is_omitted |= last("display") == "none"
                || last("overflow") == "hidden" && amount("max-height") == Some(0.0)
                || ["left", "top", "text-indent"].into_iter().filter_map(amount).any(|at| at <= -999.0);
            let is_still = [last("animation"), last("animation-name")].iter().all(|own| own.is_empty());
            self.is_transparent |=
                is_still && amount("opacity") == Some(0.0) || last("color") == "transparent";
            if !last("font-size").is_empty() {
                self.has_no_size = amount("font-size") == Some(0.0);
            }
            if !last("visibility").is_empty() {
                self.is_invisible = matches!(last("visibility"), "hidden" | "collapse");
            }
        }
        for Declaration { name, value, .. } in declarations {
            let value = value.split(',').next().unwrap_or_default();
            match (name.as_str(), value) {
                ("color", _) => self.color = color::parse(value),
                ("background" | "background-color" | "background-image", "none" | "transparent") => {}
                ("background" | "background-color" | "background-image", _) => {
                    self.background = self.background.and(color::parse(value))
                }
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
struct HtmlPage<'a> {
    title: MarkdownWriter,
    body: MarkdownWriter,
    author: String,
    date: String,
    styles: StyleSheet<'a>,
    root: OpenElement,
    open: Vec<OpenElement>,
    /// The content of the open element `pre`, or that of `math` as XML, and the position of this element.
    captured: Option<(String, usize)>,
}

impl<'a> HtmlPage<'a> {
    fn new(css: &'a str, is_on_paper: bool) -> HtmlPage<'a> {
        let styles = StyleSheet::parse(css);
        let root = OpenElement {
            color: Some(BLACK),
            background: (is_on_paper && !styles.has_unknown_background).then_some(WHITE),
            ..Default::default()
        };
        HtmlPage { styles, root, ..HtmlPage::default() }
    }

    fn read(&mut self, token: Token) {
        match token {
            Token::StartTag(tag) => self.open(&tag),
            Token::EndTag(tag) => self.close(&String::from_utf8_lossy(&tag.name), &[]),
            Token::String(text) => {
                let text = String::from_utf8_lossy(&text);
                let parent = self.open.last().unwrap_or(&self.root);
                match &mut self.captured {
                    _ if parent.hides_text() && (parent.name != "title" || parent.is_omitted) => {}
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

    fn open(&mut self, tag: &StartTag) {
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
        let parent = self.open.last().unwrap_or(&self.root).clone();
        let is_transparent =
            parent.is_transparent && matches!(&name[..], "a" | "b" | "em" | "i" | "span" | "strong");
        let mut element = OpenElement { name, tag: tag.clone(), list: None, is_transparent, ..parent };
        // Older pages have their colors in attributes, and links have a color of their own.
        if let Some(background) = attribute(tag, "bgcolor").or(attribute(tag, "background")) {
            element.background = element.background.and(color::parse(background));
        }
        if let Some(own) = attribute(tag, "color").or(attribute(tag, "text")).or(attribute(tag, "href")) {
            element.color = color::parse(own).filter(|_| element.name != "a");
        }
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
        let names = ["class", "id"].into_iter().filter_map(|name| attribute(tag, name));
        let path = ElementPath(&element, &self.open[self.open.len().saturating_sub(UNCLOSED_MAX)..]);
        let style = attribute(tag, "style").unwrap_or_default();
        element.apply(&self.styles.cascade(&path, names.flat_map(str::split_whitespace), style));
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

    fn start(&mut self, name: &str, tag: &StartTag) {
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

fn attribute<'a>(tag: &'a StartTag, name: &str) -> Option<&'a str> {
    std::str::from_utf8(tag.attributes.get(name.as_bytes())?).ok()
}

fn number(tag: &StartTag, name: &str) -> Option<usize> {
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
fn is_omitted(tag: &StartTag) -> bool {
    let is_navigation = matches!(attribute(tag, "role"), Some("navigation" | "doc-toc" | "doc-index"))
        || matches!(attribute(tag, "class"), Some("navheader" | "navfooter" | "headerlink" | "toc"));
    match tag.name.as_slice() {
        b"iframe" | b"nav" | b"noscript" | b"script" | b"style" | b"desc" | b"metadata" | b"template"
        | b"rt" | b"rp" | b"datalist" | b"noembed" => true,
        b"dialog" => attribute(tag, "open").is_none(),
        b"option" => attribute(tag, "selected").is_none(),
        _ => is_navigation || attribute(tag, "hidden").is_some_and(|value| value != "until-found"),
    }
}
