//! Builds the text of a document from the events of a parser.
//!
//! Formatting remains only where it changes the meaning: `10^6`, `101_2`, `~~800~~ 900`.

use std::mem::take;

use super::table::{Span, Table};

/// These raised texts are no exponents.
const RAISED_SUFFIXES: [&str; 12] = ["st", "nd", "rd", "th", "er", "re", "ème", "®", "©", "™", "°", "*"];

/// The separator before the next word. Of several adjacent ones, only the largest counts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gap {
    #[default]
    None,
    Space,
    Line,
    Paragraph,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Script {
    #[default]
    Normal,
    Raised,
    Lowered,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Style {
    pub script: Script,
    pub is_struck: bool,
}

/// Writes gaps and markers only before words, so empty elements leave no trace.
#[derive(Default)]
pub struct MarkdownWriter {
    /// Within a table, only the open cell.
    text: String,
    gap: Gap,
    marker: String,
    is_in_heading: bool,
    /// The style of the last word, and the offset at which it has started.
    style: Style,
    style_start: usize,
    /// The open tables, each with the text before it.
    tables: Vec<(String, Table)>,
}

impl MarkdownWriter {
    pub fn gap(&mut self, gap: Gap) {
        self.gap = self.gap.max(if self.is_in_heading { gap.min(Gap::Space) } else { gap });
    }

    /// Ends a heading or an item.
    pub fn end(&mut self, gap: Gap) {
        self.is_in_heading = false;
        self.marker.clear();
        self.gap(gap);
    }

    /// Levels start at 1.
    pub fn start_heading(&mut self, level: usize) {
        self.end(Gap::Paragraph);
        self.marker.push_str(&"###### "[6 - level.clamp(1, 6)..]);
        self.is_in_heading = true;
    }

    pub fn heading(&mut self, level: usize, title: &str) {
        self.start_heading(level);
        self.words(title);
        self.end(Gap::Paragraph);
    }

    /// Starts an item with a label such as `-` or `5.`, or adds the number of a heading.
    pub fn start_item(&mut self, label: &str) {
        self.gap(Gap::Line);
        if !label.is_empty() && (!self.is_in_heading || label != "-") {
            self.marker.extend([label, " "]);
        }
    }

    pub fn start_table(&mut self) {
        self.end_style();
        self.end(Gap::None);
        self.tables.push((take(&mut self.text), Table::default()));
    }

    pub fn start_row(&mut self) {
        self.end_cell().into_iter().for_each(Table::start_row);
    }

    pub fn start_cell(&mut self, span: Span) {
        match self.end_cell() {
            Some(table) => table.start_cell(span),
            None => self.gap(Gap::Space),
        }
    }

    pub fn end_table(&mut self) {
        self.end_cell();
        if let Some((before, table)) = self.tables.pop() {
            self.text = before;
            self.block(&table.into_text());
        }
    }

    fn end_cell(&mut self) -> Option<&mut Table> {
        self.end_style();
        self.end(Gap::None);
        let (_, table) = self.tables.last_mut()?;
        table.add_text(&take(&mut self.text));
        Some(table)
    }

    /// Appends a text, and collapses its white space.
    pub fn words(&mut self, text: &str) {
        self.styled(text, Style::default());
    }

    pub fn styled(&mut self, text: &str, style: Style) {
        for (index, word) in text.split(char::is_whitespace).enumerate() {
            if index > 0 {
                self.gap(Gap::Space);
            }
            if word.is_empty() {
                continue;
            }
            // Otherwise `x^2` and `3` would become `x^23`.
            if (style != self.style || self.gap > Gap::Space)
                && self.end_style()
                && word.starts_with(char::is_alphanumeric)
            {
                self.gap(Gap::Space);
            }
            self.write_gap();
            if style != self.style {
                self.style = style;
                self.style_start = self.text.len();
            }
            let starts_line = self.text.is_empty() || self.text.ends_with('\n');
            // Otherwise the line would be a heading or a fence.
            if starts_line && ["#", "```", "~~~"].iter().any(|sign| word.starts_with(sign)) {
                self.text.push('\\');
            }
            // Soft hyphens are invisible within a line.
            self.text.extend(word.split('\u{ad}'));
        }
    }

    /// Adds the notation for the style of the last words. Returns whether it ends with an exponent or an
    /// index.
    fn end_style(&mut self) -> bool {
        let style = take(&mut self.style);
        if style == Style::default() {
            return false;
        }
        let mut words = self.text.split_off(self.style_start);
        // A raised number, a slash and a lowered number are a fraction.
        let before_slash = self.text.strip_suffix(['/', '⁄']).unwrap_or_default();
        if style.script == Script::Lowered
            && let Some(start) = before_slash.trim_end_matches(char::is_numeric).strip_suffix('^')
        {
            self.text = format!("{start} {}/{words}", &before_slash[start.len() + 1..]);
            return true;
        }
        let sign = match style.script {
            // A note mark has its own notation.
            Script::Raised if !RAISED_SUFFIXES.contains(&words.as_str()) && !words.starts_with('[') => "^",
            // Searches contain `H2O`.
            Script::Lowered if self.text.ends_with(char::is_numeric) => "_",
            _ => "",
        };
        if !sign.is_empty() {
            words = format!("{sign}{}", grouped(&words));
        }
        let stroke = if style.is_struck { "~~" } else { "" };
        self.text.extend([stroke, &words, stroke]);
        !sign.is_empty()
    }

    pub fn code(&mut self, code: &str) {
        if !code.trim().is_empty() {
            self.block(&format!("```\n{}\n```", code.trim_start_matches('\n').trim_end()));
        }
    }

    /// Appends finished Markdown.
    pub fn block(&mut self, markdown: &str) {
        self.end_style();
        self.end(Gap::Paragraph);
        if !markdown.trim().is_empty() {
            self.write_gap();
            self.text.push_str(markdown);
            self.gap(Gap::Paragraph);
        }
    }

    pub fn end_page(&mut self) {
        self.end_style();
        self.text.push_str("\n\x0c");
        self.end(Gap::Paragraph);
    }

    pub fn into_text(mut self) -> String {
        while !self.tables.is_empty() {
            self.end_table();
        }
        self.end_style();
        self.text
    }

    fn write_gap(&mut self) {
        let gap = take(&mut self.gap);
        if !self.text.is_empty() {
            self.text.push_str(match gap {
                Gap::None => "",
                Gap::Space => " ",
                Gap::Line => "\n",
                Gap::Paragraph => "\n\n",
            });
        }
        self.text.push_str(&self.marker);
        self.marker.clear();
    }
}

/// Adds parentheses unless the text is one number or one word.
pub fn grouped(text: &str) -> String {
    let text = text.trim();
    let unsigned = text.trim_start_matches(['-', '−', '+']);
    let is_number = unsigned.chars().all(|character| character.is_numeric() || character == '.');
    let is_enclosed = text.starts_with('(') && text.find(')') == Some(text.len() - 1);
    if is_number || is_enclosed || unsigned.chars().all(char::is_alphabetic) {
        text.to_owned()
    } else {
        format!("({text})")
    }
}
