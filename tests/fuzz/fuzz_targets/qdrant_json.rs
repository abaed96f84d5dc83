//! See `flotilla_qdrant::fuzz::qdrant_json`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| flotilla_qdrant::fuzz::qdrant_json(bytes));
