//! Runs arbitrary bytes as a sequence of requests against the store and its reference model; the responses must match.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| quorate::internals::model::run(bytes));
