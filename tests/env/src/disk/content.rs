//! File contents: the visible and the durable bytes.

use std::collections::BTreeSet;

/// Size of a block. The disk writes or loses whole blocks.
const BLOCK: u64 = 512;

#[derive(Clone, Debug, Default)]
pub(super) struct FileContent {
    pub(super) visible: Vec<u8>,
    durable: Vec<u8>,
    /// Blocks that the next sync writes.
    dirty: BTreeSet<u64>,
    /// Whether the next sync also writes the length.
    is_resized: bool,
}

impl FileContent {
    pub(super) fn len(&self) -> u64 {
        self.visible.len() as u64
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) {
        let begin = offset as usize;
        let end = offset as usize + bytes.len();
        if end > self.visible.len() {
            self.resize(end as u64);
        }
        self.visible[begin..end].copy_from_slice(bytes);
        if end > begin {
            self.dirty.extend(offset / BLOCK..=(end as u64 - 1) / BLOCK);
        }
    }

    pub(super) fn resize(&mut self, len: u64) {
        let kept = self.len().min(len);
        self.visible.resize(len as usize, 0);
        self.is_resized = true;
        // Bytes that were cut off are zero when the file grows again.
        if len > kept && !kept.is_multiple_of(BLOCK) {
            self.dirty.insert(kept / BLOCK);
        }
    }

    pub(super) fn sync(&mut self) {
        if std::mem::take(&mut self.is_resized) {
            self.durable.resize(self.visible.len(), 0);
        }
        for block in std::mem::take(&mut self.dirty) {
            self.make_block_durable(block);
        }
    }

    /// Applies a failed sync: the system considers the blocks written.
    pub(super) fn sync_failed(&mut self) {
        self.dirty.clear();
    }

    /// Makes one block durable, up to the end of the file.
    fn make_block_durable(&mut self, block: u64) {
        let end = ((block + 1) * BLOCK).min(self.len()).min(self.durable.len() as u64) as usize;
        let begin = end.min((block * BLOCK) as usize);
        self.durable[begin..end].copy_from_slice(&self.visible[begin..end]);
    }

    /// Applies a power failure.
    pub(super) fn apply_power_cut(&mut self, survives: &mut impl FnMut() -> bool) {
        if std::mem::take(&mut self.is_resized) && survives() {
            self.durable.resize(self.visible.len(), 0);
        }
        for block in std::mem::take(&mut self.dirty) {
            if survives() {
                self.make_block_durable(block);
            }
        }
        self.visible = self.durable.clone();
    }

    /// Returns the offsets of all bytes that are not zero.
    pub(super) fn nonzero_offsets(&self) -> Vec<u64> {
        (0..).zip(&self.visible).filter(|(_, byte)| **byte != 0).map(|(offset, _)| offset).collect()
    }

    pub(super) fn flip(&mut self, offset: u64, bit: u32) {
        let offset = offset as usize;
        self.visible[offset] ^= 1 << bit;
        if let Some(byte) = self.durable.get_mut(offset) {
            *byte ^= 1 << bit;
        }
    }
}
