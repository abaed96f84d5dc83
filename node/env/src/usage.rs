//! Memory usage in bytes, by purpose.
//!
//! Each component estimates its own usage: for example records by the size of their values and index entries,
//! and graphs under construction by a cost per record that depends on the type of graph. Memory retained by
//! the allocator and mapped files are not included.

use std::ops::AddAssign;

/// Category of memory usage, also a label in metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryPurpose {
    /// Vectors that are not sealed yet.
    Vectors,
    /// Graph indexes under construction.
    Graph,
    /// Payloads and keys that are not sealed yet, and the in-memory state of each sealed record.
    Payload,
    /// Log entries.
    Log,
    /// Buffers of running reads.
    Scratch,
    /// Cached search results, vectors and segment data.
    Caches,
}

/// All purposes, in the order of the values in [`MemoryUsage`].
pub const PURPOSES: [MemoryPurpose; 6] = [
    MemoryPurpose::Vectors,
    MemoryPurpose::Graph,
    MemoryPurpose::Payload,
    MemoryPurpose::Log,
    MemoryPurpose::Scratch,
    MemoryPurpose::Caches,
];

impl MemoryPurpose {
    /// Returns the label value for metrics.
    pub fn label(self) -> &'static str {
        match self {
            MemoryPurpose::Vectors => "vectors",
            MemoryPurpose::Graph => "graph",
            MemoryPurpose::Payload => "payload",
            MemoryPurpose::Log => "log",
            MemoryPurpose::Scratch => "scratch",
            MemoryPurpose::Caches => "caches",
        }
    }
}

/// Bytes for each purpose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage([u64; PURPOSES.len()]);

impl MemoryUsage {
    /// Adds bytes for a purpose.
    #[must_use]
    pub fn with(mut self, purpose: MemoryPurpose, bytes: u64) -> MemoryUsage {
        self.0[purpose as usize] += bytes;
        self
    }

    /// Returns the total in bytes.
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the bytes for a purpose.
    pub fn of(&self, purpose: MemoryPurpose) -> u64 {
        self.0[purpose as usize]
    }
}

impl AddAssign for MemoryUsage {
    fn add_assign(&mut self, other: MemoryUsage) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, bytes)| *sum += bytes);
    }
}
