//! Detects the encoding of text files and converts them to UTF-8.
//!
//! A byte order mark selects UTF-8 or UTF-16, and so does a zero byte in the first character. Otherwise, a
//! file with more invalid than valid UTF-8 sequences is Windows-1252, the encoding of many spreadsheets. A
//! few invalid bytes in a UTF-8 file do not change its encoding.

use std::io::{self, BufReader, Read};

use clap::ValueEnum;
use encoding_rs_io::DecodeReaderBytesBuilder;

const BUFFER_BYTES: usize = 1 << 18;
const CHUNK_BYTES: usize = 64 << 10;
/// Number of non-ASCII characters after which the encoding is certain.
const CHARACTERS_MAX: u64 = 10_000;

/// Encoding of a text file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Encoding {
    /// UTF-8
    #[default]
    #[value(name = "utf-8")]
    Utf8,
    /// UTF-16, little-endian
    #[value(name = "utf-16le")]
    Utf16Le,
    /// UTF-16, big-endian
    #[value(name = "utf-16be")]
    Utf16Be,
    /// Windows-1252 (Western European), which includes ISO 8859-1
    #[value(name = "windows-1252")]
    Windows1252,
}

impl Encoding {
    /// Returns the name for messages.
    pub fn name(self) -> &'static str {
        match self {
            Encoding::Utf8 => "UTF-8",
            Encoding::Utf16Le | Encoding::Utf16Be => "UTF-16",
            Encoding::Windows1252 => "Windows-1252",
        }
    }

    /// Converts a source to UTF-8 while it is read. Invalid UTF-16 becomes U+FFFD. UTF-8 stays unchanged, so
    /// that the readers can reject the rows with invalid bytes.
    pub fn decode<'a>(self, source: impl Read + Send + 'a) -> Box<dyn Read + Send + 'a> {
        let encoding = match self {
            Encoding::Utf8 => return Box::new(source),
            Encoding::Utf16Le => encoding_rs::UTF_16LE,
            Encoding::Utf16Be => encoding_rs::UTF_16BE,
            Encoding::Windows1252 => encoding_rs::WINDOWS_1252,
        };
        Box::new(DecodeReaderBytesBuilder::new().encoding(Some(encoding)).bom_sniffing(false).build(source))
    }

    fn of_start(start: &[u8]) -> Option<Encoding> {
        match start {
            [0xef, 0xbb, 0xbf, ..] => Some(Encoding::Utf8),
            [0xff, 0xfe, ..] => Some(Encoding::Utf16Le),
            [0xfe, 0xff, ..] => Some(Encoding::Utf16Be),
            // Other texts contain no zero bytes.
            [1..=u8::MAX, 0, ..] => Some(Encoding::Utf16Le),
            [0, 1..=u8::MAX, ..] => Some(Encoding::Utf16Be),
            _ => None,
        }
    }

    /// Returns the encoding that the first bytes of a file select: UTF-16, or else UTF-8.
    pub fn marked(source: impl Read) -> io::Result<Encoding> {
        let mut start = Vec::new();
        source.take(3).read_to_end(&mut start)?;
        Ok(Encoding::of_start(&start).unwrap_or_default())
    }

    /// Like [`Encoding::detect`], for the start of a longer text, which can end within a character.
    pub fn detect_start(start: &[u8]) -> io::Result<Encoding> {
        let end = start.iter().rposition(u8::is_ascii).map_or(0, |last| last + 1);
        Encoding::detect(&start[..end])
    }

    /// Determines the encoding from the bytes of a file. Reads it up to its 10,000th non-ASCII character.
    pub fn detect(mut source: impl Read) -> io::Result<Encoding> {
        let mut bytes = Vec::new();
        let mut counts = SequenceCounts::default();
        let mut is_start = true;
        loop {
            let is_end = read_chunk(&mut source, &mut bytes)? == 0;
            if std::mem::take(&mut is_start)
                && let Some(encoding) = Encoding::of_start(&bytes)
            {
                return Ok(encoding);
            }
            let incomplete_bytes = if bytes.is_ascii() { 0 } else { counts.add(&bytes, is_end) };
            bytes.drain(..bytes.len() - incomplete_bytes);
            if is_end || counts.valid + counts.invalid >= CHARACTERS_MAX {
                return Ok(counts.encoding());
            }
        }
    }
}

/// Appends up to [`CHUNK_BYTES`] and returns their number.
fn read_chunk(source: &mut impl Read, bytes: &mut Vec<u8>) -> io::Result<usize> {
    let start = bytes.len();
    bytes.resize(start + CHUNK_BYTES, 0);
    let result = source.read(&mut bytes[start..]);
    bytes.truncate(start + result.as_ref().copied().unwrap_or(0));
    result
}

/// Numbers of non-ASCII sequences in a text.
#[derive(Debug, Default)]
struct SequenceCounts {
    /// Characters that are valid UTF-8.
    valid: u64,
    /// Sequences that are not UTF-8.
    invalid: u64,
    /// Whether a byte that Windows-1252 does not define is not UTF-8 either.
    has_undefined: bool,
}

impl SequenceCounts {
    /// Adds bytes. Returns the length of an incomplete character at the end, which is not counted unless the
    /// file ends.
    fn add(&mut self, bytes: &[u8], is_end: bool) -> usize {
        let mut position = 0;
        for chunk in bytes.utf8_chunks() {
            self.valid += chunk.valid().bytes().filter(|byte| *byte >= 0xc0).count() as u64;
            position += chunk.valid().len() + chunk.invalid().len();
            let is_incomplete = position == bytes.len()
                && std::str::from_utf8(chunk.invalid()).is_err_and(|e| e.error_len().is_none());
            if is_incomplete && !is_end {
                return chunk.invalid().len();
            }
            self.invalid += u64::from(!chunk.invalid().is_empty());
            self.has_undefined |=
                chunk.invalid().iter().any(|byte| matches!(byte, 0x81 | 0x8d | 0x8f | 0x90 | 0x9d));
        }
        0
    }

    fn encoding(&self) -> Encoding {
        if self.invalid > self.valid && !self.has_undefined { Encoding::Windows1252 } else { Encoding::Utf8 }
    }
}

/// An open input in UTF-8.
pub type Input = BufReader<Box<dyn Read + Send>>;

pub fn new_input(source: impl Read + Send + 'static, encoding: Encoding) -> Input {
    BufReader::with_capacity(BUFFER_BYTES, encoding.decode(source))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns at most `step` bytes per call.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
            let count = self.1.min(bytes.len());
            self.0.read(&mut bytes[..count])
        }
    }

    fn converted(bytes: &[u8], encoding: Encoding, step: usize) -> String {
        let mut text = String::new();
        encoding.decode(Trickle(bytes, step)).read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn start_can_end_within_a_character() {
        let text = "name;ü".as_bytes();
        let cut = &text[..text.len() - 1];
        assert_eq!(Encoding::detect_start(cut).unwrap(), Encoding::Utf8);
        assert_ne!(Encoding::detect(cut).unwrap(), Encoding::Utf8, "as a whole text");
        assert_ne!(Encoding::detect_start(b"gr\xfc\xdfe").unwrap(), Encoding::Utf8);
    }

    #[test]
    fn encodings_are_detected_and_converted() {
        let text = "\u{feff}Größe;1\u{a0}€ – 😀\n";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for step in [1, 2, 3, 5, 1_000] {
            for (bytes, encoding) in
                [(&little, Encoding::Utf16Le), (&big, Encoding::Utf16Be), (&text.into(), Encoding::Utf8)]
            {
                assert_eq!(Encoding::detect(Trickle(bytes, 1_000)).unwrap(), encoding);
                assert_eq!(Encoding::marked(&bytes[..]).unwrap(), encoding);
                // The decoder removes the byte order mark of UTF-16.
                let expected = if encoding == Encoding::Utf8 { text } else { &text[3..] };
                assert_eq!(converted(bytes, encoding, step), expected, "{encoding:?}");
            }
            let windows = b"M\xfcller;\x80 5\x85\n";
            assert_eq!(Encoding::detect(Trickle(windows, step)).unwrap(), Encoding::Windows1252);
            assert_eq!(converted(windows, Encoding::Windows1252, step), "Müller;€ 5…\n");
        }
        assert_eq!(converted(&[0x41, 0, 0x42], Encoding::Utf16Le, 9), "A\u{fffd}");
        assert_eq!(Encoding::marked(&b"i\0d\0"[..]).unwrap(), Encoding::Utf16Le);
        assert_eq!(Encoding::detect(&b"\0i\0d"[..]).unwrap(), Encoding::Utf16Be);
    }

    #[test]
    fn some_invalid_bytes_do_not_change_the_encoding() {
        for text in [&b"plain"[..], b"", "Müller Ä".as_bytes(), b"M\xc3\xbcller \xc3\xa4 \xff", b"\x81\xfc"]
        {
            for step in [1, 2, 1_000] {
                assert_eq!(Encoding::detect(Trickle(text, step)).unwrap(), Encoding::Utf8, "{text:?}");
            }
        }
    }
}
