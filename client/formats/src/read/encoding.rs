//! Converts text files to UTF-8 while they are read.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::text::{Encoding, UTF_8, guess_encoding};

const BUFFER_BYTES: usize = 1 << 18;
/// Number of bytes from which the encoding is guessed.
const SAMPLE_BYTES: u64 = 64 << 10;

/// An open input in UTF-8.
pub type Input = BufReader<Box<dyn Read + Send>>;

/// Parses a label of the Encoding Standard, such as `latin1` or `shift_jis`.
pub fn label(name: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or_else(|| "use a label such as utf-8, utf-16le, windows-1251, latin1 or shift_jis".to_owned())
}

/// Returns the encoding that the first bytes of a file state.
pub fn marked(start: &[u8]) -> Option<&'static Encoding> {
    match start {
        [1..=u8::MAX, 0, ..] => Some(UTF_16LE),
        [0, 1..=u8::MAX, ..] => Some(UTF_16BE),
        _ => Encoding::for_bom(start).map(|(encoding, _)| encoding),
    }
}

/// Guesses the encoding from the first text that is not ASCII, wherever it is in the file.
pub fn guessed(source: impl Read) -> io::Result<&'static Encoding> {
    let mut source = BufReader::with_capacity(BUFFER_BYTES, source);
    while let ascii = Encoding::ascii_valid_up_to(source.fill_buf()?)
        && ascii > 0
        && ascii == source.buffer().len()
    {
        source.consume(ascii);
    }
    // The letters before a character help to identify it.
    source.consume(Encoding::ascii_valid_up_to(source.buffer()).saturating_sub(16));
    let mut sample = Vec::new();
    source.take(SAMPLE_BYTES).read_to_end(&mut sample)?;
    // A damaged row of a file in UTF-8 must be invalid, and not change all other rows.
    let line = sample.split(|byte| b"\r\n".contains(byte)).find(|line| !line.is_ascii());
    Ok(if str::from_utf8(line.unwrap_or_default()).is_ok() { UTF_8 } else { guess_encoding(&sample) })
}

/// UTF-8 stays unchanged, so that the readers can reject the rows with invalid bytes.
pub fn new_input(source: impl Read + Send + 'static, encoding: &'static Encoding) -> Input {
    let mut decoder = DecodeReaderBytesBuilder::new();
    decoder.encoding(Some(encoding)).bom_override(true).strip_bom(true);
    let text: Box<dyn Read + Send> =
        if encoding == UTF_8 { Box::new(source) } else { Box::new(decoder.build(source)) };
    BufReader::with_capacity(BUFFER_BYTES, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_character_beyond_ascii_decides() {
        let late = [&b"1;Bern\n".repeat(100_000)[..], b"2;M\xfcller\n"].concat();
        assert_eq!(guessed(&late[..]).unwrap().name(), "windows-1252");
        for text in [&b"plain"[..], b"", "name;ü".as_bytes(), b"M\xc3\xbcller\n\xff\n"] {
            assert_eq!(guessed(text).unwrap(), UTF_8, "{text:?}");
        }
    }
}
