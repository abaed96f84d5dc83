//! Joins the lines of all pages to paragraphs and headings, and omits the lines that only guide a reader:
//! running headers, page numbers, and the entries of tables of contents and of indexes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use super::geometry::Interval;
use super::lines::{PageContent, Segment};
use super::tables;
use crate::parsers::markdown_writer::{Gap, MarkdownWriter};
use crate::parsers::table::{flatten, grid_to_text, is_heading};

/// The smallest distance that separates paragraphs, relative to the font size.
const PARAGRAPH_DISTANCE: f32 = 1.4;
/// The smallest font sizes of the levels of headings, relative to that of the body.
const HEADING_SIZES: [f32; 3] = [1.55, 1.3, 1.15];
const HEADING_BYTES_MAX: usize = 200;
/// The break after a shorter line is probably intended, as in a list or in source code.
const FULL_LINE_BYTES: usize = 60;
/// A running header is within this share of the height from an edge, and on at least this many pages.
const MARGIN: f32 = 0.12;
const RUNNING_PAGES_MIN: usize = 3;
/// These words usually keep their hyphen.
const COMPOUND_STARTS: [&str; 14] = [
    "well", "self", "non", "half", "full", "high", "low", "long", "short", "third", "cross", "read", "built",
    "so",
];
/// Before these words, a hyphen replaces the end of a compound.
const CONJUNCTIONS: [&str; 7] = ["and", "or", "und", "oder", "bzw", "och", "og"];
const INDEX_TITLES: [&str; 6] =
    ["index", "indice", "índice", "register", "stichwortverzeichnis", "указатель"];

enum Block {
    Line(Segment),
    /// By row and column: the lines of a cell.
    Table(Vec<Vec<Vec<Segment>>>),
    /// The Markdown from an image.
    Recognized(String),
}

pub struct PageLayout {
    blocks: Vec<Block>,
    /// The baselines outside of the margins.
    body: Range<f32>,
}

impl PageLayout {
    pub fn new(
        mut content: PageContent,
        heights: Range<f32>,
        open_columns: &mut Vec<Interval>,
    ) -> PageLayout {
        let segments = content.segments();
        // By segment: whether it is in a table, and the table that starts with it.
        let mut is_in_table = vec![false; segments.len()];
        let mut starts = HashMap::new();
        for table in tables::find(&content, &segments, open_columns) {
            let members = || table.iter().flatten().flatten().copied();
            // The entries of a table of contents are lines.
            let is_entry = |row: &Vec<Vec<usize>>| {
                let texts = Vec::from_iter(row.iter().flatten().map(|index| segments[*index].text.as_str()));
                without_leader(&texts.join(" ")).is_some_and(|(_, page)| page.parse::<u16>().is_ok())
            };
            if 3 * table.iter().filter(|row| is_entry(row)).count() < table.len() {
                members().for_each(|index| is_in_table[index] = true);
                let lines = |cell: &Vec<usize>| cell.iter().map(|index| segments[*index].clone()).collect();
                let cells = table.iter().map(|row| row.iter().map(lines).collect());
                starts.insert(members().min(), Block::Table(cells.collect()));
            }
        }
        let mut blocks = Vec::new();
        let is_same_line =
            |a: &usize, b: &usize| !segments[*b].starts_line && !is_in_table[*a] && !is_in_table[*b];
        for indexes in Vec::from_iter(0..segments.len()).chunk_by(is_same_line) {
            let line = &segments[indexes[0]..][..indexes.len()];
            if is_in_table[indexes[0]] {
                blocks.extend(starts.remove(&Some(indexes[0])));
            } else {
                let texts: Vec<&str> = line.iter().map(|segment| segment.text.as_str()).collect();
                let longest = line.iter().max_by_key(|segment| segment.text.len()).unwrap_or(&line[0]);
                blocks.push(Block::Line(Segment { text: texts.join(" "), ..*longest }));
            }
        }
        let margin = MARGIN * (heights.end - heights.start);
        PageLayout { blocks, body: heights.start + margin..heights.end - margin }
    }

    /// Returns the number of letters outside of the margins.
    pub fn body_letters(&self) -> usize {
        let lines = self.all_lines().filter(|line| self.body.contains(&line.baseline));
        lines.map(|line| line.text.matches(char::is_alphanumeric).count()).sum()
    }

    /// Includes those of the tables.
    fn all_lines(&self) -> impl Iterator<Item = &Segment> {
        let tables = self
            .blocks
            .iter()
            .filter_map(|block| if let Block::Table(rows) = block { Some(rows) } else { None });
        self.lines().chain(tables.flatten().flatten().flatten())
    }

    pub fn add_recognized(&mut self, markdown: String) {
        self.blocks.push(Block::Recognized(markdown));
    }

    fn lines(&self) -> impl Iterator<Item = &Segment> + Clone {
        self.blocks.iter().filter_map(|block| if let Block::Line(line) = block { Some(line) } else { None })
    }

    fn retain_lines(&mut self, mut keeps: impl FnMut(&Segment) -> bool) {
        self.blocks.retain(|block| !matches!(block, Block::Line(line) if !keeps(line)));
    }
}

pub fn to_markdown(mut pages: Vec<PageLayout>) -> String {
    remove_running_lines(&mut pages);
    let body_size = body_size(&pages);
    remove_references(&mut pages, body_size);
    let words = Vocabulary::new(&pages);
    let mut writer = MarkdownWriter::default();
    // Those of a table at the end of the previous page.
    let mut headings: Option<Vec<String>> = None;
    for page in &pages {
        let continues =
            |a: &Block, b: &Block| matches!((a, b), (Block::Line(a), Block::Line(b)) if continues_in(a, b));
        for blocks in page.blocks.chunk_by(continues) {
            let previous = headings.take();
            match &blocks[0] {
                Block::Line(_) => {
                    let lines = blocks
                        .iter()
                        .filter_map(|block| if let Block::Line(line) = block { Some(line) } else { None });
                    let lines: Vec<&Segment> = lines.collect();
                    heading_level(&lines, body_size)
                        .into_iter()
                        .for_each(|level| writer.start_heading(level));
                    words.write_paragraph(&lines, &mut writer);
                }
                Block::Table(cells) => {
                    let mut rows: Vec<Vec<String>> = cells
                        .iter()
                        .map(|row| row.iter().map(|cell| words.cell_text(cell)).collect())
                        .collect();
                    let continued =
                        previous.filter(|previous| previous.len() == rows[0].len() && !is_heading(&rows[0]));
                    rows.splice(0..0, continued);
                    writer.block(&grid_to_text(&rows));
                    headings = Some(rows.swap_remove(0)).filter(|row| is_heading(row));
                }
                Block::Recognized(markdown) => writer.block(markdown),
            }
        }
        writer.end_page();
    }
    writer.into_text()
}

/// Keeps only the first of equal lines in the margins. A number in them may follow the number of the page,
/// and all others must be equal: the rows of a table differ only in their numbers.
fn remove_running_lines(pages: &mut [PageLayout]) {
    let patterns = |line: &Segment, page: usize| {
        let words: Vec<&str> = line.text.split(|character: char| !character.is_alphanumeric()).collect();
        let numbers = words.iter().enumerate().filter_map(|(at, word)| Some((at, word.parse::<i32>().ok()?)));
        // Front matter lowers the numbers of pages. A higher one beside words can be that of an invoice.
        let is_alone = !line.text.contains(char::is_alphabetic);
        let numbers = numbers.filter(|(_, number)| is_alone || *number as usize <= page + 1);
        let numbered = numbers.take(4).map(|(at, number)| {
            format!(
                "{} <{}> {}",
                words[..at].join(" "),
                i64::from(number) - page as i64,
                words[at + 1..].join(" ")
            )
        });
        numbered
            .chain([line.text.clone()])
            .map(|text| (line.baseline.round() as i32, text))
            .collect::<Vec<_>>()
    };
    let mut uses: HashMap<_, Vec<usize>> = HashMap::new();
    for (number, page) in pages.iter().enumerate() {
        for line in page.lines().filter(|line| !page.body.contains(&line.baseline)) {
            patterns(line, number)
                .into_iter()
                .for_each(|pattern| uses.entry(pattern).or_default().push(number));
        }
    }
    let count = pages.len();
    for (number, page) in pages.iter_mut().enumerate() {
        let body = page.body.clone();
        page.retain_lines(|line| {
            let has_words = line.text.contains(char::is_alphabetic);
            let is_repeated = |pages: &Vec<usize>| {
                pages.len() >= RUNNING_PAGES_MIN.min(count.max(2)) && (!has_words || pages[0] < number)
            };
            // An equal number on each page is a value.
            let is_running = |pattern: &(i32, String)| {
                (has_words || pattern.1 != line.text) && uses.get(pattern).is_some_and(is_repeated)
            };
            body.contains(&line.baseline) || !patterns(line, number).iter().any(is_running)
        });
    }
}

/// Removes a line with a page number if its title is a line elsewhere, or if it belongs to an index.
fn remove_references(pages: &mut [PageLayout], body_size: f32) {
    let letters = |text: &str| {
        text.chars().filter(|letter| letter.is_alphabetic()).flat_map(char::to_lowercase).collect::<String>()
    };
    let short = pages.iter().flat_map(PageLayout::lines).filter(|line| line.text.len() <= HEADING_BYTES_MAX);
    let has_contents = short.clone().any(|line| without_leader(&line.text).is_some());
    let titles = short
        .filter(|line| has_contents && without_leader(&line.text).is_none())
        .map(|line| letters(&line.text));
    let titles: HashSet<String> = titles.collect();
    let count = pages.len();
    let is_page = |text: &str| text.trim().parse().is_ok_and(|page: usize| page <= count);
    let is_entry = |line: &Segment| line.text.rsplit_once([',', '.']).is_some_and(|(_, last)| is_page(last));
    let mut is_in_index = false;
    for page in pages {
        is_in_index |= page.lines().any(|line| {
            line.size > body_size
                && line.text.split(' ').any(|word| INDEX_TITLES.contains(&word.to_lowercase().as_str()))
        });
        is_in_index &= 2 * page.lines().filter(|line| is_entry(line)).count() > page.lines().count();
        page.retain_lines(|line| {
            let is_title = without_leader(&line.text)
                .is_some_and(|(title, page)| is_page(page) && titles.contains(&letters(title)));
            !(is_title || is_in_index && is_entry(line))
        });
    }
}

/// Returns the texts before and after a row of dots.
fn without_leader(text: &str) -> Option<(&str, &str)> {
    let (title, rest) = text.split_once(". . . . .").or_else(|| text.split_once("....."))?;
    Some((title, rest.trim_start_matches(['.', ' '])))
}

/// Returns the font size with the most text.
fn body_size(pages: &[PageLayout]) -> f32 {
    let mut bytes_by_size = BTreeMap::<u32, usize>::new();
    for line in pages.iter().flat_map(PageLayout::lines) {
        *bytes_by_size.entry(line.size.round() as u32).or_default() += line.text.len();
    }
    bytes_by_size.into_iter().max_by_key(|(_, bytes)| *bytes).map_or(0.0, |(size, _)| size as f32)
}

fn continues_in(line: &Segment, next: &Segment) -> bool {
    let distance = (line.baseline - next.baseline).abs() / line.size;
    // With double spacing, only the text shows that a sentence continues.
    let is_in_sentence = (line.text.len() >= FULL_LINE_BYTES || line.text.ends_with(['-', '\u{ad}']))
        && next.text.starts_with(|first: char| first.is_alphanumeric() && !first.is_uppercase());
    let distance_max = PARAGRAPH_DISTANCE * if is_in_sentence { 2.0 } else { 1.0 };
    distance < distance_max && (0.88..1.13).contains(&(line.size / next.size))
}

fn heading_level(paragraph: &[&Segment], body_size: f32) -> Option<usize> {
    let first = paragraph.first()?;
    let index = HEADING_SIZES.iter().position(|ratio| first.size >= ratio * body_size)?;
    let bytes: usize = paragraph.iter().map(|line| line.text.len()).sum();
    (bytes <= HEADING_BYTES_MAX && first.text.contains(char::is_alphabetic)).then_some(index + 1)
}

/// The words of a document, which show whether a hyphen at the end of a line belongs to its word.
struct Vocabulary<'a> {
    words: HashSet<&'a str>,
    /// Whether the document divides ordinary words, or is too short to show this.
    may_divide: bool,
}

impl<'a> Vocabulary<'a> {
    fn new(pages: &'a [PageLayout]) -> Vocabulary<'a> {
        let lines =
            Vec::from_iter(pages.iter().flat_map(PageLayout::all_lines).map(|line| line.text.as_str()));
        let breaks = lines
            .windows(2)
            .filter_map(|pair| Some((last_word(pair[0].strip_suffix('-')?), first_word(pair[1]))));
        let breaks: Vec<(&str, &str)> = breaks.collect();
        let words = lines.iter().filter(|_| !breaks.is_empty()).flat_map(|line| {
            // The parts of a divided word are no words.
            let mut words = line.split(|character: char| !character.is_alphabetic() && character != '-');
            words.next();
            words
        });
        let words: HashSet<&str> = words.collect();
        let divides = breaks.iter().any(|(start, end)| words.contains(format!("{start}{end}").as_str()));
        Vocabulary { may_divide: divides || lines.len() < 40 * breaks.len(), words }
    }

    fn is_divided(&self, start: &str, end: &str) -> bool {
        let has = |word: &str| self.words.contains(word) || self.words.contains(word.to_lowercase().as_str());
        let is_compound = COMPOUND_STARTS.contains(&start.to_lowercase().as_str())
            || start.len() > 3 && end.len() > 3 && has(start) && has(end);
        let has_same_case = end.starts_with(char::is_lowercase) == start.ends_with(char::is_lowercase);
        has_same_case
            && !start.is_empty()
            && !end.is_empty()
            && !has(&format!("{start}-{end}"))
            && (has(&format!("{start}{end}"))
                || self.may_divide && !is_compound && end.starts_with(char::is_lowercase))
    }

    fn cell_text(&self, lines: &[Segment]) -> String {
        let mut writer = MarkdownWriter::default();
        self.write_paragraph(&lines.iter().collect::<Vec<_>>(), &mut writer);
        flatten(writer.into_text().trim_start_matches('\\'))
    }

    fn write_paragraph(&self, lines: &[&Segment], writer: &mut MarkdownWriter) {
        for (index, line) in lines.iter().enumerate() {
            // Each dot would cost the model one token.
            let joined = without_leader(&line.text).map(|(title, value)| format!("{title} {value}"));
            let text = joined.as_deref().unwrap_or(&line.text);
            let next = lines.get(index + 1).map_or("", |next| &next.text);
            let is_long = text.len() >= FULL_LINE_BYTES;
            match text
                .strip_suffix(['-', '–', '\u{ad}'])
                .filter(|start| start.ends_with(char::is_alphanumeric))
            {
                Some(start)
                    if next.starts_with(char::is_alphanumeric)
                        && !CONJUNCTIONS.contains(&first_word(next)) =>
                {
                    let is_divided = text.ends_with('\u{ad}') && start.ends_with(char::is_alphabetic)
                        || text.ends_with('-') && self.is_divided(last_word(start), first_word(next));
                    writer.words(&if is_divided { start } else { text }.replace('\u{ad}', "-"));
                }
                _ => {
                    writer.words(&text.replace('\u{ad}', "-"));
                    // Chinese and Japanese lines also break within words.
                    let is_in_word = text.ends_with(|last| matches!(last, 'ぁ'..='鿿'))
                        && next.starts_with(|first| matches!(first, '、'..='鿿'));
                    writer.gap(match (is_long, is_in_word) {
                        (true, true) => Gap::None,
                        (true, false) => Gap::Space,
                        (false, _) => Gap::Line,
                    });
                }
            }
        }
        writer.end(Gap::Paragraph);
    }
}

fn first_word(text: &str) -> &str {
    text.split(|character: char| !character.is_alphabetic()).next().unwrap_or_default()
}

fn last_word(text: &str) -> &str {
    text.rsplit(|character: char| !character.is_alphabetic()).next().unwrap_or_default()
}
