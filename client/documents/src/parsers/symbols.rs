//! Characters that a file does not contain as text: those of symbol fonts, and the numbers of lists.

use std::borrow::Cow;

/// Replaces a visible character with an unknown meaning. Without it, `20 µg` could become `20 g`.
pub const UNKNOWN: char = '\u{fffd}';

/// Returns the characters that a text shows in this font. Symbol fonts have their own meaning for the codes
/// up to 255, which files also store in the private range from U+F000 on.
pub fn in_font<'a>(font: &str, text: &'a str) -> Cow<'a, str> {
    let Some(meaning) = meanings(font) else { return text.into() };
    let characters = text.chars().map(|character| match u32::from(character) {
        code @ (0x21..=0x7e | 0xf020..=0xf0ff) => meaning(code as u8).unwrap_or(UNKNOWN),
        _ => character,
    });
    characters.collect()
}

fn meanings(font: &str) -> Option<fn(u8) -> Option<char>> {
    // The name of an embedded subset has a prefix.
    match font.rsplit('+').next()?.trim_matches(['\'', '"']) {
        "Symbol" | "SymbolMT" => Some(symbol),
        "Wingdings" | "Wingdings-Regular" => Some(wingding),
        _ => None,
    }
}

fn symbol(code: u8) -> Option<char> {
    match code {
        b' ' => Some(' '),
        b'm' => Some('µ'),
        b'D' => Some('Δ'),
        b'W' => Some('Ω'),
        _ => pdf_encoding::SYMBOL.get(code),
    }
}

fn wingding(code: u8) -> Option<char> {
    let codes = b" JKLlnoq\x9f\xa7\xa8\xd8\xdf\xe0\xe1\xe2\xe8\xfb\xfc\xfd\xfe";
    " ☺😐☹•■☐☐•▪☐➢←→↑↓→✗✓☒☑".chars().nth(codes.iter().position(|known| *known == code)?)
}

/// Writes the number of an item like the example `1`, `01`, `a`, `A`, `i` or `I`.
pub fn item_number(number: usize, example: &str) -> String {
    const NUMERALS: &str = "m cm d cd c xc l xl x ix v iv i";
    const VALUES: [usize; 13] = [1_000, 900, 500, 400, 100, 90, 50, 40, 10, 9, 5, 4, 1];
    match (example, number) {
        ("01", _) => format!("{number:02}"),
        ("A" | "I", _) => item_number(number, &example.to_lowercase()).to_uppercase(),
        ("a", 1..4_000) => {
            char::from(b'a' + ((number - 1) % 26) as u8).to_string().repeat(number.div_ceil(26))
        }
        ("i", 1..4_000) => {
            let mut rest = number;
            let numerals = NUMERALS.split(' ').zip(VALUES).map(|(numeral, value)| {
                let count = rest / value;
                rest %= value;
                numeral.repeat(count)
            });
            numerals.collect()
        }
        _ => number.to_string(),
    }
}
