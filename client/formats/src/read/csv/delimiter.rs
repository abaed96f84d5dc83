//! Detects the delimiter of CSV files.
//!
//! With the right delimiter, the rows have as many cells as the header. In files with decimal commas, this
//! can also apply to the comma: `Order;Price, net` has a comma in the header, and `A-1;12,50` in each row.

use anyhow::bail;

use crate::csv::CsvReader;

/// Number of rows that determine the delimiter.
const ROWS_MAX: usize = 100;
const DELIMITERS: [u8; 4] = *b",;\t|";

/// A delimiter that divides the header into columns. The greatest one fits best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// `rows`, multiplied by the plausibility of the delimiter.
    weight: usize,
    /// Number of rows with as many cells as the header.
    rows: usize,
    columns: usize,
    delimiter: u8,
}

/// Returns the delimiter with which most of the first rows have as many cells as the header, or `default` if
/// there is none. A first line such as `sep=;` overrides this.
///
/// # Errors
/// Names two delimiters that fit equally well.
pub fn detect_delimiter(start: &[u8], default: u8) -> anyhow::Result<u8> {
    if let Some(delimiter) = separator_line(start) {
        return Ok(delimiter);
    }
    let mut candidates: Vec<Candidate> =
        DELIMITERS.into_iter().filter_map(|delimiter| candidate(start, delimiter, default)).collect();
    candidates.sort_unstable();
    let Some(best) = candidates.pop() else { return Ok(default) };
    // Many commas can also be decimal commas.
    let tied = candidates.iter().find(|other| {
        (other.weight, other.rows) == (best.weight, best.rows)
            && (other.columns == best.columns || best.delimiter == b',')
    });
    if let Some(other) = tied {
        let mut delimiters = [best.delimiter, other.delimiter];
        delimiters.sort_unstable();
        bail!("the delimiter can be {}; set --delimiter", delimiters.map(delimiter_name).join(" or "));
    }
    Ok(best.delimiter)
}

fn candidate(start: &[u8], delimiter: u8, default: u8) -> Option<Candidate> {
    let widths = widths(start, delimiter);
    let count = |columns: usize| widths.iter().filter(|width| **width == columns).count();
    let common = widths.iter().copied().max_by_key(|columns| (*columns > 1, count(*columns)))?;
    // A title above the names has another number of cells. A single column can contain a few delimiters.
    let is_below_title = count(common) > 1
        && 2 * count(common) >= widths.len()
        && (common > 2 || b";\t".contains(&delimiter))
        && !start.starts_with(b"key\n");
    let columns = Some(if is_below_title { common } else { widths[0] }).filter(|columns| *columns > 1)?;
    let rows = count(columns);
    let plausibility = match delimiter {
        b',' if has_commas_in_names(start) => 1,
        // The file name ends with `.tsv`.
        b'\t' if default == delimiter => 3,
        _ => 2,
    };
    Some(Candidate { weight: plausibility * rows, rows, columns, delimiter })
}

/// Returns the number of cells of the first rows.
fn widths(start: &[u8], delimiter: u8) -> Vec<usize> {
    let mut reader = CsvReader::new(start, delimiter);
    let rows = std::iter::from_fn(|| reader.next_row().ok().flatten()).take(ROWS_MAX);
    rows.map(|row| row.map_or(0, |cells| cells.len())).collect()
}

/// Returns whether all commas of the header are followed by a space or are between digits, so that they
/// probably belong to the names of columns.
fn has_commas_in_names(start: &[u8]) -> bool {
    let mut lines = start.split(|byte| b"\r\n".contains(byte));
    let header = lines.find(|line| !line.trim_ascii().is_empty()).unwrap_or_default();
    (0..header.len()).filter(|index| header[*index] == b',').all(|index| {
        let neighbors = (header.get(index.wrapping_sub(1)), header.get(index + 1));
        matches!(neighbors, (_, Some(b' ')) | (Some(b'0'..=b'9'), Some(b'0'..=b'9')))
    })
}

/// Returns the delimiter that the first line of a file sets for Excel, as in `sep=;`.
pub fn separator_line(start: &[u8]) -> Option<u8> {
    let line = start.trim_prefix(b"\xef\xbb\xbf").strip_prefix(b"sep=")?;
    let ([delimiter] | [delimiter, b'\r' | b'\n', ..]) = *line else { return None };
    ((delimiter.is_ascii_punctuation() || delimiter == b'\t') && delimiter != b'"').then_some(delimiter)
}

/// Formats a delimiter for messages.
pub fn delimiter_name(delimiter: u8) -> String {
    if delimiter == b'\t' { "tab".to_owned() } else { format!("`{}`", char::from(delimiter)) }
}

/// Returns the delimiter between `part` and the rest of a column name, if the name probably consists of
/// several names. Commas are common within a name.
pub fn delimiter_beside(part: &str, name: &str) -> Option<u8> {
    DELIMITERS.into_iter().find(|delimiter| {
        let delimiter = char::from(*delimiter);
        delimiter != ','
            && name.contains(delimiter)
            && name.split(delimiter).any(|other| other.trim() == part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delimiters_are_detected() {
        for (text, expected) in [
            ("a,b\n1,2\n", b','),
            ("a;b\n1,5;2\n3;4,5\n", b';'),
            ("Name, Vorname;Alter;Ort\nMüller, Jan;3;X\nOtto;4;Y\n", b';'),
            ("\"a;b\",c\n1,2\n", b','),
            ("a\tb, c\n1\t2\n3\t4\n", b'\t'),
            ("a|b\n1|2\n", b'|'),
            ("name\nSmith; John\n", b','),
            ("", b','),
            ("Sales of 2026\na;b;c\n1;2;3\n4;5;6\n", b';'),
            ("sep=;\r\na,b;c\r\n", b';'),
            ("\u{feff}sep=\t\na,b\n", b'\t'),
            ("sep=;x,b\n1,2\n", b','),
        ] {
            assert_eq!(
                detect_delimiter(text.as_bytes(), b',').unwrap() as char,
                expected as char,
                "{text:?}"
            );
        }
        assert_eq!(detect_delimiter(b"name\n1\n", b'\t').unwrap(), b'\t');
    }

    #[test]
    fn commas_in_names_and_numbers_are_no_delimiters() {
        for text in [
            "Auftrag;Umsatz, netto\nA-1;1234,56\nA-2;2,50\n",
            "Nr;Preis, netto;Preis, brutto\n1;1,50;2,50\n",
            "Länge, m;Breite, m;Höhe, m\n1,5;2,5;3,5\n1,0;2,0;3,0\n",
            // A row with an additional cell.
            "Auftrag;Umsatz, netto\nA-1;1,5\nA-2;2,5\nA-3;3,5;x\nA-4;4,5\nA-5;5,5\n",
            "Nr;Preis(EUR,netto);Menge\n1;12,50;3\n2;7,25;1\n",
        ] {
            assert_eq!(detect_delimiter(text.as_bytes(), b',').unwrap() as char, ';', "{text:?}");
        }
        // The semicolon occurs only in the header.
        assert_eq!(detect_delimiter(b"a, b;c\n1, 2\n", b',').unwrap(), b',');
        for text in ["a,b;c\n1,2;3\n4,5;6\n", "a(x,y);b(x,y)\n1,5;2,5\n"] {
            let error = detect_delimiter(text.as_bytes(), b',').unwrap_err().to_string();
            assert_eq!(error, "the delimiter can be `,` or `;`; set --delimiter", "{text:?}");
        }
        assert_eq!(detect_delimiter(b"a,b\tc\n1,2\t3\n", b'\t').unwrap(), b'\t');
    }

    #[test]
    fn several_columns_in_one_name_are_found() {
        assert_eq!(delimiter_beside("Auftrag", "Auftrag;Umsatz"), Some(b';'));
        assert_eq!(delimiter_beside("Preis", "Preis, netto"), None);
        assert_eq!(delimiter_beside("Auf", "Auftrag;Umsatz"), None);
        assert_eq!(delimiter_beside("Auftrag", "Auftrag"), None);
    }
}
