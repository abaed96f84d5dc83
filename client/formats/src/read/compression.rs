//! Decompresses gzip and Zstandard. The first bytes of an input select the method, so standard input can be
//! compressed too.

use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

/// File extensions that follow the extension of the format.
const EXTENSIONS: [&str; 6] = ["gz", "gzip", "zst", "zstd", "bz2", "xz"];
/// Number of bytes that identify a method.
const MAGIC_BYTES: u64 = 4;

/// A compression method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Gzip,
    Zstd,
    /// A method that the import cannot read, with its name.
    Unsupported(&'static str),
}

impl Method {
    fn of(start: &[u8]) -> Option<Method> {
        match start {
            [0x1f, 0x8b, ..] => Some(Method::Gzip),
            // Parallel compressors start with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Some(Method::Zstd),
            [b'B', b'Z', b'h', b'1'..=b'9'] => Some(Method::Unsupported("bzip2")),
            [0xfd, b'7', b'z', b'X'] => Some(Method::Unsupported("xz")),
            [b'P', b'K', 3, 4] => Some(Method::Unsupported("ZIP")),
            _ => None,
        }
    }
}

/// Returns the uncompressed content of a source. Reading it fails if the source is truncated or its checksum
/// is wrong.
pub fn decompressed(mut source: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    let start = read_start(&mut source)?;
    let method = Method::of(&start);
    let source = Cursor::new(start).chain(source);
    Ok(match method {
        None => Box::new(source),
        Some(Method::Gzip) => Box::new(MultiGzDecoder::new(source)),
        Some(Method::Zstd) => Box::new(zstd::Decoder::new(source)?),
        Some(Method::Unsupported(name)) => {
            let message =
                format!("the input is compressed with {name}; unpack it first, or use gzip or zstd");
            return Err(io::Error::other(message));
        }
    })
}

/// Returns whether a source is compressed.
pub fn is_compressed(mut source: impl Read) -> io::Result<bool> {
    Ok(Method::of(&read_start(&mut source)?).is_some())
}

fn read_start(source: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    source.take(MAGIC_BYTES).read_to_end(&mut start)?;
    Ok(start)
}

/// Removes the extension of a compression method: `docs.csv.gz` becomes `docs.csv`.
pub fn uncompressed_name(path: &Path) -> PathBuf {
    let is_compressed = EXTENSIONS.contains(&crate::files::extension(path).as_str());
    if is_compressed { path.with_extension("") } else { path.to_owned() }
}
