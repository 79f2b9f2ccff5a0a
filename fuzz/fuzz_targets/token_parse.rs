//! See `src/state/auth/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate::internals::fuzz::token_parse(bytes));
