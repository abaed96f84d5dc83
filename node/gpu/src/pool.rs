//! The buffers of the device. All of them, used or not, stay within one budget.
//!
//! A part of the budget is reserved for the running call, so that resident blocks never prevent their own
//! scan.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use wgpu::{Buffer, BufferUsages};

use crate::fallback::Fallback;

/// The largest binding that every device supports. It also limits the reserve for the running call.
pub(crate) const BINDING_BYTES_MAX: u64 = 128 << 20;
const BUFFER_BYTES_MIN: u64 = 4 << 10;
const BUFFERS_PER_CALL: u64 = 5;
const IDLE_BUFFERS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Rows of a block.
    Resident,
    /// Data of the running call.
    Scratch,
    /// Results that the processor reads.
    Readback,
}

#[derive(Debug)]
pub(crate) struct BufferPool {
    device: wgpu::Device,
    budget_bytes: u64,
    /// The least recently used buffer is the first.
    idle: Mutex<VecDeque<Buffer>>,
    pub allocated_bytes: AtomicU64,
    pub resident_bytes: AtomicU64,
}

/// A buffer with arbitrary contents, which returns to the pool when it is dropped.
#[derive(Debug)]
pub(crate) struct PooledBuffer {
    pool: Arc<BufferPool>,
    buffer: Buffer,
    purpose: Purpose,
}

/// Returns the size of the buffer for this number of words. It adds up to 12.5 %, so that sizes repeat.
pub(crate) fn buffer_bytes(words: usize) -> u64 {
    let bytes = (4 * words as u64).max(BUFFER_BYTES_MIN);
    bytes.next_multiple_of(1 << (bytes.ilog2() - 3))
}

impl BufferPool {
    pub fn new(device: wgpu::Device, budget_bytes: u64) -> Arc<BufferPool> {
        Arc::new(BufferPool {
            device,
            budget_bytes,
            idle: Mutex::default(),
            allocated_bytes: AtomicU64::new(0),
            resident_bytes: AtomicU64::new(0),
        })
    }

    fn reserve_bytes(&self) -> u64 {
        (self.budget_bytes / 4).min(BINDING_BYTES_MAX)
    }

    pub fn resident_bytes_max(&self) -> u64 {
        self.budget_bytes - self.reserve_bytes()
    }

    /// Returns the number of words that a call may request in all, so that its rounded buffers fit.
    pub fn call_words_max(&self) -> usize {
        (self.reserve_bytes().saturating_sub(BUFFERS_PER_CALL * BUFFER_BYTES_MIN) * 8 / 9 / 4) as usize
    }

    /// Returns a buffer with at least this number of words. Only the running call may use this method.
    pub fn acquire(self: &Arc<Self>, purpose: Purpose, words: usize) -> Result<PooledBuffer, Fallback> {
        let size = buffer_bytes(words);
        let usage = match purpose {
            Purpose::Readback => BufferUsages::MAP_READ,
            Purpose::Resident | Purpose::Scratch => BufferUsages::STORAGE | BufferUsages::COPY_SRC,
        } | BufferUsages::COPY_DST;
        let mut idle = self.idle.lock();
        let position = idle.iter().position(|buffer| buffer.size() == size && buffer.usage() == usage);
        let reused = position.and_then(|position| idle.remove(position));
        drop(idle);
        let buffer = reused.map_or_else(|| self.allocate(size, usage), Ok)?;
        if purpose == Purpose::Resident {
            self.resident_bytes.fetch_add(size, Relaxed);
        }
        Ok(PooledBuffer { pool: self.clone(), buffer, purpose })
    }

    fn allocate(&self, size: u64, usage: BufferUsages) -> Result<Buffer, Fallback> {
        while self.allocated_bytes.load(Relaxed) + size > self.budget_bytes
            || self.idle.lock().len() > IDLE_BUFFERS_MAX
        {
            if !self.free_oldest() {
                return Err(Fallback::OverBudget);
            }
        }
        self.allocated_bytes.fetch_add(size, Relaxed);
        Ok(self.device.create_buffer(&wgpu::BufferDescriptor {
            label: None,
            size,
            usage,
            mapped_at_creation: false,
        }))
    }

    /// Returns an unused buffer to the driver. Returns false if all buffers are in use.
    pub fn free_oldest(&self) -> bool {
        let Some(buffer) = self.idle.lock().pop_front() else { return false };
        self.allocated_bytes.fetch_sub(buffer.size(), Relaxed);
        buffer.destroy();
        true
    }
}

impl Deref for PooledBuffer {
    type Target = Buffer;

    fn deref(&self) -> &Buffer {
        &self.buffer
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.idle.lock().push_back(self.buffer.clone());
        if self.purpose == Purpose::Resident {
            self.pool.resident_bytes.fetch_sub(self.buffer.size(), Relaxed);
        }
    }
}
