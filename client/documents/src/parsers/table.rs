//! Writes a table as rows of cells with ` | ` between them.
//!
//! Each row has all columns: an empty cell keeps its place, and a merged one appears in each place that it
//! covers. A long table is written in blocks, each of which starts with the headings and fits into a passage.

/// A block ends before it exceeds this estimate. Common models read 256 tokens.
const BLOCK_TOKENS: usize = 220;
const ENDPOINT_BLOCK_TOKENS: usize = 370;
/// A longer cell with a heading or a table is a section of a page.
const SECTION_BYTES_MIN: usize = 640;
/// A longer merged cell appears only once.
const REPEATED_BYTES_MAX: usize = 120;
const SPAN_MAX: usize = 1_000;
const HEADING_ROWS_MAX: usize = 4;

/// The number of columns and of rows that a cell covers.
#[derive(Clone, Copy, smart_default::SmartDefault)]
pub struct Span {
    #[default(1)]
    pub columns: usize,
    #[default(1)]
    pub rows: usize,
}

#[derive(Default)]
pub struct Table {
    /// The text before the first cell.
    caption: String,
    /// Cells contain Markdown. Places that other cells cover are missing.
    rows: Vec<Vec<(String, Span)>>,
}

impl Table {
    pub fn start_row(&mut self) {
        self.rows.push(Vec::new());
    }

    pub fn start_cell(&mut self, Span { columns, rows }: Span) {
        if self.rows.is_empty() {
            self.start_row();
        }
        let span = Span { columns: columns.clamp(1, SPAN_MAX), rows: rows.max(1) };
        self.rows.last_mut().into_iter().for_each(|row| row.push((String::new(), span)));
    }

    pub fn add_text(&mut self, text: &str) {
        let cell = self.rows.last_mut().and_then(|row| row.last_mut());
        cell.map_or(&mut self.caption, |(cell, _)| cell).push_str(text);
    }

    pub fn into_text(self) -> String {
        let cells = || self.rows.iter().flatten().map(|(text, _)| text.as_str());
        // Web pages and mails use tables to arrange whole sections.
        let is_layout = self.rows.iter().all(|row| row.len() < 2)
            || cells()
                .any(|text| text.len() > SECTION_BYTES_MIN && (text.contains("\n#") || text.contains(" | ")))
            || cells()
                .any(|text| text.starts_with("# ") || text.starts_with("```") || text.contains("\n```"));
        let grid = (!is_layout).then(|| grid_to_text(&self.grid()));
        let blocks =
            [self.caption.as_str()].into_iter().chain(grid.as_deref()).chain(cells().filter(|_| is_layout));
        blocks.filter(|block| !block.is_empty()).collect::<Vec<_>>().join("\n\n")
    }

    fn grid(&self) -> Vec<Vec<String>> {
        let mut grid = Vec::new();
        // By column: the text of a merged cell, and the number of further rows that it covers.
        let mut covered: Vec<(String, usize)> = Vec::new();
        for cells in &self.rows {
            let mut row = Vec::new();
            let mut cells = cells.iter();
            loop {
                if let Some((text, rows @ 1..)) = covered.get_mut(row.len()) {
                    *rows -= 1;
                    row.push(text.clone());
                } else if let Some((text, span)) = cells.next() {
                    let text = flatten(text);
                    let start = row.len();
                    let copy = repeated(&text).to_owned();
                    row.push(text);
                    row.resize(start + span.columns, copy.clone());
                    covered.resize(covered.len().max(row.len()), Default::default());
                    covered[start..row.len()].fill((copy, span.rows - 1));
                } else if row.len() < covered.len() {
                    row.push(String::new());
                } else {
                    break;
                }
            }
            grid.push(row);
        }
        grid
    }
}

/// Returns the text for the further places of a merged cell.
pub fn repeated(text: &str) -> &str {
    if text.len() <= REPEATED_BYTES_MAX { text } else { "" }
}

/// Joins the lines of a cell, which can be the rows of another table.
pub fn flatten(cell: &str) -> String {
    let lines =
        cell.lines().map(|line| line.trim_start_matches("## ").trim()).filter(|line| !line.is_empty());
    let has_table = cell.contains(" | ");
    lines.collect::<Vec<_>>().join(if has_table { "; " } else { " " }).replace('|', "\\|")
}

/// Also accepts a period such as `2026/27`.
pub fn is_year(cell: &str) -> bool {
    let mut years = cell.split(['-', '–', '/']).map(str::parse::<u32>);
    matches!((years.next(), years.next(), years.next()), (Some(Ok(1900..2100)), None | Some(Ok(_)), None))
}

/// Whether a row probably names the columns.
pub fn is_heading(row: &[String]) -> bool {
    let is_name = |cell: &&String| cell.contains(char::is_alphabetic) || is_year(cell);
    let filled = row.iter().filter(|cell| !cell.is_empty());
    let names = filled.clone().filter(is_name).count();
    let has_amount = filled.clone().any(|cell| cell.contains(char::is_numeric) && !is_name(&cell));
    let has_sentence = filled.clone().any(|cell| cell.len() > REPEATED_BYTES_MAX);
    names >= 2
        && !has_amount
        && !has_sentence
        && filled.clone().any(|cell| Some(cell) != filled.clone().next())
}

/// Omits empty rows, and empty columns at the end.
pub fn grid_to_text(rows: &[Vec<String>]) -> String {
    numbered_rows_to_text(rows.iter().map(|row| (None, &row[..])))
}

/// Like [`grid_to_text`], with the number of each row of a sheet as a further column.
pub fn numbered_rows_to_text<'a>(rows: impl Iterator<Item = (Option<usize>, &'a [String])>) -> String {
    let used = |row: &[String]| row.iter().rposition(|cell| !cell.is_empty()).map_or(0, |last| last + 1);
    let rows: Vec<_> = rows.filter(|(_, row)| used(row) > 0).collect();
    let width = rows.iter().map(|(_, row)| used(row)).max().unwrap_or(0);
    // A title can precede the headings.
    let texts = |row: &'a [String]| {
        let mut texts = Vec::from_iter(row.iter().map(String::as_str).filter(|cell| !cell.is_empty()));
        texts.dedup();
        texts
    };
    let is_title = |row| match texts(row)[..] {
        [label, title] => width > 4 && label.len() + title.len() > REPEATED_BYTES_MAX / 3,
        ref others => others.len() == 1,
    };
    let first = rows.iter().position(|(_, row)| !is_title(row)).unwrap_or(0);
    // A merged or missing heading has further ones below it.
    let has_groups = |row: &[String]| {
        used(row) < width || row.windows(2).any(|pair| pair[0] == pair[1] || pair[1].is_empty())
    };
    let levels = rows[first..].iter().take_while(|(_, row)| is_heading(row)).take(HEADING_ROWS_MAX).count();
    let has_amounts = rows.get(first + levels).is_some_and(|(_, row)| !is_heading(row));
    let is_level = |level: &usize| *level == 0 || has_groups(rows[first + level - 1].1);
    let count = (0..if has_amounts { levels } else { levels.min(2) }).take_while(is_level).count();
    let mut headings = String::new();
    let mut text = String::new();
    let mut block_tokens = 0;
    for (index, (number, row)) in rows.iter().enumerate() {
        let mut line = number.map(|number| format!("row {number} | ")).unwrap_or_default();
        if index < first {
            line.push_str(&texts(row).join(" "));
        } else {
            let cells = (0..width).map(|column| row.get(column).map_or("", String::as_str));
            line.push_str(cells.collect::<Vec<_>>().join(" | ").replace("|  ", "| ").trim());
        }
        let line = format!(
            "{}{line}\n",
            if line.starts_with(['#', '`', '~']) && !line.starts_with("~~") { "\\" } else { "" }
        );
        if (first..first + count).contains(&index) {
            headings.push_str(&line);
        } else if index > first + count && is_full(block_tokens + tokens(&line), &headings) {
            text.extend(["\n", &headings]);
            block_tokens = tokens(&headings);
        }
        block_tokens += tokens(&line);
        text.push_str(&line);
    }
    text.pop();
    text
}

/// Starts each further block of a Markdown table with its headings. The separators of Unicode keep the
/// numbers of the lines.
pub fn repeat_headings(table: &mut [String]) {
    let [headings, rule, rows @ ..] = table else { return };
    let mut block_tokens = tokens(headings) + tokens(rule);
    for (index, row) in rows.iter_mut().enumerate() {
        block_tokens += tokens(row);
        if index > 0 && is_full(block_tokens, headings) {
            row.insert_str(0, &format!("\u{2029}{}\u{2028}", headings.trim()));
            block_tokens = tokens(row);
        }
    }
}

fn is_full(block_tokens: usize, headings: &str) -> bool {
    block_tokens > BLOCK_TOKENS.max(2 * tokens(headings))
}

/// Estimates the tokens of a text. An English model needs one for each letter of another script.
fn tokens(text: &str) -> usize {
    let is_same_kind = |a: &u8, b: &u8| {
        a.is_ascii_alphabetic() && b.is_ascii_alphabetic() || a.is_ascii_digit() && b.is_ascii_digit()
    };
    let runs = text.as_bytes().chunk_by(is_same_kind).map(|run| match run[0] {
        b' ' | b'\n' | b'\r' | 0x80..0xc0 => 0,
        b'0'..=b'9' => run.len().div_ceil(2),
        _ => run.len().div_ceil(6),
    });
    // For a model at an endpoint, the server has a higher estimate, but also passages of 384 tokens.
    let quarters = |character| match character {
        'a'..='z' | 'A'..='Z' => 1,
        '0'..='9' | '\u{80}'..='\u{7ff}' => 2,
        _ => 4,
    };
    let words = text.split_whitespace().map(|word| word.chars().map(quarters).sum::<usize>() / 4 + 1);
    runs.sum::<usize>().max((words.sum::<usize>() * BLOCK_TOKENS).div_ceil(ENDPOINT_BLOCK_TOKENS))
}
