//! Extracts the visible text of a PDF file (ISO 32000-1, section 9).
//!
//! `hayro-syntax` reads, decrypts and repairs the file. Its interpreter would add font rasterizers and color
//! management to the build, so `content` interprets the operators itself.
//!
//! ```text
//! content, font   the glyphs, rules and images of a page
//! image           one picture of a scanned page
//! lines           the lines, with exponents and struck text
//! direction       the order of Arabic and Hebrew
//! cell, tables    rows and columns
//! layout          paragraphs and headings, from all pages
//! ```

mod cell;
mod content;
mod direction;
mod font;
mod geometry;
mod image;
mod layout;
mod lines;
mod tables;

use anyhow::{anyhow, bail, ensure};
use hayro_syntax::object::{Array, Dict, Name, Object};
use hayro_syntax::page::Page;
use hayro_syntax::{LoadPdfError, Pdf};

use self::content::Interpreter;
use self::geometry::Matrix;
use self::image::PageImage;
use self::layout::PageLayout;
use self::lines::PageContent;
use super::ocr;
use super::symbols::UNKNOWN;
use crate::Document;

/// A scan can have text in its margins, and a stamp with up to this many letters.
const STAMP_LETTERS_MAX: usize = 60;
/// The flags of annotations that no screen shows, and of fields for passwords.
const HIDDEN: u32 = 2 | 32;
const PASSWORD: u32 = 1 << 13;

pub fn parse(bytes: Vec<u8>) -> anyhow::Result<Document> {
    let pdf = Pdf::new(bytes).map_err(|error| match error {
        LoadPdfError::Decryption(_) => anyhow!("the PDF file is encrypted"),
        LoadPdfError::Invalid => anyhow!("the PDF file is damaged"),
    })?;
    let catalog: Dict = pdf.xref().get(pdf.xref().root_id()).unwrap_or_default();
    let mut interpreter = Interpreter::new(&catalog);
    let mut pages = Vec::new();
    let mut open_columns = Vec::new();
    let mut problems: Vec<(String, Vec<String>)> = Vec::new();
    for (page, number) in pdf.pages().iter().zip(1..) {
        let (mut content, graphics) = interpreter.read_page(page);
        let letters = content.count(char::is_alphanumeric);
        let unknown = content.count(|character| character == UNKNOWN);
        let lacks_meaning = unknown > letters && (letters == 0 || unknown > STAMP_LETTERS_MAX);
        let has_layer = content.glyphs.iter().any(|glyph| glyph.is_invisible);
        add_form_values(page, &mut content);
        let area = page.intersected_crop_box();
        let mut layout = PageLayout::new(content, area.y0 as f32..area.y1 as f32, &mut open_columns);
        let is_stamped = graphics.covers_page && !has_layer && layout.body_letters() <= STAMP_LETTERS_MAX;
        let is_scan = (letters == 0 || is_stamped) && !graphics.images.is_empty();
        let result = if is_scan {
            recognize(page, graphics.images).map(|text| layout.add_recognized(text))
        } else if lacks_meaning || letters == 0 && graphics.has_curves {
            Err(anyhow!("only shapes without characters, convert them to images for OCR"))
        } else {
            Ok(())
        };
        if let Err(problem) = result.map_err(|error| error.to_string()) {
            match problems.iter_mut().find(|(known, _)| *known == problem) {
                Some((_, numbers)) => numbers.push(number.to_string()),
                None => problems.push((problem, vec![number.to_string()])),
            }
        }
        pages.push(layout);
    }
    let warnings =
        problems.into_iter().map(|(problem, numbers)| format!("page {}: {problem}", numbers.join(", ")));
    let warnings: Vec<String> = warnings.collect();
    let text = layout::to_markdown(pages);
    if !text.contains(char::is_alphanumeric) {
        bail!(
            "the PDF file contains no text{}",
            warnings.iter().map(|warning| format!("; {warning}")).collect::<String>()
        );
    }
    let metadata = pdf.metadata();
    let [title, author] =
        [&metadata.title, &metadata.author].map(|text| decode_text(text.as_deref().unwrap_or_default()));
    let is_placeholder = |text: &str| {
        ["untitled", "(anonymous)", "anonymous"].iter().any(|word| text.eq_ignore_ascii_case(word))
    };
    let [title, author] = [&title, &author].map(|text| if is_placeholder(text) { "" } else { text });
    let date =
        metadata.creation_date.map(|date| format!("{:04}-{:02}-{:02}", date.year, date.month, date.day));
    let mut document = Document { warnings, ..Document::from_markdown(title, text) };
    document.set_source(author, &date.unwrap_or_default());
    Ok(document)
}

/// A text in Unicode starts with a byte order mark, which overrides the other encoding.
fn decode_text(bytes: &[u8]) -> String {
    encoding_rs::WINDOWS_1252.decode(bytes).0.trim_end_matches('\0').to_owned()
}

/// Adds the filled fields, and the texts that someone has typed onto the page.
fn add_form_values(page: &Page, content: &mut PageContent) {
    for annotation in page.raw().get::<Array>("Annots").iter().flat_map(Array::iter::<Dict>) {
        let parents = || std::iter::successors(Some(annotation.clone()), |field| field.get("Parent")).take(8);
        let inherited = |key| parents().find_map(|field| field.get::<Object>(key));
        let flags = parents().find_map(|field| field.get::<u32>("Ff")).unwrap_or(0);
        let value = match annotation.get::<Name>("Subtype").as_ref().map(Name::as_str) {
            _ if annotation.get::<u32>("F").unwrap_or(0) & HIDDEN != 0 => continue,
            Some("FreeText") => annotation.get("Contents"),
            Some("Widget") if flags & PASSWORD == 0 => annotation.get("AS").or_else(|| inherited("V")),
            _ => continue,
        };
        let text = |value: Object| value.into_string().map(|text| decode_text(&text)).unwrap_or_default();
        let value = match value {
            Some(Object::Name(state)) => if state.as_str() == "Off" { "☐" } else { "☒" }.to_owned(),
            Some(Object::Array(choices)) => choices.iter().map(text).collect::<Vec<_>>().join(", "),
            // A list can show another text than its value.
            Some(value) => {
                let value = text(value);
                let options = inherited("Opt").and_then(Object::into_array);
                let mut pairs = options
                    .iter()
                    .flat_map(Array::iter::<Object>)
                    .filter_map(Object::into_array)
                    .map(|pair| pair.iter().map(text).collect::<Vec<_>>());
                pairs
                    .find(|pair| pair.first() == Some(&value))
                    .and_then(|mut pair| pair.pop())
                    .unwrap_or(value)
            }
            None => continue,
        };
        if let Some([a, b, c, d]) = annotation.get::<[f32; 4]>("Rect").filter(|_| !value.trim().is_empty()) {
            content.insert_value(
                &value.replace(char::is_control, " "),
                [a.min(c), b.min(d), a.max(c), b.max(d)],
            );
        }
    }
}

fn recognize(page: &Page, images: Vec<PageImage>) -> anyhow::Result<String> {
    ensure!(ocr::has_ocr(), "only an image, {}", ocr::OCR_REMEDY);
    let degrees = page.raw().get::<f32>("Rotate").unwrap_or(0.0);
    let (sine, cosine) = degrees.to_radians().sin_cos();
    let [sine, cosine] = [sine, cosine].map(f32::round);
    ocr::read(&image::draw(images, Matrix([cosine, -sine, sine, cosine, 0.0, 0.0]))?)
}
