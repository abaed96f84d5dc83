//! Converts HTML in one pass over its tokens. It builds no tree, so the depth of nesting costs nothing.

use encoding_rs::Encoding;
use html5gum::{DefaultEmitter, StartTag, State, Token, Tokenizer};

use super::markdown_writer::{Gap, MarkdownWriter};
use crate::Document;

/// Returns the encoding that the first 1,024 bytes name.
pub fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let head = String::from_utf8_lossy(&bytes[..bytes.len().min(1_024)]).to_ascii_lowercase();
    let (_, rest) = head.split_once("charset=")?;
    let label = rest.split(['"', '\'', ' ', ';', '/', '>']).find(|label| !label.is_empty())?;
    Encoding::for_label(label.as_bytes())
}

pub fn parse(html: &str) -> Document {
    let mut emitter = DefaultEmitter::default();
    emitter.naively_switch_states(true);
    let mut page = HtmlPage::default();
    let mut tokens = Tokenizer::new_with_emitter(html, emitter);
    while let Some(Ok(token)) = tokens.next() {
        // In XHTML, no raw text follows `<script/>`.
        if matches!(&token, Token::StartTag(tag) if tag.self_closing) {
            tokens.set_state(State::Data);
        }
        page.read(token);
    }
    page.end(b"pre");
    Document::from_markdown(&page.title.into_text(), page.body.into_text())
}

#[derive(Default)]
struct HtmlPage {
    title: MarkdownWriter,
    body: MarkdownWriter,
    is_in_title: bool,
    /// The text of the open element `pre`.
    code: Option<String>,
    /// The name of the omitted element, and the number of open elements with this name.
    omitted_name: Vec<u8>,
    omitted_depth: usize,
}

impl HtmlPage {
    fn read(&mut self, token: Token) {
        match token {
            Token::StartTag(tag) if self.omitted_depth > 0 => {
                self.omitted_depth += usize::from(*tag.name == self.omitted_name && !tag.self_closing);
            }
            Token::EndTag(tag) if self.omitted_depth > 0 => {
                self.omitted_depth -= usize::from(*tag.name == self.omitted_name);
            }
            Token::StartTag(tag) if is_omitted(&tag) && !tag.self_closing => {
                self.omitted_name = tag.name.to_vec();
                self.omitted_depth = 1;
            }
            Token::StartTag(tag) if tag.self_closing && matches!(&tag.name[..], b"title" | b"pre") => {}
            Token::StartTag(tag) => self.start(&tag.name),
            Token::EndTag(tag) => self.end(&tag.name),
            Token::String(text) if self.omitted_depth == 0 => {
                let text = String::from_utf8_lossy(&text);
                match &mut self.code {
                    Some(code) => code.push_str(&text),
                    None if self.is_in_title => self.title.words(&text),
                    None => self.body.words(&text),
                }
            }
            _ => {}
        }
    }

    fn start(&mut self, name: &[u8]) {
        match (name, &mut self.code) {
            (b"br", Some(code)) => code.push('\n'),
            (_, Some(_)) => {}
            (b"pre", _) => self.code = Some(String::new()),
            (b"title", _) => self.is_in_title = true,
            ([b'h', level @ b'1'..=b'6'], _) => self.body.start_heading(usize::from(level - b'0')),
            (b"sup", _) => self.body.words("^"),
            (b"li", _) => self.body.start_item(),
            (b"td" | b"th", _) => self.body.start_cell(),
            (b"tr", _) => self.body.end(Gap::Line),
            _ => self.body.gap(gap_around(name)),
        }
    }

    fn end(&mut self, name: &[u8]) {
        match name {
            b"pre" => self.body.code(&self.code.take().unwrap_or_default()),
            b"title" => self.is_in_title = false,
            [b'h', b'1'..=b'6'] | b"table" => self.body.end(Gap::Paragraph),
            b"li" => self.body.end(Gap::Line),
            _ => self.body.gap(gap_around(name)),
        }
    }
}

fn gap_around(name: &[u8]) -> Gap {
    match name {
        b"address" | b"article" | b"aside" | b"blockquote" | b"details" | b"div" | b"dl" | b"figure"
        | b"footer" | b"form" | b"header" | b"hr" | b"main" | b"ol" | b"p" | b"section" | b"table"
        | b"ul" => Gap::Paragraph,
        b"br" | b"caption" | b"center" | b"dd" | b"dt" | b"figcaption" | b"summary" => Gap::Line,
        b"button" | b"img" | b"label" => Gap::Space,
        _ => Gap::None,
    }
}

/// Detects scripts and navigation. The classes are those of DocBook and Sphinx.
fn is_omitted(tag: &StartTag<()>) -> bool {
    match tag.name.as_slice() {
        b"iframe" | b"nav" | b"noscript" | b"script" | b"select" | b"style" | b"svg" | b"template" => true,
        b"a" | b"div" => tag.attributes.iter().any(|(name, value)| {
            matches!(
                (name.as_slice(), value.as_slice()),
                (b"role", b"navigation") | (b"class", b"navheader" | b"navfooter" | b"headerlink")
            )
        }),
        _ => false,
    }
}
