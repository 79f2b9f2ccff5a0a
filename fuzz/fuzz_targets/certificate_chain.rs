//! See `src/net/tls/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate::internals::fuzz::certificate_chain(bytes));
