//! Constants for the defaults and bounds of keys.

pub const KIB: u64 = 1 << 10;
pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;
pub const TIB: u64 = 1 << 40;
/// Upper bound of keys without a natural one.
pub const UNLIMITED: u64 = 1 << 60;
