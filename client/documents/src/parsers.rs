//! Selects and runs the parser of a file.

mod archive;
mod color;
mod css;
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
mod picture;
mod pptx;
mod reading_order;
mod sheet;
mod symbols;
mod table;
#[cfg(test)]
mod tests;
mod xls;

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use flotilla_formats::text::{self, Encoding};
use serde::{Deserialize, Serialize};

pub use self::ocr::{OCR_REMEDY, has_ocr};
pub use self::picture::PixelShape;
use crate::Document;

/// Rises whenever a parser returns a better text, so that `flotilla ingest` reads the stored files again.
pub const PARSER_VERSION: u32 = 2;

/// Files with data or settings are not in this list, because they often contain secrets.
const CODE_EXTENSIONS: &str = "\
    bash c cc cjs clj cpp cs css cu cxx dart el erl ex exs go groovy h hpp hs java jl js jsx kt lua m mjs ml php \
    pl pm proto ps1 py r rb rs scala scss sh sql svelte swift ts tsx vue zig";

/// The type of a file. The field `type` of its records contains this name in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "most variants are the usual extensions")]
pub enum Format {
    /// It remains unchanged, so positions refer to the file.
    Text,
    /// Source code, which also remains unchanged.
    Code,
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
    /// PNG, JPEG, WebP and TIFF.
    Image,
    /// Not the type of a file: see [`pixels`](crate::process::pixels).
    Pixels(PixelShape),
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
            "png" | "jpg" | "jpeg" | "tif" | "tiff" | "webp" => Some(Format::Image),
            "txt" | "text" | "rst" | "adoc" | "org" | "tex" => Some(Format::Text),
            other if CODE_EXTENSIONS.split(' ').any(|known| known == other) => Some(Format::Code),
            // A program can have such a name without an extension.
            _ if !path.contains('.') && extension != "mbox" || extension == "code" => None,
            _ => serde_json::from_value(extension.into()).ok(),
        }
    }

    /// `encoding` applies to the texts that are not Unicode and declare no other one.
    pub(crate) fn parse(
        self,
        bytes: Vec<u8>,
        encoding: Option<&'static Encoding>,
    ) -> anyhow::Result<Document> {
        let mut decoder = Decoder { encoding, ..Decoder::default() };
        let mut document = self.parse_nested(bytes, &mut decoder, 0)?;
        document.set_field("type", serde_json::to_value(self)?);
        Ok(Document { guessed_encodings: decoder.guessed, ..document })
    }

    /// `depth` is the number of mails that contain the file.
    fn parse_nested(self, bytes: Vec<u8>, decoder: &mut Decoder, depth: usize) -> anyhow::Result<Document> {
        let plain = |text| Ok(Document { text, ..Document::default() });
        let document = match self {
            Format::Text | Format::Code => return plain(decoder.decode(&bytes, None)?),
            Format::Pixels(shape) => return picture::pixels(&bytes, shape),
            Format::Image if depth == 0 && picture::is_supported(&bytes) => return picture::parse(&bytes),
            Format::Image => return plain(ocr::read(&bytes)?),
            Format::Pdf => return pdf::parse(bytes),
            Format::Markdown => return markdown::parse(&decoder.decode(&bytes, None)?),
            Format::Html => Ok(html::parse(&decoder.decode(&bytes, archive::declared_encoding(&bytes))?)),
            Format::Docx => docx::parse(&bytes),
            Format::Pptx => pptx::parse(&bytes),
            Format::Xlsx => sheet::parse_xlsx(&bytes),
            Format::Xls => xls::parse(&bytes),
            Format::Odt | Format::Ods | Format::Odp => open_document::parse(&bytes),
            Format::Epub => epub::parse(&bytes),
            Format::Ipynb => markdown::parse_notebook(&decoder.decode(&bytes, None)?),
            Format::Eml => mail::parse(&bytes, decoder, depth),
            Format::Mbox => mail::parse_mailbox(&bytes, decoder, depth),
        };
        document.with_context(|| {
            format!("the {} file is damaged or encrypted", format!("{self:?}").to_uppercase())
        })
    }
}

/// Decodes the texts of one file.
#[derive(Default)]
struct Decoder {
    encoding: Option<&'static Encoding>,
    guessed: BTreeSet<String>,
}

impl Decoder {
    fn decode(&mut self, bytes: &[u8], declared: Option<&'static Encoding>) -> anyhow::Result<String> {
        let (text, guess) = match text::decode(bytes, declared.or(self.encoding)) {
            (_, Some(_)) if declared.and(self.encoding).is_some() => text::decode(bytes, self.encoding),
            decoded => decoded,
        };
        ensure!(!text.contains('\0'), "the file contains binary data; for UTF-16, use --encoding utf-16");
        self.guessed.extend(guess.map(|encoding| encoding.name().to_owned()));
        Ok(text)
    }
}
