//! See `flotilla_http::fuzz::http_json`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| flotilla_http::fuzz::http_json(bytes));
