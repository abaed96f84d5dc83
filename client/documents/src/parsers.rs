//! Selects and runs the parser of a file.

mod docx;
mod html;
mod markdown_writer;
mod pdf;

use anyhow::{Context as _, ensure};
use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};
use serde::{Deserialize, Serialize};

use crate::Document;

/// Files with data or settings are not in this list, because they often contain secrets.
const TEXT_EXTENSIONS: &str = "txt text rst adoc org tex \
    bash c cc cjs clj cpp cs css cu cxx dart el erl ex exs go groovy h hpp hs java jl js jsx kt lua m mjs ml php \
    pl pm proto ps1 py r rb rs scala scss sh sql svelte swift ts tsx vue zig";

/// The type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum Format {
    /// Plain text and source code. They remain unchanged, so positions refer to the file.
    Text,
    /// Like `Text`, with a title.
    Markdown,
    /// Also XHTML.
    Html,
    /// Only the text layer.
    Pdf,
    /// The body and the notes of a Word document.
    Docx,
}

impl Format {
    /// Returns the format for the extension of a path, or `None` if no parser supports it.
    pub fn of(path: &str) -> Option<Format> {
        match path.rsplit(['.', '/']).next()?.to_ascii_lowercase().as_str() {
            "md" | "markdown" | "mdx" | "readme" => Some(Format::Markdown),
            "html" | "htm" | "xhtml" => Some(Format::Html),
            "pdf" => Some(Format::Pdf),
            "docx" => Some(Format::Docx),
            other => TEXT_EXTENSIONS.split(' ').any(|known| known == other).then_some(Format::Text),
        }
    }

    pub(crate) fn parse(self, bytes: Vec<u8>) -> anyhow::Result<Document> {
        match self {
            Format::Text => Ok(Document { title: String::new(), text: decode(&bytes, None)? }),
            Format::Markdown => Ok(Document::from_markdown("", decode(&bytes, None)?)),
            Format::Html => Ok(html::parse(&decode(&bytes, html::declared_encoding(&bytes))?)),
            Format::Pdf => pdf::parse(bytes),
            Format::Docx => docx::parse(&bytes).context("the DOCX file is damaged or encrypted"),
        }
    }
}

/// A byte order mark overrides the other encodings.
fn decode(bytes: &[u8], declared: Option<&'static Encoding>) -> anyhow::Result<String> {
    let mut valid = 0;
    let mut invalid = 0;
    for chunk in bytes.utf8_chunks() {
        valid += chunk.valid().len() - chunk.valid().chars().count();
        invalid += chunk.invalid().len();
    }
    // A few damaged bytes must not change all other characters.
    let encoding = if valid >= 2 * invalid { UTF_8 } else { declared.unwrap_or(WINDOWS_1252) };
    let (text, ..) = encoding.decode(bytes);
    ensure!(!text.contains('\0'), "the file contains binary data");
    Ok(text.into_owned())
}
