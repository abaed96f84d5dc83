//! The environment of a node: clock, randomness, tasks, files, objects and memory.
//!
//! All calls with results that may differ between two runs go through this crate. They are free functions and
//! thin types with static dispatch. The simulator replaces their bodies, so the layers above need no changes
//! and have no overhead. No other crate of the node uses `std::fs`, a system clock or a random source, except
//! in tests.
//!
//! File functions are synchronous. Callers run short calls on their own task and long ones through
//! [`task::spawn_cpu`]. After a failed sync the caller must treat the file as lost, because the kernel may
//! have dropped the dirty pages. The calls that differ between systems are in [`flotilla_platform`].

pub mod clock;
mod fault;
#[cfg(any(test, feature = "faults"))]
pub mod fault_injection;
mod file_identity;
mod file_op;
pub mod fs;
#[allow(missing_docs)]
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod memory;
pub mod objects;
mod open_mode;
mod page_buffer;
#[cfg(any(test, feature = "sim"))]
pub mod planted;
pub mod random;
pub mod removal;
pub mod segment_file;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod task;
pub mod usage;

pub use flotilla_platform::names;

pub use self::fault::Fault;
pub use self::page_buffer::page_buffer;
pub use self::segment_file::SegmentFile;
