//! Fuzzes recovery with arbitrary changes to the files of a log directory.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog::internal::fuzzing::directory(data));
