//! The lines of a hit that match the patterns of the filter.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::filter::Regex;
use flotilla_model::record::{Payload, Value, visit_values};
use flotilla_proto::v1;

use super::output::Output;

const LINE_BYTES_MAX: usize = 300;

/// Returns the first matching lines, and the number of the others. Each text starts with `first_line`.
pub(super) fn find(output: &Output, payload: &Payload, first_line: u32) -> (Vec<v1::Line>, u32) {
    let mut lines = Vec::new();
    let mut more_lines = 0;
    for (field, patterns) in &output.patterns {
        let path: Vec<String> = field.split('.').map(str::to_owned).collect();
        visit_values(payload, &path, &mut |value| {
            let Value::Text(text) = value else { return false };
            let mut number = first_line;
            let mut previous = 0;
            for (end, found) in first_matches(text, patterns) {
                number = number.saturating_add(text[previous..end].matches('\n').count() as u32);
                previous = end;
                if lines.len() < output.lines {
                    lines.push(v1::Line { field: field.clone(), number, text: excerpt(&text[..end], found) });
                } else {
                    more_lines += 1;
                }
            }
            false
        });
    }
    (lines, more_lines)
}

/// Returns the number of the first line of a part in its document.
pub(super) fn first_line(payload: &Payload) -> u32 {
    let Some(Value::Map(origin)) = payload.get("origin") else { return 1 };
    if let Some(Value::Int(line @ 1..)) = origin.get("line") { u32::try_from(*line).unwrap_or(1) } else { 1 }
}

/// Returns the end of each line in which a match starts, with the position of this match.
fn first_matches(text: &str, patterns: &[Regex]) -> BTreeMap<usize, usize> {
    let mut matches = BTreeMap::new();
    for pattern in patterns {
        let mut start = 0;
        // No line follows the last line break.
        while start < text.len().max(1)
            && let Some(found) = pattern.find(text, start)
            && (found.start < text.len() || !text.ends_with('\n'))
        {
            meter::charge(200);
            let end = text[found.start..].find('\n').map_or(text.len(), |len| found.start + len);
            matches.entry(end).or_insert(found.start);
            start = found.end.max(end + 1);
        }
    }
    matches
}

/// Returns the last line of `text`, or its part around the position `found`.
fn excerpt(text: &str, found: usize) -> String {
    let line = text.rsplit('\n').next().unwrap_or_default();
    let found = found - (text.len() - line.len());
    let line = line.trim_end_matches('\r');
    let start = found.saturating_sub(LINE_BYTES_MAX / 3).min(line.len().saturating_sub(LINE_BYTES_MAX));
    let [start, end] = [line.ceil_char_boundary(start), line.floor_char_boundary(start + LINE_BYTES_MAX)];
    let [before, after] = [start > 0, end < line.len()].map(|is_cut| if is_cut { "…" } else { "" });
    format!("{before}{}{after}", &line[start..end])
}
