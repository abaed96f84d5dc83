//! See `flotilla_formats::fuzz::import_parquet`. The Parquet reader panics for some damaged files, and the
//! import converts this to an error. Only uncaught panics end the run.
#![no_main]

static QUIET: std::sync::Once = std::sync::Once::new();

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    QUIET.call_once(|| std::panic::set_hook(Box::new(|_| {})));
    flotilla_formats::fuzz::import_parquet(bytes)
});
