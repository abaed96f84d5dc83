//! The resources that a request has used.

use std::time::Duration;

/// The cost of a request so far, on this process and on the nodes that have answered it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The sum over all threads. It does not include the replication of a write, or its application.
    pub cpu_time: Duration,
    /// The highest reservation in one process.
    pub memory_bytes: u64,
    /// The size of the stored data that it has read, from memory or from disk.
    pub bytes_read: u64,
    /// The input of all calls to models.
    pub model_tokens: u64,
}

impl std::ops::AddAssign for Cost {
    fn add_assign(&mut self, other: Cost) {
        self.cpu_time = self.cpu_time.saturating_add(other.cpu_time);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.bytes_read = self.bytes_read.saturating_add(other.bytes_read);
        self.model_tokens = self.model_tokens.saturating_add(other.model_tokens);
    }
}
