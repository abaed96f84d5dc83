//! Maps the codes of a font to characters and widths.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use hayro_cmap::{BfString, CMap, CMapName, CidFamily, load_embedded};
use hayro_syntax::object::{self, Array, Dict, Name, Object, Stream};
use pdf_encoding::{MACROMAN, STANDARD, SYMBOL, WINANSI, ZDINGBAT, glyphname_to_unicode};
use ttf_parser::{Face, GlyphId, OutlineBuilder, cff};
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

use crate::parsers::markdown_writer::Script;
use crate::parsers::symbols::{UNKNOWN, in_font};

/// The digits of most fonts are wider, and their raised and lowered digits narrower.
const SMALL_DIGIT_WIDTH_MAX: f32 = 0.44;

pub struct FontGlyph {
    /// [`UNKNOWN`] if the file does not contain the meaning of the glyph.
    pub text: String,
    /// Relative to the font size.
    pub width: f32,
    pub has_word_spacing: bool,
    pub script: Script,
}

pub struct Font {
    /// The height of a line relative to the font size. Only fonts of type 3 have arbitrary units.
    pub height: f32,
    codes: FontCodes,
}

enum FontCodes {
    /// One glyph for each value of a byte.
    Simple(Vec<FontGlyph>),
    Composite(Box<CompositeFont>),
}

impl Font {
    pub fn new(font: &Dict) -> Font {
        if let Some(descendant) = font.get::<Array>("DescendantFonts").and_then(|fonts| fonts.iter().next()) {
            return Font {
                height: 1.0,
                codes: FontCodes::Composite(CompositeFont::new(font, &descendant).into()),
            };
        }
        let unit = font.get::<[f32; 6]>("FontMatrix").map(|matrix| matrix[0]);
        let widths: Vec<f32> = font.get("Widths").unwrap_or_default();
        let first_code: usize = font.get("FirstChar").unwrap_or(0);
        let to_unicode = cmap(font, "ToUnicode");
        let name = base_name(font);
        let is_used =
            |code: usize| code.checked_sub(first_code).and_then(|index| widths.get(index)) > Some(&0.0);
        let is_bitmap_text = unit.is_some() && (is_used(b'.'.into()) || is_used(b','.into()));
        let glyphs = encoding(font, is_bitmap_text).into_iter().enumerate().map(|(code, text)| {
            let width = code.checked_sub(first_code).and_then(|index| widths.get(index));
            let text =
                meaning(&name, lookup(to_unicode.as_ref(), code as u32).unwrap_or(text), width > Some(&0.0));
            FontGlyph {
                width: width
                    .copied()
                    .unwrap_or_else(|| if widths.is_empty() { standard_width(&name, &text) } else { 500.0 })
                    * unit.unwrap_or(0.001),
                text,
                has_word_spacing: code == 32,
                script: Script::Normal,
            }
        });
        let height = unit.map_or(1.0, |unit| unit * widths.iter().copied().fold(0.0, f32::max));
        Font { height, codes: FontCodes::Simple(glyphs.collect()) }
    }

    pub fn decode(&self, mut codes: &[u8], mut show: impl FnMut(&FontGlyph)) {
        match &self.codes {
            FontCodes::Simple(glyphs) => codes.iter().for_each(|code| show(&glyphs[usize::from(*code)])),
            FontCodes::Composite(font) => {
                while let Some(glyph) = font.take_glyph(&mut codes) {
                    show(&glyph);
                }
            }
        }
    }
}

/// A font with codes of 1 to 4 bytes, which select character identifiers (CIDs).
struct CompositeFont {
    name: String,
    code_to_cid: CMap,
    code_to_unicode: Option<CMap>,
    cid_to_unicode: Option<CMap>,
    /// The last CID and the width of each range, by its first CID.
    widths: BTreeMap<u32, (u32, f32)>,
    default_width: f32,
    /// The embedded font, if its CIDs select its glyphs directly.
    program: Option<Vec<u8>>,
    /// The glyphs so far, by the length and the value of their code.
    known: RefCell<HashMap<(u8, u32), Rc<FontGlyph>>>,
}

impl CompositeFont {
    fn new(font: &Dict, descendant: &Dict) -> CompositeFont {
        let code_to_unicode = cmap(font, "ToUnicode");
        let widths = cid_widths(&descendant.get::<Vec<Object>>("W").unwrap_or_default());
        let has_small_digit = code_to_unicode.is_some()
            && widths.iter().any(|(cid, (_, width))| {
                is_small_digit(&lookup(code_to_unicode.as_ref(), *cid).unwrap_or_default(), width / 1_000.0)
            });
        let descriptor: Dict = descendant.get("FontDescriptor").unwrap_or_default();
        let program = descriptor.get::<Stream>("FontFile2").or_else(|| descriptor.get("FontFile3"));
        let program =
            program.filter(|_| has_small_digit && descendant.get::<Stream>("CIDToGIDMap").is_none());
        CompositeFont {
            program: program.and_then(|program| Some(program.decoded().ok()?.into_owned())),
            known: RefCell::default(),
            name: base_name(font),
            code_to_cid: cmap(font, "Encoding").unwrap_or_else(CMap::identity_h),
            cid_to_unicode: if code_to_unicode.is_none() { standard_characters(descendant) } else { None },
            code_to_unicode,
            widths,
            default_width: descendant.get("DW").unwrap_or(1_000.0),
        }
    }

    fn take_glyph(&self, codes: &mut &[u8]) -> Option<Rc<FontGlyph>> {
        let mut code = 0;
        let mut known = self.known.borrow_mut();
        for len in 1..=4 {
            code = code << 8 | u32::from(*codes.split_off_first()?);
            if let Some(cid) = self.code_to_cid.lookup_cid_code(code, len) {
                return Some(
                    known.entry((len, code)).or_insert_with(|| self.glyph(code, len, cid).into()).clone(),
                );
            }
        }
        None
    }

    fn glyph(&self, code: u32, len: u8, cid: u32) -> FontGlyph {
        let text =
            lookup(self.code_to_unicode.as_ref(), code).or_else(|| lookup(self.cid_to_unicode.as_ref(), cid));
        let text = meaning(&self.name, text.unwrap_or_default(), true);
        let range = self.widths.range(..=cid).next_back().filter(|(_, (last, _))| cid <= *last);
        let width = range.map_or(self.default_width, |(_, (_, width))| *width) / 1_000.0;
        let program = self.program.as_deref().filter(|_| is_small_digit(&text, width));
        let script = match program.and_then(|program| glyph_heights(program, cid as u16)) {
            Some((0.2.., _)) => Script::Raised,
            Some((..-0.05, ..0.38)) => Script::Lowered,
            _ => Script::Normal,
        };
        FontGlyph { text, width, has_word_spacing: code == 32 && len == 1, script }
    }
}

fn is_small_digit(text: &str, width: f32) -> bool {
    matches!(text.as_bytes(), [b'0'..=b'9']) && width < SMALL_DIGIT_WIDTH_MAX
}

/// Returns the bottom and the top of a glyph, relative to the font size. A font can have glyphs for raised
/// digits, which a file then places on the baseline and maps to ordinary digits.
fn glyph_heights(program: &[u8], cid: u16) -> Option<(f32, f32)> {
    let (bounds, unit) = if let Ok(face) = Face::parse(program, 0) {
        (face.glyph_bounding_box(GlyphId(cid))?, 1.0 / f32::from(face.units_per_em()))
    } else {
        let table = cff::Table::parse(program)?;
        let glyph = (0..table.number_of_glyphs()).map(GlyphId).find(|id| table.glyph_cid(*id) == Some(cid));
        (table.outline(glyph.unwrap_or(GlyphId(cid)), &mut IgnoredOutline).ok()?, table.matrix().sy)
    };
    Some((f32::from(bounds.y_min) * unit, f32::from(bounds.y_max) * unit))
}

struct IgnoredOutline;

impl OutlineBuilder for IgnoredOutline {
    fn move_to(&mut self, _: f32, _: f32) {}
    fn line_to(&mut self, _: f32, _: f32) {}
    fn quad_to(&mut self, _: f32, _: f32, _: f32, _: f32) {}
    fn curve_to(&mut self, _: f32, _: f32, _: f32, _: f32, _: f32, _: f32) {}
    fn close(&mut self) {}
}

fn cid_widths(mut entries: &[Object]) -> BTreeMap<u32, (u32, f32)> {
    let mut widths = BTreeMap::new();
    loop {
        entries = match entries {
            [Object::Number(first), Object::Array(list), rest @ ..] => {
                let cids = first.as_i64() as u32..=u32::MAX;
                widths.extend(cids.zip(list.iter::<f32>()).map(|(cid, width)| (cid, (cid, width))));
                rest
            }
            [Object::Number(first), Object::Number(last), Object::Number(width), rest @ ..] => {
                widths.insert(first.as_i64() as u32, (last.as_i64() as u32, width.as_f32()));
                rest
            }
            _ => return widths,
        };
    }
}

/// Returns the characters of one of Adobe's collections for Chinese, Japanese and Korean.
fn standard_characters(font: &Dict) -> Option<CMap> {
    let ordering: object::String = font.get::<Dict>("CIDSystemInfo")?.get("Ordering")?;
    let name = CidFamily::from_registry_ordering(b"Adobe", &ordering).ucs2_cmap()?;
    CMap::parse(load_embedded(name)?, load_embedded)
}

fn cmap(font: &Dict, key: &str) -> Option<CMap> {
    match font.get(key)? {
        Object::Stream(stream) => CMap::parse(&stream.decoded().ok()?, load_embedded),
        // The first embedded map decompresses all others, which most files do not need.
        Object::Name(name) if !name.starts_with(b"Identity") => {
            CMap::parse(load_embedded(CMapName::from_bytes(&name))?, load_embedded)
        }
        _ => None,
    }
}

fn lookup(cmap: Option<&CMap>, code: u32) -> Option<String> {
    Some(match cmap?.lookup_bf_string(code)? {
        BfString::Char(character) => character.into(),
        BfString::String(text) => text,
    })
}

/// Returns the text of each of the 256 codes of a simple font.
fn encoding(font: &Dict, is_bitmap_text: bool) -> Vec<String> {
    let changes: Dict = font.get("Encoding").unwrap_or_default();
    let name: Option<Name> = font.get("Encoding").or_else(|| changes.get("BaseEncoding"));
    let base = match (base_name(font).as_str(), name.as_ref().map(Name::as_str)) {
        ("Symbol" | "SymbolMT", _) => &SYMBOL,
        ("ZapfDingbats", _) => &ZDINGBAT,
        (_, Some("WinAnsiEncoding")) => &WINANSI,
        (_, Some("MacRomanEncoding")) => &MACROMAN,
        _ => &STANDARD,
    };
    // One of these tables has a soft hyphen for the ordinary one.
    let characters = (0..=u8::MAX).map(|code| if code == b'-' { Some('-') } else { base.get(code) });
    let mut texts: Vec<String> = characters.map(String::from_iter).collect();
    // The ligatures and the punctuation in the encodings OT1 and T1 of TeX.
    for (first, characters) in [(11, "ﬀﬁﬂﬃﬄ“”„«»–—"), (27, "ﬀﬁﬂﬃﬄ")].into_iter().filter(|_| is_bitmap_text)
    {
        texts[first..]
            .iter_mut()
            .zip(characters.chars())
            .for_each(|(text, character)| *text = character.into());
    }
    if name.is_none() {
        for (code, text) in built_in_encoding(font).unwrap_or_default() {
            texts[usize::from(code)] = text;
        }
    }
    let mut code = 0;
    for difference in changes.get::<Vec<Object>>("Differences").unwrap_or_default() {
        match difference {
            Object::Number(number) => code = number.as_i64() as usize,
            Object::Name(name) if code < texts.len() => {
                // Bitmap fonts only number their glyphs, and mostly follow the base encoding.
                if let Some(text) = glyph_text(name.as_str()) {
                    texts[code] = text;
                }
                code += 1;
            }
            _ => {}
        }
    }
    texts
}

/// Reads lines such as `dup 12 /fi put` from an embedded font of type 1. TeX relies on them.
fn built_in_encoding(font: &Dict) -> Option<Vec<(u8, String)>> {
    let program = font.get::<Dict>("FontDescriptor")?.get::<Stream>("FontFile")?.decoded().ok()?;
    let program = String::from_utf8_lossy(&program);
    let entries = program.split("eexec").next()?.split("dup ").filter_map(|entry| {
        let (code, rest) = entry.split_once('/')?;
        Some((code.trim().parse().ok()?, glyph_text(rest.split_whitespace().next()?).unwrap_or_default()))
    });
    Some(entries.collect())
}

/// Follows the Adobe Glyph List Specification, for names such as `eacute`, `f_i.alt` and `uni20AC`.
fn glyph_text(name: &str) -> Option<String> {
    let components = name.split('.').next()?.split('_').map(|component| {
        // TeX has several sizes of a sign.
        let sizes = ["", "display", "text", "bigg", "Bigg", "big", "Big"].into_iter();
        let mut names = sizes.filter_map(|size| component.strip_suffix(size));
        names.find_map(glyphname_to_unicode).map(str::to_owned).or_else(|| {
            let digits = component.strip_prefix("uni").or(component.strip_prefix('u'))?;
            Some(char::from_u32(u32::from_str_radix(digits, 16).ok()?)?.into())
        })
    });
    components.collect()
}

/// Returns the name of a font without the prefix of a subset.
fn base_name(font: &Dict) -> String {
    font.get::<Name>("BaseFont")
        .and_then(|name| Some(name.as_str().rsplit('+').next()?.to_owned()))
        .unwrap_or_default()
}

/// Files can omit the widths of the standard fonts. Each line of the table has those of ASCII for one font.
fn standard_width(font: &str, text: &str) -> f32 {
    if font.starts_with("Courier") {
        return 600.0;
    }
    let line = match (font.starts_with("Times"), font.contains("Bold")) {
        (true, is_bold) => 2 + usize::from(is_bold) + 2 * usize::from(font.contains("Italic")),
        (false, is_bold) => usize::from(is_bold),
    };
    let widths = include_str!("widths.txt").lines().nth(line).unwrap_or_default();
    let widths = text.nfd().filter(|part| !is_combining_mark(*part)).map(|character| {
        let similar = match character {
            '—' | '…' | '‰' | '™' => return 1_000.0,
            '’' | '‘' | '‚' | '·' => ',',
            '“' | '”' | '„' | '•' | '°' => '*',
            ' '..='~' => character,
            _ => '0',
        };
        widths.split(' ').nth(similar as usize - 31).and_then(|width| width.parse().ok()).unwrap_or(0.0)
    });
    widths.sum()
}

fn meaning(font: &str, text: String, is_visible: bool) -> String {
    match text.chars().next() {
        None if is_visible => UNKNOWN.into(),
        // LibreOffice replaces the font Symbol by its own, and keeps the codes.
        Some('\u{f020}'..='\u{f0ff}' | 'a'..='z' | 'A'..='Z')
            if matches!(font, "OpenSymbol" | "Symbol" | "SymbolMT") =>
        {
            clean(&in_font("Symbol", &text))
        }
        Some('\u{f020}'..='\u{f0ff}') => clean(&in_font(font, &text)),
        _ => clean(&text),
    }
}

/// Replaces ligatures and other presentation forms by the characters that a query contains.
pub fn clean(text: &str) -> String {
    let mut cleaned = String::new();
    for character in text.chars() {
        match character {
            '\u{feff}' | '\u{ffff}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' => {}
            '\u{2f00}'..='\u{2fdf}'
            | '\u{fb00}'..='\u{fdff}'
            | '\u{fe70}'..='\u{fefc}'
            | '\u{1d400}'..='\u{1d7ff}'
            | 'ℎ' => {
                cleaned.extend(character.nfkc().skip_while(|part| *part == ' '));
            }
            '\u{f020}'..='\u{f0ff}' => cleaned.push(UNKNOWN),
            '\u{2010}' | '\u{2011}' | '\u{2212}' => cleaned.push('-'),
            _ if character.is_whitespace() => cleaned.push(' '),
            _ if character.is_control() => {}
            _ => cleaned.push(character),
        }
    }
    cleaned
}
