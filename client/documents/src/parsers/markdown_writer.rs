//! Builds the text of a document from the events of a parser.

/// The separator before the next word. Of several adjacent ones, only the largest counts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gap {
    #[default]
    None,
    Space,
    Cell,
    Line,
    Paragraph,
}

/// Writes gaps and markers only before words, so empty elements leave no trace.
#[derive(Default)]
pub struct MarkdownWriter {
    text: String,
    gap: Gap,
    marker: &'static str,
    /// A heading or the cell of a table must remain on one line.
    is_single_line: bool,
    is_in_empty_cell: bool,
    /// Number of empty cells before the current one. Without them, it would move to another column.
    empty_cells: usize,
}

impl MarkdownWriter {
    pub fn gap(&mut self, gap: Gap) {
        self.gap = self.gap.max(if self.is_single_line { gap.min(Gap::Space) } else { gap });
    }

    /// Ends a heading, an item or a row.
    pub fn end(&mut self, gap: Gap) {
        self.is_single_line = false;
        self.is_in_empty_cell = false;
        self.empty_cells = 0;
        self.marker = "";
        self.gap(gap);
    }

    /// Levels start at 1.
    pub fn start_heading(&mut self, level: usize) {
        self.end(Gap::Paragraph);
        self.marker = &"###### "[6 - level.clamp(1, 6)..];
        self.is_single_line = true;
    }

    pub fn start_item(&mut self) {
        self.gap(Gap::Line);
        if !self.is_single_line {
            self.marker = "- ";
        }
    }

    pub fn start_cell(&mut self) {
        let empty_cells = self.empty_cells + usize::from(self.is_in_empty_cell);
        self.end(Gap::Cell);
        self.empty_cells = empty_cells;
        self.is_in_empty_cell = true;
        self.is_single_line = true;
    }

    /// Appends a text, and collapses its white space.
    pub fn words(&mut self, text: &str) {
        for (index, word) in text.split(char::is_whitespace).enumerate() {
            if index > 0 {
                self.gap(Gap::Space);
            }
            if word.is_empty() {
                continue;
            }
            self.write_gap();
            let starts_line = self.text.is_empty() || self.text.ends_with('\n');
            // Otherwise the line would be a heading or a fence.
            if starts_line && ["#", "```", "~~~"].iter().any(|sign| word.starts_with(sign)) {
                self.text.push('\\');
            }
            self.text.push_str(word);
        }
    }

    pub fn code(&mut self, code: &str) {
        if !code.trim().is_empty() {
            self.end(Gap::Paragraph);
            self.write_gap();
            self.text.extend(["```\n", code.trim_start_matches('\n').trim_end(), "\n```"]);
            self.gap(Gap::Paragraph);
        }
    }

    pub fn end_page(&mut self) {
        self.text.push_str("\n\x0c");
        self.end(Gap::Paragraph);
    }

    pub fn into_text(self) -> String {
        self.text
    }

    fn write_gap(&mut self) {
        let gap = std::mem::take(&mut self.gap);
        if !self.text.is_empty() {
            self.text.push_str(match gap {
                Gap::None => "",
                Gap::Space => " ",
                Gap::Cell => " | ",
                Gap::Line => "\n",
                Gap::Paragraph => "\n\n",
            });
        }
        self.is_in_empty_cell = false;
        self.text.extend(std::iter::repeat_n("| ", std::mem::take(&mut self.empty_cells)));
        self.text.push_str(std::mem::take(&mut self.marker));
    }
}
