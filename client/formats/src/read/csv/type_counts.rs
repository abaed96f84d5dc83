//! Counts the types that fit the cells of a CSV column, and infers the type of the column.

use std::borrow::Cow;
use std::net::Ipv4Addr;

use flotilla_model::schema::datetime_text_micros;
use serde::de::IgnoredAny;

use super::SHOWN_CHARS_MAX;
use super::column_type::{
    ColumnType, MissingWords, has_leading_zeros, is_certain_text, parse_bool, parse_integer,
};
use super::dates::{self, DateOrder};
use super::notation::{
    DecimalMark, has_certain_comma, has_unsupported_notation, resembles_code, undecorated, with_decimal_point,
};
use crate::json;
use crate::text_width::truncate;

/// Maximum number of digits after the point of a number with a plus sign. `+1.4805058800` is a phone number.
const PLUS_FRACTION_MAX: usize = 6;
/// Maximum number of digits of an integer with a plus sign. `+4930123456` is a phone number.
const PLUS_DIGITS_MAX: usize = 6;

/// Counts of the types that match the cells of a column, used to infer its type.
#[derive(Clone, Debug, Default)]
pub struct TypeCounts {
    /// All cells except missing values.
    cells: u64,
    /// The different words for missing values, such as `NA`.
    missing_words: Vec<String>,
    /// Whether a word for missing values occurs several times.
    pub repeats_missing_word: bool,
    integers: u64,
    floats: u64,
    /// Integers and floats with commas between groups of three digits, such as `1,234` and `1,234.56`.
    grouped_integers: u64,
    grouped_floats: u64,
    bools: u64,
    datetimes: u64,
    /// The datetimes in other spellings, if the day or the month is first.
    day_first: u64,
    month_first: u64,
    /// The first date that depends on this order.
    pub ambiguous_date: Option<String>,
    /// The first date with a year of two digits.
    pub short_date: Option<String>,
    /// The first number with a currency or a percent sign, and this unit.
    pub with_unit: Option<(String, char)>,
    /// The first integer that may be a grade, a footnote or a phone number, and its digits.
    pub with_marks: Option<(String, String)>,
    /// The numbers with this unit, and those with another one.
    same_units: u64,
    other_units: u64,
    /// The first cell, if all cells resemble codes of its length or are IP addresses.
    code: Option<String>,
    /// Whether a cell has no quotes.
    pub has_plain_cells: bool,
    /// All lists; `texts` counts those that contain only text.
    lists: u64,
    texts: u64,
    /// Integers and floats if the decimal mark is a comma.
    comma_integers: u64,
    comma_floats: u64,
    /// Whether a number can only have a decimal comma.
    has_certain_comma: bool,
    /// The first number such as `1.500` or `1,500`, which is 1.5 or 1500.
    ambiguous_number: Option<String>,
    /// Whether such a number ends with a zero.
    has_padded_group: bool,
    /// Whether a number has several commas.
    has_comma_groups: bool,
    /// The first text such as `1.500.000`. Beside `1.500`, its points can only separate thousands.
    grouped_example: Option<String>,
    /// Numbers and dates in an unsupported notation, and the first of them.
    unsupported: u64,
    unsupported_example: Option<String>,
    /// The first decimal that a float would change.
    long_decimal: Option<String>,
    /// Numbers with a decimal point or a decimal comma, and the first other cell.
    numbers: u64,
    not_number: Option<String>,
    /// The first cell that is not a datetime.
    not_datetime: Option<String>,
    /// Whether there are digits that are not a number, as in postal codes and phone numbers.
    has_codes: bool,
    /// The first number that can only have a decimal point.
    point_example: Option<String>,
    point_fractions: Fractions,
    comma_fractions: Fractions,
}

/// The fractions of the numbers in a column.
#[derive(Clone, Debug, Default)]
struct Fractions {
    /// Number of digits of the shortest and of the longest fraction.
    digits: Option<(usize, usize)>,
    /// The first number with a zero at its end, such as `1.10`.
    padded: Option<String>,
}

/// A cell that prevents a column of numbers or datetimes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlier<'a> {
    /// The first such cell.
    pub example: &'a str,
    /// The type of the other cells, in the plural.
    pub kind: &'static str,
    /// Number of cells that fit this type.
    pub fitting: u64,
    /// Number of all cells except missing values.
    pub cells: u64,
}

impl TypeCounts {
    /// Adds a cell.
    pub fn add(&mut self, text: &str, missing: &MissingWords) {
        let text = text.trim_matches(' ');
        if text.is_empty() {
            return;
        }
        if missing.contains(text, DecimalMark::Point) {
            if self.missing_words.iter().any(|word| word == text) {
                self.repeats_missing_word = true;
            } else {
                self.missing_words.push(text.to_owned());
            }
            return;
        }
        self.cells += 1;
        if self.cells == 1 {
            self.code = resembles_code(text).then(|| truncate(text, SHOWN_CHARS_MAX));
        }
        self.code.take_if(|first| {
            !(first.len() == text.len() && resembles_code(text)
                || [first.as_str(), text].iter().all(|text| text.parse::<Ipv4Addr>().is_ok()))
        });
        // Most cells are words or small integers, which need none of the other checks.
        let is_small_integer =
            text.len() <= 18 && !has_leading_zeros(text) && text.bytes().all(|byte| byte.is_ascii_digit());
        if is_small_integer || is_certain_text(text) {
            for count in [&mut self.integers, &mut self.comma_integers, &mut self.numbers] {
                *count += u64::from(is_small_integer);
            }
            if !is_small_integer {
                self.not_number.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
            }
            self.not_datetime.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
        } else if self.add_datetime(text) {
            self.not_number.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
        } else {
            self.not_datetime.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
            let plain = undecorated(text);
            if let Some((_, Some(unit))) = plain {
                let is_same = self.with_unit.get_or_insert_with(|| (text.to_owned(), unit)).1 == unit;
                *(if is_same { &mut self.same_units } else { &mut self.other_units }) += 1;
            }
            if let Some((number, None)) = &plain
                && (text.ends_with(['-', ')']) || text.matches(' ').count() > 1)
            {
                self.with_marks.get_or_insert_with(|| (text.to_owned(), number.clone()));
            }
            self.add_other(plain.as_ref().map_or(text, |(number, _)| number));
        }
    }

    /// Counts a datetime. Returns whether the text is one.
    fn add_datetime(&mut self, text: &str) -> bool {
        if datetime_text_micros(text).is_some() {
            self.datetimes += 1;
            return true;
        }
        let [dmy, mdy] = [DateOrder::Dmy, DateOrder::Mdy].map(|order| dates::to_iso(text, order));
        // An invalid date in the notation of ISO stays unchanged.
        if !matches!(dmy.as_ref().or(mdy.as_ref()), Some(Cow::Owned(_))) {
            return false;
        }
        self.day_first += u64::from(dmy.is_some());
        self.month_first += u64::from(mdy.is_some());
        if dmy.zip(mdy).is_some_and(|(dmy, mdy)| dmy != mdy) {
            self.ambiguous_date.get_or_insert_with(|| text.to_owned());
        }
        if !dates::has_century(text) {
            self.short_date.get_or_insert_with(|| text.to_owned());
        }
        true
    }

    fn add_other(&mut self, text: &str) {
        if self.long_decimal.is_none() && is_long_decimal(text) {
            self.long_decimal = Some(truncate(text, SHOWN_CHARS_MAX));
        }
        let number = DecimalMark::GroupedPoint.normalized(text).unwrap_or_default();
        let is_integer = is_canonical_integer(&number);
        let is_float = has_decimal_form(&number);
        let is_comma_number = self.add_comma_number(text, is_integer, is_float);
        if is_float && !is_comma_number {
            self.point_example.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
        }
        self.add_examples(text, is_integer || is_float, is_comma_number);
        let has_groups = text.contains(',');
        self.grouped_integers += u64::from(is_integer && has_groups);
        self.grouped_floats += u64::from(is_float && has_groups);
        self.has_comma_groups |= is_integer && has_groups && !is_comma_number;
        if is_integer && !has_groups {
            self.integers += 1;
        } else if is_float && !has_groups {
            self.floats += 1;
        } else if parse_bool(text).is_some() {
            self.bools += 1;
        } else if text.starts_with('[') {
            // Parses without building the list, since it may be a large vector.
            let texts = serde_json::from_str::<Vec<Cow<'_, str>>>(text).is_ok();
            self.texts += u64::from(texts);
            self.lists += u64::from(texts || serde_json::from_str::<Vec<IgnoredAny>>(text).is_ok());
        } else if has_unsupported_notation(text) {
            self.unsupported += 1;
            self.unsupported_example.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
        }
    }

    /// Counts a number with a decimal comma. Returns whether the text is one. The flags contain its
    /// type if the decimal mark is a point.
    fn add_comma_number(&mut self, text: &str, is_integer: bool, is_float: bool) -> bool {
        let Some(number) = with_decimal_point(text) else { return false };
        let is_comma_integer = is_canonical_integer(&number);
        let is_comma_float = has_decimal_form(&number);
        let is_number = is_comma_integer || is_comma_float;
        self.comma_integers += u64::from(is_comma_integer);
        self.comma_floats += u64::from(is_comma_float);
        self.has_certain_comma |= is_number && has_certain_comma(text);
        if is_comma_integer && text.matches('.').count() > 1 {
            self.grouped_example.get_or_insert_with(|| text.to_owned());
        }
        if is_comma_integer && is_float || is_comma_float && is_integer {
            self.ambiguous_number.get_or_insert_with(|| text.to_owned());
            self.has_padded_group |= text.ends_with('0');
        }
        is_number
    }

    /// Remembers the cells that notes contain.
    fn add_examples(&mut self, text: &str, is_point_number: bool, is_comma_number: bool) {
        if is_point_number {
            self.point_fractions.add(text, '.');
        }
        if is_comma_number {
            self.comma_fractions.add(text, ',');
        }
        if is_point_number || is_comma_number {
            self.numbers += 1;
        } else {
            self.not_number.get_or_insert_with(|| truncate(text, SHOWN_CHARS_MAX));
            self.has_codes |= is_code(text);
        }
    }

    /// Returns the type of most cells, unless it is text. All numbers count as floats.
    pub fn prevailing(&self) -> Option<ColumnType> {
        let types = [
            (ColumnType::Float, self.numbers),
            (ColumnType::DatetimeText, self.dates()),
            (ColumnType::Bool, self.bools),
        ];
        types.into_iter().find(|(_, count)| 2 * count > self.cells).map(|(kind, _)| kind)
    }

    fn dates(&self) -> u64 {
        self.datetimes + self.day_first.max(self.month_first)
    }

    /// Returns the order that fits more dates than the other one.
    pub fn date_order(&self) -> Option<DateOrder> {
        let order = if self.day_first > self.month_first { DateOrder::Dmy } else { DateOrder::Mdy };
        (self.day_first != self.month_first).then_some(order)
    }

    /// Returns whether the numbers have several currencies, or only some of them are percentages.
    pub fn has_mixed_units(&self) -> bool {
        self.other_units > 0 || matches!(self.with_unit, Some((_, '%'))) && self.same_units < self.numbers
    }

    /// Returns an example if all cells resemble codes, and could also be numbers.
    pub fn code(&self) -> Option<&str> {
        self.code.as_deref().filter(|_| self.cells == self.numbers)
    }

    /// Returns whether the column has both `1.500` and `750`. No program writes decimals like that.
    pub fn looks_grouped(&self) -> bool {
        self.has_padded_group && self.integers > 0
    }

    /// Returns whether the column has values that are not missing.
    pub fn has_cells(&self) -> bool {
        self.cells > 0
    }

    /// Returns whether the column has any values, including words for missing ones.
    pub fn has_values(&self) -> bool {
        self.cells > 0 || !self.missing_words.is_empty()
    }

    /// Returns the first number that can only have a decimal point.
    pub fn point_example(&self) -> Option<&str> {
        self.point_example.as_deref().filter(|_| self.has_decimal_point())
    }

    /// Returns a number such as `1.10` if the column also has shorter fractions, such as `1.1`. Neither
    /// numbers with a fixed number of digits nor the shortest forms of floats look like this, but chapters
    /// and versions do.
    pub fn padded_number(&self, decimal: DecimalMark) -> Option<&str> {
        let fractions = match decimal {
            DecimalMark::Point | DecimalMark::GroupedPoint => &self.point_fractions,
            DecimalMark::Comma => &self.comma_fractions,
        };
        let (shortest, longest) = fractions.digits?;
        fractions.padded.as_deref().filter(|_| shortest < longest)
    }

    /// Returns a text such as `100.200.300` if no number has a single point. IP addresses and article numbers
    /// look like this.
    pub fn grouped_code(&self) -> Option<&str> {
        self.grouped_example.as_deref().filter(|_| self.ambiguous_number.is_none())
    }

    /// Returns a cell that prevents a column of numbers or datetimes, if most of the other cells have this
    /// type.
    pub fn outlier(&self) -> Option<Outlier<'_>> {
        let (kind, fitting, example) = if self.numbers >= self.dates() {
            ("numbers", self.numbers, &self.not_number)
        } else {
            ("dates", self.dates(), &self.not_datetime)
        };
        // Dates in both orders have no other cell.
        let example = example
            .as_deref()
            .or(self.not_number.as_deref())
            .filter(|_| !self.has_codes && (fitting > self.cells / 2 || example.is_none()))?;
        Some(Outlier { example, kind, fitting, cells: self.cells })
    }

    /// Returns a decimal that a float would change, if all cells are numbers.
    pub fn long_decimal(&self) -> Option<&str> {
        self.long_decimal.as_deref().filter(|_| self.cells == self.numbers)
    }

    /// Returns an example if all cells look like numbers or dates, some of them in an unsupported notation.
    pub fn unsupported_example(&self) -> Option<&str> {
        let is_all = self.cells == self.integers + self.floats + self.dates() + self.unsupported;
        self.unsupported_example.as_deref().filter(|_| is_all)
    }

    /// Returns whether the column contains only numbers, and some of them can only have a decimal comma.
    pub fn has_decimal_comma(&self) -> bool {
        let is_certain =
            self.has_certain_comma || self.grouped_example.is_some() && self.ambiguous_number.is_some();
        is_certain && self.cells == self.comma_integers + self.comma_floats
    }

    /// Returns whether the column contains only numbers, and some of them can only have a decimal point.
    pub fn has_decimal_point(&self) -> bool {
        let comma_numbers = self.comma_integers + self.comma_floats;
        self.cells == self.integers + self.floats && self.cells > comma_numbers || self.has_certain_groups()
    }

    /// Returns whether the column contains only numbers, and some of them have both commas and a point, such
    /// as `1,234.56`.
    fn has_certain_groups(&self) -> bool {
        (self.grouped_floats > 0 || self.has_comma_groups) && self.cells == self.point_numbers()
    }

    /// Returns the number of cells that are numbers with a decimal point or none, also with commas between
    /// groups of digits.
    fn point_numbers(&self) -> u64 {
        self.integers + self.floats + self.grouped_integers + self.grouped_floats
    }

    /// Returns a number such as `1.500` if all cells are numbers, also with a decimal comma.
    pub fn ambiguous_number(&self) -> Option<&str> {
        let is_all = self.cells == self.comma_integers + self.comma_floats;
        self.ambiguous_number.as_deref().filter(|_| is_all)
    }

    /// Returns the type of the column and its decimal mark. Decimals are text if a float would change one of
    /// them. In a file with decimal commas, `1.10` is text as well, because it can be a chapter or a time. If
    /// the collection declares a number, it has a decimal point.
    pub fn kind(&self, decimal: DecimalMark) -> (ColumnType, DecimalMark) {
        match self.kind_of_numbers(decimal) {
            (ColumnType::Float, decimal) if self.long_decimal.is_some() => (ColumnType::Text, decimal),
            (ColumnType::Integer | ColumnType::Float, decimal)
                if self.has_mixed_units() || self.code.is_some() =>
            {
                (ColumnType::Text, decimal)
            }
            (ColumnType::Integer, decimal) if matches!(self.with_unit, Some((_, '%'))) => {
                (ColumnType::Float, decimal)
            }
            kind => kind,
        }
    }

    fn kind_of_numbers(&self, decimal: DecimalMark) -> (ColumnType, DecimalMark) {
        let point = (self.kind_with_point(), DecimalMark::Point);
        let decimal = if self.has_certain_groups() { DecimalMark::GroupedPoint } else { decimal };
        match (decimal, self.cells) {
            (_, 0) => point,
            (DecimalMark::Point, _) => point,
            (DecimalMark::GroupedPoint, n) if n == self.integers + self.grouped_integers => {
                (ColumnType::Integer, decimal)
            }
            (DecimalMark::GroupedPoint, n) if n == self.point_numbers() => (ColumnType::Float, decimal),
            (DecimalMark::GroupedPoint, _) => (point.0, decimal),
            (DecimalMark::Comma, n) if n == self.comma_integers => (ColumnType::Integer, decimal),
            (DecimalMark::Comma, n) if n == self.comma_integers + self.comma_floats => {
                (ColumnType::Float, decimal)
            }
            (DecimalMark::Comma, _) if point.0 == ColumnType::Float => (ColumnType::Text, DecimalMark::Point),
            (DecimalMark::Comma, _) => (point.0, decimal),
        }
    }

    fn kind_with_point(&self) -> ColumnType {
        match self.cells {
            0 => ColumnType::Text,
            n if n == self.integers => ColumnType::Integer,
            n if n == self.integers + self.floats => ColumnType::Float,
            n if n == self.bools => ColumnType::Bool,
            n if n == self.dates() => ColumnType::DatetimeText,
            _ if !self.missing_words.is_empty() => ColumnType::Text,
            n if n == self.texts => ColumnType::TextLists,
            n if n == self.lists => ColumnType::Lists,
            _ => ColumnType::Text,
        }
    }
}

impl Fractions {
    fn add(&mut self, number: &str, mark: char) {
        let Some((_, fraction)) = number.split_once(mark) else { return };
        if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
            return;
        }
        let digits = fraction.len();
        let (shortest, longest) = self.digits.unwrap_or((digits, digits));
        self.digits = Some((shortest.min(digits), longest.max(digits)));
        if digits > 1 && fraction.ends_with('0') && self.padded.is_none() {
            self.padded = Some(truncate(number, SHOWN_CHARS_MAX));
        }
    }
}

/// Returns whether a text of digits is a code with leading zeros or a phone number. Integers above 2^64 - 1
/// and short ones with a plus sign are not codes.
fn is_code(text: &str) -> bool {
    let digits = text.trim_start_matches('+');
    let is_phone_number = digits.len() < text.len() && digits.len() > PLUS_DIGITS_MAX;
    digits.bytes().all(|byte| byte.is_ascii_digit()) && (has_leading_zeros(digits) || is_phone_number)
}

/// Returns whether the text is a decimal that a float would change, with a decimal point or a decimal comma.
fn is_long_decimal(text: &str) -> bool {
    [DecimalMark::GroupedPoint, DecimalMark::Comma].into_iter().any(|mark| {
        mark.normalized(text).is_some_and(|number| json::is_rounded(&number) && has_decimal_form(&number))
    })
}

/// Returns whether the text is the canonical form of an integer, or `-0`.
fn is_canonical_integer(text: &str) -> bool {
    let integer = parse_integer(text).and_then(|value| value.integer());
    text == "-0" || integer.is_some_and(|number| number.to_string() == text)
}

/// Returns whether the text is a finite number with a fraction or an exponent, in common notation, such as
/// `1.5`, `.5` or `+3.00`. Codes such as `1E3` are text: programs write an exponent after a fraction or with
/// a sign, as in `1.5e7` and `1e+20`.
fn has_decimal_form(text: &str) -> bool {
    let digits = text.trim_prefix(['-', '+']);
    let is_phone_number = text.starts_with('+')
        && digits.split_once('.').is_some_and(|(code, rest)| code != "0" && rest.len() > PLUS_FRACTION_MAX);
    digits.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit())
        && !has_leading_zeros(digits)
        && !is_phone_number
        && (digits.contains('.') || digits.contains(['e', 'E']) && digits.contains(['+', '-']))
        && digits.chars().all(|c| c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E' | '+' | '-'))
        && text.parse::<f64>().is_ok_and(f64::is_finite)
}
