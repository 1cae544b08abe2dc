//! Fuzzes the index file decoder.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog::internal::fuzzing::index(data));
