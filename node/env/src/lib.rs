//! The environment of a node: clock, randomness, tasks, files, objects and memory.
//!
//! All calls with results that may differ between two runs go through this crate. They are free functions and
//! thin types. The simulator replaces them through [`hooks`], so the layers above need no changes. No other
//! crate of the node uses `std::fs`, a system clock or a random source, except in tests.
//!
//! File functions are synchronous. Callers run short calls on their own task and long ones through
//! [`task::spawn_cpu`]. After a failed sync the caller must treat the file as lost, because the kernel may
//! have dropped the dirty pages. The calls that differ between systems are in [`flotilla_platform`].

#[cfg(test)]
extern crate self as flotilla_env;

pub mod clock;
mod fault;
mod file_identity;
mod file_op;
pub mod fs;
pub mod hooks;
pub mod memory;
pub mod objects;
mod open_mode;
mod page_buffer;
#[cfg(feature = "planted")]
pub mod planted;
pub mod random;
pub mod removal;
pub mod segment_file;
mod steady_clock;
pub mod task;
// As a dependency, this crate would attach to the hooks of the library instead of those of its tests.
#[cfg(test)]
#[allow(unused)]
#[path = "../../../tests/env/src/lib.rs"]
mod test_env;
pub mod transfer;
pub mod usage;

pub use flotilla_platform::names;

pub use self::fault::Fault;
pub use self::page_buffer::page_buffer;
pub use self::segment_file::SegmentFile;
