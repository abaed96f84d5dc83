//! Converts an EPUB book: its chapters in the order of its spine, without its table of contents.

use anyhow::{Context as _, ensure};
use percent_encoding::percent_decode_str;
use roxmltree::Document as Xml;

use super::archive::{Archive, Element as _, resolve};
use super::html;
use crate::Document;

pub fn parse(bytes: &[u8]) -> anyhow::Result<Document> {
    let mut archive = Archive::new(bytes)?;
    let container = archive.text("META-INF/container.xml")?;
    let container = Xml::parse(&container)?;
    let path = container
        .root()
        .find("rootfile")
        .and_then(|file| file.get("full-path"))
        .context("it has no package")?;
    let package = archive.text(path)?;
    let package = Xml::parse(&package)?;
    let encrypted = archive.optional("META-INF/encryption.xml")?;
    let items = package.descendants().filter(|node| node.name() == "item");
    let name_of =
        |from: &str, reference: &str| resolve(from, &percent_decode_str(reference).decode_utf8_lossy());
    let mut chapters = Vec::new();
    let mut warnings = Vec::new();
    for reference in package.descendants().filter(|node| node.name() == "itemref") {
        let item = items
            .clone()
            .find(|item| item.get("id") == reference.get("idref"))
            .context("a chapter is missing")?;
        let name = name_of(path, item.get("href").unwrap_or_default());
        ensure!(!encrypted.contains(&name), "it has a copy protection");
        if !item.get("properties").is_some_and(|properties| properties.split(' ').any(|name| name == "nav")) {
            match archive.text(&name).map(|page| html::without_cdata(&page)) {
                Ok(page) => {
                    let mut sheet = |reference: &str| archive.text(&name_of(&name, reference)).ok();
                    chapters.push(html::parse_with_sheets(&page, &mut sheet).text);
                }
                Err(error) => warnings.push(format!("a chapter cannot be read: {error}")),
            }
        }
    }
    chapters.retain(|text| !text.is_empty());
    Ok(Document { warnings, ..archive.document(path, chapters.join("\n\n"))? })
}
