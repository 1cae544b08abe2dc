//! Packs arbitrary payloads, and compares every way of reading them back.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog_tests::round_trip::packed(data));
