//! See `src/api/transport/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate::internals::fuzz::grpc_frames(bytes));
