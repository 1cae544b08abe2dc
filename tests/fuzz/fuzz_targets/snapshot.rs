//! Fuzzes the snapshot file reader.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog::internal::fuzzing::snapshot(data));
