//! Derives words, lines, paragraphs and headings from the positions of glyphs. It keeps the order of the
//! file, which is usually the reading order, also with several columns.

use std::collections::BTreeMap;

use crate::parsers::markdown_writer::{Gap, MarkdownWriter};

/// The smallest distances that separate words, lines and paragraphs, relative to the font size.
const WORD_DISTANCE: f32 = 0.14;
const LINE_DISTANCE: f32 = 0.6;
const PARAGRAPH_DISTANCE: f32 = 1.4;
/// The smallest font sizes of the levels of headings, relative to that of the body.
const HEADING_SIZES: [f32; 3] = [1.55, 1.3, 1.15];
const HEADING_BYTES_MAX: usize = 200;
/// The break after a shorter line is probably intended, as in a list or in source code.
const FULL_LINE_BYTES: usize = 60;

/// The position of a glyph, in points along and across its line.
#[derive(Clone, Copy, Default)]
pub struct Placement {
    pub start: f32,
    pub end: f32,
    pub baseline: f32,
    pub size: f32,
}

pub struct TextLine {
    text: String,
    baseline: f32,
    /// The sum of the font sizes of all bytes.
    size_sum: f32,
}

impl TextLine {
    fn size(&self) -> f32 {
        self.size_sum / self.text.len() as f32
    }

    fn push(&mut self, text: &str, size: f32) {
        self.text.push_str(text);
        self.size_sum += size * text.len() as f32;
    }

    fn continues_in(&self, next: &TextLine) -> bool {
        let distance = (self.baseline - next.baseline).abs() / self.size();
        // With double spacing, only the text shows that a sentence continues.
        let is_in_sentence = self.text.len() >= FULL_LINE_BYTES && next.text.starts_with(char::is_lowercase);
        let distance_max = PARAGRAPH_DISTANCE * if is_in_sentence { 2.0 } else { 1.0 };
        distance < distance_max && (0.88..1.13).contains(&(self.size() / next.size()))
    }
}

#[derive(Default)]
pub struct PageLayout {
    pub lines: Vec<TextLine>,
    previous: Placement,
}

impl PageLayout {
    pub fn add(&mut self, text: &str, glyph: Placement) {
        let size = glyph.size.max(self.previous.size);
        match self.lines.last_mut() {
            Some(line) if (glyph.baseline - self.previous.baseline).abs() <= LINE_DISTANCE * size => {
                if !(-size..=WORD_DISTANCE * size).contains(&(glyph.start - self.previous.end)) {
                    line.push(" ", glyph.size);
                }
                line.push(text, glyph.size);
            }
            _ if text.trim().is_empty() => return,
            _ => {
                let size_sum = glyph.size * text.len() as f32;
                self.lines.push(TextLine { text: text.to_owned(), baseline: glyph.baseline, size_sum });
            }
        }
        self.previous = glyph;
    }
}

pub fn to_markdown(pages: &[Vec<TextLine>]) -> String {
    let body_size = body_size(pages);
    let mut writer = MarkdownWriter::default();
    for page in pages {
        for paragraph in page.chunk_by(TextLine::continues_in) {
            if let Some(level) = heading_level(paragraph, body_size) {
                writer.start_heading(level);
            }
            write_paragraph(paragraph, &mut writer);
        }
        writer.end_page();
    }
    writer.into_text()
}

/// Returns the font size with the most text.
fn body_size(pages: &[Vec<TextLine>]) -> f32 {
    let mut bytes_by_size = BTreeMap::<u32, usize>::new();
    for line in pages.iter().flatten() {
        *bytes_by_size.entry(line.size().round() as u32).or_default() += line.text.len();
    }
    bytes_by_size.into_iter().max_by_key(|(_, bytes)| *bytes).map_or(0.0, |(size, _)| size as f32)
}

fn heading_level(paragraph: &[TextLine], body_size: f32) -> Option<usize> {
    let first = paragraph.first()?;
    let index = HEADING_SIZES.iter().position(|ratio| first.size() >= ratio * body_size)?;
    let bytes: usize = paragraph.iter().map(|line| line.text.len()).sum();
    (bytes <= HEADING_BYTES_MAX && first.text.contains(char::is_alphabetic)).then_some(index + 1)
}

fn write_paragraph(lines: &[TextLine], writer: &mut MarkdownWriter) {
    for (index, line) in lines.iter().enumerate() {
        // Each dot of a table of contents would cost the model one token.
        let text = match line.text.split_once(". . . . .").or_else(|| line.text.split_once(".....")) {
            Some((title, page)) => format!("{title} {}", page.trim_start_matches(['.', ' '])),
            None => line.text.clone(),
        };
        let continues = lines.get(index + 1).is_some_and(|next| next.text.starts_with(char::is_lowercase));
        match text.trim_end().strip_suffix('-') {
            Some(start) if continues && start.ends_with(char::is_lowercase) => writer.words(start),
            // Chinese and Japanese lines also break within words.
            _ if text.len() >= FULL_LINE_BYTES && text.ends_with(|last| matches!(last, 'ぁ'..='鿿')) => {
                writer.words(&text);
            }
            _ => {
                writer.words(&text);
                writer.gap(if text.len() < FULL_LINE_BYTES { Gap::Line } else { Gap::Space });
            }
        }
    }
    writer.end(Gap::Paragraph);
}
