//! Maps the codes of a font to characters and widths.

use std::collections::BTreeMap;

use hayro_cmap::{BfString, CMap, CMapName, CidFamily, load_embedded};
use hayro_syntax::object::{self, Array, Dict, Name, Object, Stream};
use pdf_encoding::{MACROMAN, STANDARD, SYMBOL, WINANSI, ZDINGBAT, glyphname_to_unicode};
use unicode_normalization::char::decompose_compatible;

/// Old files omit the widths of the standard fonts. A low estimate prevents that separate words touch.
const UNKNOWN_WIDTH: f32 = 350.0;

pub struct Glyph {
    /// Empty if the file does not contain the meaning of the glyph.
    pub text: String,
    /// Relative to the font size.
    pub width: f32,
    pub has_word_spacing: bool,
}

pub struct Font {
    /// The height of a line relative to the font size. Only fonts of type 3 have arbitrary units.
    pub height: f32,
    codes: FontCodes,
}

enum FontCodes {
    /// One glyph for each value of a byte.
    Simple(Vec<Glyph>),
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
        let glyphs = encoding(font).into_iter().enumerate().map(|(code, text)| {
            let width = code.checked_sub(first_code).and_then(|index| widths.get(index));
            Glyph {
                text: clean(&lookup(to_unicode.as_ref(), code as u32).unwrap_or(text)),
                width: width.unwrap_or(&UNKNOWN_WIDTH) * unit.unwrap_or(0.001),
                has_word_spacing: code == 32,
            }
        });
        let height = unit.map_or(1.0, |unit| unit * widths.iter().copied().fold(0.0, f32::max));
        Font { height, codes: FontCodes::Simple(glyphs.collect()) }
    }

    pub fn decode(&self, mut codes: &[u8], mut show: impl FnMut(&Glyph)) {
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
    code_to_cid: CMap,
    code_to_unicode: Option<CMap>,
    cid_to_unicode: Option<CMap>,
    /// The last CID and the width of each range, by its first CID.
    widths: BTreeMap<u32, (u32, f32)>,
    default_width: f32,
}

impl CompositeFont {
    fn new(font: &Dict, descendant: &Dict) -> CompositeFont {
        let code_to_unicode = cmap(font, "ToUnicode");
        CompositeFont {
            code_to_cid: cmap(font, "Encoding").unwrap_or_else(CMap::identity_h),
            cid_to_unicode: if code_to_unicode.is_none() { standard_characters(descendant) } else { None },
            code_to_unicode,
            widths: cid_widths(&descendant.get::<Vec<Object>>("W").unwrap_or_default()),
            default_width: descendant.get("DW").unwrap_or(1_000.0),
        }
    }

    fn take_glyph(&self, codes: &mut &[u8]) -> Option<Glyph> {
        let mut code = 0;
        for len in 1..=4 {
            code = code << 8 | u32::from(*codes.split_off_first()?);
            let Some(cid) = self.code_to_cid.lookup_cid_code(code, len) else { continue };
            let text = lookup(self.code_to_unicode.as_ref(), code)
                .or_else(|| lookup(self.cid_to_unicode.as_ref(), cid));
            let range = self.widths.range(..=cid).next_back().filter(|(_, (last, _))| cid <= *last);
            return Some(Glyph {
                text: clean(&text.unwrap_or_default()),
                width: range.map_or(self.default_width, |(_, (_, width))| *width) / 1_000.0,
                has_word_spacing: code == 32 && len == 1,
            });
        }
        None
    }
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
fn encoding(font: &Dict) -> Vec<String> {
    let changes: Dict = font.get("Encoding").unwrap_or_default();
    let base_name: Option<Name> = font.get("Encoding").or_else(|| changes.get("BaseEncoding"));
    let base = match base_name.clone().or_else(|| font.get("BaseFont")).as_ref().map(Name::as_str) {
        Some("WinAnsiEncoding") => &WINANSI,
        Some("MacRomanEncoding") => &MACROMAN,
        Some("Symbol") => &SYMBOL,
        Some("ZapfDingbats") => &ZDINGBAT,
        _ => &STANDARD,
    };
    let mut texts: Vec<String> = (0..=u8::MAX).map(|code| base.get(code).into_iter().collect()).collect();
    if base_name.is_none() {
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
        glyphname_to_unicode(component).map(str::to_owned).or_else(|| {
            let digits = component.strip_prefix("uni").or(component.strip_prefix('u'))?;
            Some(char::from_u32(u32::from_str_radix(digits, 16).ok()?)?.into())
        })
    });
    components.collect()
}

/// Replaces ligatures and other presentation forms by the characters that a query contains.
fn clean(text: &str) -> String {
    let mut cleaned = String::new();
    for character in text.chars() {
        match character {
            '\u{2f00}'..='\u{2fdf}' | '\u{fb00}'..='\u{fb06}' => {
                decompose_compatible(character, |part| cleaned.push(part));
            }
            '\u{ad}' | '\u{2212}' => cleaned.push('-'),
            _ if character.is_whitespace() => cleaned.push(' '),
            _ if character.is_control() || character == '\u{ffff}' => {}
            _ => cleaned.push(character),
        }
    }
    cleaned
}
