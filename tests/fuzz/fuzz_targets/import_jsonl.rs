//! See `flotilla_formats::fuzz::import_jsonl`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| flotilla_formats::fuzz::import_jsonl(bytes));
