//! Notes about columns with a type that the user probably does not expect.

use flotilla_model::schema::datetime_micros;

use super::column_type::ColumnType;
use super::dates::{self, DateOrder};
use super::notation::DecimalMark;
use super::type_counts::{Outlier, TypeCounts};
use super::{ColumnTypes, InferredColumn};
use crate::{json, shell};

impl ColumnTypes {
    /// Returns a note for each undeclared text column that looks like numbers or dates, and for each column
    /// of numbers that looks like chapters, versions or codes.
    pub(super) fn column_notes(&self, names: &[String], counts: &[TypeCounts]) -> Vec<String> {
        let mut notes = Vec::new();
        for ((name, count), column) in names.iter().zip(counts).zip(&self.inferred) {
            let declared = self.declared.get(name).copied();
            notes.extend(conversion_note(
                name,
                count,
                declared.unwrap_or(column.kind),
                column.notation.date_order,
            ));
            notes.extend(declared.is_none().then(|| column_note(name, count, column)).flatten());
        }
        notes
    }
}

/// Shows how the import reads units and years with two digits.
fn conversion_note(
    name: &str,
    count: &TypeCounts,
    kind: ColumnType,
    order: Option<DateOrder>,
) -> Option<String> {
    let (example, result) = match (kind, &count.with_unit) {
        (ColumnType::Integer | ColumnType::Float, Some((example, '%'))) => {
            (example, "a fraction of 1".to_owned())
        }
        (ColumnType::Integer | ColumnType::Float, Some((example, unit))) => {
            (example, format!("a number without `{unit}`"))
        }
        (ColumnType::Integer, None) => {
            let (example, number) = count.with_marks.as_ref()?;
            (example, number.clone())
        }
        (ColumnType::Datetime | ColumnType::DatetimeText, _) => {
            let example = count.short_date.as_ref()?;
            (example, dates::to_iso(example, order.unwrap_or(DateOrder::Dmy))?.into_owned())
        }
        _ => return None,
    };
    Some(format!(
        "column `{name}`: `{example}` is read as {result}; to keep it as text, {}",
        declare(name, "keyword")
    ))
}

fn column_note(name: &str, count: &TypeCounts, column: &InferredColumn) -> Option<String> {
    let decimal = column.notation.decimal;
    let keep = declare(name, "keyword");
    match column.kind {
        ColumnType::Text if column.has_numbers_as_text => Some(format!(
            "column `{name}` is text, because the sheet stores its numbers as text; for numbers, {}",
            declare(name, "float")
        )),
        ColumnType::Text => text_note(name, count, decimal),
        ColumnType::Float => count.padded_number(decimal).map(|number| {
            let value = number.trim_end_matches('0').trim_end_matches(['.', ',']);
            format!(
                "column `{name}` contains numbers, so `{number}` and `{value}` are equal; to keep chapters, versions or \
                 times as text, {keep}"
            )
        }),
        ColumnType::Integer => count.grouped_code().map(|code| {
            format!("column `{name}`: `{code}` is read as {}; to keep codes as text, {keep}", code.replace('.', ""))
        }),
        _ => None,
    }
}

fn declare(name: &str, kind: &str) -> String {
    format!("first create the collection with `{}`", shell::field_option("--field", name, kind))
}

/// Returns the reason why a column is text, if it looks like numbers or dates.
fn text_note(name: &str, count: &TypeCounts, decimal: DecimalMark) -> Option<String> {
    if let Some(number) = count.long_decimal() {
        return Some(format!(
            "column `{name}` is text, because `{number}` has more digits than a float keeps; for numbers, round it to 15 digits"
        ));
    }
    if let Some(code) = count.code() {
        let advice = declare(name, "integer");
        return Some(format!(
            "column `{name}` is text, because `{code}` looks like a code; for numbers, {advice}"
        ));
    }
    if let Some((number, _)) =
        count.with_unit.as_ref().filter(|_| count.has_mixed_units() && count.prevailing().is_some())
    {
        return Some(format!("column `{name}` is text, because not all numbers have the unit of `{number}`"));
    }
    if let Some(number) = count.point_example() {
        return Some(format!(
            "column `{name}` is text, because `{number}` has a point, but the numbers of the file have decimal commas; for \
             numbers, {}",
            declare(name, "float")
        ));
    }
    let number = if decimal == DecimalMark::Comma { "1234,5" } else { "1234.5" };
    let notation = format!(
        "write numbers as {number}, dates as 2026-01-31 or 31.01.2026, and times as 2026-01-31 19:00"
    );
    let declaration = format!("for dates, {}", declare(name, "datetime"));
    if let Some(example) = count.unsupported_example() {
        let has_grouping_points = example.contains('.') && DecimalMark::Comma.normalized(example).is_some();
        let advice: &str = match decimal {
            _ if is_period(example) => &declaration,
            _ if example.ends_with(char::is_alphabetic) => "for numbers, remove the unit",
            DecimalMark::Point if has_comma_notation(example, DecimalMark::GroupedPoint) => {
                "set `--decimal .` if the comma separates thousands, or `--decimal ,` if it is a decimal comma"
            }
            DecimalMark::Point if has_comma_notation(example, DecimalMark::Comma) => {
                "if this is a decimal comma, set `--decimal ,`"
            }
            DecimalMark::Point if has_grouping_points => {
                "if the points separate thousands, set `--decimal ,`"
            }
            _ => &notation,
        };
        return Some(format!(
            "column `{name}` is text, because the import cannot read `{example}`; {advice}"
        ));
    }
    let Outlier { example, kind, fitting, cells } = count.outlier()?;
    // Some databases write missing dates as `0000-00-00`.
    let has_value = example.contains(|c: char| c.is_ascii_digit() && (c != '0' || kind == "numbers"));
    // An integer above 2^64 - 1, or with a plus sign.
    let is_integer = has_value && example.trim_start_matches('+').bytes().all(|byte| byte.is_ascii_digit());
    let advice = if kind == "dates" && is_period(example) {
        declaration
    } else if is_integer && json::is_rounded(example) {
        "integers have at most 64 bits".to_owned()
    } else if kind == "numbers" && is_integer {
        format!("for numbers, {}", declare(name, "float"))
    } else if has_value {
        notation
    } else {
        format!("if this is a missing value, set `{}`", shell::option("--missing", example))
    };
    Some(format!(
        "column `{name}` is text, because of `{example}`; {fitting} of {cells} values are {kind}; {advice}"
    ))
}

fn has_comma_notation(text: &str, mark: DecimalMark) -> bool {
    text.contains(',') && mark.normalized(text).is_some()
}

/// Also accepts years and months, which are datetimes only in declared fields.
fn is_period(text: &str) -> bool {
    datetime_micros(&text.into()).is_some()
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Cursor};

    use super::super::{CsvRecordReader, MissingWords};
    use super::*;
    use crate::json::payload_to;
    use crate::read::encoding::Input;

    /// Returns the first record and the notes of a file with semicolons.
    fn import(text: &str, missing: &[&str]) -> (String, Vec<String>) {
        let input = || -> Input { BufReader::new(Box::new(Cursor::new(text.as_bytes().to_vec()))) };
        let missing = MissingWords::new(missing.iter().map(|word| (*word).to_owned()).collect());
        let mut types = ColumnTypes { missing, ..ColumnTypes::default() };
        types.infer(input(), b';').unwrap();
        let notes = types.notes.to_vec();
        let mut csv = CsvRecordReader::open(input(), b';', types, 0).unwrap();
        (payload_to(&csv.next_row().unwrap().unwrap().unwrap()).to_string(), notes)
    }

    #[test]
    fn points_beside_decimal_commas_are_text() {
        let (record, notes) = import("Kapitel;lat;Preis\n1.10;52.5;7,5\n1.1;48.25;8\n", &[]);
        assert_eq!(record, r#"{"Kapitel":"1.10","Preis":7.5,"lat":52.5}"#);
        assert_eq!(
            notes,
            [
                "column `Kapitel` is text, because `1.10` has a point, but the numbers of the file have decimal commas; for numbers, \
              first create the collection with `--field Kapitel:float`"
            ]
        );
    }

    #[test]
    fn numbers_that_look_like_codes_are_reported() {
        let (record, notes) =
            import("ip;n;p\n192.168.100.200;1.500.000;1,5\n192.168.178.101;1.500;2,5\n", &[]);
        assert_eq!(record, r#"{"ip":"192.168.100.200","n":1500000,"p":1.5}"#);
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].starts_with("column `ip` is text, because `192.168.100.200` looks"), "{notes:?}");
    }

    #[test]
    fn numbers_that_look_like_chapters_are_reported() {
        let (record, notes) = import("n;price;x\n1.1;1.10;1.0\n1.10;2.50;2.25\n", &[]);
        assert_eq!(record, r#"{"n":1.1,"price":1.1,"x":1.0}"#);
        assert_eq!(notes.len(), 1, "{notes:?}");
        let start = "column `n` contains numbers, so `1.10` and `1.1` are equal;";
        assert!(notes[0].starts_with(start), "{notes:?}");
    }

    #[test]
    fn decimals_that_a_float_would_change_are_text() {
        let text = "id;Saldo;Mittel;Netto\n1;12345678901234567,89;0,1234567890123456789;99999999999999.99\n2;7,5;0,5;1\n";
        let (record, notes) = import(text, &[]);
        assert_eq!(
            record,
            r#"{"Mittel":0.12345678901234568,"Netto":"99999999999999.99","Saldo":"12345678901234567,89","id":1}"#
        );
        let reason = "has more digits than a float keeps; for numbers, round it to 15 digits";
        assert_eq!(
            notes,
            [
                format!("column `Saldo` is text, because `12345678901234567,89` {reason}"),
                format!("column `Netto` is text, because `99999999999999.99` {reason}"),
            ]
        );
        let (record, notes) = import("n\n9007199254740993,00\n1,5\n", &[]);
        assert_eq!((record.as_str(), notes.len()), (r#"{"n":"9007199254740993,00"}"#, 1), "{notes:?}");
        let (_, notes) = import("n\n5\n18446744073709551617\n7\n", &[]);
        assert!(notes[0].ends_with("2 of 3 values are numbers; integers have at most 64 bits"), "{notes:?}");
    }

    #[test]
    fn cells_that_prevent_a_type_are_reported() {
        let text = "id;n;at;plz\n1;5;31.01.2026;10115\n2;k.A.;offen;01067\n3;7;01.02.2026;10117\n4;\u{2013};-;10119\n";
        let (record, notes) = import(text, &[]);
        assert_eq!(record, r#"{"at":"31.01.2026","id":1,"n":"5","plz":"10115"}"#);
        assert_eq!(
            notes,
            [
                "column `n` is text, because of `k.A.`; 2 of 3 values are numbers; if this is a missing value, set `--missing \
                 k.A.`",
                "column `at` is text, because of `offen`; 2 of 3 values are dates; if this is a missing value, set `--missing \
                 offen`",
            ]
        );
        let (record, notes) = import(text, &["k.A.", "offen"]);
        assert_eq!(record, r#"{"at":"2026-01-31","id":1,"n":5,"plz":"10115"}"#);
        assert_eq!(notes, [""; 0]);
    }

    #[test]
    fn missing_numbers_are_compared_by_value() {
        let record = |text: &str, word: &str| import(text, &[word]).0;
        assert_eq!(record("id;x\n1;-999.0\n2;1.5\n", "-999"), r#"{"id":1}"#);
        assert_eq!(record("id;x\n1;-999,00\n2;1,5\n", "-999"), r#"{"id":1}"#);
        assert_eq!(record("id;x\n1;-999\n2;1.5\n", "-999.0"), r#"{"id":1}"#);
        assert_eq!(
            record("id;n\n1;9007199254740993\n", "9007199254740992"),
            r#"{"id":1,"n":9007199254740993}"#
        );
        assert_eq!(record("id;code\n1;007\n2;011\n", "7"), r#"{"code":"007","id":1}"#);
    }

    #[test]
    fn integers_that_prevent_a_column_of_numbers_are_reported() {
        let text =
            "change;n;phone\n+3.00;5;4930123456\n+4;18446744073709551616;+4930123457\n-2.50;7;4930123458\n";
        let (record, notes) = import(text, &[]);
        assert_eq!(record, r#"{"change":"+3.00","n":"5","phone":"4930123456"}"#);
        assert_eq!(
            notes,
            [
                "column `change` is text, because of `+4`; 2 of 3 values are numbers; for numbers, first create the collection with \
                 `--field change:float`",
                "column `n` is text, because of `18446744073709551616`; 2 of 3 values are numbers; for numbers, first create the \
                 collection with `--field n:float`",
            ]
        );
    }

    #[test]
    fn dates_with_two_digit_years_are_reported() {
        let (record, notes) = import("id;at\n1;31.01.24\n2;01.02.24\n", &[]);
        assert_eq!(record, r#"{"at":"2024-01-31","id":1}"#);
        assert!(notes[0].starts_with("column `at`: `31.01.24` is read as 2024-01-31;"), "{notes:?}");
    }

    #[test]
    fn only_text_without_digits_is_a_missing_value() {
        let text = "d;n;zero\n31.01.2026;12.5;2026-01-31\n2025;about 3;0000-00-00\n01.02.2026;7;2026-02-01\n";
        let (_, notes) = import(text, &[]);
        let advice: Vec<&str> = notes.iter().filter_map(|note| note.rsplit("; ").next()).collect();
        assert_eq!(
            advice,
            [
                "for dates, first create the collection with `--field d:datetime`",
                "write numbers as 1234.5, dates as 2026-01-31 or 31.01.2026, and times as 2026-01-31 19:00",
                "if this is a missing value, set `--missing 0000-00-00`",
            ]
        );
        let (record, notes) = import("change;month\n+3.00;2026-01\n.50;2026-02\n", &[]);
        assert_eq!(record, r#"{"change":3.0,"month":"2026-01"}"#);
        assert!(notes.len() == 1 && notes[0].ends_with("`--field month:datetime`"), "{notes:?}");
    }

    #[test]
    fn notes_do_not_suggest_options_that_are_set() {
        let text = "n;x\n1,5;2,5\n1.75;3\n";
        let (_, notes) = import(text, &[]);
        assert!(notes[0].contains("`n` is text") && !notes[0].contains("--decimal"), "{notes:?}");
        let (_, notes) = import("n;x\n1.234.567;a\n5;b\n", &[]);
        let expected = "cannot read `1.234.567`; if the points separate thousands, set `--decimal ,`";
        assert!(notes[0].ends_with(expected), "{notes:?}");
    }

    #[test]
    fn signs_beside_numbers_are_reported() {
        for (cell, expected) in [
            ("1.000,50 €", "`1.000,50 €` is read as a number without `€`"),
            ("12,5 %", "`12,5 %` is read as a fraction of 1"),
            ("2-", "`2-` is read as -2; to keep it as text"),
            ("12 kg", "cannot read `12 kg`; for numbers, remove the unit"),
        ] {
            let (_, notes) = import(&format!("id;x\n1;{cell}\n"), &[]);
            assert!(notes.len() == 1 && notes[0].contains(expected), "{notes:?}");
        }
    }
}
