//! Prepares Markdown and notebooks. Each line of a Markdown file keeps its number.

use anyhow::Context as _;
use serde_json::{Map, Value};

use super::html::{self, StyleSheet};
use super::markdown_writer::MarkdownWriter;
use super::table::repeat_headings;
use crate::Document;

pub fn parse(text: &str) -> Document {
    let (fields, length) = front_matter(text).unwrap_or_default();
    let body = "\n".repeat(text[..length].matches('\n').count()) + &visible_text(&text[length..]);
    let mut document =
        Document::from_markdown(fields.get("title").and_then(Value::as_str).unwrap_or_default(), body);
    fields.into_iter().for_each(|(name, value)| document.set_field(&name, value));
    document
}

/// Returns the fields of YAML between two lines `---`, and the length of all these lines.
fn front_matter(text: &str) -> Option<(Map<String, Value>, usize)> {
    let mut lines = text.split_inclusive('\n');
    let start = lines.next().filter(|line| line.trim_end() == "---")?.len();
    let mut end = start;
    let last = lines.find(|line| {
        let is_last = matches!(line.trim_end(), "---" | "...");
        end += if is_last { 0 } else { line.len() };
        is_last
    })?;
    let yaml = &text[start..end];
    let options = serde_saphyr::options! { strict_booleans: true };
    let mut fields: Map<String, Value> = serde_saphyr::from_str_with_options(yaml, options).ok()?;
    fields.values_mut().for_each(|value| keep_digits(value, yaml));
    Some((fields, end + last.len()))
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

/// Converts underlined headings, divides long tables, and removes comments and embedded data outside of code.
fn visible_text(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    let mut fence = None;
    let mut is_in_comment = false;
    let mut remaining = text;
    let mut tables = Vec::new();
    for line in text.split_inclusive('\n') {
        let content = line.trim();
        let ending = &line[line.trim_end_matches(['\r', '\n']).len()..];
        let sign = ["```", "~~~"].into_iter().find(|sign| content.starts_with(sign));
        is_in_comment |= fence.is_none() && content.starts_with("<!--") && remaining.contains("-->");
        remaining = &remaining[line.len()..];
        if is_in_comment {
            let rest = line.split_once("-->").map(|(_, rest)| rest);
            is_in_comment = rest.is_none();
            lines.push(rest.unwrap_or(ending).to_owned());
        } else if fence.is_some() || sign.is_some() {
            fence = if fence == sign { None } else { fence.or(sign) };
            lines.push(line.to_owned());
        } else if let Some(marker) = underline(content)
            && let [before @ .., title] = &mut lines[..]
            && before.last().is_none_or(|line| line.trim().is_empty())
            && title.starts_with(|first: char| !first.is_whitespace() && !"#-*+>|`~<".contains(first))
        {
            title.insert_str(0, marker);
            lines.push(ending.to_owned());
        } else {
            let is_rule = content.contains('|')
                && content.contains('-')
                && content.chars().all(|sign| "|-: ".contains(sign));
            tables.extend(lines.len().checked_sub(1).filter(|_| is_rule));
            lines.push(without_data(line));
        }
    }
    let mut end = 0;
    for start in tables {
        if start >= end {
            end = start + lines[start..].iter().take_while(|line| line.contains('|')).count();
            repeat_headings(&mut lines[start..end]);
        }
    }
    lines.concat()
}

fn underline(line: &str) -> Option<&'static str> {
    let consists_of = |sign| !line.is_empty() && line.bytes().all(|byte| byte == sign);
    consists_of(b'=').then_some("# ").or(consists_of(b'-').then_some("## "))
}

/// Shortens URLs such as `data:image/png;base64,iVBOR`.
fn without_data(line: &str) -> String {
    let mut parts = line.split(";base64,");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.extend([
            ";base64,",
            part.trim_start_matches(|next: char| next.is_ascii_alphanumeric() || "+/=".contains(next)),
        ]);
    }
    text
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
                    html::parse(&page, StyleSheet::default()).text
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
