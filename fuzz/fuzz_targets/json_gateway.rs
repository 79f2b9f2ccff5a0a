//! See `src/api/gateway/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate::internals::fuzz::json_gateway(bytes));
