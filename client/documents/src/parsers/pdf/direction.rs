//! Restores the order of reading in Arabic, Persian and Hebrew.

use unicode_bidi::{BidiClass, Level, ParagraphBidiInfo, bidi_class};
use unicode_normalization::char::is_combining_mark;

use crate::parsers::markdown_writer::Style;

/// With this many other letters, a line can run from left to right on a page that does not.
const SENTENCE_LETTERS_MIN: usize = 24;
/// The units that look like names.
const UNITS: &str = "AED CHF EGP EUR GBP ILS IRR NIS SAR USD GHz MHz GiB MiB Gbps Mbps MPa MWh GWh";

pub fn is_right_to_left(character: char) -> bool {
    character >= '\u{590}' && matches!(bidi_class(character), BidiClass::R | BidiClass::AL)
}

/// Reverses the bidirectional algorithm (Unicode Standard Annex 9) for the glyphs of a line from left to
/// right. The text of each glyph already has the logical order.
pub fn logical_order<'a>(visual: &[(&'a str, Style)], is_mirrored: bool) -> Vec<(&'a str, Style)> {
    let first = |text: &str| text.chars().next().unwrap_or(' ');
    let mut clusters: Vec<_> = visual.chunk_by(|_, (next, _)| is_combining_mark(first(next))).collect();
    let count = |test: fn(char) -> bool| clusters.iter().filter(|cluster| test(first(cluster[0].0))).count();
    let letters = count(is_right_to_left);
    let others = count(char::is_alphabetic).saturating_sub(letters);
    let mut alphabet = visual.iter().map(|(text, _)| first(text)).filter(|letter| letter.is_alphabetic());
    let is_enclosed = [alphabet.next(), alphabet.next_back()].into_iter().flatten().any(is_right_to_left);
    let runs_left = letters > others || is_mirrored && (others < SENTENCE_LETTERS_MIN || is_enclosed);
    if letters == 0 && !runs_left {
        return visual.to_vec();
    }
    // The algorithm needs the words before a number, and the reversed line has them in their place.
    clusters.reverse();
    let text: String = clusters.iter().map(|cluster| first(cluster[0].0)).collect();
    let info = ParagraphBidiInfo::new(&text, Some(if runs_left { Level::rtl() } else { Level::ltr() }));
    let mut levels: Vec<_> =
        text.char_indices().map(|(offset, _)| info.levels[offset].number()).zip(clusters).collect();
    // `Windows 11` and `11 kg` both appear with the number on the right. Only a name precedes its number.
    let characters: Vec<char> = text.chars().collect();
    for (space, window) in characters.windows(3).enumerate().map(|(index, window)| (index + 1, window)) {
        if runs_left && matches!(window, ['0'..='9', ' ' | '-', _]) {
            let word = characters[space + 1..].iter().take_while(|letter| letter.is_ascii_alphabetic());
            let word: String = Vec::from_iter(word).into_iter().rev().collect();
            if word.len() > 2
                && word.starts_with(char::is_uppercase)
                && !UNITS.split(' ').any(|unit| unit == word)
            {
                levels[space].0 = 2;
            }
        }
    }
    for run in levels.chunk_by_mut(|a, b| (a.0 == 2) == (b.0 == 2)).filter(|run| run[0].0 == 2) {
        run.reverse();
    }
    if !runs_left {
        levels.reverse();
        levels
            .chunk_by_mut(|a, b| (a.0 == 0) == (b.0 == 0))
            .filter(|run| run[0].0 > 0)
            .for_each(<[_]>::reverse);
    }
    let mut logical: Vec<_> = levels.into_iter().flat_map(|(_, cluster)| cluster).copied().collect();
    // Some files store the shape of a mirrored bracket, and others its meaning.
    for index in 0..logical.len() {
        let is_word =
            |index: usize| logical.get(index).is_some_and(|(text, _)| first(text).is_alphanumeric());
        let opens = (is_word(index.wrapping_sub(1)), is_word(index + 1));
        if let Some(pair) = [["(", ")"], ["[", "]"]].into_iter().find(|pair| pair.contains(&logical[index].0))
            && opens.0 != opens.1
        {
            logical[index].0 = pair[usize::from(opens.0)];
        }
    }
    logical
}
