//! Collects a section that is written later. A large one moves to a temporary file.

use std::path::Path;

use flotilla_env::fs;

use crate::Fault;
use crate::io_context::IoContext;

const MEMORY_BYTES_MAX: usize = 2 << 20;

pub(super) struct SpillBuffer<'a> {
    /// The temporary file is next to this one. `None` keeps everything in memory.
    index_path: Option<&'a Path>,
    file: Option<fs::File>,
    file_bytes: u64,
    tail: Vec<u8>,
}

impl<'a> SpillBuffer<'a> {
    pub(super) fn new(index_path: Option<&'a Path>) -> Self {
        SpillBuffer { index_path, file: None, file_bytes: 0, tail: Vec::new() }
    }

    pub(super) fn len(&self) -> u64 {
        self.file_bytes + self.tail.len() as u64
    }

    #[inline]
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.tail.extend_from_slice(bytes);
        match self.index_path {
            Some(path) if self.tail.len() >= MEMORY_BYTES_MAX => self.spill(path),
            _ => Ok(()),
        }
    }

    fn spill(&mut self, index_path: &Path) -> Result<(), Fault> {
        let path = index_path.with_added_extension("spill");
        if self.file.is_none() {
            self.file = Some(fs::create(&path).at_path(&path)?);
            fs::remove_file(&path).at_path(&path)?;
        }
        self.file.iter_mut().try_for_each(|file| file.write_all(&self.tail)).at_path(&path)?;
        self.file_bytes = self.len();
        self.tail.clear();
        Ok(())
    }

    /// Passes all bytes to `sink`, and empties the buffer.
    pub(super) fn drain(&mut self, mut sink: impl FnMut(&[u8]) -> Result<(), Fault>) -> Result<(), Fault> {
        let file_bytes = std::mem::take(&mut self.file_bytes);
        if let Some(file) = self.file.take() {
            let mut block = vec![0; MEMORY_BYTES_MAX];
            for offset in (0..file_bytes).step_by(MEMORY_BYTES_MAX) {
                block.truncate((file_bytes - offset) as usize);
                file.read_exact_at(&mut block, offset).at_path(file.path())?;
                sink(&block)?;
            }
        }
        sink(&std::mem::take(&mut self.tail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_section_does_not_stay_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("words");
        let mut buffer = SpillBuffer::new(Some(&path));
        for len in [5 << 20, 10] {
            let section: Vec<u8> = (0..251).cycle().take(len).collect();
            section.chunks(999).for_each(|word| buffer.push(word).unwrap());
            assert!(buffer.tail.len() < MEMORY_BYTES_MAX);
            assert_eq!(buffer.len(), len as u64);
            let mut drained = Vec::new();
            let result = buffer.drain(|bytes| {
                drained.extend_from_slice(bytes);
                Ok(())
            });
            assert!(result.is_ok() && drained == section);
        }
        assert!(fs::read_dir(dir.path()).unwrap().is_empty());
    }
}
