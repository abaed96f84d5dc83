//! See `flotilla_table::fuzz::arrow_stream`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| flotilla_table::fuzz::arrow_stream(bytes));
