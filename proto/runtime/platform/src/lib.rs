//! The calls that differ between Linux, macOS and Windows. No other product code tests the operating system.
//!
//! The folders `unix` and `windows` have the same public items. The documentation in `unix` is the contract,
//! and `windows` adds its differences. The tests of this crate apply to both.

mod file_info;
pub mod names;
pub mod watch;

#[cfg(unix)]
mod unix {
    pub mod file;
    pub mod map;
    pub mod private;
    pub mod process;
    pub mod socket;
}
#[cfg(windows)]
mod windows {
    mod call;
    pub mod file;
    pub mod map;
    pub mod private;
    pub mod process;
    pub mod socket;
}

pub use self::file_info::{DiskSpace, FileInfo};
#[cfg(unix)]
pub use self::unix::{file, map, private, process, socket};
#[cfg(windows)]
pub use self::windows::{file, map, private, process, socket};

#[cfg(test)]
mod tests;
