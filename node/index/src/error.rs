//! Errors that are found when an index is opened.

/// The reason why the bytes of an index were rejected. An index contains only derived data, so the caller
/// rebuilds it from its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The bytes are shorter than a header or do not start with the magic number of this kind of index.
    #[error("not a vector index of the expected kind")]
    WrongMagic,
    /// This build does not support the format version.
    #[error("index format version {0} is not supported by this build")]
    UnsupportedVersion(u32),
    /// This build no longer searches this kind of index.
    #[error("graphs with binary codes were replaced by clusters")]
    Outdated,
    /// The header does not match its checksum, or contains invalid values.
    #[error("the index header is damaged")]
    InvalidHeader,
    /// The length differs from the one that follows from the header.
    #[error("the index is {actual} bytes long, expected {expected} bytes")]
    WrongLength {
        /// Length in bytes according to the header.
        expected: u64,
        /// Actual length in bytes.
        actual: u64,
    },
    /// The checksum of a layer does not match.
    #[error("layer {0} of the index does not match its checksum")]
    ChecksumMismatch(usize),
    /// A layer links to a vertex that does not exist.
    #[error("layer {0} of the index links to a vertex that does not exist")]
    InvalidVertex(usize),
}
