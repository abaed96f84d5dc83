//! Compression of stored payloads. Each sealed segment records its own method, so a changed setting only
//! affects new segments.

/// Compression method for payloads. With LZ4 and zstd, short texts use shared symbol tables instead if these
/// save more space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4: fast to compress and to decompress.
    #[default]
    Lz4,
    /// Zstandard at a level from 1 to 22. Higher levels are smaller but slower to write.
    Zstd(i32),
}
