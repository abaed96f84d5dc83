//! Converts an EPUB book: its chapters in the order of its spine, without its table of contents.

use anyhow::{Context as _, ensure};
use percent_encoding::percent_decode_str;
use roxmltree::Document as Xml;

use super::archive::{Archive, Element as _, resolve};
use super::html::{self, StyleSheet};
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
    let name_of = |item: roxmltree::Node| {
        resolve(path, &percent_decode_str(item.get("href").unwrap_or_default()).decode_utf8_lossy())
    };
    let mut styles = StyleSheet::default();
    for item in items.clone().filter(|item| item.get("media-type") == Some("text/css")) {
        styles.read(&archive.text(&name_of(item)).unwrap_or_default());
    }
    let mut chapters = Vec::new();
    let mut warnings = Vec::new();
    for reference in package.descendants().filter(|node| node.name() == "itemref") {
        let item = items
            .clone()
            .find(|item| item.get("id") == reference.get("idref"))
            .context("a chapter is missing")?;
        let name = name_of(item);
        ensure!(!encrypted.contains(&name), "it has a copy protection");
        if !item.get("properties").is_some_and(|properties| properties.split(' ').any(|name| name == "nav")) {
            match archive.text(&name) {
                Ok(page) => chapters.push(html::parse(&page, styles.clone()).text),
                Err(error) => warnings.push(format!("a chapter cannot be read: {error}")),
            }
        }
    }
    chapters.retain(|text| !text.is_empty());
    Ok(Document { warnings, ..archive.document(path, chapters.join("\n\n"))? })
}
