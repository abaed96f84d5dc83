//! Input and folders for the fuzz targets of other crates.

// A target cannot run without a folder, so it panics.
#![allow(clippy::expect_used)]

/// Creates a folder for one input, in memory if possible. Dropping it deletes the folder.
pub fn temp_folder() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .expect("cannot create a temporary folder")
}

/// Reads values from the input of a fuzz target. Returns zeros after the end of the input.
pub struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    pub fn new(bytes: &'a [u8]) -> Input<'a> {
        Input(bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        let (head, tail) = self.0.split_at(self.0.len().min(N));
        bytes[..head.len()].copy_from_slice(head);
        self.0 = tail;
        bytes
    }

    pub fn read_u8(&mut self) -> u8 {
        u8::from_le_bytes(self.array())
    }

    pub fn read_u16(&mut self) -> u16 {
        u16::from_le_bytes(self.array())
    }

    pub fn read_u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    /// Returns up to `max_len` bytes.
    pub fn read_bytes(&mut self, max_len: usize) -> &'a [u8] {
        let (head, tail) = self.0.split_at(self.0.len().min(max_len));
        self.0 = tail;
        head
    }

    /// Returns all remaining bytes.
    pub fn read_rest(&mut self) -> &'a [u8] {
        self.read_bytes(usize::MAX)
    }
}
