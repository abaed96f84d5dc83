//! Converts a Word document (ECMA-376), which is a ZIP archive of XML files.

use std::collections::HashMap;
use std::io::Cursor;

use anyhow::ensure;
use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::{BytesStart, Event};
use zip::ZipArchive;
use zip::result::ZipError;

use super::markdown_writer::{Gap, MarkdownWriter};
use crate::Document;

pub fn parse(bytes: &[u8]) -> anyhow::Result<Document> {
    let mut archive = ZipArchive::new(Cursor::new(bytes))?;
    let mut word = WordDocument::default();
    word.read_styles(&entry(&mut archive, "word/styles.xml")?)?;
    // Word for the web uses the second name.
    let body = entry(&mut archive, "word/document.xml")? + &entry(&mut archive, "word/document2.xml")?;
    ensure!(!body.is_empty(), "word/document.xml is missing");
    word.read(&body)?;
    for name in ["word/footnotes.xml", "word/endnotes.xml", "docProps/core.xml"] {
        word.read(&entry(&mut archive, name)?)?;
    }
    Ok(Document::from_markdown(&word.title, word.body.into_text()))
}

/// Returns an empty text for a missing file.
fn entry(archive: &mut ZipArchive<Cursor<&[u8]>>, name: &str) -> anyhow::Result<String> {
    match archive.by_name(name) {
        Err(ZipError::FileNotFound) => Ok(String::new()),
        file => Ok(std::io::read_to_string(file?)?),
    }
}

#[derive(Default)]
struct WordDocument {
    title: String,
    body: MarkdownWriter,
    /// By the id of the style. Word translates the ids, but not the names.
    heading_levels: HashMap<String, usize>,
    is_in_heading: bool,
}

impl WordDocument {
    fn read_styles(&mut self, xml: &str) -> anyhow::Result<()> {
        let mut reader = Reader::from_str(xml);
        let mut id = String::new();
        loop {
            match reader.read_event()? {
                Event::Start(tag) if tag.local_name().as_ref() == b"style" => {
                    id = attribute(&tag, b"styleId")
                }
                Event::Start(tag) | Event::Empty(tag) if tag.local_name().as_ref() == b"name" => {
                    let name = attribute(&tag, b"val").to_lowercase();
                    let level = name.strip_prefix("heading ").and_then(|level| level.parse().ok());
                    if let Some(level) = level.or((name == "title").then_some(1)) {
                        self.heading_levels.insert(id.clone(), level);
                    }
                }
                Event::Eof => return Ok(()),
                _ => {}
            }
        }
    }

    fn read(&mut self, xml: &str) -> anyhow::Result<()> {
        let mut reader = Reader::from_str(xml);
        reader.config_mut().expand_empty_elements = true;
        loop {
            match reader.read_event()? {
                Event::Start(tag) => self.start(&tag, &mut reader)?,
                Event::End(tag) => match tag.local_name().as_ref() {
                    b"p" if !self.is_in_heading => self.body.gap(Gap::Paragraph),
                    b"p" | b"tbl" => {
                        self.is_in_heading = false;
                        self.body.end(Gap::Paragraph);
                    }
                    b"tr" => self.body.end(Gap::Line),
                    _ => {}
                },
                Event::Eof => return Ok(()),
                _ => {}
            }
        }
    }

    fn start(&mut self, tag: &BytesStart, reader: &mut Reader<&[u8]>) -> anyhow::Result<()> {
        match tag.local_name().as_ref() {
            b"t" => self.body.words(&content(tag, reader)?),
            b"title" => self.title = content(tag, reader)?,
            b"pStyle" => {
                if let Some(level) = self.heading_levels.get(&attribute(tag, b"val")) {
                    self.is_in_heading = true;
                    self.body.start_heading(*level);
                }
            }
            b"numPr" => self.body.start_item(),
            b"tc" => self.body.start_cell(),
            b"tab" => self.body.gap(Gap::Space),
            b"br" | b"cr" | b"txbxContent" => self.body.gap(Gap::Line),
            b"noBreakHyphen" => self.body.words("-"),
            // These elements contain copies for older programs, and earlier revisions.
            b"Fallback" | b"moveFrom" | b"pPrChange" => _ = reader.read_to_end(tag.name())?,
            _ => {}
        }
        Ok(())
    }
}

fn content(tag: &BytesStart, reader: &mut Reader<&[u8]>) -> anyhow::Result<String> {
    Ok(unescape(&reader.read_text(tag.name())?.decode()?)?.into_owned())
}

fn attribute(tag: &BytesStart, name: &[u8]) -> String {
    let found = tag.attributes().flatten().find(|attribute| attribute.key.local_name().as_ref() == name);
    found.map(|attribute| String::from_utf8_lossy(&attribute.value).into_owned()).unwrap_or_default()
}
