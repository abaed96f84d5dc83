//! Derives the lines of a page from the positions of its glyphs. It keeps the order of the file, which is
//! usually the reading order, also with several columns. Wide gaps divide a line into segments.

use std::collections::HashMap;
use std::ops::Range;

use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

use super::direction::{is_right_to_left, logical_order};
use crate::parsers::markdown_writer::{MarkdownWriter, Script, Style, grouped};
use crate::parsers::symbols::UNKNOWN;

/// The smallest distances that separate words and lines, relative to the font size.
const WORD_DISTANCE: f32 = 0.14;
const LINE_DISTANCE: f32 = 0.6;
/// The same for segments. If the file contains its spaces, a small gap without one suffices.
const SEGMENT_DISTANCE: f32 = 0.9;
const SEGMENT_DISTANCE_WITHOUT_SPACE: f32 = 0.24;
/// Chinese and Japanese have no spaces, but small gaps around numbers.
const SEGMENT_DISTANCE_IN_IDEOGRAPHS: f32 = 0.5;
/// The columns of numbers can be close to each other.
const SEGMENT_DISTANCE_IN_NUMBERS: f32 = 0.42;
/// Accents that TeX places over a letter, and their combining forms.
const ACCENTS: [&str; 2] = [
    "`´ˆ˜¯˘˙¨˚˝ˇ¸˛",
    "\u{300}\u{301}\u{302}\u{303}\u{304}\u{306}\u{307}\u{308}\u{30a}\u{30b}\u{30c}\u{327}\u{328}",
];
/// A glyph within this distance of an equal one only makes it bolder.
const OVERPRINT_DISTANCE: f32 = 0.1;
const EXPONENT_GLYPHS_MAX: usize = 24;

/// A glyph. Its position is in points along and across its line, which are x and y for upright text.
#[derive(Clone, Default)]
pub struct Glyph {
    /// Its bytes in [`PageContent::text`].
    pub text: Range<usize>,
    pub start: f32,
    pub end: f32,
    pub baseline: f32,
    pub size: f32,
    pub style: Style,
    /// Neither filled nor stroked.
    pub is_invisible: bool,
    pub is_covered: bool,
    /// Its middle on the page, which is independent of the direction of its line.
    pub center: [f32; 2],
}

/// A horizontal or a vertical line.
#[derive(Clone, Copy)]
pub struct Rule {
    pub start: f32,
    pub end: f32,
    pub at: f32,
}

#[derive(Default)]
pub struct PageContent {
    pub text: String,
    pub glyphs: Vec<Glyph>,
    pub horizontal_rules: Vec<Rule>,
    pub vertical_rules: Vec<Rule>,
}

#[derive(Clone)]
pub struct Segment {
    /// Markdown.
    pub text: String,
    pub start: f32,
    pub end: f32,
    pub baseline: f32,
    /// The mean of its glyphs.
    pub size: f32,
    pub starts_line: bool,
}

impl PageContent {
    pub fn store(&mut self, text: &str) -> Range<usize> {
        self.text.push_str(text);
        self.text.len() - text.len()..self.text.len()
    }

    fn text_of(&self, glyph: &Glyph) -> &str {
        &self.text[glyph.text.clone()]
    }

    fn first_char(&self, glyph: &Glyph) -> char {
        self.text_of(glyph).chars().next().unwrap_or(' ')
    }

    /// Adds the value of a form field next to its label. `area` is left, bottom, right and top.
    pub fn insert_value(&mut self, value: &str, [left, bottom, right, top]: [f32; 4]) {
        let distance = |glyph: &Glyph| {
            if (bottom - 0.3 * glyph.size..top).contains(&glyph.baseline) {
                // A label on the same line usually precedes its field.
                if glyph.start < right { (left - glyph.end).abs() } else { 3.0 * (glyph.start - right) }
            } else {
                1_000.0 + (left - glyph.end).abs() / 10.0 + 10.0 * (top - glyph.baseline).abs()
            }
        };
        let nearest = self.glyphs.iter().enumerate().min_by(|a, b| distance(a.1).total_cmp(&distance(b.1)));
        let (position, size, baseline) = match nearest {
            Some((position, label)) if distance(label) < 1_000.0 && label.start >= right => {
                (position, label.size, label.baseline)
            }
            Some((position, label)) => {
                let rest =
                    self.glyphs[position..].iter().take_while(|glyph| glyph.baseline == label.baseline);
                let is_beside = distance(label) < 1_000.0;
                let count = rest.take_while(|glyph| !is_beside || glyph.start < right).count();
                (position + count, label.size, if is_beside { label.baseline } else { top - label.size })
            }
            None => (0, 10.0, bottom),
        };
        let text = self.store(&format!(" {value} "));
        self.glyphs
            .insert(position, Glyph { text, start: left, end: right, baseline, size, ..Glyph::default() });
    }

    /// Whether most letters belong to a script that runs from right to left.
    pub fn is_right_to_left(&self) -> bool {
        let count = self.text.chars().filter(|letter| is_right_to_left(*letter)).count();
        count > 0 && 2 * count > self.text.chars().filter(|letter| letter.is_alphabetic()).count()
    }

    /// Returns the segments in reading order.
    pub fn segments(&mut self) -> Vec<Segment> {
        self.horizontal_rules.sort_by(|a, b| a.at.total_cmp(&b.at));
        self.attach_marks();
        self.remove_overprints();
        self.compose_accents();
        self.join_fractions();
        let mut glyphs = std::mem::take(&mut self.glyphs);
        let is_frequent = |test: fn(char) -> bool| 12 * self.text.matches(test).count() > glyphs.len();
        let small_gap = if is_frequent(|character| matches!(character, 'ぁ'..='鿿')) {
            SEGMENT_DISTANCE_IN_IDEOGRAPHS
        } else if is_frequent(|character| character == ' ') {
            SEGMENT_DISTANCE_WITHOUT_SPACE
        } else {
            SEGMENT_DISTANCE
        };
        let is_mirrored = self.is_right_to_left();
        let is_same_line =
            |a: &Glyph, b: &Glyph| (a.baseline - b.baseline).abs() <= LINE_DISTANCE * a.size.max(b.size);
        let mut segments = Vec::new();
        for line in glyphs.chunk_by_mut(is_same_line) {
            let is_mixed = is_mirrored || line.iter().any(|glyph| is_right_to_left(self.first_char(glyph)));
            if is_mixed {
                line.sort_by(|a, b| a.start.total_cmp(&b.start));
            }
            self.close_letter_spacing(line);
            self.find_styles(line);
            let mut own = self.split(line, small_gap);
            if is_mirrored {
                own.reverse();
            }
            for (index, glyphs) in own.into_iter().enumerate() {
                segments.push(self.segment(glyphs, is_mixed.then_some(is_mirrored), index == 0));
            }
        }
        mark_notes(&mut segments);
        segments
    }

    fn remove_overprints(&mut self) {
        let key =
            |(index, glyph): (usize, &Glyph)| (self.first_char(glyph), (glyph.start * 16.0) as i32, index);
        let mut order: Vec<_> = self.glyphs.iter().enumerate().map(key).collect();
        order.sort_unstable();
        let mut is_copy = vec![false; self.glyphs.len()];
        for (position, (character, _, index)) in order.iter().enumerate() {
            let glyph = &self.glyphs[*index];
            let distance = OVERPRINT_DISTANCE * glyph.size;
            let others = order[position + 1..].iter().take_while(|(other, _, index)| {
                other == character && self.glyphs[*index].start - glyph.start < distance
            });
            for (.., other) in
                others.filter(|(.., other)| (self.glyphs[*other].baseline - glyph.baseline).abs() < distance)
            {
                is_copy[*index.max(other)] |= self.text_of(&self.glyphs[*other]) == self.text_of(glyph);
            }
        }
        // A program can print a line in several passes, each of which has only some of its glyphs.
        let height = |glyph: &Glyph| glyph.baseline.round() as i32;
        let copies = self
            .glyphs
            .iter()
            .zip(&is_copy)
            .filter(|(glyph, is_copy)| **is_copy && self.first_char(glyph) != ' ');
        let mut places: HashMap<i32, Option<usize>> =
            copies.map(|(glyph, _)| (height(glyph), None)).collect();
        let mut is_copy = is_copy.into_iter();
        self.glyphs.retain(|_| is_copy.next() == Some(false));
        if !places.is_empty() {
            let placed = self.glyphs.drain(..).enumerate().map(|(index, glyph)| {
                (places.get_mut(&height(&glyph)).map_or(index, |first| *first.get_or_insert(index)), glyph)
            });
            let mut placed: Vec<_> = placed.collect();
            placed.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.start.total_cmp(&b.1.start)));
            self.glyphs.extend(placed.into_iter().map(|(_, glyph)| glyph));
        }
    }

    /// Adds each vowel sign of Arabic and Hebrew to the nearer of the letters before and after it in the
    /// file.
    fn attach_marks(&mut self) {
        let is_mark = |glyph: &Glyph| {
            let first = self.first_char(glyph);
            ('\u{590}'..'\u{700}').contains(&first) && (is_combining_mark(first) || glyph.start == glyph.end)
        };
        let marks = Vec::from_iter((0..self.glyphs.len()).filter(|index| is_mark(&self.glyphs[*index])));
        for &index in &marks {
            let mark = self.glyphs[index].clone();
            let is_letter = |other: &usize| marks.binary_search(other).is_err();
            let letters = [
                (0..index).rev().take(4).find(is_letter),
                (index..self.glyphs.len()).take(5).find(is_letter),
            ];
            let distance = |other: &usize| {
                let letter = &self.glyphs[*other];
                let x = mark.start + 0.1 * mark.size;
                (letter.start - x).max(x - letter.end)
                    + if self.first_char(letter) == ' ' { mark.size } else { 0.0 }
            };
            if let Some(base) =
                letters.into_iter().flatten().min_by(|a, b| distance(a).total_cmp(&distance(b)))
            {
                let [letter, signs] = [&self.glyphs[base], &mark].map(|glyph| self.text_of(glyph));
                // Some programs give the text of a whole syllable to each of its glyphs.
                let text = match (letter.contains(signs), signs.contains(letter)) {
                    (true, _) => letter.to_owned(),
                    (_, true) => signs.to_owned(),
                    _ => format!("{letter}{signs}"),
                };
                self.glyphs[base].text = self.store(&text);
            }
        }
        let mut indexes = 0..;
        self.glyphs.retain(|_| indexes.next().is_some_and(|index| marks.binary_search(&index).is_err()));
    }

    fn compose_accents(&mut self) {
        for index in (0..self.glyphs.len()).rev() {
            let accent = self.glyphs[index].clone();
            let sign = self.first_char(&accent);
            let mut pairs = ACCENTS[0].chars().zip(ACCENTS[1].chars());
            let Some((_, mark)) =
                (sign == '`' || !sign.is_ascii()).then(|| pairs.find(|pair| pair.0 == sign)).flatten()
            else {
                continue;
            };
            let is_below =
                |glyph: &Glyph| (glyph.start..glyph.end).contains(&accent.start.midpoint(accent.end));
            let mut neighbours = [index + 1, index.wrapping_sub(1)].into_iter();
            if let Some(base) = neighbours.find(|other| self.glyphs.get(*other).is_some_and(is_below)) {
                let letter = self.text_of(&self.glyphs[base]).replace('ı', "i");
                self.glyphs[base].text = self.store(&letter.chars().chain([mark]).nfc().collect::<String>());
                self.glyphs.remove(index);
            }
        }
    }

    /// Some programs map the dots that lead to a value to no character.
    pub fn restore_leaders(&mut self) {
        let dot = self.store(".");
        let narrow_width = |glyph: &Glyph| {
            let width = (glyph.end - glyph.start) / glyph.size;
            (width < 0.35 && self.text[glyph.text.clone()].starts_with(UNKNOWN))
                .then_some((100.0 * width).round())
        };
        let runs =
            self.glyphs.chunk_by_mut(|a, b| narrow_width(a).is_some() && narrow_width(a) == narrow_width(b));
        runs.filter(|run| run.len() > 4).flatten().for_each(|glyph| glyph.text = dot.clone());
    }

    pub fn count(&self, test: impl Fn(char) -> bool) -> usize {
        self.glyphs.iter().filter(|glyph| test(self.first_char(glyph))).count()
    }

    /// Turns the rules like the positions of a text that runs upwards.
    pub fn turn_rules(&mut self) {
        std::mem::swap(&mut self.horizontal_rules, &mut self.vertical_rules);
        self.horizontal_rules.iter_mut().for_each(|rule| rule.at = -rule.at);
        self.vertical_rules.iter_mut().for_each(|rule| (rule.start, rule.end) = (-rule.end, -rule.start));
    }

    fn rules_between(&self, low: f32, high: f32) -> impl Iterator<Item = &Rule> {
        let first = self.horizontal_rules.partition_point(|rule| rule.at < low);
        self.horizontal_rules[first..].iter().take_while(move |rule| rule.at <= high)
    }

    /// Moves the numerator and the denominator of each fraction into the line beside them.
    fn join_fractions(&mut self) {
        for next in (1..self.glyphs.len()).rev() {
            let [above, below] = [&self.glyphs[next - 1], &self.glyphs[next]];
            let size = above.size;
            if below.start >= above.end
                || !(0.5 * size..2.0 * size).contains(&(above.baseline - below.baseline))
            {
                continue;
            }
            let covers = |rule: &Rule, glyph: &Glyph| {
                rule.start - 0.2 * size <= glyph.start && glyph.end <= rule.end + 0.2 * size
            };
            let is_bar = |rule: &&Rule| covers(rule, above) && covers(rule, below);
            let Some(&bar) = self.rules_between(below.baseline, above.baseline).find(is_bar) else {
                continue;
            };
            let is_part =
                |glyph: &&Glyph| covers(&bar, glyph) && (glyph.baseline - bar.at).abs() < 1.3 * size;
            let first = next - self.glyphs[..next].iter().rev().take_while(is_part).count();
            let end = next + self.glyphs[next..].iter().take_while(is_part).count();
            // The line under the items of a sum has no text beside it.
            let mut neighbours =
                [first.wrapping_sub(1), end].into_iter().filter_map(|index| self.glyphs.get(index));
            let Some(&Glyph { baseline, size, .. }) = neighbours
                .find(|glyph| {
                    let gap = (bar.start - glyph.end).max(glyph.start - bar.end);
                    (0.1..0.4).contains(&((bar.at - glyph.baseline) / glyph.size))
                        && gap.abs() < 0.6 * glyph.size
                })
                .filter(|_| first < next && next < end)
            else {
                continue;
            };
            let [numerator, denominator] = [first..next, next..end].map(|part| {
                let mut glyphs = self.glyphs[part].to_vec();
                self.find_styles(&mut glyphs);
                grouped(&self.segment(&glyphs, None, true).text)
            });
            let text = self.store(&format!(" {numerator}/{denominator} "));
            self.glyphs[first] =
                Glyph { text, start: bar.start, end: bar.end, baseline, size, ..Glyph::default() };
            // Spaces in place of the others keep the positions in the list.
            let space = Glyph { text: self.store(" "), start: bar.end, ..self.glyphs[first].clone() };
            self.glyphs[first + 1..end].fill(space);
        }
    }

    /// Widens the glyphs of a spaced heading, so that its letters do not become words.
    fn close_letter_spacing(&self, line: &mut [Glyph]) {
        let gaps = || line.windows(2).map(|pair| (pair[1].start - pair[0].end) / pair[0].size);
        let is_letter =
            |glyph: &Glyph| self.first_char(glyph).is_alphabetic() || self.first_char(glyph) == ' ';
        if line.len() > 5 && gaps().all(|gap| gap > WORD_DISTANCE / 2.0) && line.iter().all(is_letter) {
            let spacing = gaps().fold(0.5, f32::min);
            line.iter_mut().filter(|_| spacing < 0.5).for_each(|glyph| glyph.end += spacing * glyph.size);
        }
    }

    fn find_styles(&self, line: &mut [Glyph]) {
        let Some(first) = line.first() else { return };
        // A line can start with the mark of a note.
        let larger =
            line.iter().take(5).find(|glyph| glyph.size > 1.08 * first.size && self.first_char(glyph) != ' ');
        let mut base = larger.filter(|larger| larger.baseline < first.baseline).unwrap_or(first).clone();
        let mut end = first.start;
        for glyph in line.iter_mut().filter(|glyph| self.first_char(glyph) != ' ' || glyph.text.len() > 1) {
            let shift = (glyph.baseline - base.baseline) / base.size;
            // The text of the next cell can also be half a line higher.
            let is_near = (glyph.start - end).abs()
                < base.size * if glyph.size < 0.93 * base.size { 1.0 } else { 0.25 };
            end = glyph.end;
            match (glyph.size / base.size, shift) {
                (0.4..0.93, 0.18..0.7) | (0.93..1.02, 0.3..0.6) if is_near => {
                    glyph.style.script = Script::Raised
                }
                (0.4..0.93, -0.5..-0.07) if is_near => glyph.style.script = Script::Lowered,
                _ => base = glyph.clone(),
            }
        }
        let runs = line.chunk_by_mut(|a, b| a.style == b.style || a.baseline == b.baseline);
        for run in runs.filter(|run| {
            run.iter().filter(|glyph| glyph.style != Style::default()).count() > EXPONENT_GLYPHS_MAX
        }) {
            run.iter_mut().for_each(|glyph| glyph.style = Style::default());
        }
        let (left, right) = line
            .iter()
            .fold((f32::MAX, f32::MIN), |(left, right), glyph| (left.min(glyph.start), right.max(glyph.end)));
        let rules = self.rules_between(base.baseline + 0.15 * base.size, base.baseline + 0.5 * base.size);
        // The grid of a diagram extends beyond its labels.
        for rule in
            rules.filter(|rule| rule.start > left - 0.4 * base.size && rule.end < right + 0.4 * base.size)
        {
            for glyph in line
                .iter_mut()
                .filter(|glyph| (rule.start..rule.end).contains(&glyph.start.midpoint(glyph.end)))
            {
                // The bar of a fraction is as wide as its single glyph.
                glyph.style.is_struck = !self.text_of(glyph).contains('/') || glyph.text.len() == 1;
            }
        }
    }

    /// Splits a line at wide gaps and at small ones without a space, and omits the spaces around the parts.
    fn split<'a>(&self, line: &'a [Glyph], small_gap: f32) -> Vec<&'a [Glyph]> {
        let mut parts = Vec::new();
        let mut open: Option<(usize, usize)> = None;
        for (index, glyph) in
            line.iter().enumerate().filter(|(_, glyph)| !self.text_of(glyph).trim().is_empty())
        {
            let Some((first, last)) = &mut open else {
                open = Some((index, index));
                continue;
            };
            let previous = &line[*last];
            let gap = (glyph.start - previous.end) / glyph.size.max(previous.size);
            let is_divided = || {
                let mut rules = self.vertical_rules.iter();
                rules.any(|rule| {
                    (previous.end..glyph.start).contains(&rule.at)
                        && (rule.start..rule.end).contains(&glyph.baseline)
                })
            };
            let lacks_space = *last + 1 == index && !self.text_of(previous).ends_with(' ');
            let is_between_numbers = || {
                // In a font with one width, this is an ordinary space.
                let is_space =
                    (glyph.start - previous.end - (glyph.end - glyph.start)).abs() < 0.02 * glyph.size;
                !is_space && [previous, glyph].iter().all(|glyph| self.first_char(glyph).is_ascii_digit())
            };
            let follows_bullet = gap < 3.0 && gap > 0.0 && self.first_char(previous) == '•';
            if !follows_bullet
                && (!(-2.0 * SEGMENT_DISTANCE..=SEGMENT_DISTANCE).contains(&gap)
                    || gap > small_gap && lacks_space
                    || gap > SEGMENT_DISTANCE_IN_NUMBERS && is_between_numbers()
                    || gap > WORD_DISTANCE && is_divided())
            {
                parts.push(&line[*first..=*last]);
                *first = index;
            }
            *last = index;
        }
        parts.extend(open.map(|(first, last)| &line[first..=last]));
        parts
    }

    /// `direction` is present if the glyphs can run in both directions, and true on a page from right to
    /// left.
    fn segment(&self, glyphs: &[Glyph], direction: Option<bool>, starts_line: bool) -> Segment {
        let mut pieces: Vec<(&str, Style)> = Vec::with_capacity(glyphs.len() * 5 / 4);
        let mut previous = &glyphs[0];
        for glyph in glyphs {
            let size = glyph.size.max(previous.size);
            let is_apart = !(-size..=WORD_DISTANCE * size).contains(&(glyph.start - previous.end));
            if is_apart && !pieces.is_empty() && !is_combining_mark(self.first_char(glyph)) {
                pieces.push((" ", Style::default()));
            }
            pieces.push((self.text_of(glyph), glyph.style));
            if glyph.end >= previous.end || !is_combining_mark(self.first_char(glyph)) {
                previous = glyph;
            }
        }
        if let Some(is_mirrored) = direction {
            pieces = logical_order(&pieces, is_mirrored);
        }
        let text = if pieces.iter().all(|(_, style)| *style == Style::default()) {
            pieces.into_iter().map(|(text, _)| text).collect()
        } else {
            let mut writer = MarkdownWriter::default();
            pieces.into_iter().for_each(|(text, style)| writer.styled(text, style));
            writer.into_text().trim_start_matches('\\').to_owned()
        };
        let normal = glyphs.iter().find(|glyph| glyph.style.script == Script::Normal).unwrap_or(&glyphs[0]);
        Segment {
            text: text.trim().to_owned(),
            start: glyphs.iter().map(|glyph| glyph.start).fold(f32::MAX, f32::min),
            end: glyphs.iter().map(|glyph| glyph.end).fold(f32::MIN, f32::max),
            baseline: normal.baseline,
            size: glyphs.iter().map(|glyph| glyph.size).sum::<f32>() / glyphs.len() as f32,
            starts_line,
        }
    }
}

/// Changes `^1` to `[^1]` if it is the only such mark on a page with a note that starts with it.
fn mark_notes(segments: &mut [Segment]) {
    let is_mark = |text: &str, mark: &str, at: usize| !text[at + mark.len()..].starts_with(char::is_numeric);
    for note in 0..segments.len() {
        let Segment { text, starts_line: true, size, .. } = &segments[note] else { continue };
        let number: String = text.trim_start_matches('^').chars().take_while(char::is_ascii_digit).collect();
        if number.is_empty() {
            continue;
        }
        let mark = format!("^{number}");
        let uses = segments[..note].iter().enumerate().flat_map(|(index, other)| {
            other
                .text
                .match_indices(&mark)
                .filter(|(at, _)| *at > 0 && is_mark(&other.text, &mark, *at))
                .map(move |(at, _)| (index, at))
        });
        let uses: Vec<_> = uses.take(2).collect();
        // Without a raised mark, only the smaller font and the lowest place distinguish a note from a list.
        let is_last = |user: &Segment| {
            segments[note..].iter().all(|later| later.size < 0.93 * user.size || later.text.len() < 5)
        };
        if let [(index, at)] = uses[..]
            && (text.starts_with('^') || *size < segments[index].size && is_last(&segments[index]))
        {
            let rest = text.trim_start_matches('^')[number.len()..].trim_start_matches(['.', ' ']);
            segments[note].text = format!("[{mark}]: {rest}");
            segments[index].text.replace_range(at..at + mark.len(), &format!("[{mark}]"));
        }
    }
    // The note can be on another page, and only 10 gets the exponent 1.
    for Segment { text, .. } in segments {
        let is_first = |at: &usize| *at > 0 && is_mark(text, "^1", *at) && !text[..*at].ends_with(['[', '0']);
        if let Some(at) = text.find("^1").filter(is_first).filter(|at| text[at + 2..].starts_with(' ')) {
            text.replace_range(at..at + 2, "[^1]");
        }
    }
}
