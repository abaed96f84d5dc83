//! The size of a test. A default run checks each behavior once, and `.ci/run long` adds seeds, records and
//! repetitions.

/// Whether `FLOTILLA_TEST_LONG` is set, as in `.ci/run long`.
pub fn is_long() -> bool {
    std::env::var_os("FLOTILLA_TEST_LONG").is_some()
}

/// Returns the value for the present kind of run.
pub fn default_or_long<T>(default: T, long: T) -> T {
    if is_long() { long } else { default }
}
