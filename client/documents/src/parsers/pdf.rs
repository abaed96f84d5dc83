//! Extracts the text of a PDF file (ISO 32000-1, section 9).
//!
//! `hayro-syntax` reads, decrypts and repairs the file. Its interpreter would add font rasterizers, color
//! management and image codecs to the build, so `content` interprets the text operators itself.

mod content;
mod font;
mod layout;

use anyhow::{anyhow, ensure};
use hayro_syntax::{LoadPdfError, Pdf};

use self::content::Interpreter;
use crate::Document;

pub fn parse(bytes: Vec<u8>) -> anyhow::Result<Document> {
    let pdf = Pdf::new(bytes).map_err(|error| match error {
        LoadPdfError::Decryption(_) => anyhow!("the PDF file is encrypted"),
        LoadPdfError::Invalid => anyhow!("the PDF file is damaged"),
    })?;
    let mut interpreter = Interpreter::default();
    let pages: Vec<_> = pdf.pages().iter().map(|page| interpreter.read_page(page)).collect();
    let text = layout::to_markdown(&pages);
    ensure!(text.contains(char::is_alphanumeric), "the PDF file contains no text; a scan needs OCR first");
    // A title in Unicode starts with a byte order mark, which overrides this encoding.
    let (title, ..) = encoding_rs::WINDOWS_1252.decode(pdf.metadata().title.as_deref().unwrap_or_default());
    let is_placeholder = ["untitled", "(anonymous)"].iter().any(|word| title.eq_ignore_ascii_case(word));
    Ok(Document::from_markdown(if is_placeholder { "" } else { title.trim_end_matches('\0') }, text))
}
