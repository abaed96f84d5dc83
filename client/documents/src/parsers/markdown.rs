//! Prepares Markdown and notebooks. Each line of a Markdown file keeps its number.

use std::ops::Range;

use anyhow::{Context as _, anyhow};
use pulldown_cmark::{Event, Options, Parser, Tag};
use serde_json::{Map, Value};

use super::html;
use super::markdown_writer::MarkdownWriter;
use super::table::repeat_headings;
use crate::Document;

/// Shorter data in a URL can be an example.
const EMBEDDED_BYTES_MIN: usize = 200;

pub fn parse(text: &str) -> anyhow::Result<Document> {
    // Older programs end their lines with a carriage return.
    let text = &if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") };
    let (fields, length) = front_matter(text)?;
    let body = "\n".repeat(text[..length].matches('\n').count()) + &visible_text(&text[length..]);
    let mut document =
        Document::from_markdown(fields.get("title").and_then(Value::as_str).unwrap_or_default(), body);
    for (name, value) in fields {
        document.set_field(&name, value);
    }
    Ok(document)
}

/// Returns the fields of YAML between two lines `---`, and the length of all these lines. Fields can restrict
/// the access to a file, so invalid ones are an error.
fn front_matter(text: &str) -> anyhow::Result<(Map<String, Value>, usize)> {
    let mut lines = text.split_inclusive('\n');
    let start = lines.next().filter(|line| line.trim_end() == "---").map_or(0, str::len);
    let is_last = |line: &&str| matches!(line.trim_end(), "---" | "...");
    let yaml = String::from_iter(lines.clone().take_while(|line| start > 0 && !is_last(line)));
    // Two horizontal rules can also enclose prose.
    let first = yaml.lines().find(|line| !line.starts_with('#')).and_then(|line| line.split_once(':'));
    let has_fields = first.is_some_and(|(name, _)| !name.trim().contains([' ', '*']));
    let Some(last) = lines.take_while(|_| start > 0).find(is_last) else { return Ok(Default::default()) };
    let options = serde_saphyr::options! { strict_booleans: true };
    let mut fields: Map<String, Value> = match serde_saphyr::from_str_with_options(&yaml, options) {
        Ok(fields) => fields,
        Err(_) if !has_fields => return Ok(Default::default()),
        Err(error) => {
            let line = error.location().map_or(1, |at| at.line() + 1);
            let remedy = "put values with `: ` in quotes, indent with spaces, and name each field once";
            return Err(anyhow!("line {line}: the front matter is not valid YAML; {remedy}"));
        }
    };
    fields.values_mut().for_each(|value| keep_digits(value, &yaml));
    Ok((fields, start + yaml.len() + last.len()))
}

/// Restores the codes that have become floating-point numbers, such as `01234`.
fn keep_digits(value: &mut Value, yaml: &str) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| keep_digits(item, yaml)),
        Value::Object(fields) => fields.values_mut().for_each(|field| keep_digits(field, yaml)),
        Value::Number(number) if number.is_f64() => {
            let mut words = yaml.split(|next: char| !next.is_ascii_digit() && next != '.');
            let is_code = |word: &str| {
                !word.contains('.') && (word.starts_with('0') && word.len() > 1 || word.len() > 18)
            };
            if let Some(digits) = words.find(|word| is_code(word) && word.parse().ok() == number.as_f64()) {
                *value = digits.into();
            }
        }
        _ => {}
    }
}

/// Converts underlined headings and divides long tables. Removes comments, hidden elements, the definitions
/// of links, and embedded data.
fn visible_text(text: &str) -> String {
    // Each replaces a range, except for its line ends.
    let mut edits: Vec<(Range<usize>, &str)> = Vec::new();
    let mut tables = Vec::new();
    // The HTML at its positions in the text, with spaces between.
    let mut page = String::new();
    let mut block_end = 0;
    let options = Options::ENABLE_TABLES | Options::ENABLE_FOOTNOTES;
    let events = Parser::new_ext(text, options).into_offset_iter();
    for (event, range) in events.chain([(Event::Rule, text.len()..text.len())]) {
        // Only definitions, such as `[//]: # (a comment)`, have no event.
        let skipped = text.get(block_end..range.start).filter(|skipped| !skipped.trim().is_empty());
        edits.extend(skipped.map(|skipped| (block_end..block_end + skipped.trim_end().len(), "")));
        block_end = block_end.max(range.end);
        let source = &text[range.clone()];
        match event {
            Event::Start(Tag::Heading { level, .. }) if let Some(end) = source.trim_end().rfind('\n') => {
                edits.push((range.start..range.start, &"## "[2 - (level as usize).min(2)..]));
                edits.push((range.start + end..range.end, ""));
            }
            Event::Start(Tag::Table(_)) => tables.push(range),
            // Prose can name an element such as `<script>` without opening it.
            Event::InlineHtml(tag)
                if !tag.contains([' ', '/', '!']) && !text.contains(&tag.replace('<', "</")) => {}
            Event::Html(_) | Event::InlineHtml(_) if range.start >= page.len() => {
                page.extend([&" ".repeat(range.start - page.len()), source]);
            }
            _ => {}
        }
    }
    if !page.is_empty() {
        page.push_str(&" ".repeat(text.len() - page.len()));
        edits.extend(html::hidden_ranges(&page).into_iter().map(|range| (range, "")));
    }
    for (start, sign) in text.match_indices(";base64,") {
        let start = start + sign.len();
        let data =
            text[start..].bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(byte));
        edits.extend(
            Some((start..start + data.count(), "")).filter(|(data, _)| data.len() >= EMBEDDED_BYTES_MIN),
        );
    }
    edits.sort_by_key(|(range, _)| range.start);
    let mut visible = String::with_capacity(text.len());
    let mut copied = 0;
    for (range, replacement) in edits {
        visible.extend(text.get(copied..range.start).into_iter().flat_map(|kept| [kept, replacement]));
        visible
            .extend(text.get(range.start.max(copied)..range.end).unwrap_or_default().matches(['\r', '\n']));
        copied = copied.max(range.end);
    }
    visible.push_str(&text[copied..]);
    let mut lines = Vec::from_iter(visible.split_inclusive('\n').map(str::to_owned));
    let mut counted = 0;
    let mut line = 0;
    for table in tables {
        line += text[std::mem::replace(&mut counted, table.start)..table.start].matches('\n').count();
        lines.get_mut(line..line + text[table].lines().count()).into_iter().for_each(repeat_headings);
    }
    lines.concat()
}

/// Converts the cells of a Jupyter notebook (nbformat 4), with the outputs that are text.
pub fn parse_notebook(text: &str) -> anyhow::Result<Document> {
    let notebook: Value = serde_json::from_str(text)?;
    let mut writer = MarkdownWriter::default();
    for cell in notebook["cells"].as_array().context("it has no cells of nbformat 4")? {
        let is_shown = |part| cell["metadata"]["jupyter"][part] != true;
        match (cell["cell_type"].as_str(), joined(&cell["source"])) {
            _ if !is_shown("source_hidden") => {}
            (Some("markdown"), source) => writer.block(visible_text(&source).trim()),
            (_, source) => writer.code(&source),
        }
        for output in cell["outputs"].as_array().into_iter().flatten().filter(|_| is_shown("outputs_hidden"))
        {
            let [markdown, page, plain] =
                ["markdown", "html", "plain"].map(|kind| joined(&output["data"][format!("text/{kind}")]));
            if !markdown.is_empty() || !page.is_empty() {
                writer.block(&if markdown.is_empty() {
                    html::parse(&page).text
                } else {
                    visible_text(&markdown)
                });
            } else {
                let text = plain + &joined(&output["text"]) + &joined(&output["evalue"]);
                // The codes for the colors of a terminal end with a letter.
                let mut parts = text.split("\x1b[");
                let first = parts.next().into_iter();
                let rest =
                    parts.map(|part| part.split_once(char::is_alphabetic).map_or("", |(_, rest)| rest));
                writer.code(&first.chain(rest).collect::<String>());
            }
        }
    }
    Ok(Document::from_markdown(
        notebook["metadata"]["title"].as_str().unwrap_or_default(),
        writer.into_text(),
    ))
}

fn joined(lines: &Value) -> String {
    let list = lines.as_array().into_iter().flatten();
    list.chain([lines]).filter_map(Value::as_str).collect()
}
