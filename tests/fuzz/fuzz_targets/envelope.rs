//! Fuzzes the decoder for compressed and encrypted entries.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog::internal::fuzzing::envelope(data));
