//! The environment of a node in tests: simulated disks, injected faults, and the input of fuzz targets.
//!
//! They attach to [`flotilla_env::hooks`] at run time. So the tests use the same build of each crate as the
//! program, and the program contains none of this code.

mod disk;
pub mod fault_injection;
#[allow(missing_docs)]
pub mod fuzz;

pub use self::disk::{Disk, DiskCounters, DiskImage, FaultRates, PowerCut};
