//! Fuzzes the batch decoder.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog::internal::fuzzing::batch(data));
