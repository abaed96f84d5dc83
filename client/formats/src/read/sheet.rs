//! Converts a sheet of a workbook to CSV, so that the rules for titles, totals and types apply to both.
//!
//! Only texts are in quotes. Numbers and dates have their stored values, whatever their format displays.

use std::io::Cursor;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use calamine::{Data, Range, Reader as _, SheetType, SheetVisible, Sheets, open_workbook_auto_from_rs};
use itertools::Itertools as _;

/// Converts the sheet with this name, or else the visible one with the most values. Also returns notes.
pub fn to_csv(workbook: Bytes, name: Option<&str>) -> anyhow::Result<(Bytes, Vec<String>)> {
    let mut workbook = open_workbook_auto_from_rs(Cursor::new(workbook))
        .ok()
        .context("is damaged, encrypted or no workbook; if it contains text, set --format csv")?;
    let all = workbook.sheet_names().iter().map(|name| format!("`{name}`")).join(", ");
    let mut sheets = Vec::new();
    for sheet in workbook.sheets_metadata().to_vec() {
        let is_shown = sheet.visible == SheetVisible::Visible && sheet.typ == SheetType::WorkSheet;
        if name.map_or(is_shown, |name| name == sheet.name) {
            sheets.push((workbook.worksheet_range(&sheet.name)?, sheet.name));
        }
    }
    let has_others = sheets.iter().filter(|(cells, _)| !cells.is_empty()).count() > 1;
    let largest = sheets.into_iter().rev().max_by_key(|(cells, _)| cells.used_cells().count());
    let (cells, name) = largest.with_context(|| format!("set --sheet to one of {all}"))?;
    let note = || format!("reading the sheet `{name}` of {all}; --sheet selects another one");
    let mut notes = Vec::from_iter(has_others.then(note));
    // Libraries write such files, but only in this format.
    let formulas =
        if matches!(workbook, Sheets::Xlsx(_)) { workbook.worksheet_formula(&name)? } else { Range::empty() };
    let (top, left) = formulas.start().unwrap_or_default();
    let mut has_results = formulas.is_empty();
    for (row, column, _) in formulas.used_cells() {
        let position = (top + row as u32, left + column as u32);
        has_results |= cells.get_value(position) != Some(&Data::Float(0.0));
        ensure!(
            cells.get_value(position).is_some_and(|value| *value != Data::Empty),
            "line {}: the formula in column {} has no result; open the file in a spreadsheet and save it",
            position.0 + 1,
            position.1 + 1
        );
    }
    if !has_results {
        notes.push(
            "all formulas are 0; to compute them, open the file in a spreadsheet and save it".to_owned(),
        );
    }
    let styles = workbook.worksheet_style(&name)?;
    let (top, left) = cells.start().unwrap_or_default();
    let mut csv = "\n".repeat(top as usize);
    for (row, values) in (top..).zip(cells.rows()) {
        let mut texts = (left..).zip(values).map(|(column, value)| {
            let format = styles.get((row, column)).and_then(|style| style.number_format.as_ref());
            cell(value, format.map_or("", |format| &format.format_code))
        });
        csv.extend([&texts.join(","), "\n"]);
    }
    Ok((csv.into(), notes))
}

fn cell(value: &Data, format: &str) -> String {
    match value {
        Data::Empty | Data::Error(_) => String::new(),
        Data::String(text) if text.trim().is_empty() => String::new(),
        Data::String(text) => format!("\"{}\"", text.trim().replace('"', "\"\"")),
        Data::Float(float) => {
            // Spreadsheets keep 15 digits.
            let rounded = format!("{float:.14e}");
            let float: f64 = if float.fract() == 0.0 { *float } else { rounded.parse().unwrap_or(*float) };
            match format {
                _ if float.abs() >= 1e18 => rounded,
                _ if float.fract() != 0.0 => float.to_string(),
                _ if format.contains(".0") => format!("{float:.1}"),
                // Postal codes.
                _ if format.bytes().all(|byte| byte == b'0') => format!("{float:0len$}", len = format.len()),
                _ => float.to_string(),
            }
        }
        Data::DateTime(time) if time.is_duration() || time.as_f64() < 1.0 => {
            let millis = (time.as_f64().abs() * 86_400_000.0).round() as u64;
            let (seconds, millis) = if format.contains(".0") {
                (millis / 1_000, millis % 1_000)
            } else {
                ((millis + 500) / 1_000, 0)
            };
            let sign = if time.as_f64() < 0.0 { "-" } else { "" };
            let clock = [seconds / 3_600, seconds / 60 % 60, seconds % 60].map(|part| format!("{part:02}"));
            format!("{sign}{}.{millis:03}", clock.join(":")).trim_suffix(".000").to_owned()
        }
        Data::DateTime(time) => {
            let (year, month, day, hour, minute, second, millis) = time.to_ymd_hms_milli();
            let text = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millis:03}");
            let text = text.trim_suffix(".000");
            (if format.contains(':') { text } else { text.trim_suffix("T00:00:00") }).to_owned()
        }
        other => other.to_string(),
    }
}
