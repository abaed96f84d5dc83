//! The types of file calls.

/// The type of a file call. Tests inject failures by type, see `fault_injection`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOp {
    /// Creates a file or a folder.
    Create,
    /// Reads bytes of an open file, or a whole file.
    Read,
    /// Writes bytes or changes the length of a file.
    Write,
    /// Reserves disk space.
    Preallocate,
    /// Makes a file or a folder durable.
    Sync,
    /// Renames a file or a folder.
    Rename,
    /// Creates a hard link.
    Link,
}
