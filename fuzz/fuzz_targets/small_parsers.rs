//! See `src/test_support/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate::internals::fuzz::small_parsers(bytes));
