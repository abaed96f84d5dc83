//! Selects and runs the parser of a file.

mod archive;
mod docx;
mod epub;
mod equation;
mod html;
mod mail;
mod markdown;
mod markdown_writer;
mod number_format;
mod ocr;
mod open_document;
mod pdf;
mod pptx;
mod sheet;
mod symbols;
mod table;
#[cfg(test)]
mod tests;
mod xls;

use anyhow::{Context as _, ensure};
use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, UTF_8};
use serde::{Deserialize, Serialize};

use self::html::StyleSheet;
pub use self::ocr::{OCR_REMEDY, has_ocr};
use crate::Document;

/// Rises whenever a parser returns a better text, so that `flotilla ingest` reads the stored files again.
pub const PARSER_VERSION: u32 = 1;

/// Files with data or settings are not in this list, because they often contain secrets.
const TEXT_EXTENSIONS: &str = "txt text rst adoc org tex \
    bash c cc cjs clj cpp cs css cu cxx dart el erl ex exs go groovy h hpp hs java jl js jsx kt lua m mjs ml php \
    pl pm proto ps1 py r rb rs scala scss sh sql svelte swift ts tsx vue zig";

/// The type of a file. The field `type` of its records contains this name in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "most variants are the usual extensions")]
pub enum Format {
    /// Plain text and source code. They remain unchanged, so positions refer to the file.
    Text,
    Markdown,
    /// Also XHTML.
    Html,
    Pdf,
    Docx,
    Pptx,
    Xlsx,
    Xls,
    Odt,
    Ods,
    Odp,
    Epub,
    Ipynb,
    Eml,
    Mbox,
    /// PNG, JPEG and TIFF.
    Image,
}

impl Format {
    /// Returns the format for the extension of a path, or `None` if no parser supports it.
    pub fn of(path: &str) -> Option<Format> {
        let extension = path.rsplit(['.', '/']).next()?.to_ascii_lowercase();
        match extension.as_str() {
            "md" | "mdx" | "readme" => Some(Format::Markdown),
            "htm" | "xhtml" => Some(Format::Html),
            "docm" => Some(Format::Docx),
            "xlsm" => Some(Format::Xlsx),
            "pptm" => Some(Format::Pptx),
            "png" | "jpg" | "jpeg" | "tif" | "tiff" => Some(Format::Image),
            other if TEXT_EXTENSIONS.split(' ').any(|known| known == other) => Some(Format::Text),
            // A program can have such a name without an extension.
            _ if !path.contains('.') && extension != "mbox" => None,
            _ => serde_json::from_value(extension.into()).ok(),
        }
    }

    pub(crate) fn parse(self, bytes: Vec<u8>) -> anyhow::Result<Document> {
        let mut document = self.parse_nested(bytes, 0)?;
        document.set_field("type", serde_json::to_value(self)?);
        Ok(document)
    }

    /// `depth` is the number of mails that contain the file.
    fn parse_nested(self, bytes: Vec<u8>, depth: usize) -> anyhow::Result<Document> {
        let plain = |text| Ok(Document { text, ..Document::default() });
        let document = match self {
            Format::Text => return plain(decode(&bytes, None)?),
            Format::Image => return plain(ocr::read(&bytes)?),
            Format::Pdf => return pdf::parse(bytes),
            Format::Markdown => Ok(markdown::parse(&decode(&bytes, None)?)),
            Format::Html => {
                Ok(html::parse(&decode(&bytes, html::declared_encoding(&bytes))?, StyleSheet::default()))
            }
            Format::Docx => docx::parse(&bytes),
            Format::Pptx => pptx::parse(&bytes),
            Format::Xlsx => sheet::parse_xlsx(&bytes),
            Format::Xls => xls::parse(&bytes),
            Format::Odt | Format::Ods | Format::Odp => open_document::parse(&bytes),
            Format::Epub => epub::parse(&bytes),
            Format::Ipynb => markdown::parse_notebook(&decode(&bytes, None)?),
            Format::Eml => mail::parse(&bytes, depth),
            Format::Mbox => mail::parse_mailbox(&bytes, depth),
        };
        document.with_context(|| {
            format!("the {} file is damaged or encrypted", format!("{self:?}").to_uppercase())
        })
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
    let encoding = if valid >= 2 * invalid && (invalid <= 2 || valid >= 10 * invalid) {
        UTF_8
    } else {
        declared.unwrap_or_else(|| detect(bytes))
    };
    let (text, ..) = encoding.decode(bytes);
    ensure!(!text.contains('\0'), "the file contains binary data");
    Ok(text.into_owned())
}

fn detect(bytes: &[u8]) -> &'static Encoding {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(bytes, true);
    detector.guess(None, Utf8Detection::Deny)
}
