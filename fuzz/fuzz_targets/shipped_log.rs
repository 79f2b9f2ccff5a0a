//! The readers of a continuous backup's segments, heartbeats and object names must refuse any input, or encode it again unchanged.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| quorate::internals::read_shipped_log(input));
