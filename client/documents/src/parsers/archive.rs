//! A ZIP archive of XML files, as in Office Open XML, OpenDocument and EPUB. Names are compared without their
//! namespaces. The XML parser rejects declarations of entities.

use std::io::{Cursor, Read as _};

use anyhow::Context as _;
use encoding_rs::Encoding;
use roxmltree::Node;
use zip::ZipArchive;

use crate::Document;

pub struct Archive<'a>(ZipArchive<Cursor<&'a [u8]>>);

pub struct Link {
    pub id: String,
    pub kind: String,
    /// A name in the archive.
    pub target: String,
}

impl<'a> Archive<'a> {
    pub fn new(bytes: &'a [u8]) -> anyhow::Result<Archive<'a>> {
        Ok(Archive(ZipArchive::new(Cursor::new(bytes))?))
    }

    fn names(&self) -> Vec<String> {
        self.0.file_names().flatten().map(String::from).collect()
    }

    /// Some programs write backslashes, or another case than that of their references.
    fn position(&self, name: &str) -> Option<usize> {
        let is_equal = |other: &String| other.replace('\\', "/").eq_ignore_ascii_case(name);
        self.0
            .index_for_name(name)
            .or_else(|| self.0.index_for_name(&self.names().into_iter().find(is_equal)?))
    }

    pub fn text(&mut self, name: &str) -> anyhow::Result<String> {
        let mut bytes = Vec::new();
        let position = self.position(name).with_context(|| format!("{name} is missing"))?;
        self.0.by_index(position)?.read_to_end(&mut bytes)?;
        Ok(flotilla_formats::text::decode(&bytes, declared_encoding(&bytes)).0)
    }

    /// Returns an empty element for a missing file.
    pub fn optional(&mut self, name: &str) -> anyhow::Result<String> {
        if self.position(name).is_some() { self.text(name) } else { Ok("<missing/>".to_owned()) }
    }

    /// Returns the references of a file in Office Open XML.
    pub fn links(&mut self, from: &str) -> anyhow::Result<Vec<Link>> {
        let (folder, name) = from.rsplit_once('/').unwrap_or_default();
        let xml = self.optional(&format!("{folder}/_rels/{name}.rels"))?;
        let xml = roxmltree::Document::parse(&xml)?;
        let links = xml.root_element().children().filter(|link| link.get("TargetMode") != Some("External"));
        let links = links.filter_map(|link| {
            let target = resolve(from, link.get("Target")?);
            Some(Link { id: link.get("Id")?.to_owned(), kind: link.get("Type")?.to_owned(), target })
        });
        Ok(links.collect())
    }

    /// Returns a document with the title, the author and the date from a file with Dublin Core elements.
    pub fn document(&mut self, properties: &str, text: String) -> anyhow::Result<Document> {
        let xml = self.optional(properties)?;
        let xml = roxmltree::Document::parse(&xml)?;
        let first =
            |names: &[&str]| names.iter().find_map(|name| xml.root().find(name)?.text()).unwrap_or_default();
        let mut document = Document::from_markdown(first(&["title"]), text);
        document
            .set_source(first(&["initial-creator", "creator"]), first(&["created", "creation-date", "date"]));
        Ok(document)
    }
}

/// Returns the encoding that the first 1,024 bytes of XML or HTML name.
pub fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let head = String::from_utf8_lossy(&bytes[..bytes.len().min(1_024)]).to_ascii_lowercase();
    let (_, rest) = head.split_once("charset=").or_else(|| head.split_once(" encoding="))?;
    let label = rest.split(['"', '\'', ' ', ';', '/', '>']).find(|label| !label.is_empty())?;
    // A text in UTF-16 would not contain its label in ASCII.
    Encoding::for_label(label.as_bytes()).map(Encoding::output_encoding)
}

/// Returns the name in the archive for a reference in the file `from`.
pub fn resolve(from: &str, reference: &str) -> String {
    let mut path: Vec<&str> = if reference.starts_with('/') { Vec::new() } else { from.split('/').collect() };
    path.pop();
    for step in reference.split('/') {
        match step {
            "" | "." => {}
            ".." => drop(path.pop()),
            name => path.push(name),
        }
    }
    path.join("/")
}

pub trait Element<'a>: Sized {
    fn name(&self) -> &'a str;
    fn get(&self, attribute: &str) -> Option<&'a str>;
    fn number(&self, attribute: &str) -> Option<usize> {
        self.get(attribute)?.parse().ok()
    }
    fn all(&self, name: &str) -> impl Iterator<Item = Self>;
    fn child(&self, name: &str) -> Option<Self> {
        self.all(name).next()
    }
    /// Returns the first descendant with this name.
    fn find(&self, name: &str) -> Option<Self>;
    /// Returns the attribute `val` of a child. An empty child means `true`.
    fn value(&self, child: &str) -> Option<&'a str> {
        Some(self.child(child)?.get("val").unwrap_or("true"))
    }
}

impl<'a> Element<'a> for Node<'a, 'a> {
    fn name(&self) -> &'a str {
        self.tag_name().name()
    }

    fn get(&self, attribute: &str) -> Option<&'a str> {
        self.attributes().find(|other| other.name() == attribute).map(|found| found.value())
    }

    fn all(&self, name: &str) -> impl Iterator<Item = Self> {
        self.children().filter(move |child| child.name() == name)
    }

    fn find(&self, name: &str) -> Option<Self> {
        self.descendants().find(|node| node.name() == name)
    }
}

pub fn is_on(value: Option<&str>) -> bool {
    matches!(value, Some("true" | "1" | "on"))
}
